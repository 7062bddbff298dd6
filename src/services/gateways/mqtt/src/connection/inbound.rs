//! A client's requests between their arrival and their responses, without I/O.
//!
//! [`Inbound::begin`] takes a batch from the front of the queue, the connection writes it, and
//! [`Inbound::finish`] responds in order. Only one batch is written at a time.
//!
//! QoS 2 relies on the session's set of `received` packet IDs (MQTT 5, section 4.3.3):
//!
//! ```text
//!   PUBLISH 7         write the message and add 7, atomically   PUBREC 7
//!   PUBLISH 7 again   7 is in the set, so write nothing         PUBREC 7
//!   PUBREL 7          store the set without 7                   PUBCOMP 7
//! ```

use std::collections::{BTreeSet, VecDeque};
use std::num::NonZeroU16;

use rmqtt_codec::v5::Packet;

use super::outbox::Outbox;
use crate::codec::{Version, publish_ack, release_ack, release_not_found};
use crate::error::{MqttError, Result};
use crate::message::Message;
use crate::store::Reservation;

/// The gateway's Receive Maximum, and the number of requests at which it stops reading.
pub(super) const RECEIVE_MAX: NonZeroU16 = NonZeroU16::new(1024).expect("it is not zero");
/// The size of the queued messages at which the gateway stops reading.
const QUEUED_BYTES: usize = 512 << 10;

/// A packet that is answered in order.
pub(super) enum Request {
    /// A message, or the reason why it is rejected.
    Publish {
        qos: u8,
        id: Option<NonZeroU16>,
        message: Result<Box<Message>>,
        /// The memory for a retained message.
        reservation: Option<Reservation>,
    },
    /// A message that is acknowledged, and not written.
    Discard {
        qos: u8,
        id: Option<NonZeroU16>,
    },
    /// A PUBREL, which *releases* the packet ID of a QoS 2 message.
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

    /// Returns the packet ID, if the request is part of a QoS 2 exchange.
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
    pub(super) reservations: Vec<Reservation>,
    pub(super) changes_session: bool,
}

/// The queue of requests. Its front is the batch that is being written.
#[derive(Default)]
pub(super) struct Inbound {
    requests: VecDeque<Request>,
    /// The memory of the queued messages.
    pub(super) bytes: usize,
    /// For each request of the batch, whether the session had its packet ID before the batch.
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

    /// Returns the number of requests in the batch that is being written.
    fn batch_len(&self) -> usize {
        self.was_received.len()
    }

    pub(super) fn push(&mut self, request: Request) {
        self.bytes += request.message().map_or(0, Message::bytes);
        self.requests.push_back(request);
    }

    /// Starts a batch with the requests at the front of the queue, and returns what the connection
    /// must write. Updates `received`, the session's set of QoS 2 packet IDs, as if the batch had
    /// succeeded.
    pub(super) fn begin(
        &mut self,
        received: &mut BTreeSet<NonZeroU16>,
        version: Option<Version>,
    ) -> Batch<'_> {
        // MQTT 3 cannot announce a limit.
        let received_max = match version {
            Some(Version::V5) => usize::from(RECEIVE_MAX.get()),
            _ => usize::from(u16::MAX),
        };
        let requests_max = if self.isolated > 0 { 1 } else { usize::MAX };

        let mut batch = Batch::default();
        let mut batch_ids = BTreeSet::new();
        for request in self.requests.iter_mut().take(requests_max) {
            // End the batch before a repeated ID, so that each request can be undone alone.
            let id = request.exactly_once_id();
            if let Some(id) = id
                && !batch_ids.insert(id)
            {
                break;
            }
            let was_received = id.is_some_and(|id| received.contains(&id));
            self.was_received.push(was_received);

            // Reject a new QoS 2 message if too many earlier ones are not released.
            if let Request::Publish {
                qos: 2,
                message: message @ Ok(_),
                ..
            } = request
                && !was_received
                && received.len() >= received_max
            {
                let rejected = std::mem::replace(message, Err(MqttError::ReceiveMaximum));
                self.bytes -= rejected.map_or(0, |message| message.bytes());
            }

            match &*request {
                Request::Publish {
                    message: Ok(message),
                    reservation,
                    ..
                } if !was_received => {
                    batch.messages.push(message);
                    batch.reservations.extend(reservation.clone());
                    if let Some(id) = id {
                        batch.changes_session |= received.insert(id);
                    }
                }
                // End the batch at a rejected message. The rejection may end the connection, and
                // in that case the later messages must not have been written.
                Request::Publish {
                    message: Err(_), ..
                } => break,
                Request::Release(id) => batch.changes_session |= received.remove(id),
                // These, and a duplicate, only need their responses.
                Request::Publish { .. } | Request::Discard { .. } | Request::Ping => {}
            }
        }
        batch
    }

    /// Returns the [`Batch::messages`] of the current batch.
    pub(super) fn batch_messages(&self) -> impl Iterator<Item = &Message> {
        let batch = self.requests.iter().zip(&self.was_received);
        batch
            .filter(|(_, was_received)| !**was_received)
            .filter_map(|(request, _)| request.message())
    }

    /// Undoes a batch that was rejected as a whole, to repeat it one request at a time. Returns
    /// `false`, and does nothing, if the batch has only one request.
    pub(super) fn isolate(&mut self, received: &mut BTreeSet<NonZeroU16>) -> bool {
        if self.batch_len() <= 1 {
            return false;
        }
        self.isolated = self.batch_len();

        // Restore the packet IDs to their state before the batch.
        for (request, was_received) in self.requests.iter().zip(self.was_received.drain(..)) {
            let Some(id) = request.exactly_once_id() else {
                continue;
            };
            if was_received {
                received.insert(id);
            } else {
                received.remove(&id);
            }
        }
        true
    }

    /// Responds to the batch, given the outcome of each of its messages.
    ///
    /// Fails if a message is rejected and no response can say so, as with QoS 0 and MQTT 3. The
    /// requests after the batch are then discarded.
    pub(super) fn finish(
        &mut self,
        outcomes: Vec<Result<()>>,
        received: &mut BTreeSet<NonZeroU16>,
        outbox: &mut Outbox,
    ) -> Result<()> {
        let mut outcomes = outcomes.into_iter();
        let count = self.batch_len();
        self.isolated = self.isolated.saturating_sub(count);

        let mut result = Ok(());
        for (request, was_received) in self
            .requests
            .drain(..count)
            .zip(self.was_received.drain(..))
        {
            self.bytes -= request.message().map_or(0, Message::bytes);
            let responded = match request {
                Request::Ping => outbox.respond(Packet::PingResponse),
                Request::Discard { qos, id } => acknowledge(qos, id, Ok(()), received, outbox),
                Request::Release(id) => {
                    let ack = if was_received {
                        release_ack(id)
                    } else {
                        release_not_found(id)
                    };
                    outbox.respond(Packet::PublishComplete(ack))
                }
                Request::Publish {
                    qos, id, message, ..
                } => {
                    let outcome = match message {
                        // A duplicate was written when it first arrived.
                        _ if was_received => Ok(()),
                        Ok(_) => outcomes.next().expect("each message has an outcome"),
                        Err(error) => Err(error),
                    };
                    acknowledge(qos, id, outcome, received, outbox)
                }
            };

            // Keep the first error, but continue. The later messages of the batch are already in
            // Kafka, and the client would send them again if they were not acknowledged.
            result = result.and(responded);
        }

        // Discard the remaining requests after an error, and free the buffers of an empty queue.
        if result.is_err() || self.requests.is_empty() {
            *self = Self::default();
        }
        result
    }
}

/// Adds the PUBACK or PUBREC for a message. Fails with a rejection that no response can carry.
fn acknowledge(
    qos: u8,
    id: Option<NonZeroU16>,
    outcome: Result<()>,
    received: &mut BTreeSet<NonZeroU16>,
    outbox: &mut Outbox,
) -> Result<()> {
    // QoS 0 has no response, and exceeding the Receive Maximum ends the connection (section 3.3.4).
    let Some(id) = id else { return outcome };
    if outcome == Err(MqttError::ReceiveMaximum) {
        return outcome;
    }

    // A negative PUBREC ends the exchange, so the client may reuse the ID.
    if qos == 2 && outcome.is_err() {
        received.remove(&id);
    }

    let ack = publish_ack(id, outcome.as_ref().err());
    let packet = if qos == 1 {
        Packet::PublishAck(ack)
    } else {
        Packet::PublishReceived(ack)
    };

    // MQTT 3 has no negative acknowledgement. Report the rejection, and not the failure to encode
    // it.
    outbox
        .respond(packet)
        .map_err(|unsendable| outcome.err().unwrap_or(unsendable))
}
