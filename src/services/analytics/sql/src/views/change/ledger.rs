//! The record of a view's versions, which is one entry of its store.

use std::collections::BTreeMap;

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use tailwater_client::stored_format::StoredFormat;
use tailwater_dataflow::{Dataflow, Namespace, Result, StateStore, StoredLayout};
use tailwater_jobs::JobError;
use tailwater_source::Offsets;

use super::staging;
use crate::views::ViewPlan;
use crate::views::version::failed;

/// The format of the ledger and of all other entries of the store. The ledger has it in the field
/// `format_version`, which version 1 omits.
const FORMAT: StoredFormat = StoredFormat::new("the view's state", 1);
const LEDGER_KEY: &[u8] = b"versions";
/// The namespaces that the versions of a view use in turn. The default one has the view's own
/// entries, such as the ledger.
const NAMESPACES: [Namespace; 2] = [Namespace(1), Namespace(2)];

/// Offsets by topic.
pub(in crate::views) type Positions = BTreeMap<String, Offsets>;

/// What must be known to run one version of a view again.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::views) struct Definition {
    pub(in crate::views) plan: ViewPlan,
    pub(in crate::views) namespace: Namespace,
    /// The offsets of the first records that the version has read.
    pub(in crate::views) start: Positions,
    /// The registry's ID of the Avro schema of the version's rows.
    pub(in crate::views) schema_id: Option<i32>,
    /// The operators that have written the state, once the version has been compiled.
    pub(in crate::views) operators: Option<StoredLayout>,
    /// What release 0.1.0 stores instead of `operators`, and checks after a rollback: a digest of
    /// [`Dataflow::layout`].
    layout: Option<[u8; 32]>,
}

fn layout_digest(dataflow: &Dataflow) -> [u8; 32] {
    let hash = digest(&SHA256, dataflow.layout().as_bytes());
    *hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes")
}

impl Definition {
    /// Returns the first version of a view.
    pub(in crate::views) fn first(plan: ViewPlan, start: Positions) -> Self {
        Self {
            plan,
            namespace: NAMESPACES[0],
            start,
            schema_id: None,
            operators: None,
            layout: None,
        }
    }

    /// Records that `dataflow` writes the state from now on.
    pub(in crate::views) fn set_operators(&mut self, dataflow: &Dataflow) {
        self.operators = Some(dataflow.stored_layout());
        self.layout = Some(layout_digest(dataflow));
    }

    /// Returns whether `dataflow`, which this build has compiled from the plan, can use the state.
    pub(in crate::views) fn is_state_usable(
        &self,
        dataflow: &Dataflow,
        store: &mut StateStore,
    ) -> Result<bool> {
        match &self.operators {
            Some(operators) => store.within(self.namespace, |store| {
                dataflow.can_start_with(operators, store)
            }),
            None => Ok(self.layout == Some(layout_digest(dataflow))),
        }
    }

    /// Returns a version with another plan and the same state.
    pub(in crate::views) fn with_plan(&self, plan: ViewPlan) -> Self {
        Self {
            namespace: self.namespace,
            ..Self::first(plan, self.start.clone())
        }
    }

    /// Returns a successor of this version, which has the other namespace.
    pub(in crate::views) fn successor(&self, plan: ViewPlan, dataflow: &Dataflow) -> Self {
        let mut successor = self.with_plan(plan);
        successor.namespace = NAMESPACES[usize::from(self.namespace == NAMESPACES[0])];
        successor.set_operators(dataflow);
        successor
    }
}

/// How a successor gets its state.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::views) enum Method {
    /// It copies the state of the current version, and computes its rows from that.
    Replay,
    /// It reads the input again.
    Rebuild,
}

/// Why a view has a successor.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::views) enum Cause {
    /// A user has replaced the view's query or options.
    Replacement,
    /// The current version cannot read its next record, or its own state.
    Drift,
}

/// A change that is under way.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::views) struct Change {
    pub(in crate::views) successor: Definition,
    pub(in crate::views) method: Method,
    pub(in crate::views) cause: Cause,
}

/// A change that was given up. It is tried again when the job's settings have another revision.
#[derive(Clone, Serialize, Deserialize)]
pub(in crate::views) struct Failure {
    pub(in crate::views) revision: i64,
    pub(in crate::views) reason: String,
}

/// The versions of a view.
#[derive(Serialize, Deserialize)]
pub(in crate::views) struct Ledger {
    pub(in crate::views) current: Definition,
    pub(in crate::views) change: Option<Change>,
    /// The namespaces whose entries are still to be deleted. A successor waits until there is none.
    pub(in crate::views) garbage: Vec<Namespace>,
    pub(in crate::views) failed_replacement: Option<Failure>,
    pub(in crate::views) failed_widening: Option<Failure>,
    /// The revision of the job's settings at which a build first could not use the current state.
    pub(in crate::views) unusable_since: Option<i64>,
}

impl Ledger {
    pub(in crate::views) fn new(current: Definition) -> Self {
        Self {
            current,
            change: None,
            garbage: Vec::new(),
            failed_replacement: None,
            failed_widening: None,
            unusable_since: None,
        }
    }

    pub(in crate::views) fn load(
        store: &StateStore,
    ) -> std::result::Result<Option<Self>, JobError> {
        #[derive(Deserialize)]
        struct Versioned {
            format_version: Option<u32>,
        }

        let stored: Option<Versioned> = store.load(LEDGER_KEY).map_err(failed)?;
        FORMAT.check(stored.and_then(|ledger| ledger.format_version).unwrap_or(1))?;
        store.load(LEDGER_KEY).map_err(failed)
    }

    pub(in crate::views) fn save(&self, store: &mut StateStore) -> Result<()> {
        store.save(LEDGER_KEY.into(), Some(self))
    }

    /// Ends the change that is under way, if any, and marks all that it has stored for deletion.
    pub(in crate::views) fn discard_change(&mut self) -> Option<Change> {
        let change = self.change.take()?;
        self.garbage = vec![change.successor.namespace, staging::NAMESPACE];
        Some(change)
    }

    /// Makes the successor the current version, whose staged rows must then be written.
    pub(in crate::views) fn switch(&mut self) {
        if let Some(change) = self.change.take() {
            let version = self.current.plan.result.version + 1;
            self.garbage = vec![self.current.namespace];
            self.current = change.successor;
            self.unusable_since = None;

            let result = &mut self.current.plan.result;
            result.version = version;
            result.first_version = version;
            result.is_switching = true;
        }
    }

    /// Deletes as much garbage as one commit takes.
    pub(in crate::views) fn collect_garbage(&mut self, store: &mut StateStore) -> Result<()> {
        while let Some(&namespace) = self.garbage.last()
            && !store.is_full()
        {
            // All keys start with an ASCII character.
            let keys = store.within(namespace, |store| store.keys(vec![0]..vec![u8::MAX]))?;
            if keys.is_empty() {
                self.garbage.pop();
                self.save(store)?;
            }
            for key in keys {
                store.within(namespace, |store| store.put(key, None))?;
            }
        }
        Ok(())
    }
}
