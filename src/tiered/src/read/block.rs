//! A *block*: consecutive whole batches of one remote segment, in memory.
//!
//! Reads from tiered storage download and cache one block at a time. [`Block::parse`] copies a
//! download into fixed-size buffers and notes where each batch ends. [`Block::read_into`] then
//! serves fetches with slices of those buffers, without copying.

use std::ops::Range;

use bytes::Bytes;
use tailwater_record::{BatchHeader, HEADER_BYTES, RecordError};
use tailwater_shards::{DmaBuf, YieldBudget, yield_now};
use tailwater_storage::AbortedTransaction;

use super::{ReadLimits, RemoteRead};

/// The size of a block's buffers. They are small because a response that uses part of a buffer
/// keeps all of it alive, and that memory counts against the response. They are `DmaBuf`s, so that
/// [`tailwater_shards::allocation_of`] can find the buffer of a slice.
const BUFFER_BYTES: usize = 256 << 10;

/// The reason why downloaded data is not a valid block.
#[derive(Debug, thiserror::Error)]
pub(super) enum BlockError {
    #[error("{0}")]
    Header(RecordError),
    #[error("the batch at offset {offset} is truncated or out of order")]
    MisplacedBatch { offset: i64 },
    #[error("offset {offset} has leader epoch {epoch}, but {expected} in this replica's log")]
    WrongEpoch {
        offset: i64,
        epoch: i32,
        expected: i32,
    },
}

/// The end of a batch.
#[derive(Clone, Copy)]
struct BatchEnd {
    next_offset: i64,
    position: usize,
}

/// The batches between two index entries of a segment, with the aborted transactions that overlap
/// them.
pub(super) struct Block {
    /// The batches' bytes. Every buffer except the last has [`BUFFER_BYTES`].
    buffers: Vec<Bytes>,
    batches: Vec<BatchEnd>,
    aborted: Vec<AbortedTransaction>,
}

impl Block {
    /// Copies downloaded data and finds its batches, yielding periodically. Fails if the data is
    /// not a sequence of whole batches, or if `check` rejects one of them.
    pub(super) async fn parse(
        data: Bytes,
        aborted: Vec<AbortedTransaction>,
        check: impl Fn(&BatchHeader) -> Result<(), BlockError>,
    ) -> Result<Self, BlockError> {
        let bytes = data.len();
        let mut buffers = Vec::new();
        for part in data.chunks(BUFFER_BYTES) {
            buffers.push(DmaBuf::gathered(part.len(), 0, [part]).freeze().bytes());
            yield_now().await;
        }
        drop(data);
        let mut block = Self {
            buffers,
            batches: Vec::new(),
            aborted,
        };

        // Find where each batch ends.
        let mut position = 0;
        let mut next_offset = 0;
        let mut work = YieldBudget::default();
        while position < bytes {
            let header = block.header_in(position..bytes)?;
            if header.base_offset < next_offset || header.total_bytes() > bytes - position {
                let offset = header.base_offset;
                return Err(BlockError::MisplacedBatch { offset });
            }
            check(&header)?;
            position += header.total_bytes();
            next_offset = header.next_offset();
            block.batches.push(BatchEnd {
                next_offset,
                position,
            });
            work.spend(1).await;
        }
        block.batches.shrink_to_fit();
        Ok(block)
    }

    /// Returns the memory in use, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.start_of(self.batches.len())
            + size_of_val(&self.batches[..])
            + size_of_val(&self.aborted[..])
    }

    /// Returns the indexes of the batches whose last offset is in `offsets`.
    pub(super) fn batches_in(&self, offsets: Range<i64>) -> Range<usize> {
        let below = |offset| {
            self.batches
                .partition_point(|end| end.next_offset <= offset)
        };
        below(offsets.start)..below(offsets.end)
    }

    /// Returns the header of a batch.
    pub(super) fn header(&self, batch: usize) -> BatchHeader {
        let header = self.header_in(self.start_of(batch)..self.start_of(batch + 1));
        header.expect("the header was parsed when the block was loaded")
    }

    /// Returns the slices that make up a batch.
    pub(super) fn batch(&self, batch: usize) -> Vec<Bytes> {
        self.slices(self.start_of(batch)..self.start_of(batch + 1))
            .collect()
    }

    /// Appends as many of `batches`, which must not be empty, as `limits` allow. Returns whether
    /// all were appended.
    pub(super) fn read_into(
        &self,
        batches: Range<usize>,
        limits: ReadLimits,
        out: &mut RemoteRead,
    ) -> bool {
        let start = self.start_of(batches.start);
        let ends = &self.batches[batches];
        let bytes_before = out.read.bytes;
        let from = out.read.next;

        // Count the batches that fit. The first batch of a read may exceed the limit (KIP-74).
        let bytes_left = limits.bytes_max.saturating_sub(bytes_before);
        let mut count = ends.partition_point(|end| end.position - start <= bytes_left);
        if count == 0 && bytes_before == 0 {
            let first_batch_bytes = ends[0].position - start;
            if first_batch_bytes <= limits.first_batch_bytes_max {
                count = 1;
            } else {
                out.read.oversized_batch_bytes = first_batch_bytes;
            }
        }
        let Some(last) = ends[..count].last() else {
            return false;
        };

        out.read.slices.extend(self.slices(start..last.position));
        out.read.bytes += last.position - start;
        out.read.next = last.next_offset;
        if limits.wants_aborted {
            // Skip the transactions that began in an earlier block of the same read, which have
            // been added already.
            let lowest_first_offset = if bytes_before == 0 { i64::MIN } else { from };
            let first_offsets = lowest_first_offset..last.next_offset;
            out.aborted.extend(self.aborted.iter().filter(|aborted| {
                first_offsets.contains(&aborted.first_offset) && aborted.last_offset >= from
            }));
        }
        count == ends.len()
    }

    /// Returns the position of a batch. For the number of batches, returns the block's size.
    fn start_of(&self, batch: usize) -> usize {
        self.batches[..batch].last().map_or(0, |end| end.position)
    }

    /// Parses the batch header at the start of `positions`.
    fn header_in(&self, positions: Range<usize>) -> Result<BatchHeader, BlockError> {
        let start = positions.start;
        let contiguous = &self.buffers[start / BUFFER_BYTES][start % BUFFER_BYTES..];
        let header = if contiguous.len() >= HEADER_BYTES {
            BatchHeader::parse(contiguous)
        } else {
            let slices = self.slices(start..positions.end.min(start + HEADER_BYTES));
            BatchHeader::parse(&slices.flatten().collect::<Vec<u8>>())
        };
        header.map_err(BlockError::Header)
    }

    /// Returns the parts of the buffers that make up `positions`, without copying.
    fn slices(&self, positions: Range<usize>) -> impl Iterator<Item = Bytes> {
        let Range { start, end } = positions;
        (start / BUFFER_BYTES..end.div_ceil(BUFFER_BYTES)).map(move |index| {
            let base = index * BUFFER_BYTES;
            self.buffers[index].slice(start.saturating_sub(base)..BUFFER_BYTES.min(end - base))
        })
    }
}
