//! A job, presented as a connector with one task.

use std::collections::BTreeSet;

use axum::http::StatusCode;
use serde_json::{Value, json};
use tailwater_analytics_api::{
    Job, JobConnector, JobKind, JobOutput, JobState, STATE_TOPIC_PREFIX, TargetState,
};
use tailwater_jobs::JobDirectory;

use crate::VERSION;
use crate::messages::{ConnectError, Result, reword};

/// A built-in connector, with the status that its job last reported.
pub(crate) struct BuiltIn {
    pub(crate) job: Job,
    pub(crate) connector: JobConnector,
}

impl BuiltIn {
    pub(crate) async fn all(jobs: &JobDirectory) -> Result<Vec<Self>> {
        jobs.sync().await?;
        let all = JobKind::ALL.into_iter().flat_map(|kind| jobs.jobs(kind));
        Ok(all
            .filter_map(|it| {
                Some(Self {
                    connector: *it.job.spec.connector.clone()?,
                    job: it.job,
                })
            })
            .collect())
    }

    pub(crate) async fn find(jobs: &JobDirectory, name: &str) -> Result<Option<Box<Self>>> {
        Ok(Self::all(jobs)
            .await?
            .into_iter()
            .find(|it| it.connector.name == name)
            .map(Box::new))
    }

    fn is_sink(&self) -> bool {
        !self.job.spec.topic.is_empty()
    }

    fn direction(&self) -> &'static str {
        if self.is_sink() { "sink" } else { "source" }
    }

    fn task_id(&self) -> Option<Value> {
        (self.connector.target != TargetState::Stopped)
            .then(|| json!({"connector": self.connector.name, "task": 0}))
    }

    pub(crate) fn info(&self) -> Value {
        json!({"name": self.connector.name, "config": self.connector.config, "tasks": self.task_id().as_slice(), "type": self.direction()})
    }

    pub(crate) fn tasks(&self) -> Value {
        Value::from_iter(
            self.task_id()
                .map(|id| json!({"id": id, "config": self.connector.config})),
        )
    }

    fn instance_status(&self, state: Value, trace: Option<String>) -> Value {
        let worker = self
            .job
            .instance
            .as_deref()
            .and_then(|it| it.rsplit("://").next());
        let mut status =
            json!({"state": state, "worker_id": worker.unwrap_or_default(), "version": VERSION});
        if let Some(trace) = trace {
            status["trace"] = reword(&trace).into();
        }
        status
    }

    pub(crate) fn task_status(&self, id: u32) -> Result<Value> {
        if id != 0 || self.task_id().is_none() {
            return Err(ConnectError(
                StatusCode::NOT_FOUND,
                format!("connector {} has no task {id}", self.connector.name),
            ));
        }
        let state = match self.job.status.state {
            JobState::Starting => "UNASSIGNED",
            JobState::Running => "RUNNING",
            JobState::Retrying => "RESTARTING",
            JobState::Paused => "PAUSED",
            JobState::Failed => "FAILED",
        };
        let mut status = self.instance_status(state.into(), self.job.status.error.clone());
        status["id"] = id.into();
        Ok(status)
    }

    pub(crate) fn status(&self) -> Value {
        let status = &self.job.status;
        let warnings = status
            .source
            .iter()
            .flat_map(|it| &it.warnings)
            .chain(&status.warning);
        let warnings = warnings
            .map(|it| format!("warning: {it}"))
            .reduce(|all, it| all + "\n" + &it);
        let connector = self.instance_status(json!(self.connector.target), warnings);
        json!({"name": self.connector.name, "connector": connector, "tasks": self.task_status(0).ok().as_slice(), "type": self.direction()})
    }

    pub(crate) fn topics(&self) -> Value {
        let Job { spec, status, .. } = &self.job;
        let named = spec
            .topic
            .split(',')
            .filter(|it| !it.contains('*'))
            .map(str::to_owned);
        let topics: BTreeSet<String> = if self.is_sink() {
            named
                .chain(
                    status
                        .partitions
                        .iter()
                        .filter_map(|it| it.topic.clone())
                        .filter(|it| !it.starts_with(STATE_TOPIC_PREFIX)),
                )
                .collect()
        } else {
            spec.written_topics()
                .into_iter()
                .filter(|it| Some(it) != spec.dead_letter_topic.as_ref())
                .collect()
        };
        json!({&self.connector.name: {"topics": topics}})
    }

    /// Returns the committed positions in the format of KIP-875, if the job's status has them all.
    pub(crate) fn offsets(&self) -> Result<Value> {
        let Job { spec, status, .. } = &self.job;
        let offsets = match &spec.output {
            JobOutput::Cdc(cdc) if cdc.postgres.is_some() => {
                let position = status.source.as_ref().and_then(|it| it.position);
                Value::from_iter(position.map(|lsn| json!({"partition": {"server": spec.name}, "offset": {"lsn": lsn}})))
            }
            // A pipeline commits its input before it has delivered the results.
            JobOutput::Sink(_) if status.omitted_partitions == 0 => Value::from_iter(status.partitions.iter().map(|it| {
                let topic = it.topic.as_ref().unwrap_or(&spec.topic);
                json!({"partition": {"kafka_topic": topic, "kafka_partition": it.partition}, "offset": {"kafka_offset": it.committed_offset}})
            })),
            _ => {
                let message = format!("the offsets of this connector are not available; see `tailwater {} status {}`", spec.kind().plural(), spec.name);
                return Err(ConnectError(StatusCode::NOT_IMPLEMENTED, message));
            }
        };
        Ok(json!({"offsets": offsets}))
    }
}
