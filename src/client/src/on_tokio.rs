//! A client runtime for tokio.
#![allow(
    clippy::disallowed_methods,
    reason = "this runtime uses the system clock outside of shards"
)]

use std::io;
use std::panic::resume_unwind;
use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::{Address, Runtime, Stream};

/// The current tokio runtime, which must have I/O and time enabled. The client's futures are `Send` on this runtime, so
/// they can be passed to `tokio::spawn`.
#[derive(Debug, Clone, Copy, Default)]
pub struct Tokio;

/// Returns the Unix time in milliseconds.
pub(crate) fn wall_clock_ms() -> i64 {
    let elapsed = SystemTime::now().duration_since(UNIX_EPOCH);
    i64::try_from(elapsed.unwrap_or_default().as_millis()).unwrap_or(i64::MAX)
}

impl Runtime for Tokio {
    type Stream = TcpStream;

    async fn connect(&self, to: &Address, at_most: Duration) -> io::Result<TcpStream> {
        let connecting = TcpStream::connect((to.host.as_str(), to.port));
        let stream = timeout(at_most, connecting).await??;
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    async fn sleep(&self, pause: Duration) {
        sleep(pause).await;
    }

    fn now(&self) -> Duration {
        static ORIGIN: LazyLock<Instant> = LazyLock::new(Instant::now);
        ORIGIN.elapsed()
    }
}

impl Stream for TcpStream {
    async fn send(&mut self, bytes: &[u8], at_most: Duration) -> io::Result<()> {
        timeout(at_most, self.write_all(bytes)).await?
    }

    async fn receive(&mut self, into: &mut [u8], at_most: Duration) -> io::Result<usize> {
        timeout(at_most, self.read(into)).await?
    }

    async fn offload<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
        match spawn_blocking(work).await.map_err(|e| e.try_into_panic()) {
            Ok(output) => output,
            Err(Ok(panic)) => resume_unwind(panic),
            // The runtime is shutting down and is about to drop this task.
            Err(Err(_cancelled)) => std::future::pending().await,
        }
    }
}
