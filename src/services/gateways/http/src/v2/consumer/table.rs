//! The consumer *instances* of this process, with their ownership, limits and expiry. An instance
//! is a Kafka consumer that a client has created through the REST Proxy v2, and operates through
//! HTTP requests.
//!
//! [`InstanceTable::insert`] starts a task for each instance. The task waits until the instance is
//! deleted, is evicted, expires or loses its credentials, and then closes it. An instance is
//! therefore closed exactly once, and a client that disconnects cannot interrupt that.
//!
//! Principals share the instances as they share connections: when the table is full, a new instance
//! evicts one of the principal that has the most.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tailwater_service::{
    Caller, LoginId, Quota, QuotaPermit, check_share, fits_outside_reserve, lock,
};
use tokio::sync::{MutexGuard, oneshot, watch};
use tokio::time::{Instant, sleep_until, timeout};

use super::instance::Instance;
use crate::v2::error::ProxyError;

const INSTANCES_MAX: usize = 512;
/// The time without a request after which an instance is deleted.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// The time for the last commit and for leaving the group.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(20);

/// The name of an instance. It includes the *login*, a hash of the creator's credentials, so no
/// caller can find or collide with another's instances.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct InstanceKey {
    pub(super) login: LoginId,
    pub(super) group: String,
    pub(super) name: String,
}

/// An instance, shared by the requests for it and by the task that closes it.
pub(super) struct SharedInstance {
    instance: tokio::sync::Mutex<Instance>,
    last_used: Mutex<Instant>,
    is_closed: watch::Sender<bool>,
}

impl SharedInstance {
    /// Waits until the earlier requests for this instance have ended.
    pub(super) async fn lock(&self) -> Result<MutexGuard<'_, Instance>, ProxyError> {
        let instance = self.instance.lock().await;
        if *self.is_closed.borrow() {
            Err(ProxyError::InstanceNotFound)
        } else {
            Ok(instance)
        }
    }

    /// Completes when the instance is deleted or expires, or its credentials are revoked.
    pub(super) async fn closed(&self) {
        // The sender is a field of `self`, so the wait cannot fail.
        let _ = self.is_closed.subscribe().wait_for(|closed| *closed).await;
    }

    /// Ends the current read, makes the last automatic commit and leaves the group.
    async fn close(&self) -> Result<(), ProxyError> {
        self.is_closed.send_replace(true);
        let closing = async { self.instance.lock().await.unsubscribe().await };
        let closed = timeout(CLOSE_TIMEOUT, Box::pin(closing)).await;
        closed.unwrap_or(Err(ProxyError::Internal("leaving the group timed out")))
    }
}

/// Completes once `last_used` is older than `idle_timeout`.
async fn expired(last_used: &Mutex<Instant>, idle_timeout: Duration) {
    loop {
        let expiry = *lock(last_used) + idle_timeout;
        if expiry <= Instant::now() {
            return;
        }
        sleep_until(expiry).await;
    }
}

/// The channel on which a request to delete an instance gets its result.
type DeleteReply = oneshot::Sender<Result<(), ProxyError>>;

struct TableEntry {
    instance: Arc<SharedInstance>,
    principal: String,
    /// Dropping this sender also closes the instance.
    delete: oneshot::Sender<DeleteReply>,
}

/// Returns the least recently used instance of the principal that has the most, if that principal
/// has more than `count_min`.
fn victim(entries: &HashMap<InstanceKey, TableEntry>, count_min: usize) -> Option<InstanceKey> {
    let mut counts = HashMap::<&str, usize>::new();
    for entry in entries.values() {
        *counts.entry(&entry.principal).or_default() += 1;
    }
    let (largest, count) = counts.into_iter().max_by_key(|(_, count)| *count)?;
    if count <= count_min {
        return None;
    }

    let owned = entries
        .iter()
        .filter(|(_, entry)| entry.principal == largest);
    let (key, _) = owned.min_by_key(|(_, entry)| *lock(&entry.instance.last_used))?;
    Some(key.clone())
}

/// All instances. Each counts against the limits until its task has closed it.
pub(super) struct InstanceTable {
    entries: Arc<Mutex<HashMap<InstanceKey, TableEntry>>>,
    /// The number of each principal's instances, which [`Self::admit`] limits.
    quota: Quota,
}

impl InstanceTable {
    pub(super) fn new() -> Self {
        Self {
            entries: Arc::default(),
            quota: Quota::unlimited(),
        }
    }

    /// Counts a further instance of `principal`, and evicts another principal's if necessary.
    /// Returns `None` if there is no room.
    fn admit(
        &self,
        entries: &mut HashMap<InstanceKey, TableEntry>,
        principal: &str,
    ) -> Option<QuotaPermit> {
        let mut usage = self.quota.counts().usage(principal);
        usage.limit = INSTANCES_MAX;
        if !fits_outside_reserve(usage, 1) {
            match victim(entries, usage.owned + 1) {
                Some(key) => drop(entries.remove(&key)),
                None => check_share(usage, principal, 1).ok()?,
            }
        }
        self.quota.try_acquire(principal.to_owned())
    }

    /// Adds an instance, and starts the task that will close it.
    pub(super) fn insert(
        &self,
        key: InstanceKey,
        instance: Instance,
        caller: Caller,
    ) -> Result<(), ProxyError> {
        let mut entries = lock(&self.entries);
        if entries.contains_key(&key) {
            return Err(ProxyError::InstanceExists(key.name));
        }
        let principal = caller.principal();
        let permit = self.admit(&mut entries, &principal);
        let permit = permit.ok_or(ProxyError::TooManyInstances)?;

        let instance = Arc::new(SharedInstance {
            instance: tokio::sync::Mutex::new(instance),
            last_used: Mutex::new(Instant::now()),
            is_closed: watch::Sender::new(false),
        });
        let (delete, deleted) = oneshot::channel();
        let entry = TableEntry {
            instance: Arc::clone(&instance),
            principal,
            delete,
        };
        entries.insert(key.clone(), entry);

        // The task holds the table weakly. When the service stops, the table is dropped, which
        // closes every instance.
        let entries = Arc::downgrade(&self.entries);
        tokio::spawn(async move {
            let reply = tokio::select! {
                reply = deleted => reply.ok(),
                () = expired(&instance.last_used, IDLE_TIMEOUT) => None,
                () = caller.revoked() => None,
            };

            // Remove the entry, unless the instance was deleted and its name now belongs to a new
            // instance.
            if let Some(entries) = entries.upgrade()
                && let Entry::Occupied(entry) = lock(&entries).entry(key)
                && Arc::ptr_eq(&entry.get().instance, &instance)
            {
                entry.remove();
            }

            let closed = instance.close().await;
            drop(permit);
            if let Err(error) = &closed {
                tracing::info!(user = caller.name(), %error, "failed to close a consumer instance");
            }
            if let Some(reply) = reply {
                // The client may have disconnected.
                let _ = reply.send(closed);
            }
        });
        Ok(())
    }

    /// Returns an instance, and postpones its expiry.
    pub(super) fn get(&self, key: &InstanceKey) -> Result<Arc<SharedInstance>, ProxyError> {
        let entries = lock(&self.entries);
        let entry = entries.get(key).ok_or(ProxyError::InstanceNotFound)?;
        *lock(&entry.instance.last_used) = Instant::now();
        Ok(Arc::clone(&entry.instance))
    }

    /// Deletes an instance, and waits for its last commit. The instance is gone even if that fails.
    pub(super) async fn delete(&self, key: &InstanceKey) -> Result<(), ProxyError> {
        let entry = lock(&self.entries).remove(key);
        let entry = entry.ok_or(ProxyError::InstanceNotFound)?;
        let (reply, closed) = oneshot::channel();
        // Both ends fail if the instance has expired at the same time.
        let _ = entry.delete.send(reply);
        closed.await.unwrap_or(Err(ProxyError::InstanceNotFound))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn expires_only_after_the_idle_timeout() {
        let last_used = Mutex::new(Instant::now());
        assert!(expired(&last_used, IDLE_TIMEOUT).now_or_never().is_none());
        expired(&last_used, Duration::from_millis(1)).await;
    }
}
