//! Reads the client properties file that a command gets with `-F`, as Kafka's tools read
//! `--command-config`.
//!
//! The file may be written for Java clients or for librdkafka. [`read`] keeps the keys that this
//! client supports, and resolves their `${PROVIDER:...}` placeholders.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context as _;
use tailwater_terminal::Usage;

use crate::properties::{self, Entry, PropertiesError};
use crate::providers::{InvalidProvider, ProviderError, Providers};

const JAAS: &str = "sasl.jaas.config";

/// The contents of a client properties file.
#[derive(Default)]
pub(super) struct ClientFile {
    /// The supported keys with their final values, in file order.
    pub(super) settings: Vec<(String, String)>,
    /// Unsupported keys that look like security settings.
    pub(super) ignored_security_keys: Vec<String>,
}

/// The reason why the contents of a client properties file are invalid.
#[derive(Debug, thiserror::Error)]
enum ClientFileError {
    #[error(transparent)]
    Syntax(#[from] PropertiesError),
    #[error(transparent)]
    Provider(#[from] InvalidProvider),
    #[error("{key}: {reason}")]
    Placeholder { key: String, reason: ProviderError },
}

/// Reads the file and drops the entries that `is_supported` rejects, since one file often serves
/// many programs.
///
/// # Errors
/// The file cannot be read or parsed, or a config provider placeholder cannot be resolved.
pub(super) fn read(
    path: &Path,
    is_supported: fn(&str, &str) -> bool,
) -> anyhow::Result<ClientFile> {
    let bytes = std::fs::read(path)
        .with_context(|| format!("cannot read the client properties file {}", path.display()))?;
    let file = parse(&bytes, is_supported);
    Ok(file.map_err(|error| Usage(format!("{}: {error}", path.display())))?)
}

fn parse(
    bytes: &[u8],
    is_supported: fn(&str, &str) -> bool,
) -> Result<ClientFile, ClientFileError> {
    let entries = properties::parse(&properties::decode(bytes))?;

    // `sasl.jaas.config` is used only by Java clients, which decode the file as Latin-1. Decode
    // that key the same way, so that a non-ASCII password is sent as Java would send it. Its
    // Latin-1 entry comes last, and so replaces the other one in the map.
    let as_java = properties::parse(&properties::decode_latin1(bytes))?;
    let all = entries
        .iter()
        .chain(as_java.iter().filter(|entry| entry.key == JAAS));
    let mut values: BTreeMap<&str, &str> = all.map(|entry| (&*entry.key, &*entry.value)).collect();

    let providers = Providers::declared(&values)?;

    // Go through the entries backwards and take each key only once, so that its last occurrence
    // decides its position.
    let mut file = ClientFile::default();
    for Entry { key, .. } in entries.iter().rev() {
        let Some(value) = values.remove(&**key) else {
            continue;
        };
        if is_supported(key, value.trim()) {
            let value =
                providers
                    .resolve(value)
                    .map_err(|reason| ClientFileError::Placeholder {
                        key: key.clone(),
                        reason,
                    })?;
            let value = match &**key {
                // Java clients trim every value, but `sasl.password` is a librdkafka key, and
                // librdkafka keeps trailing spaces.
                "sasl.password" => value,
                _ => value.trim().to_owned(),
            };
            file.settings.push((key.clone(), value));
        } else if ["ssl.", "sasl.", "security."]
            .iter()
            .any(|prefix| key.starts_with(prefix))
        {
            file.ignored_security_keys.push(key.clone());
        }
    }
    file.settings.reverse();
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn supported_keys_get_the_values_that_their_own_tools_read() {
        let text = "client.id=a\nacks=${x:y}\nsasl.jaas.config=ä\nsasl.password=ä \nclient.id=b \nssl.other=c";
        let file = parse(text.as_bytes(), |key, _| {
            !["acks", "ssl.other"].contains(&key)
        })
        .unwrap();
        let settings: Vec<_> = file
            .settings
            .iter()
            .map(|(key, value)| (&**key, &**value))
            .collect();
        assert_eq!(
            settings,
            [(JAAS, "Ã¤"), ("sasl.password", "ä "), ("client.id", "b")]
        );
        assert_eq!(file.ignored_security_keys, ["ssl.other"]);
        assert!(parse(b"sasl.password=${file:/a:b}", |_, _| true).is_err());
    }
}
