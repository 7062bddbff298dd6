//! TCP sockets. Each type here is an enum that forwards to the shard's *engine* (I/O backend):
//! glommio, our native executor on io_uring or epoll, or the simulator.
//!
//! A [`Listener`] returns [`Accepted`] sockets. An `Accepted` socket belongs to no shard and may be
//! sent to any. Once converted into a [`Stream`], it stays on that shard until it is
//! [detached](Stream::detach). Invariant: dropping a socket closes it.

use std::fmt;
use std::future::poll_fn;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::ops::Deref;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};

use crate::engine::EngineHandle;
use crate::engine::glommio::net as glommio;
use crate::engine::native::net as native;
use crate::sim::engine::net as sim;
use crate::{Instant, context};

/// The maximum size of one receive into an engine buffer, and of a send that is deferred to the
/// next I/O poll. Equals the largest size in the small allocation cache.
pub(crate) const SMALL_BYTES_MAX: usize = 2048;

/// The most bytes that [`Stream::poll_append`] copies from a stack buffer in the simulator.
const COPIED_BYTES_MAX: usize = 16 * 1024;

/// Resolves a host to its addresses. DNS lookups run on a separate thread.
///
/// # Errors
/// If the name cannot be resolved.
pub async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = host.parse() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    if matches!(context::current().engine, EngineHandle::Sim(_)) {
        return sim::resolve(host, port).await;
    }
    let name = (host.to_owned(), port);
    crate::spawn_blocking_io(move || Ok(name.to_socket_addrs()?.collect())).await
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
    /// Listens on `addr`. Port 0 picks a free port. Fails if the address is in use, because
    /// SO_REUSEPORT is not set.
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

    /// Returns the listening address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match &self.inner {
            ListenerInner::Glommio(listener) => listener.local_addr(),
            ListenerInner::Native(listener) => listener.local_addr(),
            ListenerInner::Sim(listener) => listener.local_addr(),
        }
    }

    /// Waits for the next connection. The listener remains usable after an error. Running out of
    /// descriptors (EMFILE, ENFILE) is persistent, so back off before retrying. Cancel-safe:
    /// dropping the future loses no connection.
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

/// An accepted socket that is not yet assigned to a shard. Closed when dropped.
pub struct Accepted {
    inner: AcceptedInner,
}

enum AcceptedInner {
    Glommio(glommio::Accepted),
    Native(native::Accepted),
    Sim(sim::Accepted),
}

impl Accepted {
    /// Returns the peer's address.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        match &self.inner {
            AcceptedInner::Glommio(accepted) => accepted.peer_addr(),
            AcceptedInner::Native(accepted) => accepted.peer_addr(),
            AcceptedInner::Sim(accepted) => accepted.peer_addr(),
        }
    }

    /// Reads bytes that have already arrived, so that they can decide which shard gets the socket.
    /// Returns 0 if the peer has closed its side.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if nothing has arrived. There is no notification of new data
    /// before [`Accepted::into_stream`].
    ///
    /// # Panics
    /// May panic if the socket comes from [`Stream::detach`].
    pub fn try_read(&self, buf: &mut [u8]) -> io::Result<usize> {
        match &self.inner {
            AcceptedInner::Glommio(accepted) => accepted.try_read(buf),
            AcceptedInner::Native(accepted) => accepted.try_read(buf),
            AcceptedInner::Sim(accepted) => accepted.try_read(buf),
        }
    }

    /// Assigns the socket to the current shard.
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

/// A TCP connection on the current shard. At most one read and one write may be in progress at a
/// time; with two reads or two writes, one would never be woken.
pub struct Stream {
    inner: StreamInner,
}

enum StreamInner {
    Glommio(glommio::Stream),
    Native(native::Stream),
    Sim(sim::Stream),
}

/// Evaluates `$call` with `$stream` bound to the engine's stream.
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

    /// Waits for data and reads at least one byte. Returns 0 if the peer has closed its side or
    /// `buf` is empty.
    pub async fn read(&self, buf: &mut [u8]) -> io::Result<usize> {
        poll_fn(|cx| self.poll_read(cx, buf)).await
    }

    /// The polling form of [`Stream::read`].
    pub fn poll_read(&self, cx: &mut Context<'_>, buf: &mut [u8]) -> Poll<io::Result<usize>> {
        dispatch!(self, stream => stream.poll_read(cx, buf))
    }

    /// Like [`Stream::poll_read`], but appends up to `bytes_max` bytes to `buf`. The kernel writes
    /// to the spare capacity directly, so a large message is neither zeroed first nor copied.
    ///
    /// # Panics
    /// If `bytes_max` is 0 or exceeds the spare capacity.
    pub fn poll_append(
        &self,
        cx: &mut Context<'_>,
        buf: &mut Vec<u8>,
        bytes_max: usize,
    ) -> Poll<io::Result<usize>> {
        assert!(
            (1..=buf.capacity() - buf.len()).contains(&bytes_max),
            "the bytes must fit in the spare capacity"
        );

        match &self.inner {
            StreamInner::Native(stream) => stream.poll_append(cx, buf, bytes_max),
            StreamInner::Glommio(stream) => stream.poll_append(cx, buf, bytes_max),
            StreamInner::Sim(_) => self.poll_append_copy(cx, buf, bytes_max),
        }
    }

    /// Implements [`Stream::poll_append`] by reading into a stack buffer and copying from there.
    #[inline(never)]
    fn poll_append_copy(
        &self,
        cx: &mut Context<'_>,
        buf: &mut Vec<u8>,
        bytes_max: usize,
    ) -> Poll<io::Result<usize>> {
        let piece = &mut [0; COPIED_BYTES_MAX][..bytes_max.min(COPIED_BYTES_MAX)];
        let count = ready!(self.poll_read(cx, piece))?;
        buf.extend_from_slice(&piece[..count]);
        Poll::Ready(Ok(count))
    }

    /// Returns `Ready` when there may be data to read. If the engine has already received all
    /// available data (at most 2 KiB), returns that data in a buffer that is at least half full.
    /// Otherwise the result is `None`, and the caller reads with [`Stream::poll_read`].
    #[inline]
    pub fn poll_received(&self, cx: &mut Context<'_>) -> Poll<io::Result<Option<Vec<u8>>>> {
        match &self.inner {
            StreamInner::Native(stream) => stream.poll_received(cx),
            StreamInner::Glommio(_) | StreamInner::Sim(_) => Poll::Ready(Ok(None)),
        }
    }

    /// Returns `Ready` once all written bytes are in the kernel's socket buffer. Closing the stream
    /// earlier, while that buffer is full, loses the last write.
    pub fn poll_flush(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &self.inner {
            StreamInner::Native(stream) => stream.poll_flush(cx),
            StreamInner::Glommio(_) | StreamInner::Sim(_) => Poll::Ready(Ok(())),
        }
    }

    /// Sends all of `bufs` in order, waiting for buffer space as needed. After an error, or if the
    /// future is dropped, an unknown prefix has been sent and the connection is unusable.
    pub async fn write_vectored_all(&self, bufs: &[Bytes]) -> io::Result<()> {
        let mut unsent = &mut bufs.to_vec()[..];
        while !unsent.is_empty() {
            let mut sent = poll_fn(|cx| self.poll_write_vectored(cx, unsent)).await?;

            // Skip the buffers that were sent in full, and the sent part of the next buffer.
            while let Some(first) = unsent.first_mut() {
                if sent < first.len() {
                    first.advance(sent);
                    break;
                }
                sent -= first.len();
                unsent = &mut unsent[1..];
            }
        }

        poll_fn(|cx| self.poll_flush(cx)).await
    }

    /// Sends at least one byte of `bufs`, waiting for buffer space, or returns 0 if they are empty.
    /// Nothing is sent while pending, so this is cancel-safe and the next call may pass different
    /// buffers. Up to 2 KiB may be copied and sent with the shard's next I/O poll; the next write
    /// or [flush](Stream::poll_flush) reports any error.
    pub fn poll_write_vectored(
        &self,
        cx: &mut Context<'_>,
        bufs: &[impl Deref<Target = [u8]>],
    ) -> Poll<io::Result<usize>> {
        dispatch!(self, stream => stream.poll_write_vectored(cx, bufs))
    }

    /// Returns the number of written bytes that the peer has not received yet (on a real network:
    /// not acknowledged by its TCP stack).
    pub fn unsent_bytes(&self) -> io::Result<usize> {
        dispatch!(self, stream => stream.descriptor().unsent_bytes())
    }

    /// Returns when the kernel received the last bytes of the latest read. Earlier bytes of that
    /// read may have arrived before. Only accepted sockets have this time, and no simulated ones.
    #[inline]
    pub fn last_arrival(&self) -> Option<Instant> {
        match &self.inner {
            StreamInner::Glommio(stream) => stream.last_arrival(),
            StreamInner::Native(stream) => stream.last_arrival(),
            StreamInner::Sim(_) => None,
        }
    }

    /// Returns whether the peer has closed its side or the connection is broken. Earlier data may
    /// still be unread. Makes a system call.
    pub fn peer_has_closed(&self) -> io::Result<bool> {
        dispatch!(self, stream => stream.descriptor().peer_has_closed())
    }

    /// Returns the peer's address.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        dispatch!(self, stream => stream.descriptor().peer_addr())
    }

    /// Returns the local address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        dispatch!(self, stream => stream.descriptor().local_addr())
    }

    /// Takes the connection out of this stream, with any bytes that have not been read, so that it
    /// can be sent to another shard. The stream must then be dropped without further use, which
    /// leaves the connection open.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if the engine has an operation in flight. That cannot be the
    /// case if the last read and a [flush](Stream::poll_flush) have succeeded. The process may also
    /// be out of file descriptors. After an error, the stream remains usable.
    pub fn detach(&self) -> io::Result<Accepted> {
        let inner = match &self.inner {
            StreamInner::Glommio(stream) => AcceptedInner::Glommio(stream.detach()?),
            StreamInner::Native(stream) => AcceptedInner::Native(stream.detach()?),
            StreamInner::Sim(stream) => AcceptedInner::Sim(stream.detach()),
        };
        Ok(Accepted { inner })
    }

    /// Shuts down both directions. A pending read returns 0, and a pending write fails.
    pub fn shutdown(&self) -> io::Result<()> {
        dispatch!(self, stream => stream.shutdown())
    }
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stream").finish_non_exhaustive()
    }
}
