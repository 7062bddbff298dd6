//! Sends the [`JournalMark`]s of a shard's diskless partitions to the controller, one request at a
//! time.
//!
//! A diskless partition commits its batches to a *journal*, a series of objects in the object
//! store. A store that has lost its newest objects looks like an earlier, valid store. The metadata
//! therefore has a *mark* for each partition: the end offset that the store must hold at least. A
//! new leader that finds less knows that records are lost. The high watermark never passes the
//! mark, so every acknowledgement waits for this module.
//!
//! A partition with a new mark joins a queue, which [`run`] drains. If the controller does not
//! respond within [`STALL_TIME`], a *stall* begins: the shard's diskless partitions reject records
//! until it does.
//!
//! A mark that followed the acknowledgement would miss the last objects of a crashed leader. One
//! object number per journal would be smaller, but could not tell a swept object from a lost one,
//! or name the affected partitions.

use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tailwater_metadata::request::SetJournalMarksRequest;
use tailwater_metadata::{JournalMark, JournalMarkUpdate};
use tailwater_partition::{MarkQueue, MarkStore};
use tailwater_shards::sync::Semaphore;
use tailwater_shards::{YieldBudget, timeout};
use tailwater_storage::TopicPartition;

use crate::broker::BrokerShard;

/// The most partitions in one request to the controller.
const REQUEST_PARTITIONS_MAX: usize = 1024;
/// The time without a response after which writes fail. It exceeds the usual duration of a
/// controller failover.
const STALL_TIME: Duration = Duration::from_secs(3);
/// The longest pause before a mark that was not accepted is sent again. Normally new metadata ends
/// the partition's leadership first.
const RETRY_DELAY: Duration = Duration::from_millis(100);

impl MarkStore for BrokerShard {
    fn journal_mark(&self, tp: TopicPartition) -> JournalMark {
        self.image.borrow().journal_mark(tp.topic, tp.partition)
    }

    /// Returns whether the controller has accepted each update, or `None` if it did not respond.
    fn record_marks(
        &self,
        updates: Vec<JournalMarkUpdate>,
    ) -> LocalBoxFuture<'_, Option<Vec<bool>>> {
        Box::pin(async move {
            // Only tests turn marks off. Every update then counts as accepted.
            let records_marks = self
                .remote
                .as_ref()
                .is_none_or(|remote| remote.config.records_journal_marks);
            if updates.is_empty() || !records_marks {
                return Some(vec![true; updates.len()]);
            }

            // Use a limit of its own for each call, because marks must not wait behind admin
            // requests. The requests are bounded anyway: only `run` and a few concurrent tasks that
            // load partitions for new leaders call this function.
            let limit = Semaphore::new(1);
            let request = SetJournalMarksRequest { updates };
            self.send_to_controller_within(&limit, request).await.ok()
        })
    }
}

/// Records the marks of the partitions that join `queue`. Never returns.
pub(super) async fn run(broker: &BrokerShard, queue: &MarkQueue) {
    loop {
        let due = queue.partitions.take(usize::MAX).await;
        let mut failed = Vec::new();
        for tps in due.chunks(REQUEST_PARTITIONS_MAX) {
            failed.extend(record(broker, queue, tps).await);
        }

        // Retry the failed marks after a pause, or as soon as other partitions are queued.
        if !failed.is_empty() {
            _ = timeout(RETRY_DELAY, queue.partitions.wait()).await;
            for tp in failed {
                queue.partitions.push(tp);
            }
        }
    }
}

/// Sends one request, and returns the partitions whose marks were not accepted.
async fn record(
    broker: &BrokerShard,
    queue: &MarkQueue,
    tps: &[TopicPartition],
) -> Vec<TopicPartition> {
    let pending = Vec::from_iter(tps.iter().filter_map(|tp| {
        let partition = broker.partitions.borrow().find(*tp).ok()?;
        Some((partition.next_mark()?, partition))
    }));

    // A slow response starts a stall, but is still awaited.
    let mut request = broker.record_marks(pending.iter().map(|(update, _)| *update).collect());
    let response = match timeout(STALL_TIME, &mut request).await {
        Ok(response) => response,
        Err(_) => {
            begin_stall(broker, queue);
            request.await
        }
    };
    let Some(accepted) = response else {
        return tps.to_vec();
    };
    queue.is_stalled.set(false);

    // Confirm the accepted marks to their partitions.
    let mut rejected = Vec::new();
    let mut work = YieldBudget::default();
    for ((update, partition), is_accepted) in pending.iter().zip(accepted) {
        if is_accepted {
            partition.confirm_mark(update)
        } else {
            rejected.push(partition.tp())
        }
        work.spend(1).await;
    }
    rejected
}

/// Makes this shard's diskless partitions reject records, unless they already do.
fn begin_stall(broker: &BrokerShard, queue: &MarkQueue) {
    if !queue.is_stalled.replace(true) {
        tracing::warn!("diskless topics reject records until the controller responds");
        let partitions = broker.partitions.borrow().all();
        for partition in &partitions {
            partition.handle_mark_stall();
        }
    }
}
