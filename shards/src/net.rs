//! TCP sockets.
//!
//! A socket that was accepted belongs to no shard until one takes it: [`Accepted`] may be sent
//! to any. From then on the [`Stream`] stays on that shard. Invariant: whatever is dropped is
//! closed.

use std::fmt;
use std::future::poll_fn;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::ops::Deref;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};

use crate::context;
use crate::engine::EngineHandle;
use crate::engine::glommio::net as glommio;
use crate::engine::native::net as native;
use crate::sim::engine::net as sim;

/// So much is received into a buffer of the engine's at once, and so much may be sent with the shard's next look
/// at the kernel: blocks of this size are the largest that a shard keeps at hand.
pub(crate) const SMALL_BYTES_MAX: usize = 2048;

/// The addresses of a host. A name is looked up on a thread of its own.
///
/// # Errors
/// The name is not found.
pub async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = host.parse() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    let name = (host.to_owned(), port);
    crate::apart(move || Ok(name.to_socket_addrs()?.collect())).await
}

/// A listening socket of the current shard.
pub struct Listener {
    inner: ListenerInner,
}

enum ListenerInner {
    Glommio(glommio::Listener),
    Native(native::Listener),
    Sim(sim::Listener),
}

impl Listener {
    /// Listens at `addr`; port 0 takes a free one. An address that is in use is an error, as
    /// the port is not shared (no SO_REUSEPORT).
    pub fn bind(addr: SocketAddr) -> io::Result<Listener> {
        let inner = match &context::current().engine {
            EngineHandle::Glommio(_) => ListenerInner::Glommio(glommio::Listener::bind(addr)?),
            EngineHandle::Native(shard) => {
                ListenerInner::Native(native::Listener::bind(shard, addr)?)
            }
            EngineHandle::Sim(_) => ListenerInner::Sim(sim::Listener::bind(addr)?),
        };
        Ok(Listener { inner })
    }

    /// Where it listens.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match &self.inner {
            ListenerInner::Glommio(listener) => listener.local_addr(),
            ListenerInner::Native(listener) => listener.local_addr(),
            ListenerInner::Sim(listener) => listener.local_addr(),
        }
    }

    /// Waits for the next connection. An error is of that connection, or of a want of
    /// descriptors (EMFILE, ENFILE), which lasts: the listener goes on, but wait before the
    /// next call. A dropped future loses no connection.
    pub async fn accept(&self) -> io::Result<Accepted> {
        let inner = match &self.inner {
            ListenerInner::Glommio(listener) => AcceptedInner::Glommio(listener.accept().await?),
            ListenerInner::Native(listener) => AcceptedInner::Native(listener.accept().await?),
            ListenerInner::Sim(listener) => AcceptedInner::Sim(listener.accept().await?),
        };
        Ok(Accepted { inner })
    }
}

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listener").finish_non_exhaustive()
    }
}

/// An accepted socket that no shard has taken yet. Closed when dropped.
pub struct Accepted {
    inner: AcceptedInner,
}

enum AcceptedInner {
    Glommio(glommio::Accepted),
    Native(native::Accepted),
    Sim(sim::Accepted),
}

impl Accepted {
    /// Who is at the other end.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        match &self.inner {
            AcceptedInner::Glommio(accepted) => accepted.peer_addr(),
            AcceptedInner::Native(accepted) => accepted.peer_addr(),
            AcceptedInner::Sim(accepted) => accepted.peer_addr(),
        }
    }

    /// Gives it to the current shard.
    pub fn into_stream(self) -> io::Result<Stream> {
        let inner = match self.inner {
            AcceptedInner::Glommio(accepted) => StreamInner::Glommio(accepted.into_stream()?),
            AcceptedInner::Native(accepted) => StreamInner::Native(accepted.into_stream()?),
            AcceptedInner::Sim(accepted) => StreamInner::Sim(accepted.into_stream()?),
        };
        Ok(Stream { inner })
    }
}

impl fmt::Debug for Accepted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Accepted").finish_non_exhaustive()
    }
}

/// A connection of the current shard. One read and one write may be in progress at once; of
/// two reads, or two writes, one would be forgotten.
pub struct Stream {
    inner: StreamInner,
}

enum StreamInner {
    Glommio(glommio::Stream),
    Native(native::Stream),
    Sim(sim::Stream),
}

macro_rules! dispatch {
    ($self:expr, $stream:ident => $call:expr) => {
        match &$self.inner {
            StreamInner::Glommio($stream) => $call,
            StreamInner::Native($stream) => $call,
            StreamInner::Sim($stream) => $call,
        }
    };
}

impl Stream {
    /// Connects to `addr`.
    pub async fn connect(addr: SocketAddr) -> io::Result<Stream> {
        let inner = match &context::current().engine {
            EngineHandle::Glommio(_) => StreamInner::Glommio(glommio::Stream::connect(addr).await?),
            EngineHandle::Native(shard) => {
                StreamInner::Native(native::Stream::connect(shard, addr).await?)
            }
            EngineHandle::Sim(_) => StreamInner::Sim(sim::Stream::connect(addr).await?),
        };
        Ok(Stream { inner })
    }

    /// Reads what is there, at least one byte, waiting for it; 0 when the peer has closed its
    /// side (or `buf` is empty).
    pub async fn read(&self, buf: &mut [u8]) -> io::Result<usize> {
        poll_fn(|cx| self.poll_read(cx, buf)).await
    }

    /// As [`Stream::read`].
    pub fn poll_read(&self, cx: &mut Context<'_>, buf: &mut [u8]) -> Poll<io::Result<usize>> {
        dispatch!(self, stream => stream.poll_read(cx, buf))
    }

    /// Ready when a read may find something. Where the engine has already received all there is, 2 KiB at most,
    /// these bytes in a buffer that they fill by half at least; `None`: call [`Stream::poll_read`].
    #[inline]
    pub fn poll_received(&self, cx: &mut Context<'_>) -> Poll<io::Result<Option<Vec<u8>>>> {
        match &self.inner {
            StreamInner::Native(stream) => stream.poll_received(cx),
            StreamInner::Glommio(_) | StreamInner::Sim(_) => Poll::Ready(Ok(None)),
        }
    }

    /// Ready when the socket has all that was written. A stream that ends before that, while its socket is full,
    /// loses its last write.
    pub fn poll_flush(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &self.inner {
            StreamInner::Native(stream) => stream.poll_flush(cx),
            StreamInner::Glommio(_) | StreamInner::Sim(_) => Poll::Ready(Ok(())),
        }
    }

    /// Sends all of `bufs`, in order, waiting for room as needed.
    /// After an error, or when the future is dropped midway, some may have been sent: the
    /// connection is of no more use.
    pub async fn write_vectored_all(&self, bufs: &[Bytes]) -> io::Result<()> {
        let mut left = &mut bufs.to_vec()[..];
        while !left.is_empty() {
            let mut sent = poll_fn(|cx| self.poll_write_vectored(cx, left)).await?;
            while let Some(first) = left.first_mut() {
                if sent < first.len() {
                    first.advance(sent);
                    break;
                }
                sent -= first.len();
                left = &mut left[1..];
            }
        }
        poll_fn(|cx| self.poll_flush(cx)).await
    }

    /// Sends some of `bufs`, at least one byte, waiting for room; 0 when there are none. While it
    /// waits nothing is sent, so the next call may bring other buffers, and a future around it
    /// may be dropped. Up to 2 KiB may be copied and leave with the shard's next look at the kernel; the next
    /// write or [flush](Stream::poll_flush) tells their error.
    pub fn poll_write_vectored(
        &self,
        cx: &mut Context<'_>,
        bufs: &[impl Deref<Target = [u8]>],
    ) -> Poll<io::Result<usize>> {
        dispatch!(self, stream => stream.poll_write_vectored(cx, bufs))
    }

    /// Bytes that have been written and that the peer has not taken yet (over a real network:
    /// its machine has not acknowledged).
    pub fn unsent_bytes(&self) -> io::Result<usize> {
        dispatch!(self, stream => stream.descriptor().unsent_bytes())
    }

    /// Whether the peer has ended its side, or the connection broke, though what it sent before may
    /// still be unread. A system call.
    pub fn peer_has_ended(&self) -> io::Result<bool> {
        dispatch!(self, stream => stream.descriptor().peer_has_ended())
    }

    /// Who is at the other end.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        dispatch!(self, stream => stream.descriptor().peer_addr())
    }

    /// This end's address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        dispatch!(self, stream => stream.descriptor().local_addr())
    }

    /// Ends both directions at once. A read in progress returns 0, a write fails.
    pub fn shutdown(&self) -> io::Result<()> {
        dispatch!(self, stream => stream.shutdown())
    }
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stream").finish_non_exhaustive()
    }
}
