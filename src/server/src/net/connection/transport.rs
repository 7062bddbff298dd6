//! A connection's socket, with optional TLS. The connection reads and writes through a
//! [`Transport`] without knowing whether TLS is in use.
//!
//! The transport also tracks how far the peer is behind in reading: `given` counts the bytes
//! written to the socket, and `taken` the bytes that the peer has received. A peer that is far
//! behind *lags*, and its responses are charged to a separate memory pool. The kernel is asked for
//! the undelivered bytes only when there may be many.

use std::cell::Cell;
use std::io;
use std::ops::Deref;
use std::rc::Rc;
use std::task::{Context, Poll};

use tailwater_shards::{Accepted, Instant, Stream};

use crate::constants::LAG_BYTES;
use crate::net::tls::{DetachedTls, Tls, TlsShared};

/// The most plaintext bytes in one system call. Writing that many takes about 100 µs.
const WRITE_BYTES_MAX: usize = 256 << 10;

/// Returns the first `bytes` of `pieces`.
pub(super) fn prefix(pieces: &[impl Deref<Target = [u8]>], mut bytes: usize) -> Vec<&[u8]> {
    let mut prefix = Vec::new();
    for piece in pieces {
        let (taken, _) = piece.split_at(piece.len().min(bytes));
        prefix.push(taken);
        bytes -= taken.len();
        if bytes == 0 {
            break;
        }
    }
    prefix
}

/// A plaintext or TLS byte stream to a client.
pub(crate) struct Transport {
    stream: Stream,
    tls: Option<Tls>,
    /// An upper bound on the bytes that the peer has not received.
    unsent_max: Cell<usize>,
    /// Total bytes written to the socket.
    given: Cell<usize>,
}

/// The state of a [`Transport`] that is between two shards, without its socket.
pub(crate) struct DetachedTransport {
    tls: Option<DetachedTls>,
    unsent_max: usize,
    given: usize,
}

impl Transport {
    /// Wraps a plaintext stream, or one whose TLS handshake is complete.
    pub(crate) fn new(stream: Stream, tls: Option<Tls>) -> Self {
        Self {
            stream,
            tls,
            unsent_max: Cell::new(0),
            given: Cell::new(0),
        }
    }

    /// Takes the socket out of the transport; see [`Stream::detach`]. After a success, only
    /// [`Self::detach`] may be called.
    pub(super) fn detach_socket(&self) -> io::Result<Accepted> {
        self.stream.detach()
    }

    /// Returns the state that goes to another shard together with the socket.
    pub(crate) fn detach(self) -> DetachedTransport {
        DetachedTransport {
            tls: self.tls.map(Tls::detach),
            unsent_max: self.unsent_max.get(),
            given: self.given.get(),
        }
    }

    /// Continues a transport from another shard on `stream`.
    pub(crate) fn attach(
        detached: DetachedTransport,
        stream: Stream,
        shared: &Rc<TlsShared>,
    ) -> Self {
        Self {
            stream,
            tls: detached.tls.map(|tls| Tls::attach(tls, Rc::clone(shared))),
            unsent_max: Cell::new(detached.unsent_max),
            given: Cell::new(detached.given),
        }
    }

    /// Reads some bytes; zero means end of stream.
    pub(crate) fn poll_read(
        &self,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        match &self.tls {
            None => self.stream.poll_read(cx, into),
            Some(tls) => tls.poll_read(&self.stream, cx, into.len(), |text| {
                let (to, _) = into.split_at_mut(text.len());
                to.copy_from_slice(text);
            }),
        }
    }

    /// Reads up to `bytes_max` bytes from the connection and appends them to `buf`. See
    /// [`Stream::poll_append`].
    pub(crate) fn poll_append(
        &self,
        cx: &mut Context<'_>,
        into: &mut Vec<u8>,
        bytes_max: usize,
    ) -> Poll<io::Result<usize>> {
        match &self.tls {
            None => self.stream.poll_append(cx, into, bytes_max),
            Some(tls) => tls.poll_read(&self.stream, cx, bytes_max, |text| {
                into.extend_from_slice(text);
            }),
        }
    }

    /// Returns `Ready` when there may be data to read, with that data if it has already been
    /// received. After `None`, the caller reads the data itself. See [`Stream::poll_received`].
    pub(crate) fn poll_received(&self, cx: &mut Context<'_>) -> Poll<io::Result<Option<Vec<u8>>>> {
        match &self.tls {
            None => self.stream.poll_received(cx),
            Some(_) => Poll::Ready(Ok(None)),
        }
    }

    /// Waits until all written bytes have reached the socket, or the socket has failed.
    pub(crate) fn poll_flush(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.stream.poll_flush(cx).map(drop)
    }

    /// Writes at least one byte of `pieces`. The next call must pass the bytes that were not
    /// written, though it may split them differently.
    pub(crate) fn poll_write(
        &self,
        cx: &mut Context<'_>,
        pieces: &[impl Deref<Target = [u8]>],
    ) -> Poll<io::Result<usize>> {
        let polled = match &self.tls {
            Some(tls) => tls.poll_write(&self.stream, cx, pieces),
            None => self.poll_write_plaintext(cx, pieces),
        };
        if let Poll::Ready(Ok(count)) = &polled {
            self.unsent_max.set(self.unsent_max.get() + count);
            self.given.set(self.given.get().wrapping_add(*count));
        }
        polled
    }

    /// Writes at most [`WRITE_BYTES_MAX`] of `pieces`, so that one system call does not stall the
    /// shard.
    fn poll_write_plaintext(
        &self,
        cx: &mut Context<'_>,
        pieces: &[impl Deref<Target = [u8]>],
    ) -> Poll<io::Result<usize>> {
        let total_bytes: usize = pieces.iter().map(|piece| piece.len()).sum();
        if total_bytes > WRITE_BYTES_MAX {
            self.stream
                .poll_write_vectored(cx, &prefix(pieces, WRITE_BYTES_MAX))
        } else {
            self.stream.poll_write_vectored(cx, pieces)
        }
    }

    /// Returns whether more than [`LAG_BYTES`] sent bytes have not been received by the peer.
    pub(crate) fn lags(&self) -> bool {
        // The upper bound usually answers the question without a system call.
        if self.unsent_max.get() <= LAG_BYTES {
            return false;
        }
        self.unsent() > LAG_BYTES
    }

    /// Returns when the kernel received the bytes of the latest read. See [`Stream::last_arrival`].
    #[inline]
    pub(crate) fn last_arrival(&self) -> Option<Instant> {
        self.stream.last_arrival()
    }

    /// Returns the total bytes written to the socket.
    pub(crate) fn given(&self) -> usize {
        self.given.get()
    }

    /// Returns the total bytes that the peer has received. Makes a system call.
    pub(crate) fn taken(&self) -> usize {
        self.given.get().wrapping_sub(self.unsent())
    }

    /// Returns the written bytes that the peer has not received, and tightens `unsent_max` to that
    /// value. Makes a system call.
    fn unsent(&self) -> usize {
        let sealed = self.tls.as_ref().map_or(0, Tls::unsent_bytes);
        let unsent = self.stream.unsent_bytes().unwrap_or(0) + sealed;
        self.unsent_max.set(unsent);
        unsent
    }

    /// Returns whether the peer has closed its side or the connection has failed, even if unread
    /// data remains. Makes a system call.
    pub(crate) fn peer_has_closed(&self) -> bool {
        self.stream.peer_has_closed().unwrap_or(true)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::net::{Ipv4Addr, SocketAddr};
    use std::time::Duration;

    use tailwater_shards::sim::Simulation;
    use tailwater_shards::{Listener, sleep, spawn, timeout};

    use super::*;

    #[test]
    fn peer_progress_is_visible_before_socket_becomes_writable() {
        Simulation::new(5).run(async {
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 9092));
            let listener = Listener::bind(address).unwrap();
            let peer = spawn("peer", Stream::connect(address));
            let stream = listener.accept().await.unwrap().into_stream().unwrap();
            let transport = Transport::new(stream, None);
            let peer = peer.await.unwrap().unwrap();
            assert!(!transport.lags());
            let piece = [vec![0; LAG_BYTES]];
            let fill =
                async { while poll_fn(|cx| transport.poll_write(cx, &piece)).await.is_ok() {} };
            let filled = timeout(Duration::from_millis(100), fill).await;
            assert!(
                filled.is_err() && transport.lags(),
                "the peer is not reading"
            );
            let before = transport.taken();
            let mut read = 0;
            while read < 1000 {
                read += peer.read(&mut [0; 1000]).await.unwrap();
            }
            sleep(Duration::from_millis(100)).await;
            assert_eq!(transport.taken() - before, read);
        });
    }
}
