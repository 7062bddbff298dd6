//! The loop of a processor's worker.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{io, thread};

use serde::{Deserialize, Serialize};
use tailwater_analytics_api::{ErrorPolicy, JobOutput, JobStatus};
use tailwater_client::{Config, Record, TransactionConfig, TransactionalProducer};
use tailwater_service::WorkerChannel;
use tailwater_source::{Fingerprints, Offsets, SourceError, TopicReader, TopicSnapshot};

use super::buffer::{BufferUsage, FULL_WARNING};
use super::inputs::REFRESH_INTERVAL;
use super::protocol::{FromWorker, ToWorker};
use super::{
    InputPartition, Inputs, Outputs, Processed, Processor, ProcessorContext, ProcessorSetup,
    RequestHandler,
};
use crate::dead_letters::{DeadLetterOrigin, TRANSACTION_TIMEOUT};
use crate::job_type::connect;
use crate::loss::{dismiss_missing, prune_missing, report_loss, report_missing};
use crate::tombstones::TombstoneWatch;
use crate::{JobError, SettingsLoader, now_ms, shorten};

const MEMORY_BYTES_MAX: usize = 1 << 30;
const STACK_BYTES: usize = 16 << 20;
/// The least time between commits, and the time between them while there is a backlog.
const COMMIT_INTERVAL: Duration = Duration::from_millis(50);
const BACKLOG_COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// An idle job commits too, which shows until when it ran.
const CHECKPOINT_AGE_MAX_MS: i64 = 600_000;
const FULL_BUFFER_WAIT: Duration = Duration::from_millis(250);
const CHECKPOINT_KEY: &str = "checkpoint";

/// The last record of each transaction.
#[derive(Default, Serialize, Deserialize)]
struct Checkpoint {
    offsets: BTreeMap<String, Offsets>,
    /// Those of the records before `offsets`.
    #[serde(default, rename = "read")]
    fingerprints: BTreeMap<String, Fingerprints>,
    output_ids: BTreeMap<String, uuid::Uuid>,
    #[serde(default)]
    buffer: BufferUsage,
    /// Without partitions.
    status: JobStatus,
}

/// What the thread that reads the service's messages shares with the driver.
#[derive(Default)]
struct Control {
    is_stopping: AtomicBool,
    handler: OnceLock<RequestHandler>,
}

impl Control {
    fn serve(&self, channel: &WorkerChannel) -> io::Result<()> {
        loop {
            let response = match (channel.receive()?, self.handler.get()) {
                (ToWorker::Stop, _) => {
                    self.is_stopping.store(true, Ordering::Relaxed);
                    continue;
                }
                (ToWorker::Request(request), Some(handle)) => handle(&request),
                (ToWorker::Request(_), None) => Err(JobError::Unavailable(
                    "the job is restoring its state; retry later".to_owned(),
                )),
            };
            channel.send(&FromWorker::Response(response.map_err(Into::into)))?;
        }
    }
}

/// Runs the job that the service sends over the socket on standard input. It takes over the whole process.
///
/// # Errors
/// Standard input is not such a socket, `load` fails, or the limits cannot be applied.
pub fn run_processor(
    load: SettingsLoader,
    open: fn(&ProcessorContext) -> Result<Box<dyn Processor>, JobError>,
) -> io::Result<()> {
    let channel = Arc::new(WorkerChannel::open(c"tailwater-job")?);
    let control = Arc::new(Control::default());
    channel.limit_memory(MEMORY_BYTES_MAX)?;
    let setup: ProcessorSetup = channel.receive()?;
    let (kafka, registry) = setup
        .login
        .apply(&load(&setup.login.settings).map_err(io::Error::other)?)?;
    let context = ProcessorContext {
        setup,
        kafka,
        registry,
        channel: Arc::clone(&channel),
    };
    let shared = Arc::clone(&control);
    // The producer sends on the runtime's thread while the processor computes.
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .max_blocking_threads(2)
        .enable_all()
        .build()?;
    thread::Builder::new()
        .stack_size(STACK_BYTES)
        .spawn(move || {
            let outcome = runtime.block_on(Box::pin(async {
                Box::pin(Driver::open(&context, open(&context)?))
                    .await?
                    .run(&shared)
                    .await
            }));
            context
                .channel
                .send(&FromWorker::Done(outcome.map_err(Into::into)))
        })?;
    control.serve(&channel)
}

struct Driver<'a> {
    context: &'a ProcessorContext,
    processor: Box<dyn Processor>,
    producer: TransactionalProducer,
    inputs: Inputs,
    outputs: Outputs,
    /// The committed offsets, and the counts including uncommitted records.
    checkpoint: Checkpoint,
    checkpoint_age_max_ms: i64,
    tombstones: TombstoneWatch,
    flushed: Instant,
    reported: Instant,
}

async fn refresh_outputs(
    setup: &ProcessorSetup,
    inputs: &mut Inputs,
    outputs: &mut Outputs,
) -> Result<(), JobError> {
    let mut names = setup.spec.written_topics();
    names.extend(setup.spec.buffer_topic(setup.id));
    Box::pin(outputs.refresh(&mut inputs.client, &names)).await?;
    setup
        .own_topics
        .iter()
        .try_for_each(|(name, id)| outputs.check_own(name, *id))
}

impl<'a> Driver<'a> {
    async fn open(
        context: &'a ProcessorContext,
        processor: Box<dyn Processor>,
    ) -> Result<Self, JobError> {
        let setup = &context.setup;
        let mut inputs = Inputs::connect(&context.kafka).await?;
        let mut outputs = Outputs::new(setup.spec.state_topic(setup.id));
        refresh_outputs(setup, &mut inputs, &mut outputs).await?;
        let mut config = TransactionConfig::new(&*outputs.state_topic);
        config.producer.batch_bytes_max = outputs.batch_bytes_max();
        let producer = TransactionalProducer::init(
            connect(&Config {
                timeout: TRANSACTION_TIMEOUT,
                ..context.kafka.clone()
            })
            .await?,
            config,
        )
        .await?;
        let mut driver = Self {
            context,
            processor,
            producer,
            inputs,
            outputs,
            checkpoint: Checkpoint::default(),
            checkpoint_age_max_ms: CHECKPOINT_AGE_MAX_MS,
            tombstones: TombstoneWatch::default(),
            flushed: Instant::now(),
            reported: Instant::now(),
        };
        Box::pin(driver.restore()).await?;
        let status = &driver.checkpoint.status;
        driver.tombstones.caught_up_ms = status
            .caught_up_ms
            .or(status.last_commit_ms)
            .or(Some(now_ms()));
        Box::pin(driver.assign()).await?;
        Ok(driver)
    }

    fn send(&self, message: &FromWorker) -> Result<(), JobError> {
        self.context
            .channel
            .send(message)
            .map_err(|error| JobError::Unavailable(error.to_string()))
    }

    /// Reads the state topic to its high watermark.
    async fn restore(&mut self) -> Result<(), JobError> {
        let topic = TopicSnapshot::load(&mut self.inputs.client, &self.outputs.state_topic).await?;
        let available = topic.partitions[&0].clone();
        let start = self.processor.restore_offset();
        let damaged = |what: &str| {
            JobError::Fatal(format!(
                "state topic {} {what}; delete this job and create a new one",
                topic.name
            ))
        };
        if available.start > 0 || start > 0 && start >= available.end {
            return Err(damaged("has lost records"));
        }
        let mut reader = TopicReader::new(connect(&self.context.kafka).await?, &topic);
        reader.assign(0, start..available.end);
        let mut last = None;
        while let Some(chunk) = reader.next().await? {
            chunk
                .records
                .iter()
                .try_for_each(|it| self.processor.restore(it))?;
            last = chunk
                .records
                .into_iter()
                .rfind(|it| it.key.as_ref().is_some_and(|key| key == CHECKPOINT_KEY))
                .or(last);
            self.send(&FromWorker::Restoring)?;
        }
        if last.is_some() || start > 0 {
            let json = last.and_then(|it| it.value).unwrap_or_default();
            self.checkpoint =
                serde_json::from_slice(&json).map_err(|_| damaged("has no valid checkpoint"))?;
        }
        Ok(())
    }

    async fn assign(&mut self) -> Result<(), JobError> {
        let inputs = self.context.setup.inputs.values();
        dismiss_missing(
            &mut self.checkpoint.status,
            inputs.map(|it| &it.accepted_loss),
        );
        for (name, input) in &self.context.setup.inputs {
            let topic = TopicSnapshot {
                id: input.id,
                ..TopicSnapshot::load(&mut self.inputs.client, name).await?
            };
            let mut positions = self
                .checkpoint
                .offsets
                .get(name)
                .unwrap_or(&input.start)
                .clone();
            for (&partition, available) in &topic.partitions {
                let position = positions.entry(partition).or_default();
                if *position < available.start
                    && input
                        .skip_to
                        .get(&partition)
                        .is_some_and(|limit| *position < *limit)
                {
                    let offset = std::mem::replace(position, available.start);
                    let loss = SourceError::Deleted {
                        topic: Arc::clone(&topic.name),
                        partition,
                        offset,
                        log_start: available.start,
                    };
                    report_loss(&mut self.checkpoint.status, &loss);
                }
            }
            self.check_tombstones(name, positions != topic.end_offsets())
                .await?;
            self.inputs.add(&topic, positions.clone()).await?;
            let last = self
                .checkpoint
                .fingerprints
                .entry(name.clone())
                .or_insert_with(|| input.start_fingerprints.clone());
            let reader = self.inputs.reader(name);
            let accepted = &input.accepted_loss.end_offsets;
            if let Some(loss) = reader.continue_after(last, accepted).await? {
                report_loss(&mut self.checkpoint.status, &loss);
            }
            for (partition, position) in positions {
                if let Some(available) = topic.partitions.get(&partition) {
                    reader
                        .start_fingerprint(last, partition, available.start, position)
                        .await;
                }
            }
        }
        Ok(())
    }

    /// Fails or warns if compaction may have removed tombstones that the job has not read.
    async fn check_tombstones(&mut self, topic: &str, is_behind: bool) -> Result<(), JobError> {
        let mut config = async |key| {
            self.inputs
                .client
                .topic_config_values(&[topic], key)
                .await
                .map(|mut it| it.remove(topic).unwrap_or_default())
        };
        let (true, Ok(retention_ms)) = (
            config("cleanup.policy").await?.contains("compact"),
            config("delete.retention.ms").await?.parse::<i64>(),
        ) else {
            return Ok(());
        };
        self.checkpoint_age_max_ms = (retention_ms / 4).clamp(1000, self.checkpoint_age_max_ms);
        if is_behind && self.checkpoint_age_ms() > retention_ms {
            let loss = format!(
                "the job was stopped for longer than delete.retention.ms of {topic}, so it may have missed deletions"
            );
            let accepted_ms = self.context.setup.inputs[topic].accepted_loss.time_ms;
            if self.processor.needs_tombstones(topic)
                && Some(accepted_ms) < self.checkpoint.status.last_commit_ms
            {
                return Err(JobError::Fatal(
                    loss + "; create it again, or accept that by resuming it with --skip-deleted",
                ));
            }
            report_loss(&mut self.checkpoint.status, &loss);
        }
        Ok(())
    }

    /// Does the same for a job that runs but lags, given the result of a poll that began at `polled_ms`.
    async fn check_gaps(
        &mut self,
        polled_ms: i64,
        chunks: &[(InputPartition, Vec<Record>, i64)],
    ) -> Result<(), JobError> {
        let setups = &self.context.setup.inputs;
        let status = &mut self.checkpoint.status;
        if !setups.keys().any(|it| self.processor.needs_tombstones(it)) {
            return Ok(());
        }
        let refreshed_ms = polled_ms - REFRESH_INTERVAL.as_millis() as i64;
        self.tombstones.observe(refreshed_ms, &self.inputs.unread());
        status.caught_up_ms = self.tombstones.caught_up_ms;
        for fetched in chunks.chunk_by(|a, b| a.0 == b.0) {
            let (input, _, end) = &fetched[fetched.len() - 1];
            if self.processor.needs_tombstones(&input.0) {
                let offsets = self.inputs.position(input)..*end;
                let records = fetched.iter().map(|it| it.1.len()).sum();
                let accepted = &setups[&*input.0].accepted_loss;
                let client = &mut self.inputs.client;
                let loss = self
                    .tombstones
                    .check(client, input, offsets, records, accepted);
                if let Some(loss) = loss.await? {
                    report_loss(status, &loss);
                }
            }
        }
        Ok(())
    }

    fn checkpoint_age_ms(&self) -> i64 {
        self.checkpoint
            .status
            .last_commit_ms
            .map_or(0, |it| now_ms() - it)
    }

    fn is_buffer_full(&self) -> bool {
        self.checkpoint.buffer.is_full(&self.context.setup.spec)
    }

    async fn refresh(&mut self) -> Result<(), JobError> {
        let setup = &self.context.setup;
        refresh_outputs(setup, &mut self.inputs, &mut self.outputs).await?;
        if let Some(name) = setup.spec.buffer_topic(setup.id) {
            let topic = TopicSnapshot::load(&mut self.inputs.client, &name).await?;
            self.checkpoint
                .buffer
                .update(topic.partitions[&0].clone(), &setup.spec);
        }
        Ok(())
    }

    async fn run(mut self, control: &Control) -> Result<(), JobError> {
        if let Some(handler) = self.processor.start(&mut self.outputs)? {
            control.handler.get_or_init(|| handler);
        }
        let is_stopping = || control.is_stopping.load(Ordering::Relaxed);
        let mut refreshed = Instant::now();
        'polls: while !is_stopping() {
            if refreshed.elapsed() >= REFRESH_INTERVAL || self.is_buffer_full() {
                Box::pin(self.refresh()).await?;
                refreshed = Instant::now();
            }
            if self.is_buffer_full() {
                tokio::time::sleep(FULL_BUFFER_WAIT).await;
                self.commit().await?;
                continue;
            }
            if self.context.setup.inputs.is_empty() {
                let polled = self.processor.poll(
                    &mut self.outputs,
                    std::time::Instant::now() + COMMIT_INTERVAL,
                );
                self.commit().await.and(polled)?;
                continue;
            }
            let polled_ms = now_ms();
            let chunks = match Box::pin(self.inputs.poll()).await {
                Ok(chunks) => chunks,
                // What has been read may no longer be in the topic.
                Err(error @ SourceError::Deleted { .. }) => {
                    return self.commit().await.and(Err(error.into()));
                }
                Err(error) => return Err(error.into()),
            };
            self.check_gaps(polled_ms, &chunks).await?;
            let is_idle = chunks.is_empty();
            for (input, records, next_offset) in chunks {
                let mut rest = &records[..];
                while !rest.is_empty() {
                    if is_stopping() {
                        return self.commit().await;
                    }
                    let count = self.process(&input, rest).await?;
                    let done;
                    (done, rest) = rest.split_at(count);
                    self.advance(
                        &input,
                        done,
                        rest.first().map_or(next_offset, |it| it.offset),
                    );
                    if self.outputs.is_full()
                        || self.processor.is_full()
                        || self.flushed.elapsed() >= BACKLOG_COMMIT_INTERVAL
                    {
                        self.commit().await?;
                        if self.is_buffer_full() {
                            continue 'polls;
                        }
                    }
                }
                self.advance(&input, &[], next_offset);
            }
            let interval = if is_idle || self.inputs.lagging().next().is_none() {
                COMMIT_INTERVAL
            } else {
                BACKLOG_COMMIT_INTERVAL
            };
            if self.flushed.elapsed() >= interval {
                self.commit().await?;
            }
        }
        self.commit().await
    }

    /// Moves an input's position past `records`, to `next_offset`.
    fn advance(&mut self, input: &InputPartition, records: &[Record], next_offset: i64) {
        let (topic, partition) = input;
        let start = self.inputs.position(input);
        if let Some(fingerprints) = self.checkpoint.fingerprints.get_mut(&**topic) {
            let reader = self.inputs.reader(topic);
            reader.extend_fingerprint(fingerprints, *partition, start..next_offset, records);
        }
        self.inputs.advance(input, next_offset);
    }

    /// Processes some records, applies the error policy, and returns how many are done.
    async fn process(
        &mut self,
        input: &InputPartition,
        records: &[Record],
    ) -> Result<usize, JobError> {
        let setup = &self.context.setup;
        let status = &mut self.checkpoint.status;
        let describe = |reason: &str| {
            shorten(&format!(
                "cannot process {}-{} at offset {}: {reason}",
                input.0, input.1, records[0].offset
            ))
        };
        let (reason, topic) = match self.processor.process(input, records, &mut self.outputs)? {
            Processed::Records(count) => return Ok(count),
            Processed::Rejected(reason) if setup.spec.on_error == ErrorPolicy::Stop => {
                self.inputs.advance(input, records[0].offset);
                self.commit().await?;
                return Err(JobError::Fatal(
                    describe(&reason) + "; to get past it, set --on-error to skip or dead-letter",
                ));
            }
            Processed::Rejected(reason) => {
                status.records_rejected += 1;
                (reason, &setup.spec.dead_letter_topic)
            }
            Processed::Late => {
                status.records_late += 1;
                let topic = if let JobOutput::View(view) = &setup.spec.output {
                    &view.late_topic
                } else {
                    &None
                };
                (
                    "it is late, so the view leaves it out; to allow more delay, raise --lateness"
                        .to_owned(),
                    topic,
                )
            }
        };
        status.warning = Some(describe(&reason));
        if let Some(topic) = topic {
            let origin = DeadLetterOrigin {
                job: &setup.spec.name,
                job_id: setup.id,
                topic: &input.0,
                topic_id: setup.inputs[&*input.0].id,
                partition: input.1,
            };
            let letter = origin.dead_letter(&records[0], &reason);
            self.outputs.push_dead_letter(topic, input.1, letter, true);
        }
        Ok(1)
    }

    async fn commit(&mut self) -> Result<(), JobError> {
        self.processor.flush(
            &mut self.inputs,
            &mut self.outputs,
            &mut self.checkpoint.status,
        )?;
        if let Some(name) = self.context.setup.spec.buffer_topic(self.context.setup.id) {
            self.checkpoint.buffer.recent_bytes += self.outputs.bytes_for(&name);
        }
        let Checkpoint {
            fingerprints,
            output_ids,
            status,
            ..
        } = &mut self.checkpoint;
        status.records_written += std::mem::take(&mut self.outputs.written);
        for (name, id) in std::mem::replace(output_ids, self.outputs.topic_ids()) {
            if output_ids.get(&name).is_some_and(|it| *it != id) {
                let loss = format!(
                    "topic {name} was deleted and created again, so it lacks the job's earlier records"
                );
                report_loss(status, &loss);
            }
        }
        let mut has_changed = false;
        for (name, input) in &self.context.setup.inputs {
            let records = self.inputs.reader(name).take_missing_records();
            has_changed |= report_missing(status, name, records, &input.accepted_loss);
            prune_missing(status, name, &fingerprints[name]);
        }
        let offsets = self.inputs.positions();
        let mut outcome = Ok(());
        has_changed |= offsets != self.checkpoint.offsets
            || !self.outputs.is_empty()
            || self.checkpoint_age_ms() > self.checkpoint_age_max_ms;
        if has_changed {
            self.checkpoint.offsets = offsets;
            self.checkpoint.status.last_commit_ms = Some(now_ms());
            let record = Record::new(
                serde_json::to_vec(&self.checkpoint).expect("a checkpoint is valid JSON"),
            )
            .with_key(CHECKPOINT_KEY);
            match Box::pin(self.outputs.commit(&mut self.producer, record)).await {
                Ok(offset) => outcome = self.processor.committed(offset),
                Err(error) => {
                    // An open transaction would block the outputs' consumers until the next attempt, which also aborts it.
                    let _ = self.producer.abort().await;
                    return Err(error.into());
                }
            }
        }
        self.flushed = Instant::now();
        if has_changed || self.reported.elapsed() >= BACKLOG_COMMIT_INTERVAL {
            let partitions = self
                .inputs
                .progress(self.context.setup.spec.has_several_topics());
            self.send(&FromWorker::Progress(Box::new(JobStatus {
                partitions,
                warning: self
                    .is_buffer_full()
                    .then(|| FULL_WARNING.to_owned())
                    .or(self.checkpoint.status.warning.clone()),
                ..self.checkpoint.status.clone()
            })))?;
            self.reported = self.flushed;
        }
        outcome
    }
}
