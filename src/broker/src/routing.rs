//! Cross-shard request routing.

use crate::broker::BrokerShard;
use crate::messages::{ShardReply, ShardRequest};
use futures_util::future::join_all;
use std::collections::BTreeMap;
use tailwater_shards::{Counter, MeshClosed, PendingReply, ShardId, YieldBudget, count};
use tailwater_storage::TopicPartition;

/// The shards that may serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Routing {
    /// Work for other shards is forwarded to them.
    AnyShard,
    /// Work for other shards is rejected; the client must connect to them directly.
    LocalOnly,
}

impl Routing {
    /// Returns whether this shard may serve work that `owner` owns.
    pub(crate) fn covers(self, broker: &BrokerShard, owner: ShardId) -> bool {
        self == Self::AnyShard || owner == broker.shard
    }

    /// Like [`Routing::covers`], for the owner of a partition.
    pub(crate) fn covers_partition(self, broker: &BrokerShard, tp: TopicPartition) -> bool {
        self.covers(broker, broker.owner(tp))
    }
}

impl BrokerShard {
    /// Sends a request to a shard, possibly this one, and returns once it is queued. This is the only place that counts
    /// cross-shard client requests.
    pub(crate) async fn send(
        &self,
        to: ShardId,
        request: ShardRequest,
    ) -> PendingReply<ShardReply> {
        if to != self.shard && request.is_client_request() {
            count(Counter::CrossShardRequests);
        }
        self.mesh.send(to, request).await
    }

    /// Like [`BrokerShard::send`], but also awaits the reply.
    pub(crate) async fn call(
        &self,
        to: ShardId,
        request: ShardRequest,
    ) -> Result<ShardReply, MeshClosed> {
        self.send(to, request).await.await
    }
}

/// Groups items by owning shard, queries all shards concurrently, and returns the results in the original order. An
/// item that could not be routed keeps its error. If a shard fails, all of its items fail.
pub(crate) async fn scatter_gather<Q, A, E: Clone>(
    questions: impl Iterator<Item = Result<(ShardId, Q), E>>,
    ask: impl AsyncFn(ShardId, Vec<Q>) -> Result<Vec<Result<A, E>>, E>,
) -> Vec<Result<A, E>> {
    let mut responses = Vec::new();
    let mut by_shard: BTreeMap<ShardId, (Vec<usize>, Vec<Q>)> = BTreeMap::new();
    let mut work = YieldBudget::default();
    for (place, question) in questions.enumerate() {
        work.spend(1).await;
        match question {
            Err(error) => responses.push(Some(Err(error))),
            Ok((owner, question)) => {
                let (places, share) = by_shard.entry(owner).or_default();
                places.push(place);
                share.push(question);
                responses.push(None);
            }
        }
    }
    let (places, requested): (Vec<_>, Vec<_>) = by_shard
        .into_iter()
        .map(|(owner, (places, share))| (places, ask(owner, share)))
        .unzip();
    for (places, share) in places.into_iter().zip(join_all(requested).await) {
        let failed = |error: E| places.iter().map(|_| Err(error.clone())).collect();
        let share = share.unwrap_or_else(failed);
        assert_eq!(
            places.len(),
            share.len(),
            "a shard must return one result per item"
        );
        for (place, response) in places.into_iter().zip(share) {
            responses[place] = Some(response);
        }
    }
    let response = |response: Option<_>| response.expect("every item has a result");
    responses.into_iter().map(response).collect()
}
