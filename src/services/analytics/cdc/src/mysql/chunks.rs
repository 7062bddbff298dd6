//! Reads a table with a key, one chunk of consecutive keys at a time.
//!
//! Each chunk is one short transaction without row locks. Its last key is committed with its
//! records, so a restart continues there.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::{Duration, Instant};

use super::captured_table::CapturedTable;
use super::catalog;
use super::connection::{Connection, cells, failed};
use super::keyset::Keyset;
use super::position::Position;
use super::server::Server;
use super::snapshots::{Destination, Read};
use super::visibility::Watermark;
use crate::Result;
use crate::envelope::Change;
use crate::table_state::{Key, KeyRange};

pub(super) const FIRST_CHUNK_ROWS: usize = 1024;
const CHUNK_ROWS_MAX: usize = 8192;
/// A chunk ends with the row at which it exceeds this size.
const CHUNK_BYTES_MAX: usize = 4 << 20;
/// The stream waits during a chunk's query, so a slower one makes the next chunk smaller.
const CHUNK_TIME_MAX: Duration = Duration::from_secs(1);

/// Each statement sees the latest commits, and a transaction keeps its metadata locks. Text is not
/// converted, so that it is decoded in the same way as text in the log.
const SESSION_SETTINGS: [&str; 2] = [
    "SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED, READ ONLY",
    "SET autocommit = 0, character_set_results = binary, max_sort_length = 8192",
];

/// The rows of one query.
#[derive(Default)]
pub(super) struct Rows {
    pub(super) packets: VecDeque<Vec<u8>>,
    /// The key at which the snapshot ends, which is empty if it ends with the table.
    pub(super) last_key: Key,
    /// The key up to which the query has covered the table, unless that is the snapshot's end.
    pub(super) covered: Option<Key>,
    /// Whether the server is still sending rows, so that the connection must be closed.
    pub(super) is_cut_off: bool,
}

struct Chunk {
    read: Read,
    rows: Rows,
}

/// The connection for chunks, and the chunk that waits for its place in the stream.
#[derive(Default)]
pub(super) struct ChunkReader {
    connection: Option<Connection>,
    chunk: Option<Chunk>,
}

pub(super) fn connect(server: &Server) -> Result<Connection> {
    let mut connection = server.connect()?;
    for statement in SESSION_SETTINGS {
        connection.execute(statement)?;
    }
    Ok(connection)
}

impl ChunkReader {
    pub(super) fn is_idle(&self) -> bool {
        self.chunk.is_none()
    }

    pub(super) fn disconnect(&mut self) {
        self.connection = None;
    }

    pub(super) fn waiting_read(&mut self) -> Option<&mut Read> {
        self.chunk.as_mut().map(|chunk| &mut chunk.read)
    }

    /// Reads a table's next chunk. Of a table that is not in a snapshot, it reads the declaration.
    pub(super) fn read(
        &mut self,
        server: &Server,
        table: &mut CapturedTable<'_>,
        position: &Position,
    ) -> Result<()> {
        let name = table.stored.state.name.clone();
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => connect(server)?,
        };

        // Take the metadata lock first. All DDL that the rows reflect then precedes the watermark,
        // so the stream passes it, and discards the chunk, before the chunk is due.
        connection.execute(&catalog::lock_query(&name))?;
        let info = match &table.cache.info {
            Some(info) => Rc::clone(info),
            None => Rc::new(catalog::table(
                &mut connection,
                &name,
                table.shared.allows_cascades,
            )?),
        };
        table.cache.info = Some(Rc::clone(&info));
        let watermark = Watermark::wait(&mut connection, position)?;

        let rows = match (table.stored.state.snapshot(), &info.key_index) {
            (Some(snapshot), Some(index)) => {
                let keyset = Keyset::new(&name, &info.declaration, index);
                let limit = table.cache.chunk_rows.get_or_insert(FIRST_CHUNK_ROWS);
                let remaining = snapshot.remaining.as_ref();
                Some(query_chunk(&mut connection, &keyset, remaining, limit)?)
            }
            // Now that the table is known to have no key, the scanner takes it.
            (Some(_), None) => None,
            (None, _) => Some(Rows::default()),
        };

        if !rows.as_ref().is_some_and(|rows| rows.is_cut_off) {
            connection.execute("COMMIT")?;
            self.connection = Some(connection);
        }
        let read = Read::new(table, info, watermark);
        self.chunk = rows.map(|rows| Chunk { read, rows });
        Ok(())
    }

    /// Writes the waiting chunk if it is due, until the outputs are full.
    pub(super) fn write(&mut self, destination: &mut Destination<'_>) -> Result<()> {
        let Destination {
            tables,
            position,
            outputs,
        } = destination;
        self.chunk.take_if(|chunk| !chunk.read.is_current(tables));
        let is_due = |chunk: &mut Chunk| {
            chunk.read.is_overtaken || chunk.read.watermark.is_reached(position)
        };
        let Some(mut chunk) = self.chunk.take_if(is_due) else {
            return Ok(());
        };

        let mut table = tables.open(&chunk.read.table, outputs);
        if table.accept_read(&chunk.read.info)? && !chunk.write(&mut table)? {
            self.chunk = Some(chunk);
        }
        Ok(())
    }
}

impl Chunk {
    /// Returns false if rows are left because the outputs are full.
    fn write(&mut self, table: &mut CapturedTable<'_>) -> Result<bool> {
        let Self { read, rows } = self;
        let Some(index) = &read.info.key_index else {
            return Ok(true);
        };
        let Some(snapshot) = table.stored.state.snapshot() else {
            return Ok(true);
        };
        let keyset = Keyset::new(&read.table, &read.info.declaration, index);
        let range_after = |after| KeyRange {
            after,
            last: rows.last_key.clone(),
        };

        // The table must take changes from here on, even if no row is written.
        table.advance_snapshot(0, snapshot.remaining.clone());

        while let Some(packet) = rows.packets.pop_front() {
            let mut row = cells(&packet).map_err(failed)?;
            let key = keyset.key(&row).map_err(failed)?;
            row.truncate(read.info.declaration.columns.len());

            let label = table.snapshot_label(rows.covered.is_none() && rows.packets.is_empty());
            table.write(&Change::Read(row), &read.origin(label));
            if table.stored.state.snapshot().is_none() {
                return Ok(true);
            }
            table.advance_snapshot(1, Some(range_after(key)));
            if table.outputs.is_full() && !rows.packets.is_empty() {
                return Ok(false);
            }
        }

        match rows.covered.take() {
            Some(key) => table.advance_snapshot(0, Some(range_after(key))),
            None => table.finish_snapshot(&read.origin("true")),
        }
        Ok(true)
    }
}

/// Reads up to `limit` rows from the start of `remaining`, which is `None` for a table's first
/// chunk. Adapts `limit` for the next chunk.
pub(super) fn query_chunk(
    connection: &mut Connection,
    keyset: &Keyset<'_>,
    remaining: Option<&KeyRange>,
    limit: &mut usize,
) -> Result<Rows> {
    let started = Instant::now();
    let mut rows = Rows::default();
    let no_key = Key::new();
    let after = remaining.map_or(&no_key, |range| &range.after);

    if let Some(range) = remaining {
        rows.last_key.clone_from(&range.last);
    } else if keyset.is_sorted() {
        match query_key(connection, keyset, &keyset.last_key_query())? {
            Some(key) => rows.last_key = key,
            None => return Ok(rows),
        }
    }

    // If the server must sort, give it only about one chunk to sort.
    if !keyset.is_sorted() {
        rows.covered = query_key(connection, keyset, &keyset.later_key_query(after, *limit))?;
    }
    let bound = rows.covered.as_ref().unwrap_or(&rows.last_key);
    let query = keyset.chunk_query(after, bound, *limit);

    let mut bytes = 0;
    connection.start(&query).map_err(failed)?;
    while let Some(packet) = connection.next_row().map_err(failed)? {
        bytes += packet.len();
        rows.packets.push_back(packet);
        if bytes > CHUNK_BYTES_MAX {
            rows.is_cut_off = true;
            break;
        }
    }

    if let Some(packet) = rows.packets.back()
        && (rows.is_cut_off || rows.packets.len() >= *limit)
    {
        let key = cells(packet).and_then(|row| keyset.key(&row));
        rows.covered = Some(key.map_err(failed)?).filter(|key| *key != rows.last_key);
    }
    if rows.covered.as_ref() == Some(after) {
        return Err(failed(
            "the server has returned a key that it had been asked to skip",
        ));
    }

    *limit = next_limit(*limit, rows.packets.len(), bytes, started.elapsed());
    Ok(rows)
}

fn query_key(connection: &mut Connection, keyset: &Keyset<'_>, query: &str) -> Result<Option<Key>> {
    let mut key = None;
    connection.start(query).map_err(failed)?;
    while let Some(packet) = connection.next_row().map_err(failed)? {
        if key.is_some() {
            return Err(failed("the server has ignored a LIMIT"));
        }
        key = Some(
            cells(&packet)
                .and_then(|row| keyset.key(&row))
                .map_err(failed)?,
        );
    }
    Ok(key)
}

/// Returns the number of rows to request after a chunk with `rows` rows and `bytes` bytes.
fn next_limit(limit: usize, rows: usize, bytes: usize, elapsed: Duration) -> usize {
    // Aim below the limit on the size, since exceeding it costs the connection.
    let fitting = (CHUNK_BYTES_MAX / 2).checked_div(bytes / rows.max(1));
    let by_time = if elapsed > CHUNK_TIME_MAX {
        limit / 2
    } else {
        limit * 2
    };
    fitting
        .unwrap_or(limit)
        .min(by_time)
        .clamp(1, CHUNK_ROWS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_grow_unless_their_rows_are_large_or_slow() {
        let fast = Duration::ZERO;
        assert_eq!(next_limit(1024, 1024, 100_000, fast), 2048);
        assert_eq!(next_limit(8192, 8192, 100_000, fast), CHUNK_ROWS_MAX);
        assert_eq!(next_limit(1024, 5, 5 << 20, fast), 2);
        assert_eq!(next_limit(1024, 1, 100 << 20, fast), 1);
        assert_eq!(next_limit(1024, 1024, 100_000, 2 * CHUNK_TIME_MAX), 512);
    }
}
