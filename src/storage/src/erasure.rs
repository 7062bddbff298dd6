//! Erases the copies of deleted records from the WAL files and the staging buffer.
//!
//! Deleting a segment leaves its records in the WAL until later appends overwrite them, which on a
//! quiet shard may be never. Every deletion is therefore [recorded](record_deletion), and *marks*
//! the WAL files that have those records with a deadline. A busy WAL overwrites such a file in
//! time, which clears the mark. Otherwise the shard turns the ring early:
//!
//! ```text
//!                 marked file    next file
//!   before       [ x A x x    ] [            ]     x is deleted, and A is live
//!   1. close     [ x A x x    ] [ -          ]     the next batch, if only a no-op, moves on
//!   2. free      [ x A x x    ] [ - A        ]     as for any oldest file, with a checkpoint
//!   3. recycle   [ 0 0 0 0    ] [ - A        ]     zeros over the used part, then a new header
//! ```
//!
//! Only a freed file is overwritten, and recovery starts after that file. A crash at any step
//! therefore leaves a state that the ordinary reuse of files also produces.
//!
//! A task runs only while something is marked. It advances the *horizon*, the time up to which
//! deadlines are due, and erases the staging buffer. The [segment flush](crate::segment_flush) task
//! closes and frees the files, and the WAL's preallocator writes the zeros.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use tailwater_shards::{Instant, YieldBudget, now, spawn};

use crate::background::pause;
use crate::ids::TopicPartition;
use crate::storage::StorageShard;
use crate::wal::WalSeq;

/// The end offset of a deletion that may concern any record of a log.
pub(crate) const ALL_OFFSETS: i64 = i64::MAX;

/// The number of checks within the erase delay. A WAL that has no write between two checks is idle.
const CHECKS_PER_DELAY: u32 = 12;

/// A deletion of some of a log's records below `end_offset`.
struct Deletion {
    tp: TopicPartition,
    end_offset: i64,
    deadline: Instant,
    /// The last WAL batch that may have the records.
    wal_seq: WalSeq,
}

/// A shard's erasure state, apart from the marks, which the WAL keeps.
#[derive(Default)]
pub(crate) struct Erasure {
    /// The deletions that have not marked the WAL yet, oldest first. The segment flush task empties
    /// the queue on each of its turns.
    deletions: RefCell<VecDeque<Deletion>>,
    is_task_running: Cell<bool>,
}

/// Schedules the erasure of a log's deleted records, which are all below `end_offset`. The log's
/// tail must no longer have them, because they would be relocated.
pub(crate) fn record_deletion(shared: &Rc<StorageShard>, tp: TopicPartition, end_offset: i64) {
    let delay = Duration::from_millis(shared.config.erase_delay_ms);
    shared.erasure.deletions.borrow_mut().push_back(Deletion {
        tp,
        end_offset,
        deadline: now() + delay,
        wal_seq: shared.wal.last_wal_seq(),
    });
    shared.wal.signals.needs_segment_flush.notify_one();

    if !shared.erasure.is_task_running.replace(true) {
        spawn("erasure", run(Rc::clone(shared), delay)).detach();
    }
}

/// Marks the copies of the recorded deletions. Only the segment flush task may call this, because
/// no relocation may be in flight: it could copy deleted records to a file that is not marked.
pub(crate) async fn mark_deletions(shared: &StorageShard) {
    // A queued append would likewise reach a file, or the staging buffer, after the marking.
    let is_in_wal = |deletion: &mut Deletion| shared.wal.is_written(deletion.wal_seq);

    let mut yield_budget = YieldBudget::default();
    loop {
        let next = shared
            .erasure
            .deletions
            .borrow_mut()
            .pop_front_if(is_in_wal);
        let Some(deletion) = next else { return };
        shared
            .wal
            .mark_deleted(deletion.tp, deletion.end_offset, deletion.deadline);
        yield_budget.spend(16).await;
    }
}

/// Advances the horizon until nothing is left to erase, or the shard shuts down.
async fn run(shared: Rc<StorageShard>, delay: Duration) {
    let wal = &shared.wal;
    let interval = (delay / CHECKS_PER_DELAY).max(Duration::from_millis(1));
    while !shared.erasure.deletions.borrow().is_empty() || wal.has_deleted_records() {
        let paused_at = now();
        let end_lsn = wal.end_lsn();
        if !pause(&shared, interval).await {
            break;
        }

        // An idle WAL overwrites nothing, so waiting for the deadlines would save no write.
        let is_idle = wal.end_lsn() == end_lsn;
        let horizon = if is_idle { paused_at + delay } else { now() };
        wal.advance_erasure_horizon(horizon);
        wal.signals.needs_segment_flush.notify_one();
        wal.erase_staging_if_due(horizon).await;
    }
    shared.erasure.is_task_running.set(false);
}
