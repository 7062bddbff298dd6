//! Validates the extents found in the WAL, and collects the leader epochs and producer state that
//! their batches imply.
//!
//! An *extent* is a run of one log's record batches that is stored as one entry of the write-ahead
//! log (WAL). Recovery calls [`Partition::add`] for each extent that its scan of the WAL finds. An
//! ordinary extent has the record batches in its entry's body. An *external* extent is a large
//! append that *bypassed* the WAL: its records were written directly to the segment file, and the
//! WAL holds only their headers and their last block.

use bytes::Bytes;
use tailwater_record::{EndTxnMarker, batches};

use super::{LostExtent, Partition};
use crate::config::BLOCK;
use crate::error::Corrupt;
use crate::log::{BatchSummary, EpochStart, RecoveredExtent, RecoveredExternal};
use crate::wal::external::{self, BatchDescription, ExternalBody};
use crate::wal::format::EntryHeader;
use crate::wal::write_queue::LogSpan;

/// The findings about a valid extent.
struct ExtentContents {
    /// The size of the extent's record batches, in bytes.
    len: u32,
    /// For an external extent, how much of the segment file is durable.
    external: Option<RecoveredExternal>,
}

/// Iterates over the leading valid batches of an ordinary extent.
fn describe(body: &[u8]) -> impl Iterator<Item = BatchDescription> {
    batches(body).map_while(Result::ok).map(|found| {
        let bytes = body.get(found.range).unwrap_or_default();
        BatchDescription {
            header: found.header,
            marker: EndTxnMarker::of_batch(&found.header, bytes),
        }
    })
}

impl Partition {
    /// Adds an extent whose body is at `position` of the WAL file with index `file`.
    pub(super) fn add(&mut self, header: &EntryHeader, body: &[u8], file: usize, position: u64) {
        // Skip an extent that the checkpoint already has in a segment.
        let tail_offset = self.record.as_ref().map_or(0, |record| record.tail_offset);
        if header.end <= tail_offset {
            return;
        }

        // Find the size of the extent's record batches and, for an external extent, how much of the
        // segment file is durable.
        let found = if header.kind.is_external() {
            self.collect_external(header, body)
        } else {
            self.collect_batches(header, describe(body))
                .map(|_| ExtentContents {
                    len: header.body_len,
                    external: None,
                })
        };

        // The checksum matches, so an extent without the declared batches cannot have been written
        // by the broker.
        let Some(ExtentContents { len, external }) = found else {
            let what = "WAL extent does not contain the record batches that its header declares";
            let corruption = Corrupt {
                file: format!("WAL file {file}").into(),
                position,
                what: what.to_owned(),
            };
            self.lost.push(LostExtent {
                end: header.end,
                corruption,
            });
            return;
        };

        self.extents.push(RecoveredExtent {
            span: LogSpan::of(header),
            len,
            external,
            file,
            position,
        });
    }

    /// Collects the batches of an external entry up to the header's end offset, which a truncation
    /// may have lowered, and the entry's last block. Returns `None` if the entry is invalid.
    fn collect_external(&mut self, header: &EntryHeader, body: &[u8]) -> Option<ExtentContents> {
        let decoded = ExternalBody::decode(body, header.position)?;
        let len = self.collect_batches(header, decoded.batches_below(header.end))?;

        // The segment file may lack the block in which the batches end, so keep the entry's copy of
        // that block, unless none of the batches reaches into it. Only the segment's latest such
        // block matters.
        let last_block_position = decoded.last_block_position;
        let end_position = header.position + len as u64;
        let known = self.last_blocks.get(&header.segment_base);
        let is_block_used = last_block_position < end_position;
        let is_latest = known.is_none_or(|(position, _)| *position < last_block_position);
        if is_block_used && is_latest {
            let bytes = Bytes::copy_from_slice(decoded.last_block);
            self.last_blocks
                .insert(header.segment_base, (last_block_position, bytes));
        }

        let external = RecoveredExternal {
            body_len: external::body_len(body.len()),
            // The file is durable up to the last block. If a truncation has removed batches, only
            // the whole blocks of the remaining ones count.
            durable_len: last_block_position.min(end_position / BLOCK * BLOCK),
        };
        Some(ExtentContents {
            len: u32::try_from(len).ok()?,
            external: Some(external),
        })
    }

    /// Collects the gaps, epochs and producer state of an extent's batches. Returns their size, or
    /// `None` if they are not the batches that the header declares.
    fn collect_batches(
        &mut self,
        header: &EntryHeader,
        batches: impl Iterator<Item = BatchDescription>,
    ) -> Option<usize> {
        let mut last_epoch = None;
        let mut next_offset = header.base;
        let mut len = 0;
        for BatchDescription {
            header: batch,
            marker,
        } in batches
        {
            if batch.base_offset < next_offset || batch.last_offset_delta < 0 {
                break;
            }

            // A follower of a compacted log can skip offsets.
            if batch.base_offset > next_offset {
                self.gaps_upto = self.gaps_upto.max(batch.base_offset);
            }

            next_offset = batch.next_offset();
            len += batch.total_bytes();
            if last_epoch != Some(batch.partition_leader_epoch) {
                last_epoch = Some(batch.partition_leader_epoch);
                self.extent_epochs.push(EpochStart::new(
                    batch.partition_leader_epoch,
                    batch.base_offset,
                ));
            }
            self.summaries
                .extend(BatchSummary::with_marker(&batch, marker));
        }

        // The batches must end where the header says, and must not start before their segment.
        let is_valid =
            next_offset == header.end && header.base >= 0 && header.segment_base <= header.base;
        is_valid.then_some(len)
    }
}
