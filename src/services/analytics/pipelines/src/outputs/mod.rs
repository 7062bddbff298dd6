//! The outputs other than local topics and lake tables.

mod column;
mod kafka;
mod mqtt;
mod postgres;
mod statements;
mod webhook;

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use tailwater_analytics_api::{CdcSpec, PipelineOutput};
use tailwater_client::Record;
use tailwater_jobs::{Interruption, JobContext, JobWriter, Outputs, Rejection, Secrets};
use tailwater_source::{Offsets, RecordChunk, RegistryClient};
use uuid::Uuid;

pub(crate) use self::postgres::check_empty;
use crate::derived::settings;
use crate::{Result, on_thread};

/// This bounds what a crash repeats.
const COMMIT_INTERVAL: Duration = Duration::from_millis(500);
const BATCH_RECORDS_MAX: usize = 4096;
const BATCH_BYTES: usize = 4 << 20;

/// The outcome of [`Output::write`].
#[derive(Debug)]
pub enum Written {
    /// This many of the first records are done.
    Records(usize),
    /// One of the records is unacceptable for this reason, and none has had an effect. The pipeline tries fewer records, and
    /// applies its error policy to a single one.
    Rejected(String),
}

/// An external system to which a pipeline writes. Calls may block for a limited time, and after an error it is opened again.
///
/// An output with only [`write`](Self::write) gets each record at least once. One that stores the offset atomically with its
/// records gets each exactly once.
pub trait Output: Send {
    /// Prepares for the pipeline with this ID. Returns the offset of the last commit, at first 0, if the output stores that.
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
    /// The system is unavailable, or another instance has moved the stored offset.
    fn commit(&mut self, _offset: i64) -> Result<()> {
        Ok(())
    }
}

/// Checks the settings, and creates an output that does not disturb a running one until it is started.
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
    /// Halved after a rejection, and doubled after a success.
    batch_records: usize,
    stores_offset: bool,
    stops_at_rejection: bool,
}

impl Batcher {
    fn write(&mut self, records: &[Record]) -> Result<(Vec<Rejection>, Option<Interruption>)> {
        let started = Instant::now();
        let mut index = 0;
        let mut rejections = Vec::new();
        while index < records.len() && (rejections.is_empty() || !self.stops_at_rejection) {
            if index > 0 && started.elapsed() >= COMMIT_INTERVAL {
                return Ok((rejections, Some(Interruption { index, error: None })));
            }
            let mut bytes = 0;
            let fits = |record: &&Record| {
                let has_room = bytes < BATCH_BYTES;
                bytes += Outputs::size_bytes(record);
                has_room
            };
            let count = records[index..]
                .iter()
                .take(self.batch_records)
                .take_while(fits)
                .count();
            match self.output.write(&records[index..][..count]) {
                Ok(Written::Records(done)) => {
                    assert!((1..=count).contains(&done));
                    index += done;
                    self.batch_records = self.output.records_max().min(2 * self.batch_records);
                }
                Ok(Written::Rejected(_)) if count > 1 => self.batch_records = count / 2,
                Ok(Written::Rejected(reason)) => {
                    rejections.push(Rejection { index, reason });
                    index += 1;
                }
                Err(error) if self.stores_offset => return Err(error),
                Err(error) => {
                    return Ok((
                        rejections,
                        Some(Interruption {
                            index,
                            error: Some(error),
                        }),
                    ));
                }
            }
        }
        Ok((rejections, None))
    }
}

/// An [`Output`] as the writer of a job that reads the buffer.
pub(crate) struct OutputWriter {
    /// `None` during a call, and after an error.
    batcher: Option<Batcher>,
    offset: i64,
    interruption: Option<Interruption>,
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
        // Each commit deletes its records from the buffer.
        Ok(Self {
            batcher: Some(batcher),
            offset: stored.unwrap_or(context.topic.partitions[&0].start),
            interruption: None,
        })
    }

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

    fn take_interruption(&mut self) -> Option<Interruption> {
        self.interruption.take()
    }

    async fn write(&mut self, chunk: Arc<RecordChunk>) -> Result<Vec<Rejection>> {
        let (rejections, interruption) = self.call(move |it| it.write(&chunk.records)).await?;
        self.interruption = interruption;
        Ok(rejections)
    }

    async fn commit(&mut self, offsets: &Offsets) -> Result<()> {
        let offset = offsets[&0];
        self.call(move |it| it.output.commit(offset)).await
    }
}
