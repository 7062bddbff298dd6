//! What a capture stores in order to continue, and the errors that stop it.

use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tailwater_analytics_api::{ErrorPolicy, JobSpec};
use tailwater_client::Record;
use tailwater_jobs::{JobError, Outputs};

use crate::Result;
use crate::job_type::settings;

const POSITION_KEY: &[u8] = b"position";
const STATE_KEY: &[u8] = b"tables";
/// The time between commits of a position that has moved without any records.
const IDLE_COMMIT_INTERVAL: Duration = Duration::from_secs(1);
pub(crate) const WARNINGS_MAX: usize = 10;

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Stage {
    /// A snapshot will cover the table's changes so far.
    Pending,
    /// The topic has part of a snapshot. The next one will cover the changes so far, except the
    /// removal of those rows.
    Partial,
    Streaming,
}

/// The reason why a topic may differ from its table until the next snapshot.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Divergence {
    pub(crate) cause: String,
    /// Whether the topic may have keys that the table has lost, so that the snapshot must start
    /// with a TRUNCATE.
    pub(crate) removes_keys: bool,
    /// Whether a routine operation, such as adding a column with a default, has caused it.
    #[serde(default)]
    pub(crate) is_routine: bool,
}

/// What a job does about a divergence.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Response {
    ReadAgain,
    Warn,
    Stop,
}

impl Divergence {
    pub(crate) fn new(cause: impl Into<String>, removes_keys: bool) -> Self {
        Self {
            cause: cause.into(),
            removes_keys,
            is_routine: false,
        }
    }

    pub(crate) fn routine(cause: impl Into<String>) -> Self {
        Self {
            is_routine: true,
            ..Self::new(cause, false)
        }
    }

    /// Applies the job's settings.
    pub(crate) fn response(&self, spec: &JobSpec) -> Response {
        if settings(spec).auto_snapshot.unwrap_or(self.is_routine) {
            Response::ReadAgain
        } else if self.is_routine || spec.on_error == ErrorPolicy::Skip {
            Response::Warn
        } else {
            Response::Stop
        }
    }

    /// Returns the explanation of the snapshot that it causes.
    pub(crate) fn snapshot_notice(&self, table: &str) -> String {
        format!("in {table}, {}, so the table is read again", self.cause)
    }

    /// Returns whether the response to this one is also enough for `other`.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        (self.removes_keys || !other.removes_keys) && (!self.is_routine || other.is_routine)
    }

    /// Combines it with a table's earlier one, and keeps the more serious cause.
    pub(crate) fn add_to(self, earlier: &mut Option<Self>) {
        let severity = |divergence: &Self| (!divergence.is_routine, divergence.removes_keys);
        let known = earlier.get_or_insert_with(|| self.clone());
        let removes_keys = known.removes_keys || self.removes_keys;
        if severity(&self) > severity(known) {
            *known = self;
        }
        known.removes_keys = removes_keys;
    }
}

/// Returns the warning about a table that has diverged for this `cause`.
pub(crate) fn divergence_warning(spec: &JobSpec, table: &str, cause: &str) -> String {
    format!(
        "in {table}, {cause}, so rows in its topic and lake tables may differ from the database; \
         run `tailwater cdc snapshot {} {table}`",
        spec.name
    )
}

/// Fails if the divergence of any of these tables stops the job.
pub(crate) fn check_divergences<'a>(
    spec: &JobSpec,
    tables: impl Iterator<Item = (&'a str, &'a Divergence)>,
) -> Result<()> {
    let found = Vec::from_iter(
        tables
            .filter(|(_, divergence)| divergence.response(spec) == Response::Stop)
            .take(WARNINGS_MAX),
    );
    let Some((table, first)) = found.first() else {
        return Ok(());
    };
    let names = Vec::from_iter(found.iter().map(|(name, _)| *name)).join(" ");
    Err(JobError::Fatal(format!(
        "in {table}, {}, and the log does not have the resulting rows; to repeat the rows after \
         all logged changes, run `tailwater cdc alter {job} --auto-snapshot`. Or start again from \
         the current rows with `tailwater cdc snapshot {job} {names}`, or set --on-error skip to \
         accept the difference",
        first.cause,
        job = spec.name
    )))
}

pub(crate) fn gap<T>(cause: impl std::fmt::Display) -> Result<T> {
    Err(JobError::Fatal(format!(
        "{cause}, so the capture cannot continue without a gap; to start again from the current \
         rows, run `tailwater cdc snapshot` with the table if one is named here, and otherwise \
         with --all"
    )))
}

/// Returns the error that ends a snapshot whose locks another session waits for. All queries of
/// that table would wait behind it.
pub(crate) fn snapshot_blocks_others() -> JobError {
    JobError::Unavailable(
        "the snapshot was interrupted to let another session alter or lock one of its tables"
            .to_owned(),
    )
}

/// Applies the error policy to a change. Returns the warning if it is skipped.
pub(crate) fn rejected(spec: &JobSpec, change: &str, reason: &str) -> Result<String> {
    let message = format!("cannot capture {change}: {reason}");
    match spec.on_error {
        ErrorPolicy::Stop => Err(JobError::Fatal(
            message
                + "; change that setting and resume the job, or correct the table and run \
                   `tailwater cdc snapshot`, or set --on-error skip",
        )),
        _ => Ok(message),
    }
}

/// Returns the error for a record of the state topic that cannot be parsed.
pub(crate) fn damaged(error: serde_json::Error) -> JobError {
    JobError::Fatal(format!(
        "the job's state is damaged: {error}; delete it and create a new one"
    ))
}

/// The contents of the state topic. A failed commit ends the process, so during each poll they are
/// committed.
pub(crate) struct StoredState<P, T> {
    pub(crate) position: P,
    pub(crate) tables: T,
    updated: Instant,
}

impl<P, T> StoredState<P, T>
where
    P: Clone + Default + PartialEq + Serialize + DeserializeOwned,
    T: Clone + Default + PartialEq + Serialize + DeserializeOwned,
{
    pub(crate) fn new() -> Self {
        Self {
            position: P::default(),
            tables: T::default(),
            updated: Instant::now(),
        }
    }

    pub(crate) fn restore(&mut self, record: &Record) -> Result<()> {
        let value = record.value.as_deref().unwrap_or_default();
        let restored = match record.key.as_deref() {
            Some(POSITION_KEY) => {
                serde_json::from_slice(value).map(|position| self.position = position)
            }
            Some(STATE_KEY) => serde_json::from_slice(value).map(|tables| self.tables = tables),
            _ => Ok(()),
        };
        restored.map_err(damaged)
    }

    /// Adds what has changed to the next commit.
    pub(crate) fn update(
        &mut self,
        position: &P,
        tables: &T,
        has_skipped: bool,
        outputs: &mut Outputs,
    ) {
        if *tables != self.tables {
            self.tables.clone_from(tables);
            outputs.push_state(
                STATE_KEY.into(),
                Some(serde_json::to_vec(tables).expect("the state is valid JSON")),
            );
        }
        if !outputs.is_empty()
            || has_skipped
            || *position != self.position && self.updated.elapsed() >= IDLE_COMMIT_INTERVAL
        {
            outputs.push_state(
                POSITION_KEY.into(),
                Some(serde_json::to_vec(position).expect("a position is valid JSON")),
            );
            self.position = position.clone();
            self.updated = Instant::now();
        }
    }
}
