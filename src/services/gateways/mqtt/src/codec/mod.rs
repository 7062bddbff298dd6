//! Framing and decoding. The rest of the crate sees only the packets of MQTT 5.
//!
//! [`Codec::decode`] finds the end of a packet, has `rmqtt_codec` parse it, and converts MQTT 3 to
//! MQTT 5. Before and after parsing, it makes the checks that the specifications require and
//! `rmqtt_codec` omits.

mod mqtt3;
mod rewrite;

use std::num::NonZeroU16;
use std::ops::Range;

use bytes::BytesMut;
use rmqtt_codec::error::DecodeError;
use rmqtt_codec::types::{Publish, QoS};
use rmqtt_codec::v3;
use rmqtt_codec::v5::{self, Packet};
use tailwater_feed::is_valid_name;
use tokio_util::codec::{Decoder as _, Encoder as _};

use mqtt3::{downgrade, upgrade};

use crate::error::{MqttError, Result};
use crate::message::is_valid_string;

pub(crate) const PACKET_BYTES_MAX: usize = 1 << 20;
/// The limit for packets other than PUBLISH.
const CONTROL_BYTES_MAX: usize = 256 << 10;
const USER_PROPERTIES_MAX: usize = 1024;
/// The largest Remaining Length.
const ENCODED_BYTES_MAX: usize = (1 << 28) - 1;
/// The shortest fixed header, and the length field of the topic name.
const PUBLISH_OVERHEAD_BYTES_MIN: usize = 4;

// The first byte of a packet has the type in its upper half, and flags in its lower half.
const PACKET_TYPE: u8 = 0xf0;
const CONNECT: u8 = 0x10;
const PUBLISH: u8 = 0x30;
const SUBSCRIBE: u8 = 0x82;
const PINGREQ: u8 = 0xc0;
const DISCONNECT: u8 = 0xe0;

// The flags of CONNECT.
const WILL: u8 = 0x04;
const WILL_QOS_AND_RETAIN: u8 = 0x38;
const PASSWORD: u8 = 0x40;
const USER: u8 = 0x80;

/// The bit of the protocol level with which a Mosquitto bridge identifies itself in MQTT 3. See
/// `try_private` in `mosquitto.conf(5)`.
const BRIDGE: u8 = 0x80;

/// The protocol version. MQTT 3.1 is treated as 3.1.1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Version {
    V3,
    V5,
}

/// The encoder and decoder of one connection.
#[derive(Debug, Default)]
pub(crate) struct Codec {
    /// `None` until a CONNECT names it.
    pub(crate) version: Option<Version>,
    /// Whether the CONNECT had the [`BRIDGE`] bit.
    is_bridge: bool,
    /// The client's Maximum Packet Size.
    send_bytes_max: Option<usize>,
    /// Whether the client has set Request Problem Information to 0.
    omits_problem_information: bool,
}

/// A packet with its encoded size.
#[derive(Debug)]
pub(crate) struct Decoded {
    pub(crate) packet: Packet,
    pub(crate) bytes: usize,
}

/// Reads a Variable Byte Integer (MQTT 5, section 1.5.5) that is the length of what follows it.
/// Returns the range of those bytes, which `input` need not have yet, or `None` if the integer is
/// incomplete.
fn read_length(input: &[u8]) -> Result<Option<Range<usize>>> {
    let mut length = 0;
    for (index, byte) in input.iter().enumerate() {
        // Each of at most four bytes has seven bits of the value, and a continuation bit.
        length |= usize::from(byte & 0x7f) << (7 * index);
        if byte & 0x80 == 0 {
            let start = index + 1;
            return Ok(Some(start..start + length));
        }
        if index == 3 {
            return Err(MqttError::Malformed);
        }
    }
    Ok(None)
}

/// Returns what follows a string or binary field, which begins with a length of two bytes.
fn skip_field(input: &[u8]) -> Option<&[u8]> {
    let (length, rest) = input.split_first_chunk()?;
    rest.get(usize::from(u16::from_be_bytes(*length))..)
}

/// Returns what follows a list of properties. Only protocol level 5 has such lists.
fn skip_properties(input: &[u8], level: u8) -> Option<&[u8]> {
    if level != 5 {
        return Some(input);
    }
    let properties = read_length(input).ok()??;
    input.get(properties.end..)
}

/// Returns what follows the fields that a CONNECT's flags announce. `input` begins after the Keep
/// Alive.
fn skip_connect_fields(input: &[u8], level: u8, flags: u8) -> Option<&[u8]> {
    let client_id = skip_properties(input, level)?;
    let mut rest = skip_field(client_id)?;
    if flags & WILL != 0 {
        let will_topic = skip_properties(rest, level)?;
        let will_payload = skip_field(will_topic)?;
        rest = skip_field(will_payload)?;
    }
    if flags & USER != 0 {
        rest = skip_field(rest)?;
    }
    if flags & PASSWORD != 0 {
        rest = skip_field(rest)?;
    }
    Some(rest)
}

/// Clears the [`BRIDGE`] bit in the body of an MQTT 3 CONNECT, and returns whether it was set.
fn take_bridge_bit(body: &mut [u8]) -> bool {
    // The protocol level follows the protocol name.
    let Some(rest) = skip_field(body) else {
        return false;
    };
    let level_at = body.len() - rest.len();
    match body.get_mut(level_at) {
        Some(level) if [BRIDGE | 3, BRIDGE | 4].contains(level) => {
            *level &= !BRIDGE;
            true
        }
        _ => false,
    }
}

/// Fails with [`MqttError::Malformed`] unless a condition holds.
fn require(is_well_formed: bool) -> Result<()> {
    if is_well_formed {
        Ok(())
    } else {
        Err(MqttError::Malformed)
    }
}

/// Converts an error of `rmqtt_codec`.
fn decode_error(error: &DecodeError) -> MqttError {
    match error {
        DecodeError::InvalidClientId => MqttError::InvalidClientId,
        DecodeError::InvalidTopicFilter => MqttError::Protocol("the packet has no topic filter"),
        _ => MqttError::Malformed,
    }
}

impl Codec {
    /// Removes the first packet from `input` and returns it with its size, if it is complete.
    pub(crate) fn decode(&mut self, input: &mut BytesMut) -> Result<Option<Decoded>> {
        let Some(&kind) = input.first() else {
            return Ok(None);
        };

        // The first CONNECT sets the version.
        let is_first_packet = self.version.is_none();
        let is_connect = kind == CONNECT;
        if is_connect != is_first_packet {
            return Err(MqttError::Protocol(
                "CONNECT must be the first packet, and only the first",
            ));
        }

        // Read the Remaining Length, and reject an oversized packet before its body is buffered.
        let Some(remaining) = read_length(&input[1..])? else {
            return Ok(None);
        };
        let header_bytes = 1 + remaining.start;
        let bytes = 1 + remaining.end;
        let bytes_max = if kind & PACKET_TYPE == PUBLISH {
            PACKET_BYTES_MAX
        } else {
            CONTROL_BYTES_MAX
        };
        if bytes > bytes_max {
            return Err(MqttError::TooLarge);
        }
        let Some(body) = input.get_mut(header_bytes..bytes) else {
            return Ok(None);
        };

        // Make the checks that need the raw bytes.
        match (kind, self.version) {
            (CONNECT, _) => {
                self.is_bridge = take_bridge_bit(body);
                self.read_connect_header(body)?;
            }
            (PINGREQ, _) | (DISCONNECT, Some(Version::V3)) => require(body.is_empty())?,
            (SUBSCRIBE, Some(Version::V3)) => require(has_valid_v3_options(body))?,
            _ => {}
        }

        let packet = if self.version == Some(Version::V5) {
            // The Remaining Length must have its shortest encoding (section 1.5.5), so a length of
            // several bytes cannot end in a zero byte.
            require(header_bytes == 2 || input[header_bytes - 1] != 0)?;
            rewrite::rewrite(kind, &mut input[header_bytes..bytes]);
            let decoded = v5::Codec::default()
                .decode(input)
                .map_err(|error| decode_error(&error))?;
            decoded.map(|(packet, _)| packet)
        } else {
            let decoded = v3::Codec::default()
                .decode(input)
                .map_err(|error| decode_error(&error))?;
            decoded.and_then(|(packet, _)| upgrade(packet, self.is_bridge))
        };
        let packet = packet.ok_or(MqttError::Malformed)?;

        if let Packet::Connect(connect) = &packet {
            self.send_bytes_max = connect.max_packet_size.map(|size| size.get() as usize);
            self.omits_problem_information = !connect.request_problem_info;
        }
        check(&packet)?;
        Ok(Some(Decoded { packet, bytes }))
    }

    /// Sets the version from a CONNECT's body, and checks its flags (section 3.1.2).
    fn read_connect_header(&mut self, body: &[u8]) -> Result<()> {
        // The body begins with the protocol name, which is `MQIsdp` in MQTT 3.1. Then follow the
        // protocol level (3 for 3.1, 4 for 3.1.1, 5 for MQTT 5), the flags, and two bytes of Keep
        // Alive.
        let current = body.strip_prefix(b"\0\x04MQTT");
        let legacy = body.strip_prefix(b"\0\x06MQIsdp");
        let Some(&[level, flags, _, _, ref fields @ ..]) = current.or(legacy) else {
            return Err(MqttError::Malformed);
        };

        // Set the version even if it is unsupported, so that the rejection can be encoded.
        self.version = Some(if level == 5 { Version::V5 } else { Version::V3 });
        if !matches!((level, current), (4 | 5, Some(_)) | (3, None)) {
            return Err(MqttError::UnsupportedVersion);
        }

        // The payload has exactly the fields that the flags announce.
        require(skip_connect_fields(fields, level, flags).is_some_and(<[u8]>::is_empty))?;

        // Will QoS and Will Retain need a will.
        require(flags & WILL != 0 || flags & WILL_QOS_AND_RETAIN == 0)?;

        // Only MQTT 5 allows a password without a user name.
        require(level == 5 || flags & (USER | PASSWORD) != PASSWORD)
    }

    /// Appends a packet, without its Reason String if the client does not want it or it does not
    /// fit. Returns `false` if the packet is still too large for the client, or the client's
    /// version has no such packet.
    pub(crate) fn encode(&self, packet: Packet, output: &mut BytesMut) -> bool {
        // Prepare a copy without the Reason String. CONNACK and DISCONNECT may have that string
        // even if the client has requested no problem information (section 3.1.2.11.7).
        let mut without_reason = packet.clone();
        let may_send_reason = match &mut without_reason {
            Packet::ConnectAck(ack) => ack.reason_string.take().is_some(),
            Packet::Disconnect(disconnect) => disconnect.reason_string.take().is_some(),
            Packet::PublishAck(v5::PublishAck { reason_string, .. })
            | Packet::PublishReceived(v5::PublishAck { reason_string, .. })
            | Packet::SubscribeAck(v5::SubscribeAck { reason_string, .. }) => {
                reason_string.take().is_some() && !self.omits_problem_information
            }
            _ => false,
        };

        if may_send_reason && self.encode_exactly(packet, output) {
            return true;
        }
        self.encode_exactly(without_reason, output)
    }

    /// Like [`Self::encode`], but never omits anything.
    pub(crate) fn encode_exactly(&self, packet: Packet, output: &mut BytesMut) -> bool {
        let start = output.len();
        let bytes_max = self
            .send_bytes_max
            .unwrap_or(usize::MAX)
            .min(ENCODED_BYTES_MAX);

        // Do not copy a payload that cannot fit.
        if let Packet::Publish(publish) = &packet
            && PUBLISH_OVERHEAD_BYTES_MIN + publish.topic.len() + publish.payload.len() > bytes_max
        {
            return false;
        }

        let is_encoded = match self.version {
            Some(Version::V5) => v5::Codec::default().encode(packet, output).is_ok(),
            Some(Version::V3) => downgrade(packet)
                .is_some_and(|packet| v3::Codec::default().encode(packet, output).is_ok()),
            None => false,
        };

        let fits = is_encoded && output.len() - start <= bytes_max;
        if !fits {
            output.truncate(start);
        }
        fits
    }
}

/// Returns whether no reserved bit is set in an MQTT 3 SUBSCRIBE.
fn has_valid_v3_options(body: &[u8]) -> bool {
    // After the packet ID, each filter is followed by a byte that has only its QoS.
    let mut rest = body.get(2..).unwrap_or_default();
    while !rest.is_empty() {
        match skip_field(rest) {
            Some([0..=2, tail @ ..]) => rest = tail,
            _ => return false,
        }
    }
    true
}

fn check_properties(pairs: &v5::UserProperties) -> Result<()> {
    if pairs.len() > USER_PROPERTIES_MAX {
        return Err(MqttError::Quota("user properties in one packet"));
    }
    require(
        pairs
            .iter()
            .all(|(name, value)| is_valid_string(name) && is_valid_string(value)),
    )
}

/// Checks the strings and properties of a decoded packet.
fn check(packet: &Packet) -> Result<()> {
    match packet {
        Packet::Publish(publish) => check_publish(publish),
        Packet::Connect(connect) => {
            require(connect.username.as_deref().is_none_or(is_valid_string))?;
            require(is_valid_string(&connect.client_id))?;
            if let Some(will) = &connect.last_will {
                check_publish(&will_packet(will.clone()))?;
            }
            check_properties(&connect.user_properties)
        }
        Packet::Subscribe(subscribe) => {
            for (filter, _) in &subscribe.topic_filters {
                require(is_valid_string(filter))?;
            }
            check_properties(&subscribe.user_properties)
        }
        Packet::Unsubscribe(unsubscribe) => {
            for filter in &unsubscribe.topic_filters {
                require(is_valid_string(filter))?;
            }
            check_properties(&unsubscribe.user_properties)
        }
        _ => Ok(()),
    }
}

/// Checks a client's message or will (section 3.3).
fn check_publish(publish: &Publish) -> Result<()> {
    require(is_valid_string(&publish.topic))?;
    require(publish.qos != QoS::AtMostOnce || !publish.dup)?;
    if publish.topic.contains(['+', '#']) {
        return Err(MqttError::InvalidName);
    }

    let Some(properties) = &publish.properties else {
        return Ok(());
    };
    require(
        properties
            .content_type
            .as_deref()
            .is_none_or(is_valid_string),
    )?;
    require(
        properties
            .response_topic
            .as_deref()
            .is_none_or(is_valid_string),
    )?;

    if publish.topic.is_empty() && properties.topic_alias.is_none() {
        return Err(MqttError::Protocol("the message has no topic name"));
    }
    if !properties
        .response_topic
        .as_deref()
        .is_none_or(is_valid_name)
    {
        return Err(MqttError::Protocol(
            "the response topic is not a topic name",
        ));
    }
    if !properties.subscription_ids.is_empty() {
        return Err(MqttError::Protocol(
            "a client's message has a subscription identifier",
        ));
    }
    check_properties(&properties.user_properties)
}

/// Returns the PUBLISH that a will stands for.
pub(crate) fn will_packet(will: v5::LastWill) -> Publish {
    Publish {
        dup: false,
        retain: will.retain,
        qos: will.qos,
        topic: will.topic,
        packet_id: None,
        payload: will.message,
        properties: Some(v5::PublishProperties {
            correlation_data: will.correlation_data,
            message_expiry_interval: will.message_expiry_interval,
            content_type: will.content_type,
            user_properties: will.user_properties,
            is_utf8_payload: will.is_utf8_payload.unwrap_or(false),
            response_topic: will.response_topic,
            ..Default::default()
        }),
    }
}

/// Returns the body of a PUBACK or PUBREC.
pub(crate) fn publish_ack(packet_id: NonZeroU16, error: Option<&MqttError>) -> v5::PublishAck {
    use v5::PublishAckReason::{Success, UnspecifiedError};
    v5::PublishAck {
        packet_id,
        reason_code: error.map_or(Success, |error| error.reason(UnspecifiedError)),
        properties: Vec::new(),
        reason_string: error.map(|error| error.to_string().into()),
    }
}

/// Returns the body of a PUBREL or PUBCOMP that reports success.
pub(crate) fn release_ack(packet_id: NonZeroU16) -> v5::PublishAck2 {
    v5::PublishAck2 {
        packet_id,
        reason_code: v5::PublishAck2Reason::Success,
        ..Default::default()
    }
}

/// Returns the body of a PUBREL or PUBCOMP with the reason code Packet Identifier Not Found.
pub(crate) fn release_not_found(packet_id: NonZeroU16) -> v5::PublishAck2 {
    v5::PublishAck2 {
        reason_code: v5::PublishAck2Reason::PacketIdNotFound,
        ..release_ack(packet_id)
    }
}

/// Valid inputs for [`fuzz_decoder`].
pub const FUZZ_SEEDS: &[&[u8]] = &[
    b"\x10\x15\0\x04MQTT\x05\x06\0\0\0\0\x01c\0\0\x01t\0\x01w",
    b"\x10\x0f\0\x06MQIsdp\x03\x02\0\0\0\x01c",
    b"\x32\x0e\0\x01t\0\x01\x07\x26\0\x01k\0\x01vp",
    b"\x82\x06\0\x01\0\x01#\x01\xc0\0\xe0\0",
];

/// Decodes `bytes` as the start of a connection, and as what follows a CONNECT of each version. For
/// fuzzing.
///
/// # Panics
/// Panics if a packet's size is wrong, or an accepted message changes when it is encoded and
/// decoded again.
pub fn fuzz_decoder(bytes: &[u8]) {
    for version in [None, Some(Version::V3), Some(Version::V5)] {
        let mut codec = Codec {
            version,
            ..Codec::default()
        };
        let mut input = BytesMut::from(bytes);
        let mut left = bytes.len();
        while let Ok(Some(Decoded {
            packet,
            bytes: size,
        })) = codec.decode(&mut input)
        {
            left -= size;
            assert_eq!(input.len(), left);

            let mut encoded = BytesMut::new();
            if matches!(packet, Packet::Publish(_)) && codec.encode(packet.clone(), &mut encoded) {
                let decoded = codec
                    .decode(&mut encoded)
                    .expect("an encoded message is valid");
                assert_eq!(decoded.map(|decoded| decoded.packet), Some(packet));
            }
        }
    }
}

#[cfg(test)]
mod tests;
