//! The worker's side: its limits, its threads and its connection to the service.

use std::io::{self, Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::sync::atomic::AtomicUsize;
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{panic, process, thread};

use datafusion::execution::memory_pool::GreedyMemoryPool;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tailwater_client::Config;
use tailwater_service::{client_config, lock};
use tokio::runtime::Builder;

use super::{OVERHEAD_BYTES, SettingsLoader, Task, WorkerMessage, WorkerSetup, protocol};
use crate::error::{ErrorKind, QueryResult};
use crate::http;
use crate::query::QueryContext;

const STACK_BYTES: usize = 16 << 20;
/// Threads for blocking work, such as resolving names and hashing the password.
const BLOCKING_THREADS_MAX: usize = 2;
const NICE_INCREMENT: i32 = 10;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Runs the query that the SQL service sends over the socket on standard input. It takes over the whole process.
///
/// # Errors
/// Fails if standard input is not such a socket, `load` fails, or the limits cannot be applied.
pub fn run_worker(load: SettingsLoader) -> io::Result<()> {
    let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let setup: WorkerSetup = protocol::decode(&read_message(&socket)?)?;
    limit_process(&setup)?;
    let (kafka, registry) = load(&setup.settings).map_err(io::Error::other)?;
    let brokers: Result<_, String> = setup.brokers.iter().map(|broker| broker.parse()).collect();
    let kafka = Config {
        bootstrap: brokers.map_err(io::Error::other)?,
        sasl: setup.credentials.map(Into::into),
        ..client_config("analytics", kafka)
    };
    let query = Arc::new(QueryContext {
        user: setup.user,
        registry: registry.map(|registry| registry.with_credentials(kafka.sasl.as_ref())),
        kafka,
        service: ServiceChannel::start(socket)?,
        skips_invalid: setup.skips_invalid,
        started: Instant::now(),
        threads: setup.threads,
        memory: Arc::new(GreedyMemoryPool::new(setup.memory_bytes)),
        memory_bytes: setup.memory_bytes,
        readers: AtomicUsize::new(0),
        statistics: Mutex::default(),
    });
    let runtime = Builder::new_multi_thread()
        .worker_threads(setup.threads)
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .thread_stack_size(STACK_BYTES)
        .enable_all()
        .build()?;
    let running = Arc::clone(&query);
    thread::Builder::new()
        .stack_size(STACK_BYTES)
        .spawn(move || {
            let outcome = runtime.block_on(Box::pin(run_task(setup.task, &running)));
            running
                .service
                .send::<()>(&WorkerMessage::Done(running.current_statistics(), outcome))
        })?;
    // The service ends this process when it has read `Done`.
    loop {
        thread::sleep(PROGRESS_INTERVAL);
        query
            .service
            .send::<()>(&WorkerMessage::Progress(query.current_statistics()))
            .map_err(io::Error::other)?;
    }
}

async fn run_task(task: Task, query: &Arc<QueryContext>) -> QueryResult<()> {
    match task {
        Task::Query(request) => http::write_result(&request, query).await,
        Task::DescribeTable(name) => http::write_description(name, query).await,
        Task::DescribeStatement(statement) => Box::pin(statement.describe(query)).await,
        Task::ExecuteStatement(statement) => Box::pin(statement.execute(query)).await,
    }
}

/// Limits the memory of this process, and makes the kernel prefer all others for CPU time and under memory pressure.
fn limit_process(setup: &WorkerSetup) -> io::Result<()> {
    // RLIMIT_DATA counts whole stacks, also their unused pages.
    let stack_bytes = (setup.threads + BLOCKING_THREADS_MAX + 1) * STACK_BYTES;
    let data_bytes = setup
        .memory_bytes
        .saturating_add(OVERHEAD_BYTES + stack_bytes);
    for (resource, limit) in [(Resource::Data, data_bytes as u64), (Resource::Core, 0)] {
        let limit = Some(
            getrlimit(resource)
                .current
                .map_or(limit, |inherited| inherited.min(limit)),
        );
        setrlimit(
            resource,
            Rlimit {
                current: limit,
                maximum: limit,
            },
        )?;
    }
    // A sandbox may forbid these, and the query is limited without them.
    let _ = rustix::process::nice(NICE_INCREMENT);
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    let _ = rustix::thread::set_name(c"tailwater-sql");
    // A panic in any task must fail the query, and never look like the end of that task's rows.
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        report(panic);
        process::exit(1);
    }));
    Ok(())
}

fn read_message(mut socket: &UnixStream) -> io::Result<Vec<u8>> {
    let mut prefix = [0; 4];
    socket.read_exact(&mut prefix)?;
    let mut bytes = protocol::buffer(prefix)?;
    socket.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// A worker's connection to the service. Its methods block, so a slow client pauses the query.
pub(crate) struct ServiceChannel {
    socket: Mutex<UnixStream>,
    replies: Mutex<Receiver<Vec<u8>>>,
}

impl ServiceChannel {
    /// Starts the thread that reads replies, and that ends the process when the service is gone.
    fn start(socket: UnixStream) -> io::Result<Self> {
        let (reader, (sender, replies)) = (socket.try_clone()?, sync_channel(1));
        thread::Builder::new().spawn(move || {
            while read_message(&reader).is_ok_and(|reply| sender.send(reply).is_ok()) {}
            process::exit(0)
        })?;
        Ok(Self {
            socket: Mutex::new(socket),
            replies: Mutex::new(replies),
        })
    }

    fn send<T: Serialize>(&self, message: &WorkerMessage<T>) -> QueryResult<()> {
        let bytes = protocol::encode(message)?;
        lock(&self.socket)
            .write_all(&bytes)
            .map_err(|error| ErrorKind::Cancelled.error(error))
    }

    /// Sends an item of the type that the [`Task`] names.
    pub(crate) fn output(&self, item: impl Serialize) -> QueryResult<()> {
        self.send(&WorkerMessage::Output(item))
    }

    /// Sends a request, and waits for the reply of the type that the request names.
    pub(crate) fn request<T: DeserializeOwned>(&self, request: &WorkerMessage) -> QueryResult<T> {
        let replies = lock(&self.replies);
        self.send(request)?;
        let reply = replies
            .recv()
            .map_err(|error| ErrorKind::Cancelled.error(error))?;
        protocol::decode(&reply).map_err(|error| ErrorKind::Internal.error(error))?
    }
}
