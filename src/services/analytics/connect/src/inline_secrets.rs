//! Keeps secrets out of the Connect cluster's config topic.
//!
//! Kafka Connect stores a connector's properties in a topic as they are. [`check`] therefore
//! rejects an *inline* secret: one that is written in a property, and not referred to through a
//! config provider such as `${file:PATH:KEY}`.
//!
//! Resolving `${secret:NAME}` before forwarding would put the secret in that topic too. A secret
//! that is already stored may stay, because rejecting it would protect nothing.

use std::collections::BTreeSet;

use tailwater_analytics_api::ConnectorConfig;
use tailwater_jobs::secret_patterns::{REFERENCE, embedded_secrets, is_secret_key};

use crate::messages::{ConnectError, Result};

/// The replacement for a reference to a config provider. It has no delimiters, so the patterns take
/// it for one word.
const PROVIDED: char = '\u{fffc}';
/// The ends of the names of properties that only say where a secret is.
const LOCATIONS: [&str; 6] = [".path", ".file", ".location", ".name", ".field", ".arn"];

/// Replaces each reference to a config provider with [`PROVIDED`].
fn without_references(value: &str) -> String {
    let mut text = String::new();
    for part in value.split_inclusive('}') {
        match part
            .rfind("${")
            .filter(|at| REFERENCE.is_match(&part[*at..]))
        {
            Some(at) => text.extend(part[..at].chars().chain([PROVIDED])),
            None => text.push_str(part),
        }
    }
    text
}

/// Returns whether a config provider (KIP-297) may supply part of a value. Kafka accepts more forms
/// than [`REFERENCE`].
pub(crate) fn has_reference(value: &str) -> bool {
    value.contains("${")
}

/// Returns whether a value is the URL of a database or a broker. Web URLs do not count, because
/// their path can be a secret, as a webhook's is.
fn is_connection_url(text: &str) -> bool {
    let is_other_scheme = |scheme: &str| {
        scheme
            .chars()
            .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || "+-.".contains(c))
            && !["http", "https", "ws", "wss"].contains(&scheme)
    };
    text.starts_with("jdbc:")
        || text
            .split_once("://")
            .is_some_and(|(scheme, _)| is_other_scheme(scheme))
}

/// Returns whether a property has a literal secret. `is_declared` means that the class declares it
/// as a password.
fn is_inline_secret(key: &str, value: &str, is_declared: bool) -> bool {
    let text = without_references(value.trim());
    let is_literal = |part: &str| !part.is_empty() && !part.contains(PROVIDED);
    let is_named = is_secret_key(key)
        && text.parse::<bool>().is_err()
        && !LOCATIONS.iter().any(|suffix| key.ends_with(suffix));

    // Classes declare JAAS settings and connection URLs as passwords because they can contain
    // one. Only the secrets embedded in them count.
    let is_container = key.ends_with("jaas.config") || (!is_named && is_connection_url(&text));
    if (is_declared || is_named) && !is_container && is_literal(&text) {
        return true;
    }
    embedded_secrets(&text)
        .into_iter()
        .any(|range| is_literal(&text[range]))
}

/// Rejects the inline secrets that the config topic does not have yet. `password_keys` are the
/// properties that the class declares as passwords.
pub(crate) fn check(
    config: &ConnectorConfig,
    stored: Option<&ConnectorConfig>,
    password_keys: &BTreeSet<String>,
) -> Result<()> {
    let found = config.iter().filter(|&(key, value)| {
        stored.and_then(|stored| stored.get(key)) != Some(value)
            && is_inline_secret(key, value, password_keys.contains(key))
    });
    let keys = Vec::from_iter(found.map(|(key, _)| key.as_str())).join(", ");
    if keys.is_empty() {
        return Ok(());
    }
    Err(ConnectError::invalid(format!(
        "Kafka Connect would store the secret in {keys} in its config topic: write \
         ${{file:/PATH/secrets.properties:KEY}} in its place, and give the workers that file, \
         config.providers=file and \
         config.providers.file.class=org.apache.kafka.common.config.provider.FileConfigProvider. \
         To accept the risk, start the service with --connect-inline-secrets"
    )))
}
