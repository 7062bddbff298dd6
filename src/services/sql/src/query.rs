//! The state that all parts of one query share.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use datafusion::execution::memory_pool::{MemoryConsumer, MemoryPool, MemoryReservation};
use tailwater_analytics_api::QueryStatistics;
use tailwater_service::{Caller, lock};
use tailwater_source::{RegistryClient, TopicSearch};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::error::{ErrorKind, QueryError, QueryResult};

/// The settings that a client chooses.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct QueryOptions {
    pub(crate) skips_invalid: bool,
    pub(crate) timeout: Option<Duration>,
}

/// The caller, limits and statistics of one query.
pub(crate) struct QueryContext {
    pub(crate) caller: Caller,
    /// The registry, with the caller's credentials.
    pub(crate) registry: Option<RegistryClient>,
    pub(crate) search: Option<Arc<dyn TopicSearch>>,
    pub(crate) skips_invalid: bool,
    pub(crate) started: Instant,
    pub(crate) timeout: Duration,
    /// Set when the client has left or has the whole result.
    pub(crate) is_abandoned: AtomicBool,
    pub(crate) threads: usize,
    pub(crate) memory: Arc<dyn MemoryPool>,
    pub(crate) memory_bytes: usize,
    /// The size of the function results that the optimizer has computed, or `None` if it is not running.
    pub(crate) folded_bytes: Mutex<Option<usize>>,
    /// The number of readers in the plan so far. Each has its own Kafka client.
    pub(crate) readers: AtomicUsize,
    pub(crate) statistics: Mutex<QueryStatistics>,
    pub(crate) service_runtime: Handle,
}

impl fmt::Debug for QueryContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "query of {:?}", self.caller)
    }
}

impl QueryContext {
    pub(crate) fn current_statistics(&self) -> QueryStatistics {
        QueryStatistics {
            elapsed_ms: self.started.elapsed().as_millis() as u64,
            ..*lock(&self.statistics)
        }
    }

    /// Returns an empty reservation in the query's memory pool.
    pub(crate) fn reservation(&self, name: &str) -> MemoryReservation {
        MemoryConsumer::new(name).register(&self.memory)
    }

    /// Completes at the time limit.
    pub(crate) async fn timed_out(&self) -> QueryError {
        tokio::time::sleep(self.timeout.saturating_sub(self.started.elapsed())).await;
        self.time_limit_error()
    }

    /// Fails if the query should stop, for computations that do not yield.
    pub(crate) fn check_running(&self) -> QueryResult<()> {
        match (
            self.started.elapsed() >= self.timeout,
            self.is_abandoned.load(Ordering::Relaxed),
        ) {
            (true, _) => Err(self.time_limit_error()),
            (_, true) => Err(ErrorKind::Cancelled.error("the client has left")),
            _ => Ok(()),
        }
    }

    fn time_limit_error(&self) -> QueryError {
        ErrorKind::TimeLimit.error(format!(
            "the query exceeded its time limit of {:?}",
            self.timeout
        ))
    }

    /// Runs `work` on the service's runtime. Work that uses the login's pooled clients must run there, because a socket
    /// cannot outlive the runtime that opened it.
    pub(crate) async fn on_service_runtime<T: Send + 'static>(
        &self,
        work: impl Future<Output = QueryResult<T>> + Send + 'static,
    ) -> QueryResult<T> {
        let mut tasks = JoinSet::new();
        tasks.spawn_on(work, &self.service_runtime);
        tasks
            .join_next()
            .await
            .expect("a task was spawned")
            .map_err(|error| ErrorKind::Internal.error(error))?
    }
}
