//! Which cluster is meant, and how to speak to it.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use tailwater_client::{Address, Client, Config, Thread, block_on};

use super::credentials::Credentials;
use super::{Usage, profiles};
use crate::settings::properties;

/// The variable that names brokers where no flag does.
const BOOTSTRAP: &str = "TAILWATER_BOOTSTRAP";

/// A client of these commands.
pub(super) type Blocking = Client<Thread>;

/// Where the cluster is.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct Target {
    /// Brokers to ask first [default: those of --profile, TAILWATER_BOOTSTRAP, those of the profile in use, or localhost:9092]
    #[arg(short = 'b', long, global = true, value_name = "HOST:PORT,...")]
    bootstrap: Option<String>,
    /// A file of a client's settings, as Kafka's own tools take
    #[arg(
        id = "command-config",
        short = 'F',
        long,
        global = true,
        value_name = "FILE"
    )]
    file: Option<PathBuf>,
    /// A client's setting by Kafka's name: client.id, security.protocol, sasl.username, sasl.password=file:PATH
    #[arg(short = 'X', global = true, value_name = "KEY=VALUE")]
    setting: Vec<String>,
    /// The profile to take brokers and settings from
    #[arg(long, global = true, value_name = "NAME")]
    profile: Option<String>,
}

impl Target {
    /// What a file of settings says.
    pub(super) fn of_file(file: &Path) -> Self {
        Self {
            file: Some(file.to_owned()),
            ..Self::default()
        }
    }

    /// These brokers with these settings, whatever profile is in use.
    pub(super) fn named(bootstrap: &str, file: Option<&Path>, settings: &[String]) -> Self {
        Self {
            bootstrap: Some(bootstrap.to_owned()),
            file: file.map(Path::to_owned),
            setting: settings.to_vec(),
            profile: None,
        }
    }

    /// Brokers and settings as they are written, the profile's first.
    pub(super) fn resolved(&self) -> anyhow::Result<(String, Vec<String>)> {
        let mut profile = profiles::chosen(self.profile.as_deref())?;
        let is_named = self.profile.is_some();
        // A profile that is named is meant, whatever the variable says.
        let variable = std::env::var(BOOTSTRAP).ok().filter(|_| !is_named);
        if let Some(other) = self.bootstrap.clone().or(variable) {
            profile.bootstrap = other;
            if !is_named {
                // Settings of the profile in use are for its own brokers.
                profile.settings.clear();
            }
        }
        if let Some(path) = &self.file {
            let bytes = std::fs::read(path).with_context(|| path.display().to_string())?;
            let pairs = properties::parse(&properties::decode(bytes)).map_err(Usage)?;
            let names_brokers = |(key, _): &(String, String)| {
                matches!(key.as_str(), "bootstrap.servers" | "metadata.broker.list")
            };
            if !is_named && pairs.iter().any(names_brokers) {
                profile.settings.clear();
            }
            for (key, value) in pairs {
                match key.as_str() {
                    "bootstrap.servers" | "metadata.broker.list" if self.bootstrap.is_none() => {
                        profile.bootstrap = value;
                    }
                    "bootstrap.servers" | "metadata.broker.list" => {}
                    _ => profile.settings.push(format!("{key}={value}")),
                }
            }
        }
        profile.settings.extend_from_slice(&self.setting);
        Ok((profile.bootstrap, profile.settings))
    }

    /// What a client is told.
    pub(super) fn config(&self) -> anyhow::Result<Config> {
        let (bootstrap, settings) = self.resolved()?;
        config(&bootstrap, &settings)
    }

    /// Connects.
    pub(super) fn connect(&self) -> anyhow::Result<Blocking> {
        let config = self.config()?;
        Ok(block_on(Client::connect(Thread::default(), config))?)
    }
}

pub(super) fn config(bootstrap: &str, settings: &[String]) -> anyhow::Result<Config> {
    let brokers: Result<Vec<Address>, String> =
        bootstrap.split(',').map(|one| one.trim().parse()).collect();
    let mut config = Config::new(brokers.map_err(Usage)?);
    let mut credentials = Credentials::default();
    for setting in settings {
        let (key, value) = setting
            .split_once('=')
            .ok_or_else(|| Usage(format!("-X {setting}: write KEY=VALUE")))?;
        if !credentials.take(key, value) {
            set(&mut config, key, value)?;
        }
    }
    credentials.apply(&mut config)?;
    Ok(config)
}

fn set(config: &mut Config, key: &str, value: &str) -> anyhow::Result<()> {
    let wrong = || Usage(format!("-X {key}={value}: no such value"));
    let milliseconds = || {
        value
            .parse()
            .map(Duration::from_millis)
            .map_err(|_| wrong())
    };
    match key {
        "client.id" => value.clone_into(&mut config.client_id),
        "request.timeout.ms" => config.answer_max = milliseconds()?,
        "socket.connection.setup.timeout.ms" => config.connect_max = milliseconds()?,
        "default.api.timeout.ms" | "delivery.timeout.ms" => config.timeout = milliseconds()?,
        "isolation.level" => {
            config.reads_uncommitted = match value {
                "read_committed" => false,
                "read_uncommitted" => true,
                _ => return Err(wrong().into()),
            };
        }
        _ => {
            let text = format!("-X {key}: this client has no such setting yet");
            return Err(Usage(text).into());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_have_kafka_s_names_and_what_is_not_there_is_refused() {
        let settings = ["client.id=c", "isolation.level=read_uncommitted"].map(str::to_owned);
        let config = config("a:1, b", &settings).unwrap();
        assert_eq!(config.bootstrap[1].to_string(), "b:9092");
        assert!(config.reads_uncommitted && config.client_id == "c");
        for wrong in ["security.protocol=KERBEROS", "acks", "isolation.level=x"] {
            assert!(super::config("a", &[wrong.to_owned()]).is_err(), "{wrong}");
        }
        assert!(super::config("a:b", &[]).is_err());
    }
}
