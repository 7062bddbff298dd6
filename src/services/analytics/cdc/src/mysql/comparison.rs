//! One comparison of a table with its checksum. A thread reads the table, while the stream
//! continues.
//!
//! Only a lock gives the exact point of a MySQL snapshot in the log. Without one, the table must
//! equal its checksum at any point between two ends of the log: one from shortly before the
//! snapshot, and one from just after it. Such a match proves the table right. Its absence proves
//! nothing, because the server may commit in another order than it logs.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock, Weak};
use std::thread;
use std::time::{Duration, Instant};

use super::catalog::TableInfo;
use super::checksum::Checksum;
use super::checksums::Checksums;
use super::connection::{Connection, cells, failed};
use super::locks::Locking;
use super::position::{Coordinates, Position};
use super::row_hashes::HashedChange;
use super::server;
use super::snapshot::{Event, Snapshot};
use super::tables::Tables;
use crate::Result;
use crate::endpoint::Endpoint;
use crate::envelope::Change;

/// The time that logged transactions get to become visible to a snapshot without a lock.
const COMMIT_DELAY: Duration = Duration::from_secs(1);
/// The most recent checksums that are kept. The snapshot is close to the last.
const CANDIDATES_MAX: usize = 256;
/// The time between checks whether another session waits for the table.
const LOCK_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The checksum of the rows that were read, or the reason why they could not be.
type ScanResult = OnceLock<Result<Checksum, String>>;

/// A running read of a table. Dropping it ends its thread.
struct Scan {
    table: TableInfo,
    /// The latest point in the log that it can show.
    end: Coordinates,
    result: Arc<ScanResult>,
}

pub(super) enum Outcome {
    Equal,
    /// The columns are equal, but the sum of whole rows needs an exact comparison before it can be
    /// used again.
    Uncalibrated,
    /// The table differs in this way. Unless the comparison was exact, a race may be the cause.
    Different(String),
}

/// The reason for a comparison. All but `Check` are exact: they find the snapshot's point, with the
/// locks that this needs.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Purpose {
    Check,
    /// A check has found a difference.
    Confirm,
    /// A check has ended with [`Outcome::Uncalibrated`].
    Calibrate,
}

pub(super) struct Comparison {
    /// `DATABASE.TABLE`.
    pub(super) name: String,
    pub(super) purpose: Purpose,
    pub(super) started: Instant,
    /// The earliest point in the log that the scan can show, once it is known.
    start: Option<Coordinates>,
    scan: Option<Scan>,
    /// The table's checksums since `start`, and whether the stream has reached the scan's end.
    candidates: VecDeque<Checksum>,
    has_all_candidates: bool,
}

impl Comparison {
    pub(super) fn new(name: String, purpose: Purpose) -> Self {
        Self {
            name,
            purpose,
            started: Instant::now(),
            start: None,
            scan: None,
            candidates: VecDeque::new(),
            has_all_candidates: false,
        }
    }

    pub(super) fn is_exact(&self) -> bool {
        self.purpose != Purpose::Check
    }

    /// Notes the table's checksum at a position. It must be called after each transaction.
    pub(super) fn observe(&mut self, tables: &Tables, position: &Position) {
        let has_reached = |point: &Coordinates| position.coordinates >= *point;
        if !self.has_all_candidates
            && position.changes.is_empty()
            && self.start.as_ref().is_some_and(has_reached)
            && let Some(table) = tables.checksums.get(&self.name)
        {
            if self.candidates.back() != Some(&table.checksum) {
                if self.candidates.len() == CANDIDATES_MAX {
                    self.candidates.pop_front();
                }
                self.candidates.push_back(table.checksum.clone());
            }
            self.has_all_candidates = self
                .scan
                .as_ref()
                .is_some_and(|scan| has_reached(&scan.end));
        }
    }

    /// Takes the next step. Returns `None` until the table is read and the stream has reached that
    /// point.
    pub(super) fn poll(
        &mut self,
        endpoint: &Endpoint,
        tables: &mut Tables,
        position: &Position,
    ) -> Result<Option<Outcome>, String> {
        if self.scan.is_none() {
            self.start_scan(endpoint, tables, position)
                .map_err(|error| error.to_string())?;
        }
        self.observe(tables, position);
        let Some(scan) = &self.scan else {
            return Ok(None);
        };
        match scan.result.get() {
            Some(Err(reason)) => Err(reason.clone()),
            Some(Ok(actual)) if self.has_all_candidates => Ok(Some(self.conclude(
                actual,
                &scan.table,
                &mut tables.checksums,
            ))),
            _ => Ok(None),
        }
    }

    /// Compares the candidates with the scanned table, and calibrates its checksum if one is
    /// certain to be of the same point.
    fn conclude(&self, actual: &Checksum, table: &TableInfo, checksums: &mut Checksums) -> Outcome {
        let mismatch = |candidate: &Checksum| candidate.compare(actual, table);
        let Some(scanned) = self
            .candidates
            .iter()
            .rfind(|candidate| mismatch(candidate).is_none())
        else {
            let last = self.candidates.back().and_then(mismatch);
            return last.map_or(Outcome::Equal, Outcome::Different);
        };
        // Without a key, the columns also match at a point where the same values were in other
        // rows.
        if self.is_exact() || !table.definition.key.is_empty() {
            checksums.calibrate(scanned, actual, table);
        }
        match checksums.get(&self.name) {
            Some(entry) if !entry.checksum.covers_whole_rows(table) => Outcome::Uncalibrated,
            _ => Outcome::Equal,
        }
    }

    /// Starts the scan, unless it is too early.
    fn start_scan(
        &mut self,
        endpoint: &Endpoint,
        tables: &mut Tables,
        position: &Position,
    ) -> Result<()> {
        let locking = match self.is_exact() {
            true => Locking::Tables,
            false if self.start.is_none() => {
                self.start = server::files(&mut tables.control)?.pop();
                return Ok(());
            }
            false if self.started.elapsed() < COMMIT_DELAY => return Ok(()),
            false => Locking::None,
        };
        let names = std::slice::from_ref(&self.name);
        let snapshot = Snapshot::open(endpoint, names, tables.allows_cascades, locking)?;
        if snapshot.point.server != position.server {
            return Err(failed("connections reach different servers"));
        } else if !tables.has_same_key(&snapshot.tables[0]) {
            return Err(failed("the table has another key than its topic"));
        } else if self.is_exact() {
            if snapshot.is_behind(position) {
                return Ok(());
            }
            self.start = Some(snapshot.point.coordinates.clone());
        }
        let scan = Scan {
            table: snapshot.tables[0].clone(),
            end: snapshot.point.coordinates.clone(),
            result: Arc::default(),
        };
        let endpoint = endpoint.clone();
        let result = Arc::downgrade(&scan.result);
        let read = move || {
            let checksum =
                read_table(snapshot, &endpoint, &result).map_err(|error| error.to_string());
            result.upgrade().map(|cell| cell.set(checksum))
        };
        thread::Builder::new().spawn(read).map_err(failed)?;
        self.scan = Some(scan);
        Ok(())
    }
}

/// Returns the checksum of a snapshot's only table. Stops early if `result` is no longer wanted.
fn read_table(
    mut snapshot: Snapshot,
    endpoint: &Endpoint,
    result: &Weak<ScanResult>,
) -> Result<Checksum> {
    let table = &snapshot.tables[0];
    let definition = table.definition.clone();
    let mut checksum = Checksum::empty(table);
    let mut probe = Connection::open(endpoint)?;
    probe.execute("SET lock_wait_timeout = 1")?;
    loop {
        let deadline = Instant::now() + LOCK_CHECK_INTERVAL;
        while let Some((_, event)) = snapshot.next(deadline)? {
            if let Event::Row(row, _) = event {
                let change = Change::Read(cells(&row).map_err(failed)?);
                checksum.apply(&definition, &HashedChange::new(&definition, &change));
            }
        }
        if snapshot.tables.is_empty() || result.strong_count() == 0 {
            return Ok(checksum);
        }
        snapshot.check_locks(&mut probe)?;
    }
}
