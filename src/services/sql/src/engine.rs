//! Admission of queries, and their threads.
//!
//! Each query has a Tokio runtime of its own, at a low priority. Planning, decoding and many operators compute or block
//! without yielding; this way they delay neither the other services nor other queries.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use datafusion::execution::memory_pool::GreedyMemoryPool;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use tailwater_service::{Caller, Quota, QuotaPermit, ServiceContext};
use tailwater_source::caller_registry;
use tokio::runtime::{Builder, Handle};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::{Instant, timeout};

use crate::SqlConfig;
use crate::error::{ErrorKind, QueryResult};
use crate::limits::QueryMemoryPool;
use crate::query::{QueryContext, QueryOptions};

/// Maximum running queries. Others wait for up to [`QUEUE_TIMEOUT`]; the connection limits bound their number.
const QUERIES_MAX: usize = 16;
const QUERIES_PER_USER_MAX: usize = 8;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);
/// The memory limit of all queries, as a multiple of the limit of one.
const TOTAL_MEMORY_FACTOR: usize = 4;
const THREADS_PER_QUERY_MAX: usize = 8;
/// Enough for the deepest tree that the parser's limits allow. Only the pages in use take memory.
const STACK_BYTES: usize = 128 << 20;
const NICE_INCREMENT: i32 = 10;

/// The limits and metrics that all queries share.
pub(crate) struct QueryEngine {
    config: SqlConfig,
    threads: usize,
    slots: Quota<String>,
    slot_freed: Notify,
    memory: Arc<GreedyMemoryPool>,
    running: Gauge,
    finished: Family<[(&'static str, &'static str); 1], Counter>,
    bytes_read: Counter,
}

/// A query's place in the concurrency limits. It is held until all of the query's threads have ended.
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

/// The sending end of a query's output. It holds one item, so a slow client pauses the query.
pub(crate) struct QueryOutput<T>(mpsc::Sender<T>);

impl<T> QueryOutput<T> {
    pub(crate) async fn send(&self, item: T) -> QueryResult<()> {
        self.0
            .send(item)
            .await
            .map_err(|_| ErrorKind::Cancelled.error("the client has left"))
    }
}

/// The receiving end of a query's output. Dropping it cancels the query.
pub(crate) struct RunningQuery<T> {
    pub(crate) context: Arc<QueryContext>,
    items: mpsc::Receiver<T>,
    outcome: oneshot::Receiver<QueryResult<()>>,
}

impl<T> RunningQuery<T> {
    /// Returns the next item, or `None` if the query has succeeded. It is cancel safe, and must not be called again
    /// after `None` or an error.
    pub(crate) async fn next(&mut self) -> QueryResult<Option<T>> {
        let next = async {
            if let Some(item) = self.items.recv().await {
                return Ok(Some(item));
            }
            let outcome = (&mut self.outcome).await;
            outcome
                .map_err(|_| {
                    ErrorKind::Internal
                        .error("the query failed unexpectedly; see the service's log")
                })?
                .map(|()| None)
        };
        // The query's own timer cannot fire while its threads are computing.
        tokio::select! {
            biased;
            next = next => next,
            error = self.context.timed_out() => Err(error),
        }
    }
}

impl<T> Drop for RunningQuery<T> {
    fn drop(&mut self) {
        self.context.is_abandoned.store(true, Ordering::Relaxed);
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

    /// Starts `work` on a new runtime, within the limits of a query.
    pub(crate) async fn start<T: Send + 'static>(
        self: &Arc<Self>,
        caller: Caller,
        options: QueryOptions,
        work: impl AsyncFnOnce(Arc<QueryContext>, QueryOutput<T>) -> QueryResult<()> + Send + 'static,
    ) -> QueryResult<RunningQuery<T>> {
        let context = Arc::new(self.new_context(caller, options));
        let slot = self.admit(context.caller.name()).await?;
        let ((output, items), (mut report, outcome)) = (mpsc::channel(1), oneshot::channel());
        let query = Arc::clone(&context);
        let no_threads =
            |error| ErrorKind::Busy.error(format!("cannot start the query's threads: {error}"));
        let run = move || {
            // On Linux this applies to the calling thread and to those that it starts.
            if let Err(error) = rustix::process::nice(NICE_INCREMENT) {
                tracing::debug!(%error, "cannot lower the priority of a query");
            }
            let mut builder = Builder::new_multi_thread();
            let runtime = builder
                .worker_threads(query.threads)
                .thread_name("sql")
                .thread_stack_size(STACK_BYTES)
                .enable_all()
                .build();
            let runtime = runtime.map_err(no_threads);
            let limited = async {
                tokio::select! {
                    outcome = Box::pin(work(Arc::clone(&query), QueryOutput(output))) => outcome,
                    error = query.timed_out() => Err(error),
                    () = report.closed() => Err(ErrorKind::Cancelled.error("the client has left")),
                }
            };
            let outcome = runtime
                .as_ref()
                .map_err(Clone::clone)
                .and_then(|runtime| runtime.block_on(limited));
            slot.engine.record(&query, &outcome);
            // The client may have left.
            let _ = report.send(outcome);
            drop(runtime);
            drop(slot);
        };
        #[expect(
            clippy::disallowed_methods,
            reason = "the services do not run in the simulator"
        )]
        thread::Builder::new()
            .name("sql".to_owned())
            .stack_size(STACK_BYTES)
            .spawn(run)
            .map_err(no_threads)?;
        Ok(RunningQuery {
            context,
            items,
            outcome,
        })
    }

    /// Runs `work` like [`QueryEngine::start`], and returns its value.
    pub(crate) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        caller: Caller,
        work: impl AsyncFnOnce(Arc<QueryContext>) -> QueryResult<T> + Send + 'static,
    ) -> QueryResult<T> {
        let work = async move |query, output: QueryOutput<T>| output.send(work(query).await?).await;
        let mut running = self.start(caller, QueryOptions::default(), work).await?;
        Ok(running
            .next()
            .await?
            .expect("successful work sends its value"))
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

    fn new_context(&self, caller: Caller, options: QueryOptions) -> QueryContext {
        let config = &self.config;
        QueryContext {
            registry: caller_registry(config.registry.as_ref(), &caller),
            caller,
            search: config.search.clone(),
            skips_invalid: options.skips_invalid,
            started: Instant::now(),
            timeout: options
                .timeout
                .unwrap_or(Duration::MAX)
                .min(config.query_timeout),
            is_abandoned: AtomicBool::new(false),
            threads: self.threads,
            memory: Arc::new(QueryMemoryPool::new(
                config.query_memory_bytes,
                Arc::clone(&self.memory),
            )),
            memory_bytes: config.query_memory_bytes,
            folded_bytes: Mutex::default(),
            readers: AtomicUsize::new(0),
            statistics: Mutex::default(),
            service_runtime: Handle::current(),
        }
    }

    fn record(&self, query: &QueryContext, outcome: &QueryResult<()>) {
        let outcome = match outcome.as_ref().map_err(|error| error.kind) {
            Ok(()) => "succeeded",
            Err(ErrorKind::Cancelled) if query.started.elapsed() < query.timeout => "cancelled",
            Err(_) => "failed",
        };
        self.finished.get_or_create(&[("outcome", outcome)]).inc();
        self.bytes_read
            .inc_by(query.current_statistics().bytes_read);
    }
}
