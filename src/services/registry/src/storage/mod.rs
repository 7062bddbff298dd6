//! Keeps the registry's *state*, its in-memory copy of the `_schemas` topic, in step with the
//! topic.
//!
//! Two tasks do the work. The *reader* consumes the topic and applies its records to the state.
//! The *writer* appends to the topic. Both share a [`Store`]
//! with the request handlers, and publish their [`Progress`] through a watch channel.
//!
//! A *probe* is the reader's request for the topic's end offset. [`Store::catch_up`] needs a
//! probe that starts after the call, so it takes a *ticket* from a counter. The reader reads the
//! counter before each probe, and publishes that number with the result.

mod reader;
mod topic;
mod writer;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tailwater_client::{Client, Config, Error, Tokio};
use tailwater_service::{KnownBrokers, ServiceContext};
use tokio::sync::{Notify, watch};

pub(crate) use reader::TopicReader;
pub(crate) use writer::{WriteQueue, Writer};

use crate::catalog::Catalog;
use crate::error::ApiError;
use crate::metrics::Metrics;

/// The time for which the Kafka client retries one call. The reader and the writer retry beyond
/// it.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which a read waits for the end of the topic.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

/// The reader's view of the topic.
#[derive(Debug, Default)]
struct Progress {
    /// The reason why requests are not served, if any.
    unready: Option<String>,
    /// The last failure of the reader or the writer, until either succeeds.
    failure: Option<String>,
    cluster_id: Option<String>,
    has_topic: bool,
    /// The number of times that the state was reset. Offsets are comparable only within a
    /// generation.
    generation: u64,
    /// The offset of the next record to apply.
    position: i64,
    /// The last stable offset that the latest probe found.
    end: i64,
    /// The number of tickets that had been taken when the latest probe started.
    probed_tickets: u64,
    /// The offset of the last record of the writer's current transaction.
    awaited_offset: Option<i64>,
    /// Whether the record at `awaited_offset` has been applied, which proves that it was committed.
    is_awaited_applied: bool,
}

/// The state and its relation to the topic, shared by the reader, the writer and the request
/// handlers.
pub(crate) struct Store {
    pub(crate) catalog: Catalog,
    context: Arc<ServiceContext>,
    kafka: Config,
    known_brokers: KnownBrokers,
    topic: Arc<str>,
    metrics: Metrics,
    progress: watch::Sender<Progress>,
    /// The number of tickets that [`Store::catch_up`] has taken.
    tickets: AtomicU64,
    probe_requested: Notify,
}

impl Store {
    pub(crate) fn new(context: Arc<ServiceContext>, mut kafka: Config, topic: &str) -> Arc<Self> {
        // Read only committed records, so that an aborted write never reaches the state.
        kafka.reads_uncommitted = false;
        kafka.timeout = CLIENT_TIMEOUT;
        kafka.request_timeout = CLIENT_TIMEOUT;

        // Share the list of known brokers with the HTTP callers' connections only if both use the
        // same listener. Another listener has other addresses, which callers must not use.
        let known_brokers = if kafka.bootstrap == context.kafka().bootstrap {
            context.known_brokers().clone()
        } else {
            KnownBrokers::default()
        };

        let store = Self {
            catalog: Catalog::default(),
            metrics: Metrics::register(&context),
            context,
            kafka,
            known_brokers,
            topic: Arc::from(topic),
            progress: watch::Sender::default(),
            tickets: AtomicU64::new(0),
            probe_requested: Notify::new(),
        };
        store.set_unready(Some(format!("loading topic {topic}")));
        Arc::new(store)
    }

    /// Connects to the cluster, through a known broker if the bootstrap servers are down.
    async fn connect(&self) -> Result<Client<Tokio>, Error> {
        let config = self.known_brokers.append_to(self.kafka.clone());
        Client::connect(Tokio, config).await
    }

    fn set_unready(&self, reason: Option<String>) {
        if self.progress.borrow().unready != reason {
            self.context.set_unready(reason.clone());
            self.progress
                .send_modify(|progress| progress.unready = reason);
        }
    }

    /// Fails until the topic has been loaded, and while it is unusable.
    pub(crate) fn check_ready(&self) -> Result<(), ApiError> {
        let reason = self.progress.borrow().unready.clone();
        reason.map_or(Ok(()), |reason| Err(ApiError::Unavailable(reason)))
    }

    pub(crate) fn cluster_id(&self) -> Option<String> {
        self.progress.borrow().cluster_id.clone()
    }

    /// Describes why an operation on the topic has not completed.
    pub(crate) fn failure(&self) -> String {
        let failure = self.progress.borrow().failure.clone();
        failure.unwrap_or_else(|| format!("topic {} did not respond in time", self.topic))
    }

    /// Waits for a condition on the reader's progress, and returns what `read` extracts from it.
    async fn wait_for<T>(
        &self,
        condition: impl FnMut(&Progress) -> bool,
        read: impl FnOnce(&Progress) -> T,
    ) -> T {
        let mut receiver = self.progress.subscribe();
        let progress = receiver.wait_for(condition).await;
        read(&progress.expect("the store owns the sender"))
    }

    /// Waits until the state has every write that any instance acknowledged before this call.
    /// Concurrent calls share one request for the end offset.
    pub(crate) async fn catch_up(&self) -> Result<(), ApiError> {
        let caught_up = async {
            loop {
                // Get the end offset from a probe that starts after this point.
                let ticket = self.tickets.fetch_add(1, Ordering::SeqCst) + 1;
                self.probe_requested.notify_one();
                let is_probed = |progress: &Progress| progress.probed_tickets >= ticket;
                let (generation, end) = self
                    .wait_for(is_probed, |progress| (progress.generation, progress.end))
                    .await;

                // Wait for the reader to reach it. A reset makes the offset meaningless, so start
                // again after one.
                let is_done = |progress: &Progress| {
                    progress.position >= end || progress.generation != generation
                };
                if self.wait_for(is_done, |progress| progress.generation).await == generation {
                    return;
                }
            }
        };

        let result = tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up).await;
        result.map_err(|_| ApiError::Unavailable(self.failure()))
    }
}
