//! Calls to the shards that own partitions, for requests other than produces and fetches.
//!
//! A call first goes to the shard that the table names, and does not block moves, because it may
//! take long. If it fails while partitions are moving, it waits for the move and is retried once.
//! The retry blocks further moves for a moment, so clients see no error unless a slow call meets
//! two moves. Calls must be safe to repeat after `NOT_LEADER_OR_FOLLOWER`, as they are for a client
//! that retries.

use std::pin::pin;
use std::time::Duration;

use tailwater_metadata::error_code::{NOT_LEADER_OR_FOLLOWER, UNKNOWN_TOPIC_OR_PARTITION};
use tailwater_shards::{ShardId, timeout};
use tailwater_storage::TopicPartition;

use super::router::RouteGuard;
use crate::BrokerError;
use crate::broker::BrokerShard;
use crate::cross_shard::scatter_gather;

/// The longest time for which a retried call blocks moves. A move of any topic waits for it,
/// with its partitions paused.
const BLOCKING_TIME_MAX: Duration = Duration::from_millis(50);

/// An error that has a Kafka error code.
pub(crate) trait ErrorCode: Clone {
    /// Returns the code that a client would get.
    fn error_code(&self) -> i16;
}

impl ErrorCode for BrokerError {
    fn error_code(&self) -> i16 {
        self.code()
    }
}

/// Returns whether a move can have caused `result`. To an operation that is in flight, a log that
/// has left its shard looks deleted.
fn may_be_due_to_move<T>(result: &Result<T, impl ErrorCode>) -> bool {
    result.as_ref().is_err_and(|error| {
        matches!(
            error.error_code(),
            NOT_LEADER_OR_FOLLOWER | UNKNOWN_TOPIC_OR_PARTITION
        )
    })
}

/// Runs `call`, and keeps `route` until it ends or [`BLOCKING_TIME_MAX`] has passed.
async fn block_moves_briefly<T>(route: RouteGuard, call: impl Future<Output = T>) -> T {
    let mut call = pin!(call);
    if let Ok(result) = timeout(BLOCKING_TIME_MAX, &mut call).await {
        return result;
    }
    drop(route);
    call.await
}

impl BrokerShard {
    /// Runs `call` with the shard that owns `tp`, and once more if a move may have made it fail.
    pub(crate) async fn call_owner<T, E: ErrorCode>(
        &self,
        tp: TopicPartition,
        call: impl AsyncFn(ShardId) -> Result<T, E>,
    ) -> Result<T, E> {
        let mark = self.router.mark();
        let result = call(self.owner(tp)).await;
        if !may_be_due_to_move(&result) || !self.router.has_paused_since(mark) {
            return result;
        }

        let route = self.router.route(|| std::iter::once(tp)).await;
        Box::pin(block_moves_briefly(route, call(self.owner(tp)))).await
    }

    /// Like [`scatter_gather`], for items that each concern one partition. `call` gets a shard and
    /// the items of its partitions.
    pub(crate) async fn call_owners<Q: Clone, T, E: ErrorCode>(
        &self,
        items: impl Iterator<Item = Result<(TopicPartition, Q), E>>,
        call: impl AsyncFn(ShardId, Vec<(TopicPartition, Q)>) -> Result<Vec<Result<T, E>>, E>,
    ) -> Vec<Result<T, E>> {
        let with_owner = |(tp, query)| (self.owner(tp), (tp, query));

        // Keep a copy of each item that is sent, with the index of its result.
        let mark = self.router.mark();
        let mut sent = Vec::new();
        let routed = items.enumerate().map(|(index, item)| {
            let item = item?;
            sent.push((index, item.clone()));
            Ok(with_owner(item))
        });
        let mut results = scatter_gather(routed, &call).await;
        if !self.router.has_paused_since(mark) {
            return results;
        }

        // Retry the items that may have failed because of a move.
        sent.retain(|(index, _)| may_be_due_to_move(&results[*index]));
        let (indexes, failed): (Vec<usize>, Vec<_>) = sent.into_iter().unzip();

        let route = self.router.route(|| failed.iter().map(|(tp, _)| *tp)).await;
        let routed = failed.into_iter().map(|item| Ok(with_owner(item)));
        let repeated = Box::pin(block_moves_briefly(route, scatter_gather(routed, &call))).await;

        for (index, result) in indexes.into_iter().zip(repeated) {
            results[index] = result;
        }
        results
    }

    /// Runs `collect`, which asks every shard about its partitions. A partition that moves
    /// meanwhile could be missed or found twice, so `collect` is then repeated.
    pub(crate) async fn collect_from_owners<T>(&self, collect: impl AsyncFn() -> T) -> T {
        let mark = self.router.mark();
        let collected = collect().await;
        if !self.router.has_paused_since(mark) {
            return collected;
        }

        drop(collected);
        let _route = self.router.route_all().await;
        collect().await
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::Arc;

    use tailwater_shards::sim::Simulation;
    use tailwater_shards::{now, spawn};

    use super::super::ShardTable;
    use super::super::router::ShardRouter;
    use super::*;

    #[test]
    fn call_that_never_ends_delays_a_move_only_briefly() {
        Simulation::new(1).run(async {
            let router = ShardRouter::new(ShardTable::default());
            let route = router.route_all().await;
            let _call = spawn("call", block_moves_briefly(route, pending::<()>()));

            let began = now();
            let pause = timeout(2 * BLOCKING_TIME_MAX, router.pause(Arc::default()));
            assert!(pause.await.is_ok());
            assert!(began.elapsed() >= BLOCKING_TIME_MAX);
        });
    }
}
