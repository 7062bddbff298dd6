//! The changes to consumer groups, as they are stored in the groups' topic.
//!
//! A gateway builds an operation from a state that may be out of date. Each operation therefore
//! carries its own conditions, and its [`Outcome`] is known only when it is applied.

use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::stream::{Checkpoint, Cursor, EntryId, EntryLocation};

/// The operations of one command or transaction, which are applied together.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Update {
    /// The ID of the stream's topic.
    pub(super) stream_id: u128,
    /// The writer's clock, in Unix milliseconds.
    pub(super) time_ms: u64,
    pub(super) operations: Vec<Operation>,
}

/// A change to one group.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Operation {
    pub(super) group: Arc<str>,
    pub(super) change: Change,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Change {
    Create {
        /// The principal against whose limit the group counts.
        owner: String,
        progress: Progress,
        /// The stream whose groups the writer has seen. If that was an earlier stream of the same
        /// name, its groups are dropped.
        seen_stream_id: u128,
    },
    SetProgress(Progress),
    Destroy,
    CreateConsumer(Arc<str>),
    DeleteConsumer(Arc<str>),
    Deliver(Delivery),
    Claim(Claim),
    Acknowledge(Vec<EntryId>),
}

/// A group's place in its stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Progress {
    pub(super) cursor: Cursor,
    pub(super) last_id: EntryId,
    pub(super) entries_read: Option<i64>,
}

/// The delivery of new entries to a consumer. It *offers* the entries after `from`. If another
/// gateway has delivered the first of them meanwhile, the consumer gets the following ones.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Delivery {
    pub(super) consumer: Arc<str>,
    pub(super) from: Cursor,
    /// The checkpoint after each offered entry.
    pub(super) offered: Vec<Checkpoint>,
    /// The most entries to deliver.
    pub(super) count: usize,
    /// `false` with `NOACK`.
    pub(super) needs_acknowledgement: bool,
}

/// The repeated delivery of pending entries. Without entries, it only records that the consumer
/// has been seen.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Claim {
    pub(super) consumer: Arc<str>,
    pub(super) entries: Vec<EntryLocation>,
    /// The pending entries to forget, because the stream no longer has them.
    pub(super) deleted: Vec<EntryId>,
    pub(super) terms: ClaimTerms,
}

/// The conditions and the effects of a [`Claim`], which are the options of `XCLAIM`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClaimTerms {
    pub(crate) min_idle_ms: u64,
    /// Whether the consumer only reads its own pending entries again.
    pub(crate) is_own_only: bool,
    /// `FORCE`: an entry that is not pending becomes so.
    pub(crate) is_forced: bool,
    /// `JUSTID`: the claim does not count as a delivery.
    pub(crate) is_id_only: bool,
    pub(crate) delivery_time: DeliveryTime,
    /// `RETRYCOUNT`.
    pub(crate) deliveries: Option<u64>,
    /// `LASTID`.
    pub(crate) last_id: Option<EntryId>,
}

/// The time that a claim records as that of the last delivery.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DeliveryTime {
    #[default]
    Now,
    /// `IDLE`.
    AgoMs(i64),
    /// `TIME`.
    AtMs(i64),
}

impl DeliveryTime {
    /// Returns the Unix time in milliseconds. As in Redis, an impossible time means now.
    pub(super) fn resolve(self, now_ms: u64) -> u64 {
        let time_ms = match self {
            Self::Now => None,
            Self::AgoMs(ago_ms) => now_ms.checked_sub_signed(ago_ms),
            Self::AtMs(time_ms) => u64::try_from(time_ms).ok(),
        };
        time_ms.unwrap_or(now_ms).min(now_ms)
    }
}

/// The result of an operation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The number of groups, consumers or pending entries that have been added or removed.
    Count(usize),
    /// The indexes of the offered entries that have been delivered. There are none if the group's
    /// cursor has moved elsewhere.
    Delivered(Range<usize>),
    Claimed {
        entries: Vec<EntryLocation>,
        deleted: Vec<EntryId>,
    },
}

/// The reason why an operation has had no effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rejection {
    NoGroup,
    GroupExists,
    /// The groups of the owner, or all groups of the stream, have reached this size in bytes.
    Full(usize),
}
