//! A *session*: one attempt to copy a topic to a job's output, such as a table or a search index.
//! It lasts from opening the output until an error or a stop.
//!
//! [`Session::open`] asks the output where it has left off, and checks that the topic is still the
//! log that was read up to there. [`Session::run`] then repeats three steps:
//!
//! 1. Every few seconds, refresh the topic's offsets to find new partitions and deleted records.
//! 2. Poll a *round*, which is at most one chunk of each partition, and give it to the
//!    [`JobWriter`].
//! 3. Commit the output together with the cursor's positions and fingerprints, if a commit is due.
//!
//! After an error the runner opens a new session, which continues from the output's last commit.
//!
//! The *cursor* holds the position and the *fingerprint* of each partition. A fingerprint includes
//! a checksum of the last record read, which reveals a log that was truncated and has grown again.
//! A pipeline's *buffer* is a topic in which its results wait for an external output. A *sink* is a
//! job whose output is a table.
//!
//! The job's status has two kinds of warning about the log. A *loss* means that the output lacks
//! records, or has records that the log has replaced. A *missing record* is only a doubt: the last
//! record read is no longer in the log, so its fingerprint cannot be verified. A user *accepts*
//! both by resuming the job with `--skip-deleted`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tailwater_analytics_api::{JobOutput, JobSpec, JobState};
use tailwater_client::now_ms;
use tailwater_service::lock;
use tailwater_source::{
    InputCursor, Offsets, Record, RecordChunk, SourceError, TopicReader, TopicSnapshot, Verdict,
    is_marker,
};
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, timeout_at};

use crate::counts::{CommitId, RecordCounts};
use crate::dead_letters::DeadLetters;
use crate::login::OwnerLogin;
use crate::loss::{add_warning, dismiss_missing, prune_missing, report_loss, report_missing};
use crate::progress::{reset_counts, set_committed_offsets, set_end_offsets};
use crate::reloads::{self, MARKED_PARTITION};
use crate::runner::Runner;
use crate::session_policy::BUFFER_PARTITION;
use crate::state::StoredJob;
use crate::time_order::TimeOrder;
use crate::tombstones::TombstoneWatch;
use crate::{
    JobContext, JobError, JobWriter, OpenedWriter, Rejection, SessionPolicy, TopicHistory,
    Warnings, shorten, tables, topics,
};

const POLL_WAIT: Duration = Duration::from_millis(200);
/// The time between requests for the topic's partitions and offsets.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// The duration of a session while other topics of its job wait for one.
const TURN_DURATION: Duration = Duration::from_secs(10);
/// The time between an idle job's updates of `caught_up_ms` in its status. Each update writes a
/// record.
const CAUGHT_UP_INTERVAL_MS: i64 = 600_000;
/// The step with which `caught_up_ms` is updated whenever it has advanced at all.
const ANY_ADVANCE_MS: i64 = 0;

/// A job's open reader and writer.
///
/// Every record between `committed` and the cursor has been given to the writer, and the rejected
/// ones among them are already in the dead-letter topic.
pub(crate) struct Session<'a> {
    runner: &'a Runner,
    context: JobContext,
    policy: SessionPolicy,
    reader: TopicReader,
    /// The cursor has no positions until the first refresh.
    cursor: InputCursor,
    /// Present if the writer needs time order and the topic has several partitions.
    order: Option<TimeOrder>,
    /// Present if the policy needs tombstones. The watch tracks `caught_up_ms`, the time before
    /// which the job has read all records, because compaction can remove an unread tombstone only
    /// if that time is older than `delete.retention.ms`. Other sessions do not track the time.
    tombstones: Option<TombstoneWatch>,
    writer: Box<dyn JobWriter>,
    /// Opened when the first record is rejected.
    dead_letters: Option<DeadLetters>,
    /// The offsets of the output's last commit, or those at which the job starts.
    committed: Offsets,
    /// The records after the cursor that must be committed together with a record that has not
    /// arrived yet, by partition. See [`JobWriter::incomplete_records`].
    held: BTreeMap<i32, Vec<Record>>,
    /// The counts since the last commit.
    counts: RecordCounts,
    commit_due: Instant,
    refresh_due: Instant,
    /// When the session must end to get a new token for the owner, in Unix milliseconds.
    login_due_ms: i64,
    /// The end offsets up to which the session reads before it commits, whatever the commit
    /// interval. At first they are those of the topic's backlog.
    backlog_ends: Option<Offsets>,
    /// The end offsets at the last refresh.
    known_ends: Offsets,
    /// The permit to hold uncommitted records, if each of the job's topics has its own table.
    activity: Option<SemaphorePermit<'a>>,
}

impl<'a> Session<'a> {
    /// Logs in as the job's owner, opens the output for the topic `name`, and compares the two.
    pub(crate) async fn open(runner: &'a Runner, name: &str) -> Result<Self, JobError> {
        let runtime = &runner.runtime;
        let job = &runner.job;
        let spec = &job.settings.spec;
        let job_type = runtime.job_type(spec.kind());
        let policy = job_type.session_policy(spec);
        let mut login = Box::pin(OwnerLogin::open(runtime, &job.definition.owner, spec)).await?;

        // Load the topic, and show its offsets even if the output cannot be opened.
        let topic = TopicSnapshot::load(&mut login.client, name).await;
        let is_deleted = matches!(topic, Err(SourceError::UnknownTopic(_)));
        runner.is_topic_deleted.store(is_deleted, Ordering::Relaxed);
        let topic = topic?;
        check_topic_id(job, policy, name, &topic)?;
        let start = job.definition.start_in(topic.id);
        set_end_offsets(&mut lock(&runner.status), spec, &topic, &start);

        // Load the history ID, under which a sink stores its offsets so that it can continue its
        // table after a failover to another cluster. No other kind of job can do that.
        let history = match spec.output {
            JobOutput::Sink(_) => TopicHistory::load(&mut login.client, name).await?,
            _ => None,
        };

        // Open the output with the owner's credentials.
        let _activity = tables::activate(runner).await;
        let registry = runtime.config.registry.as_ref();
        let context = JobContext {
            id: job.id,
            owner: job.definition.owner.clone(),
            priority: job.definition.priority(),
            spec: JobSpec {
                topic: name.to_owned(),
                ..spec.clone()
            },
            is_one_of_several: spec.has_several_topics() && !is_buffer(job, name),
            topic,
            history,
            registry: registry.map(|registry| registry.with_credentials(login.kafka.sasl.as_ref())),
            kafka: login.kafka,
            secrets: runtime.config.secrets.clone(),
        };
        let OpenedWriter { writer, warnings } = job_type.open(context.clone()).await?;

        // Make the counts match the output. An earlier session may have ended between a commit and
        // the update of the status.
        let topic = &context.topic;
        let committed = writer.committed();
        runner.complete_commit(CommitId::new(topic.id, &committed));
        if committed.is_empty() && !context.is_one_of_several {
            let mut status = lock(&runner.status);
            reset_counts(&mut status, spec);
            // An empty output has no row whose tombstone the job could have missed so far.
            status.caught_up_ms = policy.needs_tombstones().then(now_ms);
        }

        // An empty output normally means that the job has never committed, so the fingerprints from
        // the job's creation apply. An output that can be rebuilt is the exception: it may be
        // starting over on a changed log, which those fingerprints would not match.
        let fingerprints = if committed.is_empty() && !policy.can_rebuild() {
            job.definition.start_fingerprints_in(topic.id)
        } else {
            writer.fingerprints()
        };
        let cursor = InputCursor::new(Arc::clone(&topic.name), topic.id, policy.loss_policy())
            .with_fingerprints(fingerprints)
            .with_accepted(
                job.settings.skip_to_in(topic.id),
                job.settings.accepted_loss(topic.id),
            );

        let caught_up_ms = lock(&runner.status).caught_up_ms;
        let mut session = Self {
            runner,
            policy,
            reader: TopicReader::new(login.client, topic),
            cursor,
            backlog_ends: Some(topic.end_offsets()),
            known_ends: Offsets::new(),
            activity: None,
            context,
            order: None,
            tombstones: policy
                .needs_tombstones()
                .then(|| TombstoneWatch::new(caught_up_ms)),
            dead_letters: None,
            committed,
            held: BTreeMap::new(),
            counts: RecordCounts::default(),
            commit_due: Instant::now() + writer.commit_interval(),
            refresh_due: Instant::now(),
            login_due_ms: login.renew_at_ms,
            writer,
        };
        session.check_log_against_output().await?;
        session.report_warnings(warnings);
        session.report_resume_offsets();
        Ok(session)
    }

    /// Shows in the status where the session continues. That must precede the state `running`.
    /// Until now the status has the job's start offsets or those of an earlier session, which hide
    /// the lag if the output is further behind.
    fn report_resume_offsets(&self) {
        let topic = &self.context.topic;
        let mut offsets = self.start_of_uncommitted_partitions(topic);
        offsets.extend(&self.committed);
        set_committed_offsets(&mut lock(&self.runner.status), &topic.name, &offsets);
    }

    /// Fails if the log has replaced records of the output, unless a user has accepted that.
    async fn check_log_against_output(&mut self) -> Result<(), JobError> {
        if let Some(loss) = self.reader.continue_after(&mut self.cursor).await? {
            report_loss(&mut lock(&self.runner.status), &loss);
        }

        let accepted = self.runner.job.settings.accepted_losses.values();
        dismiss_missing(&mut lock(&self.runner.status), accepted);
        self.report_missing_records();
        Ok(())
    }

    /// Processes records until the job is stopped, needs a new token, or must read another topic.
    pub(crate) async fn run(mut self) -> Result<(), JobError> {
        // A job that was retrying keeps that state until it has made progress.
        let name = Arc::clone(&self.context.topic.name);
        if self.runner.state_of(&name) == JobState::Starting {
            self.runner.set_state(&name, JobState::Running, None);
        }
        // An earlier session may have ended between a commit and the deletion of its records.
        self.trim_buffer(self.committed.get(&BUFFER_PARTITION).copied())
            .await?;

        let began = Instant::now();
        while !self.must_end(began) {
            if Instant::now() >= self.refresh_due {
                match self.reader.refresh().await {
                    Ok(topic) => self.follow(&topic).await?,
                    Err(error) => return self.fail_reading(error).await,
                }
            }

            if self.runner.has_separate_tables() && self.activity.is_none() {
                self.wait_for_work().await;
                continue;
            }

            let polled = self.poll_round().await;
            self.report_missing_records();
            match polled {
                // A record that was produced after the job was paused must not be written.
                Ok(_) if self.runner.is_stopping() => {}
                Ok(round) => self.write_round(round).await?,
                // Records were deleted from a pipeline's buffer. Another process that ran this job
                // may have delivered and deleted them, so end without an error. The next session
                // compares the buffer with the output again.
                Err(SourceError::Deleted { log_start, .. })
                    if self
                        .policy
                        .has_buffered_records_below(&self.context.topic, log_start) =>
                {
                    return Ok(());
                }
                // The next refresh moves the cursor past the deleted records.
                Err(error) if self.cursor.judge_error(&error) == Some(Verdict::Ignore) => {
                    self.refresh_due = Instant::now();
                }
                Err(error) => return self.fail_reading(error).await,
            }

            let has_finished_backlog = self.finish_backlog();
            if has_finished_backlog || self.writer.is_full() || Instant::now() >= self.commit_due {
                self.commit().await?;
                self.runner.set_state(&name, JobState::Running, None);
                self.deactivate();
            }
        }

        self.commit().await?;
        self.report_caught_up(ANY_ADVANCE_MS);
        Ok(())
    }

    /// Returns whether the session has just read all of its backlog.
    fn finish_backlog(&mut self) -> bool {
        let ends = self.backlog_ends.as_ref();
        let is_finished = ends.is_some_and(|ends| self.has_reached(ends));
        if is_finished {
            self.backlog_ends = None;
        }
        is_finished
    }

    /// Takes the permit to read if a commit is due and has records. Otherwise waits until the next
    /// refresh at the latest. See [`tables`].
    async fn wait_for_work(&mut self) {
        self.report_missing_records();
        self.finish_backlog();
        let has_records = !self.has_reached(&self.known_ends);
        if has_records && Instant::now() >= self.commit_due {
            self.backlog_ends = Some(self.known_ends.clone());
        }

        let runner = self.runner;
        if self.backlog_ends.is_some() {
            tokio::select! {
                permit = tables::activate(runner) => self.activity = permit,
                () = runner.stop_requested() => {}
            }
            self.commit_due = Instant::now() + self.writer.commit_interval();
        } else if has_records {
            let due = self.refresh_due.min(self.commit_due);
            let _ = timeout_at(due, runner.stop_requested()).await;
        } else {
            let name = &self.context.topic.name;
            if runner.state_of(name) != JobState::Running {
                runner.set_state(name, JobState::Running, None);
            }
            let _ = timeout_at(self.refresh_due, runner.stop_requested()).await;
        }
    }

    /// Gives the permit to read to the next table, and frees the records that were fetched ahead.
    fn deactivate(&mut self) {
        if self.activity.take().is_none() {
            return;
        }

        self.held.clear();
        if let Some(order) = &mut self.order {
            *order = TimeOrder::default();
        }
        for (&partition, &position) in self.cursor.positions() {
            self.reader.assign(partition, position..i64::MAX);
        }
    }

    /// Returns whether the job is stopping, the owner's token must be renewed, or the session has
    /// had its time while other topics wait for a session.
    fn must_end(&self, began: Instant) -> bool {
        let is_turn_over =
            self.runner.takes_turns.load(Ordering::Relaxed) && began.elapsed() >= TURN_DURATION;
        self.runner.is_stopping() || now_ms() >= self.login_due_ms || is_turn_over
    }

    fn has_reached(&self, ends: &Offsets) -> bool {
        let positions = self.cursor.positions();
        ends.iter().all(|(partition, end)| {
            positions
                .get(partition)
                .is_some_and(|position| position >= end)
        })
    }

    /// Applies a new snapshot of the topic to the reader, the status and the writer.
    async fn follow(&mut self, topic: &TopicSnapshot) -> Result<(), JobError> {
        let job = &self.runner.job;
        let start_offsets = self.start_of_uncommitted_partitions(topic);
        for &partition in topic.partitions.keys() {
            let start = start_offsets.get(&partition).copied().unwrap_or(0);
            self.committed.entry(partition).or_insert(start);
            self.follow_partition(topic, partition).await;
        }

        if let Some(watch) = &mut self.tombstones {
            let unread = topic
                .partitions
                .iter()
                .map(|(partition, available)| self.cursor.position(*partition)..available.end);
            watch.observe(now_ms(), &Vec::from_iter(unread));
        }
        self.report_caught_up(CAUGHT_UP_INTERVAL_MS);
        set_end_offsets(
            &mut lock(&self.runner.status),
            &job.settings.spec,
            topic,
            &self.committed,
        );
        set_committed_offsets(&mut lock(&self.runner.status), &topic.name, &self.committed);

        self.known_ends = topic.end_offsets();
        self.refresh_due = Instant::now() + REFRESH_INTERVAL;
        self.writer.maintain(&topic.start_offsets()).await
    }

    /// Returns where to start in the partitions for which the output has no offset. A partition
    /// that the result lacks too starts at offset 0.
    fn start_of_uncommitted_partitions(&self, topic: &TopicSnapshot) -> Offsets {
        if self.committed.is_empty() || self.policy.can_rebuild() {
            // The output is new, or may have been discarded. Start where the job was told to.
            self.runner.job.definition.start_in(topic.id)
        } else {
            // Each commit has the offsets of all partitions. Any other partition was added to the
            // topic later, so the job needs all its records.
            Offsets::new()
        }
    }

    /// Starts to read a partition if it is new, and moves past its deleted records if that is
    /// allowed.
    async fn follow_partition(&mut self, topic: &TopicSnapshot, partition: i32) {
        let log_start = topic.partitions[&partition].start;
        let previous = self.cursor.positions().get(&partition).copied();
        self.cursor
            .add_partition(partition, self.committed[&partition]);
        if let Some(loss) = self.cursor.skip_deleted(partition, log_start) {
            tracing::warn!(name = self.context.spec.name, %loss, "job skipped deleted records");
            report_loss(&mut lock(&self.runner.status), &loss);
        }
        let position = self.cursor.position(partition);
        if previous == Some(position) {
            return;
        }

        // Discard what was fetched from the previous position, and read from the new one.
        self.held.remove(&partition);
        self.reader
            .start_fingerprint(&mut self.cursor, partition, log_start)
            .await;
        self.reader.assign(partition, position..i64::MAX);
        if topic.partitions.len() > 1 && self.writer.needs_time_order() {
            // A new time order fetches all partitions again from the cursor.
            self.order = Some(TimeOrder::default());
            self.held.clear();
        }
    }

    async fn poll_round(&mut self) -> Result<Vec<RecordChunk>, SourceError> {
        match &mut self.order {
            Some(order) => {
                Box::pin(order.poll(&mut self.reader, self.cursor.positions(), POLL_WAIT)).await
            }
            None => self.reader.poll(POLL_WAIT).await.map(Vec::from_iter),
        }
    }

    async fn write_round(&mut self, round: Vec<RecordChunk>) -> Result<(), JobError> {
        // If a rejected record stops the job, the records before it are committed only when the
        // whole round is from one partition. Otherwise that commit would break the time order.
        let is_single_partition = round
            .iter()
            .filter(|chunk| !chunk.records.is_empty())
            .count()
            == 1;
        for chunk in round {
            let chunk = self.hold_back_incomplete(chunk);
            self.check_tombstones(&chunk).await?;
            self.write(Arc::new(chunk), is_single_partition).await?;
        }
        Ok(())
    }

    /// Holds back the last records of a chunk until the partition's next chunk, if they must be in
    /// one commit with a record that has not arrived yet. For example, a changed primary key
    /// appears as a delete and then an insert, and a commit between the two would lose the row.
    fn hold_back_incomplete(&mut self, mut chunk: RecordChunk) -> RecordChunk {
        // Begin with the records that were held back from the partition's previous chunk.
        let held = self.held.entry(chunk.partition).or_default();
        chunk.records.splice(..0, held.drain(..));

        // Hold back the incomplete records, and keep the cursor from passing them.
        let complete = chunk.records.len() - self.writer.incomplete_records(&chunk.records);
        *held = chunk.records.split_off(complete);
        if let Some(first_held) = held.first() {
            chunk.next_offset = first_held.offset;
        }
        chunk
    }

    /// Fails or warns if compaction may have removed a tombstone from the offsets of a chunk.
    async fn check_tombstones(&mut self, chunk: &RecordChunk) -> Result<(), JobError> {
        let Some(watch) = &mut self.tombstones else {
            return Ok(());
        };
        let client = self.reader.client();
        let loss = watch
            .check(
                client,
                &self.cursor,
                chunk.partition,
                chunk.next_offset,
                chunk.records.len(),
            )
            .await?;
        if let Some(loss) = loss {
            report_loss(&mut lock(&self.runner.status), &loss);
        }
        Ok(())
    }

    /// Gives a chunk to the writer, applies the error policy, and advances the cursor.
    ///
    /// If a rejected record stops the job, the records before it are committed only if the round
    /// `is_single_partition`.
    async fn write(
        &mut self,
        chunk: Arc<RecordChunk>,
        is_single_partition: bool,
    ) -> Result<(), JobError> {
        if chunk.records.is_empty() {
            self.advance(&chunk, 0);
            return Ok(());
        }
        let report = self.writer.write(Arc::clone(&chunk)).await?;
        self.counts.overflowed += report.overflowed;

        if self.context.stops_at_rejection()
            && let Some(first) = report.rejections.first()
        {
            self.advance(&chunk, first.index);
            self.counts.written += count_rows(&chunk.records[..first.index]);
            let rejection = self.describe(&chunk, first);
            let remedy = self.policy.rejection_remedy(&self.context.spec);
            if is_single_partition {
                self.commit().await?;
            }
            if self.policy.applies_reloads() && Box::pin(self.skip_to_reload()).await? {
                return Ok(());
            }
            return Err(JobError::Fatal(format!("{rejection}; {remedy}")));
        }

        // Dead letters must be durable before the cursor passes their records.
        if let Some(last) = report.rejections.last() {
            self.send_dead_letters(&chunk, &report.rejections).await?;
            lock(&self.runner.status).warning = Some(shorten(&self.describe(&chunk, last)));
        }

        // The writer may have *interrupted* the write before the end of the chunk, because its
        // output is slow or has failed. Only the records before that point are done.
        let done = match &report.interruption {
            Some(interruption) => interruption.index,
            None => chunk.records.len(),
        };
        self.advance(&chunk, done);
        let rejected = report.rejections.len() as u64;
        self.counts.written += count_rows(&chunk.records[..done]).saturating_sub(rejected);
        self.counts.rejected += rejected;

        if let Some(interruption) = report.interruption {
            if let Some(error) = interruption.error {
                return self.commit_and_fail(error).await;
            }
            // The output has not failed, so commit now and fetch the rest of the chunk again.
            let position = self.cursor.position(chunk.partition);
            self.reader.assign(chunk.partition, position..i64::MAX);
            self.commit_due = Instant::now();
        }
        Ok(())
    }

    /// Moves the cursor from a rejected record to the next reload of its table, and returns whether
    /// there is one.
    async fn skip_to_reload(&mut self) -> Result<bool, JobError> {
        let topic = self.reader.refresh().await?;
        let rejected = self.cursor.position(MARKED_PARTITION);
        let found = reloads::find_next(self.runner, &self.context, &topic, rejected).await?;
        let Some(reload) = found else {
            return Ok(false);
        };
        tracing::info!(
            name = self.context.spec.name,
            topic = &*topic.name,
            rejected,
            reload,
            "sink skipped to a reload"
        );

        let log_start = topic.partitions[&MARKED_PARTITION].start;
        self.held.clear();
        self.cursor.seek(MARKED_PARTITION, reload);
        self.reader
            .start_fingerprint(&mut self.cursor, MARKED_PARTITION, log_start)
            .await;
        self.reader.assign(MARKED_PARTITION, reload..i64::MAX);
        Ok(true)
    }

    /// Moves the cursor past the first `count` records of a chunk.
    fn advance(&mut self, chunk: &RecordChunk, count: usize) {
        let (done, rest) = chunk.records.split_at(count);
        let next_offset = rest
            .first()
            .map_or(chunk.next_offset, |record| record.offset);
        self.reader
            .advance(&mut self.cursor, chunk.partition, done, next_offset);
    }

    /// Writes rejected records to the job's dead-letter topic, if it has one.
    async fn send_dead_letters(
        &mut self,
        chunk: &RecordChunk,
        rejections: &[Rejection],
    ) -> Result<(), JobError> {
        let Some(topic) = &self.context.spec.dead_letter_topic else {
            return Ok(());
        };
        let dead_letters = match &mut self.dead_letters {
            Some(dead_letters) => dead_letters,
            unopened => {
                let opening = DeadLetters::open(&self.context, topic, self.cursor.positions());
                unopened.insert(Box::pin(opening).await?)
            }
        };
        Box::pin(dead_letters.send(&self.context, chunk, rejections)).await
    }

    fn describe(&self, chunk: &RecordChunk, rejection: &Rejection) -> String {
        let topic = &self.context.topic.name;
        let offset = chunk.records[rejection.index].offset;
        format!(
            "cannot process {topic}-{} at offset {offset}: {}",
            chunk.partition, rejection.reason
        )
    }

    /// Ends the session after an error of the reader.
    async fn fail_reading(&mut self, error: SourceError) -> Result<(), JobError> {
        let error = if self.cursor.judge_error(&error) == Some(Verdict::Reset) {
            // The next session finds the output ahead of the log, and rebuilds it.
            JobError::Unavailable(error.to_string())
        } else {
            error.into()
        };
        self.commit_and_fail(error).await
    }

    /// Saves what has been read, which may no longer be in the topic, before the session ends.
    async fn commit_and_fail(&mut self, error: JobError) -> Result<(), JobError> {
        self.commit().await?;
        Err(error)
    }

    /// Commits the written records together with the cursor, if the cursor has moved.
    async fn commit(&mut self) -> Result<(), JobError> {
        let mut offsets = self.committed.clone();
        offsets.extend(self.cursor.positions());
        if offsets == self.committed {
            return Ok(());
        }
        self.check_history().await?;

        // Store the counts first. If this session ends right after the commit, the next one adds
        // them to the status.
        let id = CommitId::new(self.context.topic.id, &offsets);
        self.runner
            .prepare_commit(id, std::mem::take(&mut self.counts))
            .await;

        self.writer
            .set_fingerprints(self.cursor.fingerprints().clone());

        // Sessions that share an output commit one at a time.
        let commit_guard = if self.runner.has_separate_tables() {
            None
        } else {
            Some(self.runner.committing.lock().await)
        };
        let report = self.writer.commit(&offsets).await?;
        drop(commit_guard);
        self.trim_buffer(offsets.get(&BUFFER_PARTITION).copied())
            .await?;
        self.committed = offsets;
        self.commit_due = Instant::now() + self.writer.commit_interval();

        // Show the commit in the status.
        let name = &self.context.topic.name;
        self.runner.complete_commit(id);
        prune_missing(
            &mut lock(&self.runner.status),
            name,
            self.cursor.fingerprints(),
        );

        // The status is about to be written anyway, so even a small advance costs nothing.
        self.report_caught_up(ANY_ADVANCE_MS);
        lock(&self.runner.status).bytes_rewritten += report.rewritten_bytes;
        self.report_warnings(report.warnings);
        set_committed_offsets(&mut lock(&self.runner.status), name, &self.committed);
        self.runner.runtime.changed.notify_one();
        Ok(())
    }

    /// Ends the session if a cluster link has failed the topic over since the session began. A
    /// failover gives the topic a new history ID, and later offsets must be committed under that
    /// ID.
    async fn check_history(&mut self) -> Result<(), JobError> {
        let Some(opened) = &self.context.history else {
            return Ok(());
        };
        let name = &self.context.topic.name;
        if let Some(current) = TopicHistory::load(self.reader.client(), name).await?
            && current
                .ancestors
                .iter()
                .any(|ancestor| ancestor.id == opened.id)
        {
            return Err(JobError::Conflict(format!("topic {name} has failed over")));
        }
        Ok(())
    }

    /// Deletes the records before `offset` if the topic is a pipeline's buffer. For an output that
    /// stores no offsets, this deletion is the commit.
    async fn trim_buffer(&mut self, offset: Option<i64>) -> Result<(), JobError> {
        let topic = &self.context.topic;
        if let Some(offset) = offset
            && self.policy.has_buffered_records_below(topic, offset)
        {
            Box::pin(
                self.reader
                    .client()
                    .trim(&topic.name, BUFFER_PARTITION, offset),
            )
            .await?;
        }
        Ok(())
    }

    /// Notes in the status the partitions whose last record can no longer be compared with the log.
    fn report_missing_records(&mut self) {
        let topic = &self.context.topic;
        let mut missing = self.reader.take_missing_records();
        self.policy.retain_unexpected(&mut missing, topic);
        report_missing(
            &mut lock(&self.runner.status),
            &topic.name,
            missing,
            self.cursor.accepted(),
        );
    }

    fn report_warnings(&self, warnings: Warnings) {
        let with_table = |warning: String| {
            if self.runner.has_separate_tables() {
                format!("{}: {warning}", self.context.topic.name)
            } else {
                warning
            }
        };

        let mut status = lock(&self.runner.status);
        if let Some(loss) = warnings.loss.map(with_table) {
            report_loss(&mut status, &loss);
        }
        if let Some(latest) = warnings.settings.map(with_table) {
            status.warning = Some(add_warning(status.warning.as_deref(), shorten(&latest)));
        }
    }

    /// Updates `caught_up_ms` in the status, the time before which the job has read all records.
    /// Does so only if the time advances by more than `step_ms` and everything that was read is
    /// committed.
    fn report_caught_up(&self, step_ms: i64) {
        // The status has one such time, which would hide that another table is far behind.
        if self.runner.has_separate_tables() {
            return;
        }

        let Some(latest_ms) = self
            .tombstones
            .as_ref()
            .and_then(|watch| watch.caught_up_ms)
        else {
            return;
        };
        let mut status = lock(&self.runner.status);
        let has_advanced = status
            .caught_up_ms
            .is_none_or(|reported_ms| latest_ms > reported_ms + step_ms);
        if has_advanced && *self.cursor.positions() == self.committed {
            status.caught_up_ms = Some(latest_ms);
        }
    }
}

/// Counts the records that are not a capture's markers.
fn count_rows(records: &[Record]) -> u64 {
    records.iter().filter(|record| !is_marker(record)).count() as u64
}

/// Returns whether the topic `name`, which a session of `job` reads, is a pipeline's buffer. The
/// other topics that are created for a job, such as its state topic, never have a session.
fn is_buffer(job: &StoredJob, name: &str) -> bool {
    job.definition.own_topics.contains_key(name)
}

/// Fails if `topic` has replaced the topic `name` for which the job was created.
fn check_topic_id(
    job: &StoredJob,
    policy: SessionPolicy,
    name: &str,
    topic: &TopicSnapshot,
) -> Result<(), JobError> {
    let spec = &job.settings.spec;
    // A topic that only a pattern selects is read like any other new topic.
    let is_input_replaced = topics::is_named(spec, name) && !job.definition.had_topic(topic.id);
    let buffer_id = job.definition.own_topics.get(name);
    let is_buffer_replaced = buffer_id.is_some_and(|id| *id != topic.id);

    if is_buffer_replaced || (is_input_replaced && !policy.can_rebuild()) {
        let error = SourceError::Recreated(Arc::clone(&topic.name));
        let remedy = policy.recreation_remedy(spec);
        return Err(JobError::Fatal(format!("{error}; {remedy}")));
    }
    Ok(())
}
