//! What a capture stores in order to continue, and the errors that stop it.

use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tailwater_analytics_api::{ErrorPolicy, JobSpec};
use tailwater_client::Record;
use tailwater_jobs::{JobError, Outputs};

use crate::Result;

const POSITION_KEY: &[u8] = b"position";
const STATE_KEY: &[u8] = b"tables";
/// The time between commits of a position that has moved without any records.
const IDLE_COMMIT_INTERVAL: Duration = Duration::from_secs(1);
pub(crate) const WARNINGS_MAX: usize = 10;

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Stage {
    /// A snapshot will cover the table's changes so far.
    Pending,
    /// The topic has part of a snapshot. The next one will cover the changes so far, except the removal of those rows.
    Partial,
    Streaming,
}

/// The reason why a topic may differ from its table until the next snapshot.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Divergence {
    pub(crate) cause: String,
    /// Whether the topic may have keys that the table has lost, so that the snapshot must start with a TRUNCATE.
    pub(crate) removes_keys: bool,
}

impl Divergence {
    pub(crate) fn new(cause: impl Into<String>, removes_keys: bool) -> Self {
        Self {
            cause: cause.into(),
            removes_keys,
        }
    }
}

pub(crate) fn gap<T>(cause: impl std::fmt::Display) -> Result<T> {
    Err(JobError::Fatal(format!(
        "{cause}, so the capture cannot continue without a gap; to start again from the current rows, run `tailwater cdc snapshot` with the table if one is named here, and otherwise with --all"
    )))
}

/// Returns the error that ends a snapshot whose locks another session waits for. All queries of that table would wait behind it.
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
                + "; change that setting and resume the job, or correct the table and run `tailwater cdc snapshot`, or set --on-error skip",
        )),
        _ => Ok(message),
    }
}

/// The contents of the state topic. A failed commit ends the process, so during each poll they are committed.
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
            Some(POSITION_KEY) => serde_json::from_slice(value).map(|it| self.position = it),
            Some(STATE_KEY) => serde_json::from_slice(value).map(|it| self.tables = it),
            _ => Ok(()),
        };
        restored.map_err(|error| {
            JobError::Fatal(format!(
                "the job's state is damaged: {error}; delete it and create a new one"
            ))
        })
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
            (self.position, self.updated) = (position.clone(), Instant::now());
        }
    }
}
