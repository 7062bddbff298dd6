//! The HTTP handlers that manage jobs, and that show a topic's lineage.
//!
//! Each kind of job has the same routes under its own prefix, such as `/v1/sinks` or `/v1/views`
//! (docs/jobs.md). A handler extracts a [`JobRequest`], which has the caller and the kind, and does
//! the authorization and the change. Most handlers respond with the job's settings and current
//! status.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::Path;
use axum::http::StatusCode;
use axum::routing::{get, post};
use axum::{Json, Router};
use tailwater_analytics_api::{
    Job, JobKind, LineageEdge, ResumeRequest, StartPosition, TargetState,
};
use tailwater_client::now_ms;
use tailwater_service::Priority;
use tailwater_source::AcceptedLoss;
use tokio::time::Instant;

use crate::budget::JobBudget;
use crate::request::{JobRequest, OFFSETS_TIMEOUT, offsets_to_store, parse, priority_of};
use crate::state::{Entry as _, Settings};
use crate::{JobError, JobRuntime, access, lineage, validation};

type Result<T> = std::result::Result<T, JobError>;

pub(crate) fn router(runtime: &Arc<JobRuntime>) -> Router {
    let lineage = Router::new().route("/v1/lineage/{topic}", get(topic_lineage));
    // A `JobRequest` needs a kind, although lineage does not depend on it.
    let mut router = lineage.with_state((Arc::clone(runtime), JobKind::View));

    for kind in JobKind::ALL {
        let path = |rest: &str| format!("/v1/{}{rest}", kind.plural());
        let routes = Router::new()
            .route(&path(""), get(list).post(create))
            .route(&path("/{name}"), get(status).put(alter).delete(delete))
            .route(&path("/{name}/pause"), post(pause))
            .route(&path("/{name}/resume"), post(resume));
        router = router.merge(routes.with_state((Arc::clone(runtime), kind)));
    }
    router
}

async fn topic_lineage(
    request: JobRequest,
    Path(topic): Path<String>,
) -> Result<Json<Vec<LineageEdge>>> {
    let jobs = request.runtime.state().jobs();
    Box::pin(lineage::of_topic(&jobs, &request.caller, &topic))
        .await
        .map(Json)
}

async fn list(request: JobRequest) -> Result<Json<Vec<Job>>> {
    let stored = request.runtime.state().jobs();
    let deadline = Instant::now() + OFFSETS_TIMEOUT;

    let mut jobs = Vec::new();
    for job in &stored {
        if job.settings.spec.kind() == request.kind && access::may_see(&request.caller, job).await?
        {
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
    let spec = request.parse_spec(&body)?;
    if spec.connector.is_some() {
        return Err(JobError::Invalid(
            "only a request to /connectors can set `connector`".to_owned(),
        ));
    }

    let name = spec.name.clone();
    Box::pin(request.create(spec)).await?;
    Ok((StatusCode::CREATED, request.respond(&name).await?))
}

async fn alter(request: JobRequest, Path(name): Path<String>, body: Bytes) -> Result<Json<Job>> {
    let job = request.controlled("alter", &name).await?;
    let mut spec = request.parse_spec(&body)?;
    let old = &job.settings.spec;
    spec.connector.clone_from(&old.connector);

    // A job that was created through the Kafka Connect API must be changed there. The exception is
    // a request for a new snapshot of a database table, which changes no setting.
    if let Some(connector) = &old.connector
        && old.settings() != spec.settings()
    {
        return Err(JobError::Invalid(format!(
            "{} {name} belongs to a connector: use `tailwater connectors alter {}`",
            request.kind, connector.name
        )));
    }

    let based_on = old.connector.as_ref().map(|connector| &connector.config);
    Box::pin(request.alter(&job, spec, based_on)).await?;
    request.respond(&name).await
}

async fn pause(request: JobRequest, Path(name): Path<String>) -> Result<Json<Job>> {
    request.restart(&name, Some(TargetState::Paused)).await?;
    request.respond(&name).await
}

async fn resume(request: JobRequest, Path(name): Path<String>, body: Bytes) -> Result<Json<Job>> {
    let job = request.controlled("resume", &name).await?;
    let spec = &job.settings.spec;

    // With `skip_deleted`, record the topics' current offsets. The job then accepts the losses that
    // have happened so far, and no later ones.
    let mut skip_to = None;
    let mut accepted_losses = BTreeMap::new();
    let mut priority = Priority::Normal;
    if !body.is_empty() && parse::<ResumeRequest>(&body)?.skip_deleted {
        priority = priority_of(access::is_administrator(&request.caller).await?);
        let topics = Box::pin(validation::snapshots(&request.caller, spec, Some(job.id))).await?;
        skip_to = Some(offsets_to_store(spec, &topics, |_| StartPosition::Earliest));
        for topic in &topics {
            let accepted = AcceptedLoss {
                time_ms: now_ms(),
                end_offsets: topic.end_offsets(),
            };
            accepted_losses.insert(topic.id, accepted);
        }
    }

    let edit = |settings: &mut Settings| {
        settings.set_target(TargetState::Running);
        let Some(skip_to) = skip_to else {
            return Ok(());
        };

        let old_bytes = settings.bytes();
        settings.skip_to = skip_to.of_only_topic;
        settings.skip_to_by_topic = skip_to.by_topic;
        settings.accepted_losses = accepted_losses;

        let growth = settings.bytes().saturating_sub(old_bytes);
        let budget = JobBudget::of(&request.runtime.state());
        budget.check_growth(&job.definition.owner, growth, priority)
    };
    request.change("resume", &job, edit).await?;
    request.respond(&name).await
}

async fn delete(request: JobRequest, Path(name): Path<String>) -> Result<StatusCode> {
    Box::pin(request.delete(&name)).await?;
    Ok(StatusCode::NO_CONTENT)
}
