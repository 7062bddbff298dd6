//! One MQTT message with QoS 1 for each record, in order.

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
    CONTENT_TYPE, CORRELATION_ID, Incoming, MqttConnection, MqttServer, MqttSettings, REPLY_TO,
    RESPONSE_TIMEOUT, is_valid_string,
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

pub(super) struct MqttPublisher {
    server: MqttServer,
    client_id: Option<String>,
    topic: String,
    retain: bool,
    connection: Option<MqttConnection>,
    /// The size of the next batch. It starts at 1 and doubles, so that retries isolate a message that causes errors.
    batch_records: usize,
    /// The offsets and results of the last batch, so that the search for a rejected record publishes nothing again.
    deliveries: VecDeque<(i64, Delivery)>,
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
            deliveries: VecDeque::new(),
        })
    }

    fn connect(&self) -> Result<MqttConnection> {
        let mut connection = self.server.open()?;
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

    fn topic_of(&self, record: &Record) -> Option<String> {
        if !self.topic.contains(PLACEHOLDER) {
            return Some(self.topic.clone());
        }
        let name = self
            .topic
            .replace(PLACEHOLDER, as_string(record.key.as_deref()?)?);
        // A key must not select the server's control topics.
        (is_valid_name(&name) && name.starts_with('$') == self.topic.starts_with('$'))
            .then_some(name)
    }

    fn to_message(&self, record: &Record, id: u16) -> Result<Packet, String> {
        let topic = self
            .topic_of(record)
            .ok_or("its key does not make a valid MQTT topic name; set the key in a step")?;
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

    /// Publishes some of the first records, and fills `deliveries`, whose indexes are the packet IDs minus 1.
    fn publish(&mut self, records: &[Record]) -> Result<()> {
        // Nothing sends PINGREQ between calls.
        let mut connection = self
            .connection
            .take()
            .filter(|it| !it.is_idle())
            .map_or_else(|| self.connect(), Ok)?;
        for (id, record) in (1..=connection.connack.receive_max.get())
            .zip(records)
            .take(self.batch_records)
        {
            let enqueued = self
                .to_message(record, id)
                .and_then(|it| connection.enqueue(it));
            if let Err(reason) = enqueued {
                self.deliveries
                    .push_back((record.offset, Delivery::Rejected(reason)));
                break;
            }
            self.deliveries
                .push_back((record.offset, Delivery::InFlight));
        }
        connection.send([])?;
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        while self
            .deliveries
            .iter()
            .rev()
            .any(|it| it.1 == Delivery::InFlight)
        {
            match connection.receive(deadline)? {
                Some(Incoming::Packet(Packet::PublishAck(ack))) => {
                    self.acknowledge(ack.packet_id, ack.reason_code)?
                }
                Some(Incoming::Packet(Packet::Disconnect(packet)))
                    if self.deliveries.len() == 1 && REJECTIONS.contains(&packet.reason_code) =>
                {
                    self.deliveries[0].1 = Delivery::Rejected(format!(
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

    fn acknowledge(&mut self, id: NonZeroU16, reason: PublishAckReason) -> Result<()> {
        let Some((_, delivery @ Delivery::InFlight)) =
            self.deliveries.get_mut(usize::from(id.get()) - 1)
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
            // With a fixed topic these would reject every record, so they are retried.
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

fn as_string(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|it| is_valid_string(it))
}

/// Converts the headers that MQTT can represent, except the gateway's own.
fn properties_of(record: &Record) -> PublishProperties {
    let mut properties = PublishProperties::default();
    for header in &record.headers {
        match (
            as_string(&header.key),
            header.value.as_deref().and_then(as_string),
        ) {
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
        let done = self
            .deliveries
            .iter()
            .take_while(|it| it.0 != records[0].offset)
            .count();
        self.deliveries.drain(..done);
        if self.deliveries.is_empty() {
            self.publish(records)?;
        }
        Ok(match &self.deliveries[0].1 {
            Delivery::Rejected(reason) => Written::Rejected(reason.clone()),
            _ => Written::Records(
                self.deliveries
                    .iter()
                    .take(records.len())
                    .take_while(|it| it.1 == Delivery::Accepted)
                    .count(),
            ),
        })
    }
}
