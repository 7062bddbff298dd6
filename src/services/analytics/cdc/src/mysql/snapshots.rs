//! Schedules the reads of all unfinished snapshots between the stream's transactions.
//!
//! A read is made ahead of the stream, and then waits in memory for its place in it:
//!
//! ```text
//!   log    --A--B--C--D--E--F-->      A, B: written, and so must be visible to the read
//!               ^        ^            C, D: visible, and written before its rows
//!        position        watermark    E, F: written after its rows, whether visible or not
//! ```
//!
//! **Invariant:** when a row is written, its read has seen every change of that table which the
//! stream has passed. Changes that follow carry whole rows, so repeating them does no harm.

use std::rc::Rc;
use std::time::{Duration, Instant};

use tailwater_jobs::{JobError, Outputs};

use super::captured_table::CapturedTable;
use super::catalog::{self, TableInfo};
use super::chunks::ChunkReader;
use super::connection::Connection;
use super::position::Position;
use super::scan::Scanner;
use super::server::Server;
use super::stream::Transaction;
use super::table::Origin;
use super::tables::Tables;
use super::visibility::{LoggedTransaction, Watermark};
use crate::Result;

/// The time that the stream has to itself after a failed read, which may have blocked it.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(1);

/// The circumstances of one query of a table.
pub(super) struct Read {
    pub(super) table: String,
    pub(super) info: Rc<TableInfo>,
    pub(super) watermark: Watermark,
    /// Whether the stream's next change of the table is one that the query may not see.
    pub(super) is_overtaken: bool,
    /// The table's version at the time.
    version: u64,
    /// What stands for the transaction of the rows.
    transaction: Transaction,
}

impl Read {
    pub(super) fn new(
        table: &CapturedTable<'_>,
        info: Rc<TableInfo>,
        watermark: Watermark,
    ) -> Self {
        Self {
            table: table.stored.state.name.clone(),
            info,
            watermark,
            is_overtaken: false,
            version: table.cache.version,
            transaction: Transaction::at(tailwater_client::now_ms() * 1000),
        }
    }

    /// Returns whether no event since the query has made its rows unfit for writing.
    pub(super) fn is_current(&self, tables: &Tables) -> bool {
        tables.cache(&self.table).version == self.version
    }

    pub(super) fn origin(&self, snapshot: &'static str) -> Origin<'_> {
        Origin {
            transaction: &self.transaction,
            file: &self.watermark.end.file,
            offset: self.watermark.end.offset,
            row: 0,
            snapshot,
        }
    }
}

/// The tables to which rows are written, at the stream's current position.
pub(super) struct Destination<'a> {
    pub(super) tables: &'a mut Tables,
    pub(super) position: &'a Position,
    pub(super) outputs: &'a mut Outputs,
}

/// The reads in flight: at most one chunk and one scan. Tables are read in round-robin order, so a
/// large one delays no other.
pub(super) struct Snapshots {
    server: Server,
    chunks: ChunkReader,
    scanner: Scanner,
    last_chunk_table: String,
    last_scan_table: String,
    paused_until: Instant,
}

impl Snapshots {
    pub(super) fn new(server: Server) -> Self {
        Self {
            server,
            chunks: ChunkReader::default(),
            scanner: Scanner::default(),
            last_chunk_table: String::new(),
            last_scan_table: String::new(),
            paused_until: Instant::now(),
        }
    }

    fn next_chunk_table<'a>(&self, tables: &'a Tables) -> Option<&'a str> {
        let is_ready = self.chunks.is_idle() && Instant::now() >= self.paused_until;
        is_ready.then(|| tables.next_to_read(&self.last_chunk_table, false))?
    }

    fn next_scan_table<'a>(&self, tables: &'a Tables) -> Option<&'a str> {
        let is_ready = self.scanner.is_idle() && Instant::now() >= self.paused_until;
        is_ready.then(|| tables.next_to_read(&self.last_scan_table, true))?
    }

    /// Returns whether [`Self::start`] has something to do.
    pub(super) fn can_start(&self, tables: &Tables) -> bool {
        self.next_chunk_table(tables).is_some() || self.next_scan_table(tables).is_some()
    }

    /// Starts the next reads. The stream must be between transactions, at `position`.
    pub(super) fn start(
        &mut self,
        tables: &mut Tables,
        position: &Position,
        control: &mut Connection,
        outputs: &mut Outputs,
    ) {
        if let Some(name) = self.next_chunk_table(tables) {
            name.clone_into(&mut self.last_chunk_table);
            let mut table = tables.open(&self.last_chunk_table, outputs);
            if let Err(error) = self.chunks.read(&self.server, &mut table, position) {
                self.handle_failure(&mut table, error, control);
            }
        } else if self.chunks.is_idle() {
            self.chunks.disconnect();
        }

        if let Some(name) = self.next_scan_table(tables) {
            name.clone_into(&mut self.last_scan_table);
            let mut table = tables.open(&self.last_scan_table, outputs);
            if let Err(error) = self.scanner.open(&self.server, &mut table, position) {
                self.handle_failure(&mut table, error, control);
            }
        }
    }

    /// Pauses a table that cannot be captured, or else postpones its read.
    fn handle_failure(
        &mut self,
        table: &mut CapturedTable<'_>,
        error: JobError,
        control: &mut Connection,
    ) {
        let name = &table.stored.state.name;
        let found = catalog::table(control, name, table.shared.allows_cascades);
        if let Err(JobError::Invalid(reason)) = found {
            return table.pause(reason);
        }

        table.cache.info = None;
        table.cache.obstacle = Some(error.to_string());
        table.cache.back_off();
        self.paused_until = Instant::now() + PAUSE_AFTER_FAILURE;
    }

    /// Notes that the stream is about to pass changes that `transaction` has made to `table`.
    pub(super) fn note_changes(&mut self, table: &str, transaction: &LoggedTransaction<'_>) {
        let waiting = [self.chunks.waiting_read(), self.scanner.waiting_read()];
        for read in waiting.into_iter().flatten() {
            read.is_overtaken |= read.table == table && !read.watermark.sees(transaction);
        }
    }

    /// Returns whether the stream must not continue before [`Self::write`].
    pub(super) fn is_due(&mut self, position: &Position) -> bool {
        let waiting = [self.chunks.waiting_read(), self.scanner.waiting_read()];
        let mut waiting = waiting.into_iter().flatten();
        waiting.any(|read| read.is_overtaken || read.watermark.is_reached(position))
    }

    /// Returns whether a scan has rows to write at any time.
    pub(super) fn is_scanning(&self) -> bool {
        self.scanner.is_running()
    }

    /// Writes the rows that belong at the stream's position, until the outputs are full.
    ///
    /// # Errors
    /// The schema registry is unavailable, or the server has sent a malformed row.
    pub(super) fn write(
        &mut self,
        destination: &mut Destination<'_>,
        deadline: Instant,
    ) -> Result<()> {
        self.chunks.write(destination)?;
        self.scanner.write(destination, deadline)
    }

    /// Ends a scan that keeps another session from altering its table.
    pub(super) fn yield_to_ddl(
        &mut self,
        tables: &mut Tables,
        control: &mut Connection,
        outputs: &mut Outputs,
    ) {
        self.scanner.yield_to_ddl(tables, control, outputs);
    }
}
