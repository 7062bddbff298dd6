//! Reads the configuration file as TOML or, depending on its extension, as Java properties. TOML
//! parses Kafka's dotted names as nested tables; they are flattened again, so `num.partitions = 3`
//! means the same as in Kafka.

use std::path::Path;

use toml::{Table, Value};

use super::{SettingsError, properties, secrets};

/// Returns the file's keys and values. In a properties file a key may occur twice, and the last
/// value wins.
///
/// A properties file may have a key that `is_known` rejects. If it looks like a mistyped key, it is
/// returned, so that the caller can name it in an error. Otherwise it may be a stray line of a
/// secret, such as a PEM key. The call then fails with an error that gives only the line number.
pub(super) fn read(
    path: &Path,
    is_known: impl Fn(&str) -> bool,
) -> Result<Vec<(String, String)>, SettingsError> {
    let name = path.display().to_string();
    #[expect(
        clippy::disallowed_methods,
        reason = "read once, before any shard runs"
    )]
    let bytes = std::fs::read(path).map_err(|error| SettingsError::Unreadable {
        path: name.clone(),
        error,
    })?;

    let is_properties = path
        .extension()
        .is_some_and(|extension| extension == "properties");
    if is_properties {
        parse_properties(&name, &bytes, is_known)
    } else {
        parse_toml(&name, bytes)
    }
}

fn parse_properties(
    path: &str,
    bytes: &[u8],
    is_known: impl Fn(&str) -> bool,
) -> Result<Vec<(String, String)>, SettingsError> {
    let entries = properties::parse(&properties::decode(bytes));
    let entries = entries.map_err(|error| SettingsError::NotProperties {
        path: path.to_owned(),
        error,
    })?;

    let mut pairs = Vec::new();
    for properties::Entry { line, key, value } in entries {
        if !is_known(&key) && !secrets::is_plausible_key(&key, &value) {
            let path = path.to_owned();
            return Err(SettingsError::UnknownLine { path, line });
        }
        pairs.push((key, value));
    }
    Ok(pairs)
}

fn parse_toml(path: &str, bytes: Vec<u8>) -> Result<Vec<(String, String)>, SettingsError> {
    let not_toml = |error: String| SettingsError::NotToml {
        path: path.to_owned(),
        error,
    };
    let text = String::from_utf8(bytes).map_err(|_| not_toml("it is not UTF-8".to_owned()))?;

    // Report only the line's number. The error's `Display` would quote the line, which may hold a
    // secret.
    let table: Table = text.parse().map_err(|error: toml::de::Error| {
        let before = text.bytes().take(error.span().map_or(0, |span| span.start));
        let line = 1 + before.filter(|byte| *byte == b'\n').count();
        not_toml(format!("line {line}: {}", error.message()))
    })?;

    let mut pairs = Vec::new();
    flatten(path, "", &table, &mut pairs)?;
    Ok(pairs)
}

/// Appends the values of `table` and its nested tables to `into`, under their dotted names.
fn flatten(
    path: &str,
    prefix: &str,
    table: &Table,
    into: &mut Vec<(String, String)>,
) -> Result<(), SettingsError> {
    for (name, value) in table {
        let name = if prefix.is_empty() {
            name.clone()
        } else {
            format!("{prefix}.{name}")
        };
        match value {
            Value::Table(inner) => flatten(path, &name, inner, into)?,
            Value::String(text) => into.push((name, text.clone())),
            Value::Integer(number) => into.push((name, number.to_string())),
            Value::Boolean(flag) => into.push((name, flag.to_string())),
            Value::Float(number) => into.push((name, number.to_string())),
            Value::Array(_) | Value::Datetime(_) => {
                let error = format!("`{name}` must be a string, a number or a boolean");
                return Err(SettingsError::NotToml {
                    path: path.to_owned(),
                    error,
                });
            }
        }
    }
    Ok(())
}
