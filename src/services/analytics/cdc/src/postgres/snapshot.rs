//! Reads the existing rows of tables while the stream continues.
//!
//! A table with a key is read in *chunks*, each with a short query. A chunk waits in memory for its
//! place in the stream (see `visibility`), and its last key is committed with its rows. The tables
//! take turns. This is the idea of DBLog (Andreakis and Papapanagiotou, 2020), with PostgreSQL's
//! own snapshots in place of watermarks that are written to the database.
//!
//! A table without a key is read by one *scan* in one transaction. Its rows are written as they
//! arrive, and the logged changes that the scan sees are left out. An interrupted scan starts again.
//!
//! DBLog drops the rows that changed meanwhile from a chunk, which would lose a large value that an
//! update leaves out. Here such a row appears twice instead.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::time::{Duration, Instant};

use postgres_protocol::message::backend::{DataRowBody, Message};
use tailwater_analytics_api::ColumnChanges;
use tailwater_jobs::Outputs;

use super::capture::Tables;
use super::catalog::{self, TableInfo};
use super::chunk_query;
use super::connection::{Connection, failed, texts};
use super::pgoutput::{Cell, Tuple};
use super::rows::Origin;
use super::session::Session;
use super::table::Table;
use super::visibility::ReadPoint;
use crate::Result;
use crate::envelope::Change;
use crate::table_state::{Key, KeyRange, Snapshot};
use crate::transport::QUERY_TIMEOUT;

/// The rows of a table's first chunk, and the limits on later ones. A chunk doubles until its
/// records fill a commit.
const CHUNK_ROWS_FIRST: usize = 1024;
const CHUNK_ROWS_MAX: usize = 32_768;
const CHUNK_BYTES_MAX: usize = 8 << 20;
/// The number of moved rows in one chunk, each of which has a large value.
const MOVED_ROWS_MAX: usize = 8;
/// How long a query waits for the streamed transactions to become visible.
const PATIENCE: Duration = Duration::from_millis(200);
/// The pauses before a table is tried again, when it was not ready and after an error.
const WAIT_DELAY: Duration = Duration::from_millis(250);
const ERROR_DELAY: Duration = Duration::from_secs(2);
/// The default size of a page of the log, and a bound on the records that can span pages unflushed.
const LOG_PAGE_BYTES: u64 = 8192;
const PARTIAL_RECORD_BYTES_MAX: u64 = 4 * LOG_PAGE_BYTES;

/// What a worker knows about reading one table. It is not stored.
#[derive(Default)]
pub(super) struct ReadState {
    chunk_rows: Option<usize>,
    not_before: Option<Instant>,
    /// The open transactions that may have written to the table before it was published.
    writers: Option<BTreeSet<String>>,
    /// The reason why the snapshot makes no progress.
    pub(super) obstacle: Option<String>,
}

impl ReadState {
    fn postpone(&mut self, delay: Duration, obstacle: Option<String>) {
        self.not_before = Some(Instant::now() + delay);
        self.obstacle = obstacle;
    }
}

/// Rows that wait for their place in the stream.
struct Chunk {
    table: String,
    oid: u32,
    /// The table's fingerprint and snapshot when the rows were read. If either has changed since,
    /// the chunk is dropped.
    fingerprint: Option<i64>,
    snapshot: Snapshot,
    point: ReadPoint,
    rows: Vec<DataRowBody>,
    content: Content,
}

enum Content {
    /// The table has no rows.
    Empty,
    /// The next rows by key, up to `last`. With `is_final`, no more follow.
    Range { last: Key, is_final: bool },
    /// The rows of this many of the table's first moved keys.
    Moved(usize),
}

/// The query that reads a table without a key.
struct Scan {
    table: String,
    connection: Connection,
    process_id: u32,
    point: ReadPoint,
}

/// The snapshots of all tables. At most one chunk and one scan exist at a time.
#[derive(Default)]
pub(super) struct Snapshots {
    chunk: Option<Chunk>,
    scan: Option<Scan>,
    /// The table that had the last turn.
    previous: String,
}

impl Snapshots {
    pub(super) fn has_chunk(&self) -> bool {
        self.chunk.is_some()
    }

    /// Returns whether there is work to do without waiting for the stream.
    pub(super) fn is_busy(&self, tables: &Tables) -> bool {
        self.scan.is_some() || (self.chunk.is_none() && self.next_table(tables).is_some())
    }

    /// Returns the table whose turn it is, among those that can be read now.
    fn next_table(&self, tables: &Tables) -> Option<String> {
        let now = Instant::now();
        let is_ready = |table: &&Table| {
            table.state.snapshot().is_some()
                && table.reading.not_before.is_none_or(|time| time <= now)
                && (table.state.has_key || self.scan.is_none())
        };
        let previous = self.previous.as_str();
        let all = tables.all();
        let later = all.range::<str, _>((Bound::Excluded(previous), Bound::Unbounded));
        let earlier = all.range::<str, _>((Bound::Unbounded, Bound::Included(previous)));
        let table = later.chain(earlier).map(|(_, table)| table).find(is_ready);
        table.map(|table| table.state.name.clone())
    }

    /// Reads the next table's chunk or starts its scan, unless a chunk is waiting. A failure only
    /// postpones that table.
    pub(super) fn read(
        &mut self,
        tables: &mut Tables,
        session: &mut Session,
        outputs: &mut Outputs,
    ) {
        if self.chunk.is_some() {
            return;
        }
        let Some(name) = self.next_table(tables) else {
            return;
        };

        let table = tables.get_mut(&name);
        table.reading.obstacle = None;
        match self.read_table(table, session, outputs) {
            Ok(true) => {}
            Ok(false) => table.reading.not_before = Some(Instant::now() + WAIT_DELAY),
            Err(error) => {
                // An observation pauses the table if the cause is a missing privilege.
                table.fingerprint = None;
                table.reading.postpone(ERROR_DELAY, Some(error.to_string()));
            }
        }
        self.previous = name;
    }

    /// Returns false if the table is not ready.
    fn read_table(
        &mut self,
        table: &mut Table,
        session: &mut Session,
        outputs: &mut Outputs,
    ) -> Result<bool> {
        let info = table.info.clone();
        let Some(info) = info.filter(|info| table.has_columns_of(info)) else {
            table.fingerprint = None;
            return Ok(false);
        };
        let mut connection = session.take_connection()?;
        let Some(point) = begin(table, &info, &mut connection, session)? else {
            session.give_back(connection);
            return Ok(false);
        };

        if table.state.has_key {
            self.chunk = Some(read_chunk(table, &info, point, connection, session)?);
            return Ok(true);
        }

        // The rows and changes of an earlier scan would count twice.
        if table.scan_point.is_some() {
            session.writer.restart_snapshot(&mut table.state, outputs);
        }
        let process_id = connection.value("pg_backend_pid()")?;
        connection.start(&chunk_query::all_rows(&info))?;
        table.scan_point = Some(point.clone());
        self.scan = Some(Scan {
            table: table.state.name.clone(),
            connection,
            process_id,
            point,
        });
        Ok(true)
    }

    /// Returns whether the chunk must be written now, because `transaction` is about to change its
    /// table and the chunk does not see it.
    pub(super) fn precedes(&self, oid: u32, transaction: u32) -> bool {
        let chunk = self.chunk.as_ref();
        chunk.is_some_and(|chunk| chunk.oid == oid && !chunk.point.visibility.sees(transaction))
    }

    /// Returns whether the stream, at `stream_lsn`, has delivered the changes that the chunk sees.
    pub(super) fn is_reached(&self, stream_lsn: u64, is_stream_idle: bool) -> bool {
        let Some(chunk) = &self.chunk else {
            return false;
        };

        // A flush that ends with a page can end inside a record, which the stream cannot pass.
        let end_lsn = chunk.point.flush_lsn;
        let may_be_inside_record = is_stream_idle && end_lsn.is_multiple_of(LOG_PAGE_BYTES);
        stream_lsn >= end_lsn
            || (may_be_inside_record && end_lsn - stream_lsn <= PARTIAL_RECORD_BYTES_MAX)
    }

    /// Writes the waiting chunk, or as much of it as fits the commit. The rest is read again.
    pub(super) fn write_chunk(
        &mut self,
        tables: &mut Tables,
        session: &mut Session,
        outputs: &mut Outputs,
    ) -> Result<()> {
        let Some(chunk) = self.chunk.take() else {
            return Ok(());
        };
        let table = tables.get_mut(&chunk.table);
        let is_current = table.state.snapshot() == Some(&chunk.snapshot)
            && table.fingerprint == chunk.fingerprint;
        if !is_current {
            return Ok(());
        }

        let mut written = 0;
        let mut last_written = None;
        for row in &chunk.rows {
            if written > 0 && outputs.is_full() && matches!(chunk.content, Content::Range { .. }) {
                table.reading.chunk_rows = Some(written);
                break;
            }

            let origin = Origin {
                lsn: chunk.point.flush_lsn,
                snapshot: chunk.label(written),
                ..Origin::now()
            };
            table.write(&Change::Read(cells(row)?), &origin, session, outputs)?;
            if table.state.pause().is_some() {
                return Ok(());
            }
            written += 1;
            last_written = Some(row);
        }

        let is_whole = written == chunk.rows.len();
        let remaining = match chunk.content {
            Content::Empty => None,
            Content::Moved(count) => {
                table.moved_keys.drain(..count.min(table.moved_keys.len()));
                chunk.snapshot.remaining
            }
            Content::Range { last, is_final } => {
                let after = match last_written {
                    Some(row) if !(is_final && is_whole) => table.key_of(&cells(row)?),
                    _ => last.clone(),
                };
                Some(KeyRange { after, last })
            }
        };
        let is_exhausted = remaining
            .as_ref()
            .is_none_or(|keys| keys.after == keys.last);
        let is_finished = is_exhausted && (remaining.is_none() || table.moved_keys.is_empty());
        table.state.advance_snapshot(written as u64, remaining);
        if is_finished {
            finish(table, session, outputs)?;
        }
        Ok(())
    }

    /// Writes the rows that the scan has received by `deadline`. Returns the end of the log that
    /// they reflect, if there is a scan.
    pub(super) fn write_scan(
        &mut self,
        deadline: Instant,
        tables: &mut Tables,
        session: &mut Session,
        outputs: &mut Outputs,
    ) -> Result<Option<u64>> {
        let Some(mut scan) = self.scan.take() else {
            return Ok(None);
        };
        let table = tables.get_mut(&scan.table);
        let lsn = scan.point.flush_lsn;
        let origin = Origin {
            lsn,
            ..Origin::now()
        };

        // The scan ends early if the table is paused, or if its snapshot starts again.
        while table.state.snapshot().is_some() && table.scan_point.as_ref() == Some(&scan.point) {
            let message = if outputs.is_full() {
                Ok(None)
            } else {
                scan.connection.receive(deadline)
            };
            match message {
                Ok(Some(Message::DataRow(row))) => {
                    table.write(&Change::Read(cells(&row)?), &origin, session, outputs)?;
                    table.state.advance_snapshot(1, None);
                }
                Ok(Some(Message::ReadyForQuery(_))) => finish(table, session, outputs)?,
                Ok(Some(_)) => {}
                Ok(None) => {
                    self.scan = Some(scan);
                    break;
                }
                Err(error) => {
                    table.reading.postpone(ERROR_DELAY, Some(error.to_string()));
                    break;
                }
            }
        }
        Ok(Some(lsn))
    }

    /// Ends the scan if another session waits for its lock. All queries of the table would wait
    /// behind that session.
    pub(super) fn yield_to_migration(
        &mut self,
        tables: &mut Tables,
        session: &mut Session,
    ) -> Result<()> {
        let Some(scan) = &self.scan else {
            return Ok(());
        };
        let process_id = scan.process_id;
        let is_blocking = session.control.value(&format!(
            r"EXISTS (SELECT FROM pg_locks
                  WHERE NOT granted AND {process_id} = ANY (pg_blocking_pids(pid)))"
        ))?;
        if is_blocking {
            let obstacle = "it was interrupted to let another session alter or lock the table";
            let reading = &mut tables.get_mut(&scan.table).reading;
            reading.postpone(ERROR_DELAY, Some(obstacle.to_owned()));
            self.scan = None;
        }
        Ok(())
    }
}

impl Chunk {
    /// Returns Debezium's `source.snapshot` for the row at `index`.
    fn label(&self, index: usize) -> &'static str {
        let is_final = matches!(self.content, Content::Range { is_final: true, .. });
        if self.snapshot.cause.is_some() {
            "incremental"
        } else if is_final && index + 1 == self.rows.len() {
            "last_in_data_collection"
        } else if index == 0 && self.snapshot.rows == 0 {
            "first_in_data_collection"
        } else {
            "true"
        }
    }
}

/// Begins a transaction in which the table has the columns of `info`. Returns `None`, and leaves no
/// transaction open, if the table cannot be read yet.
fn begin(
    table: &mut Table,
    info: &TableInfo,
    connection: &mut Connection,
    session: &mut Session,
) -> Result<Option<ReadPoint>> {
    // The stream lacks what a transaction wrote before the table was published, so the snapshot
    // must see that transaction.
    if table.may_have_unpublished_writers {
        let open = catalog::writers(connection, &info.layout)?;
        let awaited = table.reading.writers.get_or_insert_with(|| open.clone());
        awaited.retain(|transaction| open.contains(transaction));
        if !awaited.is_empty() {
            let obstacle = "a transaction that wrote to the table earlier is still open";
            table.reading.obstacle = Some(obstacle.to_owned());
            return Ok(None);
        }
        table.reading.writers = None;
        table.may_have_unpublished_writers = false;
    }

    // Every query takes this lock. Taking it first keeps a rewrite from hiding all rows.
    let lock = format!("LOCK TABLE {} IN ACCESS SHARE MODE;", info.reference());
    let Some(point) = session.unseen.begin_read(connection, &lock, PATIENCE)? else {
        return Ok(None);
    };

    // After a migration, wait until an observation has acted on it.
    let fingerprint = catalog::fingerprint(connection, &session.spec, info.layout.oid)?;
    if fingerprint != Some(info.fingerprint) {
        connection.execute("ROLLBACK")?;
        return Ok(None);
    }
    Ok(Some(point))
}

/// Reads a table's next chunk in the transaction that has begun at `point`, and ends it.
fn read_chunk(
    table: &mut Table,
    info: &TableInfo,
    point: ReadPoint,
    mut connection: Connection,
    session: &mut Session,
) -> Result<Chunk> {
    let snapshot = table.state.snapshot().cloned().unwrap_or_default();
    let limit = table.reading.chunk_rows.unwrap_or(CHUNK_ROWS_FIRST);
    let last = match &snapshot.remaining {
        Some(remaining) => Some(remaining.last.clone()),
        None => read_last_key(info, &mut connection)?,
    };

    let moved = &table.moved_keys[..table.moved_keys.len().min(MOVED_ROWS_MAX)];
    let (query, mut content) = match last {
        None => (String::new(), Content::Empty),
        Some(_) if !moved.is_empty() && snapshot.remaining.is_some() => (
            chunk_query::rows_with_keys(info, moved),
            Content::Moved(moved.len()),
        ),
        Some(last) => {
            let after = snapshot.remaining.as_ref().map(|keys| &keys.after);
            let query = chunk_query::range(info, after, &last, limit);
            let is_final = false;
            (query, Content::Range { last, is_final })
        }
    };

    connection.start(&format!("{query}; COMMIT"))?;
    let deadline = Instant::now() + QUERY_TIMEOUT;
    let mut rows = Vec::new();
    let mut bytes = 0;
    loop {
        match connection.receive(deadline)? {
            None => return Err(failed("the query of a chunk has timed out")),
            Some(Message::DataRow(row)) => {
                bytes += row.buffer().len();
                rows.push(row);
            }
            Some(Message::ReadyForQuery(_)) => {
                if let Content::Range { is_final, .. } = &mut content {
                    *is_final = rows.len() < limit;
                    let rows_that_fit = rows.len() * (CHUNK_BYTES_MAX / 2) / bytes.max(1);
                    let rows_max = rows_that_fit.clamp(1, CHUNK_ROWS_MAX);
                    table.reading.chunk_rows = Some(rows_max.min(2 * limit));
                }
                session.give_back(connection);
                break;
            }
            Some(_) => {}
        }

        // Closing the connection is cheaper than receiving the rest of very large rows.
        if bytes > CHUNK_BYTES_MAX && matches!(content, Content::Range { .. }) {
            table.reading.chunk_rows = Some(rows.len().div_ceil(2));
            break;
        }
    }

    Ok(Chunk {
        table: table.state.name.clone(),
        oid: info.layout.oid,
        fingerprint: table.fingerprint,
        snapshot,
        point,
        rows,
        content,
    })
}

/// Returns the greatest key of a table, or `None` if it has no rows.
pub(super) fn read_last_key(info: &TableInfo, connection: &mut Connection) -> Result<Option<Key>> {
    let rows = connection.execute(&chunk_query::last_key(info))?;
    let Some(row) = rows.first() else {
        return Ok(None);
    };
    let values = texts(row)?.into_iter().flatten();
    Ok(Some(values.map(str::to_owned).collect()))
}

pub(super) fn cells(row: &DataRowBody) -> Result<Tuple<'_>> {
    let values = texts(row)?.into_iter();
    Ok(values
        .map(|text| text.map_or(Cell::Null, Cell::Text))
        .collect())
}

/// Ends a table's snapshot. Readers learn the columns of an empty table from a marker.
fn finish(table: &mut Table, session: &mut Session, outputs: &mut Outputs) -> Result<()> {
    table.state.has_records = true;
    if table
        .state
        .snapshot()
        .is_some_and(|snapshot| snapshot.rows == 0)
    {
        table.announce_columns(ColumnChanges::default(), &Origin::now(), session, outputs)?;
    }
    session.writer.finish_snapshot(&mut table.state, outputs);
    table.moved_keys.clear();
    table.reading = ReadState::default();
    Ok(())
}
