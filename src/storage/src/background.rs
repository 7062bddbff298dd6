//! Periodic per-shard maintenance: retention, free disk space monitoring and directory removal.

use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{Either, select};
use tailwater_shards::{dir, timeout, wall_clock_ms, yield_now};

use crate::encryption::remove_topic_directory;
use crate::log::Log;
use crate::segment::writer::shrink_before_delete;
use crate::storage::{StorageShard, free_bytes};

/// Interval between free space checks. A check also runs when half of the shard's disk budget is used.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum disk budget at which appends resume after the disk was full.
const RESUME_BYTES_MIN: u64 = 64 << 10;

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

/// Removes directories recursively, truncating large files incrementally first.
pub(crate) async fn remove_directories(paths: Vec<PathBuf>) {
    for path in paths {
        let mut pending = vec![path.clone()];
        while let Some(next) = pending.pop() {
            for entry in dir::list(&next).await.unwrap_or_default() {
                let child = next.join(&entry.name);
                if entry.is_dir {
                    pending.push(child);
                } else {
                    shrink_before_delete(&child).await;
                }
            }
        }
        match dir::remove_dir_all(&path).await {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                tracing::warn!(%error, path = %path.display(), "failed to remove directory");
            }
            _ => {}
        }
        // Remove the topic's directory with its last partition, but only if it is empty: shards that have not seen the
        // deletion yet may still be writing other partitions.
        if let Some(parent) = path.parent() {
            let is_topic = parent
                .file_name()
                .and_then(|name| name.to_str())
                .is_some_and(|name| uuid::Uuid::try_parse(name).is_ok());
            if is_topic {
                remove_topic_directory(parent).await;
            }
        }
    }
}
