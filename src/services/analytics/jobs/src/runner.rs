//! The task that runs one job of the analytics service, such as copying topics to a table. It
//! retries after errors until the job fails or is stopped.
//!
//! - A *session* is one attempt to copy one topic to the job's output.
//! - A *processor* is a job that writes to topics. It runs in a child process instead of in
//!   sessions.
//! - A *worker* is that child process.
//! - A *buffer* is the topic inside a pipeline with an external output. The pipeline's worker fills
//!   the buffer, and a session drains it.
//! - A *capture* is a job that reads a database's changes.
//!
//! The scheduler holds a [`RunningJob`], which shares a [`Runner`] with the job's task. The task is
//! a stack of loops:
//!
//! ```text
//!   run_while_authorized   suspends a privileged job while its owner lacks the permission
//!     run_topics           finds the job's topics, and runs the next loop for each
//!       run_sessions       opens a session, or a processor's worker, again whenever it ends
//! ```
//!
//! Each topic has its own state, and the job shows the worst one. A permanent error stops the whole
//! job, unless the job writes each topic to a table of its own (`tables`).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt as _;
use tailwater_analytics_api::{JobState, JobStatus, SourceStatus};
use tailwater_backoff::Backoff;
use tailwater_client::now_ms;
use tailwater_service::lock;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::counts::{CommitId, PendingCommits, RecordCounts};
use crate::login::{OwnerLogin, needs_alter};
use crate::processing::supervisor;
use crate::progress::forget_topic;
use crate::reloads::SearchedOffsets;
use crate::session::Session;
use crate::state::{Report, StoredJob};
use crate::tables::{self, TableNames};
use crate::task::severity;
use crate::{JobError, JobRuntime, shorten, topics};

const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(15);
/// The time between searches for the topics that a pattern matches.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);
/// The time between checks that a job's owner still has `Alter` on the cluster.
const AUTHORIZATION_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum open sessions of one job, each with its own connections and buffers. Further topics wait
/// in FIFO order.
const SESSIONS_MAX: usize = 100;
/// Maximum size of the partitions in a stored status, which must fit in a record.
const REPORTED_BYTES_MAX: usize = 900_000;
/// The time between requests to the database of a capture that is not running.
const SOURCE_REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// The time between checks whether a capture is running.
const STATE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Limits the concurrent requests to the databases of captures that are not running, so that
/// unreachable ones leave threads for the requests of users. Further requests wait in FIFO order.
static SOURCE_REFRESHES: Semaphore = Semaphore::const_new(8);
/// Time allowed for the last commit of a job that is paused or changed.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The scheduler's handle of a job with one revision of its settings. Dropping it cancels the job.
pub(crate) struct RunningJob {
    runner: Arc<Runner>,
    /// Empty if the job is paused, or its task has ended.
    task: JoinSet<()>,
    /// The task of [`Runner::monitor_source`].
    _monitor: JoinSet<()>,
}

impl RunningJob {
    /// Starts a job unless it is paused or has failed. Its counters continue from `status`.
    pub(crate) fn start(
        runtime: &Arc<JobRuntime>,
        job: StoredJob,
        status: JobStatus,
        pending: PendingCommits,
    ) -> Self {
        let status = match job.task_status().state {
            JobState::Failed => job.task_status(),
            JobState::Paused => JobStatus {
                state: JobState::Paused,
                error: None,
                has_failed_table: false,
                ..status
            },
            _ => JobStatus {
                state: JobState::Starting,
                error: None,
                has_failed_table: false,
                omitted_partitions: 0,
                ..status
            },
        };
        let should_run = status.state == JobState::Starting;

        let has_separate_tables = job.settings.spec.capture_sink().is_some();
        let sessions_max = if has_separate_tables {
            tables::OPEN_TABLES_MAX
        } else {
            SESSIONS_MAX
        };

        let runner = Arc::new(Runner {
            runtime: Arc::clone(runtime),
            job,
            status: Mutex::new(status),
            pending: Mutex::new(pending),
            states: Mutex::default(),
            stopped_source: Mutex::default(),
            sessions: Semaphore::new(sessions_max),
            sessions_max,
            active_tables: has_separate_tables.then(|| Semaphore::new(tables::ACTIVE_TABLES_MAX)),
            takes_turns: AtomicBool::new(false),
            searched_offsets: Mutex::default(),
            committing: tokio::sync::Mutex::default(),
            is_stopping: watch::Sender::new(false),
            is_topic_deleted: AtomicBool::new(false),
        });

        let mut task = JoinSet::new();
        if should_run {
            task.spawn(Arc::clone(&runner).run());
        }
        let mut monitor = JoinSet::new();
        if runner.job.settings.spec.capture().is_some() {
            monitor.spawn(Arc::clone(&runner).monitor_source());
        }

        Self {
            runner,
            task,
            _monitor: monitor,
        }
    }

    /// Returns the recent state of a capture's database, whether or not the job is running.
    pub(crate) fn source(&self) -> Option<SourceStatus> {
        let status = lock(&self.runner.status);
        match status.state {
            JobState::Running => status.source.clone(),
            _ => lock(&self.runner.stopped_source).clone(),
        }
    }

    pub(crate) fn job(&self) -> &StoredJob {
        &self.runner.job
    }

    /// Returns the job's status in the form in which it is stored.
    pub(crate) fn report(&self) -> Report {
        let pending = lock(&self.runner.pending);
        let mut status = lock(&self.runner.status).clone();
        limit_partitions(&mut status, REPORTED_BYTES_MAX);
        Report {
            revision: self.job().revision,
            claim_offset: self.job().claim_offset,
            status,
            pending: pending.clone(),
        }
    }

    pub(crate) fn is_topic_deleted(&self) -> bool {
        self.runner.is_topic_deleted.load(Ordering::Relaxed)
    }

    /// Asks the job to commit and stop. Returns whether it has stopped.
    pub(crate) fn stop(&mut self) -> bool {
        self.runner.is_stopping.send_replace(true);
        self.task.try_join_next();
        self.task.is_empty()
    }

    /// Stops the job without a commit.
    pub(crate) async fn cancel(mut self) {
        self.task.shutdown().await;
    }
}

/// Returns the size as JSON of a status's largest partition, including the comma after it.
fn largest_partition_bytes(status: &JobStatus) -> usize {
    let json_bytes = |progress| Some(serde_json::to_vec(progress).ok()?.len() + 1);
    let sizes = status.partitions.iter().filter_map(json_bytes);
    sizes.max().unwrap_or(1)
}

/// Returns the size of a status's partitions, assuming that each is as large as the largest.
pub(crate) fn partitions_bytes(status: &JobStatus) -> usize {
    status.partitions.len() * largest_partition_bytes(status)
}

/// Omits the partitions that lag least, until [`partitions_bytes`] is at most `bytes_max`.
pub(crate) fn limit_partitions(status: &mut JobStatus, bytes_max: usize) {
    let count_max = bytes_max / largest_partition_bytes(status);
    if status.partitions.len() > count_max {
        status
            .partitions
            .sort_by_key(|progress| Reverse(progress.lag()));
        status.omitted_partitions += status.partitions.drain(count_max..).len();
    }
}

/// The state of a job's work on one topic.
#[derive(Clone, Default)]
struct TopicState {
    state: JobState,
    error: Option<String>,
}

impl TopicState {
    const STARTING: Self = Self {
        state: JobState::Starting,
        error: None,
    };
}

/// The state that a job's task shares with the scheduler.
pub(crate) struct Runner {
    pub(crate) runtime: Arc<JobRuntime>,
    pub(crate) job: StoredJob,
    pub(crate) status: Mutex<JobStatus>,
    /// The record counts of the commits whose outcome is not known yet. Locked before `status`.
    pending: Mutex<PendingCommits>,
    /// Whether the latest session has found its topic deleted. The scheduler then deletes the job's
    /// local data.
    pub(crate) is_topic_deleted: AtomicBool,
    /// The state of the work on each topic. The job's state is the worst of them.
    states: Mutex<BTreeMap<String, TopicState>>,
    /// What the database of a capture has said since the job stopped running. Locked after
    /// `status`.
    stopped_source: Mutex<Option<SourceStatus>>,
    /// Has a permit for each session that may be open.
    sessions: Semaphore,
    sessions_max: usize,
    /// Present if each topic has its own table. It has a permit for each session that may open its
    /// table or hold uncommitted records. Further sessions wait in FIFO order.
    pub(crate) active_tables: Option<Semaphore>,
    /// Whether the job has more topics than sessions, so that each session must end after a while.
    pub(crate) takes_turns: AtomicBool,
    /// How far the topics of stopped tables have been searched for a reload.
    pub(crate) searched_offsets: Mutex<SearchedOffsets>,
    /// Held during a commit if the job's sessions write to one output, where concurrent commits
    /// would conflict.
    pub(crate) committing: tokio::sync::Mutex<()>,
    is_stopping: watch::Sender<bool>,
}

impl Runner {
    pub(crate) fn is_stopping(&self) -> bool {
        *self.is_stopping.borrow()
    }

    pub(crate) fn has_separate_tables(&self) -> bool {
        self.active_tables.is_some()
    }

    pub(crate) async fn stop_requested(&self) {
        // This cannot fail, because `self` has the sender.
        let _ = self
            .is_stopping
            .subscribe()
            .wait_for(|is_stopping| *is_stopping)
            .await;
    }

    /// Waits until the scheduler has stored the counts of a commit in the jobs topic, so that they
    /// survive a crash right after the commit. If the job has moved to another process, this waits
    /// until the scheduler cancels the job.
    pub(crate) async fn prepare_commit(&self, id: CommitId, counts: RecordCounts) {
        loop {
            // Subscribe before checking, so that no round of the scheduler is missed.
            let reported = self.runtime.reported.notified();
            lock(&self.pending).insert(id, counts);
            let stored = self
                .runtime
                .state()
                .local_report(self.job.id)
                .and_then(|report| report.pending.get(id));
            if stored == Some(counts) {
                return;
            }

            self.runtime.changed.notify_one();
            reported.await;
        }
    }

    /// Adds the counts of a commit that is in the output to the status.
    pub(crate) fn complete_commit(&self, id: CommitId) {
        lock(&self.pending).complete(id, &mut lock(&self.status));
    }

    pub(crate) fn state_of(&self, topic: &str) -> JobState {
        lock(&self.states)
            .get(topic)
            .map_or(JobState::Starting, |topic| topic.state)
    }

    /// Sets the state of the work on a topic, and derives the job's state from all topics.
    pub(crate) fn set_state(&self, topic: &str, state: JobState, error: Option<String>) {
        let mut states = lock(&self.states);
        states.insert(topic.to_owned(), TopicState { state, error });
        let worst = states.values().max_by_key(|topic| severity(topic.state));
        let TopicState {
            mut state,
            mut error,
        } = worst.cloned().unwrap_or_default();
        let has_failed_table = self.has_separate_tables() && state == JobState::Failed;
        if has_failed_table {
            state = JobState::Retrying;
        }
        if self.has_separate_tables() {
            let errors = states
                .iter()
                .filter_map(|(name, topic)| Some((name.as_str(), topic.error.as_deref()?)));
            error = tables::summarize_errors(&Vec::from_iter(errors));
        }

        let mut status = lock(&self.status);
        status.has_failed_table = has_failed_table;
        if status.state == state && status.error == error {
            return;
        }

        // Log only changes of the state. An error can have another text at each retry, and the
        // status has the latest.
        if status.state != state {
            let spec = &self.job.settings.spec;
            match &error {
                Some(error) => {
                    tracing::warn!(
                        kind = %spec.kind(),
                        name = spec.name,
                        %state,
                        error,
                        "job stopped"
                    )
                }
                None => tracing::info!(kind = %spec.kind(), name = spec.name, "job is running"),
            }
        }
        status.state = state;
        status.error = error;
        self.runtime.changed.notify_one();
    }

    /// Asks the database for the lag and the retained log while no worker reports them.
    async fn monitor_source(self: Arc<Self>) {
        loop {
            sleep(STATE_POLL_INTERVAL).await;
            if lock(&self.status).state == JobState::Running {
                *lock(&self.stopped_source) = None;
                continue;
            }

            let permit = SOURCE_REFRESHES.acquire().await;
            let mut job = self.runtime.state().describe(&self.job);
            job.status.clone_from(&lock(&self.status));
            self.runtime
                .processor_type(job.spec.kind())
                .refresh(self.job.id, &mut job)
                .await;
            *lock(&self.stopped_source) = job.status.source;
            drop(permit);
            sleep(SOURCE_REFRESH_INTERVAL).await;
        }
    }

    /// Runs the job until it ends, or until [`STOP_TIMEOUT`] after it was asked to stop.
    async fn run(self: Arc<Self>) {
        tokio::select! {
            () = Box::pin(self.run_while_authorized()) => {}
            () = self.stop_requested().then(|()| sleep(STOP_TIMEOUT)) => {}
        }
        self.runtime.changed.notify_one();
    }

    /// Runs the job. A *privileged* job, which uses the service's files, network or secrets, is
    /// suspended while its owner lacks `Alter` on the cluster. No Kafka request of the job needs
    /// that permission, so the broker would not stop the job.
    async fn run_while_authorized(self: &Arc<Self>) {
        let spec = &self.job.settings.spec;
        let mut login = None;
        if !needs_alter(&self.runtime, spec) {
            return self.run_topics().await;
        }

        while !self.is_stopping() {
            let error = match self.authorize(&mut login).await {
                Err(error) => error,
                Ok(()) => {
                    // Forget the error of an earlier suspension.
                    lock(&self.states).clear();
                    tokio::select! {
                        () = self.run_topics() => return,
                        error = self.revoked(&mut login) => error,
                    }
                }
            };

            // Show why the job is suspended, unless it has already failed for another reason.
            if lock(&self.status).state == JobState::Failed {
                return;
            }
            lock(&self.states).clear();
            self.report_error(&spec.topic, &error);
            let _ = timeout(AUTHORIZATION_INTERVAL, self.stop_requested()).await;
        }
    }

    /// Completes when the owner has lost `Alter` on the cluster. An unreachable broker does not
    /// count as that.
    async fn revoked(&self, login: &mut Option<OwnerLogin>) -> JobError {
        loop {
            sleep(AUTHORIZATION_INTERVAL).await;
            if let Err(error @ JobError::Forbidden(_)) = self.authorize(login).await {
                return error;
            }
        }
    }

    /// Checks that the owner has `Alter` on the cluster. `login` is kept for the next call unless
    /// this one fails.
    async fn authorize(&self, login: &mut Option<OwnerLogin>) -> Result<(), JobError> {
        let mut open = self.reuse_or_open(login.take()).await?;
        open.require_alter().await?;
        *login = Some(open);
        Ok(())
    }

    async fn reuse_or_open(&self, login: Option<OwnerLogin>) -> Result<OwnerLogin, JobError> {
        let owner = &self.job.definition.owner;
        let spec = &self.job.settings.spec;
        match login.filter(|login| now_ms() < login.renew_at_ms) {
            Some(open) => Ok(open),
            None => Box::pin(OwnerLogin::open(&self.runtime, owner, spec)).await,
        }
    }

    /// Runs the sessions of all the job's topics until the job stops.
    async fn run_topics(self: &Arc<Self>) {
        let spec = &self.job.settings.spec;
        if let Some(buffer) = spec.buffer_topic(self.job.id) {
            // A worker fills the pipeline's buffer, and a session drains it.
            for topic in [&spec.topic, &buffer] {
                lock(&self.states).insert(topic.clone(), TopicState::STARTING);
            }
            tokio::join!(self.run_sessions(&spec.topic), self.run_sessions(&buffer));
        } else if spec.has_several_topics() && !spec.kind().is_processor() {
            self.run_several_topics().await;
        } else {
            // The job has one topic, or one worker that reads all of them.
            self.run_sessions(&spec.topic).await;
        }
    }

    /// Keeps looking for the topics that the job selects, and runs a task for each.
    async fn run_several_topics(self: &Arc<Self>) {
        let spec = &self.job.settings.spec;
        let mut tasks = JoinSet::<String>::new();
        let mut running = BTreeSet::new();
        let mut table_names = TableNames::default();
        let mut login = None;
        while !self.is_stopping() {
            while let Some(Ok(name)) = tasks.try_join_next() {
                running.remove(&name);
                table_names.release(&name);
            }

            match Box::pin(self.find_topics(&mut login)).await {
                Ok(selected) => {
                    // Add the topics that the job has read before. If one is no longer selected,
                    // its session reports why. They come first, so that they keep their tables.
                    let status = lock(&self.status).clone();
                    let known = topics::known(spec, &status);
                    let selected = selected.iter().map(String::as_str);
                    let names = Vec::from_iter(known.into_iter().chain(selected));

                    // Forget the errors of the topics that had no table, and are gone.
                    let current = BTreeSet::from_iter(names.iter().copied());
                    lock(&self.states).retain(|name, _| {
                        running.contains(name) || current.contains(name.as_str())
                    });

                    for name in names {
                        if running.contains(name) {
                            continue;
                        }
                        match table_names.claim(spec, name) {
                            Ok(()) => {
                                running.insert(name.to_owned());
                                self.spawn_sessions(&mut tasks, name.to_owned());
                            }
                            Err(error) => self.report_error(name, &error),
                        }
                    }
                    self.takes_turns
                        .store(running.len() > self.sessions_max, Ordering::Relaxed);
                    self.set_state(&spec.topic, JobState::Running, None);
                }
                Err(error) => self.report_error(&spec.topic, &error),
            }
            let _ = timeout(DISCOVERY_INTERVAL, self.stop_requested()).await;
        }

        // Let the sessions make their last commits.
        while tasks.join_next().await.is_some() {}
    }

    /// Starts a task that runs a topic's sessions, and then returns the topic's name.
    fn spawn_sessions(self: &Arc<Self>, tasks: &mut JoinSet<String>, topic: String) {
        lock(&self.states).insert(topic.clone(), TopicState::STARTING);
        let runner = Arc::clone(self);
        tasks.spawn(async move {
            runner.run_sessions(&topic).await;
            topic
        });
    }

    /// Returns the job's current topics. `login` is kept for the next call unless this one fails.
    async fn find_topics(
        &self,
        login: &mut Option<OwnerLogin>,
    ) -> Result<BTreeSet<String>, JobError> {
        let mut open = self.reuse_or_open(login.take()).await?;
        let names = topics::resolve(&mut open.client, &self.job.settings.spec).await?;
        *login = Some(open);
        Ok(names)
    }

    /// Reports an error of the work on a topic. A permanent one stops the whole job, unless the
    /// topic has its own table.
    fn report_error(&self, topic: &str, error: &JobError) {
        let state = if error.is_permanent() {
            JobState::Failed
        } else {
            JobState::Retrying
        };
        self.set_state(topic, state, Some(shorten(&error.to_string())));
        if error.is_permanent() && !self.has_separate_tables() {
            self.is_stopping.send_replace(true);
        }
    }

    /// Forgets a deleted topic that only a pattern had selected.
    fn forget(&self, topic: &str) {
        lock(&self.states).remove(topic);
        forget_topic(&mut lock(&self.status), topic, "was deleted");
        tracing::warn!(
            name = self.job.settings.spec.name,
            topic,
            "topic of a job was deleted"
        );
    }

    /// Opens one session after another for a topic, until the job stops or the topic is gone. For a
    /// processor, a run of its worker takes the place of a session.
    async fn run_sessions(&self, topic: &str) {
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
        let spec = &self.job.settings.spec;
        let is_worker = spec.kind().is_processor() && topic == spec.topic;
        while !self.is_stopping() {
            let permit = self.sessions.acquire().await;
            if self.is_stopping() {
                return;
            }

            // Run one session. A panic fails only this job.
            let started = Instant::now();
            let session = Box::pin(async {
                if is_worker {
                    Box::pin(supervisor::run(self)).await
                } else {
                    Session::open(self, topic).await?.run().await
                }
            });
            let panicked = |_| {
                Err(JobError::Fatal(
                    "internal error; see the service's log".to_owned(),
                ))
            };
            let outcome = AssertUnwindSafe(session).catch_unwind().await;
            drop(permit);

            match outcome.unwrap_or_else(panicked) {
                Ok(()) => backoff.reset(),
                Err(JobError::NotFound(_))
                    if !topics::is_named(spec, topic) && !spec.kind().is_processor() =>
                {
                    return self.forget(topic);
                }
                // Fail without stopping the whole job, so that a pipeline's output still gets the
                // records in its buffer.
                Err(error) if is_worker && error.is_permanent() => {
                    return self.set_state(
                        topic,
                        JobState::Failed,
                        Some(shorten(&error.to_string())),
                    );
                }
                // Retry without showing an error until the backoff has reached its maximum. The
                // session of another of the job's topics has probably added columns to the output.
                Err(JobError::Conflict(_))
                    if spec.has_several_topics() && backoff.peek() < BACKOFF_MAX => {}
                Err(error) => {
                    self.report_error(topic, &error);
                    if error.is_permanent() && self.has_separate_tables() {
                        let _ = timeout(tables::FAILED_RETRY_DELAY, self.stop_requested()).await;
                    }
                }
            }

            // A session that has lasted a while was healthy, so retry soon.
            if started.elapsed() > BACKOFF_MAX {
                backoff.reset();
            }
            let _ = timeout(backoff.next_delay(), self.stop_requested()).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use tailwater_analytics_api::PartitionProgress;

    use super::*;

    #[test]
    fn large_status_keeps_the_partitions_that_lag() {
        let progress = |partition| PartitionProgress {
            topic: Some("t".repeat(249)),
            topic_id: None,
            partition,
            committed_offset: 0,
            start_offset: 0,
            end_offset: (partition == 4999).into(),
        };
        let mut status = JobStatus {
            partitions: (0..5000).map(progress).collect(),
            ..JobStatus::default()
        };
        limit_partitions(&mut status, REPORTED_BYTES_MAX);
        assert!(serde_json::to_vec(&status).unwrap().len() < 1_000_000);
        assert_eq!(
            (
                status.lag(),
                status.partitions.len() + status.omitted_partitions
            ),
            (1, 5000)
        );
    }
}
