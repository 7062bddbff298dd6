//! An AMQP link on which the client sends messages, without I/O.
//!
//! [`IncomingLink::handle_transfer`] joins the frames of a *delivery* (one message), converts the
//! message to a record and passes it to the link's *worker*, the task that writes to Kafka. A
//! delivery that the client has *settled* expects no response. Every delivery uses one unit of link
//! credit (AMQP 1.0, 2.6.7). [`IncomingLink::poll_flow`] renews the credit as the worker writes the
//! records, which bounds the worker's backlog.

use fe2o3_amqp_types::definitions::LinkError;
use tailwater_client::Header;
use tailwater_service::MemoryReservation;
use tokio::sync::mpsc;

use super::channel::Channel;
use crate::codec::frame::Output;
use crate::codec::performative::{Flow, Transfer};
use crate::error::{Failure, Result};
use crate::gateway::{reserve, resize};
use crate::message::{Converted, to_record};
use crate::terminus::Address;
use crate::worker::publish::Publication;

pub(super) const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// The limit on a link's credit and unwritten messages together.
const CREDIT_MAX: u32 = 4096;
/// The connection stops reading while a link's unwritten messages exceed the first limit and its
/// user's reserved memory exceeds the second.
const LINK_BYTES_SOFT_MAX: usize = 256 << 10;
const USER_BYTES_SOFT_MAX: usize = 8 << 20;

/// A delivery whose last frame has not been processed.
#[derive(Default)]
struct Delivery {
    id: u32,
    is_settled: bool,
    bytes: Vec<u8>,
    memory: Option<MemoryReservation>,
}

/// A complete message that cannot be written.
pub(super) struct Rejection {
    /// The delivery ID, or `None` if the client has settled the delivery.
    pub(super) delivery_id: Option<u32>,
    pub(super) failure: Failure,
}

pub(super) struct IncomingLink {
    /// The link's target, or `None` if each message names its own address.
    address: Option<Address>,
    publications: mpsc::UnboundedSender<Publication>,
    delivery_count: u32,
    credit: u32,
    must_send_flow: bool,
    partial: Option<Delivery>,
    /// The number of messages that the worker has yet to write.
    unwritten: u32,
    /// The approximate memory of the unwritten messages.
    unwritten_bytes: usize,
    /// Whether the user was above [`USER_BYTES_SOFT_MAX`] when the last message arrived.
    is_memory_high: bool,
}

impl IncomingLink {
    pub(super) fn new(
        address: Option<Address>,
        publications: mpsc::UnboundedSender<Publication>,
        delivery_count: u32,
    ) -> Self {
        Self {
            address,
            publications,
            delivery_count,
            credit: 0,
            must_send_flow: false,
            partial: None,
            unwritten: 0,
            unwritten_bytes: 0,
            is_memory_high: false,
        }
    }

    /// Returns whether the connection should stop reading until the worker has caught up.
    pub(super) fn is_congested(&self) -> bool {
        self.is_memory_high && self.unwritten_bytes > LINK_BYTES_SOFT_MAX
    }

    pub(super) fn handle_flow(&mut self, flow: &Flow) {
        self.must_send_flow |= flow.echo;

        // A sender can give up credit by advancing its count.
        let skipped = flow
            .delivery_count
            .map_or(0, |count| count.wrapping_sub(self.delivery_count));
        if skipped <= self.credit {
            self.credit -= skipped;
            self.delivery_count = self.delivery_count.wrapping_add(skipped);
        }
    }

    /// Adds a frame to the current delivery. After the last frame, passes the message to the
    /// worker. Returns `Ok(Some(_))` if only this message is rejected, and otherwise `Ok(None)`.
    /// Memory is charged to `principal`.
    ///
    /// # Errors
    /// The client has broken the protocol or a limit, and the link must be detached.
    pub(super) fn handle_transfer(
        &mut self,
        principal: &str,
        transfer: &Transfer,
        payload: &[u8],
    ) -> Result<Option<Rejection>> {
        // A continuation frame may omit the delivery ID, but must not change it (2.7.5).
        let mut delivery = match self.partial.take() {
            Some(partial) if transfer.delivery_id.is_none_or(|id| id == partial.id) => partial,
            Some(_) => return Err(Failure::invalid("the previous delivery is incomplete")),
            None => self.begin_delivery(transfer)?,
        };
        if transfer.is_aborted {
            return Ok(None);
        }

        // Any frame of a delivery can settle it.
        delivery.is_settled |= transfer.is_settled;
        if delivery.bytes.len() + payload.len() > MESSAGE_BYTES_MAX {
            return Err(Failure::new(
                LinkError::MessageSizeExceeded,
                format!("the message exceeds {MESSAGE_BYTES_MAX} bytes"),
            ));
        }
        delivery.bytes.extend_from_slice(payload);
        if transfer.has_more {
            resize(principal, &mut delivery.memory, delivery.bytes.capacity())?;
            self.partial = Some(delivery);
            return Ok(None);
        }

        // The message is complete. Release the buffer's reservation, as the record gets its own.
        drop(delivery.memory);
        let delivery_id = if delivery.is_settled {
            None
        } else {
            Some(delivery.id)
        };
        match self.publish(principal, delivery_id, &delivery.bytes) {
            Ok(()) => Ok(None),
            Err(failure) => Ok(Some(Rejection {
                delivery_id,
                failure,
            })),
        }
    }

    /// Checks the first frame of a delivery, and takes one unit of credit for it.
    fn begin_delivery(&mut self, transfer: &Transfer) -> Result<Delivery> {
        if transfer.message_format != 0 || transfer.is_resumed {
            return Err(Failure::unsupported(
                "resumed deliveries and message formats other than 0",
            ));
        }
        if self.credit == 0 {
            return Err(Failure::new(
                LinkError::TransferLimitExceeded,
                "the link has no credit",
            ));
        }

        self.credit -= 1;
        self.delivery_count = self.delivery_count.wrapping_add(1);
        let Some(id) = transfer.delivery_id else {
            return Err(Failure::invalid("the transfer has no delivery-id"));
        };
        Ok(Delivery {
            id,
            ..Delivery::default()
        })
    }

    /// Converts a complete message to a record, and passes it to the worker.
    fn publish(&mut self, principal: &str, delivery_id: Option<u32>, message: &[u8]) -> Result<()> {
        let Converted { record, to } = to_record(message)?;
        let address = match (&self.address, to) {
            (Some(address), _) => address.clone(),
            (None, Some(to)) => Address::parse(to)?,
            (None, None) => {
                return Err(Failure::invalid(
                    "a message on a link without an address needs the property `to`",
                ));
            }
        };

        let overhead = 2 * (size_of::<Publication>() + record.headers.len() * size_of::<Header>());
        let memory = reserve(principal, message.len() + overhead)?;
        self.is_memory_high = memory.units_of_owner() > USER_BYTES_SOFT_MAX;
        self.unwritten += 1;
        self.unwritten_bytes += memory.units();

        // If the worker has failed, its last event detaches the link.
        _ = self.publications.send(Publication {
            delivery_id,
            address,
            record,
            _memory: memory,
        });
        Ok(())
    }

    /// Notes that the worker has finished `messages` messages, which are assumed to be of average
    /// size.
    pub(super) fn handle_written(&mut self, messages: usize) {
        self.unwritten_bytes -= self.unwritten_bytes * messages / self.unwritten as usize;
        self.unwritten -= messages as u32;
    }

    /// Sends a flow frame if the client has asked for one, or if the credit can grow by at least a
    /// quarter of its maximum.
    pub(super) fn poll_flow(&mut self, handle: u32, channel: &Channel, out: &mut Output) {
        let mut in_progress = self.unwritten;
        if self.partial.is_some() {
            in_progress += 1;
        }
        let credit = CREDIT_MAX.saturating_sub(in_progress);

        if self.must_send_flow || credit >= self.credit + CREDIT_MAX / 4 {
            self.must_send_flow = false;
            self.credit = credit;
            channel.send(out, &channel.link_flow(handle, self.delivery_count, credit));
        }
    }
}
