//! The HTTP handlers of the Kafka Connect API.
//!
//! A *built-in* connector runs as a job of the analytics service. The requests about any other
//! connector are *forwarded* to an Apache Kafka Connect cluster. The handlers for connectors and
//! classes extract a [`Call`], which requires the ACL `Alter` on the Kafka cluster. A name is
//! looked up among the built-in connectors first. For a new connector, its class decides where it
//! runs.

use std::sync::Arc;

use axum::extract::{FromRequest, Path, Query, Request};
use axum::http::{Method, StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::{any, get, post, put};
use axum::{Extension, Router};
use serde_json::{Map, Value, json};
use tailwater_analytics_api::{
    CdcSpec, ConnectorConfig, ConnectorDiff, JobSpec, JobState, TargetState, connector_config,
};
use tailwater_jobs::JobDirectory;
use tailwater_schema::rest::escape;
use tailwater_security::Operation;
use tailwater_service::{Caller, ServiceError};

use crate::built_in::BuiltIn;
use crate::cluster::ConnectCluster;
use crate::forwarded::{self, Forwarded};
use crate::messages::{
    ConnectError, Endpoint, Reply, Result, Submission, changes, class_of, named_config, patched,
};
use crate::{VERSION, classes};

/// The version of Kafka Connect whose API this is. Tools choose their requests by it.
const API_VERSION: &str = "4.3.0";
const BODY_BYTES_MAX: usize = 1 << 20;

/// The places where connectors run.
#[derive(Clone)]
struct Backends {
    jobs: JobDirectory,
    cluster: Option<Arc<ConnectCluster>>,
}

/// Returns the routes `/`, `/connectors` and `/connector-plugins`. Without a `cluster`, there are
/// only the built-in classes.
pub fn router(jobs: JobDirectory, cluster: Option<ConnectCluster>) -> Router {
    // These closures make the handlers for a fixed path below a connector, and for a kind of
    // submission.
    let below = |rest: &'static str| {
        move |Path(name): Path<String>, call: Call| connector(Path((name, rest.to_owned())), call)
    };
    let submit = |submission| {
        move |Path(name): Path<String>, call: Call| async move {
            call.submit(&name, submission, named_config(&name, &call.body)?)
                .await
        }
    };

    Router::new()
        .route("/", get(server_info))
        .route("/connectors", get(list).post(create))
        .route("/connectors/{name}", any(below("")))
        .route(
            "/connectors/{name}/config",
            put(submit(Submission::Put)).fallback(below("config")),
        )
        .route("/connectors/{name}/diff", post(submit(Submission::Diff)))
        .route("/connectors/{name}/{*rest}", any(connector))
        .route("/connector-plugins", get(plugins))
        .route("/connector-plugins/{class}/config", get(definitions))
        .route("/connector-plugins/{class}/config/validate", put(validate))
        .method_not_allowed_fallback(async || wrong_method())
        .with_state(Backends {
            jobs,
            cluster: cluster.map(Arc::new),
        })
}

fn wrong_method() -> ConnectError {
    ConnectError::new(
        StatusCode::METHOD_NOT_ALLOWED,
        "this path does not support the request's method".to_owned(),
    )
}

async fn server_info(Extension(caller): Extension<Caller>) -> Result<Reply> {
    let cluster = Box::pin(caller.client().await?.describe_brokers())
        .await
        .map_err(ServiceError::from)?;
    Ok(Reply::ok(
        json!({"version": API_VERSION, "commit": format!("tailwater-{VERSION}"), "kafka_cluster_id": cluster.id}),
    ))
}

/// Handles `GET /connectors`: lists the forwarded and the built-in connectors together.
async fn list(call: Call) -> Result<Reply> {
    let expanded = Vec::from_iter(
        call.query
            .iter()
            .filter(|(name, _)| name == "expand")
            .map(|(_, value)| value.clone()),
    );

    let mut all = Map::new();
    let fields = expanded.clone();
    if let Some(cluster) = call.listed_cluster() {
        all = cluster
            .run(&call.caller, move |session| {
                forwarded::list(session, &fields)
            })
            .await?;
    }

    let mut built_in = BuiltIn::all(&call.jobs).await?;
    if call.has_parameter("expand", "status") {
        let jobs = built_in
            .iter_mut()
            .map(|built_in| &mut built_in.job)
            .collect();
        call.jobs.refresh_sources(jobs).await;
    }
    for found in built_in {
        let name = &found.connector.name;
        let fields = json!({"info": found.info(), "status": found.status()});
        if all.insert(name.clone(), fields).is_some() {
            let message = format!(
                "two connectors are named {name}: delete the built-in one here, or the other on \
                 the Kafka Connect cluster itself"
            );
            return Err(ConnectError::new(StatusCode::CONFLICT, message));
        }
    }

    // Return only the requested fields, or only the names if none was requested.
    for fields in all.values_mut().filter_map(Value::as_object_mut) {
        fields.retain(|key, _| expanded.contains(key));
    }
    Ok(if expanded.is_empty() {
        Reply::ok(Value::from_iter(all.keys().cloned()))
    } else {
        Reply::ok(all)
    })
}

/// Handles `POST /connectors`.
async fn create(call: Call) -> Result<impl IntoResponse> {
    let mut fields = call.body.as_object().into_iter().flat_map(Map::keys);
    if let Some(unknown) =
        fields.find(|field| !["name", "config", "initial_state"].contains(&field.as_str()))
    {
        return Err(ConnectError::invalid(format!(
            "unknown field {unknown}: expected name, config and initial_state"
        )));
    }

    let state = match &call.body["initial_state"] {
        Value::Null => TargetState::Running,
        state => serde_json::from_str(&state.to_string().to_uppercase()).map_err(|_| {
            ConnectError::invalid("initial_state must be RUNNING, PAUSED or STOPPED")
        })?,
    };

    let name = call.body["name"].as_str().unwrap_or_default().trim();
    let reply = call
        .submit(
            name,
            Submission::Create(state),
            named_config(name, &call.body["config"])?,
        )
        .await?;
    Ok((
        [(header::LOCATION, format!("/connectors/{}", escape(name)))],
        reply,
    ))
}

/// Handles the requests for an [`Endpoint`] of one connector.
async fn connector(Path((name, rest)): Path<(String, String)>, call: Call) -> Result<Reply> {
    check_segment(&name)?;
    let Some(endpoint) = Endpoint::parse(&call.method, &rest) else {
        let is_known_path = [Method::GET, Method::PUT, Method::POST]
            .iter()
            .any(|method| Endpoint::parse(method, &rest).is_some());
        if is_known_path {
            return Err(wrong_method());
        }
        return Err(ConnectError::new(
            StatusCode::NOT_FOUND,
            format!("a connector has no path {rest}"),
        ));
    };

    if let Some(mut found) = BuiltIn::find(&call.jobs, &name).await? {
        if endpoint == Endpoint::Status {
            call.jobs.refresh_sources(vec![&mut found.job]).await;
        }
        return Box::pin(call.handle(&found, endpoint)).await;
    }

    // Forward the request. Only the query parameters of a restart are passed on.
    let rest = match endpoint {
        Endpoint::Info | Endpoint::Delete => rest,
        Endpoint::Restart => format!(
            "/restart?includeTasks={}&onlyFailed={}",
            call.has_parameter("includeTasks", "true"),
            call.has_parameter("onlyFailed", "true")
        ),
        _ => format!("/{rest}"),
    };
    let Call {
        cluster,
        caller,
        method,
        body,
        ..
    } = call;
    let cluster = cluster.ok_or_else(|| ConnectError::not_found(&name))?;
    cluster
        .run(&caller, move |session| {
            Forwarded::load(session, &name)?.handle(endpoint, &method, &rest, body)
        })
        .await
}

async fn plugins(call: Call) -> Result<Reply> {
    let mut all = classes::plugins();
    if let Some(cluster) = call.listed_cluster() {
        let path = format!(
            "/connector-plugins?connectorsOnly={}",
            !call.has_parameter("connectorsOnly", "false")
        );
        all.extend(
            cluster
                .run(&call.caller, move |session| {
                    forwarded::array(session, &path)
                })
                .await?,
        );
    }
    Ok(Reply::ok(all))
}

async fn definitions(Path(class): Path<String>, call: Call) -> Result<Reply> {
    Ok(Reply::ok(match call.cluster_for(&class)? {
        Some(cluster) => {
            cluster
                .run(&call.caller, move |session| {
                    forwarded::definitions(session, &class)
                })
                .await?
        }
        None => classes::find(&class)
            .map_err(|error| ConnectError::new(StatusCode::NOT_FOUND, error.message))?
            .definitions(),
    }))
}

async fn validate(Path(class): Path<String>, call: Call) -> Result<Reply> {
    let config = connector_config(&call.body)?;

    // Some tools put only the last part of the class's name in the path.
    let class = if class_of(&config).ends_with(&format!(".{class}")) {
        class_of(&config).to_owned()
    } else {
        class
    };

    let Some(cluster) = call.cluster_for(&class)? else {
        return Ok(Reply::ok(classes::find(&class)?.validate(&config)));
    };

    // Load the stored connector of that name, if any, so that masked secrets can be restored.
    let name = config
        .get("name")
        .filter(|name| check_segment(name).is_ok())
        .cloned()
        .unwrap_or_default();
    cluster
        .run(&call.caller, move |session| {
            Forwarded::load(session, &name)?.validate(&class, config)
        })
        .await
}

/// Rejects a name that would lead to another path on the Connect cluster.
fn check_segment(name: &str) -> Result<()> {
    if name
        .split(['/', '\\'])
        .any(|segment| ["", ".", ".."].contains(&segment))
        || name.contains(char::is_control)
    {
        Err(ConnectError::invalid(format!(
            "{name:?} is not a valid name for a connector or a class"
        )))
    } else {
        Ok(())
    }
}

/// A request of a caller who has `Alter` on the cluster.
struct Call {
    jobs: JobDirectory,
    cluster: Option<Arc<ConnectCluster>>,
    caller: Caller,
    method: Method,
    query: Vec<(String, String)>,
    body: Value,
}

impl FromRequest<Backends> for Call {
    type Rejection = ConnectError;

    async fn from_request(request: Request, backends: &Backends) -> Result<Self> {
        let (mut parts, body) = request.into_parts();
        let Backends { jobs, cluster } = backends.clone();

        // Authorize the caller before reading the body.
        let caller: Caller = parts.extensions.remove().ok_or(ServiceError::Internal)?;
        if !caller
            .cluster_operations()
            .await?
            .contains(&Operation::Alter)
        {
            caller.audit_denial(parts.method.as_str(), "connector", parts.uri.path());
            return Err(ConnectError::new(
                StatusCode::FORBIDDEN,
                "to see or change connectors, you need Alter on the cluster".to_owned(),
            ));
        }

        let Query(query) = Query::try_from_uri(&parts.uri)
            .map_err(|error| ConnectError::invalid(error.body_text()))?;
        let bytes = axum::body::to_bytes(body, BODY_BYTES_MAX)
            .await
            .map_err(|_| ServiceError::BodyTooLarge(BODY_BYTES_MAX))?;
        let body = if bytes.is_empty() {
            Value::Null
        } else {
            serde_json::from_slice(&bytes)
                .map_err(|error| ConnectError::invalid(format!("invalid request body: {error}")))?
        };
        Ok(Self {
            jobs,
            cluster,
            caller,
            method: parts.method,
            query,
            body,
        })
    }
}

impl Call {
    /// Returns whether the query has a parameter with this value, in any case.
    fn has_parameter(&self, parameter: &str, value: &str) -> bool {
        self.query
            .iter()
            .any(|(name, given)| name == parameter && given.eq_ignore_ascii_case(value))
    }

    /// Returns the Connect cluster, unless the request lists only what is built in.
    fn listed_cluster(&self) -> Option<&Arc<ConnectCluster>> {
        if self.has_parameter("builtInOnly", "true") {
            return None;
        }
        self.cluster.as_ref()
    }

    /// Returns the Connect cluster that runs a class, or `None` if the class is built in or there
    /// is no cluster.
    fn cluster_for(&self, class: &str) -> Result<Option<&Arc<ConnectCluster>>> {
        check_segment(class)?;
        if classes::is_built_in(class) {
            return Ok(None);
        }
        Ok(self.cluster.as_ref())
    }

    async fn reload(&self, name: &str) -> Result<Box<BuiltIn>> {
        BuiltIn::find(&self.jobs, name)
            .await?
            .ok_or_else(|| ConnectError::not_found(name))
    }

    /// Creates, replaces or compares a connector. Its name must not be in use for a class that runs
    /// elsewhere.
    async fn submit(
        &self,
        name: &str,
        submission: Submission,
        config: ConnectorConfig,
    ) -> Result<Reply> {
        check_segment(name)?;
        let old = BuiltIn::find(&self.jobs, name).await?;
        Box::pin(self.submit_over(old.as_deref(), name, submission, config)).await
    }

    /// Continues [`Self::submit`]. `old` is the built-in connector that has this name, if there is
    /// one.
    async fn submit_over(
        &self,
        old: Option<&BuiltIn>,
        name: &str,
        submission: Submission,
        config: ConnectorConfig,
    ) -> Result<Reply> {
        let owned_name = name.to_owned();
        let creates = matches!(submission, Submission::Create(_));
        let taken = || {
            if creates {
                ConnectError::exists(name)
            } else {
                classes::changed(name)
            }
        };
        if old.is_some_and(|old| creates || class_of(&old.connector.config) != class_of(&config)) {
            return Err(taken());
        }

        if let Some(cluster) = self.cluster_for(class_of(&config))? {
            return cluster
                .run(&self.caller, move |session| {
                    Forwarded::load(session, &owned_name)?.submit(submission, config)
                })
                .await;
        }

        // The class is built in, so translate the properties to a job.
        let target = match submission {
            Submission::Create(state) => state,
            Submission::Put | Submission::Diff => TargetState::Running,
        };
        let class = classes::find(class_of(&config))?;
        let spec = class.job(&config, target)?;

        // An existing job must allow the change. For a new connector, no job may have its job's
        // name, and no connector on the Connect cluster may have its own name.
        if let Some(old) = old {
            class.check_change(&old.job.spec, &spec)?;
        } else {
            self.check_job_name(name, &spec)?;
            if let Some(cluster) = &self.cluster {
                let exists = cluster.run(&self.caller, move |session| {
                    forwarded::exists(session, &owned_name)
                });
                if exists.await? {
                    return Err(taken());
                }
            }
        }

        let changes = changes(old.map(|old| &old.connector.config), &config, |_, value| {
            value.to_owned()
        });
        if submission == Submission::Diff {
            return Ok(Reply::ok(json!(ConnectorDiff {
                exists: old.is_some(),
                changes,
                job: Some(spec)
            })));
        }

        match old {
            None => self.jobs.create(&self.caller, spec).await?,
            // Leave an unchanged job alone. Tools repeat this request, and a restart would
            // interrupt the snapshot of a database.
            Some(_) if changes.is_empty() => {}
            Some(old) => {
                self.jobs
                    .alter_connector(&self.caller, &old.connector.config, spec)
                    .await?
            }
        }

        let status = if old.is_some() {
            StatusCode::OK
        } else {
            StatusCode::CREATED
        };
        Ok(Reply::new(status, self.reload(name).await?.info()))
    }

    /// Fails if a job already has the name that the job of the new connector `name` would get.
    fn check_job_name(&self, name: &str, spec: &JobSpec) -> Result<()> {
        let jobs = self.jobs.jobs(spec.kind());
        if !jobs.iter().any(|placed| placed.job.spec.name == spec.name) {
            return Ok(());
        }

        let message = format!(
            "{} {} already exists, and is not the job of connector {name}: use another name",
            spec.kind(),
            spec.name
        );
        Err(ConnectError::new(StatusCode::CONFLICT, message))
    }

    /// Serves an endpoint of a built-in connector.
    async fn handle(&self, found: &BuiltIn, endpoint: Endpoint) -> Result<Reply> {
        let connector = &found.connector;
        let spec = &found.job.spec;
        let restart = |target| self.jobs.restart(&self.caller, spec, target);
        let empty = |status| Reply::new(status, Value::Null);

        Ok(match endpoint {
            Endpoint::Info => Reply::ok(found.info()),
            Endpoint::Config => Reply::ok(json!(connector.config)),
            Endpoint::Status => Reply::ok(found.status()),
            Endpoint::Tasks => Reply::ok(found.tasks()),
            Endpoint::TaskStatus(id) => Reply::ok(found.task_status(id)?),
            Endpoint::Topics if spec.capture().is_some_and(CdcSpec::has_table_patterns) => {
                let mut client = self.caller.client().await?;
                let cluster = Box::pin(client.describe(None)).await;
                let topics = cluster.map_err(ServiceError::from)?.topics;
                Reply::ok(found.topics(topics.keys().map(|name| &**name)))
            }
            Endpoint::Topics => Reply::ok(found.topics(std::iter::empty())),
            Endpoint::Offsets => Reply::ok(found.offsets()?),
            Endpoint::Patch => {
                let config = patched(&connector.name, &connector.config, &self.body)?;
                self.submit_over(Some(found), &connector.name, Submission::Put, config)
                    .await?
            }
            Endpoint::Delete => {
                self.jobs
                    .delete(&self.caller, spec.kind(), &spec.name)
                    .await?;
                empty(StatusCode::NO_CONTENT)
            }
            Endpoint::SetState(target) => {
                if target != connector.target {
                    restart(Some(target)).await?;
                }
                empty(if target == TargetState::Stopped {
                    StatusCode::NO_CONTENT
                } else {
                    StatusCode::ACCEPTED
                })
            }
            Endpoint::RestartTask(id) => {
                // Check that the task exists.
                found.task_status(id)?;
                restart(None).await?;
                empty(StatusCode::NO_CONTENT)
            }
            Endpoint::Restart => {
                let only_failed = self.has_parameter("onlyFailed", "true");
                if !only_failed || found.job.status.state == JobState::Failed {
                    restart(None).await?;
                }
                if only_failed || self.has_parameter("includeTasks", "true") {
                    Reply::new(
                        StatusCode::ACCEPTED,
                        self.reload(&connector.name).await?.status(),
                    )
                } else {
                    empty(StatusCode::NO_CONTENT)
                }
            }
            Endpoint::ResetTopics => {
                return Err(ConnectError::invalid(
                    "the topics of a built-in connector follow from its properties, and cannot be \
                     reset",
                ));
            }
            Endpoint::AlterOffsets => {
                return Err(ConnectError::invalid(
                    "a built-in connector commits its offsets with its output, so they cannot be \
                     changed: create a new connector",
                ));
            }
        })
    }
}
