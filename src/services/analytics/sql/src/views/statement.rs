//! `CREATE MATERIALIZED VIEW` and `DROP MATERIALIZED VIEW`.
//!
//! They are recognized from tokens, because the parser may only run in a worker.

use datafusion::sql::sqlparser::tokenizer::{Location, Token};
use serde_json::json;
use tailwater_analytics_api::{JobKind, JobSettings, JobSpec};
use tailwater_jobs::{JobDirectory, JobError};
use tailwater_service::Caller;

use crate::dialect::Interval;
use crate::error::{ErrorKind, QueryError, QueryResult};
use crate::parser::{is_whitespace, significant_words, tokenize};

/// A statement that changes a view.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ViewStatement {
    name: String,
    /// `None` to drop the view.
    created: Option<Box<JobSpec>>,
    /// Whether it has `IF [NOT] EXISTS`.
    is_conditional: bool,
}

fn usage() -> QueryError {
    ErrorKind::Syntax.error("expected CREATE MATERIALIZED VIEW [IF NOT EXISTS] name [WITH (option = 'value', ...)] AS SELECT ..., or DROP MATERIALIZED VIEW [IF EXISTS] name")
}

fn options(words: &[&str]) -> QueryResult<JobSettings> {
    let mut settings = JobSettings::new();
    for option in words.split(|it| *it == ",") {
        match *option {
            [name @ ("lateness" | "idle_timeout"), "=", value] | [name @ ("lateness" | "idle_timeout"), "=", "interval", value] => {
                let length = Interval::parse(value).and_then(|it| u64::try_from(it.span_micros() / 1000).ok());
                settings.insert(format!("{name}_ms"), json!(length.ok_or_else(|| ErrorKind::Syntax.error(format!("{name} needs an interval, such as '5 minutes'")))?))
            }
            [name @ "start_over", "=", value @ ("true" | "false")] => settings.insert(name.to_owned(), json!(value == "true")),
            [name @ ("late_topic" | "start" | "on_error" | "dead_letter_topic" | "credentials_secret"), "=", value] => settings.insert(name.to_owned(), json!(value)),
            _ => return Err(ErrorKind::Syntax.error("expected option = 'value', with lateness, idle_timeout, late_topic, start, start_over, on_error, dead_letter_topic or credentials_secret")),
        };
    }
    if settings.contains_key("dead_letter_topic") {
        settings
            .entry("on_error".to_owned())
            .or_insert(json!("dead-letter"));
    }
    Ok(settings)
}

fn text_from(sql: &str, start: Location) -> String {
    sql.split_inclusive('\n')
        .skip(start.line as usize - 1)
        .flat_map(str::chars)
        .skip(start.column as usize - 1)
        .collect()
}

impl ViewStatement {
    /// Returns `None` for any other statement.
    pub(crate) fn parse(sql: &str) -> QueryResult<Option<Self>> {
        if !sql.to_ascii_lowercase().contains("materialized") {
            return Ok(None);
        }
        let mut tokens = tokenize(sql)?;
        tokens.retain(|it| !is_whitespace(it) && it.token != Token::SemiColon);
        let words = significant_words(&tokens);
        let words = Vec::from_iter(words.iter().map(String::as_str));
        if let ["create", "or", "replace", "materialized", ..]
        | ["alter" | "refresh" | "show", "materialized", ..] = words[..]
        {
            return Err(ErrorKind::Unsupported.error("a view refreshes itself, and `tailwater views` lists and alters views; to change its query, drop it and create it again"));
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
        let after_condition = rest.strip_prefix(if verb == "create" {
            &["if", "not", "exists"][..]
        } else {
            &["if", "exists"]
        });
        let rest = after_condition.unwrap_or(rest);
        let (name, rest) = rest
            .strip_prefix(&["public", "."])
            .unwrap_or(rest)
            .split_first()
            .ok_or_else(usage)?;
        let (mut settings, query) =
            match (verb, rest, rest.windows(2).position(|it| it == [")", "as"])) {
                ("drop", [], _) => {
                    return Ok(Some(Self {
                        name: (*name).to_owned(),
                        created: None,
                        is_conditional: after_condition.is_some(),
                    }));
                }
                ("create", ["as", query @ ..], _) => (JobSettings::new(), query),
                ("create", ["with", "(", ..], Some(end)) => {
                    (options(&rest[2..end])?, &rest[end + 2..])
                }
                _ => return Err(usage()),
            };
        let start = tokens
            .get(tokens.len() - query.len())
            .ok_or_else(usage)?
            .span
            .start;
        settings.insert(
            "sql".to_owned(),
            json!(text_from(sql, start).trim_end().trim_end_matches(';')),
        );
        let spec = JobSpec::from_settings(JobKind::View, name, settings)
            .map_err(|error| ErrorKind::Syntax.error(error))?;
        Ok(Some(Self {
            name: (*name).to_owned(),
            created: Some(spec.into()),
            is_conditional: after_condition.is_some(),
        }))
    }

    /// Executes the statement, and returns PostgreSQL's command tag.
    pub(crate) async fn execute(
        &self,
        jobs: &JobDirectory,
        caller: &Caller,
    ) -> QueryResult<&'static str> {
        let Some(spec) = &self.created else {
            return match jobs.delete(caller, JobKind::View, &self.name).await {
                Err(error) if !(self.is_conditional && matches!(error, JobError::NotFound(_))) => {
                    Err(error.into())
                }
                _ => Ok("DROP MATERIALIZED VIEW"),
            };
        };
        match jobs.create(caller, JobSpec::clone(spec)).await {
            Err(JobError::Conflict(_))
                if self.is_conditional
                    && jobs
                        .jobs(JobKind::View)
                        .iter()
                        .any(|it| it.job.spec.name == self.name) => {}
            other => other?,
        }
        Ok("CREATE MATERIALIZED VIEW")
    }
}
