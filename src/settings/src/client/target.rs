//! Decides which cluster a client command connects to, and with which client properties.
//!
//! [`Target`] holds the flags: `-b` for the bootstrap servers, `-F` for a properties file, `-X` for
//! single properties, and `--profile`. A *profile* is a saved set of servers and properties, and
//! the *active* profile applies by default. [`Target::resolved`] merges these sources and the
//! environment, and [`client_config`] converts the result to a client configuration.

use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::Duration;

use clap::Args;
use tailwater_client::security::tls::Keystore;
use tailwater_client::{Address, Client, Config, Thread, block_on};
use tailwater_terminal::{Usage, notice};

use super::credentials::{self, Credentials};
use super::{client_file, profiles};

/// The environment variable with the bootstrap servers, used if no flag sets them.
const BOOTSTRAP: &str = "TAILWATER_BOOTSTRAP";

/// The environment variable with the default of `-F`, used if no flag selects a cluster.
const COMMAND_CONFIG: &str = "TAILWATER_COMMAND_CONFIG";

/// The client property with the URL of the cluster's schema registry.
pub const REGISTRY_URL_KEY: &str = "schema.registry.url";

/// The client property with the URL of the cluster's analytics service.
pub const ANALYTICS_URL_KEY: &str = "analytics.url";

/// The blocking client that the commands use.
pub type BlockingClient = Client<Thread>;

/// The brokers and the client settings of a [`Target`], merged from all their sources.
pub struct ResolvedTarget {
    /// The bootstrap servers, as `HOST:PORT,...`.
    pub bootstrap: String,
    /// The client properties, each `KEY=VALUE`. They may contain secrets.
    pub settings: Vec<String>,
}

impl ResolvedTarget {
    /// Reads a client properties file alone, without profiles or the environment. `bootstrap` is
    /// empty if the file names no servers.
    ///
    /// # Errors
    /// The file cannot be read or parsed.
    pub fn of_file(path: &Path) -> anyhow::Result<Self> {
        let file = client_file::read(path, is_supported)?;
        if !file.ignored_security_keys.is_empty() {
            warn_of_ignored_keys(&file.ignored_security_keys);
        }

        let mut resolved = Self {
            bootstrap: String::new(),
            settings: Vec::new(),
        };
        for (key, value) in file.settings {
            if is_servers_key(&key) {
                resolved.bootstrap = value;
            } else {
                resolved.settings.push(format!("{key}={value}"));
            }
        }
        Ok(resolved)
    }

    /// Returns the value of a client property, unless it is unset or empty.
    pub fn property(&self, key: &str) -> Option<&str> {
        let mut latest_first = self.settings.iter().rev();
        let value = latest_first.find_map(|setting| setting.strip_prefix(key)?.strip_prefix('='));
        value.filter(|value| !value.is_empty())
    }
}

/// The options that select a cluster and configure the client.
#[derive(Debug, Clone, Default, Args)]
pub struct Target {
    /// Bootstrap servers [default: from -F, --profile, $TAILWATER_BOOTSTRAP, the active profile, or
    /// localhost:9092]
    #[arg(short = 'b', long, visible_aliases = ["bootstrap-server", "brokers"], alias = "broker-list", global = true, value_name = "HOST:PORT,...")]
    bootstrap: Option<String>,
    /// Client properties file, as used by Kafka's tools [default: $TAILWATER_COMMAND_CONFIG, unless
    /// a flag selects a cluster]
    #[arg(
        id = "command-config",
        short = 'F',
        long = "command-config",
        aliases = ["consumer.config", "producer.config"],
        global = true,
        value_name = "FILE"
    )]
    file: Option<PathBuf>,
    /// Kafka client property, e.g. client.id, security.protocol, sasl.username,
    /// sasl.password=file:PATH
    #[arg(short = 'X', long = "command-property", aliases = ["consumer-property", "producer-property"], global = true, value_name = "KEY=VALUE")]
    setting: Vec<String>,
    /// Connection profile to use
    #[arg(long, short_alias = 'P', global = true, value_name = "NAME")]
    profile: Option<String>,
    /// See [`Self::with_default_timeout`].
    #[arg(skip)]
    default_timeout: Option<Duration>,
}

impl Target {
    /// Returns a target that is configured by a client properties file.
    pub fn of_file(file: &Path) -> Self {
        Self {
            file: Some(file.to_owned()),
            ..Self::default()
        }
    }

    /// Returns a target with explicit servers and settings, ignoring the active profile.
    pub fn named(bootstrap: &str, file: Option<&Path>, settings: &[String]) -> Self {
        Self {
            bootstrap: Some(bootstrap.to_owned()),
            file: file.map(Path::to_owned),
            setting: settings.to_vec(),
            ..Self::default()
        }
    }

    /// Returns this target with at most `timeout` for each connection, request and series of
    /// retries, unless a client property sets that timeout.
    #[must_use]
    pub fn with_default_timeout(&self, timeout: Duration) -> Self {
        let lowest = self.default_timeout.unwrap_or(timeout).min(timeout);
        Self {
            default_timeout: Some(lowest),
            ..self.clone()
        }
    }

    /// Returns whether `-b` was given.
    pub fn has_bootstrap_flag(&self) -> bool {
        self.bootstrap.is_some()
    }

    /// Returns whether a flag selects the cluster, rather than the environment or the active
    /// profile.
    pub fn is_explicit(&self) -> bool {
        self.bootstrap.is_some()
            || self.profile.is_some()
            || self.file.is_some()
            || self
                .setting
                .iter()
                .any(|setting| servers_of(setting).is_some())
    }

    /// Returns the bootstrap servers and the unparsed settings. A later setting overrides an
    /// earlier one: the profile's come first, then those of `-F`, then those of `-X`.
    ///
    /// The servers come from the first of these that names any: `-b`, `-X`, `-F`, `--profile`, the
    /// environment, and the active profile.
    pub fn resolved(&self) -> anyhow::Result<ResolvedTarget> {
        // The file in the environment takes the place of `-F` and of the active profile. Its
        // credentials are not meant for a cluster that a flag selects.
        if !self.is_explicit()
            && let Some(file) = std::env::var_os(COMMAND_CONFIG).filter(|file| !file.is_empty())
        {
            let with_file = Self {
                bootstrap: std::env::var(BOOTSTRAP).ok(),
                file: Some(file.into()),
                ..self.clone()
            };
            return with_file.resolved();
        }

        let mut profile = profiles::chosen(self.profile.as_deref())?;
        let is_named = self.profile.is_some();

        // Let flags or the environment replace the profile's servers. The environment does not
        // override an explicit `--profile`.
        let variable = if is_named {
            None
        } else {
            std::env::var(BOOTSTRAP).ok()
        };
        let mut settings = self.setting.iter().rev();
        let from_setting = settings.find_map(|setting| servers_of(setting));
        let given = self.bootstrap.as_deref().or(from_setting);
        if let Some(other) = given.map(str::to_owned).or(variable) {
            profile.bootstrap = other;
            if !is_named {
                // The active profile's settings apply only to its own brokers.
                profile.settings.clear();
            }
        }

        // Apply the properties file.
        let mut ignored_keys = Vec::new();
        if let Some(path) = &self.file {
            let file = client_file::read(path, is_supported)?;
            ignored_keys = file.ignored_security_keys;

            // If the file names its own servers, drop the active profile's settings, as above.
            if !is_named && file.settings.iter().any(|(key, _)| is_servers_key(key)) {
                profile.settings.clear();
            }
            for (key, value) in file.settings {
                if !is_servers_key(&key) {
                    profile.settings.push(format!("{key}={value}"));
                } else if given.is_none() {
                    profile.bootstrap = value;
                }
            }
        }

        // Add the `-X` settings last, so that they override the others.
        let settings = self
            .setting
            .iter()
            .filter(|setting| servers_of(setting).is_none());
        profile.settings.extend(settings.cloned());
        self.warn_once(&ignored_keys);
        Ok(ResolvedTarget {
            bootstrap: profile.bootstrap,
            settings: profile.settings,
        })
    }

    /// Prints warnings about these settings, once per process: a command may connect many times.
    fn warn_once(&self, ignored_keys: &[String]) {
        static WARNED: Once = Once::new();
        let secrets = self
            .setting
            .iter()
            .filter(|setting| credentials::check_no_secret(setting).is_err());
        let secret_keys: Vec<_> = secrets
            .filter_map(|setting| Some(setting.split_once('=')?.0))
            .collect();
        if secret_keys.is_empty() && ignored_keys.is_empty() {
            return;
        }

        WARNED.call_once(|| {
            for key in secret_keys {
                credentials::warn_of_command_line_secret(&format!("-X {key}"));
            }
            if !ignored_keys.is_empty() {
                warn_of_ignored_keys(ignored_keys);
            }
        });
    }

    /// Builds the client configuration.
    pub fn config(&self) -> anyhow::Result<Config> {
        let ResolvedTarget {
            bootstrap,
            settings,
        } = self.resolved()?;
        let mut config = client_config(&bootstrap, &settings)?;

        let defaults = Config::new(Vec::new());
        for (timeout, default) in [
            (&mut config.connect_timeout, defaults.connect_timeout),
            (&mut config.request_timeout, defaults.request_timeout),
            (&mut config.timeout, defaults.timeout),
        ] {
            if let Some(lower) = self.default_timeout.filter(|_| *timeout == default) {
                *timeout = lower.min(default);
            }
        }
        Ok(config)
    }

    /// Returns the CAs that the settings name, or `None` for the system's.
    pub fn truststore(&self) -> anyhow::Result<Option<Keystore>> {
        let settings = self.resolved()?.settings;
        let mut credentials = Credentials::default();
        for (key, value) in settings
            .iter()
            .filter_map(|setting| setting.split_once('='))
        {
            credentials.take(key, value);
        }
        Ok(credentials.tls()?.trust)
    }

    /// Connects to the cluster.
    pub fn connect(&self) -> anyhow::Result<BlockingClient> {
        let config = self.config()?;
        Ok(block_on(Client::connect(Thread::default(), config))?)
    }
}

fn warn_of_ignored_keys(keys: &[String]) {
    let keys = keys.join(", ");
    notice!(
        "warning: ignoring unsupported keys: {}",
        keys.escape_debug()
    );
}

/// Returns whether a key of a properties file names the bootstrap servers.
fn is_servers_key(key: &str) -> bool {
    matches!(key, "bootstrap.servers" | "metadata.broker.list")
}

/// Returns the value of a `-X` setting that names the bootstrap servers, in Kafka's or rpk's
/// spelling.
fn servers_of(setting: &str) -> Option<&str> {
    let (key, value) = setting.split_once('=')?;
    matches!(key, "bootstrap.servers" | "brokers").then_some(value)
}

/// Builds a client configuration from `HOST:PORT,...` and properties, each `KEY=VALUE`.
///
/// # Errors
/// An address or a property is invalid, or a secret or a certificate cannot be loaded.
pub fn client_config(bootstrap: &str, settings: &[String]) -> anyhow::Result<Config> {
    // Kafka's clients allow a protocol before an address, and a trailing comma.
    let addresses = bootstrap.trim_end_matches([',', ' ']).split(',');
    let addresses = addresses.map(|entry| {
        entry
            .split_once("://")
            .map_or(entry, |(_, address)| address)
    });
    let brokers: Result<Vec<Address>, _> =
        addresses.map(|address| address.trim().parse()).collect();
    let mut config = Config::new(brokers.map_err(|error| Usage(error.to_string()))?);

    let mut credentials = Credentials::default();
    for setting in settings {
        let (key, value) = setting
            .split_once('=')
            .filter(|(key, _)| !key.contains([':', ' ']))
            // The error does not repeat the argument, because it may contain a secret.
            .ok_or_else(|| Usage("-X takes KEY=VALUE".to_owned()))?;
        if !credentials.take(key, value) && !set(&mut config, key, value)? {
            let message = format!(
                "unsupported client property `{key}`: check its spelling, or see --help for an \
                 equivalent flag"
            );
            return Err(Usage(message).into());
        }
    }

    credentials.apply(&mut config)?;
    Ok(config)
}

/// Builds a client configuration for `bootstrap` from a properties file alone, without profiles or
/// the environment. The broker uses this to mirror topics from another cluster.
///
/// # Errors
/// Fails like [`client_config`]. Also fails if the file has an unsupported security setting, or if
/// it names servers and `bootstrap` has another, because its credentials are meant only for the
/// servers that it names.
pub fn client_config_from_secret(path: &Path, bootstrap: &str) -> anyhow::Result<Config> {
    let file = client_file::read(path, is_supported)?;
    // The key is not shown, because in a line without a separator it includes the value.
    anyhow::ensure!(
        file.ignored_security_keys.is_empty(),
        "it has an unsupported security property, or a line without `=`"
    );

    let mut settings = Vec::new();
    for (key, value) in file.settings {
        if is_servers_key(&key) {
            let is_listed = |server: &str| {
                value
                    .split(',')
                    .any(|listed| listed.trim() == server.trim())
            };
            anyhow::ensure!(
                bootstrap.split(',').all(is_listed),
                "its {key} is not {bootstrap}"
            );
        } else {
            settings.push(format!("{key}={value}"));
        }
    }
    client_config(bootstrap, &settings)
}

/// Returns whether this client supports the setting `key`, regardless of whether `value` is valid.
fn is_supported(key: &str, value: &str) -> bool {
    // Try the setting on throwaway values. `set` returns `Ok(false)` only for an unknown key.
    is_servers_key(key)
        || Credentials::default().take(key, value)
        || !matches!(set(&mut Config::new(Vec::new()), key, value), Ok(false))
}

/// Applies a setting that is not about security. Returns whether the key is known.
fn set(config: &mut Config, key: &str, value: &str) -> anyhow::Result<bool> {
    let invalid = || Usage(format!("-X {key}={value}: invalid value"));
    let milliseconds = || {
        value
            .parse()
            .map(Duration::from_millis)
            .map_err(|_| invalid())
    };
    match key {
        "client.id" => value.clone_into(&mut config.client_id),
        "request.timeout.ms" => config.request_timeout = milliseconds()?,
        "socket.connection.setup.timeout.ms" => config.connect_timeout = milliseconds()?,
        "default.api.timeout.ms" | "delivery.timeout.ms" => config.timeout = milliseconds()?,
        "isolation.level" => {
            config.reads_uncommitted = match value {
                "read_committed" => false,
                "read_uncommitted" => true,
                _ => return Err(invalid().into()),
            };
        }
        // These keys are not for the Kafka client. The commands that call the services read them.
        REGISTRY_URL_KEY | ANALYTICS_URL_KEY => {}
        _ => return Ok(false),
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_line_of_a_secret_is_not_shown() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "sasl.passwordhunter2\n").unwrap();
        let error = client_config_from_secret(file.path(), "a:1").unwrap_err();
        assert!(!format!("{error:#}").contains("hunter2"));
    }

    #[test]
    fn secret_serves_only_the_servers_that_it_lists() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "bootstrap.servers=a:1, b:1\n").unwrap();
        assert!(client_config_from_secret(file.path(), "b:1").is_ok());
        assert!(client_config_from_secret(file.path(), "b:1,c:1").is_err());
    }

    #[test]
    fn accepts_kafka_properties_and_rejects_unsupported_ones() {
        let settings = ["client.id=c", "isolation.level=read_uncommitted"].map(str::to_owned);
        let config = client_config("a:1, b", &settings).unwrap();
        assert_eq!(config.bootstrap[1].to_string(), "b:9092");
        assert!(config.reads_uncommitted && config.client_id == "c");
        for invalid in ["security.protocol=KERBEROS", "acks", "isolation.level=x"] {
            assert!(
                super::client_config("a", &[invalid.to_owned()]).is_err(),
                "{invalid}"
            );
        }
        assert!(super::client_config("a:b", &[]).is_err());
    }
}
