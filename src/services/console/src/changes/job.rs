//! Turns the console's forms for jobs into requests to the analytics service.
//!
//! A *job* is a background task of that service, such as a sink that copies a topic to a table.
//! [`JobChange::parse`] reads a form, `describe`, `warning` and `details` fill the confirmation
//! page, and [`JobChange::apply`] sends the confirmed change.

use super::Description;
use super::target::Target;
use serde::de::DeserializeOwned;
use serde_json::json;
use tailwater_analytics_api::{
    AnalyticsClient, AnalyticsError, ErrorPolicy, JobKind, JobSettings, JobSpec, ResumeRequest,
    setting_text,
};

use crate::error::{ConsoleError, Result};
use crate::location::Location;

/// A change to one job.
#[derive(Clone)]
pub(crate) struct JobChange {
    kind: JobKind,
    name: String,
    operation: Operation,
}

#[derive(Clone)]
enum Operation {
    Create(Box<JobSpec>),
    /// An error policy with its dead-letter topic.
    SetPolicy(ErrorPolicy, Option<String>),
    Pause,
    Resume(ResumeRequest),
    Delete,
}

impl JobChange {
    pub(super) const FORMS: [&str; 5] = [
        "create-job",
        "set-job-policy",
        "pause-job",
        "resume-job",
        "delete-job",
    ];

    /// Parses one of the [`Self::FORMS`].
    pub(super) fn parse(form: &str, fields: &Location) -> Result<Self> {
        let kind = choice(fields, "kind")?;
        let name = fields.required("name")?.trim().to_owned();
        let operation = match form {
            "create-job" => {
                let spec = JobSpec::from_settings(kind, &name, settings(fields)?);
                Operation::Create(Box::new(
                    spec.map_err(|error| ConsoleError::Invalid(error.to_string()))?,
                ))
            }
            "set-job-policy" => {
                let policy = choice(fields, "on_error")?;
                let topic = if policy == ErrorPolicy::DeadLetter {
                    Some(fields.required("dead_letter_topic")?.to_owned())
                } else if let Some(topic) = fields.get("dead_letter_topic") {
                    return Err(ConsoleError::Invalid(format!(
                        "This policy does not use the dead-letter topic `{topic}`. Choose the \
                         policy that does, or clear the field."
                    )));
                } else {
                    None
                };
                Operation::SetPolicy(policy, topic)
            }
            "pause-job" => Operation::Pause,
            "resume-job" => Operation::Resume(ResumeRequest {
                skip_deleted: fields.get("deleted") == Some("skip"),
            }),
            _ => Operation::Delete,
        };
        Ok(Self {
            kind,
            name,
            operation,
        })
    }

    pub(super) fn describe(&self) -> Description {
        let job = format!("{} `{}`", self.kind, self.name);
        match &self.operation {
            Operation::Create(_) => Description::new("Create", "Created", job),
            Operation::SetPolicy(policy, _) => {
                let policy = setting_text(&json!(policy));
                Description::new(
                    "Set",
                    "Set",
                    format!("the error policy of {job} to `{policy}`"),
                )
            }
            Operation::Pause => Description::new("Pause", "Paused", job),
            Operation::Resume(_) => Description::new("Resume", "Resumed", job),
            Operation::Delete => Description::new("Delete", "Deleted", job),
        }
    }

    pub(super) fn target(&self) -> Option<Target> {
        let is_new = matches!(self.operation, Operation::Create(_));
        (!is_new).then(|| Target::Job(self.kind, self.name.clone()))
    }

    pub(super) fn warning(&self) -> Option<&'static str> {
        Some(match (&self.operation, self.kind) {
            (Operation::Delete, JobKind::Sink) => "The table is kept, but gets no more messages.",
            (Operation::Delete, JobKind::Index) => "Searches that need this index will fail.",
            (Operation::Delete, JobKind::Transform) => {
                "Its output topics are kept, but get no more messages."
            }
            (Operation::Delete, JobKind::Cdc) => {
                "Its topics are kept. Its replication slot is dropped, so no new job can continue \
                 them."
            }
            (Operation::Delete, JobKind::Pipeline) => {
                "Its position, its undelivered messages and any replication slot are deleted."
            }
            (Operation::Delete, JobKind::View) => "The view's topic and all its rows are deleted.",
            (Operation::Resume(request), _) if request.skip_deleted => {
                "The deleted messages will be missing from the output."
            }
            _ => return None,
        })
    }

    pub(super) fn details(&self) -> Vec<(String, String)> {
        match &self.operation {
            Operation::Create(spec) => spec
                .settings()
                .into_iter()
                .map(|(key, value)| (key, setting_text(&value)))
                .collect(),
            Operation::SetPolicy(_, Some(topic)) => {
                vec![("Dead-letter topic".to_owned(), topic.clone())]
            }
            _ => Vec::new(),
        }
    }

    pub(super) fn destination(&self) -> Location {
        match self.operation {
            Operation::Create(_) | Operation::Delete => {
                Location::new(&format!("/{}", self.kind.plural()))
            }
            _ => Location::job(self.kind, &self.name),
        }
    }

    pub(super) fn apply(self, client: &AnalyticsClient) -> std::result::Result<(), AnalyticsError> {
        let kind = self.kind;
        let name = &self.name;
        match self.operation {
            Operation::Create(spec) => client.create_job(&spec).map(drop),
            Operation::SetPolicy(on_error, dead_letter_topic) => {
                // The service replaces all settings at once, so start from the current ones.
                let spec = JobSpec {
                    on_error,
                    dead_letter_topic,
                    ..client.job(kind, name)?.spec
                };
                client.alter_job(&spec).map(drop)
            }
            Operation::Pause => client.pause_job(kind, name).map(drop),
            Operation::Resume(request) => client.resume_job(kind, name, request).map(drop),
            Operation::Delete => client.delete_job(kind, name),
        }
    }
}

/// Parses a required field as the name of an enum's variant.
fn choice<T: DeserializeOwned>(fields: &Location, name: &str) -> Result<T> {
    serde_json::from_value(json!(fields.required(name)?))
        .map_err(|error| ConsoleError::Invalid(error.to_string()))
}

fn parse_yaml(key: &str, text: &str) -> Result<serde_json::Value> {
    /// The limit is low, because YAML aliases let the result grow much faster than the text.
    const BYTES_MAX: usize = 1024;
    if text.len() > BYTES_MAX {
        return Err(ConsoleError::Invalid(format!(
            "`{key}` is limited to {BYTES_MAX} bytes here: use `tailwater apply`"
        )));
    }
    serde_yaml_ng::from_str(text)
        .map_err(|error| ConsoleError::Invalid(format!("invalid {key}: {error}")))
}

/// Converts the form for a new job into the job's settings. Most fields have the name of a setting.
/// The others, and empty fields, are skipped or translated.
fn settings(fields: &Location) -> Result<JobSettings> {
    let mut settings = JobSettings::new();
    for (key, text) in &fields.params {
        let (key, value) = match (key.as_str(), text.trim()) {
            ("csrf" | "kind" | "name" | "format", _) | (_, "") => continue,
            // The form has one field for the database. The URL's scheme selects the setting.
            ("database", url) => match url.split(':').next() {
                Some("mysql" | "mariadb") => ("mysql", json!(url)),
                _ => ("postgres", json!(url)),
            },
            (key @ "start_over", text) => (key, json!(text == "true")),
            // The table's location is the value of the setting that is named after its format.
            ("location", text) => (fields.required("format")?, json!(text)),
            (key @ ("commit_interval_ms" | "lateness_ms"), _) => {
                (key, json!(fields.number::<u64>(key)?))
            }
            (key @ ("fields" | "outputs" | "tables" | "vectors.text_fields"), text) => {
                (key, text.split(',').map(str::trim).collect())
            }
            (key @ ("source" | "steps" | "output"), text) => (key, parse_yaml(key, text)?),
            (key, text) => (key, json!(text)),
        };
        settings.insert(key.to_owned(), value);
    }
    Ok(settings)
}
