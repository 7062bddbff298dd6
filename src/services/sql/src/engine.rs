//! Admission of queries, and supervision of their worker processes.

use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{io, thread};

use datafusion::execution::memory_pool::{GreedyMemoryPool, MemoryConsumer, MemoryPool};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use serde::de::DeserializeOwned;
use tailwater_analytics_api::{QueryStatistics, SearchRequest};
use tailwater_service::{Caller, Quota, QuotaPermit, ServiceContext, lock};
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::SqlConfig;
use crate::catalog::table_names;
use crate::error::{ErrorKind, QueryError, QueryResult};
use crate::query::QueryOptions;
use crate::worker::{OVERHEAD_BYTES, SearchHit, Task, WorkerMessage, WorkerProcess, WorkerSetup};

/// Maximum running queries. Others wait for up to [`QUEUE_TIMEOUT`]; the connection limits bound their number.
const QUERIES_MAX: usize = 16;
const QUERIES_PER_USER_MAX: usize = 8;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);
/// The memory limit of all queries, as a multiple of the limit of one.
const TOTAL_MEMORY_FACTOR: usize = 4;
const THREADS_PER_QUERY_MAX: usize = 8;
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The limits and metrics that all queries share.
pub(crate) struct QueryEngine {
    config: SqlConfig,
    threads: usize,
    slots: Quota<String>,
    slot_freed: Notify,
    memory: Arc<dyn MemoryPool>,
    running: Gauge,
    finished: Family<[(&'static str, &'static str); 1], Counter>,
    bytes_read: Counter,
}

/// A query's place in the concurrency limits. It is held until the worker has exited and its output is gone, which also
/// bounds the memory of results that wait for their clients.
struct QuerySlot {
    engine: Arc<QueryEngine>,
    permit: Option<QuotaPermit<String>>,
}

impl Drop for QuerySlot {
    fn drop(&mut self) {
        self.permit = None;
        self.engine.running.dec();
        self.engine.slot_freed.notify_waiters();
    }
}

/// The output of a query. Dropping it cancels the query.
pub(crate) struct RunningQuery<T> {
    /// When the time limit ends.
    pub(crate) deadline: Instant,
    started: Instant,
    statistics: Arc<Mutex<QueryStatistics>>,
    /// It holds one item, so a slow client pauses the query.
    items: mpsc::Receiver<T>,
    outcome: JoinHandle<QueryResult<()>>,
    _slot: Arc<QuerySlot>,
}

impl<T> RunningQuery<T> {
    /// Returns the next item, or `None` if the query has succeeded. It is cancel safe, and must not be called again
    /// after `None` or an error.
    pub(crate) async fn next(&mut self) -> QueryResult<Option<T>> {
        if let Some(item) = self.items.recv().await {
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

/// The task that passes on one worker's output, answers its requests and enforces its limits.
struct Supervisor<T> {
    slot: Arc<QuerySlot>,
    caller: Caller,
    statistics: Arc<Mutex<QueryStatistics>>,
    output: mpsc::Sender<T>,
}

impl<T: DeserializeOwned + Send> Supervisor<T> {
    async fn run(
        self,
        mut worker: WorkerProcess,
        setup: WorkerSetup,
        limit: Duration,
    ) -> QueryResult<()> {
        let memory_exceeded = self.watch_memory(worker.memory_probe());
        let ended = tokio::select! {
            ended = Box::pin(self.serve(&mut worker, setup)) => ended,
            error = memory_exceeded => Ok(Err(error)),
            () = sleep(limit) => Ok(Err(ErrorKind::TimeLimit.error(format!("the query exceeded its time limit of {limit:?}")))),
            () = self.output.closed() => Ok(Err(ErrorKind::Cancelled.error("the client has left"))),
        };
        let exit = worker.stop().await;
        let outcome = ended.unwrap_or_else(|error| Err(exit.explain(&error)));
        self.slot.engine.record(&lock(&self.statistics), &outcome);
        outcome
    }

    /// Returns the outcome that the worker reports, or the error of its socket.
    async fn serve(
        &self,
        worker: &mut WorkerProcess,
        setup: WorkerSetup,
    ) -> io::Result<QueryResult<()>> {
        worker.send(&setup).await?;
        loop {
            match worker.receive().await? {
                // If the client has left, `run` ends the query.
                WorkerMessage::Output(item) => drop(self.output.send(item).await),
                WorkerMessage::Progress(statistics) => *lock(&self.statistics) = statistics,
                WorkerMessage::ListTables => {
                    worker.send(&table_names(self.caller.clone()).await).await?
                }
                WorkerMessage::Search(request) => worker.send(&self.search(*request).await).await?,
                WorkerMessage::Done(statistics, outcome) => {
                    *lock(&self.statistics) = statistics;
                    return Ok(outcome);
                }
            }
        }
    }

    async fn search(&self, request: SearchRequest) -> QueryResult<Vec<SearchHit>> {
        let search = self.slot.engine.config.search.as_ref();
        let search = search.ok_or_else(|| ErrorKind::Unsupported.error("search is not enabled"))?;
        let hits = search
            .search(self.caller.clone(), request)
            .await
            .map_err(|message| ErrorKind::InvalidQuery.error(message))?;
        Ok(hits.into_iter().map(SearchHit::from).collect())
    }

    /// Completes when this worker grows while all workers together are at their limit.
    async fn watch_memory(&self, probe: impl Fn() -> Option<usize>) -> QueryError {
        let share = MemoryConsumer::new("worker").register(&self.slot.engine.memory);
        while share.try_resize(probe().unwrap_or(0)).is_ok() {
            sleep(MEMORY_CHECK_INTERVAL).await;
        }
        ErrorKind::Busy.error("the running queries together are at the memory limit; retry later")
    }
}

impl QueryEngine {
    pub(crate) fn new(config: SqlConfig, context: &ServiceContext) -> Self {
        let engine = Self {
            threads: thread::available_parallelism()
                .map_or(1, usize::from)
                .min(THREADS_PER_QUERY_MAX),
            slots: Quota::new(QUERIES_MAX, QUERIES_PER_USER_MAX),
            slot_freed: Notify::new(),
            memory: Arc::new(GreedyMemoryPool::new(
                config
                    .query_memory_bytes
                    .saturating_add(OVERHEAD_BYTES)
                    .saturating_mul(TOTAL_MEMORY_FACTOR),
            )),
            running: Gauge::default(),
            finished: Family::default(),
            bytes_read: Counter::default(),
            config,
        };
        context.register_metric(
            "queries_running",
            "SQL queries that are running",
            engine.running.clone(),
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

    /// Starts a worker for `task`, which must output `T`.
    pub(crate) async fn start<T: DeserializeOwned + Send + 'static>(
        self: &Arc<Self>,
        caller: Caller,
        options: QueryOptions,
        task: Task,
    ) -> QueryResult<RunningQuery<T>> {
        let (started, config) = (Instant::now(), &self.config);
        let slot = Arc::new(self.admit(&caller.principal()).await?);
        let kafka = caller.kafka()?;
        let setup = WorkerSetup {
            task,
            settings: config.worker.settings.clone(),
            brokers: kafka.bootstrap.iter().map(ToString::to_string).collect(),
            user: caller.name().to_owned(),
            credentials: kafka.sasl.map(Into::into),
            skips_invalid: options.skips_invalid,
            threads: self.threads,
            memory_bytes: config.query_memory_bytes,
        };
        let worker = WorkerProcess::spawn(&config.worker).map_err(|error| {
            ErrorKind::Busy.error(format!("cannot start the query's process: {error}"))
        })?;
        let ((output, items), statistics) = (mpsc::channel(1), Arc::default());
        let supervisor = Supervisor {
            slot: Arc::clone(&slot),
            caller,
            statistics: Arc::clone(&statistics),
            output,
        };
        let limit = options
            .timeout
            .unwrap_or(Duration::MAX)
            .min(config.query_timeout);
        Ok(RunningQuery {
            deadline: Instant::now() + limit,
            started,
            _slot: slot,
            statistics,
            items,
            outcome: tokio::spawn(supervisor.run(worker, setup, limit)),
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
        running.next().await.map(|_| value)
    }

    async fn admit(self: &Arc<Self>, user: &str) -> QueryResult<QuerySlot> {
        let acquire = async {
            loop {
                let freed = self.slot_freed.notified();
                match self.slots.try_acquire(user.to_owned()) {
                    Some(permit) => return permit,
                    None => freed.await,
                }
            }
        };
        let permit = timeout(QUEUE_TIMEOUT, acquire).await.map_err(|_| {
            ErrorKind::Busy.error(format!("too many running queries (at most {QUERIES_PER_USER_MAX} per user and {QUERIES_MAX} in total); retry later"))
        })?;
        self.running.inc();
        Ok(QuerySlot {
            engine: Arc::clone(self),
            permit: Some(permit),
        })
    }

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
