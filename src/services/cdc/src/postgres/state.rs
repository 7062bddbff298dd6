//! What a capture remembers of each table, and the changes to a table that the log does not show.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::catalog::{ColumnVersion, TableInfo};
use super::types::Parser;

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) enum Stage {
    /// A snapshot will cover the table's changes so far.
    Pending,
    /// The topic has part of a snapshot. The next one will cover the changes so far, except the removal of those rows.
    Partial,
    Streaming,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct TableState {
    pub(super) name: String,
    pub(super) stage: Stage,
    /// The request that has caused its snapshot.
    pub(super) request: Option<u64>,
    /// The representation of its key columns, once it has been read.
    pub(super) key_parsers: Option<Vec<Parser>>,
    /// Why its topic may differ from it until the next snapshot.
    pub(super) divergence: Option<String>,
    /// See [`TableInfo`]. Dropped columns are kept.
    key: Vec<String>,
    membership: Option<String>,
    partition_files: BTreeSet<u32>,
    columns: BTreeMap<i16, ColumnVersion>,
    partition_links: BTreeSet<u32>,
}

impl TableState {
    pub(super) fn new(table: &TableInfo, request: Option<u64>) -> Self {
        let TableInfo {
            key,
            membership,
            partition_files,
            columns,
            partition_links,
            ..
        } = table.clone();
        Self {
            name: table.name(),
            stage: Stage::Pending,
            request,
            key_parsers: None,
            divergence: None,
            key,
            membership,
            partition_files,
            columns,
            partition_links,
        }
    }

    /// Compares it with the catalog. The error says what keeps the capture from continuing.
    pub(super) fn update(&mut self, table: &TableInfo) -> Result<(), String> {
        let name = &self.name;
        if table.membership.is_none()
            || table.membership != self.membership
            || !table.is_fully_published
            || !table.unlogged.is_empty()
        {
            return Err(format!(
                "the publication may have missed changes of table {name}"
            ));
        } else if table.key != self.key {
            return Err(format!("the key of table {name} has changed"));
        }
        self.divergence = self
            .divergence
            .take()
            .or_else(|| self.unreported_change(table));
        self.partition_files.clone_from(&table.partition_files);
        self.partition_links.clone_from(&table.partition_links);
        self.columns.extend(table.columns.clone());
        Ok(())
    }

    fn unreported_change(&self, table: &TableInfo) -> Option<String> {
        if !self.partition_files.is_subset(&table.partition_files) {
            return Some("a partition was truncated, rewritten, detached or dropped".to_owned());
        } else if !table.attached.is_subset(&self.partition_links) {
            return Some("a partition was attached".to_owned());
        }
        table.columns.iter().find_map(|(number, new)| {
            let change = match self.columns.get(number) {
                Some(old) if old.name != new.name => "has a new name",
                Some(old)
                    if (old.type_oid, old.type_modifier) != (new.type_oid, new.type_modifier) =>
                {
                    "has a new type"
                }
                None if new.has_default => "was added with a default",
                None if self.columns.values().any(|it| it.name == new.name) => {
                    "was dropped and added again"
                }
                _ => return None,
            };
            Some(format!("column {} {change}", new.name))
        })
    }
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct State {
    /// The system identifier and the timeline, to which positions refer.
    pub(super) server: Option<String>,
    /// By OID.
    pub(super) tables: BTreeMap<u32, TableState>,
}
