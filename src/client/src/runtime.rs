//! The I/O and clock traits that a runtime implements for the client.

use std::future::Future;
use std::io;
use std::time::Duration;

use bytes::Bytes;

use crate::{Address, Config, Connection, Error};

/// A provider of connections and a clock.
pub trait Runtime: Sized {
    /// A connection to a broker.
    type Stream: Stream;

    /// Connects to `to` within `timeout`.
    fn connect(
        &self,
        to: &Address,
        timeout: Duration,
    ) -> impl Future<Output = io::Result<Self::Stream>>;

    /// Sleeps for `pause`.
    fn sleep(&self, pause: Duration) -> impl Future<Output = ()>;

    /// Returns the monotonic time since an arbitrary fixed point.
    fn now(&self) -> Duration;

    /// Calls [`Connection::open`]. A runtime that many crates use returns a `dyn Future` from this
    /// method and the next, so that the TLS and SASL handshakes are compiled once instead of in
    /// each of those crates.
    fn open<'a>(
        &'a self,
        to: &'a Address,
        config: &'a Config,
    ) -> impl Future<Output = Result<Connection<Self::Stream>, Error>> {
        Connection::open(self, to, config)
    }

    /// Calls [`Connection::reauthenticate_if_due`].
    fn reauthenticate(
        &self,
        connection: &mut Connection<Self::Stream>,
    ) -> impl Future<Output = Result<(), Error>> {
        connection.reauthenticate_if_due(self.now())
    }
}

/// A bidirectional byte stream. An operation that takes longer than `timeout` fails with
/// [`io::ErrorKind::TimedOut`].
pub trait Stream {
    /// Sends all of `bytes`.
    fn send(&mut self, bytes: &[u8], timeout: Duration) -> impl Future<Output = io::Result<()>>;

    /// Waits for data and returns the number of bytes read, or 0 at end of stream.
    fn receive(
        &mut self,
        into: &mut [u8],
        timeout: Duration,
    ) -> impl Future<Output = io::Result<usize>>;

    /// Receives exactly `length` bytes into a buffer that the runtime allocates, if it can do so
    /// without zeroing it. Otherwise returns `None` without reading, and the caller uses
    /// [`Stream::receive`]. `timeout` limits each read. `length` comes from the peer, so a very
    /// large buffer must grow with the bytes received.
    fn receive_owned(
        &mut self,
        length: usize,
        timeout: Duration,
    ) -> impl Future<Output = io::Result<Option<Bytes>>> {
        _ = (length, timeout);
        std::future::ready(Ok(None))
    }

    /// Runs CPU-heavy work whose cost is set by the remote broker, such as SCRAM's key derivation.
    /// A runtime that shares its thread with other tasks runs the work on another thread.
    fn offload<T: Send + 'static>(
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = T> {
        async { work() }
    }

    /// Like [`Self::offload`], for work that waits for a file, a program or a server.
    fn offload_io<T: Send + 'static>(
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = T> {
        Self::offload(work)
    }
}
