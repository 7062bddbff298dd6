//! A consumer group member, which reads the partitions that its group assigns to it.
//!
//! The member uses the classic protocol, which every broker supports, and the range assignor. All
//! its work happens in [`Member::poll`]: it sends a heartbeat and commits if they are due, rejoins
//! if the group is rebalancing, and then fetches. To rejoin, it sends JoinGroup, computes the
//! assignment if the coordinator made it the group leader, and receives its own partitions from
//! SyncGroup.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::join_group_response::JoinGroupResponseMember;
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{GroupId, JoinGroupRequest, SyncGroupRequest};
use kafka_protocol::protocol::StrBytes;
use tailwater_codec::consumer_protocol::{
    Assignment, ElementBudget, NamedPartitions, Subscription,
};
use tailwater_security::Operation;

use crate::client::{millis, text};
use crate::consumer::{Consumer, Fetched, OffsetReset, Start};
use crate::groups::{Committed, assigned};
use crate::retry::{Attempts, retry};
use crate::{
    Client, Error, ErrorCode, GroupConfig, GroupMetadata, OffsetLookup, Runtime, TopicPartition,
};

/// The interval at which the group leader checks for added partitions.
const METADATA_CHECK_INTERVAL: Duration = Duration::from_secs(30);

const MEMBER_ID_REQUIRED: i16 = 79;

/// The highest request versions that are sent. A broker that lacks them gets a lower one.
const JOIN_GROUP_VERSION_MAX: i16 = 5;
const SYNC_GROUP_VERSION_MAX: i16 = 3;

/// The version of the subscriptions and assignments that are sent. Every client can read it.
const CONSUMER_PROTOCOL_VERSION: i16 = 0;

/// The only supported assignor.
const RANGE: &str = "range";

/// A consumer for any [`Runtime`] that reads the partitions assigned to it by its group.
///
/// Heartbeats are sent only during polls, so a member that is polled less often than
/// [`GroupConfig::session_timeout`] is removed from the group. On tokio, `GroupConsumer` adds
/// heartbeats in the background.
pub struct Member<R: Runtime> {
    consumer: Consumer<R>,
    config: GroupConfig,
    topics: Vec<Arc<str>>,
    identity: GroupMetadata,
    /// Whether the assignment is no longer valid. Stays set if a join fails or is cancelled, so
    /// that the next poll repeats the join.
    must_rejoin: bool,
    last_heartbeat: Duration,
    /// The offsets known to be committed.
    committed: Committed,
    /// The error with which the group rejected an automatic commit during the last poll.
    rejected_commit: Option<Error>,
    /// The position of each partition when it was assigned.
    initial_positions: BTreeMap<TopicPartition, i64>,
    /// On the group leader, each topic's partition count at the last assignment.
    partition_counts: BTreeMap<String, usize>,
    last_metadata_check: Duration,
}

impl<R: Runtime> Member<R> {
    /// Joins a group with default settings. A partition is read from `start` if it has no committed
    /// offset, or if that offset is out of range.
    ///
    /// # Errors
    /// Fails like [`Member::join_with`].
    pub async fn join(
        client: Client<R>,
        group: &str,
        topics: &[Arc<str>],
        start: Start,
    ) -> Result<Self, Error> {
        let mut config = GroupConfig::new(group);
        config.start = start;
        config.reset = Some(start);
        Self::join_with(client, config, topics).await
    }

    /// Joins a group and waits for an assignment.
    ///
    /// # Errors
    /// Fails if the settings are invalid, or the group uses an incompatible protocol or has no
    /// available coordinator.
    pub async fn join_with(
        client: Client<R>,
        config: GroupConfig,
        topics: &[Arc<str>],
    ) -> Result<Self, Error> {
        config.validate()?;
        let mut consumer = Consumer::new(client);
        consumer.reset = config.reset;
        let mut member = Self {
            consumer,
            identity: GroupMetadata::non_member(config.group.clone()),
            config,
            topics: topics.to_vec(),
            must_rejoin: true,
            last_heartbeat: Duration::ZERO,
            committed: Committed::new(),
            rejected_commit: None,
            initial_positions: BTreeMap::new(),
            partition_counts: BTreeMap::new(),
            last_metadata_check: Duration::ZERO,
        };
        member.rejoin().await?;
        Ok(member)
    }

    /// Returns the member's settings.
    pub fn config(&self) -> &GroupConfig {
        &self.config
    }

    /// Returns the member's identity in the current generation.
    pub fn group_metadata(&self) -> GroupMetadata {
        self.identity.clone()
    }

    /// Returns the assigned partitions with the next offset of each.
    pub fn positions(&self) -> &BTreeMap<TopicPartition, i64> {
        self.consumer.positions()
    }

    /// Returns the positions that the last poll reset because they were out of range.
    pub fn resets(&self) -> &[OffsetReset] {
        self.consumer.resets()
    }

    /// Returns the error if the group rejected an automatic commit during the last poll, because it
    /// had rebalanced or removed this member. The records since the previous commit are then
    /// consumed again.
    pub fn rejected_commit(&self) -> Option<&Error> {
        self.rejected_commit.as_ref()
    }

    /// Waits up to `wait` for records. First sends a heartbeat, commits and rejoins, if these are
    /// due.
    ///
    /// # Errors
    /// Fails like [`Consumer::poll`], or if the coordinator does not respond.
    pub async fn poll(&mut self, wait: Duration) -> Result<Vec<Fetched>, Error> {
        self.maintain_membership().await?;
        self.fetch(wait).await
    }

    /// Sends a heartbeat, commits and rejoins, if these are due.
    pub(crate) async fn maintain_membership(&mut self) -> Result<(), Error> {
        self.rejected_commit = None;

        if !self.must_rejoin && self.now() >= self.last_heartbeat + self.config.heartbeat_interval {
            let is_stable =
                self.send_heartbeat().await? && !self.has_partition_count_changed().await?;

            // Commit before any rejoin, while the partitions still belong to this member.
            if self.config.auto_commit {
                match self.commit().await {
                    Err(error) if error.requires_rejoin() => self.rejected_commit = Some(error),
                    committed => committed?,
                }
            }
            self.must_rejoin |= !is_stable;
        }

        if self.must_rejoin {
            self.rejoin().await
        } else {
            Ok(())
        }
    }

    /// Polls the assigned partitions, waiting no longer than the heartbeat interval.
    pub(crate) async fn fetch(&mut self, wait: Duration) -> Result<Vec<Fetched>, Error> {
        let wait = wait.min(self.config.heartbeat_interval);
        self.consumer.poll(wait).await
    }

    pub(crate) fn consumer(&mut self) -> &mut Consumer<R> {
        &mut self.consumer
    }

    /// Drops the assignment after the member has left the group, so that the next poll rejoins.
    /// Returns `false` if a rejoin was already pending.
    pub(crate) fn forget_membership(&mut self) -> bool {
        self.consumer.clear();
        !std::mem::replace(&mut self.must_rejoin, true)
    }

    /// Sets the next offset of an assigned partition.
    pub fn seek(&mut self, topic: &Arc<str>, partition: i32, offset: i64) {
        self.consumer.assign(topic, partition, offset);
    }

    /// Moves each partition back to its committed offset. A partition without a committed offset
    /// moves to where this member started.
    ///
    /// # Errors
    /// Fails if the coordinator does not respond.
    pub async fn rewind(&mut self) -> Result<(), Error> {
        let partitions: Vec<_> = self.positions().keys().cloned().collect();
        let client = self.consumer.client();
        self.committed = client
            .stable_offsets(&self.config.group, &partitions)
            .await?;

        for partition in &partitions {
            let committed = self.committed.get(partition);
            if let Some(offset) = committed.or(self.initial_positions.get(partition)) {
                self.consumer
                    .assign(&partition.topic, partition.partition, *offset);
            }
        }
        Ok(())
    }

    /// Returns the positions that differ from the committed offsets.
    pub(crate) fn uncommitted(&self) -> BTreeMap<TopicPartition, i64> {
        let mut offsets = self.positions().clone();
        offsets.retain(|partition, offset| self.committed.get(partition) != Some(offset));
        offsets
    }

    /// Commits the current positions.
    ///
    /// # Errors
    /// Fails like [`Member::commit_offsets`].
    pub async fn commit(&mut self) -> Result<(), Error> {
        self.commit_offsets(&self.uncommitted()).await
    }

    /// Commits the given offsets. Each is the next offset to consume.
    ///
    /// # Errors
    /// Fails if the coordinator does not respond, or with [`Error::requires_rejoin`] if the group
    /// has rebalanced.
    pub async fn commit_offsets(&mut self, offsets: &Committed) -> Result<(), Error> {
        if offsets.is_empty() {
            return Ok(());
        }

        let GroupMetadata {
            group,
            member_id,
            generation,
        } = &self.identity;
        let committed = retry!(self.consumer.client(), |client| {
            client
                .commit_as(group, member_id, *generation, offsets)
                .await
        })
        .await;

        match &committed {
            Ok(()) => self.committed.extend(offsets.clone()),
            Err(error) => self.must_rejoin |= error.requires_rejoin(),
        }
        committed
    }

    /// Commits and leaves the group, which reassigns the partitions immediately.
    ///
    /// # Errors
    /// Fails like [`Member::commit_offsets`]. The member leaves even if the commit fails.
    pub async fn leave(mut self) -> Result<(), Error> {
        let committed = self.commit().await;
        committed.and(self.abandon().await)
    }

    /// Leaves the group without committing, so other members read the uncommitted records again.
    ///
    /// # Errors
    /// Fails if the coordinator does not respond.
    pub async fn abandon(mut self) -> Result<(), Error> {
        self.identity.leave(self.consumer.client()).await
    }

    fn now(&mut self) -> Duration {
        self.consumer.client().runtime.now()
    }

    /// Sends a heartbeat. Returns `false` if the member must rejoin.
    async fn send_heartbeat(&mut self) -> Result<bool, Error> {
        let identity = &self.identity;
        let client = self.consumer.client();
        match retry!(client, |client| identity.heartbeat(client).await).await {
            Ok(()) => {
                self.last_heartbeat = self.now();
                Ok(true)
            }
            Err(error) if error.requires_rejoin() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns whether a topic's partition count has changed since the last assignment. Always
    /// `false` unless this member is the leader.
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
        Ok(topics.any(|(name, count)| {
            let topic = cluster.topics.get(&**name);
            topic.is_some_and(|topic| topic.error == 0 && topic.partitions.len() != *count)
        }))
    }

    /// Drops the assignment, joins the group until that succeeds, and starts at the committed
    /// offsets.
    async fn rejoin(&mut self) -> Result<(), Error> {
        self.consumer.clear();
        self.partition_counts.clear();

        let mut attempts = None;
        let partitions = loop {
            match self.join_once().await {
                Ok(partitions) => break partitions,
                // The coordinator has removed this member, so join as a new one.
                Err(error) if error.error_code() == Some(ErrorCode::UnknownMemberId) => {
                    self.identity.member_id.clear();
                }
                // Another rebalance has begun. Join again at once.
                Err(error) if error.requires_rejoin() => {}
                Err(error) => {
                    // Start the time limit only at the first failure, because a rebalance may take
                    // longer than the limit.
                    let client = self.consumer.client();
                    let attempts = attempts.get_or_insert_with(|| Attempts::new(client));
                    attempts.wait(client, error).await?;
                }
            }
        };

        self.last_heartbeat = self.now();
        self.start_at_committed_offsets(&partitions).await?;
        self.must_rejoin = false;
        Ok(())
    }

    /// Assigns `partitions` to the consumer, starting at the group's committed offsets.
    async fn start_at_committed_offsets(
        &mut self,
        partitions: &[TopicPartition],
    ) -> Result<(), Error> {
        let client = self.consumer.client();
        self.committed = client
            .stable_offsets(&self.config.group, partitions)
            .await?;

        // Look up the configured start of the partitions that have no committed offset.
        let queries: Vec<_> = partitions
            .iter()
            .filter(|partition| !self.committed.contains_key(partition))
            .map(|name| {
                OffsetLookup::new(Arc::clone(&name.topic), name.partition, self.config.start)
            })
            .collect();
        let starts = client.offsets_or_end(&queries).await?;
        self.initial_positions = self.committed.clone();
        for (lookup, start) in queries.into_iter().zip(starts) {
            self.initial_positions
                .insert(TopicPartition::new(lookup.topic, lookup.partition), start);
        }

        for partition in partitions {
            self.consumer.assign(
                &partition.topic,
                partition.partition,
                self.initial_positions[partition],
            );
        }
        Ok(())
    }

    /// Takes part in one rebalance, and returns the partitions that it assigns to this member.
    async fn join_once(&mut self) -> Result<Vec<TopicPartition>, Error> {
        let group = self.config.group.clone();
        let session = self.config.session_timeout;
        let rebalance = self.config.max_poll_interval;
        let subscription = Subscription {
            topics: self.topics.clone(),
            ..Subscription::default()
        };
        let metadata = subscription.encode(CONSUMER_PROTOCOL_VERSION);

        // Send JoinGroup. A new member first receives MEMBER_ID_REQUIRED with an ID, and repeats
        // the request with that ID (KIP-394).
        let joined = loop {
            let request = |version| {
                let protocol = JoinGroupRequestProtocol::default()
                    .with_name(StrBytes::from_static_str(RANGE))
                    .with_metadata(metadata.clone());
                let request = JoinGroupRequest::default()
                    .with_group_id(GroupId(text(&group)))
                    .with_session_timeout_ms(millis(session))
                    .with_member_id(text(&self.identity.member_id))
                    .with_protocol_type(StrBytes::from_static_str("consumer"))
                    .with_protocols(vec![protocol]);
                if version < 1 {
                    request
                } else {
                    request.with_rebalance_timeout_ms(millis(rebalance))
                }
            };
            let client = self.consumer.client();
            let joined = client.request_coordinator_with_wait(
                &group,
                JOIN_GROUP_VERSION_MAX,
                rebalance,
                request,
            );
            let joined = joined.await?;

            if joined.error_code != MEMBER_ID_REQUIRED {
                Error::check(joined.error_code, None, || format!("joining group {group}"))
                    .map_err(|error| error.on_group(Operation::Read, &group))?;
            }
            self.identity.member_id = joined.member_id.to_string();
            if joined.error_code == 0 {
                break joined;
            }
        };
        self.identity.generation = joined.generation_id;

        // The group leader computes the assignments of all members.
        let assignments = if *joined.leader == *joined.member_id {
            self.assign_ranges(&joined.members).await?
        } else {
            Vec::new()
        };

        // Send SyncGroup, which delivers the leader's assignments and returns this member's own.
        let id = joined.member_id;
        let generation = joined.generation_id;
        let request = |_| {
            SyncGroupRequest::default()
                .with_group_id(GroupId(text(&group)))
                .with_generation_id(generation)
                .with_member_id(id.clone())
                .with_assignments(assignments.clone())
        };
        let client = self.consumer.client();
        let synced = client
            .request_coordinator_with_wait(&group, SYNC_GROUP_VERSION_MAX, rebalance, request)
            .await?;
        Error::check(synced.error_code, None, || format!("joining group {group}"))?;
        Ok(assigned(&synced.assignment))
    }

    /// Assigns each subscriber a contiguous range of each topic's partitions, like Kafka's
    /// `RangeAssignor`.
    async fn assign_ranges(
        &mut self,
        members: &[JoinGroupResponseMember],
    ) -> Result<Vec<SyncGroupRequestAssignment>, Error> {
        // Collect the subscribers of each topic. A malformed subscription has no topics.
        let mut subscribers_by_topic: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
        for member in members {
            let subscription =
                Subscription::decode(&member.metadata, &mut ElementBudget::for_member());
            for topic in subscription.unwrap_or_default().topics {
                let subscribers = subscribers_by_topic.entry(topic.to_string()).or_default();
                subscribers.insert(&member.member_id);
            }
        }

        // Split each topic among its subscribers, and remember its partition count to notice added
        // partitions.
        let mut assignments: BTreeMap<&str, NamedPartitions> = BTreeMap::new();
        for (name, subscribers) in &subscribers_by_topic {
            let client = self.consumer.client();
            let cluster = client.describe(Some(&[name])).await?;
            let partitions = cluster
                .topics
                .get(&**name)
                .map_or(0, |topic| topic.partitions.len());
            self.partition_counts.insert(name.clone(), partitions);
            for (member, range) in subscribers
                .iter()
                .zip(ranges(partitions, subscribers.len()))
            {
                let partitions = range
                    .filter_map(|index| i32::try_from(index).ok())
                    .collect();
                assignments
                    .entry(member)
                    .or_default()
                    .push((name.as_str().into(), partitions));
            }
        }

        // Every member gets an assignment, even an empty one.
        let assignment = |member: &JoinGroupResponseMember| {
            let partitions = assignments.remove(&*member.member_id).unwrap_or_default();
            SyncGroupRequestAssignment::default()
                .with_member_id(member.member_id.clone())
                .with_assignment(Assignment::encode(CONSUMER_PROTOCOL_VERSION, &partitions))
        };
        Ok(members.iter().map(assignment).collect())
    }
}

/// Splits the partitions into one range per member. The first members each get one extra if the
/// division is uneven.
fn ranges(partitions: usize, members: usize) -> impl Iterator<Item = std::ops::Range<usize>> {
    let per_member = partitions / members.max(1);
    let remainder = partitions % members.max(1);
    let start_of = move |member: usize| member * per_member + member.min(remainder);
    (0..members).map(move |member| start_of(member)..start_of(member + 1))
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
