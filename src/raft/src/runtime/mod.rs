//! The async runtime that openraft uses in place of Tokio.
//!
//! [`ShardRuntime`] maps openraft's tasks, timers and random numbers to those of the current
//! *shard*, one of the broker's single-threaded executors. openraft thus has no thread, clock or
//! random generator of its own, and the deterministic simulator can replay it. The [`Clock`] can
//! run slow, to lengthen all of openraft's timeouts, and [`without_timeout`] exempts a single call
//! from its timeout.

mod channel;
mod clock;

use std::cell::Cell;
use std::convert::Infallible;
use std::io;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::lock::{Mutex, MutexGuard};
use openraft::async_runtime as rt;
use tailwater_shards::{Elapsed, Instant, Task, TaskPanicked, random_u64};

pub(crate) use self::clock::Clock;
use self::clock::Sleep;

/// The runtime. It has no state, because the shard's functions act on the current shard.
#[derive(Debug)]
pub(crate) struct ShardRuntime;

impl rt::AsyncRuntime for ShardRuntime {
    type JoinError = TaskPanicked;
    type JoinHandle<T: 'static> = JoinHandle<T>;
    type Sleep = Sleep;
    type Instant = SignedInstant;
    type TimeoutError = Elapsed;
    type Timeout<R, F: Future<Output = R>> = Timeout<F>;
    type ThreadLocalRng = ShardRng;
    type Mpsc = channel::Channels;
    type Watch = channel::Channels;
    type Oneshot = channel::Channels;
    type Mutex<T: 'static> = AsyncMutex<T>;

    fn spawn<F: Future + 'static>(future: F) -> JoinHandle<F::Output> {
        JoinHandle(Some(tailwater_shards::spawn("raft", future)))
    }

    fn sleep(duration: Duration) -> Sleep {
        Sleep::until(<SignedInstant as rt::Instant>::now() + duration)
    }

    fn sleep_until(deadline: SignedInstant) -> Sleep {
        Sleep::until(deadline)
    }

    fn timeout<R, F: Future<Output = R>>(duration: Duration, future: F) -> Timeout<F> {
        Timeout {
            future: Box::pin(future),
            deadline: Self::sleep(duration),
        }
    }

    fn timeout_at<R, F: Future<Output = R>>(deadline: SignedInstant, future: F) -> Timeout<F> {
        Timeout {
            future: Box::pin(future),
            deadline: Self::sleep_until(deadline),
        }
    }

    fn is_panic(_: &TaskPanicked) -> bool {
        true
    }

    fn thread_rng() -> ShardRng {
        ShardRng
    }

    fn new(_threads: usize) -> Self {
        ShardRuntime
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, _: F) -> T {
        unreachable!("only openraft's own tests block on a future")
    }

    /// Runs `work` on the shard. The default starts a thread, which the simulator could not replay.
    fn spawn_blocking<F, T>(work: F) -> impl Future<Output = io::Result<T>> + Send
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        std::future::ready(Ok(work()))
    }
}

/// Nanoseconds on the [`Clock`]. Signed, because openraft subtracts timeouts from the current time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SignedInstant(i64);

fn nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

impl rt::Instant for SignedInstant {
    fn now() -> Self {
        Clock::current().to_raft(tailwater_shards::now())
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        let nanos = i64::try_from(duration.as_nanos()).ok()?;
        self.0.checked_add(nanos).map(Self)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        let nanos = i64::try_from(duration.as_nanos()).ok()?;
        self.0.checked_sub(nanos).map(Self)
    }
}

impl From<SignedInstant> for Instant {
    fn from(instant: SignedInstant) -> Self {
        Clock::current().to_shard(instant)
    }
}

impl Add<Duration> for SignedInstant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(nanos(duration)))
    }
}

impl Sub<Duration> for SignedInstant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(nanos(duration)))
    }
}

impl Sub for SignedInstant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0).max(0).cast_unsigned())
    }
}

impl AddAssign<Duration> for SignedInstant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl SubAssign<Duration> for SignedInstant {
    fn sub_assign(&mut self, duration: Duration) {
        *self = *self - duration;
    }
}

/// The shard's random numbers, which come from the seed in a simulation.
pub(crate) struct ShardRng;

impl rand::TryRng for ShardRng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(random_u64() as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(random_u64())
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        for chunk in bytes.chunks_mut(8) {
            chunk.copy_from_slice(&random_u64().to_le_bytes()[..chunk.len()]);
        }
        Ok(())
    }
}

/// A handle to a task that, unlike a [`Task`], keeps running when the handle is dropped.
pub(crate) struct JoinHandle<T: 'static>(Option<Task<T>>);

impl<T> Future for JoinHandle<T> {
    type Output = Result<T, TaskPanicked>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let task = self.0.as_mut().expect("the task is taken only on drop");
        task.poll_unpin(cx)
    }
}

impl<T> Drop for JoinHandle<T> {
    fn drop(&mut self) {
        if let Some(task) = self.0.take() {
            task.detach();
        }
    }
}

thread_local! {
    /// Tells the [`Timeout`] that is being polled that its future is waiting in
    /// [`without_timeout`].
    static IGNORES_DEADLINE: Cell<bool> = const { Cell::new(false) };
}

/// Runs `future`, which must limit its own duration, without the timeout that openraft has put
/// around the caller.
pub(crate) async fn without_timeout<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    std::future::poll_fn(|cx| {
        let polled = future.as_mut().poll(cx);
        IGNORES_DEADLINE.set(polled.is_pending());
        polled
    })
    .await
}

/// A future with a deadline.
pub(crate) struct Timeout<F> {
    future: Pin<Box<F>>,
    deadline: Sleep,
}

impl<F: Future> Future for Timeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        // `without_timeout` sets the flag during this poll if the future is waiting inside it.
        IGNORES_DEADLINE.set(false);
        let polled = self.future.poll_unpin(cx);
        let ignores_deadline = IGNORES_DEADLINE.take();
        match polled {
            Poll::Ready(output) => Poll::Ready(Ok(output)),
            Poll::Pending if ignores_deadline => Poll::Pending,
            Poll::Pending => self.deadline.poll_unpin(cx).map(|()| Err(Elapsed)),
        }
    }
}

/// A mutex that can be held across an await.
pub(crate) struct AsyncMutex<T>(Mutex<T>);

impl<T: 'static> rt::Mutex<T> for AsyncMutex<T> {
    type Guard<'a> = MutexGuard<'a, T>;

    fn new(value: T) -> Self {
        Self(Mutex::new(value))
    }

    fn lock(&self) -> impl Future<Output = Self::Guard<'_>> {
        self.0.lock()
    }
}
