//! Reads and writes the *jobs topic*, with the analytics service's own credentials.
//!
//! That compacted topic has one partition, and stores the definitions, assignments and statuses of
//! all jobs. Each *instance*, or process of the service, builds its in-memory state only from the
//! records that it reads there. [`JobLog::append`] therefore writes its records and then reads to
//! the end, so the caller sees its own changes in their order among those of other instances.

use std::sync::Arc;
use std::time::Duration;

use tailwater_analytics_api::JOBS_TOPIC;
use tailwater_client::{Config, Producer, ProducerConfig, Record, Tokio};
use tailwater_service::{KnownBrokers, create_state_topic, lock, missing_topic_permission};
use tailwater_source::{SourceError, TopicReader, TopicSnapshot};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};
use uuid::Uuid;

use crate::job_type::connect;
use crate::{JobDirectory, JobError};

/// Small segments, so that heartbeats and statuses are compacted soon and a new instance has little
/// to read.
const TOPIC_CONFIGS: [(&str, &str); 1] = [("segment.bytes", "16777216")];
/// Time allowed for one call, including the wait for earlier ones.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);

/// The jobs topic, and the state that has been read from it.
pub(crate) struct JobLog {
    kafka: Config,
    known_brokers: KnownBrokers,
    jobs: JobDirectory,
    /// The clients are taken out during a call, so that a failed or cancelled call leaves no
    /// half-used client behind.
    clients: Mutex<Option<LogClients>>,
}

struct LogClients {
    producer: Producer<Tokio>,
    /// `None` while the topic does not exist.
    reader: Option<TopicReader>,
    /// When the last read began.
    read_at: Instant,
}

impl JobLog {
    pub(crate) fn new(kafka: Config, known_brokers: KnownBrokers, jobs: JobDirectory) -> Self {
        Self {
            kafka,
            known_brokers,
            jobs,
            clients: Mutex::default(),
        }
    }

    /// Checks that the credentials may use the topic. This logs in again, because open connections
    /// keep working after a password has changed.
    pub(crate) async fn check_access(&self) -> Result<(), JobError> {
        let mut client = connect(&self.config()).await?;
        match missing_topic_permission(&mut client, JOBS_TOPIC).await? {
            Some(operation) => Err(JobError::Forbidden(format!(
                "its Kafka user lacks {operation:?} on {JOBS_TOPIC}"
            ))),
            None => Ok(()),
        }
    }

    /// Brings the state up to the end of the topic.
    pub(crate) async fn sync(&self) -> Result<(), JobError> {
        self.append(&[]).await
    }

    /// Writes records, creating the topic if necessary, and brings the state up to its end.
    pub(crate) async fn append(&self, records: &[Record]) -> Result<(), JobError> {
        let reason = match timeout(CALL_TIMEOUT, Box::pin(self.try_append(records))).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "timed out".to_owned(),
        };
        Err(JobError::Unavailable(format!(
            "the analytics service cannot use its topic {JOBS_TOPIC}: {reason}"
        )))
    }

    async fn try_append(&self, records: &[Record]) -> Result<(), JobError> {
        let called_at = Instant::now();
        let mut slot = self.clients.lock().await;

        // Skip the read if another call began one while this call waited for the lock. All waiting
        // calls thus share one read. Otherwise any user could delay this instance's heartbeats,
        // which need the same lock, by sending many requests.
        let is_current = slot
            .as_ref()
            .is_some_and(|clients| clients.read_at > called_at);
        if records.is_empty() && is_current {
            return Ok(());
        }

        let mut clients = match slot.take() {
            Some(clients) => clients,
            None => LogClients {
                producer: Producer::new(connect(&self.config()).await?, ProducerConfig::default()),
                reader: None,
                read_at: called_at,
            },
        };

        if !records.is_empty() {
            // Create the topic first if it is missing. A produce request could otherwise create it
            // with the broker's defaults.
            self.read(&mut clients).await?;
            if clients.reader.is_none() {
                create_state_topic(clients.producer.client(), JOBS_TOPIC, &TOPIC_CONFIGS).await?;
            }

            let topic = Arc::from(JOBS_TOPIC);
            for record in records {
                clients.producer.send(&topic, Some(0), record).await?;
            }
            clients.producer.flush().await?;
        }

        self.read(&mut clients).await?;
        *slot = Some(clients);
        Ok(())
    }

    fn config(&self) -> Config {
        self.known_brokers.append_to(self.kafka.clone())
    }

    /// Applies the topic's new records to the state.
    async fn read(&self, clients: &mut LogClients) -> Result<(), JobError> {
        clients.read_at = Instant::now();
        let topic = match TopicSnapshot::load(clients.producer.client(), JOBS_TOPIC).await {
            Err(SourceError::UnknownTopic(_)) => {
                // The topic does not exist, so there are no jobs.
                clients.reader = None;
                lock(&self.jobs.state).reset(Uuid::nil());
                return Ok(());
            }
            loaded => loaded?,
        };

        // Build the state anew if the topic has been replaced or truncated.
        let available = topic.partitions.get(&0).cloned().unwrap_or_default();
        let start = {
            let mut state = lock(&self.jobs.state);
            if state.topic_id != topic.id || state.next_offset > available.end {
                clients.reader = None;
                state.reset(topic.id);
            }
            state.next_offset.max(available.start)
        };

        let reader = match &mut clients.reader {
            Some(reader) => reader,
            unopened => unopened.insert(self.open_reader(&topic).await?),
        };
        reader.assign(0, start..available.end);
        while let Some(chunk) = reader.next().await? {
            let mut state = lock(&self.jobs.state);
            for record in &chunk.records {
                state.apply(record);
            }
            state.next_offset = chunk.next_offset;
        }

        lock(&self.jobs.state).check_format()?;
        Ok(())
    }

    /// Connects a reader, and checks that the topic is compacted.
    async fn open_reader(&self, topic: &TopicSnapshot) -> Result<TopicReader, JobError> {
        let mut client = connect(&self.config()).await?;

        // Remember the current brokers as further bootstrap addresses. The empty list requests no
        // topics.
        let brokers = client.describe_brokers().await?.brokers;
        self.known_brokers
            .update(brokers.into_values().map(|broker| broker.addr));

        let configs = client.configs(JOBS_TOPIC).await?;
        let entry = configs
            .into_iter()
            .find(|entry| entry.name == "cleanup.policy");
        let policy = entry.and_then(|entry| entry.value).unwrap_or_default();
        match policy.trim() {
            "compact" => Ok(TopicReader::new(client, topic)),
            policy => Err(JobError::Unavailable(format!(
                "cleanup.policy={policy} would lose jobs; set it to compact"
            ))),
        }
    }
}
