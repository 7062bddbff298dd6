//! An open connection and its sessions (AMQP 1.0, 2.4).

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
/// The unwritten output at which messages stay with their links.
const TRANSFER_BYTES_MAX: usize = 64 << 10;

pub(crate) struct Connection {
    peer: Arc<Peer>,
    /// The sessions by the gateway's channels, and those by the client's.
    sessions: BTreeMap<u16, Session>,
    channels: BTreeMap<u16, u16>,
    channel_max: u16,
    is_closing: bool,
    failure: Option<Failure>,
    /// The number of links in the client's description.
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
            .and_then(|it| self.sessions.get_mut(it));
        match (performative, session) {
            (Performative::Close, _) => {
                self.is_closing = true;
                self.sessions.values_mut().for_each(Session::end);
            }
            (Performative::Begin(begin), None) => {
                let number = (0..=self.channel_max).find(|it| !self.sessions.contains_key(it));
                let number = number.ok_or_else(|| Failure::limit("sessions on a connection"))?;
                let session =
                    Session::begin(Arc::clone(&self.peer), number, frame.channel, &begin, out);
                self.sessions.insert(number, session);
                self.channels.insert(frame.channel, number);
            }
            (Performative::End, Some(session)) => {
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
        let mut has_more = true;
        while std::mem::take(&mut has_more) && out.bytes.len() < TRANSFER_BYTES_MAX {
            for session in self.sessions.values_mut() {
                has_more |= session.poll_transfers(out);
            }
        }
        self.sessions.retain(|number, session| {
            let has_ended = session.poll_links(out);
            if has_ended && self.is_closing {
                self.failure = self.failure.take().or(session.failure.take());
            } else if has_ended {
                out.send(
                    *number,
                    &End {
                        error: session.failure.take().map(Into::into),
                    },
                );
            }
            !has_ended
        });
        let links = self.link_count();
        if std::mem::replace(&mut self.listed_links, links) != links {
            self.peer.client.set_details(format!("links: {links}"));
        }
        out.check()?;
        let is_closed = self.is_closing && self.sessions.is_empty();
        self.failure
            .take_if(|_| is_closed)
            .map_or(Ok(is_closed), Err)
    }
}
