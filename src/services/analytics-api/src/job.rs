//! The settings ([`JobSpec`]) and the status ([`JobStatus`]) that all background tasks of the
//! analytics service have, as the service's API exchanges them.
//!
//! - An *instance* is one process of the service.
//! - A *job* is a background task that an instance runs. [`JobKind`] lists the kinds.
//! - A *capture* is a job of the kind `Cdc`.
//! - A *processor* is a job that writes to topics, and keeps its progress in a *state topic* of its
//!   own.
//! - A *secret* is a file with credentials on the service's host.
//!
//! The service also stores each status in [`JOBS_TOPIC`]. Some fields exist only in that *stored
//! status*, and are merged into other fields in a response.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use tailwater_record::Lag;

use crate::{
    CdcSpec, IndexSpec, JobConnector, PipelineOutput, PipelineSource, PipelineSpec, RebuildStatus,
    SinkSpec, SourceStatus, TASKS_MAX, TableRules, TransformSpec, ViewSpec,
};

/// The topic with the definitions and statuses of all jobs.
pub const JOBS_TOPIC: &str = "_tailwater_jobs";
/// The start of the names of all state topics.
pub const STATE_TOPIC_PREFIX: &str = "_tailwater-state-";

/// The kind of a job. Job names are unique only within a kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JobKind {
    /// A job that writes a topic to a table.
    Sink,
    /// A job that maintains a search index of a topic.
    Index,
    /// A job that maps each record to records in other topics.
    Transform,
    /// A job that maintains the result of an SQL query in a topic.
    View,
    /// A job that captures the changes of database tables in topics.
    Cdc,
    /// A job with a source, steps and an output.
    Pipeline,
}

impl JobKind {
    /// All kinds.
    pub const ALL: [Self; 6] = [
        Self::Sink,
        Self::Index,
        Self::Transform,
        Self::View,
        Self::Cdc,
        Self::Pipeline,
    ];

    /// Returns whether such a job writes to topics, and has a state topic.
    #[must_use]
    pub fn is_processor(self) -> bool {
        matches!(
            self,
            Self::Transform | Self::View | Self::Cdc | Self::Pipeline
        )
    }

    /// Returns the plural, as in `/v1/sinks` and `tailwater sinks`.
    #[must_use]
    pub fn plural(self) -> &'static str {
        match self {
            Self::Sink => "sinks",
            Self::Index => "indexes",
            Self::Transform => "transforms",
            Self::View => "views",
            Self::Cdc => "cdc",
            Self::Pipeline => "pipelines",
        }
    }
}

impl fmt::Display for JobKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The settings of a job. They contain the names of secrets, never their values.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct JobSpec {
    /// The name: up to 100 letters, digits, `.`, `_` and `-`.
    pub name: String,
    /// The topic that the job reads. A sink can have several, separated by commas, in which `*`
    /// matches any characters. A transform can have several names. The service sets those of a view
    /// or a pipeline, and a capture has none.
    #[serde(default)]
    pub topic: String,
    /// The position at which the job starts to read.
    #[serde(default)]
    pub start: StartPosition,
    /// Whether `start` also applies to topics that a cluster link has copied from another cluster,
    /// where the job may already have run.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub start_over: bool,
    /// The policy for a record that cannot be processed.
    #[serde(default)]
    pub on_error: ErrorPolicy,
    /// The topic for [`ErrorPolicy::DeadLetter`], which requires it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dead_letter_topic: Option<String>,
    /// The secret with the client properties that the job logs in with. By default it uses a
    /// delegation token of its owner.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret: Option<String>,
    /// The connector that defines the job. Only Kafka Connect's API sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub connector: Option<Box<JobConnector>>,
    /// The user who owns the job's state topics and transactional IDs, whose names end with this
    /// user's. Only the service sets it. Without it, these names have no owner.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_owner: Option<String>,
    /// The job's output, under the name of its kind.
    #[serde(flatten)]
    pub output: JobOutput,
}

/// The settings that depend on the kind of job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JobOutput {
    /// A table.
    Sink(Box<SinkSpec>),
    /// A search index.
    Index(Box<IndexSpec>),
    /// Transformed records.
    Transform(Box<TransformSpec>),
    /// A materialized view.
    View(Box<ViewSpec>),
    /// The changes of database tables.
    Cdc(Box<CdcSpec>),
    /// A source, steps and an output.
    Pipeline(Box<PipelineSpec>),
}

impl JobSpec {
    /// Returns the kind of job.
    #[must_use]
    pub fn kind(&self) -> JobKind {
        match self.output {
            JobOutput::Sink(_) => JobKind::Sink,
            JobOutput::Index(_) => JobKind::Index,
            JobOutput::Transform(_) => JobKind::Transform,
            JobOutput::View(_) => JobKind::View,
            JobOutput::Cdc(_) => JobKind::Cdc,
            JobOutput::Pipeline(_) => JobKind::Pipeline,
        }
    }

    /// Returns the number of the job's tasks. Only a transform can have several.
    #[must_use]
    pub fn task_count(&self) -> usize {
        match &self.output {
            JobOutput::Transform(transform) => transform.tasks.unwrap_or(1).clamp(1, TASKS_MAX),
            _ => 1,
        }
    }

    /// Returns the settings of a pipeline.
    #[must_use]
    pub fn pipeline(&self) -> Option<&PipelineSpec> {
        match &self.output {
            JobOutput::Pipeline(pipeline) => Some(pipeline),
            _ => None,
        }
    }

    /// Returns the settings of a capture, or of a pipeline's database.
    #[must_use]
    pub fn capture(&self) -> Option<&CdcSpec> {
        match (
            &self.output,
            self.pipeline().map(|pipeline| &pipeline.source),
        ) {
            (JobOutput::Cdc(cdc), _) | (_, Some(PipelineSource::Database(cdc))) => Some(cdc),
            _ => None,
        }
    }

    /// Returns the compiled rules for the tables of a capture, or of a pipeline's database. Invalid
    /// rules, which the service never stores, give `None` too.
    #[must_use]
    pub fn table_rules(&self) -> Option<TableRules> {
        TableRules::new(&self.name, self.capture()?).ok()
    }

    /// Returns the same as [`JobSpec::capture`], to be changed.
    pub fn capture_mut(&mut self) -> Option<&mut CdcSpec> {
        match &mut self.output {
            JobOutput::Cdc(cdc) => Some(cdc),
            JobOutput::Pipeline(pipeline) => match &mut pipeline.source {
                PipelineSource::Database(cdc) => Some(cdc),
                _ => None,
            },
            _ => None,
        }
    }

    /// Returns the settings of a sink that writes each table of a capture to a table of its own.
    #[must_use]
    pub fn capture_sink(&self) -> Option<&SinkSpec> {
        match &self.output {
            JobOutput::Sink(sink) if sink.capture.is_some() => Some(sink),
            _ => None,
        }
    }

    /// Sets the topics of a pipeline from its source, and those of a sink from its capture, unless
    /// they are already set.
    pub fn derive_topics(&mut self) {
        if !self.topic.is_empty() {
            return;
        }
        if let Some(pipeline) = self.pipeline() {
            self.topic = pipeline.source.topics();
        } else if let Some(pattern) = self.capture_sink().and_then(SinkSpec::capture_topics) {
            self.topic = pattern;
        }
    }

    /// Returns whether [`JobSpec::topic`] follows from the job's other settings.
    pub(crate) fn has_derived_topics(&self) -> bool {
        matches!(self.kind(), JobKind::View | JobKind::Pipeline) || self.capture_sink().is_some()
    }

    /// Returns the name of a pipeline's *buffer*: the topic in which its results wait for an output
    /// outside the cluster. Returns `None` for all other jobs. The name begins with that of the
    /// state topic, so the same prefixed ACLs cover both.
    #[must_use]
    pub fn buffer_topic(&self, id: impl fmt::Display) -> Option<String> {
        match self.pipeline()?.output {
            PipelineOutput::Topic(_) => None,
            // Only a `.` ends the owner in a name.
            _ if self.state_owner.is_some() => Some(self.state_topic(id) + ".buffer"),
            _ => Some(self.state_topic(id) + "-buffer"),
        }
    }

    /// Returns the topics to which the job writes its results, late records and dead letters. For
    /// a capture, these do not include the topics of the tables that only a pattern selects.
    #[must_use]
    pub fn written_topics(&self) -> Vec<String> {
        let mut topics = match &self.output {
            JobOutput::Transform(transform) => transform.outputs.clone(),
            JobOutput::View(view) => [&self.name]
                .into_iter()
                .chain(&view.late_topic)
                .cloned()
                .collect(),
            JobOutput::Cdc(_) => {
                let mut topics = BTreeSet::new();
                if let Some(rules) = self.table_rules() {
                    topics.extend(rules.named_tables().map(|table| rules.topic(table)));
                }
                Vec::from_iter(topics)
            }
            JobOutput::Pipeline(pipeline) => match &pipeline.output {
                PipelineOutput::Topic(name) => vec![name.clone()],
                _ => Vec::new(),
            },
            JobOutput::Sink(_) | JobOutput::Index(_) => Vec::new(),
        };
        topics.extend(self.dead_letter_topic.clone());
        topics
    }

    /// Returns the name of a processor's state topic, which is also its transactional ID. It has
    /// the first 8 characters of the job's `id`, as in
    /// `_tailwater-state-totals..3f2a9c1e..by.alice`.
    ///
    /// No processor's name contains `..`, so an ACL on the prefix `_tailwater-state-totals..`
    /// covers no other job.
    #[must_use]
    pub fn state_topic(&self, id: impl fmt::Display) -> String {
        let name = format!("{STATE_TOPIC_PREFIX}{}..{:.8}", self.name, id.to_string());
        self.with_state_owner(name)
    }

    /// Appends [`JobSpec::state_owner`] to a reserved name, so that the broker lets that user's
    /// wildcard ACLs cover it.
    #[must_use]
    pub fn with_state_owner(&self, name: String) -> String {
        match &self.state_owner {
            Some(user) => tailwater_security::owned_name(&name, user),
            None => name,
        }
    }

    /// Returns whether [`JobSpec::topic`] is a list or a pattern. A pipeline's is always a list,
    /// which may be empty.
    #[must_use]
    pub fn has_several_topics(&self) -> bool {
        self.topic.contains([',', '*']) || self.kind() == JobKind::Pipeline
    }

    /// Returns whether the job uses the service's files, network access or secrets, which requires
    /// `Alter` on the cluster.
    #[must_use]
    pub fn is_privileged(&self) -> bool {
        self.credentials_secret.is_some()
            || match &self.output {
                JobOutput::Sink(_) | JobOutput::Cdc(_) => true,
                JobOutput::Index(index) => index.is_privileged(),
                JobOutput::Pipeline(pipeline) => pipeline.is_privileged(),
                JobOutput::Transform(_) | JobOutput::View(_) => false,
            }
    }

    /// Returns the name of a setting that differs in `new` and cannot be changed in an existing
    /// job.
    #[must_use]
    pub fn immutable_difference(&self, new: &Self) -> Option<&'static str> {
        if self.name != new.name {
            return Some("name");
        }
        if self.topic != new.topic && !self.has_derived_topics() {
            return Some("topic");
        }
        if self.start != new.start {
            return Some("start");
        }

        match (&self.output, &new.output) {
            (JobOutput::Sink(old), JobOutput::Sink(new)) => old.immutable_difference(new),
            // An index is rebuilt when its settings change.
            (JobOutput::Index(_), JobOutput::Index(_)) => None,
            (JobOutput::Transform(_), JobOutput::Transform(_)) => None,
            (JobOutput::View(old), JobOutput::View(new)) => {
                (old.retention_ms != new.retention_ms).then_some("retention")
            }
            (JobOutput::Cdc(old), JobOutput::Cdc(new)) => old.immutable_difference(new),
            (JobOutput::Pipeline(old), JobOutput::Pipeline(new)) => old.immutable_difference(new),
            _ => Some("kind"),
        }
    }
}

/// The offsets at which a new job starts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StartPosition {
    /// The start of the log.
    #[default]
    Earliest,
    /// The end of the log when the job is created.
    Latest,
}

/// The handling of a record that cannot be processed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ErrorPolicy {
    /// The job commits the records before it, and fails.
    #[default]
    Stop,
    /// The record is counted and left out.
    Skip,
    /// The record is counted and copied to the dead-letter topic.
    DeadLetter,
}

/// The state of a job.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JobState {
    /// No instance has opened the output yet.
    #[default]
    Starting,
    /// The job is processing records, or waiting for more.
    Running,
    /// Something that the job needs is unavailable. It continues by itself when that is back.
    Retrying,
    /// The job has been paused.
    Paused,
    /// The job has stopped, and continues only when it is resumed or changed.
    Failed,
}

impl fmt::Display for JobState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// A job with its status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// A UUID. A job that is deleted and created again gets a new one.
    pub id: String,
    /// The principal that created the job, such as `User:alice`.
    pub owner: String,
    /// The settings.
    pub spec: JobSpec,
    /// The URL of the service instance to which the job is assigned.
    pub instance: Option<String>,
    /// The same for each task, if the job has several. `instance` is then that of the first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub task_instances: Vec<Option<String>>,
    /// The last reported status, which is up to a few seconds old.
    pub status: JobStatus,
}

/// The progress of a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobStatus {
    /// The state.
    pub state: JobState,
    /// Why the job is retrying or has failed.
    pub error: Option<String>,
    /// Whether a table of a capture's sink has a permanent error. The sink is `retrying` and not
    /// `failed`, because its other tables continue.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_failed_table: bool,
    /// Records that the output lacks, the last rejected record, or a pattern that matches nothing.
    pub warning: Option<String>,
    /// The warning about lost records, which is kept apart so that other warnings do not replace
    /// it. Only the stored status has this field: a response puts it first in `warning`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loss: Option<String>,
    /// The positions that can no longer be compared with their logs. Only the stored status has
    /// this: a response has a warning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missing_records: Option<Box<MissingRecords>>,
    /// Records committed to the output.
    pub records_written: u64,
    /// Records skipped or sent to the dead-letter topic.
    pub records_rejected: u64,
    /// Written records that had a value which fit no column of the table. That value is in the
    /// column `_overflow`.
    #[serde(default)]
    pub records_overflowed: u64,
    /// The size of the data files that a sink has rewritten to merge or compact. A crash can leave
    /// the last commits uncounted.
    #[serde(default)]
    pub bytes_rewritten: u64,
    /// Records that a view has left out because they were behind its watermark.
    #[serde(default)]
    pub records_late: u64,
    /// A view's aggregated or joined rows that are missing, because an expression currently fails
    /// for them.
    #[serde(default)]
    pub failed_rows: u64,
    /// A view's watermark in Unix milliseconds, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watermark_ms: Option<i64>,
    /// The partitions that a view's watermark does not wait for, if it uses event time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_partitions: Option<usize>,
    /// The size of a view's state on the instance's disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_bytes: Option<u64>,
    /// A view's progress towards a new query or wider types.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebuild: Option<RebuildStatus>,
    /// A sentence for each part of a view's state that grows for as long as records arrive. Only a
    /// response has this field.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unbounded_state: Vec<String>,
    /// A capture's progress in its database.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<SourceStatus>,
    /// For a pipeline with a buffer topic, the number of rejected records and the warning of its
    /// first half: the source and the steps. Only the stored status has this field. A response adds
    /// both to those of the output.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before_buffer: Option<(u64, Option<String>)>,
    /// The time of the last commit, in Unix milliseconds.
    pub last_commit_ms: Option<i64>,
    /// For a job that applies tombstones, a time in Unix milliseconds before which it has all
    /// records. It can be minutes old.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caught_up_ms: Option<i64>,
    /// The progress in each partition.
    pub partitions: Vec<PartitionProgress>,
    /// The number of further partitions, which lagged least and did not fit in the stored status.
    #[serde(default)]
    pub omitted_partitions: usize,
}

impl JobStatus {
    /// Returns the number of offsets that are not committed yet, over all partitions.
    #[must_use]
    pub fn lag(&self) -> i64 {
        self.partitions
            .iter()
            .map(PartitionProgress::lag)
            .fold(0, i64::saturating_add)
    }

    /// Returns [`Self::lag`] for display, or `None` if it is unknown. Only a running job follows
    /// the ends of its partitions, so the lag of another job is a lower bound, and 0 says nothing.
    #[must_use]
    pub fn known_lag(&self) -> Option<i64> {
        let is_current = self.state == JobState::Running && !self.partitions.is_empty();
        Some(self.lag()).filter(|lag| is_current || *lag > 0)
    }
}

/// The partitions in which retention or compaction has removed the last record that a job read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingRecords {
    /// By topic and partition, the offsets of the records whose removal the job has seen or
    /// reported.
    pub known: BTreeMap<String, BTreeMap<i32, i64>>,
    /// Some of the partitions whose last record was removed while the job was not reading.
    pub unverified: BTreeSet<(String, i32)>,
    /// The time of the last `resume --skip-deleted`, which empties `unverified`, in Unix
    /// milliseconds.
    pub dismissed_ms: i64,
}

/// The progress of a job in one partition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionProgress {
    /// The topic, if the job has several.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topic: Option<String>,
    /// The topic's ID, if the job has several topics.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topic_id: Option<String>,
    /// The partition.
    pub partition: i32,
    /// The first offset that is not committed to the output.
    pub committed_offset: i64,
    /// The partition's log start offset.
    #[serde(default)]
    pub start_offset: i64,
    /// The partition's last stable offset.
    pub end_offset: i64,
}

impl PartitionProgress {
    /// Returns the partition's number, or `TOPIC-NUMBER` if the job has several topics.
    #[must_use]
    pub fn name(&self) -> String {
        match &self.topic {
            Some(topic) => format!("{topic}-{}", self.partition),
            None => self.partition.to_string(),
        }
    }

    /// Returns the number of offsets that are in the log and not committed yet.
    #[must_use]
    pub fn lag(&self) -> i64 {
        Lag::new(self.committed_offset, self.start_offset..self.end_offset).offsets()
    }
}

/// The optional body of `POST /v1/KINDS/NAME/resume`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ResumeRequest {
    /// Whether to accept the loss of the records that have been deleted from the topic before the
    /// job read them.
    pub skip_deleted: bool,
}
