//! Keeps each search index up to date, as a background job that reads the index's topic.
//!
//! [`SearchService`] implements [`JobType`]: it validates an index's settings, and opens or
//! rebuilds the local index. The job runtime then feeds records to an [`IndexJob`], which runs each
//! call of its [`Indexer`] on a blocking thread. An index is on the disk of one *instance*, or
//! process of the analytics service.
//!
//! Only a few indexes can have a writer open at a time, so they take *turns*. A job keeps its turn
//! until another job waits for one and everything that it has written is committed. Searches need
//! no turn, and neither does a job whose topic has no new records.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use async_trait::async_trait;
use tailwater_analytics_api::{IndexSpec, JobKind, JobOutput, JobSpec};
use tailwater_client::{Client, ErrorCode, Tokio};
use tailwater_jobs::{
    CommitReport, JobContext, JobError, JobType, JobWriter, OpenedWriter, SessionPolicy,
    WriteReport,
};
use tailwater_service::{Budget, BudgetPermit, Caller, Priority};
use tailwater_source::{Fingerprints, Offsets, RecordChunk};
use tokio::sync::OwnedMutexGuard;
use uuid::Uuid;

use crate::decoder::RecordDecoder;
use crate::disk::DiskBudget;
use crate::error::{Result, SearchError};
use crate::index::{IndexIdentity, TopicIndex};
use crate::indexer::{ChunkProgress, Indexer};
use crate::{SearchService, blocking};

const COMMIT_INTERVAL: Duration = Duration::from_millis(750);
const FIELDS_MAX: usize = 100;
/// The maximum number of open writers in this process. Further jobs wait, and the owner that has
/// the fewest writers gets the next turn.
const WRITERS_MAX: usize = 32;
static WRITERS: LazyLock<Budget> = LazyLock::new(|| Budget::new(WRITERS_MAX));

pub(crate) fn index_spec(spec: &JobSpec) -> &IndexSpec {
    match &spec.output {
        JobOutput::Index(index) => index,
        _ => unreachable!("jobs are selected by their kind"),
    }
}

#[async_trait]
impl JobType for SearchService {
    fn kind(&self) -> JobKind {
        JobKind::Index
    }

    fn session_policy(&self, _spec: &JobSpec) -> SessionPolicy {
        SessionPolicy::Mirror
    }

    async fn validate(&self, spec: &JobSpec, caller: &Caller) -> Result<(), JobError> {
        let IndexSpec { fields, vectors } = index_spec(spec);
        let mut fields = Vec::from_iter(fields);
        if let Some(vectors) = vectors {
            self.embedders.validate(vectors)?;
            fields.extend(vectors.field.iter().chain(&vectors.text_fields));
        }
        if fields.len() > FIELDS_MAX || fields.iter().any(|field| field.is_empty()) {
            return Err(JobError::Invalid(format!(
                "an index can name at most {FIELDS_MAX} fields, and no name can be empty"
            )));
        }

        let mut client = caller.client().await?;
        is_compacted(&mut client, &spec.topic).await?;
        check_encryption(self, &mut client, &spec.topic).await
    }

    async fn open(&self, context: JobContext) -> Result<OpenedWriter, JobError> {
        // Find everything that determines the index's content.
        let spec = index_spec(&context.spec);
        let topic = context.spec.topic.clone();
        let mut client = context.connect().await?;
        let is_compacted = is_compacted(&mut client, &topic).await?;
        check_encryption(self, &mut client, &topic).await?;
        let embedder = self
            .embedders
            .load(spec, &context.owner, context.priority)
            .await?;
        let identity = IndexIdentity {
            topic_id: context.topic.id,
            spec: spec.clone(),
            is_compacted,
            model_digest: embedder.as_ref().and_then(|embedder| embedder.digest()),
        };

        // Open the local index. It is rebuilt if its identity differs, or if it has records that
        // the log lacks.
        let store = Arc::clone(&self.store);
        let id = context.id;
        let turn = WRITERS.acquire(&context.owner, 1).await;
        let log_end = shared_ends(self, &mut client, &context).await?;
        let index = blocking(move || store.get_or_create(id, identity, &log_end)).await?;
        index.embedder.get_or_init(|| async { embedder }).await;

        // Wait for the writer of a cancelled job to end, and then start a new one.
        let writer_lock = Arc::clone(&index.writer_lock).lock_owned().await;
        let disk = Arc::clone(&self.disk);
        let job = blocking(move || {
            let decoder = RecordDecoder::new(&topic, context.registry.clone());
            let indexer = Indexer::new(Arc::clone(&index), decoder, context.stops_at_rejection())?;
            Ok(IndexJob {
                index,
                writer: Some(Box::new(LockedIndexer {
                    indexer,
                    _writer_lock: writer_lock,
                    turn: Some(turn),
                })),
                disk,
                owner: context.owner,
                priority: context.priority,
                client,
                topic,
            })
        });
        Ok(OpenedWriter::new(job.await?))
    }

    async fn retain(&self, assigned: &BTreeSet<Uuid>) {
        let store = Arc::clone(&self.store);
        let assigned = assigned.clone();
        if let Err(error) = blocking(move || store.retain(&assigned)).await {
            tracing::warn!(%error, "cannot delete unused indexes");
        }
    }
}

/// Returns the end offset of each partition. A partition is left out if its log no longer has the
/// records that the job's index was built from, which makes the caller rebuild the index.
async fn shared_ends(
    service: &SearchService,
    client: &mut Client<Tokio>,
    context: &JobContext,
) -> Result<Offsets, JobError> {
    let store = Arc::clone(&service.store);
    let id = context.id;
    let topic = &context.topic;
    let index = blocking(move || store.get(id)).await?;
    let last = index.map(|index| index.last_commit().fingerprints.clone());

    let mut ends = topic.end_offsets();
    for (partition, record) in last.unwrap_or_default() {
        if ends.contains_key(&partition)
            && record.has_diverged(client, &topic.name, partition).await?
        {
            ends.remove(&partition);
        }
    }
    Ok(ends)
}

async fn is_compacted(client: &mut Client<Tokio>, topic: &str) -> Result<bool, JobError> {
    let configs =
        Box::pin(client.configs(topic))
            .await
            .map_err(|error| match error.error_code() {
                Some(ErrorCode::TopicAuthorizationFailed) => JobError::Forbidden(format!(
                    "an index needs DescribeConfigs on topic {topic}, to see whether it is \
                     compacted"
                )),
                _ => error.into(),
            })?;

    let policy = configs
        .into_iter()
        .find(|config| config.name == "cleanup.policy")
        .and_then(|config| config.value);
    Ok(policy.is_some_and(|policy| policy.contains("compact")))
}

/// Checks that the topic may be indexed. The client is known to have `DescribeConfigs` on it.
async fn check_encryption(
    service: &SearchService,
    client: &mut Client<Tokio>,
    topic: &str,
) -> Result<(), JobError> {
    if tailwater_jobs::is_encrypted(client, topic).await?
        && !service.config.indexes_encrypted_topics
    {
        return Err(JobError::Invalid(format!(
            "topic {topic} is encrypted at rest, but its index would not be; the operator can \
             allow that with --analytics-index-encrypted"
        )));
    }
    Ok(())
}

/// An indexer with the guards that must be held until it has been dropped.
struct LockedIndexer {
    indexer: Indexer,
    _writer_lock: OwnedMutexGuard<()>,
    /// `None` while the indexer's writer is closed.
    turn: Option<BudgetPermit>,
}

/// An [`Indexer`] behind the runtime's asynchronous interface. Each instance has its own files, so
/// a stale writer elsewhere cannot affect it.
struct IndexJob {
    index: Arc<TopicIndex>,
    /// `None` during a call, and after a call that failed or was cancelled.
    writer: Option<Box<LockedIndexer>>,
    disk: Arc<DiskBudget>,
    owner: String,
    priority: Priority,
    client: Client<Tokio>,
    topic: String,
}

impl IndexJob {
    /// Waits for a turn unless the job has one, and then runs `work`, which may change the index.
    async fn change<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut Indexer) -> Result<T> + Send + 'static,
    ) -> Result<T, JobError> {
        if let Some(writer) = &mut self.writer
            && writer.turn.is_none()
        {
            writer.turn = Some(WRITERS.acquire(&self.owner, 1).await);
        }
        self.run(work).await
    }

    /// Moves the indexer to a blocking thread for `work`, and takes it back if `work` succeeds. Ends
    /// the job's turn afterwards if another job waits and nothing is uncommitted.
    async fn run<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut Indexer) -> Result<T> + Send + 'static,
    ) -> Result<T, JobError> {
        let mut writer = self
            .writer
            .take()
            .ok_or_else(|| JobError::Unavailable("the index is closed".to_owned()))?;
        let result = blocking(move || {
            let output = work(&mut writer.indexer)?;
            if WRITERS.has_waiters() && !writer.indexer.has_uncommitted() {
                writer.indexer.close_writer()?;
                writer.turn = None;
            }
            Ok((output, writer))
        })
        .await;

        if let Err(SearchError::Index(_) | SearchError::Panicked) = result {
            self.index.mark_suspect();
        }
        let (output, writer) = result?;
        self.writer = Some(writer);
        Ok(output)
    }
}

#[async_trait]
impl JobWriter for IndexJob {
    fn committed(&self) -> Offsets {
        self.index.last_commit().offsets.clone()
    }

    fn fingerprints(&self) -> Fingerprints {
        self.index.last_commit().fingerprints.clone()
    }

    fn set_fingerprints(&mut self, last: Fingerprints) {
        if let Some(writer) = &mut self.writer {
            writer.indexer.set_fingerprints(last);
        }
    }

    fn commit_interval(&self) -> Duration {
        COMMIT_INTERVAL
    }

    fn is_full(&self) -> bool {
        false
    }

    async fn write(&mut self, chunk: Arc<RecordChunk>) -> Result<WriteReport, JobError> {
        let disk = Arc::clone(&self.disk);
        let owner = self.owner.clone();
        let priority = self.priority;
        blocking(move || disk.check_growth(&owner, priority)).await?;

        let mut progress = ChunkProgress::default();
        while !progress.is_done {
            let chunk = Arc::clone(&chunk);
            progress = self
                .change(move |indexer| {
                    indexer
                        .write_batch(&chunk, &mut progress)
                        .map(|()| progress)
                })
                .await?;
        }
        Ok(WriteReport {
            rejections: progress.rejections,
            ..WriteReport::default()
        })
    }

    async fn commit(&mut self, offsets: &Offsets) -> Result<CommitReport, JobError> {
        let offsets = offsets.clone();
        self.change(move |indexer| indexer.commit(&offsets)).await?;
        Ok(CommitReport::default())
    }

    async fn maintain(&mut self, log_start: &Offsets) -> Result<(), JobError> {
        if is_compacted(&mut self.client, &self.topic).await?
            != self.index.last_commit().identity.is_compacted
        {
            return Err(JobError::Unavailable(
                "the topic's cleanup.policy has changed; rebuilding the index".to_owned(),
            ));
        }

        self.run(|indexer| indexer.verify()).await?;
        let writer = self.writer.as_ref();
        if writer.is_some_and(|writer| writer.indexer.needs_trim(log_start)) {
            let log_start = log_start.clone();
            self.change(move |indexer| indexer.trim(log_start)).await?;
        }
        Ok(())
    }
}

impl Drop for IndexJob {
    fn drop(&mut self) {
        // Dropping an indexer blocks, so do it on a blocking thread.
        if let (Some(writer), Ok(runtime)) =
            (self.writer.take(), tokio::runtime::Handle::try_current())
        {
            runtime.spawn_blocking(move || drop(writer));
        }
    }
}
