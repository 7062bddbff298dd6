//! Writes the *rounds* of a log's bypass queue to one segment file.
//!
//! A round's external entry normally goes to the write-ahead log (WAL) before the segment is
//! written, so that the two fsyncs overlap and followers can read the round at once. The next round
//! is written during the previous round's fsync:
//!
//! ```text
//!   WAL       | entry 1: write, fsync |
//!                       | entry 2: write, fsync |
//!   segment   | write 1 | fsync 1     |
//!                       | write 2 | fsync 2     |
//!                                     ^ 1 is durable
//! ```
//!
//! An entry in the WAL cannot be taken back, and recovery may have to read its round. So a round
//! whose space is not allocated, or that is huge, gets its entry only after the segment's fsync.
//!
//! The file must have no hole, so a round's write starts with the *backlog*: the segment's earlier
//! bytes that are so far only in the WAL. They include the last block of the previous round.
//!
//! ```text
//!   position        span.position           last block
//!    |---- backlog ----|-------- round ---------|--|
//!    '------------ durable after the fsync -----'
//! ```
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use bytes::Bytes;
use tailwater_record::crc32c;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{
    DmaBuf, IoClass, SharedBuf, Task, fatal, footprint, is_wal_bandwidth_scarce, now, spawn,
};

use super::queue::{QueuedBatch, Round, WriteStage};
use super::writer::{Writer, bytes_of, fsync_now};
use super::{BACKLOG_BYTES_MAX, ROUND_BYTES_MAX};
use crate::config::{BLOCK, blocks};
use crate::error::StorageError;
use crate::segment::SegmentName;
use crate::segment::locks::OpenSegment;
use crate::segment::writer::{collect, collect_pieces};
use crate::wal::external::{self, SegmentWrite, last_block_position};
use crate::wal::file::usize_of;
use crate::wal::unconfirmed::SegmentSync;
use crate::wal::write_queue::{ExternalEntry, LogSpan, PendingEntry};

/// Maximum number of a log's rounds whose segment fsync has not completed.
const UNSYNCED_ROUNDS_MAX: usize = 2;

/// Writes the queue's next round to the segment at `base`, and further rounds for as long as they
/// arrive during an fsync. On return, each round is either handed over or still waiting, unless the
/// writer cannot continue.
pub(super) async fn write_rounds(writer: &Writer, base: i64) -> Result<(), StorageError> {
    let Writer { shared, log, .. } = writer;
    let _permit = shared.bypass.writes.acquire(1).await;
    let name = log.unflushed_segment(base).name;
    let mut lock = shared.segment_locks.lock(log, name).await;
    let lock_waits = shared.segment_locks.waits();
    if !writer.can_continue() {
        return Ok(());
    }

    // Open the file. A segment flush may have advanced the durable length during the wait for the
    // lock.
    let durable_len = log.unflushed_segment(base).durable_len;
    let mut segment_writer = SegmentWriter {
        writer,
        name,
        segment: lock.open(shared, log, durable_len).await?,
        position: durable_len,
        last_sync: None,
        lock_waits,
    };

    // Keep the lock until the last fsync has completed, also after an error.
    let mut written = segment_writer.write_round().await;
    while written.is_ok() && segment_writer.wait_for_overlapping_round().await {
        written = segment_writer.write_round().await;
    }
    segment_writer.wait_for_syncs().await;

    written?;
    lock.keep(segment_writer.segment).await;
    Ok(())
}

/// Returns the span of consecutive batches.
fn span_of(round: &[QueuedBatch]) -> LogSpan {
    let spans = round.iter().map(|batch| batch.span);
    let merged = spans.reduce(|before, next| LogSpan {
        end: next.end,
        max_timestamp: before.max_timestamp.max(next.max_timestamp),
        appended_ms: next.appended_ms,
        ..before
    });
    merged.expect("a round has a batch")
}

/// The bytes of one write to a segment file.
struct Assembled {
    /// The file position of `buf`.
    position: u64,
    /// The whole blocks to write.
    buf: SharedBuf,
    /// The new batches within `buf`.
    records: Bytes,
}

/// Copies the batches into an aligned buffer, after the `backlog` that starts at `position`, and
/// patches their base offsets and leader epochs. This is their only copy between the request frame
/// and the disk.
async fn assemble(position: u64, backlog: &[Bytes], round: &[QueuedBatch]) -> Assembled {
    let begin: usize = backlog.iter().map(Bytes::len).sum();
    let end = begin + bytes_of(round);
    let pieces = backlog.iter().chain(round.iter().map(|batch| &batch.body));
    let mut buf = DmaBuf::gathered_in_steps(blocks(end), pieces.map(|piece| &piece[..])).await;

    let mut at = begin;
    for QueuedBatch { body, stamp, .. } in round {
        stamp.apply(&mut buf[at..at + body.len()]);
        at += body.len();
    }

    let buf = buf.freeze();
    let records = buf.bytes().slice(begin..end);
    Assembled {
        position,
        buf,
        records,
    }
}

/// A locked segment file, and the rounds in flight to it.
struct SegmentWriter<'a> {
    writer: &'a Writer,
    name: SegmentName,
    segment: OpenSegment,
    /// The length of the file that is durable once the rounds in flight are. It excludes the last
    /// round's last block, which the next write overwrites. The round's entry has a copy of it.
    position: u64,
    /// The task that fsyncs the last round. It ends after the tasks of earlier rounds.
    last_sync: Option<Task<()>>,
    /// The shard's count of waits for segment locks when this lock was taken.
    lock_waits: u64,
}

impl SegmentWriter<'_> {
    /// Writes the next round. Its fsync may still be in flight on return. Leaves the round in the
    /// queue after an error, or if the writer cannot continue.
    async fn write_round(&mut self) -> Result<(), StorageError> {
        let Writer { shared, log, queue } = self.writer;
        let round = queue.next_round(shared.bypass.round_limits);
        let span = span_of(&round);
        let len = bytes_of(&round);
        let end_position = span.position + len as u64;

        // Do not report a huge batch as a stall: it takes long without any fault of the disk.
        let is_huge = len > ROUND_BYTES_MAX;
        queue.write_began.set((!is_huge).then(now));
        let segment_bytes = log.segment_bytes();
        self.segment
            .extend(shared, end_position, segment_bytes)
            .await?;

        // Decide whether the entry can be logged before the fsync.
        let has_large_backlog = span.position - self.position > BACKLOG_BYTES_MAX;
        let is_entry_first =
            self.segment.has_space_upto(end_position) && !is_huge && !has_large_backlog;
        if !is_entry_first {
            self.wait_for_syncs().await;
        }

        // Gather the round and its backlog.
        let first_block = span.position / BLOCK * BLOCK;
        let mut position = self.position;
        if mutant::is_injected(Mutant::BypassSkipsBacklog) {
            position = first_block;
        } else if has_large_backlog {
            Box::pin(self.write_backlog(first_block)).await?;
            position = first_block;
        }
        let backlog = collect_pieces(log, self.name.base, position, span.position).await?;
        let Some(backlog) = backlog else {
            self.assert_cannot_continue();
            return Ok(());
        };
        let assembled = assemble(position, &backlog, &round).await;
        if !self.writer.can_continue() {
            return Ok(());
        }

        let durable_end = last_block_position(end_position);
        if is_entry_first {
            self.write_after_entry(&round, assembled, durable_end).await;
        } else {
            self.write_before_entry(&round, assembled, durable_end)
                .await?;
        }
        self.position = durable_end;
        Ok(())
    }

    /// Queues the round's entry, writes the round, and leaves its fsync to another task.
    async fn write_after_entry(
        &mut self,
        round: &[QueuedBatch],
        assembled: Assembled,
        durable_end: u64,
    ) {
        let Writer { log, queue, .. } = self.writer;
        let oldest_unsynced = queue.unsynced_rounds().first().map(|round| round.span);
        let write = SegmentWrite {
            segment_timeline: self.name.timeline,
            position: assembled.position,
            crc: crc32c(&assembled.buf[..usize_of(durable_end - assembled.position)]),
            synced_end: oldest_unsynced.unwrap_or(round[0].span).base,
        };
        let segment_sync = self.start(round, &assembled, write);

        // The space is allocated, so even a full disk is no reason for this write to fail.
        if let Err(error) = self.write(assembled.position, &assembled.buf).await {
            fatal(&format!("cannot append to a segment: {error}"));
        }
        log.record_round_written(&queue.note_segment_written());

        let writer = self.writer.clone();
        let segment = self.segment.clone();
        let previous_sync = self.last_sync.take();
        let sync_round = async move {
            if mutant::is_injected(Mutant::RoundDurableBeforeSync) {
                complete_round(&writer, &SegmentSync::default(), durable_end);
                drop(sync(&segment).await);
                return writer.shared.wal.complete_segment_sync(&segment_sync);
            }
            if let Err(error) = sync(&segment).await {
                fatal(&format!("cannot append to a segment: {error}"));
            }

            // This fsync proves nothing while an earlier one may yet report an error.
            if let Some(previous_sync) = previous_sync {
                previous_sync.await.expect("an fsync task does not panic");
            }
            complete_round(&writer, &segment_sync, durable_end);
        };
        self.last_sync = Some(spawn("wal-bypass-sync", sync_round));
    }

    /// Writes and fsyncs the round, and only then queues its entry.
    async fn write_before_entry(
        &self,
        round: &[QueuedBatch],
        assembled: Assembled,
        durable_end: u64,
    ) -> Result<(), StorageError> {
        let Writer { log, queue, .. } = self.writer;
        self.write(assembled.position, &assembled.buf).await?;
        sync(&self.segment).await?;

        if self.writer.can_continue() {
            let segment_sync = self.start(round, &assembled, SegmentWrite::ALREADY_SYNCED);
            log.record_round_written(&queue.note_segment_written());
            complete_round(self.writer, &segment_sync, durable_end);
        }
        Ok(())
    }

    /// Writes the segment's bytes up to `upto`, which earlier appends left in the WAL. Stops early
    /// if the writer cannot continue.
    async fn write_backlog(&self, upto: u64) -> Result<(), StorageError> {
        for at in (self.position..upto).step_by(usize_of(BACKLOG_BYTES_MAX)) {
            let end = upto.min(at + BACKLOG_BYTES_MAX);
            let Some(buf) = collect(&self.writer.log, self.name.base, at, end).await? else {
                self.assert_cannot_continue();
                break;
            };
            self.write(at, &buf.freeze()).await?;
        }
        Ok(())
    }

    async fn write(&self, position: u64, buf: &SharedBuf) -> Result<(), StorageError> {
        let OpenSegment { file, path, .. } = &self.segment;
        let written = file.write(IoClass::Bypass, position, buf).await;
        written.map_err(StorageError::io("cannot write", path))
    }

    /// Asserts that unflushed data was missing only because the writer has to stop anyway.
    fn assert_cannot_continue(&self) {
        let can_continue = self.writer.can_continue();
        assert!(!can_continue, "unflushed data must be in the WAL");
    }

    /// Queues a round's external entry for the WAL. Returns the handle with which to report the
    /// segment's fsync.
    fn start(
        &self,
        round: &[QueuedBatch],
        assembled: &Assembled,
        write: SegmentWrite,
    ) -> SegmentSync {
        let Writer { shared, log, queue } = self.writer;
        let bypass = &shared.bypass;
        let span = span_of(round);
        let memory_bytes = footprint(assembled.buf.len());
        let body = external::encode(&assembled.records, span.position, write);
        let entry_bytes = body.len() as u64;
        let segment_sync = SegmentSync::default();

        let entry = PendingEntry::External(Box::new(ExternalEntry {
            log: log.wal_listener(),
            span,
            body,
            records: assembled.records.clone(),
            memory_bytes,
            segment_sync: segment_sync.clone(),
        }));
        let is_cached = round.iter().any(QueuedBatch::is_cached);
        let wal_seq = shared.wal.push(entry, fsync_now(is_cached));
        self.writer.use_wal_reserve_if_disk_full();

        let charges = round.iter().map(|batch| bypass.charge_of(batch.body.len()));
        bypass.uncommitted_bytes.update(|sum| sum + memory_bytes);
        queue.start(Round {
            span,
            records: assembled.records.clone(),
            items: round.len(),
            wal_seq,
            entry_bytes,
            entry_stage: WriteStage::InFlight,
            segment_stage: WriteStage::InFlight,
            started_at: now(),
            charge: charges.sum(),
            memory_bytes,
        });
        segment_sync
    }

    /// Waits until another round can be written during an fsync in flight. Returns `false` once no
    /// fsync is in flight, or if the file must be released after them.
    async fn wait_for_overlapping_round(&self) -> bool {
        let Writer { shared, queue, .. } = self.writer;
        loop {
            let notified = queue.writer_work.notified();

            // Give way to a task that may be waiting for this segment or for a write permit. On a
            // disk that is short of bandwidth, fewer and larger rounds are faster.
            let must_release = shared.segment_locks.waits() != self.lock_waits
                || shared.bypass.writes.waiters() > 0
                || is_wal_bandwidth_scarce()
                || !self.writer.can_continue();
            let unsynced_rounds = queue.unsynced_rounds().len();
            if must_release || unsynced_rounds == 0 {
                return false;
            }

            if unsynced_rounds < UNSYNCED_ROUNDS_MAX {
                let next = queue.next_round(shared.bypass.round_limits);
                if self.writer.is_large(&next) && next[0].span.segment_base == self.name.base {
                    return true;
                }
            }
            notified.await;
        }
    }

    /// Waits until no fsync is in flight.
    async fn wait_for_syncs(&mut self) {
        if let Some(last_sync) = self.last_sync.take() {
            last_sync.await.expect("an fsync task does not panic");
        }
    }
}

async fn sync(segment: &OpenSegment) -> Result<(), StorageError> {
    if mutant::is_injected(Mutant::BypassNotSynced) {
        return Ok(());
    }
    let synced = segment.file.sync(IoClass::Bypass).await;
    synced.map_err(StorageError::unsynced(&segment.path))
}

/// Hands over the oldest started round, whose fsync has made its segment durable up to
/// `durable_end`. The round of a dropped or offline log is left to be discarded.
fn complete_round(writer: &Writer, segment_sync: &SegmentSync, durable_end: u64) {
    let Writer { shared, log, queue } = writer;
    shared.wal.complete_segment_sync(segment_sync);
    if log.is_available() {
        log.record_round_synced(&queue.note_segment_durable(), durable_end);
    }
    queue.writer_work.notify_one();
}
