//! The JAAS options of Kafka's `OAuthBearerUnsecuredValidatorCallbackHandler`.

use tailwater_security::oauth::Expected;

/// Applies the `unsecuredValidator...` options of a JAAS entry. As in Kafka, they and their defaults replace the
/// `sasl.oauthbearer.*` settings.
///
/// # Errors
/// An option is malformed.
pub(super) fn configure(expected: &mut Expected, jaas: &str) -> Result<(), String> {
    let value = |name, default| {
        let value = option(jaas, &format!("unsecuredValidator{name}"))?.map(str::trim);
        Ok::<_, String>(value.filter(|value| !value.is_empty()).unwrap_or(default))
    };
    expected.name_claim = value("PrincipalClaimName", "sub")?.to_owned();
    expected.scope_claim = value("ScopeClaimName", "scope")?.to_owned();
    let scopes = value("RequiredScope", "")?.split_whitespace();
    expected.required_scopes = scopes.map(str::to_owned).collect();
    expected.clock_skew_ms = value("AllowableClockSkewMs", "0")?
        .parse()
        .map_err(|_| "unsecuredValidatorAllowableClockSkewMs must be a non-negative integer")?;
    Ok(())
}

/// Returns the quoted or unquoted value of an option. Anything ambiguous is an error, never a missing option.
fn option<'a>(jaas: &'a str, name: &str) -> Result<Option<&'a str>, String> {
    let Some((_, rest)) = jaas.split_once(name) else {
        return Ok(None);
    };
    let value = rest.trim_start().strip_prefix('=').and_then(|rest| {
        let rest = rest.trim_start();
        match rest.chars().next()? {
            quote @ ('"' | '\'') => Some(rest.strip_prefix(quote)?.split_once(quote)?.0),
            _ => rest.split([' ', '\t', '\n', ';']).next(),
        }
    });
    match value {
        Some(value) if !rest.contains(name) && !value.contains('\\') => Ok(Some(value)),
        _ => Err(format!("write the option once, as {name}=\"VALUE\"")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_required_scope_is_applied_or_is_an_error() {
        let scopes = |rest: &str| {
            let (mut expected, jaas) = (
                Expected::default(),
                "M required unsecuredValidatorRequiredScope",
            );
            configure(&mut expected, &format!("{jaas}{rest};")).ok()?;
            Some(expected.required_scopes.join(","))
        };
        assert_eq!(scopes("=a").as_deref(), Some("a"));
        assert_eq!(scopes(" = 'a b' x=y").as_deref(), Some("a,b"));
        for malformed in ["", "=\"a", "=a unsecuredValidatorRequiredScope=b"] {
            assert_eq!(scopes(malformed), None, "{malformed}");
        }
    }
}
