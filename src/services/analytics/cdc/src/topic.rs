//! Writes the records and markers of captured tables, and applies the job's settings to each
//! table's [`TableState`]. Both kinds of database use it.
//!
//! A new job refuses a topic that has had records. Otherwise a mistyped database URL would cause a
//! reload that replaces the lake tables.

use std::collections::{BTreeMap, BTreeSet};

use tailwater_analytics_api::{
    CdcSpec, ChangeEncoding, ChangeOperation, ColumnChanges, ColumnTreatment, ErrorPolicy, JobSpec,
    JobStatus, MARKER_HEADER, MARKER_TEMPLATE_HEADER, Marker, Pattern, SnapshotProgress,
    SourceStatus, TableRules,
};
use tailwater_client::{Header, Record};
use tailwater_jobs::{JobError, Outputs, ProcessorContext, TopicClaim};

use crate::envelope::{Change, Format, Row, TableEncoder};
use crate::format::{ColumnSettings, FormatError, RowFormat};
use crate::job_type::settings;
use crate::schema::{Datum, Schema};
use crate::table_state::{Effect, Key, Pause, Phase, Policy, Remedy, TableState, UnloggedChange};
use crate::{Result, avro};

/// The limit on the warnings in a job's status.
pub(crate) const WARNINGS_MAX: usize = 10;

/// Returns the error that stops a job whose database has lost changes of all tables.
pub(crate) fn gap<T>(cause: impl std::fmt::Display) -> Result<T> {
    Err(JobError::Fatal(format!(
        "{cause}, so the capture cannot continue without a gap; to start again from the current \
         rows, run `tailwater cdc snapshot` with --all"
    )))
}

/// The identity of a row that cannot be captured.
pub(crate) struct RowId {
    /// The row's key, which is empty if the table has none.
    pub(crate) key: Key,
    /// The key for a message, such as `id=7`.
    pub(crate) description: String,
}

/// The writer of all topics of a capture.
pub(crate) struct TopicWriter {
    spec: JobSpec,
    format: Format,
    tables: TableRules,
    columns: ColumnSettings,
    /// The tables of each topic. Only routes can give a topic several.
    tables_by_topic: BTreeMap<String, BTreeSet<String>>,
    /// The columns of the tables that have a hidden one.
    hiding_tables: BTreeMap<String, Vec<String>>,
    /// The entries that exclude or mask columns, and that no column has matched yet.
    unmatched_rules: BTreeMap<String, Pattern>,
    /// The tables whose keys must not appear in messages.
    hidden_keys: BTreeSet<String>,
    /// The number of changes that have been skipped since the last report.
    skipped: u64,
    /// The last event since the last report that the user should know of.
    notice: Option<String>,
}

impl TopicWriter {
    /// Creates a writer. `source` is the schema of the envelope's field of that name.
    ///
    /// # Errors
    /// A rule is invalid, or a salt cannot be read.
    pub(crate) fn new(context: &ProcessorContext, source: Schema) -> Result<Self> {
        let spec = context.setup.spec.clone();
        let cdc = settings(&spec);
        let format = Format {
            encoding: cdc.encoding,
            registry: context.registry.clone(),
            source,
        };
        Ok(Self {
            format,
            tables: TableRules::new(&spec.name, cdc)
                .map_err(|error| JobError::Invalid(error.to_string()))?,
            columns: ColumnSettings::new(cdc, &context.setup.secrets)?,
            tables_by_topic: BTreeMap::new(),
            hiding_tables: BTreeMap::new(),
            unmatched_rules: hiding_rules(cdc),
            hidden_keys: BTreeSet::new(),
            spec,
            skipped: 0,
            notice: None,
        })
    }

    /// Returns whether the job captures a table.
    pub(crate) fn selects(&self, table: &str) -> bool {
        self.tables.selects(table)
    }

    /// Returns whether the source must pass a column's values in the database's text form.
    pub(crate) fn is_text(&self, table: &str, column: &str) -> bool {
        self.columns.rules.is_text(table, column)
    }

    /// Returns whether the records lack a column, so that the source may pass null for it.
    pub(crate) fn is_excluded(&self, table: &str, column: &str) -> bool {
        self.columns.rules.treatment(table, column) == ColumnTreatment::Excluded
    }

    /// Returns whether the keys of a table's records have one of its `columns` that is not in its
    /// own `key`. The source must then pass the old values of all columns.
    pub(crate) fn has_other_key(&self, table: &str, columns: &[&str], key: &[usize]) -> bool {
        let chosen = self.columns.rules.key(table, columns);
        chosen.iter().any(|index| !key.contains(index))
    }

    /// Returns the state of a table that the job does not capture yet, and creates its topic. The
    /// table is paused if that fails.
    pub(crate) fn add_table(&mut self, name: &str, outputs: &mut Outputs) -> TableState {
        let mut table = TableState::new(name.to_owned(), self.tables.topic(name));
        table.columns.may_be_copy = !self.hiding_tables.is_empty();
        self.reopen_table(&mut table, outputs);

        // The topic may have the rows of a table that had this name before.
        if table.pause().is_none()
            && !table.has_records
            && !settings(&self.spec).skip_snapshot
            && Self::has_own_records(&table, outputs) == Some(true)
        {
            table.has_records = true;
            self.reload(&mut table, "its topic has earlier records", outputs);
        }
        table
    }

    /// Returns whether a table's topic has records that may be of this table. Returns `None` in a
    /// pipeline, whose tables have no topics of their own.
    fn has_own_records(table: &TableState, outputs: &Outputs) -> Option<bool> {
        let claim = outputs.claim(&table.topic)?;
        Some(claim.has_records && claim.purpose == table.name)
    }

    /// Adds a table's topic to `outputs`. Pauses the table and returns false if that fails.
    fn open_topic(&mut self, table: &mut TableState, outputs: &mut Outputs) -> bool {
        let cdc = settings(&self.spec);
        let may_have_records = cdc.skip_snapshot || self.is_requested(table);
        // A marker would apply to the rows of all tables in its topic.
        let may_share = !cdc.routes.is_empty() && !cdc.writes_markers();

        let added = outputs.add_topic(&table.topic, &table.name, may_have_records);
        let obstacle = match (added, outputs.claim(&table.topic)) {
            (Err(error), _) => Some(error.to_string()),
            (Ok(()), Some(claim)) if claim.purpose != table.name && !may_share => Some(format!(
                "its topic {} is that of {}, and tables can share a topic only through --route \
                 with --markers=false",
                table.topic, claim.purpose
            )),
            (Ok(()), _) => None,
        };

        table.lacks_topic = obstacle.is_some();
        if let Some(reason) = obstacle {
            self.pause(table, reason, Remedy::SettingsChanged);
            return false;
        }
        let tables = self.tables_by_topic.entry(table.topic.clone());
        tables.or_default().insert(table.name.clone());
        true
    }

    /// Reads a table again from its first key, whatever its phase.
    fn reload(&self, table: &mut TableState, cause: &str, outputs: &mut Outputs) {
        let change = UnloggedChange::new(cause, Effect::ReplacesRows);
        let marker = table.reload(change, self.policy(table, outputs));
        push_marker(table, marker, None, outputs);
    }

    /// Returns whether a snapshot of `table` has been requested since it was stored.
    pub(crate) fn is_requested(&self, table: &TableState) -> bool {
        settings(&self.spec).snapshot_requests(&table.name) > table.requests
    }

    /// Adds the topic of a stored table to `outputs`, and acts on the snapshot requests and the
    /// changes of settings since then. Each worker must call it for each table.
    pub(crate) fn reopen_table(&mut self, table: &mut TableState, outputs: &mut Outputs) {
        self.remember_columns(table);
        let lacked_topic = table.lacks_topic;
        if !self.open_topic(table, outputs) {
            return;
        }

        let cdc = settings(&self.spec);
        let has_new_rules = table.columns.adopt(&self.columns, &table.name);

        if self.is_requested(table) {
            table.requests = cdc.snapshot_requests(&table.name);
            let has_records = Self::has_own_records(table, outputs);
            table.has_records |= has_records.unwrap_or(!outputs.is_unused(&table.topic));
            self.reload(table, "a snapshot was requested", outputs);
        } else if table.has_records
            && outputs
                .claim(&table.topic)
                .is_some_and(TopicClaim::has_lost_records)
        {
            self.notice = Some(format!(
                "topic {} was deleted and created again, so {} is read again",
                table.topic, table.name
            ));
            self.reload(table, "its topic was deleted", outputs);
        } else if lacked_topic {
            self.resume(table, outputs);
        } else if has_new_rules {
            let cause = "the rules for its columns have changed";
            let change = UnloggedChange::new(cause, Effect::ReplacesRows);
            self.handle_unlogged(table, change, outputs);
        }

        let settings_hash = self.settings_hash();
        let has_new_settings = table.settings_hash != settings_hash;
        table.settings_hash = settings_hash;
        let may_be_fixed = |pause: &Pause| pause.until != Remedy::TableFixed;
        if has_new_settings && table.pause().is_some_and(may_be_fixed) {
            self.resume(table, outputs);
        }
    }

    /// Returns a hash of the settings that can cause a table to pause.
    fn settings_hash(&self) -> u64 {
        let cdc = CdcSpec {
            snapshots: BTreeMap::new(),
            tables: Vec::new(),
            verify: None,
            ..settings(&self.spec).clone()
        };
        let json = serde_json::to_vec(&(cdc, self.spec.on_error));
        twox_hash::XxHash64::oneshot(0, &json.expect("the settings are valid JSON"))
    }

    fn policy(&self, table: &TableState, outputs: &Outputs) -> Policy {
        Policy {
            may_reload: settings(&self.spec).auto_snapshot != Some(false),
            allows_divergence: self.spec.on_error == ErrorPolicy::Skip,
            has_markers: settings(&self.spec).writes_markers()
                && outputs.check_truncate(&table.topic, table.has_key).is_ok(),
        }
    }

    /// Builds the encoder of a table's `columns`, of which those at the indexes `key` are its key.
    /// Pauses the table and returns `None` if the settings or the registry reject these columns.
    ///
    /// # Errors
    /// The registry is unavailable.
    pub(crate) fn encoder(
        &mut self,
        table: &mut TableState,
        columns: Vec<(String, Schema)>,
        key: Vec<usize>,
    ) -> Result<Option<TableEncoder>> {
        let is_hidden = |index: &usize| self.columns.is_hidden(&table.name, &columns[*index].0);
        if key.iter().any(is_hidden) {
            self.hidden_keys.insert(table.name.clone());
        }

        let rows = self
            .observe_columns(table, &columns)
            .and_then(|()| RowFormat::new(&self.columns, &table.name, columns, key))
            .map_err(|error| JobError::Fatal(error.to_string()));

        let route = self.tables.route(&table.name);
        let cdc = settings(&self.spec);
        match rows.and_then(|rows| TableEncoder::new(route, rows, cdc, &self.format)) {
            Ok(encoder) => Ok(Some(encoder)),
            Err(JobError::Fatal(reason)) => {
                self.pause(table, reason, Remedy::SettingsChanged);
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Notes a table's current columns, and checks that none has escaped from its rule.
    fn observe_columns(
        &mut self,
        table: &mut TableState,
        columns: &[(String, Schema)],
    ) -> Result<(), FormatError> {
        let names = columns.iter().map(|(name, _)| name.clone()).collect();
        let history = &mut table.columns;
        history.observe(&self.columns, &table.name, names)?;
        history.note_copy(&self.columns, &table.name, &self.hiding_tables);

        self.remember_columns(table);
        table.columns.check()
    }

    /// Keeps the columns of a table that hides any, to recognize a later copy of it.
    fn remember_columns(&mut self, table: &TableState) {
        if let Some(names) = table.columns.names_if_hiding(&self.columns, &table.name) {
            for name in &names {
                let column = format!("{}.{name}", table.name);
                self.unmatched_rules
                    .retain(|_, rule| !rule.matches(&column));
            }
            self.hiding_tables.insert(table.name.clone(), names);
        }
    }

    /// Stops writing a table's changes. A table that is paused already gets the new reason only if
    /// the old one is of the same kind, because the old remedy is still needed otherwise.
    pub(crate) fn pause(&mut self, table: &mut TableState, reason: String, until: Remedy) {
        if table.pause().is_some_and(|pause| pause.until != until) {
            return;
        }
        table.phase = Phase::Paused(Pause { reason, until });
    }

    /// Starts the snapshot by which a paused table catches up.
    pub(crate) fn resume(&mut self, table: &mut TableState, outputs: &mut Outputs) {
        if !self.open_topic(table, outputs) {
            return;
        }
        if let Some(pause) = table.pause() {
            self.notice = Some(format!(
                "{} has resumed after a pause: {}",
                table.name, pause.reason
            ));
        }
        let marker = table.resume(self.policy(table, outputs));
        push_marker(table, marker, None, outputs);
    }

    /// Reacts to a change that is not in the log. Call it before writing any later change.
    pub(crate) fn handle_unlogged(
        &mut self,
        table: &mut TableState,
        change: UnloggedChange,
        outputs: &mut Outputs,
    ) {
        if table.takes_changes() {
            self.notice = Some(format!(
                "in {}, {}, which the log does not have as rows",
                table.name, change.cause
            ));
        }
        let marker = table.handle_unlogged(change, self.policy(table, outputs));
        push_marker(table, marker, None, outputs);
    }

    /// Starts an unfinished snapshot again from its beginning. A table without a key needs that
    /// when the transaction that reads it has ended.
    pub(crate) fn restart_snapshot(&mut self, table: &mut TableState, outputs: &mut Outputs) {
        let change = UnloggedChange::new("its snapshot was interrupted", Effect::ChangesRows);
        let marker = table.reload(change, self.policy(table, outputs));
        push_marker(table, marker, None, outputs);
    }

    /// Ends a table's snapshot, after its last row.
    pub(crate) fn finish_snapshot(&mut self, table: &mut TableState, outputs: &mut Outputs) {
        let marker = table.finish_snapshot();
        push_marker(table, marker, None, outputs);
    }

    /// Notes that column `old` has, or may have, become `new`. The source must report every rename
    /// before it builds the next encoder, also for a table that is paused or reloaded.
    pub(crate) fn note_rename(&self, table: &mut TableState, old: &str, new: &str) {
        let history = &mut table.columns;
        history.note_rename(&self.columns, &table.name, old, new);
    }

    /// Tells readers of new columns that have kept the rows, or of an empty table. `template` is a
    /// row for `encoder` that has the values of the filled columns, and [`Schema::filler`]s.
    pub(crate) fn change_columns<'a>(
        &mut self,
        table: &mut TableState,
        changes: ColumnChanges,
        encoder: &TableEncoder,
        template: Row<'a>,
        source: &Datum<'a>,
        outputs: &mut Outputs,
    ) {
        if self.pause_if_exposed(table) || !table.takes_changes() {
            return;
        }

        let changes = match self.columns.visible_changes(&table.name, changes) {
            Ok(visible) => visible,
            Err(column) => {
                let cause = format!("another rule applies to the renamed column {column}");
                let change = UnloggedChange::new(cause, Effect::ChangesRows);
                return self.handle_unlogged(table, change, outputs);
            }
        };

        // A reader that ignores the marker gets these columns' values only from new records.
        let lacking = changes.renamed.values().chain(&changes.filled).next();
        let has_markers = self.policy(table, outputs).has_markers;
        let always_reloads = settings(&self.spec).auto_snapshot == Some(true);
        if let Some(column) = lacking
            && (always_reloads || !has_markers)
        {
            let cause = format!("older records lack column {column}");
            let change = UnloggedChange::new(cause, Effect::AddsColumn);
            self.handle_unlogged(table, change, outputs);
        } else if has_markers {
            let template = match encoder.encode(Change::Read(template), source) {
                Ok(mut records) => records.pop().and_then(|record| record.value),
                Err(reason) => return self.pause(table, reason, Remedy::SettingsChanged),
            };
            let marker = Marker::Columns(self.with_field_names(changes));
            push_marker(table, Some(marker), template, outputs);
        }
    }

    /// Replaces the names of columns with those of their fields, which differ in Avro.
    fn with_field_names(&self, changes: ColumnChanges) -> ColumnChanges {
        if self.format.encoding != ChangeEncoding::Avro {
            return changes;
        }
        let field = |column: &String| avro::valid_name(column);
        let renamed = changes.renamed.iter();
        ColumnChanges {
            dropped: changes.dropped.iter().map(field).collect(),
            renamed: renamed.map(|(old, new)| (field(old), field(new))).collect(),
            filled: changes.filled.iter().map(field).collect(),
        }
    }

    /// Pauses a table and returns true if a column that was hidden may have escaped from its rule.
    fn pause_if_exposed(&mut self, table: &mut TableState) -> bool {
        let Err(error) = table.columns.check() else {
            return false;
        };
        self.pause(table, error.to_string(), Remedy::SettingsChanged);
        true
    }

    /// Writes all `records` of a row's change, or applies the error policy if there is a reason
    /// instead, or if the topic would reject one.
    pub(crate) fn write(
        &mut self,
        table: &mut TableState,
        records: Result<Vec<Record>, String>,
        row: impl FnOnce() -> RowId,
        outputs: &mut Outputs,
    ) {
        if self.pause_if_exposed(table) {
            return;
        }

        let reason = match check(table, records, outputs) {
            Ok(records) => {
                table.has_records = true;
                for record in records {
                    outputs.push(&table.topic, 0, record);
                }
                return;
            }
            Err(reason) => reason,
        };

        let RowId { key, description } = row();
        let row = if key.is_empty() || self.hidden_keys.contains(&table.name) {
            "a row".to_owned()
        } else {
            format!("the row with {description}")
        };
        if self.spec.on_error == ErrorPolicy::Skip {
            self.skipped += 1;
            self.notice = Some(format!("skipped {row} in {}: {reason}", table.name));
            return;
        }

        let until = if key.is_empty() {
            Remedy::SettingsChanged
        } else {
            Remedy::RowFixed(key)
        };
        self.pause(table, format!("cannot capture {row}: {reason}"), until);
    }

    /// Resumes a table that waits for [`Remedy::RowFixed`] if `records`, which stand for that row's
    /// new version, could be written. For a deleted row, call [`Self::resume`].
    pub(crate) fn retry_row(
        &mut self,
        table: &mut TableState,
        records: Result<Vec<Record>, String>,
        outputs: &mut Outputs,
    ) {
        if check(table, records, outputs).is_ok() {
            self.resume(table, outputs);
        }
    }

    /// Writes a logged TRUNCATE.
    pub(crate) fn truncate(
        &mut self,
        table: &mut TableState,
        encoder: &TableEncoder,
        source: &Datum<'_>,
        outputs: &mut Outputs,
    ) {
        let cdc = settings(&self.spec);
        if cdc.unwrap.is_some() || cdc.skip_operations.contains(&ChangeOperation::Truncate) {
            return;
        }

        let tables = self.tables_by_topic.get(&table.topic);
        if tables.is_some_and(|tables| tables.len() > 1) {
            let cause = "a TRUNCATE was left out, because other tables share the topic";
            table.divergence = Some(cause.to_owned());
            return;
        }
        if let Err(obstacle) = outputs.check_truncate(&table.topic, table.has_key) {
            table.divergence = Some(format!("a TRUNCATE was left out, because {obstacle}"));
            return;
        }
        let records = encoder.encode(Change::Truncate, source);
        for record in records.expect("a TRUNCATE has no values to convert") {
            outputs.push(&table.topic, 0, record);
        }
    }

    /// Returns whether a change has been skipped since the last report.
    pub(crate) fn has_skipped(&self) -> bool {
        self.skipped > 0
    }

    /// Sets the job's status to `source`, completed with the state of `tables`. Each table comes
    /// with the database's estimate of its rows.
    pub(crate) fn report<'a>(
        &mut self,
        mut source: SourceStatus,
        tables: impl Iterator<Item = (&'a TableState, u64)>,
        status: &mut JobStatus,
    ) {
        let mut problems = Vec::new();
        let mut reloads = Vec::new();
        let mut has_tables = false;
        for (table, estimated_rows) in tables {
            has_tables = true;
            let problem = self.problem(table);
            source.diverged_tables += usize::from(problem.is_some());
            source.paused_tables += usize::from(table.pause().is_some());
            problems.extend(problem);

            let Some(snapshot) = table.snapshot() else {
                continue;
            };
            let progress = source.snapshot.get_or_insert_with(|| SnapshotProgress {
                table: Some(table.name.clone()),
                ..SnapshotProgress::default()
            });
            progress.rows += snapshot.rows;
            progress.estimated_rows += estimated_rows.max(snapshot.rows);
            if let Some(cause) = &snapshot.cause {
                reloads.push(format!("{} is read again, because {cause}", table.name));
            }
        }

        // A mistyped pattern is no error, because it may be meant for a later table.
        if source.position.is_some() && source.snapshot.is_none() {
            if !has_tables {
                problems.push("no table matches --tables yet".to_owned());
            }
            for rule in self.unmatched_rules.keys().take(WARNINGS_MAX) {
                problems.push(format!("no column matches {rule} yet, so it hides nothing"));
            }
        }

        // The most serious warnings come first.
        source.warnings = [problems, reloads, source.warnings].concat();
        source.warnings.truncate(WARNINGS_MAX);

        status.source = Some(source);
        status.records_rejected += std::mem::take(&mut self.skipped);
        if let Some(notice) = self.notice.take() {
            status.warning = Some(notice);
        }
    }

    /// Returns the warning about a table that differs from its topic until somebody acts.
    fn problem(&self, table: &TableState) -> Option<String> {
        let name = &table.name;
        let command = || format!("`tailwater cdc snapshot {} {name}`", self.spec.name);
        let Some(Pause { reason, until }) = table.pause() else {
            let cause = table.divergence.as_ref()?;
            return Some(format!(
                "in {name}, {cause}, so its topic and lake tables may differ from the database; \
                 {} repairs that, if the topic has one partition and is not compacted",
                command()
            ));
        };

        let remedy = match until {
            Remedy::TableFixed => "it resumes by itself once that is corrected".to_owned(),
            Remedy::RowFixed(_) => format!(
                "it resumes when that row is corrected or deleted, when the job's settings change \
                 (such as --on-error skip), or with {}",
                command()
            ),
            Remedy::SettingsChanged => {
                format!(
                    "it resumes when the job's settings change, or with {}",
                    command()
                )
            }
        };
        Some(format!("{name} is paused: {reason}; {remedy}"))
    }
}

/// Returns the entries that exclude or mask columns, by their text. All of them are valid.
fn hiding_rules(cdc: &CdcSpec) -> BTreeMap<String, Pattern> {
    let masked = cdc.mask_columns.iter().map(|rule| &rule.columns);
    let entries = cdc.exclude_columns.iter().chain(masked);
    entries
        .filter_map(|entry| Some((entry.clone(), Pattern::hiding(entry).ok()?)))
        .collect()
}

/// Returns `records` if the table's topic would accept all of them, or else the reason.
fn check(
    table: &TableState,
    records: Result<Vec<Record>, String>,
    outputs: &Outputs,
) -> Result<Vec<Record>, String> {
    let records = records?;
    for record in &records {
        outputs
            .check(&table.topic, record)
            .map_err(|error| error.to_string())?;
    }
    Ok(records)
}

/// Writes `marker`, if there is one. Pauses the table if its topic no longer accepts the marker.
fn push_marker(
    table: &mut TableState,
    marker: Option<Marker>,
    template: Option<bytes::Bytes>,
    outputs: &mut Outputs,
) {
    let Some(marker) = marker else {
        return;
    };

    let json = serde_json::to_vec(&marker).expect("a marker is valid JSON");
    let mut headers = vec![Header {
        key: MARKER_HEADER.into(),
        value: Some(json.into()),
    }];
    if template.is_some() {
        headers.push(Header {
            key: MARKER_TEMPLATE_HEADER.into(),
            value: template,
        });
    }
    let record = Record {
        headers,
        timestamp: tailwater_client::now_ms(),
        ..Record::default()
    };

    match outputs.check(&table.topic, &record) {
        Ok(()) => outputs.push_marker(&table.topic, record),
        Err(error) => {
            table.phase = Phase::Paused(Pause {
                reason: format!("cannot write a marker: {error}"),
                until: Remedy::SettingsChanged,
            });
        }
    }
}
