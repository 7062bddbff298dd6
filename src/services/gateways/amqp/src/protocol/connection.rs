//! An open AMQP connection and its sessions (AMQP 1.0, 2.4), without I/O.
//!
//! The connection's task calls [`Connection::handle_frame`] for each received frame. That begins
//! and ends sessions, and routes all other frames to the session on their channel.
//! [`Connection::handle_event`] does the same for the events of the *workers*, the tasks that make
//! each link's Kafka requests. [`Connection::poll_frames`] then lets the sessions take turns at
//! sending.

use std::collections::BTreeMap;
use std::sync::Arc;

use fe2o3_amqp_types::definitions::AmqpError;
use fe2o3_amqp_types::performatives::End;

use super::session::{LINKS_MAX, Session};
use crate::codec::frame::{Frame, Output};
use crate::codec::performative::Performative;
use crate::error::{Failure, Result};
use crate::gateway::Peer;
use crate::worker::{LinkId, WorkerEvent};

pub(crate) const CHANNEL_MAX: u16 = 255;
/// No more messages are sent while this much output is unwritten. They wait in their links.
const TRANSFER_BYTES_MAX: usize = 64 << 10;

pub(crate) struct Connection {
    peer: Arc<Peer>,
    /// The sessions, by the gateway's channel numbers.
    sessions: BTreeMap<u16, Session>,
    /// The gateway's channel number for each of the client's.
    channels: BTreeMap<u16, u16>,
    channel_max: u16,
    is_closing: bool,
    /// The first link failure that could not be reported in a detach, because the client had
    /// already closed. The gateway's close frame reports it instead.
    failure: Option<Failure>,
    /// The number of links that the list of connected clients shows for this connection.
    listed_links: usize,
}

impl Connection {
    pub(crate) fn new(peer: Arc<Peer>, client_channel_max: u16) -> Self {
        Self {
            peer,
            sessions: BTreeMap::new(),
            channels: BTreeMap::new(),
            channel_max: client_channel_max.min(CHANNEL_MAX),
            is_closing: false,
            failure: None,
            listed_links: 0,
        }
    }

    /// Returns whether more frames should be read.
    pub(crate) fn wants_input(&self) -> bool {
        !self.is_closing && !self.sessions.values().any(Session::is_congested)
    }

    /// Returns the approximate memory of the sessions, without their links.
    pub(crate) fn bytes(&self) -> usize {
        2 * size_of::<Session>() * self.sessions.len()
    }

    fn link_count(&self) -> usize {
        self.sessions.values().map(Session::link_count).sum()
    }

    /// Handles a frame. An error closes the connection.
    pub(crate) fn handle_frame(&mut self, frame: &Frame, out: &mut Output) -> Result<()> {
        let mut payload = &frame.body[..];

        // An empty frame is a heartbeat, and frames after the client's close are ignored.
        if payload.is_empty() || self.is_closing {
            return Ok(());
        }

        let performative = Performative::read(&mut payload)?;
        if matches!(performative, Performative::Attach(_))
            && self.link_count() >= LINKS_MAX as usize
        {
            return Err(Failure::limit(&format!(
                "{LINKS_MAX} links on a connection"
            )));
        }

        let session = self
            .channels
            .get(&frame.channel)
            .and_then(|number| self.sessions.get_mut(number));
        match (performative, session) {
            (Performative::Close, _) => {
                self.is_closing = true;
                for session in self.sessions.values_mut() {
                    session.end();
                }
            }
            (Performative::Begin(begin), None) => {
                let number =
                    (0..=self.channel_max).find(|number| !self.sessions.contains_key(number));
                let number = number.ok_or_else(|| Failure::limit("sessions on a connection"))?;
                let session =
                    Session::begin(Arc::clone(&self.peer), number, frame.channel, &begin, out);
                self.sessions.insert(number, session);
                self.channels.insert(frame.channel, number);
            }
            (Performative::End, Some(session)) => {
                // The client may reuse its channel at once, but the session stays until its workers
                // have ended.
                session.end();
                self.channels.remove(&frame.channel);
            }
            (performative, Some(session)) => session.handle(performative, payload, out)?,
            (_, None) => {
                return Err(Failure::new(
                    AmqpError::IllegalState,
                    format!("channel {} has no session", frame.channel),
                ));
            }
        }
        Ok(())
    }

    /// Handles a client that has vanished without closing the connection.
    pub(crate) fn handle_loss(&mut self) {
        for session in self.sessions.values_mut() {
            session.handle_loss();
        }
    }

    pub(crate) fn handle_event(&mut self, (link, event): (LinkId, WorkerEvent), out: &mut Output) {
        let session = self
            .sessions
            .get_mut(&link.channel)
            .expect("a session outlives its workers");
        session.handle_event(link.handle, event, out);
    }

    /// Appends the frames that are due. Returns whether the client's close can be answered.
    ///
    /// # Errors
    /// The connection must be closed with this error.
    pub(crate) fn poll_frames(&mut self, out: &mut Output) -> Result<bool> {
        // Let the sessions take turns until none has a message to send, or the output is full.
        let mut has_more = true;
        while has_more && out.bytes.len() < TRANSFER_BYTES_MAX {
            has_more = false;
            for session in self.sessions.values_mut() {
                has_more |= session.poll_transfers(out);
            }
        }

        // Send the other frames, and remove the sessions that have ended. If the whole connection
        // is closing, the close frame replaces their end frames.
        self.sessions.retain(|number, session| {
            let has_ended = session.poll_links(out);
            if has_ended && self.is_closing {
                self.failure = self.failure.take().or(session.failure.take());
            } else if has_ended {
                let end = End {
                    error: session.failure.take().map(Into::into),
                };
                out.send(*number, &end);
            }
            !has_ended
        });

        let links = self.link_count();
        if links != self.listed_links {
            self.listed_links = links;
            self.peer.client.set_details(format!("links: {links}"));
        }

        out.check()?;
        let is_closed = self.is_closing && self.sessions.is_empty();
        if is_closed && let Some(failure) = self.failure.take() {
            return Err(failure);
        }
        Ok(is_closed)
    }
}
