//! What lies between a connection and its peer: a socket, and what encrypts.
//!
//! Owns how much the peer has taken of what was sent. The kernel is asked for it only when much may be left.

use std::cell::Cell;
use std::io;
use std::ops::Deref;
use std::task::{Context, Poll};

use tailwater_shards::Stream;

use crate::limits::LAG_BYTES;
use crate::security::Tls;

/// See the module.
pub(crate) struct Transport {
    stream: Stream,
    tls: Option<Tls>,
    /// No more than this is on its way to the peer.
    unsent_max: Cell<usize>,
    /// Bytes that the socket has taken in all.
    given: Cell<usize>,
}

impl Transport {
    /// One whose peer has shaken hands, or does not have to.
    pub(crate) fn new(stream: Stream, tls: Option<Tls>) -> Self {
        Self {
            stream,
            tls,
            unsent_max: Cell::new(0),
            given: Cell::new(0),
        }
    }

    /// Reads some bytes; zero means that the peer sends no more.
    pub(crate) fn poll_read(
        &self,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        match &self.tls {
            None => self.stream.poll_read(cx, into),
            Some(tls) => tls.poll_read(&self.stream, cx, into),
        }
    }

    /// See [`Stream::poll_received`].
    pub(crate) fn poll_received(&self, cx: &mut Context<'_>) -> Poll<io::Result<Option<Vec<u8>>>> {
        match &self.tls {
            None => self.stream.poll_received(cx),
            Some(_) => Poll::Ready(Ok(None)),
        }
    }

    /// Ready when the socket has all that was written, or has failed.
    pub(crate) fn poll_flush(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.stream.poll_flush(cx).map(drop)
    }

    /// Sends some of `pieces`, at least a byte. While it waits the next call may bring other pieces, with the same
    /// bytes in them.
    pub(crate) fn poll_write(
        &self,
        cx: &mut Context<'_>,
        pieces: &[impl Deref<Target = [u8]>],
    ) -> Poll<io::Result<usize>> {
        let polled = match &self.tls {
            None => self.stream.poll_write_vectored(cx, pieces),
            Some(tls) => tls.poll_write(&self.stream, cx, pieces),
        };
        if let Poll::Ready(Ok(count)) = &polled {
            self.unsent_max.set(self.unsent_max.get() + count);
            self.given.set(self.given.get().wrapping_add(*count));
        }
        polled
    }

    /// Whether the peer has yet to take more than [`LAG_BYTES`] of what was sent to it.
    pub(crate) fn lags(&self) -> bool {
        if self.unsent_max.get() <= LAG_BYTES {
            return false;
        }
        self.unsent() > LAG_BYTES
    }

    /// Bytes that the socket has taken in all.
    pub(crate) fn given(&self) -> usize {
        self.given.get()
    }

    /// Bytes that the peer has taken in all. A system call.
    pub(crate) fn taken(&self) -> usize {
        self.given.get().wrapping_sub(self.unsent())
    }

    fn unsent(&self) -> usize {
        let sealed = self.tls.as_ref().map_or(0, Tls::unsent_bytes);
        let unsent = self.stream.unsent_bytes().unwrap_or(0) + sealed;
        self.unsent_max.set(unsent);
        unsent
    }

    /// Whether the peer has ended its side, or the connection broke, though what it sent before may still be
    /// unread. A system call.
    pub(crate) fn peer_has_ended(&self) -> bool {
        self.stream.peer_has_ended().unwrap_or(true)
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
    fn what_a_peer_has_taken_is_known_before_the_socket_has_room_again() {
        Simulation::new(5).run(async {
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 9092));
            let listener = Listener::bind(address).unwrap();
            let peer = spawn("peer", Stream::connect(address));
            let stream = listener.accept().await.unwrap().into_stream().unwrap();
            let (transport, peer) = (Transport::new(stream, None), peer.await.unwrap().unwrap());
            assert!(!transport.lags());
            let piece = [vec![0; LAG_BYTES]];
            let fill =
                async { while poll_fn(|cx| transport.poll_write(cx, &piece)).await.is_ok() {} };
            let filled = timeout(Duration::from_millis(100), fill).await;
            assert!(filled.is_err() && transport.lags(), "nobody reads");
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
