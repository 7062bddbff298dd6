//! The processor, which interleaves the stream with the reads of snapshots.
//!
//! **Invariant:** the position and the tables' states are committed with the records that they
//! cover. A commit can follow any step, even one that has failed.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use mysql_common::binlog::events::TableMapEvent;
use tailwater_analytics_api::JobStatus;
use tailwater_client::Record;
use tailwater_jobs::{
    InputPartition, Inputs, JobError, Outputs, Processed, Processor, ProcessorContext,
    RequestHandler,
};

use super::binlog::{Binlog, Event};
use super::connection::{Connection, error_code, failed};
use super::ddl::Statement;
use super::position::{Coordinates, Position};
use super::server::{self, OpenServer, Server, Variables};
use super::setup;
use super::snapshots::{Destination, Snapshots};
use super::stream::{Message, Rows, Stream};
use super::table::Origin;
use super::table_map::TableMap;
use super::tables::{TableEvent, Tables};
use super::visibility::LoggedTransaction;
use super::xa::{Replayed, XaTransactions};
use crate::Result;
use crate::endpoint::Endpoint;
use crate::job_type::settings;
use crate::topic::gap;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const PRIMARY_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The time between listings of the tables for patterns. DDL causes one at once, but grants do not.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(60);
/// The time without events after which the stream leaves the rest of its turn to a scan.
const IDLE_TIME_DURING_SCAN: Duration = Duration::from_millis(1);
/// The error with which the server rejects a position in the log.
const CANNOT_SEND_LOG: u16 = 1236;

/// A rows event that is being read.
struct OpenRows {
    table: String,
    map: Rc<TableMap>,
    rows: Rows,
}

pub(crate) struct Capture {
    endpoints: Vec<Endpoint>,
    server: Server,
    /// The connection for short queries, and the settings that it has found.
    control: Connection,
    variables: Variables,
    replica_id: u32,
    tables: Tables,
    snapshots: Snapshots,
    position: Position,
    stream: Option<Stream>,
    /// The captured tables of the open transaction with their descriptions, by their IDs.
    described: BTreeMap<u64, (String, Event)>,
    open_rows: Option<OpenRows>,
    xa: XaTransactions,
    files: Vec<Coordinates>,
    notice: Option<String>,
    check_due: Instant,
    primary_check_due: Instant,
    discovery_due: Instant,
}

/// Returns the stream's next message, or `None` at the deadline.
fn next_message(stream: &mut Stream, deadline: Instant) -> Result<Option<Message>> {
    // MariaDB reports only here that it has purged the position.
    let is_purged = |error: &io::Error| {
        error_code(error) == Some(CANNOT_SEND_LOG)
            && error.to_string().contains("Could not find GTID state")
    };
    match stream.next(deadline) {
        Err(error) if is_purged(&error) => gap("the binary log has been purged"),
        other => other.map_err(failed),
    }
}

impl Capture {
    pub(crate) fn new(context: &ProcessorContext) -> Result<Self> {
        let endpoints = server::endpoints(settings(&context.setup.spec), &context.setup.secrets)?;
        let OpenServer {
            server,
            connection: mut control,
            variables,
        } = Server::choose(&endpoints)?;
        let tables = Tables::new(context, &mut control, &variables)?;

        // The IDs that people assign are smaller.
        let replica_id = context.setup.id.as_u128() as u32 | 1 << 31;
        let collations = tables.shared.collations.clone();
        let now = Instant::now();
        Ok(Self {
            xa: XaTransactions::new(server.clone(), replica_id ^ 1, collations),
            snapshots: Snapshots::new(server.clone()),
            endpoints,
            server,
            control,
            variables,
            replica_id,
            tables,
            position: Position::default(),
            stream: None,
            described: BTreeMap::new(),
            open_rows: None,
            files: Vec::new(),
            notice: None,
            check_due: now,
            primary_check_due: now + PRIMARY_CHECK_INTERVAL,
            discovery_due: now + DISCOVERY_INTERVAL,
        })
    }

    /// Continues at a stored position, which may be that of another server.
    fn resume_at(&mut self, position: Position) -> Result<()> {
        self.position = position;
        let located = server::locate(&mut self.control, &self.variables, &mut self.position);

        // A replica may yet catch up, or the primary may come back.
        let is_fallback = self.endpoints.len() > 1 && self.variables.is_read_only();
        match located {
            Err(JobError::Fatal(_)) if is_fallback => Err(failed(
                "no host accepts writes, and the first replica does not have the job's position",
            )),
            other => other,
        }
    }

    fn open_stream(&self) -> Result<Stream> {
        let binlog = Binlog::open(self.server.connect()?, self.replica_id, &self.position);
        let collations = self.tables.shared.collations.clone();
        Ok(Stream::new(binlog.map_err(failed)?, collations))
    }

    /// Returns whether the position covers exactly the changes that the stream has passed.
    fn is_between_transactions(&self, stream: &Stream) -> bool {
        !stream.is_in_transaction() && self.position.changes.is_empty()
    }

    /// Reads the stream until the deadline, or until a snapshot needs its turn.
    fn read_stream(
        &mut self,
        stream: &mut Stream,
        outputs: &mut Outputs,
        deadline: Instant,
    ) -> Result<()> {
        let can_start_read = self.snapshots.can_start(&self.tables);
        while !outputs.is_full() && Instant::now() < deadline {
            let starts_read = can_start_read && self.is_between_transactions(stream);
            if starts_read || (self.open_rows.is_none() && self.snapshots.is_due(&self.position)) {
                break;
            } else if let Some(open_rows) = self.open_rows.take() {
                self.write_next_row(stream, open_rows, outputs);
                continue;
            } else if self.xa.is_replaying() {
                self.replay(stream, outputs, deadline)?;
                continue;
            }

            let event_deadline = if self.snapshots.is_scanning() {
                deadline.min(Instant::now() + IDLE_TIME_DURING_SCAN)
            } else {
                deadline
            };
            let Some(message) = next_message(stream, event_deadline)? else {
                break;
            };

            // Without GTIDs, the server may start before the position.
            let is_new = matches!(message, Message::Idle)
                || self.position.gtids.is_some()
                || stream.binlog.coordinates > self.position.coordinates;
            if is_new && let Some(message) = self.xa.filter(message, stream, &mut self.position)? {
                self.apply(stream, message, outputs)?;
            }
        }
        Ok(())
    }

    /// Counts a change of the open transaction. Returns its number among those of `table`, unless
    /// an earlier worker has written it.
    fn count_change(&self, stream: &mut Stream, table: &str) -> Option<u64> {
        let count = stream
            .transaction
            .changes
            .entry(table.to_owned())
            .or_default();
        *count += 1;
        (Some(&*count) > self.position.changes.get(table)).then_some(*count)
    }

    fn write_next_row(&mut self, stream: &mut Stream, mut open: OpenRows, outputs: &mut Outputs) {
        let index = open.rows.index;
        let change = match open.rows.next(&open.map) {
            Ok(Some(change)) => change,
            Ok(None) => return,
            Err(error) => {
                let mut table = self.tables.open(&open.table, outputs);
                return table.pause_for_missing_rows(format!("the log lacks its rows: {error}"));
            }
        };

        if let Some(number) = self.count_change(stream, &open.table) {
            // All changes of an XA transaction have the offset of its commit.
            let row = if self.xa.is_replaying() {
                (number - 1).min(i32::MAX as u64) as u32
            } else {
                index
            };
            let mut table = self.tables.open(&open.table, outputs);
            table.write(&change, &Origin::of_event(stream, row));
            self.position.changes.insert(open.table.clone(), number);
        }
        self.open_rows = Some(open);
    }

    fn apply(
        &mut self,
        stream: &mut Stream,
        message: Message,
        outputs: &mut Outputs,
    ) -> Result<()> {
        match message {
            Message::Idle => self.advance(&stream.binlog)?,
            Message::Begin => self.begin_transaction(stream, outputs),
            Message::TableMap(event) => self.note_table(stream, event)?,
            Message::Rows(rows) => self.begin_rows(rows, outputs)?,
            Message::Statement(statement) => self.apply_statement(stream, statement, outputs)?,
            Message::Rollback => {
                let names = stream.transaction.changes.keys().cloned().collect();
                self.tables
                    .reload(names, "logged changes were rolled back", outputs);
            }
            Message::End => self.end_transaction(stream)?,
            Message::Unknown(kind) => {
                let cause = format!("the log has an event of type {kind}, which may hide changes");
                self.tables.reload(self.tables.names(), &cause, outputs);
            }
            Message::Prepare(_) | Message::Complete { .. } | Message::Other => {}
        }
        Ok(())
    }

    fn begin_transaction(&mut self, stream: &Stream, outputs: &mut Outputs) {
        // A replica can log transactions in another order.
        if self.position.next_gtid != stream.transaction.gtid {
            let names = std::mem::take(&mut self.position.changes)
                .into_keys()
                .collect();
            let cause = "the new server does not continue a partly captured transaction";
            self.tables.reload(names, cause, outputs);
        }
        self.position.next_gtid.clone_from(&stream.transaction.gtid);
    }

    fn end_transaction(&mut self, stream: &Stream) -> Result<()> {
        match (&mut self.position.gtids, &stream.transaction.gtid) {
            (Some(gtids), Some(gtid)) => gtids.add(gtid).map_err(failed)?,
            _ => self.position.gtids = None,
        }
        self.position.changes.clear();
        self.described.clear();
        self.advance(&stream.binlog)
    }

    /// Remembers the description of a captured table, and warns the reads that wait for that table.
    fn note_table(&mut self, stream: &mut Stream, event: Event) -> Result<()> {
        let map: TableMapEvent<'_> = event.parse().map_err(failed)?;
        let id = map.table_id();
        let name = format!("{}.{}", map.database_name(), map.table_name());
        let is_captured = self.tables.contains(&name) && !map.database_name().contains('.');

        self.described
            .retain(|other_id, (other, _)| *other_id != id && (!is_captured || *other != name));
        if is_captured {
            let transaction = LoggedTransaction {
                start: stream.transaction_start(),
                gtid: stream.transaction.gtid.as_deref(),
                is_xa_commit: stream.transaction.is_xa_commit,
            };
            self.snapshots.note_changes(&name, &transaction);
            stream.transaction.changes.entry(name.clone()).or_default();
            self.described.insert(id, (name, event));
        }
        Ok(())
    }

    fn begin_rows(&mut self, rows: Rows, outputs: &mut Outputs) -> Result<()> {
        let Some((name, event)) = self.described.get(&rows.table_id) else {
            return Ok(());
        };

        // The rows of a paused table are not counted. That can only misplace the point at which a
        // restart continues this transaction, and the table's reload makes up for it.
        let mut table = self.tables.open(name, outputs);
        let map = table.describe(event, &mut self.control)?;
        self.open_rows = map.map(|map| OpenRows {
            table: name.clone(),
            map,
            rows,
        });
        Ok(())
    }

    fn apply_statement(
        &mut self,
        stream: &mut Stream,
        statement: Statement,
        outputs: &mut Outputs,
    ) -> Result<()> {
        if statement.is_write {
            self.notice = Some(format!(
                "a session whose binlog_format is not ROW has written to the database; the tables \
                 that it named are read again, and `tailwater cdc verify {}` shows whether \
                 triggers, views or functions have changed others",
                self.tables.shared.spec.name
            ));
        }
        if self.tables.may_add_table(&statement) {
            self.discovery_due = Instant::now();
        }

        for (name, event) in self.tables.events_of(statement) {
            let Some(number) = self.count_change(stream, &name) else {
                continue;
            };
            let mut table = self.tables.open(&name, outputs);
            match event {
                TableEvent::Own(action) => table.apply(&action, &Origin::of_event(stream, 0))?,
                TableEvent::OfCopy(copy, action) => table.apply_to_copy(&copy, &action),
            }
            self.position.changes.insert(name, number);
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
            Replayed::Change(message) => self.apply(stream, message, outputs)?,
            Replayed::Purged(xid) => {
                let cause = format!("the changes of XA transaction {xid:.300} have been purged");
                self.tables.reload(self.tables.names(), &cause, outputs);
            }
            Replayed::Nothing => {}
        }
        Ok(())
    }

    /// Moves the position to a point between transactions.
    fn advance(&mut self, binlog: &Binlog) -> Result<()> {
        let Some(created) = binlog.file_created else {
            return Ok(());
        };
        let position = &mut self.position;
        if binlog.coordinates.file == position.coordinates.file
            && *position.file_created.get_or_insert(created) != created
        {
            return gap("the binary log has been reset, or is that of another server");
        }
        if binlog.coordinates > position.coordinates {
            position.coordinates = binlog.coordinates.clone();
            position.file_created = Some(created);
        }
        Ok(())
    }

    /// Lets the stream and the snapshots take turns.
    fn interleave(
        &mut self,
        stream: &mut Stream,
        outputs: &mut Outputs,
        deadline: Instant,
    ) -> Result<()> {
        loop {
            self.read_stream(stream, outputs, deadline)?;

            // A read sets its table's columns, so it must not come between the rows of one event.
            if self.open_rows.is_none() {
                let mut destination = Destination {
                    tables: &mut self.tables,
                    position: &self.position,
                    outputs,
                };
                self.snapshots.write(&mut destination, deadline)?;
            }
            if self.is_between_transactions(stream) {
                self.snapshots
                    .start(&mut self.tables, &self.position, &mut self.control, outputs);
            }
            if outputs.is_full() || Instant::now() >= deadline {
                return Ok(());
            }
        }
    }

    /// Makes the queries that are due. They precede the commit, so a reported position also covers
    /// the tables that were created before it.
    fn check(&mut self, stream: &Stream, outputs: &mut Outputs) -> Result<()> {
        let now = Instant::now();
        if self.is_between_transactions(stream) && self.tables.remove_dropped() {
            self.discovery_due = now;
        }
        if now >= self.discovery_due {
            self.tables.discover(&mut self.control, outputs)?;
            self.discovery_due = now + DISCOVERY_INTERVAL;
        }
        self.tables.check_paused(&mut self.control, outputs)?;

        if now >= self.check_due {
            self.snapshots
                .yield_to_ddl(&mut self.tables, &mut self.control, outputs);
            self.files = server::files(&mut self.control)?;
            self.check_due = Instant::now() + CHECK_INTERVAL;
        }
        if now >= self.primary_check_due {
            self.server
                .check_is_primary(&mut self.control, &self.endpoints)?;
            self.primary_check_due = Instant::now() + PRIMARY_CHECK_INTERVAL;
        }
        Ok(())
    }
}

impl Processor for Capture {
    fn restore(&mut self, record: &Record) -> Result<()> {
        self.tables.store.restore(record)
    }

    fn start(&mut self, outputs: &mut Outputs) -> Result<Option<RequestHandler>> {
        // If no table continues, neither does the position, which may have been purged.
        let needs_position = self.tables.reopen(outputs);
        match self.tables.store.committed_position() {
            Some(stored) if needs_position => self.resume_at(stored.clone())?,
            _ => self.position = server::current_position(&mut self.control, &self.variables)?,
        }

        self.tables.discover(&mut self.control, outputs)?;
        let names = self.tables.names();
        setup::require(&setup::log_fixes(
            &mut self.control,
            &self.variables,
            &names,
        )?)?;
        Ok(None)
    }

    fn process(&mut self, _: &InputPartition, _: &[Record], _: &mut Outputs) -> Result<Processed> {
        unreachable!("a capture reads no topic")
    }

    fn poll(&mut self, outputs: &mut Outputs, deadline: Instant) -> Result<()> {
        let mut stream = match self.stream.take() {
            Some(stream) => stream,
            None => self.open_stream()?,
        };
        self.interleave(&mut stream, outputs, deadline)?;
        self.check(&stream, outputs)?;
        self.stream = Some(stream);
        Ok(())
    }

    fn flush(
        &mut self,
        _: &mut Inputs,
        outputs: &mut Outputs,
        status: &mut JobStatus,
    ) -> Result<()> {
        self.tables.flush(&self.position, outputs, status);
        if let Some(source) = &mut status.source {
            server::measure(&self.files, source);
        }
        if let Some(notice) = self.notice.take() {
            status.warning = Some(notice);
        }
        Ok(())
    }
}
