//! The choice of how many shards are *log shards*, which own partitions and write a write-ahead log
//! (WAL). They are the first shards. The others only serve connections.

use std::fmt;

use tailwater_shards::{ShardId, shards_for_iops};

use super::ServerConfig;

/// The file in the data directory that holds the estimated IOPS limit of the WAL's device, as a
/// decimal number. The file is only a hint for the next startup, and may be deleted.
pub const ESTIMATED_IOPS_FILE_NAME: &str = "estimated-iops";

/// What determines the number of log shards. `Display` gives that reason for the startup banner.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogShards {
    /// Every shard is a log shard.
    All,
    /// The operator has set the number.
    Fixed(u16),
    /// The operator has set the IOPS limit of the WAL's device.
    ConfiguredIops(u64),
    /// The IOPS limit from [`ESTIMATED_IOPS_FILE_NAME`], if an earlier run has found one. The
    /// server keeps that file up to date.
    EstimatedIops(Option<u64>),
}

impl fmt::Display for LogShards {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => write!(f, "one per shard"),
            Self::Fixed(_) => write!(f, "set by --log-shards"),
            Self::ConfiguredIops(iops) => write!(f, "for --disk-iops {iops}"),
            Self::EstimatedIops(Some(iops)) => {
                write!(f, "for the {iops} IOPS that an earlier run estimated")
            }
            Self::EstimatedIops(None) => write!(f, "no IOPS limit is known"),
        }
    }
}

impl ServerConfig {
    /// Returns the number of log shards, from 1 to the number of shards. With `--shard-direct`,
    /// clients know every shard as a broker, so all are log shards.
    #[must_use]
    pub fn log_shard_count(&self) -> u16 {
        let choice = if self.has_shard_ports() {
            LogShards::All
        } else {
            self.log_shards
        };

        let wanted = match choice {
            LogShards::All | LogShards::EstimatedIops(None) => usize::MAX,
            LogShards::Fixed(count) => usize::from(count),
            LogShards::ConfiguredIops(iops) | LogShards::EstimatedIops(Some(iops)) => {
                shards_for_iops(iops)
            }
        };
        let count = wanted.min(self.cpus.len()).max(1);
        u16::try_from(count).unwrap_or(u16::MAX)
    }

    pub(crate) fn is_log_shard(&self, shard: ShardId) -> bool {
        shard.0 < self.log_shard_count()
    }
}
