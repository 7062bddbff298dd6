//! Loads settings from the configuration file, the environment and flags, in increasing order of
//! precedence.
//!
//! [`Settings::load`] merges the sources into one map from each key to its text and [`Source`].
//! `tailwater-node` and the *services* (optional programs beside the broker, such as the console)
//! interpret the text with [`Settings::parse`], whose errors say where a value was set. A key is
//! either one of Tailwater's *own*, such as `data-dir` (see [`keys()`]), or one of Kafka's *broker
//! keys*, such as `num.partitions` (see [`BrokerKeys`]).
//!
//! [`client`] has the settings with which a command or a service connects to a cluster.
//!
//! ```
//! assert_eq!(tailwater_settings::size("4KiB"), Ok(4096));
//! assert!(tailwater_settings::keys(&[]).any(|key| key.name == "data-dir"));
//! ```
#![allow(
    clippy::disallowed_methods,
    reason = "settings are loaded outside the shards"
)]

mod address;
pub mod client;
mod command_line;
mod example;
mod file;
pub mod jaas;
mod keys;
mod kubernetes;
pub mod logging;
mod parse;
pub mod properties;
mod providers;
pub mod secrets;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};

pub use address::{
    AddressError, advertised, cluster_advertised, parse_cluster_listen_address,
    parse_listen_address,
};
pub use command_line::CommandLine;
pub use example::{BrokerKeyDoc, example};
pub use keys::{Key, SWITCH, keys};
pub use kubernetes::set_by_kubernetes;
pub use parse::{ValueError, cpu_list, duration, interval, keyword, number, size};

/// The origin of a value, shown in error messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// The configuration file.
    File(PathBuf),
    /// An environment variable.
    Environment(String),
    /// A flag, or `--set`.
    Flag(String),
    /// The builder of an embedded broker.
    Builder,
    /// The key's default.
    Default,
}

impl Source {
    /// Returns the precedence of this source; higher overrides lower.
    fn rank(&self) -> u8 {
        match self {
            Self::Default => 0,
            Self::File(_) => 1,
            Self::Environment(_) => 2,
            Self::Flag(_) | Self::Builder => 3,
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(f, "{}", path.display()),
            Self::Environment(name) => write!(f, "environment variable {name}"),
            Self::Flag(name) => write!(f, "{name}"),
            Self::Builder => write!(f, "the embedded broker's settings"),
            Self::Default => write!(f, "the default configuration"),
        }
    }
}

/// A configuration error. Each is displayed as one line.
#[derive(Debug, thiserror::Error)]
#[expect(
    missing_docs,
    reason = "each variant's message describes it and its fields"
)]
pub enum SettingsError {
    #[error("cannot read the configuration file {path}: {error}")]
    Unreadable { path: String, error: std::io::Error },
    #[error(
        "the configuration file {path} is not valid TOML: {error} (the name of a Kafka properties \
         file must end in .properties)"
    )]
    NotToml { path: String, error: String },
    #[error("the configuration file {path} is not a valid Java properties file: {error}")]
    NotProperties {
        path: String,
        error: properties::PropertiesError,
    },
    #[error("`{name}` in {origin} is not supported since Kafka 4: remove it")]
    RemovedKey { name: String, origin: Source },
    #[error(
        "line {line} of {path} sets no known key, and is not shown because it may be part of a \
         secret: if it continues the line above, end that line with a backslash"
    )]
    UnknownLine { path: String, line: usize },
    #[error("unknown key `{name}` in {origin}{}", did_you_mean(.nearest))]
    UnknownKey {
        name: String,
        origin: Source,
        nearest: Option<String>,
    },
    #[error("`{name}` from {origin} is `{value}`: {reason}")]
    BadValue {
        name: String,
        value: String,
        origin: Source,
        reason: String,
    },
    #[error("`{name}` is not set: {reason}")]
    Missing { name: String, reason: String },
    /// A `--set` argument is not of the form KEY=VALUE. The message does not repeat the argument,
    /// because it may contain a secret.
    #[error("--set argument number {position} is not of the form KEY=VALUE")]
    NotAPair { position: usize },
}

fn did_you_mean(name: &Option<String>) -> String {
    name.as_ref()
        .map_or(String::new(), |name| format!("; did you mean `{name}`?"))
}

/// The merged values with their sources. A key that is unset and has no default is absent.
pub struct Settings {
    values: BTreeMap<String, SourcedValue>,
    warnings: RefCell<BTreeSet<Warning>>,
    known: KnownKeys,
    /// Whether the broker runs in another program's process, whose resource limits it must not
    /// change.
    pub is_embedded: bool,
}

/// A key's value, and where it was set.
#[derive(Clone)]
struct SourcedValue {
    value: String,
    source: Source,
}

/// One of Kafka's broker keys that is set.
pub struct BrokerPair<'a> {
    /// The key, including any listener prefix.
    pub name: &'a str,
    /// The value, which may be a secret.
    pub value: &'a str,
    /// Where the key was set.
    pub source: &'a Source,
}

impl fmt::Debug for Settings {
    /// Shows the keys only: values may be secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.values.keys()).finish()
    }
}

/// A setting that is accepted, but is unsafe or does not apply as written.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Warning {
    /// The setting's name.
    pub key: String,
    /// The value that applies instead, or the suggested fix. Never contains a secret.
    pub reason: String,
}

/// The lookup of Kafka's broker keys. It is a trait so that this crate does not depend on their
/// definitions.
pub trait BrokerKeys {
    /// Returns whether `name` is a broker key. Some keys contain user-chosen parts, such as a
    /// listener name.
    fn has(&self, name: &str) -> bool;

    /// Returns whether `name` is a broker key that Kafka 4.0 removed.
    fn was_removed(&self, name: &str) -> bool;

    /// Returns all key names, for spelling suggestions.
    fn names(&self) -> Vec<&str>;

    /// Returns the name of a broker key without its listener prefix, or `None` if it is not
    /// defined.
    fn base_name(&self, name: &str) -> Option<&'static str>;

    /// Returns whether the value of `name` is a secret.
    fn is_secret(&self, name: &str) -> bool;
}

impl Settings {
    /// Loads and merges the file, the environment and the flags.
    ///
    /// # Errors
    /// The file is unreadable, a key is unknown or a `--set` is malformed.
    pub fn load(
        command_line: &CommandLine,
        environment: impl Iterator<Item = (OsString, OsString)>,
        broker_keys: &'static dyn BrokerKeys,
    ) -> Result<Self, SettingsError> {
        let mut settings = Self {
            values: BTreeMap::new(),
            warnings: RefCell::default(),
            known: KnownKeys::new(command_line.service_keys, broker_keys),
            is_embedded: false,
        };

        // Apply the sources in increasing order of precedence, so that each overwrites the earlier
        // ones.
        for key in keys(command_line.service_keys) {
            if let Some(default) = key.default {
                settings.put(key.name, default.to_owned(), Source::Default);
            }
        }
        if let Some(path) = &command_line.file {
            settings.read_file(path)?;
        }
        settings.read_environment(environment)?;
        for (name, value) in &command_line.flags {
            settings.put(name, value.clone(), Source::Flag(format!("--{name}")));
        }
        for (position, pair) in (1..).zip(&command_line.pairs) {
            // Reject an argument such as `KEY:SECRET==`, where the user typed a colon for the
            // equals sign. The text before the first `=` contains the secret, so an "unknown key"
            // error would print it.
            let pair = pair
                .split_once('=')
                .filter(|(name, _)| !name.contains([':', ' ']));
            let (name, value) = pair.ok_or(SettingsError::NotAPair { position })?;
            settings.put_checked(name, value.to_owned(), Source::Flag("--set".to_owned()))?;
        }

        settings.resolve_secrets()?;
        Ok(settings)
    }

    /// Loads the settings of an embedded broker from `pairs` alone. A later pair overrides an
    /// earlier one.
    ///
    /// # Errors
    /// A key is unknown.
    pub fn load_embedded(
        pairs: &[(String, String)],
        broker_keys: &'static dyn BrokerKeys,
    ) -> Result<Self, SettingsError> {
        let mut settings = Self::load(&CommandLine::default(), std::iter::empty(), broker_keys)?;
        settings.is_embedded = true;
        for (name, value) in pairs {
            settings.put_checked(name, value.clone(), Source::Builder)?;
        }
        settings.resolve_secrets()?;
        Ok(settings)
    }

    /// Returns whether the user has set a key.
    pub fn is_set(&self, name: &str) -> bool {
        self.value(name)
            .is_some_and(|(_, source)| *source != Source::Default)
    }

    /// Replaces a key's default.
    pub fn put_default(&mut self, name: &str, value: &str) {
        if !self.is_set(name) {
            self.put(name, value.to_owned(), Source::Default);
        }
    }

    /// Sets a key that a user wrote. A key that Kafka 4 has removed is ignored, as Kafka ignores
    /// it.
    fn put_checked(
        &mut self,
        name: &str,
        value: String,
        source: Source,
    ) -> Result<(), SettingsError> {
        // `zookeeper.connect` is rejected instead of ignored, because a broker that sets it is
        // meant to join an existing cluster.
        if self.known.broker_keys.was_removed(name) && name != "zookeeper.connect" {
            self.warn(name, "ignored: Kafka 4 no longer has this key");
            return Ok(());
        }

        self.known.require(name, &source)?;
        self.put(name, value, source);
        Ok(())
    }

    /// Records a warning, to be reported once the whole configuration is accepted.
    pub fn warn(&self, key: &str, reason: &str) {
        let key = key.to_owned();
        let reason = reason.to_owned();
        self.warnings.borrow_mut().insert(Warning { key, reason });
    }

    /// Returns the warnings so far, ordered by key.
    pub fn warnings(&self) -> BTreeSet<Warning> {
        self.warnings.borrow().clone()
    }

    /// Returns the error for a key's current value, or for its absence.
    pub fn reject(&self, name: &str, reason: impl fmt::Display) -> SettingsError {
        match self.value(name) {
            Some((value, source)) => self.bad(name, value, source, reason),
            None => Self::missing(name, reason),
        }
    }

    /// Sets a key, overriding any previous value.
    pub fn put(&mut self, name: &str, value: String, source: Source) {
        self.values
            .insert(name.to_owned(), SourcedValue { value, source });
    }

    fn read_file(&mut self, path: &Path) -> Result<(), SettingsError> {
        let source = Source::File(path.to_owned());
        let is_known =
            |name: &str| self.known.has(name) || self.known.broker_keys.was_removed(name);
        for (name, value) in file::read(path, is_known)? {
            self.put_checked(&name, value, source.clone())?;
        }
        Ok(())
    }

    /// Applies the `TAILWATER_*` variables. A variable that names no key is an error, unless it is
    /// known to have another purpose.
    fn read_environment(
        &mut self,
        environment: impl Iterator<Item = (OsString, OsString)>,
    ) -> Result<(), SettingsError> {
        for (variable, value) in environment {
            let variable = variable.to_string_lossy();
            let Some(rest) = variable.strip_prefix("TAILWATER_") else {
                continue;
            };
            // These variables are not broker settings: they configure the client commands.
            if matches!(
                rest,
                "BOOTSTRAP"
                    | "COMMAND_CONFIG"
                    | "REGISTRY_URL"
                    | "ANALYTICS_URL"
                    | "ADMIN_URL"
                    | "ADMIN_API_TOKEN"
            ) {
                continue;
            }

            let source = Source::Environment(variable.to_string());
            let value = value.into_string().map_err(|_| {
                let reason = "expected text in UTF-8";
                self.bad(rest, secrets::HIDDEN, &source, reason)
            })?;
            match self.known.of_environment(rest) {
                Some(name) => self.put(&name, value, source),
                // `TAILWATER_LOG` is short for `TAILWATER_LOG_LEVEL`. The long form wins if both
                // are set.
                None if rest == "LOG" => {
                    if !matches!(self.value("log-level"), Some((_, Source::Environment(_)))) {
                        self.put("log-level", value, source);
                    }
                }
                None if set_by_kubernetes(rest, &value) => {}
                None => return Err(self.known.unknown_in_environment(rest, source)),
            }
        }
        Ok(())
    }

    /// Returns a key's value, if it is set.
    #[cfg(test)]
    fn text(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(|entry| entry.value.as_str())
    }

    /// Returns the Kafka broker keys that are set, with their values and sources.
    pub fn broker_pairs(&self) -> impl Iterator<Item = BrokerPair<'_>> {
        self.values
            .iter()
            .filter(|(name, _)| !self.known.is_own(name))
            .map(|(name, entry)| BrokerPair {
                name,
                value: &entry.value,
                source: &entry.source,
            })
    }

    /// Parses a key's value with `parse`. Returns `None` if the key is not set.
    ///
    /// # Errors
    /// The message from `parse`, with the key, its value and its source.
    pub fn parse<T, E: fmt::Display>(
        &self,
        name: &str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<Option<T>, SettingsError> {
        debug_assert!(self.known.is_own(name));
        let Some(SourcedValue { value, source }) = self.values.get(name) else {
            return Ok(None);
        };
        parse(value)
            .map(Some)
            .map_err(|reason| self.bad(name, value, source, reason))
    }

    /// Returns whether a boolean key is true.
    ///
    /// # Errors
    /// The value is neither `true` nor `false`.
    pub fn switch(&self, name: &str) -> Result<bool, SettingsError> {
        let value = self.parse(name, |text| {
            keyword(text, &[("true", true), ("false", false)])
        });
        Ok(value? == Some(true))
    }

    /// Returns a key's value as a path, if it is set.
    pub fn path(&self, name: &str) -> Option<PathBuf> {
        self.value(name).map(|(path, _)| PathBuf::from(path))
    }

    /// Returns a key's value and source, if it is set.
    pub fn value(&self, name: &str) -> Option<(&str, &Source)> {
        let SourcedValue { value, source } = self.values.get(name)?;
        Some((value, source))
    }

    /// Moves the value of the Kafka key `kafka_key` to Tailwater's key `own`, unless `own` was set
    /// by a source with higher precedence. The value is validated either way. Returns whether it
    /// was moved.
    ///
    /// # Errors
    /// `convert` fails, or both keys are set by sources of equal precedence.
    pub fn translate_key<E: fmt::Display>(
        &mut self,
        kafka_key: &str,
        own: &str,
        convert: impl FnOnce(&str) -> Result<String, E>,
    ) -> Result<bool, SettingsError> {
        let Some(SourcedValue { value, source }) = self.values.remove(kafka_key) else {
            return Ok(false);
        };
        let converted =
            convert(&value).map_err(|reason| self.bad(kafka_key, &value, &source, reason))?;

        let own_rank = self
            .value(own)
            .map_or(0, |(_, own_source)| own_source.rank());
        if own_rank > source.rank() {
            return Ok(false);
        }
        if own_rank == source.rank() {
            let reason =
                format!("conflicts with `{own}` from the same source: set only one of them");
            return Err(self.bad(kafka_key, &value, &source, reason));
        }

        self.put(own, converted, source);
        Ok(true)
    }

    /// Removes a key.
    pub fn remove(&mut self, name: &str) {
        self.values.remove(name);
    }

    /// Returns the error for a required key that is not set.
    pub fn missing(name: &str, reason: impl fmt::Display) -> SettingsError {
        let name = name.to_owned();
        let reason = reason.to_string();
        SettingsError::Missing { name, reason }
    }

    /// Returns the error for an invalid value. A secret value is hidden; `reason` must not contain
    /// one.
    pub fn bad(
        &self,
        name: &str,
        value: &str,
        source: &Source,
        reason: impl fmt::Display,
    ) -> SettingsError {
        let value = if secrets::is_hidden(name, value) || self.known.broker_keys.is_secret(name) {
            secrets::HIDDEN
        } else {
            value
        };
        SettingsError::BadValue {
            name: name.to_owned(),
            value: value.to_owned(),
            origin: source.clone(),
            reason: reason.to_string(),
        }
    }
}

/// The set of valid key names, and their spelling as environment variables.
struct KnownKeys {
    service_keys: &'static [Key],
    names: Vec<String>,
    broker_keys: &'static dyn BrokerKeys,
}

impl KnownKeys {
    fn new(service_keys: &'static [Key], broker_keys: &'static dyn BrokerKeys) -> Self {
        let own = keys(service_keys).map(|key| key.name.to_owned());
        let names = own
            .chain(broker_keys.names().into_iter().map(str::to_owned))
            .collect();
        Self {
            service_keys,
            names,
            broker_keys,
        }
    }

    /// Returns whether `name` is one of Tailwater's keys, as opposed to one of Kafka's.
    fn is_own(&self, name: &str) -> bool {
        keys(self.service_keys).any(|key| key.name == name)
    }

    fn has(&self, name: &str) -> bool {
        self.is_own(name) || self.broker_keys.has(name)
    }

    /// Fails unless `name` is a valid key.
    fn require(&self, name: &str, source: &Source) -> Result<(), SettingsError> {
        if self.has(name) {
            return Ok(());
        }
        if self.broker_keys.was_removed(name) {
            return Err(SettingsError::RemovedKey {
                name: name.to_owned(),
                origin: source.clone(),
            });
        }
        Err(SettingsError::UnknownKey {
            name: name.to_owned(),
            origin: source.clone(),
            nearest: self.nearest(name),
        })
    }

    /// Returns the key that the variable `TAILWATER_{rest}` sets.
    fn of_environment(&self, rest: &str) -> Option<String> {
        let as_variable = |name: &String| name.to_uppercase().replace(['.', '-'], "_");
        self.names
            .iter()
            .find(|name| as_variable(name) == rest)
            .cloned()
    }

    fn unknown_in_environment(&self, rest: &str, origin: Source) -> SettingsError {
        let name = rest.to_lowercase();
        SettingsError::UnknownKey {
            nearest: self.nearest(&name.replace('_', ".")),
            name,
            origin,
        }
    }

    /// Returns the key that `name` may be a misspelling of.
    fn nearest(&self, name: &str) -> Option<String> {
        /// The Jaro-Winkler similarity, from 0 to 1, above which a key is suggested.
        const SIMILARITY_MIN: f64 = 0.8;

        // The broker's default for a topic key often has the same name after `log.`.
        let broker_key = format!("log.{name}");
        if self.names.contains(&broker_key) {
            return Some(broker_key);
        }

        // On a tie, prefer the earlier name, so that Tailwater's keys come before Kafka's.
        let names = self.names.iter().rev();
        names
            .map(|known| (strsim::jaro_winkler(known, name), known))
            .filter(|(similarity, _)| *similarity > SIMILARITY_MIN)
            .max_by(|(left, _), (right, _)| left.total_cmp(right))
            .map(|(_, known)| known.clone())
    }
}

#[cfg(test)]
mod tests;
