//! A simulated consumer for the benchmarks of the group coordinator. It subscribes to one topic,
//! with the classic protocol or with KIP-848, and fetches no records.
//!
//! Its owner calls [`Member::send_if_due`] regularly, and [`Member::receive`] when the socket is
//! readable. A member is *stable* once it has its assignment and only has to send heartbeats.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::consumer_group_heartbeat_request::TopicPartitions;
use kafka_protocol::messages::consumer_protocol_assignment::TopicPartition;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::leave_group_request::MemberIdentity;
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, ConsumerProtocolAssignment, ConsumerProtocolSubscription,
    GroupId, HeartbeatRequest, JoinGroupRequest, LeaveGroupRequest, SyncGroupRequest,
};
use kafka_protocol::protocol::{Decodable, Encodable, Request, StrBytes};
use uuid::Uuid;

use crate::client::{BrokerClient, check, text};
use crate::clock::{nanos, now_ns};
use crate::deployment::Topic;
use crate::histogram::LatencyHistogram;

/// A member notices a rebalance within this time.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_millis(50);
const REBALANCE_TIMEOUT_MS: i32 = 60_000;

/// A group protocol.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Classic,
    /// KIP-848.
    Consumer,
}

#[derive(Clone, Copy)]
enum Api {
    Join,
    Sync,
    Heartbeat,
    ConsumerHeartbeat,
}

impl Api {
    fn version(self) -> i16 {
        match self {
            Self::Join => 5,
            Self::Sync | Self::Heartbeat => 3,
            Self::ConsumerHeartbeat => 1,
        }
    }
}

/// A member with at most one request in flight.
pub(super) struct Member<'a> {
    pub(super) client: BrokerClient,
    topic: &'a Topic,
    topic_id: Uuid,
    protocol: Protocol,
    pub(super) group: GroupId,
    id: StrBytes,
    /// The member epoch, or the generation in the classic protocol.
    pub(super) epoch: i32,
    pub(super) owned: Vec<i32>,
    pub(super) is_stable: bool,
    /// The time of the next request.
    pub(super) due: Instant,
    in_flight: Option<(Api, Instant)>,
}

impl<'a> Member<'a> {
    pub(super) fn new(topic: &'a Topic, protocol: Protocol, group: &str) -> Self {
        Self {
            client: BrokerClient::new(topic.leader),
            topic,
            topic_id: Uuid::nil(),
            protocol,
            group: text(group),
            id: match protocol {
                Protocol::Classic => StrBytes::default(),
                Protocol::Consumer => text(&now_ns().to_string()),
            },
            epoch: 0,
            owned: Vec::new(),
            is_stable: false,
            due: Instant::now(),
            in_flight: None,
        }
    }

    fn send(&mut self, api: Api, request: &impl Request) -> Result<()> {
        self.in_flight = Some((api, Instant::now()));
        self.client.send(api.version(), request)
    }

    /// Sends a heartbeat if the member is in its group, and otherwise joins.
    pub(super) fn send_if_due(&mut self, now: Instant) -> Result<()> {
        if self.in_flight.is_some() || self.due > now {
            return Ok(());
        }

        match self.protocol {
            Protocol::Consumer => self.send(Api::ConsumerHeartbeat, &self.consumer_heartbeat()),
            Protocol::Classic if self.is_stable => {
                let request = HeartbeatRequest::default()
                    .with_group_id(self.group.clone())
                    .with_generation_id(self.epoch)
                    .with_member_id(self.id.clone());
                self.send(Api::Heartbeat, &request)
            }
            Protocol::Classic => {
                let subscription = ConsumerProtocolSubscription::default()
                    .with_topics(vec![text(&self.topic.name)]);
                let protocol = JoinGroupRequestProtocol::default()
                    .with_name(text("range"))
                    .with_metadata(embed(&subscription)?);
                let request = JoinGroupRequest::default()
                    .with_group_id(self.group.clone())
                    .with_session_timeout_ms(45_000)
                    .with_rebalance_timeout_ms(REBALANCE_TIMEOUT_MS)
                    .with_member_id(self.id.clone())
                    .with_protocol_type(text("consumer"))
                    .with_protocols(vec![protocol]);
                self.send(Api::Join, &request)
            }
        }
    }

    /// Returns a KIP-848 heartbeat, which has all fields at epoch 0 and after an assignment change.
    fn consumer_heartbeat(&self) -> ConsumerGroupHeartbeatRequest {
        let request = ConsumerGroupHeartbeatRequest::default()
            .with_group_id(self.group.clone())
            .with_member_id(self.id.clone())
            .with_member_epoch(self.epoch);
        if self.is_stable {
            return request;
        }

        let owned = TopicPartitions::default()
            .with_topic_id(self.topic_id)
            .with_partitions(self.owned.clone());
        request
            .with_rebalance_timeout_ms(REBALANCE_TIMEOUT_MS)
            .with_subscribed_topic_names(Some(vec![text(&self.topic.name)]))
            .with_server_assignor(Some(text("uniform")))
            .with_topic_partitions(Some(if self.owned.is_empty() {
                Vec::new()
            } else {
                vec![owned]
            }))
    }

    /// Processes the next response, and records the latency of a stable member's heartbeat. An
    /// eviction is an error, because all members send heartbeats on time.
    pub(super) fn receive(&mut self, heartbeats: &mut LatencyHistogram) -> Result<()> {
        let (api, sent) = self.in_flight.take().context("the connection was closed")?;
        if self.is_stable {
            heartbeats.record(nanos(sent.elapsed()));
        }
        self.due = sent + HEARTBEAT_INTERVAL;

        let version = api.version();
        let code = match api {
            Api::Join => self.receive_join(version)?,
            Api::Sync => self.receive_sync(version)?,
            Api::Heartbeat => self.client.receive::<HeartbeatRequest>(version)?.error_code,
            Api::ConsumerHeartbeat => self.receive_consumer_heartbeat(version)?,
        };

        // After a rebalance or a retriable error, join again. Success and fatal errors return.
        let delay = match ResponseError::try_from_code(code) {
            Some(ResponseError::RebalanceInProgress | ResponseError::MemberIdRequired) => {
                Duration::ZERO
            }
            Some(error) if error.is_retriable() => RETRY,
            _ => return check(code, "a member's request"),
        };
        self.is_stable = false;
        self.due = Instant::now() + delay;
        Ok(())
    }

    /// Processes a JoinGroup response and sends SyncGroup. Only the leader receives the list of
    /// members, and assigns the partitions to them round-robin.
    fn receive_join(&mut self, version: i16) -> Result<i16> {
        let joined = self.client.receive::<JoinGroupRequest>(version)?;
        if !joined.member_id.is_empty() {
            self.id = joined.member_id;
        }
        if joined.error_code != 0 {
            return Ok(joined.error_code);
        }

        self.epoch = joined.generation_id;
        let mut request = SyncGroupRequest::default()
            .with_group_id(self.group.clone())
            .with_generation_id(self.epoch)
            .with_member_id(self.id.clone());
        for (first, member) in (0..).zip(&joined.members) {
            let partitions = (first..self.topic.partitions as i32).step_by(joined.members.len());
            let topic = TopicPartition::default()
                .with_topic(text(&self.topic.name))
                .with_partitions(partitions.collect());
            let assigned =
                ConsumerProtocolAssignment::default().with_assigned_partitions(vec![topic]);
            let entry = SyncGroupRequestAssignment::default()
                .with_member_id(member.member_id.clone())
                .with_assignment(embed(&assigned)?);
            request.assignments.push(entry);
        }
        self.send(Api::Sync, &request).map(|()| 0)
    }

    fn receive_sync(&mut self, version: i16) -> Result<i16> {
        let synced = self.client.receive::<SyncGroupRequest>(version)?;
        if synced.error_code == 0 {
            // Skip the two bytes of the version prefix.
            let mut bytes = synced.assignment.get(2..).context("empty assignment")?;
            let topics = ConsumerProtocolAssignment::decode(&mut bytes, 0)?.assigned_partitions;
            self.owned = topics
                .into_iter()
                .flat_map(|topic| topic.partitions)
                .collect();
            self.is_stable = true;
            self.due = Instant::now() + HEARTBEAT_INTERVAL;
        }
        Ok(synced.error_code)
    }

    fn receive_consumer_heartbeat(&mut self, version: i16) -> Result<i16> {
        let response = self
            .client
            .receive::<ConsumerGroupHeartbeatRequest>(version)?;
        if response.error_code != 0 {
            return Ok(response.error_code);
        }

        self.epoch = response.member_epoch;
        self.is_stable = true;
        if let Some(mut assignment) = response.assignment {
            let mut topic = assignment.topic_partitions.pop().unwrap_or_default();
            topic.partitions.sort_unstable();
            if topic.partitions != self.owned {
                self.topic_id = topic.topic_id;
                self.owned = topic.partitions;
                // The new assignment is acknowledged immediately.
                self.is_stable = false;
                self.due = Instant::now();
            }
        }
        Ok(0)
    }

    /// Leaves the group and waits for the response.
    pub(super) fn leave(mut self) -> Result<()> {
        while self.in_flight.is_some() {
            self.receive(&mut LatencyHistogram::default())?;
        }

        let code = match self.protocol {
            Protocol::Classic => {
                let request = LeaveGroupRequest::default()
                    .with_group_id(self.group)
                    .with_members(vec![MemberIdentity::default().with_member_id(self.id)]);
                self.client.call(3, &request)?.error_code
            }
            Protocol::Consumer => {
                let request = self.consumer_heartbeat().with_member_epoch(-1);
                self.client.call(1, &request)?.error_code
            }
        };
        check(code, "leaving the group")
    }
}

/// Encodes version 0 of a message of the consumer protocol, with its version prefix.
fn embed(message: &impl Encodable) -> Result<Bytes> {
    let mut bytes = vec![0, 0];
    message.encode(&mut bytes, 0)?;
    Ok(bytes.into())
}
