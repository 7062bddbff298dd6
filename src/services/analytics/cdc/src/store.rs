//! The records of a capture's state topic: one for the position, and one for each table.
//!
//! They are committed in the transaction that has the changes which they cover. A failed commit
//! ends the process, so a record that has been pushed counts as committed at the next poll.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde::Serialize;
use serde::de::DeserializeOwned;
use tailwater_client::Record;
use tailwater_jobs::{JobError, Outputs};
use twox_hash::XxHash64;

use crate::Result;

const POSITION_KEY: &str = "log-position";
pub(crate) const TABLE_KEY_PREFIX: &str = "table/";
/// The time between commits of a position that has moved without any records.
const IDLE_COMMIT_INTERVAL: Duration = Duration::from_secs(1);

/// A capture's position `P` in the log, and the state `T` of each table by its name.
///
/// A commit costs only the tables that have been borrowed mutably since the last one.
pub(crate) struct Store<P, T> {
    committed_position: Option<P>,
    position_committed_at: Instant,
    tables: BTreeMap<String, T>,
    /// The tables that may differ from their records.
    dirty: BTreeSet<String>,
    /// The hash of each table's last record.
    hashes: BTreeMap<String, u64>,
}

fn parse<T: DeserializeOwned>(json: &[u8]) -> Result<T> {
    serde_json::from_slice(json).map_err(|error| {
        JobError::Fatal(format!(
            "the job's state is corrupt: {error}; delete the job and create a new one"
        ))
    })
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the state is valid JSON")
}

impl<P, T> Store<P, T>
where
    P: Clone + PartialEq + Serialize + DeserializeOwned,
    T: Serialize + DeserializeOwned,
{
    pub(crate) fn new() -> Self {
        Self {
            committed_position: None,
            position_committed_at: Instant::now(),
            tables: BTreeMap::new(),
            dirty: BTreeSet::new(),
            hashes: BTreeMap::new(),
        }
    }

    /// Applies a record of the state topic.
    pub(crate) fn restore(&mut self, record: &Record) -> Result<()> {
        let key = String::from_utf8_lossy(record.key.as_deref().unwrap_or_default());
        let value = record.value.as_deref();
        if key == POSITION_KEY {
            self.committed_position = value.map(parse).transpose()?;
        } else if let Some(name) = key.strip_prefix(TABLE_KEY_PREFIX) {
            if let Some(json) = value {
                self.tables.insert(name.to_owned(), parse(json)?);
                self.hashes
                    .insert(name.to_owned(), XxHash64::oneshot(0, json));
            } else {
                self.tables.remove(name);
                self.hashes.remove(name);
            }
        }
        Ok(())
    }

    /// Returns the position of the last commit, or `None` before the first.
    pub(crate) fn committed_position(&self) -> Option<&P> {
        self.committed_position.as_ref()
    }

    pub(crate) fn tables(&self) -> &BTreeMap<String, T> {
        &self.tables
    }

    pub(crate) fn table_mut(&mut self, name: &str) -> Option<&mut T> {
        let table = self.tables.get_mut(name)?;
        if !self.dirty.contains(name) {
            self.dirty.insert(name.to_owned());
        }
        Some(table)
    }

    pub(crate) fn insert(&mut self, name: &str, table: T) {
        self.dirty.insert(name.to_owned());
        self.tables.insert(name.to_owned(), table);
    }

    pub(crate) fn remove(&mut self, name: &str) -> Option<T> {
        self.dirty.insert(name.to_owned());
        self.tables.remove(name)
    }

    /// Adds what has changed to the next commit. With `has_skipped`, the position is committed even
    /// without records, because the count of skipped changes is.
    pub(crate) fn flush(&mut self, position: Option<&P>, has_skipped: bool, outputs: &mut Outputs) {
        for name in std::mem::take(&mut self.dirty) {
            let key = format!("{TABLE_KEY_PREFIX}{name}");
            let json = self.tables.get(&name).map(to_json);
            let hash = json.as_ref().map(|json| XxHash64::oneshot(0, json));
            let previous_hash = match hash {
                Some(hash) => self.hashes.insert(name, hash),
                None => self.hashes.remove(&name),
            };
            if hash != previous_hash {
                outputs.push_state(key.into(), json);
            }
        }

        let has_moved = position != self.committed_position.as_ref();
        let is_due = self.position_committed_at.elapsed() >= IDLE_COMMIT_INTERVAL;
        if has_moved && (is_due || has_skipped || !outputs.is_empty()) {
            outputs.push_state(POSITION_KEY.into(), position.map(to_json));
            self.committed_position = position.cloned();
            self.position_committed_at = Instant::now();
        }
    }
}
