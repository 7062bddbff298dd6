//! An AMQP link on which the client receives messages. This module does no I/O: it tells a separate
//! task how many messages the client wants, and turns that task's messages into frames.
//!
//! - The *worker* is that task, which reads Kafka.
//! - A *queue* is read through a share group.
//! - A *stream* is read from an offset.
//! - The *credit* is the number of messages that the client allows the link to send.
//!
//! The link publishes the credit to the worker as a [`Demand`]. The worker responds with one batch
//! of messages at a time. [`OutgoingLink::transfer`] sends the batch frame by frame. Once the batch
//! is gone, [`OutgoingLink::poll_flow`] publishes the new demand.
//!
//! A client can ask to *drain* the link (AMQP 1.0, 2.6.7): the gateway sends the messages that are
//! available and gives back the remaining credit. Drain requests are numbered, so that the worker's
//! response to an old request cannot complete a newer one.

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

/// How far a delivery has been sent.
#[derive(Clone, Copy)]
struct Progress {
    delivery_id: u32,
    sent_bytes: usize,
}

#[derive(Default)]
pub(super) struct OutgoingLink {
    /// Whether deliveries are sent settled, which means at most once.
    is_presettled: bool,
    message_bytes_max: u64,
    /// The current flow state.
    demand: Demand,
    /// The flow state that the worker knows.
    published: watch::Sender<Demand>,
    /// The channel for the client's outcomes. It is `None` for a stream, which stores no outcomes.
    settlements: Option<mpsc::UnboundedSender<Settlement>>,
    delivery_count: u32,
    drain_requests: u64,
    must_send_flow: bool,
    /// The rest of the worker's last batch.
    pending: VecDeque<Vec<u8>>,
    memory: Option<MemoryReservation>,
    /// The progress of the first pending message, if some of its frames have been sent.
    partial: Option<Progress>,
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

        if flow.drain {
            self.drain_requests += 1;
            self.demand.drain = Some(self.drain_requests);
        } else {
            self.demand.drain = None;
        }
        self.must_send_flow |= flow.echo;
    }

    /// Tells the worker that the client has closed the link, before the link is dropped.
    pub(super) fn handle_close(&self) {
        self.published.send_modify(|demand| demand.is_closed = true);
    }

    pub(super) fn handle_messages(&mut self, messages: Vec<Vec<u8>>, memory: MemoryReservation) {
        assert!(
            self.pending.is_empty(),
            "a worker sends one batch at a time"
        );
        self.pending = messages.into();
        self.memory = Some(memory);
    }

    /// Completes the drain request numbered `drain`, if it is still the current one. Advancing the
    /// delivery count uses up the credit.
    pub(super) fn handle_drained(&mut self, drain: u64) {
        if self.demand.drain == Some(drain) {
            let unused = std::mem::take(&mut self.demand.credit);
            self.delivery_count = self.delivery_count.wrapping_add(unused);
        }
    }

    /// Passes an outcome to the worker, if the link reads a queue.
    pub(super) fn settle(&self, settlement: Settlement) {
        if let Some(settlements) = &self.settlements {
            // If the worker has failed, it has released the message.
            _ = settlements.send(settlement);
        }
    }

    /// Returns whether the link has a frame to send. A delivery that has begun needs no more
    /// credit.
    pub(super) fn can_transfer(&self) -> bool {
        self.partial.is_some() || self.demand.credit > 0 && !self.pending.is_empty()
    }

    /// Sends one frame, and returns whether it was the last frame of a message. The caller must
    /// have checked [`Self::can_transfer`] and the session's window.
    pub(super) fn transfer(
        &mut self,
        handle: u32,
        channel: &mut Channel,
        out: &mut Output,
    ) -> Result<bool> {
        let Progress {
            delivery_id: id,
            sent_bytes: start,
        } = match self.partial {
            Some(progress) => progress,
            None => Progress {
                delivery_id: self.begin_delivery(handle, channel)?,
                sent_bytes: 0,
            },
        };

        // Send as much of the message as fits into a frame.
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

        if transfer.more {
            self.partial = Some(Progress {
                delivery_id: id,
                sent_bytes: end,
            });
            return Ok(false);
        }

        // The client sends no outcome for a settled delivery, so accept the message now.
        self.partial = None;
        if self.is_presettled {
            self.settle_first(AcknowledgeType::Accept);
        }
        self.remove_first();
        Ok(true)
    }

    /// Takes one unit of credit for the first pending message, and returns its delivery ID.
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

        // Remember a queue delivery, so that the client's disposition can be routed to the worker.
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

    /// Settles the first pending message without involving the client.
    fn settle_first(&self, outcome: AcknowledgeType) {
        self.settle(Settlement {
            sequence: self.demand.taken,
            outcome,
            confirm: None,
        });
    }

    /// Removes the first pending message, and frees the batch's memory after its last message.
    fn remove_first(&mut self) {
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

        // If the client has withdrawn its credit, release the messages that were acquired for it,
        // so that the queue's other receivers can get them.
        let has_credit = self.demand.credit > 0;
        if !has_credit && self.settlements.is_some() {
            while !self.pending.is_empty() {
                self.settle_first(AcknowledgeType::Release);
                self.remove_first();
            }
        }

        // Send a flow frame if the client has asked for one, or to report the end of a drain.
        let is_draining = self.demand.drain.is_some();
        let is_drained = is_draining && !has_credit;
        if self.must_send_flow || is_drained {
            self.must_send_flow = false;
            let mut flow = channel.link_flow(handle, self.delivery_count, self.demand.credit);
            flow.drain = is_draining;
            channel.send(out, &flow);
        }
        if is_drained {
            self.demand.drain = None;
        }

        // The worker has nothing to do until its last batch is gone.
        if self.pending.is_empty() && *self.published.borrow() != self.demand {
            self.published.send_replace(self.demand);
        }
    }
}
