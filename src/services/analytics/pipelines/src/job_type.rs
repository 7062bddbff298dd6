//! The part of pipelines that runs in the analytics service's own process.
//!
//! A pipeline has two halves. In a child process, its source and its *steps* (jq programs or
//! WebAssembly modules) write to a topic. If the output is an external system, that topic is an
//! internal *buffer*, and the service delivers the records from there.
//!
//! [`Pipelines`] implements a trait for each half. As a [`ProcessorType`], it checks a new pipeline
//! by trying its source, its steps and its output. As a [`JobType`], it opens the external output.
//! It delegates to the job types of *captures*, which read a database's changes, of transforms and
//! of sinks.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde_json::Value;
use tailwater_analytics_api::{
    ChangeEncoding, DecimalMode, Job, JobKind, JobOutput, JobSpec, PipelineOutput, PipelineSource,
    PipelineSpec, PipelineStep, StartPosition, TransformSpec,
};
use tailwater_jobs::secret_patterns::is_url_with_credential;
use tailwater_jobs::{
    JobContext, JobError, JobType, OpenedWriter, Prepared, ProcessorType, Secrets, SessionPolicy,
};
use tailwater_service::Caller;
use uuid::Uuid;

use crate::derived::{self, settings};
use crate::outputs::{self, OutputWriter};
use crate::{Result, invalid, on_thread, sources};

const STEPS_MAX: usize = 8;
const BUFFER_BYTES_MIN: u64 = 1 << 20;
const END_SESSION_TIMEOUT: Duration = Duration::from_secs(5);

/// The job type `pipeline`: a [`ProcessorType`] for the source and the steps, and a [`JobType`] for
/// an external output.
pub struct Pipelines {
    /// The secrets that the settings can name.
    pub secrets: Secrets,
    /// The type that reads databases.
    pub captures: Arc<dyn ProcessorType>,
    /// The type that checks steps.
    pub transforms: Arc<dyn ProcessorType>,
    /// The type that writes lake tables.
    pub sinks: Arc<dyn JobType>,
}

/// Checks that the source, the steps and the output suit each other.
fn check(spec: &JobSpec) -> Result<()> {
    let pipeline = settings(spec);
    let reason = match (&pipeline.source, &pipeline.output) {
        // Each setting must be within its limits, and apply to this source and output.
        _ if pipeline.steps.len() > STEPS_MAX => "a pipeline has at most 8 steps",
        _ if spec.topic != pipeline.source.topics() => {
            "a pipeline has no `topic`: write `source: {topics: [NAME]}`"
        }
        (PipelineSource::Topics(_), _) if spec.topic.is_empty() => "the source names no topic",
        _ if spec.topic.is_empty() && spec.start != StartPosition::Earliest => {
            "`start` applies only to the source `topics`"
        }
        (_, PipelineOutput::Topic(_)) if pipeline.buffer_bytes.is_some() => {
            "the output `topic` has no buffer: remove `buffer_bytes`"
        }
        _ if pipeline
            .buffer_bytes
            .is_some_and(|bytes| bytes < BUFFER_BYTES_MIN) =>
        {
            "`buffer_bytes` must be at least 1048576"
        }

        // An output with keys needs the changes of each key in order.
        (_, PipelineOutput::Lake(sink)) if sink.order_by_timestamp => {
            "a pipeline cannot order partitions by timestamp: use a sink"
        }
        (_, output)
            if spec.topic.contains(',') && output.is_keyed() && !pipeline.allow_stale_rows =>
        {
            "the records of several topics have no order in this output: if the topics share no \
             keys, set `allow_stale_rows`"
        }
        (PipelineSource::Database(cdc), output)
            if (cdc.tables.len() > 1 || cdc.has_table_patterns()) && output.is_keyed() =>
        {
            "the keys of several tables would collide in this output: use one pipeline for each \
             table"
        }

        // A table must be able to read the values.
        (PipelineSource::Database(cdc), PipelineOutput::Postgres(_) | PipelineOutput::Lake(_))
            if cdc.encoding == ChangeEncoding::SchemalessJson
                && cdc.decimals == DecimalMode::Precise =>
        {
            "precise decimals cannot be read without their schema: set `decimals: string`, or \
             another encoding"
        }

        // The settings are stored in the jobs topic, so they must have no credentials.
        (PipelineSource::Http(http), _)
            if http.url.as_deref().is_some_and(is_url_with_credential) =>
        {
            "the source's `url` contains a credential, which would be stored in a topic: use \
             `url_secret` or `headers_secret`"
        }
        (_, PipelineOutput::Webhook(hook))
            if hook.url.as_deref().is_some_and(is_url_with_credential) =>
        {
            "the webhook's `url` contains a credential, which would be stored in a topic: use \
             `url_secret` or `headers_secret`"
        }

        // An MQTT server has one session for each client ID.
        (PipelineSource::Mqtt(source), PipelineOutput::Mqtt(output))
            if source.client_id.is_some()
                && source.url == output.url
                && source.client_id == output.client_id =>
        {
            "the output would discard the source's session: give it another `client_id`"
        }
        _ => return Ok(()),
    };
    invalid(reason)
}

impl Pipelines {
    /// Compiles the steps, and moves their WebAssembly modules from the settings to records for the
    /// job's state topic.
    async fn prepare_steps(
        &self,
        spec: &mut JobSpec,
        old: Option<&PipelineSpec>,
        caller: &Caller,
    ) -> Result<Prepared> {
        let mut prepared = Prepared::default();
        let mut steps = Vec::new();
        for (number, step) in (1..).zip(std::mem::take(steps_mut(spec))) {
            let as_job = |step| JobSpec {
                output: JobOutput::Transform(Box::new(derived::transform(step, &spec.name))),
                ..spec.clone()
            };
            let has_wasm = step.wasm.is_some() || step.module.is_some();
            if step.jq.is_some() == has_wasm {
                return invalid(format!("step {number} needs either `jq` or `wasm`"));
            }

            // Check the step as if it were a transform job. If the pipeline already has a step with
            // the same module, pass that step as the transform's old settings.
            let old_step =
                old.and_then(|old| old.steps.iter().find(|old_step| old_step.wasm == step.wasm));
            let stored = old_step.cloned().map(as_job);
            let mut job = as_job(step);
            match self
                .transforms
                .prepare(&mut job, stored.as_ref(), caller)
                .await
            {
                Err(JobError::Invalid(reason)) => {
                    return invalid(format!("step {number}: {reason}"));
                }
                other => prepared.records.extend(other?.records),
            }

            // Take the completed settings back.
            let JobOutput::Transform(transform) = job.output else {
                unreachable!("a job keeps its kind")
            };
            let TransformSpec {
                jq,
                wasm,
                module,
                env,
                ..
            } = *transform;
            steps.push(PipelineStep {
                jq,
                wasm,
                module,
                env,
            });
        }
        *steps_mut(spec) = steps;
        Ok(prepared)
    }

    /// Checks that the source can be opened, with a placeholder for the job's ID and no stored
    /// position.
    async fn check_source(&self, spec: &JobSpec) -> Result<()> {
        let source = settings(spec).source.clone();
        let secrets = self.secrets.clone();
        let open = move || {
            sources::open(&source, Uuid::nil(), &secrets, Value::Null, Value::Null).map(drop)
        };
        on_thread(open).await
    }

    /// Checks that the output can be opened, and that a new capture does not upsert into a table
    /// that has rows.
    async fn check_output(
        &self,
        spec: &JobSpec,
        old: Option<&JobSpec>,
        caller: &Caller,
    ) -> Result<()> {
        // Do not try an unchanged output, so that other settings can be changed while it is down.
        let output = &settings(spec).output;
        if old.is_none_or(|old| settings(old).output != *output) {
            self.validate(spec, caller).await?;
        }

        let is_new_capture = old.is_none() && spec.capture().is_some();
        if is_new_capture
            && output.is_keyed()
            && let PipelineOutput::Postgres(table) = output
        {
            let table = table.clone();
            let secrets = self.secrets.clone();
            on_thread(move || outputs::check_empty(&table, &secrets)).await?;
        }
        Ok(())
    }
}

fn steps_mut(spec: &mut JobSpec) -> &mut Vec<PipelineStep> {
    let JobOutput::Pipeline(pipeline) = &mut spec.output else {
        unreachable!("jobs are selected by their kind")
    };
    &mut pipeline.steps
}

#[async_trait]
impl ProcessorType for Pipelines {
    fn kind(&self) -> JobKind {
        JobKind::Pipeline
    }

    fn cpu_time_max(&self) -> Duration {
        self.captures.cpu_time_max()
    }

    async fn prepare(
        &self,
        spec: &mut JobSpec,
        old: Option<&JobSpec>,
        caller: &Caller,
    ) -> Result<Prepared> {
        check(spec)?;
        let mut prepared = self.prepare_steps(spec, old.map(settings), caller).await?;
        self.check_source(spec)
            .await
            .map_err(JobError::into_rejection)?;
        self.check_output(spec, old, caller)
            .await
            .map_err(JobError::into_rejection)?;

        // Prepare a capture last, because that changes its database.
        if let Some(mut job) = derived::capture(spec)
            && let Some(cdc) = spec.capture_mut()
        {
            let old = old.and_then(derived::capture);
            let own = self
                .captures
                .prepare(&mut job, old.as_ref(), caller)
                .await
                .map_err(derived::reword_error)?;
            prepared.plan = own.plan;
            prepared.records.extend(own.records);
            cdc.clone_from(job.capture().expect("a job keeps its kind"));
        }
        Ok(prepared)
    }

    async fn refresh(&self, id: Uuid, job: &mut Job) {
        let Some(spec) = derived::capture(&job.spec) else {
            return;
        };

        // Clear the values that the database will supply, so that they stay unknown if this call is
        // cancelled.
        let source = job.status.source.get_or_insert_default();
        source.end_position = None;
        source.retained_bytes = None;
        source.unread_bytes = None;

        let mut capture = Job {
            spec,
            ..job.clone()
        };
        self.captures.refresh(id, &mut capture).await;
        job.status = capture.status;
        for warning in job
            .status
            .source
            .iter_mut()
            .flat_map(|source| &mut source.warnings)
        {
            *warning = derived::reword(warning);
        }
    }

    async fn release(&self, id: Uuid, spec: &JobSpec) -> Result<()> {
        if let PipelineSource::Mqtt(source) = &settings(spec).source {
            let source = source.clone();
            let secrets = self.secrets.clone();
            let ending = on_thread(move || sources::end_mqtt_session(&source, id, &secrets));
            let outcome = tokio::time::timeout(END_SESSION_TIMEOUT, ending).await;
            if !matches!(outcome, Ok(Ok(()))) {
                tracing::warn!(
                    job = %spec.name,
                    ?outcome,
                    "the MQTT session remains until it expires"
                );
            }
        }

        match derived::capture(spec) {
            Some(capture) => self
                .captures
                .release(id, &capture)
                .await
                .map_err(derived::reword_error),
            None => Ok(()),
        }
    }
}

#[async_trait]
impl JobType for Pipelines {
    fn kind(&self) -> JobKind {
        JobKind::Pipeline
    }

    fn session_policy(&self, _spec: &JobSpec) -> SessionPolicy {
        SessionPolicy::DrainBuffer
    }

    async fn validate(&self, spec: &JobSpec, caller: &Caller) -> Result<()> {
        if let Some(sink) = derived::sink(spec, &spec.name) {
            self.sinks.validate(&sink, caller).await?;
            return self.sinks.probe(&sink).await;
        }
        let output = settings(spec).output.clone();
        let secrets = self.secrets.clone();
        on_thread(move || outputs::open(&output, None, &secrets, None).map(drop)).await
    }

    async fn open(&self, context: JobContext) -> Result<OpenedWriter> {
        match derived::sink(&context.spec, &context.spec.topic) {
            Some(spec) => self.sinks.open(JobContext { spec, ..context }).await,
            None => Ok(OpenedWriter::new(
                on_thread(move || OutputWriter::open(&context)).await?,
            )),
        }
    }
}
