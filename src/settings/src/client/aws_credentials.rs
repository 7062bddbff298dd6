//! AWS credentials from the setting `sasl.aws.credentials`, for Amazon MSK's IAM authentication.
//!
//! The value is a [secret reference](super::credentials::secret) to JSON in the format of AWS's
//! `credential_process`, such as `command:aws configure export-credentials`. AWS's own tool then
//! takes care of profiles, roles and single sign-on.

use std::sync::{Mutex, PoisonError};

use anyhow::Context as _;
use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use tailwater_client::msk_iam::{AwsCredentialSource, AwsCredentials};
use tailwater_client::security::tls::Secret;

use super::credentials::secret;

/// The time for which credentials are reused. It spares each new connection a command, and lets a
/// rotated file take effect.
const REUSE_TIME: SignedDuration = SignedDuration::from_mins(1);
/// The time before their expiration from which credentials are no longer reused.
const EXPIRATION_MARGIN: SignedDuration = SignedDuration::from_mins(5);

/// The output of a `credential_process`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ProcessOutput {
    access_key_id: String,
    secret_access_key: String,
    session_token: Option<String>,
    /// In the format of RFC 3339.
    expiration: Option<String>,
}

/// Credentials that were read recently.
#[derive(Debug)]
struct CachedCredentials {
    credentials: AwsCredentials,
    reusable_until: Timestamp,
    expiration: Option<Timestamp>,
}

/// A source of credentials that resolves a secret reference again whenever they may have changed.
#[derive(Debug)]
pub(super) struct ReferencedCredentials {
    reference: Secret,
    cached: Mutex<Option<CachedCredentials>>,
}

impl ReferencedCredentials {
    /// Creates the source, without resolving `reference`.
    pub(super) fn new(reference: &str) -> Self {
        Self {
            reference: Secret(reference.to_owned()),
            cached: Mutex::default(),
        }
    }

    fn read(&self, now: Timestamp) -> anyhow::Result<CachedCredentials> {
        // Handle `file:` here, because `secret` would read only the first line of the JSON.
        let text = match self.reference.0.strip_prefix("file:") {
            Some(path) => {
                std::fs::read_to_string(path).with_context(|| format!("cannot read {path}"))?
            }
            None => secret(&self.reference.0)?.0,
        };

        // Discard the parser's error, which may quote the secret.
        let output: ProcessOutput = serde_json::from_str(&text)
            .ok()
            .context("expected a JSON object with AccessKeyId and SecretAccessKey")?;

        let mut reusable_until = now + REUSE_TIME;
        let expiration = output.expiration.map(|text| text.parse::<Timestamp>());
        let expiration = expiration.transpose().ok().context("invalid Expiration")?;
        if let Some(expiration) = expiration {
            anyhow::ensure!(expiration > now, "the credentials expired at {expiration}");
            reusable_until = reusable_until.min(expiration - EXPIRATION_MARGIN);
        }
        let credentials = AwsCredentials {
            access_key_id: output.access_key_id,
            secret_access_key: Secret(output.secret_access_key),
            session_token: output.session_token.map(Secret),
        };
        Ok(CachedCredentials {
            credentials,
            reusable_until,
            expiration,
        })
    }

    /// Returns the credentials to use at `now`. If they cannot be read again, temporary ones stay
    /// in use until they expire.
    fn current(&self, now: Timestamp) -> anyhow::Result<AwsCredentials> {
        let mut cached = self.cached.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(recent) = cached.as_ref().filter(|old| now < old.reusable_until) {
            return Ok(recent.credentials.clone());
        }

        let error = match self.read(now) {
            Ok(new) => return Ok(cached.insert(new).credentials.clone()),
            Err(error) => error,
        };
        let is_valid = |old: &&CachedCredentials| old.expiration.is_some_and(|end| now < end);
        let Some(valid) = cached.as_ref().filter(is_valid) else {
            return Err(error);
        };
        tracing::warn!(
            error = format!("{error:#}"),
            "failed to renew sasl.aws.credentials; using the current ones until they expire"
        );
        Ok(valid.credentials.clone())
    }
}

impl AwsCredentialSource for ReferencedCredentials {
    fn credentials(&self) -> Result<AwsCredentials, Box<dyn std::error::Error + Send + Sync>> {
        let current = self.current(Timestamp::now());
        Ok(current.map_err(|error| format!("sasl.aws.credentials: {error:#}"))?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_outlast_a_failed_renewal_until_they_expire() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let source = ReferencedCredentials::new(&format!("file:{}", file.path().display()));
        let json = r#"{"AccessKeyId": "id", "SecretAccessKey": "key",
            "Expiration": "2030-01-01T01:00:00Z"}"#;
        let key_at = |time: &str| {
            let now = format!("2030-01-01T{time}Z").parse().unwrap();
            source.current(now).map(|current| current.access_key_id)
        };

        std::fs::write(&file, json).unwrap();
        assert_eq!(key_at("00:00:00").unwrap(), "id");
        std::fs::write(&file, "").unwrap();
        assert_eq!(key_at("00:02:00").unwrap(), "id");
        assert_eq!(key_at("00:59:59").unwrap(), "id");
        assert!(key_at("01:00:00").is_err());
    }
}
