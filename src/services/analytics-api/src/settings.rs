//! Converts between a [`JobSpec`], which defines a background job of the analytics service, and one
//! flat map of settings, which is how flags, files and forms give them.
//!
//! A [`JobSpec`] nests the settings of its kind under the kind's name. For example, the flat
//! settings `topic` and `vectors.model` of an index are `{"topic": .., "index": {"vectors":
//! {"model": ..}}}`.

use std::collections::BTreeMap;

use serde::Deserialize as _;
use serde::de::Error as _;
use serde_json::{Value, json};

use crate::{JobKind, JobOutput, JobSpec, PipelineOutput, PipelineSource, PipelineStep, SinkMode};

/// The values of a [`JobSpec`] except its name, by keys such as `topic`, `partition_by` and
/// `vectors.model`.
pub type JobSettings = BTreeMap<String, Value>;

/// The keys that all kinds of job have.
const COMMON_KEYS: [&str; 6] = [
    "topic",
    "start",
    "start_over",
    "on_error",
    "dead_letter_topic",
    "credentials_secret",
];

/// Parses a nested setting by itself, so that an error names it.
fn check_pipeline_part(key: &str, value: &Value) -> serde_json::Result<()> {
    let parsed = match key {
        "source" => PipelineSource::deserialize(value).map(drop),
        "steps" => Vec::<PipelineStep>::deserialize(value).map(drop),
        "output" => PipelineOutput::deserialize(value).map(drop),
        _ => Ok(()),
    };
    parsed.map_err(|error| serde_json::Error::custom(format!("in `{key}`: {error}")))
}

impl JobSpec {
    /// Creates a spec from flat settings. Absent ones have their defaults.
    ///
    /// # Errors
    /// A key is unknown or missing, or a value has the wrong type.
    pub fn from_settings(
        kind: JobKind,
        name: &str,
        settings: JobSettings,
    ) -> serde_json::Result<Self> {
        // Build the spec as JSON: the common keys at the top, and all others in the output.
        let mut spec = json!({ "name": name });
        let mut output = json!({});
        for (key, value) in settings {
            if kind == JobKind::Pipeline {
                check_pipeline_part(&key, &value)?;
            }
            match key.split_once('.') {
                Some((parent, _)) if output.get(parent).is_some_and(|value| !value.is_object()) => {
                    return Err(serde_json::Error::custom(format!(
                        "`{key}` conflicts with `{parent}`"
                    )));
                }
                Some((parent, child)) => output[parent][child] = value,
                // A transform may call its topic `input`.
                None if key == "input" && kind == JobKind::Transform => spec["topic"] = value,
                None if COMMON_KEYS.contains(&key.as_str()) => spec[key] = value,
                None => output[key] = value,
            }
        }

        // The sink of a capture can only merge, so it need not say so.
        if kind == JobKind::Sink && output.get("capture").is_some() && output.get("mode").is_none()
        {
            output["mode"] = json!(SinkMode::Merge);
        }

        spec[kind.to_string()] = output;
        let mut spec: Self = serde_json::from_value(spec)?;
        spec.derive_topics();
        Ok(spec)
    }

    /// Returns the flat settings that have a value. It omits an uploaded module, requests for
    /// snapshots or verification, and the settings that the service derives, such as view topics.
    #[must_use]
    pub fn settings(&self) -> JobSettings {
        let mut spec = self.clone();
        if let Some(cdc) = spec.capture_mut() {
            cdc.snapshots.clear();
            cdc.verify = None;
        }
        if let JobOutput::Pipeline(pipeline) = &mut spec.output {
            for step in &mut pipeline.steps {
                step.module = None;
            }
        }

        let spec = json!(spec);
        let common = COMMON_KEYS
            .iter()
            .filter_map(|key| Some(((*key).to_owned(), spec.get(key)?.clone())));
        let mut settings: JobSettings = common.collect();

        // Flatten the output's nested objects into `parent.child`. A pipeline's source and output
        // stay whole.
        let kind = self.kind();
        let output = spec[kind.to_string()].as_object();
        for (key, value) in output.into_iter().flatten() {
            if kind != JobKind::Pipeline
                && let Some(children) = value.as_object()
            {
                for (child, value) in children {
                    settings.insert(format!("{key}.{child}"), value.clone());
                }
            } else {
                settings.insert(key.clone(), value.clone());
            }
        }

        settings.remove("module");
        if self.has_derived_topics() || kind == JobKind::Cdc {
            settings.remove("topic");
        }
        if kind == JobKind::Cdc {
            settings.remove("start");
        }
        settings
    }

    /// Returns a short description of what the job writes, such as `iceberg shop.orders`.
    #[must_use]
    pub fn output_summary(&self) -> String {
        match &self.output {
            JobOutput::Sink(sink) => sink.destination(),
            JobOutput::Index(index) if index.vectors.is_some() => "text and vectors".to_owned(),
            JobOutput::Index(_) => "text".to_owned(),
            JobOutput::Transform(transform) => transform.outputs.join(","),
            JobOutput::View(_) => self.name.clone(),
            JobOutput::Pipeline(pipeline) => pipeline.output.summary(),
            JobOutput::Cdc(cdc) => format!("{}.*", cdc.topic_prefix(&self.name)),
        }
    }
}

/// Formats the value of a setting, with no quotes around a string.
#[must_use]
pub fn setting_text(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn index(settings: Value) -> serde_json::Result<JobSpec> {
        JobSpec::from_settings(JobKind::Index, "i", serde_json::from_value(settings)?)
    }

    #[test]
    fn all_settings_round_trip() {
        let settings = json!({
            "topic": "t", "start": "latest", "on_error": "dead-letter", "dead_letter_topic": "d",
            "credentials_secret": "c", "fields": ["a"], "vectors.model": "m",
        });
        assert_eq!(json!(index(settings.clone()).unwrap().settings()), settings);
    }

    #[test]
    fn rejects_unknown_and_conflicting_keys() {
        assert!(index(json!({"topic": "t", "delta": "/d"})).is_err());
        assert!(index(json!({"topic": "t", "vectors": 1, "vectors.model": "m"})).is_err());
    }
}
