//! A pipeline does parts of its work by running other kinds of job inside itself. This module
//! derives the settings of those jobs from the pipeline's settings.
//!
//! - A *capture* (CDC job) reads the pipeline's database.
//! - A *transform* runs one of the pipeline's jq or WebAssembly steps.
//! - The *buffer* is the internal topic to which the steps write.
//! - A *sink* reads the buffer and writes the pipeline's lake table.

use tailwater_analytics_api::{
    ChangeEncoding, ErrorPolicy, JobOutput, JobSpec, PipelineOutput, PipelineSpec, PipelineStep,
    TransformSpec,
};
use tailwater_jobs::JobError;

/// Returns the part of a job's settings that is specific to pipelines.
pub(crate) fn settings(spec: &JobSpec) -> &PipelineSpec {
    spec.pipeline().expect("jobs are selected by their kind")
}

/// Returns the settings of the capture, if the pipeline's source is a database.
pub(crate) fn capture(spec: &JobSpec) -> Option<JobSpec> {
    Some(JobSpec {
        output: JobOutput::Cdc(Box::new(spec.capture()?.clone())),
        // A change that cannot be converted has no record for a dead letter.
        on_error: if spec.on_error == ErrorPolicy::Skip {
            ErrorPolicy::Skip
        } else {
            ErrorPolicy::Stop
        },
        dead_letter_topic: None,
        ..spec.clone()
    })
}

/// Returns whether the pipeline may take a new snapshot of a database table without a user's
/// request. That is safe only if the output can tell that a row is repeated. Any other output would
/// insert or deliver each row twice.
///
/// In a topic, only the key and the change event's envelope mark a row as repeated, and steps can
/// remove both.
pub(crate) fn tolerates_repeated_rows(pipeline: &PipelineSpec) -> bool {
    match &pipeline.output {
        PipelineOutput::Topic(_) | PipelineOutput::Kafka(_) => pipeline.steps.is_empty(),
        other => other.is_keyed(),
    }
}

/// Replaces the commands that a capture recommends with those of a pipeline.
pub(crate) fn reword(message: &str) -> String {
    message
        .replace("--text-columns ", "`text_columns` with ")
        .replace(
            "--auto-snapshot`",
            "--source ...` with `auto_snapshot: true`",
        )
        .replace("--auto-snapshot", "the source's `auto_snapshot`")
        .replace("--ignore-cascades", "`ignore_cascades`")
        .replace("tailwater cdc ", "tailwater pipelines ")
        .replace("--keep-slot`", "--source ...` with `keep_slot: true`")
}

pub(crate) fn reword_error(mut error: JobError) -> JobError {
    if let JobError::Fatal(message) | JobError::Invalid(message) | JobError::Unavailable(message) =
        &mut error
    {
        *message = reword(message);
    }
    error
}

/// Returns the settings of the transform that runs a step and writes to `topic`.
pub(crate) fn transform(step: PipelineStep, topic: &str) -> TransformSpec {
    let PipelineStep {
        jq,
        wasm,
        module,
        env,
    } = step;
    TransformSpec {
        outputs: vec![topic.to_owned()],
        jq,
        wasm,
        module,
        env,
        ..TransformSpec::default()
    }
}

/// Returns the settings of the sink that reads the buffer `topic`, if the pipeline's output is a
/// lake table.
pub(crate) fn sink(spec: &JobSpec, topic: &str) -> Option<JobSpec> {
    let PipelineOutput::Lake(mut sink) = settings(spec).output.clone() else {
        return None;
    };
    // Tell the sink that the keys have schemas, because the buffer has no subject that would show
    // it.
    sink.decode_keys |= spec
        .capture()
        .is_some_and(|capture| capture.encoding == ChangeEncoding::Avro);
    Some(JobSpec {
        topic: topic.to_owned(),
        output: JobOutput::Sink(sink),
        ..spec.clone()
    })
}
