//! Watches the catalog for migrations, which the stream does not report.
//!
//! An *observation* is one consistent look at all captured tables. Like a chunk of a snapshot, it
//! takes effect when the stream has delivered the changes that it sees. The rows of a dropped
//! partition, for example, are then all written before the reload that removes them starts.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use postgres_protocol::escape::escape_identifier;
use tailwater_jobs::Outputs;

use super::capture::Tables;
use super::catalog::{self, TableInfo};
use super::session::Session;
use super::shape::Shape;
use super::table::Table;
use super::visibility::{ReadPoint, Visibility};
use crate::Result;
use crate::job_type::settings;
use crate::table_state::{Effect, Phase, UnloggedChange};
use crate::topic::gap;

/// The time between observations: at least this, and this multiple of the last one's duration up to
/// the maximum.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
const INTERVAL_FACTOR: u32 = 20;
const INTERVAL_MAX: Duration = Duration::from_secs(30);
/// How long an observation waits for the streamed transactions to become visible.
const PATIENCE: Duration = Duration::from_millis(200);

/// What an observation has found about a table that has changed.
enum Finding {
    Absent,
    Present {
        info: Box<TableInfo>,
        /// The reason why the table cannot be captured.
        problem: Option<String>,
        /// The change by new partitions that have brought rows.
        attached: Option<UnloggedChange>,
    },
}

/// An observation that waits for the stream.
struct Observation {
    visibility: Visibility,
    /// The end of the log before the observation.
    start_lsn: u64,
    /// All transactions that it sees have committed before this.
    end_lsn: u64,
    /// The findings that have not been applied, by table.
    findings: BTreeMap<String, Finding>,
    /// The table that each OID stands for after the findings.
    names: BTreeMap<u32, String>,
}

/// The schedule of observations, and the one that waits for the stream.
pub(super) struct CatalogWatch {
    due: Instant,
    pending: Option<Observation>,
    /// What the last observation saw. Until another transaction ends, nothing can have changed.
    last_visibility: Option<Visibility>,
    /// The LSN before which all migrations have been acted on, or `None` before the first look.
    checked_lsn: Option<u64>,
    /// Whether the tables of the next observation start without a snapshot.
    pub(super) skips_snapshots: bool,
}

impl CatalogWatch {
    pub(super) fn new() -> Self {
        Self {
            due: Instant::now(),
            pending: None,
            last_visibility: None,
            checked_lsn: None,
            skips_snapshots: false,
        }
    }

    pub(super) fn checked_lsn(&self) -> Option<u64> {
        self.checked_lsn
    }

    pub(super) fn is_due(&self) -> bool {
        Instant::now() >= self.due
    }

    /// Makes the next observation look at the catalog even if no transaction has ended.
    pub(super) fn invalidate(&mut self) {
        self.last_visibility = None;
    }

    /// Drops an observation that may be older than a migration which the stream has hinted at.
    pub(super) fn discard_pending(&mut self) {
        self.pending = None;
        self.invalidate();
    }

    /// Takes an observation, unless the last one still waits. `start_lsn` is the end of the log,
    /// and `stream_lsn` the stream's position. New tables are added at once.
    pub(super) fn observe(
        &mut self,
        start_lsn: u64,
        stream_lsn: u64,
        tables: &mut Tables,
        session: &mut Session,
        outputs: &mut Outputs,
    ) -> Result<()> {
        let began = Instant::now();
        self.due = began + INTERVAL_MIN;
        let unseen = &mut session.unseen;
        let Some(point) = unseen.begin_read(&mut session.control, "", PATIENCE)? else {
            return Ok(());
        };

        if let Some(pending) = &mut self.pending {
            // The asynchronous commits that it sees have been flushed since. Any log that is still
            // only in memory belongs to open transactions, and may stay there for long.
            pending.end_lsn = pending.end_lsn.min(point.flush_lsn);
        } else if self.last_visibility.as_ref() == Some(&point.visibility) {
            self.checked_lsn = Some(start_lsn);
        } else {
            self.last_visibility = Some(point.visibility.clone());
            self.pending = Some(self.compare(point, start_lsn, tables, session, outputs)?);
            self.skips_snapshots = false;
            self.checked_lsn
                .get_or_insert(stream_lsn.min(start_lsn.saturating_sub(1)));
        }
        session.control.execute("COMMIT")?;

        let interval = began.elapsed() * INTERVAL_FACTOR;
        self.due = Instant::now() + interval.clamp(INTERVAL_MIN, INTERVAL_MAX);
        Ok(())
    }

    /// Compares `tables` with the catalog.
    fn compare(
        &mut self,
        point: ReadPoint,
        start_lsn: u64,
        tables: &mut Tables,
        session: &mut Session,
        outputs: &mut Outputs,
    ) -> Result<Observation> {
        let publication = catalog::publication(&mut session.control, &session.spec)?;
        let Some(publication) = publication.filter(|options| options.has_all_operations) else {
            let name = catalog::publication_name(&session.spec);
            return gap(format!("publication {name} has been dropped or restricted"));
        };

        // Start with every table absent, and describe those that exist and may have changed.
        let mut findings = BTreeMap::new();
        for (name, table) in tables.all() {
            if !table.is_gone || table.state.pause().is_none() {
                findings.insert(name.clone(), Finding::Absent);
            }
        }
        let Session {
            control,
            spec,
            rules,
            ..
        } = session;
        let mut oids = Vec::new();
        for listing in catalog::list(control, spec, rules, publication.is_via_root)? {
            findings.remove(&listing.name);
            let known = tables.all().get(&listing.name);
            if known.is_none_or(|table| table.needs_description(listing.fingerprint)) {
                oids.push(listing.oid);
            }
        }

        let mut is_complete = true;
        for info in catalog::describe(control, spec, &oids)? {
            let name = info.name();
            let known = tables.all().get(&name);
            let problem = find_problem(&info, known, session);
            if !info.is_published && publish(&info, session) {
                // Only the next observation can see that the table is published.
                is_complete = false;
            } else if let Some(known) = known {
                let finding = Finding::Present {
                    attached: attached_rows(known, &info, session),
                    info: Box::new(info),
                    problem,
                };
                findings.insert(name, finding);
            } else {
                let mut table = Table::new(session.writer.add_table(&name, outputs), info);
                if self.skips_snapshots {
                    table.skip_snapshot(session, outputs);
                }
                if let Some(problem) = problem {
                    table.pause_until_fixed(problem, session);
                }
                tables.insert(table);
            }
        }

        let mut names = BTreeMap::new();
        for (name, finding) in &findings {
            if let Finding::Present { info, .. } = finding {
                names.insert(info.layout.oid, name.clone());
            }
        }
        Ok(Observation {
            visibility: point.visibility,
            start_lsn: if is_complete { start_lsn } else { 0 },
            end_lsn: point.insert_lsn,
            findings,
            names,
        })
    }

    /// Applies the findings about the table with this OID if the observation does not see
    /// `transaction`, which is about to change the table.
    pub(super) fn before_change(
        &mut self,
        oid: u32,
        transaction: u32,
        tables: &mut Tables,
        session: &mut Session,
        outputs: &mut Outputs,
    ) -> Result<()> {
        let Some(pending) = &mut self.pending else {
            return Ok(());
        };
        if pending.visibility.sees(transaction) {
            return Ok(());
        }

        // A renamed table has two findings: its old name's, and its new name's.
        let names = [tables.name_of(oid), pending.names.get(&oid).cloned()];
        for name in names.into_iter().flatten() {
            if let Some(finding) = pending.findings.remove(&name) {
                apply(&name, finding, tables, session, outputs)?;
            }
        }
        Ok(())
    }

    /// Applies the remaining findings if the stream, at `stream_lsn`, has reached the observation.
    pub(super) fn advance(
        &mut self,
        stream_lsn: u64,
        tables: &mut Tables,
        session: &mut Session,
        outputs: &mut Outputs,
    ) -> Result<()> {
        let is_reached = |pending: &mut Observation| {
            pending.findings.is_empty() || stream_lsn >= pending.end_lsn
        };
        let Some(observation) = self.pending.take_if(is_reached) else {
            return Ok(());
        };

        for (name, finding) in observation.findings {
            apply(&name, finding, tables, session, outputs)?;
        }
        self.checked_lsn = self.checked_lsn.max(Some(observation.start_lsn));
        Ok(())
    }
}

fn apply(
    name: &str,
    finding: Finding,
    tables: &mut Tables,
    session: &mut Session,
    outputs: &mut Outputs,
) -> Result<()> {
    tables.update(name, |table| match finding {
        Finding::Absent => {
            table.observe_absence(session);
            Ok(())
        }
        Finding::Present {
            info,
            problem,
            attached,
        } => table.observe(*info, problem, attached, session, outputs),
    })
}

fn publish_statement(info: &TableInfo, session: &Session) -> String {
    let publication = escape_identifier(&catalog::publication_name(&session.spec));
    format!(
        "ALTER PUBLICATION {publication} ADD TABLE {};",
        info.reference()
    )
}

/// Tries to add a table to the publication, and returns whether that has succeeded. A published
/// table without a replica identity would make the application's updates fail.
fn publish(info: &TableInfo, session: &mut Session) -> bool {
    let is_allowed = info.may_publish && !settings(&session.spec).fixed_publication;
    if !is_allowed || !info.logging_fixes().is_empty() {
        return false;
    }
    let statement = publish_statement(info, session);
    let outcome = session.attempt(|connection| connection.execute(&statement));
    outcome.is_ok()
}

/// Returns the reason why a table cannot be captured, with the remedy.
fn find_problem(info: &TableInfo, known: Option<&Table>, session: &Session) -> Option<String> {
    let state = known.map(|table| &table.state);
    let had_key = state.is_some_and(|state| state.has_key && state.has_records);
    let needs_snapshot = state.is_none_or(|state| state.phase != Phase::Streaming);

    // A published table that has never had an identity takes only inserts, which need none.
    let takes_only_inserts = info.is_published && info.layout.key.is_empty() && !had_key;
    let lacks_identity = !info.without_identity.is_empty() && !takes_only_inserts;

    if lacks_identity || !info.unlogged.is_empty() {
        let fix = info.logging_fixes().swap_remove(0);
        Some(format!(
            "its changes cannot be logged until you run `{fix}`"
        ))
    } else if !info.is_published {
        let fix = publish_statement(info, session);
        Some(format!("it is not published until its owner runs `{fix}`"))
    } else if needs_snapshot && !info.may_read {
        let user = escape_identifier(&session.primary.endpoint.user);
        Some(format!(
            "user {user} may not read all its rows; it needs `GRANT SELECT ON {} TO {user};`, \
             USAGE on the schema, and BYPASSRLS if the table has row security",
            info.quoted
        ))
    } else if info.is_filtered {
        Some("the publication has a row filter or a column list for it".to_owned())
    } else if info.has_generated_key() {
        Some("its key has a generated column, which is not replicated".to_owned())
    } else if !info.has_full_identity && has_other_key(info, session) {
        Some(format!(
            "the log lacks the old values of its --key-columns until you run ALTER TABLE {} \
             REPLICA IDENTITY FULL",
            info.quoted
        ))
    } else {
        None
    }
}

/// Returns whether the keys of a table's records have a column that is not in its own key.
fn has_other_key(info: &TableInfo, session: &Session) -> bool {
    let shape = Shape::of_layout(&info.layout);
    let names = Vec::from_iter(shape.fields.iter().map(|field| field.name.as_str()));
    let key = Vec::from_iter(shape.key.iter().filter_map(|name| shape.position(name)));
    session.writer.has_other_key(&info.name(), &names, &key)
}

/// Returns a change if `table` has gained partitions that were tables of their own, with rows.
fn attached_rows(table: &Table, info: &TableInfo, session: &mut Session) -> Option<UnloggedChange> {
    let oids = table.layout.attached_partitions(&info.layout);
    if oids.is_empty() {
        return None;
    }

    let has_pages = session.attempt(|connection| catalog::has_pages(connection, &oids));
    let change = UnloggedChange::new("a partition was attached", Effect::ChangesRows);
    has_pages.unwrap_or(true).then_some(change)
}
