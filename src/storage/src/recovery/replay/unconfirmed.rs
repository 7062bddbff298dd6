//! Decides which [unconfirmed entries](crate::wal::unconfirmed) recovery has to check against their
//! segment files. This module does no I/O.
//!
//! Such an entry describes a *round*: a large append that was written to its segment at the same
//! time. The round is known to be durable, and counts like any other extent, if one of these was
//! written after its fsync:
//!
//! - a WAL batch or end marker whose confirmed LSN is above the entry;
//! - a checkpoint, end marker row or later entry of the same log that implies it;
//! - the seal of its WAL, unless that seal cancels the entry.
//!
//! At most two rounds of a log remain, which [`crate::recovery::rounds`] reads.

use std::ops::Range;

use bytes::Bytes;
use tailwater_shards::mutant::{self, Mutant};

use super::{Partition, Replay};
use crate::ids::WalId;
use crate::recovery::scan::BodyLocation;
use crate::segment::SegmentName;
use crate::wal::external::{ExternalBody, SegmentWrite};
use crate::wal::format::{EntryHeader, EntryKind};

/// An unconfirmed entry of a WAL that has no seal.
pub(crate) struct UnconfirmedRound {
    pub(crate) wal: WalId,
    /// The place of the entry's body, with the file's index among the files of all WALs.
    pub(crate) location: BodyLocation,
    pub(crate) segment: SegmentName,
    /// The bytes of the segment file that the round's fsync makes durable.
    pub(crate) bytes: Range<u64>,
    pub(crate) write: SegmentWrite,
    header: EntryHeader,
    body: Bytes,
}

impl UnconfirmedRound {
    /// Returns the offset after the round's last record.
    pub(crate) fn end_offset(&self) -> i64 {
        self.header.end
    }
}

impl Replay {
    /// Returns whether the seal of the WAL being scanned cancels the entry whose body is at `lsn`.
    pub(super) fn is_cancelled(&self, header: &EntryHeader, lsn: u64) -> bool {
        let cancelled = self.cancelled.as_ref();
        header.kind == EntryKind::Unconfirmed
            && cancelled.is_some_and(|cancelled| cancelled.contains(&lsn))
            && !mutant::is_injected(Mutant::TornRoundNotCancelled)
    }

    /// Keeps an unconfirmed entry until it is known whether its records are durable.
    pub(super) fn hold_unconfirmed(
        &mut self,
        header: &EntryHeader,
        body: &[u8],
        location: BodyLocation,
    ) {
        let Some(decoded) = ExternalBody::decode(body, header.position) else {
            // The log reports an invalid body as corruption.
            let partition = self.partitions.entry(header.tp).or_default();
            return partition.add(header, body, location.file, location.position);
        };

        let write = decoded.write;
        self.unconfirmed.push_back(UnconfirmedRound {
            wal: self.wal,
            location,
            segment: SegmentName {
                base: header.segment_base,
                timeline: write.segment_timeline,
                version: 0,
            },
            bytes: write.position..decoded.last_block_position,
            write,
            header: *header,
            body: Bytes::copy_from_slice(body),
        });
    }

    /// Adds the held entries below `lsn` to their logs.
    pub(super) fn confirm_below(&mut self, lsn: u64) {
        let is_confirmed = |round: &mut UnconfirmedRound| round.location.lsn < lsn;
        while let Some(round) = self.unconfirmed.pop_front_if(is_confirmed) {
            let partition = self.partitions.entry(round.header.tp).or_default();
            partition.add_round(&round);
        }
    }

    /// Ends the scan of a WAL whose end marker confirms the entries below `confirmed_lsn`. The
    /// others are left to their logs.
    pub(crate) fn end_unconfirmed(&mut self, confirmed_lsn: u64) {
        self.confirm_below(confirmed_lsn);
        for round in self.unconfirmed.drain(..) {
            let partition = self.partitions.entry(round.header.tp).or_default();
            partition.unconfirmed.push(round);
        }
    }
}

impl Partition {
    /// Adds a round whose records are in their segment file.
    pub(crate) fn add_round(&mut self, round: &UnconfirmedRound) {
        let BodyLocation { file, position, .. } = round.location;
        self.add(&round.header, &round.body, file, position);
    }

    /// Adds the unconfirmed rounds that the log's other entries prove to be durable. Returns the
    /// remaining ones, in offset order.
    pub(crate) fn add_proven_rounds(&mut self) -> Vec<UnconfirmedRound> {
        let mut rounds = std::mem::take(&mut self.unconfirmed);
        let Some(last) = rounds.last() else {
            return rounds;
        };

        // Each of these offsets was recorded only after the fsyncs of the rounds below it.
        let mut synced_end = last.write.synced_end.max(self.log_start);
        if let Some(record) = &self.record {
            synced_end = synced_end.max(record.end);
        }
        if let Some(marked) = &self.marked_end {
            synced_end = synced_end.max(marked.end);
        }
        for extent in &self.extents {
            synced_end = synced_end.max(extent.span.end);
        }

        let durable = rounds.partition_point(|round| round.header.end <= synced_end);
        for round in rounds.drain(..durable) {
            self.add_round(&round);
        }
        rounds
    }
}
