//! A link on which the client sends.

use fe2o3_amqp_types::definitions::LinkError;
use tailwater_client::Header;
use tailwater_service::MemoryReservation;
use tokio::sync::mpsc;

use super::channel::Channel;
use crate::codec::frame::Output;
use crate::codec::performative::{Flow, Transfer};
use crate::error::{Failure, Result};
use crate::gateway::Peer;
use crate::message::to_record;
use crate::terminus::Address;
use crate::worker::publish::Publication;

pub(super) const MESSAGE_BYTES_MAX: usize = 8 << 20;
/// The limit on a link's credit and unwritten messages together.
const CREDIT_MAX: u32 = 4096;
/// A connection stops reading while a link's unwritten messages and its user's reserved memory both exceed these.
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

pub(super) struct IncomingLink {
    address: Option<Address>,
    publications: mpsc::UnboundedSender<Publication>,
    delivery_count: u32,
    credit: u32,
    must_send_flow: bool,
    partial: Option<Delivery>,
    /// The number of messages that the worker has, and their approximate memory.
    unwritten: u32,
    unwritten_bytes: usize,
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
            .map_or(0, |it| it.wrapping_sub(self.delivery_count));
        if skipped <= self.credit {
            self.credit -= skipped;
            self.delivery_count = self.delivery_count.wrapping_add(skipped);
        }
    }

    /// Passes a completed message to the worker. If it is invalid, returns why, with its ID unless it is settled.
    ///
    /// # Errors
    /// The link must be detached.
    pub(super) fn handle_transfer(
        &mut self,
        peer: &Peer,
        transfer: &Transfer,
        payload: &[u8],
    ) -> Result<Option<(Option<u32>, Failure)>> {
        let mut delivery = match self.partial.take() {
            Some(it) if transfer.delivery_id.is_none_or(|id| id == it.id) => it,
            Some(_) => return Err(Failure::invalid("the previous delivery is incomplete")),
            None => self.begin_delivery(transfer)?,
        };
        if transfer.is_aborted {
            return Ok(None);
        }
        delivery.is_settled |= transfer.is_settled;
        if delivery.bytes.len() + payload.len() > MESSAGE_BYTES_MAX {
            return Err(Failure::new(
                LinkError::MessageSizeExceeded,
                format!("the message exceeds {MESSAGE_BYTES_MAX} bytes"),
            ));
        }
        delivery.bytes.extend_from_slice(payload);
        if transfer.has_more {
            peer.resize(&mut delivery.memory, delivery.bytes.capacity())?;
            self.partial = Some(delivery);
            return Ok(None);
        }
        drop(delivery.memory);
        let id = (!delivery.is_settled).then_some(delivery.id);
        Ok(self
            .publish(peer, id, &delivery.bytes)
            .err()
            .map(|failure| (id, failure)))
    }

    fn begin_delivery(&mut self, transfer: &Transfer) -> Result<Delivery> {
        if transfer.message_format != 0 || transfer.is_resumed {
            return Err(Failure::unsupported(
                "resumed deliveries and message formats other than 0",
            ));
        }
        let exceeded = || Failure::new(LinkError::TransferLimitExceeded, "the link has no credit");
        self.credit = self.credit.checked_sub(1).ok_or_else(exceeded)?;
        self.delivery_count = self.delivery_count.wrapping_add(1);
        let id = transfer
            .delivery_id
            .ok_or_else(|| Failure::invalid("the transfer has no delivery-id"))?;
        Ok(Delivery {
            id,
            ..Delivery::default()
        })
    }

    fn publish(&mut self, peer: &Peer, delivery_id: Option<u32>, message: &[u8]) -> Result<()> {
        let (record, to) = to_record(message)?;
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
        let memory = peer.reserve(message.len() + overhead)?;
        self.is_memory_high = memory.units_of_key() > USER_BYTES_SOFT_MAX;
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

    pub(super) fn handle_written(&mut self, messages: usize) {
        self.unwritten_bytes -= self.unwritten_bytes * messages / self.unwritten as usize;
        self.unwritten -= messages as u32;
    }

    /// Renews the credit once a quarter of it can be.
    pub(super) fn poll_flow(&mut self, handle: u32, channel: &Channel, out: &mut Output) {
        let credit = CREDIT_MAX.saturating_sub(self.unwritten + u32::from(self.partial.is_some()));
        if std::mem::take(&mut self.must_send_flow) || credit >= self.credit + CREDIT_MAX / 4 {
            self.credit = credit;
            channel.send(out, &channel.link_flow(handle, self.delivery_count, credit));
        }
    }
}
