//! The monotonic clock, timers and randomness of the current shard.
//!
//! All are virtual in the simulator. An [`Instant`] counts from engine startup, so it is
//! meaningless outside its process.

use std::future::Future;
use std::ops::{Add, Sub};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use crate::context;
use crate::engine::{EngineHandle, host, timers};
use crate::sim::engine as sim;

/// A point on the monotonic clock, in nanoseconds since engine startup.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Instant(u64);

impl Instant {
    /// Creates the instant `nanos` nanoseconds after engine startup.
    pub const fn from_nanos(nanos: u64) -> Instant {
        Instant(nanos)
    }

    /// Returns the nanoseconds since engine startup.
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// Returns the time since this instant, or zero if it is in the future.
    pub fn elapsed(self) -> Duration {
        now() - self
    }
}

impl Sub for Instant {
    type Output = Duration;

    /// Saturates at zero if `earlier` is later than `self`.
    fn sub(self, earlier: Instant) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Instant {
    type Output = Instant;

    /// Saturates at the maximum instant (584 years) instead of overflowing.
    fn add(self, duration: Duration) -> Instant {
        let nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        Instant(self.0.saturating_add(nanos))
    }
}

/// Returns the current time on the monotonic clock.
pub fn now() -> Instant {
    Instant(context::with(|context| match &context.engine {
        EngineHandle::Glommio(_) | EngineHandle::Native(_) => host::now_nanos(),
        EngineHandle::Sim(shard) => shard.now_nanos(),
    }))
}

/// Returns the shard's cached clock reading, which is no earlier than the start of the current
/// poll. Cheaper than [`now`].
#[inline]
pub fn poll_began() -> Instant {
    context::with(|context| match &context.engine {
        EngineHandle::Native(shard) => Instant(shard.poll_began_nanos()),
        EngineHandle::Glommio(shard) => Instant(shard.poll_began_nanos()),
        EngineHandle::Sim(_) => now(),
    })
}

/// Returns 64 random bits, from the kernel or, in the simulator, from the seed.
pub fn random_u64() -> u64 {
    context::with(|context| match &context.engine {
        EngineHandle::Glommio(_) | EngineHandle::Native(_) => host::random_u64(),
        EngineHandle::Sim(shard) => shard.random_u64(),
    })
}

/// Returns the bytes of a random (version 4) UUID, as specified by RFC 9562.
pub fn random_uuid() -> [u8; 16] {
    let bits = u128::from(random_u64()) << 64 | u128::from(random_u64());

    // Set the four version bits to 4, and the two variant bits to binary 10.
    let with_version = (bits & !(0xf << 76)) | 0x4 << 76;
    let with_variant = (with_version & !(0b11 << 62)) | 0b10 << 62;
    with_variant.to_be_bytes()
}

/// Returns 256 bits for a key or a salt, from the kernel's secure generator or, in the simulator,
/// from the seed.
pub fn random_secret() -> [u8; 32] {
    let mut secret = [0; 32];
    let (words, _remainder) = secret.as_chunks_mut();
    words.fill_with(|| random_u64().to_le_bytes());
    secret
}

/// Sleeps for `duration`.
pub async fn sleep(duration: Duration) {
    sleep_until(now() + duration).await;
}

/// Sleeps until `at`. Completes immediately if that time has passed.
pub fn sleep_until(at: Instant) -> Sleep {
    Sleep(EngineSleep::until(at))
}

/// The future returned by [`sleep_until`]. Its timer is set on the first poll and cancelled on
/// drop.
#[must_use = "a sleep does nothing unless awaited"]
pub struct Sleep(EngineSleep);

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        match &mut self.0 {
            EngineSleep::Real(sleep) => Pin::new(sleep).poll(cx),
            EngineSleep::Sim(sleep) => Pin::new(sleep).poll(cx),
        }
    }
}

/// The error returned when a `timeout` expires before its future completes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("timed out")]
pub struct Elapsed;

/// Awaits `future` for at most `duration`, then drops it. A future that is ready in the same
/// poll as the timer wins.
pub async fn timeout<F: Future>(duration: Duration, future: F) -> Result<F::Output, Elapsed> {
    let mut future = std::pin::pin!(future);
    let mut sleep = None;
    std::future::poll_fn(move |cx| {
        if let Poll::Ready(output) = future.as_mut().poll(cx) {
            return Poll::Ready(Ok(output));
        }
        // Set the timer only if the future is not immediately ready.
        let sleep = sleep.get_or_insert_with(|| sleep_until(now() + duration));
        Pin::new(sleep).poll(cx).map(|()| Err(Elapsed))
    })
    .await
}

/// The engine's timer future behind a [`Sleep`].
enum EngineSleep {
    Real(timers::Sleep),
    Sim(sim::Sleep),
}

impl EngineSleep {
    fn until(at: Instant) -> EngineSleep {
        context::with(|context| match &context.engine {
            EngineHandle::Glommio(shard) => EngineSleep::Real(shard.sleep_until(at.0)),
            EngineHandle::Native(shard) => EngineSleep::Real(shard.sleep_until(at.0)),
            EngineHandle::Sim(shard) => EngineSleep::Sim(shard.sleep_until(at.0)),
        })
    }
}
