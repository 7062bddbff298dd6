//! Runs a request's blocking work on a thread, and shares the threads fairly among principals.
//!
//! [`WorkerPool::run`] takes a permit from the principal's share of a [`Budget`], and then uses
//! tokio's `spawn_blocking`. A pool therefore owns no threads, and only limits how many are in use.
//! A thread cannot be interrupted, so long work polls its [`Cancellation`].

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use tokio::time::timeout;

use crate::{Budget, ServiceError};

/// The size of a pool, as a multiple of what one principal can use. Principals get less while the
/// pool is more than half full.
const POOL_SHARES: usize = 8;
/// One principal's concurrent calls of other services.
const CALLS_PER_PRINCIPAL_MAX: usize = 16;
/// The longest wait for a thread.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// A principal's share is one thread for each CPU, from 2 to 16. That is enough to use an idle
/// machine, and more threads would only delay other principals.
static COMPUTE: LazyLock<Budget> = LazyLock::new(|| {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let share = cpus.clamp(2, 16);
    Budget::new(POOL_SHARES * share).with_owner_max(share)
});
static CALLS: LazyLock<Budget> = LazyLock::new(|| {
    let share = CALLS_PER_PRINCIPAL_MAX;
    Budget::new(POOL_SHARES * share).with_owner_max(share)
});

/// A set of threads that all services of the process share.
///
/// The pools are separate because a service that is called may need a thread to respond. With one
/// pool, its callers could hold all threads while they wait for it.
#[derive(Debug, Clone, Copy)]
pub enum WorkerPool {
    /// For work that waits for nothing.
    Compute,
    /// For work that may wait for another service.
    Calls,
}

/// Tells blocking work whether its result is still wanted.
#[derive(Debug, Clone, Default)]
pub struct Cancellation(Arc<AtomicBool>);

impl Cancellation {
    /// Checks that the caller is still waiting. Long work calls this between its steps.
    ///
    /// # Errors
    /// Fails once the caller has disconnected or timed out.
    pub fn check(&self) -> Result<(), ServiceError> {
        if self.0.load(Ordering::Relaxed) {
            Err(ServiceError::TimedOut)
        } else {
            Ok(())
        }
    }
}

struct CancelOnDrop(Cancellation);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.0.store(true, Ordering::Relaxed);
    }
}

impl WorkerPool {
    /// Runs `work` once [`principal`](crate::Caller::principal) has a thread left of its share.
    /// Dropping the future cancels the work, which keeps its thread until it returns.
    ///
    /// # Errors
    /// Fails with status 503 after waiting 10 seconds for a thread, and with 500 if `work` panics.
    pub async fn run<T: Send + 'static>(
        self,
        principal: &str,
        work: impl FnOnce(&Cancellation) -> T + Send + 'static,
    ) -> Result<T, ServiceError> {
        let threads = match self {
            Self::Compute => &COMPUTE,
            Self::Calls => &CALLS,
        };
        let permit = timeout(QUEUE_TIMEOUT, threads.acquire(principal, 1)).await;
        let permit = permit.map_err(|_| ServiceError::Busy("worker threads"))?;

        let cancellation = Cancellation::default();
        let _guard = CancelOnDrop(cancellation.clone());
        let job = tokio::task::spawn_blocking(move || {
            // The work continues if the future is dropped, so it keeps the permit.
            let _permit = permit;
            work(&cancellation)
        });
        job.await.map_err(|_| ServiceError::Internal)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::runtime::Handle;
    use tokio::task::JoinSet;

    use super::WorkerPool::{Calls, Compute};
    use super::*;

    #[tokio::test]
    async fn greedy_principal_delays_no_other_and_its_work_ends_when_it_leaves() {
        let until_cancelled = |cancellation: &Cancellation| {
            while cancellation.check().is_ok() {
                std::thread::sleep(Duration::from_millis(1));
            }
        };
        let greedy = (0..1000).map(|_| Compute.run("greedy", until_cancelled));
        let greedy: JoinSet<_> = greedy.collect();
        tokio::task::yield_now().await;
        Compute.run("other", |_| ()).await.unwrap();
        drop(greedy);
        Compute.run("greedy", |_| ()).await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn callers_of_a_service_leave_it_threads_to_respond() {
        let call = |_: &Cancellation| Handle::current().block_on(Compute.run("proxy", |_| ()));
        for result in join_all((0..200).map(|_| Calls.run("proxy", call))).await {
            result.unwrap().unwrap();
        }
    }
}
