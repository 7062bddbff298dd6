//! One captured table: what is stored about it, and how its changes become records.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tailwater_analytics_api::ColumnChanges;
use tailwater_client::Record;
use tailwater_jobs::Outputs;

use super::catalog::TableInfo;
use super::layout::Layout;
use super::pgoutput::{Cell, Relation, Tuple};
use super::rows::{Origin, RowConverter};
use super::session::Session;
use super::shape::{Shape, Transition};
use super::snapshot::ReadState;
use super::visibility::ReadPoint;
use crate::Result;
use crate::envelope::Change;
use crate::table_state::{Effect, Key, Remedy, TableState, UnloggedChange};

/// With more moved rows waiting, a snapshot starts again.
const MOVED_KEYS_MAX: usize = 200;

#[derive(Serialize, Deserialize)]
pub(super) struct Table {
    pub(super) state: TableState,
    /// The schema and the table for the `source` of its records.
    schema: String,
    table: String,
    /// The catalog entries at the last observation, and their fingerprint. The fingerprint is
    /// `None` if the table did not exist, or must be observed again for another reason.
    pub(super) layout: Layout,
    pub(super) fingerprint: Option<i64>,
    /// Whether the table did not exist at the last observation.
    pub(super) is_gone: bool,
    /// The columns of its latest records, which can be newer than `layout`.
    shape: Shape,
    /// A change that the stream has hinted at, and that the next observation must act on.
    suspicion: Option<UnloggedChange>,
    /// The partitions that have had changes since the last observation, and that it did not have.
    written_partitions: BTreeSet<u32>,
    /// Whether its latest record is a TRUNCATE, so that DDL can have changed no rows.
    is_truncated: bool,
    /// Whether the transactions that wrote to it before it was published may still be open.
    pub(super) may_have_unpublished_writers: bool,
    /// The new keys of rows that its snapshot must read in addition. Their updates lacked a large
    /// value, and may have moved them out of the snapshot's way.
    pub(super) moved_keys: Vec<Key>,
    /// For a table without a key, the point of its snapshot. That has the visible changes.
    pub(super) scan_point: Option<ReadPoint>,
    /// The latest description, which can be newer than `shape`.
    #[serde(skip)]
    pub(super) info: Option<TableInfo>,
    #[serde(skip)]
    pub(super) reading: ReadState,
    /// The converter is built for the first row, so that no schema is registered in vain.
    #[serde(skip)]
    converter: Option<RowConverter>,
}

impl Table {
    /// Returns a table that waits for its first snapshot.
    pub(super) fn new(mut state: TableState, info: TableInfo) -> Self {
        state.has_key = !info.layout.key.is_empty();
        Self {
            state,
            schema: info.schema.clone(),
            table: info.table.clone(),
            layout: info.layout.clone(),
            fingerprint: Some(info.fingerprint),
            is_gone: false,
            shape: Shape::of_layout(&info.layout),
            suspicion: None,
            written_partitions: BTreeSet::new(),
            is_truncated: false,
            may_have_unpublished_writers: true,
            moved_keys: Vec::new(),
            scan_point: None,
            info: Some(info),
            reading: ReadState::default(),
            converter: None,
        }
    }

    /// Streams the table without reading it. The slot's first changes can have any earlier columns.
    pub(super) fn skip_snapshot(&mut self, session: &mut Session, outputs: &mut Outputs) {
        self.may_have_unpublished_writers = false;
        session.writer.finish_snapshot(&mut self.state, outputs);
        self.shape = Shape::default();
    }

    /// Returns whether an observation must describe the table, given its current `fingerprint`.
    pub(super) fn needs_description(&self, fingerprint: i64) -> bool {
        self.fingerprint != Some(fingerprint)
            || self.info.is_none()
            || self.remedy() == Some(&Remedy::TableFixed)
    }

    /// Returns whether the table needs an observation even if the catalog has not changed.
    pub(super) fn awaits_observation(&self) -> bool {
        self.fingerprint.is_none() && !self.is_gone
    }

    /// Returns whether an observation in flight may be too old for what the stream showed.
    pub(super) fn has_suspicion(&self) -> bool {
        self.suspicion.is_some()
    }

    fn remedy(&self) -> Option<&Remedy> {
        self.state.pause().map(|pause| &pause.until)
    }

    fn suspect(&mut self, change: UnloggedChange) {
        self.suspicion = Some(match self.suspicion.take() {
            Some(earlier) => earlier.combine(change),
            None => change,
        });
        self.fingerprint = None;
    }

    /// Pauses the table until an observation finds no problem.
    pub(super) fn pause_until_fixed(&mut self, problem: String, session: &mut Session) {
        session
            .writer
            .pause(&mut self.state, problem, Remedy::TableFixed);
    }

    /// Acts on an observation that has not found the table.
    pub(super) fn observe_absence(&mut self, session: &mut Session) {
        self.is_gone = true;
        self.fingerprint = None;
        self.suspicion = None;
        self.info = None;
        self.pause_until_fixed("the table does not exist".to_owned(), session);
    }

    /// Acts on an observation, which the stream has reached. `problem` is the reason why the table
    /// cannot be captured, and `attached` a change by partitions that have brought rows.
    pub(super) fn observe(
        &mut self,
        info: TableInfo,
        problem: Option<String>,
        attached: Option<UnloggedChange>,
        session: &mut Session,
        outputs: &mut Outputs,
    ) -> Result<()> {
        // Collect what the log lacks.
        let layout = &info.layout;
        let gap = self.layout.gap_before(layout);
        self.may_have_unpublished_writers |= gap.is_some();
        let mut changes = Vec::from_iter(gap.into_iter().chain(attached));
        changes.extend(self.suspicion.take());
        if !self.is_truncated {
            changes.extend(self.layout.changes_before(layout, &self.written_partitions));
        }
        let unlogged = changes.into_iter().reduce(UnloggedChange::combine);
        let shape = Shape::of_layout(layout);
        let may_have_fixed_row = unlogged.is_some() || shape != self.shape;

        self.layout = layout.clone();
        self.fingerprint = Some(info.fingerprint);
        self.is_gone = false;
        self.written_partitions.clear();
        self.info = Some(info);

        if let Some(problem) = problem {
            self.pause_until_fixed(problem, session);
            return self.change_shape(shape, None, &Origin::now(), session, outputs);
        }

        self.change_shape(shape, unlogged, &Origin::now(), session, outputs)?;
        let is_fixed = match self.remedy() {
            Some(Remedy::TableFixed) => true,
            Some(Remedy::RowFixed(_)) => may_have_fixed_row,
            Some(Remedy::SettingsChanged) | None => false,
        };
        if is_fixed {
            session.writer.resume(&mut self.state, outputs);
            self.forget_snapshot();
        }
        Ok(())
    }

    /// Gives the following records a new shape, and tells readers what that and the `unlogged`
    /// change mean for the earlier ones.
    fn change_shape(
        &mut self,
        shape: Shape,
        mut unlogged: Option<UnloggedChange>,
        origin: &Origin,
        session: &mut Session,
        outputs: &mut Outputs,
    ) -> Result<()> {
        for (old, new) in self.shape.possible_renames(&shape) {
            session.writer.note_rename(&mut self.state, &old, &new);
        }

        let no_fills = BTreeMap::new();
        let fills = self.info.as_ref().map_or(&no_fills, |info| &info.fills);
        let transition = self.shape.transition(&shape, fills);
        self.state.has_key = !shape.key.is_empty();
        self.shape = shape;
        self.converter = None;

        match transition {
            Transition::Unlogged(change) => {
                unlogged = unlogged
                    .into_iter()
                    .chain([change])
                    .reduce(UnloggedChange::combine);
            }
            Transition::Columns(changes) if unlogged.is_none() => {
                unlogged = self.announce_columns(changes, origin, session, outputs)?;
            }
            Transition::Columns(_) | Transition::Nothing => {}
        }
        if let Some(change) = unlogged {
            session
                .writer
                .handle_unlogged(&mut self.state, change, outputs);
            self.forget_snapshot();
        }
        Ok(())
    }

    /// Forgets the details of the last snapshot if a new one is about to start.
    pub(super) fn forget_snapshot(&mut self) {
        if self.state.snapshot().is_some() {
            self.moved_keys.clear();
            self.scan_point = None;
        }
    }

    /// Writes a marker with the current columns. Returns a change if a marker cannot express them.
    pub(super) fn announce_columns(
        &mut self,
        changes: ColumnChanges,
        origin: &Origin,
        session: &mut Session,
        outputs: &mut Outputs,
    ) -> Result<Option<UnloggedChange>> {
        if !self.state.takes_changes() {
            return Ok(None);
        }

        let mut cells = vec![Cell::Omitted; self.shape.fields.len()];
        let info = self.info.clone();
        for name in &changes.filled {
            let number = self.shape.number(name);
            let values = number.and_then(|number| info.as_ref()?.fills.get(&number));
            let value = values.and_then(|values| values.first());
            if let Some(index) = self.shape.position(name) {
                cells[index] = value.map_or(Cell::Null, |value| Cell::Text(value));
            }
        }

        if !self.prepare(&[&cells], session)? {
            return Ok(None);
        }
        let converter = self.converter.as_ref().expect("it has been prepared");
        let template = match converter.row(&cells, None) {
            Ok(template) => template,
            Err(reason) => return Ok(Some(UnloggedChange::new(reason, Effect::ChangesRows))),
        };
        let Session {
            spec,
            primary,
            writer,
            ..
        } = session;
        let source = origin.datum(spec, &primary.endpoint.database, &self.schema, &self.table);
        let encoder = converter.encoder();
        let snapshot = self.state.snapshot().cloned();
        writer.change_columns(
            &mut self.state,
            changes,
            encoder,
            template,
            &source,
            outputs,
        );
        if self.state.snapshot() != snapshot.as_ref() {
            self.forget_snapshot();
        }
        Ok(None)
    }

    /// Returns whether a change of `transaction` is written, or could end a pause.
    pub(super) fn wants_change(&self, transaction: u32) -> bool {
        if let Some(remedy) = self.remedy() {
            return matches!(remedy, Remedy::RowFixed(_));
        }

        // Without a key, a row that is both in the snapshot and in a change would count twice.
        match &self.scan_point {
            Some(point) => !point.visibility.sees(transaction),
            None if !self.state.has_key => self.state.snapshot().is_none(),
            None => self.state.takes_changes(),
        }
    }

    /// Takes the columns of the following changes from their description in the stream.
    pub(super) fn define(
        &mut self,
        relation: &Relation,
        origin: &Origin,
        session: &mut Session,
        outputs: &mut Outputs,
    ) -> Result<()> {
        self.describe(session)?;
        let catalog = self.info.as_ref().map(|info| &info.layout);
        let shape = self
            .shape
            .of_relation(relation, self.layout.last_column, catalog);

        // Migrations drop a primary key before they add the next one.
        if self.state.has_key && shape.key.is_empty() && relation.identity.is_some() {
            self.pause_until_fixed("its primary key was dropped".to_owned(), session);
        }
        if self.shape.is_resolved() && !shape.is_resolved() {
            let cause = "several migrations changed its columns";
            self.suspect(UnloggedChange::new(cause, Effect::ReplacesRows));
        }
        if shape != self.shape {
            self.fingerprint = None;
        }
        self.change_shape(shape, None, origin, session, outputs)
    }

    fn describe(&mut self, session: &mut Session) -> Result<()> {
        self.info = session.describe(self.layout.oid)?;
        if let Some(info) = &self.info {
            self.layout.remember_labels(&info.layout);
        }
        Ok(())
    }

    /// Notes that the next change is in this partition.
    pub(super) fn note_partition(&mut self, oid: u32) {
        if !self.layout.partitions.contains_key(&oid) {
            self.written_partitions.insert(oid);
            self.fingerprint = None;
        }
    }

    /// Writes a logged change.
    pub(super) fn write_change(
        &mut self,
        change: &Change<Tuple<'_>>,
        origin: &Origin,
        session: &mut Session,
        outputs: &mut Outputs,
    ) -> Result<()> {
        if self.state.pause().is_some() {
            return self.retry_paused_row(change, origin, session, outputs);
        }
        self.check_user_types(change, session)?;
        self.write(change, origin, session, outputs)?;

        // A reader takes an unchanged value from the row's old key, which it may not have yet.
        if let Change::Update(Some(old), new) = change
            && self.state.snapshot().is_some()
            && new.contains(&Cell::Unchanged)
            && self.key_of(old) != self.key_of(new)
        {
            if self.moved_keys.len() < MOVED_KEYS_MAX {
                self.moved_keys.push(self.key_of(new));
            } else {
                session.writer.restart_snapshot(&mut self.state, outputs);
                self.forget_snapshot();
            }
        }
        Ok(())
    }

    /// Resumes the table if `change` corrects or removes the row that has paused it.
    fn retry_paused_row(
        &mut self,
        change: &Change<Tuple<'_>>,
        origin: &Origin,
        session: &mut Session,
        outputs: &mut Outputs,
    ) -> Result<()> {
        let Some(Remedy::RowFixed(key)) = self.remedy() else {
            return Ok(());
        };
        let (is_removed, new) = match change {
            Change::Truncate => (true, None),
            Change::Delete(old) => (self.key_of(old) == *key, None),
            Change::Update(old, new) if self.key_of(new) != *key => {
                let old_key = old.as_ref().map(|old| self.key_of(old));
                (old_key.as_ref() == Some(key), None)
            }
            Change::Update(_, new) => (false, Some(new)),
            Change::Read(_) | Change::Insert(_) => (false, None),
        };

        if is_removed {
            session.writer.resume(&mut self.state, outputs);
        } else if let Some(new) = new
            && self.prepare(&[new], session)?
        {
            let records = self.records(&Change::Update(None, new.clone()), origin, session);
            session.writer.retry_row(&mut self.state, records, outputs);
        }
        self.forget_snapshot();
        Ok(())
    }

    /// Looks for an enum label or an attribute that has come and gone between two observations.
    fn check_user_types(
        &mut self,
        change: &Change<Tuple<'_>>,
        session: &mut Session,
    ) -> Result<()> {
        if self.suspicion.is_some() || self.outdated_column(change).is_none() {
            return Ok(());
        }

        self.describe(session)?;
        if let Some(name) = self.outdated_column(change) {
            let cause = format!("the type of column {name} was altered");
            self.suspect(UnloggedChange::new(cause, Effect::ReplacesRows));
        }
        Ok(())
    }

    /// Returns a column whose value in `change` is not valid for its type as last described.
    fn outdated_column(&self, change: &Change<Tuple<'_>>) -> Option<&str> {
        let types = &self.info.as_ref()?.types;
        if types.is_empty() {
            return None;
        }
        for tuple in tuples(change) {
            for (field, cell) in self.shape.fields.iter().zip(tuple) {
                if let Cell::Text(text) = cell
                    && !types.allows(field.type_oid, text, 0)
                {
                    return Some(&field.name);
                }
            }
        }
        None
    }

    /// Returns whether the table's records have the columns that a query of `info` returns.
    pub(super) fn has_columns_of(&self, info: &TableInfo) -> bool {
        self.fingerprint == Some(info.fingerprint) && self.shape == Shape::of_layout(&info.layout)
    }

    /// Returns the key of a row. It is empty if the table has none.
    pub(super) fn key_of(&self, tuple: &Tuple<'_>) -> Key {
        let value = |name: &String| match tuple.get(self.shape.position(name)?) {
            Some(Cell::Text(text)) => Some((*text).to_owned()),
            _ => None,
        };
        let values = self.shape.key.iter().map(value);
        values.map(Option::unwrap_or_default).collect()
    }

    /// Makes the converter fit `tuples`. Returns false if that has paused the table.
    fn prepare(&mut self, tuples: &[&Tuple<'_>], session: &mut Session) -> Result<bool> {
        if self.converter.is_none() {
            let layout = self.info.as_ref().map_or(&self.layout, |info| &info.layout);
            let converter = RowConverter::new(&self.state.name, &self.shape, layout, session)?;
            self.converter = Some(converter);
        }
        let converter = self.converter.as_mut().expect("it has just been set");
        converter.prepare(tuples, &mut self.state, &mut session.writer)
    }

    fn records(
        &self,
        change: &Change<Tuple<'_>>,
        origin: &Origin,
        session: &Session,
    ) -> Result<Vec<Record>, String> {
        let converter = self.converter.as_ref().expect("it has been prepared");
        let database = &session.primary.endpoint.database;
        let source = origin.datum(&session.spec, database, &self.schema, &self.table);
        converter.records(change, &source)
    }

    /// Writes a logged change or a row of a snapshot, or applies the error policy to it.
    pub(super) fn write(
        &mut self,
        change: &Change<Tuple<'_>>,
        origin: &Origin,
        session: &mut Session,
        outputs: &mut Outputs,
    ) -> Result<()> {
        let tuples = tuples(change);
        if !self.prepare(&tuples, session)? {
            return Ok(());
        }
        let converter = self.converter.as_ref().expect("it has been prepared");

        self.is_truncated = tuples.is_empty();
        let Some(latest) = tuples.last() else {
            let database = &session.primary.endpoint.database;
            let source = origin.datum(&session.spec, database, &self.schema, &self.table);
            let writer = &mut session.writer;
            writer.truncate(&mut self.state, converter.encoder(), &source, outputs);
            return Ok(());
        };

        let records = self.records(change, origin, session);
        let row_id = || converter.row_id(latest);
        session
            .writer
            .write(&mut self.state, records, row_id, outputs);
        Ok(())
    }
}

/// Returns the rows in a change, the old one first.
fn tuples<'a, 'b>(change: &'a Change<Tuple<'b>>) -> Vec<&'a Tuple<'b>> {
    match change {
        Change::Read(row) | Change::Insert(row) | Change::Delete(row) => vec![row],
        Change::Update(old, new) => old.iter().chain([new]).collect(),
        Change::Truncate => Vec::new(),
    }
}
