//! The in-memory index of the produce requests that have been written with an `Idempotency-Key`.
//!
//! Each such request is committed together with a *marker*, a record in a separate topic. The
//! marker holds the offsets of the request's records, and a *fingerprint*, which is a hash of the
//! request's contents. The producer of one marker partition, its *writer*, fills a [`MarkerIndex`]
//! from the topic and from its own commits, and asks [`MarkerIndex::decide`] what to do with each
//! request.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Buf, BufMut};
use tailwater_client::Record;
use tailwater_client::stored_format::StoredFormat;
use tailwater_feed::api::error::{ApiError, LIMIT_REACHED, REJECTED};
use tailwater_service::{Priority, Quota, QuotaPermit};

use crate::produce::Written;

#[cfg(test)]
mod tests;

/// The time for which a key is remembered: the documented 15 minutes, and a margin for clock skew
/// and the write itself.
pub(super) const RETENTION_MS: i64 = 17 * 60 * 1000;
/// The approximate memory for a marker, without its offsets.
const MARKER_BYTES: usize = 112;
const FORMAT_VERSION: u8 = 1;
const FORMAT: StoredFormat = StoredFormat::new("a stored idempotency key", FORMAT_VERSION as u32);
/// The size of a record's partition and offset in a marker's value.
const PLACE_BYTES: usize = size_of::<i32>() + size_of::<i64>();

/// The first 128 bits of a SHA-256 hash.
pub(crate) type Digest = [u8; 16];

/// The evidence that a request has been written.
///
/// As a record, its key is the digest of the topic and idempotency key. Its value is the format
/// version, the fingerprint, and a big-endian `i32` partition and `i64` offset for each record of
/// the request.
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

    /// Fails if a record has a newer format. Ignoring that marker could write a request twice.
    pub(super) fn check_format(record: &Record) -> Result<(), ApiError> {
        let value = record.value.as_deref().unwrap_or_default();
        let version = value.first().copied().unwrap_or(FORMAT_VERSION);
        FORMAT
            .check(version.into())
            .map_err(|error| ApiError::new(REJECTED, error.to_string()))
    }

    /// Returns the key and the marker in a record, or `None` if the record is not a marker.
    pub(super) fn from_record(record: &Record) -> Option<(Digest, Self)> {
        let key = record.key.as_deref()?.try_into().ok()?;
        let value = record.value.as_deref()?.strip_prefix(&[FORMAT_VERSION])?;
        let (fingerprint, offsets) = value.split_first_chunk()?;
        let (offsets, excess) = offsets.as_chunks::<PLACE_BYTES>();
        if offsets.is_empty() || !excess.is_empty() {
            return None;
        }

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

/// What to do with a request, given the markers of earlier requests.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision<'a> {
    /// The key is new, so the records must be written.
    Write,
    /// The same request has been written before, to these places.
    Replay(&'a [Written]),
    /// The key has been used for a different request.
    KeyReused,
}

impl<'a> Decision<'a> {
    /// Decides what to do with a request, given the `marker` of its key if there is one.
    pub(super) fn new(marker: Option<&'a Marker>, fingerprint: &Digest) -> Self {
        match marker {
            None => Self::Write,
            Some(marker) if marker.fingerprint == *fingerprint => Self::Replay(&marker.written),
            Some(_) => Self::KeyReused,
        }
    }
}

/// One insertion into the index, which holds the marker's memory until it expires.
struct Insertion {
    key: Digest,
    time_ms: i64,
    _memory: QuotaPermit,
}

/// The committed markers of one partition that have not expired. Without room, it rejects new
/// markers, because forgetting an old marker would allow a duplicate.
pub(super) struct MarkerIndex {
    markers: BTreeMap<Digest, Marker>,
    /// The insertions, oldest first.
    order: VecDeque<Insertion>,
    /// The memory for all indexes, in bytes.
    memory: Quota,
    /// The user whose keys these are.
    owner: String,
    pub(super) priority: Priority,
}

impl MarkerIndex {
    pub(super) fn new(memory: Quota, owner: &str) -> Self {
        Self {
            markers: BTreeMap::new(),
            order: VecDeque::new(),
            memory,
            owner: owner.to_owned(),
            priority: Priority::Normal,
        }
    }

    pub(super) fn get(&self, key: &Digest) -> Option<&Marker> {
        self.markers.get(key)
    }

    /// Decides what to do with a request. [`Decision::Write`] is only right if the index is
    /// complete.
    pub(super) fn decide(&self, key: &Digest, fingerprint: &Digest) -> Decision<'_> {
        Decision::new(self.get(key), fingerprint)
    }

    /// Reserves the memory for the marker of a request with this many records.
    pub(super) fn reserve(&self, records: usize) -> Result<QuotaPermit, ApiError> {
        let bytes = MARKER_BYTES + records * size_of::<Written>();
        let reserved = self.memory.reserve(&self.owner, bytes, self.priority);
        reserved.map_err(|rejection| {
            let message = format!(
                "no room in the bytes for idempotency keys, 1/32 of --services-memory: \
                 {rejection}; keys expire after about 15 minutes, so retry later"
            );
            ApiError::new(LIMIT_REACHED, message)
        })
    }

    pub(super) fn insert(&mut self, key: Digest, marker: Marker, memory: QuotaPermit) {
        self.order.push_back(Insertion {
            key,
            time_ms: marker.time_ms,
            _memory: memory,
        });
        self.markers.insert(key, marker);
    }

    /// Inserts a marker that has been read from the topic, unless the index has it already, as it
    /// does for the writer's own commits. Fails if the owner has no room.
    pub(super) fn insert_fetched(
        &mut self,
        key: Digest,
        mut marker: Marker,
        now_ms: i64,
    ) -> Result<(), ApiError> {
        if self.decide(&key, &marker.fingerprint) == Decision::Replay(&marker.written) {
            return Ok(());
        }

        // A time in the future would keep all later markers from expiring.
        marker.time_ms = marker.time_ms.min(now_ms);
        let memory = self.reserve(marker.written.len())?;
        self.insert(key, marker, memory);
        Ok(())
    }

    /// Removes the markers that are older than [`RETENTION_MS`].
    pub(super) fn expire(&mut self, now_ms: i64) {
        let is_expired = |time_ms: i64| time_ms < now_ms - RETENTION_MS;
        while let Some(expired) = self.order.pop_front_if(|oldest| is_expired(oldest.time_ms)) {
            // Keep a newer marker of the same key. Another instance may have expired the key
            // earlier, and accepted it again.
            if self
                .get(&expired.key)
                .is_some_and(|marker| is_expired(marker.time_ms))
            {
                self.markers.remove(&expired.key);
            }
        }
    }
}
