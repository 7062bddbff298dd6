//! Implements this crate's TCP sockets in the simulator. Each type holds only an id, and forwards
//! its calls to the simulated network in the simulation's shared state (the *world*).
//!
//! A connection has two *sides*, `CONNECTING` (0) and `ACCEPTING` (1), so `1 - side` is the peer.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::task::{Context, Poll};

use super::Shard;
use crate::sim::net::{ACCEPTING, CONNECTING, ConnId, Side};
use crate::sim::world::Shared;

pub(crate) struct Listener {
    shared: Arc<Shared>,
    id: u64,
}

impl Listener {
    pub(crate) fn bind(addr: SocketAddr) -> io::Result<Listener> {
        let shard = Shard::current();
        let id = shard
            .shared
            .world(|world| world.net_listen(shard.process(), addr))?;
        Ok(Listener {
            shared: shard.shared,
            id,
        })
    }

    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        self.shared.world(|world| world.net_listens_at(self.id))
    }

    pub(crate) async fn accept(&self) -> io::Result<Accepted> {
        let accept = |cx: &mut Context<'_>| {
            self.shared
                .world(|world| world.net_accept(self.id, cx.waker()))
        };
        let conn = poll_fn(accept).await?;
        Ok(Accepted {
            socket: Socket {
                shared: Arc::clone(&self.shared),
                conn,
                side: ACCEPTING,
                is_detached: Cell::new(false),
            },
        })
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.shared.world(|world| world.net_unlisten(self.id));
    }
}

/// One end of a connection, closed when dropped.
struct Socket {
    shared: Arc<Shared>,
    conn: ConnId,
    side: Side,
    /// Whether another `Socket` has taken this end over.
    is_detached: Cell<bool>,
}

impl Drop for Socket {
    fn drop(&mut self) {
        if !self.is_detached.get() {
            self.shared
                .world(|world| world.net_close(self.conn, self.side));
        }
    }
}

impl Socket {
    fn addr(&self, side: Side) -> io::Result<SocketAddr> {
        self.shared.world(|world| world.net_addr(self.conn, side))
    }
}

pub(crate) struct Accepted {
    socket: Socket,
}

impl Accepted {
    pub(crate) fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.socket.addr(1 - self.socket.side)
    }

    pub(crate) fn try_read(&self, buf: &mut [u8]) -> io::Result<usize> {
        let Socket {
            shared, conn, side, ..
        } = &self.socket;
        match shared.world(|world| world.net_read(*conn, *side, std::task::Waker::noop(), buf)) {
            Poll::Ready(read) => read,
            Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
        }
    }

    pub(crate) fn into_stream(self) -> io::Result<Stream> {
        Ok(Stream {
            socket: self.socket,
        })
    }
}

pub(crate) struct Stream {
    socket: Socket,
}

/// A connection attempt, aborted when dropped.
struct Connecting {
    shared: Arc<Shared>,
    conn: Option<ConnId>,
}

impl Drop for Connecting {
    fn drop(&mut self) {
        if let Some(conn) = self.conn {
            self.shared.world(|world| world.net_connect_dropped(conn));
        }
    }
}

impl Stream {
    pub(crate) async fn connect(addr: SocketAddr) -> io::Result<Stream> {
        let shard = Shard::current();
        let conn = shard
            .shared
            .world(|world| world.net_connect(shard.process(), addr));
        let mut connecting = Connecting {
            shared: Arc::clone(&shard.shared),
            conn: Some(conn),
        };

        let connected = |cx: &mut Context<'_>| {
            shard
                .shared
                .world(|world| world.net_connected(conn, cx.waker()))
        };
        poll_fn(connected).await?;

        // The attempt has succeeded, so the guard must not abort it.
        connecting.conn = None;
        Ok(Stream {
            socket: Socket {
                shared: Arc::clone(&shard.shared),
                conn,
                side: CONNECTING,
                is_detached: Cell::new(false),
            },
        })
    }

    pub(crate) fn poll_read(
        &self,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let Socket {
            shared, conn, side, ..
        } = &self.socket;
        shared.world(|world| world.net_read(*conn, *side, cx.waker(), buf))
    }

    /// Returns `self`, which implements the descriptor calls directly in the simulator.
    pub(crate) fn descriptor(&self) -> &Self {
        self
    }

    pub(crate) fn poll_write_vectored(
        &self,
        cx: &mut Context<'_>,
        bufs: &[impl Deref<Target = [u8]>],
    ) -> Poll<io::Result<usize>> {
        let Socket {
            shared, conn, side, ..
        } = &self.socket;

        // Write only from the first non-empty buffer. The caller must handle a short write anyway.
        let mut non_empty = bufs.iter().filter(|buf| !buf.is_empty());
        let Some(first) = non_empty.next() else {
            return Poll::Ready(Ok(0));
        };
        let is_last = non_empty.next().is_none();
        shared.world(|world| world.net_write(*conn, *side, cx.waker(), first, is_last))
    }

    pub(crate) fn unsent_bytes(&self) -> io::Result<usize> {
        let Socket {
            shared, conn, side, ..
        } = &self.socket;
        Ok(shared.world(|world| world.net_unread(*conn, *side)))
    }

    pub(crate) fn peer_has_closed(&self) -> io::Result<bool> {
        let Socket {
            shared, conn, side, ..
        } = &self.socket;
        Ok(shared.world(|world| world.net_has_ended(*conn, *side)))
    }

    pub(crate) fn peer_addr(&self) -> io::Result<SocketAddr> {
        self.socket.addr(1 - self.socket.side)
    }

    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.addr(self.socket.side)
    }

    pub(crate) fn detach(&self) -> Accepted {
        self.socket.is_detached.set(true);
        Accepted {
            socket: Socket {
                shared: Arc::clone(&self.socket.shared),
                conn: self.socket.conn,
                side: self.socket.side,
                is_detached: Cell::new(false),
            },
        }
    }

    pub(crate) fn shutdown(&self) -> io::Result<()> {
        self.socket
            .shared
            .world(|world| world.net_shutdown(self.socket.conn, self.socket.side));
        Ok(())
    }
}

/// Resolves a name that [`Network::set_host`](crate::sim::Network::set_host) has defined.
pub(crate) async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let shared = Shard::current().shared;
    let ip = shared.world(|world| world.net.hosts.get(host).copied());
    let delay = shared.world(|world| world.net.lookup_delay);

    crate::sleep(delay).await;
    let ip = ip.ok_or(io::ErrorKind::NotFound)?;
    Ok(vec![SocketAddr::new(ip, port)])
}
