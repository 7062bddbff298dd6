//! Reading tables as of one point in the log.

use std::time::Instant;

use tailwater_analytics_api::SnapshotProgress;

use super::catalog::{TableInfo, quoted};
use super::connection::{Connection, error_code, failed, identifier, is_eof};
use super::locks::{self, Locking};
use super::position::Position;
use super::{server, setup};
use crate::Result;
use crate::endpoint::Endpoint;
use crate::recovery::snapshot_blocks_others;

const LOCK_WAIT_TIMEOUT: u16 = 1205;

/// What happens to the table that is being read.
pub(super) enum Event {
    Start(TableInfo),
    /// A row with its value of `source.snapshot`.
    Row(Vec<u8>, &'static str),
    End,
}

pub(super) struct Snapshot {
    connection: Connection,
    pub(super) point: Position,
    pub(super) micros: i64,
    /// A query that needs the same locks.
    probe: String,
    /// The tables that are left. The current one is the last.
    pub(super) tables: Vec<TableInfo>,
    /// The rows so far of the current table, if it has been started.
    table_rows: Option<u64>,
    /// A row is held back until it is known whether it is the last.
    held: Option<Vec<u8>>,
    is_table_read: bool,
    rows: u64,
}

impl Snapshot {
    pub(super) fn open(
        endpoint: &Endpoint,
        names: &[String],
        allows_cascades: bool,
        locking: Locking,
    ) -> Result<Self> {
        let mut connection = Connection::open(endpoint)?;
        names.iter().try_for_each(|name| {
            setup::checked_table(&mut connection, name, allows_cascades).map(drop)
        })?;
        connection.execute("SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ")?;
        let may_lock = locking != Locking::None;
        let locked = (may_lock && server::needs_lock(&mut connection)?)
            .then(|| locks::acquire(endpoint, names, connection.is_mariadb, locking))
            .transpose()?;
        connection.execute("START TRANSACTION WITH CONSISTENT SNAPSHOT, READ ONLY")?;
        if may_lock && locked.is_none() && server::needs_lock(&mut connection)? {
            return Err(failed(
                "an XA transaction was committed while the snapshot began",
            ));
        }
        let point = server::current_position(&mut connection)?;
        let mut order = Vec::new();
        // This keeps them from being altered. Empty tables are read first, so that the last table
        // has the last row.
        for name in names.iter().rev() {
            order.push((
                connection
                    .query::<0>(&format!("SELECT 1 FROM {} LIMIT 1", quoted(name)))?
                    .is_empty(),
                name,
            ));
        }
        // It fails if the lock has not lasted.
        for mut holder in locked.into_iter().flatten() {
            holder.execute("UNLOCK TABLES")?;
        }
        order.sort_by_key(|(rank, _)| *rank);
        let tables = order
            .iter()
            .map(|(_, name)| setup::checked_table(&mut connection, name, allows_cascades))
            .collect::<Result<_>>()?;
        // Text is then decoded in the same way as that in the log.
        connection.execute("SET character_set_results = binary")?;
        let micros = tailwater_client::now_ms() * 1000;
        let probe = Vec::from_iter(
            names
                .iter()
                .map(|name| format!("SELECT 1 FROM {} WHERE FALSE", quoted(name))),
        )
        .join(" UNION ALL ");
        Ok(Self {
            connection,
            probe,
            point,
            micros,
            tables,
            table_rows: None,
            held: None,
            is_table_read: false,
            rows: 0,
        })
    }

    /// Returns whether the stream has passed its point, since MariaDB sends a transaction before
    /// snapshots see it.
    pub(super) fn is_behind(&self, position: &Position) -> bool {
        (&self.point.coordinates, 0) < (&position.coordinates, position.changes.len())
    }

    /// Fails if a new query of its tables would wait. Seeing the waiting session itself would need
    /// more privileges.
    pub(super) fn check_locks(&self, control: &mut Connection) -> Result<()> {
        match control.try_query::<0>(&self.probe) {
            Err(error) if error_code(&error) == Some(LOCK_WAIT_TIMEOUT) => {
                Err(snapshot_blocks_others())
            }
            other => other.map(drop).map_err(failed),
        }
    }

    pub(super) fn progress(&self) -> SnapshotProgress {
        let finished = self.rows - self.table_rows.unwrap_or(0);
        let estimate = self
            .tables
            .iter()
            .map(|table| table.estimated_rows)
            .fold(finished, u64::saturating_add);
        SnapshotProgress {
            table: self.tables.last().map(|table| table.name.clone()),
            rows: self.rows,
            estimated_rows: estimate.max(self.rows),
        }
    }

    /// Returns the next event with its table's name, or `None` at the deadline or the end.
    pub(super) fn next(&mut self, deadline: Instant) -> Result<Option<(String, Event)>> {
        let Some(
            table @ TableInfo {
                name, definition, ..
            },
        ) = self.tables.last()
        else {
            return Ok(None);
        };
        let Some(table_rows) = &mut self.table_rows else {
            let columns = Vec::from_iter(
                definition
                    .columns
                    .iter()
                    .map(|column| column.kind.selection(&identifier(&column.name))),
            );
            self.connection
                .start(&format!(
                    "SELECT {} FROM {}",
                    columns.join(", "),
                    quoted(name)
                ))
                .map_err(failed)?;
            self.table_rows = Some(0);
            self.is_table_read = false;
            return Ok(Some((name.clone(), Event::Start(table.clone()))));
        };
        while !self.is_table_read {
            let Some(packet) = self.connection.receive(deadline).map_err(failed)? else {
                return Ok(None);
            };
            self.is_table_read = is_eof(&packet);
            if let Some(row) =
                std::mem::replace(&mut self.held, (!self.is_table_read).then_some(packet))
            {
                let marker = match self.is_table_read {
                    true if self.tables.len() == 1 => "last",
                    true => "last_in_data_collection",
                    false if self.rows == 0 => "first",
                    false if *table_rows == 0 => "first_in_data_collection",
                    false => "true",
                };
                self.rows += 1;
                *table_rows += 1;
                return Ok(Some((name.clone(), Event::Row(row, marker))));
            }
        }
        self.table_rows = None;
        Ok(self.tables.pop().map(|table| (table.name, Event::End)))
    }
}
