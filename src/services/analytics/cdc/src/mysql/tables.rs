//! The set of a job's tables: which ones it captures, and which of them a logged event concerns.

use std::collections::BTreeMap;
use std::ops::Bound;

use tailwater_analytics_api::{JobStatus, SourceStatus, TableRules};
use tailwater_jobs::{JobError, Outputs, ProcessorContext};

use super::captured_table::{CapturedTable, Shared, StoredTable, TableCache};
use super::catalog;
use super::connection::Connection;
use super::ddl::{Action, Statement};
use super::online_copy::original_of;
use super::position::Position;
use super::server::Variables;
use super::setup;
use super::table::Origin;
use crate::Result;
use crate::job_type::settings;
use crate::store::Store;
use crate::table_state::{Effect, Remedy, UnloggedChange};
use crate::topic::TopicWriter;

/// The number of paused tables that one poll checks in the catalog.
const CHECKS_PER_POLL_MAX: usize = 4;

/// What a statement does to a captured table.
pub(super) enum TableEvent {
    Own(Action),
    /// An action on the table with this name, which may be an online tool's copy.
    OfCopy(String, Action),
}

/// All maps have `DATABASE.TABLE` as their key.
pub(super) struct Tables {
    pub(super) store: Store<Position, StoredTable>,
    pub(super) shared: Shared,
    caches: BTreeMap<String, TableCache>,
    topics: TopicWriter,
    rules: TableRules,
    /// Whether statements may spell the names of tables in another case.
    ignores_case: bool,
}

impl Tables {
    pub(super) fn new(
        context: &ProcessorContext,
        control: &mut Connection,
        variables: &Variables,
    ) -> Result<Self> {
        let spec = context.setup.spec.clone();
        let shared = Shared {
            collations: catalog::collations(control)?,
            is_mariadb: control.is_mariadb,
            allows_cascades: setup::allows_cascades(variables, settings(&spec)),
            spec,
        };
        Ok(Self {
            store: Store::new(),
            caches: BTreeMap::new(),
            topics: TopicWriter::new(context, Origin::schema(shared.is_mariadb))?,
            rules: setup::table_rules(&shared.spec)?,
            ignores_case: variables.get("lower_case_table_names") != "0",
            shared,
        })
    }

    /// Borrows a captured table.
    pub(super) fn open<'a>(
        &'a mut self,
        name: &str,
        outputs: &'a mut Outputs,
    ) -> CapturedTable<'a> {
        CapturedTable {
            stored: self.store.table_mut(name).expect("the table is captured"),
            cache: self.caches.get_mut(name).expect("each table has a cache"),
            shared: &self.shared,
            topics: &mut self.topics,
            outputs,
        }
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.caches.contains_key(name)
    }

    pub(super) fn cache(&self, name: &str) -> &TableCache {
        &self.caches[name]
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.store.tables().keys().cloned().collect()
    }

    /// Applies the job's settings to the restored tables. Returns whether any of them depends on
    /// the stored position.
    pub(super) fn reopen(&mut self, outputs: &mut Outputs) -> bool {
        let mut needs_position = false;
        for name in self.names() {
            if !self.topics.selects(&name) {
                self.store.remove(&name);
                continue;
            }

            let stored = self.store.table_mut(&name).expect("the table is stored");
            if self.topics.is_requested(&stored.state) {
                stored.declaration = None;
                stored.copy = None;
            } else {
                needs_position = true;
            }
            self.topics.reopen_table(&mut stored.state, outputs);
            self.caches.insert(name, TableCache::default());
        }
        needs_position
    }

    /// Adds the tables that the settings select and the job does not have yet.
    pub(super) fn discover(
        &mut self,
        control: &mut Connection,
        outputs: &mut Outputs,
    ) -> Result<()> {
        let cdc = settings(&self.shared.spec);
        let is_first_start = self.store.committed_position().is_none();
        for name in setup::selected_tables(control, cdc, &self.rules)? {
            if self.caches.contains_key(&name) {
                continue;
            }
            let mut state = self.topics.add_table(&name, outputs);
            if cdc.skip_snapshot && is_first_start {
                self.topics.finish_snapshot(&mut state, outputs);
            }
            self.store.insert(&name, StoredTable::new(state));
            self.caches.insert(name, TableCache::default());
        }
        Ok(())
    }

    /// Returns whether a statement may have made a table that a pattern selects.
    pub(super) fn may_add_table(&self, statement: &Statement) -> bool {
        statement.actions.iter().any(|(name, _)| {
            let name = self.canonical(name);
            !self.contains(&name) && self.rules.selects(&name)
        })
    }

    /// Returns the spelling that the catalog has for a name in a statement.
    fn canonical(&self, name: &str) -> String {
        if !self.ignores_case || self.contains(name) {
            return name.to_owned();
        }
        let lower_case = name.to_lowercase();
        let mut names = self.caches.keys();
        let captured = names.find(|captured| captured.to_lowercase() == lower_case);
        captured.cloned().unwrap_or(lower_case)
    }

    /// Returns what a statement does to the captured tables, with the name of each.
    pub(super) fn events_of(&self, statement: Statement) -> Vec<(String, TableEvent)> {
        let mut events = Vec::new();
        if let Some(database) = &statement.dropped_database {
            for name in self.caches.keys() {
                let dropped = format!("{database}.{}", catalog::split(name).1);
                if self.canonical(&dropped) == *name {
                    events.push((name.clone(), TableEvent::Own(Action::Remove)));
                }
            }
        }

        // A swap removes the copy's name too. The table must see the swap first.
        let mut of_copies = Vec::new();
        for (name, action) in statement.actions {
            let original = original_of(&name).map(|original| self.canonical(&original));
            if let Some(original) = original.filter(|original| self.contains(original)) {
                of_copies.push((original, TableEvent::OfCopy(name.clone(), action.clone())));
            }

            let name = self.canonical(&name);
            if self.contains(&name) {
                events.push((name, TableEvent::Own(action)));
            }
        }
        events.append(&mut of_copies);
        events
    }

    /// Reacts to an event after which any row of the tables `names` may differ from their topics.
    pub(super) fn reload(&mut self, names: Vec<String>, cause: &str, outputs: &mut Outputs) {
        for name in names {
            if self.contains(&name) {
                let change = UnloggedChange::new(cause, Effect::ReplacesRows);
                self.open(&name, outputs).handle_unlogged(change);
            }
        }
    }

    /// Returns the next table after `previous`, in a circle, that is due for a scan or for a chunk.
    pub(super) fn next_to_read(&self, previous: &str, by_scan: bool) -> Option<&str> {
        let tables = self.store.tables();
        let later = tables.range::<str, _>((Bound::Excluded(previous), Bound::Unbounded));
        let earlier = tables.range::<str, _>((Bound::Unbounded, Bound::Included(previous)));
        let (name, _) = later.chain(earlier).find(|(name, table)| {
            if !table.needs_read() {
                return false;
            }
            let cache = self.cache(name);
            let is_keyless = cache
                .info
                .as_ref()
                .is_some_and(|info| info.key_index.is_none());
            let needs_scan = is_keyless && table.state.snapshot().is_some();
            needs_scan == by_scan && cache.is_retry_due()
        })?;
        Some(name)
    }

    /// Forgets the dropped tables that only a pattern has selected, and returns whether there were
    /// any. No event of the stream and no read may still refer to them.
    pub(super) fn remove_dropped(&mut self) -> bool {
        let is_named = |name: &str| self.rules.named_tables().any(|named| named == name);
        let tables = self.store.tables().iter();
        let dropped = tables.filter(|(name, table)| table.is_dropped() && !is_named(name));
        let dropped = Vec::from_iter(dropped.map(|(name, _)| name.clone()));

        for name in &dropped {
            self.store.remove(name);
            self.caches.remove(name);
        }
        !dropped.is_empty()
    }

    /// Resumes paused tables that can be captured again.
    pub(super) fn check_paused(
        &mut self,
        control: &mut Connection,
        outputs: &mut Outputs,
    ) -> Result<()> {
        let due = self.store.tables().iter().filter(|(name, table)| {
            table.waits_for(&Remedy::TableFixed) && self.cache(name).is_retry_due()
        });
        let due = Vec::from_iter(due.take(CHECKS_PER_POLL_MAX).map(|(name, _)| name.clone()));

        for name in due {
            let found = catalog::table(control, &name, self.shared.allows_cascades);
            let mut table = self.open(&name, outputs);
            match found {
                Ok(_) => table.resume(),
                Err(JobError::Invalid(_)) if table.stored.is_dropped() => table.cache.back_off(),
                Err(JobError::Invalid(reason)) => table.pause(reason),
                Err(_) if control.is_alive() => table.cache.back_off(),
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Adds the changed state to the next commit, and updates `status`.
    pub(super) fn flush(
        &mut self,
        position: &Position,
        outputs: &mut Outputs,
        status: &mut JobStatus,
    ) {
        self.store
            .flush(Some(position), self.topics.has_skipped(), outputs);
        let mut source = SourceStatus::default();
        let committed = self.store.committed_position();
        source.position = committed.map(|position| position.coordinates.packed());

        let tables = self.store.tables();
        for (name, _) in tables.iter().filter(|(_, table)| table.needs_read()) {
            if let Some(obstacle) = &self.caches[name].obstacle {
                let warning = format!("the snapshot of {name} waits, because {obstacle}");
                source.warnings.push(warning);
            }
        }

        let states = tables.values();
        let states = states.map(|table| (&table.state, table.estimated_rows));
        self.topics.report(source, states, status);
    }
}
