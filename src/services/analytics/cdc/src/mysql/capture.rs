//! The processor, which alternates between the stream and a snapshot.
//!
//! **Invariants:** the position and the tables' states are committed with the records that they
//! cover. A snapshot is written when the stream has reached its point, so each topic is in log
//! order.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use tailwater_analytics_api::{JobStatus, SourceStatus};
use tailwater_client::Record;
use tailwater_jobs::{
    InputPartition, Inputs, JobError, Outputs, Processed, Processor, ProcessorContext,
    RequestHandler,
};

use super::binlog::Binlog;
use super::connection::{Connection, cells, failed};
use super::locks::{Locking, TABLES_MAX};
use super::position::{Coordinates, Position};
use super::snapshot::{Event, Snapshot};
use super::stream::{Message, Rows, Stream, Transaction};
use super::table::Origin;
use super::table_map::TableMap;
use super::tables::{TableState, Tables};
use super::types::Cell;
use super::verifier::Verifier;
use super::xa::{Replayed, XaTransactions};
use super::{server, setup};
use crate::Result;
use crate::endpoint::Endpoint;
use crate::envelope::Change;
use crate::job_type::settings;
use crate::recovery::{Stage, StoredState, WARNINGS_MAX, gap};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(10);

pub(crate) struct Capture {
    endpoint: Endpoint,
    replica_id: u32,
    tables: Tables,
    stream: Option<Stream>,
    /// The described tables of the open transaction by their IDs, and the event that is being read.
    described: BTreeMap<u64, (String, Rc<TableMap>)>,
    rows: Option<Rows>,
    xa: XaTransactions,
    snapshot: Option<Snapshot>,
    /// The time of the next attempt at a snapshot, and why the last one has failed.
    postponed: Option<(Instant, String)>,
    verifier: Verifier,
    position: Position,
    stored: StoredState<Position, BTreeMap<String, TableState>>,
    files: Vec<Coordinates>,
    check_due: Instant,
}

impl Capture {
    pub(crate) fn new(context: &ProcessorContext) -> Result<Self> {
        let endpoint = server::endpoint(settings(&context.setup.spec), &context.setup.secrets)?;
        let tables = Tables::new(context, Connection::open(&endpoint)?)?;
        // The IDs that people assign are smaller.
        let replica_id = context.setup.id.as_u128() as u32 | 1 << 31;
        Ok(Self {
            xa: XaTransactions::new(endpoint.clone(), replica_id ^ 1, tables.collations.clone()),
            tables,
            endpoint,
            replica_id,
            stream: None,
            described: BTreeMap::new(),
            rows: None,
            snapshot: None,
            postponed: None,
            verifier: Verifier::default(),
            position: Position::default(),
            stored: StoredState::new(),
            files: Vec::new(),
            check_due: Instant::now(),
        })
    }

    /// Starts a snapshot of the tables that need one, unless one is in progress.
    fn request_snapshot(&mut self) -> Result<()> {
        let mut unread = self.tables.unread();
        if self.snapshot.is_none()
            && !unread.is_empty()
            && self
                .postponed
                .as_ref()
                .is_none_or(|(until, _)| Instant::now() >= *until)
        {
            self.postponed = None;
            let is_automatic = unread
                .iter()
                .all(|name| self.tables.states[name].stage == Stage::Streaming);
            let locking = if !is_automatic && settings(&self.tables.spec).global_lock {
                Locking::Global
            } else {
                Locking::Tables
            };
            if is_automatic {
                // No writer then waits for the lock of another table.
                unread.truncate(1);
            } else if locking == Locking::Tables && !self.tables.control.is_mariadb {
                unread.truncate(TABLES_MAX);
            }
            let snapshot = match Snapshot::open(
                &self.endpoint,
                &unread,
                self.tables.allows_cascades,
                locking,
            ) {
                // The stream continues meanwhile.
                Err(JobError::Unavailable(reason)) if !self.position.server.is_empty() => {
                    self.postponed = Some((Instant::now() + SNAPSHOT_RETRY_DELAY, reason));
                    return Ok(());
                }
                other => other?,
            };
            if self.position.server.is_empty() {
                self.position = snapshot.point.clone();
            }
            // If it is behind, the next poll tries again.
            self.snapshot = Some(snapshot).filter(|snapshot| !snapshot.is_behind(&self.position));
        }
        Ok(())
    }

    fn is_at_snapshot(&self) -> bool {
        self.position.file_created.is_some()
            && self
                .snapshot
                .as_ref()
                .is_some_and(|snapshot| self.position.coordinates >= snapshot.point.coordinates)
    }

    fn read_snapshot(&mut self, outputs: &mut Outputs, deadline: Instant) -> Result<()> {
        let Some(snapshot) = &mut self.snapshot else {
            return Ok(());
        };
        if snapshot.point.server != self.position.server {
            return Err(failed("connections reach different servers"));
        }
        self.stream = None;
        self.rows = None;
        self.xa.clear();
        let transaction = Transaction::at(snapshot.micros);
        let point = snapshot.point.coordinates.clone();
        let origin = |snapshot| Origin {
            transaction: &transaction,
            file: &point.file,
            offset: point.offset,
            row: 0,
            snapshot,
        };
        while !outputs.is_full()
            && let Some((name, event)) = snapshot.next(deadline)?
        {
            match event {
                Event::Start(table) => {
                    self.tables
                        .begin_snapshot(&table, &origin("true"), outputs)?
                }
                Event::Row(row, marker) => self.tables.write(
                    &name,
                    &Change::Read(cells(&row).map_err(failed)?),
                    &origin(marker),
                    outputs,
                )?,
                Event::End => self.tables.end_snapshot(&name),
            }
        }
        self.snapshot.take_if(|snapshot| snapshot.tables.is_empty());
        Ok(())
    }

    fn open_stream(&mut self) -> Result<Stream> {
        let mut connection = Connection::open(&self.endpoint)?;
        server::locate(&mut connection, &mut self.position)?;
        Binlog::open(connection, self.replica_id, &self.position)
            .map(|binlog| Stream::new(binlog, self.tables.collations.clone()))
            .map_err(failed)
    }

    fn read_stream(&mut self, outputs: &mut Outputs, deadline: Instant) -> Result<()> {
        let mut stream = self.stream.take().map_or_else(|| self.open_stream(), Ok)?;
        while !outputs.is_full() && !self.is_at_snapshot() && Instant::now() < deadline {
            if let Some(mut rows) = self.rows.take()
                && let Some((name, map)) = self.described.get(&rows.table_id).cloned()
            {
                let index = rows.index;
                if let Some(change) = rows.next(&map).or_else(|error| {
                    gap(format!(
                        "the log lacks the full rows of table {name} ({error})"
                    ))
                })? {
                    self.write(&mut stream, name, &change, index, outputs)?;
                    self.rows = Some(rows);
                }
            } else if self.xa.is_replaying() {
                self.replay(&mut stream, outputs, deadline)?;
            } else if let Some(message) = stream.next(deadline).map_err(failed)?
                && (matches!(message, Message::Idle)
                    || self.position.gtids.is_some()
                    || stream.binlog.coordinates > self.position.coordinates)
                && let Some(message) = self.xa.filter(message, &stream, &mut self.position)?
            {
                self.apply(&mut stream, message, outputs)?;
            }
        }
        self.stream = Some(stream);
        Ok(())
    }

    /// Writes a change of the open transaction, unless an earlier attempt has.
    fn write(
        &mut self,
        stream: &mut Stream,
        name: String,
        change: &Change<Vec<Cell<'_>>>,
        row: u32,
        outputs: &mut Outputs,
    ) -> Result<()> {
        let count = *stream
            .transaction
            .changes
            .entry(name.clone())
            .and_modify(|count| *count += 1)
            .or_insert(1);
        if Some(&count) > self.position.changes.get(&name) {
            let origin = Origin {
                transaction: &stream.transaction,
                file: &stream.binlog.coordinates.file,
                offset: stream.event_offset,
                // All changes of an XA transaction have the offset of its commit.
                row: if self.xa.is_replaying() {
                    (count - 1).min(i32::MAX as u64) as u32
                } else {
                    row
                },
                snapshot: "false",
            };
            self.tables.write(&name, change, &origin, outputs)?;
            self.position.changes.insert(name, count);
        } else {
            self.tables.skip(&name, change);
        }
        Ok(())
    }

    fn apply(
        &mut self,
        stream: &mut Stream,
        message: Message,
        outputs: &mut Outputs,
    ) -> Result<()> {
        let position = &mut self.position;
        let transaction = &mut stream.transaction;
        match message {
            Message::Idle => self.advance(&stream.binlog)?,
            Message::Begin
                if !position.changes.is_empty() && position.next_gtid != transaction.gtid =>
            {
                return gap(
                    "the server does not continue with the transaction that was partly captured",
                );
            }
            Message::Begin => position.next_gtid.clone_from(&transaction.gtid),
            Message::TableMap(event) => {
                let (id, name) = self.tables.identify(&event)?;
                self.described.retain(|other, (described, _)| {
                    *other != id && Some(&*described) != name.as_ref()
                });
                if let Some(name) = name {
                    transaction.changes.entry(name.clone()).or_default();
                    if self.tables.states[&name].stage != Stage::Pending {
                        let map = self.tables.map(&name, &event)?;
                        self.described.insert(id, (name, map));
                    }
                }
            }
            Message::Rows(rows) => self.rows = Some(rows),
            Message::Statement(statement) => {
                for name in self.tables.altered_by(&statement) {
                    self.verifier.note_altered(&mut self.tables, &name);
                }
                if let Some(name) = self.tables.apply(&statement)? {
                    self.write(stream, name, &Change::Truncate, 0, outputs)?;
                }
            }
            Message::Rollback => self.tables.invalidate(
                transaction.changes.keys().cloned().collect(),
                "logged changes were rolled back",
            )?,
            Message::End => {
                match (&mut position.gtids, &transaction.gtid) {
                    (Some(set), Some(gtid)) => set.add(gtid).map_err(failed)?,
                    _ => position.gtids = None,
                }
                position.changes.clear();
                self.described.clear();
                self.tables.checksums.end_transaction();
                self.advance(&stream.binlog)?;
            }
            Message::Unknown(kind) => {
                return gap(format!(
                    "{} has an event of type {kind}, which may stand for changes",
                    stream.binlog.coordinates.file
                ));
            }
            Message::Prepare(_) | Message::Complete { .. } | Message::Other => {}
        }
        Ok(())
    }

    /// Continues with the XA transaction that the stream has just committed.
    fn replay(
        &mut self,
        stream: &mut Stream,
        outputs: &mut Outputs,
        deadline: Instant,
    ) -> Result<()> {
        match self.xa.replay(stream, &mut self.position, deadline)? {
            Replayed::Change(message) => self.apply(stream, message, outputs),
            Replayed::Purged(xid) => {
                let cause =
                    format!("XA transaction {xid:.300} may have changed rows in a purged file");
                self.tables
                    .invalidate(self.tables.states.keys().cloned().collect(), &cause)
            }
            Replayed::Nothing => Ok(()),
        }
    }

    /// Moves the position to a point between transactions.
    fn advance(&mut self, binlog: &Binlog) -> Result<()> {
        let (position, Some(created)) = (&mut self.position, binlog.file_created) else {
            return Ok(());
        };
        if binlog.coordinates.file == position.coordinates.file
            && *position.file_created.get_or_insert(created) != created
        {
            return gap("the binary log has been reset, or is that of another server");
        } else if binlog.coordinates > position.coordinates {
            position.coordinates = binlog.coordinates.clone();
            position.file_created = Some(created);
        }
        self.verifier.observe(&self.tables, &self.position);
        Ok(())
    }
}

impl Processor for Capture {
    fn restore(&mut self, record: &Record) -> Result<()> {
        self.tables.checksums.restore(record)?;
        self.stored.restore(record)
    }

    fn start(&mut self, _: &mut Outputs) -> Result<Option<RequestHandler>> {
        let cdc = settings(&self.tables.spec);
        let states = &mut self.tables.states;
        setup::require(&setup::log_fixes(&mut self.tables.control, cdc)?)?;
        states.clone_from(&self.stored.tables);
        states.retain(|name, state| {
            state.stage != Stage::Pending
                && cdc.tables.contains(name)
                && cdc.snapshots.get(name) <= state.request.as_ref()
        });
        self.tables
            .checksums
            .retain(|name| self.stored.position.has_checksums && states.contains_key(name));
        // If no table continues, neither does the position, which may have been purged.
        if !states.is_empty() {
            self.position.clone_from(&self.stored.position);
            server::locate(&mut self.tables.control, &mut self.position)?;
        }
        for name in &cdc.tables {
            if !states.contains_key(name) {
                states.insert(
                    name.clone(),
                    TableState::new(cdc.snapshots.get(name).copied()),
                );
            }
        }
        self.tables.check_divergences()?;
        self.request_snapshot().map(|()| None)
    }

    fn process(&mut self, _: &InputPartition, _: &[Record], _: &mut Outputs) -> Result<Processed> {
        unreachable!("a capture reads no topic")
    }

    fn poll(&mut self, outputs: &mut Outputs, deadline: Instant) -> Result<()> {
        if self.is_at_snapshot() {
            self.read_snapshot(outputs, deadline)?
        } else {
            self.read_stream(outputs, deadline)?
        }
        if Instant::now() >= self.check_due {
            self.snapshot
                .iter()
                .try_for_each(|snapshot| snapshot.check_locks(&mut self.tables.control))?;
            self.files = server::files(&mut self.tables.control)?;
            self.check_due = Instant::now() + CHECK_INTERVAL;
        }
        self.tables.repair_mismatches(outputs);
        self.request_snapshot()?;
        match self.snapshot {
            Some(_) => self.verifier.cancel(),
            None => self
                .verifier
                .poll(&self.endpoint, &mut self.tables, &self.position),
        }
        Ok(())
    }

    fn flush(
        &mut self,
        _: &mut Inputs,
        outputs: &mut Outputs,
        status: &mut JobStatus,
    ) -> Result<()> {
        let rejected = std::mem::take(&mut self.tables.rejected);
        let unread = self.tables.unread();
        self.tables.checksums.flush(outputs);
        self.position.has_checksums = true;
        self.stored
            .update(&self.position, &self.tables.states, rejected > 0, outputs);
        status.records_rejected += rejected;
        status.warning = self.tables.warning.take().or(status.warning.take());
        let waiting = (!unread.is_empty()).then(Default::default);
        let source = status.source.insert(SourceStatus {
            position: Some(self.stored.position.coordinates.packed()),
            snapshot: self.snapshot.as_ref().map(Snapshot::progress).or(waiting),
            ..SourceStatus::default()
        });
        self.tables.report(outputs, source);
        self.verifier.report(&self.tables, source);
        source.warnings.truncate(WARNINGS_MAX);
        source
            .warnings
            .extend(self.postponed.clone().map(|(_, warning)| warning));
        server::measure(&self.files, source);
        Ok(())
    }
}
