//! Consumers and producers that a command needs to itself for one request.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use tailwater_client::{Client, Tokio};
use tailwater_service::{Budget, Caller, LoginId, ServiceError, lock};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use crate::error::Result;

/// The most clients in use, in total and by one user. Further commands wait for up to [`QUEUE_TIMEOUT`].
const LEASES_MAX: usize = 128;
const USER_LEASES_MAX: usize = 16;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// At this number of idle clients, the longest-idle one is closed.
const IDLE_MAX: usize = 64;

/// The consumers or producers of all logins. [`Caller::client`] only lends a client, but these must own theirs.
pub(crate) struct Pool<T> {
    create: fn(Client<Tokio>) -> T,
    leases: Budget,
    idle: Mutex<VecDeque<(LoginId, T)>>,
}

/// A client in use. It is closed unless it is given to [`Pool::release`], so none is reused after a failure.
pub(crate) struct Lease<T> {
    pub(crate) client: T,
    login: LoginId,
    _permits: [OwnedSemaphorePermit; 2],
}

impl<T> Pool<T> {
    pub(crate) fn new(create: fn(Client<Tokio>) -> T) -> Self {
        Self {
            create,
            leases: Budget::with_share(LEASES_MAX, USER_LEASES_MAX),
            idle: Mutex::default(),
        }
    }

    /// Returns a client with the caller's credentials.
    pub(crate) async fn acquire(&self, caller: &Caller) -> Result<Box<Lease<T>>> {
        let permits = timeout(QUEUE_TIMEOUT, self.leases.acquire(&caller.principal(), 1)).await;
        let permits = permits.map_err(|_| ServiceError::Busy("Kafka clients"))?;
        let login = caller.login_id();
        let client = match self.take_idle(login) {
            Some(client) => client,
            None => (self.create)(Box::pin(caller.connect()).await?),
        };
        Ok(Box::new(Lease {
            client,
            login,
            _permits: permits,
        }))
    }

    fn take_idle(&self, login: LoginId) -> Option<T> {
        let mut idle = lock(&self.idle);
        let index = idle.iter().position(|(owner, _)| *owner == login)?;
        Some(idle.remove(index)?.1)
    }

    pub(crate) fn release(&self, lease: Lease<T>) {
        let mut idle = lock(&self.idle);
        idle.truncate(IDLE_MAX - 1);
        idle.push_front((lease.login, lease.client));
    }
}
