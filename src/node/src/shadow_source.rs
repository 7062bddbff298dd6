//! The options of `tailwater shadow` that select what the broker copies.

use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use tailwater_settings::client::Target;
use tailwater_settings::{interval, size};
use tailwater_shadow::{Pattern, ShadowConfig};

/// Run a broker that mirrors topics from another Kafka cluster, or monitor, verify and promote those topics
#[derive(Debug, Args)]
pub struct ShadowSource {
    /// Bootstrap servers of the source cluster
    #[arg(long, value_name = "HOST:PORT,...")]
    from: String,
    /// Topics to copy: comma-separated names, or a regular expression that matches whole names
    #[arg(long, value_name = "REGEX")]
    topics: Pattern,
    /// Consumer groups whose committed offsets are synchronized [default: none]
    #[arg(long, value_name = "REGEX")]
    groups: Option<Pattern>,
    /// Maximum bytes fetched per second, such as 50MiB [default: unlimited]
    #[arg(long, value_name = "SIZE", value_parser = rate)]
    rate: Option<NonZeroU64>,
    /// Interval for synchronizing topics, configurations and committed offsets from the source
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = interval)]
    refresh: Duration,
    /// Client properties file for the source cluster, as used by Kafka's tools
    #[arg(short = 'F', long, value_name = "FILE")]
    command_config: Option<PathBuf>,
    /// Client property for the source cluster, e.g. security.protocol, sasl.username, sasl.password=file:PATH
    #[arg(short = 'X', value_name = "KEY=VALUE")]
    setting: Vec<String>,
}

fn rate(text: &str) -> Result<NonZeroU64, String> {
    NonZeroU64::new(size(text.trim_end_matches("/s"))?)
        .ok_or_else(|| "the rate must be greater than 0".to_owned())
}

impl ShadowSource {
    /// Builds the broker's shadow configuration. The error is a message for the user.
    pub fn config(self) -> Result<ShadowConfig, String> {
        let target = Target::named(&self.from, self.command_config.as_deref(), &self.setting);
        Ok(ShadowConfig {
            source: target.config().map_err(|error| format!("{error:#}"))?,
            topics: self.topics,
            groups: self.groups,
            bytes_per_s: self.rate,
            refresh: self.refresh,
        })
    }
}
