//! Attaches and detaches an AMQP link of either direction (AMQP 1.0, 2.6). Each link has a task
//! that makes its Kafka requests, and both the attach and the detach wait for that task.
//!
//! - An *incoming* link is one on which the client sends.
//! - An *outgoing* link is one on which the client receives.
//! - A *queue* is a share group that an outgoing link reads.
//! - A *stream* is a topic that an outgoing link reads from an offset.
//! - The *worker* is the link's task.
//!
//! [`Link::new`] starts the worker. The gateway responds to the attach when the worker is ready,
//! and sends its detach when the worker has ended. Leaving the first state drops the channels to
//! the worker, which makes the worker finish.
//!
//! ```text
//! Incoming or Outgoing --(detach or failure)--> Stopping --(worker ends)--> Stopped
//! Stopped --(poll sends the detach)--> Detached
//! ```

use fe2o3_amqp_types::definitions::{ReceiverSettleMode, Role, SenderSettleMode};
use fe2o3_amqp_types::messaging::{
    Accepted, DeliveryState, Modified, Rejected, Released, Source, Target, TargetArchetype,
};
use fe2o3_amqp_types::performatives as response;
use futures_util::FutureExt;
use tailwater_client::AcknowledgeType;
use tailwater_service::MemoryReservation;
use tokio::sync::mpsc;

use super::channel::Channel;
use super::incoming::{IncomingLink, MESSAGE_BYTES_MAX, Rejection};
use super::outgoing::OutgoingLink;
use crate::codec::frame::Output;
use crate::codec::performative::{Attach, Transfer};
use crate::error::{Failure, Result};
use crate::terminus::{LinkName, ParsedTarget, Reading, address_of, parse_source, parse_target};
use crate::worker::{Worker, WorkerEvent, WriteResult, group, publish, queue, stream, temporary};

/// The approximate memory of a link with its worker, without names and messages.
const LINK_BYTES: usize = 16 << 10;

pub(super) enum LinkState {
    Incoming(IncomingLink),
    Outgoing(OutgoingLink),
    /// The worker is finishing.
    Stopping,
    /// The worker has ended, and the detach is due.
    Stopped,
    /// The gateway has sent its detach.
    Detached,
}

pub(super) struct Link {
    pub(super) state: LinkState,
    /// The first reason for which the gateway detaches, until it is sent.
    pub(super) failure: Option<Failure>,
    worker: Worker,
    /// The response to the attach, until the worker is ready or has failed.
    response: Option<Box<response::Attach>>,
    /// The `closed` flag of the client's detach, once that has arrived.
    client_detach: Option<bool>,
    _memory: MemoryReservation,
}

/// Returns the gateway's attach frame, which takes the opposite role and repeats the addresses.
fn response_to(attach: &Attach<'_>, handle: u32) -> response::Attach {
    let source = Source {
        address: address_of(attach.source),
        ..Source::default()
    };
    let target = Target {
        address: address_of(attach.target),
        ..Target::default()
    };

    response::Attach {
        name: attach.name.to_owned(),
        handle: handle.into(),
        role: if attach.is_receiver {
            Role::Sender
        } else {
            Role::Receiver
        },
        snd_settle_mode: match attach.sender_settle_mode {
            Some(0) => SenderSettleMode::Unsettled,
            Some(1) => SenderSettleMode::Settled,
            _ => SenderSettleMode::Mixed,
        },
        rcv_settle_mode: if attach.is_receiver && attach.settles_second {
            ReceiverSettleMode::Second
        } else {
            ReceiverSettleMode::First
        },
        source: Some(Box::new(source)),
        target: Some(Box::new(TargetArchetype::Target(target))),
        unsettled: None,
        incomplete_unsettled: false,
        initial_delivery_count: attach.is_receiver.then_some(0),
        max_message_size: (!attach.is_receiver).then_some(MESSAGE_BYTES_MAX as u64),
        offered_capabilities: None,
        desired_capabilities: None,
        properties: None,
    }
}

/// Starts the worker of a link on which the client sends, and completes the response.
fn start_incoming(
    worker: &Worker,
    attach: &Attach<'_>,
    response: &mut response::Attach,
) -> Result<LinkState> {
    let (sender, receiver) = mpsc::unbounded_channel();
    let address = match parse_target(attach.target)? {
        ParsedTarget::Existing(address) => {
            worker.spawn(publish::run(worker.clone(), address.clone(), receiver).boxed())?;
            address
        }
        ParsedTarget::Dynamic(kind) => {
            let address = worker.peer.new_node_address();
            let target = Target {
                address: address.node_text(),
                dynamic: true,
                ..Target::default()
            };
            response.target = Some(Box::new(TargetArchetype::Target(target)));

            // The creator usually sends nothing, so its permission is checked at its first message.
            let work = publish::run(worker.clone(), None, receiver).boxed();
            worker.spawn(temporary::own(worker.clone(), address.clone(), kind, work).boxed())?;
            Some(address)
        }
    };

    let link = IncomingLink::new(address, sender, attach.initial_delivery_count);
    Ok(LinkState::Incoming(link))
}

/// Starts the worker of a link on which the client receives, and completes the response.
fn start_outgoing(
    worker: &Worker,
    attach: &Attach<'_>,
    response: &mut response::Attach,
) -> Result<LinkState> {
    let name = LinkName {
        container_id: &worker.peer.container_id,
        link: attach.name,
    };
    let mut source = parse_source(attach.source, name)?;
    let is_presettled = matches!(response.snd_settle_mode, SenderSettleMode::Settled);
    let mut link = OutgoingLink::new(is_presettled, attach.message_bytes_max);

    let demand = link.watch_demand();
    let work = match source.reading {
        Reading::Queue(address, group) => {
            let settlements = link.track_settlements();
            queue::run(worker.clone(), address, group, demand, settlements).boxed()
        }
        Reading::Stream(address, start) => {
            stream::run(worker.clone(), address, start, demand).boxed()
        }
        Reading::Node(id) => {
            temporary::receive(worker.clone(), id, demand, link.track_settlements()).boxed()
        }
        Reading::NewNode(kind) => {
            let address = worker.peer.new_node_address();
            source.response.address = address.node_text();

            let id = address.node.clone().expect("the address is a node's");
            let work = temporary::receive(worker.clone(), id, demand, link.track_settlements());
            temporary::own(worker.clone(), address, kind, work.boxed()).boxed()
        }
        Reading::Unsubscribe(subscription) => {
            group::unsubscribe(worker.clone(), subscription, demand).boxed()
        }
    };

    response.source = Some(Box::new(source.response));
    worker.spawn(work)?;
    Ok(LinkState::Outgoing(link))
}

impl Link {
    /// Creates a link and starts its worker. A link that cannot be started is created too, so that
    /// it can send its refusal.
    ///
    /// # Errors
    /// The user has no memory for the link.
    pub(super) fn new(worker: Worker, attach: &Attach<'_>) -> Result<Self> {
        let names_bytes =
            attach.name.len() + attach.source.encoded.len() + attach.target.encoded.len();
        let memory = worker.peer.reserve(LINK_BYTES + names_bytes)?;

        let mut response = Box::new(response_to(attach, worker.link.handle));
        let started = if attach.is_receiver {
            start_outgoing(&worker, attach, &mut response)
        } else {
            start_incoming(&worker, attach, &mut response)
        };
        let (state, failure) = match started {
            Ok(state) => (state, None),
            Err(failure) => (LinkState::Stopped, Some(failure)),
        };
        Ok(Self {
            state,
            failure,
            worker,
            response: Some(response),
            client_detach: None,
            _memory: memory,
        })
    }

    /// Drops the channels to the worker, which then finishes its work and ends.
    fn stop(&mut self) {
        if matches!(self.state, LinkState::Incoming(_) | LinkState::Outgoing(_)) {
            self.state = LinkState::Stopping;
        }
    }

    /// Begins to detach the link because of `failure`.
    pub(super) fn fail(&mut self, failure: Failure) {
        self.failure.get_or_insert(failure);
        self.stop();
    }

    pub(super) fn handle_detach(&mut self, is_closed: bool) {
        if is_closed && let LinkState::Outgoing(link) = &self.state {
            link.handle_close();
        }
        self.client_detach = Some(is_closed);
        self.stop();
    }

    pub(super) fn handle_transfer(
        &mut self,
        transfer: &Transfer,
        payload: &[u8],
        channel: &Channel,
        out: &mut Output,
    ) {
        let result = match &mut self.state {
            LinkState::Incoming(link) => {
                link.handle_transfer(&self.worker.peer.principal, transfer, payload)
            }
            LinkState::Outgoing(_) => Err(Failure::invalid("a receiver cannot send transfers")),
            // The client may have sent this frame before it saw the gateway's detach.
            _ => Ok(None),
        };
        match result {
            Ok(None) => {}
            Ok(Some(Rejection {
                delivery_id,
                failure,
            })) => self.reject(delivery_id, failure, channel, out),
            Err(failure) => self.fail(failure),
        }
    }

    /// Rejects a received message. If the client has settled it already (`id` is `None`), the only
    /// way to report the failure is to detach.
    fn reject(&mut self, id: Option<u32>, failure: Failure, channel: &Channel, out: &mut Output) {
        self.worker.peer.gateway.rejected_messages.inc();
        let Some(id) = id else {
            return self.fail(failure);
        };
        let state = DeliveryState::Rejected(Rejected {
            error: Some(failure.into()),
        });
        channel.settle(out, Role::Receiver, id..=id, Some(state));
    }

    pub(super) fn handle_event(
        &mut self,
        event: WorkerEvent,
        channel: &mut Channel,
        out: &mut Output,
    ) {
        match (event, &mut self.state) {
            (WorkerEvent::Found(topic), _) => {
                if let Some(response) = &mut self.response
                    && let Some(source) = &mut response.source
                {
                    source.address = Some(format!("/topics/{topic}"));
                }
            }
            (WorkerEvent::Ready, _) => {
                channel.send(out, &self.response.take().expect("a worker is ready once"))
            }
            (WorkerEvent::Written(results), _) => self.handle_written(results, channel, out),
            (WorkerEvent::Messages(messages, memory), LinkState::Outgoing(link)) => {
                link.handle_messages(messages, memory)
            }
            (WorkerEvent::Drained(drain), LinkState::Outgoing(link)) => link.handle_drained(drain),
            // The link is detaching, and sends nothing more.
            (WorkerEvent::Messages(..) | WorkerEvent::Drained(_), _) => {}
            (WorkerEvent::Settled(outcomes), _) => {
                for (id, outcome) in outcomes {
                    let state = match outcome {
                        AcknowledgeType::Accept => DeliveryState::Accepted(Accepted {}),
                        AcknowledgeType::Reject => {
                            DeliveryState::Rejected(Rejected { error: None })
                        }
                        AcknowledgeType::Fail => DeliveryState::Modified(Modified {
                            delivery_failed: Some(true),
                            undeliverable_here: None,
                            message_annotations: None,
                        }),
                        _ => DeliveryState::Released(Released {}),
                    };
                    channel.unsettled.remove(&id);
                    channel.settle(out, Role::Sender, id..=id, Some(state));
                }
            }
            (WorkerEvent::Ended(result), _) => {
                self.failure = self.failure.take().or(result.err());
                self.state = LinkState::Stopped;
            }
        }
    }

    /// Settles received messages according to the results of their writes.
    fn handle_written(&mut self, results: Vec<WriteResult>, channel: &Channel, out: &mut Output) {
        if let LinkState::Incoming(link) = &mut self.state {
            link.handle_written(results.len());
        }

        let mut accepted = Vec::<u32>::new();
        for WriteResult {
            delivery_id,
            result,
        } in results
        {
            match result {
                Ok(()) => accepted.extend(delivery_id),
                Err(failure) => self.reject(delivery_id, failure, channel, out),
            }
        }

        // One disposition accepts each run of consecutive IDs.
        for run in accepted.chunk_by(|id, next| id.checked_add(1) == Some(*next)) {
            let ids = run[0]..=run[run.len() - 1];
            let state = DeliveryState::Accepted(Accepted {});
            channel.settle(out, Role::Receiver, ids, Some(state));
        }
    }

    /// Sends the flow or detach that is due. Returns whether both sides have detached.
    pub(super) fn poll(&mut self, channel: &Channel, out: &mut Output) -> bool {
        let handle = self.worker.link.handle;
        let is_attached = self.response.is_none();
        match &mut self.state {
            LinkState::Incoming(link) if is_attached => link.poll_flow(handle, channel, out),
            LinkState::Outgoing(link) if is_attached => link.poll_flow(handle, channel, out),
            // The end of the session detaches the link, and reports its failure.
            LinkState::Stopped if channel.is_ending => self.state = LinkState::Detached,
            LinkState::Stopped => {
                // A refusal is an attach without a terminus, and then a detach (2.6.3).
                if let Some(mut refusal) = self.response.take() {
                    refusal.source = None;
                    refusal.target = None;
                    channel.send(out, &refusal);
                }

                let detach = response::Detach {
                    handle: handle.into(),
                    closed: self.client_detach.unwrap_or(true),
                    error: self.failure.take().map(Into::into),
                };
                channel.send(out, &detach);
                self.state = LinkState::Detached;
            }
            _ => {}
        }
        matches!(self.state, LinkState::Detached) && self.client_detach.is_some()
    }
}
