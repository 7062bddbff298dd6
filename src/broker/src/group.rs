//! Binds the group coordinator to the broker: its internal topic, its cross-shard messages, and the rejection of offset
//! commits that arrive after their transaction has ended.

use std::sync::Arc;

use tailwater_coordinator::{Record, Trouble};
use tailwater_group::{
    Coordinator as Groups, GroupConfig, GroupError, ListGroups, Listed, Reply, Request,
};
use tailwater_shards::planted::{self, Planted};

use crate::ResponseBudget;
use crate::broker::{Broker, Inner};
use crate::coordinator::{
    Answered, Ask, Coordinators, Hosted, InternalTopic, ask, ask_all, ask_one, ask_parked,
};
use crate::messages::{ShardReply, ShardRequest};
use crate::metadata::OFFSETS_TOPIC;
use crate::partition::Partition;

/// A group coordinator's reply or error.
pub(crate) type GroupAnswer = Result<Reply, GroupError>;

impl Hosted for Groups {
    const TOPIC: &'static InternalTopic = &InternalTopic {
        name: OFFSETS_TOPIC,
        partitions_key: "offsets.topic.num.partitions",
        segment_bytes_key: "offsets.topic.segment.bytes",
        configs: &[("compression.type", "producer")],
    };
    const WHAT: &'static str = "groups";

    fn coordinators(broker: &Inner) -> &Coordinators<Self> {
        &broker.groups
    }

    fn config(broker: &Inner) -> Arc<GroupConfig> {
        Arc::new(broker.settings().groups.clone())
    }

    fn request(ask: Ask<Self>) -> ShardRequest {
        ShardRequest::Groups(Box::new(ask))
    }

    fn answered(reply: ShardReply) -> Option<Answered<Self>> {
        match reply {
            ShardReply::Groups(answered) => Some(*answered),
            _ => None,
        }
    }

    fn refusal(partition: &Partition, request: &Request) -> Option<Reply> {
        let Request::Commit(commit) = request else {
            return None;
        };
        let of = commit.transaction?;
        let is_open = partition.may_extend(of.producer_id, of.epoch, of.token);
        let refused = |_| Err(GroupError::TransactionEnded);
        (!is_open).then(|| Reply::Committed(commit.offsets.iter().map(refused).collect()))
    }

    fn written(records: Vec<Record>) -> Vec<Record> {
        if !planted::is(Planted::GroupEpochNotWritten) {
            return records;
        }
        // Keys of committed offsets begin with 0 or 1.
        let is_offset = |record: &Record| record.key.get(1).is_some_and(|kind| *kind < 2);
        records.into_iter().filter(is_offset).collect()
    }

    fn told(reply: Reply) -> Reply {
        match reply {
            Reply::Committed(results) if planted::is(Planted::LateCommitAnswered) => {
                let taken = |result| match result {
                    Err(GroupError::IllegalGeneration) => Ok(()),
                    result => result,
                };
                Reply::Committed(results.into_iter().map(taken).collect())
            }
            reply => reply,
        }
    }
}

impl Broker {
    /// Sends each request to the coordinator of its group and returns the replies in order. Replies that do not
    /// fit in `budget` are replaced by [`GroupError::ResponseTooLarge`].
    pub async fn ask_groups(
        &self,
        asks: impl IntoIterator<Item = (Arc<str>, Request)>,
        budget: &ResponseBudget,
    ) -> Vec<GroupAnswer> {
        let answers = ask::<Groups>(&self.inner, self.reach, asks.into_iter(), budget).await;
        let convert = |answer: Result<Reply, Trouble>| answer.map_err(Trouble::into);
        answers.into_iter().map(convert).collect()
    }

    /// Sends a request to the coordinator of one group and returns its reply as soon as that is durable.
    pub async fn ask_group(&self, group: Arc<str>, request: Request) -> GroupAnswer {
        Ok(ask_one::<Groups>(&self.inner, self.reach, &group, request).await?)
    }

    /// Sends a request that may wait for other group members (JoinGroup, SyncGroup). Calls `taken` as soon as the
    /// coordinator has received it, after which its memory is charged to the coordinator. Dropping the future cancels
    /// the request.
    pub async fn ask_group_and_wait(
        &self,
        group: &str,
        request: Request,
        taken: impl FnOnce(),
    ) -> GroupAnswer {
        let (broker, reach) = (&self.inner, self.reach);
        let answer = ask_parked::<Groups>(broker, reach, group, request, taken).await;
        answer.map_err(Trouble::into)
    }

    /// Lists the groups of all coordinators, or only this shard's on a [`Broker::direct`] handle.
    pub async fn list_groups(&self, filters: ListGroups) -> Result<Vec<Listed>, GroupError> {
        let (broker, reach) = (&self.inner, self.reach);
        let replies = ask_all::<Groups>(broker, reach, Request::List(filters)).await?;
        let listed = replies.into_iter().map(|reply| match reply {
            Reply::Listed(listed) => listed,
            other => unreachable!("unexpected reply to ListGroups: {other:?}"),
        });
        Ok(listed.flatten().collect())
    }
}
