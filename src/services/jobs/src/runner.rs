//! The task of one job, which opens sessions for each of its topics until the job fails or is stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::FutureExt as _;
use tailwater_analytics_api::{JobState, JobStatus};
use tailwater_service::lock;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::login::OwnerLogin;
use crate::session::{Session, forget_topic};
use crate::state::{Report, StoredJob};
use crate::{JobError, JobRuntime, shorten, topics};

const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(15);
/// The time between searches for the topics that a pattern matches.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);
/// Time allowed for the last commit of a job that is paused or changed.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// The scheduler's handle of one revision of a job. Dropping it cancels the job.
pub(crate) struct RunningJob {
    runner: Arc<Runner>,
    /// Empty if the job is paused, or its task has ended.
    task: JoinSet<()>,
}

impl RunningJob {
    /// Starts a job unless it is paused or has failed. Its counters continue from `status`.
    pub(crate) fn start(runtime: &Arc<JobRuntime>, job: StoredJob, status: JobStatus) -> Self {
        let status = match job.status().state {
            JobState::Failed => job.status(),
            JobState::Paused => JobStatus {
                state: JobState::Paused,
                error: None,
                ..status
            },
            _ => JobStatus {
                state: JobState::Starting,
                error: None,
                ..status
            },
        };
        let starts = status.state == JobState::Starting;
        let runner = Arc::new(Runner {
            runtime: Arc::clone(runtime),
            job,
            status: Mutex::new(status),
            states: Mutex::default(),
            committing: tokio::sync::Mutex::default(),
            is_stopping: watch::Sender::new(false),
            is_topic_deleted: AtomicBool::new(false),
        });
        let mut task = JoinSet::new();
        if starts {
            task.spawn(Arc::clone(&runner).run());
        }
        Self { runner, task }
    }

    pub(crate) fn job(&self) -> &StoredJob {
        &self.runner.job
    }

    pub(crate) fn report(&self) -> Report {
        Report {
            revision: self.job().revision,
            status: lock(&self.runner.status).clone(),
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

/// The state that a job's task shares with the scheduler.
pub(crate) struct Runner {
    pub(crate) runtime: Arc<JobRuntime>,
    pub(crate) job: StoredJob,
    pub(crate) status: Mutex<JobStatus>,
    pub(crate) is_topic_deleted: AtomicBool,
    /// The state and the error of the work on each topic. The job's are those of the worst.
    states: Mutex<BTreeMap<String, (JobState, Option<String>)>>,
    /// Held during a commit, so that the writers of several topics do not conflict.
    pub(crate) committing: tokio::sync::Mutex<()>,
    is_stopping: watch::Sender<bool>,
}

impl Runner {
    pub(crate) fn is_stopping(&self) -> bool {
        *self.is_stopping.borrow()
    }

    async fn stop_requested(&self) {
        // This cannot fail, because `self` has the sender.
        let _ = self
            .is_stopping
            .subscribe()
            .wait_for(|is_stopping| *is_stopping)
            .await;
    }

    pub(crate) fn state_of(&self, topic: &str) -> JobState {
        lock(&self.states)
            .get(topic)
            .map_or(JobState::Starting, |it| it.0)
    }

    pub(crate) fn set_state(&self, topic: &str, state: JobState, error: Option<String>) {
        let mut states = lock(&self.states);
        states.insert(topic.to_owned(), (state, error));
        let order = [JobState::Starting, JobState::Retrying, JobState::Failed];
        let worst = states
            .values()
            .max_by_key(|(state, _)| order.iter().position(|it| it == state));
        let (state, error) = worst.cloned().unwrap_or_default();
        let mut status = lock(&self.status);
        if (status.state, &status.error) == (state, &error) {
            return;
        }
        let spec = &self.job.settings.spec;
        match &error {
            // An error can have another text at each retry. The status has the latest.
            _ if status.state == state => {}
            Some(error) => {
                tracing::warn!(kind = %spec.kind(), name = spec.name, %state, error, "job stopped")
            }
            None => tracing::info!(kind = %spec.kind(), name = spec.name, "job is running"),
        }
        (status.state, status.error) = (state, error);
        self.runtime.changed.notify_one();
    }

    async fn run(self: Arc<Self>) {
        tokio::select! {
            () = self.run_topics() => {}
            () = self.stop_requested().then(|()| sleep(STOP_TIMEOUT)) => {}
        }
        self.runtime.changed.notify_one();
    }

    async fn run_topics(self: &Arc<Self>) {
        let spec = &self.job.settings.spec;
        if !spec.has_several_topics() {
            return self.run_sessions(&spec.topic).await;
        }
        let (mut tasks, mut running, mut login) = (JoinSet::new(), BTreeSet::new(), None);
        while !self.is_stopping() {
            while let Some(Ok(name)) = tasks.try_join_next() {
                running.remove(&name);
            }
            match Box::pin(self.find_topics(&mut login)).await {
                Ok(names) => {
                    let within_limit = topics::check_count(spec, names.len());
                    for name in self.topics_to_start(&names, &running) {
                        running.insert(name.clone());
                        self.set_state(&name, JobState::Starting, None);
                        let runner = Arc::clone(self);
                        tasks.spawn(async move {
                            runner.run_sessions(&name).map(|()| name.clone()).await
                        });
                    }
                    match within_limit {
                        Ok(()) => self.set_state(&spec.topic, JobState::Running, None),
                        Err(error) => {
                            let unread =
                                Vec::from_iter(names.difference(&running).map(String::as_str))
                                    .join(", ");
                            let error =
                                shorten(&format!("{error}. These are not being read: {unread}"));
                            self.set_state(&spec.topic, JobState::Retrying, Some(error));
                        }
                    }
                }
                Err(error) => self.report_error(&spec.topic, &error),
            }
            let _ = timeout(DISCOVERY_INTERVAL, self.stop_requested()).await;
        }
        while tasks.join_next().await.is_some() {}
    }

    /// Returns the topics for which there is room beside the `running` ones. Those that the job has read before come first,
    /// even if they are no longer `selected`: their sessions report why.
    fn topics_to_start(
        &self,
        selected: &BTreeSet<String>,
        running: &BTreeSet<String>,
    ) -> Vec<String> {
        let status = lock(&self.status);
        let known = topics::known(&self.job.settings.spec, &status);
        let new = selected
            .iter()
            .map(String::as_str)
            .filter(|it| !known.contains(it));
        let waiting = known
            .iter()
            .copied()
            .chain(new)
            .filter(|it| !running.contains(*it));
        waiting
            .take(topics::TOPICS_MAX - running.len())
            .map(str::to_owned)
            .collect()
    }

    /// Returns the job's current topics. `login` is kept for the next call unless this one fails.
    async fn find_topics(
        &self,
        login: &mut Option<OwnerLogin>,
    ) -> Result<BTreeSet<String>, JobError> {
        let (owner, spec) = (&self.job.definition.owner, &self.job.settings.spec);
        let mut open = match login.take().filter(|it| crate::now_ms() < it.renew_at_ms) {
            Some(open) => open,
            None => OwnerLogin::open(&self.runtime, owner, spec).await?,
        };
        let names = topics::resolve(&mut open.client, spec).await?;
        *login = Some(open);
        Ok(names)
    }

    /// Reports an error of the work on a topic. A permanent one stops the whole job.
    fn report_error(&self, topic: &str, error: &JobError) {
        let state = match error.is_permanent() {
            true => JobState::Failed,
            false => JobState::Retrying,
        };
        self.set_state(topic, state, Some(shorten(&error.to_string())));
        if error.is_permanent() {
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

    async fn run_sessions(&self, topic: &str) {
        let mut backoff = BACKOFF_MIN;
        let spec = &self.job.settings.spec;
        while !self.is_stopping() {
            let started = Instant::now();
            let session = Box::pin(async { Session::open(self, topic).await?.run().await });
            let panicked = |_| {
                Err(JobError::Fatal(
                    "internal error; see the service's log".to_owned(),
                ))
            };
            let outcome = AssertUnwindSafe(session).catch_unwind().await;
            match outcome.unwrap_or_else(panicked) {
                Ok(()) => {}
                Err(JobError::NotFound(_)) if !topics::is_named(spec, topic) => {
                    return self.forget(topic);
                }
                // Probably the writer of another of the job's topics has added columns.
                Err(JobError::Conflict(_))
                    if spec.has_several_topics() && backoff < BACKOFF_MAX => {}
                Err(error) => self.report_error(topic, &error),
            }
            if started.elapsed() > BACKOFF_MAX {
                backoff = BACKOFF_MIN;
            }
            let _ = timeout(backoff, self.stop_requested()).await;
            backoff = BACKOFF_MAX.min(backoff * 2);
        }
    }
}
