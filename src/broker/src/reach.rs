//! How far a request reaches: to every shard, or to the one that has its connection; and the way
//! to other shards.

use crate::broker::Inner;
use crate::messages::{ShardReply, ShardRequest};
use futures_util::future::join_all;
use std::collections::BTreeMap;
use tailwater_shards::{Counter, MeshClosed, PendingReply, ShardId, YieldBudget, count};
use tailwater_storage::TopicPartition;

/// How far requests reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach {
    /// What other shards own is asked of them.
    All,
    /// What other shards own is refused: who asks is to ask them.
    Own,
}

impl Reach {
    /// Whether what that shard owns is within reach on this one.
    pub(crate) fn covers(self, broker: &Inner, owner: ShardId) -> bool {
        self == Self::All || owner == broker.shard
    }

    /// As [`Reach::covers`], of a partition.
    pub(crate) fn covers_partition(self, broker: &Inner, tp: TopicPartition) -> bool {
        self.covers(broker, broker.owner(tp))
    }
}

impl Inner {
    /// Sends to another shard, or asks this one; returns when it is on its way. What clients ask
    /// of other shards is counted here and nowhere else.
    pub(crate) async fn send(
        &self,
        to: ShardId,
        request: ShardRequest,
    ) -> PendingReply<ShardReply> {
        if to != self.shard && request.is_of_client() {
            count(Counter::MeshRequests);
        }
        self.mesh.send(to, request).await
    }

    /// As [`Inner::send`], and awaits the reply.
    pub(crate) async fn call(
        &self,
        to: ShardId,
        request: ShardRequest,
    ) -> Result<ShardReply, MeshClosed> {
        self.send(to, request).await.await
    }
}

/// Splits questions by their owners, asks all owners at once, and puts the answers in the questions' order. A
/// question that has no owner is answered with why; an owner that fails, fails all of its questions.
pub(crate) async fn ask_owners<Q, A, E: Clone>(
    questions: impl Iterator<Item = Result<(ShardId, Q), E>>,
    ask: impl AsyncFn(ShardId, Vec<Q>) -> Result<Vec<Result<A, E>>, E>,
) -> Vec<Result<A, E>> {
    let mut answers = Vec::new();
    let mut shares: BTreeMap<ShardId, (Vec<usize>, Vec<Q>)> = BTreeMap::new();
    let mut work = YieldBudget::default();
    for (place, question) in questions.enumerate() {
        work.spend(1).await;
        match question {
            Err(error) => answers.push(Some(Err(error))),
            Ok((owner, question)) => {
                let (places, share) = shares.entry(owner).or_default();
                places.push(place);
                share.push(question);
                answers.push(None);
            }
        }
    }
    let (places, asked): (Vec<_>, Vec<_>) = shares
        .into_iter()
        .map(|(owner, (places, share))| (places, ask(owner, share)))
        .unzip();
    for (places, share) in places.into_iter().zip(join_all(asked).await) {
        let failed = |error: E| places.iter().map(|_| Err(error.clone())).collect();
        let share = share.unwrap_or_else(failed);
        assert_eq!(places.len(), share.len(), "an owner answers every question");
        for (place, answer) in places.into_iter().zip(share) {
            answers[place] = Some(answer);
        }
    }
    let answer = |answer: Option<_>| answer.expect("every question was asked or refused");
    answers.into_iter().map(answer).collect()
}
