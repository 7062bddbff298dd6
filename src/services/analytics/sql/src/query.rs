//! The state that all parts of one query share.
//!
//! Each query runs in a worker process, which creates one [`QueryContext`] for it. The planner, the
//! scans of topics and the writer of the result all hold that context. Through it they reach Kafka,
//! the query's memory pool, and the *service*, which is the parent process.

use std::fmt;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use datafusion::execution::memory_pool::{
    GreedyMemoryPool, MemoryConsumer, MemoryPool, MemoryReservation,
};
use tailwater_analytics_api::QueryStatistics;
use tailwater_client::{Client, Config, Tokio};
use tailwater_jobs::ClientSettings;
use tailwater_service::{ServiceError, lock};
use tailwater_source::RegistryClient;

use crate::catalog::Misfit;
use crate::error::QueryResult;
use crate::worker::ServiceChannel;

/// The rows in a batch. It is below DataFusion's default to save memory, because a join can copy
/// one large value into every row of a batch.
pub(crate) const BATCH_ROWS: usize = 1024;

/// The settings that a client chooses.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct QueryOptions {
    pub(crate) skips_invalid: bool,
    pub(crate) timeout: Option<Duration>,
}

/// The caller, limits and statistics of one query, in its worker process.
pub(crate) struct QueryContext {
    pub(crate) user: String,
    /// The client configuration, with the caller's credentials.
    pub(crate) kafka: Config,
    /// The registry, with the caller's credentials.
    pub(crate) registry: Option<RegistryClient>,
    pub(crate) service: Arc<ServiceChannel>,
    pub(crate) skips_invalid: bool,
    pub(crate) started: Instant,
    pub(crate) threads: usize,
    pub(crate) memory: Arc<dyn MemoryPool>,
    pub(crate) memory_bytes: usize,
    /// The number of parallel topic readers that the plan's scans have created so far. Each has its
    /// own Kafka client.
    pub(crate) readers: AtomicUsize,
    pub(crate) statistics: Mutex<QueryStatistics>,
    /// The first record that a reader has found not to fit its table's inferred column types. The
    /// query then restarts with wider types.
    pub(crate) misfit: Mutex<Option<Misfit>>,
}

impl fmt::Debug for QueryContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "query of {:?}", self.user)
    }
}

impl QueryContext {
    /// Creates a context with one thread, which skips no records.
    pub(crate) fn new(
        user: String,
        ClientSettings { kafka, registry }: ClientSettings,
        service: Arc<ServiceChannel>,
        memory_bytes: usize,
    ) -> Self {
        Self {
            user,
            kafka,
            registry,
            service,
            skips_invalid: false,
            started: Instant::now(),
            threads: 1,
            memory: Arc::new(GreedyMemoryPool::new(memory_bytes)),
            memory_bytes,
            readers: AtomicUsize::new(0),
            statistics: Mutex::default(),
            misfit: Mutex::default(),
        }
    }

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

    /// Connects to Kafka as the caller.
    pub(crate) async fn connect(&self) -> QueryResult<Client<Tokio>> {
        Ok(Box::pin(Client::connect(Tokio, self.kafka.clone()))
            .await
            .map_err(ServiceError::from)?)
    }
}
