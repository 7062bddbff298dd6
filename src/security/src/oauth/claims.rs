//! Validation of a bearer token's claims (RFC 7519, section 4.1), which yields the user's principal
//! and the expiry time.
//!
//! The validator calls [`validate_signed`] after it has verified the signature, or
//! [`validate_unsigned`] if it is configured for unsigned tokens. Kafka applies different rules in
//! the two cases, so each has its own function. The standard claims are `exp` (expiry), `iat`
//! (issue time), `nbf` (not valid before), `aud` (audience), `iss` (issuer), `sub` (subject) and
//! `jti` (token ID).

use std::collections::BTreeSet;

use serde_json::Value;

use super::jwt::Fields;
use super::{Expected, InvalidToken, Verified, groups};
use crate::principal::Principal;

const EXPIRED: &str = "the token has expired";
const NOT_YET_VALID: &str = "the token is not valid yet";
const EXPIRES_BEFORE_START: &str = "the token expires before its iat or nbf";
const INVALID_SCOPE: &str = "the scope claim is malformed";

/// Validates the claims of a token whose signature has been verified.
pub(super) fn validate_signed(
    claims: &Fields,
    expected: &Expected,
    now_ms: i64,
) -> Result<Verified, InvalidToken> {
    // Check the validity period. Kafka compares whole seconds here.
    let seconds = |name| Ok(time_ms(claims, name)?.map(|ms| ms.div_euclid(1000)));
    let now = now_ms / 1000;
    let skew = clock_skew_ms(expected) / 1000;
    let expires = seconds("exp")?.ok_or(InvalidToken("the token has no exp claim"))?;
    let issued = seconds("iat")?.ok_or(InvalidToken("the token has no iat claim"))?;
    let not_before = seconds("nbf")?.unwrap_or(i64::MIN);
    require(now - skew < expires, EXPIRED)?;
    require(now + skew >= not_before, NOT_YET_VALID)?;
    require(issued >= 0, "the iat claim is negative")?;
    require(expires >= issued.max(not_before), EXPIRES_BEFORE_START)?;

    // Check for whom and by whom the token was issued.
    validate_audience(claims, &expected.audience)?;
    let issuer = claims.string("iss", "the iss claim is not a string")?;
    require(
        expected.issuer.is_none() || expected.issuer.as_deref() == issuer,
        "the iss claim does not match sasl.oauthbearer.expected.issuer",
    )?;

    // These two claims are only checked for their type.
    claims.string("sub", "the sub claim is not a string")?;
    claims.string("jti", "the jti claim is not a string")?;

    // Scopes must be strings that are neither blank nor repeated.
    if let Some(scopes @ (Value::String(_) | Value::Array(_))) = claims.find(&expected.scope_claim)
    {
        let mut seen = BTreeSet::new();
        for scope in strings(scopes).ok_or(InvalidToken(INVALID_SCOPE))? {
            let scope = trim(scope);
            require(!scope.is_empty() && seen.insert(scope), INVALID_SCOPE)?;
        }
    }

    let name = trim(name(claims, expected)?);
    identity(name, expires.saturating_mul(1000), claims, expected)
}

/// Validates the claims of an unsigned token. As in Kafka, its audience and issuer are ignored.
pub(super) fn validate_unsigned(
    claims: &Fields,
    expected: &Expected,
    now_ms: i64,
) -> Result<Verified, InvalidToken> {
    // Check the validity period.
    let skew_ms = clock_skew_ms(expected);
    let expires_ms = time_ms(claims, "exp")?.ok_or(InvalidToken("the token has no exp claim"))?;
    let issued_ms = time_ms(claims, "iat")?.unwrap_or(i64::MIN);
    let starts_ms = issued_ms.max(time_ms(claims, "nbf")?.unwrap_or(i64::MIN));
    require(now_ms.saturating_sub(skew_ms) < expires_ms, EXPIRED)?;
    require(now_ms.saturating_add(skew_ms) >= starts_ms, NOT_YET_VALID)?;
    require(expires_ms > issued_ms, EXPIRES_BEFORE_START)?;

    // The token must have every required scope.
    let scopes = claims.find(&expected.scope_claim);
    let scopes = scopes.map_or(Some(Vec::new()), strings);
    let scopes = scopes.ok_or(InvalidToken(INVALID_SCOPE))?;
    let is_granted = |required: &String| scopes.iter().any(|scope| trim(scope) == required);
    require(
        expected.required_scopes.iter().all(is_granted),
        "the token lacks a scope of unsecuredValidatorRequiredScope",
    )?;

    identity(name(claims, expected)?, expires_ms, claims, expected)
}

/// Requires one of the expected audiences, if there are any.
fn validate_audience(claims: &Fields, expected: &[String]) -> Result<(), InvalidToken> {
    if expected.is_empty() {
        return Ok(());
    }

    let audience = claims
        .get("aud")
        .ok_or(InvalidToken("the token has no aud claim"))?;
    let audience = strings(audience).unwrap_or_default();
    require(
        expected
            .iter()
            .any(|name| audience.contains(&name.as_str())),
        "the aud claim does not match sasl.oauthbearer.expected.audience",
    )
}

/// Returns the claim that holds the user's name, which must not be blank.
fn name<'a>(claims: &'a Fields, expected: &Expected) -> Result<&'a str, InvalidToken> {
    let name = claims.find(&expected.name_claim).map(Value::as_str);
    let name = name.map(|name| name.ok_or(InvalidToken("the subject is not a string")));
    let name = name.transpose()?;
    let name = name.filter(|name| !trim(name).trim().is_empty());
    name.ok_or(InvalidToken("the subject is missing or blank"))
}

/// Builds the identity of the user `name`, with the groups from the groups claim.
fn identity(
    name: &str,
    expires_ms: i64,
    claims: &Fields,
    expected: &Expected,
) -> Result<Verified, InvalidToken> {
    let mut principal = Principal::user(name).ok_or(InvalidToken("the subject is reserved"))?;
    let groups = groups::read(claims, expected);
    let unknown_groups = groups.as_ref().err().copied();
    principal.groups = groups.unwrap_or_default();
    Ok(Verified {
        principal,
        expires_ms,
        unknown_groups,
    })
}

/// Reads an optional claim in seconds as Unix time in ms.
fn time_ms(claims: &Fields, name: &str) -> Result<Option<i64>, InvalidToken> {
    let convert = |seconds: &Value| {
        let ms = seconds.as_f64().map(|seconds| (seconds * 1000.0).round());
        let ms = ms.filter(|ms| ms.abs() < i64::MAX as f64);
        let ms = ms.ok_or(InvalidToken("the exp, iat or nbf claim is not a time"))?;
        Ok(ms as i64)
    };
    claims.get(name).map(convert).transpose()
}

fn clock_skew_ms(expected: &Expected) -> i64 {
    i64::try_from(expected.clock_skew_ms).unwrap_or(i64::MAX)
}

/// Reads a string or an array of strings.
fn strings(value: &Value) -> Option<Vec<&str>> {
    match value {
        Value::Array(values) => values.iter().map(Value::as_str).collect(),
        value => Some(vec![value.as_str()?]),
    }
}

/// Trims as Java's `String.trim` does.
fn trim(text: &str) -> &str {
    text.trim_matches(|c| c <= ' ')
}

/// Rejects the token with `reason` unless `condition` holds.
fn require(condition: bool, reason: &'static str) -> Result<(), InvalidToken> {
    if condition {
        Ok(())
    } else {
        Err(InvalidToken(reason))
    }
}
