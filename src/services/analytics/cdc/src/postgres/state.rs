//! What a capture remembers of each table.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use tailwater_analytics_api::{ErrorPolicy, JobSpec};

use super::catalog::TableInfo;
use super::layout::Layout;
use super::types::Parser;
use crate::job_type::settings;
use crate::recovery::{Divergence, Response, Stage, check_divergences, divergence_warning};

/// With more, the next one counts as a divergence at once.
const SUSPICIONS_MAX: usize = 1000;
/// The stream is rarely more than one TRUNCATE ahead of the catalog.
const TRUNCATIONS_KEPT: usize = 8;

/// A divergence, unless the log has a TRUNCATE of the table in this transaction, which has
/// committed before this LSN.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Suspicion {
    transaction: u32,
    lsn: u64,
    change: Divergence,
}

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
    #[serde(default)]
    suspicions: Vec<Suspicion>,
    /// The transactions of the last TRUNCATEs in its topic.
    #[serde(default)]
    truncations: Vec<u32>,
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
            suspicions: Vec::new(),
            truncations: Vec::new(),
        }
    }

    /// Compares it with the catalog, which was read before `lsn`. The error says what keeps the
    /// capture from continuing.
    pub(super) fn update(&mut self, table: &TableInfo, lsn: u64) -> Result<(), String> {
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
        for (change, transaction) in layout.advance(&table.layout, &self.key) {
            match transaction {
                Some(id) if self.truncations.contains(&id) => {}
                Some(transaction) if self.suspicions.len() < SUSPICIONS_MAX => {
                    self.suspicions.push(Suspicion {
                        transaction,
                        lsn,
                        change,
                    });
                    self.suspicions.dedup();
                }
                _ => self.diverge(change),
            }
        }
        Ok(())
    }

    /// Returns the cause of a difference from its topic that no automatic snapshot repairs.
    fn lasting_divergence(&self, spec: &JobSpec) -> Option<&String> {
        let open = self
            .open_divergence()
            .filter(|divergence| divergence.response(spec) != Response::ReadAgain);
        self.divergence
            .as_ref()
            .or(open.map(|divergence| &divergence.cause))
    }

    /// Notes a logged TRUNCATE, which explains the new files of the table and its partitions.
    pub(super) fn note_truncate(&mut self, transaction: u32) {
        self.suspicions
            .retain(|suspicion| suspicion.transaction != transaction);
        self.truncations.insert(0, transaction);
        self.truncations.truncate(TRUNCATIONS_KEPT);
    }

    /// Notes a change in a partition. After a TRUNCATE in the same transaction, truncating the
    /// partition again leaves no trace.
    pub(super) fn note_partition_change(&mut self, transaction: Option<u32>) {
        if self.is_truncated && transaction.is_some_and(|id| self.truncations.contains(&id)) {
            let cause = "one transaction has truncated and filled it, which would hide the \
                         TRUNCATE of a partition";
            self.diverge(Divergence {
                removes_keys: true,
                ..Divergence::routine(cause)
            });
        }
    }

    /// Makes divergences of the suspicions that the log up to `lsn` has not explained.
    fn confirm_suspicions(&mut self, lsn: u64) {
        while self
            .suspicions
            .first()
            .is_some_and(|suspicion| suspicion.lsn <= lsn)
        {
            let suspicion = self.suspicions.remove(0);
            self.diverge(suspicion.change);
        }
    }

    /// Returns why its topic may differ from it, unless a snapshot is unfinished anyway.
    fn open_divergence(&self) -> Option<&Divergence> {
        self.unlogged_change
            .as_ref()
            .filter(|_| self.stage == Stage::Streaming)
    }

    /// Returns why it is read again, until that snapshot is complete.
    pub(super) fn snapshot_notice(&self, spec: &JobSpec) -> Option<String> {
        let change = self.unlogged_change.as_ref()?;
        (self.stage != Stage::Pending && change.response(spec) == Response::ReadAgain)
            .then(|| change.snapshot_notice(&self.name))
    }

    /// Returns whether the response to an earlier change is also enough for this one.
    pub(super) fn covers(&self, change: &Divergence) -> bool {
        self.unlogged_change
            .as_ref()
            .is_some_and(|known| known.covers(change))
    }

    /// Notes a change, unless an earlier one needs as much.
    pub(super) fn diverge(&mut self, mut change: Divergence) {
        // Repeated rows without a key would count twice.
        change.removes_keys |= self.key.is_empty();
        change.add_to(&mut self.unlogged_change);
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
                            .is_some_and(|change| change.removes_keys)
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

impl State {
    /// Applies the job's policy to the divergences, once the log has been captured up to `lsn`.
    /// Fails if one stops the job.
    pub(super) fn review(&mut self, spec: &JobSpec, lsn: u64) -> crate::Result<()> {
        for table in self.tables.values_mut() {
            let is_read_again =
                settings(spec).auto_snapshot == Some(true) || table.stage != Stage::Streaming;
            table.confirm_suspicions(if is_read_again { u64::MAX } else { lsn });
            if spec.on_error == ErrorPolicy::Skip
                && let Some(change) = table
                    .unlogged_change
                    .take_if(|change| change.response(spec) == Response::Warn)
            {
                table.divergence = Some(change.cause);
            }
        }
        check_divergences(
            spec,
            self.tables
                .values()
                .filter_map(|table| Some((table.name.as_str(), table.open_divergence()?))),
        )
    }

    /// Returns a warning for each table that differs from its topic, or is read again.
    pub(super) fn warnings(&self, spec: &JobSpec) -> impl Iterator<Item = String> {
        self.tables.values().filter_map(move |table| {
            table
                .lasting_divergence(spec)
                .map(|cause| divergence_warning(spec, &table.name, cause))
                .or_else(|| table.snapshot_notice(spec))
        })
    }

    /// Returns the number of tables that differ from their topics until a snapshot is requested.
    pub(super) fn diverged_tables(&self, spec: &JobSpec) -> usize {
        let tables = self.tables.values();
        tables
            .filter_map(|table| table.lasting_divergence(spec))
            .count()
    }
}
