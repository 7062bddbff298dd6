//! One attempt to run a job on one of its topics: from opening its output until an error or a stop.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tailwater_analytics_api::{
    JobOutput, JobSpec, JobState, JobStatus, PartitionProgress, SinkMode,
};
use tailwater_service::lock;
use tailwater_source::{
    Fingerprints, Offsets, Record, RecordChunk, SourceError, TopicReader, TopicSnapshot,
};
use tokio::time::Instant;

use crate::counts::{CommitId, RecordCounts};
use crate::dead_letters::DeadLetters;
use crate::login::OwnerLogin;
use crate::loss::{
    AcceptedLoss, add_warning, dismiss_missing, forget_missing, prune_missing, report_loss,
    report_missing,
};
use crate::runner::Runner;
use crate::time_order::TimeOrder;
use crate::tombstones::TombstoneWatch;
use crate::topics;
use crate::{JobContext, JobError, JobWriter, Rejection, TopicHistory, now_ms, shorten};

const POLL_WAIT: Duration = Duration::from_millis(200);
/// The time between requests for the topic's partitions and offsets.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// The duration of a session while other topics of its job wait for one.
const TURN: Duration = Duration::from_secs(10);
/// The time between an idle job's updates of [`JobStatus::caught_up_ms`], each of which is a record.
const CAUGHT_UP_INTERVAL_MS: i64 = 600_000;

/// A job's open reader and writer.
///
/// Every record between `committed` and `positions` has been given to the writer, and the rejected ones among them are
/// already in the dead-letter topic.
pub(crate) struct Session<'a> {
    runner: &'a Runner,
    context: JobContext,
    mirrors_topic: bool,
    accepted_loss: AcceptedLoss,
    reader: TopicReader,
    /// Present if the writer needs it and the topic has several partitions.
    order: Option<TimeOrder>,
    /// Present if the job is a sink that merges.
    tombstones: Option<TombstoneWatch>,
    writer: Box<dyn JobWriter>,
    dead_letters: Option<DeadLetters>,
    committed: Offsets,
    positions: Offsets,
    /// The fingerprints of the records before `positions`.
    fingerprints: Fingerprints,
    /// The records after `positions` that wait for the rest of their change, by partition.
    held: BTreeMap<i32, Vec<Record>>,
    /// The counts since the last commit.
    counts: RecordCounts,
    commit_due: Instant,
    refresh_due: Instant,
    login_due_ms: i64,
}

impl<'a> Session<'a> {
    pub(crate) async fn open(runner: &'a Runner, name: &str) -> Result<Self, JobError> {
        let runtime = &runner.runtime;
        let job = &runner.job;
        let spec = &runner.job.settings.spec;
        let job_type = runtime.job_type(spec.kind());
        let mut login = Box::pin(OwnerLogin::open(runtime, &job.definition.owner, spec)).await?;
        let topic = TopicSnapshot::load(&mut login.client, name).await;
        runner.is_topic_deleted.store(
            matches!(topic, Err(SourceError::UnknownTopic(_))),
            Ordering::Relaxed,
        );
        let topic = topic?;
        let buffer_id = job.definition.own_topics.get(name);
        let is_one_of_several = spec.has_several_topics() && buffer_id.is_none();
        if !job.definition.had_topic(topic.id)
            && !job_type.mirrors_topic()
            && topics::is_named(spec, name)
            || buffer_id.is_some_and(|it| *it != topic.id)
        {
            let error = SourceError::Recreated(topic.name);
            let table = if merges(spec) {
                " with a new or empty table"
            } else {
                ""
            };
            return Err(JobError::Fatal(format!(
                "{error}; delete this {} and create a new one{table}",
                spec.kind()
            )));
        }
        let start = job.definition.start_in(topic.id);
        set_end_offsets(&mut lock(&runner.status), spec, &topic, &start);
        let registry = runtime.config.registry.as_ref();
        let history = match spec.output {
            JobOutput::Sink(_) => TopicHistory::load(&mut login.client, name).await?,
            _ => None,
        };
        let context = JobContext {
            id: job.id,
            spec: JobSpec {
                topic: name.to_owned(),
                ..spec.clone()
            },
            is_one_of_several,
            topic,
            history,
            registry: registry.map(|registry| registry.with_credentials(login.kafka.sasl.as_ref())),
            kafka: login.kafka,
            secrets: runtime.config.secrets.clone(),
        };
        let writer = job_type.open(context.clone()).await?;
        let committed = writer.committed();
        runner.complete_commit(CommitId::new(context.topic.id, &committed));
        if committed.is_empty() && !is_one_of_several {
            reset_progress(&mut lock(&runner.status), spec);
        }
        // An output that mirrors its topic is also empty after it has been discarded because of a divergence.
        let fingerprints = if committed.is_empty() && !job_type.mirrors_topic() {
            job.definition.start_fingerprints_in(context.topic.id)
        } else {
            writer.fingerprints()
        };
        Ok(Self {
            runner,
            mirrors_topic: job_type.mirrors_topic(),
            accepted_loss: job.settings.accepted_loss(context.topic.id),
            reader: TopicReader::new(login.client, &context.topic),
            context,
            order: None,
            tombstones: merges(spec)
                .then(|| TombstoneWatch::new(lock(&runner.status).caught_up_ms)),
            dead_letters: None,
            committed,
            positions: Offsets::new(),
            fingerprints,
            held: BTreeMap::new(),
            counts: RecordCounts::default(),
            commit_due: Instant::now() + writer.commit_interval(),
            refresh_due: Instant::now(),
            login_due_ms: login.renew_at_ms,
            writer,
        })
    }

    /// Processes records until the job is stopped, needs a new token, or must read another topic.
    pub(crate) async fn run(mut self) -> Result<(), JobError> {
        self.check_output().await?;
        // The backlog is committed as soon as it has been read, without waiting for the commit interval.
        let mut backlog = Some(self.context.topic.end_offsets());
        // A job that was retrying keeps that state until it has made progress.
        let name = Arc::clone(&self.context.topic.name);
        if self.runner.state_of(&name) == JobState::Starting {
            self.runner.set_state(&name, JobState::Running, None);
        }
        self.trim_buffer(self.committed.get(&0).copied()).await?;
        let began = Instant::now();
        let is_turn_over =
            || self.runner.takes_turns.load(Ordering::Relaxed) && began.elapsed() >= TURN;
        while !self.runner.is_stopping() && now_ms() < self.login_due_ms && !is_turn_over() {
            if Instant::now() >= self.refresh_due {
                match self.reader.refresh().await {
                    Ok(topic) => self.follow(&topic).await?,
                    Err(error) => return self.fail_reading(error).await,
                }
            }
            let polled = match &mut self.order {
                Some(order) => {
                    Box::pin(order.poll(&mut self.reader, &self.positions, POLL_WAIT)).await
                }
                None => self.reader.poll(POLL_WAIT).await.map(Vec::from_iter),
            };
            self.report_missing_records();
            match polled {
                // A record that was produced after the job was paused must not be written.
                Ok(round) if !self.runner.is_stopping() => {
                    let is_divisible =
                        round.iter().filter(|it| !it.records.is_empty()).count() == 1;
                    for chunk in round {
                        let chunk = self.whole_changes(chunk);
                        self.check_tombstones(&chunk).await?;
                        self.write(Arc::new(chunk), is_divisible).await?;
                    }
                }
                Ok(_) => {}
                // Another instance may have delivered them, which the next session finds out.
                Err(SourceError::Deleted { log_start, .. })
                    if self.is_past_buffer_start(log_start) =>
                {
                    return Ok(());
                }
                Err(SourceError::Deleted { .. }) if self.mirrors_topic => {
                    self.refresh_due = Instant::now()
                }
                Err(error) => return self.fail_reading(error).await,
            }
            let is_read = |ends: &mut Offsets| {
                ends.iter()
                    .all(|(partition, end)| self.positions.get(partition) >= Some(end))
            };
            if backlog.take_if(is_read).is_some()
                || self.writer.is_full()
                || Instant::now() >= self.commit_due
            {
                self.commit().await?;
                self.runner.set_state(&name, JobState::Running, None);
            }
        }
        self.commit().await?;
        self.report_caught_up(0);
        Ok(())
    }

    /// Fails if the log has replaced records of the output, unless a user has accepted that.
    async fn check_output(&mut self) -> Result<(), JobError> {
        let accepted = &self.accepted_loss.end_offsets;
        if let Some(loss) = self
            .reader
            .continue_after(&mut self.fingerprints, accepted)
            .await?
        {
            report_loss(&mut lock(&self.runner.status), &loss);
        }
        let accepted = self.runner.job.settings.accepted_losses.values();
        dismiss_missing(&mut lock(&self.runner.status), accepted);
        self.report_missing_records();
        self.report_warning();
        Ok(())
    }

    fn report_missing_records(&mut self) {
        let mut records = self.reader.take_missing_records();
        let topic = &self.context.topic;
        if self.mirrors_topic {
            // The output drops what retention has deleted.
            records.retain(|partition, record| {
                topic
                    .partitions
                    .get(partition)
                    .is_none_or(|it| it.start <= record.offset)
            });
        }
        // A pipeline deletes the records of its buffer itself, once they are committed.
        if self.context.spec.pipeline().is_none() {
            let status = &mut lock(&self.runner.status);
            report_missing(status, &topic.name, records, &self.accepted_loss);
        }
    }

    fn report_warning(&mut self) {
        if let Some(loss) = self.writer.take_loss() {
            report_loss(&mut lock(&self.runner.status), &loss);
        }
        if let Some(latest) = self.writer.take_warning() {
            let mut status = lock(&self.runner.status);
            status.warning = Some(add_warning(status.warning.as_deref(), shorten(&latest)));
        }
    }

    /// Moves a partition's position past the first `count` records of its chunk.
    fn advance(&mut self, chunk: &RecordChunk, count: usize) {
        let (done, rest) = chunk.records.split_at(count);
        let next = rest.first().map_or(chunk.next_offset, |it| it.offset);
        let offsets = self.positions[&chunk.partition]..next;
        self.positions.insert(chunk.partition, next);
        self.reader
            .extend_fingerprint(&mut self.fingerprints, chunk.partition, offsets, done);
    }

    async fn check_tombstones(&mut self, chunk: &RecordChunk) -> Result<(), JobError> {
        let Some(watch) = &mut self.tombstones else {
            return Ok(());
        };
        let input = (Arc::clone(&self.context.topic.name), chunk.partition);
        let offsets = self.positions[&chunk.partition]..chunk.next_offset;
        let client = self.reader.client();
        let accepted = &self.accepted_loss;
        let loss = watch.check(client, &input, offsets, chunk.records.len(), accepted);
        if let Some(loss) = loss.await? {
            report_loss(&mut lock(&self.runner.status), &loss);
        }
        Ok(())
    }

    /// Updates [`JobStatus::caught_up_ms`] if nothing is uncommitted, and it advances by more than `step_ms`.
    fn report_caught_up(&self, step_ms: i64) {
        let latest = self.tombstones.as_ref().and_then(|it| it.caught_up_ms);
        let mut status = lock(&self.runner.status);
        if latest > status.caught_up_ms.map(|it| it + step_ms) && self.positions == self.committed {
            status.caught_up_ms = latest;
        }
    }

    /// Deletes the records of a pipeline's buffer before `offset`. For an output that stores no offsets, this is the commit.
    async fn trim_buffer(&mut self, offset: Option<i64>) -> Result<(), JobError> {
        if let Some(offset) = offset.filter(|it| self.is_past_buffer_start(*it)) {
            Box::pin(
                self.reader
                    .client()
                    .trim(&self.context.topic.name, 0, offset),
            )
            .await?;
        }
        Ok(())
    }

    /// Returns whether this session reads a buffer, which started before `offset` when the session was opened.
    fn is_past_buffer_start(&self, offset: i64) -> bool {
        self.context.spec.pipeline().is_some() && offset > self.context.topic.partitions[&0].start
    }

    /// Starts to read new partitions, and moves past deleted records where that is allowed.
    async fn follow(&mut self, topic: &TopicSnapshot) -> Result<(), JobError> {
        let job = &self.runner.job;
        // A sink commits all partitions, so one that its table lacks was added later and must be read from offset 0.
        let continues_table = !self.mirrors_topic && !self.committed.is_empty();
        let start_offsets = job.definition.start_in(topic.id);
        let skip_to = job.settings.skip_to_by_topic.get(&topic.id);
        let skip_to = skip_to.unwrap_or(&job.settings.skip_to);
        for (&partition, available) in &topic.partitions {
            let start = start_offsets.get(&partition).filter(|_| !continues_table);
            let committed = *self
                .committed
                .entry(partition)
                .or_insert(start.copied().unwrap_or(0));
            let current = self.positions.get(&partition).copied();
            let mut position = current.unwrap_or(committed);
            let is_loss_accepted = skip_to
                .get(&partition)
                .is_some_and(|limit| position < *limit);
            if position < available.start && (self.mirrors_topic || is_loss_accepted) {
                if !self.mirrors_topic {
                    let topic = Arc::clone(&topic.name);
                    let loss = SourceError::Deleted {
                        topic,
                        partition,
                        offset: position,
                        log_start: available.start,
                    };
                    tracing::warn!(name = self.context.spec.name, %loss, "job skipped deleted records");
                    report_loss(&mut lock(&self.runner.status), &loss);
                }
                position = available.start;
            }
            if current != Some(position) {
                self.positions.insert(partition, position);
                self.held.remove(&partition);
                self.reader
                    .start_fingerprint(&mut self.fingerprints, partition, available.start, position)
                    .await;
                self.reader.assign(partition, position..i64::MAX);
                if topic.partitions.len() > 1 && self.writer.needs_time_order() {
                    self.order = Some(TimeOrder::default());
                    self.held.clear();
                }
            }
        }
        if let Some(watch) = &mut self.tombstones {
            let unread = topic
                .partitions
                .iter()
                .map(|(partition, it)| self.positions[partition]..it.end);
            watch.observe(now_ms(), &Vec::from_iter(unread));
        }
        self.report_caught_up(CAUGHT_UP_INTERVAL_MS);
        let spec = &job.settings.spec;
        set_end_offsets(&mut lock(&self.runner.status), spec, topic, &self.committed);
        self.report_committed();
        self.refresh_due = Instant::now() + REFRESH_INTERVAL;
        self.writer.maintain(&topic.start_offsets()).await
    }

    /// Moves the ends of a chunk so that no commit divides a change.
    fn whole_changes(&mut self, mut chunk: RecordChunk) -> RecordChunk {
        let held = self.held.entry(chunk.partition).or_default();
        chunk.records.splice(..0, held.drain(..));
        *held = chunk
            .records
            .split_off(chunk.records.len() - self.writer.incomplete_records(&chunk.records));
        chunk.next_offset = held.first().map_or(chunk.next_offset, |it| it.offset);
        chunk
    }

    /// Writes a chunk. If `is_divisible`, the records before one that stops the job are committed.
    async fn write(&mut self, chunk: Arc<RecordChunk>, is_divisible: bool) -> Result<(), JobError> {
        let rejections = if chunk.records.is_empty() {
            Vec::new()
        } else {
            self.writer.write(Arc::clone(&chunk)).await?
        };
        if let Some(first) = rejections
            .first()
            .filter(|_| self.context.stops_at_rejection())
        {
            self.advance(&chunk, first.index);
            self.counts.written += first.index as u64;
            let rejection = self.describe(&chunk, first);
            let error = JobError::Fatal(format!("{rejection}; {}", remedy(&self.context.spec)));
            return if is_divisible {
                self.commit_and_fail(error).await
            } else {
                Err(error)
            };
        }
        if let Some(last) = rejections.last() {
            if let Some(topic) = &self.context.spec.dead_letter_topic {
                let dead_letters = match &mut self.dead_letters {
                    Some(open) => open,
                    none => none.insert(
                        Box::pin(DeadLetters::open(&self.context, topic, &self.positions)).await?,
                    ),
                };
                Box::pin(dead_letters.send(&self.context, &chunk, &rejections)).await?;
            }
            lock(&self.runner.status).warning = Some(shorten(&self.describe(&chunk, last)));
        }
        let interruption = self.writer.take_interruption();
        let done = interruption
            .as_ref()
            .map_or(chunk.records.len(), |it| it.index);
        self.advance(&chunk, done);
        self.counts.written += (done - rejections.len()) as u64;
        self.counts.rejected += rejections.len() as u64;
        match interruption.map(|it| it.error) {
            Some(Some(error)) => return self.commit_and_fail(error).await,
            Some(None) => {
                let position = self.positions[&chunk.partition];
                self.reader.assign(chunk.partition, position..i64::MAX);
                self.commit_due = Instant::now();
            }
            None => {}
        }
        Ok(())
    }

    fn describe(&self, chunk: &RecordChunk, rejection: &Rejection) -> String {
        let topic = &self.context.topic.name;
        let offset = chunk.records[rejection.index].offset;
        format!(
            "cannot process {topic}-{} at offset {offset}: {}",
            chunk.partition, rejection.reason
        )
    }

    async fn fail_reading(&mut self, error: SourceError) -> Result<(), JobError> {
        let error = match error {
            // The next session finds the output ahead of the log, and rebuilds it.
            SourceError::Truncated { .. } | SourceError::Diverged { .. } if self.mirrors_topic => {
                JobError::Unavailable(error.to_string())
            }
            _ => error.into(),
        };
        self.commit_and_fail(error).await
    }

    /// Saves what has been read, which may no longer be in the topic, before the session ends.
    async fn commit_and_fail(&mut self, error: JobError) -> Result<(), JobError> {
        self.commit().await.and(Err(error))
    }

    /// Ends the session after a failover, because later records must be committed under the topic's new history.
    async fn check_history(&mut self) -> Result<(), JobError> {
        let JobContext {
            topic,
            history: Some(history),
            ..
        } = &self.context
        else {
            return Ok(());
        };
        match TopicHistory::load(self.reader.client(), &topic.name).await {
            Ok(Some(current)) if current.ancestors.iter().any(|it| it.id == history.id) => Err(
                JobError::Conflict(format!("topic {} has failed over", topic.name)),
            ),
            other => other.map(drop),
        }
    }

    async fn commit(&mut self) -> Result<(), JobError> {
        let mut offsets = self.committed.clone();
        offsets.extend(&self.positions);
        if offsets == self.committed {
            return Ok(());
        }
        self.check_history().await?;
        let id = CommitId::new(self.context.topic.id, &offsets);
        self.counts.overflowed = self.writer.take_overflowed();
        self.runner
            .prepare_commit(id, std::mem::take(&mut self.counts))
            .await;
        self.writer.set_fingerprints(self.fingerprints.clone());
        let turn = self.runner.committing.lock().await;
        self.writer.commit(&offsets).await?;
        drop(turn);
        self.trim_buffer(offsets.get(&0).copied()).await?;
        self.runner.complete_commit(id);
        self.committed = offsets;
        let name = &self.context.topic.name;
        prune_missing(&mut lock(&self.runner.status), name, &self.fingerprints);
        self.report_caught_up(0);
        self.commit_due = Instant::now() + self.writer.commit_interval();
        lock(&self.runner.status).bytes_rewritten += self.writer.take_rewritten_bytes();
        self.report_warning();
        self.report_committed();
        self.runner.runtime.changed.notify_one();
        Ok(())
    }

    fn report_committed(&self) {
        let (mut status, name) = (lock(&self.runner.status), &*self.context.topic.name);
        for progress in status.partitions.iter_mut().filter(|it| is_of(it, name)) {
            progress.committed_offset = self
                .committed
                .get(&progress.partition)
                .copied()
                .unwrap_or(0);
            progress.end_offset = progress.end_offset.max(progress.committed_offset);
        }
    }
}

fn merges(spec: &JobSpec) -> bool {
    matches!(&spec.output, JobOutput::Sink(sink) if sink.mode == SinkMode::Merge)
}

/// Resets the status of a job whose output is new.
fn reset_progress(status: &mut JobStatus, spec: &JobSpec) {
    if matches!(spec.output, JobOutput::Sink(_)) && status.records_written > 0 {
        report_loss(
            status,
            &"the table lacks the sink's earlier commits, so the sink has started again; all instances of the service must see the same location",
        );
    }
    if status.records_written > 0 {
        forget_missing(status, &spec.topic);
    }
    status.records_written = 0;
    status.records_rejected = 0;
    status.records_overflowed = 0;
    status.caught_up_ms = merges(spec).then(now_ms);
}

fn is_of(progress: &PartitionProgress, topic: &str) -> bool {
    progress.topic.as_ref().is_none_or(|name| name == topic)
}

/// Replaces a topic's progress with a warning that says what has happened to it.
pub(crate) fn forget_topic(status: &mut JobStatus, topic: &str, event: &str) {
    let partitions = status.partitions.extract_if(.., |it| is_of(it, topic));
    let lag: i64 = partitions.map(|it| it.lag()).sum();
    let loss = format!(
        "topic {topic} {event}, so its last records may be missing; the last known lag was {lag}"
    );
    report_loss(status, &loss);
    forget_missing(status, topic);
}

/// Sets a status's partitions of a topic, and their end offsets. A partition without progress is at its offset in `start`.
pub(crate) fn set_end_offsets(
    status: &mut JobStatus,
    spec: &JobSpec,
    topic: &TopicSnapshot,
    start: &Offsets,
) {
    let id = spec.has_several_topics().then(|| topic.id.to_string());
    if status
        .partitions
        .iter()
        .any(|it| is_of(it, &topic.name) && it.topic_id != id)
    {
        forget_topic(status, &topic.name, "was recreated");
    }
    let mut committed = start.clone();
    let known = status
        .partitions
        .extract_if(.., |it| is_of(it, &topic.name));
    committed.extend(known.map(|progress| (progress.partition, progress.committed_offset)));
    let progress = |(partition, end_offset)| PartitionProgress {
        topic: spec.has_several_topics().then(|| topic.name.to_string()),
        topic_id: id.clone(),
        partition,
        committed_offset: committed.get(&partition).copied().unwrap_or(0),
        end_offset,
    };
    status
        .partitions
        .extend(topic.end_offsets().into_iter().map(progress));
    status
        .partitions
        .sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
}

/// Returns the advice for a record that the output has rejected.
fn remedy(spec: &JobSpec) -> String {
    const SKIP: &str = "set --on-error to skip or dead-letter";
    if spec.pipeline().is_none() {
        return format!("to get past it, {SKIP}");
    }
    let snapshot = spec.capture().map(|_| {
        format!(
            ", and then run `tailwater pipelines snapshot {} --all`",
            spec.name
        )
    });
    format!(
        "buffered records keep their form when the source or the steps change, so make the destination accept it and resume the job, or correct the job and {SKIP} until those records have passed{}",
        snapshot.unwrap_or_default()
    )
}
