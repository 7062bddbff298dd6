//! A pool of Kafka clients that are authenticated as one user, so that a request need not connect
//! and authenticate again.
//!
//! Each login (a set of accepted credentials) and each console session owns a [`ClientPool`]. A
//! request borrows a client with [`ClientPool::take`], and returns it by dropping the
//! [`PooledClient`]. The clients in use are limited for each pool, and the pools' owners share the
//! limits on all clients in use and on the idle clients of the process.

use std::ops::{Deref, DerefMut};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use tailwater_client::{Client, Error, Tokio};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use crate::{Budget, BudgetPermit, Quota, QuotaPermit, lock};

/// Maximum clients of one pool. Further requests wait for up to [`QUEUE_TIMEOUT`].
pub(crate) const CLIENTS_MAX: usize = 32;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// The age at which a client is no longer reused, which limits how stale its cached metadata can
/// be. A broker checks credentials only for new connections, so this is also how long a deleted
/// user keeps access to the console.
const CLIENT_AGE_MAX: Duration = Duration::from_secs(30);
/// One permit for each idle client in this process. Further ones are closed after use.
static IDLE: LazyLock<Quota> = LazyLock::new(|| Quota::new(256));

struct IdleClient {
    client: Client<Tokio>,
    opened: Instant,
    _permit: QuotaPermit,
}

/// Kafka clients that have the same credentials. Each is reused for up to 30 seconds.
pub struct ClientPool {
    idle: Mutex<Vec<IdleClient>>,
    in_use: Arc<Semaphore>,
    shared_limit: &'static Budget,
}

/// A Kafka client that is authenticated as the caller. It returns to its pool when dropped.
pub struct PooledClient {
    /// `None` only during the drop.
    client: Option<Client<Tokio>>,
    opened: Instant,
    pool: Arc<ClientPool>,
    owner: String,
    _permits: (OwnedSemaphorePermit, BudgetPermit),
}

impl ClientPool {
    /// Creates an empty pool. Each client in use holds a permit of `shared_limit`, which other
    /// pools may share.
    #[must_use]
    pub fn new(shared_limit: &'static Budget) -> Arc<Self> {
        Arc::new(Self {
            idle: Mutex::default(),
            in_use: Arc::new(Semaphore::new(CLIENTS_MAX)),
            shared_limit,
        })
    }

    /// Returns an idle client, or awaits `connect`, which must use the same credentials in every
    /// call. The client counts in the share of `owner`.
    ///
    /// # Errors
    /// Fails like `connect`, or with `busy` of the resource's name after waiting 10 seconds at a
    /// limit of clients.
    pub async fn take<E: From<Error>>(
        self: &Arc<Self>,
        owner: &str,
        connect: impl Future<Output = Result<Client<Tokio>, Error>>,
        busy: fn(&'static str) -> E,
    ) -> Result<PooledClient, E> {
        let permits = async {
            let of_pool = Arc::clone(&self.in_use).acquire_owned().await.ok()?;
            let shared = self.shared_limit.acquire(owner, 1).await;
            Some((of_pool, shared))
        };
        let permits = timeout(QUEUE_TIMEOUT, permits).await.ok().flatten();
        let permits = permits.ok_or_else(|| busy("Kafka clients"))?;

        self.expire(Instant::now());
        let idle = lock(&self.idle)
            .pop()
            .map(|idle| (idle.client, idle.opened));
        let (client, opened) = match idle {
            Some(idle) => idle,
            None => (connect.await?, Instant::now()),
        };
        Ok(PooledClient {
            client: Some(client),
            opened,
            pool: Arc::clone(self),
            owner: owner.to_owned(),
            _permits: permits,
        })
    }

    /// Closes the idle clients that are too old at `now`. The owner calls this periodically.
    pub fn expire(&self, now: Instant) {
        lock(&self.idle).retain(|idle| now < idle.opened + CLIENT_AGE_MAX);
    }
}

impl Deref for PooledClient {
    type Target = Client<Tokio>;

    fn deref(&self) -> &Self::Target {
        self.client
            .as_ref()
            .expect("the client is present until the drop")
    }
}

impl DerefMut for PooledClient {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.client
            .as_mut()
            .expect("the client is present until the drop")
    }
}

impl Drop for PooledClient {
    fn drop(&mut self) {
        // The client can be reused even after a cancelled call, because it replaces the affected
        // connection by itself.
        if let Some(client) = self.client.take()
            && let Some(permit) = IDLE.try_acquire(std::mem::take(&mut self.owner))
        {
            lock(&self.pool.idle).push(IdleClient {
                client,
                opened: self.opened,
                _permit: permit,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn owner_cannot_multiply_its_share_with_more_pools() {
        static LIMIT: LazyLock<Budget> = LazyLock::new(|| Budget::new(3));
        let connects_at_once = |owner| {
            let error = |text: &str| Error::Usage(text.to_owned());
            let pool = ClientPool::new(&LIMIT);
            pool.take(owner, async { Err(error("no broker")) }, error)
                .now_or_never()
                .is_some()
        };
        let _in_another_pool = LIMIT.acquire("greedy", 1).await;
        assert!(!connects_at_once("greedy"));
        assert!(connects_at_once("other"));
    }
}
