//! Periodic per-shard maintenance: retention and free disk space monitoring.
//!
//! Each shard runs [`retain`] and [`watch_disk`] as background tasks until it shuts down.
//!
//! [`retain`] only advances log start offsets; another task deletes the files. [`watch_disk`] keeps
//! a *reserve* of disk space free. At each sample it gives the shard a *budget*, the bytes that
//! appends may use until the next sample.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, select};
use tailwater_shards::{YieldBudget, expiry_clock_ms, timeout, yield_now};

use crate::deletion;
use crate::full_wal_log::FullWalLog;
use crate::storage::{StorageShard, free_bytes};

/// Interval between free space checks. A check also runs when a quarter of the shard's disk budget
/// is used.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum disk budget at which appends resume after the disk was full.
const RESUME_BYTES_MIN: u64 = 64 << 10;

/// Free space beyond the reserve below which deletions are not paced, so that they stay ahead of
/// appends.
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
        let mut work = YieldBudget::default();
        for log in logs {
            work.spend(1).await;

            let now_ms = expiry_clock_ms();
            if let Some(now_ms) = now_ms
                && let Some(newest_ms) = log.take_future_timestamp_warning(now_ms)
            {
                let partition = log.topic_partition();
                tracing::warn!(
                    %partition,
                    newest_ms,
                    "a record timestamp in the future prevents retention.ms from deleting a \
                     segment"
                );
            }

            let new_log_start = log.retained_from(now_ms);
            if new_log_start > log.log_start() {
                let limit = if log.retained_from(None) == new_log_start {
                    "retention.bytes"
                } else {
                    "retention.ms"
                };
                // Ignore the error: an offline log keeps its data.
                drop(log.expire_before(new_log_start, limit));
                yield_now().await;
            }
        }
    }
}

/// Monitors free disk space, rejecting appends before the disk is full and accepting them again
/// once space is available. Also closes idle segment files and deletes unneeded spare files, which
/// hold the space of deleted segments, and logs a full WAL.
pub(crate) async fn watch_disk(shared: Rc<StorageShard>) {
    let mut was_rejecting = false;
    let mut full_wal_log = FullWalLog::default();
    loop {
        shared.segment_locks.close_unused();

        // The sample may or may not include the appends that are in flight while it is taken. To be
        // safe, count the larger of the amounts before and after it.
        let pending_before = shared.wal.pending_bytes();
        if let Some(free) = measure_free_bytes(&shared, &mut full_wal_log).await {
            // Renew the budget. Accepted appends that are only in memory (`pending`) or in the
            // write-ahead log (`unflushed`) still need space in their segment files, so subtract
            // them.
            let reserve = shared.config.disk_reserve_bytes;
            let pending = pending_before.max(shared.wal.pending_bytes()) as u64;
            let unflushed = shared.unflushed_bytes();
            shared
                .disk_budget
                .refresh(free, reserve, unflushed + pending);

            // Count the disk as full if the WAL needs another file and has no space for it.
            // Otherwise appends would block waiting for the file instead of being rejected.
            let lacks_wal_space = free < reserve + shared.wal.file_bytes();
            let is_wal_blocked = lacks_wal_space && shared.wal.is_starved();

            // Once the disk is full, it stays so until there is a useful budget again.
            let is_still_full = shared.is_full() && shared.disk_budget.left() < RESUME_BYTES_MIN;
            let is_full = free < reserve || is_wal_blocked || is_still_full;
            let is_rejecting = is_full && !shared.is_eviction_expected.get();
            if is_rejecting != was_rejecting {
                log_fullness_change(&shared, is_rejecting, free);
            }
            was_rejecting = is_rejecting;

            // If space is short, delete the files that are kept from discarded replicas, delete
            // without pauses, and create no more WAL files.
            shared.drops.expire_quarantine(is_full || lacks_wal_space);
            deletion::set_needs_space(
                is_full || free < reserve.saturating_add(PACED_DELETION_FREE_BYTES_MIN),
            );
            shared.set_full(is_full);
            shared.wal.set_growth_stopped(lacks_wal_space);
        }
        shared.spare_files.expire(&shared);
        full_wal_log.check(&shared);

        // Sample again after the interval, or earlier if appends have used much of the budget.
        let refresh_requested = pin!(shared.disk_budget.refresh_requested.notified());
        let paused = pin!(pause(&shared, WATCH_INTERVAL));
        if let Either::Left((is_running, _)) = select(paused, refresh_requested).await
            && !is_running
        {
            break;
        }
    }
}

/// Returns the free disk space. The measurement can queue behind a slow disk, which is when the WAL
/// fills, so `full_wal_log` is kept up to date meanwhile.
async fn measure_free_bytes(shared: &StorageShard, full_wal_log: &mut FullWalLog) -> Option<u64> {
    let mut measurement = pin!(free_bytes(&shared.config));
    loop {
        match timeout(WATCH_INTERVAL, measurement.as_mut()).await {
            Ok(free) => return free,
            Err(_) => full_wal_log.check(shared),
        }
    }
}

/// Logs that the disk has become full or has space again. `free` is the free space in bytes.
fn log_fullness_change(shared: &StorageShard, is_full: bool, free: u64) {
    let reserve = shared.config.disk_reserve_bytes;
    if !is_full {
        tracing::info!(
            free,
            reserve,
            "free disk space recovered; accepting produce requests"
        );
    } else if shared.config.in_memory_bytes.is_some() {
        tracing::warn!("--in-memory-size is used up; rejecting produce requests");
    } else {
        tracing::warn!(
            free,
            reserve,
            "free disk space is too low for --disk-reserve; rejecting produce requests"
        );
    }
}
