//! The markers of completed requests, and their index in memory.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::{Buf, BufMut};
use tailwater_client::Record;
use tailwater_feed::api::error::ApiError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::produce::Written;

/// The time for which a key is remembered: the documented 15 minutes, and a margin for clock skew and the write itself.
pub(super) const RETENTION_MS: i64 = 17 * 60 * 1000;
const INDEX_BYTES_MAX: usize = 8 << 20;
/// The approximate memory for a marker, without its offsets.
const MARKER_BYTES: usize = 112;
const FORMAT_VERSION: u8 = 1;

/// The first 128 bits of a SHA-256 hash.
pub(crate) type Digest = [u8; 16];

/// The evidence that a request has been written.
///
/// As a record, its key is the digest of the topic and idempotency key. Its value is the format version, the
/// fingerprint, and a big-endian `i32` partition and `i64` offset for each record of the request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Marker {
    pub(super) fingerprint: Digest,
    pub(super) written: Box<[Written]>,
    pub(super) time_ms: i64,
}

impl Marker {
    pub(super) fn to_record(&self, key: &Digest) -> Record {
        let mut value = vec![FORMAT_VERSION];
        value.put_slice(&self.fingerprint);
        for written in &self.written {
            value.put_i32(written.partition);
            value.put_i64(written.offset);
        }
        Record {
            timestamp: self.time_ms,
            ..Record::new(value).with_key(key.to_vec())
        }
    }

    /// Returns `None` for a record that is not a marker.
    pub(super) fn from_record(record: &Record) -> Option<(Digest, Self)> {
        let key = record.key.as_deref()?.try_into().ok()?;
        let value = record.value.as_deref()?.strip_prefix(&[FORMAT_VERSION])?;
        let (fingerprint, offsets) = value.split_first_chunk()?;
        let (offsets @ [_, ..], []) = offsets.as_chunks::<12>() else {
            return None;
        };
        let written = offsets.iter().map(|bytes| {
            let mut bytes = &bytes[..];
            Written {
                partition: bytes.get_i32(),
                offset: bytes.get_i64(),
            }
        });
        let marker = Self {
            fingerprint: *fingerprint,
            written: written.collect(),
            time_ms: record.timestamp,
        };
        Some((key, marker))
    }
}

/// The committed markers of one partition that have not expired. When it is full, it rejects new ones.
pub(super) struct MarkerIndex {
    markers: BTreeMap<Digest, Marker>,
    /// The keys in the order of insertion, each with its marker's time and memory.
    order: VecDeque<(Digest, i64, OwnedSemaphorePermit)>,
    bytes: usize,
    /// The memory for all indexes, in bytes.
    memory: Arc<Semaphore>,
}

impl MarkerIndex {
    pub(super) fn new(memory: Arc<Semaphore>) -> Self {
        Self {
            markers: BTreeMap::new(),
            order: VecDeque::new(),
            bytes: 0,
            memory,
        }
    }

    pub(super) fn get(&self, key: &Digest) -> Option<&Marker> {
        self.markers.get(key)
    }

    /// Reserves the memory for the marker of a request with this many records.
    pub(super) fn reserve(&self, records: usize) -> Result<OwnedSemaphorePermit, ApiError> {
        let bytes = MARKER_BYTES + records * size_of::<Written>();
        let permit = (self.bytes + bytes <= INDEX_BYTES_MAX)
            .then(|| Arc::clone(&self.memory).try_acquire_many_owned(bytes as u32));
        let permit = permit.and_then(Result::ok);
        permit.ok_or_else(|| ApiError::limit("idempotency keys in the last 15 minutes"))
    }

    pub(super) fn insert(&mut self, key: Digest, marker: Marker, memory: OwnedSemaphorePermit) {
        self.bytes += memory.num_permits();
        self.order.push_back((key, marker.time_ms, memory));
        self.markers.insert(key, marker);
    }

    pub(super) fn expire(&mut self, now_ms: i64) {
        let is_expired = |time_ms: i64| time_ms < now_ms - RETENTION_MS;
        while let Some((key, _, memory)) = self.order.pop_front_if(|it| is_expired(it.1)) {
            self.bytes -= memory.num_permits();
            // Another instance may have expired the key earlier, and accepted it again.
            if self.get(&key).is_some_and(|it| is_expired(it.time_ms)) {
                self.markers.remove(&key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn marker(time_ms: i64) -> Marker {
        let written = |offset| Written {
            partition: 3,
            offset,
        };
        Marker {
            fingerprint: [7; 16],
            written: [written(1 << 40), written(5)].into(),
            time_ms,
        }
    }

    fn insert(index: &mut MarkerIndex, key: u8, time_ms: i64) {
        let memory = index.reserve(2).expect("the index has room");
        index.insert([key; 16], marker(time_ms), memory);
    }

    #[test]
    fn marker_round_trips_and_other_records_are_ignored() {
        let mut record = marker(9).to_record(&[1; 16]);
        assert_eq!(Marker::from_record(&record), Some(([1; 16], marker(9))));
        let value = record.value.clone().expect("a marker has a value");
        for length in [0, 1, 17, 28, 30] {
            record.value = Some(value.slice(..length));
            assert_eq!(Marker::from_record(&record), None);
        }
    }

    #[test]
    fn key_expires_with_its_latest_marker() {
        let mut index = MarkerIndex::new(Arc::new(Semaphore::new(1 << 20)));
        insert(&mut index, 1, 0);
        insert(&mut index, 2, 0);
        insert(&mut index, 1, 100);
        index.expire(RETENTION_MS);
        assert!(index.get(&[2; 16]).is_some());
        index.expire(RETENTION_MS + 1);
        assert_eq!(index.get(&[2; 16]), None);
        assert_eq!(index.get(&[1; 16]), Some(&marker(100)));
    }

    #[test]
    fn full_index_rejects_new_keys_until_old_ones_expire() {
        let mut index = MarkerIndex::new(Arc::new(Semaphore::new(2 * MARKER_BYTES)));
        insert(&mut index, 1, 0);
        assert!(index.reserve(2).is_err());
        index.expire(RETENTION_MS + 1);
        insert(&mut index, 2, 0);
        let index = MarkerIndex::new(Arc::new(Semaphore::new(1 << 30)));
        assert!(index.reserve(INDEX_BYTES_MAX / 16).is_err());
    }
}
