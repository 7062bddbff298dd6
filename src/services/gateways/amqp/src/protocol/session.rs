//! An AMQP session and its links (AMQP 1.0, 2.5), without I/O.
//!
//! The connection calls [`Session::handle`] for each frame on the session's channel, which routes
//! the frame to the link that its handle names. [`Session::poll_transfers`] lets the links send
//! messages in round-robin order, within the client's session window. Each link has a *worker*, a
//! task that makes its Kafka requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use fe2o3_amqp_types::definitions::{AmqpError, SessionError};
use fe2o3_amqp_types::performatives as response;
use tailwater_client::AcknowledgeType;

use super::channel::{Channel, WINDOW};
use super::link::{Link, LinkState};
use crate::codec::frame::Output;
use crate::codec::performative::{Attach, Begin, Disposition, Flow, Performative};
use crate::error::{Failure, Result};
use crate::gateway::Peer;
use crate::worker::queue::Settlement;
use crate::worker::{LinkId, Worker, WorkerEvent};

/// The most links of a connection.
pub(super) const LINKS_MAX: u32 = 1024;
/// The output that one link may produce before the next link has its turn.
const TURN_BYTES: usize = 16 << 10;

pub(super) struct Session {
    peer: Arc<Peer>,
    channel: Channel,
    /// The links, by the gateway's handles.
    links: BTreeMap<u32, Link>,
    /// The gateway's handle for each of the client's.
    handles: BTreeMap<u32, u32>,
    handle_max: u32,
    /// The handle at which the search for the next link to send begins.
    next_turn: u32,
    /// The first link failure that could not be sent in a detach, because the session was ending.
    pub(super) failure: Option<Failure>,
}

impl Session {
    /// Creates the session on the gateway's channel `number`, and responds to the client's begin.
    pub(super) fn begin(
        peer: Arc<Peer>,
        number: u16,
        client_channel: u16,
        begin: &Begin,
        out: &mut Output,
    ) -> Self {
        let response = response::Begin {
            remote_channel: Some(client_channel),
            next_outgoing_id: 0,
            incoming_window: WINDOW,
            outgoing_window: WINDOW,
            handle_max: (LINKS_MAX - 1).into(),
            offered_capabilities: None,
            desired_capabilities: None,
            properties: None,
        };
        out.send(number, &response);

        Self {
            peer,
            channel: Channel {
                number,
                next_incoming_id: begin.next_outgoing_id,
                remote_window: begin.incoming_window,
                ..Channel::default()
            },
            links: BTreeMap::new(),
            handles: BTreeMap::new(),
            handle_max: begin.handle_max,
            next_turn: 0,
            failure: None,
        }
    }

    pub(super) fn link_count(&self) -> usize {
        self.links.len()
    }

    pub(super) fn is_congested(&self) -> bool {
        self.links.values().any(
            |link| matches!(&link.state, LinkState::Incoming(incoming) if incoming.is_congested()),
        )
    }

    /// Handles the client's end by detaching all links, which closes no durable subscription.
    pub(super) fn end(&mut self) {
        self.channel.is_ending = true;
        for link in self.links.values_mut() {
            link.handle_detach(false);
        }
    }

    /// Counts a failure of each link's oldest unsettled message, which may have crashed the client.
    /// The later messages were probably only prefetched, and are released when the links end.
    pub(super) fn handle_loss(&mut self) {
        for (handle, sequence) in self.channel.oldest_unsettled() {
            if let LinkState::Outgoing(outgoing) = &self.links[&handle].state {
                outgoing.settle(Settlement {
                    sequence,
                    outcome: AcknowledgeType::Fail,
                    confirm: None,
                });
            }
        }
    }

    /// Handles a frame of this session. An error closes the connection.
    pub(super) fn handle(
        &mut self,
        performative: Performative<'_>,
        payload: &[u8],
        out: &mut Output,
    ) -> Result<()> {
        match performative {
            Performative::Attach(attach) => self.handle_attach(&attach)?,
            Performative::Flow(flow) => self.handle_flow(&flow, out)?,
            Performative::Transfer(transfer) => {
                self.channel.next_incoming_id = self.channel.next_incoming_id.wrapping_add(1);
                let (link, channel) = self.link(transfer.handle)?;
                link.handle_transfer(&transfer, payload, channel, out);
            }
            Performative::Disposition(disposition) => self.handle_disposition(&disposition, out)?,
            Performative::Detach { handle, is_closed } => {
                let (link, _) = self.link(handle)?;
                link.handle_detach(is_closed);
                // The client may reuse its handle at once, but the link stays until its worker
                // ends.
                self.handles.remove(&handle);
            }
            _ => {
                return Err(Failure::new(
                    AmqpError::IllegalState,
                    "the connection or session is already open",
                ));
            }
        }
        Ok(())
    }

    /// Returns the link that the client knows as `client_handle`, and the channel to respond on.
    fn link(&mut self, client_handle: u32) -> Result<(&mut Link, &Channel)> {
        match self
            .handles
            .get(&client_handle)
            .and_then(|handle| self.links.get_mut(handle))
        {
            Some(link) => Ok((link, &self.channel)),
            None => Err(Failure::new(
                SessionError::UnattachedHandle,
                format!("handle {client_handle} is not attached"),
            )),
        }
    }

    fn handle_attach(&mut self, attach: &Attach<'_>) -> Result<()> {
        if self.handles.contains_key(&attach.handle) {
            return Err(Failure::new(
                SessionError::HandleInUse,
                format!("handle {} is in use", attach.handle),
            ));
        }

        // Find the lowest free handle. The keys are sorted, so it is the first gap.
        let mut handle = 0;
        for &used in self.links.keys() {
            if used != handle {
                break;
            }
            handle += 1;
        }
        if handle > self.handle_max {
            return Err(Failure::limit("the client's handle-max"));
        }

        let worker = Worker {
            peer: Arc::clone(&self.peer),
            link: LinkId {
                channel: self.channel.number,
                handle,
            },
        };
        self.links.insert(handle, Link::new(worker, attach)?);
        self.handles.insert(attach.handle, handle);
        Ok(())
    }

    fn handle_flow(&mut self, flow: &Flow, out: &mut Output) -> Result<()> {
        self.channel.handle_flow(flow);

        let Some(handle) = flow.handle else {
            if flow.echo {
                self.channel.send(out, &self.channel.flow());
            }
            return Ok(());
        };
        let (link, _) = self.link(handle)?;
        match &mut link.state {
            LinkState::Incoming(incoming) => incoming.handle_flow(flow),
            LinkState::Outgoing(outgoing) => outgoing.handle_flow(flow),
            _ => {}
        }
        Ok(())
    }

    /// Passes the client's outcomes to the workers of its queues.
    fn handle_disposition(&mut self, disposition: &Disposition, out: &mut Output) -> Result<()> {
        self.channel
            .handle_disposition(disposition, out, |handle, settlement| {
                if let LinkState::Outgoing(outgoing) = &self.links[&handle].state {
                    outgoing.settle(settlement);
                }
            })
    }

    pub(super) fn handle_event(&mut self, handle: u32, event: WorkerEvent, out: &mut Output) {
        let link = self
            .links
            .get_mut(&handle)
            .expect("a link outlives its worker");
        link.handle_event(event, &mut self.channel, out);
    }

    /// Gives a turn to the next link that has messages to send. Returns false if there is no such
    /// link, or if the client's window is closed.
    pub(super) fn poll_transfers(&mut self, out: &mut Output) -> bool {
        if self.channel.remote_window == 0 {
            return false;
        }

        // Search from the link after the previous turn, and wrap around.
        let mut links = self
            .links
            .range(self.next_turn..)
            .chain(self.links.range(..self.next_turn));
        let next = links.find(|(_, link)| matches!(&link.state, LinkState::Outgoing(outgoing) if outgoing.can_transfer()));
        let Some((&handle, _)) = next else {
            return false;
        };
        let link = self
            .links
            .get_mut(&handle)
            .expect("the link was just found");

        let end = out.bytes.len() + TURN_BYTES;
        let mut messages = 0;
        while let LinkState::Outgoing(outgoing) = &mut link.state
            && outgoing.can_transfer()
            && self.channel.remote_window > 0
            && out.bytes.len() < end
        {
            match outgoing.transfer(handle, &mut self.channel, out) {
                Ok(true) => messages += 1,
                Ok(false) => {}
                Err(failure) => link.fail(failure),
            }
        }

        self.next_turn = handle + 1;
        self.peer.client.count_out(messages);
        true
    }

    /// Sends the other frames that are due, and removes detached links. Returns whether the session
    /// has ended.
    pub(super) fn poll_links(&mut self, out: &mut Output) -> bool {
        self.links.retain(|handle, link| {
            let is_detached = link.poll(&self.channel, out);
            if is_detached {
                self.channel
                    .unsettled
                    .retain(|_, delivery| delivery.handle != *handle);
                self.failure = self.failure.take().or(link.failure.take());
            }
            !is_detached
        });
        self.channel.is_ending && self.links.is_empty()
    }
}
