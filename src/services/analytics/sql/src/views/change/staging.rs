//! Holds back the records of a view's successor, and writes their difference to the view's topic.
//!
//! The current version does not know all keys in the topic, because closed windows and appended
//! rows leave its store. So the successor's rows are compared with the topic itself:
//!
//! ```text
//!   staged rows    a=1  b=2       d=4
//!   topic          a=1  b=7  c=3
//!   written                  c=tombstone, then b=2 and d=4
//! ```
//!
//! Tombstones come first, so that no reader sees two rows with one key. An append-only successor
//! writes all its rows in their order, after a tombstone for each old one.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use tailwater_client::Record;
use tailwater_dataflow::{DataflowError, Namespace, Result, StateStore};

/// The part of the store that has the records to be written, in the order of their keys.
pub(super) const NAMESPACE: Namespace = Namespace(3);
/// The first byte of the key of a tombstone, which the record's key follows.
const TOMBSTONE: u8 = b'a';
/// The first byte of the key of a row that can change, which the record's key follows.
const KEYED_ROW: u8 = b'b';
/// The first byte of the key of an appended row, which the row's number follows.
const APPENDED_ROW: u8 = b'c';
/// The key of the number of appended rows.
const COUNT_KEY: &[u8] = b"number";
/// The size of the records that one commit writes.
const COMMIT_BYTES: usize = 12 << 20;
const RECORD_OVERHEAD_BYTES: usize = 200;

/// A record that waits for the switch.
#[derive(Serialize, Deserialize)]
struct StagedRecord {
    #[serde(rename = "k")]
    key: ByteBuf,
    #[serde(rename = "v")]
    value: Option<ByteBuf>,
    #[serde(rename = "t")]
    timestamp: i64,
    /// Whether the topic's last record with this key has this value already.
    #[serde(rename = "w")]
    is_written: bool,
}

impl StagedRecord {
    fn of(record: &Record) -> Self {
        Self {
            key: ByteBuf::from(key_of(record)),
            value: record.value.as_deref().map(ByteBuf::from),
            timestamp: record.timestamp,
            is_written: false,
        }
    }
}

fn key_of(record: &Record) -> &[u8] {
    record.key.as_deref().unwrap_or_default()
}

fn entry_key(kind: u8, rest: &[u8]) -> Vec<u8> {
    [&[kind], rest].concat()
}

/// Applies the records that a successor would write.
pub(in crate::views) fn stage(
    store: &mut StateStore,
    records: &[Record],
    is_append_only: bool,
) -> Result<()> {
    store.within(NAMESPACE, |store| {
        if is_append_only && !records.is_empty() {
            let mut count: u64 = store.load(COUNT_KEY)?.unwrap_or(0);
            for record in records {
                let key = entry_key(APPENDED_ROW, &count.to_be_bytes());
                store.save(key, Some(StagedRecord::of(record)))?;
                count += 1;
            }
            return store.save(COUNT_KEY.into(), Some(count));
        }

        for record in records {
            let staged = record.value.is_some().then(|| StagedRecord::of(record));
            store.save(entry_key(KEYED_ROW, key_of(record)), staged)?;
        }
        Ok(())
    })
}

/// Compares the next record of the view's topic with the staged rows. The last record of a key
/// decides, so the comparison can start again at any time.
pub(super) fn compare(store: &mut StateStore, written: &Record) -> Result<()> {
    store.within(NAMESPACE, |store| {
        let row_key = entry_key(KEYED_ROW, key_of(written));
        let staged: Option<StagedRecord> = store.load(&row_key)?;

        let tombstone_key = entry_key(TOMBSTONE, key_of(written));
        if staged.is_none() && written.value.is_some() {
            let tombstone = Record {
                key: written.key.clone(),
                ..Record::default()
            };
            store.save(tombstone_key, Some(StagedRecord::of(&tombstone)))?;
        } else if store.get(&tombstone_key)?.is_some() {
            store.put(tombstone_key, None)?;
        }

        if let Some(mut staged) = staged {
            let value = staged.value.as_ref().map(|value| &value[..]);
            let is_written = value == written.value.as_deref();
            if is_written != staged.is_written {
                staged.is_written = is_written;
                store.save(row_key, Some(staged))?;
            }
        }
        Ok(())
    })
}

/// Removes as many staged records as one commit takes, and passes to `write` those that the topic
/// lacks. Returns whether none remains.
pub(in crate::views) fn drain(
    store: &mut StateStore,
    mut write: impl FnMut(Record),
) -> Result<bool> {
    store.within(NAMESPACE, |store| {
        let mut keys = Vec::new();
        let mut bytes = 0;
        store.scan(vec![TOMBSTONE]..vec![APPENDED_ROW + 1], |key, entry| {
            let staged: StagedRecord = ciborium::from_reader(entry)
                .map_err(|error| DataflowError::Storage(error.to_string()))?;
            if !staged.is_written {
                write(Record {
                    key: Some(staged.key.into_vec().into()),
                    value: staged.value.map(|value| Bytes::from(value.into_vec())),
                    timestamp: staged.timestamp,
                    ..Record::default()
                });
            }

            keys.push(key.to_vec());
            bytes += RECORD_OVERHEAD_BYTES + entry.len();
            Ok(bytes < COMMIT_BYTES)
        })?;

        let is_drained = bytes < COMMIT_BYTES;
        if is_drained {
            keys.push(COUNT_KEY.into());
        }
        for key in keys {
            store.put(key, None)?;
        }
        Ok(is_drained)
    })
}
