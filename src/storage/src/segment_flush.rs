//! The segment flush task. Appends are written to the shard's write-ahead log (WAL) first, and are
//! *unflushed* until this task has copied them to their segment files, which frees WAL space.
//!
//! A shard's WAL is a ring of files. The oldest file can be reused once it holds no *live* data,
//! meaning records that are neither in a segment file nor in a newer WAL file. [`run_flush_task`]
//! flushes a log to its segment whenever enough of its data has accumulated, or is about to be
//! [evicted](eviction) from memory. When the WAL fills up, the task also moves the remaining live
//! data out of the oldest file ([`free_oldest_file`]).
//!
//! # Example
//!
//! The oldest file holds 900 KiB of live data from log A, and 2 KiB from log B:
//!
//! ```text
//!             file 7 (oldest)     file 8     file 9 (head)
//!   before   [ A A B A A A ]     [ ... ]    [ ...       ]
//!              |   |                               ^
//!              |   '-- 2. relocate ----------------'
//!              '-- 1. flush --> A's segment file
//!
//!   after      free              [ ... ]    [ ...  B    ]
//!                                ^ 3. checkpoint: replay starts here
//! ```
//!
//! 1. A's data is written to its segment and fsynced.
//! 2. B's data is too small to justify a write and an fsync of its own. It is *relocated*: copied
//!    to the head of the WAL, where it shares a write with other small logs.
//! 3. A *checkpoint*, the state from which recovery starts, records A's new segment length, and
//!    that replay of the WAL starts at file 8.
//! 4. File 7 returns to the ring.
//!
//! After a crash before step 3 is durable, recovery still replays file 7, which is unchanged. After
//! a later crash, it finds A in the segment and B in file 9.
//!
//! Each shard has one such task. It works sequentially, except that it flushes up to four logs
//! concurrently. As in the WAL, a failed write or fsync terminates the process, unless the cause is
//! a write to a full disk.
//!
//! In the code, an *extent* is a run of one log's record batches in the WAL, an *LSN* is a position
//! in the WAL, and a *generation* is one run of the broker.

mod eviction;
mod group;
mod previous;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tailwater_shards::{YieldBudget, fatal, yield_now};

pub(crate) use self::previous::PreviousGenerations;
use self::previous::{remove_previous_generations, retire_previous_generations};
use crate::checkpoint::checkpointer::{CheckpointKind, checkpoint, covers_metadata};
use crate::config::BLOCK;
use crate::erasure;
use crate::error::StorageError;
use crate::ids::TopicPartition;
use crate::log::{Log, ReadBack, WalExtent};
use crate::segment::writer::{entry_body, flush_segments, remove_segment};
use crate::storage::StorageShard;
use crate::wal::file::WalFile;
use crate::wal::format::ENTRY_HEADER_BYTES;
use crate::wal::ring::{FREE_FROM_PERCENT, RESERVE_DIVISOR, URGENT_FROM_PERCENT};
use crate::wal::write_queue::{LogSpan, Relocation, RelocationGroup};

/// Maximum size of an extent that is formed by merging adjacent ones during relocation (copying to
/// the head of the WAL).
const RELOCATION_BYTES_MAX: u64 = 64 << 10;
/// Bytes that may be queued for copying to the head of the WAL before the task waits for the copies
/// to be durable. This bounds their memory.
const RELOCATION_ROUND_BYTES: u64 = 4 << 20;

/// Number of logs flushed concurrently, so that one can wait for its fsync while others copy and
/// write.
pub(crate) const CONCURRENT_FLUSHES_MAX: usize = 4;

/// Delay before retrying after the disk was full.
pub(crate) const NO_SPACE_PAUSE: Duration = Duration::from_millis(500);

/// Runs the segment flush task until shutdown. On a full disk it waits for space: the data stays in
/// the WAL, no WAL file is freed, and appends are rejected.
pub(crate) async fn run_flush_task(shared: Rc<StorageShard>) {
    loop {
        match flush_until_shutdown(&shared).await {
            Ok(()) | Err(StorageError::ShuttingDown) => return,
            Err(error) if error.is_no_space() => {
                if !shared.is_full() {
                    tracing::warn!(
                        %error,
                        "not enough disk space to flush WAL data to segments; rejecting produce \
                         requests"
                    );
                }
                shared.set_full(true);
                if !crate::background::pause(&shared, NO_SPACE_PAUSE).await {
                    return;
                }
            }
            Err(error) => fatal(&format!("segment flush failed: {error}")),
        }
    }
}

/// Does all work that is due and then waits to be notified, until shutdown or the first error.
async fn flush_until_shutdown(shared: &Rc<StorageShard>) -> Result<(), StorageError> {
    while !shared.stopping.get() {
        // Subscribe before working, so that a notification during the work is not lost.
        let notified = shared.wal.signals.needs_segment_flush.notified();

        // Delete the segments that retention has released, and then deal with the WAL files that
        // previous generations have left.
        trim(shared).await?;
        erasure::mark_deletions(shared).await;
        if shared.previous.is_needed.get() {
            Box::pin(retire_previous_generations(shared)).await?;
        }
        if shared.previous.is_removable.get() {
            Box::pin(remove_previous_generations(shared)).await?;
        }
        if !shared.needs_segment_flush.borrow().is_empty() {
            flush_large_logs(shared).await?;
        }
        if let Some(horizon) = shared.wal.take_eviction_horizon() {
            Box::pin(eviction::flush_before_eviction(shared, horizon)).await?;
        }

        // Free one WAL file if the WAL is filling up or appends already wait for space (it is
        // *starved*), or if deleted records must be erased. Then check for other work again.
        let mut freed = false;
        if (shared.wal.used_percent() >= FREE_FROM_PERCENT || shared.wal.is_starved())
            && let Some(oldest) = shared.wal.oldest_file()
        {
            let at_limit = AtRelocationLimit::CloseSegments;
            freed = Box::pin(free_oldest_file(shared, &oldest, at_limit)).await?;
        } else if shared.wal.is_erasure_due() && !shared.is_full() {
            freed = Box::pin(turn_ring(shared)).await?;
        }
        if freed {
            // Let other tasks run between two files, unless the WAL is nearly full.
            if shared.wal.used_percent() < URGENT_FROM_PERCENT {
                yield_now().await;
            }
            continue;
        }

        // Nothing can be done now. While files remain to be retired or erased, ask to be woken by
        // every WAL fsync, because that work may be waiting for one.
        let has_previous_generations =
            shared.previous.is_needed.get() || shared.previous.is_removable.get();
        shared
            .wal
            .signals
            .flush_task_ignores_fsyncs
            .set(!has_previous_generations && !shared.wal.is_erasure_due());
        notified.await;
    }
    Ok(())
}

/// Logs and ignores the error of an offline log. Other errors are disk failures and are returned.
fn ignore_offline<T: Default>(result: Result<T, StorageError>) -> Result<T, StorageError> {
    match result {
        Err(StorageError::Offline(corruption)) => {
            tracing::error!(%corruption, "skipping segment flush of corrupt log");
            Ok(T::default())
        }
        other => other,
    }
}

/// Flushes one log to its segments, once a flush permit is available.
async fn flush_log(shared: &Rc<StorageShard>, log: &Log) -> Result<u64, StorageError> {
    let _permit = shared.flush_permit().await;
    ignore_offline(flush_segments(shared, log).await)
}

/// Flushes the logs that have a large amount of unflushed data. Handles at most as many logs as are
/// queued on entry, so that other work is not starved, and skips logs that were flushed after being
/// queued.
async fn flush_large_logs(shared: &Rc<StorageShard>) -> Result<(), StorageError> {
    let mut logs_left = shared.needs_segment_flush.borrow().len();
    let next = |busy: &BTreeSet<TopicPartition>| {
        let mut needs_segment_flush = shared.needs_segment_flush.borrow_mut();
        let logs = shared.logs.borrow();

        // Forget the logs that were dropped or flushed after being queued.
        needs_segment_flush.retain(|tp| logs.get(tp).is_some_and(Log::needs_flush));
        let next = needs_segment_flush
            .iter()
            .find(|tp| !busy.contains(tp))
            .copied()?;

        // Stop once as many logs as were queued on entry have been handed out.
        logs_left = logs_left.checked_sub(1)?;
        needs_segment_flush.remove(&next);
        Some(next)
    };

    let requeue = |tp| {
        shared.needs_segment_flush.borrow_mut().insert(tp);
    };
    flush_logs(shared, next, requeue).await
}

/// Flushes the logs that `next` returns, up to [`CONCURRENT_FLUSHES_MAX`] at a time. `next`
/// receives the logs being flushed and must not return one of them. `failed` is called for each log
/// whose flush failed. Returns the first error after all started flushes have finished.
async fn flush_logs(
    shared: &Rc<StorageShard>,
    mut next: impl FnMut(&BTreeSet<TopicPartition>) -> Option<TopicPartition>,
    failed: impl Fn(TopicPartition),
) -> Result<(), StorageError> {
    let mut busy = BTreeSet::new();
    let mut writes = FuturesUnordered::new();
    let mut result = Ok(());
    loop {
        // Start flushes up to the limit. After a failure, only finish those that have started.
        while result.is_ok() && !shared.stopping.get() && busy.len() < CONCURRENT_FLUSHES_MAX {
            let Some(tp) = next(&busy) else { break };
            let log = shared.logs.borrow().get(&tp).cloned();
            if let Some(log) = log {
                busy.insert(tp);
                writes.push(async move { (tp, flush_log(shared, &log).await) });
            }
        }

        // Wait for any flush to finish.
        let Some((tp, written)) = writes.next().await else {
            return result;
        };
        busy.remove(&tp);
        if let Err(error) = written {
            failed(tp);
            result = result.and(Err(error));
        }
    }
}

/// Flushes logs that are about to move to another shard, at full speed and with shared fsyncs.
/// Fails if the disk is full or the shard shuts down.
pub(crate) async fn flush_for_move(
    shared: &Rc<StorageShard>,
    logs: &[&Log],
) -> Result<(), StorageError> {
    shared.is_flushing_for_move.set(true);
    let flush = async {
        // Flush in groups first, and then one by one whatever the groups have left.
        let due = |log: &&Log| log.next_flush().is_some();
        let group: Vec<&Log> = logs.iter().copied().filter(due).collect();
        group::flush_in_groups(shared, &group).await?;

        let mut rest = logs.iter().copied().filter(due);
        let next = |_: &BTreeSet<TopicPartition>| rest.next().map(Log::topic_partition);
        flush_logs(shared, next, |_| {}).await
    };
    let flushed = flush.await;
    shared.is_flushing_for_move.set(false);

    match flushed {
        Err(error) if !error.is_no_space() && !matches!(error, StorageError::ShuttingDown) => {
            fatal(&format!("segment flush failed: {error}"))
        }
        other => other,
    }
}

/// Deletes the segments below log start offsets that have become durable.
async fn trim(shared: &Rc<StorageShard>) -> Result<(), StorageError> {
    let wanted = std::mem::take(&mut *shared.trim_wanted.borrow_mut());
    for tp in wanted {
        let log = shared.logs.borrow().get(&tp).cloned();
        let Some(log) = log else { continue };
        let _exclusive = shared.lock_all_flushes().await;

        // The shard that has the log after its move deletes the segments.
        if log.is_moving() {
            continue;
        }
        for segment in log.trim() {
            shared.spare_files.keep(shared, &log, &segment).await;
            remove_segment(shared, &log, segment.name()).await?;
        }
    }
    Ok(())
}

/// Takes the next step towards freeing a WAL file that must be [erased](erasure). Returns whether
/// a file was freed.
async fn turn_ring(shared: &Rc<StorageShard>) -> Result<bool, StorageError> {
    shared.wal.signals.flush_task_ignores_fsyncs.set(false);
    let Some(oldest) = shared.wal.oldest_file() else {
        shared.wal.close_current_file();
        return Ok(false);
    };
    free_oldest_file(shared, &oldest, AtRelocationLimit::FlushBlocksAndStop).await
}

/// Frees the oldest WAL file by moving its live data and taking a checkpoint. Returns `false` if
/// the file cannot be freed yet.
async fn free_oldest_file(
    shared: &Rc<StorageShard>,
    oldest: &Rc<WalFile>,
    at_limit: AtRelocationLimit,
) -> Result<bool, StorageError> {
    // The file's batches must be durable, with the segment writes that they describe. A standalone
    // broker also keeps its cluster metadata in the WAL, so the checkpoint must be able to store a
    // snapshot in place of those entries.
    if !shared.wal.is_durable_else_request_fsync(oldest) || shared.wal.is_oldest_file_unconfirmed()
    {
        return Ok(false);
    }
    if !covers_metadata(shared, oldest.metadata_end.get()) {
        return Ok(false);
    }

    // Move out the live data of the logs that have entries in the file.
    let logs: Vec<Log> = {
        let all_logs = shared.logs.borrow();
        oldest
            .logs_with_entries()
            .iter()
            .filter_map(|tp| all_logs.get(tp).cloned())
            .collect()
    };
    let is_oldest = |file: &WalFile| std::ptr::eq(file, Rc::as_ptr(oldest));

    Box::pin(move_out_live_data(shared, &logs, at_limit, is_oldest)).await?;
    if any_log_depends_on(&logs, is_oldest) {
        return Ok(false);
    }

    // Recovery must start after the file before the file may be overwritten.
    let replay_lsn = shared.wal.replay_lsn_without_oldest();
    Box::pin(checkpoint(shared, CheckpointKind::FreeWal { replay_lsn })).await?;
    shared.wal.free_oldest();
    Ok(true)
}

fn any_log_depends_on(logs: &[Log], is_old: impl Fn(&WalFile) -> bool) -> bool {
    logs.iter().any(|log| depends_on(log, &is_old))
}

/// Returns whether a log has live data in the WAL files matching `is_old`. Dropped and offline logs
/// have none.
fn depends_on(log: &Log, is_old: impl Fn(&WalFile) -> bool) -> bool {
    !log.is_dropped() && log.health().is_ok() && log.has_extents_in(is_old)
}

/// What [`move_out_live_data`] does once the WAL space reserved for relocation is used up.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AtRelocationLimit {
    /// Close the active segment of each remaining log. A closed segment can be flushed to its last
    /// byte, so nothing needs to be relocated.
    CloseSegments,
    /// Leave the remaining logs for a later call, provided that this call has relocated something.
    /// Every call therefore makes progress.
    Stop,
    /// Like `Stop`, but flush the whole blocks of small logs first. Erasure can recur every minute,
    /// so it must neither relocate much each time nor create many small segments.
    FlushBlocksAndStop,
}

/// Moves out the record batches that exist only in the WAL files matching `is_old`.
///
/// Large ranges are flushed to their segments. Small ranges are relocated, until the WAL space
/// reserved for relocation is used up. What happens then depends on `at_limit`.
async fn move_out_live_data(
    shared: &Rc<StorageShard>,
    logs: &[Log],
    at_limit: AtRelocationLimit,
    is_old: impl Fn(&WalFile) -> bool,
) -> Result<(), StorageError> {
    // Relocation itself takes WAL space, so limit it to a fraction of the file that it frees. If
    // the reserved WAL files are already in use, relocate only what cannot be flushed.
    let relocate_bytes_max = if shared.wal.has_reserve() {
        shared.wal.file_bytes() / RESERVE_DIVISOR
    } else {
        0
    };

    // Flush the logs of medium size in groups that share their fsyncs.
    let small_bytes_max = if at_limit == AtRelocationLimit::Stop {
        u64::MAX
    } else {
        relocate_bytes_max
    };
    let group = logs_to_flush_together(shared, logs, small_bytes_max, &is_old);
    Box::pin(group::flush_in_groups(shared, &group)).await?;

    // Flush the remaining large logs individually.
    let mut large = logs.iter().filter(|log| {
        log.unflushed() >= shared.config.relocate_below_bytes && log.has_extents_in(&is_old)
    });
    let next = |_: &BTreeSet<TopicPartition>| large.next().map(Log::topic_partition);
    flush_logs(shared, next, |_| {}).await?;

    // Relocate what is left: the small logs, and the ends that the flushes left behind.
    let mut relocated_bytes = 0;
    let mut round = RelocationRound::default();
    let mut yield_budget = YieldBudget::default();
    let mut has_closed_rest = false;
    let log_refs: Vec<&Log> = logs.iter().collect();
    let mut read_back = ReadBack::new(&shared.config, &log_refs, &is_old);
    for (index, log) in logs.iter().enumerate() {
        yield_budget.spend(1).await;
        let _loaded = read_back.next().await;
        if shared.stopping.get() {
            return Err(StorageError::ShuttingDown);
        }
        if !depends_on(log, &is_old) {
            continue;
        }

        // At the limit, close the active segment, so that it can be flushed completely.
        if relocated_bytes >= relocate_bytes_max {
            // Stop only after some progress. With a relocation limit of zero, the log would
            // otherwise be skipped forever.
            if at_limit != AtRelocationLimit::CloseSegments && relocated_bytes > 0 {
                break;
            }
            log.close_active();

            // All remaining logs are over the limit too. The first time, close and flush them
            // together, so that they share their fsyncs.
            if !has_closed_rest {
                has_closed_rest = true;
                Box::pin(close_and_flush_together(shared, &logs[index..], &is_old)).await?;
            }
        }

        // Flush first if the log has grown too large to relocate meanwhile, or if its oldest data
        // is in a closed segment, which can be flushed to its last byte.
        let is_large = log.unflushed() >= shared.config.relocate_below_bytes;
        if is_large || log.has_unflushed_closed_segment() {
            flush_log(shared, log).await?;
        }

        // Relocate what remains in the old files, as one WAL entry per run of adjacent extents.
        for extents in log.relocation_groups(&is_old, RELOCATION_BYTES_MAX) {
            let body_bytes = extents.iter().map(WalExtent::wal_bytes).sum::<u64>();
            let bytes = body_bytes + ENTRY_HEADER_BYTES as u64;
            relocated_bytes += bytes;
            round.bytes += bytes;
            let item = ignore_offline(build_relocation(log, &extents, &round.group).await)?;
            round.items.extend(item);
        }
        if round.bytes >= RELOCATION_ROUND_BYTES {
            std::mem::take(&mut round).relocate(shared).await;
        }
    }

    round.relocate(shared).await;
    Ok(())
}

/// Closes the active segments of the logs that depend on the WAL files matching `is_old`, and
/// flushes them in groups. There can be thousands, and appends may be waiting for those files.
async fn close_and_flush_together(
    shared: &StorageShard,
    logs: &[Log],
    is_old: impl Fn(&WalFile) -> bool,
) -> Result<(), StorageError> {
    let logs: Vec<&Log> = logs.iter().filter(|log| depends_on(log, &is_old)).collect();
    for log in &logs {
        log.close_active();
    }
    group::flush_in_groups(shared, &logs).await?;
    Ok(())
}

/// Returns the logs that depend on the WAL files matching `is_old` and have too little data to
/// justify an fsync each.
///
/// Logs that are small enough to be relocated are included only if relocating them all would exceed
/// `relocate_bytes_max`.
fn logs_to_flush_together<'a>(
    shared: &StorageShard,
    logs: &'a [Log],
    relocate_bytes_max: u64,
    is_old: impl Fn(&WalFile) -> bool,
) -> Vec<&'a Log> {
    let config = &shared.config;
    let mut logs: Vec<&Log> = logs
        .iter()
        .filter(|log| !log.needs_flush() && log.has_extents_in(&is_old))
        .collect();

    let sizes = logs.iter().map(|log| log.unflushed());
    let small_bytes: u64 = sizes
        .filter(|bytes| *bytes < config.relocate_below_bytes)
        .sum();

    // A flush writes only whole blocks of an active segment, so a log needs at least one.
    let bytes_min = if small_bytes > relocate_bytes_max {
        BLOCK
    } else {
        config.relocate_below_bytes
    };

    logs.retain(|log| log.unflushed() >= bytes_min);
    logs
}

/// Relocations (copies of small ranges to the head of the WAL) that are collected and then queued
/// together. If each were queued as soon as it was read, it would take its own WAL batch and block,
/// using many times the space reserved for relocation.
#[derive(Default)]
struct RelocationRound {
    group: Rc<RelocationGroup>,
    items: Vec<Relocation>,
    bytes: u64,
}

impl RelocationRound {
    /// Queues the relocations for the WAL, and waits until they are durable.
    async fn relocate(self, shared: &StorageShard) {
        shared.wal.push_relocations(self.items);
        self.group.finished().await;
    }
}

/// Merges contiguous extents into a single copy to be written at the head of the WAL. Returns
/// `None` if one of them has been flushed or deleted meanwhile.
async fn build_relocation(
    log: &Log,
    extents: &[WalExtent],
    group: &Rc<RelocationGroup>,
) -> Result<Option<Relocation>, StorageError> {
    let mut pieces = Vec::with_capacity(extents.len());
    for extent in extents {
        let Some(bytes) = entry_body(log, extent).await? else {
            return Ok(None);
        };
        pieces.push(bytes);
    }

    let Some(first) = extents.first() else {
        return Ok(None);
    };
    let last = extents.last().unwrap_or(first);
    let span = LogSpan {
        end: last.span.end,
        max_timestamp: extents
            .iter()
            .map(|extent| extent.span.max_timestamp)
            .max()
            .unwrap_or(-1),
        appended_ms: last.span.appended_ms,
        ..first.span
    };

    Ok(Some(Relocation {
        log: log.wal_listener(),
        span,
        is_external: first.is_external(),
        pieces,
        group: Rc::clone(group),
    }))
}
