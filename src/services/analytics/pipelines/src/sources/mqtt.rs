//! The pipeline source that reads the messages of a persistent session on an MQTT server.
//!
//! The server queues the messages while the pipeline is away, and sends them again until they are
//! acknowledged. The source acknowledges a message only after its commit, so delivery is at least
//! once. The position has no offset. It records whether a session should exist, so that the source
//! notices if the server has lost the session and its queue.
//!
//! Only one response ever reports a lost session. The source therefore commits that it is about to
//! connect, and warns after a restart if it never recorded the response.

use std::num::NonZeroU16;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rmqtt_codec::types::{Publish, QoS};
use rmqtt_codec::v5::{
    Disconnect, Packet, PublishAck, RetainHandling, Subscribe, SubscribeAckReason,
    SubscriptionOptions,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tailwater_analytics_api::MqttSource;
use tailwater_client::{Header, Record};
use tailwater_feed::is_valid_filter;
use tailwater_jobs::Secrets;
use uuid::Uuid;

use crate::mqtt::{
    CONTENT_TYPE, CORRELATION_ID, Incoming, MqttConnection, MqttServer, MqttSettings, REPLY_TO,
    RESPONSE_TIMEOUT, is_valid_string,
};
use crate::{Item, Result, Source, invalid};

const SESSION_EXPIRY_S: u32 = 7 * 24 * 3600;
const FILTERS_MAX: usize = 100;
const READ_WAIT: Duration = Duration::from_millis(20);

/// What the source knows about its session on the server.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum SessionState {
    #[default]
    Absent,
    Active,
    /// The server has lost the session, and the error policy has yet to get past that.
    Lost,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Position {
    session: SessionState,
    /// The number of CONNECTs whose CONNACK may have been missed. If the server has lost the
    /// session, a CONNECT creates a new one, and only its CONNACK says so. After a crash between
    /// the two, the next CONNACK reports a session as present.
    unconfirmed_connects: u32,
    /// Whether a session was resumed after such a CONNECT.
    is_uncertain: bool,
}

/// The progress of a connection.
#[derive(Clone, Copy, PartialEq)]
enum Phase {
    /// `unconfirmed_connects` must be committed before CONNECT is sent. A process that has lost the
    /// job cannot commit, so it cannot take the session over either.
    AwaitingCommit,
    ReadyToConnect,
    AwaitingSuback,
    Subscribed,
}

/// A message that the pipeline has not moved past yet.
struct Received {
    item: Item,
    /// A message with QoS 0 has no packet ID.
    packet_id: Option<NonZeroU16>,
}

pub(super) struct MqttSubscriber {
    spec: MqttSource,
    server: MqttServer,
    client_id: String,
    position: Position,
    connection: Option<MqttConnection>,
    phase: Phase,
    /// The time of a PINGREQ after which nothing has arrived.
    pinged: Option<Instant>,
    current: Option<Received>,
    /// The packet IDs of the items since the last commit.
    uncommitted: Vec<NonZeroU16>,
}

impl MqttSubscriber {
    pub(super) fn new(
        spec: &MqttSource,
        id: Uuid,
        secrets: &Secrets,
        position: Position,
    ) -> Result<Self> {
        if !(1..=FILTERS_MAX).contains(&spec.filters.len()) {
            return invalid(format!("`filters` needs 1 to {FILTERS_MAX} topic filters"));
        } else if let Some(filter) = spec
            .filters
            .iter()
            .find(|filter| !is_valid_filter(filter) || !is_valid_string(filter))
        {
            return invalid(format!("{filter:?} is not an MQTT topic filter"));
        } else if spec.session_expiry_s == Some(0) {
            return invalid("`session_expiry_s` must be at least 1");
        }

        let settings = MqttSettings {
            url: &spec.url,
            client_id: spec.client_id.as_deref(),
            password_secret: spec.password_secret.as_deref(),
            ca_secret: spec.ca_secret.as_deref(),
            certificate_secret: spec.certificate_secret.as_deref(),
        };
        Ok(Self {
            spec: spec.clone(),
            server: MqttServer::new(&settings, secrets)?,
            client_id: spec
                .client_id
                .clone()
                .unwrap_or_else(|| format!("tailwater-source-{id}")),
            position,
            connection: None,
            phase: Phase::ReadyToConnect,
            pinged: None,
            current: None,
            uncommitted: Vec::new(),
        })
    }

    /// Makes the server discard the session and its queue.
    pub(super) fn end_session(&self) -> Result<()> {
        let mut connection = self.server.open()?;

        // Connecting with a session expiry of 0 discards the session.
        connection.connect(&self.client_id, 0)?;
        connection.send([Disconnect::default().into()])
    }

    /// Resumes or creates the session, notes whether it was lost, and subscribes.
    fn connect(&mut self) -> Result<()> {
        let connection = self.connection.as_mut().expect("`read` has opened it");
        let position = &mut self.position;
        let outcome = connection.connect(
            &self.client_id,
            self.spec.session_expiry_s.unwrap_or(SESSION_EXPIRY_S),
        );

        // A CONNACK has arrived for this CONNECT, even if it is a rejection.
        if outcome.is_ok() || connection.was_rejected() {
            position.unconfirmed_connects -= 1;
        }
        outcome?;

        // After a missed CONNACK, a session that is present may be the replacement of a lost one.
        let has_missed_connack = std::mem::take(&mut position.unconfirmed_connects) > 0;
        match position.session {
            SessionState::Absent => position.session = SessionState::Active,
            _ if connection.connack.session_present => position.is_uncertain |= has_missed_connack,
            _ => position.session = SessionState::Lost,
        }

        // Subscribe each time, because a resumed session may lack the subscriptions. Repeating them
        // loses nothing, and repeats no retained message.
        let options = SubscriptionOptions {
            qos: QoS::AtLeastOnce,
            retain_handling: RetainHandling::AtSubscribeNew,
            ..SubscriptionOptions::default()
        };
        self.phase = Phase::AwaitingSuback;
        connection.send([Packet::Subscribe(Subscribe {
            packet_id: NonZeroU16::MIN,
            id: None,
            user_properties: Vec::new(),
            topic_filters: self
                .spec
                .filters
                .iter()
                .map(|filter| (filter.as_str().into(), options))
                .collect(),
        })])
    }

    /// Keeps the connection alive, and handles at most one packet.
    fn receive(&mut self) -> Result<()> {
        let connection = self.connection.as_mut().expect("`read` has opened it");
        if connection.is_idle() {
            connection.send([Packet::PingRequest])?;
            self.pinged.get_or_insert_with(Instant::now);
        }

        let is_subscribed = self.phase == Phase::Subscribed;
        let wait = if is_subscribed {
            READ_WAIT
        } else {
            RESPONSE_TIMEOUT
        };
        match connection.receive(Instant::now() + wait)? {
            // Silence is normal, unless a SUBACK or the response to a ping is overdue.
            None if is_subscribed
                && self
                    .pinged
                    .is_none_or(|pinged| pinged.elapsed() < RESPONSE_TIMEOUT) =>
            {
                return Ok(());
            }
            Some(Incoming::Unreadable { id, reason }) => {
                self.current = Some(Received {
                    item: Item::Rejected(reason),
                    packet_id: id,
                })
            }
            Some(Incoming::Packet(Packet::Publish(message))) if message.qos != QoS::ExactlyOnce => {
                let packet_id = message.packet_id;
                let item = Item::Record(to_record(*message));
                self.current = Some(Received { item, packet_id });
            }
            Some(Incoming::Packet(Packet::SubscribeAck(suback)))
                if suback.status.len() == self.spec.filters.len() =>
            {
                let mut results = self.spec.filters.iter().zip(suback.status);
                if let Some((filter, reason)) =
                    results.find(|(_, reason)| *reason != SubscribeAckReason::GrantedQos1)
                {
                    return Err(self.server.failed(format!(
                        "cannot subscribe to {filter} with QoS 1: {reason:?}"
                    )));
                }
                self.phase = Phase::Subscribed;
            }
            Some(Incoming::Packet(Packet::PingResponse)) => {}
            other => return Err(self.server.unexpected(other.as_ref())),
        }
        self.pinged = None;
        Ok(())
    }
}

/// Converts a message. Its topic becomes the key, and its properties become headers.
fn to_record(message: Publish) -> Record {
    let properties = message.properties.unwrap_or_default();
    let mut headers = Vec::new();
    let mut add = |key: Bytes, value: Bytes| {
        headers.push(Header {
            key,
            value: Some(value),
        })
    };
    if let Some(content_type) = properties.content_type {
        add(CONTENT_TYPE.into(), content_type.into_bytes());
    }
    if let Some(correlation_data) = properties.correlation_data {
        add(CORRELATION_ID.into(), correlation_data);
    }
    if let Some(response_topic) = properties.response_topic {
        add(REPLY_TO.into(), response_topic.into_bytes());
    }
    for (name, value) in properties.user_properties {
        add(name.into_bytes(), value.into_bytes());
    }

    Record {
        key: Some(message.topic.into_bytes()),
        headers,
        ..Record::new(message.payload)
    }
}

impl Source for MqttSubscriber {
    fn read(&mut self) -> Result<Option<Item>> {
        if self.connection.is_none() {
            self.connection = Some(self.server.open()?);
            self.position.unconfirmed_connects += 1;

            // Before the first session there is nothing to lose, so no commit is needed.
            if self.position.session != SessionState::Absent {
                self.phase = Phase::AwaitingCommit;
            }
        }

        match self.phase {
            Phase::AwaitingCommit => return Ok(None),
            Phase::ReadyToConnect => self.connect()?,
            Phase::AwaitingSuback | Phase::Subscribed => {}
        }
        if self.current.is_none() {
            self.receive()?;
        }

        // A lost session is reported before any message of the new one.
        if self.position.session == SessionState::Lost {
            let reason = "the MQTT server has lost the session, so messages may be missing";
            return Ok(Some(Item::Rejected(reason.to_owned())));
        }
        Ok(self.current.as_ref().map(|received| received.item.clone()))
    }

    fn advance(&mut self) {
        if self.position.session == SessionState::Lost {
            self.position.session = SessionState::Active;
        } else if let Some(received) = self.current.take() {
            self.uncommitted.extend(received.packet_id);
        }
    }

    fn position(&mut self) -> Value {
        json!(self.position)
    }

    fn committed(&mut self) -> Result<()> {
        if self.phase == Phase::AwaitingCommit {
            self.phase = Phase::ReadyToConnect;
        }

        let acks = self.uncommitted.drain(..).map(|packet_id| {
            Packet::PublishAck(PublishAck {
                packet_id,
                ..PublishAck::default()
            })
        });
        match &mut self.connection {
            Some(connection) => connection.send(acks),
            None => Ok(()),
        }
    }

    fn warning(&self) -> Option<String> {
        let warning = "a reconnection was interrupted, so it is unknown whether the MQTT server \
                       had kept the session and its messages";
        self.position.is_uncertain.then(|| warning.to_owned())
    }
}
