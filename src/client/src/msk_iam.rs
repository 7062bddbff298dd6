//! Amazon MSK's SASL mechanism `AWS_MSK_IAM`, which authenticates with AWS credentials.
//!
//! The client sends one message: a request for the action `kafka-cluster:Connect` on the broker's
//! host, presigned with AWS Signature Version 4, and written as a JSON object. The secret key is
//! not sent, and the signature is valid only for that host and for 15 minutes. AWS describes the
//! message in the README of its library `aws-msk-iam-auth`.
//!
//! Temporary credentials expire within hours, so every authentication asks an
//! [`AwsCredentialSource`] for the current ones.

use std::fmt::Debug;
use std::sync::Arc;

use jiff::Timestamp;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ring::{digest, hmac};
use tailwater_security::tls::Secret;

/// The name of the SASL mechanism.
pub const MECHANISM: &str = "AWS_MSK_IAM";

const SERVICE: &str = "kafka-cluster";
const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// The version of the message's format.
const MESSAGE_VERSION: &str = "2020_10_22";
/// The validity of a signature in seconds.
const EXPIRES_S: &str = "900";

/// The characters that Signature Version 4 encodes: all but the unreserved ones of RFC 3986.
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// The access key of an IAM user or of a role's session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AwsCredentials {
    /// The access key ID.
    pub access_key_id: String,
    /// The secret access key.
    pub secret_access_key: Secret,
    /// The session token, which only temporary credentials have.
    pub session_token: Option<Secret>,
}

/// A provider of current AWS credentials.
pub trait AwsCredentialSource: Debug + Send + Sync {
    /// Returns credentials that are valid now. May block.
    ///
    /// # Errors
    /// The error is shown to users, so it must not contain a secret.
    fn credentials(&self) -> Result<AwsCredentials, Box<dyn std::error::Error + Send + Sync>>;
}

/// The reason why no `AWS_MSK_IAM` message could be built.
#[derive(Debug, thiserror::Error)]
pub enum MskIamError {
    /// The signature needs a region.
    #[error("the host name {0} has no AWS region; set sasl.aws.region")]
    UnknownRegion(String),
    /// There is no source, and the environment has no access key.
    #[error(
        "found no AWS credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or \
         sasl.aws.credentials"
    )]
    NoCredentials,
    /// The source has failed.
    #[error("cannot get AWS credentials: {0}")]
    Source(Box<dyn std::error::Error + Send + Sync>),
}

/// The settings of `AWS_MSK_IAM`.
#[derive(Debug, Clone, Default)]
pub struct MskIam {
    /// The cluster's region. Without it, the region is taken from each broker's host name.
    pub region: Option<String>,
    /// The source of the credentials. Without it, they are taken from the environment variables
    /// `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY` and `AWS_SESSION_TOKEN`.
    pub source: Option<Arc<dyn AwsCredentialSource>>,
}

/// Two settings are equal if they have the same region and share their source.
impl PartialEq for MskIam {
    fn eq(&self, other: &Self) -> bool {
        let address = |iam: &Self| iam.source.as_ref().map(|source| Arc::as_ptr(source).addr());
        self.region == other.region && address(self) == address(other)
    }
}

impl Eq for MskIam {}

impl MskIam {
    /// Returns the message that authenticates to the broker at `host` now. May block.
    pub(crate) fn message(&self, host: &str) -> Result<Vec<u8>, MskIamError> {
        let region = self.region.as_deref().or_else(|| region_of(host));
        let region = region.ok_or_else(|| MskIamError::UnknownRegion(host.to_owned()))?;
        let credentials = match &self.source {
            Some(source) => source.credentials().map_err(MskIamError::Source)?,
            None => credentials_from_environment().ok_or(MskIamError::NoCredentials)?,
        };

        let message = signed_message(&credentials, host, region, Timestamp::now());
        Ok(message.to_string().into_bytes())
    }
}

fn credentials_from_environment() -> Option<AwsCredentials> {
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    Some(AwsCredentials {
        access_key_id: variable("AWS_ACCESS_KEY_ID")?,
        secret_access_key: Secret(variable("AWS_SECRET_ACCESS_KEY")?),
        session_token: variable("AWS_SESSION_TOKEN").map(Secret),
    })
}

/// Returns the region in the host name of an MSK broker, such as
/// `b-1.orders.abc123.c2.kafka.eu-west-1.amazonaws.com`. It is the label after the service's.
fn region_of(host: &str) -> Option<&str> {
    let labels: Vec<&str> = host.split('.').collect();
    labels.windows(3).rev().find_map(|window| match window {
        ["kafka" | "kafka-serverless", region, "amazonaws" | "api"] => Some(*region),
        _ => None,
    })
}

/// Builds the message for `host`, signed at `time`.
fn signed_message(
    credentials: &AwsCredentials,
    host: &str,
    region: &str,
    time: Timestamp,
) -> serde_json::Value {
    let date = time.strftime("%Y%m%d").to_string();
    let date_time = time.strftime("%Y%m%dT%H%M%SZ").to_string();
    let scope_parts = [date.as_str(), region, SERVICE, "aws4_request"];
    let scope = scope_parts.join("/");

    // List the query parameters, sorted by name.
    let mut parameters = vec![
        ("Action", format!("{SERVICE}:Connect")),
        ("X-Amz-Algorithm", ALGORITHM.to_owned()),
        (
            "X-Amz-Credential",
            format!("{}/{scope}", credentials.access_key_id),
        ),
        ("X-Amz-Date", date_time.clone()),
        ("X-Amz-Expires", EXPIRES_S.to_owned()),
    ];
    if let Some(token) = &credentials.session_token {
        parameters.push(("X-Amz-Security-Token", token.0.clone()));
    }
    parameters.push(("X-Amz-SignedHeaders", "host".to_owned()));

    // Describe a GET of `/` with those parameters, the header `host` and an empty body.
    let query: Vec<String> = parameters
        .iter()
        .map(|(name, value)| format!("{name}={}", utf8_percent_encode(value, RESERVED)))
        .collect();
    let query = query.join("&");
    let request = format!("GET\n/\n{query}\nhost:{host}\n\nhost\n{}", sha256_hex(""));
    let string_to_sign = format!(
        "{ALGORITHM}\n{date_time}\n{scope}\n{}",
        sha256_hex(&request)
    );

    // Derive the signing key from the secret key and each part of the scope in turn.
    let mut key = format!("AWS4{}", credentials.secret_access_key.0).into_bytes();
    for part in scope_parts {
        key = hmac_sha256(&key, part);
    }
    parameters.push((
        "X-Amz-Signature",
        hex::encode(hmac_sha256(&key, &string_to_sign)),
    ));

    let mut message = serde_json::json!({
        "version": MESSAGE_VERSION,
        "host": host,
        "user-agent": concat!("tailwater/", env!("CARGO_PKG_VERSION")),
    });
    for (name, value) in parameters {
        message[name.to_lowercase()] = value.into();
    }
    message
}

fn sha256_hex(text: &str) -> String {
    hex::encode(digest::digest(&digest::SHA256, text.as_bytes()))
}

fn hmac_sha256(key: &[u8], text: &str) -> Vec<u8> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key);
    hmac::sign(&key, text.as_bytes()).as_ref().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn region_is_taken_from_the_host_names_of_msk_only() {
        for (host, region) in [
            (
                "b-1.kafka.a1.c2.kafka.eu-west-1.amazonaws.com",
                Some("eu-west-1"),
            ),
            (
                "boot-a1.c1.kafka-serverless.us-east-2.amazonaws.com",
                Some("us-east-2"),
            ),
            (
                "b-2.orders.a1.c2.kafka.cn-north-1.amazonaws.com.cn",
                Some("cn-north-1"),
            ),
            ("kafka.internal.example.com", None),
            ("10.0.0.1", None),
        ] {
            assert_eq!(region_of(host), region, "{host}");
        }
    }
}
