//! A client runtime for real and simulated shards.
//!
//! ```no_run
//! # async fn example(config: tailwater_client::Config) -> Result<(), tailwater_client::Error> {
//! let mut client = tailwater_client::Client::connect(tailwater_client_shards::OnShard, config).await?;
//! let cluster = client.describe(None).await?;
//! # Ok(()) }
//! ```

use std::future::poll_fn;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use tailwater_client::{Address, Runtime, Stream, grown_capacity};
use tailwater_shards::{Instant, now, resolve, sleep, spawn_blocking, timeout, yield_now};

/// The bytes of a response that are received between two yields to the shard's other tasks.
const YIELD_BYTES: usize = 512 << 10;

/// The runtime of the current shard.
#[derive(Debug, Clone, Copy, Default)]
pub struct OnShard;

/// A socket of the current shard, as the client's [`Stream`].
#[derive(Debug)]
pub struct ShardStream(tailwater_shards::Stream);

/// Runs `io`, and fails with `TimedOut` if it takes longer than `at_most`.
async fn within<T>(at_most: Duration, io: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    match timeout(at_most, io).await {
        Ok(done) => done,
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    }
}

impl Runtime for OnShard {
    type Stream = ShardStream;

    async fn connect(&self, to: &Address, at_most: Duration) -> io::Result<Self::Stream> {
        // Try each resolved address in turn, and return the last error if all fail.
        let mut connected = Err(io::ErrorKind::NotFound.into());
        for addr in within(at_most, resolve(&to.host, to.port)).await? {
            connected = within(at_most, tailwater_shards::Stream::connect(addr)).await;
            if connected.is_ok() {
                break;
            }
        }
        connected.map(ShardStream)
    }

    async fn sleep(&self, pause: Duration) {
        sleep(pause).await;
    }

    fn now(&self) -> Duration {
        now() - Instant::from_nanos(0)
    }
}

impl Stream for ShardStream {
    async fn send(&mut self, bytes: &[u8], at_most: Duration) -> io::Result<()> {
        let bytes = [Bytes::copy_from_slice(bytes)];
        within(at_most, self.0.write_vectored_all(&bytes)).await
    }

    async fn receive(&mut self, into: &mut [u8], at_most: Duration) -> io::Result<usize> {
        within(at_most, self.0.read(into)).await
    }

    async fn receive_owned(
        &mut self,
        length: usize,
        at_most: Duration,
    ) -> io::Result<Option<Bytes>> {
        let mut frame = Vec::new();
        let mut yield_at = YIELD_BYTES;
        while frame.len() < length {
            let arrived = frame.len();

            // Let the shard's other tasks run during a large response.
            if arrived == yield_at {
                yield_at += YIELD_BYTES;
                yield_now().await;
            }

            // Grow the buffer only as bytes arrive, because `length` comes from the peer.
            if arrived == frame.capacity() {
                frame.reserve_exact(grown_capacity(arrived, length) - arrived);
            }

            // Read up to the end of the frame, the next yield or the end of the buffer.
            let bytes_max = length.min(yield_at).min(frame.capacity()) - arrived;
            let append = poll_fn(|cx| self.0.poll_append(cx, &mut frame, bytes_max));
            if within(at_most, append).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
        Ok(Some(frame.into()))
    }

    async fn offload<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
        spawn_blocking(work).await
    }

    async fn offload_io<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
        tailwater_shards::spawn_blocking_io(work).await
    }
}
