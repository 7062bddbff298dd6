//! On-demand listing of the connections or partitions of all shards, for callers outside the shards.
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
type Answers<T> = Vec<(u64, Vec<T>)>;

/// A handle that lists items from all shards. Clones share state.
#[derive(Debug, Clone)]
pub struct ShardQuery<T> {
    inner: Arc<Inner<T>>,
}

#[derive(Debug)]
struct Inner<T> {
    /// The sequence number of the latest query.
    asked: AtomicU64,
    rows: Box<[Row]>,
    answers: Mutex<Answers<T>>,
    responded: Condvar,
}

impl<T: Clone> ShardQuery<T> {
    pub(crate) fn new(shards: usize) -> Self {
        let answers = vec![(0, Vec::new()); shards];
        Self {
            inner: Arc::new(Inner {
                asked: AtomicU64::new(0),
                rows: (0..shards).map(|_| Row::default()).collect(),
                answers: Mutex::new(answers),
                responded: Condvar::new(),
            }),
        }
    }

    /// Queries all shards, blocking for at most one second. Must not be called on a shard thread.
    pub fn take(&self) -> Vec<T> {
        let inner = &*self.inner;
        let number = inner.asked.fetch_add(1, Ordering::SeqCst) + 1;
        let wake = |row: &Row| {
            let waker = row.waker.lock().unwrap_or_else(PoisonError::into_inner);
            waker.as_ref().map(Waker::wake_by_ref).is_some()
        };
        // A shard that has never had a connection has no responder task yet.
        let asked: Vec<bool> = inner.rows.iter().map(wake).collect();
        let answers = inner.answers.lock().unwrap_or_else(PoisonError::into_inner);
        let is_missing = |answers: &mut Answers<T>| {
            let mut all = asked.iter().zip(&**answers);
            all.any(|(asked, (responded, _))| *asked && *responded < number)
        };
        let waited = inner
            .responded
            .wait_timeout_while(answers, QUERY_TIMEOUT, is_missing);
        let (answers, _) = waited.unwrap_or_else(PoisonError::into_inner);
        let responded = answers.iter().filter(|(of, _)| *of >= number);
        responded.flat_map(|(_, all)| all).cloned().collect()
    }

    /// Serves queries for `shard` forever, responding with the current result of `list`.
    pub(crate) async fn answer(self, shard: u16, list: impl Fn() -> Vec<T>) {
        let inner = &*self.inner;
        let mut responded = 0;
        loop {
            responded = poll_fn(|cx| {
                let mut waker = inner.rows[usize::from(shard)]
                    .waker
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner);
                *waker = Some(cx.waker().clone());
                match inner.asked.load(Ordering::SeqCst) {
                    asked if asked > responded => Poll::Ready(asked),
                    _ => Poll::Pending,
                }
            })
            .await;
            let all = list();
            let mut answers = inner.answers.lock().unwrap_or_else(PoisonError::into_inner);
            answers[usize::from(shard)] = (responded, all);
            drop(answers);
            inner.responded.notify_all();
        }
    }
}
