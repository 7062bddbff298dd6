//! The task of one job, which opens sessions until the job fails or is stopped.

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

use crate::session::Session;
use crate::state::{Report, StoredJob};
use crate::{JobError, JobRuntime, shorten};

const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(15);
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

    pub(crate) fn set_state(&self, state: JobState, error: Option<String>) {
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
            () = self.run_sessions() => {}
            () = self.stop_requested().then(|()| sleep(STOP_TIMEOUT)) => {}
        }
        self.runtime.changed.notify_one();
    }

    async fn run_sessions(&self) {
        let mut backoff = BACKOFF_MIN;
        while !self.is_stopping() {
            let started = Instant::now();
            let session = Box::pin(async { Session::open(self).await?.run().await });
            let panicked = |_| {
                Err(JobError::Fatal(
                    "internal error; see the service's log".to_owned(),
                ))
            };
            if let Err(error) = AssertUnwindSafe(session)
                .catch_unwind()
                .await
                .unwrap_or_else(panicked)
            {
                let message = Some(shorten(&error.to_string()));
                if error.is_permanent() {
                    return self.set_state(JobState::Failed, message);
                }
                self.set_state(JobState::Retrying, message);
            }
            if started.elapsed() > BACKOFF_MAX {
                backoff = BACKOFF_MIN;
            }
            let _ = timeout(backoff, self.stop_requested()).await;
            backoff = BACKOFF_MAX.min(backoff * 2);
        }
    }
}
