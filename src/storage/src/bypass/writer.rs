//! The task that writes a log's large appends directly to their segment file. The write-ahead log
//! (WAL) then needs only a description of the records, so they are not written twice.
//!
//! [`run`] empties the log's *bypass queue* one *round* at a time. A round is the leading batches
//! of the queue, which share one write and one fsync.
//!
//! - A large round is written to the segment file and fsynced. It is then committed with an
//!   *external entry*, the WAL entry that describes its records.
//! - A small round is passed to the WAL as ordinary entries. So is a *mark*, an entry without
//!   records, such as a new log start offset.
//!
//! The file must have no hole, so a large round is preceded by the *backlog*: the segment's earlier
//! records that are so far only in the WAL.
//!
//! Direct I/O writes whole blocks, so a round's write also includes the earlier bytes of its first
//! block:
//!
//! ```text
//!   durable_len       first_block    span.position            end_position
//!    |---- backlog ----|--- prefix ---|-------- round ---------|
//!    '--- read back from the WAL -----'
//! ```
//!
//! As in the WAL, a failed write or fsync terminates the process, unless the cause is a write to a
//! full disk.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{
    DmaBuf, IoClass, SharedBuf, fatal, footprint, is_wal_bandwidth_scarce, now, sleep, yield_now,
};

use super::ROUND_BYTES_MAX;
use super::queue::{BypassQueue, Queued, QueuedBatch};
use crate::background::pause;
use crate::config::{BLOCK, blocks};
use crate::error::StorageError;
use crate::log::Log;
use crate::segment::locks::OpenSegment;
use crate::segment::writer::{collect, collect_pieces};
use crate::segment::{SegmentName, log_path};
use crate::segment_flush::NO_SPACE_PAUSE;
use crate::storage::StorageShard;
use crate::wal::external::{self, last_block_position};
use crate::wal::write_queue::{ExternalEntry, LogSpan, PendingEntry};

/// Size of one write of the unflushed data that precedes a round in its segment.
const BACKLOG_STEP_BYTES: u64 = 1 << 20;

/// While bandwidth is scarce, a round waits up to this many times for more batches.
const LINGER_STEPS: u32 = 8;
const LINGER_STEP: Duration = Duration::from_millis(1);

/// Writes and hands over the queue's items until it is empty, and then closes it.
pub(super) async fn run(shared: &Rc<StorageShard>, log: &Log, queue: &BypassQueue) {
    let writer = Writer { shared, log, queue };
    while !queue.close_if_empty() {
        // If the disk lacks the bandwidth to write everything twice, collect more batches, and
        // accept a smaller round.
        let bytes_min = if is_wal_bandwidth_scarce() {
            writer.linger().await;
            shared.bypass.run_bytes_min
        } else {
            shared.bypass.bytes_min
        };
        if !writer.can_continue() {
            return writer.discard();
        }

        // A mark, or a round that is too small for a write of its own, goes through the WAL.
        let round = queue.next_round(shared.bypass.round_limits);
        let is_large = bytes_of(&round) >= bytes_min;
        queue.was_last_round_large.set(is_large);
        if !is_large {
            // The round is empty if the first item is a mark. Pass that one item then.
            writer.pass_to_wal(round.len().max(1));
            continue;
        }

        let written = writer.write_round(round[0].span.segment_base).await;
        queue.write_began.set(None);
        match written {
            // If the log has gone offline, the next iteration discards the queue.
            Ok(()) | Err(StorageError::Offline(_)) => {}
            Err(error) if error.is_no_space() => {
                if !writer.handle_no_space(&round, &error).await {
                    return writer.discard();
                }
            }
            Err(error) => fatal(&format!("cannot append to a segment: {error}")),
        }

        // Let the WAL write the entry, and let a segment flush that waits for the lock have it.
        yield_now().await;
    }
}

fn bytes_of(round: &[QueuedBatch]) -> usize {
    round.iter().map(|batch| batch.body.len()).sum()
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
    /// The whole blocks to write.
    buf: SharedBuf,
    /// The new batches within `buf`.
    records: Bytes,
}

/// Copies the batches into an aligned buffer, after `prefix`, and patches their base offsets and
/// leader epochs. This is their only copy between the request frame and the disk.
async fn assemble(prefix: &[Bytes], round: &[QueuedBatch]) -> Assembled {
    let begin: usize = prefix.iter().map(Bytes::len).sum();
    let end = begin + bytes_of(round);
    let pieces = prefix.iter().chain(round.iter().map(|batch| &batch.body));
    let mut buf = DmaBuf::gathered_in_steps(blocks(end), pieces.map(|piece| &piece[..])).await;

    let mut at = begin;
    for QueuedBatch { body, stamp, .. } in round {
        stamp.apply(&mut buf[at..at + body.len()]);
        at += body.len();
    }

    let buf = buf.freeze();
    let records = buf.bytes().slice(begin..end);
    Assembled { buf, records }
}

/// The state of one log's writer task.
struct Writer<'a> {
    shared: &'a Rc<StorageShard>,
    log: &'a Log,
    queue: &'a BypassQueue,
}

impl Writer<'_> {
    /// Returns `false` once the log is dropped or offline, or the WAL is shutting down.
    fn can_continue(&self) -> bool {
        self.log.is_available() && !self.shared.wal.is_stopping()
    }

    /// Waits briefly for the next round to reach the size of a large batch. Each round costs a
    /// commit of the file system's journal and a WAL entry. The wait costs little, because writes
    /// are queueing at the device anyway.
    async fn linger(&self) {
        let bypass = &self.shared.bypass;
        for _ in 0..LINGER_STEPS {
            let round = self.queue.next_round(bypass.round_limits);

            // The round cannot grow if a mark or one of its limits has already ended it before the
            // end of the queue, or if the shard admits no more appends.
            let can_grow = round.len() == self.queue.len() && !self.shared.wal.is_pending_full();
            if !can_grow || bytes_of(&round) >= bypass.bytes_min {
                return;
            }
            sleep(LINGER_STEP).await;
        }
    }

    /// Writes the next round to the segment at `base`, fsyncs it, and hands its external entry to
    /// the WAL. Leaves the queue unchanged if the writer cannot continue.
    async fn write_round(&self, base: i64) -> Result<(), StorageError> {
        let Self { shared, log, queue } = *self;
        let _permit = shared.bypass.writes.acquire(1).await;
        let name = log.unflushed_segment(base).name;
        let mut lock = shared.segment_locks.lock(log, name).await;
        if !self.can_continue() {
            return Ok(());
        }

        // Open the file. A segment flush may have advanced the durable length during the wait for
        // the lock.
        let durable_len = log.unflushed_segment(base).durable_len;
        let mut segment = lock.open(shared, log, durable_len).await?;

        // Take the round only now, because more batches may have arrived meanwhile.
        let round = queue.next_round(shared.bypass.round_limits);
        let span = span_of(&round);
        let len = bytes_of(&round);
        let end_position = span.position + len as u64;
        // Do not report a huge batch as a stall: it takes long without any fault of the disk.
        queue.write_began.set((len <= ROUND_BYTES_MAX).then(now));
        segment
            .extend(shared, end_position, log.segment_bytes())
            .await?;

        // Write the backlog first, so that the file has no hole before the round.
        let first_block = span.position / BLOCK * BLOCK;
        if durable_len < first_block && !mutant::is_injected(Mutant::BypassSkipsBacklog) {
            let is_written =
                Box::pin(self.write_backlog(&segment, name, durable_len, first_block)).await?;
            if !is_written {
                return Ok(());
            }
        }

        // Write the round, together with the earlier bytes of its first block, and fsync it.
        let Some(prefix) = collect_pieces(log, base, first_block, span.position).await? else {
            self.assert_cannot_continue();
            return Ok(());
        };
        let Assembled { buf, records } = assemble(&prefix, &round).await;
        let file = &segment.file;
        let class = IoClass::Bypass;
        let written = file.write(class, first_block, &buf).await;
        written.map_err(StorageError::io("cannot write", &segment.path))?;
        if !mutant::is_injected(Mutant::BypassNotSynced) {
            let synced = file.sync(class).await;
            synced.map_err(StorageError::unsynced(&segment.path))?;
        }

        // Only now that the records are durable may the WAL refer to them.
        if self.can_continue() {
            self.commit(&round, records, footprint(buf.len()));

            // The last partial block does not count as durable in the file, because the next write
            // overwrites it. The external entry has a copy of it.
            log.record_bypassed(base, durable_len..last_block_position(end_position));
        }
        lock.keep(segment).await;
        Ok(())
    }

    /// Writes the segment's bytes `from..upto`, which earlier appends left in the WAL. Returns
    /// `false` if the writer cannot continue.
    async fn write_backlog(
        &self,
        segment: &OpenSegment,
        name: SegmentName,
        from: u64,
        upto: u64,
    ) -> Result<bool, StorageError> {
        for at in (from..upto).step_by(BACKLOG_STEP_BYTES as usize) {
            let end = upto.min(at + BACKLOG_STEP_BYTES);
            let Some(buf) = collect(self.log, name.base, at, end).await? else {
                self.assert_cannot_continue();
                return Ok(false);
            };
            let written = segment.file.write(IoClass::Bypass, at, &buf.freeze()).await;
            written.map_err(StorageError::io("cannot write", &segment.path))?;
        }
        Ok(true)
    }

    /// Asserts that unflushed data was missing only because the writer has to stop anyway.
    fn assert_cannot_continue(&self) {
        assert!(!self.can_continue(), "unflushed data must be in the WAL");
    }

    /// Hands the WAL the external entry of a round that is durable in its segment file.
    fn commit(&self, round: &[QueuedBatch], records: Bytes, memory_bytes: usize) {
        let bypass = &self.shared.bypass;
        let span = span_of(round);
        let charges = round.iter().map(|batch| bypass.charge_of(batch.body.len()));
        self.queue
            .add_uncommitted(span, charges.sum(), memory_bytes);
        bypass.uncommitted_bytes.update(|sum| sum + memory_bytes);

        let entry = PendingEntry::External(Box::new(ExternalEntry {
            log: self.log.wal_listener(),
            span,
            body: external::encode(&records, span.position),
            records,
            memory_bytes,
        }));

        let is_cached = round.iter().any(|batch| batch.is_cached);
        self.queue.hand_over(round.len(), |_| {
            self.log
                .push_to_wal(self.shared, entry, fsync_now(is_cached))
        });
        self.use_wal_reserve_if_disk_full();
    }

    /// Hands the first `count` items to the WAL as ordinary entries.
    fn pass_to_wal(&self, count: usize) {
        let Self { shared, log, queue } = *self;
        let push = |item: Queued| {
            self.release(&item);
            let is_cached = item.batch().is_some_and(|batch| batch.is_cached);
            log.push_to_wal(shared, log.wal_entry(item), fsync_now(is_cached))
        };
        queue.hand_over(count, |items| {
            let last = items.into_iter().map(push).max();
            last.expect("at least one item is handed over")
        });
        self.use_wal_reserve_if_disk_full();
    }

    /// Lets the entries that were just handed over use the WAL's reserved space if the disk is
    /// full. They would otherwise wait for a new WAL file, for which there is no space.
    fn use_wal_reserve_if_disk_full(&self) {
        if self.shared.is_full() {
            self.shared.wal.admit_pending();
        }
    }

    /// Sends the round through the WAL, whose files are already allocated, or else waits before the
    /// next attempt. Returns `false` if the shard shuts down meanwhile.
    async fn handle_no_space(&self, round: &[QueuedBatch], error: &StorageError) -> bool {
        let Self { shared, log, queue } = *self;
        if !shared.is_full() {
            tracing::warn!(
                %error,
                "not enough disk space to append to a segment; rejecting produce requests"
            );
        }
        shared.set_full(true);
        if !self.can_continue() {
            return false;
        }

        // Huge batches cannot go through the WAL, and have to wait for space.
        let fits = |batch: &&QueuedBatch| batch.body.len() <= shared.bypass.charge_max;
        match round.iter().take_while(fits).count() {
            0 => {
                let name = log.unflushed_segment(round[0].span.segment_base).name;
                let tp = log.topic_partition();
                queue.set_blocked(log_path(&shared.config.data_dir, tp, name));
                pause(shared, NO_SPACE_PAUSE).await
            }
            count => {
                self.pass_to_wal(count);
                true
            }
        }
    }

    /// Discards the queued items. None of them has been acknowledged.
    fn discard(&self) {
        // If the log is neither dropped nor offline, the cause is a shutdown.
        if self.log.is_available() {
            self.shared.bypass.has_discarded_at_shutdown.set(true);
        }
        for item in self.queue.discard(self.log.log_end_offset().0) {
            self.release(&item);
        }
    }

    /// Stops counting an item against the limit on pending bytes.
    fn release(&self, item: &Queued) {
        let len = item.batch().map_or(0, |batch| batch.body.len());
        let charge = self.shared.bypass.charge_of(len);
        self.shared.wal.release_bypassing(charge);
    }
}

/// Returns the argument for `Wal::push` that fsyncs an entry at once, even if it is write-cached
/// (`write.caching`). A caller may have begun to wait for durability while the entry was queued
/// here. The entry had no WAL batch then, so that wait could not request the fsync.
fn fsync_now(is_cached: bool) -> Option<Duration> {
    is_cached.then_some(Duration::ZERO)
}
