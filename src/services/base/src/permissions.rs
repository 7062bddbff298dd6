//! Caches what the broker's ACLs allow one login, which is one set of credentials, to do. Services
//! use it to authorize a request without a round trip to the broker.
//!
//! The broker reports the authorized operations on topics and on the cluster (KIP-430), and
//! [`Permissions`] reuses each response for five seconds. Concurrent misses queue for one Kafka
//! client, and look in the cache again when they get it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{LazyLock, Mutex};
use std::time::Duration;

use tailwater_client::{Client, Tokio};
use tailwater_security::Operation;
use tokio::time::{Instant, timeout};

use crate::connector::Connector;
use crate::{Quota, QuotaPermit, ServiceError, lock};

/// The time for which a change of ACLs can go unnoticed.
const AGE_MAX: Duration = Duration::from_secs(5);
/// One permit for each cached topic in this process. Further topics are requested each time.
static CACHED: LazyLock<Quota> = LazyLock::new(|| Quota::new(256 << 10));
const TOPICS_PER_REQUEST_MAX: usize = 500;
/// Time allowed for one request to the broker, including the wait for earlier ones.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(10);
const CLIENT_IDLE_MAX: Duration = Duration::from_secs(30);
const TIMED_OUT: ServiceError =
    ServiceError::Busy("permission checks, or the broker does not respond");

/// The operations that were allowed on one resource at the time `requested`.
struct Entry {
    operations: Vec<Operation>,
    requested: Instant,
}

impl Entry {
    fn get(&self, now: Instant) -> Option<Vec<Operation>> {
        (now < self.requested + AGE_MAX).then(|| self.operations.clone())
    }
}

/// A Kafka client, or `None` while there is no connection.
type ClientSlot = Option<UsedClient>;

struct UsedClient {
    client: Client<Tokio>,
    last_used: Instant,
}

#[derive(Default)]
pub(crate) struct Permissions {
    topics: Mutex<HashMap<String, (Entry, QuotaPermit)>>,
    cluster: Mutex<Option<Entry>>,
    /// The client for these requests, and its last use. The lock makes concurrent misses share one
    /// request. The client is not from the pool, because the requests that wait here may hold all
    /// of the pool's clients.
    client: tokio::sync::Mutex<ClientSlot>,
}

/// Returns whether Kafka accepts `name` for a topic.
#[must_use]
pub fn is_legal_topic_name(name: &str) -> bool {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    (1..=249).contains(&name.len()) && name != "." && name != ".." && name.bytes().all(is_legal)
}

/// Returns the client in `slot`, after connecting if the slot is empty, and marks it as used.
async fn connected<'a>(
    slot: &'a mut ClientSlot,
    kafka: &Connector,
) -> Result<&'a mut Client<Tokio>, ServiceError> {
    let client = match slot.take() {
        Some(used) => used.client,
        None => kafka.connect().await.map_err(ServiceError::unverified)?,
    };
    let used = slot.insert(UsedClient {
        client,
        last_used: Instant::now(),
    });
    Ok(&mut used.client)
}

impl Permissions {
    /// Returns the allowed operations on each of `topics`, in the same order. The cache entries
    /// count as those of `principal`.
    pub(crate) async fn topics(
        &self,
        kafka: &Connector,
        principal: &str,
        topics: &[&str],
    ) -> Result<Vec<Vec<Operation>>, ServiceError> {
        let mut all = Vec::with_capacity(topics.len());
        for chunk in topics.chunks(TOPICS_PER_REQUEST_MAX) {
            // This is `None` if any topic of the chunk misses the cache.
            let cached: Option<Vec<_>> = self.cached(chunk).into_iter().collect();
            all.extend(match cached {
                Some(cached) => cached,
                None => {
                    let refresh = Box::pin(self.refresh(kafka, principal, chunk));
                    let refreshed = timeout(REFRESH_TIMEOUT, refresh);
                    refreshed.await.map_err(|_| TIMED_OUT)??
                }
            });
        }
        Ok(all)
    }

    /// Returns the cached operations of each topic, or `None` for a miss. An illegal name has no
    /// operations, and never misses.
    fn cached(&self, topics: &[&str]) -> Vec<Option<Vec<Operation>>> {
        let now = Instant::now();
        let cache = lock(&self.topics);
        let get = |topic: &&str| {
            if is_legal_topic_name(topic) {
                let (entry, _) = cache.get(*topic)?;
                entry.get(now)
            } else {
                Some(Vec::new())
            }
        };
        topics.iter().map(get).collect()
    }

    /// Requests the operations of the `topics` that are not cached, and returns those of all
    /// `topics`.
    async fn refresh(
        &self,
        kafka: &Connector,
        principal: &str,
        topics: &[&str],
    ) -> Result<Vec<Vec<Operation>>, ServiceError> {
        let mut slot = self.client.lock().await;

        // Look in the cache again, because the previous holder of the lock may have filled it.
        let cached = self.cached(topics);
        let requested = Instant::now();
        let missing = topics
            .iter()
            .zip(&cached)
            .filter(|(_, cached)| cached.is_none());
        let missing = Vec::from_iter(missing.map(|(topic, _)| *topic).collect::<BTreeSet<_>>());
        let mut fetched = BTreeMap::new();
        if !missing.is_empty() {
            let client = connected(&mut slot, kafka).await?;
            fetched = client
                .topic_operations(&missing)
                .await
                .map_err(ServiceError::unverified)?;
        }

        // Cache the results, as far as the limits allow.
        let operations_of = |topic: &str| fetched.get(topic).cloned().unwrap_or_default();
        let mut cache = lock(&self.topics);
        for topic in missing {
            cache.remove(topic);
            if let Some(permit) = CACHED.try_acquire(principal.to_owned()) {
                let entry = Entry {
                    operations: operations_of(topic),
                    requested,
                };
                cache.insert(topic.to_owned(), (entry, permit));
            }
        }

        let all = topics.iter().zip(cached);
        Ok(all
            .map(|(topic, cached)| cached.unwrap_or_else(|| operations_of(topic)))
            .collect())
    }

    pub(crate) async fn cluster(&self, kafka: &Connector) -> Result<Vec<Operation>, ServiceError> {
        let cached = || lock(&self.cluster).as_ref()?.get(Instant::now());
        if let Some(operations) = cached() {
            return Ok(operations);
        }

        let refresh = Box::pin(async {
            let mut slot = self.client.lock().await;

            // The previous holder of the lock may have filled the cache.
            if let Some(operations) = cached() {
                return Ok(operations);
            }

            let requested = Instant::now();
            let client = connected(&mut slot, kafka).await?;
            let operations = client
                .cluster_operations()
                .await
                .map_err(ServiceError::unverified)?;
            *lock(&self.cluster) = Some(Entry {
                operations: operations.clone(),
                requested,
            });
            Ok(operations)
        });
        timeout(REFRESH_TIMEOUT, refresh)
            .await
            .map_err(|_| TIMED_OUT)?
    }

    pub(crate) fn expire(&self, now: Instant) {
        lock(&self.topics).retain(|_, (entry, _)| now < entry.requested + AGE_MAX);
        if let Ok(mut slot) = self.client.try_lock() {
            slot.take_if(|used| now >= used.last_used + CLIENT_IDLE_MAX);
        }
    }
}
