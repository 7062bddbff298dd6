//! Lets callers on other threads, such as the admin API, list the connections, partitions or
//! metrics of all *shards* (the server's threads). Only a shard can read its own state.
//!
//! Each shard runs a responder task ([`ShardQuery::serve`]), which costs nothing while it sleeps. A
//! caller ([`ShardQuery::take`]) increments a sequence number and wakes the responders, each of
//! which stores its shard's items under that number. The caller blocks its own thread for at most
//! one second, and omits the shards that have not responded by then.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;

use tailwater_partition::PartitionStats;

/// The maximum time that a query waits for all shards.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// A snapshot of one connection, for the admin API.
#[derive(Debug, Clone)]
pub struct ConnectionInfo {
    /// The shard that serves the connection.
    pub shard: u16,
    /// The client's address.
    pub peer: Option<SocketAddr>,
    /// The client ID.
    pub client: Arc<str>,
    /// The principal, as `User:NAME`; empty before authentication.
    pub user: Arc<str>,
    /// Time since the connection was opened.
    pub open_for: Duration,
    /// Time since the last activity; `None` while a request is in flight.
    pub idle_for: Option<Duration>,
    /// The number of completed requests.
    pub requests: u64,
    /// Bytes received.
    pub received: u64,
    /// Bytes sent.
    pub sent: u64,
    /// Bytes of the shard's request and response memory that the connection holds.
    pub held: u64,
}

/// The queries available to the admin API.
#[derive(Debug, Clone)]
pub struct ShardQueries {
    /// Lists connections.
    pub connections: ShardQuery<ConnectionInfo>,
    /// Lists partitions, each with the shard that owns it.
    pub partitions: ShardQuery<(u16, PartitionStats)>,
    /// Lists shards, each with its number of partitions.
    pub partition_counts: ShardQuery<(u16, usize)>,
}

impl ShardQueries {
    pub(crate) fn new(shards: u16) -> Self {
        Self {
            connections: ShardQuery::new(usize::from(shards)),
            partitions: ShardQuery::new(usize::from(shards)),
            partition_counts: ShardQuery::new(usize::from(shards)),
        }
    }
}

/// The handle to one shard's responder task. The waker is `None` until that task has started.
#[derive(Debug, Default)]
struct Responder {
    waker: Mutex<Option<Waker>>,
}

/// One shard's response to the last query that it served.
#[derive(Debug, Clone)]
struct ShardResult<T> {
    /// The sequence number of that query.
    query: u64,
    items: Vec<T>,
}

/// The results, indexed by shard.
type Results<T> = Vec<ShardResult<T>>;

/// A handle that lists items from all shards. Clones share state.
#[derive(Debug, Clone)]
pub struct ShardQuery<T> {
    inner: Arc<Inner<T>>,
}

#[derive(Debug)]
struct Inner<T> {
    /// The sequence number of the latest query.
    queried: AtomicU64,
    responders: Box<[Responder]>,
    results: Mutex<Results<T>>,
    responded: Condvar,
}

impl<T: Clone> ShardQuery<T> {
    pub(crate) fn new(shards: usize) -> Self {
        let results = vec![
            ShardResult {
                query: 0,
                items: Vec::new()
            };
            shards
        ];
        Self {
            inner: Arc::new(Inner {
                queried: AtomicU64::new(0),
                responders: (0..shards).map(|_| Responder::default()).collect(),
                results: Mutex::new(results),
                responded: Condvar::new(),
            }),
        }
    }

    /// Queries all shards, blocking for at most one second. Must not be called on a shard thread.
    pub fn take(&self) -> Vec<T> {
        self.take_within(QUERY_TIMEOUT)
    }

    /// Like [`Self::take`], with the given timeout.
    pub(crate) fn take_within(&self, timeout: Duration) -> Vec<T> {
        let inner = &*self.inner;
        let number = inner.queried.fetch_add(1, Ordering::SeqCst) + 1;

        // Wake the responders. A shard that has never had a connection has no responder for
        // connections yet, and is not waited for.
        let mut is_woken = Vec::with_capacity(inner.responders.len());
        for responder in &inner.responders {
            let waker = responder
                .waker
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            if let Some(waker) = &*waker {
                waker.wake_by_ref();
            }
            is_woken.push(waker.is_some());
        }

        // Wait until every woken shard has answered this query or a later query.
        let results = inner.results.lock().unwrap_or_else(PoisonError::into_inner);
        let is_missing = |results: &mut Results<T>| {
            let mut shards = is_woken.iter().zip(&**results);
            shards.any(|(is_woken, result)| *is_woken && result.query < number)
        };
        let waited = inner
            .responded
            .wait_timeout_while(results, timeout, is_missing);
        let (results, _) = waited.unwrap_or_else(PoisonError::into_inner);

        let current = results.iter().filter(|result| result.query >= number);
        current.flat_map(|result| &result.items).cloned().collect()
    }

    /// Serves queries for `shard` forever, responding with the current result of `list`.
    pub(crate) async fn serve(self, shard: u16, list: impl AsyncFn() -> Vec<T>) {
        let inner = &*self.inner;
        let mut responded = 0;
        loop {
            // Wait for a query that is newer than the last response.
            responded = poll_fn(|cx| {
                let mut waker = inner.responders[usize::from(shard)]
                    .waker
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner);
                *waker = Some(cx.waker().clone());
                let queried = inner.queried.load(Ordering::SeqCst);
                if queried > responded {
                    Poll::Ready(queried)
                } else {
                    Poll::Pending
                }
            })
            .await;

            let items = list().await;
            let mut results = inner.results.lock().unwrap_or_else(PoisonError::into_inner);
            results[usize::from(shard)] = ShardResult {
                query: responded,
                items,
            };
            drop(results);
            inner.responded.notify_all();
        }
    }
}
