//! The traits that a kind of job implements to copy a topic to an output, such as a table or a
//! search index.
//!
//! The runtime reads the topic, and the kind of job only writes. A *session*, which is one attempt
//! to run a job on one topic, gets a [`JobWriter`] from [`JobType::open`]. It resumes at
//! [`JobWriter::committed`], passes chunks of records to [`JobWriter::write`], and periodically
//! calls [`JobWriter::commit`]. The output stores the offsets atomically with the records, which
//! makes delivery exactly-once.
//!
//! An output may also store *fingerprints*: a summary of what was read from each partition, with a
//! checksum of the last record. They reveal a log that was truncated and has grown again. An
//! *instance* is one of the cluster's processes that run jobs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use tailwater_analytics_api::{ErrorPolicy, JobKind, JobSpec};
use tailwater_client::{Client, Config, Record, Tokio};
use tailwater_service::{Caller, Priority};
use tailwater_source::{Fingerprints, Offsets, RecordChunk, RegistryClient, TopicSnapshot};
use uuid::Uuid;

use crate::{JobError, Secrets, SessionPolicy};

/// A kind of job, such as sinks.
#[async_trait]
pub trait JobType: Send + Sync {
    /// Returns the kind of the jobs that this type runs.
    fn kind(&self) -> JobKind;

    /// Returns how the output of a job with these settings relates to its topic.
    fn session_policy(&self, spec: &JobSpec) -> SessionPolicy;

    /// Checks the settings of a job that an authorized `caller` creates or changes.
    async fn validate(&self, spec: &JobSpec, caller: &Caller) -> Result<(), JobError>;

    /// Checks that the output of a new job is reachable and writable. A change of the job does not
    /// repeat this, so that it is possible while the output is down.
    async fn probe(&self, _spec: &JobSpec) -> Result<(), JobError> {
        Ok(())
    }

    /// Opens or creates the job's output. The job's previous writer in this process has been
    /// dropped.
    async fn open(&self, context: JobContext) -> Result<OpenedWriter, JobError>;

    /// Deletes the local data of all jobs that are not assigned to this instance. Paused and failed
    /// jobs are still assigned.
    async fn retain(&self, _assigned: &BTreeSet<Uuid>) {}
}

/// The open output of one job.
///
/// The runtime drops a writer after any error, and may cancel any call. Whatever was not committed
/// must then stay invisible. Another instance can have a writer for the same job at the same time.
#[async_trait]
pub trait JobWriter: Send {
    /// Returns the offsets that the output had when it was opened. They are empty for a new output.
    fn committed(&self) -> Offsets;

    /// Returns the fingerprints of the records before those offsets, if the output stores them.
    fn fingerprints(&self) -> Fingerprints {
        Fingerprints::new()
    }

    /// Sets the fingerprints that the next commit stores.
    fn set_fingerprints(&mut self, _last: Fingerprints) {}

    /// Returns the time between commits.
    fn commit_interval(&self) -> Duration;

    /// Returns whether the writer needs a commit before it gets more records.
    fn is_full(&self) -> bool;

    /// Returns whether records must arrive in timestamp order across partitions. If so, a commit
    /// that has a record also has the older records of all other partitions.
    fn needs_time_order(&self) -> bool {
        false
    }

    /// Returns how many records at the end of `records` must wait for the next record, because they
    /// must be in the same commit. The count is small.
    fn incomplete_records(&self, _records: &[Record]) -> usize {
        0
    }

    /// Adds records to the next commit. If [`JobContext::stops_at_rejection`], the writer must not
    /// add any record after the first one that it rejects.
    async fn write(&mut self, chunk: Arc<RecordChunk>) -> Result<WriteReport, JobError>;

    /// Makes the added records, possibly none, durable and visible, atomically with the `offsets`
    /// of all partitions. It must fail with [`JobError::Unavailable`] if another writer has moved
    /// the offsets.
    async fn commit(&mut self, offsets: &Offsets) -> Result<CommitReport, JobError>;

    /// Does periodic work, given the topic's log start offsets. It is called every few seconds,
    /// also while the job is idle or records are uncommitted.
    async fn maintain(&mut self, _log_start: &Offsets) -> Result<(), JobError> {
        Ok(())
    }
}

/// The outcome of [`JobType::open`].
pub struct OpenedWriter {
    /// The writer of the job's output.
    pub writer: Box<dyn JobWriter>,
    /// What the job's owner must know about the output as it was found.
    pub warnings: Warnings,
}

impl OpenedWriter {
    /// Returns a writer without warnings.
    #[must_use]
    pub fn new(writer: impl JobWriter + 'static) -> Self {
        Self {
            writer: Box::new(writer),
            warnings: Warnings::default(),
        }
    }
}

/// The outcome of [`JobWriter::write`]. The default says that the whole chunk was written.
#[derive(Debug, Default)]
pub struct WriteReport {
    /// The records that the writer cannot process, in order.
    pub rejections: Vec<Rejection>,
    /// The number of records with a value that fit no column.
    pub overflowed: u64,
    /// Where the write has ended, if before the end of the chunk.
    pub interruption: Option<Interruption>,
}

/// The outcome of [`JobWriter::commit`].
#[derive(Debug, Default)]
pub struct CommitReport {
    /// The size of the existing files that the commit has rewritten.
    pub rewritten_bytes: u64,
    /// The warnings that have come up since the previous report.
    pub warnings: Warnings,
}

/// A writer's messages for the job's status.
#[derive(Debug, Default)]
pub struct Warnings {
    /// A warning about records that the output has lost. Later warnings do not replace it.
    pub loss: Option<String>,
    /// A warning about settings that do not suit the records.
    pub settings: Option<String>,
}

/// The end of a write before the end of its chunk. The runtime then commits, so that a slow or
/// failing output does not repeat whole chunks.
#[derive(Debug)]
pub struct Interruption {
    /// The position in [`RecordChunk::records`] of the first record that is neither written nor
    /// rejected.
    pub index: usize,
    /// The error that then ends the session, if any.
    pub error: Option<JobError>,
}

/// A record that a writer cannot process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    /// The position in [`RecordChunk::records`].
    pub index: usize,
    /// The reason, as a message for the job's owner.
    pub reason: String,
}

/// The settings and clients with which a job opens its output.
#[derive(Debug, Clone)]
pub struct JobContext {
    /// The job's ID.
    pub id: Uuid,
    /// The name of the job's owner.
    pub owner: String,
    /// Whether the job may use the reserve of a budget, because an administrator has created it.
    pub priority: Priority,
    /// The job's settings, with the name of the source topic in place of a list or a pattern.
    pub spec: JobSpec,
    /// Whether the job has a writer for each of several topics. If they share an output, they
    /// commit one at a time.
    pub is_one_of_several: bool,
    /// The source topic.
    pub topic: TopicSnapshot,
    /// The identity of the source topic's offsets across failovers to other clusters. It is set if
    /// the job is a sink and the broker supports cluster links.
    pub history: Option<crate::TopicHistory>,
    /// The client configuration, with the owner's credentials.
    pub kafka: Config,
    /// The schema registry, with the owner's credentials.
    pub registry: Option<RegistryClient>,
    /// The secrets that the settings can name.
    pub secrets: Secrets,
}

impl JobContext {
    /// Connects to Kafka as the job's owner.
    ///
    /// # Errors
    /// Fails if no broker is reachable or the credentials are rejected.
    pub async fn connect(&self) -> Result<Client<Tokio>, JobError> {
        connect(&self.kafka).await
    }

    /// Returns whether the first rejected record stops the job.
    #[must_use]
    pub fn stops_at_rejection(&self) -> bool {
        self.spec.on_error == ErrorPolicy::Stop
    }
}

pub(crate) async fn connect(config: &Config) -> Result<Client<Tokio>, JobError> {
    Ok(Box::pin(Client::connect(Tokio, config.clone())).await?)
}
