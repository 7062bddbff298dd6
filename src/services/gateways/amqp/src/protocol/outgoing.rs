//! A link on which the client receives.

use std::collections::VecDeque;

use fe2o3_amqp_types::definitions::LinkError;
use fe2o3_amqp_types::performatives::Transfer;
use tailwater_client::AcknowledgeType;
use tailwater_service::MemoryReservation;
use tokio::sync::{mpsc, watch};

use super::channel::{Channel, Unsettled, remaining};
use crate::codec::frame::{FrameType, Output};
use crate::codec::performative::Flow;
use crate::error::{Failure, Result};
use crate::worker::Demand;
use crate::worker::queue::Settlement;

/// The most that a transfer frame needs besides its payload.
const TRANSFER_OVERHEAD_BYTES: usize = 64;

#[derive(Default)]
pub(super) struct OutgoingLink {
    is_presettled: bool,
    message_bytes_max: u64,
    /// The current state, and the one that the worker knows.
    demand: Demand,
    published: watch::Sender<Demand>,
    /// `None` for a stream.
    settlements: Option<mpsc::UnboundedSender<Settlement>>,
    delivery_count: u32,
    drain_requests: u64,
    must_send_flow: bool,
    /// The rest of the worker's last batch.
    pending: VecDeque<Vec<u8>>,
    memory: Option<MemoryReservation>,
    /// The delivery ID of the first pending message and the bytes of it that have been sent, if any.
    partial: Option<(u32, usize)>,
}

impl OutgoingLink {
    pub(super) fn new(is_presettled: bool, message_bytes_max: u64) -> Self {
        Self {
            is_presettled,
            message_bytes_max,
            ..Self::default()
        }
    }

    pub(super) fn watch_demand(&self) -> watch::Receiver<Demand> {
        self.published.subscribe()
    }

    /// Makes the link track its deliveries, and returns their settlements.
    pub(super) fn track_settlements(&mut self) -> mpsc::UnboundedReceiver<Settlement> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.settlements = Some(sender);
        receiver
    }

    pub(super) fn handle_flow(&mut self, flow: &Flow) {
        if let Some(credit) = flow.credit {
            self.demand.credit = remaining(
                credit,
                flow.delivery_count.unwrap_or(0),
                self.delivery_count,
            );
        }
        self.drain_requests += u64::from(flow.drain);
        self.demand.drain = flow.drain.then_some(self.drain_requests);
        self.must_send_flow |= flow.echo;
    }

    pub(super) fn handle_messages(&mut self, messages: Vec<Vec<u8>>, memory: MemoryReservation) {
        assert!(
            self.pending.is_empty(),
            "a worker sends one batch at a time"
        );
        self.pending = messages.into();
        self.memory = Some(memory);
    }

    pub(super) fn handle_drained(&mut self, drain: u64) {
        if self.demand.drain == Some(drain) {
            let unused = std::mem::take(&mut self.demand.credit);
            self.delivery_count = self.delivery_count.wrapping_add(unused);
        }
    }

    pub(super) fn settle(&self, sequence: u64, outcome: AcknowledgeType, confirm: Option<u32>) {
        if let Some(settlements) = &self.settlements {
            // If the worker has failed, it has released the message.
            _ = settlements.send(Settlement {
                sequence,
                outcome,
                confirm,
            });
        }
    }

    pub(super) fn can_transfer(&self) -> bool {
        self.partial.is_some() || self.demand.credit > 0 && !self.pending.is_empty()
    }

    /// Sends one frame, which [`Self::can_transfer`] and the session's window must allow. Returns whether it ends a message.
    pub(super) fn transfer(
        &mut self,
        handle: u32,
        channel: &mut Channel,
        out: &mut Output,
    ) -> Result<bool> {
        let (id, start) = match self.partial {
            Some(partial) => partial,
            None => (self.begin_delivery(handle, channel)?, 0),
        };
        let message = &self.pending[0];
        let end = message
            .len()
            .min(start + out.frame_bytes_max - TRANSFER_OVERHEAD_BYTES);
        let transfer = Transfer {
            handle: handle.into(),
            delivery_id: Some(id),
            delivery_tag: Some(id.to_be_bytes().to_vec().into()),
            message_format: Some(0),
            settled: Some(self.is_presettled),
            more: end < message.len(),
            rcv_settle_mode: None,
            state: None,
            resume: false,
            aborted: false,
            batchable: false,
        };
        out.send_frame(
            FrameType::Amqp,
            channel.number,
            &transfer,
            &message[start..end],
        );
        channel.next_outgoing_id = channel.next_outgoing_id.wrapping_add(1);
        channel.remote_window -= 1;
        self.partial = transfer.more.then_some((id, end));
        if !transfer.more {
            self.remove_first(self.is_presettled.then_some(AcknowledgeType::Accept));
        }
        Ok(!transfer.more)
    }

    fn begin_delivery(&mut self, handle: u32, channel: &mut Channel) -> Result<u32> {
        let bytes = self.pending[0].len() as u64;
        let limit = self.message_bytes_max;
        if bytes > limit {
            let text = format!(
                "the next message has {bytes} bytes and the link's max-message-size is {limit}"
            );
            return Err(Failure::new(LinkError::MessageSizeExceeded, text));
        }
        let id = channel.next_delivery_id;
        channel.next_delivery_id = id.wrapping_add(1);
        self.delivery_count = self.delivery_count.wrapping_add(1);
        self.demand.credit -= 1;
        if self.settlements.is_some() && !self.is_presettled {
            channel.unsettled.insert(
                id,
                Unsettled {
                    handle,
                    sequence: Some(self.demand.taken),
                },
            );
        }
        Ok(id)
    }

    fn remove_first(&mut self, outcome: Option<AcknowledgeType>) {
        if let Some(outcome) = outcome {
            self.settle(self.demand.taken, outcome, None);
        }
        self.demand.taken += 1;
        self.pending.pop_front();
        if self.pending.is_empty() {
            self.pending = VecDeque::new();
            self.memory = None;
        }
    }

    /// Tells the client and the worker about changes of the flow state, between messages.
    pub(super) fn poll_flow(&mut self, handle: u32, channel: &Channel, out: &mut Output) {
        if self.partial.is_some() {
            return;
        }
        let has_credit = self.demand.credit > 0;
        // The client has withdrawn its credit, so other receivers should get what was acquired for it.
        while !has_credit && self.settlements.is_some() && !self.pending.is_empty() {
            self.remove_first(Some(AcknowledgeType::Release));
        }
        let is_draining = self.demand.drain.is_some();
        if std::mem::take(&mut self.must_send_flow) || is_draining && !has_credit {
            let mut flow = channel.link_flow(handle, self.delivery_count, self.demand.credit);
            flow.drain = is_draining;
            channel.send(out, &flow);
            self.demand.drain.take_if(|_| !has_credit);
        }
        if self.pending.is_empty() && *self.published.borrow() != self.demand {
            self.published.send_replace(self.demand);
        }
    }
}
