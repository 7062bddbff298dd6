//! The processor, which alternates between the stream and a snapshot.
//!
//! **Invariants:** the position and the tables' stages are committed with the records that they cover, and the database learns of
//! a position only after that. A snapshot is written when the stream has reached its point, so each topic is in log order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use tailwater_analytics_api::{JobSpec, JobStatus, SourceStatus};
use tailwater_client::Record;
use tailwater_jobs::{
    InputPartition, Inputs, JobError, Outputs, Processed, Processor, ProcessorContext,
    RequestHandler,
};

use super::catalog::{self, ColumnInfo, TableInfo};
use super::connection::{Connection, failed, texts};
use super::pgoutput::{self, Cell, Message, Relation};
use super::snapshot::{Event, Snapshot};
use super::state::{Stage, State, TableState};
use super::stream::{Frame, Position, Stream};
use super::table::{Origin, TableWriters};
use super::{Database, slot};
use crate::Result;
use crate::envelope::Change;
use crate::job_type::settings;

const POSITION_KEY: &[u8] = b"position";
const STATE_KEY: &[u8] = b"tables";
/// The time between commits of a position that has moved without any records.
const IDLE_COMMIT_INTERVAL: Duration = Duration::from_secs(1);
const WARNINGS_MAX: usize = 10;
const CATALOG_CHECK_INTERVAL: Duration = Duration::from_secs(5);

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
    stored_state: State,
    /// `None` until the slot has been created.
    position: Option<Position>,
    /// The position in the state topic. A failed commit ends the process, so this is committed during each poll.
    stored: Option<Position>,
    stored_at: Instant,
    checked_at: Instant,
    status: SourceStatus,
}

fn gap<T>(cause: impl std::fmt::Display) -> Result<T> {
    Err(JobError::Fatal(format!(
        "{cause}, so the capture cannot continue without a gap; to start again from the current rows, run `tailwater cdc snapshot` with the table if one is named here, and otherwise with --all"
    )))
}

impl Capture {
    pub(crate) fn new(context: &ProcessorContext) -> Result<Self> {
        let (setup, now) = (&context.setup, Instant::now());
        let database = Database::new(settings(&setup.spec), &setup.secrets)?;
        Ok(Self {
            spec: setup.spec.clone(),
            slot: slot::slot_name(&setup.spec, setup.id),
            control: database.connect()?,
            stream: None,
            snapshot: None,
            writers: TableWriters::new(context, &database.name),
            database,
            tables: BTreeMap::new(),
            state: State::default(),
            stored_state: State::default(),
            position: None,
            stored: None,
            stored_at: now,
            checked_at: now,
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
        let (log, slot) = (slot::log_status(&mut self.control, &self.slot)?, &self.slot);
        (self.status.end_position, self.status.retained_bytes) =
            (Some(log.end_lsn), log.retained_bytes);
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

    /// Checks that the database has published all changes of the tables, and adds new tables to the state.
    fn check_tables(&mut self) -> Result<()> {
        let publication = catalog::publication(&self.spec);
        if catalog::has_publication_options(&mut self.control, &self.spec)? != Some(true) {
            return gap(format!(
                "publication {publication} has been dropped or changed"
            ));
        }
        let (mut divergences, mut risks) = (Vec::new(), Vec::new());
        for table in catalog::tables(&mut self.control, &self.spec)? {
            let (name, job) = (table.name(), &self.spec.name);
            if self
                .state
                .tables
                .iter()
                .any(|(oid, it)| (it.name == name) != (*oid == table.oid))
            {
                return gap(format!("table {name} has been replaced"));
            }
            let request = settings(&self.spec).snapshots.get(&name).copied();
            let known = self
                .state
                .tables
                .entry(table.oid)
                .or_insert_with(|| TableState::new(&table, request));
            known.update(&table).or_else(gap)?;
            divergences.extend(known.divergence.as_ref().map(|it| format!("in {name}, {it}, and PostgreSQL does not report how that changed existing rows; run `tailwater cdc snapshot {job} {name}`")));
            risks.extend(
                table
                    .generated
                    .as_ref()
                    .map(|it| format!("the generated columns of {name} are not captured: {it}")),
            );
            risks.extend(table.unprotected_arrays.as_ref().map(|it| format!("unless {name} has REPLICA IDENTITY FULL, an update can stop this job if an array exceeds 2 KB: {it}")));
            self.tables.insert(table.oid, table);
        }
        self.status.warnings = divergences
            .into_iter()
            .chain(risks)
            .take(WARNINGS_MAX)
            .collect();
        self.checked_at = Instant::now();
        Ok(())
    }

    fn advance(&mut self, position: Position) {
        self.position = self.position.max(Some(position));
    }

    fn is_at_snapshot(&self) -> bool {
        let point = self.snapshot.as_ref().and_then(|it| it.point);
        point.is_some_and(|it| self.position >= Some(Position::before(it.commit_lsn)))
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
            let stage = match event {
                Event::Start(columns) => {
                    self.set_columns(oid, columns)?;
                    let replaces_rows = match self.stage(oid) {
                        Stage::Pending => self.state.tables[&oid].request.is_some(),
                        // Repeated rows without a key would count twice.
                        _ => self.tables[&oid].key.is_empty(),
                    };
                    if replaces_rows {
                        self.writers.write(
                            oid,
                            Change::Truncate,
                            &origin("true"),
                            false,
                            outputs,
                        )?;
                    }
                    Stage::Partial
                }
                Event::Row(row, marker) => {
                    let cells = texts(&row)?
                        .into_iter()
                        .map(|it| it.map_or(Cell::Null, Cell::Text))
                        .collect();
                    self.writers.write(
                        oid,
                        Change::Read(cells),
                        &origin(marker),
                        false,
                        outputs,
                    )?;
                    continue;
                }
                Event::End => Stage::Streaming,
            };
            self.state
                .tables
                .entry(oid)
                .and_modify(|it| it.stage = stage);
        }
        self.snapshot.take_if(|it| it.is_complete());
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
        stream.confirm(self.stored.unwrap_or_default().commit_lsn)?;
        while !outputs.is_full()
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
            if self.is_at_snapshot() {
                return Ok(());
            }
        }
        self.stream = Some(stream);
        Ok(())
    }

    fn stage(&self, oid: u32) -> Stage {
        self.state
            .tables
            .get(&oid)
            .map_or(Stage::Pending, |it| it.stage)
    }

    fn apply(
        &mut self,
        stream: &mut Stream,
        lsn: u64,
        message: Message<'_>,
        outputs: &mut Outputs,
    ) -> Result<()> {
        match message {
            Message::Begin(transaction) => {
                stream.transaction = Some(transaction);
                self.advance(Position::before(transaction.commit_lsn));
            }
            Message::Commit { end_lsn } => {
                (stream.transaction, stream.previous_lsn) = (None, Some(end_lsn));
                self.advance(Position::before(end_lsn));
            }
            Message::Relation(relation) if self.stage(relation.oid) != Stage::Pending => {
                self.define(relation)?
            }
            Message::Changes(changes) => {
                for (oid, change) in changes {
                    let ((transaction, position), stage) =
                        (stream.count_change(lsn)?, self.stage(oid));
                    if Some(position) > self.position && stage != Stage::Pending {
                        let origin = Origin {
                            transaction,
                            lsn,
                            previous_lsn: stream.previous_lsn,
                            snapshot: "false",
                        };
                        self.writers.write(
                            oid,
                            change,
                            &origin,
                            stage == Stage::Partial,
                            outputs,
                        )?;
                    }
                    self.advance(position);
                }
            }
            Message::Relation(_) | Message::Other => {}
        }
        Ok(())
    }

    fn define(&mut self, mut relation: Relation) -> Result<()> {
        let table = &self.tables[&relation.oid];
        // Without an identity, the database allows only inserts.
        if relation.identity.is_some_and(|it| {
            !it.is_empty() && BTreeSet::from_iter(&it) != BTreeSet::from_iter(&table.key)
        }) {
            return gap(format!("the key of table {} has changed", table.name()));
        }
        // The log does not say which columns are NOT NULL.
        let current = catalog::columns(&mut self.control, table.oid)?;
        for column in &mut relation.columns {
            column.is_required = current
                .iter()
                .any(|it| it.is_required && it.name == column.name);
        }
        self.set_columns(relation.oid, relation.columns)
    }

    fn set_columns(&mut self, oid: u32, columns: Vec<ColumnInfo>) -> Result<()> {
        let key = self
            .writers
            .define(&mut self.control, &self.tables[&oid], columns)?;
        let known = self
            .state
            .tables
            .get_mut(&oid)
            .expect("the table is captured");
        match key {
            Some(key) if *known.key_parsers.get_or_insert(key.clone()) == key => Ok(()),
            _ => gap(format!("the key of table {} has changed", known.name)),
        }
    }
}

impl Processor for Capture {
    fn restore(&mut self, record: &Record) -> Result<(), JobError> {
        let value = record.value.as_deref().unwrap_or_default();
        let restored = match record.key.as_deref() {
            Some(POSITION_KEY) => serde_json::from_slice(value).map(|it| self.stored = it),
            Some(STATE_KEY) => serde_json::from_slice(value).map(|it| self.state = it),
            _ => Ok(()),
        };
        restored.map_err(|error| {
            JobError::Fatal(format!(
                "the job's state is damaged: {error}; delete it and create a new one"
            ))
        })
    }

    fn start(&mut self, _: &mut Outputs) -> Result<Option<RequestHandler>> {
        let cdc = settings(&self.spec);
        self.state.tables.retain(|_, table| {
            let is_requested = cdc.snapshots.get(&table.name) > table.request.as_ref();
            table.stage != Stage::Pending && cdc.tables.contains(&table.name) && !is_requested
        });
        // If no table continues, neither does the slot, which may have been lost.
        self.position = self.stored.filter(|_| !self.state.tables.is_empty());
        slot::disconnect_workers(&mut self.control, &self.slot)?;
        let connection = self.connect()?;
        self.check_slot()?;
        self.check_tables()?;
        let unread = VecDeque::from_iter(
            self.tables
                .values()
                .filter(|it| self.stage(it.oid) != Stage::Streaming)
                .cloned(),
        );
        if !unread.is_empty() {
            self.snapshot = Some(Snapshot::request(connection, &self.slot, unread)?);
        }
        Ok(None)
    }

    fn process(&mut self, _: &InputPartition, _: &[Record], _: &mut Outputs) -> Result<Processed> {
        unreachable!("a capture reads no topic")
    }

    fn poll(&mut self, outputs: &mut Outputs, deadline: Instant) -> Result<()> {
        if self.checked_at.elapsed() >= CATALOG_CHECK_INTERVAL {
            self.check_slot()?;
            self.check_tables()?;
        }
        if let Some(snapshot) = self.snapshot.as_mut().filter(|it| it.point.is_none()) {
            snapshot.establish(
                &mut self.control,
                self.position.is_none().then_some(&self.slot),
                deadline,
            )?;
            self.position = self
                .position
                .or(snapshot.point.map(|it| Position::before(it.commit_lsn)));
            Ok(())
        } else if self.is_at_snapshot() {
            self.read_snapshot(outputs, deadline)
        } else {
            self.read_stream(outputs, deadline)
        }
    }

    fn flush(
        &mut self,
        _: &mut Inputs,
        outputs: &mut Outputs,
        status: &mut JobStatus,
    ) -> Result<()> {
        if self.state != self.stored_state {
            self.stored_state.clone_from(&self.state);
            outputs.push_state(
                STATE_KEY.into(),
                Some(serde_json::to_vec(&self.state).expect("the state is valid JSON")),
            );
        }
        let rejected = std::mem::take(&mut self.writers.rejected);
        if !outputs.is_empty()
            || rejected > 0
            || self.position != self.stored && self.stored_at.elapsed() >= IDLE_COMMIT_INTERVAL
        {
            outputs.push_state(
                POSITION_KEY.into(),
                Some(serde_json::to_vec(&self.position).expect("a position is valid JSON")),
            );
            (self.stored, self.stored_at) = (self.position, Instant::now());
        }
        status.records_rejected += rejected;
        status.warning = self.writers.warning.take().or(status.warning.take());
        status.source = Some(SourceStatus {
            position: self.stored.map(|it| it.commit_lsn),
            snapshot: self.snapshot.as_ref().map(Snapshot::progress),
            ..self.status.clone()
        });
        Ok(())
    }
}
