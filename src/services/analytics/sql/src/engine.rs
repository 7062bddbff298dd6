//! Admission of queries, and supervision of their worker processes.
//!
//! [`QueryEngine::start`] checks the caller's quotas and spawns a `Supervisor` task. The supervisor
//! waits for a slot, takes a worker process from the pool, and forwards the worker's output to the
//! [`RunningQuery`] that the client reads. It stops the worker if the query exceeds a limit or the
//! client disconnects.
//!
//! A *slot* is the right to run, of which all queries share a limited number.
//!
//! A *followed* query keeps returning rows as records arrive. Such queries have their own quota and
//! take no slot.

use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{io, thread};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use serde::de::DeserializeOwned;
use tailwater_analytics_api::{QueryStatistics, SearchRequest};
use tailwater_jobs::WorkerLogin;
use tailwater_service::{
    Caller, MemoryReservation, ProcessPool, Quota, QuotaPermit, ServiceContext, WorkerExit,
    WorkerProcess, admit_request, lock,
};
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::SqlConfig;
use crate::catalog::table_names;
use crate::error::{ErrorKind, QueryError, QueryResult, memory_error};
use crate::query::QueryOptions;
use crate::slots::{QuerySlot, QuerySlots};
use crate::type_cache::TypeCache;
use crate::views::service::table_of;
use crate::worker::{SearchHit, Task, WorkerMessage, WorkerSetup};

const THREADS_PER_QUERY_MAX: usize = 8;
const FOLLOWED_MAX: usize = 64;
const FOLLOWED_PER_USER_MAX: usize = 8;
const FOLLOW_TIME_MAX: Duration = Duration::from_hours(24 * 365);
/// A query whose client has not read for this long gives up its slot.
const PAUSE_DELAY: Duration = Duration::from_millis(100);
/// The time that a query gets to end after its client has left. Many clients leave as soon as they
/// have the last row.
const EXIT_DELAY: Duration = Duration::from_millis(20);

/// The limits, workers and metrics that all queries share.
pub(crate) struct QueryEngine {
    pub(crate) config: SqlConfig,
    /// The followed queries. They never end, so they take no slots.
    followed: Quota,
    threads: usize,
    slots: QuerySlots,
    /// The number of [`RunningQuery`]s that each principal holds.
    open: Quota,
    workers: Arc<ProcessPool>,
    types: TypeCache,
    finished: Family<[(&'static str, &'static str); 1], Counter>,
    bytes_read: Counter,
}

/// The output of a query. Dropping it cancels the query.
pub(crate) struct RunningQuery<T> {
    /// When the time limit ends.
    pub(crate) deadline: Instant,
    started: Instant,
    statistics: Arc<Mutex<QueryStatistics>>,
    /// The worker's output. The channel holds one item, so a slow client pauses the query.
    items: mpsc::Receiver<(T, MemoryReservation)>,
    /// The memory of the latest item. It stays reserved until the caller asks for the next item.
    item_memory: Option<MemoryReservation>,
    outcome: JoinHandle<QueryResult<()>>,
    _open: QuotaPermit,
}

impl<T> RunningQuery<T> {
    /// Returns the next item, or `None` if the query has succeeded. It is cancel safe, and must not
    /// be called again after `None` or an error.
    pub(crate) async fn next(&mut self) -> QueryResult<Option<T>> {
        self.item_memory = None;
        if let Some((item, memory)) = self.items.recv().await {
            self.item_memory = Some(memory);
            return Ok(Some(item));
        }

        let outcome = (&mut self.outcome).await;
        outcome
            .map_err(|error| ErrorKind::Internal.error(error))?
            .map(|()| None)
    }

    pub(crate) fn statistics(&self) -> QueryStatistics {
        QueryStatistics {
            elapsed_ms: self.started.elapsed().as_millis() as u64,
            ..*lock(&self.statistics)
        }
    }
}

/// The state of a worker after its query has ended, with the query's outcome.
enum Ending {
    /// The worker is ready for another query.
    Idle(QueryResult<()>),
    /// The worker may still be computing.
    Busy(QueryResult<()>),
}

/// The task that passes on one worker's output, answers its requests and enforces its limits.
struct Supervisor<T> {
    engine: Arc<QueryEngine>,
    caller: Caller,
    principal: String,
    /// The permit of a followed query, which takes no slot.
    followed: Option<QuotaPermit>,
    statistics: Arc<Mutex<QueryStatistics>>,
    output: mpsc::Sender<(T, MemoryReservation)>,
}

impl<T: DeserializeOwned + Send> Supervisor<T> {
    /// Waits for a slot, signals `admitted`, and runs the query.
    async fn run(
        self,
        setup: WorkerSetup,
        limit: Duration,
        admitted: oneshot::Sender<()>,
    ) -> QueryResult<()> {
        let engine = &self.engine;
        let cancelled = || ErrorKind::Cancelled.error("the client has left");
        let mut slot = None;
        if self.followed.is_none() {
            tokio::select! {
                admitted = engine.slots.admit(&self.principal) => slot = Some(admitted?),
                () = self.output.closed() => return Err(cancelled()),
            }
        }

        // Take a worker. If the principal already runs several queries, this one is a *background*
        // query, and its process gets a low priority.
        let worker = engine.workers.take(
            &self.principal,
            slot.as_ref().is_some_and(QuerySlot::is_background),
        );
        let mut worker = worker.map_err(|error| {
            ErrorKind::Busy.error(format!("cannot start the query's process: {error}"))
        })?;

        let memory_exceeded = worker.watch();
        let _ = admitted.send(());

        // Serve the worker until the query ends or something cuts it short.
        let failed = |error| Ok(Ending::Busy(Err(error)));
        let ended = tokio::select! {
            ended = Box::pin(self.serve(&mut worker, setup, &mut slot)) => ended,
            () = memory_exceeded => failed(ErrorKind::Busy.error("the services are at their memory limit (--services-memory); retry later")),
            () = self.caller.revoked(), if self.followed.is_some() => failed(ErrorKind::Unauthenticated.error("the credentials are no longer valid")),
            () = sleep(limit) => failed(ErrorKind::TimeLimit.error(format!("the query exceeded its time limit of {limit:?}"))),
            () = async { self.output.closed().await; sleep(EXIT_DELAY).await } => failed(cancelled()),
        };

        // Reuse the worker only if it is idle.
        let outcome = match ended {
            Ok(Ending::Idle(outcome)) => {
                engine.workers.release(worker);
                outcome
            }
            Ok(Ending::Busy(outcome)) => {
                worker.stop().await;
                outcome
            }
            Err(error) => Err(explain(worker.stop().await, &error)),
        };
        engine.record(&lock(&self.statistics), &outcome);
        outcome
    }

    /// Sends the query to the worker and handles the worker's messages until the query ends. Fails
    /// only if the worker's socket fails.
    async fn serve<'a>(
        &'a self,
        worker: &mut WorkerProcess,
        setup: WorkerSetup,
        slot: &mut Option<QuerySlot<'a>>,
    ) -> io::Result<Ending> {
        let types = &self.engine.types;
        let principal = &self.principal;
        worker.send(&setup).await?;

        loop {
            let (message, memory) = worker.receive().await?;
            match message {
                WorkerMessage::Output(item) => {
                    if let Err(error) = self.forward((item, memory), slot).await {
                        return Ok(Ending::Busy(Err(error)));
                    }
                }
                WorkerMessage::Progress(statistics) => *lock(&self.statistics) = statistics,
                WorkerMessage::ListTables => {
                    worker.send(&table_names(self.caller.clone()).await).await?
                }
                WorkerMessage::Search(request) => worker.send(&self.search(*request).await).await?,
                WorkerMessage::LoadTypes(topic) => {
                    worker
                        .send(&QueryResult::Ok(types.get(&topic, principal)))
                        .await?
                }
                WorkerMessage::FindView(id) => {
                    worker
                        .send(&table_of(&self.engine.config.jobs, id).await)
                        .await?
                }
                WorkerMessage::StoreTypes(topic, found) => types.insert(&topic, principal, found),
                WorkerMessage::Done {
                    statistics,
                    outcome,
                    is_idle,
                } => {
                    *lock(&self.statistics) = statistics;
                    return Ok(if is_idle {
                        Ending::Idle(outcome)
                    } else {
                        Ending::Busy(outcome)
                    });
                }
            }
        }
    }

    /// Passes an item on when the client is ready for it. If the client has left, the item is
    /// dropped, and `run` notices that and ends the query.
    async fn forward<'a>(
        &'a self,
        item: (T, MemoryReservation),
        slot: &mut Option<QuerySlot<'a>>,
    ) -> QueryResult<()> {
        // Wait briefly for room in the channel to the client.
        let mut room = timeout(PAUSE_DELAY, self.output.reserve())
            .await
            .ok()
            .and_then(Result::ok);

        if room.is_none() && self.followed.is_some() {
            // A followed query has no slot to give up.
            room = self.output.reserve().await.ok();
        } else if room.is_none() && !self.output.is_closed() {
            // The client is slow. Let another query have the slot until the client reads again.
            *slot = None;
            let (reserved, resumed) = self
                .engine
                .slots
                .pause(&self.principal, self.output.reserve())
                .await?;
            room = reserved.ok();
            *slot = Some(resumed);
        }

        if let Some(room) = room {
            room.send(item);
        }
        Ok(())
    }

    async fn search(&self, request: SearchRequest) -> QueryResult<Vec<SearchHit>> {
        let search = self.engine.config.search.as_ref();
        let search = search.ok_or_else(|| ErrorKind::Unsupported.error("search is not enabled"))?;
        let hits = search
            .search(self.caller.clone(), request)
            .await
            .map_err(|error| ErrorKind::InvalidQuery.error(error.to_string()))?;
        Ok(hits.into_iter().map(SearchHit::from).collect())
    }
}

/// Explains why a worker's socket failed with `error` before the query was done.
fn explain(exit: WorkerExit, error: &io::Error) -> QueryError {
    match exit {
        _ if error.kind() == io::ErrorKind::OutOfMemory => ErrorKind::MemoryLimit.error(error),
        WorkerExit::OutOfMemory => memory_error(),
        WorkerExit::StackOverflow => ErrorKind::TooComplex.error("the query is nested too deeply"),
        WorkerExit::Other(exit) => {
            tracing::warn!(%error, exit, "query worker ended unexpectedly");
            ErrorKind::Internal
                .error("the query's process ended unexpectedly; see the service's log")
        }
    }
}

impl QueryEngine {
    pub(crate) fn new(config: SqlConfig, context: &ServiceContext) -> Self {
        let engine = Self {
            threads: thread::available_parallelism()
                .map_or(1, usize::from)
                .min(THREADS_PER_QUERY_MAX),
            slots: QuerySlots::new(),
            followed: Quota::new(FOLLOWED_MAX).with_owner_max(FOLLOWED_PER_USER_MAX),
            // `admit_request` limits the open requests while memory is short.
            open: Quota::unlimited(),
            workers: ProcessPool::new(config.worker.service),
            types: TypeCache::default(),
            finished: Family::default(),
            bytes_read: Counter::default(),
            config,
        };

        context.register_metric(
            "queries_running",
            "SQL queries that are running",
            engine.slots.running.clone(),
        );
        context.register_metric(
            "queries",
            "Finished SQL queries, by outcome",
            engine.finished.clone(),
        );
        context.register_metric(
            "query_read_bytes",
            "Bytes of keys and values that finished SQL queries have read",
            engine.bytes_read.clone(),
        );
        engine
    }

    /// Hands `task`, which must output `T`, to a worker.
    pub(crate) async fn start<T: DeserializeOwned + Send + 'static>(
        self: &Arc<Self>,
        caller: Caller,
        options: QueryOptions,
        task: Task,
    ) -> QueryResult<RunningQuery<T>> {
        let started = Instant::now();
        let config = &self.config;
        let principal = caller.principal();
        let open = admit_request(&self.open, &principal)?;

        let follows = matches!(&task, Task::Query(request) if request.follow);
        let mut followed = None;
        if follows {
            let Some(permit) = self.followed.try_acquire(principal.clone()) else {
                return Err(ErrorKind::Busy.error(format!(
                    "too many followed queries (at most {FOLLOWED_PER_USER_MAX} per user)"
                )));
            };
            followed = Some(permit);
        }

        let setup = WorkerSetup {
            task,
            login: WorkerLogin::new(&config.worker, caller.kafka()?),
            user: caller.name().to_owned(),
            skips_invalid: options.skips_invalid,
            threads: self.threads,
            memory_bytes: config.query_memory_bytes,
        };
        let (output, items) = mpsc::channel(1);
        let statistics = Arc::default();
        let supervisor = Supervisor {
            engine: Arc::clone(self),
            followed,
            caller,
            principal,
            statistics: Arc::clone(&statistics),
            output,
        };

        // The client can only shorten the time limit.
        let limit_max = if follows {
            FOLLOW_TIME_MAX
        } else {
            config.query_timeout
        };
        let limit = options.timeout.unwrap_or(Duration::MAX).min(limit_max);

        let (admit, admitted) = oneshot::channel();
        let outcome = tokio::spawn(supervisor.run(setup, limit, admit));
        // Wait for admission. If the query is rejected, the first call of `next` returns the
        // reason.
        let _ = admitted.await;
        Ok(RunningQuery {
            deadline: Instant::now() + limit,
            started,
            statistics,
            items,
            item_memory: None,
            outcome,
            _open: open,
        })
    }

    /// Runs a task that outputs a single `T`.
    pub(crate) async fn run<T: DeserializeOwned + Send + 'static>(
        self: &Arc<Self>,
        caller: Caller,
        task: Task,
    ) -> QueryResult<T> {
        let mut running = self.start(caller, QueryOptions::default(), task).await?;
        let value = running
            .next()
            .await?
            .expect("a successful task outputs its value");

        // Wait for the end of the task, which can still fail.
        running.next().await.map(|_| value)
    }

    /// Counts a finished query in the metrics.
    fn record(&self, statistics: &QueryStatistics, outcome: &QueryResult<()>) {
        let outcome = match outcome.as_ref().map_err(|error| error.kind) {
            Ok(()) => "succeeded",
            Err(ErrorKind::Cancelled) => "cancelled",
            Err(_) => "failed",
        };
        self.finished.get_or_create(&[("outcome", outcome)]).inc();
        self.bytes_read.inc_by(statistics.bytes_read);
    }
}
