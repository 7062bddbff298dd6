//! Scans one WAL of a previous generation, from its checkpoint's replay LSN to its end.
//!
//! [`OldWal::scan`] follows the chain of *WAL batches*, each of which is one write with the appends
//! of many logs. A batch's header has the *LSN* (byte position in the WAL) and the checksum of its
//! predecessor, so stale data in a recycled file is never taken for the next batch. Where the chain
//! breaks, the scan searches ahead for valid headers, each of which says up to which LSN the WAL
//! was durable when that batch was built.
//!
//! An invalid WAL batch is corruption if a later valid batch, the checkpoint, the end marker or a
//! seal proves that it was durable. The scan then reports it and continues. Otherwise it is a torn
//! tail, and the WAL ends there. A later valid batch is no proof by itself, because concurrent
//! writes complete in any order:
//!
//! ```text
//!   LSN 0    LSN 4096   LSN 8192
//!   valid    invalid    valid, durable_lsn = 4096    torn: the WAL ends at 4096
//!   valid    invalid    valid, durable_lsn = 8192    corrupt: reported, and the scan continues
//! ```
//!
//! A *generation* is one run of the broker. A *seal* is a later generation's record of the LSN at
//! which an earlier generation's WAL ends. The *end marker* is a small file beside a WAL that
//! records how far the WAL and each log were durable.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.
#![deny(clippy::indexing_slicing)]

use std::ops::ControlFlow;
use std::path::PathBuf;

use bytes::Bytes;
use tailwater_shards::mutant::{self, Mutant};

use super::classification::Classification;
use super::torn::TornEntries;
use crate::config::{BLOCK, blocks};
use crate::error::Corrupt;
use crate::ids::{Generation, WalId};
use crate::wal::end_marker::LsnRange;
use crate::wal::file::usize_of;
use crate::wal::format::{
    BatchLink, DecodedHeader, ENTRY_HEADER_BYTES, EntryHeader, EntryKind, WAL_BATCH_HEADER_BYTES,
    WalBatchHeader, entry_headers, repair_body, repair_entry_header, repair_header,
};
use crate::wal::reader::OldFile;

/// The number of consecutive files without a valid batch after which no later file can have one.
const EMPTY_FILES_MAX: usize = 2;

/// The WAL of one generation and shard, with its files sorted by start LSN.
pub(crate) struct OldWal {
    pub(crate) generation: Generation,
    pub(crate) shard: u16,
    pub(crate) files: Vec<OldFile>,
    /// Files of this WAL whose LSN range cannot be determined.
    pub(crate) unplaced: Vec<PathBuf>,
}

/// The place of an entry's body.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct BodyLocation {
    /// The index of the WAL file.
    pub(crate) file: usize,
    /// The byte position in that file.
    pub(crate) position: u64,
    pub(crate) lsn: u64,
}

/// Receiver of the results of a WAL scan.
pub(crate) trait ScanSink {
    /// Handles a valid entry.
    fn entry(&mut self, header: &EntryHeader, body: &[u8], location: BodyLocation);
    /// Handles an acknowledged entry whose body, at `lsn`, is corrupt.
    fn lost(&mut self, header: &EntryHeader, lsn: u64, corruption: &Corrupt);
    /// Handles the proof that the unconfirmed entries below `lsn` had durable records.
    fn confirmed(&mut self, lsn: u64);
    /// Handles corruption that caused no data loss.
    fn harmless_corruption(&mut self, corruption: Corrupt);
    /// Handles acknowledged WAL batches whose entries are unreadable.
    fn lost_range(&mut self, lost: LostRange);
}

/// LSN bounds of a WAL that are known from checkpoints, seals and the end marker.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct KnownBounds {
    /// LSN at which replay starts.
    pub(crate) from_lsn: u64,
    /// Every WAL batch that starts below this LSN was durable.
    pub(crate) durable_lsn: u64,
    /// The WAL's final end LSN, if a later broker run recorded one (a seal).
    pub(crate) seal: Option<u64>,
    /// The LSN range that the end marker covers.
    pub(crate) marker_coverage: Option<LsnRange>,
}

impl KnownBounds {
    /// Returns whether the end marker covers every log changed by the WAL batches in `from..upto`.
    fn accounts_for(&self, from: u64, upto: u64) -> bool {
        self.marker_coverage
            .is_some_and(|coverage| coverage.accounts_for(from, upto))
    }
}

/// A range of lost WAL batches.
#[derive(Debug, Clone)]
pub(crate) struct LostRange {
    /// The LSN at which the range starts.
    pub(crate) from: u64,
    /// Index of the WAL file that held the batches, or `None` if the file is missing.
    pub(crate) file: Option<usize>,
    /// Whether the end marker shows which logs the batches changed.
    pub(crate) is_covered_by_end_marker: bool,
    pub(crate) corruption: Corrupt,
}

/// Position and accumulated state of a WAL scan.
struct ScanState {
    known: KnownBounds,
    scanned: ScanResult,
    /// The previous batch, if known.
    before: Option<BatchLink>,
    /// The LSN at which the next batch is expected.
    lsn: u64,
    /// Every batch that starts below this LSN is proven to have been durable.
    proven_lsn: u64,
    /// The end LSN of the last batch that has entries other than seals. Only such a batch is worth
    /// keeping without proof that it was fsynced.
    content_end: u64,
    /// The valid batches after the first invalid position. The search for them runs only once, and
    /// later invalid positions reuse the result.
    later_batches: Option<Vec<LaterBatch>>,
}

/// Result of a WAL scan.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ScanResult {
    pub(crate) end_lsn: u64,
    pub(crate) wal_batches: u64,
    /// Whether the WAL ends with the remains of an incomplete write.
    pub(crate) torn: bool,
    /// Number of the last checkpoint that a WAL batch references as durable.
    pub(crate) checkpoint: u64,
    /// LSN from which the scanned data is not proven to have been durable.
    pub(crate) unsynced_lsn: Option<u64>,
}

/// A valid batch after an invalid position, with the highest durable LSN and checkpoint number
/// recorded by it or any later batch.
#[derive(Debug, Clone, Copy)]
struct LaterBatch {
    /// The batch's LSN.
    at: u64,
    durable_lsn: u64,
    checkpoint: u64,
}

/// Proof of durability provided by the valid batches after an invalid position.
#[derive(Debug, Default)]
struct Evidence {
    /// LSN of the first of those batches.
    next: Option<u64>,
    durable_lsn: u64,
    checkpoint: u64,
}

impl Evidence {
    /// Returns what `wal_batches`, which are in LSN order, prove about the position `lsn`.
    fn after(lsn: u64, wal_batches: &[LaterBatch]) -> Self {
        let first = wal_batches.partition_point(|seen| seen.at <= lsn);
        wal_batches
            .get(first)
            .map_or_else(Self::default, |seen| Self {
                next: Some(seen.at),
                durable_lsn: seen.durable_lsn,
                checkpoint: seen.checkpoint,
            })
    }
}

/// Result of reading the WAL batch expected at an LSN.
enum ReadOutcome {
    /// A valid batch: its header, the header's checksum and its bytes.
    Whole(WalBatchHeader, u32, Bytes),
    /// The batch header is valid, but an entry is corrupt or unreadable.
    Broken(WalBatchHeader, u32, Option<Bytes>),
    /// The WAL continues in the next file, at this LSN.
    Jump(u64),
    /// No valid header continues the chain, neither here nor at the start of the next file.
    Nothing,
}

/// A WAL file whose first batch header is invalid.
struct SuspectNextFile {
    start_lsn: u64,
    /// Whether nothing was ever written after the last valid batch of the preceding file, which
    /// confirms that the corruption is in this file.
    is_confirmed: bool,
}

impl OldWal {
    pub(crate) fn id(&self) -> WalId {
        WalId::new(self.generation, self.shard)
    }

    /// Returns the index of the file that covers `lsn`.
    fn index_of(&self, lsn: u64) -> Option<usize> {
        self.files.iter().position(|file| file.covers(lsn))
    }

    /// Reads the batch that follows `before`. It is expected at `lsn`, or else at the start of the
    /// next file.
    async fn read_batch_at(&mut self, lsn: u64, before: Option<BatchLink>) -> ReadOutcome {
        let Some(index) = self.index_of(lsn) else {
            return ReadOutcome::Nothing;
        };
        let Some(file) = self.files.get_mut(index) else {
            return ReadOutcome::Nothing;
        };

        if let Some(DecodedHeader {
            header,
            crc: header_crc,
        }) = file.header_at(lsn).await
            && follows(&header, lsn, before)
        {
            return match file.wal_batch(&header).await {
                Some(wal_batch) if are_all_entries_valid(&header, &wal_batch) => {
                    ReadOutcome::Whole(header, header_crc, wal_batch)
                }
                wal_batch => ReadOutcome::Broken(header, header_crc, wal_batch),
            };
        }

        // A batch that did not fit in the rest of this file starts the next file.
        let next_lsn = file.end_lsn();
        match self.first_header_of_file_at(next_lsn).await {
            Some(next) if follows(&next, lsn, before) => ReadOutcome::Jump(next_lsn),
            _ => ReadOutcome::Nothing,
        }
    }

    /// Returns the first batch header of the file that starts at `lsn`.
    async fn first_header_of_file_at(&mut self, lsn: u64) -> Option<WalBatchHeader> {
        let file = self.files.iter_mut().find(|file| file.start_lsn == lsn)?;
        file.header_at(lsn).await.map(|decoded| decoded.header)
    }

    /// Returns the batches after `lsn` that have valid headers, in LSN order.
    async fn batches_after(&mut self, lsn: u64) -> Vec<LaterBatch> {
        let mut seen = Vec::new();
        let mut empty_files = 0;
        for file in self.files.iter_mut().filter(|file| file.end_lsn() > lsn) {
            let starts_after_lsn = file.start_lsn > lsn;
            let found_before = seen.len();

            // Try every block, and skip over the bodies of the batches that are found.
            let mut at = if starts_after_lsn {
                file.start_lsn
            } else {
                lsn + BLOCK
            };
            while at < file.search_end() {
                match file.header_at(at).await {
                    Some(DecodedHeader { header, .. }) => {
                        seen.push(LaterBatch {
                            at,
                            durable_lsn: header.durable_lsn,
                            checkpoint: header.checkpoint,
                        });
                        at = header.end_lsn();
                    }
                    None => at += BLOCK,
                }
            }

            // Decide when to stop searching. Writes in flight at a crash can complete out of order,
            // but a file is started only once some batch in the previous file is durable. One file
            // without a valid batch does not end the search, because its only batch may be corrupt.
            // After two such files there can be no more batches.
            if starts_after_lsn && seen.len() == found_before {
                empty_files += 1;
            } else {
                empty_files = 0;
            }
            if empty_files == EMPTY_FILES_MAX {
                break;
            }
        }

        // Give each batch the highest durable LSN and checkpoint number found in it or any later
        // batch.
        seen.sort_unstable_by_key(|batch| batch.at);
        let mut durable_lsn = 0;
        let mut checkpoint = 0;
        for batch in seen.iter_mut().rev() {
            durable_lsn = durable_lsn.max(batch.durable_lsn);
            checkpoint = checkpoint.max(batch.checkpoint);
            batch.durable_lsn = durable_lsn;
            batch.checkpoint = checkpoint;
        }
        seen
    }

    /// Reconstructs the batch at `lsn`, whose header is corrupt. Its length comes from the entry
    /// headers, which have their own checksums and are directly followed by the bodies. Returns
    /// `None` if the contents cannot be determined.
    ///
    /// `next` is the LSN of the next valid batch, if any, and `durable` is the highest LSN known to
    /// be durable.
    async fn reconstruct_batch(
        &mut self,
        lsn: u64,
        next: Option<u64>,
        durable: u64,
    ) -> Option<(WalBatchHeader, Bytes)> {
        // The next valid batch must confirm that its predecessor started here.
        if let Some(next) = next {
            let next_index = self.index_of(next)?;
            let next_header = self
                .files
                .get_mut(next_index)?
                .header_at(next)
                .await?
                .header;
            if next_header.prev_lsn != lsn {
                return None;
            }
        }

        // If no later batch exists, the known durable LSN is an upper bound for the end of this
        // batch.
        let upto = next.unwrap_or(durable);
        let index = self.index_of(lsn)?;
        let file = self.files.get_mut(index)?;
        let position = file.position_of(lsn);
        let block = file.at(position, tailwater_shards::BLOCK_BYTES).await?;
        if WalBatchHeader::decode(&block).is_some() {
            // A valid header that belongs to another LSN is stale data, so the expected batch is
            // gone.
            return None;
        }

        // The batch can be at most `rest` bytes long.
        let rest = usize_of(upto.min(file.end_lsn()) - lsn);
        let BatchShape { entries, length } = infer_shape(file, lsn, &block, rest).await?;

        // The batch must end exactly at the next one if that is in the same file.
        let fits = if next.is_some_and(|next| file.covers(next)) {
            length == rest
        } else {
            length <= rest
        };

        // Make up a header. Only its position, length and entry count are used, so the other fields
        // are placeholders.
        let header = WalBatchHeader {
            generation: self.generation,
            shard: self.shard,
            lsn,
            prev_lsn: lsn,
            prev_crc: 0,
            length: u32::try_from(length).ok()?,
            durable_lsn: 0,
            confirmed_lsn: 0,
            entries: u32::try_from(entries).ok()?,
            checkpoint: 0,
        };
        let wal_batch = file.at(position, length).await?;
        fits.then_some((header, wal_batch))
    }

    /// Returns the next file if its first batch header is invalid, since the corrupt batch may be
    /// there instead of at `lsn`.
    async fn find_corrupt_next_file(&mut self, lsn: u64) -> Option<SuspectNextFile> {
        let index = self.index_of(lsn)?;
        let file = self.files.get_mut(index)?;

        // The first batch of a file is at its start, so it cannot be in the next file.
        if file.start_lsn == lsn {
            return None;
        }

        let is_confirmed = file.is_unused(lsn).await;
        let start_lsn = file.end_lsn();
        let exists = self.files.iter().any(|file| file.start_lsn == start_lsn);
        if !exists || self.first_header_of_file_at(start_lsn).await.is_some() {
            return None;
        }
        Some(SuspectNextFile {
            start_lsn,
            is_confirmed,
        })
    }

    /// Scans the WAL and passes every entry to `sink`, in order. Adds the entries of a torn tail to
    /// `torn`.
    pub(crate) async fn scan(
        &mut self,
        known: KnownBounds,
        sink: &mut impl ScanSink,
        torn: &mut TornEntries,
    ) -> ScanResult {
        let mut state = ScanState::new(known);
        while known.seal.is_none_or(|seal| state.lsn < seal) {
            match self.read_batch_at(state.lsn, state.before).await {
                ReadOutcome::Whole(header, header_crc, wal_batch) => {
                    sink.confirmed(header.confirmed_lsn);
                    self.emit_batch(&header, &wal_batch, sink);
                    state.advance_past(&header, header_crc, has_content(&header, &wal_batch));
                }
                ReadOutcome::Jump(next) => state.advance_to(next),
                found => {
                    if self
                        .handle_invalid_batch(&mut state, found, sink)
                        .await
                        .is_break()
                    {
                        // Every WAL ends with an invalid position. It is a torn write only if
                        // something was written at or after it.
                        let later = state.later_batches.iter().flatten().map(|batch| batch.at);
                        let later: Vec<u64> = later.filter(|at| *at > state.lsn).collect();
                        let reading = torn.read_tail(self, state.lsn, &later);
                        state.scanned.torn = Box::pin(reading).await;
                        break;
                    }
                }
            }
        }
        state.end()
    }

    /// Handles the invalid batch at `state.lsn`. Returns `Break` for a torn tail, which ends the
    /// WAL. For corruption, reports it, passes on the readable entries, and moves `state` past it.
    async fn handle_invalid_batch(
        &mut self,
        state: &mut ScanState,
        found: ReadOutcome,
        sink: &mut impl ScanSink,
    ) -> ControlFlow<()> {
        let known = state.known;
        let lsn = state.lsn;

        // Gather the evidence of later batches.
        if state.later_batches.is_none() {
            state.later_batches = Some(self.batches_after(lsn).await);
        }
        let evidence = Evidence::after(lsn, state.later_batches.as_deref().unwrap_or_default());
        state.scanned.checkpoint = state.scanned.checkpoint.max(evidence.checkpoint);
        state.proven_lsn = state.proven_lsn.max(evidence.durable_lsn);

        // Without proof that the batch was durable, the WAL ends here.
        let durable_lsns = [
            evidence.durable_lsn,
            known.durable_lsn,
            known.seal.unwrap_or(0),
        ];
        let durable_lsn_max = durable_lsns.into_iter().fold(0, u64::max);
        let durable_lsns =
            mutant::mutate(Mutant::CorruptionTreatedAsTornTail, durable_lsns, |_| {
                [0; 3]
            });
        if Classification::for_wal_batch(lsn, durable_lsns) == Classification::Torn {
            return ControlFlow::Break(());
        }

        // The batch is corrupt. If its header is valid, only some entries are lost.
        if let ReadOutcome::Broken(header, header_crc, wal_batch) = found {
            self.emit_corrupt_batch(&header, wal_batch.as_ref(), known, sink);
            state.advance_to(header.end_lsn());
            state.before = Some(BatchLink {
                lsn,
                crc: header_crc,
            });
            return ControlFlow::Continue(());
        }

        // Otherwise try to find its entries without the header.
        state.before = None;
        if let Some((header, wal_batch)) = self
            .reconstruct_batch(lsn, evidence.next, durable_lsn_max)
            .await
        {
            let what = "WAL batch header is corrupt; its entries were recovered without it";
            sink.harmless_corruption(self.corruption_at(lsn, what));
            self.emit_corrupt_batch(&header, Some(&wal_batch), known, sink);
            state.advance_to(header.end_lsn());
            return ControlFlow::Continue(());
        }

        // Everything up to the next valid batch is lost, or up to the durable LSN if there is none.
        let mut lost_end = evidence.next.unwrap_or(durable_lsn_max);

        // A batch that does not fit in the rest of a file starts the next file. So this position
        // may simply be unused, and the corrupt batch may be the next file's first. That file
        // matters only if its start was durable. If this position is certainly unused, continue
        // there.
        if let Some(next_file) = self.find_corrupt_next_file(lsn).await
            && next_file.start_lsn < durable_lsn_max
        {
            if next_file.is_confirmed {
                state.advance_to(next_file.start_lsn);
                return ControlFlow::Continue(());
            }
            // The invalid data here may only be stale data from an earlier use of the file, with
            // the real corruption at the start of the next file. Report the two as separate lost
            // ranges, so that a lookup by LSN finds the right one.
            lost_end = lost_end.min(next_file.start_lsn);
        }
        let what = "a previously durable WAL batch is corrupt";
        let lost = LostRange {
            from: lsn,
            file: self.index_of(lsn),
            is_covered_by_end_marker: known.accounts_for(lsn, lost_end),
            corruption: self.corruption_at(lsn, what),
        };
        sink.lost_range(lost);
        state.advance_to(lost_end);
        ControlFlow::Continue(())
    }

    /// Describes corruption at `lsn`, with the file and position if a file covers that LSN.
    fn corruption_at(&self, lsn: u64, what: &str) -> Corrupt {
        let containing = self.index_of(lsn).and_then(|index| self.files.get(index));
        match containing {
            Some(file) => Corrupt {
                file: file.path.clone(),
                position: file.position_of(lsn),
                what: what.to_owned(),
            },
            None => Corrupt {
                file: self.unplaced.first().cloned().unwrap_or_else(|| {
                    format!(
                        "WAL of generation {}, shard {}",
                        self.generation, self.shard
                    )
                    .into()
                }),
                position: if self.unplaced.is_empty() { lsn } else { 0 },
                what: format!("{what}: its file is missing or has an unreadable header"),
            },
        }
    }

    /// Passes the batch's entries with valid headers and bodies to `sink`.
    fn emit_batch(&self, header: &WalBatchHeader, wal_batch: &Bytes, sink: &mut impl ScanSink) {
        let entries = entry_headers(header, wal_batch).flatten();
        self.emit_entries(entries, header, wal_batch, sink);
    }

    /// Passes the entries with valid bodies to `sink`.
    fn emit_entries(
        &self,
        entries: impl Iterator<Item = EntryHeader>,
        header: &WalBatchHeader,
        wal_batch: &Bytes,
        sink: &mut impl ScanSink,
    ) {
        let Some(index) = self.index_of(header.lsn) else {
            return;
        };
        let Some(file) = self.files.get(index) else {
            return;
        };

        let begin = file.position_of(header.lsn);
        for entry in entries {
            if let Some(body) = entry.body(wal_batch) {
                let location = BodyLocation {
                    file: index,
                    position: begin + u64::from(entry.body_offset),
                    lsn: header.lsn + u64::from(entry.body_offset),
                };
                sink.entry(&entry, body, location);
            }
        }
    }

    /// Passes a corrupt batch's valid and repairable entries to `sink`, and reports the others.
    fn emit_corrupt_batch(
        &self,
        header: &WalBatchHeader,
        wal_batch: Option<&Bytes>,
        known: KnownBounds,
        sink: &mut impl ScanSink,
    ) {
        let corruption =
            self.corruption_at(header.lsn, "a previously durable WAL batch is corrupt");
        let lost = || LostRange {
            from: header.lsn,
            file: self.index_of(header.lsn),
            is_covered_by_end_marker: known.accounts_for(header.lsn, header.end_lsn()),
            corruption: corruption.clone(),
        };
        let Some(wal_batch) = wal_batch else {
            return sink.lost_range(lost());
        };

        // Pass on the valid entries. Then repair the others where possible: first an entry's
        // header, and then its body.
        self.emit_batch(header, wal_batch, sink);
        for (index, entry) in entry_headers(header, wal_batch).enumerate() {
            let entry = match entry {
                Some(entry) => entry,
                None => {
                    let Some(repaired) = repair_entry_header(wal_batch, index) else {
                        sink.lost_range(lost());
                        continue;
                    };
                    let what = "corrected a single-bit error in a WAL entry header";
                    let corruption = self.corruption_at(header.lsn, what);
                    self.emit_entries(std::iter::once(repaired), header, wal_batch, sink);
                    sink.harmless_corruption(corruption);
                    repaired
                }
            };

            // An entry with a valid body has been passed on by now.
            if entry.body(wal_batch).is_some() {
                continue;
            }
            let Some(body) = repair_body(&entry, wal_batch) else {
                let lsn = header.lsn + u64::from(entry.body_offset);
                sink.lost(&entry, lsn, &entry_corruption(&entry, &corruption));
                continue;
            };

            // Only metadata bodies are repaired. The location is a dummy, because metadata is never
            // read back by position.
            sink.entry(&entry, &body, BodyLocation::default());
            let what = "corrected a single-bit error in a metadata entry";
            sink.harmless_corruption(Corrupt {
                what: what.to_owned(),
                ..entry_corruption(&entry, &corruption)
            });
        }
    }
}

/// Describes an entry whose body is corrupt.
fn entry_corruption(entry: &EntryHeader, wal_batch: &Corrupt) -> Corrupt {
    let what = match entry.kind {
        EntryKind::Metadata => "a previously durable metadata entry is corrupt".into(),
        _ => format!(
            "previously durable records {}..{} of {} are corrupt",
            entry.base, entry.end, entry.tp
        ),
    };
    Corrupt {
        file: wal_batch.file.clone(),
        position: wal_batch.position + u64::from(entry.body_offset),
        what,
    }
}

impl ScanState {
    fn new(known: KnownBounds) -> Self {
        Self {
            known,
            scanned: ScanResult {
                end_lsn: known.from_lsn,
                ..ScanResult::default()
            },
            before: None,
            lsn: known.from_lsn,
            proven_lsn: known.durable_lsn,
            content_end: 0,
            later_batches: None,
        }
    }

    fn advance_to(&mut self, lsn: u64) {
        self.lsn = lsn;
        self.scanned.end_lsn = lsn;
    }

    /// Advances past a valid batch.
    fn advance_past(&mut self, header: &WalBatchHeader, header_crc: u32, has_content: bool) {
        self.scanned.wal_batches += 1;
        self.scanned.checkpoint = self.scanned.checkpoint.max(header.checkpoint);
        self.proven_lsn = self.proven_lsn.max(header.durable_lsn);
        if has_content {
            self.content_end = header.end_lsn();
        }
        self.before = Some(BatchLink {
            lsn: header.lsn,
            crc: header_crc,
        });
        self.advance_to(header.end_lsn());
    }

    /// Finishes the scan, and decides where the WAL ends.
    fn end(self) -> ScanResult {
        let mut scanned = self.scanned;
        let proven_lsn = self.proven_lsn.max(self.known.from_lsn);

        // A sealed WAL ends at its seal, whatever the scan has found.
        if let Some(seal) = self.known.seal {
            scanned.end_lsn = seal.max(self.known.from_lsn);
        } else if self.content_end > self.proven_lsn {
            // The last batches may never have been fsynced. They are kept, and must be copied.
            scanned.unsynced_lsn = Some(proven_lsn);
        } else {
            // Any batches that are not proven durable are empty or hold only seals. End the WAL
            // before them, because they may be missing at the next startup.
            scanned.end_lsn = scanned.end_lsn.min(proven_lsn);
        }
        scanned
    }
}

/// The size of a WAL batch, as inferred without its header.
pub(super) struct BatchShape {
    pub(super) entries: usize,
    /// The length in bytes, including padding.
    length: usize,
}

/// Infers the shape of the batch at `lsn`, whose header is corrupt. `block` is its first block, and
/// its entry headers must end within `rest` bytes.
pub(super) async fn infer_shape(
    file: &mut OldFile,
    lsn: u64,
    block: &Bytes,
    rest: usize,
) -> Option<BatchShape> {
    let headers = block.get(WAL_BATCH_HEADER_BYTES..)?;
    if headers.iter().all(|byte| *byte == 0) {
        // This may have been an empty batch. Accept that only if the header can be repaired,
        // because a block of zeros could be any lost batch.
        let header = repair_header(block, WalBatchHeader::decode)?.header;
        if header.lsn != lsn || header.entries != 0 {
            return None;
        }
        return Some(BatchShape {
            entries: 0,
            length: block.len(),
        });
    }

    // The first body starts where the entry headers end, which gives their number.
    let first = EntryHeader::decode(headers.get(..ENTRY_HEADER_BYTES)?)?;
    let headers_end = usize::try_from(first.body_offset).ok()?;
    let entries = headers_end.checked_sub(WAL_BATCH_HEADER_BYTES)? / ENTRY_HEADER_BYTES;
    if headers_end > rest || WAL_BATCH_HEADER_BYTES + entries * ENTRY_HEADER_BYTES != headers_end {
        return None;
    }

    // The last body ends the batch.
    let position = file.position_of(lsn);
    let headers = file.at(position, headers_end).await?;
    let last = EntryHeader::decode(headers.get(headers_end - ENTRY_HEADER_BYTES..)?)?;
    let bodies_end = usize_of(u64::from(last.body_offset) + u64::from(last.body_len));
    if bodies_end < headers_end {
        return None;
    }
    Some(BatchShape {
        entries,
        length: blocks(bodies_end),
    })
}

/// Returns whether the batch has any entry other than seals (end LSNs of earlier WALs). Seals do
/// not count, because the next recovery can obtain them elsewhere.
fn has_content(header: &WalBatchHeader, wal_batch: &Bytes) -> bool {
    let mut entries = entry_headers(header, wal_batch).flatten();
    entries.any(|entry| !matches!(entry.kind, EntryKind::Seal | EntryKind::Cancel))
}

/// Returns whether every entry of the batch has a valid header and a valid body.
fn are_all_entries_valid(header: &WalBatchHeader, wal_batch: &Bytes) -> bool {
    entry_headers(header, wal_batch)
        .all(|entry| entry.is_some_and(|entry| entry.body(wal_batch).is_some()))
}

/// Returns whether `header` can be the successor of the batch `before`, which ends at `lsn`. If
/// that batch is unknown, any predecessor below `lsn` is accepted, and so is a WAL's first batch,
/// which links to itself.
fn follows(header: &WalBatchHeader, lsn: u64, before: Option<BatchLink>) -> bool {
    match before {
        Some(before) => header.prev_lsn == before.lsn && header.prev_crc == before.crc,
        None => header.prev_lsn < lsn || header.prev_lsn == header.lsn,
    }
}
