//! Deleted topics whose records the bucket still keeps.
//!
//! ```text
//!            delete                 grace period ends,           the prefix has
//!   topic ----------> restorable ---- or a purge ----> pending ---- stayed empty ----> forgotten
//! ```
//!
//! The *grace period* counts the time for which the cluster runs, on the brokers' monotonic clocks,
//! so no jump of a wall clock can end it. The metadata has the time that remains, and a broker
//! lowers that time periodically.
//!
//! A restorable topic never becomes a topic again. A restore copies its records to a new topic,
//! because nodes and clients rely on a topic ID never coming back.

use std::sync::Arc;

use tailwater_codec::disk::{Reader, Writer};
use uuid::Uuid;

use crate::MetadataError;
use crate::config::{Overrides, check_stored_topic, tiering};
use crate::limits::{PARTITIONS, Usage, config_usage};

/// The broker key of the grace period.
pub const DELETION_GRACE_CONFIG: &str = "remote.deletion.grace.ms";

/// A deleted topic in its grace period.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestorableTopic {
    /// The ID that the topic had, under which its objects are stored.
    pub id: Uuid,
    /// The name that the topic had. Other topics, live or deleted, may have it too.
    pub name: Arc<str>,
    /// The partition count.
    pub partitions: i32,
    /// The topic's overrides, with the retention and cleanup policy that it inherited.
    pub configs: Overrides,
    /// The highest leader epoch of any partition.
    pub leader_epoch_max: i32,
    /// The Unix time of the deletion. It is only shown, and decides nothing.
    pub deleted_ms: i64,
    /// The length of the whole grace period.
    pub grace_ms: u64,
    /// The part of the grace period that had not passed at the last report.
    pub remaining_ms: u64,
}

impl RestorableTopic {
    /// Returns how the topic was uploaded: `tiered`, `diskless` or `snapshot`.
    pub fn source(&self) -> &'static str {
        if tiering::is_diskless(&self.configs) {
            "diskless"
        } else if tiering::is_tiered(&self.configs) {
            "tiered"
        } else {
            "snapshot"
        }
    }

    /// Returns the earliest Unix time at which the grace period ends. Downtime extends the period.
    pub fn kept_until_ms(&self) -> i64 {
        self.deleted_ms.saturating_add_unsigned(self.grace_ms)
    }

    /// Returns what the topic counts against the budget of remote deletions.
    pub(crate) fn usage(&self) -> Usage {
        Usage::entry(self.name.len() + config_usage(&self.configs).bytes)
    }

    pub(crate) fn encode(&self, out: &mut Writer) {
        out.uuid(self.id);
        out.str(&self.name);
        out.i32(self.partitions);
        out.string_map(&self.configs);
        out.i32(self.leader_epoch_max);
        out.i64(self.deleted_ms);
        out.u64(self.grace_ms);
        out.u64(self.remaining_ms);
    }

    pub(crate) fn decode(from: &mut Reader<'_>) -> Result<Self, MetadataError> {
        Ok(Self {
            id: from.uuid()?,
            name: from.str()?.into(),
            partitions: from.i32()?,
            configs: from.string_map()?,
            leader_epoch_max: from.i32()?,
            deleted_ms: from.i64()?,
            grace_ms: from.u64()?,
            remaining_ms: from.u64()?,
        })
    }

    /// Checks that a topic from a backup could have existed.
    pub(crate) fn check_stored(&self) -> Result<(), MetadataError> {
        let partitions = usize::try_from(self.partitions).unwrap_or(0);
        if !(1..=PARTITIONS.max.count).contains(&partitions) {
            return Err(MetadataError::StoredMetadata(format!(
                "deleted topic {} has {} partitions",
                self.id, self.partitions
            )));
        }
        check_stored_topic(&self.configs)
    }
}
