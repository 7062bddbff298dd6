//! Periodic per-shard maintenance: retention and free disk space monitoring.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, select};
use tailwater_shards::{timeout, wall_clock_ms, yield_now};

use crate::deletion;
use crate::log::Log;
use crate::storage::{StorageShard, free_bytes};

/// Interval between free space checks. A check also runs when half of the shard's disk budget is used.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum disk budget at which appends resume after the disk was full.
const RESUME_BYTES_MIN: u64 = 64 << 10;

/// Free space beyond the reserve below which deletions are not paced, so that they stay ahead of appends.
const PACED_DELETION_FREE_BYTES_MIN: u64 = 2 << 30;

/// Sleeps for `duration`. Returns `false` immediately if the shard shuts down.
pub(crate) async fn pause(shared: &StorageShard, duration: Duration) -> bool {
    if shared.stopping.get() {
        return false;
    }
    let _ = timeout(duration, shared.stop.notified()).await;
    !shared.stopping.get()
}

/// Enforces `retention.ms` and `retention.bytes` by deleting whole segments.
pub(crate) async fn retain(shared: Rc<StorageShard>) {
    let interval = Duration::from_millis(shared.config.retention_interval_ms.max(1));
    while pause(&shared, interval).await {
        let logs: Vec<_> = shared.logs.borrow().values().cloned().collect();
        for log in logs {
            let now_ms = wall_clock_ms();
            if let Some(newest_ms) = log.future_timestamp_blocking_retention(now_ms) {
                let partition = log.topic_partition();
                tracing::warn!(%partition, newest_ms, "a record timestamp in the future prevents retention.ms from deleting a segment");
            }
            let from = log.retained_from(now_ms);
            if from > log.log_start() {
                // Ignore the error: an offline log keeps its data.
                drop(log.advance_log_start(from));
                yield_now().await;
            }
        }
    }
}

/// Monitors free disk space, rejecting appends before the disk is full and accepting them again once space is
/// available. Also closes idle segment files, which may hold the space of deleted segments.
pub(crate) async fn watch_disk(shared: Rc<StorageShard>) {
    let mut was_full = false;
    loop {
        shared.segment_locks.close_unused();
        // The sample may or may not include the appends that are in flight while it is taken.
        let pending_before = shared.wal.pending_bytes();
        if let Some(free) = free_bytes(&shared.config).await {
            let reserve = shared.config.disk_reserve_bytes;
            // Without space for another WAL file, appends would block waiting for one instead of being rejected.
            let short = free < reserve + shared.wal.file_bytes();
            let pending = pending_before.max(shared.wal.pending_bytes()) as u64;
            let unflushed: u64 = shared.logs.borrow().values().map(Log::unflushed).sum();
            shared
                .disk_budget
                .refresh(free.saturating_sub(reserve), unflushed + pending);
            let stays = shared.is_full() && shared.disk_budget.left() < RESUME_BYTES_MIN;
            let full = free < reserve || (short && shared.wal.is_starved()) || stays;
            if full != was_full {
                match full {
                    true if shared.config.in_memory_bytes.is_some() => {
                        tracing::warn!("--in-memory-size is used up; rejecting produce requests");
                    }
                    true => tracing::warn!(
                        free,
                        reserve,
                        "free disk space is too low for --disk-reserve; rejecting produce requests"
                    ),
                    false => tracing::info!(
                        free,
                        reserve,
                        "free disk space recovered; accepting produce requests"
                    ),
                }
            }
            shared.drops.expire_quarantine(full || short);
            deletion::set_needs_space(
                full || free < reserve.saturating_add(PACED_DELETION_FREE_BYTES_MIN),
            );
            was_full = full;
            shared.set_full(full);
            shared.wal.set_growth_stopped(short);
        }
        let refresh_requested = pin!(shared.disk_budget.refresh_requested.notified());
        let paused = pin!(pause(&shared, WATCH_INTERVAL));
        if let Either::Left((false, _)) = select(paused, refresh_requested).await {
            break;
        }
    }
}
