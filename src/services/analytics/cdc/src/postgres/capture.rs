//! The processor, which alternates between the stream and a snapshot.
//!
//! **Invariants:** the position and the tables' stages are committed with the records that they
//! cover, and the database learns of a position only after that. A snapshot is written when the
//! stream has reached its point, so each topic is in log order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use tailwater_analytics_api::{CdcSpec, JobSpec, JobStatus, SourceStatus};
use tailwater_client::Record;
use tailwater_jobs::{
    InputPartition, Inputs, JobError, Outputs, Processed, Processor, ProcessorContext,
    RequestHandler,
};

use super::catalog::{self, ColumnInfo, TableInfo};
use super::connection::{Connection, failed, texts};
use super::layout::Layout;
use super::pgoutput::{self, Cell, Message, Relation, Tuple};
use super::snapshot::{Event, Snapshot};
use super::state::{State, TableState};
use super::stream::{Frame, Position, Stream};
use super::table::{Origin, TableWriters};
use super::{Database, slot};
use crate::Result;
use crate::envelope::Change;
use crate::job_type::settings;
use crate::recovery::{Divergence, Response, Stage, StoredState, WARNINGS_MAX, gap};

/// The time between checks of the catalog: at least this, and this multiple of the last one's
/// duration up to the maximum.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);
const CHECK_INTERVAL_FACTOR: u32 = 20;
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(30);

pub(crate) struct Capture {
    spec: JobSpec,
    database: Database,
    slot: String,
    /// The connection for queries of the catalog.
    control: Connection,
    stream: Option<Stream>,
    snapshot: Option<Snapshot>,
    writers: TableWriters,
    tables: BTreeMap<u32, TableInfo>,
    state: State,
    /// `None` until the slot has been created.
    position: Option<Position>,
    stored: StoredState<Option<Position>, State>,
    check_due: Instant,
    /// The end of the log before the last check of the catalog, or 0 before the first.
    checked_lsn: u64,
    status: SourceStatus,
}

impl Capture {
    pub(crate) fn new(context: &ProcessorContext) -> Result<Self> {
        let setup = &context.setup;
        let now = Instant::now();
        let database = Database::new(settings(&setup.spec), &setup.secrets)?;
        Ok(Self {
            spec: setup.spec.clone(),
            slot: slot::slot_name(&setup.spec, setup.id),
            control: database.connect()?,
            stream: None,
            snapshot: None,
            writers: TableWriters::new(context, &database.endpoint.database),
            database,
            tables: BTreeMap::new(),
            state: State::default(),
            position: None,
            stored: StoredState::new(),
            check_due: now,
            checked_lsn: 0,
            status: SourceStatus::default(),
        })
    }

    /// Opens a replication connection to the server that the position refers to.
    fn connect(&mut self) -> Result<Connection> {
        let mut connection = self.database.connect_for_replication(&self.slot)?;
        let row = connection
            .execute("IDENTIFY_SYSTEM")?
            .pop()
            .ok_or_else(|| failed("the server has no identity"))?;
        let server = Vec::from_iter(texts(&row)?.into_iter().take(2).flatten()).join("/");
        if self.position.is_some() && self.state.server.as_ref() != Some(&server) {
            return gap("the database is another server, or has been restored or promoted");
        }
        self.state.server = Some(server);
        Ok(connection)
    }

    /// Checks that the slot still has all changes after the position.
    fn check_slot(&mut self) -> Result<()> {
        let log = slot::log_status(&mut self.control, &self.slot)?;
        let slot = &self.slot;
        self.status.end_position = Some(log.end_lsn);
        self.status.retained_bytes = log.retained_bytes;
        let Some(Position { commit_lsn, .. }) = self.position else {
            return Ok(());
        };
        match log.confirmed_lsn {
            None => gap(format!("replication slot {slot} no longer exists")),
            Some(_) if log.retained_bytes.is_none() => gap(format!(
                "replication slot {slot} has been invalidated (max_slot_wal_keep_size)"
            )),
            Some(lsn) if lsn > commit_lsn => gap(format!(
                "another client has advanced replication slot {slot}"
            )),
            Some(_) if log.end_lsn < commit_lsn => {
                gap("the database has lost transactions that were already captured")
            }
            Some(_) => Ok(()),
        }
    }

    /// Checks that the database has published all changes of the tables, and adds new tables to the
    /// state.
    fn check_tables(&mut self) -> Result<()> {
        let began = Instant::now();
        self.check_slot()?;
        let publication = catalog::publication(&self.spec);
        if catalog::has_publication_options(&mut self.control, &self.spec)? != Some(true) {
            return gap(format!(
                "publication {publication} has been dropped or changed"
            ));
        }
        let tables = catalog::tables(&mut self.control, &self.spec)?;
        let mut risks = Vec::new();
        let end_lsn = slot::log_status(&mut self.control, &self.slot)?.end_lsn;
        for table in tables {
            let name = table.name();
            if self
                .state
                .tables
                .iter()
                .any(|(oid, state)| (state.name == name) != (*oid == table.oid))
            {
                return gap(format!("table {name} has been replaced"));
            }
            let request = settings(&self.spec).snapshots.get(&name).copied();
            let known = self
                .state
                .tables
                .entry(table.oid)
                .or_insert_with(|| TableState::new(&table, request));
            if let Some(layout) = &known.layout
                && catalog::has_pages(&mut self.control, &layout.attached_in(&table.layout))?
            {
                known.diverge(Divergence::new("a partition was attached", false));
            }
            known.update(&table, end_lsn).or_else(gap)?;
            risks.extend(table.generated.as_ref().map(|columns| {
                format!("the generated columns of {name} are not captured: {columns}")
            }));
            risks.extend(table.unprotected_arrays.as_ref().map(|columns| {
                format!(
                    "unless {name} has REPLICA IDENTITY FULL, an update can stop this job if an \
                     array exceeds 2 KB: {columns}"
                )
            }));
            self.tables.insert(table.oid, table);
        }
        self.status.warnings = risks;
        self.review()?;
        self.checked_lsn = self.status.end_position.unwrap_or_default();
        self.check_due = Instant::now()
            + (began.elapsed() * CHECK_INTERVAL_FACTOR)
                .clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX);
        Ok(())
    }

    fn review(&mut self) -> Result<()> {
        self.state
            .review(&self.spec, self.position.unwrap_or_default().commit_lsn)
    }

    /// Returns the LSN up to which the topics are known to be complete, once there is no snapshot.
    fn verified_lsn(&self) -> Option<u64> {
        self.stored
            .position
            .map(|position| position.commit_lsn.min(self.checked_lsn))
    }

    fn known(&mut self, oid: u32) -> &mut TableState {
        self.state
            .tables
            .get_mut(&oid)
            .expect("the table is captured")
    }

    /// Starts a snapshot of the tables that need one, unless one is in progress.
    fn request_snapshot(&mut self) -> Result<()> {
        self.review()?;
        if self.snapshot.is_some() {
            return Ok(());
        }
        let mut unread = VecDeque::new();
        for (oid, known) in &self.state.tables {
            let change = known.unlogged_change.as_ref();
            if known.stage != Stage::Streaming
                || change.is_some_and(|change| change.response(&self.spec) == Response::ReadAgain)
            {
                unread.push_back(self.tables[oid].clone());
            }
        }
        if !unread.is_empty() {
            self.stream = None;
            self.snapshot = Some(Snapshot::request(self.connect()?, &self.slot, unread)?);
        }
        Ok(())
    }

    /// Prepares a topic for the rows of a snapshot.
    fn begin_table(&mut self, oid: u32, origin: &Origin, outputs: &mut Outputs) -> Result<()> {
        let known = &self.state.tables[&oid];
        let topic = CdcSpec::topic(&self.spec.name, &known.name);
        let truncates = known.needs_truncate();
        let cause = known.snapshot_notice(&self.spec);
        // Otherwise all changes are still written, also if the snapshot is interrupted.
        let is_partial =
            truncates || known.stage == Stage::Pending || self.tables[&oid].key.is_empty();
        if truncates {
            match outputs.check_truncate(&topic, !self.tables[&oid].key.is_empty()) {
                Ok(()) => self.write(oid, Change::Truncate, origin, false, outputs)?,
                Err(_) if outputs.is_unused(&topic) => {}
                Err(reason) => {
                    return Err(JobError::Fatal(format!(
                        "{}, which needs a TRUNCATE: {reason}",
                        cause.as_deref().unwrap_or("a snapshot was requested")
                    )));
                }
            }
        }
        if is_partial {
            self.known(oid).stage = Stage::Partial;
        }
        Ok(())
    }

    fn write(
        &mut self,
        oid: u32,
        change: Change<Tuple<'_>>,
        origin: &Origin,
        only_removals: bool,
        outputs: &mut Outputs,
    ) -> Result<()> {
        let is_truncate = matches!(change, Change::Truncate);
        let rejected = self.writers.rejected;
        self.writers
            .write(oid, change, origin, only_removals, outputs)?;
        if !is_truncate && self.tables[&oid].is_partitioned {
            self.known(oid).note_partition_change(origin.transaction.id);
        }
        self.known(oid).is_truncated = is_truncate && self.writers.rejected == rejected;
        if self.known(oid).is_truncated
            && settings(&self.spec).auto_snapshot != Some(true)
            && let Some(id) = origin.transaction.id
        {
            self.known(oid).note_truncate(id);
        }
        Ok(())
    }

    /// Notes `change` if the log has a column or a partition that has come and gone between two
    /// checks of the catalog.
    fn expect_in_layout(
        &mut self,
        oid: u32,
        is_in: impl Fn(&Layout) -> bool,
        change: Divergence,
    ) -> Result<()> {
        let is_missing = |state: &TableState| {
            !state.layout.as_ref().is_some_and(&is_in) && !state.covers(&change)
        };
        if is_missing(self.known(oid)) {
            self.check_tables()?;
            if is_missing(self.known(oid)) {
                self.known(oid).diverge(change);
            }
        }
        Ok(())
    }

    /// Notes a divergence if a change has a label or an attribute that has come and gone between
    /// two checks of the catalog.
    fn expect_in_types(&mut self, oid: u32, change: &Change<Tuple<'_>>) -> Result<()> {
        let find = |this: &Self| this.writers.outdated_value(&this.tables[&oid], change);
        if find(self).is_some_and(|divergence| !self.known(oid).covers(&divergence)) {
            self.check_tables()?;
            if let Some(found) = find(self) {
                self.known(oid).diverge(found);
            }
        }
        Ok(())
    }

    fn advance(&mut self, position: Position) {
        self.position = self.position.max(Some(position));
    }

    /// Returns whether the stream must wait, because it may have reached the point of a snapshot.
    fn is_at_snapshot(&self) -> bool {
        self.snapshot.as_ref().is_some_and(|snapshot| {
            let lsn = snapshot
                .point
                .map_or(snapshot.earliest_lsn, |point| point.commit_lsn);
            self.position.is_none_or(|at| at >= Position::before(lsn))
        })
    }

    fn read_snapshot(&mut self, outputs: &mut Outputs, deadline: Instant) -> Result<()> {
        while !outputs.is_full()
            && let Some(snapshot) = &mut self.snapshot
            && let Some(transaction) = snapshot.point
            && let Some((oid, event)) = snapshot.next(deadline)?
        {
            let origin = |snapshot| Origin {
                transaction,
                lsn: transaction.commit_lsn,
                previous_lsn: None,
                snapshot,
            };
            match event {
                Event::Start(columns) => {
                    self.set_columns(oid, columns)?;
                    self.begin_table(oid, &origin("true"), outputs)?;
                }
                Event::Row(row, marker) => {
                    let cells = texts(&row)?
                        .into_iter()
                        .map(|text| text.map_or(Cell::Null, Cell::Text))
                        .collect();
                    self.write(oid, Change::Read(cells), &origin(marker), false, outputs)?;
                }
                // The next check finds the changes since the snapshot's point.
                Event::End(layout) => {
                    let known = self.known(oid);
                    known.stage = Stage::Streaming;
                    known.layout = Some(layout);
                    known.unlogged_change = None;
                    self.check_due = Instant::now();
                    self.checked_lsn = transaction.commit_lsn;
                }
            }
        }
        self.snapshot.take_if(|snapshot| snapshot.is_complete());
        Ok(())
    }

    fn open_stream(&mut self) -> Result<Stream> {
        let connection = self.connect()?;
        slot::wait_until_inactive(&mut self.control, &self.slot)?;
        self.check_slot()?;
        Stream::start(
            connection,
            &self.slot,
            &catalog::publication(&self.spec),
            self.position.unwrap_or_default().commit_lsn,
        )
    }

    fn read_stream(&mut self, outputs: &mut Outputs, deadline: Instant) -> Result<()> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => self.open_stream()?,
        };
        while !outputs.is_full()
            && !self.is_at_snapshot()
            && let Some(frame) = stream.receive(deadline)?
        {
            match frame {
                Frame::Idle(lsn) => self.advance(Position::before(lsn)),
                Frame::Data(lsn, bytes) => {
                    let message = pgoutput::parse(&bytes)
                        .ok_or_else(|| failed("a change is malformed or of an unknown kind"))?;
                    self.apply(&mut stream, lsn, message, outputs)?;
                }
            }
        }
        self.stream = Some(stream);
        Ok(())
    }

    fn stage(&self, oid: u32) -> Stage {
        self.state
            .tables
            .get(&oid)
            .map_or(Stage::Pending, |state| state.stage)
    }

    fn apply(
        &mut self,
        stream: &mut Stream,
        lsn: u64,
        message: Message<'_>,
        outputs: &mut Outputs,
    ) -> Result<()> {
        let described = std::mem::replace(
            &mut stream.described,
            if let Message::Relation(relation) = &message {
                Some(relation.oid)
            } else {
                None
            },
        );
        match message {
            Message::Begin(transaction) => {
                stream.transaction = Some(transaction);
                self.advance(Position::before(transaction.commit_lsn));
            }
            Message::Commit { end_lsn } => {
                stream.transaction = None;
                stream.previous_lsn = Some(end_lsn);
                self.advance(Position::before(end_lsn));
            }
            Message::Relation(relation) if self.stage(relation.oid) != Stage::Pending => {
                self.define(relation)?
            }
            Message::Changes(changes) => {
                for (oid, change) in changes {
                    let (transaction, position) = stream.count_change(lsn)?;
                    let stage = self.stage(oid);
                    if Some(position) > self.position && stage != Stage::Pending {
                        let origin = Origin {
                            transaction,
                            lsn,
                            previous_lsn: stream.previous_lsn,
                            snapshot: "false",
                        };
                        // The first change in a partition follows its description.
                        if let Some(partition) = described.filter(|described| {
                            *described != oid && !matches!(change, Change::Truncate)
                        }) && self.tables[&oid].is_partitioned
                        {
                            self.expect_in_layout(
                                oid,
                                |layout| layout.has_partition(partition),
                                Divergence::lost_partition(),
                            )?;
                        }
                        self.expect_in_types(oid, &change)?;
                        self.write(oid, change, &origin, stage == Stage::Partial, outputs)?;
                    }
                    self.advance(position);
                }
            }
            Message::Relation(_) | Message::Other => {}
        }
        Ok(())
    }

    fn define(&mut self, mut relation: Relation) -> Result<()> {
        let has_columns = |layout: &Layout| {
            relation
                .columns
                .iter()
                .all(|column| layout.has_column(&column.name))
        };
        self.expect_in_layout(
            relation.oid,
            has_columns,
            Divergence::routine("a new column was dropped or renamed"),
        )?;
        let table = &self.tables[&relation.oid];
        // Without an identity, the database allows only inserts.
        if relation.identity.is_some_and(|identity| {
            !identity.is_empty()
                && BTreeSet::from_iter(&identity) != BTreeSet::from_iter(&table.key)
        }) {
            return gap(format!("the key of table {} has changed", table.name()));
        }
        // The log does not say which columns are NOT NULL.
        let current = catalog::columns(&mut self.control, table.oid)?;
        for column in &mut relation.columns {
            column.is_required = current
                .iter()
                .any(|known| known.is_required && known.name == column.name);
        }
        self.set_columns(relation.oid, relation.columns)
    }

    fn set_columns(&mut self, oid: u32, columns: Vec<ColumnInfo>) -> Result<()> {
        let key = self
            .writers
            .define(&mut self.control, &self.tables[&oid], columns)?;
        let known = self.known(oid);
        match key {
            Some(key) if *known.key_parsers.get_or_insert(key.clone()) == key => Ok(()),
            _ => gap(format!("the key of table {} has changed", known.name)),
        }
    }
}

impl Processor for Capture {
    fn restore(&mut self, record: &Record) -> Result<(), JobError> {
        self.stored.restore(record)
    }

    fn start(&mut self, _: &mut Outputs) -> Result<Option<RequestHandler>> {
        let cdc = settings(&self.spec);
        self.state.clone_from(&self.stored.tables);
        self.state.tables.retain(|_, table| {
            let is_requested = cdc.snapshots.get(&table.name) > table.request.as_ref();
            table.stage != Stage::Pending && cdc.tables.contains(&table.name) && !is_requested
        });
        // If no table continues, neither does the slot, which may have been lost.
        self.position = self
            .stored
            .position
            .filter(|_| !self.state.tables.is_empty());
        slot::disconnect_workers(&mut self.control, &self.slot)?;
        // Another server is the cause to report, and not its lack of the slot.
        self.connect()?;
        self.check_tables()?;
        self.request_snapshot()?;
        Ok(None)
    }

    fn process(&mut self, _: &InputPartition, _: &[Record], _: &mut Outputs) -> Result<Processed> {
        unreachable!("a capture reads no topic")
    }

    fn poll(&mut self, outputs: &mut Outputs, deadline: Instant) -> Result<()> {
        let verified_lsn = self.verified_lsn().unwrap_or_default();
        if let Some(stream) = &mut self.stream {
            stream.confirm(verified_lsn)?;
        }
        if !self.is_at_snapshot() {
            self.read_stream(outputs, deadline)?;
        } else if let Some(snapshot) = self
            .snapshot
            .as_mut()
            .filter(|snapshot| snapshot.point.is_none())
        {
            snapshot.establish(
                &mut self.control,
                &self.spec,
                self.position.is_none().then_some(&self.slot),
                deadline,
            )?;
            self.position = self.position.or(snapshot
                .point
                .map(|point| Position::before(point.commit_lsn)));
            // A change just before the point may need a TRUNCATE.
            if snapshot.point.is_some() {
                self.check_due = Instant::now();
            }
        } else {
            self.stream = None;
            self.read_snapshot(outputs, deadline)?;
        }
        if Instant::now() >= self.check_due {
            self.snapshot
                .iter_mut()
                .try_for_each(|snapshot| snapshot.check_locks(&mut self.control))?;
            self.check_tables()?;
        }
        self.request_snapshot()
    }

    fn flush(
        &mut self,
        _: &mut Inputs,
        outputs: &mut Outputs,
        status: &mut JobStatus,
    ) -> Result<()> {
        let rejected = std::mem::take(&mut self.writers.rejected);
        self.stored
            .update(&self.position, &self.state, rejected > 0, outputs);
        status.records_rejected += rejected;
        status.warning = self.writers.warning.take().or(status.warning.take());
        status.source = Some(SourceStatus {
            position: self.verified_lsn(),
            snapshot: self.snapshot.as_ref().map(Snapshot::progress),
            warnings: self
                .state
                .warnings(&self.spec)
                .chain(self.status.warnings.iter().cloned())
                .take(WARNINGS_MAX)
                .collect(),
            diverged_tables: self.state.diverged_tables(&self.spec),
            ..self.status.clone()
        });
        Ok(())
    }
}
