//! The task that writes a log's large appends directly to their segment file. The write-ahead log
//! (WAL) then needs only a description of the records, so they are not written twice.
//!
//! [`Writer::run`] empties the log's *bypass queue* one *round* at a time. A round is the leading
//! batches of the queue, which share one write and one fsync.
//!
//! - A large round is [written to the segment file](super::segment_writer). The WAL gets an
//!   *external entry*, which describes its records.
//! - A small round is passed to the WAL as ordinary entries. So is a *mark*, an entry without
//!   records, such as a new log start offset.
//!
//! As in the WAL, a failed write or fsync terminates the process, unless the cause is that a full
//! disk has no space for the segment to grow.

use std::rc::Rc;
use std::time::Duration;

use tailwater_shards::{fatal, is_wal_bandwidth_scarce, sleep, yield_now};

use super::queue::{BypassQueue, Queued, QueuedBatch};
use super::segment_writer::write_rounds;
use crate::background::pause;
use crate::error::StorageError;
use crate::log::Log;
use crate::segment::log_path;
use crate::segment_flush::NO_SPACE_PAUSE;
use crate::storage::StorageShard;

/// While bandwidth is scarce, a round waits up to this many times for more batches.
const LINGER_STEPS: u32 = 8;
const LINGER_STEP: Duration = Duration::from_millis(1);

pub(super) fn bytes_of(round: &[QueuedBatch]) -> usize {
    round.iter().map(|batch| batch.body.len()).sum()
}

/// The state of one log's writer task.
#[derive(Clone)]
pub(super) struct Writer {
    pub(super) shared: Rc<StorageShard>,
    pub(super) log: Log,
    pub(super) queue: Rc<BypassQueue>,
}

impl Writer {
    /// Writes and hands over the queue's items until it is empty, and then closes it.
    pub(super) async fn run(&self) {
        let Self { shared, queue, .. } = self;
        while !queue.close_if_empty() {
            if is_wal_bandwidth_scarce() {
                self.linger().await;
            }
            if !self.can_continue() {
                return self.discard();
            }

            // A mark, or a round that is not worth a write of its own, goes through the WAL.
            let round = queue.next_round(shared.bypass.round_limits);
            let is_large = self.is_large(&round);
            queue.was_last_round_large.set(is_large);
            if !is_large {
                // The round is empty if the first item is a mark. Pass that one item then.
                self.pass_to_wal(round.len().max(1));
                continue;
            }

            let written = write_rounds(self, round[0].span.segment_base).await;
            queue.write_began.set(None);
            match written {
                // If the log has gone offline, the next iteration discards the queue.
                Ok(()) | Err(StorageError::Offline(_)) => {}
                Err(error) if error.is_no_space() => {
                    if !self.handle_no_space(&error).await {
                        return self.discard();
                    }
                }
                Err(error) => fatal(&format!("cannot append to a segment: {error}")),
            }

            // Let a segment flush that waits for the lock have it.
            yield_now().await;
        }
    }

    /// Returns whether a round is written directly to its segment. If the disk lacks the bandwidth
    /// to write everything twice, a smaller round qualifies.
    pub(super) fn is_large(&self, round: &[QueuedBatch]) -> bool {
        let bypass = &self.shared.bypass;
        let bytes_min = if is_wal_bandwidth_scarce() {
            bypass.run_bytes_min
        } else {
            bypass.bytes_min
        };
        bytes_of(round) >= bytes_min && !round.iter().all(|batch| bypass.prefers_wal(batch))
    }

    /// Returns `false` once the log is dropped or offline, or the WAL is shutting down.
    pub(super) fn can_continue(&self) -> bool {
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

    /// Hands the first `count` items to the WAL as ordinary entries.
    fn pass_to_wal(&self, count: usize) {
        let Self { shared, log, queue } = self;
        let push = |item: Queued| {
            self.release(&item);
            let is_cached = item.batch().is_some_and(QueuedBatch::is_cached);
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
    pub(super) fn use_wal_reserve_if_disk_full(&self) {
        if self.shared.is_full() {
            self.shared.wal.admit_pending();
        }
    }

    /// Sends the next round through the WAL, whose files are already allocated, or else waits before the
    /// next attempt. Returns `false` if the shard shuts down meanwhile.
    async fn handle_no_space(&self, error: &StorageError) -> bool {
        let Self { shared, log, queue } = self;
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
        let round = queue.next_round(shared.bypass.round_limits);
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

        for round in self.queue.unsynced_rounds() {
            let uncommitted_bytes = &self.shared.bypass.uncommitted_bytes;
            uncommitted_bytes.update(|sum| sum - round.memory_bytes);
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
pub(super) fn fsync_now(is_cached: bool) -> Option<Duration> {
    is_cached.then_some(Duration::ZERO)
}
