//! Reads a table without a key, in one consistent snapshot.
//!
//! Such rows have no identity, so a change that is both in the snapshot and in the stream would
//! count twice. The scan therefore needs its exact place in the log. It starts a snapshot between
//! two watermarks, and tries again if a change of the table lies between them. Once it is placed,
//! its rows are written alongside all later changes. After a restart it begins again.

use std::rc::Rc;
use std::time::{Duration, Instant};

use tailwater_jobs::Outputs;

use super::captured_table::CapturedTable;
use super::catalog::{self, quoted};
use super::connection::{Connection, cells, error_code, failed, is_eof};
use super::keyset::selection;
use super::position::Position;
use super::server::Server;
use super::snapshots::{Destination, Read};
use super::tables::Tables;
use super::visibility::Watermark;
use crate::Result;
use crate::envelope::Change;

const LOCK_WAIT_TIMEOUT: u16 = 1205;
/// The time between attempts to place a scan, and their number at which the status warns.
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(50);
const ATTEMPTS_BEFORE_WARNING: u32 = 100;
/// The time for which a scan may run in each turn even if the stream has used up the poll.
const TURN_MIN: Duration = Duration::from_millis(20);

struct Scan {
    connection: Connection,
    read: Read,
    is_running: bool,
    /// A row is held back until it is known whether it is the last.
    held_row: Option<Vec<u8>>,
}

#[derive(Default)]
pub(super) struct Scanner {
    scan: Option<Scan>,
}

impl Scanner {
    pub(super) fn is_idle(&self) -> bool {
        self.scan.is_none()
    }

    pub(super) fn is_running(&self) -> bool {
        self.scan.as_ref().is_some_and(|scan| scan.is_running)
    }

    pub(super) fn waiting_read(&mut self) -> Option<&mut Read> {
        let scan = self.scan.as_mut().filter(|scan| !scan.is_running)?;
        Some(&mut scan.read)
    }

    /// Starts a consistent snapshot, which then waits for the stream.
    pub(super) fn open(
        &mut self,
        server: &Server,
        table: &mut CapturedTable<'_>,
        position: &Position,
    ) -> Result<()> {
        let name = &table.stored.state.name;
        let mut connection = server.connect()?;
        connection.execute("SET SESSION TRANSACTION ISOLATION LEVEL REPEATABLE READ")?;
        connection.execute("SET character_set_results = binary")?;

        let before = Watermark::wait(&mut connection, position)?;
        connection.execute("START TRANSACTION WITH CONSISTENT SNAPSHOT, READ ONLY")?;
        let watermark = before.extend_to_snapshot(&mut connection)?;

        // DDL that slips in before this lock is later in the stream, and restarts the scan there.
        connection.execute(&catalog::lock_query(name))?;
        let info = Rc::new(catalog::table(
            &mut connection,
            name,
            table.shared.allows_cascades,
        )?);
        table.cache.info = Some(Rc::clone(&info));

        if info.key_index.is_none() {
            self.scan = Some(Scan {
                connection,
                read: Read::new(table, info, watermark),
                is_running: false,
                held_row: None,
            });
        }
        Ok(())
    }

    /// Places the scan if the stream has reached it, and writes some of its rows.
    pub(super) fn write(
        &mut self,
        destination: &mut Destination<'_>,
        deadline: Instant,
    ) -> Result<()> {
        let Destination {
            tables,
            position,
            outputs,
        } = destination;
        let Some(mut scan) = self.scan.take() else {
            return Ok(());
        };
        let is_current = scan.read.is_current(tables);
        let mut table = tables.open(&scan.read.table, outputs);
        if !is_current || table.stored.state.snapshot().is_none() {
            return Ok(());
        }

        if scan.read.is_overtaken {
            note_failed_attempt(&mut table);
            return Ok(());
        } else if !scan.is_running && !scan.read.watermark.is_reached(position) {
            self.scan = Some(scan);
            return Ok(());
        } else if !table.accept_read(&scan.read.info)? {
            return Ok(());
        }

        match scan.run(&mut table, deadline.max(Instant::now() + TURN_MIN)) {
            Ok(true) => {}
            Ok(false) => self.scan = Some(scan),
            Err(error) => {
                table.cache.obstacle = Some(error.to_string());
                table.cache.back_off();
            }
        }
        Ok(())
    }

    /// Ends the scan if a new query of its table would wait, which means that DDL waits for the
    /// scan. Seeing the waiting session itself would need more privileges.
    pub(super) fn yield_to_ddl(
        &mut self,
        tables: &mut Tables,
        control: &mut Connection,
        outputs: &mut Outputs,
    ) {
        let blocks_others = |scan: &mut Scan| {
            let probe = catalog::lock_query(&scan.read.table);
            let result = control.try_query::<0>(&probe);
            result.is_err_and(|error| error_code(&error) == Some(LOCK_WAIT_TIMEOUT))
        };
        if let Some(scan) = self.scan.take_if(blocks_others) {
            let cache = tables.open(&scan.read.table, outputs).cache;
            cache.obstacle = Some("it has let another session alter or lock the table".to_owned());
            cache.back_off();
        }
    }
}

fn note_failed_attempt(table: &mut CapturedTable<'_>) {
    let cache = &mut *table.cache;
    cache.failed_scans += 1;
    cache.retry_at = Some(Instant::now() + ATTEMPT_INTERVAL);
    if cache.failed_scans >= ATTEMPTS_BEFORE_WARNING {
        cache.obstacle = Some(
            "a table without a key needs an instant at which none of its writers is committing; \
             adding a primary key, even an INVISIBLE one, avoids that"
                .to_owned(),
        );
    }
}

impl Scan {
    /// Writes rows until the deadline or until the outputs are full. Returns whether it has ended.
    fn run(&mut self, table: &mut CapturedTable<'_>, deadline: Instant) -> Result<bool> {
        if !self.is_running {
            let columns = selection(&self.read.info.declaration);
            let query = format!("SELECT {columns} FROM {}", quoted(&self.read.table));
            self.connection.start(&query).map_err(failed)?;
            self.is_running = true;
            table.cache.failed_scans = 0;
            table.begin_scan();
        }

        while !table.outputs.is_full() && Instant::now() < deadline {
            let Some(packet) = self.connection.receive(deadline).map_err(failed)? else {
                break;
            };
            let is_end = is_eof(&packet);
            if let Some(row) = self.held_row.replace(packet) {
                let origin = self.read.origin(table.snapshot_label(is_end));
                table.write(&Change::Read(cells(&row).map_err(failed)?), &origin);
                table.advance_snapshot(1, None);
            }

            if table.stored.state.snapshot().is_none() {
                return Ok(true);
            } else if is_end {
                table.finish_snapshot(&self.read.origin("true"));
                return Ok(true);
            }
        }
        Ok(false)
    }
}
