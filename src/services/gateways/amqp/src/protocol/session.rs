//! A session and its links (AMQP 1.0, 2.5).

use std::collections::BTreeMap;
use std::sync::Arc;

use fe2o3_amqp_types::definitions::{AmqpError, Role, SessionError};
use fe2o3_amqp_types::performatives as response;
use tailwater_client::AcknowledgeType;

use super::channel::{Channel, WINDOW, remaining};
use super::link::{Link, LinkState};
use crate::codec::frame::Output;
use crate::codec::performative::{Attach, Begin, Disposition, Flow, Performative};
use crate::error::{Failure, Result};
use crate::gateway::Peer;
use crate::worker::{LinkId, Worker, WorkerEvent};

/// The most links of a connection.
pub(super) const LINKS_MAX: u32 = 1024;
/// The output of one link before the next has its turn.
const TURN_BYTES: usize = 16 << 10;

pub(super) struct Session {
    peer: Arc<Peer>,
    channel: Channel,
    /// The links by the gateway's handles, and those by the client's.
    links: BTreeMap<u32, Link>,
    handles: BTreeMap<u32, u32>,
    handle_max: u32,
    next_turn: u32,
    /// The first failure of a link that the end of the session has kept from being sent.
    pub(super) failure: Option<Failure>,
}

impl Session {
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
        self.links
            .values()
            .any(|it| matches!(&it.state, LinkState::Incoming(link) if link.is_congested()))
    }

    pub(super) fn end(&mut self) {
        self.channel.is_ending = true;
        self.links
            .values_mut()
            .for_each(|it| it.handle_detach(true));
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
            // The gateway settles what it receives first, and has no use for states that are not final.
            Performative::Disposition(it)
                if !it.is_receiver || !it.is_settled && it.outcome.is_none() => {}
            Performative::Disposition(it) if it.last.wrapping_sub(it.first) > i32::MAX as u32 => {
                return Err(Failure::invalid(
                    "the disposition's last delivery is before its first",
                ));
            }
            Performative::Disposition(it) if it.last < it.first => {
                self.handle_disposition(
                    &Disposition {
                        last: u32::MAX,
                        ..it
                    },
                    out,
                );
                self.handle_disposition(&Disposition { first: 0, ..it }, out);
            }
            Performative::Disposition(it) => self.handle_disposition(&it, out),
            Performative::Detach { handle, is_closed } => {
                self.link(handle)?.0.handle_detach(is_closed);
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

    fn link(&mut self, client_handle: u32) -> Result<(&mut Link, &Channel)> {
        match self
            .handles
            .get(&client_handle)
            .and_then(|it| self.links.get_mut(it))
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
        let handle = self
            .links
            .keys()
            .zip(0_u32..)
            .take_while(|(used, next)| *used == next)
            .count() as u32;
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
        self.channel.remote_window = remaining(
            flow.incoming_window,
            flow.next_incoming_id,
            self.channel.next_outgoing_id,
        );
        match flow.handle {
            Some(handle) => match &mut self.link(handle)?.0.state {
                LinkState::Incoming(link) => link.handle_flow(flow),
                LinkState::Outgoing(link) => link.handle_flow(flow),
                _ => {}
            },
            None if flow.echo => self.channel.send(out, &self.channel.flow()),
            None => {}
        }
        Ok(())
    }

    /// Passes outcomes to the workers of queues. The range must not wrap.
    fn handle_disposition(&mut self, disposition: &Disposition, out: &mut Output) {
        let &Disposition {
            first,
            last,
            is_settled,
            outcome,
            ..
        } = disposition;
        let mut tracked = Vec::new();
        for (&id, delivery) in self.channel.unsettled.range_mut(first..=last) {
            if let (Some(sequence), LinkState::Outgoing(link)) = (
                delivery.sequence.take(),
                &self.links[&delivery.handle].state,
            ) {
                link.settle(
                    sequence,
                    outcome.unwrap_or(AcknowledgeType::Release),
                    (!is_settled).then_some(id),
                );
            }
            tracked.push(id);
        }
        if is_settled {
            return tracked
                .iter()
                .for_each(|id| _ = self.channel.unsettled.remove(id));
        }
        // The deliveries in between are from streams, which have nothing to store.
        let mut start = u64::from(first);
        for end in tracked
            .into_iter()
            .map(u64::from)
            .chain([u64::from(last) + 1])
        {
            if start < end {
                self.channel
                    .settle(out, Role::Sender, (start as u32, (end - 1) as u32), None);
            }
            start = end + 1;
        }
    }

    pub(super) fn handle_event(&mut self, handle: u32, event: WorkerEvent, out: &mut Output) {
        let link = self
            .links
            .get_mut(&handle)
            .expect("a link outlives its worker");
        link.handle_event(event, &mut self.channel, out);
    }

    /// Gives the next link with messages a turn. Returns whether there was one, and room in the client's window.
    pub(super) fn poll_transfers(&mut self, out: &mut Output) -> bool {
        let mut links = self
            .links
            .range(self.next_turn..)
            .chain(self.links.range(..self.next_turn));
        let next = links
            .find(|(_, it)| matches!(&it.state, LinkState::Outgoing(link) if link.can_transfer()));
        let Some((&handle, _)) = next.filter(|_| self.channel.remote_window > 0) else {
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
                Ok(is_complete) => messages += u64::from(is_complete),
                Err(failure) => link.fail(failure),
            }
        }
        self.next_turn = handle + 1;
        self.peer.client.count_out(messages);
        true
    }

    /// Sends the other frames that are due, and removes detached links. Returns whether the session has ended.
    pub(super) fn poll_links(&mut self, out: &mut Output) -> bool {
        self.links.retain(|handle, link| {
            let is_detached = link.poll(&self.channel, out);
            if is_detached {
                self.channel.unsettled.retain(|_, it| it.handle != *handle);
                self.failure = self.failure.take().or(link.failure.take());
            }
            !is_detached
        });
        self.channel.is_ending && self.links.is_empty()
    }
}
