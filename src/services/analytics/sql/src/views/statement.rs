//! `CREATE [OR REPLACE] MATERIALIZED VIEW` and `DROP MATERIALIZED VIEW`.
//!
//! The service executes these statements itself, by creating, changing or deleting the view's job.
//! It recognizes them from their tokens, and keeps the view's query as text. Parsing that query is
//! left to a worker process, so that hostile SQL cannot crash the service.

use datafusion::sql::sqlparser::tokenizer::Token;
use serde_json::json;
use tailwater_analytics_api::{JobKind, JobOutput, JobSettings, JobSpec};
use tailwater_jobs::{JobDirectory, JobError};
use tailwater_service::Caller;

use super::plan::unbounded_state;
use crate::dialect::Interval;
use crate::error::{ErrorKind, QueryError, QueryResult};
use crate::parser::{is_whitespace, significant_words, tokenize};
use crate::streaming::emit::offset_of;

/// The options whose values are intervals.
const INTERVAL_OPTIONS: [&str; 4] = ["lateness", "idle_timeout", "ttl", "retention"];
/// The options whose values are passed to the job as they are.
const TEXT_OPTIONS: [&str; 5] = [
    "late_topic",
    "start",
    "on_error",
    "dead_letter_topic",
    "credentials_secret",
];

/// A statement that changes a view.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ViewStatement {
    name: String,
    /// `None` to drop the view.
    pub(super) created: Option<Box<JobSpec>>,
    /// Whether it has `IF [NOT] EXISTS`.
    is_conditional: bool,
    /// Whether it has `OR REPLACE`.
    replaces: bool,
    /// Whether it has the option `format`.
    names_format: bool,
}

fn usage() -> QueryError {
    ErrorKind::Syntax.error(
        "expected CREATE [OR REPLACE] MATERIALIZED VIEW [IF NOT EXISTS] name [WITH (option = \
         'value', ...)] AS SELECT ..., or DROP MATERIALIZED VIEW [IF EXISTS] name. Put a name with \
         capitals or hyphens in double quotes",
    )
}

/// Converts the options within `WITH (...)` to the settings of a job.
fn options(words: &[&str]) -> QueryResult<JobSettings> {
    let mut settings = JobSettings::new();
    for option in words.split(|word| *word == ",") {
        let (name, value) = match *option {
            ["ttl" | "retention", "=", "never"] => continue,
            [name, "=", value] | [name, "=", "interval", value]
                if INTERVAL_OPTIONS.contains(&name) =>
            {
                (format!("{name}_ms"), json!(interval_ms(name, value)?))
            }
            [name @ "start_over", "=", value @ ("true" | "false")] => {
                (name.to_owned(), json!(value == "true"))
            }
            ["format" | "value_format" | "value.format", "=", value] => (
                "format".to_owned(),
                json!(value.to_lowercase().trim_end_matches("-confluent")),
            ),
            [name, "=", value] if TEXT_OPTIONS.contains(&name) => (name.to_owned(), json!(value)),
            _ => {
                let found = option.join(" ");
                return Err(ErrorKind::Syntax.error(format!(
                    "invalid option `{found:.100}`: expected option = 'value', with lateness, \
                     idle_timeout, ttl, retention, late_topic, format, start, start_over, \
                     on_error, dead_letter_topic or credentials_secret"
                )));
            }
        };
        settings.insert(name, value);
    }

    // Naming a dead-letter topic implies using it.
    if settings.contains_key("dead_letter_topic") {
        settings
            .entry("on_error".to_owned())
            .or_insert(json!("dead-letter"));
    }
    Ok(settings)
}

/// Parses the value of the option `name` as an interval that is not negative, in milliseconds.
fn interval_ms(name: &str, value: &str) -> QueryResult<u64> {
    let length_ms = Interval::parse(value)
        .and_then(|interval| u64::try_from(interval.span_micros() / 1000).ok());
    length_ms.ok_or_else(|| {
        ErrorKind::Syntax.error(format!("{name} needs an interval, such as '5 minutes'"))
    })
}

/// Returns what to use instead of a statement about views that other systems have.
fn advice_for(words: &[&str]) -> Option<&'static str> {
    match words {
        ["refresh", "materialized", ..] => Some("a view refreshes itself"),
        ["alter", "materialized", ..] => Some(
            "to change a view, use CREATE OR REPLACE MATERIALIZED VIEW or `tailwater views alter`",
        ),
        ["show", "materialized", ..] | ["show", "create", "materialized", ..] => Some(
            "`tailwater views list` lists the views, and `tailwater views status NAME` shows a \
             view's query",
        ),
        _ => None,
    }
}

impl ViewStatement {
    /// Parses a statement that creates or drops a view. Returns `None` for any other statement.
    pub(crate) fn parse(sql: &str) -> QueryResult<Option<Self>> {
        if !sql.to_ascii_lowercase().contains("materialized") {
            return Ok(None);
        }

        // Keep one token for each word, so that a word's index also finds its position.
        let mut tokens = tokenize(sql)?;
        tokens.retain(|token| !is_whitespace(token) && token.token != Token::SemiColon);
        let words = significant_words(&tokens);
        let mut words = Vec::from_iter(words.iter().map(String::as_str));

        let replaces = words.starts_with(&["create", "or", "replace"]);
        if replaces {
            words.drain(1..3);
        }
        if let Some(advice) = advice_for(&words) {
            return Err(ErrorKind::Unsupported.error(advice));
        }
        let [
            verb @ ("create" | "drop"),
            "materialized",
            "view",
            ref rest @ ..,
        ] = words[..]
        else {
            return Ok(None);
        };

        // Read `[IF [NOT] EXISTS] [public.]name`.
        let condition: &[&str] = if verb == "create" {
            &["if", "not", "exists"]
        } else {
            &["if", "exists"]
        };
        let is_conditional = rest.starts_with(condition);
        if replaces && is_conditional {
            return Err(
                ErrorKind::Syntax.error("OR REPLACE and IF NOT EXISTS contradict each other")
            );
        }
        let rest = rest.strip_prefix(condition).unwrap_or(rest);
        let rest = rest.strip_prefix(&["public", "."]).unwrap_or(rest);
        let (&name, rest) = rest.split_first().ok_or_else(usage)?;

        if verb == "drop" {
            if !rest.is_empty() {
                return Err(usage());
            }
            return Ok(Some(Self {
                name: name.to_owned(),
                created: None,
                is_conditional,
                replaces,
                names_format: false,
            }));
        }

        // Read `[WITH (options)] AS`.
        let (mut settings, query) = match rest {
            ["as", query @ ..] => (JobSettings::new(), query),
            ["with", "(", ..] => {
                let end = rest
                    .windows(2)
                    .position(|pair| pair == [")", "as"])
                    .ok_or_else(usage)?;
                (options(&rest[2..end])?, &rest[end + 2..])
            }
            _ => return Err(usage()),
        };

        // Take the query from the original text, because the words have lost their quotes and
        // capitals.
        let first_token = tokens.get(tokens.len() - query.len()).ok_or_else(usage)?;
        let text = &sql[offset_of(sql, first_token.span.start)..];
        settings.insert(
            "sql".to_owned(),
            json!(text.trim_end().trim_end_matches(';')),
        );

        let names_format = settings.contains_key("format");
        let spec = JobSpec::from_settings(JobKind::View, name, settings)
            .map_err(|error| ErrorKind::Syntax.error(error))?;
        Ok(Some(Self {
            name: name.to_owned(),
            created: Some(spec.into()),
            is_conditional,
            replaces,
            names_format,
        }))
    }

    /// Returns the warnings about the view that the statement has created.
    pub(crate) fn warnings(&self, jobs: &JobDirectory) -> Vec<String> {
        let name = &self.name;
        let mut views = jobs.jobs(JobKind::View).into_iter();
        let Some(view) = views.find(|view| self.created.is_some() && view.job.spec.name == *name)
        else {
            return Vec::new();
        };

        let states = unbounded_state(&view.requested_plan).into_iter();
        Vec::from_iter(states.map(|state| format!("{name} has unbounded state: {state}")))
    }

    /// Returns the settings that replace those of the existing view. The view keeps its format
    /// unless the statement names one, because a change would break the topic's consumers.
    fn replacement(&self, spec: &JobSpec, jobs: &JobDirectory) -> JobSpec {
        let mut spec = spec.clone();
        let views = jobs.jobs(JobKind::View);
        if !self.names_format
            && let Some(old) = views.iter().find(|view| view.job.spec.name == self.name)
            && let JobOutput::View(new) = &mut spec.output
        {
            new.format = super::settings(&old.job.spec).format;
        }
        spec
    }

    /// Executes the statement, and returns PostgreSQL's command tag.
    pub(crate) async fn execute(
        &self,
        jobs: &JobDirectory,
        caller: &Caller,
    ) -> QueryResult<&'static str> {
        let Some(spec) = &self.created else {
            match jobs.delete(caller, JobKind::View, &self.name).await {
                Err(JobError::NotFound(_)) if self.is_conditional => {}
                other => other?,
            }
            return Ok("DROP MATERIALIZED VIEW");
        };

        if self.replaces && jobs.is_visible(caller, JobKind::View, &self.name).await {
            jobs.alter(caller, self.replacement(spec, jobs)).await?;
            return Ok("CREATE MATERIALIZED VIEW");
        }

        // A conflict can have other causes than an existing view. IF NOT EXISTS ignores it only if
        // the caller may see a view with this name.
        match jobs.create(caller, JobSpec::clone(spec)).await {
            Err(JobError::Conflict(_))
                if self.is_conditional
                    && jobs.is_visible(caller, JobKind::View, &self.name).await => {}
            other => other?,
        }
        Ok("CREATE MATERIALIZED VIEW")
    }
}

#[cfg(test)]
mod tests;
