//! Binds the group coordinator to the broker.
//!
//! The group protocol is a state machine without I/O, [`GroupCoordinatorShard`], with one instance
//! per partition of `__consumer_offsets`. The `coordinator` module hosts these instances. This file
//! gives it the parts that are specific to groups: the internal topic, the rejection of offset
//! commits that arrive after their transaction has ended, and the computation of target assignments
//! on a worker thread. The [`Broker`] methods below are what the request handlers call.
//!
//! A [`Mutant`] is a deliberate bug that only tests enable, to prove that they detect it. Otherwise
//! `mutant::mutate` returns its value unchanged.

use std::rc::Rc;
use std::sync::Arc;

use tailwater_coordinator::{CoordinatorError, Topics};
use tailwater_group::{
    AssignmentJob, GroupConfig, GroupCoordinatorShard, GroupError, ListGroups, Listed, Reply,
    Request,
};
use tailwater_metadata::OFFSETS_TOPIC;
use tailwater_partition::{Partition, ProducerError, VerificationGuard};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{offload, spawn};

use crate::ResponseBudget;
use crate::broker::{Broker, BrokerShard};
use crate::coordinator::{
    CoordinatorKind, CoordinatorRuntime, Coordinators, InternalTopic, call_all, call_each,
    call_one, call_parked, node_of,
};

/// A group coordinator's reply or error.
pub(crate) type GroupResult = Result<Reply, GroupError>;

impl CoordinatorKind for GroupCoordinatorShard {
    type Evicted = ();

    const TOPIC: &'static InternalTopic = &InternalTopic {
        name: OFFSETS_TOPIC,
        partitions_key: "offsets.topic.num.partitions",
        segment_bytes_key: "offsets.topic.segment.bytes",
        configs: &[("compression.type", "producer")],
    };
    const NAME: &'static str = "groups";

    fn coordinators(broker: &BrokerShard) -> &Coordinators<Self> {
        &broker.groups
    }

    fn config(broker: &BrokerShard) -> Arc<GroupConfig> {
        Arc::new(broker.settings().groups.clone())
    }

    fn rejection(partition: &Partition, _: &dyn Topics, request: &Request) -> Option<Reply> {
        let Request::Commit(commit) = request else {
            return None;
        };

        // Only a transactional commit can be rejected. The transaction coordinator has confirmed
        // the transaction earlier, and `guard` says when (KIP-890). A marker that the partition has
        // received since then may have ended the transaction.
        let transaction = commit.transaction?;
        let guard = VerificationGuard {
            taken_ns: transaction.verified_ns,
            coordinator_epoch: transaction.coordinator_epoch,
        };
        let checked =
            partition.check_transaction(transaction.producer_id, transaction.epoch, guard);

        let error = match checked.err()? {
            // The client retries, and the retry is verified again.
            ProducerError::VerificationExpired => GroupError::CoordinatorNotAvailable,
            _ => GroupError::TransactionEnded,
        };
        Some(Reply::Committed(vec![Err(error); commit.offsets.len()]))
    }

    fn run_follow_up(
        broker: &Rc<BrokerShard>,
        runtime: &Rc<CoordinatorRuntime<Self>>,
        job: AssignmentJob,
        _: i64,
    ) {
        let broker = Rc::downgrade(broker);
        // The load count identifies the state machine instance, which a reload replaces.
        let load_count = runtime.load_count();
        let runtime = Rc::downgrade(runtime);

        spawn("group assignment", async move {
            // Compute the assignment off the shard's thread.
            let (computed, job) = offload(move || (job.run(), job)).await;

            // Apply the result, unless the coordinator was closed or reloaded in the meantime.
            if let Some(broker) = broker.upgrade()
                && let Some(runtime) = runtime.upgrade()
                && runtime.load_count() == load_count
            {
                let step_ok = runtime.step(|groups, context| {
                    groups.complete_assignment(context, &*broker.image(), computed)
                });
                Coordinators::after_step(&broker, &runtime, step_ok);
            }

            // Free the job off the shard's thread too, because it holds the last references to the
            // previous target assignments.
            offload(move || drop(job)).await;
        })
        .detach();
    }
}

impl Broker {
    /// Returns the ID of the broker that leads a group's `__consumer_offsets` partition, or `None`
    /// if there is none.
    pub fn group_coordinator_node(&self, group: &str) -> Option<i32> {
        node_of::<GroupCoordinatorShard>(&self.inner, group)
    }

    /// Sends each request to the coordinator of its group and returns the replies in order. Replies
    /// that do not fit in `budget` are replaced by [`GroupError::ResponseTooLarge`].
    pub async fn call_group_coordinators(
        &self,
        requests: impl IntoIterator<Item = (Arc<str>, Request)>,
        budget: &ResponseBudget,
    ) -> Vec<GroupResult> {
        let responses = call_each::<GroupCoordinatorShard>(
            &self.inner,
            self.routing,
            requests.into_iter(),
            budget,
        )
        .await;
        let convert =
            |result: Result<Reply, CoordinatorError>| result.map_err(CoordinatorError::into);
        responses.into_iter().map(convert).collect()
    }

    /// Sends a request to the coordinator of one group, and returns the reply once the records that
    /// it depends on are durable.
    pub async fn call_group_coordinator(&self, group: Arc<str>, request: Request) -> GroupResult {
        let reply = call_one::<GroupCoordinatorShard>(
            &self.inner,
            self.routing,
            &group,
            request,
            self.requester(),
        )
        .await?;
        Ok(mutant::mutate(
            Mutant::StaleOffsetCommitAcked,
            reply,
            hide_illegal_generation,
        ))
    }

    /// Sends a request that may wait for other group members (JoinGroup, SyncGroup). Calls `taken`
    /// as soon as the coordinator has received the request; from then on, the request's memory is
    /// charged to the coordinator. Dropping the future cancels the request.
    pub async fn call_group_coordinator_parked(
        &self,
        group: &str,
        request: Request,
        taken: impl FnOnce(),
    ) -> GroupResult {
        let broker = &self.inner;
        let routing = self.routing;
        let result = call_parked::<GroupCoordinatorShard>(
            broker,
            routing,
            group,
            request,
            self.requester(),
            taken,
        )
        .await;
        result.map_err(CoordinatorError::into)
    }

    /// Lists the groups of all coordinators, or only this shard's on a [`Broker::direct`] handle.
    pub async fn list_groups(&self, filters: ListGroups) -> Result<Vec<Listed>, GroupError> {
        let broker = &self.inner;
        let routing = self.routing;
        let replies =
            call_all::<GroupCoordinatorShard>(broker, routing, Request::List(filters)).await?;

        let listed = replies.into_iter().map(|reply| match reply {
            Reply::Listed(listed) => listed,
            other => unreachable!("unexpected reply to ListGroups: {other:?}"),
        });
        Ok(listed.flatten().collect())
    }
}

/// Reports the commits of a stale generation as successful. Only for
/// [`Mutant::StaleOffsetCommitAcked`].
fn hide_illegal_generation(mut reply: Reply) -> Reply {
    if let Reply::Committed(results) = &mut reply {
        for result in results {
            if matches!(result, Err(GroupError::IllegalGeneration)) {
                *result = Ok(());
            }
        }
    }
    reply
}
