//! The checksums that a job keeps of its tables.
//!
//! **Invariant:** each has exactly the changes before the job's position, including skipped ones,
//! and is committed with it.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tailwater_client::Record;
use tailwater_jobs::Outputs;

use super::catalog::TableInfo;
use super::checksum::Checksum;
use super::row_hashes::{HashedChange, TransactionRows};
use super::types::{Cell, Definition};
use crate::Result;
use crate::envelope::Change;
use crate::recovery::damaged;

/// Each table has its own key in the state topic, because most commits change few of them.
const KEY_PREFIX: &str = "checksum/";

#[derive(Serialize, Deserialize)]
pub(super) struct TableChecksum {
    pub(super) checksum: Checksum,
    /// The end of the table's last snapshot or comparison, in Unix milliseconds.
    pub(super) compared_ms: u64,
    /// When the job last read DDL for the table, if that was later.
    pub(super) altered_ms: Option<u64>,
}

/// All collections have `DATABASE.TABLE` as their key.
pub(super) struct Checksums {
    tables: BTreeMap<String, TableChecksum>,
    uncommitted: BTreeSet<String>,
    /// The rows so far of the snapshot's current table.
    snapshot: Checksum,
    /// `None` unless the server logs cascades.
    transaction: Option<TransactionRows>,
}

impl Checksums {
    pub(super) fn new(logs_cascades: bool) -> Self {
        Self {
            tables: BTreeMap::new(),
            uncommitted: BTreeSet::new(),
            snapshot: Checksum::default(),
            transaction: logs_cascades.then(TransactionRows::default),
        }
    }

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
                value.map(|entry| serde_json::to_vec(entry).expect("a checksum is valid JSON")),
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
        self.uncommitted.extend(removed.map(|(name, _)| name));
    }

    /// Notes the columns of a table's following changes.
    pub(super) fn define(&mut self, name: &str, definition: &Definition) {
        self.modify(name, |entry| entry.checksum.retain_columns(definition));
    }

    pub(super) fn apply(
        &mut self,
        name: &str,
        definition: &Definition,
        change: &Change<Vec<Cell<'_>>>,
    ) {
        let hashed = self.hash(name, definition, change);
        match change {
            Change::Read(_) => self.snapshot.apply(definition, &hashed),
            Change::Truncate => self.modify(name, |entry| entry.checksum.clear()),
            _ => self.modify(name, |entry| entry.checksum.apply(definition, &hashed)),
        }
    }

    /// Hashes the next change. After a restart, it must also see those of the open transaction that
    /// were already applied.
    pub(super) fn hash(
        &mut self,
        name: &str,
        definition: &Definition,
        change: &Change<Vec<Cell<'_>>>,
    ) -> HashedChange {
        let mut hashed = HashedChange::new(definition, change);
        if let Some(transaction) = self
            .transaction
            .as_mut()
            .filter(|_| !definition.key.is_empty())
        {
            transaction.correct(name, &mut hashed);
        }
        hashed
    }

    pub(super) fn end_transaction(&mut self) {
        self.transaction.as_mut().map(std::mem::take);
    }

    /// See [`Checksum::calibrate`].
    pub(super) fn calibrate(&mut self, scanned: &Checksum, actual: &Checksum, table: &TableInfo) {
        self.modify(&table.name, |entry| {
            entry.checksum.calibrate(scanned, actual, table)
        });
    }

    pub(super) fn note_compared(&mut self, name: &str) {
        self.modify(name, |entry| {
            entry.compared_ms = tailwater_service::now_ms();
            entry.altered_ms = None;
        });
    }

    pub(super) fn note_altered(&mut self, name: &str) {
        self.modify(name, |entry| {
            entry.altered_ms = Some(tailwater_service::now_ms())
        });
    }

    pub(super) fn begin_snapshot(&mut self, table: &TableInfo) {
        self.snapshot = Checksum::empty(table);
    }

    /// Starts a table's checksum again from the rows of the snapshot.
    pub(super) fn end_snapshot(&mut self, name: &str) {
        let table = TableChecksum {
            checksum: std::mem::take(&mut self.snapshot),
            compared_ms: tailwater_service::now_ms(),
            altered_ms: None,
        };
        self.tables.insert(name.to_owned(), table);
        self.uncommitted.insert(name.to_owned());
    }

    /// Does the same after a snapshot without a TRUNCATE, which removes no key from the topic.
    /// Returns the mismatch in the keys.
    pub(super) fn end_repeated_snapshot(&mut self, name: &str) -> Option<String> {
        let snapshot = std::mem::take(&mut self.snapshot);
        let mismatch = self.get(name)?.checksum.compare_keys(&snapshot);
        self.modify(name, |entry| entry.checksum = snapshot);
        self.note_compared(name);
        mismatch
    }
}
