//! Application messages, and their mapping to records.
//!
//! A message's topic name is the record's key, and its payload is the value. Its QoS, flags and
//! properties are headers. Any Kafka producer can write to a route's topic, so
//! [`Message::from_record`] accepts every record.

use std::num::NonZeroU32;
use std::sync::Arc;

use bytes::Bytes;
use ring::hmac;
use rmqtt_codec::types::{Publish, QoS};
use rmqtt_codec::v5::PublishProperties;
use serde::{Deserialize, Serialize};
use tailwater_client::{Header, Record};
use tailwater_feed::{Routes, is_valid_name};

use crate::session::Location;

const CONTENT_TYPE: &str = "content-type";
const CORRELATION_ID: &str = "correlation-id";
const REPLY_TO: &str = "reply-to";
const OWN_PREFIX: &str = "mqtt.";
const QOS: &str = "mqtt.qos";
const RETAIN: &str = "mqtt.retain";
const CLIENT_ID: &str = "mqtt.client-id";
const SIGNATURE: &str = "mqtt.signature";
const EXPIRY: &str = "mqtt.message-expiry";
const PAYLOAD_FORMAT: &str = "mqtt.payload-format";
const AFTER: &str = "mqtt.after";
/// The prefix of user properties whose names have another meaning as headers.
const ESCAPE: &str = "mqtt.user.";

/// The most [`Message::predecessors`] that a gateway writes. Further headers are ignored.
const PREDECESSORS_MAX: usize = 2;
const FIELD_BYTES_MAX: usize = u16::MAX as usize;
/// The approximate memory of a message or a property, without its contents.
const MESSAGE_BYTES: usize = 320;
const PROPERTY_BYTES: usize = 96;

/// Returns whether every client accepts this string (MQTT 5, section 1.5.4). A message that a
/// client rejects would be resent forever.
pub(crate) fn is_valid_string(text: &str) -> bool {
    let is_disallowed = |character: char| character.is_control() || is_noncharacter(character);
    text.len() <= FIELD_BYTES_MAX && !text.contains(is_disallowed)
}

/// Returns whether this is a Unicode noncharacter: U+FDD0 to U+FDEF, or the last two of a plane.
fn is_noncharacter(character: char) -> bool {
    matches!(character, '\u{fdd0}'..='\u{fdef}') || u32::from(character) & 0xfffe == 0xfffe
}

fn as_string(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes)
        .ok()
        .filter(|text| is_valid_string(text))
}

/// Returns the header that names one of a message's [`Message::predecessors`].
pub(crate) fn predecessor_header(Location { partition, offset }: Location) -> Header {
    Header {
        key: AFTER.into(),
        value: Some(format!("{partition}:{offset}").into()),
    }
}

/// Parses the value of a [`predecessor_header`].
fn parse_predecessor(text: &str) -> Option<Location> {
    let (partition, offset) = text.split_once(':')?;
    Some(Location {
        partition: partition.parse().ok()?,
        offset: offset.parse().ok()?,
    })
}

/// Returns the name of a record's message: its key if that is a valid name of the route, and
/// otherwise a name that the route supplies.
pub(crate) fn name_of<'a>(routes: &'a Routes, topic: &'a str, record: &'a Record) -> &'a str {
    let key = record
        .key
        .as_deref()
        .filter(|key| as_string(key).is_some_and(is_valid_name));
    routes.name_of(topic, key)
}

/// Returns whether a record's message certainly has QoS 0, without converting the record.
pub(crate) fn has_qos_0(record: &Record) -> bool {
    let last = record.headers.iter().rfind(|header| header.key == QOS);
    last.is_some_and(|header| header.value.as_deref() == Some(b"0".as_slice()))
}

/// An application message. It is part of the stored format.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Message {
    /// The Kafka topic.
    pub(crate) topic: Arc<str>,
    /// The MQTT topic name.
    pub(crate) name: String,
    pub(crate) payload: Bytes,
    pub(crate) qos: u8,
    pub(crate) retain: bool,
    /// The publisher, or empty for other protocols. In a record, any producer can forge it.
    pub(crate) client_id: Arc<str>,
    /// The result of [`Self::sign`]. A subscription with No Local must not get its own session's
    /// messages, and the session recognizes those by this signature.
    pub(crate) signature: Option<u64>,
    pub(crate) timestamp_ms: u64,
    pub(crate) expiry_s: Option<NonZeroU32>,
    pub(crate) is_utf8: bool,
    pub(crate) content_type: Option<String>,
    pub(crate) response_topic: Option<String>,
    pub(crate) correlation_data: Option<Bytes>,
    pub(crate) user_properties: Vec<(String, String)>,
    /// The earlier messages with this name in other partitions, which subscribers must get first.
    /// Only a message from a record has any, and any producer can forge them.
    #[serde(skip)]
    pub(crate) predecessors: Vec<Location>,
}

impl Message {
    /// Converts a PUBLISH whose topic alias is resolved. [`Self::topic`] stays empty until the
    /// caller has authorized the message.
    pub(crate) fn from_packet(publish: Publish, client_id: &Arc<str>, now_ms: u64) -> Self {
        let properties = publish.properties.unwrap_or_default();
        let pairs = properties.user_properties.iter();
        Self {
            topic: Arc::default(),
            name: String::from(&*publish.topic),
            payload: publish.payload,
            qos: publish.qos.value(),
            retain: publish.retain,
            client_id: Arc::clone(client_id),
            signature: None,
            timestamp_ms: now_ms,
            // An interval of 0 means no expiry. `codec::rewrite` has replaced it with the maximum.
            expiry_s: properties
                .message_expiry_interval
                .filter(|seconds| *seconds != NonZeroU32::MAX),
            is_utf8: properties.is_utf8_payload,
            content_type: properties.content_type.as_deref().map(str::to_owned),
            response_topic: properties.response_topic.as_deref().map(str::to_owned),
            correlation_data: properties.correlation_data,
            user_properties: pairs
                .map(|(name, value)| (name.to_string(), value.to_string()))
                .collect(),
            predecessors: Vec::new(),
        }
    }

    /// Returns a packet with QoS 0 and the remaining lifetime, which is at least one second.
    pub(crate) fn to_packet(&self, subscription_ids: Vec<NonZeroU32>, now_ms: u64) -> Publish {
        let remaining = |expiry| self.remaining_s(expiry, now_ms).unwrap_or(NonZeroU32::MIN);
        let pairs = self.user_properties.iter();
        Publish {
            dup: false,
            retain: false,
            qos: QoS::AtMostOnce,
            topic: self.name.as_str().into(),
            packet_id: None,
            payload: self.payload.clone(),
            properties: Some(PublishProperties {
                topic_alias: None,
                correlation_data: self.correlation_data.clone(),
                message_expiry_interval: self.expiry_s.map(remaining),
                content_type: self.content_type.as_deref().map(Into::into),
                user_properties: pairs
                    .map(|(name, value)| (name.as_str().into(), value.as_str().into()))
                    .collect(),
                is_utf8_payload: self.is_utf8,
                response_topic: self.response_topic.as_deref().map(Into::into),
                subscription_ids,
            }),
        }
    }

    /// Returns the truncated HMAC of the name and the payload.
    pub(crate) fn sign(&self, key: u128) -> u64 {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &key.to_be_bytes());
        let mut context = hmac::Context::with_key(&key);
        context.update(self.name.as_bytes());

        // A name has no NUL, so this byte separates the name from the payload unambiguously.
        context.update(&[0]);
        context.update(&self.payload);

        let tag = context.sign();
        u64::from_be_bytes(*tag.as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
    }

    /// Returns the rest of the lifetime `expiry_s`, or `None` if that is over.
    fn remaining_s(&self, expiry_s: NonZeroU32, now_ms: u64) -> Option<NonZeroU32> {
        let age_s = u32::try_from(now_ms.saturating_sub(self.timestamp_ms) / 1000).ok()?;
        NonZeroU32::new(expiry_s.get().saturating_sub(age_s))
    }

    /// Returns the Unix time from which the message has expired, or `u64::MAX`.
    pub(crate) fn expires_ms(&self) -> u64 {
        let lifetime_ms = self
            .expiry_s
            .map_or(u64::MAX, |seconds| 1000 * u64::from(seconds.get()));
        self.timestamp_ms.saturating_add(lifetime_ms)
    }

    pub(crate) fn has_expired(&self, now_ms: u64) -> bool {
        now_ms >= self.expires_ms()
    }

    /// Returns the approximate memory, which exceeds the size of the record.
    pub(crate) fn bytes(&self) -> usize {
        let mut bytes = MESSAGE_BYTES + self.client_id.len() + self.name.len() + self.payload.len();
        bytes += self.content_type.as_ref().map_or(0, String::len);
        bytes += self.response_topic.as_ref().map_or(0, String::len);
        bytes += self.correlation_data.as_ref().map_or(0, Bytes::len);
        for (name, value) in &self.user_properties {
            bytes += PROPERTY_BYTES + name.len() + value.len();
        }
        bytes
    }

    /// Converts the message to a record, whose headers begin with the user properties.
    pub(crate) fn to_record(&self) -> Record {
        let text = |text: &str| Bytes::copy_from_slice(text.as_bytes());
        let flag = |is_set: bool| is_set.then(|| Bytes::from("1"));
        let qos = ["0", "1", "2"].get(usize::from(self.qos)).copied();

        // The gateway's own headers. A field without a value gets no header.
        let own_fields = [
            (CONTENT_TYPE, self.content_type.as_deref().map(text)),
            (CORRELATION_ID, self.correlation_data.clone()),
            (REPLY_TO, self.response_topic.as_deref().map(text)),
            (QOS, qos.map(Bytes::from)),
            (CLIENT_ID, Some(text(&self.client_id))),
            (
                SIGNATURE,
                self.signature.map(|signature| signature.to_string().into()),
            ),
            (RETAIN, flag(self.retain)),
            (
                EXPIRY,
                self.expiry_s.map(|seconds| seconds.to_string().into()),
            ),
            (PAYLOAD_FORMAT, flag(self.is_utf8)),
        ];
        let own_headers = own_fields
            .into_iter()
            .filter(|(_, value)| value.is_some())
            .map(|(key, value)| Header {
                key: key.into(),
                value,
            });

        // Escape the user properties that would be mistaken for the gateway's own headers.
        let user_headers = self.user_properties.iter().map(|(name, value)| {
            let is_reserved = name.starts_with(OWN_PREFIX)
                || [CONTENT_TYPE, CORRELATION_ID, REPLY_TO].contains(&name.as_str());
            let prefix = if is_reserved { ESCAPE } else { "" };
            Header {
                key: [prefix, name].concat().into(),
                value: Some(text(value)),
            }
        });

        Record {
            offset: 0,
            timestamp: self.timestamp_ms.cast_signed(),
            key: Some(text(&self.name)),
            value: Some(self.payload.clone()),
            headers: user_headers.chain(own_headers).collect(),
        }
    }

    /// Converts any record, and omits the headers that MQTT cannot carry. Copies the data, to free
    /// the fetch's buffer.
    pub(crate) fn from_record(routes: &Routes, topic: &Arc<str>, record: &Record) -> Self {
        let mut message = Self {
            topic: Arc::clone(topic),
            name: name_of(routes, topic, record).to_owned(),
            payload: Bytes::copy_from_slice(record.value.as_deref().unwrap_or_default()),
            // Without a QoS header, the subscription's QoS applies.
            qos: 2,
            timestamp_ms: u64::try_from(record.timestamp).unwrap_or(u64::MAX),
            ..Self::default()
        };

        for header in &record.headers {
            if let Some(key) = as_string(&header.key) {
                message.apply_header(key, header.value.as_deref().unwrap_or_default());
            }
        }
        message
    }

    /// Sets the field that a header stands for, or adds the header as a user property.
    fn apply_header(&mut self, key: &str, value: &[u8]) {
        match (key, as_string(value)) {
            (CORRELATION_ID, _) if value.len() <= FIELD_BYTES_MAX => {
                self.correlation_data = Some(Bytes::copy_from_slice(value))
            }
            // Only the correlation data may be binary.
            (_, None) => {}
            (CONTENT_TYPE, Some(text)) => self.content_type = Some(text.to_owned()),
            (REPLY_TO, Some(text)) if is_valid_name(text) => {
                self.response_topic = Some(text.to_owned())
            }
            (QOS, Some(text)) => self.qos = text.parse::<u8>().map_or(2, |qos| qos.min(2)),
            (CLIENT_ID, Some(text)) => self.client_id = text.into(),
            (SIGNATURE, Some(text)) => self.signature = text.parse().ok(),
            (RETAIN, Some(text)) => self.retain = text == "1",
            (EXPIRY, Some(text)) => self.expiry_s = text.parse().ok(),
            (PAYLOAD_FORMAT, Some(text)) => self.is_utf8 = text == "1",
            (AFTER, Some(text)) => {
                if self.predecessors.len() < PREDECESSORS_MAX {
                    self.predecessors.extend(parse_predecessor(text));
                }
            }
            (_, Some(text)) => {
                let name = key.strip_prefix(ESCAPE).unwrap_or(key);
                self.user_properties
                    .push((name.to_owned(), text.to_owned()));
            }
        }
    }
}

#[cfg(test)]
mod tests;
