//! The settings of the captures, transforms and sinks that do parts of a pipeline's work.

use tailwater_analytics_api::{
    ChangeEncoding, ErrorPolicy, JobOutput, JobSpec, PipelineOutput, PipelineSpec, PipelineStep,
    TransformSpec,
};
use tailwater_jobs::JobError;

pub(crate) fn settings(spec: &JobSpec) -> &PipelineSpec {
    spec.pipeline().expect("jobs are selected by their kind")
}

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

/// Returns whether a table may be read again without a request. Other outputs would insert or deliver each row twice.
///
/// In a topic, only the key and the envelope mark a row as repeated, and steps can remove both.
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
        .replace("--global-lock", "`global_lock`")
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
    }
}

pub(crate) fn sink(spec: &JobSpec, topic: &str) -> Option<JobSpec> {
    let PipelineOutput::Lake(mut sink) = settings(spec).output.clone() else {
        return None;
    };
    // The buffer has no subject that would show that its keys have schemas.
    sink.decode_keys |= spec
        .capture()
        .is_some_and(|it| it.encoding == ChangeEncoding::Avro);
    Some(JobSpec {
        topic: topic.to_owned(),
        output: JobOutput::Sink(sink),
        ..spec.clone()
    })
}
