//! Validates the response of the provider's token endpoint, without any I/O.
//!
//! The console validates the ID token, which proves that the response belongs to this sign-in. It
//! treats the token for the brokers as opaque apart from its expiry, because the brokers validate
//! it.

use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;
use tailwater_client::SaslCredentials;
use tailwater_security::oauth::{Expected, Validator};
use tailwater_service::{BEARER, sasl_credentials, token_claims};

use super::error::OidcError;
use super::{BrokerToken, OidcConfig};

/// The allowed difference between the provider's clock and the console's.
const CLOCK_SKEW_MS: u64 = 60_000;

/// A successful response of the token endpoint (RFC 6749, section 5.1).
#[derive(Deserialize)]
pub(super) struct TokenResponse {
    access_token: String,
    id_token: Option<String>,
    pub(super) refresh_token: Option<String>,
    /// The access token's lifetime in seconds. Some providers send it as a string.
    #[serde(default)]
    expires_in: Value,
}

/// The claim that ties an ID token to the request that it responds to.
pub(super) enum Binding {
    /// At sign-in, the nonce of the authorization request.
    Nonce(String),
    /// At a renewal, the subject of the session.
    Subject(String),
}

/// The validated tokens of one response.
pub(super) struct Tokens {
    /// The credentials for the brokers.
    pub(super) credentials: SaslCredentials,
    /// The time for which the credentials remain valid, if it is known.
    pub(super) lifetime: Option<Duration>,
    /// The user's identifier at the provider.
    pub(super) subject: String,
    /// The ID token. A provider need not issue a new one at a renewal.
    pub(super) id_token: Option<String>,
}

/// Returns a validator for the signature and the validity period of ID tokens. [`check_claims`]
/// checks the rest, because the validator's messages about them name the broker's settings.
pub(super) fn id_token_validator() -> Validator {
    Validator::new(Expected {
        clock_skew_ms: CLOCK_SKEW_MS,
        name_claim: "sub".to_owned(),
        ..Expected::default()
    })
}

impl TokenResponse {
    /// Validates the tokens at the Unix time `now_ms`. `validator` has the provider's keys.
    pub(super) fn validate(
        &self,
        config: &OidcConfig,
        validator: &Validator,
        binding: &Binding,
        now_ms: i64,
    ) -> Result<Tokens, OidcError> {
        let missing = OidcError::IdToken("the response has none");
        let subject = match (&self.id_token, binding) {
            (Some(token), _) => {
                let verified = validator.verify(token, now_ms);
                verified.map_err(|invalid| OidcError::IdToken(invalid.0))?;
                check_claims(&token_claims(token).unwrap_or_default(), config, binding)?
            }
            (None, Binding::Subject(subject)) => subject.clone(),
            (None, Binding::Nonce(_)) => return Err(missing),
        };

        let token = match config.broker_token {
            BrokerToken::Access => &self.access_token,
            BrokerToken::Id => self.id_token.as_ref().ok_or(missing)?,
        };
        Ok(Tokens {
            credentials: sasl_credentials(BEARER, "", token).ok_or(OidcError::TokenTooLarge)?,
            lifetime: self.lifetime(token, now_ms)?,
            subject,
            id_token: self.id_token.clone(),
        })
    }

    /// Returns the remaining lifetime of `token`. The brokers go by its `exp` claim, so that takes
    /// precedence over `expires_in`.
    fn lifetime(&self, token: &str, now_ms: i64) -> Result<Option<Duration>, OidcError> {
        let expires_s = token_claims(token).and_then(|claims| claims["exp"].as_f64());
        let left_s = match (expires_s, &self.expires_in) {
            (Some(expires_s), _) => Some(expires_s - now_ms as f64 / 1000.0),
            (None, Value::String(text)) => text.parse().ok(),
            (None, number) => number.as_f64(),
        };

        match left_s {
            Some(seconds) if seconds <= 0.0 => Err(OidcError::TokenExpired),
            Some(seconds) => Ok(Duration::try_from_secs_f64(seconds).ok()),
            None => Ok(None),
        }
    }
}

/// Checks that an ID token is from the provider, for the console and for this request (OpenID
/// Connect Core 1.0, sections 3.1.3.7 and 12.2). Returns its subject.
fn check_claims(
    claims: &Value,
    config: &OidcConfig,
    binding: &Binding,
) -> Result<String, OidcError> {
    let invalid = |reason| Err(OidcError::IdToken(reason));
    if claims["iss"] != config.issuer {
        return invalid("its iss claim is not the provider's issuer");
    }

    let is_client = |value: &Value| *value == config.client_id;
    let audience = &claims["aud"];
    let audiences = audience.as_array().map(Vec::as_slice);
    let audiences = audiences.unwrap_or(std::slice::from_ref(audience));
    let party = &claims["azp"];
    if !audiences.iter().any(is_client) || !(party.is_null() || is_client(party)) {
        return invalid("it was issued to another client");
    }

    match binding {
        Binding::Nonce(nonce) if claims["nonce"] != *nonce => {
            invalid("its nonce is not that of this sign-in")
        }
        Binding::Subject(subject) if claims["sub"] != *subject => {
            invalid("its subject is not that of this session")
        }
        _ => Ok(claims["sub"].as_str().unwrap_or_default().to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use ring::signature::{Ed25519KeyPair, KeyPair as _};
    use serde_json::json;

    use super::*;

    const NOW_MS: i64 = 1_000_000;

    fn key(seed: u8) -> Ed25519KeyPair {
        Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap()
    }

    /// Returns an ID token that is valid apart from `changes`. The provider's key has the seed 1.
    fn id_token(seed: u8, changes: Value) -> String {
        let mut claims = json!({
            "iss": "https://idp", "aud": "console", "sub": "alice", "nonce": "n", "iat": 0, "exp": 1300,
        });
        for (name, value) in changes.as_object().unwrap() {
            claims[name] = value.clone();
        }

        let parts = [json!({"alg": "EdDSA"}), claims];
        let signed = parts
            .map(|part| URL_SAFE_NO_PAD.encode(part.to_string()))
            .join(".");
        let signature = URL_SAFE_NO_PAD.encode(key(seed).sign(signed.as_bytes()));
        format!("{signed}.{signature}")
    }

    fn validate(
        response: Value,
        broker_token: BrokerToken,
        binding: Binding,
    ) -> Result<Tokens, OidcError> {
        let config = OidcConfig {
            issuer: "https://idp".to_owned(),
            client_id: "console".to_owned(),
            client_secret: None,
            scopes: Vec::new(),
            parameters: Vec::new(),
            broker_token,
            ca: None,
            is_exclusive: false,
        };
        let public = URL_SAFE_NO_PAD.encode(key(1).public_key());
        let keys = json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": public}]});
        let validator = id_token_validator();
        validator.replace_keys(keys.to_string().as_bytes()).unwrap();

        let response: TokenResponse = serde_json::from_value(response).unwrap();
        response.validate(&config, &validator, &binding, NOW_MS)
    }

    fn sign_in(response: Value) -> Result<Tokens, OidcError> {
        validate(
            response,
            BrokerToken::Access,
            Binding::Nonce("n".to_owned()),
        )
    }

    #[test]
    fn rejects_id_tokens_that_are_not_for_this_sign_in() {
        for (token, reason) in [
            (json!(null), "has none"),
            (json!(id_token(2, json!({}))), "signature"),
            (json!(id_token(1, json!({"exp": 900}))), "expired"),
            (json!(id_token(1, json!({"iss": "https://idp/"}))), "issuer"),
            (
                json!(id_token(1, json!({"aud": ["other"]}))),
                "another client",
            ),
            (
                json!(id_token(1, json!({"azp": "other"}))),
                "another client",
            ),
            (json!(id_token(1, json!({"nonce": "other"}))), "nonce"),
            (json!(id_token(1, json!({"nonce": null}))), "nonce"),
            (json!(id_token(1, json!({"sub": null}))), "subject"),
        ] {
            let error = sign_in(json!({"access_token": "a", "id_token": token})).err();
            assert!(error.unwrap().to_string().contains(reason), "{reason}");
        }
    }

    #[test]
    fn lifetime_is_that_of_the_token_for_the_brokers() {
        let lifetime = |access_token: &str, expires_in: Value| {
            let id_token = id_token(1, json!({"aud": ["kafka", "console"], "azp": "console"}));
            let response = json!({"access_token": access_token, "id_token": id_token, "expires_in": expires_in});
            sign_in(response).map(|tokens| tokens.lifetime.map(|left| left.as_secs()))
        };
        assert_eq!(lifetime("opaque", json!(60)).unwrap(), Some(60));
        assert_eq!(lifetime("opaque", json!("60")).unwrap(), Some(60));
        assert_eq!(lifetime("opaque", json!(null)).unwrap(), None);
        assert_eq!(
            lifetime(&id_token(2, json!({})), json!(60)).unwrap(),
            Some(300)
        );

        let expired = lifetime(&id_token(2, json!({"exp": 999})), json!(60));
        assert!(matches!(expired, Err(OidcError::TokenExpired)));
        let large = lifetime(&"a".repeat(20_000), json!(60));
        assert!(matches!(large, Err(OidcError::TokenTooLarge)));
    }

    #[test]
    fn renewal_keeps_the_user_and_needs_an_id_token_only_for_the_brokers() {
        let renew = |id_token: Value, broker_token| {
            let response = json!({"access_token": "a", "id_token": id_token});
            validate(response, broker_token, Binding::Subject("alice".to_owned())).is_ok()
        };
        assert!(renew(
            json!(id_token(1, json!({"nonce": null}))),
            BrokerToken::Id
        ));
        assert!(!renew(
            json!(id_token(1, json!({"sub": "bob"}))),
            BrokerToken::Access
        ));
        assert!(renew(json!(null), BrokerToken::Access));
        assert!(!renew(json!(null), BrokerToken::Id));
    }
}
