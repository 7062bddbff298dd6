//! What a capture remembers of each table.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::catalog::TableInfo;
use super::layout::Layout;
use super::types::Parser;
use crate::recovery::{Divergence, Stage};

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct TableState {
    pub(super) name: String,
    pub(super) stage: Stage,
    /// The request that has caused its snapshot.
    pub(super) request: Option<u64>,
    /// The representation of its key columns, once it has been read.
    pub(super) key_parsers: Option<Vec<Parser>>,
    /// The change that the next snapshot must make up for.
    pub(super) unlogged_change: Option<Divergence>,
    /// The last one that `--on-error skip` has left in the topic.
    pub(super) divergence: Option<String>,
    /// Whether the last record of its topic is a TRUNCATE.
    #[serde(default)]
    pub(super) is_truncated: bool,
    /// See [`TableInfo`].
    pub(super) layout: Option<Layout>,
    key: Vec<String>,
    membership: Option<String>,
}

impl TableState {
    pub(super) fn new(table: &TableInfo, request: Option<u64>) -> Self {
        Self {
            name: table.name(),
            stage: Stage::Pending,
            request,
            key_parsers: None,
            unlogged_change: None,
            divergence: None,
            is_truncated: false,
            layout: None,
            key: table.key.clone(),
            membership: table.membership.clone(),
        }
    }

    /// Compares it with the catalog. The error says what keeps the capture from continuing.
    pub(super) fn update(&mut self, table: &TableInfo) -> Result<(), String> {
        let name = &self.name;
        let is_same = table.membership.is_some() && table.membership == self.membership;
        if !is_same || !table.is_fully_published || !table.unlogged.is_empty() {
            return Err(format!(
                "the publication may have missed changes of table {name}"
            ));
        } else if table.key != self.key {
            return Err(format!("the key of table {name} has changed"));
        }
        let layout = self.layout.get_or_insert_with(|| table.layout.clone());
        layout
            .advance(&table.layout, &self.key)
            .into_iter()
            .for_each(|it| self.diverge(it));
        Ok(())
    }

    /// Returns whether the snapshot that an earlier change needs also makes up for this one.
    pub(super) fn covers(&self, change: &Divergence) -> bool {
        self.unlogged_change
            .as_ref()
            .is_some_and(|it| it.removes_keys || !change.removes_keys)
    }

    /// Notes a change, unless an earlier one needs as much.
    pub(super) fn diverge(&mut self, mut change: Divergence) {
        // Repeated rows without a key would count twice.
        change.removes_keys |= self.key.is_empty();
        if !self.covers(&change) {
            self.unlogged_change = Some(change);
        }
    }

    /// Returns whether its next snapshot must start with a TRUNCATE.
    pub(super) fn needs_truncate(&self) -> bool {
        !self.is_truncated
            && match self.stage {
                Stage::Pending => self.request.is_some(),
                _ => {
                    self.key.is_empty()
                        || self
                            .unlogged_change
                            .as_ref()
                            .is_some_and(|it| it.removes_keys)
                }
            }
    }
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct State {
    /// The system identifier and the timeline, to which positions refer.
    pub(super) server: Option<String>,
    /// By OID.
    pub(super) tables: BTreeMap<u32, TableState>,
}
