//! Reads a caller's credentials from an HTTP request, and turns them into SASL credentials.
//!
//! A service cannot check a password itself, so it authenticates to the broker with the caller's
//! credentials. [`authorization`] finds the header, [`split`] separates its scheme, and
//! [`Credentials::parse`] lists the SASL credentials to try. `Basic` becomes SCRAM or PLAIN, and
//! `Bearer` becomes OAUTHBEARER.

use std::borrow::Cow;

use axum::http::{HeaderMap, HeaderValue, header};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use serde_json::Value;
use tailwater_client::SaslCredentials;
use tailwater_security::tls::Secret;
use tailwater_security::{Scram, escape, from_base64};

use crate::ServiceError;

/// The SASL mechanism for bearer tokens.
pub const BEARER: &str = "OAUTHBEARER";
/// The supported mechanisms, most preferred first.
const MECHANISMS: [&str; 4] = ["SCRAM-SHA-512", "SCRAM-SHA-256", "PLAIN", BEARER];
pub(crate) const USER_BYTES_MAX: usize = 256;
const SECRET_BYTES_MAX: usize = 16 << 10;
/// The size of a delegation token's HMAC-SHA-512.
const TOKEN_HMAC_BYTES: usize = 64;

const MALFORMED: ServiceError = ServiceError::Unauthenticated("the credentials are malformed");

/// Returns the SASL mechanisms that both the broker and the services support, most preferred first.
///
/// # Errors
/// Fails if the broker offers mechanisms and none is supported.
pub fn supported_mechanisms(
    service: &str,
    offered: &[String],
) -> Result<Vec<&'static str>, ServiceError> {
    let is_offered = |name: &&str| {
        offered
            .iter()
            .any(|offered| offered.eq_ignore_ascii_case(name))
    };
    let mechanisms: Vec<_> = MECHANISMS.into_iter().filter(is_offered).collect();
    if mechanisms.is_empty() && !offered.is_empty() {
        return Err(ServiceError::Config(format!(
            "the {service} cannot sign users in with {}: enable one of {}",
            offered.join(", "),
            MECHANISMS.join(", ")
        )));
    }
    Ok(mechanisms)
}

/// Returns the credentials for a supported mechanism, or `None` if they are too long or contain
/// control characters. `secret` is a password or a bearer token.
#[must_use]
pub fn sasl_credentials(mechanism: &str, user: &str, secret: &str) -> Option<SaslCredentials> {
    if user.len() > USER_BYTES_MAX
        || secret.len() > SECRET_BYTES_MAX
        || user.chars().any(escape::is_unsafe)
    {
        return None;
    }

    let user = user.to_owned();
    let password = Secret(secret.to_owned());
    Some(match Scram::from_name(mechanism) {
        Some(mechanism) => SaslCredentials::Scram {
            mechanism,
            user,
            password,
            by_token: false,
        },
        None if mechanism == BEARER => SaslCredentials::OAuthBearer(password),
        None => SaslCredentials::Plain { user, password },
    })
}

/// Returns the `sub` claim of a JSON Web Token. It is only a label; the broker validates the token.
#[must_use]
pub fn token_subject(token: &str) -> Option<String> {
    Some(token_claims(token)?["sub"].as_str()?.to_owned())
}

/// Decodes the payload of a JSON Web Token, without checking its signature.
#[must_use]
pub fn token_claims(token: &str) -> Option<Value> {
    serde_json::from_slice(&from_base64url(token.split('.').nth(1)?)?).ok()
}

fn from_base64url(text: &str) -> Option<Vec<u8>> {
    URL_SAFE_NO_PAD.decode(text.trim_end_matches('=')).ok()
}

/// An HTTP authentication scheme.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Scheme {
    Basic,
    Bearer,
}

impl Scheme {
    /// Returns the scheme as an `Authorization` header spells it.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Basic => "Basic",
            Self::Bearer => "Bearer",
        }
    }
}

/// Returns the `Authorization` header, or else the value of the WebSocket subprotocol
/// `authorization.<base64url>`.
pub(crate) fn authorization(headers: &HeaderMap) -> Result<Cow<'_, str>, ServiceError> {
    if let Some(value) = headers.get(header::AUTHORIZATION) {
        return value.to_str().map(Cow::Borrowed).map_err(|_| MALFORMED);
    }

    // A browser cannot set headers on a WebSocket, but it can offer subprotocols.
    let lines = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).iter();
    let mut protocols = lines
        .filter_map(|line| line.to_str().ok())
        .flat_map(|line| line.split(','));
    let encoded = protocols.find_map(|protocol| protocol.trim().strip_prefix("authorization."));
    let encoded = encoded.ok_or(ServiceError::Unauthenticated(
        "the request has no Authorization header",
    ))?;
    let decoded = from_base64url(encoded).and_then(|bytes| String::from_utf8(bytes).ok());
    decoded.map(Cow::Owned).ok_or(MALFORMED)
}

/// Returns the `Authorization` header that is equivalent to a user name and a password or JSON Web
/// Token.
pub(crate) fn from_password(
    user: &str,
    password: &str,
    mechanisms: &[&str],
) -> Result<HeaderValue, ServiceError> {
    let authorization = if mechanisms.contains(&BEARER)
        && token_claims(password).is_some_and(|claims| claims.is_object())
    {
        format!("Bearer {password}")
    } else {
        format!("Basic {}", STANDARD.encode(format!("{user}:{password}")))
    };
    authorization.try_into().map_err(|_| MALFORMED)
}

/// Splits the value of an `Authorization` header into its scheme and its encoded credentials.
pub(crate) fn split(authorization: &str) -> Result<(Scheme, &str), ServiceError> {
    match authorization.split_once(' ').ok_or(MALFORMED)? {
        (scheme, rest) if scheme.eq_ignore_ascii_case("Basic") => Ok((Scheme::Basic, rest.trim())),
        (scheme, rest) if scheme.eq_ignore_ascii_case("Bearer") => {
            Ok((Scheme::Bearer, rest.trim()))
        }
        _ => Err(ServiceError::Unauthenticated(
            "the scheme must be Basic or Bearer",
        )),
    }
}

/// Credentials that the broker has not checked yet.
pub(crate) struct Credentials {
    pub(crate) scheme: Scheme,
    /// The claimed user name, or the token's subject.
    pub(crate) name: String,
    pub(crate) authorization: Secret,
    /// The Unix time at which a bearer token expires.
    pub(crate) expires_ms: Option<u64>,
    /// The mechanisms to try, in order. A user may have a credential for only one of them.
    pub(crate) candidates: Vec<(&'static str, SaslCredentials)>,
}

impl Credentials {
    /// Decodes the credentials of an `Authorization` header, and prepares them for each of the
    /// broker's `mechanisms` that fits the scheme.
    pub(crate) fn parse(
        scheme: Scheme,
        encoded: &str,
        mechanisms: &[&'static str],
    ) -> Result<Self, ServiceError> {
        if encoded.is_empty() || !encoded.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(MALFORMED);
        }

        let (name, secret, expires_ms) = match scheme {
            Scheme::Basic => {
                let text = from_base64(encoded).and_then(|bytes| String::from_utf8(bytes).ok());
                // NUL separates the fields of a PLAIN message.
                let text = text.filter(|text| !text.contains('\0')).ok_or(MALFORMED)?;
                let (user, password) = text.split_once(':').ok_or(MALFORMED)?;
                (user.to_owned(), password.to_owned(), None)
            }
            Scheme::Bearer => {
                let subject = token_subject(encoded).unwrap_or_else(|| "bearer token".to_owned());
                let expires_s = token_claims(encoded).and_then(|claims| claims["exp"].as_f64());
                (
                    subject,
                    encoded.to_owned(),
                    expires_s.map(|seconds| (seconds * 1000.0) as u64),
                )
            }
        };

        // A password that looks like an HMAC may belong to a delegation token, so SCRAM tries it as
        // a token first and as a password second.
        let may_be_token = from_base64(&secret).is_some_and(|hmac| hmac.len() == TOKEN_HMAC_BYTES);
        let mut candidates = Vec::new();
        for &mechanism in mechanisms {
            // A bearer token fits only OAUTHBEARER, and a password fits every other mechanism.
            if (mechanism == BEARER) != (scheme == Scheme::Bearer) {
                continue;
            }
            let credentials = sasl_credentials(mechanism, &name, &secret).ok_or(MALFORMED)?;
            let mut as_token = credentials.clone();
            if may_be_token && let SaslCredentials::Scram { by_token, .. } = &mut as_token {
                *by_token = true;
                candidates.push((mechanism, as_token));
            }
            candidates.push((mechanism, credentials));
        }

        if candidates.is_empty() {
            return Err(ServiceError::Unauthenticated(
                "the broker has no SASL mechanism for this scheme",
            ));
        }
        let authorization = Secret(format!("{} {encoded}", scheme.as_str()));
        Ok(Self {
            scheme,
            name,
            authorization,
            expires_ms,
            candidates,
        })
    }
}

#[cfg(test)]
mod tests {
    use tailwater_security::base64;

    use super::*;

    #[test]
    fn labels_a_token_with_its_subject() {
        assert_eq!(
            token_subject("e30.eyJzdWIiOiJhbGljZTEifQ.").as_deref(),
            Some("alice1")
        );
        assert_eq!(token_subject("opaque"), None);
    }

    #[test]
    fn tries_password_mechanisms_in_order_and_rejects_separators() {
        let parse =
            |text: &str| Credentials::parse(Scheme::Basic, &base64(text.as_bytes()), &MECHANISMS);
        let tried: Vec<_> = parse("a:b:c")
            .unwrap()
            .candidates
            .iter()
            .map(|tried| tried.0)
            .collect();
        assert_eq!(tried, MECHANISMS[..3]);
        let token = parse(&format!("id:{}", base64(&[7; TOKEN_HMAC_BYTES]))).unwrap();
        assert!(matches!(
            token.candidates[0].1,
            SaslCredentials::Scram { by_token: true, .. }
        ));
        for text in [
            "a",
            "a\n:b",
            "a:b\0c",
            &format!("{}:b", "a".repeat(USER_BYTES_MAX + 1)),
        ] {
            assert!(parse(text).is_err(), "{text:?}");
        }
        assert!(Credentials::parse(Scheme::Bearer, "a\x01b", &MECHANISMS).is_err());
        assert!(Credentials::parse(Scheme::Bearer, "a", &["PLAIN"]).is_err());
    }
}
