//! The `--property KEY=VALUE` arguments of Kafka's console consumer and producer.

use std::collections::BTreeMap;

use tailwater_terminal::Usage;

use crate::topics::pairs;

/// Formatter or reader properties. The last value of a repeated key applies.
#[derive(Debug)]
pub(crate) struct ToolProperties(BTreeMap<String, String>);

impl ToolProperties {
    /// Parses `KEY=VALUE` arguments, and rejects keys that are not in `supported`.
    pub(crate) fn parse(arguments: &[String], supported: &[&str]) -> Result<Self, Usage> {
        let values: BTreeMap<String, String> = pairs(arguments)?.into_iter().collect();
        if let Some(key) = values.keys().find(|key| !supported.contains(&key.as_str())) {
            return Err(Usage(format!(
                "unsupported property `{key}`: expected one of {}",
                supported.join(", ")
            )));
        }
        Ok(Self(values))
    }

    /// Returns a boolean property. Rejects other values than `true` and `false`, which Kafka reads
    /// as `false`.
    pub(crate) fn flag(&self, key: &str, default: bool) -> Result<bool, Usage> {
        let Some(value) = self.0.get(key) else {
            return Ok(default);
        };
        let parsed = value.trim().to_ascii_lowercase().parse::<bool>();
        parsed.map_err(|_| Usage(format!("invalid {key} `{value}`: expected true or false")))
    }

    /// Returns `key.separator`, a tab by default. As in Kafka, backslash escapes are not decoded.
    pub(crate) fn key_separator(&self) -> &[u8] {
        let separator = self.0.get("key.separator");
        separator.map_or("\t", String::as_str).as_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_property_names_the_supported_ones() {
        let error = ToolProperties::parse(&["c=1".to_owned()], &["a", "b"]).unwrap_err();
        assert!(error.0.contains("`c`: expected one of a, b"), "{error}");
    }

    #[test]
    fn flag_takes_the_last_value_and_must_be_boolean() {
        let arguments = ["a=false", "a=TRUE", "b=yes"].map(String::from);
        let properties = ToolProperties::parse(&arguments, &["a", "b"]).unwrap();
        assert!(properties.flag("a", false).unwrap());
        assert!(properties.flag("b", false).is_err());
    }
}
