//! The JAAS options of Kafka's `OAuthBearerUnsecuredValidatorCallbackHandler`.

use std::collections::BTreeMap;

use tailwater_security::oauth::Expected;

/// The error for an allowed clock skew that is not a number of milliseconds.
#[derive(Debug, thiserror::Error)]
#[error("unsecuredValidatorAllowableClockSkewMs must be a non-negative integer")]
pub(super) struct InvalidClockSkew;

/// Applies the `unsecuredValidator...` options of a JAAS entry. As in Kafka, they and their
/// defaults replace the `sasl.oauthbearer.*` settings.
///
/// # Errors
/// An option is malformed.
pub(super) fn configure(
    expected: &mut Expected,
    options: &BTreeMap<String, String>,
) -> Result<(), InvalidClockSkew> {
    let value = |name, default| {
        let value = options
            .get(&format!("unsecuredValidator{name}"))
            .map(|value| value.trim());
        value.filter(|value| !value.is_empty()).unwrap_or(default)
    };

    expected.name_claim = value("PrincipalClaimName", "sub").to_owned();
    expected.scope_claim = value("ScopeClaimName", "scope").to_owned();
    let scopes = value("RequiredScope", "").split_whitespace();
    expected.required_scopes = scopes.map(str::to_owned).collect();
    expected.clock_skew_ms = value("AllowableClockSkewMs", "0")
        .parse()
        .map_err(|_| InvalidClockSkew)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_required_scope_is_applied_or_is_an_error() {
        let scopes = |rest: &str| {
            let mut expected = Expected::default();
            let jaas = "M required unsecuredValidatorRequiredScope";
            let module = tailwater_settings::jaas::parse(&format!("{jaas}{rest};")).ok()?;
            configure(&mut expected, &module.options).ok()?;
            Some(expected.required_scopes.join(","))
        };
        assert_eq!(scopes("=a").as_deref(), Some("a"));
        assert_eq!(scopes(" = 'a b' x=y").as_deref(), Some("a,b"));
        for malformed in ["", "=\"a"] {
            assert_eq!(scopes(malformed), None, "{malformed}");
        }
    }
}
