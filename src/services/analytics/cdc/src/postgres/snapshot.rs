//! Reading tables as of one point in the log, which a temporary slot provides.

use std::collections::VecDeque;
use std::time::Instant;

use postgres_protocol::escape::escape_identifier;
use postgres_protocol::message::backend::{DataRowBody, Message};
use tailwater_analytics_api::{JobSpec, SnapshotProgress};

use super::catalog::{self, ColumnInfo, TableInfo};
use super::connection::{Connection, failed};
use super::layout::Layout;
use super::pgoutput::Transaction;
use super::slot::{log_status, wait_until_inactive};
use crate::Result;
use crate::recovery::snapshot_blocks_others;

/// What happens to the table that is being read.
pub(super) enum Event {
    Start(Vec<ColumnInfo>),
    /// A row with its value of `source.snapshot`.
    Row(DataRowBody, &'static str),
    /// The end, with the layout at the point.
    End(Layout),
}

pub(super) struct Snapshot {
    connection: Connection,
    process_id: u32,
    temporary_slot: String,
    /// The point in the log, once it is known. The snapshot has the transactions that commit before
    /// it.
    pub(super) point: Option<Transaction>,
    /// A lower bound for the point, up to which the stream can continue while that is unknown.
    pub(super) earliest_lsn: u64,
    /// The tables that are left, starting with the current one.
    tables: VecDeque<TableInfo>,
    /// The rows so far of the current table, if it has been started.
    table_rows: Option<u64>,
    /// A row is held back until it is known whether it is the last.
    held: Option<DataRowBody>,
    rows: u64,
}

impl Snapshot {
    pub(super) fn request(
        mut connection: Connection,
        slot: &str,
        tables: VecDeque<TableInfo>,
    ) -> Result<Self> {
        let process_id = connection.value("pg_backend_pid()")?;
        let temporary_slot = format!("{slot}_{process_id}");
        connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")?;
        connection.start(&format!(
            "CREATE_REPLICATION_SLOT {temporary_slot} TEMPORARY LOGICAL pgoutput USE_SNAPSHOT"
        ))?;
        Ok(Self {
            connection,
            process_id,
            temporary_slot,
            point: None,
            earliest_lsn: 0,
            tables,
            table_rows: None,
            held: None,
            rows: 0,
        })
    }

    /// Waits for the point, which the database gives once its open transactions have ended. Creates
    /// `new_slot` there.
    pub(super) fn establish(
        &mut self,
        control: &mut Connection,
        spec: &JobSpec,
        new_slot: Option<&str>,
        deadline: Instant,
    ) -> Result<()> {
        if self.connection.receive(deadline)?.is_none() {
            return Ok(());
        }
        self.connection.finish()?;
        self.lock_tables()?;
        for seen in catalog::tables(&mut self.connection, spec)? {
            if let Some(table) = self.tables.iter_mut().find(|table| table.oid == seen.oid) {
                table.layout = seen.layout;
            }
        }
        let temporary = &self.temporary_slot;
        let lsn = log_status(control, temporary)?
            .confirmed_lsn
            .ok_or_else(|| failed("the snapshot's slot is gone"))?;
        if lsn < self.earliest_lsn {
            return Err(failed("the stream may have passed the snapshot's point"));
        }
        if let Some(slot) = new_slot {
            // An earlier attempt may have left it.
            wait_until_inactive(control, slot)?;
            control.execute(&format!(
                "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE \
                 slot_name = '{slot}'"
            ))?;
            control.execute(&format!(
                "SELECT pg_copy_logical_replication_slot('{temporary}', '{slot}', false)"
            ))?;
        }
        self.connection
            .execute(&format!("DROP_REPLICATION_SLOT {temporary}"))?;
        self.point = Some(Transaction {
            commit_lsn: lsn,
            micros: tailwater_client::now_ms() * 1000,
            id: None,
        });
        Ok(())
    }

    /// Keeps the tables from being rewritten, which would make them look empty to this snapshot.
    fn lock_tables(&mut self) -> Result<()> {
        for table in std::mem::take(&mut self.tables) {
            let reference = table.reference();
            let tree = catalog::partition_tree(&table.oid.to_string());
            let locked = self.connection.execute(&format!(
                "SET LOCAL lock_timeout = '10s'; LOCK TABLE {reference} IN ACCESS SHARE MODE"
            ));
            locked.map_err(|error| {
                tailwater_jobs::JobError::Unavailable(format!(
                    "cannot read table {}: {error}",
                    table.name()
                ))
            })?;
            // The column is as of the snapshot, and the function is current.
            let is_rewritten = format!(
                "EXISTS (SELECT FROM pg_class WHERE oid IN ({tree}) AND relfilenode <> \
                 coalesce(pg_relation_filenode(oid), 0))"
            );
            if self.connection.value(&is_rewritten)? {
                return Err(failed(format!(
                    "table {} was rewritten as its snapshot began",
                    table.name()
                )));
            }
            // Empty tables come first, so that the last table has the last row.
            if self
                .connection
                .value(&format!("EXISTS (SELECT FROM {reference})"))?
            {
                self.tables.push_back(table)
            } else {
                self.tables.push_front(table)
            }
        }
        Ok(())
    }

    /// Fails if another session waits for the snapshot. If the point waits for a transaction, it
    /// will be after the log's current end.
    pub(super) fn check_locks(&mut self, control: &mut Connection) -> Result<()> {
        if self.point.is_none() {
            let end_lsn = log_status(control, &self.temporary_slot)?.end_lsn;
            let is_blocked = format!(
                "EXISTS (SELECT FROM pg_locks WHERE NOT granted AND locktype = 'transactionid' \
                 AND pid = {})",
                self.process_id
            );
            if control.value(&is_blocked)? {
                self.earliest_lsn = end_lsn;
            }
        }
        let is_blocking = format!(
            "EXISTS (SELECT FROM pg_locks WHERE NOT granted AND {} = ANY (pg_blocking_pids(pid)))",
            self.process_id
        );
        if control.value(&is_blocking)? {
            Err(snapshot_blocks_others())
        } else {
            Ok(())
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.tables.is_empty()
    }

    pub(super) fn progress(&self) -> SnapshotProgress {
        let left = self
            .tables
            .iter()
            .map(|table| table.estimated_rows)
            .sum::<u64>()
            .saturating_sub(self.table_rows.unwrap_or(0));
        SnapshotProgress {
            table: self.point.and(self.tables.front()).map(TableInfo::name),
            rows: self.rows,
            estimated_rows: self.rows + left,
        }
    }

    /// Returns the next event with its table's OID, or `None` at the deadline or the end.
    pub(super) fn next(&mut self, deadline: Instant) -> Result<Option<(u32, Event)>> {
        let Some(table @ &TableInfo { oid, .. }) = self.tables.front() else {
            return Ok(None);
        };
        let Some(table_rows) = self.table_rows else {
            let columns = catalog::columns(&mut self.connection, oid)?;
            let names =
                Vec::from_iter(columns.iter().map(|column| escape_identifier(&column.name)))
                    .join(", ");
            self.connection
                .start(&format!("SELECT {names} FROM {}", table.reference()))?;
            self.table_rows = Some(0);
            return Ok(Some((oid, Event::Start(columns))));
        };
        while let Some(message) = self.connection.receive(deadline)? {
            let (row, marker) = match message {
                Message::DataRow(next) if self.rows == 0 => (self.held.replace(next), "first"),
                Message::DataRow(next) if table_rows == 0 => {
                    (self.held.replace(next), "first_in_data_collection")
                }
                Message::DataRow(next) => (self.held.replace(next), "true"),
                Message::CommandComplete(_) if self.tables.len() == 1 => (self.held.take(), "last"),
                Message::CommandComplete(_) => (self.held.take(), "last_in_data_collection"),
                Message::ReadyForQuery(_) => {
                    self.table_rows = None;
                    return Ok(self
                        .tables
                        .pop_front()
                        .map(|table| (oid, Event::End(table.layout))));
                }
                _ => continue,
            };
            if let Some(row) = row {
                self.rows += 1;
                self.table_rows = Some(table_rows + 1);
                return Ok(Some((oid, Event::Row(row, marker))));
            }
        }
        Ok(None)
    }
}
