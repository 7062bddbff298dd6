//! Stores a sink's state, other than its offsets, in a Delta Lake table's `txn` actions. Each such
//! action maps an `appId` to one number, its `version`.
//!
//! | `appId`, after `tailwater-state.` | `version` |
//! |---|---|
//! | `format-version` | The version of the sinks' state, if it is not 1 |
//! | `restores` | The number of `RESTORE` commits that any sink has seen |
//! | `gaps` | How often a sink could not search all commits for a `RESTORE` |
//! | `SOURCE.restores`, `SOURCE.gaps` | Both counts at the last commit for `SOURCE` |
//! | `SOURCE.PARTITION.INDEX` | One number of a partition's fingerprint |
//!
//! A *source* is a topic that a sink copies. A *fingerprint* is six numbers that summarize what was
//! read from a partition, and reveal a log that has been replaced.
//!
//! A `RESTORE` removes a sink's rows but not its offsets, so the sink must warn of it. It does so
//! if the table's count exceeds its source's. The counts are needed because a checkpoint omits the
//! `commitInfo` action that shows a `RESTORE`. With them, a sink only has to search the commits
//! since the last commit of any sink.

use std::collections::BTreeMap;

use serde_json::Value;
use tailwater_source::Fingerprints;

use crate::committer::{Rollback, SINK_STATE_FORMAT};
use crate::error::Result;

const PREFIX: &str = "tailwater-state.";
const FORMAT_VERSION: &str = "format-version";
const RESTORES: &str = "restores";
const GAPS: &str = "gaps";
/// The value of all numbers of a fingerprint that has been removed.
const REMOVED: i64 = -1;
/// The count of numbers that make up a fingerprint.
const FINGERPRINT_NUMBERS: usize = 6;

/// The table's counts, and the entries of one source.
#[derive(Clone, Default)]
pub(super) struct SinkState {
    /// The start of this source's `appId`s, after [`PREFIX`].
    own_prefix: String,
    /// The versions by `appId`, after [`PREFIX`].
    entries: BTreeMap<String, i64>,
}

impl SinkState {
    pub(super) fn new(source: &str) -> Self {
        Self {
            own_prefix: format!("{source}."),
            entries: BTreeMap::new(),
        }
    }

    /// Returns whether `action` is from a sink that has counted all earlier restores.
    pub(super) fn has_counts(action: &Value) -> bool {
        key(action) == Some(RESTORES)
    }

    /// Returns whether a sink has stored its counts.
    pub(super) fn is_counting(&self) -> bool {
        self.entries.contains_key(RESTORES)
    }

    /// Applies any action of the log.
    pub(super) fn apply(&mut self, action: &Value) {
        if is_restore(action) {
            self.count(Rollback::Certain);
        } else if let Some(key) = key(action)
            && let Some(version) = action["txn"]["version"].as_i64()
            && (key == RESTORES || key == GAPS || key.starts_with(&self.own_prefix))
        {
            self.entries.insert(key.to_owned(), version);
        }
    }

    /// Counts a rollback that follows the last commit of any sink.
    pub(super) fn count(&mut self, rollback: Rollback) {
        let count = self.entries.entry(counter(rollback).to_owned());
        let count = count.or_default();
        *count = count.saturating_add(1);
    }

    /// Returns the most serious rollback that has been counted since this source's last commit.
    pub(super) fn rollback(&self) -> Option<Rollback> {
        let is_new = |name| self.get(name) > self.get(&format!("{}{name}", self.own_prefix));
        [Rollback::Certain, Rollback::Possible]
            .into_iter()
            .find(|rollback| is_new(counter(*rollback)))
    }

    pub(super) fn fingerprints(&self) -> Fingerprints {
        let stored = self.stored_fingerprints().into_iter();
        stored
            .filter(|(_, numbers)| *numbers != [REMOVED; FINGERPRINT_NUMBERS])
            .map(|(partition, numbers)| (partition, numbers.into()))
            .collect()
    }

    /// Returns the `appId`s and versions for the commit that follows this state.
    pub(super) fn changes(&self, fingerprints: &Fingerprints) -> Vec<(String, i64)> {
        // A `txn` entry cannot be deleted, so mark the fingerprints that are gone as removed.
        let mut wanted = self.stored_fingerprints();
        for numbers in wanted.values_mut() {
            *numbers = [REMOVED; FINGERPRINT_NUMBERS];
        }
        for (&partition, &fingerprint) in fingerprints {
            wanted.insert(partition, fingerprint.into());
        }

        // Store this source's entries only where they change.
        let own = &self.own_prefix;
        let mut changes = Vec::new();
        for (partition, numbers) in wanted {
            for (index, number) in numbers.into_iter().enumerate() {
                changes.push((format!("{own}{partition}.{index}"), number));
            }
        }
        for name in [RESTORES, GAPS] {
            changes.push((format!("{own}{name}"), self.get(name)));
        }
        changes.retain(|(key, version)| self.entries.get(key) != Some(version));

        // Store the table's counts in every commit. A later search for restores stops there.
        for name in [RESTORES, GAPS] {
            changes.push((name.to_owned(), self.get(name)));
        }
        changes
            .into_iter()
            .map(|(key, version)| (format!("{PREFIX}{key}"), version))
            .collect()
    }

    fn get(&self, key: &str) -> i64 {
        self.entries.get(key).copied().unwrap_or(0)
    }

    fn stored_fingerprints(&self) -> BTreeMap<i32, [i64; FINGERPRINT_NUMBERS]> {
        let partitions = self.entries.keys().filter_map(|key| {
            let partition = key.strip_prefix(&self.own_prefix)?.strip_suffix(".0")?;
            partition.parse::<i32>().ok()
        });
        let number =
            |partition, index| self.get(&format!("{}{partition}.{index}", self.own_prefix));
        partitions
            .map(|partition| {
                (
                    partition,
                    std::array::from_fn(|index| number(partition, index)),
                )
            })
            .collect()
    }
}

/// Fails if an action of the log gives the sinks' state a newer format.
pub(super) fn check_format(action: &Value) -> Result<()> {
    if key(action) == Some(FORMAT_VERSION)
        && let Some(version) = action["txn"]["version"].as_u64()
    {
        SINK_STATE_FORMAT.check(u32::try_from(version).unwrap_or(u32::MAX))?;
    }
    Ok(())
}

pub(super) fn is_restore(action: &Value) -> bool {
    action["commitInfo"]["operation"] == "RESTORE"
}

fn key(action: &Value) -> Option<&str> {
    action["txn"]["appId"].as_str()?.strip_prefix(PREFIX)
}

fn counter(rollback: Rollback) -> &'static str {
    match rollback {
        Rollback::Certain => RESTORES,
        Rollback::Possible => GAPS,
    }
}
