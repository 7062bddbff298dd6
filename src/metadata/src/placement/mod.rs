//! The shards on which a topic's partitions should be.
//!
//! All nodes share one ring of *slots*, and a topic has a window of that ring. A node keeps slot
//! `s` on shard `s % log_shards`, where the *log shards* are those that have a WAL. With six slots,
//! a topic with `first` 5 and `width` 2 is placed as follows:
//!
//! ```text
//!   partition                0  1  2  3
//!   slot                     5  0  5  0
//!   shard, of 6 log shards   5  0  5  0
//!   shard, of 4 log shards   1  0  1  0
//! ```
//!
//! The metadata names slots because nodes can have different numbers of shards. Some topics use all
//! slots and never move: the coordinators' topics, whose move would be a coordinator failover,
//! diskless topics, whose journals belong to shards, and all topics of a read-only broker or with
//! `--shard-direct`.

pub(crate) mod balancer;
mod load;
mod slot_usage;

use std::fmt;

use serde::{Deserialize, Serialize};
use tailwater_codec::disk::{Reader, Writer};
use tailwater_shards_api::ShardId;
use uuid::Uuid;

use crate::{MetadataError, MetadataImage, Topic};

pub use load::{ShardLoad, ShardMeasurement, TopicWork, Work};
pub(crate) use slot_usage::SlotUsage;

/// The most slots, and so the most log shards that a broker may register.
pub const SLOTS_MAX: u16 = 1024;

/// The number of partitions for which a topic gets another slot even without traffic. Each open
/// partition takes memory on its shard.
const PARTITIONS_PER_SLOT: i32 = 1024;

/// A topic's window in the ring of slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    /// The slot of partition 0, before the reduction modulo the number of slots. Topics that share
    /// a slot usually have different values, so they spread out when the number of slots grows.
    pub first: u16,
    /// The number of consecutive slots that the partitions use, at least 1. Pinning and
    /// `shard.width` override it; see [`Topic::width`].
    pub width: u16,
}

impl Placement {
    /// Returns the placement of a topic for which none is recorded. The topic ID selects the slot.
    pub(crate) fn unrecorded(id: Uuid, partitions: i32) -> Self {
        // Random UUIDs are already well mixed. The multiplication helps with hand-written IDs.
        let (high, low) = id.as_u64_pair();
        let hash = (high ^ low).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48;
        Self {
            first: u16::try_from(hash).expect("the hash has 16 bits"),
            width: Self::initial_width(partitions),
        }
    }

    /// Returns the width of a new topic, which is also its least width without `shard.width`.
    pub fn initial_width(partitions: i32) -> u16 {
        u16::try_from(1 + partitions / PARTITIONS_PER_SLOT).unwrap_or(SLOTS_MAX)
    }

    /// Returns the slot at `position` in the window, in a ring of `slots`.
    #[inline]
    pub(crate) fn slot_at(self, position: u16, slots: u16) -> u16 {
        let slot = (u32::from(self.first) + u32::from(position)) % u32::from(slots);
        u16::try_from(slot).expect("a remainder of a u16 fits")
    }

    /// Returns the slots of the window, in a ring of `slots`.
    pub fn slots(self, slots: u16) -> impl Iterator<Item = u16> {
        (0..self.width.min(slots)).map(move |position| self.slot_at(position, slots))
    }
}

/// The saturated shard that has caused a change of placement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Saturation {
    /// The ID of the shard's broker.
    pub broker: i32,
    /// The shard's index on that broker.
    pub shard: u16,
    /// The shard's load, from 0 to 100. It includes the waits for space in the WAL.
    pub load_percent: u8,
    /// The part of `load_percent` that the topic caused, on the same scale.
    pub topic_percent: u8,
}

/// The reason for a topic's placement. `Display` gives a phrase for logs and tools.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PlacementReason {
    /// The topic has the placement that it got when it was created or restored.
    #[default]
    Created,
    /// A caller other than the shard balancer has chosen the placement.
    Requested,
    /// The topic got more slots, because it saturated a shard.
    Widened(Saturation),
    /// The topic got other slots, because it shared a saturated shard.
    Shifted(Saturation),
    /// The topic got fewer slots, because it had little traffic.
    Narrowed {
        /// The time for which the traffic had been low, in seconds.
        quiet_s: u32,
    },
    /// The topic's width is no longer fixed, and the shard balancer starts from that width.
    WidthUnset,
}

impl fmt::Display for PlacementReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (action, saturation) = match self {
            Self::Created => return f.write_str("placed at creation"),
            Self::Requested => return f.write_str("placed on request"),
            Self::WidthUnset => return f.write_str("kept the width that is no longer fixed"),
            Self::Narrowed { quiet_s } => {
                return write!(f, "narrowed after {quiet_s} s of low load");
            }
            Self::Widened(saturation) => ("widened", saturation),
            Self::Shifted(saturation) => ("shifted", saturation),
        };
        write!(
            f,
            "{action} because shard {} of broker {} had a load of {}% (busy or waiting for WAL \
             space; {}% from this topic)",
            saturation.shard, saturation.broker, saturation.load_percent, saturation.topic_percent
        )
    }
}

/// The reason and the time of a topic's latest change of placement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PlacementCause {
    /// The reason.
    pub reason: PlacementReason,
    /// The Unix time in ms, or 0 for [`PlacementReason::Created`] and
    /// [`PlacementReason::WidthUnset`].
    pub time_ms: i64,
}

/// The bytes that identify each [`PlacementReason`]. They are stored, so they never change.
mod tag {
    pub(super) const CREATED: u8 = 0;
    pub(super) const REQUESTED: u8 = 1;
    pub(super) const WIDENED: u8 = 2;
    pub(super) const SHIFTED: u8 = 3;
    pub(super) const NARROWED: u8 = 4;
    pub(super) const WIDTH_UNSET: u8 = 5;
}

/// Encodes a placement and its cause, for a record or a snapshot.
pub(crate) fn encode(placement: Placement, cause: PlacementCause, out: &mut Writer) {
    out.u16(placement.first);
    out.u16(placement.width);
    out.i64(cause.time_ms);

    match cause.reason {
        PlacementReason::Created => out.u8(tag::CREATED),
        PlacementReason::Requested => out.u8(tag::REQUESTED),
        PlacementReason::Widened(saturation) => {
            out.u8(tag::WIDENED);
            saturation.encode(out);
        }
        PlacementReason::Shifted(saturation) => {
            out.u8(tag::SHIFTED);
            saturation.encode(out);
        }
        PlacementReason::Narrowed { quiet_s } => {
            out.u8(tag::NARROWED);
            out.u32(quiet_s);
        }
        PlacementReason::WidthUnset => out.u8(tag::WIDTH_UNSET),
    }
}

/// Decodes what [`encode`] has written.
pub(crate) fn decode(from: &mut Reader<'_>) -> Result<(Placement, PlacementCause), MetadataError> {
    let placement = Placement {
        first: from.u16()?,
        width: from.u16()?,
    };
    if placement.width == 0 {
        let message = "a placement has a width of 0".to_owned();
        return Err(MetadataError::StoredMetadata(message));
    }

    let time_ms = from.i64()?;
    let reason = match from.u8()? {
        tag::CREATED => PlacementReason::Created,
        tag::REQUESTED => PlacementReason::Requested,
        tag::WIDENED => PlacementReason::Widened(Saturation::decode(from)?),
        tag::SHIFTED => PlacementReason::Shifted(Saturation::decode(from)?),
        tag::NARROWED => PlacementReason::Narrowed {
            quiet_s: from.u32()?,
        },
        tag::WIDTH_UNSET => PlacementReason::WidthUnset,
        other => {
            let message = format!("unknown placement reason {other}");
            return Err(MetadataError::StoredMetadata(message));
        }
    };
    Ok((placement, PlacementCause { reason, time_ms }))
}

impl Saturation {
    fn encode(self, out: &mut Writer) {
        out.i32(self.broker);
        out.u16(self.shard);
        out.u8(self.load_percent);
        out.u8(self.topic_percent);
    }

    fn decode(from: &mut Reader<'_>) -> Result<Self, MetadataError> {
        Ok(Self {
            broker: from.i32()?,
            shard: from.u16()?,
            load_percent: from.u8()?,
            topic_percent: from.u8()?,
        })
    }
}

impl Topic {
    /// Returns whether the topic uses all slots, and its open partitions never move. That holds for
    /// the coordinators' topics, diskless topics, views of a bucket, and all topics of a broker
    /// that [advertises its shards](crate::config::BrokerSettings::with_pinned_topics).
    #[inline]
    pub fn is_pinned(&self) -> bool {
        self.config.is_pinned || self.is_internal() || self.is_bucket_view()
    }

    /// Returns whether the shard balancer may change the topic's placement.
    pub fn is_placed_automatically(&self) -> bool {
        !self.is_pinned() && self.config.shard_width.is_none()
    }

    /// Returns whether the shard balancer could narrow the topic.
    pub(crate) fn is_wide(&self) -> bool {
        self.placement.width > Placement::initial_width(self.partitions)
            && self.is_placed_automatically()
    }

    /// Returns the effective width, from 1 to `slots`.
    #[inline]
    pub fn width(&self, slots: u16) -> u16 {
        if self.is_pinned() {
            return slots;
        }
        if let Some(width) = self.config.shard_width {
            return width.min(slots);
        }

        // The topic may have gained partitions since it was placed.
        let width_min = Placement::initial_width(self.partitions);
        self.placement.width.max(width_min).min(slots)
    }

    /// Returns the window of the slots that have at least one of the topic's partitions.
    pub fn used_window(&self, slots: u16) -> Placement {
        let partitions = u16::try_from(self.partitions).unwrap_or(u16::MAX);
        Placement {
            first: self.placement.first,
            width: self.width(slots).min(partitions),
        }
    }

    /// Returns the shard on which a node with `log_shards` should have a partition. `slots` comes
    /// from [`MetadataImage::slots`].
    ///
    /// # Panics
    /// If `slots` or `log_shards` is 0.
    #[inline]
    pub fn placed_shard(&self, partition: i32, slots: u16, log_shards: u16) -> ShardId {
        let position = partition.unsigned_abs() % u32::from(self.width(slots));
        let position = u16::try_from(position).expect("a remainder of a u16 fits");
        ShardId(self.placement.slot_at(position, slots) % log_shards)
    }
}

impl MetadataImage {
    /// Returns the number of slots: the most log shards of any registered broker, or this node's
    /// `log_shards` if there is none, as on a standalone broker. Takes time proportional to the
    /// number of brokers.
    pub fn slots(&self, log_shards: u16) -> u16 {
        let brokers = self
            .cluster()
            .into_iter()
            .flat_map(|cluster| cluster.brokers());
        let registered_max = brokers.map(|broker| broker.identity.log_shards).max();
        registered_max.unwrap_or(log_shards).clamp(1, SLOTS_MAX)
    }
}
