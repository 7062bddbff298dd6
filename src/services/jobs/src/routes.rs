//! The HTTP API of jobs: `/v1/sinks` and `/v1/indexes`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use axum::extract::{FromRequestParts, Path};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::de::DeserializeOwned;
use serde_json::json;
use tailwater_analytics_api::{Job, JobKind, JobSpec, ResumeRequest, StartPosition};
use tailwater_client::Record;
use tailwater_service::{Caller, ServiceError};
use tailwater_source::{Offsets, TopicSnapshot};
use tokio::time::{Instant, sleep, timeout_at};
use uuid::Uuid;

use crate::instance::random_id;
use crate::runner::STOP_TIMEOUT;
use crate::session::set_end_offsets;
use crate::state::{Definition, Entry as _, Settings, StoredJob};
use crate::{JobError, JobRuntime, access, topics, validation};

const JOBS_MAX: usize = 256;
/// Maximum jobs of an owner who lacks `Alter` on the cluster.
const JOBS_PER_OWNER_MAX: usize = 8;
const BODY_BYTES_MAX: usize = 32 << 10;
/// Time that a response waits for current end offsets. After that it has the reported ones.
const OFFSETS_TIMEOUT: Duration = Duration::from_secs(5);
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(50);

type Result<T> = std::result::Result<T, JobError>;

pub(crate) fn router(runtime: &Arc<JobRuntime>) -> Router {
    runtime
        .config
        .types
        .iter()
        .fold(Router::new(), |router, job_type| {
            let path = |rest: &str| format!("/v1/{}{rest}", job_type.kind().plural());
            let routes = Router::new()
                .route(&path(""), get(list).post(create))
                .route(&path("/{name}"), get(status).put(alter).delete(delete))
                .route(&path("/{name}/pause"), post(pause))
                .route(&path("/{name}/resume"), post(resume));
            router.merge(routes.with_state((Arc::clone(runtime), job_type.kind())))
        })
}

async fn list(request: JobRequest) -> Result<Json<Vec<Job>>> {
    let (stored, deadline) = (
        request.runtime.state().jobs(),
        Instant::now() + OFFSETS_TIMEOUT,
    );
    let mut jobs = Vec::new();
    for job in &stored {
        if job.settings.spec.kind() == request.kind && request.may_see(job).await? {
            jobs.push(request.describe(job, deadline).await?);
        }
    }
    jobs.sort_by(|left, right| left.spec.name.cmp(&right.spec.name));
    Ok(Json(jobs))
}

async fn status(request: JobRequest, Path(name): Path<String>) -> Result<Json<Job>> {
    request.respond(&name).await
}

async fn create(request: JobRequest, body: Bytes) -> Result<(StatusCode, Json<Job>)> {
    let JobRequest {
        runtime,
        caller,
        kind,
    } = &request;
    let spec = request.parse_spec("create", &body).await?;
    let owner = match spec.credentials_secret {
        Some(_) => caller.name().to_owned(),
        None => access::principal(runtime, caller).await?,
    };
    let (id, name) = (random_id(), spec.name.clone());
    let is_limited = !access::is_administrator(caller).await?;
    request.check_room(&name, &owner, is_limited)?;
    runtime.instance_id().await?;
    let topics = Box::pin(validation::prepare(runtime, caller, id, &owner, &spec)).await?;
    let (start_offsets, start_offsets_by_topic) = offsets_to_store(&spec, &topics, spec.start);
    let definition = Definition {
        owner,
        topic_id: match spec.has_several_topics() {
            true => Uuid::nil(),
            false => topics[0].id,
        },
        start_offsets,
        start_offsets_by_topic,
        initial: Arc::new(Settings {
            spec,
            is_paused: false,
            skip_to: Offsets::new(),
            skip_to_by_topic: BTreeMap::new(),
        }),
    };
    let changing = runtime.changing.lock().await;
    request.check_room(&name, &definition.owner, is_limited)?;
    request
        .write("create", &definition.initial.spec, definition.record(id))
        .await?;
    drop(changing);
    // Another instance may have created the same name first.
    if runtime
        .state()
        .find(*kind, &name)
        .is_some_and(|job| job.id != id)
    {
        return Err(request.already_exists(&name));
    }
    Ok((StatusCode::CREATED, request.respond(&name).await?))
}

async fn alter(request: JobRequest, Path(name): Path<String>, body: Bytes) -> Result<Json<Job>> {
    let job = request.controlled("alter", &name).await?;
    let spec = request.parse_spec("alter", &body).await?;
    if let Some(setting) = job.settings.spec.immutable_difference(&spec) {
        return Err(JobError::Invalid(format!(
            "cannot change the {setting} of {} {name}: delete it and create a new one",
            request.kind
        )));
    }
    Box::pin(validation::prepare(
        &request.runtime,
        &request.caller,
        job.id,
        &job.definition.owner,
        &spec,
    ))
    .await?;
    request
        .change("alter", &job, |settings| settings.spec = spec)
        .await
}

async fn pause(request: JobRequest, Path(name): Path<String>) -> Result<Json<Job>> {
    let job = request.controlled("pause", &name).await?;
    request
        .change("pause", &job, |settings| settings.is_paused = true)
        .await
}

async fn resume(request: JobRequest, Path(name): Path<String>, body: Bytes) -> Result<Json<Job>> {
    let job = request.controlled("resume", &name).await?;
    let (spec, mut skipped) = (&job.settings.spec, None);
    if !body.is_empty() && parse::<ResumeRequest>(&body)?.skip_deleted {
        let topics = Box::pin(validation::snapshots(&request.caller, spec)).await?;
        skipped = Some(offsets_to_store(spec, &topics, StartPosition::Earliest));
    }
    request
        .change("resume", &job, |settings| {
            settings.is_paused = false;
            if let Some(skipped) = skipped {
                (settings.skip_to, settings.skip_to_by_topic) = skipped;
            }
        })
        .await
}

/// Returns the offsets at one end of a job's only topic, or else those of each of its topics by ID.
fn offsets_to_store(
    spec: &JobSpec,
    topics: &[TopicSnapshot],
    position: StartPosition,
) -> (Offsets, BTreeMap<Uuid, Offsets>) {
    let offsets = |topic: &TopicSnapshot| match position {
        StartPosition::Earliest => topic.start_offsets(),
        StartPosition::Latest => topic.end_offsets(),
    };
    match spec.has_several_topics() {
        true => (
            Offsets::new(),
            topics.iter().map(|it| (it.id, offsets(it))).collect(),
        ),
        false => (offsets(&topics[0]), BTreeMap::new()),
    }
}

async fn delete(request: JobRequest, Path(name): Path<String>) -> Result<StatusCode> {
    let job = request.controlled("delete", &name).await?;
    request
        .write("delete", &job.settings.spec, Definition::tombstone(job.id))
        .await?;
    Ok(StatusCode::NO_CONTENT)
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    if body.len() > BODY_BYTES_MAX {
        return Err(ServiceError::BodyTooLarge(BODY_BYTES_MAX).into());
    }
    serde_json::from_slice(body)
        .map_err(|error| JobError::Invalid(format!("invalid request body: {error}")))
}

/// A request about one kind of job. It sees every change that any instance had confirmed before it arrived.
struct JobRequest {
    runtime: Arc<JobRuntime>,
    caller: Caller,
    kind: JobKind,
}

impl FromRequestParts<(Arc<JobRuntime>, JobKind)> for JobRequest {
    type Rejection = JobError;

    async fn from_request_parts(
        parts: &mut Parts,
        (runtime, kind): &(Arc<JobRuntime>, JobKind),
    ) -> Result<Self> {
        if !runtime.is_enabled() {
            return Err(JobError::Disabled);
        }
        runtime.log.sync().await?;
        let caller = parts
            .extensions
            .get::<Caller>()
            .ok_or(ServiceError::Internal)?
            .clone();
        Ok(Self {
            runtime: Arc::clone(runtime),
            caller,
            kind: *kind,
        })
    }
}

impl JobRequest {
    async fn parse_spec(&self, operation: &str, body: &[u8]) -> Result<JobSpec> {
        let spec: JobSpec = parse(body)?;
        if spec.kind() != self.kind {
            return Err(JobError::Invalid(format!(
                "invalid request body: missing field `{}`",
                self.kind
            )));
        }
        validation::check_spec(&self.runtime, &spec)?;
        access::check_settings(&self.caller, operation, &spec).await?;
        Ok(spec)
    }

    fn check_room(&self, name: &str, owner: &str, is_limited: bool) -> Result<()> {
        let state = self.runtime.state();
        let jobs = state.jobs();
        if state.find(self.kind, name).is_some() {
            Err(self.already_exists(name))
        } else if jobs.len() >= JOBS_MAX {
            Err(JobError::Conflict(format!(
                "the cluster has reached its limit of {JOBS_MAX} jobs"
            )))
        } else if is_limited
            && jobs
                .iter()
                .filter(|job| job.definition.owner == owner)
                .count()
                >= JOBS_PER_OWNER_MAX
        {
            Err(JobError::Conflict(format!(
                "a user without Alter on the cluster can own at most {JOBS_PER_OWNER_MAX} jobs"
            )))
        } else {
            Ok(())
        }
    }

    fn already_exists(&self, name: &str) -> JobError {
        JobError::Conflict(format!("{} {name} already exists", self.kind))
    }

    fn not_found(&self, name: &str) -> JobError {
        JobError::NotFound(format!("{} {name} does not exist", self.kind))
    }

    async fn may_see(&self, job: &StoredJob) -> Result<bool> {
        let status = job.status();
        let names = topics::known(&job.settings.spec, &status);
        Ok(
            !names.is_empty() && access::may_read(&self.caller, &names).await?
                || access::is_administrator(&self.caller).await?,
        )
    }

    async fn visible(&self, name: &str) -> Result<StoredJob> {
        let found = self.runtime.state().find(self.kind, name);
        match found {
            Some(job) if self.may_see(&job).await? => Ok(job),
            _ => Err(self.not_found(name)),
        }
    }

    async fn controlled(&self, operation: &str, name: &str) -> Result<StoredJob> {
        let job = self.visible(name).await?;
        access::check_control(&self.runtime, &self.caller, operation, &job).await?;
        Ok(job)
    }

    async fn describe(&self, stored: &StoredJob, deadline: Instant) -> Result<Job> {
        let mut job = self.runtime.state().describe(stored);
        let names = topics::known(&job.spec, &job.status);
        let may_read = access::may_read(&self.caller, &names).await?;
        let snapshots = Box::pin(validation::snapshots(&self.caller, &stored.settings.spec));
        if !may_read {
            // These can quote records.
            for message in [&mut job.status.error, &mut job.status.warning]
                .into_iter()
                .flatten()
            {
                *message = format!("hidden, because you may not read topic {}", job.spec.topic);
            }
        } else if job.status.omitted_partitions == 0
            && let Ok(Ok(topics)) = timeout_at(deadline, snapshots).await
        {
            for topic in &topics {
                let start = stored.definition.start_in(topic.id);
                set_end_offsets(&mut job.status, &job.spec, topic, &start);
            }
            if job.status.warning.is_none() {
                job.status.warning = topics::unmatched_warning(&job.spec, &job.status);
            }
        }
        if let omitted @ 1.. = job.status.omitted_partitions {
            let note = format!(
                "the lag is what the job last saw, without {omitted} partitions that lagged least"
            );
            let warnings = Vec::from_iter(job.status.warning.take().into_iter().chain([note]));
            job.status.warning = Some(warnings.join("; "));
        }
        Ok(job)
    }

    async fn respond(&self, name: &str) -> Result<Json<Job>> {
        let job = self.visible(name).await?;
        self.describe(&job, Instant::now() + OFFSETS_TIMEOUT)
            .await
            .map(Json)
    }

    async fn write(&self, operation: &str, spec: &JobSpec, record: Record) -> Result<()> {
        self.runtime.log.append(&[record]).await?;
        self.runtime.changed.notify_one();
        self.caller
            .audit_change(operation, &self.kind.to_string(), &spec.name, json!(spec));
        Ok(())
    }

    /// Changes a job's settings, and waits a limited time until its instance has stopped using the old ones.
    async fn change(
        &self,
        operation: &str,
        job: &StoredJob,
        edit: impl FnOnce(&mut Settings),
    ) -> Result<Json<Job>> {
        let name = &job.settings.spec.name;
        let current = || {
            self.runtime
                .state()
                .find(self.kind, name)
                .filter(|current| current.id == job.id)
        };
        let changing = self.runtime.changing.lock().await;
        let mut settings =
            Settings::clone(&current().ok_or_else(|| self.not_found(name))?.settings);
        edit(&mut settings);
        self.write(operation, &settings.spec, settings.record(job.id))
            .await?;
        drop(changing);
        let deadline = Instant::now() + 2 * STOP_TIMEOUT;
        while Instant::now() < deadline
            && current().is_some_and(|job| job.reported_state().is_none())
        {
            sleep(CONFIRMATION_INTERVAL).await;
        }
        self.respond(name).await
    }
}
