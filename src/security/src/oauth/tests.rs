//! Tests of key rotation, and of time boundaries that need a fixed clock.
//! `tests/system/security/test_oauth.py` covers the other inputs.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P384_SHA384_FIXED_SIGNING as P384, EcdsaKeyPair, KeyPair as _};
use serde_json::{Value, json};

use super::*;

struct Provider(EcdsaKeyPair);

fn encode(json: &Value) -> String {
    URL_SAFE_NO_PAD.encode(json.to_string())
}

impl Provider {
    fn new() -> Self {
        let key = EcdsaKeyPair::generate_pkcs8(&P384, &SystemRandom::new()).unwrap();
        Self(EcdsaKeyPair::from_pkcs8(&P384, key.as_ref(), &SystemRandom::new()).unwrap())
    }

    fn validator(&self, expected: Expected) -> Validator {
        let point = self.0.public_key().as_ref();
        let [x, y] = [&point[1..49], &point[49..]].map(|part| URL_SAFE_NO_PAD.encode(part));
        let secret = json!({"kty": "oct", "kid": "k1", "k": "c2VjcmV0"});
        let keys = json!({"keys": [7, secret, {"kty": "EC", "crv": "P-384", "x": x, "y": y}]});
        let validator = Validator::new(expected);
        assert_eq!(
            validator.replace_keys(keys.to_string().as_bytes()).unwrap(),
            1
        );
        validator
    }

    fn sign(&self, header: &Value, claims: &Value) -> String {
        let input = format!("{}.{}", encode(header), encode(claims));
        let signature = self.0.sign(&SystemRandom::new(), input.as_bytes()).unwrap();
        format!("{input}.{}", URL_SAFE_NO_PAD.encode(signature))
    }

    fn token(&self, claims: &Value) -> String {
        self.sign(&json!({"alg": "ES384"}), claims)
    }
}

fn expected() -> Expected {
    Expected {
        clock_skew_ms: 30_000,
        name_claim: "sub".to_owned(),
        scope_claim: "scope".to_owned(),
        groups_claim: "groups".to_owned(),
        ..Expected::default()
    }
}

const NOW_MS: i64 = 1_500_000;

fn claims() -> Value {
    json!({"sub": "alice", "iat": 1000, "nbf": 1000, "exp": 2000})
}

#[test]
fn accepts_a_token_from_nbf_until_exp_with_the_clock_skew() {
    let provider = Provider::new();
    let unsigned = Expected {
        allow_unsigned: true,
        ..expected()
    };
    let header = encode(&json!({"alg": "none"}));
    for (expected, token) in [
        (expected(), provider.token(&claims())),
        (unsigned, format!("{header}.{}.", encode(&claims()))),
    ] {
        let validator = provider.validator(expected);
        let expiry = |now_ms| Some(validator.verify(&token, now_ms).ok()?.expires_ms);
        let found = [969_999, 970_000, 2_029_999, 2_030_000].map(expiry);
        assert_eq!(found, [None, Some(2_000_000), Some(2_000_000), None]);
    }
}

#[test]
fn rejects_an_audience_that_is_not_expected() {
    let provider = Provider::new();
    let mut claims = claims();
    claims["aud"] = json!("payroll-app");
    let validator = provider.validator(Expected {
        audience: vec!["kafka".to_owned()],
        ..expected()
    });
    let error = validator.verify(&provider.token(&claims), NOW_MS);
    assert!(error.unwrap_err().0.contains("expected.audience"));
}

/// Returns the groups in the claim `path` of a token that also has the claims `more`.
fn groups(path: &str, more: &Value) -> Result<String, UnknownGroups> {
    let provider = Provider::new();
    let mut claims = claims();
    for (name, value) in more.as_object().unwrap() {
        claims[name] = value.clone();
    }
    let validator = provider.validator(Expected {
        groups_claim: path.to_owned(),
        ..expected()
    });

    let verified = validator.verify(&provider.token(&claims), NOW_MS).unwrap();
    let names = verified.principal.groups.join("|").replace("Group:", "");
    verified.unknown_groups.map_or(Ok(names), Err)
}

#[test]
fn reads_groups_from_arrays_names_scopes_and_nested_claims() {
    let elsewhere = |claim: &str| json!({claim: "src1"});
    for (path, claims, names) in [
        ("groups", json!({}), ""),
        ("groups", json!({"groups": [], "hasgroups": false}), ""),
        ("groups", json!({"groups": ["a", "b,c"]}), "a|b,c"),
        ("groups", json!({"groups": "a b"}), "a b"),
        ("groups", json!({"_claim_names": elsewhere("group")}), ""),
        ("scope", json!({"scope": "a b"}), "a|b"),
        ("roles", json!({"roles": ["a"], "hasgroups": true}), "a"),
        ("r.roles", json!({"r": {"roles": ["a"]}}), "a"),
        ("r.roles", json!({"r": {}}), ""),
        ("r.x.y.roles", json!({"r": {"x.y": {"roles": "a"}}}), "a"),
        ("https://x.y/g", json!({"https://x.y/g": ["a"]}), "a"),
        ("https://x.y/c.g", json!({"https://x.y/c": {"g": "a"}}), "a"),
        ("r.g", json!({"r.g": "a", "r": {"g": "b"}}), "a"),
    ] {
        assert_eq!(groups(path, &claims), Ok(names.to_owned()), "{claims}");
    }
}

#[test]
fn groups_are_unknown_if_they_are_elsewhere_or_malformed() {
    let elsewhere = |claim: &str| json!({"_claim_names": {claim: "src1"}});
    let sources = json!({"src1": {"endpoint": "https://idp.example"}});
    for (path, claims) in [
        ("groups", elsewhere("groups")),
        ("roles", elsewhere("groups")),
        ("r.roles", elsewhere("r")),
        ("groups", json!({"hasgroups": true})),
        ("groups", json!({"hasgroups": "true", "groups": ["a"]})),
        ("groups", json!({"groups:src1": {}})),
        (
            "groups",
            json!({"groups": "src1", "_claim_sources": sources}),
        ),
    ] {
        let found = groups(path, &claims);
        assert_eq!(found, Err(UnknownGroups::Omitted), "{claims}");
    }

    for (path, value) in [
        ("g", json!(7)),
        ("g", json!({"a": true})),
        ("g", json!(["a", 7])),
        ("g", json!([["a"]])),
        ("g", json!("a,b")),
        ("g", json!(r#"["a"]"#)),
        ("g.roles", json!([{"roles": ["a"]}])),
    ] {
        let found = groups(path, &json!({"g": value}));
        assert_eq!(found, Err(UnknownGroups::Malformed), "{value}");
    }
}

#[test]
fn rejects_other_signers_algorithms_and_oversized_tokens() {
    let provider = Provider::new();
    let mut large = claims();
    let validator = provider.validator(expected());
    large["padding"] = json!("x".repeat(64 * 1024));
    let mut tokens = vec![Provider::new().token(&claims()), provider.token(&large)];
    for alg in ["HS256", "RS256", "ES256", "ES512", "EdDSA", "none"] {
        tokens.push(provider.sign(&json!({"alg": alg}), &claims()));
    }
    tokens.extend(["", "a.b.c", "..", "e30.e30.e30."].map(str::to_owned));
    for token in tokens {
        assert!(validator.verify(&token, NOW_MS).is_err(), "{token}");
    }
}

#[test]
fn a_kid_needs_a_key_with_that_id_and_otherwise_asks_for_a_refresh() {
    let provider = Provider::new();
    let validator = provider.validator(expected());
    let token = provider.sign(&json!({"alg": "ES384", "kid": "k1"}), &claims());
    assert!(validator.verify(&token, NOW_MS).is_err());
    assert!(validator.take_lacks_key() && !validator.take_lacks_key());
}

#[test]
fn an_empty_jwks_revokes_the_keys_and_a_corrupt_one_keeps_them() {
    let provider = Provider::new();
    let validator = provider.validator(expected());
    let token = provider.token(&claims());
    for corrupt in [r#""hunter2""#, r#"{"keys":"hunter2"}"#, "hunter2"] {
        let error = validator.replace_keys(corrupt.as_bytes()).unwrap_err();
        let error = format!("{error} {error:?}");
        assert!(!error.contains("hunter2"), "{error}");
        assert!(validator.verify(&token, NOW_MS).is_ok());
    }
    assert!(validator.replace_keys(br#"{"keys":[]}"#).is_err());
    assert!(validator.verify(&token, NOW_MS).is_err());
}
