//! The processor of a PostgreSQL capture, which follows the stream and places chunks and
//! observations in it.
//!
//! **Invariants:** the position and the tables' states are committed with the records that they
//! cover, and the database learns of a position only after that. No table holds back the stream.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tailwater_analytics_api::{JobStatus, SnapshotProgress, SourceStatus};
use tailwater_client::Record;
use tailwater_jobs::{
    InputPartition, Inputs, Outputs, Processed, Processor, ProcessorContext, RequestHandler,
};

use super::catalog;
use super::connection::failed;
use super::observation::CatalogWatch;
use super::pgoutput::{self, Message, Relation, Tuple};
use super::rows::Origin;
use super::session::Session;
use super::slot::{self, LogStatus, SlotCreation};
use super::snapshot::Snapshots;
use super::stream::{Frame, Position, Stream};
use super::table::Table;
use super::timeline::{Progress, Timeline};
use crate::Result;
use crate::envelope::Change;
use crate::job_type::settings;
use crate::store::Store;
use crate::topic::{WARNINGS_MAX, gap};

/// While a snapshot has work, the stream counts as idle after this long without a message.
const IDLE_WAIT: Duration = Duration::from_millis(2);
/// While a chunk waits, the stream counts as idle after this long.
const CHUNK_WAIT: Duration = Duration::from_millis(20);
/// The limit on the descriptions of published tables that no change has needed yet.
const RELATIONS_MAX: usize = 200_000;

/// The captured tables, by name and by OID.
pub(super) struct Tables {
    store: Store<Progress, Table>,
    names: BTreeMap<u32, String>,
}

impl Tables {
    pub(super) fn all(&self) -> &BTreeMap<String, Table> {
        self.store.tables()
    }

    pub(super) fn name_of(&self, oid: u32) -> Option<String> {
        self.names.get(&oid).cloned()
    }

    /// Returns a table that is known to be captured. Its OID must not be changed.
    pub(super) fn get_mut(&mut self, name: &str) -> &mut Table {
        self.store.table_mut(name).expect("the table is captured")
    }

    fn by_oid(&mut self, oid: u32) -> Option<&mut Table> {
        self.store.table_mut(self.names.get(&oid)?)
    }

    pub(super) fn insert(&mut self, table: Table) {
        let name = table.state.name.clone();
        self.store.insert(&name, table);
        self.index(&name);
    }

    /// Changes a table in a way that can give it another OID, or none.
    pub(super) fn update<T>(&mut self, name: &str, change: impl FnOnce(&mut Table) -> T) -> T {
        let old_oid = self.all()[name].layout.oid;
        if self.names.get(&old_oid).is_some_and(|owner| owner == name) {
            self.names.remove(&old_oid);
        }
        let result = change(self.get_mut(name));
        self.index(name);
        result
    }

    fn index(&mut self, name: &str) {
        let table = &self.store.tables()[name];
        if !table.is_gone {
            self.names.insert(table.layout.oid, name.to_owned());
        }
    }
}

pub(crate) struct Capture {
    session: Session,
    tables: Tables,
    /// `None` until the slot exists.
    progress: Option<Progress>,
    slot_creation: Option<SlotCreation>,
    stream: Option<Stream>,
    /// The stream's descriptions that no change has needed yet, by OID.
    relations: BTreeMap<u32, Relation>,
    watch: CatalogWatch,
    snapshots: Snapshots,
    /// The state of the log at the last check.
    log: Option<LogStatus>,
    /// The warnings about the tables at the last check.
    warnings: Vec<String>,
}

impl Capture {
    pub(crate) fn new(context: &ProcessorContext) -> Result<Self> {
        Ok(Self {
            session: Session::open(context)?,
            tables: Tables {
                store: Store::new(),
                names: BTreeMap::new(),
            },
            progress: None,
            slot_creation: None,
            stream: None,
            relations: BTreeMap::new(),
            watch: CatalogWatch::new(),
            snapshots: Snapshots::default(),
            log: None,
            warnings: Vec::new(),
        })
    }

    /// Applies the job's settings to the stored tables. Returns whether any of them continues, as
    /// opposed to being read again on request.
    fn reopen_tables(&mut self, outputs: &mut Outputs) -> bool {
        let mut continues = false;
        for name in Vec::from_iter(self.tables.all().keys().cloned()) {
            if !self.session.rules.selects(&name) {
                self.tables.store.remove(&name);
                continue;
            }

            let writer = &mut self.session.writer;
            self.tables.update(&name, |table| {
                continues |= !writer.is_requested(&table.state);
                let phase = table.state.phase.clone();
                let requests = table.state.requests;
                writer.reopen_table(&mut table.state, outputs);
                if table.state.phase != phase || table.state.requests != requests {
                    table.forget_snapshot();
                }
            });
        }
        continues
    }

    /// Starts to create the slot, or takes over one that the settings name.
    fn open_slot(&mut self, is_first_start: bool) -> Result<()> {
        let Session {
            spec,
            slot,
            primary,
            control,
            ..
        } = &mut self.session;
        let mut connection = primary.connect_for_replication(slot)?;
        let timeline = Timeline::of(&mut connection)?;

        let log = slot::log_status(control, slot)?;
        if let Some(lsn) = log.confirmed_lsn
            && is_first_start
            && settings(spec).slot.is_some()
        {
            self.progress = Some(Progress::new(timeline, lsn));
            return Ok(());
        }

        slot::drop_inactive_slot(control, slot)?;
        self.slot_creation = Some(SlotCreation::start(connection, slot, timeline)?);
        Ok(())
    }

    /// Connects to the slot, after checking that the server continues the captured log.
    fn open_stream(&mut self) -> Result<Stream> {
        let session = &mut self.session;
        let progress = self.progress.as_mut().expect("the slot exists");
        let mut connection = session.primary.connect_for_replication(&session.slot)?;

        let timeline = Timeline::of(&mut connection)?;
        if timeline.system != progress.timeline.system {
            return gap("the database is on an unrelated server");
        } else if timeline.number < progress.timeline.number {
            return Err(failed(
                "the server is a former primary that has been replaced",
            ));
        } else if timeline.number > progress.timeline.number {
            let history = timeline.history(&mut connection)?;
            progress.follow(timeline, &history).or_else(gap)?;
        }

        slot::wait_until_inactive(&mut session.control, &session.slot)?;
        let log = slot::log_status(&mut session.control, &session.slot)?;
        let confirmed_lsn = log.check(&session.slot, progress.position.commit_lsn)?;
        let publication = catalog::publication_name(&session.spec);
        if catalog::publication(&mut session.control, &session.spec)?.is_none() {
            return gap(format!("publication {publication} has been dropped"));
        }
        Stream::start(connection, &session.slot, &publication, confirmed_lsn)
    }

    fn position(&self) -> Position {
        let progress = self.progress.as_ref();
        progress.map_or(Position::default(), |progress| progress.position)
    }

    /// Notes that the topics have data from the log before `lsn`.
    fn note_captured(&mut self, lsn: u64) {
        if let Some(progress) = &mut self.progress {
            progress.captured_lsn = progress.captured_lsn.max(lsn);
        }
    }

    /// Checks the slot and the catalog.
    fn check(&mut self, outputs: &mut Outputs) -> Result<()> {
        let stream_lsn = self.position().commit_lsn;
        let session = &mut self.session;
        let tables = &mut self.tables;
        let log = slot::log_status(&mut session.control, &session.slot)?;
        log.check(&session.slot, stream_lsn)?;

        self.snapshots.yield_to_migration(tables, session)?;
        if tables.all().values().any(Table::awaits_observation) {
            self.watch.invalidate();
        }
        self.watch
            .observe(log.end_lsn, stream_lsn, tables, session, outputs)?;
        self.watch.advance(stream_lsn, tables, session, outputs)?;
        self.log = Some(log);

        // A finished scan is forgotten once the stream has passed it, before its IDs wrap around.
        let mut passed = Vec::new();
        for (name, table) in tables.all() {
            let scan_lsn = table.scan_point.as_ref().map(|point| point.insert_lsn);
            if table.state.snapshot().is_none() && scan_lsn.is_some_and(|lsn| lsn <= stream_lsn) {
                passed.push(name.clone());
            }
        }
        for name in passed {
            tables.get_mut(&name).scan_point = None;
        }

        self.warnings = self.find_warnings();
        Ok(())
    }

    /// Returns what holds up the snapshots, and then what the topics lack.
    fn find_warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.session.unseen.first_lsn().is_some() {
            let warning = "snapshots and migrations are held up by a commit that is waiting for a \
                           synchronous standby";
            warnings.push(warning.to_owned());
        }

        for (name, table) in self.tables.all() {
            if let Some(obstacle) = &table.reading.obstacle
                && table.state.snapshot().is_some()
            {
                warnings.push(format!("the snapshot of {name} is held up: {obstacle}"));
            }
        }
        for table in self.tables.all().values() {
            if let Some(info) = &table.info {
                warnings.extend(info.warnings(&self.session.rules));
            }
        }
        warnings.truncate(WARNINGS_MAX);
        warnings
    }

    /// Works until `deadline`, or until the records fill a commit.
    fn run(&mut self, stream: &mut Stream, outputs: &mut Outputs, deadline: Instant) -> Result<()> {
        // After a restart, the stream repeats a few transactions. Queries must see those too.
        let has_caught_up = |capture: &Self, stream: &Stream| stream.reached >= capture.position();
        if self.watch.is_due() && has_caught_up(self, stream) {
            self.check(outputs)?;
        }

        // The stream goes first. It gets at least one turn, however long the check took.
        let deadline = deadline.max(Instant::now() + CHUNK_WAIT);
        while !outputs.is_full() && Instant::now() < deadline {
            let may_read = self.watch.checked_lsn().is_some();
            let wait_max = if self.snapshots.has_chunk() {
                Some(CHUNK_WAIT)
            } else {
                (may_read && self.snapshots.is_busy(&self.tables)).then_some(IDLE_WAIT)
            };
            let is_idle = self.read_stream(stream, outputs, deadline, wait_max)?;
            self.write_reached(is_idle, outputs)?;
            if !may_read {
                return Ok(());
            }

            let tables = &mut self.tables;
            let session = &mut self.session;
            self.snapshots.read(tables, session, outputs);
            let scan_deadline = deadline.max(Instant::now() + IDLE_WAIT);
            let scanned = self
                .snapshots
                .write_scan(scan_deadline, tables, session, outputs)?;
            self.note_captured(scanned.unwrap_or(0));
            self.write_reached(false, outputs)?;
        }
        Ok(())
    }

    /// Applies the observation and writes the chunk, if the stream has reached them.
    fn write_reached(&mut self, is_stream_idle: bool, outputs: &mut Outputs) -> Result<()> {
        let lsn = self.position().commit_lsn;
        self.watch
            .advance(lsn, &mut self.tables, &mut self.session, outputs)?;
        if self.snapshots.is_reached(lsn, is_stream_idle) {
            self.write_chunk(outputs)?;
        }
        Ok(())
    }

    fn write_chunk(&mut self, outputs: &mut Outputs) -> Result<()> {
        self.note_captured(self.position().commit_lsn);
        self.snapshots
            .write_chunk(&mut self.tables, &mut self.session, outputs)
    }

    /// Handles messages until `deadline`, until the stream reaches the chunk, or until none has
    /// arrived for `wait_max`. Returns true in the last case.
    fn read_stream(
        &mut self,
        stream: &mut Stream,
        outputs: &mut Outputs,
        deadline: Instant,
        wait_max: Option<Duration>,
    ) -> Result<bool> {
        while !outputs.is_full() && !self.snapshots.is_reached(self.position().commit_lsn, false) {
            let idle_at = wait_max.map_or(deadline, |wait| deadline.min(Instant::now() + wait));
            match stream.receive(idle_at)? {
                None => return Ok(idle_at < deadline),
                Some(Frame::Idle(lsn)) => self.advance(stream, Position::before(lsn)),
                Some(Frame::Data(lsn, bytes)) => {
                    let message = pgoutput::parse(&bytes)
                        .ok_or_else(|| failed("a change is malformed or of an unknown kind"))?;
                    self.handle(stream, lsn, message, outputs)?;
                }
            }
        }
        Ok(false)
    }

    fn advance(&mut self, stream: &mut Stream, position: Position) {
        stream.reached = stream.reached.max(position);
        if let Some(progress) = &mut self.progress {
            progress.position = progress.position.max(position);
        }
    }

    fn handle(
        &mut self,
        stream: &mut Stream,
        lsn: u64,
        message: Message<'_>,
        outputs: &mut Outputs,
    ) -> Result<()> {
        let described = stream.described.take();
        match message {
            Message::Begin(transaction) => {
                stream.transaction = Some(transaction);
                self.session
                    .unseen
                    .push(transaction.id, transaction.commit_lsn);
                self.advance(stream, Position::before(transaction.commit_lsn));
            }
            Message::Commit { end_lsn } => {
                stream.transaction = None;
                stream.previous_lsn = Some(end_lsn);
                self.advance(stream, Position::before(end_lsn));
            }
            Message::Relation(relation) => {
                if self.relations.len() >= RELATIONS_MAX {
                    return Err(failed("the stream has described too many tables"));
                }
                stream.described = Some(relation.oid);
                self.relations.insert(relation.oid, relation);
            }
            Message::Changes(changes) => {
                for (oid, change) in changes {
                    let (transaction, position) = stream.count_change(lsn)?;

                    // The first change in a partition follows the partition's description.
                    let partition = described.filter(|described| {
                        *described != oid && !matches!(change, Change::Truncate)
                    });
                    if position > self.position() {
                        let origin = Origin {
                            micros: transaction.micros,
                            transaction: Some(transaction.id),
                            lsn,
                            previous_lsn: stream.previous_lsn,
                            snapshot: "false",
                        };
                        self.prepare_for_change(oid, transaction.id, outputs)?;
                        self.write_change(oid, partition, &change, &origin, outputs)?;
                    }
                    self.advance(stream, position);
                }
            }
            Message::Other => {}
        }
        Ok(())
    }

    /// Writes the results of the queries that do not see a change which `transaction` has made.
    fn prepare_for_change(
        &mut self,
        oid: u32,
        transaction: u32,
        outputs: &mut Outputs,
    ) -> Result<()> {
        let tables = &mut self.tables;
        let session = &mut self.session;
        self.watch
            .before_change(oid, transaction, tables, session, outputs)?;
        if self.snapshots.precedes(oid, transaction) {
            self.write_chunk(outputs)?;
        }
        Ok(())
    }

    fn write_change(
        &mut self,
        oid: u32,
        partition: Option<u32>,
        change: &Change<Tuple<'_>>,
        origin: &Origin,
        outputs: &mut Outputs,
    ) -> Result<()> {
        let commit_lsn = self.position().commit_lsn;
        let session = &mut self.session;
        let transaction = origin.transaction.unwrap_or_default();
        let Some(table) = self.tables.by_oid(oid) else {
            return Ok(());
        };
        if let Some(partition) = partition {
            self.relations.remove(&partition);
            table.note_partition(partition);
        }

        let had_suspicion = table.has_suspicion();
        if table.wants_change(transaction)
            && let Some(relation) = self.relations.remove(&oid)
        {
            table.define(&relation, origin, session, outputs)?;
        }

        // New columns can have paused the table, or started a snapshot that has the change.
        if table.wants_change(transaction) {
            table.write_change(change, origin, session, outputs)?;
            if table.has_suspicion() && !had_suspicion {
                self.watch.discard_pending();
            }
            self.note_captured(commit_lsn + 1);
        }
        Ok(())
    }
}

impl Processor for Capture {
    fn restore(&mut self, record: &Record) -> Result<()> {
        self.tables.store.restore(record)
    }

    fn start(&mut self, outputs: &mut Outputs) -> Result<Option<RequestHandler>> {
        let stored = self.tables.store.committed_position().cloned();
        let has_tables = !self.tables.all().is_empty();
        let continues = self.reopen_tables(outputs);
        self.watch.skips_snapshots = settings(&self.session.spec).skip_snapshot && !has_tables;

        // If all tables are read again on request, so is the slot, which may have been lost.
        slot::disconnect_workers(&mut self.session.control, &self.session.slot)?;
        if stored.is_some() && (continues || !has_tables) {
            self.progress = stored;
        } else {
            self.open_slot(!has_tables)?;
        }
        Ok(None)
    }

    fn process(&mut self, _: &InputPartition, _: &[Record], _: &mut Outputs) -> Result<Processed> {
        unreachable!("a capture reads no topic")
    }

    fn poll(&mut self, outputs: &mut Outputs, deadline: Instant) -> Result<()> {
        if let Some(creation) = &mut self.slot_creation {
            self.progress = creation.poll(deadline)?;
            self.slot_creation.take_if(|_| self.progress.is_some());
            return Ok(());
        }

        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => self.open_stream()?,
        };
        if let Some(committed) = self.tables.store.committed_position() {
            let lsn = committed.position.min(stream.reached).commit_lsn;
            let unseen_lsn = self.session.unseen.first_lsn();
            stream.confirm(unseen_lsn.map_or(lsn, |unseen_lsn| unseen_lsn.min(lsn)))?;
        }

        let outcome = self.run(&mut stream, outputs, deadline);
        self.stream = Some(stream);
        outcome
    }

    fn flush(
        &mut self,
        _: &mut Inputs,
        outputs: &mut Outputs,
        status: &mut JobStatus,
    ) -> Result<()> {
        let writer = &mut self.session.writer;
        let store = &mut self.tables.store;
        store.flush(self.progress.as_ref(), writer.has_skipped(), outputs);

        // The reported position never passes a migration that has not been acted on.
        let committed = store.committed_position();
        let committed_lsn = committed.map(|progress| progress.position.commit_lsn);
        let source = SourceStatus {
            position: committed_lsn.min(self.watch.checked_lsn()),
            end_position: self.log.as_ref().map(|log| log.end_lsn),
            retained_bytes: self.log.as_ref().and_then(|log| log.retained_bytes),
            snapshot: self.progress.is_none().then(SnapshotProgress::default),
            warnings: self.warnings.clone(),
            ..SourceStatus::default()
        };

        // A dropped table is no problem if only a pattern selected it.
        let named = &settings(&self.session.spec).tables;
        let mut tables = Vec::new();
        for (name, table) in store.tables() {
            if !table.is_gone || named.contains(name) {
                let estimated_rows = table.info.as_ref().map_or(0, |info| info.estimated_rows);
                tables.push((&table.state, estimated_rows));
            }
        }
        writer.report(source, tables.into_iter(), status);
        Ok(())
    }
}
