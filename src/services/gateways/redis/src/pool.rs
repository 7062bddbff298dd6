//! Pools of Kafka consumers and producers, for Redis commands that need exclusive use of one.
//!
//! A pooled client belongs to a *login*, which is all connections with the same credentials.
//! [`Pool::acquire`] reuses an idle client of the caller's login, or connects a new one.
//! [`Pool::release`] keeps the client for a later command.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use tailwater_client::{Client, Tokio};
use tailwater_service::{Budget, BudgetPermit, Caller, LoginId, ServiceError, lock};
use tokio::time::timeout;

use crate::error::Result;

/// The limits on clients in use, in total and for one user. At a limit, a command waits for up to
/// [`QUEUE_TIMEOUT`].
const LEASES_MAX: usize = 128;
const USER_LEASES_MAX: usize = 16;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

/// The consumers or the producers of all logins. They cannot use [`Caller::client`], which only
/// lends a Kafka client, because a consumer or a producer must own its client.
pub(crate) struct Pool<T> {
    create: fn(Client<Tokio>) -> T,
    reads_uncommitted: bool,
    leases: Budget,
    /// At this number of idle clients, the longest-idle one is closed.
    idle_max: usize,
    /// The idle clients with their owners, most recently used first.
    idle: Mutex<VecDeque<(LoginId, T)>>,
}

/// A client in use. Dropping the lease closes the client, so a client is never reused after a
/// failure. [`Pool::release`] keeps it.
pub(crate) struct Lease<T> {
    pub(crate) client: T,
    login: LoginId,
    _permit: BudgetPermit,
}

impl<T> Pool<T> {
    pub(crate) fn new(create: fn(Client<Tokio>) -> T, idle_max: usize) -> Self {
        Self {
            create,
            reads_uncommitted: false,
            idle_max,
            leases: Budget::new(LEASES_MAX).with_owner_max(USER_LEASES_MAX),
            idle: Mutex::default(),
        }
    }

    /// Lets the clients see the records of open transactions.
    pub(crate) fn reading_uncommitted(self) -> Self {
        Self {
            reads_uncommitted: true,
            ..self
        }
    }

    /// Returns a client with the caller's credentials.
    pub(crate) async fn acquire(&self, caller: &Caller) -> Result<Box<Lease<T>>> {
        let permit = timeout(QUEUE_TIMEOUT, self.leases.acquire(&caller.principal(), 1)).await;
        let permit = permit.map_err(|_| ServiceError::Busy("Kafka clients"))?;

        let login = caller.login_id();
        let client = match self.take_idle(login) {
            Some(client) => client,
            None => (self.create)(Box::pin(self.connect(caller)).await?),
        };
        Ok(Box::new(Lease {
            client,
            login,
            _permit: permit,
        }))
    }

    async fn connect(&self, caller: &Caller) -> Result<Client<Tokio>> {
        if !self.reads_uncommitted {
            return Ok(caller.connect().await?);
        }
        let mut config = caller.kafka()?;
        config.reads_uncommitted = true;
        let connected = Client::connect(Tokio, config).await;
        Ok(connected.map_err(ServiceError::from)?)
    }

    fn take_idle(&self, login: LoginId) -> Option<T> {
        let mut idle = lock(&self.idle);
        let index = idle.iter().position(|(owner, _)| *owner == login)?;
        let (_, client) = idle.remove(index)?;
        Some(client)
    }

    pub(crate) fn release(&self, lease: Lease<T>) {
        let mut idle = lock(&self.idle);
        idle.truncate(self.idle_max - 1);
        idle.push_front((lease.login, lease.client));
    }
}
