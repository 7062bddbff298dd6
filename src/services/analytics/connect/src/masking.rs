//! Hides the secrets in a Connect cluster's responses, and restores them in requests.
//!
//! A [`Masker`] learns a connector's secrets from its properties, and replaces them with [`MASK`]
//! in properties, messages and stack traces. A client may send a masked property back to keep its
//! value. That is rejected if the same request changes where the secret would be sent.

use std::collections::BTreeSet;
use std::ops::Range;

use serde_json::Value;
use tailwater_analytics_api::{CONNECTOR_CLASS, ConnectorConfig};
use tailwater_jobs::secret_patterns::{REFERENCE, embedded_secrets, is_secret_key};
use tailwater_schema::rest::escape;

use crate::messages::{ConnectError, Result};

pub(crate) const MASK: &str = "********";
/// With more secrets than this in one connector, its messages are hidden instead of searched.
const SECRETS_MAX: usize = 256;

/// Parts of the names of properties that decide who receives a secret.
const DESTINATION_WORDS: &str = "account addr auth bootstrap broker class cluster connection \
                                 contact domain driver dsn endpoint factory host instance .ip \
                                 jdbc node partner port protocol proxy region sasl seed server \
                                 site socket ssl tls trust uri url";

/// Returns a property that is added, changed or removed, and may direct secrets elsewhere.
fn changed_destination<'a>(
    old: &'a ConnectorConfig,
    new: &'a ConnectorConfig,
) -> Option<&'a String> {
    let is_destination = |(key, value): &(&String, &String)| {
        let key = key.to_lowercase();
        value.contains("://")
            || !key.ends_with("password")
                && DESTINATION_WORDS.split(' ').any(|word| key.contains(word))
    };
    let mut changed = old
        .iter()
        .chain(new)
        .filter(|&(key, _)| old.get(key) != new.get(key));
    changed.find(is_destination).map(|(key, _)| key)
}

/// Replaces ranges, which may overlap, with masks.
fn hide(text: &str, ranges: impl IntoIterator<Item = Range<usize>>) -> String {
    let mut is_hidden = vec![false; text.len()];
    for range in ranges {
        is_hidden[range].fill(true);
    }

    // Each run of hidden bytes becomes one mask.
    let mut shown = String::new();
    for (at, character) in text.char_indices() {
        if !is_hidden[at] {
            shown.push(character);
        } else if at == 0 || !is_hidden[at - 1] {
            shown += MASK;
        }
    }
    shown
}

/// What is known about the secrets of one connector.
#[derive(Default)]
pub(crate) struct Masker {
    /// The properties that its class declares as `PASSWORD`.
    password_keys: BTreeSet<String>,
    /// The connector's own properties, as opposed to those that it derives for its tasks.
    keys: BTreeSet<String>,
    /// The secret values, both plain and percent-encoded.
    secrets: BTreeSet<String>,
}

impl Masker {
    /// Adds the secrets in a configuration. If its class's `password_keys` are unknown, any
    /// property can be one.
    pub(crate) fn learn(
        &mut self,
        config: &ConnectorConfig,
        password_keys: Option<BTreeSet<String>>,
    ) {
        let candidates = config
            .keys()
            .filter(|key| !["name", CONNECTOR_CLASS].contains(&key.as_str()));
        self.password_keys
            .extend(password_keys.unwrap_or_else(|| candidates.cloned().collect()));

        for (key, value) in config {
            for range in self
                .ranges(key, value)
                .into_iter()
                .chain(embedded_secrets(value))
            {
                let secret = value[range].trim();
                self.secrets.extend([secret.to_owned(), escape(secret)]);
            }
            self.keys.insert(key.clone());
        }
        self.secrets.remove("");
    }

    /// Returns the secret parts of a property's value.
    fn ranges(&self, key: &str, value: &str) -> Vec<Range<usize>> {
        let is_secret = self.password_keys.contains(key)
            || is_secret_key(key) && value.parse::<bool>().is_err();
        if is_secret && !REFERENCE.is_match(value) {
            std::iter::once(0..value.len()).collect()
        } else {
            embedded_secrets(value)
        }
    }

    /// Masks the value of a property. The value is not searched for the connector's other secrets.
    /// If the password were `jdbc`, showing the class as
    /// `io.confluent.connect.********.JdbcSinkConnector` would reveal it.
    pub(crate) fn property(&self, key: &str, value: &str) -> String {
        hide(value, self.ranges(key, value))
    }

    /// Masks a message or a stack trace.
    pub(crate) fn text(&self, text: &str) -> String {
        if self.secrets.len() > SECRETS_MAX {
            return MASK.to_owned();
        }

        let known = self
            .secrets
            .iter()
            .flat_map(|secret| text.match_indices(secret.as_str()))
            .map(|(at, secret)| at..at + secret.len());
        hide(text, known.chain(embedded_secrets(text)))
    }

    /// Masks the JSON in a field named `key`.
    pub(crate) fn json(&self, key: &str, json: &mut Value) {
        match json {
            Value::String(text) if ["trace", "message", "errors"].contains(&key) => {
                *text = self.text(text)
            }
            Value::String(text) => *text = hide(text, embedded_secrets(text)),
            Value::Array(items) => {
                for item in items {
                    self.json(key, item);
                }
            }
            Value::Object(fields) => {
                let name = fields
                    .get("name")
                    .and_then(Value::as_str)
                    .unwrap_or_default()
                    .to_owned();
                for (field, value) in fields {
                    match value {
                        Value::String(text) if key == "config" => {
                            *text = self.property(field, text);

                            // A property that the connector derives for its tasks may repeat any
                            // secret.
                            if !self.keys.contains(field) && field != "task.class" {
                                *text = self.text(text);
                            }
                        }
                        // The result of validating the property `name`.
                        Value::String(text) if field == "value" => {
                            *text = self.property(&name, text)
                        }
                        value => self.json(field, value),
                    }
                }
            }
            _ => {}
        }
    }

    /// Restores the stored value of each property that was submitted in its masked form. Fails if a
    /// mask would remain as a secret, or if a stored secret would go to another class or
    /// destination.
    pub(crate) fn restore(
        &self,
        config: &mut ConnectorConfig,
        stored: Option<&ConnectorConfig>,
    ) -> Result<()> {
        let mut restored = Vec::new();
        for (key, value) in config.iter_mut() {
            if let Some(old) = stored.and_then(|stored| stored.get(key))
                && self.property(key, old) == *value
            {
                if value != old {
                    restored.push(key.clone());
                }
                value.clone_from(old);
            } else if self
                .ranges(key, value)
                .into_iter()
                .any(|range| value[range].contains(MASK))
            {
                return Err(ConnectError::invalid(format!(
                    "{key} is new or changed, but has {MASK} in place of a secret: send the real \
                     value"
                )));
            }
        }

        // A caller who does not know a secret must not be able to send it to another server.
        match stored.and_then(|stored| changed_destination(stored, config)) {
            Some(key) if !restored.is_empty() => Err(ConnectError::invalid(format!(
                "{key} has changed, which may send secrets elsewhere: send the real value of {}",
                restored.join(", ")
            ))),
            _ => Ok(()),
        }
    }
}
