//! The rule that gives each record its entry ID.
//!
//! Kafka producers write to streams too, and gateways do not talk to each other. An ID is therefore
//! not stored, but follows from the log. Its first number is the greatest timestamp up to its
//! record, and its second is the offset plus one. IDs thus grow whatever the writers' clocks do:
//!
//! ```text
//! offset       0        1        2        3
//! timestamp    100      105      90       110
//! ID           100-1    105-2    105-3    110-4
//! ```
//!
//! An *explicit* ID is in a header, with the offset at which the writer expected the record. If the
//! record is at that offset, the writer has compared the ID with the right predecessor. If another
//! write came first, the record is *void*: it is no entry, and its writer tries again. A record
//! with an explicit ID has a timestamp above the ID's first number, so any automatic ID after it is
//! greater.
//!
//! When trimming removes the last entry, a *placeholder* record can take over its ID and its time.
//! A placeholder is no entry either, but later IDs continue from it.

use serde::{Deserialize, Serialize};
use tailwater_client::{Header, Record, Undecodable};

use super::EntryId;

/// The name of the header of an explicit ID, which must be the last header. Its value is
/// `ID,OFFSET,TOPIC_ID`, and in a placeholder ends with [`PLACEHOLDER_SUFFIX`].
const ID_HEADER: &[u8] = b"redis.id";
const PLACEHOLDER_SUFFIX: &str = ",last";
/// The key of a placeholder, because a compacted topic requires one.
const PLACEHOLDER_KEY: &str = "redis.last-id";

/// A place between two entries, with all that is needed to compute the IDs after it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "(i64, u64, EntryId)", from = "(i64, u64, EntryId)")]
pub(crate) struct Checkpoint {
    /// The next offset to read.
    pub(crate) offset: i64,
    /// The greatest timestamp of the earlier entries.
    pub(crate) time_ms: u64,
    /// The ID of the previous entry, or [`EntryId::MIN`].
    pub(crate) last_id: EntryId,
}

impl Checkpoint {
    /// Returns the checkpoint after a record, which has the ID `last_id`.
    pub(super) fn after(self, offset: i64, time_ms: u64, explicit_id: Option<EntryId>) -> Self {
        let time_ms = time_ms.max(self.time_ms);
        let offset = offset + 1;
        Self {
            offset,
            time_ms,
            last_id: explicit_id.unwrap_or(EntryId::new(time_ms, offset as u64)),
        }
    }

    pub(super) fn after_entry(self, entry: &StoredEntry) -> Self {
        self.after(entry.offset, entry.time_ms, entry.explicit_id)
    }

    /// Returns the placeholder that stands for the previous entry, if it lands at this offset.
    pub(super) fn to_placeholder(self, topic_id: u128) -> Record {
        let claim = IdClaim {
            id: self.last_id,
            offset: self.offset,
            topic_id,
            is_placeholder: true,
        };
        Record {
            timestamp: self.time_ms.cast_signed(),
            headers: vec![claim.to_header()],
            ..Record::new("").with_key(PLACEHOLDER_KEY)
        }
    }

    /// Returns whether the previous entry has an explicit ID.
    pub(super) fn follows_explicit_id(self) -> bool {
        self.last_id.ms < self.time_ms
    }
}

impl From<Checkpoint> for (i64, u64, EntryId) {
    fn from(checkpoint: Checkpoint) -> Self {
        (checkpoint.offset, checkpoint.time_ms, checkpoint.last_id)
    }
}

impl From<(i64, u64, EntryId)> for Checkpoint {
    fn from((offset, time_ms, last_id): (i64, u64, EntryId)) -> Self {
        Self {
            offset: offset.max(0),
            time_ms,
            last_id,
        }
    }
}

/// The content of an explicit ID's header.
pub(super) struct IdClaim {
    pub(super) id: EntryId,
    pub(super) offset: i64,
    pub(super) topic_id: u128,
    pub(super) is_placeholder: bool,
}

impl IdClaim {
    pub(super) fn to_header(&self) -> Header {
        let mut value = format!("{},{},{:x}", self.id, self.offset, self.topic_id);
        if self.is_placeholder {
            value.push_str(PLACEHOLDER_SUFFIX);
        }
        Header {
            key: ID_HEADER.into(),
            value: Some(value.into()),
        }
    }

    fn of(record: &Record) -> Option<Self> {
        let header = record.headers.last().filter(|last| last.key == ID_HEADER)?;
        let text = str::from_utf8(header.value.as_deref()?).ok()?;
        let stripped = text.strip_suffix(PLACEHOLDER_SUFFIX);
        let mut parts = stripped.unwrap_or(text).splitn(3, ',');
        Some(Self {
            id: EntryId::parse(parts.next()?.as_bytes()).ok()?,
            offset: parts.next()?.parse().ok()?,
            topic_id: u128::from_str_radix(parts.next()?, 16).ok()?,
            is_placeholder: stripped.is_some(),
        })
    }
}

/// Returns whether a record would be read as having the header of an explicit ID.
pub(super) fn has_id_header(record: &Record) -> bool {
    IdClaim::of(record).is_some()
}

/// A record that is an entry or a placeholder.
pub(crate) struct StoredEntry {
    pub(crate) offset: i64,
    /// The record's timestamp, or 0 if it has none.
    pub(super) time_ms: u64,
    explicit_id: Option<EntryId>,
    pub(super) is_placeholder: bool,
    /// The record without the header of its explicit ID.
    pub(crate) record: Result<Record, Undecodable>,
}

impl StoredEntry {
    /// Interprets a committed record of the topic `topic_id`. Returns `None` if it is void.
    pub(super) fn new(mut record: Result<Record, Undecodable>, topic_id: u128) -> Option<Self> {
        let (offset, timestamp) = match &record {
            Ok(record) => (record.offset, record.timestamp),
            Err(record) => (record.offset, record.timestamp),
        };
        let time_ms = u64::try_from(timestamp).unwrap_or(0);

        // A copy in another topic keeps its ID if it has kept its offset, and is never void.
        let mut explicit_id = None;
        let mut is_placeholder = false;
        if let Ok(record) = &mut record
            && let Some(claim) = IdClaim::of(record)
        {
            let is_in_time =
                claim.id.ms < time_ms || (claim.is_placeholder && claim.id.ms == time_ms);
            if claim.offset == offset && is_in_time {
                explicit_id = Some(claim.id);
                is_placeholder = claim.is_placeholder;
            } else if claim.topic_id == topic_id {
                return None;
            }
            record.headers.pop();
        }

        Some(Self {
            offset,
            time_ms,
            explicit_id,
            is_placeholder,
            record,
        })
    }
}
