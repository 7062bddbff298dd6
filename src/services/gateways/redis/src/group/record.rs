//! The records of a groups' topic. The key has the format's version and the record's kind:
//!
//! ```text
//! 1 update                        an update, as JSON
//! 1 snapshot OFFSET INDEX COUNT   one of COUNT chunks of the JSON of the state before OFFSET
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use tailwater_client::stored_format::{NewerFormat, StoredFormat};
use tailwater_client::{Record, now_ms};

use super::operation::Update;
use super::state::State;

const FORMAT: StoredFormat = StoredFormat::new("the groups' log", 1);
const UPDATE_KEY: &str = "1 update";
const SNAPSHOT_KEY_PREFIX: &str = "1 snapshot ";
const CHUNK_BYTES: usize = 512 << 10;

/// A decoded record.
pub(super) enum LogRecord {
    Update(Update),
    Chunk(Chunk),
}

/// A part of a snapshot.
pub(super) struct Chunk {
    offset: i64,
    index: usize,
    count: usize,
    bytes: Bytes,
}

impl LogRecord {
    /// Fails if a record has a newer format.
    pub(super) fn check_format(record: &Record) -> Result<(), NewerFormat> {
        let key = String::from_utf8_lossy(record.key.as_deref().unwrap_or_default());
        match key
            .split_once(' ')
            .map(|(version, _)| version.parse::<u32>())
        {
            Some(Ok(version)) => FORMAT.check(version),
            _ => Ok(()),
        }
    }

    /// Returns `None` for a record that is malformed or has another version.
    pub(super) fn decode(record: &Record) -> Option<Self> {
        let key = str::from_utf8(record.key.as_deref()?).ok()?;
        let value = record.value.as_ref()?;
        if key == UPDATE_KEY {
            return serde_json::from_slice(value).ok().map(Self::Update);
        }

        let mut numbers = key.strip_prefix(SNAPSHOT_KEY_PREFIX)?.splitn(3, ' ');
        Some(Self::Chunk(Chunk {
            offset: numbers.next()?.parse().ok()?,
            index: numbers.next()?.parse().ok()?,
            count: numbers.next()?.parse().ok()?,
            bytes: value.clone(),
        }))
    }
}

fn new_record(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Record {
    Record {
        timestamp: now_ms(),
        ..Record::new(value).with_key(key)
    }
}

pub(super) fn encode_update(update: &Update) -> Record {
    let json = serde_json::to_vec(update).expect("an update has a JSON form");
    new_record(UPDATE_KEY, json)
}

/// Encodes the state that the records before `offset` have built.
pub(super) fn encode_snapshot(state: &State, offset: i64) -> Vec<Record> {
    let json = Bytes::from(serde_json::to_vec(state).expect("a state has a JSON form"));
    let count = json.len().div_ceil(CHUNK_BYTES);
    let to_record = |(index, chunk)| {
        let key = format!("{SNAPSHOT_KEY_PREFIX}{offset} {index} {count}");
        new_record(key, json.slice_ref(chunk))
    };
    json.chunks(CHUNK_BYTES)
        .enumerate()
        .map(to_record)
        .collect()
}

/// A snapshot with all of its chunks.
pub(super) struct CompleteSnapshot {
    pub(super) offset: i64,
    pub(super) json: Vec<u8>,
}

/// The chunks that have been read so far. Gateways can write snapshots at the same time, or die
/// while they write one. Two snapshots of the same offset have the same bytes.
#[derive(Default)]
pub(super) struct SnapshotCollector {
    by_offset: BTreeMap<i64, PartialSnapshot>,
    /// The approximate memory for all chunks.
    pub(super) bytes: usize,
}

#[derive(Default)]
struct PartialSnapshot {
    chunks: usize,
    json: Vec<u8>,
}

impl SnapshotCollector {
    /// Adds a chunk, unless its snapshot needs records below `log_start`. Returns the snapshot that
    /// the chunk completes.
    pub(super) fn add(&mut self, chunk: &Chunk, log_start: i64) -> Option<CompleteSnapshot> {
        if chunk.offset < log_start {
            return None;
        }

        let partial = self.by_offset.entry(chunk.offset).or_default();
        self.bytes += size_of::<(i64, PartialSnapshot)>();
        if chunk.index != partial.chunks {
            return None;
        }
        partial.chunks += 1;
        partial.json.extend_from_slice(&chunk.bytes);
        self.bytes += chunk.bytes.len();

        (partial.chunks == chunk.count).then(|| CompleteSnapshot {
            offset: chunk.offset,
            json: std::mem::take(&mut partial.json),
        })
    }
}
