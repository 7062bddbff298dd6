//! Acknowledgement levels, and their requirements for the local log and the followers.
//!
//! A produce request or a coordinator passes an [`Acks`] when it waits for its records. Every
//! append goes to the shard's write-ahead log (WAL), where it is first *written* and then *durable*
//! (fsynced). Unlike Kafka, acks=all waits for the fsync, unless the topic sets `write.caching`.

use tailwater_storage::{Log, WalWait};

/// The acknowledgement level of an append.
///
/// | level | local log | with `write.caching` | in-sync followers |
/// |---|---|---|---|
/// | `None` | nothing | nothing | not awaited |
/// | `Leader` | written | written | not awaited |
/// | `All` | durable | written | awaited |
/// | `Durable` | durable | durable | awaited |
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acks {
    /// acks=0.
    None,
    /// acks=1.
    Leader,
    /// acks=all (-1).
    All,
    /// Internal and transactional writes, which must survive a power loss regardless of the topic's
    /// configuration.
    Durable,
}

impl Acks {
    /// Returns the level that the local log must reach, or `None` if there is no wait.
    #[inline]
    pub(crate) fn local_level(self, write_caching: bool) -> Option<DurabilityLevel> {
        match self {
            Self::None => None,
            Self::Leader => Some(DurabilityLevel::Written),
            Self::All => Some(DurabilityLevel::of_acks_all(write_caching)),
            Self::Durable => Some(DurabilityLevel::Durable),
        }
    }

    /// Returns whether the records must be below the high watermark, so that the in-sync followers
    /// or a diskless partition's journal have them too.
    #[inline]
    pub fn needs_high_watermark(self) -> bool {
        matches!(self, Self::All | Self::Durable)
    }
}

/// The failures that a record in the local log survives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DurabilityLevel {
    /// Written to the WAL: survives a process crash.
    Written,
    /// Fsynced: survives a power loss.
    Durable,
}

impl DurabilityLevel {
    /// Returns the level that acks=all requires, which also limits the high watermark.
    #[inline]
    pub(crate) fn of_acks_all(write_caching: bool) -> Self {
        if write_caching {
            Self::Written
        } else {
            Self::Durable
        }
    }

    /// Returns the offset below which all records of `log` have reached this level.
    #[inline]
    pub(crate) fn end_offset(self, log: &Log) -> i64 {
        match self {
            Self::Written => log.written_offset().0,
            Self::Durable => log.durable_offset().0,
        }
    }

    /// Waits until the records of `log` below `end_offset` have reached this level.
    #[inline]
    pub(crate) fn wait(self, log: &Log, end_offset: i64) -> WalWait {
        match self {
            Self::Written => log.wait_written(end_offset),
            Self::Durable => log.wait_durable(end_offset),
        }
    }
}
