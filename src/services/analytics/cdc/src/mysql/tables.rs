//! A job's tables: what it remembers of them, and how snapshots, logged rows and statements reach
//! their topics.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use mysql_common::binlog::events::TableMapEvent;
use serde::{Deserialize, Serialize};
use tailwater_analytics_api::{CdcSpec, ErrorPolicy, JobSpec, SourceStatus};
use tailwater_jobs::{JobError, Outputs, ProcessorContext, TruncateError};

use super::catalog::{self, Collations, TableInfo};
use super::checksums::Checksums;
use super::connection::{Connection, failed};
use super::server::Variables;
use super::statements::{AlteredColumn, Effect, Statement, Target};
use super::table::{KeyColumn, Origin, TableWriter};
use super::table_map::TableMap;
use super::types::{Cell, Definition, Family, Kind};
use super::{binlog, setup};
use crate::Result;
use crate::envelope::{Change, Format};
use crate::job_type::settings;
use crate::recovery::{
    Divergence, Response, Stage, check_divergences, divergence_warning, gap, rejected,
};

/// With more altered columns between two changes of a table, unlogged ones are not noticed.
const ALTERED_COLUMNS_MAX: usize = 1000;

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct TableState {
    pub(super) stage: Stage,
    /// The request that has caused its snapshot.
    pub(super) request: Option<u64>,
    /// The change that the next snapshot must make up for.
    pub(super) divergence: Option<Divergence>,
    key: Option<Vec<KeyColumn>>,
    /// See [`Target::columns`].
    columns: BTreeMap<String, Family>,
    /// The names of the columns of its last row, if they are known.
    last_columns: Option<BTreeSet<String>>,
    /// The columns that logged statements have altered since, in lower case.
    #[serde(default)]
    altered_columns: BTreeSet<String>,
    /// See [`Target::auto_increment`]. Only a snapshot finds it, because table maps lack it.
    auto_increment: Option<String>,
    /// How it has differed from its checksum. The topic may stay wrong even if they agree again, so
    /// only a TRUNCATE clears this.
    pub(super) mismatch: Option<String>,
    /// Whether its last snapshot has followed an interrupted one, whose rows no checksum covers.
    /// The next comparison moves this to the last warning.
    #[serde(default)]
    pub(super) was_interrupted: bool,
}

impl TableState {
    pub(super) fn new(request: Option<u64>) -> Self {
        Self {
            stage: Stage::Pending,
            request,
            divergence: None,
            key: None,
            columns: BTreeMap::new(),
            last_columns: None,
            altered_columns: BTreeSet::new(),
            auto_increment: None,
            mismatch: None,
            was_interrupted: false,
        }
    }

    /// Notes the current columns, and returns whether others were expected.
    fn replace_columns(&mut self, definition: &Definition) -> bool {
        let names =
            BTreeSet::from_iter(definition.columns.iter().map(|column| column.name.clone()));
        let altered = std::mem::take(&mut self.altered_columns);
        self.last_columns.replace(names.clone()).is_some_and(|old| {
            old.symmetric_difference(&names)
                .any(|name| !altered.contains(&name.to_lowercase()))
        })
    }

    /// Notes what a logged statement does to the columns.
    fn alter_columns(&mut self, effect: Effect, columns: &[AlteredColumn]) {
        for column in columns {
            self.auto_increment
                .take_if(|name| *name == column.name && !column.has_auto_increment);
            self.altered_columns.insert(column.name.clone());
        }
        if effect == Effect::Rewrite || self.altered_columns.len() > ALTERED_COLUMNS_MAX {
            self.last_columns = None;
            self.auto_increment = None;
            self.altered_columns.clear();
        }
    }
}

/// All maps have `DATABASE.TABLE` as their key.
pub(super) struct Tables {
    pub(super) spec: JobSpec,
    /// The connection for queries of the catalog.
    pub(super) control: Connection,
    pub(super) states: BTreeMap<String, TableState>,
    pub(super) checksums: Checksums,
    pub(super) allows_cascades: bool,
    ignores_case: bool,
    connector: &'static str,
    pub(super) collations: Collations,
    format: Format,
    writers: BTreeMap<String, TableWriter>,
    /// The last description in the log, with its bytes.
    maps: BTreeMap<String, (Bytes, Rc<TableMap>)>,
    /// The skipped changes and the last warning since the status was updated.
    pub(super) rejected: u64,
    pub(super) warning: Option<String>,
    /// Why the snapshot's current table is read again.
    snapshot_notice: Option<String>,
}

impl Tables {
    pub(super) fn new(context: &ProcessorContext, mut control: Connection) -> Result<Self> {
        let spec = context.setup.spec.clone();
        let variables = Variables::load(&mut control)?;
        let connector = if control.is_mariadb {
            "mariadb"
        } else {
            "mysql"
        };
        Ok(Self {
            states: BTreeMap::new(),
            checksums: Checksums::new(variables.logs_cascades()),
            allows_cascades: setup::allows_cascades(&variables, settings(&spec)),
            ignores_case: variables.get("lower_case_table_names") != "0",
            connector,
            collations: catalog::collations(&mut control)?,
            format: Format {
                encoding: settings(&spec).encoding,
                registry: context.registry.clone(),
                source: Origin::schema(connector),
            },
            writers: BTreeMap::new(),
            maps: BTreeMap::new(),
            rejected: 0,
            warning: None,
            snapshot_notice: None,
            spec,
            control,
        })
    }

    pub(super) fn state(&mut self, name: &str) -> &mut TableState {
        self.states.get_mut(name).expect("the table is captured")
    }

    /// Returns the tables that need a snapshot.
    pub(super) fn unread(&self) -> Vec<String> {
        let is_unread = |state: &TableState| {
            state.stage != Stage::Streaming
                || state.divergence.as_ref().is_some_and(|divergence| {
                    divergence.response(&self.spec) == Response::ReadAgain
                })
        };
        self.states
            .iter()
            .filter(|(_, state)| is_unread(state))
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// Returns whether a table is expected to equal its checksum.
    pub(super) fn is_comparable(&self, name: &str) -> bool {
        let state = &self.states[name];
        state.stage == Stage::Streaming && state.divergence.is_none() && state.mismatch.is_none()
    }

    /// Returns whether a table's key has the columns of its topic's key. A unique index can change
    /// it.
    pub(super) fn has_same_key(&self, table: &TableInfo) -> bool {
        let Definition { columns, key } = &table.definition;
        let known = self.states[&table.name].key.iter().flatten();
        known
            .map(|(column, ..)| column)
            .eq(key.iter().map(|index| &columns[*index].name))
    }

    fn diverge(&mut self, name: &str, change: Divergence) {
        if let Some(state) = self
            .states
            .get_mut(name)
            .filter(|state| state.stage != Stage::Pending)
        {
            change.add_to(&mut state.divergence);
        }
    }

    /// Returns the tables that differ from their topics until a snapshot is requested.
    fn divergences(&self) -> impl Iterator<Item = (&str, &Divergence)> {
        self.states
            .iter()
            .filter(|(_, state)| state.stage == Stage::Streaming)
            .filter_map(|(name, state)| Some((name.as_str(), state.divergence.as_ref()?)))
            .filter(|(_, divergence)| divergence.response(&self.spec) != Response::ReadAgain)
    }

    /// Returns the tables that have differed from their checksums, unless comparisons have been
    /// turned off since.
    fn mismatches(&self) -> impl Iterator<Item = (&str, &str)> {
        let is_verified = settings(&self.spec).verify_interval().is_some();
        self.states
            .iter()
            .filter(move |(_, state)| is_verified && state.stage == Stage::Streaming)
            .filter_map(|(name, state)| Some((name.as_str(), state.mismatch.as_deref()?)))
    }

    /// Checks that a table's topic can hold a TRUNCATE. The error has the reason and the remedy.
    fn check_truncate(&self, name: &str, outputs: &Outputs) -> Result<(), TruncateError> {
        let has_key = self.states[name].key.iter().any(|key| !key.is_empty());
        outputs.check_truncate(&CdcSpec::topic(&self.spec.name, name), has_key)
    }

    /// Requests a snapshot for each mismatch that the job may repair.
    ///
    /// It starts with a TRUNCATE, because even a mismatch in one column can stand for a key that
    /// only the topic has.
    pub(super) fn repair_mismatches(&mut self, outputs: &Outputs) {
        let is_allowed = settings(&self.spec).auto_snapshot == Some(true);
        let repairable = Vec::from_iter(
            self.mismatches()
                .filter(|(name, _)| is_allowed && self.check_truncate(name, outputs).is_ok())
                .map(|(name, cause)| (name.to_owned(), Divergence::new(cause, true))),
        );
        for (name, divergence) in repairable {
            let now = chrono::DateTime::from_timestamp_millis(tailwater_client::now_ms());
            self.warning = Some(format!(
                "at {}, the job started a new snapshot of {name}, because {}",
                now.unwrap_or_default().format("%FT%TZ"),
                divergence.cause
            ));
            self.diverge(&name, divergence);
        }
    }

    /// Adds the tables that may differ from their topics.
    pub(super) fn report(&self, outputs: &Outputs, status: &mut SourceStatus) {
        let mismatches = self.mismatches().map(|(name, cause)| {
            let cause = format!(
                "{cause} (as after writes with sql_log_bin=0, or DDL that recomputes values)"
            );
            let warning = match self.check_truncate(name, outputs) {
                Ok(()) => divergence_warning(&self.spec, name, &cause),
                Err(reason) => format!(
                    "in {name}, {cause}, and a new snapshot cannot repair its topic and lake \
                     tables, because {reason}"
                ),
            };
            (name, warning)
        });
        let divergences = self.divergences().map(|(name, divergence)| {
            (
                name,
                divergence_warning(&self.spec, name, &divergence.cause),
            )
        });
        let warnings = BTreeMap::from_iter(mismatches.chain(divergences));
        status.diverged_tables += warnings.len();
        status.warnings.extend(self.snapshot_notice.clone());
        status.warnings.extend(warnings.into_values());
        if settings(&self.spec).verify_interval().is_some() {
            let interrupted = self
                .states
                .iter()
                .filter(|(_, state)| state.was_interrupted);
            status
                .warnings
                .extend(interrupted.map(|(name, _)| self.interruption_warning(name, outputs)));
        }
    }

    fn interruption_warning(&self, name: &str, outputs: &Outputs) -> String {
        let remedy = match self.check_truncate(name, outputs) {
            Ok(()) => format!("run `tailwater cdc snapshot {} {name}`", self.spec.name),
            Err(reason) => format!("its topic needs a TRUNCATE, but {reason}"),
        };
        format!(
            "the snapshot of {name} was interrupted and repeated, which needs no action unless \
             rows were deleted with sql_log_bin=0 in between; in that case {remedy}"
        )
    }

    /// Fails if a divergence stops the job.
    pub(super) fn check_divergences(&self) -> Result<()> {
        check_divergences(&self.spec, self.divergences())
    }

    /// Notes that any row of these tables may differ from their topics. Fails if that stops the
    /// job.
    pub(super) fn invalidate(&mut self, names: Vec<String>, cause: &str) -> Result<()> {
        for name in names {
            self.diverge(&name, Divergence::new(cause, true));
        }
        self.check_divergences()
    }

    /// Sets the columns of a table's following changes.
    fn define(&mut self, name: &str, definition: &Definition) -> Result<()> {
        self.maps.remove(name);
        if self
            .writers
            .get(name)
            .is_some_and(|writer| writer.definition == *definition)
        {
            return Ok(());
        }
        let writer = TableWriter::new(&self.spec, name, definition.clone(), &self.format)?;
        let state = self.state(name);
        if *state.key.get_or_insert_with(|| writer.key.clone()) != writer.key {
            return gap(format!("the key of table {name} has changed"));
        }
        state.columns.extend(
            definition
                .columns
                .iter()
                .map(|column| (column.name.to_lowercase(), column.kind.family())),
        );
        self.checksums.define(name, definition);
        self.writers.insert(name.to_owned(), writer);
        Ok(())
    }

    /// Returns the ID that an event assigns, and the table's name if it is captured.
    pub(super) fn identify(&self, event: &binlog::Event) -> Result<(u64, Option<String>)> {
        let map: TableMapEvent<'_> = event.parse().map_err(failed)?;
        let name = format!("{}.{}", map.database_name(), map.table_name());
        Ok((
            map.table_id(),
            Some(name).filter(|name| {
                self.states.contains_key(name) && !map.database_name().contains('.')
            }),
        ))
    }

    /// Applies a table's description in the log.
    pub(super) fn map(&mut self, name: &str, event: &binlog::Event) -> Result<Rc<TableMap>> {
        if let Some((_, map)) = self.maps.get(name).filter(|(body, _)| *body == event.body) {
            return Ok(Rc::clone(map));
        }
        let current = catalog::plugin_types(&mut self.control, name)?;
        let known = &self.states[name].columns;
        let declared = |column: &str| match known.get(&column.to_lowercase()) {
            Some(Family::Uuid) => Some(Kind::Uuid),
            Some(Family::Inet) => Some(Kind::Inet),
            Some(_) => None,
            None => current.get(column).cloned(),
        };
        let map = event.parse().and_then(|parsed| {
            TableMap::new(&parsed, &self.collations, self.control.is_mariadb, declared)
        });
        let map =
            Rc::new(map.or_else(|error| {
                gap(format!("the log does not describe table {name} ({error})"))
            })?);
        self.define(name, &map.definition)?;
        if self.state(name).replace_columns(&map.definition) {
            let cause = "the columns were changed with sql_log_bin=0";
            self.diverge(name, Divergence::routine(cause));
        }
        self.maps
            .insert(name.to_owned(), (event.body.clone(), Rc::clone(&map)));
        Ok(map)
    }

    /// Returns the tables that a statement may redefine or rebuild.
    pub(super) fn altered_by(&self, statement: &Statement) -> Vec<String> {
        let names = self.states.keys();
        names
            .filter(|name| statement.may_alter(name, self.ignores_case))
            .cloned()
            .collect()
    }

    /// Notes what a statement does to the tables, and returns the one that it truncates.
    pub(super) fn apply(&mut self, statement: &Statement) -> Result<Option<String>> {
        self.maps.retain(|name, _| !statement.mentions(name));
        let is_unlogged = statement.is_unlogged_change();
        let effects = Vec::from_iter(
            self.states
                .iter()
                .filter(|(_, state)| state.stage != Stage::Pending)
                .map(|(name, state)| {
                    let key = Vec::from_iter(
                        state
                            .key
                            .iter()
                            .flatten()
                            .map(|(column, ..)| column.to_lowercase()),
                    );
                    let target = Target {
                        name,
                        columns: &state.columns,
                        spellings: state.last_columns.as_ref(),
                        key: &key,
                        auto_increment: state.auto_increment.as_deref(),
                        ignores_case: self.ignores_case,
                        allows_cascades: self.allows_cascades,
                    };
                    (
                        name.clone(),
                        statement.effect(&target),
                        statement.altered_columns(&target),
                    )
                }),
        );
        let verb = statement.verb();
        for (name, effect, columns) in effects {
            self.state(&name).alter_columns(effect, &columns);
            let cause = match columns.iter().find(|column| column.effect == effect) {
                _ if is_unlogged => format!(
                    "a session whose binlog_format is not ROW has run {verb}, which may have \
                     changed any table"
                ),
                _ if statement.uses_temporary_table && verb == "TRUNCATE" => format!(
                    "a session whose binlog_format is not ROW has run {verb} on it or on a \
                     temporary table of that name"
                ),
                Some(column) => format!(
                    "ALTER TABLE may have changed the values of column {:.64}",
                    column.name
                ),
                None => format!("{verb} TABLE may have changed rows"),
            };
            match effect {
                // Reading all tables after each such statement would never end.
                _ if is_unlogged
                    && (self.spec.on_error != ErrorPolicy::Skip
                        || settings(&self.spec).auto_snapshot == Some(true)) =>
                {
                    return gap(cause);
                }
                Effect::None if !is_unlogged => {}
                Effect::Truncate => return Ok(Some(name)),
                Effect::Remove => return gap(format!("table {name} has been dropped or renamed")),
                Effect::FillColumn => self.diverge(
                    &name,
                    Divergence::routine("a column was added with a default or an earlier name"),
                ),
                _ => self.diverge(
                    &name,
                    Divergence::new(&cause, effect != Effect::ChangeValues),
                ),
            }
        }
        self.check_divergences().map(|()| None)
    }

    pub(super) fn write(
        &mut self,
        name: &str,
        change: &Change<Vec<Cell<'_>>>,
        origin: &Origin<'_>,
        outputs: &mut Outputs,
    ) -> Result<()> {
        // No description precedes a TRUNCATE.
        if !self.writers.contains_key(name) {
            let table = catalog::table(&mut self.control, name)?;
            self.define(name, &table.definition)?;
        }
        let writer = &self.writers[name];
        let source = origin.datum(self.connector, &self.spec.name, name);
        let only_removals =
            self.states[name].stage == Stage::Partial && !matches!(change, Change::Read(_));
        let written = writer.write(change, &source, only_removals, outputs);
        if let Err(reason) = &written {
            self.warning = Some(rejected(&self.spec, &writer.describe(change), reason)?);
            self.rejected += 1;
        }
        self.checksums.apply(name, &writer.definition, change);
        if matches!(change, Change::Truncate) && written.is_ok() {
            self.state(name).mismatch = None;
        }
        Ok(())
    }

    /// Passes over a change that was written before a restart.
    pub(super) fn skip(&mut self, name: &str, change: &Change<Vec<Cell<'_>>>) {
        if let Some(writer) = self.writers.get(name) {
            self.checksums.hash(name, &writer.definition, change);
        }
    }

    /// Prepares a topic for the rows of a snapshot.
    pub(super) fn begin_snapshot(
        &mut self,
        table: &TableInfo,
        origin: &Origin<'_>,
        outputs: &mut Outputs,
    ) -> Result<()> {
        let name = table.name.as_str();
        let definition = &table.definition;
        self.define(name, definition)?;
        self.state(name)
            .auto_increment
            .clone_from(&table.auto_increment);
        self.state(name).replace_columns(definition);
        let (
            TableState {
                stage,
                request,
                divergence,
                ..
            },
            topic,
        ) = (self.states[name].clone(), &self.writers[name].topic);
        let truncates = match stage {
            Stage::Pending => request.is_some(),
            // Repeated rows without a key would count twice.
            _ => {
                definition.key.is_empty()
                    || divergence
                        .as_ref()
                        .is_some_and(|divergence| divergence.removes_keys)
            }
        };
        let cause = divergence.map(|divergence| divergence.snapshot_notice(name));
        match outputs.check_truncate(topic, !definition.key.is_empty()) {
            Ok(()) if truncates => self.write(name, &Change::Truncate, origin, outputs)?,
            Err(reason) if truncates && !outputs.is_unused(topic) => {
                return Err(JobError::Fatal(format!(
                    "{}, which needs a TRUNCATE: {reason}",
                    cause.as_deref().unwrap_or("a snapshot was requested")
                )));
            }
            _ => {}
        }
        self.snapshot_notice = cause;
        self.checksums.begin_snapshot(table);
        self.state(name).was_interrupted = stage == Stage::Partial && !truncates;
        // Otherwise all changes are still written, also if the snapshot is interrupted.
        if truncates || stage == Stage::Pending {
            self.set_stage(name, Stage::Partial);
        }
        Ok(())
    }

    /// Notes that a snapshot has written all rows of a table.
    pub(super) fn end_snapshot(&mut self, name: &str) {
        self.state(name).mismatch = match self.states[name].stage {
            Stage::Streaming => {
                let found = self.checksums.end_repeated_snapshot(name);
                self.state(name).mismatch.take().or(found)
            }
            Stage::Pending | Stage::Partial => {
                self.checksums.end_snapshot(name);
                None
            }
        };
        self.snapshot_notice = None;
        self.set_stage(name, Stage::Streaming);
    }

    fn set_stage(&mut self, name: &str, stage: Stage) {
        let state = self.state(name);
        state.stage = stage;
        state.divergence = None;
    }
}
