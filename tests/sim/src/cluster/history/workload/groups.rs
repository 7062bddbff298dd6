//! Offset committers, and members of both group protocols.

use bytes::Bytes;

use super::{Context, Outcome, Workload};
use crate::cluster::history::topics::PLAIN;
use crate::cluster::messages::consumer_group_heartbeat_request::TopicPartitions;
use crate::cluster::messages::join_group_request::JoinGroupRequestProtocol;
use crate::cluster::messages::sync_group_request::SyncGroupRequestAssignment;
use crate::cluster::messages::{
    ConsumerGroupHeartbeatRequest, HeartbeatRequest, JoinGroupRequest, SyncGroupRequest,
};
use crate::cluster::{CoordinatorKey, RequestError, ResponseError, text};

const OFFSETS_GROUP: &str = "offsets";
const CLASSIC_GROUP: &str = "classic";
const CONSUMER_GROUP: &str = "consumer";

/// A client outside any group membership that commits increasing offsets and reads them back.
pub(super) struct OffsetCommitter;

impl Workload for OffsetCommitter {
    async fn step(&mut self, context: &mut Context) -> Outcome {
        let read = context.read_current_offset(OFFSETS_GROUP).await?;
        let node = context
            .coordinator(CoordinatorKey::Group(OFFSETS_GROUP))
            .await?;
        let offset = {
            let mut ledger = context.ledger();
            let bounds = ledger.offsets.entry(OFFSETS_GROUP.to_owned()).or_default();
            if let Some(read) = read.filter(|read| !bounds.allows(*read)) {
                let message =
                    format!("committed offsets: node {node} returned {read}, expected {bounds:?}");
                ledger.violate(message);
                return Ok(());
            }
            bounds.attempted += 1;
            bounds.attempted
        };
        let result = context
            .client
            .commit_offset(node, OFFSETS_GROUP, ("", -1), PLAIN, offset)
            .await;
        let mut ledger = context.ledger();
        let bounds = ledger
            .offsets
            .get_mut(OFFSETS_GROUP)
            .expect("inserted above");
        match result {
            Ok(()) => bounds.acknowledged = Some(offset),
            Err(RequestError::Network(_)) => drop(bounds.delayed.insert(offset)),
            Err(RequestError::Code(_)) => {}
        }
        result
    }
}

/// A member of a classic group. The group's leader assigns its own member ID to everyone.
#[derive(Default)]
pub(super) struct ClassicMember {
    id: String,
    /// The generation, once the member has its assignment.
    generation: Option<i32>,
}

impl ClassicMember {
    async fn join(&mut self, context: &mut Context, node: i32) -> Outcome<i32> {
        let request = JoinGroupRequest::default()
            .with_group_id(text(CLASSIC_GROUP))
            .with_session_timeout_ms(6_000)
            .with_rebalance_timeout_ms(1_000)
            .with_member_id(text(&self.id))
            .with_protocol_type(text("simulation"))
            .with_protocols(vec![
                JoinGroupRequestProtocol::default().with_name(text("leader")),
            ]);
        let joined = context.client.call(node, 5, &request).await?;
        if !joined.member_id.is_empty() {
            self.id = joined.member_id.to_string();
        }
        RequestError::check(joined.error_code)?;
        let assignments = joined.members.iter().map(|member| {
            SyncGroupRequestAssignment::default()
                .with_member_id(member.member_id.clone())
                .with_assignment(Bytes::from(self.id.clone()))
        });
        let generation = joined.generation_id;
        let request = SyncGroupRequest::default()
            .with_group_id(text(CLASSIC_GROUP))
            .with_generation_id(generation)
            .with_member_id(text(&self.id))
            .with_assignments(assignments.collect());
        let synced = context.client.call(node, 3, &request).await?;
        RequestError::check(synced.error_code)?;
        let leader = String::from_utf8_lossy(&synced.assignment).into_owned();
        let mut ledger = context.ledger();
        if let Some(other) = ledger
            .generations
            .insert(generation, leader.clone())
            .filter(|other| *other != leader)
        {
            ledger.violate(format!(
                "groups: generation {generation} has assignments from both {other} and {leader}"
            ));
        }
        Ok(generation)
    }

    async fn heartbeat_and_commit(&mut self, context: &mut Context, node: i32) -> Outcome {
        let generation = match self.generation {
            Some(generation) => generation,
            None => self.join(context, node).await?,
        };
        self.generation = Some(generation);
        let request = HeartbeatRequest::default()
            .with_group_id(text(CLASSIC_GROUP))
            .with_generation_id(generation)
            .with_member_id(text(&self.id));
        RequestError::check(context.client.call(node, 3, &request).await?.error_code)?;
        context
            .client
            .commit_offset(
                node,
                CLASSIC_GROUP,
                (&self.id, generation),
                PLAIN,
                generation.into(),
            )
            .await
    }
}

impl Workload for ClassicMember {
    async fn step(&mut self, context: &mut Context) -> Outcome {
        let node = context
            .coordinator(CoordinatorKey::Group(CLASSIC_GROUP))
            .await?;
        if context.rng.one_in(30) {
            self.generation = None;
        }
        let result = self.heartbeat_and_commit(context, node).await;
        match result {
            Err(RequestError::Code(ResponseError::UnknownMemberId)) => *self = Self::default(),
            Err(RequestError::Code(
                ResponseError::RebalanceInProgress | ResponseError::IllegalGeneration,
            )) => self.generation = None,
            _ => {}
        }
        result
    }
}

/// A member of a KIP-848 consumer group.
#[derive(Default)]
pub(super) struct ConsumerMember {
    epoch: i32,
    owned: Vec<TopicPartitions>,
}

impl Workload for ConsumerMember {
    async fn step(&mut self, context: &mut Context) -> Outcome {
        let node = context
            .coordinator(CoordinatorKey::Group(CONSUMER_GROUP))
            .await?;
        let id = format!("member-{}", context.next_record.writer);
        let leaves = self.epoch > 0 && context.rng.one_in(30);
        let request = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(text(CONSUMER_GROUP))
            .with_member_id(text(&id))
            .with_member_epoch(if leaves { -1 } else { self.epoch })
            .with_rebalance_timeout_ms(5_000)
            .with_subscribed_topic_names(Some(vec![text(PLAIN.0)]))
            .with_topic_partitions(Some(self.owned.clone()));
        let response = context.client.call(node, 1, &request).await?;
        let result = RequestError::check(response.error_code);
        if leaves
            || matches!(
                result,
                Err(RequestError::Code(
                    ResponseError::UnknownMemberId | ResponseError::FencedMemberEpoch
                ))
            )
        {
            *self = Self::default();
            return result;
        }
        result?;
        let epoch = response.member_epoch;
        if epoch < self.epoch {
            context.ledger().violate(format!(
                "groups: the epoch of {id} went from {} to {epoch}",
                self.epoch
            ));
        }
        self.epoch = epoch;
        if let Some(assignment) = response.assignment {
            let topics = assignment.topic_partitions.into_iter();
            self.owned = topics
                .map(|of| {
                    TopicPartitions::default()
                        .with_topic_id(of.topic_id)
                        .with_partitions(of.partitions)
                })
                .collect();
        }
        for partition in self.owned.iter().flat_map(|topic| &topic.partitions) {
            let mut ledger = context.ledger();
            if let Some(other) = ledger
                .assignments
                .insert((epoch, *partition), id.clone())
                .filter(|other| *other != id)
            {
                ledger.violate(format!(
                    "groups: both {other} and {id} own partition {partition} in epoch {epoch}"
                ));
            }
        }
        context
            .client
            .commit_offset(node, CONSUMER_GROUP, (&id, epoch), PLAIN, epoch.into())
            .await
    }
}
