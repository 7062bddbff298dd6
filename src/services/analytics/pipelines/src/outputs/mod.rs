//! Delivers a pipeline's records to external systems: PostgreSQL, another Kafka cluster, an MQTT
//! server or a webhook.
//!
//! The records wait in the pipeline's *buffer*, an internal topic with one partition. The job
//! runtime reads that topic, and passes the records to an [`OutputWriter`]. The writer runs each
//! call on a thread, because each system implements the blocking trait [`Output`]. There a
//! [`Batcher`] divides the records into batches, and isolates the records that the system rejects.

mod column;
mod kafka;
mod mqtt;
mod postgres;
mod reload;
mod statements;
mod webhook;

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use tailwater_analytics_api::{CdcSpec, PipelineOutput};
use tailwater_client::Record;
use tailwater_jobs::{
    CommitReport, Interruption, JobContext, JobWriter, Outputs, Rejection, Secrets, WriteReport,
};
use tailwater_source::{Offsets, RecordChunk, RegistryClient};
use uuid::Uuid;

pub(crate) use self::postgres::check_empty;
use crate::derived::settings;
use crate::{Result, on_thread};

/// The time between commits, which bounds what a crash repeats.
const COMMIT_INTERVAL: Duration = Duration::from_millis(500);
const BATCH_RECORDS_MAX: usize = 4096;
const BATCH_BYTES: usize = 4 << 20;

/// The outcome of [`Output::write`].
#[derive(Debug)]
pub enum Written {
    /// This many of the first records are done.
    Records(usize),
    /// One of the records is unacceptable for this reason, and no record has had an effect. The
    /// pipeline then tries fewer records, and applies its error policy once a single record is
    /// rejected.
    Rejected(String),
}

/// An external system to which a pipeline writes. Calls may block for a limited time. After an
/// error, the output is opened again.
///
/// An output that implements only [`write`](Self::write) gets each record at least once. An output
/// that stores the offset atomically with its records gets each record exactly once.
pub trait Output: Send {
    /// Prepares for the pipeline with this ID. Returns the offset of the last commit, at first 0,
    /// if the output stores that.
    ///
    /// # Errors
    /// The system is unavailable.
    fn start(&mut self, _id: Uuid) -> Result<Option<i64>> {
        Ok(None)
    }

    /// Returns how many records one call may get.
    fn records_max(&self) -> usize {
        1
    }

    /// Writes at least the first of `records`, durably unless the output stores offsets.
    ///
    /// # Errors
    /// The system is unavailable, and the records may be valid.
    fn write(&mut self, records: &[Record]) -> Result<Written>;

    /// Commits the written records together with the offset after them.
    ///
    /// # Errors
    /// The system is unavailable, or another process that runs the pipeline has moved the stored
    /// offset.
    fn commit(&mut self, _offset: i64) -> Result<()> {
        Ok(())
    }
}

/// Checks the settings, and creates an output. It does not disturb a running output until it is
/// started. Returns `None` for a topic or a lake table.
pub(crate) fn open(
    spec: &PipelineOutput,
    capture: Option<&CdcSpec>,
    secrets: &Secrets,
    registry: Option<RegistryClient>,
) -> Result<Option<Box<dyn Output>>> {
    Ok(Some(match spec {
        PipelineOutput::Topic(_) | PipelineOutput::Lake(_) => return Ok(None),
        PipelineOutput::Kafka(spec) => Box::new(kafka::RemoteTopic::new(spec, secrets, registry)?),
        PipelineOutput::Mqtt(spec) => Box::new(mqtt::MqttPublisher::new(spec, secrets)?),
        PipelineOutput::Postgres(spec) => Box::new(postgres::PostgresTable::new(
            spec, capture, secrets, registry,
        )?),
        PipelineOutput::Webhook(spec) => Box::new(webhook::Webhook::new(spec, secrets, registry)?),
    }))
}

/// An output, and the search for the records that it rejects.
struct Batcher {
    output: Box<dyn Output>,
    /// The most records in the next batch. The number is halved after a rejection, and doubled
    /// after a success.
    batch_records: usize,
    stores_offset: bool,
    stops_at_rejection: bool,
}

impl Batcher {
    /// Writes `records` in batches. A rejected batch is bisected until the unacceptable record is
    /// alone.
    fn write(&mut self, records: &[Record]) -> Result<WriteReport> {
        let started = Instant::now();
        let mut report = WriteReport::default();
        let mut index = 0;
        while index < records.len() {
            // Let the runtime commit, so that a slow output does not repeat a whole chunk after a
            // crash.
            if index > 0 && started.elapsed() >= COMMIT_INTERVAL {
                report.interruption = Some(Interruption { index, error: None });
                break;
            }

            let batch = self.first_batch(&records[index..]);
            match self.output.write(batch) {
                Ok(Written::Records(done)) => {
                    assert!((1..=batch.len()).contains(&done));
                    index += done;
                    self.batch_records = self.output.records_max().min(2 * self.batch_records);
                }
                Ok(Written::Rejected(_)) if batch.len() > 1 => self.batch_records = batch.len() / 2,
                Ok(Written::Rejected(reason)) => {
                    report.rejections.push(Rejection { index, reason });
                    if self.stops_at_rejection {
                        break;
                    }
                    index += 1;
                }
                // An output that stores offsets makes records durable only in a commit, so the
                // earlier batches are gone too.
                Err(error) if self.stores_offset => return Err(error),
                // The earlier records are durable, so the runtime commits them before it fails.
                Err(error) => {
                    report.interruption = Some(Interruption {
                        index,
                        error: Some(error),
                    });
                    break;
                }
            }
        }
        Ok(report)
    }

    /// Returns as many of the first `records` as one call of the output may get, and at least one.
    fn first_batch<'a>(&self, records: &'a [Record]) -> &'a [Record] {
        let count_max = self.batch_records.min(records.len());
        let mut count = 0;
        let mut bytes = 0;
        while count < count_max && bytes < BATCH_BYTES {
            bytes += Outputs::size_bytes(&records[count]);
            count += 1;
        }
        &records[..count]
    }
}

/// An [`Output`] as the writer of a job that reads the buffer.
pub(crate) struct OutputWriter {
    /// `None` during a call, and after an error.
    batcher: Option<Batcher>,
    /// The offset in the buffer at which the output was opened.
    offset: i64,
}

impl OutputWriter {
    pub(crate) fn open(context: &JobContext) -> Result<Self> {
        let mut output = open(
            &settings(&context.spec).output,
            context.spec.capture(),
            &context.secrets,
            context.registry.clone(),
        )?
        .expect("it is neither a topic nor a lake table");

        let stored = output.start(context.id)?;
        let batcher = Batcher {
            batch_records: output.records_max(),
            output,
            stores_offset: stored.is_some(),
            stops_at_rejection: context.stops_at_rejection(),
        };

        // An output that stores no offset continues at the buffer's start, because each commit
        // deletes its records from there.
        Ok(Self {
            batcher: Some(batcher),
            offset: stored.unwrap_or(context.topic.partitions[&0].start),
        })
    }

    /// Runs blocking `work` on a thread, which owns the batcher meanwhile.
    async fn call<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut Batcher) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let mut batcher = self
            .batcher
            .take()
            .expect("a writer is dropped after an error");
        let (result, batcher) = on_thread(move || Ok((work(&mut batcher)?, batcher))).await?;
        self.batcher = Some(batcher);
        Ok(result)
    }
}

#[async_trait]
impl JobWriter for OutputWriter {
    fn committed(&self) -> Offsets {
        Offsets::from([(0, self.offset)])
    }

    fn commit_interval(&self) -> Duration {
        COMMIT_INTERVAL
    }

    fn is_full(&self) -> bool {
        false
    }

    async fn write(&mut self, chunk: Arc<RecordChunk>) -> Result<WriteReport> {
        self.call(move |batcher| batcher.write(&chunk.records))
            .await
    }

    async fn commit(&mut self, offsets: &Offsets) -> Result<CommitReport> {
        let offset = offsets[&0];
        self.call(move |batcher| batcher.output.commit(offset))
            .await?;
        Ok(CommitReport::default())
    }
}
