//! The pipeline output that publishes one MQTT message with QoS 1 for each record, in order.
//!
//! A batch of messages is in flight at once, and the server accepts or rejects each. But a call of
//! [`Output::write`] can only report either that the first records are done or that one is
//! rejected. So the outcomes of a batch are kept. If the third of five messages is rejected, the
//! first call reports two records, the second call the rejection, and a later call the last two,
//! and nothing is published twice.

use std::collections::VecDeque;
use std::num::NonZeroU16;
use std::time::Instant;

use rmqtt_codec::types::{Publish, QoS};
use rmqtt_codec::v5::{DisconnectReasonCode, Packet, PublishAckReason, PublishProperties};
use tailwater_analytics_api::MqttOutput;
use tailwater_client::Record;
use tailwater_feed::is_valid_name;
use tailwater_jobs::Secrets;
use uuid::Uuid;

use crate::mqtt::{
    CONTENT_TYPE, CORRELATION_ID, Incoming, MqttConnection, MqttServer, MqttSettings, PacketError,
    REPLY_TO, RESPONSE_TIMEOUT, is_valid_string,
};
use crate::{Output, Result, Written, invalid};

const PLACEHOLDER: &str = "{key}";
const IN_FLIGHT_MAX: usize = 1024;
/// The reasons for a disconnect that blame a message.
const REJECTIONS: [DisconnectReasonCode; 4] = [
    DisconnectReasonCode::MalformedPacket,
    DisconnectReasonCode::TopicNameInvalid,
    DisconnectReasonCode::PacketTooLarge,
    DisconnectReasonCode::PayloadFormatInvalid,
];

#[derive(PartialEq)]
enum Delivery {
    InFlight,
    Accepted,
    Rejected(String),
}

/// A record of the last batch.
struct Attempt {
    offset: i64,
    delivery: Delivery,
}

pub(super) struct MqttPublisher {
    server: MqttServer,
    client_id: Option<String>,
    topic: String,
    retain: bool,
    connection: Option<MqttConnection>,
    /// The size of the next batch. It starts at 1 and doubles, so that retries isolate a message
    /// that causes errors.
    batch_records: usize,
    /// The last batch, so that the search for a rejected record publishes nothing again.
    attempts: VecDeque<Attempt>,
}

impl MqttPublisher {
    pub(super) fn new(spec: &MqttOutput, secrets: &Secrets) -> Result<Self> {
        let topic = spec.topic.as_deref().unwrap_or(PLACEHOLDER);
        if !is_valid_name(topic)
            || !is_valid_string(topic)
            || topic.matches(PLACEHOLDER).count() > 1
        {
            return invalid(format!(
                "{topic:?} is not an MQTT topic name with at most one {PLACEHOLDER}"
            ));
        }

        let settings = MqttSettings {
            url: &spec.url,
            client_id: spec.client_id.as_deref(),
            password_secret: spec.password_secret.as_deref(),
            ca_secret: spec.ca_secret.as_deref(),
            certificate_secret: spec.certificate_secret.as_deref(),
        };
        Ok(Self {
            server: MqttServer::new(&settings, secrets)?,
            client_id: spec.client_id.clone(),
            topic: topic.to_owned(),
            retain: spec.retain,
            connection: None,
            batch_records: 1,
            attempts: VecDeque::new(),
        })
    }

    fn connect(&self) -> Result<MqttConnection> {
        let mut connection = self.server.open()?;

        // With a session expiry of 0, the server keeps no session.
        connection.connect(
            self.client_id.as_deref().expect("the output has started"),
            0,
        )?;

        if connection.connack.max_qos == QoS::AtMostOnce {
            return Err(self.server.failed("it does not support QoS 1"));
        } else if self.retain && !connection.connack.retain_available {
            return Err(self.server.failed("it does not support `retain`"));
        }
        Ok(connection)
    }

    /// Returns the MQTT topic for a record, or `None` if its key does not make a valid one.
    fn topic_of(&self, record: &Record) -> Option<String> {
        if !self.topic.contains(PLACEHOLDER) {
            return Some(self.topic.clone());
        }

        let key = as_string(record.key.as_deref()?)?;
        let name = self.topic.replace(PLACEHOLDER, key);
        // A key must not select the server's control topics, which start with `$`.
        let is_allowed = name.starts_with('$') == self.topic.starts_with('$');
        (is_valid_name(&name) && is_allowed).then_some(name)
    }

    fn to_message(&self, record: &Record, id: u16) -> Result<Packet, PacketError> {
        let topic = self.topic_of(record).ok_or(PacketError::InvalidTopic)?;
        Ok(Packet::from(Publish {
            dup: false,
            retain: self.retain,
            qos: QoS::AtLeastOnce,
            topic: topic.into(),
            packet_id: NonZeroU16::new(id),
            payload: record.value.clone().unwrap_or_default(),
            properties: Some(properties_of(record)),
        }))
    }

    /// Publishes some of the first records, and waits for their outcomes. It fills `attempts`,
    /// whose indexes are the packet IDs minus 1.
    fn publish(&mut self, records: &[Record]) -> Result<()> {
        // Nothing sends PINGREQ between calls, so the server may have closed an idle connection.
        let mut connection = match self
            .connection
            .take()
            .filter(|connection| !connection.is_idle())
        {
            Some(connection) => connection,
            None => self.connect()?,
        };

        // Send the batch, up to the first record that cannot become a message.
        let packet_ids = 1..=connection.connack.receive_max.get();
        for (id, record) in packet_ids.zip(records).take(self.batch_records) {
            let offset = record.offset;
            let enqueued = self
                .to_message(record, id)
                .and_then(|message| connection.enqueue(message));
            if let Err(error) = enqueued {
                self.attempts.push_back(Attempt {
                    offset,
                    delivery: Delivery::Rejected(error.to_string()),
                });
                break;
            }
            self.attempts.push_back(Attempt {
                offset,
                delivery: Delivery::InFlight,
            });
        }
        connection.send([])?;

        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        while self
            .attempts
            .iter()
            .rev()
            .any(|attempt| attempt.delivery == Delivery::InFlight)
        {
            match connection.receive(deadline)? {
                Some(Incoming::Packet(Packet::PublishAck(ack))) => {
                    self.acknowledge(ack.packet_id, ack.reason_code)?
                }
                // A disconnect names no message, so it rejects one only if that was alone in the
                // batch.
                Some(Incoming::Packet(Packet::Disconnect(packet)))
                    if self.attempts.len() == 1 && REJECTIONS.contains(&packet.reason_code) =>
                {
                    self.attempts[0].delivery = Delivery::Rejected(format!(
                        "the MQTT server disconnects with {:?}",
                        packet.reason_code
                    ));
                    return Ok(());
                }
                other => return Err(self.server.unexpected(other.as_ref())),
            }
        }

        self.connection = Some(connection);
        self.batch_records = IN_FLIGHT_MAX.min(2 * self.batch_records);
        Ok(())
    }

    /// Records the outcome of one message. Fails if the reason is not the message's fault.
    fn acknowledge(&mut self, id: NonZeroU16, reason: PublishAckReason) -> Result<()> {
        let attempt = self.attempts.get_mut(usize::from(id.get()) - 1);
        let Some(Attempt {
            delivery: delivery @ Delivery::InFlight,
            ..
        }) = attempt
        else {
            return Err(self
                .server
                .failed(format!("it acknowledges the unknown packet {id}")));
        };

        let rejected = || Delivery::Rejected(format!("the MQTT server responded with {reason:?}"));
        *delivery = match reason {
            PublishAckReason::Success | PublishAckReason::NoMatchingSubscribers => {
                Delivery::Accepted
            }
            PublishAckReason::PayloadFormatInvalid => rejected(),
            // With a fixed topic these reasons would reject every record, so they are retried.
            PublishAckReason::NotAuthorized | PublishAckReason::TopicNameInvalid
                if self.topic.contains(PLACEHOLDER) =>
            {
                rejected()
            }
            _ => {
                return Err(self
                    .server
                    .failed(format!("it rejects a message with {reason:?}")));
            }
        };
        Ok(())
    }
}

/// Returns bytes as text, if every server accepts that text.
fn as_string(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes)
        .ok()
        .filter(|text| is_valid_string(text))
}

/// Converts the headers that MQTT can represent. Headers that start with `mqtt.` belong to
/// Tailwater's own MQTT gateway, and are left out.
fn properties_of(record: &Record) -> PublishProperties {
    let mut properties = PublishProperties::default();
    for header in &record.headers {
        let name = as_string(&header.key);
        let text = header.value.as_deref().and_then(as_string);
        match (name, text) {
            (Some(CORRELATION_ID), _) => properties.correlation_data.clone_from(&header.value),
            (Some(CONTENT_TYPE), Some(text)) => properties.content_type = Some(text.into()),
            (Some(REPLY_TO), Some(text)) if is_valid_name(text) => {
                properties.response_topic = Some(text.into())
            }
            (Some(name), Some(text)) if !name.starts_with("mqtt.") => {
                properties.user_properties.push((name.into(), text.into()))
            }
            _ => {}
        }
    }
    properties
}

impl Output for MqttPublisher {
    fn start(&mut self, id: Uuid) -> Result<Option<i64>> {
        self.client_id
            .get_or_insert_with(|| format!("tailwater-output-{id}"));
        self.connection = Some(self.connect()?);
        Ok(None)
    }

    fn records_max(&self) -> usize {
        IN_FLIGHT_MAX
    }

    fn write(&mut self, records: &[Record]) -> Result<Written> {
        // Forget the attempts that earlier calls have reported, and publish only when no outcome is
        // left.
        let reported = self
            .attempts
            .iter()
            .take_while(|attempt| attempt.offset != records[0].offset)
            .count();
        self.attempts.drain(..reported);
        if self.attempts.is_empty() {
            self.publish(records)?;
        }

        if let Delivery::Rejected(reason) = &self.attempts[0].delivery {
            return Ok(Written::Rejected(reason.clone()));
        }
        let attempts = self.attempts.iter().take(records.len());
        let accepted = attempts.take_while(|attempt| attempt.delivery == Delivery::Accepted);
        Ok(Written::Records(accepted.count()))
    }
}
