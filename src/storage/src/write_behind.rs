//! The segment flush task, which frees WAL space. It flushes large unflushed ranges to their segments, relocates small
//! ones to the head of the WAL, takes checkpoints, and returns files to the ring.
//!
//! Each shard has one such task. It works sequentially, except that it flushes up to four logs concurrently. As in the
//! WAL, a failed write or fsync terminates the process, unless the cause is a write to a full disk.

mod past;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tailwater_shards::{fatal, yield_now};

pub(crate) use self::past::Past;
use self::past::{remove_past, retire_past};
use crate::checkpoint::take::{checkpoint, covers_metadata};
use crate::error::StorageError;
use crate::ids::TopicPartition;
use crate::log::{Log, Run};
use crate::segment::writer::{remove_segment, run_bytes, write_behind};
use crate::storage::Shared;
use crate::wal::file::WalFile;
use crate::wal::format::ENTRY_HEADER_BYTES;
use crate::wal::gather::{CarryGroup, CarryItem, Span};
use crate::wal::ring::{FREE_FROM_PERCENT, FREEING_PART, HURRY_FROM_PERCENT};

/// Maximum size to which relocated extents are merged.
const CARRY_BYTES_MAX: u64 = 64 << 10;
/// Bytes of relocations queued before waiting for them to be durable, which bounds their memory.
const CARRY_ROUND_BYTES: u64 = 4 << 20;

/// Number of logs flushed concurrently, so that one can wait for its fsync while others copy and write.
pub(crate) const WRITERS: usize = 4;

/// Delay before retrying after the disk was full.
const NO_SPACE_PAUSE: Duration = Duration::from_millis(500);

/// Runs the segment flush task until shutdown. On a full disk it waits for space: the data stays in the WAL, no WAL
/// file is freed, and appends are rejected.
pub(crate) async fn run(shared: Rc<Shared>) {
    loop {
        match work(&shared).await {
            Ok(()) | Err(StorageError::ShuttingDown) => return,
            Err(error) if error.is_no_space() => {
                if !shared.is_full() {
                    tracing::warn!(%error, "not enough disk space to flush WAL data to segments; rejecting produce requests");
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

async fn work(shared: &Rc<Shared>) -> Result<(), StorageError> {
    while !shared.stopping.get() {
        let rung = shared.wal.bells.behind.notified();
        trim(shared).await?;
        if shared.past.is_needed.get() {
            Box::pin(retire_past(shared)).await?;
        }
        if shared.past.is_removable.get() {
            Box::pin(remove_past(shared)).await?;
        }
        if !shared.behind.borrow().is_empty() {
            write_large(shared).await?;
        }
        let mut freed = false;
        if (shared.wal.used_percent() >= FREE_FROM_PERCENT || shared.wal.is_starved())
            && let Some(oldest) = shared.wal.oldest_file()
        {
            freed = Box::pin(free(shared, &oldest)).await?;
        }
        if freed {
            if shared.wal.used_percent() < HURRY_FROM_PERCENT {
                yield_now().await;
            }
            continue;
        }
        let waits = shared.past.is_needed.get() || shared.past.is_removable.get();
        shared.wal.bells.behind_rests.set(!waits);
        rung.await;
    }
    Ok(())
}

/// Logs and ignores the error of an offline log. Other errors are disk failures and are returned.
fn tolerate<T: Default>(result: Result<T, StorageError>) -> Result<T, StorageError> {
    match result {
        Err(StorageError::OutOfService(damage)) => {
            tracing::error!(%damage, "skipping segment flush of corrupt log");
            Ok(T::default())
        }
        other => other,
    }
}

async fn write_log(shared: &Rc<Shared>, log: &Log) -> Result<u64, StorageError> {
    let _one = shared.writer().await;
    tolerate(write_behind(shared, log).await)
}

/// Flushes the logs that have much unflushed data. Handles at most the number queued now, so that other work is not
/// starved, and skips logs flushed since they were queued.
async fn write_large(shared: &Rc<Shared>) -> Result<(), StorageError> {
    let mut left = shared.behind.borrow().len();
    let next = |busy: &BTreeSet<TopicPartition>| {
        let mut behind = shared.behind.borrow_mut();
        let logs = shared.logs.borrow();
        behind.retain(|tp| logs.get(tp).is_some_and(Log::is_far_behind));
        let next = behind.iter().find(|tp| !busy.contains(tp)).copied()?;
        left = left.checked_sub(1)?;
        behind.remove(&next);
        Some(next)
    };
    let failed = |tp| {
        shared.behind.borrow_mut().insert(tp);
    };
    write_logs(shared, next, failed).await
}

/// Flushes the logs that `next` returns, up to [`WRITERS`] at a time. `next` receives the logs being flushed and must
/// not return one of them. `failed` is called for each log whose flush failed. Returns the first error after all
/// started flushes have finished.
async fn write_logs(
    shared: &Rc<Shared>,
    mut next: impl FnMut(&BTreeSet<TopicPartition>) -> Option<TopicPartition>,
    failed: impl Fn(TopicPartition),
) -> Result<(), StorageError> {
    let (mut busy, mut writes) = (BTreeSet::new(), FuturesUnordered::new());
    let mut result = Ok(());
    loop {
        while result.is_ok() && !shared.stopping.get() && busy.len() < WRITERS {
            let Some(tp) = next(&busy) else { break };
            let log = shared.logs.borrow().get(&tp).cloned();
            if let Some(log) = log {
                busy.insert(tp);
                writes.push(async move { (tp, write_log(shared, &log).await) });
            }
        }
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

/// Deletes the segments below log start offsets that have become durable.
async fn trim(shared: &Rc<Shared>) -> Result<(), StorageError> {
    let wanted = std::mem::take(&mut *shared.trim_wanted.borrow_mut());
    for tp in wanted {
        let log = shared.logs.borrow().get(&tp).cloned();
        let Some(log) = log else { continue };
        let _alone = shared.no_writers().await;
        for name in log.trim() {
            remove_segment(shared, &log, name).await?;
        }
    }
    Ok(())
}

/// Frees the oldest WAL file by moving its live data and taking a checkpoint. Returns `false` if the file cannot be
/// freed yet.
async fn free(shared: &Rc<Shared>, oldest: &Rc<WalFile>) -> Result<bool, StorageError> {
    if !shared.wal.settle(oldest) {
        return Ok(false);
    }
    if !covers_metadata(shared, oldest.metadata_end.get()) {
        return Ok(false);
    }
    let logs: Vec<Log> = {
        let all = shared.logs.borrow();
        oldest
            .noted()
            .iter()
            .filter_map(|tp| all.get(tp).cloned())
            .collect()
    };
    let is_oldest = |file: &WalFile| std::ptr::eq(file, Rc::as_ptr(oldest));
    Box::pin(clear(shared, &logs, false, is_oldest)).await?;
    if needs(&logs, is_oldest) {
        return Ok(false);
    }
    let replay_lsn = shared.wal.replay_lsn_without_oldest();
    Box::pin(checkpoint(shared, Some(replay_lsn), false)).await?;
    shared.wal.free_oldest();
    Ok(true)
}

fn needs(logs: &[Log], is_old: impl Fn(&WalFile) -> bool) -> bool {
    logs.iter()
        .any(|log| !log.is_dropped() && log.health().is_ok() && log.has_runs_in(&is_old))
}

/// Flushes or relocates the extents that exist only in the WAL files matching `is_old`.
///
/// Large ranges are flushed to their segments and small ones are relocated, up to the WAL space reserved for that.
/// Beyond that limit, logs have their active segment closed and flushed, or with `and_no_more` are left for a later
/// call once something was relocated. Every call therefore makes progress.
async fn clear(
    shared: &Rc<Shared>,
    logs: &[Log],
    and_no_more: bool,
    is_old: impl Fn(&WalFile) -> bool,
) -> Result<(), StorageError> {
    // If the reserved WAL files are already in use, relocate only what cannot be flushed.
    let carry_max = match shared.wal.has_reserve() {
        true => shared.wal.file_bytes() / FREEING_PART,
        false => 0,
    };
    let mut large = logs.iter().filter(|log| {
        log.outstanding() >= shared.config.carry_below_bytes && log.has_runs_in(&is_old)
    });
    let next = |_: &BTreeSet<TopicPartition>| large.next().map(Log::topic_partition);
    write_logs(shared, next, |_| {}).await?;
    let (mut carried, mut round) = (0, Round::default());
    for log in logs {
        if shared.stopping.get() {
            return Err(StorageError::ShuttingDown);
        }
        if log.is_dropped() || log.health().is_err() || !log.has_runs_in(&is_old) {
            continue;
        }
        if carried >= carry_max {
            // Stop only after some progress. With a relocation limit of zero, the log would otherwise be skipped
            // forever.
            if and_no_more && carried > 0 {
                break;
            }
            log.close_active();
        }
        let outstanding = log.outstanding();
        if outstanding >= shared.config.carry_below_bytes || log.has_closed_outstanding() {
            write_log(shared, log).await?;
        }
        for runs in log.runs_only_in(&is_old, CARRY_BYTES_MAX) {
            let bytes = runs.iter().map(|run| u64::from(run.len)).sum::<u64>();
            let bytes = bytes + ENTRY_HEADER_BYTES as u64;
            carried += bytes;
            round.bytes += bytes;
            let item = tolerate(carry_item(log, &runs, &round.group).await)?;
            round.items.extend(item);
        }
        if round.bytes >= CARRY_ROUND_BYTES {
            std::mem::take(&mut round).carry(shared).await;
        }
    }
    round.carry(shared).await;
    Ok(())
}

/// Relocations that are queued together. Queued one by one as they are read, each would get its own WAL batch and
/// block, using many times the space reserved for relocation.
#[derive(Default)]
struct Round {
    group: Rc<CarryGroup>,
    items: Vec<CarryItem>,
    bytes: u64,
}

impl Round {
    async fn carry(self, shared: &Shared) {
        shared.wal.push_carries(self.items);
        self.group.finished().await;
    }
}

/// Merges contiguous extents into one relocation.
async fn carry_item(
    log: &Log,
    runs: &[Run],
    group: &Rc<CarryGroup>,
) -> Result<Option<CarryItem>, StorageError> {
    let mut pieces = Vec::with_capacity(runs.len());
    for run in runs {
        let Some(bytes) = run_bytes(log, run).await? else {
            return Ok(None);
        };
        pieces.push(bytes);
    }
    let (Some(first), Some(last)) = (runs.first(), runs.last()) else {
        return Ok(None);
    };
    let span = Span {
        end: last.span.end,
        max_timestamp: runs
            .iter()
            .map(|run| run.span.max_timestamp)
            .max()
            .unwrap_or(-1),
        appended_ms: last.span.appended_ms,
        ..first.span
    };
    Ok(Some(CarryItem {
        log: log.tenant(),
        span,
        pieces,
        group: Rc::clone(group),
    }))
}
