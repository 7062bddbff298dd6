//! The files in `_delta_log`, and the state that results from replaying them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use percent_encoding::percent_decode_str;
use serde_json::Value;
use tailwater_jobs::JobError;
use tailwater_source::Offsets;
use tailwater_table::KEY;

use super::checkpoint;
use super::sink_state::{SinkState, is_restore};
use crate::committer::{Rollback, STORED_FILES_MAX, StoredFile, TableOptions};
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

/// Splits the name of a file in the log into its version and the rest.
fn split_name(name: &str) -> Option<(u64, &str)> {
    let (version, rest) = name
        .split_once('.')
        .filter(|(version, rest)| version.len() == 20 && rest.len() < 64)?;
    Some((version.parse::<i64>().ok()?.try_into().ok()?, rest))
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
        let mut parts = BTreeMap::<_, Vec<_>>::new();
        let mut count = 0;
        let visit = |name: &str, file: &object_store::ObjectMeta| {
            let Some((version, rest)) =
                split_name(name).filter(|_| file.last_modified.timestamp_millis() < before_ms)
            else {
                return;
            };
            let total = match rest.split('.').collect::<Vec<_>>()[..] {
                ["json"] => None,
                ["checkpoint", "parquet"] => Some(1),
                ["checkpoint", _, total, "parquet"] => total.parse::<usize>().ok(),
                _ => return,
            };
            segment.commits.end = segment.commits.end.max(version + 1);
            if let Some(total) = total.filter(|_| count < CHECKPOINT_FILES_MAX) {
                count += 1;
                parts
                    .entry((version, total))
                    .or_default()
                    .push(format!("_delta_log/{name}"));
            }
        };
        location.list("_delta_log", visit).await?;
        if let Some(((version, _), names)) = parts
            .into_iter()
            .rfind(|((_, total), names)| names.len() == *total)
        {
            segment.checkpoint = names;
            segment.commits.start = version + 1;
        }
        Ok(segment)
    }
}

/// Deletes the log before the last checkpoint that is older than `before_ms`, oldest first.
pub(crate) async fn clean_up(location: &Location, before_ms: i64) -> Result<()> {
    let Some(first_kept) = LogSegment::list(location, before_ms)
        .await?
        .commits
        .start
        .checked_sub(1)
    else {
        return Ok(());
    };
    let mut expired = BTreeSet::new();
    let visit = |name: &str, _: &_| {
        if split_name(name).is_some_and(|(version, _)| version < first_kept) {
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

/// Returns the unescaped path of an `add` or `remove` action. Writers differ in which characters they encode.
pub(super) fn file_name(action: &Value) -> Option<String> {
    Some(
        percent_decode_str(action["path"].as_str()?)
            .decode_utf8_lossy()
            .into_owned(),
    )
}

fn stored_file(add: &Value) -> Option<StoredFile> {
    let text = |value: &Value| value.as_str().map(str::to_owned);
    let stats: Value = add["stats"]
        .as_str()
        .and_then(|it| it.parse().ok())
        .unwrap_or_default();
    let values = add["partitionValues"].as_object().into_iter().flatten();
    let mut constants = Vec::from_iter(
        values.map(|(name, value)| (name.clone(), text(value).filter(|it| !it.is_empty()))),
    );
    constants.sort();
    let bounds = text(&stats["minValues"][KEY]).zip(text(&stats["maxValues"][KEY]));
    Some(StoredFile {
        name: file_name(add)?,
        reference: add["path"].as_str()?.into(),
        size_bytes: add["size"].as_u64()?,
        rows: stats["numRecords"].as_u64().unwrap_or(0),
        partition: format!("{constants:?}"),
        constants,
        key_bounds: bounds.filter(|_| stats["nullCount"][KEY] == 0),
    })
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
    /// The `appId` that marks the table as overwritten, until the log has it.
    pub missing_marker: Option<String>,
    /// The data files by name, unless the sink only appends or they are too many.
    pub files: Option<Arc<BTreeMap<String, Arc<StoredFile>>>>,
}

impl LogState {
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

    /// Returns the rollback that follows the offsets, which it does not undo.
    pub(super) fn rollback(&self) -> Option<Rollback> {
        let continues = !self.offsets.is_empty() && self.missing_marker.is_none();
        self.sink.rollback().filter(|_| continues)
    }

    /// Searches the commits that the checkpoint covers, back to the last one of a sink, because it has no `commitInfo`.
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
            let last = blocking(move || {
                let is_from_sink = |it: &Value| {
                    if is_counting {
                        SinkState::has_counts(it)
                    } else {
                        it["txn"]["appId"]
                            .as_str()
                            .is_some_and(|id| id.starts_with(&prefix))
                    }
                };
                let found = actions(&bytes)
                    .flatten()
                    .find(|it| is_restore(it) || is_from_sink(it));
                Ok(found.as_ref().map(is_restore))
            });
            if let Some(is_restored) = last.await? {
                return Ok(is_restored.then_some(Rollback::Certain));
            }
        }
        Ok(Some(Rollback::Possible))
    }

    /// Applies the commits of other writers.
    pub(super) async fn catch_up(
        mut self,
        location: &Location,
        options: &TableOptions,
    ) -> Result<Self> {
        // Unless the previous commit exists, the next version may be free only because the log was cleaned up.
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

    pub(super) async fn with_commit(mut self, bytes: Bytes) -> Result<Self> {
        self.next_version += 1;
        blocking(move || self.apply(&bytes).map(|()| self)).await
    }

    fn apply(&mut self, lines: &[u8]) -> Result<()> {
        for action in actions(lines) {
            let action = action?;
            self.sink.apply(&action);
            if action["protocol"].is_object() {
                self.protocol = action["protocol"].clone();
            } else if action["metaData"].is_object() {
                self.metadata = action["metaData"].clone();
            } else if let (Some(files), true) = (&mut self.files, action["add"].is_object()) {
                let file = stored_file(&action["add"])
                    .ok_or("a file has no path or size")
                    .or_fatal("read the Delta log")?;
                Arc::make_mut(files).insert(file.name.clone(), Arc::new(file));
                self.files.take_if(|files| files.len() > STORED_FILES_MAX);
            } else if let (Some(files), Some(name)) =
                (&mut self.files, file_name(&action["remove"]))
            {
                Arc::make_mut(files).remove(&name);
            } else if self
                .missing_marker
                .as_ref()
                .is_some_and(|it| action["txn"]["appId"] == *it)
            {
                self.missing_marker = None;
            } else if let Some(partition) = action["txn"]["appId"]
                .as_str()
                .and_then(|id| id.strip_prefix(&self.app_prefix))
            {
                let entry = partition
                    .parse()
                    .ok()
                    .zip(action["txn"]["version"].as_i64());
                let (partition, offset) = entry
                    .ok_or(&action)
                    .or_fatal("read the offset in the Delta log")?;
                self.offsets.insert(partition, offset);
            }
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
                "the table sets {PROPERTY}, which lets the sink's offsets expire and its rows repeat; unset it, or use a new table if the sink has not committed for that long"
            )))
        }
    }

    /// Rejects a table whose writers must do more than add and remove files.
    pub(super) fn check_protocol(&self) -> Result<()> {
        let mut features = self.protocol["writerFeatures"]
            .as_array()
            .into_iter()
            .flatten();
        match self.protocol["minWriterVersion"].as_i64() {
            Some(1 | 2) => Ok(()),
            Some(7)
                if features.all(|feature| feature == "appendOnly" || feature == "invariants") =>
            {
                Ok(())
            }
            _ => Err(JobError::Fatal(format!(
                "sinks support Delta writer version 2, but the table needs {}",
                self.protocol
            ))),
        }
    }
}
