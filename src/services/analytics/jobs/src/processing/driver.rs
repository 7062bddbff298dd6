//! The main loop of a *worker*, the child process that runs a job which writes to topics.
//!
//! The [`Driver`] fences earlier workers, restores the processor from the state topic, and then
//! repeats: poll the inputs, give their records to the processor, and commit the outputs in one
//! transaction with a [`Checkpoint`].
//!
//! The *state topic* is a compacted topic with the processor's state and the checkpoint. A
//! pipeline's *buffer* is the topic in which its results wait for an external output. A
//! *fingerprint* includes a checksum of the last record read from a partition, which reveals a log
//! that was truncated and has grown again.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tailwater_analytics_api::{ErrorPolicy, JobKind, JobOutput};
use tailwater_client::now_ms;
use tailwater_client::{
    Codec, Compression, Config, Record, TransactionConfig, TransactionalProducer,
};
use tailwater_source::{
    InputCursor, Loss, LossPolicy, Offsets, SourceError, TopicReader, TopicSnapshot, Verdict,
};

use super::buffer::FULL_WARNING;
use super::checkpoint::{Checkpoint, check_format};
use super::inputs::{InputTopic, REFRESH_INTERVAL};
use super::protocol::{FromWorker, InputSetup};
use super::suspension::{Suspension, time_until};
use super::task_history::{HandoverStep, InheritedCounts, TaskHistory};
use super::worker::Control;
use super::{
    InputPartition, Inputs, Outputs, PolledChunk, Processed, Processor, ProcessorContext,
    ProcessorSetup,
};
use crate::dead_letters::{DeadLetterOrigin, TRANSACTION_TIMEOUT};
use crate::job_type::connect;
use crate::loss::{dismiss_missing, prune_missing, report_loss, report_missing};
use crate::tombstones::{TombstoneConfig, TombstoneWatch};
use crate::{JobError, shorten};

/// The time between commits while the job keeps up with its inputs.
const COMMIT_INTERVAL: Duration = Duration::from_millis(50);
/// The time between commits while there is a backlog.
const BACKLOG_COMMIT_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time between commits. An idle job commits too, to record until when it ran.
const CHECKPOINT_AGE_MAX_MS: i64 = 600_000;
/// The time between checks whether a pipeline's full buffer has room again.
const FULL_BUFFER_WAIT: Duration = Duration::from_millis(250);
/// A job with a short `delete.retention.ms` commits more often, but not more often than this.
const CHECKPOINT_AGE_MIN_MS: i64 = 1000;

/// A processor with its inputs, its outputs and the producer of its transactions.
pub(super) struct Driver<'a> {
    context: &'a ProcessorContext,
    processor: Box<dyn Processor>,
    producer: TransactionalProducer,
    inputs: Inputs,
    outputs: Outputs,
    /// The last checkpoint. Its status already includes uncommitted records.
    checkpoint: Checkpoint,
    inherited_counts: InheritedCounts,
    /// The age at which the checkpoint is written again even if nothing has changed.
    checkpoint_age_max_ms: i64,
    tombstones: TombstoneWatch,
    /// When [`Driver::commit`] last finished, whether or not it had anything to commit.
    last_commit_attempt: Instant,
    /// When the status was last sent to the service.
    last_report: Instant,
    /// When the worker last had something to commit, or else when it started.
    last_activity: Instant,
}

/// Requests the metadata of the output topics. Fails if one of the job's own topics was replaced.
async fn refresh_outputs(
    setup: &ProcessorSetup,
    inputs: &mut Inputs,
    outputs: &mut Outputs,
) -> Result<(), JobError> {
    // A capture adds its topics while it runs, so that a missing one concerns only its table.
    let mut names = Vec::new();
    if setup.spec.kind() != JobKind::Cdc {
        names = setup.spec.written_topics();
    }
    names.extend(setup.spec.buffer_topic(setup.id));
    Box::pin(outputs.refresh(&mut inputs.client, &names)).await?;

    for (name, id) in &setup.own_topics {
        outputs.check_own(name, *id)?;
    }
    Ok(())
}

/// Creates the producer of the job's transactions, which fences all earlier workers.
async fn start_producer(
    context: &ProcessorContext,
    outputs: &mut Outputs,
) -> Result<TransactionalProducer, JobError> {
    let id = context.setup.task.transactional_id(&outputs.state_topic);
    let mut config = TransactionConfig::new(id);
    config.producer.batch_bytes_max = outputs.choose_batch_bytes();
    if context.setup.spec.capture().is_some() {
        // Most of a change record is its schema and its envelope, which all records repeat.
        config.producer.compression = Compression::of(Codec::Zstd);
    }
    init_producer(context, config).await
}

/// Creates a transactional producer, which fences all others with the same ID.
async fn init_producer(
    context: &ProcessorContext,
    config: TransactionConfig,
) -> Result<TransactionalProducer, JobError> {
    let kafka = Config {
        timeout: TRANSACTION_TIMEOUT,
        ..context.kafka.clone()
    };
    Ok(TransactionalProducer::init(connect(&kafka).await?, config).await?)
}

impl<'a> Driver<'a> {
    pub(super) async fn open(
        context: &'a ProcessorContext,
        processor: Box<dyn Processor>,
    ) -> Result<Self, JobError> {
        let setup = &context.setup;
        let mut inputs = Inputs::connect(&context.kafka).await?;
        inputs.set_tables(processor.tables());
        inputs.task = setup.task;
        let mut outputs = Outputs::new(context);
        refresh_outputs(setup, &mut inputs, &mut outputs).await?;
        if setup.spec.kind() == JobKind::Cdc {
            let named = setup.spec.written_topics();
            Box::pin(outputs.expect_topics(&mut inputs.client, named)).await?;
        }

        // Fence earlier workers before reading the state topic, so that they cannot change it
        // afterwards.
        let producer = start_producer(context, &mut outputs).await?;

        let mut driver = Self {
            context,
            processor,
            producer,
            inputs,
            outputs,
            checkpoint: Checkpoint::default(),
            inherited_counts: InheritedCounts::default(),
            checkpoint_age_max_ms: CHECKPOINT_AGE_MAX_MS,
            tombstones: TombstoneWatch::default(),
            last_commit_attempt: Instant::now(),
            last_report: Instant::now(),
            last_activity: Instant::now(),
        };
        Box::pin(driver.restore()).await?;
        Box::pin(driver.outputs.load_added(&mut driver.inputs.client)).await?;

        // Continue from the checkpoint.
        let status = &mut driver.checkpoint.status;
        let caught_up_ms = status.caught_up_ms.or(status.last_commit_ms);
        driver.tombstones.caught_up_ms = Some(caught_up_ms.unwrap_or_else(now_ms));
        dismiss_missing(
            status,
            setup.inputs.values().map(|input| &input.accepted_loss),
        );
        for (topic_index, (name, input)) in setup.inputs.iter().enumerate() {
            Box::pin(driver.open_input(topic_index, name, input)).await?;
        }
        Ok(driver)
    }

    fn send(&self, message: &FromWorker) -> Result<(), JobError> {
        self.context
            .channel
            .send(message)
            .map_err(|error| JobError::Unavailable(error.to_string()))
    }

    /// Gives the state topic's records to the processor, and loads the last checkpoint among them.
    async fn restore(&mut self) -> Result<(), JobError> {
        // This client's end offset is the high watermark, so the read waits for any open
        // transaction.
        let topic = TopicSnapshot::load(&mut self.inputs.client, &self.outputs.state_topic).await?;
        let damaged = |what: &str| {
            let name = &topic.name;
            JobError::Fatal(format!(
                "state topic {name} {what}; delete this job and create a new one"
            ))
        };

        // Check that the topic has lost nothing. Compaction never moves the log start, so that must
        // be 0. A processor that has cached its state reads only the records from `start` on, and
        // at least a checkpoint must be among them.
        let available = topic.partitions[&0].clone();
        let start = self.processor.restore_offset();
        let has_cached_state = start > 0;
        if available.start > 0 || (has_cached_state && start >= available.end) {
            return Err(damaged("has lost records"));
        }

        let setup = &self.context.setup;
        let mut history = TaskHistory::new(setup.task, setup.revision);
        self.read_state(&topic, start..available.end, &mut history)
            .await?;
        Box::pin(self.take_over_partitions(&mut history, available.end)).await?;

        // Only a job that has never committed may lack a checkpoint.
        let is_missing = has_cached_state && !history.has_checkpoint();
        let resumed = history.resume().ok().filter(|_| !is_missing);
        (self.checkpoint, self.inherited_counts) =
            resumed.ok_or_else(|| damaged("has no valid checkpoint"))?;
        Ok(())
    }

    /// Gives the state topic's records at `offsets` to the processor and to `history`.
    async fn read_state(
        &mut self,
        topic: &TopicSnapshot,
        offsets: Range<i64>,
        history: &mut TaskHistory,
    ) -> Result<(), JobError> {
        let mut reader = TopicReader::new(connect(&self.context.kafka).await?, topic);
        reader.assign(0, offsets);
        while let Some(chunk) = reader.next().await? {
            for record in chunk.records {
                check_format(&record)?;
                self.processor.restore(&record)?;
                self.outputs.restore(&record);
                history.apply(record);
            }

            // Show progress, so that the service does not take a long restore for an endless loop.
            self.send(&FromWorker::Restoring)?;
        }
        Ok(())
    }

    /// Makes sure that no other task can still commit this one's partitions, if the number of the
    /// job's tasks has changed. `history` has the state topic's records below `read_end`.
    async fn take_over_partitions(
        &mut self,
        history: &mut TaskHistory,
        mut read_end: i64,
    ) -> Result<(), JobError> {
        let state_topic = Arc::clone(&self.outputs.state_topic);
        loop {
            match history.next_step() {
                HandoverStep::Done => return Ok(()),
                HandoverStep::Superseded => {
                    let reason = "the number of the job's tasks has changed again";
                    return Err(JobError::Unavailable(reason.to_owned()));
                }
                HandoverStep::Announce(record) => {
                    self.outputs.commit(&mut self.producer, record).await?;
                }
                HandoverStep::Fence(tasks) => {
                    for task in tasks {
                        let config = TransactionConfig::new(task.transactional_id(&state_topic));
                        init_producer(self.context, config).await?;
                    }
                    history.note_fenced();
                }
            }

            let topic = TopicSnapshot::load(&mut self.inputs.client, &state_topic).await?;
            let end = topic.partitions[&0].end;
            self.read_state(&topic, read_end..end, history).await?;
            read_end = end;
        }
    }

    /// Starts to read a topic at the checkpoint. Fails if the topic has lost records since then,
    /// unless a user has accepted that.
    async fn open_input(
        &mut self,
        topic_index: usize,
        name: &str,
        input: &InputSetup,
    ) -> Result<(), JobError> {
        // With the ID that the job was created for, the reader fails if the topic has been
        // replaced.
        let current = TopicSnapshot::load(&mut self.inputs.client, name).await?;
        let mut topic = TopicSnapshot {
            id: input.id,
            ..current
        };
        let task = self.context.setup.task;
        topic
            .partitions
            .retain(|partition, _| task.reads(topic_index, *partition));

        // Until a partition has been committed, the job's start takes the place of the checkpoint.
        let mut start = Checkpoint {
            offsets: [(name.to_owned(), input.start.clone())].into(),
            fingerprints: [(name.to_owned(), input.start_fingerprints.clone())].into(),
            ..Checkpoint::default()
        };
        start.take_positions(&self.checkpoint);
        let mut cursor = InputCursor::new(Arc::clone(&topic.name), topic.id, LossPolicy::Stop)
            .with_fingerprints(start.fingerprints[name].clone())
            .with_accepted(input.skip_to.clone(), input.accepted_loss.clone());
        for (&partition, &position) in &start.offsets[name] {
            if task.reads(topic_index, partition) {
                cursor.seek(partition, position);
            }
        }

        // Look for records and tombstones that were removed while the job was stopped.
        for (&partition, available) in &topic.partitions {
            cursor.add_partition(partition, 0);
            if let Some(loss) = cursor.skip_deleted(partition, available.start) {
                report_loss(&mut self.checkpoint.status, &loss);
            }
        }
        self.check_downtime(&topic, &cursor).await?;

        // Check that the log still has the records that the job has read.
        self.inputs.add_cursor(&topic, cursor).await?;
        let InputTopic { reader, cursor } = self.inputs.topic_mut(name);
        if let Some(loss) = reader.continue_after(cursor).await? {
            report_loss(&mut self.checkpoint.status, &loss);
        }
        if self.context.setup.was_watched {
            reader.mark_missing_records_observed();
        }
        for (&partition, available) in &topic.partitions {
            reader
                .start_fingerprint(cursor, partition, available.start)
                .await;
        }
        Ok(())
    }

    /// Fails or warns if compaction may have removed unread tombstones while the job was stopped.
    async fn check_downtime(
        &mut self,
        topic: &TopicSnapshot,
        cursor: &InputCursor,
    ) -> Result<(), JobError> {
        let name = &topic.name;
        let config = TombstoneConfig::read(&mut self.inputs.client, name).await?;
        let Some(retention_ms) = config.known_retention_ms() else {
            return Ok(());
        };
        // The checkpoint's age counts as downtime, so an idle job must commit well within the
        // retention.
        self.checkpoint_age_max_ms =
            (retention_ms / 4).clamp(CHECKPOINT_AGE_MIN_MS, self.checkpoint_age_max_ms);

        let is_behind = *cursor.positions() != topic.end_offsets();
        if !is_behind || self.checkpoint_age_ms() <= retention_ms {
            return Ok(());
        }

        let warning = format!(
            "the job was stopped for longer than delete.retention.ms of {name}, so it may have \
             missed deletions"
        );
        // The verdict on this loss is the same in every partition, so ask for partition 0.
        let loss = Loss::StoppedPastTombstones {
            stopped_ms: self.checkpoint.status.last_commit_ms.unwrap_or(0),
        };
        if self.processor.needs_tombstones(name) && cursor.judge(0, loss) == Verdict::Fail {
            const REMEDY: &str =
                "create it again, or accept that by resuming it with --skip-deleted";
            return Err(JobError::Fatal(format!("{warning}; {REMEDY}")));
        }
        report_loss(&mut self.checkpoint.status, &warning);
        Ok(())
    }

    /// Fails or warns if compaction may have removed unread tombstones while the job lagged. The
    /// `chunks` are from a poll that began at `polled_ms`.
    async fn check_tombstones(
        &mut self,
        polled_ms: i64,
        chunks: &[PolledChunk],
    ) -> Result<(), JobError> {
        let mut topics = self.context.setup.inputs.keys();
        if !topics.any(|topic| self.processor.needs_tombstones(topic)) {
            return Ok(());
        }

        // The end offsets can be as old as one refresh interval.
        let refreshed_ms = polled_ms - REFRESH_INTERVAL.as_millis() as i64;
        self.tombstones.observe(refreshed_ms, &self.inputs.unread());
        self.checkpoint.status.caught_up_ms = self.tombstones.caught_up_ms;

        // The chunks of one partition are adjacent, and are checked together.
        for fetched in chunks.chunk_by(|left, right| left.input == right.input) {
            let last = &fetched[fetched.len() - 1];
            let InputPartition { topic, partition } = &last.input;
            if !self.processor.needs_tombstones(topic) {
                continue;
            }
            let record_count = fetched.iter().map(|chunk| chunk.records.len()).sum();
            let client = &mut self.inputs.client;
            let cursor = &self.inputs.topics[topic].cursor;
            let loss = self
                .tombstones
                .check(client, cursor, *partition, last.next_offset, record_count)
                .await?;
            if let Some(loss) = loss {
                report_loss(&mut self.checkpoint.status, &loss);
            }
        }
        Ok(())
    }

    fn checkpoint_age_ms(&self) -> i64 {
        let last_commit_ms = self.checkpoint.status.last_commit_ms;
        last_commit_ms.map_or(0, |commit_ms| now_ms() - commit_ms)
    }

    fn is_buffer_full(&self) -> bool {
        self.checkpoint.buffer.is_full(&self.context.setup.spec)
    }

    /// Requests the metadata of the output topics, and how much of a pipeline's buffer is left.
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

    /// Processes records until the service stops the job, and commits them.
    pub(super) async fn run(mut self, control: &Control) -> Result<(), JobError> {
        if let Some(handler) = self.processor.start(&mut self.outputs)? {
            control.handler.get_or_init(|| handler);
        }
        self.send(&FromWorker::Started)?;
        self.last_activity = Instant::now();

        let mut refreshed = Instant::now();
        while !control.is_stopping() {
            if refreshed.elapsed() >= REFRESH_INTERVAL || self.is_buffer_full() {
                Box::pin(self.refresh()).await?;
                refreshed = Instant::now();
            }

            if self.is_buffer_full() {
                // Read nothing until the pipeline's output has caught up, but keep reporting the
                // status.
                tokio::time::sleep(FULL_BUFFER_WAIT).await;
                self.commit().await?;
            } else if self.context.setup.inputs.is_empty() {
                // The processor reads an external system. What it has read before an error is
                // committed.
                let polled = self
                    .processor
                    .poll(&mut self.outputs, Instant::now() + COMMIT_INTERVAL);
                self.commit().await?;
                polled?;
            } else if self.processor.has_unfinished_work() {
                self.resume().await?;
            } else {
                self.process_poll(control).await?;
            }
        }
        self.commit().await
    }

    /// Polls the input topics once, processes the records, and commits whenever that is due. Leaves
    /// the remaining records for a later poll if the job is stopped or its buffer fills up.
    async fn process_poll(&mut self, control: &Control) -> Result<(), JobError> {
        let polled_ms = now_ms();
        let chunks = match Box::pin(self.inputs.poll()).await {
            Ok(chunks) => chunks,
            // Commit what has been read, because it may no longer be in the topic.
            Err(error @ SourceError::Deleted { .. }) => {
                self.commit().await?;
                return Err(error.into());
            }
            Err(error) => return Err(error.into()),
        };
        self.check_tombstones(polled_ms, &chunks).await?;
        self.processor.prefetch(&chunks);

        let is_idle = chunks.is_empty();
        for PolledChunk {
            input,
            records,
            next_offset,
        } in chunks
        {
            let mut rest = &records[..];
            while !rest.is_empty() {
                if control.is_stopping() {
                    return Ok(());
                }
                if self.processor.has_unfinished_work() {
                    self.resume().await?;
                    continue;
                }

                let count = self.process(&input, rest).await?;
                let done = &rest[..count];
                rest = &rest[count..];
                let position = rest.first().map_or(next_offset, |record| record.offset);
                self.inputs.advance_past(&input, done, position);

                if self.is_commit_due() {
                    self.commit().await?;
                    if self.is_buffer_full() {
                        return Ok(());
                    }
                }
            }
            // A chunk without records still passes transaction markers and aborted records.
            self.inputs.advance_past(&input, &[], next_offset);
        }

        let has_backlog = !is_idle && self.inputs.lagging().next().is_some();
        let interval = if has_backlog {
            BACKLOG_COMMIT_INTERVAL
        } else {
            COMMIT_INTERVAL
        };
        if self.last_commit_attempt.elapsed() >= interval {
            self.commit().await?;
        }
        Ok(())
    }

    /// Returns whether to commit although there is more to do.
    fn is_commit_due(&self) -> bool {
        self.outputs.is_full()
            || self.processor.is_full()
            || self.last_commit_attempt.elapsed() >= BACKLOG_COMMIT_INTERVAL
    }

    /// Lets the processor do a part of its unfinished work, and commits if that is due.
    async fn resume(&mut self) -> Result<(), JobError> {
        self.processor.resume(&mut self.outputs)?;
        if !self.processor.has_unfinished_work() {
            self.checkpoint.finished_offsets = None;
        }
        if self.is_commit_due() {
            self.commit().await?;
        }
        Ok(())
    }

    /// Processes a prefix of `records`, applies the error policy, and returns the prefix's length.
    async fn process(
        &mut self,
        input: &InputPartition,
        records: &[Record],
    ) -> Result<usize, JobError> {
        const LATE: &str =
            "it is late, so the view leaves it out; to allow more delay, raise --lateness";
        let spec = &self.context.setup.spec;
        let first = &records[0];
        match self.processor.process(input, records, &mut self.outputs)? {
            Processed::Records(count) => return Ok(count),
            // Commit everything before the record, so that the job resumes exactly there.
            Processed::Rejected(reason) if spec.on_error == ErrorPolicy::Stop => {
                self.inputs.advance(input, first.offset);
                self.commit().await?;
                let rejection = describe(input, first, &reason);
                return Err(JobError::Fatal(
                    rejection + "; to get past it, set --on-error to skip or dead-letter",
                ));
            }
            Processed::Rejected(reason) => {
                self.checkpoint.status.records_rejected += 1;
                self.leave_out(input, first, &reason, spec.dead_letter_topic.as_deref());
            }
            Processed::Late => {
                self.checkpoint.status.records_late += 1;
                let late_topic = match &spec.output {
                    JobOutput::View(view) => view.late_topic.as_deref(),
                    _ => None,
                };
                self.leave_out(input, first, LATE, late_topic);
            }
        }
        Ok(1)
    }

    /// Warns that a record was not processed, and copies the record to `dead_letter_topic` if there
    /// is one.
    fn leave_out(
        &mut self,
        input: &InputPartition,
        record: &Record,
        reason: &str,
        dead_letter_topic: Option<&str>,
    ) {
        self.checkpoint.status.warning = Some(describe(input, record, reason));
        let Some(dead_letter_topic) = dead_letter_topic else {
            return;
        };

        let setup = &self.context.setup;
        let InputPartition { topic, partition } = input;
        let origin = DeadLetterOrigin {
            job: &setup.spec.name,
            job_id: setup.id,
            topic,
            topic_id: setup.inputs[&**topic].id,
            partition: *partition,
        };
        let letter = origin.dead_letter(record, reason);

        let has_content = true;
        self.outputs
            .push_dead_letter(dead_letter_topic, *partition, letter, has_content);
    }

    /// Commits the outputs and a new checkpoint in one transaction, unless nothing has changed.
    async fn commit(&mut self) -> Result<(), JobError> {
        self.processor.flush(
            &mut self.inputs,
            &mut self.outputs,
            &mut self.checkpoint.status,
        )?;
        self.outputs.check_available()?;
        self.account_outputs();
        let has_new_missing_records = self.report_missing_records();

        // Unfinished work that is new stems from the records since the last checkpoint.
        if !self.processor.has_unfinished_work() {
            self.checkpoint.finished_offsets = None;
        } else if self.checkpoint.finished_offsets.is_none() {
            self.checkpoint.finished_offsets = Some(self.checkpoint.offsets.clone());
        }

        let offsets = self.inputs.positions();
        let has_changed = has_new_missing_records
            || offsets != self.checkpoint.offsets
            || !self.outputs.is_empty()
            || self.checkpoint_age_ms() > self.checkpoint_age_max_ms;
        let mut outcome = Ok(());
        if has_changed {
            let checkpoint_offset = self.commit_transaction(offsets).await?;
            // The transaction is committed, so the status is reported even if this fails.
            outcome = self.processor.committed(checkpoint_offset);
            self.last_activity = Instant::now();
        }
        self.last_commit_attempt = Instant::now();

        if has_changed || self.last_report.elapsed() >= BACKLOG_COMMIT_INTERVAL {
            self.report_progress()?;
        }
        outcome
    }

    /// Adds the pending output to the checkpoint's counts, and warns of recreated output topics.
    fn account_outputs(&mut self) {
        let setup = &self.context.setup;
        let checkpoint = &mut self.checkpoint;
        if let Some(name) = setup.spec.buffer_topic(setup.id) {
            checkpoint.buffer.recent_bytes += self.outputs.bytes_for(&name);
        }
        checkpoint.status.records_written += std::mem::take(&mut self.outputs.written);

        let current_ids = self.outputs.topic_ids.clone();
        let previous_ids = std::mem::replace(&mut checkpoint.output_ids, current_ids);
        for (name, previous_id) in previous_ids {
            if checkpoint
                .output_ids
                .get(&name)
                .is_some_and(|id| *id != previous_id)
            {
                let loss = format!(
                    "topic {name} was deleted and created again, so it lacks the job's earlier \
                     records"
                );
                report_loss(&mut checkpoint.status, &loss);
            }
        }
    }

    /// Notes in the status the partitions whose last record can no longer be compared with the log.
    /// Returns whether any is new.
    fn report_missing_records(&mut self) -> bool {
        let status = &mut self.checkpoint.status;
        let mut has_changed = false;
        for (name, InputTopic { reader, cursor }) in &mut self.inputs.topics {
            has_changed |= report_missing(
                status,
                name,
                reader.take_missing_records(),
                cursor.accepted(),
            );
            prune_missing(status, name, cursor.fingerprints());
        }
        has_changed
    }

    /// Commits the outputs with a checkpoint at `offsets`, and returns the checkpoint's own offset
    /// in the state topic.
    async fn commit_transaction(
        &mut self,
        offsets: BTreeMap<String, Offsets>,
    ) -> Result<i64, JobError> {
        let fingerprints = &mut self.checkpoint.fingerprints;
        fingerprints.retain(|name, _| offsets.contains_key(name));
        self.checkpoint.offsets = offsets;
        for (name, topic) in &self.inputs.topics {
            self.checkpoint
                .fingerprints
                .insert(name.to_string(), topic.cursor.fingerprints().clone());
        }
        self.checkpoint.status.last_commit_ms = Some(now_ms());
        let json = serde_json::to_vec(&self.checkpoint).expect("a checkpoint is valid JSON");
        let record = Record::new(json).with_key(self.context.setup.task.checkpoint_key());

        let committed = Box::pin(self.outputs.commit(&mut self.producer, record)).await;
        if committed.is_err() {
            // Abort now, because an open transaction blocks the consumers of the outputs. If this
            // fails too, the next worker aborts the transaction.
            let _ = self.producer.abort().await;
        }
        Ok(committed?)
    }

    /// Sends the status to the service.
    fn report_progress(&mut self) -> Result<(), JobError> {
        let mut status = self.checkpoint.status.clone();
        status.records_written += self.inherited_counts.written;
        status.records_rejected += self.inherited_counts.rejected;
        let finished = self.processor.finished_offsets();
        status.partitions = self.inputs.progress(
            self.context.setup.spec.has_several_topics(),
            finished
                .as_ref()
                .or(self.checkpoint.finished_offsets.as_ref()),
        );
        if self.is_buffer_full() {
            status.warning = Some(FULL_WARNING.to_owned());
        }
        self.send(&FromWorker::Progress(Box::new(status)))?;
        self.last_report = self.last_commit_attempt;

        match self.suspension() {
            Some(suspension) => self.send(&FromWorker::Idle(suspension)),
            None => Ok(()),
        }
    }

    /// Returns what the worker waits for, if it has been idle for long enough to be suspended.
    fn suspension(&self) -> Option<Suspension> {
        let setup = &self.context.setup;
        let delay = setup.limits.suspend_after?;

        // The service cannot wait for an external system in the worker's place.
        let is_busy = setup.inputs.is_empty()
            || self.last_activity.elapsed() < delay
            || self.inputs.lagging().next().is_some()
            || self.processor.has_unfinished_work()
            || self.is_buffer_full();
        if is_busy {
            return None;
        }

        // The checkpoint must be renewed even without input.
        let checkpoint_due_ms = now_ms() + self.checkpoint_age_max_ms - self.checkpoint_age_ms();
        let processor_timer_ms = self.processor.next_timer_ms().unwrap_or(i64::MAX);
        let timer_ms = checkpoint_due_ms.min(processor_timer_ms);

        (time_until(timer_ms) >= delay).then(|| Suspension {
            positions: self.inputs.positions(),
            output_ids: self.outputs.topic_ids.clone(),
            timer_ms,
        })
    }
}

/// Says which record cannot be processed, and why.
fn describe(input: &InputPartition, record: &Record, reason: &str) -> String {
    let InputPartition { topic, partition } = input;
    let offset = record.offset;
    shorten(&format!(
        "cannot process {topic}-{partition} at offset {offset}: {reason}"
    ))
}
