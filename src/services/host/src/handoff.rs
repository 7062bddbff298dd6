//! The *handoff*: the configuration and the listening sockets that the broker sends to the child
//! process that runs its services, each time it starts that child.
//!
//! It travels over the Unix socket that is the child's standard input. First comes one byte that
//! carries the services' listening sockets (`SCM_RIGHTS`), then one line of JSON. Nothing else is
//! ever sent in either direction, so each process takes the end of the stream to mean that the
//! other has stopped.
//!
//! A pipe could not carry the sockets, and secrets sent this way never appear in the child's
//! arguments or environment.

use std::collections::BTreeMap;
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
use tailwater_settings::logging::LogConfig;

use crate::config::{EnabledService, Peers};

/// The most listening sockets that can be sent.
const LISTENERS_MAX: usize = 16;

/// Everything that the services process needs.
#[derive(Serialize, Deserialize)]
pub(crate) struct Handoff {
    pub(crate) peers: Peers,
    pub(crate) log: LogConfig,
    pub(crate) audit_log: Option<PathBuf>,
    pub(crate) memory_bytes: usize,
    pub(crate) services: Vec<EnabledService>,
    /// The listening sockets, by the configuration key of their address. The broker keeps them open
    /// across restarts.
    #[serde(skip)]
    pub(crate) listeners: BTreeMap<String, TcpListener>,
}

impl Handoff {
    /// Sends this to the child.
    pub(crate) fn send(&self, mut socket: &UnixStream) -> io::Result<()> {
        // Send the sockets as ancillary data of one byte.
        let listeners: Vec<BorrowedFd<'_>> = self
            .listeners
            .values()
            .map(|listener| listener.as_fd())
            .collect();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(LISTENERS_MAX))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        let fits = control.push(SendAncillaryMessage::ScmRights(&listeners));
        assert!(fits, "there are at most LISTENERS_MAX listeners");
        sendmsg(
            socket,
            &[IoSlice::new(&[0])],
            &mut control,
            SendFlags::NOSIGNAL,
        )?;

        // Send the configuration, with the sockets' keys in the same order as the sockets.
        let mut line = serde_json::to_vec(&(self, Vec::from_iter(self.listeners.keys())))?;
        line.push(b'\n');
        socket.write_all(&line)
    }

    /// Receives what the broker has sent.
    pub(crate) fn receive(socket: &UnixStream) -> io::Result<Self> {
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
        let (mut handoff, keys): (Self, Vec<String>) = serde_json::from_str(&line)?;

        // Pair the received sockets with their keys.
        let mut listeners = Vec::new();
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(sockets) = message {
                listeners.extend(sockets.map(TcpListener::from));
            }
        }
        if listeners.len() != keys.len() {
            return Err(io::Error::other("a listening socket is missing"));
        }
        handoff.listeners = keys.into_iter().zip(listeners).collect();
        Ok(handoff)
    }
}

/// Blocks until the socket is shut down, or the process at its other end exits.
pub(crate) fn wait_until_closed(mut socket: &UnixStream) {
    // An error, such as a reset, also means that the peer is gone.
    let _closed = io::copy(&mut socket, &mut io::sink());
}
