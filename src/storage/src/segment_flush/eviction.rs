//! Flushes records shortly before the tail cache would evict them.
//!
//! To *flush* a log is to copy its records from the write-ahead log (WAL) to its segment file. The
//! flush takes them from the *tail cache* if it can. Otherwise it [reads its
//! *extents*](crate::log::ReadBack) (a log's records in one WAL batch) back from the WAL, which for
//! small extents costs several times their size. With thousands of active logs, none has enough
//! data for a flush of its own before that happens.
//!
//! The cache therefore reports a *horizon*: an LSN (byte position in the WAL) up to which it will
//! soon evict. The logs with unflushed extents up to the horizon are flushed. A flush leaves a
//! log's last partial block behind, so old extents in that block are copied within the cache.
//!
//! All of this is only an optimization. An extent that is evicted anyway is read from the WAL.

use std::collections::BTreeSet;
use std::rc::Rc;

use tailwater_shards::YieldBudget;

use super::{flush_logs, group};
use crate::error::StorageError;
use crate::ids::TopicPartition;
use crate::log::Log;
use crate::storage::StorageShard;

/// The least that a log adds to the backlog, which sets the pace of the flush. A smaller write is
/// followed by the same pause as one of this size.
const PACED_BYTES_MIN: u64 = 32 << 10;

/// Saves the unflushed extents up to the LSN `horizon` from eviction.
pub(super) async fn flush_before_eviction(
    shared: &Rc<StorageShard>,
    horizon: u64,
) -> Result<(), StorageError> {
    // Only durable records can be flushed, and write-cached ones may have no fsync coming yet.
    if shared.wal.durable_lsn() <= horizon {
        shared.wal.durable_unless_starved().await?;
    }

    let mut yield_budget = YieldBudget::default();
    let all_logs: Vec<Log> = shared.logs.borrow().values().cloned().collect();
    let mut logs = Vec::new();
    for log in &all_logs {
        yield_budget.spend(1).await;
        if log.has_cached_unflushed_upto(horizon) {
            logs.push(log);
        }
    }

    let paced_bytes = |log: &&Log| log.unflushed().max(PACED_BYTES_MIN);
    let backlog_bytes = logs.iter().map(paced_bytes).sum();
    shared.eviction_backlog_bytes.set(backlog_bytes);
    let flushed = flush_whole_blocks(shared, &logs, horizon).await;
    shared.eviction_backlog_bytes.set(0);
    flushed?;

    let mut bytes_left = shared.wal.recache_bytes_max();
    for log in logs {
        yield_budget.spend(1).await;
        if bytes_left == 0 || shared.stopping.get() {
            break;
        }
        bytes_left = bytes_left.saturating_sub(log.recache_unflushed_upto(&shared.wal, horizon));
    }
    Ok(())
}

/// Flushes the logs in groups first, and then one by one whatever the groups have left.
async fn flush_whole_blocks(
    shared: &Rc<StorageShard>,
    logs: &[&Log],
    horizon: u64,
) -> Result<(), StorageError> {
    let is_due = |log: &&Log| log.next_flush().is_some() && log.has_cached_unflushed_upto(horizon);
    let due: Vec<&Log> = logs.iter().copied().filter(is_due).collect();
    let handled = group::flush_in_groups(shared, &due).await?;

    let mut rest = due[handled..].iter().copied().filter(is_due);
    let next = |_: &BTreeSet<TopicPartition>| rest.next().map(Log::topic_partition);
    flush_logs(shared, next, |_| {}).await
}
