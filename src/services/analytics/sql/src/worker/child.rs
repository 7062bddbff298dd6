//! The main loop of a worker: the child process in which the SQL service runs queries.
//!
//! [`run_worker`] limits the process's memory, and then receives one query at a time from the
//! service, its parent. Each query runs on a new Tokio runtime, while the main thread reports its
//! progress. The query sends its output and its requests to the service through a
//! [`ServiceChannel`].

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{io, thread};

use serde::Serialize;
use serde::de::DeserializeOwned;
use tailwater_jobs::SettingsLoader;
use tailwater_service::{WorkerChannel, lock};
use tokio::runtime::Builder;

use super::{Task, WorkerMessage, WorkerSetup};
use crate::error::{ErrorKind, QueryResult};
use crate::query::QueryContext;
use crate::{http, views};

/// The memory that a worker gets beyond the query's limit, for the plan, buffers and batches in
/// flight.
const OVERHEAD_BYTES: usize = 256 << 20;
const STACK_BYTES: usize = 16 << 20;
/// Threads for blocking work, such as resolving names and hashing the password.
const BLOCKING_THREADS_MAX: usize = 2;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// The time that a finished query's remaining tasks get to end. If a task never yields, the worker
/// is not reused.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(100);

/// Runs the queries that the SQL service sends over the socket on standard input, one at a time. It
/// takes over the whole process.
///
/// # Errors
/// Fails if standard input is not such a socket, `load` fails, or the limits cannot be applied.
pub fn run_worker(load: SettingsLoader) -> io::Result<()> {
    // Initialize first, because CPU time counts against a query once the channel is open.
    crate::planner::initialize();
    let service = Arc::new(ServiceChannel::new(Arc::new(WorkerChannel::open(
        c"tailwater-sql",
    )?)));
    let mut setup: WorkerSetup = service.channel.receive()?;

    // Limit the process's memory, using the first query's settings. RLIMIT_DATA counts whole
    // stacks, including their unused pages.
    let stack_bytes = (setup.threads + BLOCKING_THREADS_MAX + 1) * STACK_BYTES;
    service.channel.limit_memory(
        setup
            .memory_bytes
            .saturating_add(OVERHEAD_BYTES + stack_bytes),
    )?;

    // Load the Kafka client settings once. Each query adds its caller's credentials to them.
    let loaded = load(&setup.login.settings).map_err(io::Error::other)?;
    loop {
        let query = QueryContext {
            skips_invalid: setup.skips_invalid,
            threads: setup.threads,
            ..QueryContext::new(
                setup.user,
                setup.login.apply(&loaded)?,
                Arc::clone(&service),
                setup.memory_bytes,
            )
        };
        run_query(setup.task, &Arc::new(query))?;
        setup = service.channel.receive()?;
    }
}

/// Runs a task, and reports its progress and its end. The task gets its own runtime, so that
/// nothing it spawns outlives it.
fn run_query(task: Task, query: &Arc<QueryContext>) -> io::Result<()> {
    let runtime = Builder::new_multi_thread()
        .worker_threads(query.threads)
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .thread_stack_size(STACK_BYTES)
        .enable_all()
        .build()?;

    // The thread sends the outcome, and closes the channel once the runtime has shut down.
    let (sender, outcomes) = channel();
    let running = Arc::clone(query);
    thread::Builder::new()
        .stack_size(STACK_BYTES)
        .spawn(move || {
            let _ = sender.send(runtime.block_on(Box::pin(run_task(task, &running))));
            drop(runtime);
            drop(sender);
        })?;

    let send = |message: WorkerMessage| query.service.channel.send(&message);
    let outcome = loop {
        match outcomes.recv_timeout(PROGRESS_INTERVAL) {
            Err(RecvTimeoutError::Timeout) => {
                send(WorkerMessage::Progress(query.current_statistics()))?
            }
            ended => break ended.map_err(io::Error::other)?,
        }
    };

    // The worker can be reused only if the runtime has shut down.
    let is_idle = matches!(
        outcomes.recv_timeout(SHUTDOWN_TIMEOUT),
        Err(RecvTimeoutError::Disconnected)
    );
    send(WorkerMessage::Done {
        statistics: query.current_statistics(),
        outcome,
        is_idle,
    })
}

async fn run_task(task: Task, query: &Arc<QueryContext>) -> QueryResult<()> {
    match task {
        Task::PlanView(spec, earlier) => {
            Box::pin(views::plan::write_plan(spec, earlier.as_deref(), query)).await
        }
        Task::CheckDependant {
            dependant,
            view,
            table,
        } => Box::pin(views::check_dependant(&view, *table, *dependant, query)).await,
        Task::LookUpFinalRows(lookup) => Box::pin(lookup.write_rows(query)).await,
        Task::ExportView(spec, plan) => {
            Box::pin(views::flink::write_statements(&spec, &plan, query)).await
        }
        Task::Query(request) if request.follow => {
            Box::pin(views::follow::write_changes(&request, query)).await
        }
        Task::Query(request) => Box::pin(http::write_result(&request, query)).await,
        Task::DescribeTable(name) => http::write_description(name, query).await,
        Task::DescribeStatement(statement) => Box::pin(statement.describe(query)).await,
        Task::ExecuteStatement(statement) => Box::pin(statement.execute(query)).await,
    }
}

/// A worker's connection to the service. Its methods block, so a slow client pauses the query.
pub(crate) struct ServiceChannel {
    channel: Arc<WorkerChannel>,
    /// Held from a request to its reply.
    request: Mutex<()>,
}

impl ServiceChannel {
    pub(crate) fn new(channel: Arc<WorkerChannel>) -> Self {
        Self {
            channel,
            request: Mutex::default(),
        }
    }

    /// Sends a message that has no reply.
    pub(crate) fn send<T: Serialize>(&self, message: &WorkerMessage<T>) -> QueryResult<()> {
        self.channel
            .send(message)
            .map_err(|error| match error.kind() {
                io::ErrorKind::OutOfMemory => ErrorKind::MemoryLimit.error(error),
                _ => ErrorKind::Cancelled.error(error),
            })
    }

    /// Sends an item of the type that the [`Task`] names.
    pub(crate) fn output(&self, item: impl Serialize) -> QueryResult<()> {
        self.send(&WorkerMessage::Output(item))
    }

    /// Sends a request, and waits for the reply of the type that the request names.
    pub(crate) fn request<T: DeserializeOwned>(&self, request: &WorkerMessage) -> QueryResult<T> {
        let _waiting = lock(&self.request);
        self.send(request)?;
        self.channel
            .receive()
            .map_err(|error| ErrorKind::Internal.error(error))?
    }
}
