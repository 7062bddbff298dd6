//! The packets that an MQTT connection has yet to send.
//!
//! A client must not see a step of a QoS 1 or 2 delivery that its stored session could forget in a
//! crash. Such a PUBLISH or PUBREL is therefore *held* until the session is stored in Kafka, and
//! later PUBLISH and PUBREL packets queue behind it to keep their order. Responses are never held.
//!
//! The connection calls [`Outbox::begin_store`] when it starts to write the session, and
//! [`Outbox::finish_store`] when that write has committed.

use bytes::BytesMut;
use rmqtt_codec::v5::Packet;

use crate::codec::Codec;
use crate::error::{MqttError, Result};

/// The size of the outbox at which no further messages are added.
const MESSAGES_BYTES: usize = 64 << 10;

/// When a PUBLISH or PUBREL may be sent.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum SendTime {
    /// As soon as the earlier PUBLISH and PUBREL packets have been sent.
    InOrder,
    /// Only once the session, as it is now, has been stored.
    AfterStore,
}

/// Encoded packets. Those that depend on a change to a persistent session are held until it is
/// stored.
#[derive(Default)]
pub(super) struct Outbox {
    pub(super) codec: Codec,
    /// The packets that may be sent now.
    pub(super) ready: BytesMut,
    held: BytesMut,
    /// The length of the prefix of `held` that the current write will release.
    storing_bytes: usize,
}

impl Outbox {
    pub(super) fn bytes(&self) -> usize {
        self.ready.len() + self.held.len()
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes() >= MESSAGES_BYTES
    }

    /// Returns whether packets wait for the session to be stored.
    pub(super) fn is_holding(&self) -> bool {
        !self.held.is_empty()
    }

    /// Adds a response. Fails if it cannot be sent to this client.
    pub(super) fn respond(&mut self, packet: Packet) -> Result<()> {
        if self.codec.encode(packet, &mut self.ready) {
            Ok(())
        } else {
            Err(MqttError::TooLarge)
        }
    }

    /// Adds a PUBLISH or PUBREL behind the earlier ones. Returns `false` if it is too large for the
    /// client.
    pub(super) fn push(&mut self, packet: Packet, time: SendTime) -> bool {
        let buffer = if time == SendTime::AfterStore || self.is_holding() {
            &mut self.held
        } else {
            &mut self.ready
        };
        self.codec.encode_exactly(packet, buffer)
    }

    /// Notes that the session is being stored as it is now.
    pub(super) fn begin_store(&mut self) {
        self.storing_bytes = self.held.len();
    }

    /// Releases the packets from before [`Self::begin_store`].
    pub(super) fn finish_store(&mut self) {
        let later = BytesMut::from(&self.held[self.storing_bytes..]);
        self.ready
            .extend_from_slice(&self.held[..self.storing_bytes]);
        self.held = later;
        self.storing_bytes = 0;
    }
}
