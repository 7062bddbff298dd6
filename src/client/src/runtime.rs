//! What a client needs of whatever it runs on.

use std::future::Future;
use std::io;
use std::time::Duration;

use crate::Address;

/// Connections and a clock.
pub trait Runtime {
    /// A connection to a broker.
    type Stream: Stream;

    /// Connects within that time.
    fn connect(
        &self,
        to: &Address,
        at_most: Duration,
    ) -> impl Future<Output = io::Result<Self::Stream>>;

    /// Waits.
    fn sleep(&self, pause: Duration) -> impl Future<Output = ()>;

    /// The time since some fixed moment; it never goes back.
    fn now(&self) -> Duration;
}

/// A stream of bytes in both directions. What takes longer than `at_most` ends with
/// [`io::ErrorKind::TimedOut`].
pub trait Stream {
    /// Sends all of `bytes`.
    fn send(&mut self, bytes: &[u8], at_most: Duration) -> impl Future<Output = io::Result<()>>;

    /// Waits for some bytes and says how many came; zero when the peer has ended.
    fn receive(
        &mut self,
        into: &mut [u8],
        at_most: Duration,
    ) -> impl Future<Output = io::Result<usize>>;

    /// Runs CPU-heavy work whose cost the peer chooses, such as SCRAM's key derivation. A runtime that
    /// shares its thread with other tasks runs it elsewhere.
    fn offload<T: Send + 'static>(
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = T> {
        async { work() }
    }
}
