//! On-demand listing of the connections, partitions or metrics of all shards, for callers outside the shards.
//!
//! A query costs a shard nothing until it is made: it then wakes a task that lists the shard's items. The caller blocks
//! its own thread for at most one second; shards that have not responded by then are omitted.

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
}

impl ShardQueries {
    pub(crate) fn new(shards: u16) -> Self {
        Self {
            connections: ShardQuery::new(usize::from(shards)),
            partitions: ShardQuery::new(usize::from(shards)),
        }
    }
}

#[derive(Debug, Default)]
struct Row {
    waker: Mutex<Option<Waker>>,
}

/// For each shard, the sequence number of the last query it served, and the result.
type Results<T> = Vec<(u64, Vec<T>)>;

/// A handle that lists items from all shards. Clones share state.
#[derive(Debug, Clone)]
pub struct ShardQuery<T> {
    inner: Arc<Inner<T>>,
}

#[derive(Debug)]
struct Inner<T> {
    /// The sequence number of the latest query.
    queried: AtomicU64,
    rows: Box<[Row]>,
    results: Mutex<Results<T>>,
    responded: Condvar,
}

impl<T: Clone> ShardQuery<T> {
    pub(crate) fn new(shards: usize) -> Self {
        let results = vec![(0, Vec::new()); shards];
        Self {
            inner: Arc::new(Inner {
                queried: AtomicU64::new(0),
                rows: (0..shards).map(|_| Row::default()).collect(),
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
        let wake = |row: &Row| {
            let waker = row.waker.lock().unwrap_or_else(PoisonError::into_inner);
            waker.as_ref().map(Waker::wake_by_ref).is_some()
        };
        // A shard that has never had a connection has no responder task yet.
        let queried: Vec<bool> = inner.rows.iter().map(wake).collect();
        let results = inner.results.lock().unwrap_or_else(PoisonError::into_inner);
        let is_missing = |results: &mut Results<T>| {
            let mut all = queried.iter().zip(&**results);
            all.any(|(queried, (responded, _))| *queried && *responded < number)
        };
        let waited = inner
            .responded
            .wait_timeout_while(results, timeout, is_missing);
        let (results, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let responded = results.iter().filter(|(of, _)| *of >= number);
        responded.flat_map(|(_, all)| all).cloned().collect()
    }

    /// Serves queries for `shard` forever, responding with the current result of `list`.
    pub(crate) async fn serve(self, shard: u16, list: impl AsyncFn() -> Vec<T>) {
        let inner = &*self.inner;
        let mut responded = 0;
        loop {
            responded = poll_fn(|cx| {
                let mut waker = inner.rows[usize::from(shard)]
                    .waker
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner);
                *waker = Some(cx.waker().clone());
                match inner.queried.load(Ordering::SeqCst) {
                    queried if queried > responded => Poll::Ready(queried),
                    _ => Poll::Pending,
                }
            })
            .await;
            let all = list().await;
            let mut results = inner.results.lock().unwrap_or_else(PoisonError::into_inner);
            results[usize::from(shard)] = (responded, all);
            drop(results);
            inner.responded.notify_all();
        }
    }
}
