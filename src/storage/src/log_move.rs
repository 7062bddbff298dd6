//! Moves logs from one shard, the *source*, to another, the *target*, while the broker runs. See
//! docs/internals/storage.md.
//!
//! A move is like a truncation at the log end offset, whose *checkpoint* (the stored state of a
//! shard's logs) the target writes. The log gets a new *timeline*, so recovery ignores its entries
//! in the source's write-ahead log (WAL), and prefers the target's checkpoint entry. No segment
//! file is copied or renamed.
//!
//! | shard | call | effect |
//! |---|---|---|
//! | source | [`Storage::flush_before_move`] | Flushes most records, while appends continue |
//! | source | [`Log::begin_move`] | The log rejects changes |
//! | source | [`Storage::complete_moving_logs`] | All records are in complete segments |
//! | source | [`Storage::release_log`] | The log's state becomes a [`MovedLog`] |
//! | target | [`Storage::adopt_log`] | The log can be read |
//! | target | [`Storage::store_adopted_logs`] | The move is durable, and the log accepts changes |
//! | source | [`Storage::forget_released_logs`] | A *tombstone* cancels the source's entries |
//!
//! [`Log::end_move`] abandons a move at any point before the release.
//!
//! Invariants:
//!
//! - The source's checkpoints list a released log until the target's checkpoint is durable.
//! - Until then, the target changes neither the log nor its files.
//!
//! The `mutant::` calls inject deliberate bugs, which only the simulator's self-test enables.

use std::time::Duration;

use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{sleep, timeout};

use crate::checkpoint::checkpointer::checkpoint_with_retry;
use crate::erasure::{ALL_OFFSETS, record_deletion};
use crate::error::StorageError;
use crate::ids::TopicPartition;
use crate::log::{Log, LogCheckpoint};
use crate::segment_flush::flush_for_move;
use crate::storage::{Storage, StorageShard};

/// The amount of unflushed data from which a log is flushed ahead of its move. Less would not
/// shorten the move enough to justify another fsync.
const EARLY_FLUSH_BYTES_MIN: u64 = 128 << 10;
/// The longest wait for a moving log's appends and compaction to end.
const QUIESCE_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval at which a move checks whether the cleaner has left its logs.
const CLEANER_CHECK_INTERVAL: Duration = Duration::from_millis(1);

/// The state of a log between two shards.
#[derive(Debug)]
pub struct MovedLog {
    entry: LogCheckpoint,
    /// The current leader epoch, which `entry` lacks if the epoch has no start offset.
    leader_epoch: i32,
}

impl Storage {
    /// Returns the partition's log, if this shard has one.
    #[must_use]
    pub fn find_log(&self, tp: TopicPartition) -> Option<Log> {
        self.shared().logs.borrow().get(&tp).cloned()
    }

    /// Waits until everything that is queued for the WAL is durable.
    ///
    /// # Errors
    /// Fails if the shard shuts down.
    pub async fn sync_wal(&self) -> Result<(), StorageError> {
        let wal = &self.shared().wal;
        wal.durable(wal.last_wal_seq()).await
    }

    /// Flushes the bulk of these logs to their segments, so that their move has little left to
    /// write while they reject appends.
    ///
    /// # Errors
    /// Fails if the disk is full.
    pub async fn flush_before_move(&self, logs: &[Log]) -> Result<(), StorageError> {
        if self.is_full() {
            return Err(StorageError::DiskFull);
        }

        let large: Vec<&Log> = logs
            .iter()
            .filter(|log| log.unflushed() >= EARLY_FLUSH_BYTES_MIN)
            .collect();
        Box::pin(flush_for_move(self.shared(), &large)).await
    }

    /// Writes all records of these [moving](Log::begin_move) logs to complete segments. Afterwards,
    /// [`Log::can_be_released`] tells for which logs that has succeeded. None can be released if
    /// their appends or their compaction do not end within a second.
    ///
    /// # Errors
    /// Fails if the disk is full or the shard shuts down.
    pub async fn complete_moving_logs(&self, logs: &[Log]) -> Result<(), StorageError> {
        let shared = self.shared();

        // A compaction pass stops by itself when it sees that its log is moving.
        let quiesce = async {
            for log in logs {
                log.drain_bypass().await?;
            }
            self.sync_wal().await?;
            while logs.iter().any(Log::is_being_compacted) {
                sleep(CLEANER_CHECK_INTERVAL).await;
            }
            Ok::<_, StorageError>(())
        };
        let Ok(quiesced) = timeout(QUIESCE_TIMEOUT, quiesce).await else {
            return Ok(());
        };
        quiesced?;

        // Close the active segments, so that the target starts new files.
        let logs: Vec<&Log> = logs.iter().collect();
        for log in &logs {
            log.close_active();
        }
        Box::pin(flush_for_move(shared, &logs)).await?;
        for log in logs {
            log.mark_quiescent();
        }
        Ok(())
    }

    /// Removes a log from this shard, and returns its state for [`Self::adopt_log`]. The log's
    /// handles behave like those of a dropped log afterwards.
    ///
    /// # Panics
    /// Panics unless the log [can be released](Log::can_be_released).
    pub fn release_log(&self, log: &Log) -> MovedLog {
        assert!(log.can_be_released(), "the log is not ready to move");
        let shared = self.shared();
        let tp = log.topic_partition();

        // This shard may free the WAL files with the log's records before the target has taken its
        // checkpoint. Its own checkpoints must therefore still have the log's final state.
        let entry = log.checkpoint_entry();
        if !mutant::is_injected(Mutant::ReleasedLogNotCheckpointed) {
            let mut released = shared.checkpoints.released.borrow_mut();
            released.insert(tp, entry.clone());
        }

        shared.logs.borrow_mut().remove(&tp);
        log.set_dropped();
        shared.cache.forget(tp, None);

        // This shard will not learn of later deletions, so its WAL must not keep the records.
        record_deletion(shared, tp, ALL_OFFSETS);
        MovedLog {
            entry,
            leader_epoch: log.leader_epoch(),
        }
    }

    /// Installs a log that another shard has released, in a new timeline. The log can be read at
    /// once, and rejects changes until [`Self::store_adopted_logs`] has returned. Like a recovered
    /// log, it deletes nothing until it is [configured](Log::configure).
    pub fn adopt_log(&self, moved: MovedLog) -> Log {
        let shared = self.shared();
        let mut entry = moved.entry;
        let tp = entry.tp;
        assert!(!self.has_log(tp), "{tp} has a log on two shards");

        entry.timeline = entry.timeline.next();
        shared.checkpoints.remove_tombstone(tp);
        let log = shared.install_log(tp, entry.into(), StorageShard::unopened_config(), &[]);
        log.observe_epoch(moved.leader_epoch);
        log.begin_adoption();
        log
    }

    /// Makes the adoption of these logs durable, and lets them accept changes. Waits while the disk
    /// has no space for a checkpoint.
    ///
    /// # Errors
    /// Fails if the shard shuts down. Recovery then finds each log in either shard's checkpoint.
    pub async fn store_adopted_logs(&self, logs: &[Log]) -> Result<(), StorageError> {
        let shared = self.shared();
        if logs.is_empty() {
            return Ok(());
        }

        if !mutant::is_injected(Mutant::MoveNotCheckpointed) {
            Box::pin(checkpoint_with_retry(shared)).await?;
        }
        for log in logs {
            log.end_adoption(shared);
        }
        Ok(())
    }

    /// Replaces the entries of all released logs by tombstones, and waits until that is durable.
    /// Call this only when the target has stored the logs and then [synced](Self::sync_wal) its
    /// WAL.
    ///
    /// # Errors
    /// Fails if the shard shuts down.
    pub async fn forget_released_logs(&self) -> Result<(), StorageError> {
        let shared = self.shared();
        let released = shared.checkpoints.released.take();
        if released.is_empty() || mutant::is_injected(Mutant::MoveLeavesNoTombstone) {
            return Ok(());
        }

        // A tombstone cancels what is below its timeline, and the target's entry is not.
        for (tp, entry) in released {
            let mut dropped = shared.checkpoints.dropped.borrow_mut();
            dropped.push((tp, entry.timeline.next()));
        }
        Box::pin(checkpoint_with_retry(shared)).await
    }
}
