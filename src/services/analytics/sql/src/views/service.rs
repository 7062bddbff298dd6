//! Materialized views in the service's process: their job type, and the HTTP routes for lookups and
//! exports.
//!
//! Each view is a background job, which runs in a worker process on one instance of the service.
//! When a view is created, `prepare` plans its query and stores the plan with the job. A lookup by
//! key that arrives at the view's instance goes to the view's worker, and any other instance
//! forwards the lookup there. An export returns the view as Flink SQL.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::extract::{Path, Query, State};
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Extension, Json, Router};
use serde_json::json;
use tailwater_analytics_api::{
    AnalyticsError, JobKind, JobOutput, JobSpec, LookupRequest, StartPosition,
};
use tailwater_jobs::{JobDirectory, JobError, PlacedJob, Prepared, ProcessorType};
use tailwater_security::Operation;
use tailwater_service::{Budget, Caller, ServiceError, reserve_memory, with_permit};
use uuid::Uuid;

use super::final_lookup::FinalLookup;
use super::lookup::DECLINED;
use super::plan::unbounded_state;
use super::{StoredTable, ViewPlan, settings};
use crate::engine::QueryEngine;
use crate::error::{ErrorKind, QueryResult};
use crate::worker::Task;

/// The maximum number of lookups in progress, in total and for one user. Further lookups wait.
const LOOKUPS_MAX: usize = 256;
const LOOKUPS_PER_USER_MAX: usize = 16;

pub(crate) struct Views {
    engine: Arc<QueryEngine>,
    local_lookups: Budget,
    /// Forwarded lookups have their own budget. With a shared budget, two instances could wait for
    /// each other.
    forwarded_lookups: Budget,
}

#[async_trait]
impl ProcessorType for Views {
    fn kind(&self) -> JobKind {
        JobKind::View
    }

    fn cpu_time_max(&self) -> Duration {
        Duration::from_mins(5)
    }

    fn unbounded_state(&self, plan: &str) -> Vec<String> {
        unbounded_state(plan)
    }

    async fn prepare(
        &self,
        spec: &mut JobSpec,
        old: Option<&JobSpec>,
        caller: &Caller,
    ) -> Result<Prepared, JobError> {
        // Only a new query, format or TTL can be invalid.
        let wanted = settings(spec).clone();
        if let Some(old) = old {
            spec.topic.clone_from(&old.topic);
            let old = settings(old);
            if wanted.sql == old.sql && wanted.format == old.format && wanted.ttl_ms == old.ttl_ms {
                return Ok(Prepared::default());
            }
        }

        let mut existing = None;
        let mut earlier = None;
        if old.is_some() {
            let found = find(&self.engine.config.jobs, |view| {
                view.job.spec.name == spec.name
            })
            .await?;
            let missing = || JobError::NotFound(format!("view {} does not exist", spec.name));
            let view = found.ok_or_else(missing)?;
            earlier = Some(ViewPlan::parse(&view.plan)?.into());
            existing = Some(view);
        }

        let task = Task::PlanView(wanted, earlier);
        let plan: ViewPlan = self.engine.run(caller.clone(), task).await?;
        let mut topics = plan.inputs.clone();
        if let Some(view) = existing {
            self.check_dependants(&view, &plan, caller).await?;

            // The view keeps running with the previous query, which it may just be switching to.
            for earlier in [&view.plan, &view.requested_plan] {
                topics.extend(ViewPlan::parse(earlier)?.inputs);
            }
            topics.retain(|topic| plan.inputs.contains(topic) || reads(&view, topic));
            topics.sort();
            topics.dedup();
        }
        spec.topic = topics.join(",");

        // A topic has one position, and a table is read from its beginning.
        let tables = plan.roles.tables.clone();
        if spec.start == StartPosition::Latest
            && let Some(topic) = tables.intersection(&plan.roles.streams).next()
        {
            return Err(JobError::Invalid(format!(
                "the view reads {topic} both as a stream and as a table, so it cannot start at \
                 `latest`; start at `earliest`, and filter the stream by _timestamp"
            )));
        }

        Ok(Prepared {
            plan: plan.to_json(),
            records: Vec::new(),
            tables,
        })
    }
}

fn reads(view: &PlacedJob, topic: &str) -> bool {
    view.job.spec.topic.split(',').any(|input| input == topic)
}

/// The error for reading a view whose rows are incomplete.
#[derive(Debug, thiserror::Error)]
#[error(
    "view {name} or its input has failed, so its rows are incomplete: see `tailwater views status \
     {name}`"
)]
struct IncompleteView {
    name: String,
}

/// Fails if a view's rows are incomplete.
fn check_valid(view: &PlacedJob) -> Result<(), IncompleteView> {
    if view.is_invalid {
        let name = view.job.spec.name.clone();
        return Err(IncompleteView { name });
    }
    Ok(())
}

/// Returns the columns of the view that owns a topic.
pub(crate) async fn table_of(
    jobs: &JobDirectory,
    topic_id: Uuid,
) -> QueryResult<Option<StoredTable>> {
    // A view may have published new columns a moment ago.
    jobs.sync().await?;
    let is_owner = |view: &PlacedJob| view.topic_id == Some(topic_id);
    let Some(placed) = jobs.jobs(JobKind::View).into_iter().find(is_owner) else {
        return Ok(None);
    };
    check_valid(&placed).map_err(|error| {
        ErrorKind::TopicChanged.error(format!("{error}, or pause it to read them"))
    })?;
    Ok(Some(ViewPlan::parse(&placed.plan)?.result))
}

/// Finds a view in the directory of jobs.
async fn find(
    jobs: &JobDirectory,
    is_wanted: impl Fn(&PlacedJob) -> bool,
) -> Result<Option<PlacedJob>, JobError> {
    let known = || jobs.jobs(JobKind::View).into_iter().find(&is_wanted);
    if let Some(view) = known() {
        return Ok(Some(view));
    }

    // Another instance may have just created the view.
    jobs.sync().await?;
    Ok(known())
}

async fn check_read(caller: &Caller, topic: &str) -> Result<(), JobError> {
    let operations = caller.topic_operations(&[topic]).await?.concat();
    if !operations.contains(&Operation::Read) {
        caller.audit_denial("read", "topic", topic);
        return Err(JobError::Forbidden(format!(
            "you need Read on topic {topic}"
        )));
    }
    Ok(())
}

impl Views {
    pub(crate) fn new(engine: Arc<QueryEngine>) -> Self {
        Self {
            engine,
            local_lookups: Budget::new(LOOKUPS_MAX).with_owner_max(LOOKUPS_PER_USER_MAX),
            forwarded_lookups: Budget::new(LOOKUPS_MAX).with_owner_max(LOOKUPS_PER_USER_MAX),
        }
    }

    pub(crate) fn router(self: Arc<Self>) -> Router {
        Router::new()
            .route("/v1/views/{name}/lookup", get(lookup_one).post(lookup))
            .route("/v1/views/{name}/flink", get(export))
            .with_state(self)
    }

    /// Fails if a new plan would break another view of the same owner. Another user's view must not
    /// keep the owner from changing this one.
    async fn check_dependants(
        &self,
        view: &PlacedJob,
        plan: &ViewPlan,
        caller: &Caller,
    ) -> Result<(), JobError> {
        let name = &view.job.spec.name;
        for other in self.engine.config.jobs.jobs(JobKind::View) {
            if other.job.owner != view.job.owner || !reads(&other, name) {
                continue;
            }

            let task = Task::CheckDependant {
                dependant: ViewPlan::parse(&other.plan)?.into(),
                view: name.clone(),
                table: plan.result.clone().into(),
            };
            match self
                .engine
                .run(caller.clone(), task)
                .await
                .map_err(JobError::from)
            {
                Err(JobError::Invalid(reason)) => {
                    return Err(JobError::Conflict(format!(
                        "the new query would break view {}: {reason}. Change or delete that view \
                         first",
                        other.job.spec.name
                    )));
                }
                checked => checked?,
            }
        }
        Ok(())
    }

    /// Returns a view, if the caller may read its topic.
    async fn readable(&self, caller: &Caller, name: &str) -> Result<PlacedJob, JobError> {
        check_read(caller, name).await?;
        find(&self.engine.config.jobs, |view| view.job.spec.name == name)
            .await?
            .ok_or_else(|| JobError::NotFound(format!("view {name} does not exist")))
    }
}

/// Handles `GET /v1/views/{name}/lookup`, by turning its parameters into the body of a `POST` for
/// one key.
async fn lookup_one(
    views: State<Arc<Views>>,
    caller: Extension<Caller>,
    name: Path<String>,
    Query(parameters): Query<Vec<(String, String)>>,
) -> Result<Response, JobError> {
    let mut request = json!({});
    let mut key = Vec::new();
    for (name, value) in parameters {
        match (name.as_str(), value.parse::<u64>()) {
            ("key", _) => key.push(value),
            ("max_age_ms", Ok(age)) => request[name] = json!(age),
            ("time_column", _) => request[name] = json!(value),
            _ => {
                return Err(JobError::Invalid(format!(
                    "invalid parameter {name}: expected key for each key column, a number in \
                     max_age_ms, or time_column"
                )));
            }
        }
    }

    request["keys"] = json!([key]);
    lookup(views, caller, name, request.to_string()).await
}

/// Handles `POST /v1/views/{name}/lookup`.
async fn lookup(
    State(views): State<Arc<Views>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
    request: String,
) -> Result<Response, JobError> {
    let config = &views.engine.config;
    let placed = views.readable(&caller, &name).await?;
    let principal = caller.principal();
    check_valid(&placed).map_err(|error| JobError::Unavailable(error.to_string()))?;

    let budget = if placed.is_local {
        &views.local_lookups
    } else {
        &views.forwarded_lookups
    };
    let permit = budget.acquire(&principal, 1).await;
    let body = if placed.is_local {
        let mut rows = config.jobs.call(&placed, request.clone()).await?;
        if rows == DECLINED {
            let lookup = FinalLookup {
                view: name,
                table: ViewPlan::parse(&placed.plan)?.result,
                request,
            };
            let task = Task::LookUpFinalRows(lookup.into());
            rows = views.engine.run(caller, task).await?;
        }
        format!("{{\"rows\":{rows},\"lag\":{}}}", placed.job.status.lag())
    } else {
        let request: LookupRequest = serde_json::from_str(&request)
            .map_err(|error| JobError::Invalid(format!("invalid lookup: {error}")))?;
        let client = config
            .peers
            .client(&placed.job, &caller, request.forwarded)?;
        let forward = move || {
            // The call continues if the HTTP request is cancelled, so it keeps the permit.
            let _permit = permit;
            client.lookup(
                &name,
                &LookupRequest {
                    forwarded: true,
                    ..request
                },
            )
        };
        match tokio::task::spawn_blocking(forward)
            .await
            .map_err(|_| ServiceError::Internal)?
        {
            Ok(response) => serde_json::to_string(&response).expect("the rows are JSON"),
            Err(AnalyticsError::Rejected {
                status: 400,
                message,
                ..
            }) => return Err(JobError::Invalid(message)),
            Err(error) => return Err(JobError::Unavailable(error.to_string())),
        }
    };

    // The body counts against the user's memory until it has been sent.
    let memory = reserve_memory(&principal, body.len())?;
    Ok((
        [(header::CONTENT_TYPE, "application/json")],
        with_permit(body.into(), memory),
    )
        .into_response())
}

/// Handles `GET /v1/views/{name}/flink`. The statements show the columns of the view's inputs, so
/// the caller must be allowed to read these too.
async fn export(
    State(views): State<Arc<Views>>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
) -> Result<Json<Vec<String>>, JobError> {
    let placed = views.readable(&caller, &name).await?;
    let plan = ViewPlan::parse(&placed.plan)?;
    for topic in plan.tables.keys() {
        check_read(&caller, topic).await?;
    }

    // Export the query that the view runs, which differs from its settings during a replacement.
    let spec = JobSpec {
        output: JobOutput::View(plan.spec.clone().into()),
        ..placed.job.spec
    };
    let task = Task::ExportView(spec.into(), plan.into());
    Ok(Json(views.engine.run(caller, task).await?))
}
