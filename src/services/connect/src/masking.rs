//! Hiding the secrets in a Connect cluster's responses, and restoring them in requests.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::LazyLock;

use regex::Regex;
use serde_json::Value;
use tailwater_analytics_api::{CONNECTOR_CLASS, ConnectorConfig};
use tailwater_schema::rest::escape;

use crate::messages::{ConnectError, Result};

pub(crate) const MASK: &str = "********";
/// With more secrets than this in one connector, its messages are hidden instead of searched.
const SECRETS_MAX: usize = 256;

/// The ends of names that denote a secret.
const WORDS: &str = r"pass(?:word|wd|phrase)|pwd|secret|token|credentials?|signature|(?:api|access|account|private|secret|sas|keystore|encryption|license)[._-]?key";

fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).expect("the pattern is a valid constant")
}

static SECRET_KEY: LazyLock<Regex> = LazyLock::new(|| {
    regex(&format!(
        r"(?i)(?:{WORDS}|[._]pass|jaas\.config|user\.info|keyfile|authorization|license)(?:[._-](?:json|base64|value|pem))?$"
    ))
});
/// A reference to a config provider (KIP-297).
static REFERENCE: LazyLock<Regex> = LazyLock::new(|| regex(r"^\$\{[^{}:]+:[^{}]+\}$"));
/// A secret inside a text. Each alternative captures it in one group.
static EMBEDDED: LazyLock<Regex> = LazyLock::new(|| {
    let forms = [
        // Digits before a semicolon are a port, as in SQL Server's URLs.
        r"://(?:\$\{[^{}\s]*\}|[^\s/:;$]*):(\d*[^\s/;\d][^\s/]*|\d+)@",
        r"jdbc:oracle:[a-z]+:[^\s/@]+/(\S+)@",
        r#"authorization["']?\s*[:=]\s*["']?(?:bearer |basic |token )?([^\s"',|]+)"#,
        &format!(
            r#"(?:(?:{WORDS}|[?&]sig)(?: *= *|"\s*:\s*)|-(?:key|token): *)(?:"((?:[^"\\]|\\.)+)"|'([^']+)'|(\{{(?:[^}}]|\}}\}})+\}}|[^\s;&"']+))"#
        ),
    ];
    regex(&format!("(?i){}", forms.join("|")))
});

/// Returns the positions of passwords in URLs, connection strings, headers and JSON.
pub(crate) fn embedded_secrets(text: &str) -> Vec<Range<usize>> {
    let found = EMBEDDED
        .captures_iter(text)
        .filter_map(|it| it.iter().skip(1).flatten().next());
    found
        .filter(|it| !REFERENCE.is_match(it.as_str()))
        .map(|it| it.range())
        .collect()
}

/// Replaces ranges, which may overlap, with masks.
fn hide(text: &str, ranges: impl IntoIterator<Item = Range<usize>>) -> String {
    let mut is_hidden = vec![false; text.len()];
    ranges.into_iter().for_each(|it| is_hidden[it].fill(true));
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
    /// The properties that it has, as opposed to those that it derives for its tasks.
    keys: BTreeSet<String>,
    secrets: BTreeSet<String>,
}

impl Masker {
    /// Adds the secrets in a configuration. If its class's `password_keys` are unknown, any property can be one.
    pub(crate) fn learn(
        &mut self,
        config: &ConnectorConfig,
        password_keys: Option<BTreeSet<String>>,
    ) {
        let candidates = config
            .keys()
            .filter(|it| !["name", CONNECTOR_CLASS].contains(&it.as_str()));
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

    fn ranges(&self, key: &str, value: &str) -> Vec<Range<usize>> {
        let is_secret = self.password_keys.contains(key)
            || SECRET_KEY.is_match(key) && value.parse::<bool>().is_err();
        match is_secret && !REFERENCE.is_match(value) {
            true => std::iter::once(0..value.len()).collect(),
            false => embedded_secrets(value),
        }
    }

    /// Masks the value of a property. It is not searched for the other secrets: a mask in a class's name would reveal one.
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
            .flat_map(|it| text.match_indices(it.as_str()));
        hide(
            text,
            known
                .map(|(at, it)| at..at + it.len())
                .chain(embedded_secrets(text)),
        )
    }

    /// Masks the JSON in a field named `key`.
    pub(crate) fn json(&self, key: &str, json: &mut Value) {
        match json {
            Value::String(text) if ["trace", "message", "errors"].contains(&key) => {
                *text = self.text(text)
            }
            Value::String(text) => *text = hide(text, embedded_secrets(text)),
            Value::Array(items) => items.iter_mut().for_each(|it| self.json(key, it)),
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

    /// Replaces each value that equals the masked form of the stored one with that. Fails if a mask would remain as a secret.
    pub(crate) fn restore(
        &self,
        config: &mut ConnectorConfig,
        stored: Option<&ConnectorConfig>,
    ) -> Result<()> {
        for (key, value) in config {
            if let Some(old) = stored
                .and_then(|it| it.get(key))
                .filter(|it| self.property(key, it) == *value)
            {
                value.clone_from(old);
            } else if self
                .ranges(key, value)
                .into_iter()
                .any(|it| value[it].contains(MASK))
            {
                return Err(ConnectError::invalid(format!(
                    "{key} is new or changed, but has {MASK} in place of a secret: send the real value"
                )));
            }
        }
        Ok(())
    }
}
