//! The command-line options that determine the results of a benchmark run.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::scenarios::Group;

/// The type of a running broker, which determines what an acknowledgement guarantees.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
pub(crate) enum BrokerKind {
    /// Tailwater: acks=all writes are durable.
    #[default]
    Tailwater,
    /// Apache Kafka with one replica and default settings: writes are not fsynced.
    Kafka,
    /// Another broker: durability depends on its configuration.
    Other,
}

/// The command line's options of the same names, with their defaults resolved. They are stored with
/// the results.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Settings {
    pub(crate) group: Group,
    /// Whether `--suite` is `full`.
    pub(crate) is_full: bool,
    pub(crate) broker: PathBuf,
    pub(crate) baseline: Option<PathBuf>,
    pub(crate) against: Option<SocketAddr>,
    pub(crate) kind: BrokerKind,
    pub(crate) broker_flags: Vec<String>,
    /// The type of a file system to create on a loop device, for the servers' data.
    pub(crate) file_system: Option<String>,
    pub(crate) broker_cpus: Vec<usize>,
    pub(crate) client_cpus: Vec<usize>,
    /// `None` leaves the number to each scenario.
    pub(crate) rounds: Option<usize>,
    pub(crate) duration: Duration,
    pub(crate) warm_up: Duration,
    pub(crate) size_percent: usize,
    pub(crate) long_seconds: u64,
    pub(crate) long_rate: u64,
}

impl Settings {
    /// Applies `--size-percent` to a count, rounding up.
    pub(crate) fn scaled(&self, count: usize) -> usize {
        (count * self.size_percent).div_ceil(100)
    }
}
