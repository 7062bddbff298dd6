//! A consumer group member, which reads the partitions that its group assigns to it.
//!
//! It uses the classic protocol, which every broker supports, and the range assignor. Heartbeats are sent only during
//! polls, so a member that is polled less often than [`SESSION`] is removed from the group.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::join_group_response::JoinGroupResponseMember;
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    GroupId, HeartbeatRequest, JoinGroupRequest, LeaveGroupRequest, SyncGroupRequest,
};
use kafka_protocol::protocol::StrBytes;
use tailwater_codec::consumer_protocol::{
    Assignment, ElementBudget, NamedPartitions, Subscription,
};

use crate::client::text;
use crate::consumer::{Consumer, Fetched, Start};
use crate::groups::{Committed, assigned};
use crate::retry::retry;
use crate::{Client, Error, Runtime};

/// The session timeout.
pub(crate) const SESSION: Duration = Duration::from_secs(45);
const HEARTBEAT: Duration = Duration::from_secs(3);
/// The interval at which the group leader checks for added partitions.
const METADATA_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The rebalance timeout.
const REBALANCE: Duration = Duration::from_secs(60);

const ILLEGAL_GENERATION: i16 = 22;
const UNKNOWN_MEMBER_ID: i16 = 25;
const REBALANCE_IN_PROGRESS: i16 = 27;
const MEMBER_ID_REQUIRED: i16 = 79;

/// The version of the subscriptions and assignments that are sent. Every client can read it.
const CONSUMER_PROTOCOL_VERSION: i16 = 0;

/// The only supported assignor.
const RANGE: &str = "range";

/// A consumer that reads the partitions assigned to it by its group.
pub struct Member<R: Runtime> {
    consumer: Consumer<R>,
    group: String,
    topics: Vec<Arc<str>>,
    /// The start position for partitions without a committed offset.
    start: Start,
    id: String,
    generation: i32,
    last_heartbeat: Duration,
    /// The offsets known to be committed.
    committed: Committed,
    /// On the group leader, each topic's partition count at the last assignment.
    partition_counts: BTreeMap<String, usize>,
    last_metadata_check: Duration,
}

impl<R: Runtime> Member<R> {
    /// Joins a group and waits for an assignment.
    ///
    /// # Errors
    /// Fails if the group uses an incompatible protocol or has no available coordinator.
    pub async fn join(
        client: Client<R>,
        group: &str,
        topics: &[Arc<str>],
        start: Start,
    ) -> Result<Self, Error> {
        let mut consumer = Consumer::new(client);
        consumer.reset = Some(start);
        let mut member = Self {
            consumer,
            group: group.to_owned(),
            topics: topics.to_vec(),
            start,
            id: String::new(),
            generation: -1,
            last_heartbeat: Duration::ZERO,
            committed: Committed::new(),
            partition_counts: BTreeMap::new(),
            last_metadata_check: Duration::ZERO,
        };
        member.rejoin().await?;
        Ok(member)
    }

    /// Returns the assigned partitions with the next offset of each.
    pub fn positions(&self) -> &BTreeMap<(Arc<str>, i32), i64> {
        self.consumer.positions()
    }

    /// Waits up to `wait` for records. Commits the current positions before a rebalance.
    ///
    /// # Errors
    /// Fails like [`Consumer::poll`].
    pub async fn poll(&mut self, wait: Duration) -> Result<Vec<Fetched>, Error> {
        let is_due = self.now() >= self.last_heartbeat + HEARTBEAT;
        if is_due && (!self.send_heartbeat().await? || self.has_partition_count_changed().await?) {
            self.commit().await?;
            self.rejoin().await?;
        }
        self.consumer.poll(wait.min(HEARTBEAT)).await
    }

    /// Sets the next offset of an assigned partition.
    pub fn seek(&mut self, topic: &Arc<str>, partition: i32, offset: i64) {
        self.consumer.assign(topic, partition, offset);
    }

    /// Commits the current positions. The commit is skipped if the group has rebalanced in the meantime.
    ///
    /// # Errors
    /// Fails if the coordinator does not respond.
    pub async fn commit(&mut self) -> Result<(), Error> {
        let positions = self.consumer.positions().iter();
        let changed = positions.filter(|(topic_partition, offset)| {
            self.committed.get(*topic_partition) != Some(*offset)
        });
        let offsets: Committed = changed
            .map(|(topic_partition, at)| (topic_partition.clone(), *at))
            .collect();
        if offsets.is_empty() {
            return Ok(());
        }
        let (group, id, generation) = (&self.group, &self.id, self.generation);
        let client = self.consumer.client();
        let committed = retry!(client, |client| client
            .commit_as(group, id, generation, &offsets)
            .await);
        match committed.await {
            Err(error) if requires_rejoin(&error) => Ok(()),
            Err(error) => Err(error),
            Ok(()) => {
                self.committed.extend(offsets);
                Ok(())
            }
        }
    }

    /// Commits and leaves the group, which reassigns the partitions immediately.
    ///
    /// # Errors
    /// Fails if the coordinator does not respond.
    pub async fn leave(mut self) -> Result<(), Error> {
        self.commit().await?;
        self.abandon().await
    }

    /// Leaves the group without committing, so other members read the uncommitted records again.
    ///
    /// # Errors
    /// Fails if the coordinator does not respond.
    pub async fn abandon(mut self) -> Result<(), Error> {
        let (group, id) = (self.group.clone(), text(&self.id));
        let request = |version| {
            let request = LeaveGroupRequest::default().with_group_id(GroupId(text(&group)));
            match version < 3 {
                true => request.with_member_id(id.clone()),
                false => {
                    let member = MemberIdentity::default().with_member_id(id.clone());
                    request.with_members(vec![member])
                }
            }
        };
        let client = self.consumer.client();
        client
            .request_coordinator(&group, 4, request)
            .await
            .map(|_| ())
    }

    fn now(&mut self) -> Duration {
        self.consumer.client().runtime.now()
    }

    /// Sends a heartbeat. Returns `false` if the member must rejoin.
    async fn send_heartbeat(&mut self) -> Result<bool, Error> {
        let (group, id, generation) = (self.group.clone(), text(&self.id), self.generation);
        let request = |_| {
            HeartbeatRequest::default()
                .with_group_id(GroupId(text(&group)))
                .with_generation_id(generation)
                .with_member_id(id.clone())
        };
        let client = self.consumer.client();
        let last_heartbeat = retry!(client, |client| {
            let response = client.request_coordinator(&group, 3, request).await?;
            Error::check(response.error_code, None, || {
                format!("sending a heartbeat to group {group}")
            })
        });
        match last_heartbeat.await {
            Ok(()) => {
                self.last_heartbeat = self.now();
                Ok(true)
            }
            Err(error) if requires_rejoin(&error) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns whether a topic's partition count has changed since the last assignment. Always `false` unless this
    /// member is the leader.
    async fn has_partition_count_changed(&mut self) -> Result<bool, Error> {
        let now = self.now();
        if self.partition_counts.is_empty()
            || now < self.last_metadata_check + METADATA_CHECK_INTERVAL
        {
            return Ok(false);
        }
        self.last_metadata_check = now;
        let names: Vec<&str> = self.partition_counts.keys().map(String::as_str).collect();
        let cluster = self.consumer.client().describe(Some(&names)).await?;
        let mut topics = self.partition_counts.iter();
        Ok(topics.any(|(name, given)| {
            let topic = cluster.topics.get(&**name);
            topic.is_some_and(|topic| topic.error == 0 && topic.partitions.len() != *given)
        }))
    }

    async fn rejoin(&mut self) -> Result<(), Error> {
        self.consumer.clear();
        self.partition_counts.clear();
        loop {
            match self.join_once().await {
                Ok(partitions) => {
                    self.last_heartbeat = self.now();
                    return self.begin(partitions).await;
                }
                Err(error) if requires_rejoin(&error) => {
                    if error.code() == Some(UNKNOWN_MEMBER_ID) {
                        self.id.clear();
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Assigns `partitions` to the consumer, starting at the group's committed offsets.
    async fn begin(&mut self, partitions: Vec<(Arc<str>, i32)>) -> Result<(), Error> {
        let client = self.consumer.client();
        let committed = client.committed(&self.group).await?;
        self.committed.clone_from(&committed);
        let client = self.consumer.client();
        let fresh = partitions
            .iter()
            .filter(|topic_partition| !committed.contains_key(topic_partition));
        let fresh: Vec<_> = fresh
            .map(|(topic, index)| (Arc::clone(topic), *index, self.start))
            .collect();
        let offsets = client.offsets_or_end(&fresh).await?;
        for ((topic, index, _), offset) in fresh.iter().zip(offsets) {
            self.consumer.assign(topic, *index, offset);
        }
        for topic_partition in partitions {
            if let Some(offset) = committed.get(&topic_partition) {
                self.consumer
                    .assign(&topic_partition.0, topic_partition.1, *offset);
            }
        }
        Ok(())
    }

    async fn join_once(&mut self) -> Result<Vec<(Arc<str>, i32)>, Error> {
        let group = self.group.clone();
        let subscription = Subscription {
            topics: self.topics.clone(),
            ..Subscription::default()
        };
        let metadata = subscription.encode(CONSUMER_PROTOCOL_VERSION);
        let joined = loop {
            let request = |version| {
                let protocol = JoinGroupRequestProtocol::default()
                    .with_name(StrBytes::from_static_str(RANGE))
                    .with_metadata(metadata.clone());
                let request = JoinGroupRequest::default()
                    .with_group_id(GroupId(text(&group)))
                    .with_session_timeout_ms(SESSION.as_millis() as i32)
                    .with_member_id(text(&self.id))
                    .with_protocol_type(StrBytes::from_static_str("consumer"))
                    .with_protocols(vec![protocol]);
                match version < 1 {
                    true => request,
                    false => request.with_rebalance_timeout_ms(REBALANCE.as_millis() as i32),
                }
            };
            let client = self.consumer.client();
            let joined = retry!(client, |client| {
                let requested = client.request_coordinator_with_wait(&group, 5, REBALANCE, request);
                let joined = requested.await?;
                match joined.error_code {
                    MEMBER_ID_REQUIRED => Ok(joined),
                    code => Error::check(code, None, || format!("joining group {group}"))
                        .map(|()| joined),
                }
            });
            let joined = joined.await?;
            self.id = joined.member_id.to_string();
            if joined.error_code == 0 {
                break joined;
            }
        };
        self.generation = joined.generation_id;
        let assignments = match *joined.leader == *joined.member_id {
            true => self.assign_ranges(&joined.members).await?,
            false => Vec::new(),
        };
        let (id, generation) = (joined.member_id, joined.generation_id);
        let request = |_| {
            SyncGroupRequest::default()
                .with_group_id(GroupId(text(&group)))
                .with_generation_id(generation)
                .with_member_id(id.clone())
                .with_assignments(assignments.clone())
        };
        let client = self.consumer.client();
        let synced = client
            .request_coordinator_with_wait(&group, 3, REBALANCE, request)
            .await?;
        Error::check(synced.error_code, None, || format!("joining group {group}"))?;
        Ok(assigned(&synced.assignment))
    }

    /// Assigns each subscriber a contiguous range of each topic's partitions, like Kafka's `RangeAssignor`.
    async fn assign_ranges(
        &mut self,
        members: &[JoinGroupResponseMember],
    ) -> Result<Vec<SyncGroupRequestAssignment>, Error> {
        let mut requested: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
        for member in members {
            let subscription =
                Subscription::decode(&member.metadata, &mut ElementBudget::for_member());
            for topic in subscription.unwrap_or_default().topics {
                let of_topic = requested.entry(topic.to_string()).or_default();
                of_topic.insert(&member.member_id);
            }
        }
        let mut assignments: BTreeMap<&str, NamedPartitions> = BTreeMap::new();
        for (name, of_topic) in &requested {
            let client = self.consumer.client();
            let cluster = client.describe(Some(&[name])).await?;
            let partitions = cluster
                .topics
                .get(&**name)
                .map_or(0, |topic| topic.partitions.len());
            self.partition_counts.insert(name.clone(), partitions);
            for (member, range) in of_topic.iter().zip(ranges(partitions, of_topic.len())) {
                let partitions = range
                    .filter_map(|index| i32::try_from(index).ok())
                    .collect();
                assignments
                    .entry(member)
                    .or_default()
                    .push((name.as_str().into(), partitions));
            }
        }
        let assignment = |member: &JoinGroupResponseMember| {
            let partitions = assignments.remove(&*member.member_id).unwrap_or_default();
            SyncGroupRequestAssignment::default()
                .with_member_id(member.member_id.clone())
                .with_assignment(Assignment::encode(CONSUMER_PROTOCOL_VERSION, &partitions))
        };
        Ok(members.iter().map(assignment).collect())
    }
}

/// Returns whether `error` requires the member to rejoin.
fn requires_rejoin(error: &Error) -> bool {
    matches!(
        error.code(),
        Some(ILLEGAL_GENERATION | UNKNOWN_MEMBER_ID | REBALANCE_IN_PROGRESS)
    )
}

/// Splits the partitions into one range per member. The first members each get one extra if the division is uneven.
fn ranges(partitions: usize, members: usize) -> impl Iterator<Item = std::ops::Range<usize>> {
    let (each, more) = (partitions / members.max(1), partitions % members.max(1));
    (0..members).scan(0, move |from, member| {
        let range = *from..*from + each + usize::from(member < more);
        *from = range.end;
        Some(range)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_cover_each_partition_once() {
        for (partitions, members) in [(7, 3), (2, 5), (0, 2), (6, 3)] {
            let given: Vec<usize> = ranges(partitions, members).flatten().collect();
            assert_eq!(given, (0..partitions).collect::<Vec<_>>());
        }
        assert_eq!(ranges(7, 3).collect::<Vec<_>>(), [0..3, 3..5, 5..7]);
    }
}
