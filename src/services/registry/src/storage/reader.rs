//! The task that consumes the `_schemas` topic and applies its committed records to the registry's
//! in-memory *state*.
//!
//! Once the topic exists, [`TopicReader::run`] runs two loops: [`fetch`] applies records, and
//! [`probe`] looks up the topic's id and end offset. A failure of either restarts both. If the
//! topic was deleted or truncated, the state is discarded and loaded again.
//!
//! A request that needs an up-to-date state calls [`Store::catch_up`], which takes a numbered
//! *ticket* from a counter. A *probe* reads that counter, looks up the end offset, and publishes
//! both. The request thereby knows whether the offset was looked up after the request arrived.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tailwater_client::{
    Client, Consumer, Error, ErrorCode, Fetched, OffsetLookup, OffsetQuery, Tokio,
};
use tailwater_service::StateKind;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::Store;
use super::topic::{StorageError, check_compaction, check_partitions};
use crate::owners::owner_of;
use crate::record::Change;

/// The interval at which the topic's existence, id and end are checked when no request asks for
/// them.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const FETCH_WAIT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The time for which a loaded topic must be missing to count as deleted. A restarting broker may
/// briefly not know it.
const MISSING_GRACE: Duration = Duration::from_secs(3);
/// The number of skipped records that are logged. The metric counts all.
const WARNINGS_MAX: u64 = 100;
/// The size of the state at which loading stops, unless `--services-memory` allows more.
const LOADED_BYTES_MAX: usize = 2 << 30;

type TopicId = [u8; 16];

/// The reader of the topic.
pub(crate) struct TopicReader {
    store: Arc<Store>,
    /// The topic that the state was read from.
    topic_id: Option<TopicId>,
    /// The time at which a loaded topic was first found missing.
    missing_since: Option<Instant>,
}

impl TopicReader {
    pub(crate) fn new(store: Arc<Store>) -> Self {
        Self {
            store,
            topic_id: None,
            missing_since: None,
        }
    }

    /// Follows the topic through failures, deletion and creation.
    pub(crate) async fn run(mut self) {
        let mut logged = String::new();
        loop {
            let Err(error) = Box::pin(self.follow()).await;

            // Log a failure once, and not on every retry.
            let store = &self.store;
            let message = error.to_string();
            if message != logged {
                warn!(topic = &*store.topic, %error, "cannot read the schema registry's topic");
                logged.clone_from(&message);
            }

            // Reject requests only if the topic is unusable or has not been loaded yet. A loaded
            // state is still served while the topic is unavailable.
            if matches!(error, StorageError::Unusable(_)) || store.check_ready().is_err() {
                store.set_unready(Some(message.clone()));
            }
            store
                .progress
                .send_modify(|progress| progress.failure = Some(message));

            // The position is outside the log, so load the topic again from its start.
            if let StorageError::Kafka(error) = error
                && error.error_code() == Some(ErrorCode::OffsetOutOfRange)
            {
                self.reset(self.topic_id);
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Discards the state, so that it is loaded from the start of the topic `topic_id`.
    fn reset(&mut self, topic_id: Option<TopicId>) {
        let store = &self.store;
        if self.topic_id.is_some() {
            let topic = &*store.topic;
            warn!(
                topic,
                "the schema registry's topic was deleted or truncated"
            );
            store.set_unready(Some(format!("loading topic {topic}")));
        }

        self.topic_id = topic_id;
        store.catalog.write().reset();
        store.metrics.observe(&store.catalog.read());
        store.progress.send_modify(|progress| {
            progress.generation += 1;
            progress.has_topic = topic_id.is_some();
            progress.position = 0;
            progress.end = 0;
            progress.probed_tickets = 0;
            progress.is_awaited_applied = false;
        });
    }

    /// Connects and follows the topic until something fails.
    async fn follow(&mut self) -> Result<Infallible, StorageError> {
        let store = Arc::clone(&self.store);
        let mut client = store.connect().await?;
        let topic_id = self.wait_for_topic(&mut client).await?;
        if self.topic_id != Some(topic_id) {
            self.reset(Some(topic_id));
        }
        check_compaction(&mut client, &store.topic).await?;

        // Continue where the state ends. An empty state starts at the log's start offset.
        let mut position = store.catalog.read().position;
        if position == 0 {
            position = offset(&store, &mut client, OffsetQuery::Earliest).await?;
            store.catalog.write().position = position;
            store
                .progress
                .send_modify(|progress| progress.position = position);
        }

        let mut consumer = Consumer::new(store.connect().await?);
        consumer.assign(&store.topic, 0, position);
        tokio::select! {
            result = Box::pin(fetch(&store, consumer)) => result,
            result = Box::pin(probe(&store, client, topic_id)) => result,
        }
    }

    /// Returns the topic's id once it exists. Until then, the registry serves an empty state.
    async fn wait_for_topic(
        &mut self,
        client: &mut Client<Tokio>,
    ) -> Result<TopicId, StorageError> {
        let store = Arc::clone(&self.store);
        loop {
            let tickets = store.tickets.load(Ordering::SeqCst);
            if let Some(topic_id) = describe(&store, client).await? {
                self.missing_since = None;
                return Ok(topic_id);
            }

            // A topic that was loaded counts as deleted only after the grace period.
            if self.topic_id.is_some() {
                let missing_since = self.missing_since.get_or_insert_with(Instant::now);
                if missing_since.elapsed() < MISSING_GRACE {
                    let problem = format!("topic {} is missing", store.topic);
                    return Err(StorageError::Transient(problem));
                }
                self.reset(None);
            }

            // A missing topic ends at offset 0, which completes the waiting calls of `catch_up`.
            publish_end(&store, tickets, 0);
            store.set_unready(None);
            wait_for_next_probe(&store, tickets).await;
        }
    }
}

/// Returns the topic's id, or `None` if it does not exist.
async fn describe(
    store: &Store,
    client: &mut Client<Tokio>,
) -> Result<Option<TopicId>, StorageError> {
    let mut cluster = client.describe(Some(&[&store.topic])).await?;
    let brokers = cluster.brokers.into_values().map(|broker| broker.addr);
    store.known_brokers.update(brokers);
    store.progress.send_if_modified(|progress| {
        progress.cluster_id = cluster.id;
        // Nobody waits for this field.
        false
    });

    let topic = cluster.topics.remove(&store.topic);
    let is_missing = |code| code == ErrorCode::UnknownTopicOrPartition.code();
    let Some(topic) = topic.filter(|topic| !is_missing(topic.error)) else {
        return Ok(None);
    };
    Error::check(topic.error, None, || format!("topic {}", store.topic))?;
    check_partitions(&topic)?;
    Ok(Some(topic.id.into_bytes()))
}

async fn offset(
    store: &Store,
    client: &mut Client<Tokio>,
    query: OffsetQuery,
) -> Result<i64, StorageError> {
    let offsets = client
        .offsets(&[OffsetLookup::new(Arc::clone(&store.topic), 0, query)])
        .await?;
    let missing = || StorageError::Transient(format!("topic {} has no offsets", store.topic));
    offsets.first().copied().flatten().ok_or_else(missing)
}

/// Publishes the result of a probe that started when `tickets` tickets had been taken.
fn publish_end(store: &Store, tickets: u64, end: i64) {
    store.progress.send_modify(|progress| {
        progress.probed_tickets = tickets;
        progress.end = end;
        store.metrics.lag.set((end - progress.position).max(0));
    });
}

/// Waits until a new ticket is taken, or the probe interval has passed.
async fn wait_for_next_probe(store: &Store, served_tickets: u64) {
    let requested = async {
        while store.tickets.load(Ordering::SeqCst) == served_tickets {
            store.probe_requested.notified().await;
        }
    };
    timeout(PROBE_INTERVAL, requested).await.unwrap_or(());
}

/// Finds the end of the topic for [`Store::catch_up`], and reports readiness once it has been
/// reached.
async fn probe(
    store: &Store,
    mut client: Client<Tokio>,
    topic_id: TopicId,
) -> Result<Infallible, StorageError> {
    loop {
        let tickets = store.tickets.load(Ordering::SeqCst);
        if describe(store, &mut client).await? != Some(topic_id) {
            let problem = format!("topic {} was deleted", store.topic);
            return Err(StorageError::Transient(problem));
        }
        let end = offset(store, &mut client, OffsetQuery::Latest).await?;
        publish_end(store, tickets, end);

        // While the registry is loading, become ready once the state has reached this end offset.
        if store.check_ready().is_err() {
            store
                .wait_for(|progress| progress.position >= end, |_| ())
                .await;
            store.set_unready(None);
            let schemas = store.catalog.read().schema_count();
            info!(topic = &*store.topic, schemas, "loaded the schema registry");
        }
        wait_for_next_probe(store, tickets).await;
    }
}

/// Applies the topic's records as they arrive, until the state is far above its size limit or a
/// fetch fails.
async fn fetch(store: &Store, mut consumer: Consumer<Tokio>) -> Result<Infallible, StorageError> {
    // What is stored must load even if it exceeds the budget for new schemas.
    let bytes_max = LOADED_BYTES_MAX.max(2 * StateKind::Schemas.bytes_max());
    loop {
        if store.catalog.read().bytes() > bytes_max {
            return Err(StorageError::Unusable(format!(
                "the schemas in topic {} need more than {bytes_max} bytes of memory",
                store.topic
            )));
        }
        for fetched in consumer.poll(FETCH_WAIT).await? {
            apply(store, &fetched);
        }
    }
}

/// Applies fetched records to the state, and publishes the new position.
fn apply(store: &Store, fetched: &Fetched) {
    // Decode before locking the state, so that readers are blocked only briefly.
    let mut changes = Vec::with_capacity(fetched.records.len());
    for record in &fetched.records {
        let key = record.key.as_deref().unwrap_or_default();
        changes.push((record, key, Change::decode(key, record.value.as_deref())));
    }

    let mut state = store.catalog.write();
    for (record, key, change) in changes {
        if let Err(error) = state.apply(key, owner_of(record), change)
            && store.metrics.skipped_records.inc() < WARNINGS_MAX
        {
            warn!(topic = &*store.topic, offset = record.offset, %error, "skipped a schema registry record");
        }
    }
    state.position = fetched.next_offset;
    store.metrics.observe(&state);
    drop(state);

    let lag = fetched.end_offset - fetched.next_offset;
    store.metrics.lag.set(lag.max(0));
    store.progress.send_modify(|progress| {
        // Only committed records are fetched, so seeing the writer's last record proves its commit.
        let mut offsets = fetched.records.iter().map(|record| Some(record.offset));
        progress.is_awaited_applied |= offsets.any(|offset| offset == progress.awaited_offset);
        progress.position = fetched.next_offset;
        progress.failure = None;
    });
}
