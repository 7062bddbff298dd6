//! Loads the master keys of encryption at rest, for the broker and for the commands that read its
//! files or its bucket.
//!
//! A *master key* encrypts only the keys that encrypt the data. The setting `encryption-key` says
//! where to read it: from a file, an environment variable or a command. During a rotation,
//! `encryption-previous-key` names the old key too. The broker calls [`master_keys`], and the
//! commands use [`KeyArgs`].

mod command;
mod key_source;

use std::path::PathBuf;

use clap::{Arg, ArgMatches, Command};
use tailwater_encryption::MasterKeys;

pub(crate) use self::command::{KeysCommand, check_keys};
use self::key_source::KeySource;
use crate::boot;
use tailwater_settings::{CommandLine, Settings, SettingsError};

pub(crate) const KEY: &str = "encryption-key";
const PREVIOUS_KEY: &str = "encryption-previous-key";
pub(crate) const KEY_NAMES: [&str; 2] = [KEY, PREVIOUS_KEY];
const VARIABLES: [&str; 2] = [
    "TAILWATER_ENCRYPTION_KEY",
    "TAILWATER_ENCRYPTION_PREVIOUS_KEY",
];

/// Loads the configured master keys, which may run a command. Returns `None` if encryption is off.
///
/// # Errors
/// A key cannot be read or is invalid.
pub(crate) fn master_keys(settings: &Settings) -> Result<Option<MasterKeys>, SettingsError> {
    let load = |name| settings.parse(name, |text| KeySource::parse(text)?.load());
    let key = load(KEY)?;
    let previous = load(PREVIOUS_KEY)?;

    match key {
        Some(key) => Ok(Some(MasterKeys::new(key, Vec::from_iter(previous)))),
        None if previous.is_some() => Err(Settings::missing(
            KEY,
            format!("{PREVIOUS_KEY} requires it"),
        )),
        None => Ok(None),
    }
}

fn sources(settings: &Settings) -> impl Iterator<Item = KeySource<'_>> {
    let values = KEY_NAMES
        .into_iter()
        .filter_map(|name| settings.value(name));
    values.filter_map(|(text, _)| KeySource::parse(text).ok())
}

/// Returns the files that hold master keys.
pub(crate) fn key_files(settings: &Settings) -> impl Iterator<Item = PathBuf> {
    sources(settings).filter_map(|source| match source {
        KeySource::File(path) => Some(path.into()),
        KeySource::Environment(_) | KeySource::Command(_) => None,
    })
}

/// Returns the environment variables that hold a master key or say how to get one. The broker
/// removes them from the environment of its child process for the services.
pub fn key_variables(settings: &Settings) -> Vec<String> {
    let named = sources(settings).filter_map(|source| match source {
        KeySource::Environment(name) => Some(name),
        KeySource::File(_) | KeySource::Command(_) => None,
    });
    named.chain(VARIABLES).map(str::to_owned).collect()
}

/// The `--encryption-key` and `--encryption-previous-key` flags of an offline command.
#[derive(Debug, Clone)]
pub(crate) struct KeyArgs(Vec<(&'static str, String)>);

impl KeyArgs {
    /// Loads the keys from the flags, or else from their environment variables.
    pub(crate) fn load(&self) -> Result<Option<MasterKeys>, SettingsError> {
        // Load the two keys through `Settings`, so that precedence and errors are the same as for
        // the broker.
        let line = CommandLine {
            flags: self.0.clone(),
            ..CommandLine::default()
        };
        let variable = |name: &str| Some((name.into(), std::env::var_os(name)?));
        let environment = VARIABLES.into_iter().filter_map(variable);
        let settings = Settings::load(&line, environment, &boot::KafkaKeys)?;

        if settings.is_set(KEY) {
            tailwater_settings::secrets::exclude_memory_from_core_dump();
        }
        master_keys(&settings)
    }
}

impl clap::FromArgMatches for KeyArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = |name| Some((name, matches.get_one::<String>(name)?.clone()));
        Ok(Self(KEY_NAMES.into_iter().filter_map(given).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}

impl clap::Args for KeyArgs {
    fn augment_args(command: Command) -> Command {
        let flag = |name| Arg::new(name).long(name).value_name("SOURCE");
        command.args([
            flag(KEY).help(
                "Master key: file:PATH, env:VARIABLE or command:COMMAND [default: \
                 $TAILWATER_ENCRYPTION_KEY]",
            ),
            flag(PREVIOUS_KEY)
                .help("Old master key of a rotation [default: $TAILWATER_ENCRYPTION_PREVIOUS_KEY]"),
        ])
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}
