//! The checksums that a job keeps of its tables.
//!
//! **Invariant:** each has exactly the changes before the job's position, including skipped ones, and is committed with it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tailwater_client::Record;
use tailwater_jobs::Outputs;

use super::checksum::Checksum;
use super::types::{Cell, Definition};
use crate::Result;
use crate::envelope::Change;
use crate::recovery::{Divergence, damaged};

/// Each table has its own key in the state topic, because most commits change few of them.
const KEY_PREFIX: &str = "checksum/";

#[derive(Serialize, Deserialize)]
pub(super) struct TableChecksum {
    pub(super) checksum: Checksum,
    /// The end of the table's last snapshot or comparison, in Unix milliseconds.
    pub(super) compared_ms: u64,
}

/// All collections have `DATABASE.TABLE` as their key.
#[derive(Default)]
pub(super) struct Checksums {
    tables: BTreeMap<String, TableChecksum>,
    uncommitted: BTreeSet<String>,
    /// The rows so far of the snapshot's current table.
    snapshot: Checksum,
}

impl Checksums {
    pub(super) fn restore(&mut self, record: &Record) -> Result<()> {
        let key = record.key.as_deref().unwrap_or_default();
        let Some(name) = key.strip_prefix(KEY_PREFIX.as_bytes()) else {
            return Ok(());
        };
        let name = String::from_utf8_lossy(name).into_owned();
        match &record.value {
            Some(value) => self
                .tables
                .insert(name, serde_json::from_slice(value).map_err(damaged)?),
            None => self.tables.remove(&name),
        };
        Ok(())
    }

    /// Adds what has changed to the next commit.
    pub(super) fn flush(&mut self, outputs: &mut Outputs) {
        for name in std::mem::take(&mut self.uncommitted) {
            let value = self.tables.get(&name);
            outputs.push_state(
                format!("{KEY_PREFIX}{name}").into(),
                value.map(|it| serde_json::to_vec(it).expect("a checksum is valid JSON")),
            );
        }
    }

    pub(super) fn get(&self, name: &str) -> Option<&TableChecksum> {
        self.tables.get(name)
    }

    fn modify(&mut self, name: &str, change: impl FnOnce(&mut TableChecksum)) {
        if let Some(table) = self.tables.get_mut(name) {
            change(table);
            if !self.uncommitted.contains(name) {
                self.uncommitted.insert(name.to_owned());
            }
        }
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(&str) -> bool) {
        let removed = self.tables.extract_if(.., |name, _| !is_kept(name));
        self.uncommitted.extend(removed.map(|it| it.0));
    }

    /// Notes the columns of a table's following changes.
    pub(super) fn define(&mut self, name: &str, definition: &Definition) {
        self.modify(name, |it| it.checksum.retain_columns(definition));
    }

    pub(super) fn apply(
        &mut self,
        name: &str,
        definition: &Definition,
        change: &Change<Vec<Cell<'_>>>,
    ) {
        match change {
            Change::Read(_) => self.snapshot.apply(definition, change),
            _ => self.modify(name, |it| it.checksum.apply(definition, change)),
        }
    }

    pub(super) fn note_compared(&mut self, name: &str) {
        self.modify(name, |it| it.compared_ms = tailwater_service::now_ms());
    }

    /// Starts a table's checksum from the snapshot, after which its topic has only those rows.
    pub(super) fn end_snapshot(&mut self, name: &str) {
        let table = TableChecksum {
            checksum: std::mem::take(&mut self.snapshot),
            compared_ms: tailwater_service::now_ms(),
        };
        self.tables.insert(name.to_owned(), table);
        self.uncommitted.insert(name.to_owned());
    }

    /// Ends a snapshot that has repeated a table's rows without a TRUNCATE. Returns the mismatch that it has not repaired.
    pub(super) fn end_repeated_snapshot(&mut self, name: &str) -> Option<Divergence> {
        let snapshot = std::mem::take(&mut self.snapshot);
        let mismatch = self.get(name)?.checksum.compare_keys(&snapshot);
        self.modify(name, |it| it.checksum.replace_columns(snapshot));
        self.note_compared(name);
        mismatch
    }
}
