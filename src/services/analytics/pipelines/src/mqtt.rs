//! The blocking MQTT 5 client with which a pipeline subscribes or publishes to a server. Section
//! numbers refer to the MQTT 5.0 specification.
//!
//! [`MqttServer`] has the checked settings, and opens an [`MqttConnection`]. A codec library parses
//! the packets, but [`PacketDecoder`] frames them itself. That way one oversized or malformed
//! message can be skipped and acknowledged, and does not end the connection at each redelivery.
//!
//! MQTT 3.1.1 is not supported, because its servers may acknowledge a message that they deny.

use std::fmt::Display;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::time::{Duration, Instant};

use bytes::{Buf as _, BytesMut};
use percent_encoding::percent_decode_str;
use rmqtt_codec::error::EncodeError;
use rmqtt_codec::v5::{Codec, Connect, ConnectAck, ConnectAckReason, Packet};
use tailwater_cdc::Transport;
use tailwater_jobs::{JobError, Secrets};
use tailwater_security::tls::{ClientTls, Keystore, Secret};
use tokio_util::codec::{Decoder as _, Encoder as _};
use url::Url;

use crate::{Result, invalid};

/// The record headers for the properties Content Type, Correlation Data and Response Topic.
/// Tailwater's protocol gateways use the same names.
pub(crate) const CONTENT_TYPE: &str = "content-type";
pub(crate) const CORRELATION_ID: &str = "correlation-id";
pub(crate) const REPLY_TO: &str = "reply-to";

pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const KEEP_ALIVE_S: u16 = 60;
/// The size of the largest packet that is read. The client does not announce it as its Maximum
/// Packet Size, because the server would then discard larger messages silently.
const PACKET_BYTES_MAX: usize = 8 << 20;
/// The Receive Maximum, which limits the messages of one commit.
const UNACKNOWLEDGED_MAX: u16 = 8192;
const PUBLISH_TYPE: u8 = 3;
/// The bits of a PUBLISH packet's first byte that hold its QoS.
const QOS_MASK: u8 = 0b110;
/// The most bytes of a Variable Byte Integer (section 1.5.5).
const VARINT_BYTES_MAX: usize = 4;
const DEFAULT_PORT: u16 = 1883;
const DEFAULT_TLS_PORT: u16 = 8883;

/// Returns whether every server accepts a string. A server may disconnect for control characters
/// and noncharacters (section 1.5.4).
pub(crate) fn is_valid_string(text: &str) -> bool {
    let is_noncharacter = |code: u32| code & 0xFFFE == 0xFFFE || (0xFDD0..=0xFDEF).contains(&code);
    u16::try_from(text.len()).is_ok()
        && !text.contains(|character: char| {
            character.is_control() || is_noncharacter(u32::from(character))
        })
}

/// The settings that the MQTT source and output share. The fields that end in `_secret` are names
/// of secrets.
pub(crate) struct MqttSettings<'a> {
    pub(crate) url: &'a str,
    pub(crate) client_id: Option<&'a str>,
    pub(crate) password_secret: Option<&'a str>,
    pub(crate) ca_secret: Option<&'a str>,
    pub(crate) certificate_secret: Option<&'a str>,
}

/// The address and the credentials of a server.
#[derive(Clone)]
pub(crate) struct MqttServer {
    host: String,
    port: u16,
    user: String,
    password: Option<Secret>,
    tls: Option<ClientTls>,
}

impl MqttServer {
    /// Checks the settings. No error quotes the URL, which may have a password by mistake.
    pub(crate) fn new(settings: &MqttSettings<'_>, secrets: &Secrets) -> Result<Self> {
        let is_valid = |url: &Url| {
            matches!((url.scheme(), url.path()), ("mqtt" | "mqtts", "" | "/"))
                && url.has_host()
                && url.password().or(url.query()).or(url.fragment()).is_none()
        };
        let Some(url) = Url::parse(settings.url).ok().filter(is_valid) else {
            return invalid(
                "expected the URL mqtt://[USER@]HOST[:PORT] or mqtts://[USER@]HOST[:PORT]; a \
                 password belongs in `password_secret`",
            );
        };

        // A password may travel unencrypted only to this host.
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        let is_local = host == "localhost"
            || host
                .parse()
                .is_ok_and(|address: IpAddr| address.is_loopback());
        let has_tls = url.scheme() == "mqtts";
        let has_tls_settings =
            settings.ca_secret.is_some() || settings.certificate_secret.is_some();
        let needs_tls = has_tls_settings || (settings.password_secret.is_some() && !is_local);
        if needs_tls && !has_tls {
            return invalid(
                "the URL must start with mqtts:// to use a CA or a certificate, or to send a \
                 password to another host",
            );
        }
        if settings
            .client_id
            .is_some_and(|id| id.is_empty() || !is_valid_string(id))
        {
            return invalid("`client_id` must have 1 to 65535 bytes, without control characters");
        }

        let read = |name: Option<&str>| name.map(|name| secrets.read(name)).transpose();
        let tls = ClientTls {
            trust: read(settings.ca_secret)?.map(Keystore::Text),
            // One secret has both the certificate and its key.
            identity: read(settings.certificate_secret)?
                .map(|pem| (Keystore::Text(pem.clone()), Keystore::Text(pem))),
            ..ClientTls::default()
        };
        if has_tls {
            tls.load()
                .map_err(|error| JobError::Invalid(error.to_string()))?;
        }

        Ok(Self {
            host: host.to_owned(),
            port: url.port().unwrap_or(if has_tls {
                DEFAULT_TLS_PORT
            } else {
                DEFAULT_PORT
            }),
            user: percent_decode_str(url.username())
                .decode_utf8_lossy()
                .into_owned(),
            password: read(settings.password_secret)?,
            tls: has_tls.then_some(tls),
        })
    }

    /// Opens a connection, and sends no packet yet.
    pub(crate) fn open(&self) -> Result<MqttConnection> {
        let mut transport =
            Transport::connect(&self.host, self.port).map_err(|error| self.failed(error))?;
        if let Some(tls) = &self.tls {
            let config = tls.load().map_err(|error| self.failed(error))?;
            let failed = |error| {
                self.failed(format!(
                    "TLS failed: {error}; check the host name and `ca_secret`"
                ))
            };
            transport.handshake(&self.host, config).map_err(failed)?;
        }

        Ok(MqttConnection {
            server: self.clone(),
            transport,
            connack: Box::default(),
            unsent: BytesMut::new(),
            last_sent: Instant::now(),
            decoder: PacketDecoder::default(),
        })
    }

    pub(crate) fn failed(&self, error: impl Display) -> JobError {
        JobError::Unavailable(format!("MQTT server {}:{}: {error}", self.host, self.port))
    }

    /// Returns the error for a packet that the caller did not expect, or for a timeout if there is
    /// none.
    pub(crate) fn unexpected(&self, incoming: Option<&Incoming>) -> JobError {
        match incoming {
            Some(Incoming::Packet(Packet::Disconnect(packet))) => {
                self.failed(format!("it has disconnected with {:?}", packet.reason_code))
            }
            Some(_) => self.failed("it has sent an unexpected packet"),
            None => self.failed(format!("no response within {RESPONSE_TIMEOUT:?}")),
        }
    }
}

/// What a server has sent.
#[derive(Debug, PartialEq)]
pub(crate) enum Incoming {
    Packet(Packet),
    /// A message that is too large or has malformed properties, with its packet ID. The message's
    /// publisher is at fault, so the connection remains usable.
    Unreadable {
        id: Option<NonZeroU16>,
        reason: String,
    },
}

/// The reason why a packet cannot be sent.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PacketError {
    #[error("its key does not make a valid MQTT topic name; set the key in a step")]
    InvalidTopic,
    #[error("the packet exceeds the server's limit of {bytes_max} bytes")]
    TooLarge { bytes_max: u32 },
    #[error("the packet cannot be encoded: {0}")]
    Unencodable(EncodeError),
}

pub(crate) struct MqttConnection {
    server: MqttServer,
    transport: Transport,
    /// The response to [`Self::connect`].
    pub(crate) connack: Box<ConnectAck>,
    unsent: BytesMut,
    last_sent: Instant,
    decoder: PacketDecoder,
}

impl MqttConnection {
    /// Resumes or creates a session. An expiry of 0 discards an existing session.
    pub(crate) fn connect(&mut self, client_id: &str, session_expiry_s: u32) -> Result<()> {
        let MqttServer { user, password, .. } = &self.server;
        let connect = Connect {
            clean_start: session_expiry_s == 0,
            keep_alive: KEEP_ALIVE_S,
            session_expiry_interval_secs: session_expiry_s,
            receive_max: NonZeroU16::new(UNACKNOWLEDGED_MAX),
            client_id: client_id.into(),
            username: (!user.is_empty()).then(|| user.as_str().into()),
            password: password.as_ref().map(|secret| secret.0.clone().into()),
            ..Connect::default()
        };

        self.send([connect.into()])?;
        match self.receive(Instant::now() + RESPONSE_TIMEOUT)? {
            Some(Incoming::Packet(Packet::ConnectAck(connack))) => self.connack = connack,
            other => return Err(self.server.unexpected(other.as_ref())),
        }

        if self.was_rejected() {
            let reason = self.connack.reason_code;
            return Err(self
                .server
                .failed(format!("it rejects the connection with {reason:?}")));
        }
        Ok(())
    }

    pub(crate) fn was_rejected(&self) -> bool {
        self.connack.reason_code != ConnectAckReason::Success
    }

    /// Returns whether nothing was sent for half of the keep alive interval.
    pub(crate) fn is_idle(&self) -> bool {
        let keep_alive_s = self
            .connack
            .server_keepalive_sec
            .unwrap_or(KEEP_ALIVE_S)
            .clamp(1, KEEP_ALIVE_S);
        self.last_sent.elapsed() >= Duration::from_secs(keep_alive_s.into()) / 2
    }

    /// Adds a packet to the next [`Self::send`], or returns why the server would not accept it.
    pub(crate) fn enqueue(&mut self, packet: Packet) -> Result<(), PacketError> {
        let start = self.unsent.len();
        let limit = self.connack.max_packet_size.unwrap_or(u32::MAX);
        let reason = match Codec::default().encode(packet, &mut self.unsent) {
            Ok(()) if self.unsent.len() - start <= limit as usize => return Ok(()),
            Ok(()) => PacketError::TooLarge { bytes_max: limit },
            Err(error) => PacketError::Unencodable(error),
        };

        self.unsent.truncate(start);
        Err(reason)
    }

    /// Sends the enqueued packets, and then `packets`.
    pub(crate) fn send(&mut self, packets: impl IntoIterator<Item = Packet>) -> Result<()> {
        for packet in packets {
            self.enqueue(packet)
                .map_err(|reason| self.server.failed(reason))?;
        }

        if !self.unsent.is_empty() {
            self.transport
                .send(&self.unsent.split())
                .map_err(|error| self.server.failed(error))?;
            self.last_sent = Instant::now();
        }
        Ok(())
    }

    /// Returns the next packet, or `None` at the deadline.
    pub(crate) fn receive(&mut self, deadline: Instant) -> Result<Option<Incoming>> {
        loop {
            let incoming = self
                .decoder
                .decode(&mut self.transport.received)
                .map_err(|Malformed| self.server.failed("its response is not valid MQTT 5"))?;
            if incoming.is_some() {
                return Ok(incoming);
            }

            let has_new_bytes = self
                .transport
                .fill(deadline)
                .map_err(|error| self.server.failed(error))?;
            if !has_new_bytes {
                return Ok(None);
            }
        }
    }
}

/// Input after which the connection is unusable.
#[derive(Debug, PartialEq)]
struct Malformed;

/// The framing of a server's packets, without I/O.
#[derive(Default)]
struct PacketDecoder {
    /// The unread rest of an oversized message.
    bytes_to_skip: usize,
}

impl PacketDecoder {
    /// Removes the first packet from `received`, if it is complete.
    fn decode(&mut self, received: &mut BytesMut) -> Result<Option<Incoming>, Malformed> {
        // Discard the rest of an oversized message.
        let skipped = self.bytes_to_skip.min(received.len());
        received.advance(skipped);
        self.bytes_to_skip -= skipped;

        // The fixed header is one byte, and then the length of the remaining packet.
        let mut rest = received.get(1..).unwrap_or_default();
        let Some(length) = take_varint(&mut rest) else {
            return if received.len() <= VARINT_BYTES_MAX {
                Ok(None)
            } else {
                Err(Malformed)
            };
        };
        let size = received.len() - rest.len() + length;
        if received.len() < size.min(PACKET_BYTES_MAX) {
            return Ok(None);
        }

        // Take the packet, or the start of an oversized one.
        let mut frame = received.split_to(size.min(PACKET_BYTES_MAX));
        self.bytes_to_skip = size - frame.len();
        let header = PublishHeader::parse(&frame);

        // Change a Message Expiry Interval of 0, which a message has in its last second, to a
        // positive value. The codec rejects 0, although it is valid.
        if let Some(index) = header.as_ref().and_then(|header| header.zero_expiry_index) {
            frame[index] = 1;
        }

        let reason = if size > PACKET_BYTES_MAX {
            format!("the message has {size} bytes, and the limit is {PACKET_BYTES_MAX}")
        } else if let Ok(Some((packet, _))) = Codec::default().decode(&mut frame) {
            return Ok(Some(Incoming::Packet(packet)));
        } else {
            "the message is malformed".to_owned()
        };

        // Only a message can be skipped. Any other packet that cannot be decoded ends the
        // connection.
        let id = header.ok_or(Malformed)?.id;
        Ok(Some(Incoming::Unreadable { id, reason }))
    }
}

/// The parts of a PUBLISH packet that are needed where the codec fails (section 3.3.2).
struct PublishHeader {
    id: Option<NonZeroU16>,
    /// The position of a Message Expiry Interval of 0.
    zero_expiry_index: Option<usize>,
}

impl PublishHeader {
    /// Returns `None` if the frame is not a PUBLISH packet, or ends before its packet ID.
    fn parse(frame: &[u8]) -> Option<Self> {
        let (first, mut rest) = frame.split_first()?;
        if first >> 4 != PUBLISH_TYPE {
            return None;
        }

        // Skip the remaining length and the topic name. Only a message with a QoS above 0 has a
        // packet ID.
        take_varint(&mut rest)?;
        take_string(&mut rest)?;
        let id = if first & QOS_MASK == 0 {
            None
        } else {
            NonZeroU16::new(rest.try_get_u16().ok()?)
        };

        let zero_expiry = find_expiry(rest).filter(|expiry| expiry.starts_with(&[0; 4]));
        Some(Self {
            id,
            zero_expiry_index: zero_expiry.map(|expiry| frame.len() - expiry.len()),
        })
    }
}

/// Skips properties up to the value of the Message Expiry Interval, and returns the rest of the
/// frame from there.
fn find_expiry(mut rest: &[u8]) -> Option<&[u8]> {
    let length = take_varint(&mut rest)?;
    let payload_bytes = rest.len().checked_sub(length)?;
    while rest.len() > payload_bytes {
        match rest.get_u8() {
            // Message Expiry Interval
            0x02 => return Some(rest),
            // Payload Format Indicator
            0x01 => rest.split_off(..1),
            // Content Type, Response Topic and Correlation Data
            0x03 | 0x08 | 0x09 => take_string(&mut rest),
            // User Property
            0x26 => take_string(&mut rest).and_then(|_| take_string(&mut rest)),
            _ => None,
        }?;
    }
    None
}

/// Takes a Variable Byte Integer: 7 bits in each byte, least significant first. The high bit says
/// that a byte follows.
fn take_varint(rest: &mut &[u8]) -> Option<usize> {
    let last = rest
        .iter()
        .take(VARINT_BYTES_MAX)
        .position(|byte| *byte < 0x80)?;
    let digits = rest.split_off(..=last)?;
    Some(
        digits
            .iter()
            .rfold(0, |sum, digit| (sum << 7) | usize::from(digit & 0x7F)),
    )
}

/// Takes bytes that follow their 16-bit length.
fn take_string<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = rest.try_get_u16().ok()?;
    rest.split_off(..usize::from(length))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    /// A PUBLISH with the ID 7, and every property that [`find_expiry`] skips before an expiry of
    /// 0.
    const PUBLISH: &[u8] = b"\x32\x21\0\x01t\0\x07\x1a\x01\x01\x03\0\x01c\x08\0\x01r\x09\0\x01d\x26\0\x01k\0\x01v\x02\0\0\0\0p";
    /// CONNACK, SUBACK, PUBACK, PINGRESP and DISCONNECT.
    const OTHERS: &[u8] =
        b"\x20\x06\0\0\x03\x21\0\x09\x90\x04\0\x01\0\x01\x40\x02\0\x01\xd0\0\xe0\x02\x8b\0";

    fn decode_all(input: &[u8], read_bytes: usize) -> (Vec<Incoming>, Result<(), Malformed>) {
        let mut decoder = PacketDecoder::default();
        let mut received = BytesMut::new();
        let mut all = Vec::new();
        let outcome = input.chunks(read_bytes).try_for_each(|chunk| {
            received.extend_from_slice(chunk);
            while let Some(incoming) = decoder.decode(&mut received)? {
                all.push(incoming);
            }
            assert!(received.len() < PACKET_BYTES_MAX);
            Ok(())
        });
        (all, outcome)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5000))]

        #[test]
        fn damaged_input_is_decoded_alike_however_it_is_split(
            damage in prop::collection::vec((any::<Index>(), prop_oneof![0..0x30_u8, any::<u8>()]), 1..5),
            read_bytes in 1..20_usize,
        ) {
            let mut input = [PUBLISH, OTHERS, PUBLISH].concat();
            for (index, byte) in damage {
                *index.get_mut(&mut input) = byte;
            }
            assert_eq!(decode_all(&input, read_bytes), decode_all(&input, usize::MAX));
        }

        #[test]
        fn damaged_properties_affect_no_later_packet(index in 7..PUBLISH.len(), byte in any::<u8>()) {
            let mut input = [PUBLISH, OTHERS].concat();
            input[index] = byte;
            assert_eq!(decode_all(&input, usize::MAX).0[1..], decode_all(OTHERS, 1).0);
        }
    }

    #[test]
    fn oversized_message_is_skipped_without_being_buffered() {
        let mut input = b"\x32\x80\x80\x80\x08\0\x01t\0\x07".to_vec();
        input.resize(5 + (16 << 20), 0);
        let (all, outcome) = decode_all(&[&input[..], PUBLISH, OTHERS].concat(), 100_000);
        assert!(matches!(all[0], Incoming::Unreadable { id, .. } if id == NonZeroU16::new(7)));
        assert!(matches!(all[1], Incoming::Packet(Packet::Publish(_))));
        assert_eq!((all.len(), outcome), (7, Ok(())));
    }
}
