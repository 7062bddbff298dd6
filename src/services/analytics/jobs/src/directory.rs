//! Gives other parts of the analytics service, such as search and the Connect API, access to jobs.
//!
//! A [`JobDirectory`] is a handle to the state of the [`JobRuntime`], and can be created before the
//! runtime. Its holders list jobs, change them for a user, and send requests to their *workers*,
//! the child processes in which views and transforms run. Each job is assigned to one *instance*,
//! which is one of the cluster's processes that run the analytics service.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, OnceLock, Weak};

use tailwater_analytics_api::{ConnectorConfig, Job, JobKind, JobSpec, TargetState};
use tailwater_service::{Caller, lock};
use tokio::sync::{mpsc, oneshot};
use uuid::Uuid;

use crate::processing::supervisor::Request;
use crate::request::{JobRequest, OFFSETS_TIMEOUT};
use crate::state::ClusterState;
use crate::{JobError, JobRuntime};

/// A job and where it runs.
#[derive(Debug, Clone)]
pub struct PlacedJob {
    /// The job's ID.
    pub id: Uuid,
    /// The settings and status. [`Job::instance`] is `None` while no live instance has the job.
    pub job: Job,
    /// Whether the job's owner had `Alter` on the cluster when the job was created.
    pub by_administrator: bool,
    /// Whether the job is assigned to this instance.
    pub is_local: bool,
    /// The plan with which the job runs. See [`Prepared::plan`](crate::Prepared::plan).
    pub plan: Arc<str>,
    /// The plan of the query in a view's settings, which differs during a replacement.
    pub requested_plan: Arc<str>,
    /// The ID of a view's topic.
    pub topic_id: Option<Uuid>,
    /// Whether this view, or one that it reads, has failed or lacks rows.
    pub is_invalid: bool,
}

/// The jobs of all instances, kept current by the runtime. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct JobDirectory {
    pub(crate) state: Arc<Mutex<ClusterState>>,
    /// Set when the runtime is created.
    pub(crate) runtime: Arc<OnceLock<Weak<JobRuntime>>>,
    /// The request queues of the workers on this instance, by job ID.
    workers: Arc<Mutex<BTreeMap<Uuid, mpsc::Sender<Request>>>>,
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

    async fn request(&self, caller: &Caller, kind: JobKind) -> Result<JobRequest, JobError> {
        let runtime = self.runtime.get().and_then(Weak::upgrade);
        JobRequest::new(runtime.ok_or(JobError::Disabled)?, caller.clone(), kind).await
    }

    /// Creates a job for `caller`, with the checks and errors of the HTTP API.
    pub async fn create(&self, caller: &Caller, spec: JobSpec) -> Result<(), JobError> {
        Box::pin(self.request(caller, spec.kind()).await?.create(spec)).await
    }

    /// Returns whether a job exists that `caller` may see.
    pub async fn is_visible(&self, caller: &Caller, kind: JobKind, name: &str) -> bool {
        match self.request(caller, kind).await {
            Ok(request) => request.visible(name).await.is_ok(),
            Err(_) => false,
        }
    }

    /// Replaces the settings of a job for `caller`, with the checks and errors of the HTTP API.
    pub async fn alter(&self, caller: &Caller, spec: JobSpec) -> Result<(), JobError> {
        let request = self.request(caller, spec.kind()).await?;
        let job = request.controlled("alter", &spec.name).await?;
        Box::pin(request.alter(&job, spec, None)).await
    }

    /// Changes a connector's job for `caller`, with the checks and errors of the HTTP API. It is a
    /// conflict if the connector's properties are no longer `old`.
    pub async fn alter_connector(
        &self,
        caller: &Caller,
        old: &ConnectorConfig,
        spec: JobSpec,
    ) -> Result<(), JobError> {
        let request = self.request(caller, spec.kind()).await?;
        let job = request.controlled("alter", &spec.name).await?;
        Box::pin(request.alter(&job, spec, Some(old))).await
    }

    /// Restarts a job for `caller`, in another state if there is a `target`, with the checks and
    /// errors of the HTTP API.
    pub async fn restart(
        &self,
        caller: &Caller,
        job: &JobSpec,
        target: Option<TargetState>,
    ) -> Result<(), JobError> {
        let request = self.request(caller, job.kind()).await?;
        Box::pin(request.restart(&job.name, target)).await
    }

    /// Deletes a job for `caller`, with the checks and errors of the HTTP API.
    pub async fn delete(&self, caller: &Caller, kind: JobKind, name: &str) -> Result<(), JobError> {
        Box::pin(self.request(caller, kind).await?.delete(name)).await
    }

    /// Updates the statuses of those `jobs` that capture a database's changes, by asking each
    /// database for its current state. This takes a few seconds at most, and checks no permission.
    pub async fn refresh_sources(&self, jobs: Vec<&mut Job>) {
        let Some(runtime) = self.runtime.get().and_then(Weak::upgrade) else {
            return;
        };

        let mut requests = Vec::new();
        for job in jobs {
            let kind = job.spec.kind();
            if job.spec.capture().is_some()
                && let Some(stored) = runtime.state().find(kind, &job.spec.name)
            {
                requests.push(runtime.processor_type(kind).refresh(stored.id, job));
            }
        }

        // A job whose database does not answer in time keeps its stored status.
        let _ =
            tokio::time::timeout(OFFSETS_TIMEOUT, futures_util::future::join_all(requests)).await;
    }

    /// Routes the requests of [`Self::call`] for job `id` to `requests`, and forgets the workers
    /// that have ended.
    pub(crate) fn register_worker(&self, id: Uuid, requests: mpsc::Sender<Request>) {
        let mut workers = lock(&self.workers);
        workers.retain(|_, queue| !queue.is_closed());
        workers.insert(id, requests);
    }

    /// Passes a request to a local job's [`RequestHandler`](crate::RequestHandler), without
    /// checking any permission.
    ///
    /// # Errors
    /// The job is not running, or the handler fails.
    pub async fn call(&self, placed: &PlacedJob, request: String) -> Result<String, JobError> {
        let stopped = || {
            let name = &placed.job.spec.name;
            let kind = placed.job.spec.kind();
            let command = kind.plural();
            JobError::Unavailable(format!(
                "{kind} {name} is not running; see `tailwater {command} status {name}`"
            ))
        };

        let (responder, response) = oneshot::channel();
        let worker = lock(&self.workers)
            .get(&placed.id)
            .cloned()
            .ok_or_else(stopped)?;
        worker
            .send(Request {
                json: request,
                responder,
            })
            .await
            .map_err(|_| stopped())?;
        response.await.map_err(|_| stopped())?
    }

    /// Returns the jobs of one kind, oldest first, without checking any permission.
    #[must_use]
    pub fn jobs(&self, kind: JobKind) -> Vec<PlacedJob> {
        let state = lock(&self.state);
        let jobs = state.jobs();
        let invalid = crate::lineage::invalid_views(&jobs);

        let mut placed = Vec::new();
        for job in &jobs {
            let spec = &job.settings.spec;
            if spec.kind() != kind {
                continue;
            }
            placed.push(PlacedJob {
                id: job.id,
                by_administrator: job.definition.by_administrator,
                is_invalid: kind == JobKind::View && invalid.contains(&spec.name),
                plan: Arc::clone(&job.published_plan),
                requested_plan: Arc::clone(job.requested_plan()),
                topic_id: job.definition.own_topics.get(&spec.name).copied(),
                is_local: state.is_local(job),
                job: state.describe(job),
            });
        }
        placed
    }
}
