//! Requests to the object store, with hedging, timeouts, retries, counters and failure logs.
//!
//! A [`Client`] moves stored bytes, and knows nothing about their format. Every request goes
//! through [`Client::request`]. Before a shard's first put, the client probes that the store
//! honours create-only puts, because fencing depends on them.
//!
//! A request has up to three *attempts*, one after the other. An attempt that takes unusually long
//! sends *hedges*, which are concurrent duplicates (see [`crate::latency`]). Writes are hedged too.
//! The duplicate that loses may take effect later, as any write may whose attempt has failed.
//!
//! An object is written as a list of *frames*, the checksummed parts that [`envelope`] produces.
//! Each [`Lane`], a class of requests with its own priority, has its own client.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, TryStreamExt, stream};
use tailwater_shards::object_store::{Lane, ObjectError, ObjectErrorKind, ObjectFuture, PutMode};
use tailwater_shards::{Counter, Instant, count, count_many, now, sleep, timeout};

use crate::error::Condition;
use crate::latency::{LatencyModel, Operation, RequestClass};
use crate::names::Names;
use crate::{RemoteConfig, RemoteError, envelope};

/// The pauses before the retries of a request that found the store unavailable. Longer outages are
/// left to callers.
const RETRY_BACKOFFS: [Duration; 2] = [Duration::from_millis(50), Duration::from_millis(250)];
/// The most hedges of one attempt.
const HEDGES_MAX: usize = 2;
/// The time without a response after which a request is reported as slow.
const SLOW_REQUEST: Duration = Duration::from_secs(10);
/// The least time between two log messages about the same condition.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The empty object with which [`Client::probe`] tests the store.
const PROBE_OBJECT: &str = "probe";
const CONCURRENT_DELETES: usize = 16;
/// The most names that [`Client::list_all`] returns. Beyond it, the listing fails.
const LISTED_NAMES_MAX: usize = 1 << 20;
/// The most pages of one listing, beyond which it fails. That many full pages of 16 MiB pieces
/// would name more than a petabyte.
const LISTED_PAGES_MAX: u32 = 100_000;

/// One shard's access to the stored bytes of a cluster's objects.
pub(crate) struct Client {
    pub(crate) config: RemoteConfig,
    pub(crate) names: Names,
    pub(crate) status: Rc<StoreStatus>,
    /// The latency of this lane, which includes the wait in its queue.
    latency: RefCell<LatencyModel>,
}

/// What a shard's clients of all lanes know about the store.
#[derive(Default)]
pub(crate) struct StoreStatus {
    /// Whether the store is known to honour create-only puts.
    has_passed_probe: Cell<bool>,
    last_logged: RefCell<BTreeMap<Counter, Instant>>,
    /// The time of the last error that was returned to a caller, as opposed to being retried
    /// successfully.
    pub(crate) failed_at: Cell<Option<Instant>>,
    /// The last time that a request exceeded [`SLOW_REQUEST`].
    pub(crate) slow_at: Cell<Option<Instant>>,
}

impl Client {
    /// Creates a client for each of [`Lane::ALL`].
    pub(crate) fn for_each_lane(mut config: RemoteConfig, names: Names) -> [Self; Lane::ALL.len()] {
        let status = Rc::default();
        Lane::ALL.map(|lane| {
            if let Some(store) = config.store.in_lane(lane) {
                config.store = store;
            }
            Self {
                config: config.clone(),
                names,
                status: Rc::clone(&status),
                latency: RefCell::default(),
            }
        })
    }

    /// Counts a condition, and returns whether it is time to log it again.
    fn count_condition(&self, counter: Counter) -> bool {
        count(counter);
        let mut last_logged = self.status.last_logged.borrow_mut();
        let is_due = last_logged
            .get(&counter)
            .is_none_or(|at| at.elapsed() >= LOG_INTERVAL);
        if is_due {
            last_logged.insert(counter, now());
        }
        is_due
    }

    /// Counts and logs an error where it is detected, and returns it.
    pub(crate) fn report(&self, error: RemoteError) -> RemoteError {
        let is_transient = matches!(
            error,
            RemoteError::Unavailable { .. } | RemoteError::Conflict { .. }
        );
        if !is_transient {
            self.status.failed_at.set(Some(now()));
        }

        if let Some(Condition { counter, message }) = error.condition()
            && self.count_condition(counter)
        {
            let url = &self.config.url;
            if is_transient {
                tracing::warn!(%url, %error, "{message}");
            } else {
                tracing::error!(%url, %error, "{message}");
            }
        }
        error
    }

    /// Sends a request with hedges and retries. Counts and logs a slow request, and every failure
    /// except failures of the `expected` kind.
    async fn request<T>(
        &self,
        class: RequestClass,
        name: &str,
        expected: Option<ObjectErrorKind>,
        send: impl Fn() -> ObjectFuture<T>,
    ) -> Result<T, RemoteError> {
        let mut response = Box::pin(self.send_with_retries(class, name, expected, &send));
        if let Ok(result) = timeout(SLOW_REQUEST, &mut response).await {
            return result;
        }

        self.status.slow_at.set(Some(now()));
        if self.count_condition(Counter::RemoteSlowRequests) {
            tracing::warn!(
                url = %self.config.url,
                object = name,
                waited = ?SLOW_REQUEST,
                "remote storage is slow"
            );
        }
        response.await
    }

    /// Makes attempts until one succeeds, fails for good, or was the last.
    async fn send_with_retries<T>(
        &self,
        class: RequestClass,
        name: &str,
        expected: Option<ObjectErrorKind>,
        send: &dyn Fn() -> ObjectFuture<T>,
    ) -> Result<T, RemoteError> {
        let timeout_max = Duration::from_millis(self.config.request_timeout_ms);
        let mut backoffs = RETRY_BACKOFFS.iter();
        let mut expired_timeout = Duration::ZERO;
        loop {
            let patience = (self.latency.borrow_mut()).begin_attempt(class, expired_timeout);
            let limit = patience.timeout.min(timeout_max);
            let response = self.send_hedged(class, patience.hedge_delay, send);

            let error = match timeout(limit, response).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(error)) if Some(error.kind) == expected => {
                    return Err(RemoteError::from_store(name, error));
                }
                Ok(Err(error)) => error,
                Err(_) => {
                    expired_timeout = limit;
                    self.latency.borrow_mut().record_timeout(class, limit);
                    let detail = format!("no response in {} ms", limit.as_millis());
                    ObjectError::new(ObjectErrorKind::Unavailable, detail)
                }
            };

            let error = self.report(RemoteError::from_store(name, error));
            match (&error, backoffs.next()) {
                (RemoteError::Unavailable { .. }, Some(backoff)) => sleep(*backoff).await,
                _ => {
                    self.status.failed_at.set(Some(now()));
                    return Err(error);
                }
            }
        }
    }

    /// Sends a request, and a hedge whenever the doubling `hedge_delay` passes without a response.
    /// Returns the first response, and drops the other duplicates.
    async fn send_hedged<T>(
        &self,
        class: RequestClass,
        mut hedge_delay: Duration,
        send: &dyn Fn() -> ObjectFuture<T>,
    ) -> Result<T, ObjectError> {
        let mut in_flight = FuturesUnordered::new();
        in_flight.push(self.send_timed(class, send()));

        loop {
            if let Ok(Some(response)) = timeout(hedge_delay, in_flight.next()).await {
                // A duplicate that is throttled or loses its connection says nothing about the
                // others.
                let is_unavailable = response
                    .as_ref()
                    .is_err_and(|error| error.kind == ObjectErrorKind::Unavailable);
                if is_unavailable && !in_flight.is_empty() {
                    continue;
                }
                return response;
            }
            if in_flight.len() <= HEDGES_MAX && self.latency.borrow_mut().take_hedge() {
                count(Counter::RemoteHedgedRequests);
                in_flight.push(self.send_timed(class, send()));
            }
            hedge_delay *= 2;
        }
    }

    /// Counts and sends one request, and records its latency. A failure says nothing about the
    /// latency, because a refused connection fails at once.
    async fn send_timed<T>(
        &self,
        class: RequestClass,
        request: ObjectFuture<T>,
    ) -> Result<T, ObjectError> {
        count(class.counter());
        let sent = now();
        let response = request.await;

        let is_answer = response.as_ref().err().is_none_or(|error| {
            matches!(
                error.kind,
                ObjectErrorKind::NotFound | ObjectErrorKind::AlreadyExists
            )
        });
        if is_answer {
            (self.latency.borrow_mut()).record_response(class, sent.elapsed());
        }
        response
    }

    /// Returns a range of an object, which is shorter at the object's end, or `None` if the object
    /// does not exist.
    pub(crate) async fn get(
        &self,
        name: &str,
        range: Range<u64>,
    ) -> Result<Option<Bytes>, RemoteError> {
        let send = || self.config.store.get(name, range.clone());
        let expected = Some(ObjectErrorKind::NotFound);
        let class = RequestClass::new(Operation::Get, range.end.saturating_sub(range.start));
        match self.request(class, name, expected, send).await {
            Ok(bytes) => {
                count_many(Counter::RemoteBytesRead, bytes.len() as u64);
                Ok(Some(bytes))
            }
            Err(RemoteError::Missing { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(crate) fn check_writable(&self) -> Result<(), RemoteError> {
        if self.config.is_read_only {
            Err(RemoteError::ReadOnly)
        } else {
            Ok(())
        }
    }

    /// Writes an object. Returns false if the put is create-only and the object exists, possibly
    /// from an earlier attempt or a hedge of this call.
    pub(crate) async fn put(
        &self,
        name: &str,
        frames: &[Bytes],
        mode: PutMode,
    ) -> Result<bool, RemoteError> {
        self.check_writable()?;
        if !self.status.has_passed_probe.get() {
            Box::pin(self.probe()).await?;
        }
        self.send_put(name, frames, mode).await
    }

    async fn send_put(
        &self,
        name: &str,
        frames: &[Bytes],
        mode: PutMode,
    ) -> Result<bool, RemoteError> {
        let send = || self.config.store.put(name, frames.to_vec(), mode);
        let expected = Some(ObjectErrorKind::AlreadyExists);
        let class = RequestClass::new(Operation::Put, total_bytes(frames));
        match self.request(class, name, expected, send).await {
            Ok(()) => {
                count_many(Counter::RemoteBytesWritten, total_bytes(frames));
                Ok(true)
            }
            Err(RemoteError::Conflict { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Checks that the store rejects a create-only put of an existing object. Some S3 servers
    /// ignore the condition.
    async fn probe(&self) -> Result<(), RemoteError> {
        let name = self.names.cluster_object(PROBE_OBJECT);
        let frames = envelope::seal(&name, None, &[]).await;

        // The first put may create the object. The second must then be rejected.
        for _ in 0..2 {
            if !self.send_put(&name, &frames, PutMode::Create).await? {
                self.status.has_passed_probe.set(true);
                return Ok(());
            }
        }
        Err(self.report(RemoteError::NoConditionalPut))
    }

    /// Checks that the store accepts a put and a get. See
    /// [`Bucket::check_access`](crate::Bucket::check_access).
    pub(crate) async fn check_access(&self) -> Result<(), RemoteError> {
        self.check_writable()?;
        self.probe().await?;
        let name = self.names.cluster_object(PROBE_OBJECT);
        self.get(&name, 0..1).await.map(drop)
    }

    /// Writes an object, and succeeds only if the object then has these bytes.
    pub(crate) async fn write(
        &self,
        name: &str,
        frames: &[Bytes],
        mode: PutMode,
    ) -> Result<(), RemoteError> {
        if self.put(name, frames, mode).await? {
            return Ok(());
        }

        // A rejected put does not say whose object is there. It may be from an earlier attempt
        // whose response was lost, or from a concurrent put that later fails, so read it back.
        // Compare one frame at a time, so that a large object is not in memory twice. A longer
        // object cannot match, because the last frame is marked as the last.
        let mut position = 0;
        for frame in frames {
            let end = position + frame.len() as u64;
            if self.get(name, position..end).await?.as_ref() != Some(frame) {
                return Err(self.report(RemoteError::Conflict {
                    object: name.to_owned(),
                }));
            }
            position = end;
        }
        Ok(())
    }

    pub(crate) async fn delete(&self, name: &str) -> Result<(), RemoteError> {
        self.check_writable()?;
        let send = || self.config.store.delete(name);
        let class = RequestClass::new(Operation::Delete, 0);
        self.request(class, name, None, send).await
    }

    /// Deletes objects concurrently, and stops at the first failure.
    pub(crate) async fn delete_all(
        &self,
        names: impl IntoIterator<Item = String>,
    ) -> Result<(), RemoteError> {
        let deletes = stream::iter(names).map(|name| async move { self.delete(&name).await });
        deletes
            .buffer_unordered(CONCURRENT_DELETES)
            .try_collect()
            .await
    }

    /// Returns the subdirectories whose names parse as a `T`, in order.
    pub(crate) async fn list_directories<T: std::str::FromStr + Ord>(
        &self,
        directory: &str,
    ) -> Result<Vec<T>, RemoteError> {
        let send = || self.config.store.list_directories(directory);
        let name_in_errors = match directory {
            "" => &self.config.url,
            _ => directory,
        };
        let class = RequestClass::new(Operation::List, 0);
        let names = self.request(class, name_in_errors, None, send).await?;
        let mut parsed: Vec<T> = names.iter().filter_map(|name| name.parse().ok()).collect();
        parsed.sort_unstable();
        Ok(parsed)
    }

    /// Starts a recursive listing.
    pub(crate) fn list<'a>(&'a self, directory: &'a str) -> Listing<'a> {
        Listing {
            client: self,
            directory,
            after: None,
            pages: 0,
            is_done: false,
        }
    }

    /// Returns all names below a directory that is known to be small, in order.
    pub(crate) async fn list_all(&self, directory: &str) -> Result<Vec<String>, RemoteError> {
        let mut all = Vec::new();
        let mut listing = self.list(directory);
        while let Some(names) = listing.next_page().await? {
            all.extend(names);
            if all.len() > LISTED_NAMES_MAX {
                let detail = format!("the directory has more than {LISTED_NAMES_MAX} objects");
                return Err(self.report(RemoteError::corrupt(directory, detail)));
            }
        }
        all.sort_unstable();
        Ok(all)
    }
}

pub(crate) fn total_bytes(frames: &[Bytes]) -> u64 {
    frames.iter().map(|frame| frame.len() as u64).sum()
}

/// A listing in progress.
pub(crate) struct Listing<'a> {
    client: &'a Client,
    directory: &'a str,
    /// The position from which the next page continues.
    after: Option<String>,
    pages: u32,
    is_done: bool,
}

impl Listing<'_> {
    /// Returns the full names in the next page, which may be empty, or `None` after the last page.
    pub(crate) async fn next_page(&mut self) -> Result<Option<Vec<String>>, RemoteError> {
        if self.is_done {
            return Ok(None);
        }
        if self.pages == LISTED_PAGES_MAX {
            return Err(self.client.report(RemoteError::Unavailable {
                object: self.directory.to_owned(),
                detail: format!("the listing has more than {LISTED_PAGES_MAX} pages"),
            }));
        }
        self.pages += 1;

        let send = || {
            self.client
                .config
                .store
                .list(self.directory, self.after.as_deref())
        };
        let class = RequestClass::new(Operation::List, 0);
        let page = self
            .client
            .request(class, self.directory, None, send)
            .await?;

        self.is_done = page.next.is_none();
        self.after = page.next;
        Ok(Some(
            page.objects.into_iter().map(|object| object.name).collect(),
        ))
    }
}
