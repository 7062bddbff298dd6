//! How one table reacts to its logged rows, to statements and to the rows of its snapshot.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tailwater_analytics_api::{ColumnChanges, JobSpec};
use tailwater_jobs::Outputs;

use super::binlog::Event;
use super::catalog::{self, Collations, TableInfo, cascade_problem};
use super::connection::Connection;
use super::ddl::{Action, Alteration, Migrated, Migration, TableDeclaration};
use super::online_copy::OnlineCopy;
use super::table::{Fills, Origin, TableWriter};
use super::table_map::TableMap;
use super::types::{Cell, Definition, Kind};
use crate::Result;
use crate::envelope::Change;
use crate::job_type::settings;
use crate::table_state::{Effect, KeyRange, Phase, Remedy, TableState, UnloggedChange};
use crate::topic::TopicWriter;

/// The bounds of the time after which a failed read or a paused table is tried again.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// The reason for a pause.
const DROPPED: &str = "it was dropped or renamed";

/// A table's record in the state topic.
#[derive(Serialize, Deserialize)]
pub(super) struct StoredTable {
    pub(super) state: TableState,
    /// The table at the job's position. It is `None` from any change that is not understood until
    /// the next read.
    pub(super) declaration: Option<TableDeclaration>,
    pub(super) copy: Option<OnlineCopy>,
    pub(super) estimated_rows: u64,
}

/// What a worker keeps about a table only in memory.
#[derive(Default)]
pub(super) struct TableCache {
    /// A number that rises with every event that makes rows which have been read unfit for writing.
    pub(super) version: u64,
    /// The catalog's description, as of the last read of this version.
    pub(super) info: Option<Rc<TableInfo>>,
    /// The number of rows to request in the next chunk, once one has been read.
    pub(super) chunk_rows: Option<usize>,
    /// The time before which the table is neither read nor checked.
    pub(super) retry_at: Option<Instant>,
    retry_delay: Duration,
    /// The reason why its snapshot makes no progress.
    pub(super) obstacle: Option<String>,
    /// The number of scans in a row that could not be placed in the stream.
    pub(super) failed_scans: u32,
    writer: Option<TableWriter>,
    /// The last description in the log, with its bytes.
    map: Option<(Bytes, Rc<TableMap>)>,
}

impl TableCache {
    pub(super) fn is_retry_due(&self) -> bool {
        self.retry_at.is_none_or(|at| Instant::now() >= at)
    }

    /// Postpones the next attempt, by twice as long as the last time.
    pub(super) fn back_off(&mut self) {
        self.retry_delay = (self.retry_delay * 2).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        self.retry_at = Some(Instant::now() + self.retry_delay);
    }
}

/// What all tables of a job have in common.
pub(super) struct Shared {
    pub(super) spec: JobSpec,
    pub(super) collations: Collations,
    pub(super) is_mariadb: bool,
    pub(super) allows_cascades: bool,
}

/// One table, borrowed together with the means to write to its topic.
pub(super) struct CapturedTable<'a> {
    pub(super) stored: &'a mut StoredTable,
    pub(super) cache: &'a mut TableCache,
    pub(super) shared: &'a Shared,
    pub(super) topics: &'a mut TopicWriter,
    pub(super) outputs: &'a mut Outputs,
}

impl StoredTable {
    pub(super) fn new(state: TableState) -> Self {
        Self {
            state,
            declaration: None,
            copy: None,
            estimated_rows: 0,
        }
    }

    pub(super) fn waits_for(&self, remedy: &Remedy) -> bool {
        let pause = self.state.pause();
        pause.is_some_and(|pause| pause.until == *remedy)
    }

    pub(super) fn is_dropped(&self) -> bool {
        let pause = self.state.pause();
        pause.is_some_and(|pause| pause.reason == DROPPED)
    }

    /// Returns whether the table is paused until one of its rows is corrected.
    fn waits_for_row(&self) -> bool {
        let pause = self.state.pause();
        pause.is_some_and(|pause| matches!(pause.until, Remedy::RowFixed(_)))
    }

    /// Returns whether the table's rows or its declaration must be read.
    pub(super) fn needs_read(&self) -> bool {
        let lacks_declaration = self.declaration.is_none() && self.state.pause().is_none();
        self.state.snapshot().is_some() || lacks_declaration
    }
}

impl CapturedTable<'_> {
    /// Discards the rows that have been read and not written.
    fn invalidate_reads(&mut self) {
        self.cache.version += 1;
        self.cache.info = None;
        self.cache.map = None;
    }

    fn forget_declaration(&mut self) {
        self.invalidate_reads();
        self.stored.declaration = None;
        self.stored.copy = None;
    }

    /// Reacts to a change of rows that is not in the log.
    pub(super) fn handle_unlogged(&mut self, change: UnloggedChange) {
        if self.stored.waits_for_row() {
            return self.resume();
        }
        self.forget_declaration();

        let may_change_keys = change.effect == Effect::ReplacesRows;
        let state = &mut self.stored.state;
        self.topics.handle_unlogged(state, change, self.outputs);

        // The settings may have ruled out a reload, but an unfinished snapshot cannot continue.
        if may_change_keys {
            self.restart_chunks();
        }
    }

    fn restart_chunks(&mut self) {
        let state = &mut self.stored.state;
        let snapshot = state.snapshot();
        if snapshot.is_some_and(|snapshot| snapshot.remaining.is_some()) {
            self.topics.restart_snapshot(state, self.outputs);
        }
    }

    /// Pauses the table until the catalog shows that it can be captured.
    pub(super) fn pause(&mut self, reason: String) {
        self.forget_declaration();
        self.cache.back_off();

        // The stream will no longer show when an awaited row is corrected.
        if self.stored.waits_for_row() {
            self.stored.state.phase = Phase::Streaming;
        }
        let state = &mut self.stored.state;
        self.topics.pause(state, reason, Remedy::TableFixed);
    }

    /// Pauses the table because the log lacks the rows of a write. It is reloaded once no such
    /// write has come for a while.
    pub(super) fn pause_for_missing_rows(&mut self, reason: String) {
        let may_reload = settings(&self.shared.spec).auto_snapshot != Some(false);
        let is_retried = self.stored.waits_for(&Remedy::TableFixed);
        if may_reload && (self.stored.state.takes_changes() || is_retried) {
            self.pause(reason);
        } else {
            self.handle_unlogged(UnloggedChange::new(reason, Effect::ReplacesRows));
        }
    }

    pub(super) fn resume(&mut self) {
        self.forget_declaration();
        self.cache.retry_at = None;
        self.topics.resume(&mut self.stored.state, self.outputs);
    }

    /// Sets the form of the following rows. Returns false if that has paused the table.
    fn define(&mut self, definition: &Definition) -> Result<bool> {
        let writer = self.cache.writer.as_ref();
        if writer.is_none_or(|writer| writer.definition != *definition) {
            let state = &mut self.stored.state;
            state.has_key = !definition.key.is_empty();
            let writer = TableWriter::new(&self.shared.spec, state, definition, self.topics)?;
            self.cache.map = None;
            self.cache.writer = writer;
        }
        Ok(self.cache.writer.is_some())
    }

    /// Applies the table's description in the log. Returns it unless the rows that follow are of no
    /// interest.
    pub(super) fn describe(
        &mut self,
        event: &Event,
        control: &mut Connection,
    ) -> Result<Option<Rc<TableMap>>> {
        let is_awaited = self.stored.waits_for_row();
        if !self.stored.state.takes_changes() && !is_awaited {
            return Ok(None);
        } else if let Some((body, map)) = &self.cache.map
            && *body == event.body
        {
            return Ok(Some(Rc::clone(map)));
        }

        let plugin_types = self.plugin_types(control)?;
        let Shared {
            collations,
            is_mariadb,
            ..
        } = self.shared;
        let parsed = event.parse().and_then(|parsed| {
            TableMap::new(&parsed, collations, *is_mariadb, |name| {
                plugin_types.get(name).cloned()
            })
        });
        let map = match parsed {
            Ok(map) => Rc::new(map),
            Err(error) => {
                self.pause_for_missing_rows(format!("the log does not describe it: {error}"));
                return Ok(None);
            }
        };

        let declaration = self.stored.declaration.as_ref();
        if !is_awaited && declaration.is_some_and(|known| !known.predicts(&map.definition)) {
            self.handle_unexpected_columns();
        }
        if !self.define(&map.definition)? {
            return Ok(None);
        }
        self.cache.map = Some((event.body.clone(), Rc::clone(&map)));
        Ok(Some(map))
    }

    /// Returns the columns with one of the types that MariaDB logs as BINARY.
    fn plugin_types(&self, control: &mut Connection) -> Result<BTreeMap<String, Kind>> {
        let Some(declaration) = &self.stored.declaration else {
            return catalog::plugin_types(control, &self.stored.state.name);
        };
        let mut types = BTreeMap::new();
        for column in &declaration.columns {
            if let kind @ (Kind::Uuid | Kind::Inet | Kind::Vector) = &column.data_type.kind {
                types.insert(column.name.clone(), kind.clone());
            }
        }
        Ok(types)
    }

    fn handle_unexpected_columns(&mut self) {
        let cause = "its columns or its key have changed unexpectedly";
        self.handle_unlogged(UnloggedChange::new(cause, Effect::ReplacesRows));
    }

    /// Writes a change of a row, whose form the last description or read has set.
    pub(super) fn write(&mut self, change: &Change<Vec<Cell<'_>>>, origin: &Origin<'_>) {
        if !self.stored.state.takes_changes() {
            return self.check_awaited_row(change, origin);
        }
        let Some(writer) = &self.cache.writer else {
            return;
        };

        let state = &mut self.stored.state;
        let source = origin.datum(self.shared, &state.name);
        let records = writer.records(change, &source);
        let row = || writer.identify(change);
        self.topics.write(state, records, row, self.outputs);

        // No later change can correct a deleted row, or is needed if only its old version failed.
        if !self.stored.state.takes_changes() {
            self.forget_declaration();
            self.check_awaited_row(change, origin);
        }
    }

    /// Resumes the table if it waits for a row that `change` has corrected or removed.
    fn check_awaited_row(&mut self, change: &Change<Vec<Cell<'_>>>, origin: &Origin<'_>) {
        let Some(writer) = &self.cache.writer else {
            return;
        };
        let is_awaited =
            |row: &[Cell<'_>]| self.stored.waits_for(&Remedy::RowFixed(writer.key_of(row)));

        match change {
            Change::Update(_, new) if is_awaited(new) => {
                let state = &mut self.stored.state;
                let source = origin.datum(self.shared, &state.name);
                let records = writer.records(&Change::Read(new.clone()), &source);
                self.topics.retry_row(state, records, self.outputs);
            }
            Change::Update(Some(old), _) | Change::Delete(old) if is_awaited(old) => self.resume(),
            _ => {}
        }
    }

    /// Reacts to a logged statement.
    pub(super) fn apply(&mut self, action: &Action, origin: &Origin<'_>) -> Result<()> {
        // Any DDL may have removed the reason for a pause.
        if !matches!(action, Action::Write) {
            self.cache.retry_at = None;
        }

        match action {
            Action::Remove => self.pause(DROPPED.to_owned()),
            _ if self.stored.is_dropped() => self.resume(),
            Action::Create { .. } => {}
            Action::Alter(alteration) => return self.alter(alteration, origin),
            Action::Truncate => return self.truncate(origin),
            Action::Replace { source } => {
                if let Some(migrated) = self.stored.copy.clone().and_then(|copy| copy.swap(source))
                {
                    return self.migrate(migrated, origin);
                }
                let cause = format!("table {source:.200} has taken its place");
                self.handle_unlogged(UnloggedChange::new(cause, Effect::ReplacesRows));
            }
            Action::ChangeRows(change) => self.handle_unlogged(change.clone()),
            Action::StartCopy => {
                if let Some(copy) = &mut self.stored.copy {
                    copy.is_by_tool = true;
                }
            }
            Action::Write => self.pause_for_missing_rows(
                "a session whose binlog_format is not ROW has written to it".to_owned(),
            ),
        }
        Ok(())
    }

    /// Reacts to a logged statement about `name`, which is named like a copy of this table.
    pub(super) fn apply_to_copy(&mut self, name: &str, action: &Action) {
        let allows_cascades = self.shared.allows_cascades;
        let stored = &mut *self.stored;
        if let Action::Create { is_by_gh_ost } = action {
            let original = stored.declaration.as_ref();
            stored.copy = original.map(|original| OnlineCopy::new(name, original, *is_by_gh_ost));
        } else if let Some(copy) = stored.copy.take_if(|copy| copy.name == name)
            && let Action::Alter(alteration) = action
            && (allows_cascades || !alteration.adds_cascade)
        {
            stored.copy = copy.alter(alteration);
        }
    }

    fn alter(&mut self, alteration: &Alteration, origin: &Origin<'_>) -> Result<()> {
        // Rules for columns match their exact names, but a statement can use any case.
        let state = &mut self.stored.state;
        for rename in &alteration.renames {
            let old_name = state.columns.spelling(&rename.old_name);
            self.topics.note_rename(state, &old_name, &rename.new_name);
        }

        if alteration.adds_cascade && !self.shared.allows_cascades {
            self.pause(cascade_problem(&self.stored.state.name));
            return Ok(());
        }
        let Some(declaration) = &self.stored.declaration else {
            let cause = "it was altered again before it was read";
            self.handle_unlogged(UnloggedChange::new(cause, Effect::ReplacesRows));
            return Ok(());
        };

        let mut migration = Migration::new(declaration);
        match migration.apply(alteration) {
            Ok(()) => self.migrate(migration.finish(), origin)?,
            Err(change) => self.handle_unlogged(change),
        }
        Ok(())
    }

    /// Continues with the columns after a migration that has kept the rows.
    fn migrate(&mut self, migrated: Migrated, origin: &Origin<'_>) -> Result<()> {
        // The renames of an online tool's copy have not passed through `alter`.
        for (old, new) in &migrated.changes.renamed {
            self.topics.note_rename(&mut self.stored.state, old, new);
        }

        let definition = migrated.declaration.definition();
        let old = self.stored.declaration.as_ref();
        let has_new_columns = old.is_none_or(|old| old.definition() != definition)
            || migrated.changes != ColumnChanges::default();

        if let Some(column) = old.and_then(|old| self.changed_key_column(old, &migrated)) {
            let cause = format!("key column {column:.64} was changed");
            self.handle_unlogged(UnloggedChange::new(cause, Effect::ReplacesRows));
            return Ok(());
        }

        // Defining the columns can fail, so it precedes all changes of the stored state.
        if has_new_columns && !self.define(&definition)? {
            self.forget_declaration();
            return Ok(());
        }

        self.forget_declaration();
        self.stored.declaration = Some(migrated.declaration);
        if has_new_columns {
            self.announce_columns(migrated.changes, &migrated.fills, origin);
        }
        if migrated.may_reorder_keys {
            self.restart_chunks();
        }
        Ok(())
    }

    /// Returns a column that the settings put in the records' keys, and that a migration has
    /// renamed, dropped or retyped.
    fn changed_key_column(&self, old: &TableDeclaration, migrated: &Migrated) -> Option<String> {
        let table = &self.stored.state.name;
        let ColumnChanges {
            dropped, renamed, ..
        } = &migrated.changes;
        let changed = old.columns.iter().find(|column| {
            let name = &column.name;
            let new = migrated.declaration.column(name);
            let is_kept = !dropped.contains(name)
                && !renamed.contains_key(name)
                && new.is_some_and(|new| new.data_type.kind.has_schema_of(&column.data_type.kind));
            !is_kept && self.topics.has_other_key(table, &[name], &[])
        });
        changed.map(|column| column.name.clone())
    }

    fn announce_columns(&mut self, changes: ColumnChanges, fills: &Fills, origin: &Origin<'_>) {
        let Some(writer) = &self.cache.writer else {
            return;
        };
        let state = &mut self.stored.state;
        let source = origin.datum(self.shared, &state.name);
        match writer.template(fills) {
            Ok(template) => {
                let encoder = &writer.encoder;
                self.topics.change_columns(
                    state,
                    changes,
                    encoder,
                    template,
                    &source,
                    self.outputs,
                );
            }
            Err(reason) => {
                self.handle_unlogged(UnloggedChange::new(reason, Effect::ChangesRows));
            }
        }
    }

    fn truncate(&mut self, origin: &Origin<'_>) -> Result<()> {
        self.invalidate_reads();
        if self.stored.waits_for_row() {
            self.resume();
        }
        if !self.stored.state.takes_changes() {
            return Ok(());
        }

        // No description precedes a TRUNCATE.
        if let Some(declaration) = &self.stored.declaration {
            self.define(&declaration.definition())?;
        }
        let state = &mut self.stored.state;
        if let Some(writer) = &self.cache.writer {
            let source = origin.datum(self.shared, &state.name);
            self.topics
                .truncate(state, &writer.encoder, &source, self.outputs);
        } else {
            let cause = "it was truncated before it was read";
            self.handle_unlogged(UnloggedChange::new(cause, Effect::RemovesRows));
        }
        Ok(())
    }

    /// Prepares for rows that have been read with the description `info`, now that the stream has
    /// reached their place. Returns false if they must be discarded.
    pub(super) fn accept_read(&mut self, info: &TableInfo) -> Result<bool> {
        let definition = info.declaration.definition();
        match &self.stored.declaration {
            Some(known) if *known == info.declaration => {}
            Some(known) if !known.predicts(&definition) => {
                self.handle_unexpected_columns();
                return Ok(false);
            }
            _ => {
                self.stored.declaration = Some(info.declaration.clone());
                self.cache.map = None;
            }
        }

        self.stored.estimated_rows = info.estimated_rows;
        self.cache.obstacle = None;
        self.define(&definition)
    }

    /// Records that the snapshot has written `rows` more rows. From then on the table takes its
    /// logged changes.
    pub(super) fn advance_snapshot(&mut self, rows: u64, remaining: Option<KeyRange>) {
        self.stored.state.advance_snapshot(rows, remaining);
    }

    /// Starts a snapshot that must precede all changes which it does not have.
    pub(super) fn begin_scan(&mut self) {
        let state = &mut self.stored.state;
        if state.has_records {
            self.topics.restart_snapshot(state, self.outputs);
        }
        state.advance_snapshot(0, None);
    }

    pub(super) fn finish_snapshot(&mut self, origin: &Origin<'_>) {
        let snapshot = self.stored.state.snapshot();
        if snapshot.is_some_and(|snapshot| snapshot.rows == 0) {
            self.announce_columns(ColumnChanges::default(), &Fills::new(), origin);
        }
        self.topics
            .finish_snapshot(&mut self.stored.state, self.outputs);
        self.cache.info = None;
    }

    /// Returns `source.snapshot` for the next row of the snapshot.
    pub(super) fn snapshot_label(&self, is_last: bool) -> &'static str {
        let snapshot = self.stored.state.snapshot();
        if is_last {
            "last_in_data_collection"
        } else if snapshot.is_some_and(|snapshot| snapshot.rows == 0) {
            "first_in_data_collection"
        } else {
            "true"
        }
    }
}
