//! What the broker sends to its services process, over the Unix socket that is the child's standard input.
//!
//! First comes one byte that carries the services' listening sockets (`SCM_RIGHTS`), then one line of JSON. Nothing
//! else is ever sent in either direction, so each side reads the end of the stream as the end of the other.

use std::io::{self, BufRead as _, BufReader, IoSlice, IoSliceMut, Write as _};
use std::mem::MaybeUninit;
use std::net::TcpListener;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::{Deserialize, Serialize};

use super::analytics::AnalyticsSettings;
use super::config::{KafkaEndpoint, Service, ServiceUrl};
use crate::logging::LogFormat;

/// The most listening sockets that can be sent.
const LISTENERS_MAX: usize = 16;

/// Everything that the services process needs.
#[derive(Serialize, Deserialize)]
pub(super) struct Handoff {
    pub(super) kafka: KafkaEndpoint,
    pub(super) log_format: LogFormat,
    pub(super) registry: Option<ServiceUrl>,
    /// The analytics service that the console uses.
    pub(super) analytics_url: Option<ServiceUrl>,
    pub(super) analytics: Option<AnalyticsSettings>,
    pub(super) audit_log: Option<PathBuf>,
    pub(super) services: Vec<Service>,
    /// The listening socket of each service, in the same order. The broker keeps them open across restarts.
    #[serde(skip)]
    pub(super) listeners: Vec<TcpListener>,
    /// The analytics service's second socket, which is sent last.
    #[serde(skip)]
    pub(super) postgres_listener: Option<TcpListener>,
}

impl Handoff {
    /// Sends this to the child.
    pub(super) fn send(&self, mut socket: &UnixStream) -> io::Result<()> {
        let listeners: Vec<BorrowedFd<'_>> = self
            .listeners
            .iter()
            .chain(&self.postgres_listener)
            .map(|one| one.as_fd())
            .collect();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(LISTENERS_MAX))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        let fits = control.push(SendAncillaryMessage::ScmRights(&listeners));
        assert!(fits, "there are at most LISTENERS_MAX services");
        sendmsg(
            socket,
            &[IoSlice::new(&[0])],
            &mut control,
            SendFlags::NOSIGNAL,
        )?;
        let mut line = serde_json::to_vec(self)?;
        line.push(b'\n');
        socket.write_all(&line)
    }

    /// Receives what the broker has sent.
    pub(super) fn receive(socket: &UnixStream) -> io::Result<Self> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(LISTENERS_MAX))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        recvmsg(
            socket,
            &mut [IoSliceMut::new(&mut [0])],
            &mut control,
            RecvFlags::CMSG_CLOEXEC,
        )?;
        let mut line = String::new();
        BufReader::new(socket).read_line(&mut line)?;
        let mut handoff: Self = serde_json::from_str(&line)?;
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(sockets) = message {
                handoff.listeners.extend(sockets.map(TcpListener::from));
            }
        }
        if handoff.listeners.len() > handoff.services.len() {
            handoff.postgres_listener = handoff.listeners.pop();
        }
        if handoff.listeners.len() != handoff.services.len() {
            return Err(io::Error::other("a listening socket is missing"));
        }
        Ok(handoff)
    }
}

/// Blocks until the socket is shut down, or the process at its other end exits.
pub(super) fn wait_until_closed(mut socket: &UnixStream) {
    // An error, such as a reset, also means that the peer is gone.
    let _closed = io::copy(&mut socket, &mut io::sink());
}
