//! Reads: consumers' fetches, and the snapshot and log replay with which a coordinator loads its
//! state.
//!
//! A fetch has two steps. [`Partition::validate_fetch`] checks the consumer's position and returns
//! the [`ReadRange`] that the consumer may see. [`Partition::try_read`] then reads that range from
//! memory, or [`Partition::read`] from disk.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Read each
//! `is_injected(..)` as false.

use tailwater_shards::mutant::{self, Mutant};
use tailwater_storage::{
    AbortedTransaction, Prefetch, Read, ReadError, SnapshotReader, SnapshotWriter, Timeline,
};

use crate::{EpochEnd, Partition, PartitionError};

/// A consumer's isolation level (KIP-98).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Isolation {
    /// Reads up to the high watermark.
    ReadUncommitted,
    /// Reads up to the last stable offset.
    ReadCommitted,
}

/// A fetch's offset, and the leader epochs with which it detects a changed log.
#[derive(Clone, Copy, Debug)]
pub struct FetchPosition {
    /// The first offset to read.
    pub offset: i64,
    /// The leader epoch that the caller knows, or -1 for none (KIP-320).
    pub current_leader_epoch: i32,
    /// The epoch of the caller's last fetched record, which enables the divergence check, or -1 for
    /// none (KIP-595).
    pub last_fetched_epoch: i32,
}

/// The result of [`Partition::validate_fetch`].
#[derive(Debug)]
pub enum FetchStart {
    /// Records that the caller may see.
    Records(ReadRange),
    /// Nothing yet.
    CaughtUp,
    /// The caller's log diverges from this one after the given epoch and offset.
    Diverging(EpochEnd),
}

/// A non-empty range of offsets that a fetch may read. Only the validation of a fetch creates one.
#[derive(Debug)]
pub struct ReadRange {
    pub(crate) from: i64,
    pub(crate) upto: i64,
    pub(crate) isolation: Isolation,
    /// The log's truncation count when the range was validated, to detect a later truncation.
    timeline: Timeline,
}

impl ReadRange {
    /// Returns the first offset to read.
    #[inline]
    pub fn start(&self) -> i64 {
        self.from
    }
}

/// The result of reading a [`ReadRange`].
#[derive(Debug)]
pub struct Records {
    /// Whole batches. It is empty if not even one fit.
    pub read: Read,
    /// The aborted transactions in those batches; empty unless the isolation level is
    /// `read_committed`.
    pub aborted: Vec<AbortedTransaction>,
    /// Whether the range has more records.
    pub has_more: bool,
}

/// The offsets that a fetch reports or waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartitionOffsets {
    /// The log start offset.
    pub log_start: i64,
    /// The last stable offset.
    pub last_stable_offset: i64,
    /// The high watermark.
    pub high_watermark: i64,
    /// The [end of the acknowledged records](Partition::acknowledged_end).
    pub acknowledged_end: i64,
}

impl PartitionOffsets {
    /// The offsets of a response that reports none.
    pub const UNKNOWN: Self = Self {
        log_start: -1,
        last_stable_offset: -1,
        high_watermark: -1,
        acknowledged_end: -1,
    };
}

impl Partition {
    /// Returns the offsets that a fetch reports or waits for.
    #[inline]
    pub fn offsets(&self) -> PartitionOffsets {
        PartitionOffsets {
            log_start: self.log_start(),
            last_stable_offset: self.last_stable_offset().0,
            high_watermark: self.high_watermark().0,
            acknowledged_end: self.acknowledged_end(),
        }
    }

    /// Checks a fetch's epochs and offset, and determines what it may read.
    ///
    /// # Errors
    /// Fails if the partition is unavailable or isolated, the leader epoch differs, or the offset
    /// is outside the log.
    pub fn validate_fetch(
        &self,
        position: FetchPosition,
        isolation: Isolation,
    ) -> Result<FetchStart, PartitionError> {
        self.check_readable()?;
        self.check_epoch(position.current_leader_epoch)?;

        // A leader that is cut off from both the controller and its followers has probably been
        // replaced, so send the consumer away. The exception is a *survivor*, which keeps serving
        // because no other leader can be elected.
        if self.is_isolated() && !self.is_survivor() {
            return Err(PartitionError::WrongRole);
        }

        let offset = position.offset;
        let log_start = self.log_start();
        let end = self.log_end();
        let out_of_range = || PartitionError::OffsetOutOfRange {
            offset,
            log_start,
            end,
        };

        // The consumer's log diverges if this log lacks its last epoch, or if that epoch ends below
        // the fetch offset here (KIP-595).
        if position.last_fetched_epoch >= 0 {
            let epoch_end = self.log().epoch_end(position.last_fetched_epoch, end);
            let epoch_end = epoch_end.ok_or_else(out_of_range)?;
            if epoch_end.leader_epoch < position.last_fetched_epoch || epoch_end.end_offset < offset
            {
                return Ok(FetchStart::Diverging(epoch_end));
            }
        }

        if !(log_start..=end).contains(&offset) {
            return Err(out_of_range());
        }

        // Skip any offsets for which tiered storage is known to have no records.
        let from = self.skip_remote_gaps(offset);
        Ok(self.fetch_start(from, self.visible_end(isolation), isolation))
    }

    /// Returns what a validated fetch from offset `from` finds below `upto`.
    #[inline]
    pub(crate) fn fetch_start(&self, from: i64, upto: i64, isolation: Isolation) -> FetchStart {
        if from >= upto {
            return FetchStart::CaughtUp;
        }
        FetchStart::Records(ReadRange {
            from,
            upto,
            isolation,
            timeline: self.log().timeline(),
        })
    }

    /// Like [`Self::read`], but returns `None` if the read needs the disk.
    #[inline]
    pub fn try_read(
        &self,
        range: &ReadRange,
        bytes_max: usize,
        first_batch_bytes_max: usize,
    ) -> Option<Result<Records, PartitionError>> {
        let log = self.log();
        let read = match log.try_read(range.from, range.upto, bytes_max, first_batch_bytes_max) {
            Some(read) => read,
            // With no room for any batch, the result is empty whatever the disk holds.
            None if bytes_max == 0 && first_batch_bytes_max == 0 => Ok(Read::default()),
            None => return None,
        };

        // The index of aborted transactions may need the disk too.
        let aborted = match &read {
            Ok(read) if range.isolation == Isolation::ReadCommitted => {
                log.try_aborted(range.from, read.next)?
            }
            _ => Vec::new(),
        };
        Some(self.finish_read(range, read.map(|read| (read, aborted))))
    }

    /// Reads whole batches from the start of `range`, at most `bytes_max` bytes. The first batch
    /// may exceed that (KIP-74), up to `first_batch_bytes_max` bytes.
    ///
    /// # Errors
    /// Fails if the records were deleted or truncated since the range was validated, or if they are
    /// corrupt.
    pub async fn read(
        &self,
        range: &ReadRange,
        bytes_max: usize,
        first_batch_bytes_max: usize,
    ) -> Result<Records, PartitionError> {
        let log = self.log();
        let from = range.from;
        let upto = range.upto;
        let result = match range.isolation {
            Isolation::ReadCommitted => {
                log.read_committed(from, upto, bytes_max, first_batch_bytes_max)
                    .await
            }
            Isolation::ReadUncommitted => {
                let read = log.read(from, upto, bytes_max, first_batch_bytes_max).await;
                read.map(|read| (read, Vec::new()))
            }
        };
        self.finish_read(range, result)
    }

    /// Estimates the size of a local `range` in bytes, without reading it.
    pub fn estimate_bytes(&self, range: &ReadRange) -> usize {
        let bytes = self.log().estimate_bytes(range.from..range.upto);
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }

    /// Returns whether reading `bytes_max` bytes of `range` may have to wait for a segment file.
    pub fn needs_prefetch(&self, range: &ReadRange, bytes_max: usize) -> bool {
        self.log().needs_prefetch(range.from, bytes_max)
    }

    /// Starts to load the first `bytes_max` bytes of `range` into the read cache, as far as it has
    /// room.
    pub async fn prefetch(&self, range: &ReadRange, bytes_max: usize) -> Prefetch {
        self.log().prefetch(range.from, bytes_max).await
    }

    /// Waits until the reads of a [prefetch](Self::prefetch) of this partition have completed.
    pub async fn wait_prefetched(&self, prefetch: Prefetch) {
        self.log().wait_prefetched(prefetch).await;
    }

    /// Turns the result of a log read into [`Records`], unless the log was truncated since `range`
    /// was validated.
    #[inline]
    pub(crate) fn finish_read(
        &self,
        range: &ReadRange,
        result: Result<(Read, Vec<AbortedTransaction>), ReadError>,
    ) -> Result<Records, PartitionError> {
        self.log().check_timeline(range.timeline)?;
        let (read, aborted) = result?;
        self.record_read(read.bytes);
        Ok(Records {
            has_more: read.next.max(range.from) < range.upto,
            read,
            aborted,
        })
    }

    /// Returns the end offset that is visible at an isolation level.
    pub(crate) fn visible_end(&self, isolation: Isolation) -> i64 {
        match isolation {
            Isolation::ReadUncommitted if mutant::is_injected(Mutant::FetchPassesHighWatermark) => {
                self.log_end()
            }
            Isolation::ReadUncommitted => self.high_watermark().0,
            Isolation::ReadCommitted => self.last_stable_offset().0,
        }
    }

    /// Reads the batches from `from` up to `upto` for a coordinator's replay: about `bytes_max`
    /// bytes, but at least one batch. The caller must have [waited](Self::wait_committed) for
    /// `upto`.
    ///
    /// # Errors
    /// Fails if the records were deleted or are corrupt.
    pub async fn replay(
        &self,
        from: i64,
        upto: i64,
        bytes_max: usize,
    ) -> Result<Read, PartitionError> {
        Ok(self.log().read(from, upto, bytes_max, usize::MAX).await?)
    }

    /// Opens the coordinator snapshot, or returns `None` if there is none that matches the log.
    pub async fn open_snapshot(&self) -> Option<SnapshotReader> {
        self.log().open_snapshot().await
    }

    /// Starts a new coordinator snapshot. Records of open transactions are not part of a snapshot,
    /// so a load replays the log from the first of them.
    ///
    /// # Errors
    /// Fails if the disk is full, on an I/O error, or during shutdown.
    pub async fn begin_snapshot(&self) -> Result<SnapshotWriter, PartitionError> {
        let first_open = self.producers().first_open();
        let replay_from = first_open.unwrap_or_else(|| self.log_end());
        Ok(self.log().begin_snapshot(replay_from).await?)
    }
}
