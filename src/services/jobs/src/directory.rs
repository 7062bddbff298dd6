//! The list of jobs, for other parts of the service.

use std::sync::{Arc, Mutex, OnceLock, Weak};

use tailwater_analytics_api::{Job, JobKind};
use tailwater_service::lock;
use uuid::Uuid;

use crate::state::ClusterState;
use crate::{JobError, JobRuntime};

/// A job and where it runs.
#[derive(Debug, Clone)]
pub struct PlacedJob {
    /// The job's ID.
    pub id: Uuid,
    /// The settings and status. [`Job::instance`] is `None` while no live instance has the job.
    pub job: Job,
    /// Whether the job is assigned to this instance.
    pub is_local: bool,
}

/// The jobs of all instances, kept current by the runtime. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct JobDirectory {
    pub(crate) state: Arc<Mutex<ClusterState>>,
    pub(crate) runtime: Arc<OnceLock<Weak<JobRuntime>>>,
}

impl JobDirectory {
    /// Reads the latest changes, which otherwise arrive within about a second.
    ///
    /// # Errors
    /// Fails if jobs are disabled, or their topic is unavailable.
    pub async fn sync(&self) -> Result<(), JobError> {
        match self.runtime.get().and_then(Weak::upgrade) {
            Some(runtime) if runtime.is_enabled() => runtime.log.sync().await,
            _ => Err(JobError::Disabled),
        }
    }

    /// Returns the jobs of one kind, oldest first, without checking any permission.
    #[must_use]
    pub fn jobs(&self, kind: JobKind) -> Vec<PlacedJob> {
        let state = lock(&self.state);
        let jobs = state
            .jobs()
            .into_iter()
            .filter(|job| job.settings.spec.kind() == kind);
        jobs.map(|job| PlacedJob {
            id: job.id,
            is_local: state.is_local(&job),
            job: state.describe(&job),
        })
        .collect()
    }
}
