//! A client's requests between their arrival and their responses, without I/O.
//!
//! They are written in batches, one at a time, and answered in order. An incoming QoS 2 message is written together with its
//! packet ID, and the ID's removal is stored before PUBCOMP.

use std::collections::{BTreeSet, VecDeque};
use std::num::NonZeroU16;

use rmqtt_codec::v5::Packet;

use super::outbox::Outbox;
use crate::codec::{Version, publish_ack, release_ack};
use crate::error::{MqttError, Result};
use crate::message::Message;

/// The gateway's Receive Maximum, and the number of requests at which it stops reading.
pub(super) const RECEIVE_MAX: NonZeroU16 = NonZeroU16::new(1024).expect("it is not zero");
const QUEUED_BYTES: usize = 512 << 10;

/// A packet that is answered in order.
pub(super) enum Request {
    /// A message, or the reason why it is rejected.
    Publish {
        qos: u8,
        id: Option<NonZeroU16>,
        message: Result<Box<Message>>,
    },
    Release(NonZeroU16),
    Ping,
}

impl Request {
    fn message(&self) -> Option<&Message> {
        match self {
            Self::Publish {
                message: Ok(message),
                ..
            } => Some(message),
            _ => None,
        }
    }

    fn exactly_once_id(&self) -> Option<NonZeroU16> {
        match self {
            Self::Publish { qos: 2, id, .. } => *id,
            Self::Release(id) => Some(*id),
            _ => None,
        }
    }
}

/// What a batch of requests has to write.
#[derive(Default)]
pub(super) struct Batch<'a> {
    pub(super) messages: Vec<&'a Message>,
    pub(super) changes_session: bool,
}

/// The queue of requests. Its front is the batch that is being written.
#[derive(Default)]
pub(super) struct Inbound {
    requests: VecDeque<Request>,
    pub(super) bytes: usize,
    /// For each request of the batch, whether the session had its packet ID before.
    was_received: Vec<bool>,
    /// The number of requests that must be written alone, because their batch was rejected.
    isolated: usize,
}

impl Inbound {
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.requests.len() >= usize::from(RECEIVE_MAX.get()) || self.bytes >= QUEUED_BYTES
    }

    pub(super) fn push(&mut self, request: Request) {
        self.bytes += request.message().map_or(0, Message::bytes);
        self.requests.push_back(request);
    }

    /// Starts a batch, and applies it to the session's packet IDs. It has each ID once, so that a request can be undone alone.
    pub(super) fn begin(
        &mut self,
        received: &mut BTreeSet<NonZeroU16>,
        version: Option<Version>,
    ) -> Batch<'_> {
        // MQTT 3 cannot announce a limit.
        let received_max = usize::from(if version == Some(Version::V5) {
            RECEIVE_MAX.get()
        } else {
            u16::MAX
        });
        let mut batch = Batch::default();
        let mut ids = BTreeSet::new();
        for request in self
            .requests
            .iter_mut()
            .take(if self.isolated > 0 { 1 } else { usize::MAX })
        {
            let id = request.exactly_once_id();
            if id.is_some_and(|id| !ids.insert(id)) {
                break;
            }
            let was_received = id.is_some_and(|id| received.contains(&id));
            self.was_received.push(was_received);
            if let Request::Publish {
                qos: 2,
                message: message @ Ok(_),
                ..
            } = request
                && !was_received
                && received.len() >= received_max
            {
                let rejected = std::mem::replace(message, Err(MqttError::ReceiveMaximum));
                self.bytes -= rejected.map_or(0, |it| it.bytes());
            }
            match &*request {
                Request::Publish {
                    message: Ok(message),
                    ..
                } if !was_received => {
                    batch.messages.push(message);
                    batch.changes_session |= id.is_some_and(|id| received.insert(id));
                }
                // The rejection may end the connection, and then nothing after it must be written.
                Request::Publish {
                    message: Err(_), ..
                } => break,
                Request::Release(id) => batch.changes_session |= received.remove(id),
                _ => {}
            }
        }
        batch
    }

    /// Returns the [`Batch::messages`] of the current batch.
    pub(super) fn batch_messages(&self) -> impl Iterator<Item = &Message> {
        let batch = self.requests.iter().zip(&self.was_received);
        batch.filter_map(|(request, was_received)| request.message().filter(|_| !was_received))
    }

    /// Undoes a batch that was rejected as a whole, to repeat it one request at a time. Returns `false` if it has only one.
    pub(super) fn isolate(&mut self, received: &mut BTreeSet<NonZeroU16>) -> bool {
        if self.was_received.len() <= 1 {
            return false;
        }
        self.isolated = self.was_received.len();
        for (request, was_received) in self.requests.iter().zip(self.was_received.drain(..)) {
            if let Some(id) = request.exactly_once_id() {
                _ = if was_received {
                    received.insert(id)
                } else {
                    received.remove(&id)
                };
            }
        }
        true
    }

    /// Answers the batch, given the outcome of each of its messages. Fails with a rejection that has no response, as with
    /// QoS 0 and MQTT 3, and then discards the requests after the batch.
    pub(super) fn finish(
        &mut self,
        outcomes: Vec<Result<()>>,
        received: &mut BTreeSet<NonZeroU16>,
        outbox: &mut Outbox,
    ) -> Result<()> {
        let mut outcomes = outcomes.into_iter();
        let count = self.was_received.len();
        self.isolated = self.isolated.saturating_sub(count);
        let answered = self
            .requests
            .drain(..count)
            .zip(self.was_received.drain(..))
            .map(|(request, was_received)| {
                self.bytes -= request.message().map_or(0, Message::bytes);
                let (qos, id, outcome) = match request {
                    Request::Ping => return outbox.respond(Packet::PingResponse),
                    Request::Release(id) => {
                        return outbox
                            .respond(Packet::PublishComplete(release_ack(id, was_received)));
                    }
                    Request::Publish { qos, id, .. } if was_received => (qos, id, Ok(())),
                    Request::Publish { qos, id, message } => (
                        qos,
                        id,
                        message.and_then(|_| outcomes.next().expect("each message has an outcome")),
                    ),
                };
                let Some(id) = id.filter(|_| outcome != Err(MqttError::ReceiveMaximum)) else {
                    return outcome;
                };
                if qos == 2 && outcome.is_err() {
                    received.remove(&id);
                }
                let packet = if qos == 1 {
                    Packet::PublishAck
                } else {
                    Packet::PublishReceived
                };
                outbox
                    .respond(packet(publish_ack(id, outcome.as_ref().err())))
                    .map_err(|error| outcome.err().unwrap_or(error))
            })
            // The messages behind a rejected one are written, and would be repeated without their acknowledgements.
            .reduce(Result::and)
            .unwrap_or(Ok(()));
        if answered.is_err() || self.requests.is_empty() {
            *self = Self::default();
        }
        answered
    }
}
