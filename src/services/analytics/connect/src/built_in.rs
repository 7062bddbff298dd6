//! Presents a background job of the analytics service as a Kafka Connect connector with one task.
//!
//! A *built-in* connector, such as one of the class `tailwater.IcebergSink`, runs as such a job and
//! needs no Connect cluster. The job's settings (its *spec*) store the connector's name and
//! properties. The methods of [`BuiltIn`] build the bodies of Kafka Connect's responses from that
//! spec and from the job's status.
//!
//! The properties are stored as they were given, because declarative tools compare them literally.
//! Offsets are read-only, because moving them would break exactly-once delivery.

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

        let mut all = Vec::new();
        for placed in JobKind::ALL.into_iter().flat_map(|kind| jobs.jobs(kind)) {
            if let Some(connector) = placed.job.spec.connector.clone() {
                all.push(Self {
                    connector: *connector,
                    job: placed.job,
                });
            }
        }
        Ok(all)
    }

    pub(crate) async fn find(jobs: &JobDirectory, name: &str) -> Result<Option<Box<Self>>> {
        Ok(Self::all(jobs)
            .await?
            .into_iter()
            .find(|built_in| built_in.connector.name == name)
            .map(Box::new))
    }

    fn is_sink(&self) -> bool {
        !self.job.spec.topic.is_empty()
    }

    fn direction(&self) -> &'static str {
        if self.is_sink() { "sink" } else { "source" }
    }

    /// Returns the ID of the only task, or `None` if the connector is stopped and so has no task.
    fn task_id(&self) -> Option<Value> {
        (self.connector.target != TargetState::Stopped)
            .then(|| json!({"connector": self.connector.name, "task": 0}))
    }

    pub(crate) fn info(&self) -> Value {
        json!({
            "name": self.connector.name,
            "config": self.connector.config,
            "tasks": self.task_id().as_slice(),
            "type": self.direction(),
        })
    }

    pub(crate) fn tasks(&self) -> Value {
        Value::from_iter(
            self.task_id()
                .map(|id| json!({"id": id, "config": self.connector.config})),
        )
    }

    /// Returns the status of the connector or its task. Its `worker_id` is the address of the
    /// process that runs the job.
    fn instance_status(&self, state: Value, trace: Option<String>) -> Value {
        let worker = self
            .job
            .instance
            .as_deref()
            .and_then(|url| url.rsplit("://").next());
        let mut status =
            json!({"state": state, "worker_id": worker.unwrap_or_default(), "version": VERSION});
        if let Some(trace) = trace {
            status["trace"] = reword(&trace).into();
        }
        status
    }

    pub(crate) fn task_status(&self, id: u32) -> Result<Value> {
        if id != 0 || self.task_id().is_none() {
            return Err(ConnectError::new(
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
        let warnings: Vec<_> = status
            .source
            .iter()
            .flat_map(|source| &source.warnings)
            .chain(&status.warning)
            .map(|warning| format!("warning: {warning}"))
            .collect();

        // Kafka Connect has no field for warnings, so show them as the connector's trace.
        let trace = if warnings.is_empty() {
            None
        } else {
            Some(warnings.join("\n"))
        };
        json!({
            "name": self.connector.name,
            "connector": self.instance_status(json!(self.connector.target), trace),
            "tasks": self.task_status(0).ok().as_slice(),
            "type": self.direction(),
        })
    }

    /// Returns the topics that a sink reads or a source writes. A capture's patterns are compared
    /// with the names of the `existing` topics.
    pub(crate) fn topics<'a>(&self, existing: impl Iterator<Item = &'a str>) -> Value {
        let Job { spec, status, .. } = &self.job;
        let topics: BTreeSet<String> = if self.is_sink() {
            // The spec may have patterns. The status names the topics that have matched them.
            let named = spec
                .topic
                .split(',')
                .filter(|topic| !topic.contains('*'))
                .map(str::to_owned);
            let read = status
                .partitions
                .iter()
                .filter_map(|partition| partition.topic.clone())
                .filter(|topic| !topic.starts_with(STATE_TOPIC_PREFIX));
            named.chain(read).collect()
        } else {
            let mut written = spec.written_topics();
            if let Some(rules) = spec.table_rules() {
                let matched = existing.filter(|topic| rules.is_topic_of_selected_table(topic));
                written.extend(matched.map(str::to_owned));
            }
            written
                .into_iter()
                .filter(|topic| Some(topic) != spec.dead_letter_topic.as_ref())
                .collect()
        };
        json!({&self.connector.name: {"topics": topics}})
    }

    /// Returns the committed positions in the format of KIP-875, if the job's status has them all.
    pub(crate) fn offsets(&self) -> Result<Value> {
        let Job { spec, status, .. } = &self.job;

        let offsets = match &spec.output {
            JobOutput::Cdc(cdc) if cdc.postgres.is_some() => {
                let position = status.source.as_ref().and_then(|source| source.position);
                let offset =
                    |lsn| json!({"partition": {"server": spec.name}, "offset": {"lsn": lsn}});
                Value::from_iter(position.map(offset))
            }
            // Pipelines are left out. They commit their input offsets when the results are in an
            // internal topic, which is before the results are delivered.
            JobOutput::Sink(_) if status.omitted_partitions == 0 => {
                let mut offsets = Vec::new();
                for partition in &status.partitions {
                    let topic = partition.topic.as_ref().unwrap_or(&spec.topic);
                    offsets.push(json!({
                        "partition": {"kafka_topic": topic, "kafka_partition": partition.partition},
                        "offset": {"kafka_offset": partition.committed_offset},
                    }));
                }
                Value::Array(offsets)
            }
            _ => {
                let message = format!(
                    "the offsets of this connector are not available; see `tailwater {} status {}`",
                    spec.kind().plural(),
                    spec.name
                );
                return Err(ConnectError::new(StatusCode::NOT_IMPLEMENTED, message));
            }
        };
        Ok(json!({"offsets": offsets}))
    }
}
