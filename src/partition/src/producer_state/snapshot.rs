//! The stored forms of a partition's producer state, for checkpoints and remote segments.
//!
//! A snapshot of version 3 is its version, followed by *sections*. A section has the ranges of the
//! [evicted producers](super::evicted) and some [pages](super::page):
//!
//! ```text
//!   version (u8) | ranges | page count (u32) | pages | ranges | page count (u32) | pages | ...
//! ```
//!
//! The first section has all pages. Each later checkpoint adds a section with only the pages that
//! were rebuilt since, and these replace the earlier pages that they overlap.
//!
//! Version 2 is a list of producers with fixed-size fields, and has no evicted ranges. It is all
//! that release 0.1.0 reads, so a cluster writes it until it has finalized feature level 2.

use std::collections::BTreeMap;

use bytes::Bytes;
use tailwater_codec::disk::{Reader, Writer};
use tailwater_codec::{DecodeError, MalformedReason, StoredFormat};
use tailwater_storage::{CheckpointScope, ProducerPieces};

use super::evicted::EvictedProducers;
use super::page::{Page, StoredPage};
use super::{Appended, ProducerStates};
use crate::PartitionError;

const LISTED_VERSION: u8 = 2;
pub(super) const PAGED_VERSION: u8 = 3;
/// The minimum size of a producer in a snapshot of version 2.
const LISTED_BYTES_MIN: usize = 8 + 2 + 8 + 8 + 8 + 4 + 1;

/// The format in which a snapshot is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SnapshotFormat {
    /// Version 2.
    Listed,
    /// Version 3.
    Paged,
}

/// What the current shard's checkpoints have of the producer state.
#[derive(Debug, Default)]
pub(super) struct Checkpointed {
    /// The table's version in the last checkpoint that is known to be durable.
    durable_version: Option<u64>,
    /// The last checkpoint that has taken the state, which may yet fail.
    latest: Option<TakenCheckpoint>,
}

#[derive(Debug)]
struct TakenCheckpoint {
    number: u64,
    version: u64,
}

impl ProducerStates {
    /// Encodes the whole state. The encoding is deterministic.
    pub(crate) fn snapshot(&mut self, format: SnapshotFormat) -> Bytes {
        match format {
            SnapshotFormat::Listed => self.encode_listed(),
            SnapshotFormat::Paged if self.is_empty() => Bytes::new(),
            SnapshotFormat::Paged => self.section(None).concat().into(),
        }
    }

    /// Encodes the changed producers ahead of a checkpoint. Returns their number.
    pub(crate) fn write_back(&mut self) -> usize {
        self.producers.write_back()
    }

    /// Returns what a checkpoint must store, or `None` if it must store a [`Self::snapshot`].
    pub(crate) fn checkpoint(
        &mut self,
        scope: CheckpointScope,
        format: SnapshotFormat,
    ) -> Option<ProducerPieces> {
        if format == SnapshotFormat::Listed || self.is_empty() {
            self.forget_checkpoints();
            return None;
        }

        let checkpointed = &mut self.checkpointed;
        if let Some(latest) = checkpointed.latest.take()
            && latest.number <= scope.durable_number
        {
            checkpointed.durable_version = Some(latest.version);
        }

        // Only a page can replace a page, so a state without any is stored whole.
        let can_continue = !scope.is_full && self.producers.len() > 0;
        let base_version = checkpointed.durable_version.filter(|_| can_continue);
        let pieces = self.section(base_version);
        self.checkpointed.latest = Some(TakenCheckpoint {
            number: scope.number,
            version: self.producers.version(),
        });
        Some(ProducerPieces {
            pieces,
            is_continuation: base_version.is_some(),
        })
    }

    /// Makes the next checkpoint store the whole state, as after a move to another shard.
    pub(crate) fn forget_checkpoints(&mut self) {
        self.checkpointed = Checkpointed::default();
    }

    fn is_empty(&self) -> bool {
        self.producers.len() == 0 && self.evicted.is_empty()
    }

    /// Returns the section with the pages that are newer than `base_version`. With `None`, returns
    /// the start of a snapshot, with all pages.
    fn section(&mut self, base_version: Option<u64>) -> Vec<Bytes> {
        self.producers.write_back();
        let pages = self.producers.pages().iter();
        let pages = pages.filter(|page| Some(page.version) > base_version);

        let mut head = Writer::default();
        if base_version.is_none() {
            head.u8(PAGED_VERSION);
        }
        self.evicted.write(&mut head);
        head.count(pages.clone().count());

        let mut pieces = vec![head.into_vec().into()];
        pieces.extend(pages.map(|page: &Page| page.bytes.clone()));
        pieces
    }

    fn encode_listed(&self) -> Bytes {
        if self.producers.len() == 0 {
            return Bytes::new();
        }

        let mut producers: Vec<_> = self.producers.iter().collect();
        producers.sort_unstable_by_key(|(id, _)| *id);
        let mut out = Writer::default();
        out.u8(LISTED_VERSION);
        out.count(producers.len());
        for (id, producer) in producers {
            out.i64(id);
            out.i16(producer.epoch);
            out.i64(producer.last_used_ms);
            out.i64(producer.open_from.unwrap_or(-1));
            out.i64(producer.last_marker.offset);
            out.i32(producer.last_marker.coordinator_epoch);
            out.u8(u8::try_from(producer.batches.len()).expect("at most five"));
            for batch in &producer.batches {
                out.i32(batch.base_sequence);
                out.i32(batch.last_sequence);
                out.i64(batch.base_offset);
                out.i64(batch.last_offset);
            }
        }
        out.into_vec().into()
    }

    /// Decodes a snapshot of either version.
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, PartitionError> {
        let mut from = Reader::new(bytes);
        let version = from.u8()?;
        StoredFormat::new("the producer snapshot", PAGED_VERSION.into())
            .check(version.into())
            .map_err(|error| PartitionError::CorruptProducerState(error.to_string()))?;

        match version {
            LISTED_VERSION => Ok(Self::decode_listed(from)?),
            PAGED_VERSION => Ok(Self::decode_paged(from)?),
            _ => Err(PartitionError::CorruptProducerState(format!(
                "unknown producer snapshot version {version}"
            ))),
        }
    }

    fn decode_listed(mut from: Reader<'_>) -> Result<Self, DecodeError> {
        let mut states = Self::default();
        for _ in 0..from.count(LISTED_BYTES_MIN)? {
            let id = from.i64()?;
            let epoch = from.i16()?;
            let last_used_ms = from.i64()?;
            let open_from = Some(from.i64()?).filter(|first| *first >= 0);
            let producer = states.get_or_insert(id, epoch, last_used_ms);
            producer.last_marker.offset = from.i64()?;
            producer.last_marker.coordinator_epoch = from.i32()?;

            // This version has no timestamps. A batch is normally created before its append.
            producer.max_timestamp = last_used_ms;

            for _ in 0..from.u8()? {
                let appended = Appended {
                    base_sequence: from.i32()?,
                    last_sequence: from.i32()?,
                    base_offset: from.i64()?,
                    last_offset: from.i64()?,
                };
                states.remember(id, epoch, appended, last_used_ms, last_used_ms);
            }
            if let Some(first) = open_from {
                states.open(id, first);
            }
        }

        from.finish()?;
        Ok(states)
    }

    fn decode_paged(mut from: Reader<'_>) -> Result<Self, DecodeError> {
        // Find the latest pages, by the ends of their ranges.
        let mut states = Self::default();
        let mut pages: BTreeMap<i64, StoredPage<'_>> = BTreeMap::new();
        loop {
            states.evicted = EvictedProducers::read(&mut from)?;
            for _ in 0..from.u32()? {
                let page = StoredPage::read(&mut from)?;
                while let Some((last_id, earlier)) = pages.range(*page.ids.start()..).next()
                    && earlier.ids.start() <= page.ids.end()
                {
                    let last_id = *last_id;
                    pages.remove(&last_id);
                }
                pages.insert(*page.ids.end(), page);
            }
            if from.is_at_end() {
                break;
            }
        }

        // A gap between the pages would mean that a section is missing.
        let incomplete = from.error(MalformedReason::Invalid("set of producer pages"));
        let mut next_id = (!pages.is_empty()).then_some(i64::MIN);
        for page in pages.values() {
            if next_id != Some(*page.ids.start()) {
                return Err(incomplete);
            }
            next_id = page.ids.end().checked_add(1);

            for entry in page.entries() {
                let entry = entry?;
                let mut producer = entry.decode()?;
                producer.last_marker.forget_volatile();
                states.restore(entry.id, producer);
            }
        }
        if next_id.is_some() {
            return Err(incomplete);
        }
        Ok(states)
    }
}
