//! Reads a Delta Lake table's `_delta_log`, to learn its schema, its files and a sink's offsets.
//!
//! Each version of a table is a commit: a numbered file with one JSON *action* on each line. A
//! checkpoint holds the result of all commits up to its version. [`LogState::load`] replays the
//! last checkpoint and the commits after it, and [`LogState::catch_up`] adds those that other
//! writers have made since.
//!
//! A sink stores each offset in a `txn` action, whose `appId` names the sink's *source* (its topic)
//! and the partition. A *rollback* is a `RESTORE` of an earlier version. It removes the sink's rows
//! but not its offsets, so the sink must warn of it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use serde_json::Value;
use tailwater_jobs::JobError;
use tailwater_source::Offsets;

use super::checkpoint;
use super::deletion_vectors::Descriptor;
use super::file_actions::{self, LoggedFile, LoggedFiles, file_name};
use super::sink_state::{SinkState, check_format, is_restore};
use crate::committer::{Rollback, STORED_FILES_MAX, TableOptions};
use crate::error::{OrFatal, Result, blocking, conflict};
use crate::location::Location;

/// The number of checkpoint files that a listing considers.
const CHECKPOINT_FILES_MAX: usize = 500_000;
/// The number of files that one cleanup deletes.
const DELETED_FILES_MAX: usize = 1000;
/// The number of other writers' commits above which the table is loaded again instead.
const CATCH_UP_COMMITS_MAX: usize = 1000;
/// The number of commits before a checkpoint that are searched for a `RESTORE`.
const SEARCHED_COMMITS_MAX: usize = 1000;
const ACTION_BYTES_MAX: usize = 4 << 20;
/// The number of digits of the version that starts a file's name.
const VERSION_DIGITS: usize = 20;
/// A name is ignored if the part after its version has this length or more.
const SUFFIX_BYTES_LIMIT: usize = 64;

pub(crate) fn commit_name(version: u64) -> String {
    format!("_delta_log/{version:020}.json")
}

/// Parses the lines of a commit.
pub(super) fn actions(bytes: &[u8]) -> impl Iterator<Item = Result<Value>> {
    let lines = bytes
        .split(|byte| *byte == b'\n')
        .filter(|line| !line.trim_ascii().is_empty());
    lines.map(|line| match line.len() {
        0..=ACTION_BYTES_MAX => serde_json::from_slice(line).or_fatal("read the Delta log"),
        size => Err(JobError::Fatal(format!(
            "the Delta log has an action of {size} bytes"
        ))),
    })
}

/// The parts of the name of a file in the log.
struct LogName<'a> {
    version: u64,
    /// What follows the first dot, such as `checkpoint.parquet`.
    suffix: &'a str,
}

/// Splits the name of a file in the log into its version and the rest.
fn split_name(name: &str) -> Option<LogName<'_>> {
    let (version, rest) = name.split_once('.').filter(|(version, rest)| {
        version.len() == VERSION_DIGITS && rest.len() < SUFFIX_BYTES_LIMIT
    })?;
    Some(LogName {
        version: version.parse::<i64>().ok()?.try_into().ok()?,
        suffix: rest,
    })
}

/// The files that define the latest version of a table.
#[derive(Default)]
pub(crate) struct LogSegment {
    /// The parts of the last complete checkpoint.
    pub checkpoint: Vec<String>,
    /// The versions of the commits after it.
    pub commits: std::ops::Range<u64>,
}

impl LogSegment {
    /// Lists the log, ignoring files that were written at or after `before_ms`.
    pub(crate) async fn list(location: &Location, before_ms: i64) -> Result<Self> {
        let mut segment = Self::default();

        // Collect the names of checkpoint files by version and by their checkpoint's number of
        // parts.
        let mut parts = BTreeMap::<_, Vec<_>>::new();
        let mut count = 0;
        let visit = |name: &str, file: &object_store::ObjectMeta| {
            if file.last_modified.timestamp_millis() >= before_ms {
                return;
            }
            let Some(LogName { version, suffix }) = split_name(name) else {
                return;
            };
            let part_count = match suffix.split('.').collect::<Vec<_>>()[..] {
                ["json"] => None,
                ["checkpoint", "parquet"] => Some(1),
                ["checkpoint", _, part_count, "parquet"] => part_count.parse::<usize>().ok(),
                _ => return,
            };
            segment.commits.end = segment.commits.end.max(version + 1);
            if let Some(part_count) = part_count
                && count < CHECKPOINT_FILES_MAX
            {
                count += 1;
                parts
                    .entry((version, part_count))
                    .or_default()
                    .push(format!("_delta_log/{name}"));
            }
        };
        location.list("_delta_log", visit).await?;

        // Use the newest checkpoint that has all its parts.
        if let Some(((version, _), names)) = parts
            .into_iter()
            .rfind(|((_, part_count), names)| names.len() == *part_count)
        {
            segment.checkpoint = names;
            segment.commits.start = version + 1;
        }
        Ok(segment)
    }
}

/// Deletes the log before the last checkpoint that is older than `before_ms`, oldest first.
pub(crate) async fn clean_up(location: &Location, before_ms: i64) -> Result<()> {
    // The checkpoint's version is the one before the segment's first commit.
    let segment = LogSegment::list(location, before_ms).await?;
    let Some(first_kept) = segment.commits.start.checked_sub(1) else {
        return Ok(());
    };

    // The listing has no order, so keep the oldest names seen so far.
    let mut expired = BTreeSet::new();
    let visit = |name: &str, _: &_| {
        if split_name(name).is_some_and(|parts| parts.version < first_kept) {
            expired.insert(format!("_delta_log/{name}"));
        }
        if expired.len() > DELETED_FILES_MAX {
            expired.pop_last();
        }
    };
    location.list("_delta_log", visit).await?;

    for name in expired {
        location.delete(&name).await?;
    }
    Ok(())
}

/// The table state that a writer needs.
#[derive(Clone, Default)]
pub(super) struct LogState {
    /// The start of the `appId` of this sink's `txn` actions. The partition's number follows.
    pub app_prefix: String,
    pub next_version: u64,
    /// The first version that no checkpoint covers.
    pub checkpoint_end: u64,
    /// The last actions of these kinds, or null if the table does not exist.
    pub protocol: Value,
    pub metadata: Value,
    pub offsets: Offsets,
    pub sink: SinkState,
    /// The `appId` of the `txn` action with which a sink in overwrite mode records that it has
    /// replaced the table's rows. It is `None` once the log has that action, and in other modes.
    pub missing_marker: Option<String>,
    /// The data files by name, unless the sink only appends or they are too many.
    pub files: Option<Arc<LoggedFiles>>,
}

impl LogState {
    /// Reads the table's latest state from its last checkpoint and the commits after it.
    pub(super) async fn load(location: &Location, options: &TableOptions) -> Result<Self> {
        let LogSegment {
            checkpoint,
            commits,
        } = LogSegment::list(location, i64::MAX).await?;
        let mut state = Self {
            app_prefix: format!("tailwater.{}.", options.source),
            sink: SinkState::new(&options.source),
            missing_marker: options.overwrite_marker(),
            files: options.removes_files.then(Arc::default),
            next_version: commits.start,
            checkpoint_end: commits.start,
            ..Self::default()
        };

        for name in checkpoint {
            let bytes = location.get(&name).await?;
            state = blocking(move || {
                checkpoint::read(bytes, state.files.is_some(), |lines| state.apply(lines))
                    .map(|()| state)
            })
            .await?;
        }
        if let Some(rollback) = state.rollback_in_checkpoint(location).await? {
            state.sink.count(rollback);
        }

        for version in commits {
            state = state
                .with_commit(location.get(&commit_name(version)).await?)
                .await?;
        }
        Ok(state)
    }

    /// Returns the rollback since this source's last commit. It matters only if the sink continues
    /// from stored offsets, because a rollback removes rows but leaves the offsets.
    pub(super) fn rollback(&self) -> Option<Rollback> {
        let continues = !self.offsets.is_empty() && self.missing_marker.is_none();
        if continues {
            self.sink.rollback()
        } else {
            None
        }
    }

    /// Looks for a `RESTORE` among the commits that the checkpoint covers, because a checkpoint has
    /// no `commitInfo` to show it. The search goes back to the last commit of a sink.
    async fn rollback_in_checkpoint(&self, location: &Location) -> Result<Option<Rollback>> {
        let is_counting = self.sink.is_counting();
        if self.offsets.is_empty() && !is_counting {
            return Ok(None);
        }

        for version in (0..self.checkpoint_end).rev().take(SEARCHED_COMMITS_MAX) {
            let Some(bytes) = location.get_optional(&commit_name(version)).await? else {
                break;
            };
            let prefix = self.app_prefix.clone();
            // The result is `None` if the commit is neither a `RESTORE` nor a sink's.
            let inspection = blocking(move || {
                let is_from_sink = |action: &Value| {
                    if is_counting {
                        SinkState::has_counts(action)
                    } else {
                        action["txn"]["appId"]
                            .as_str()
                            .is_some_and(|id| id.starts_with(&prefix))
                    }
                };
                let found = actions(&bytes)
                    .flatten()
                    .find(|action| is_restore(action) || is_from_sink(action));
                Ok(found.as_ref().map(is_restore))
            });
            if let Some(is_restored) = inspection.await? {
                return Ok(is_restored.then_some(Rollback::Certain));
            }
        }

        // The log was cleaned up, or the search reached its limit.
        Ok(Some(Rollback::Possible))
    }

    /// Applies the commits of other writers.
    pub(super) async fn catch_up(
        mut self,
        location: &Location,
        options: &TableOptions,
    ) -> Result<Self> {
        // Load the table again if the last known commit is gone. A cleanup may have deleted the
        // following commits too, so a missing next version would not prove that this state is
        // current.
        if self.next_version == 0 || !location.exists(&commit_name(self.next_version - 1)).await? {
            return Self::load(location, options).await;
        }

        for _ in 0..CATCH_UP_COMMITS_MAX {
            match location
                .get_optional(&commit_name(self.next_version))
                .await?
            {
                Some(bytes) => self = self.with_commit(bytes).await?,
                None => return Ok(self),
            }
        }
        Err(conflict())
    }

    /// Applies the commit of the next version.
    pub(super) async fn with_commit(mut self, bytes: Bytes) -> Result<Self> {
        self.next_version += 1;
        blocking(move || self.apply(&bytes).map(|()| self)).await
    }

    /// Applies the actions of a commit, or of a part of a checkpoint.
    fn apply(&mut self, lines: &[u8]) -> Result<()> {
        for action in actions(lines) {
            let action = action?;
            check_format(&action)?;
            self.sink.apply(&action);

            if action["protocol"].is_object() {
                self.protocol = action["protocol"].clone();
            } else if action["metaData"].is_object() {
                self.metadata = action["metaData"].clone();
            } else if let Some(files) = &mut self.files
                && action["add"].is_object()
            {
                let file = LoggedFile::parse(&action["add"])?;
                Arc::make_mut(files).insert(file.stored.name.clone(), Arc::new(file));
                // Stop tracking the files once there are too many.
                self.files.take_if(|files| files.len() > STORED_FILES_MAX);
            } else if let Some(files) = &mut self.files
                && let Some(name) = file_name(&action["remove"])
            {
                // The file stays if it has been added again with another deletion vector.
                let removed = file_actions::vector(&action["remove"])?.map(|vector| vector.id());
                if let Some(file) = files.get(&name)
                    && file.vector.as_ref().map(Descriptor::id) == removed
                {
                    Arc::make_mut(files).remove(&name);
                }
            } else {
                self.apply_txn(&action)?;
            }
        }
        Ok(())
    }

    /// Applies an action if it is a `txn` with the overwrite marker or with one of the sink's
    /// offsets.
    fn apply_txn(&mut self, action: &Value) -> Result<()> {
        let Some(app_id) = action["txn"]["appId"].as_str() else {
            return Ok(());
        };
        if self.missing_marker.as_deref() == Some(app_id) {
            self.missing_marker = None;
        } else if let Some(partition) = app_id.strip_prefix(&self.app_prefix) {
            let (Ok(partition), Some(offset)) =
                (partition.parse(), action["txn"]["version"].as_i64())
            else {
                return Err(action).or_fatal("read the offset in the Delta log");
            };
            self.offsets.insert(partition, offset);
        }
        Ok(())
    }

    /// Rejects a table from which other engines may remove the offsets of an idle sink.
    pub(super) fn check_offset_retention(&self) -> Result<()> {
        const PROPERTY: &str = "delta.setTransactionRetentionDuration";
        if self.metadata["configuration"][PROPERTY].is_null() {
            Ok(())
        } else {
            Err(JobError::Fatal(format!(
                "the table sets {PROPERTY}, which lets the sink's offsets expire and its rows \
                 repeat; unset it, or use a new table if the sink has not committed for that long"
            )))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sink_state_of_a_newer_format_is_rejected() {
        let mut state = LogState {
            app_prefix: "tailwater.orders.".to_owned(),
            ..LogState::default()
        };
        let current = br#"{"txn":{"appId":"tailwater-state.format-version","version":1}}"#;
        assert!(state.apply(current).is_ok());

        let newer = br#"{"txn":{"appId":"tailwater-state.format-version","version":2}}"#;
        let error = state.apply(newer).unwrap_err();
        assert!(error.to_string().contains("format version 2"), "{error}");
    }
}
