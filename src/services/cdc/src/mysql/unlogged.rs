//! Writes with `sql_log_bin=0`, whose only trace is a table's `UPDATE_TIME`.
//!
//! That time moves with logged writes too, so only quiet tables can be checked. In MySQL it also moves when a transaction commits
//! after undoing a statement, such as an ignored duplicate, so only MariaDB is checked.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::connection::{Connection, failed};
use super::position::{Coordinates, Position};
use super::tables::TableState;
use super::{catalog, server};
use crate::Result;
use crate::recovery::Stage;

/// The time between checks. A logged transaction has at least as long to finish its commit.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
pub(super) const CAUSE: &str =
    "the server reports a write that is not in its log (sql_log_bin=0 or a cascade)";

/// What is known about the last write to a table.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) enum LastWrite {
    #[default]
    Recent,
    /// The captured ones precede this Unix time on this server.
    Before { server: String, time_s: u64 },
    /// One was not logged. This lasts until a snapshot is requested.
    Unlogged,
}

/// The comparison of tables' update times with the log.
pub(super) struct UnloggedWrites {
    check_due: Instant,
    /// The tables without a logged write since the last check.
    quiet: BTreeSet<String>,
    /// The tables that have a new write, each with the point before which the log must have it.
    expected: BTreeMap<String, Coordinates>,
}

impl UnloggedWrites {
    pub(super) fn new() -> Self {
        Self {
            check_due: Instant::now(),
            quiet: BTreeSet::new(),
            expected: BTreeMap::new(),
        }
    }

    /// Notes that the log names a table.
    pub(super) fn note_logged(&mut self, name: &str, state: &mut TableState) {
        self.quiet.remove(name);
        self.expected.remove(name);
        if state.last_write != LastWrite::Unlogged {
            state.last_write = LastWrite::Recent;
        }
    }

    /// Updates each table's [`LastWrite`], if a check is due.
    pub(super) fn check(
        &mut self,
        control: &mut Connection,
        states: &mut BTreeMap<String, TableState>,
        position: &Position,
    ) -> Result<()> {
        if !control.is_mariadb || Instant::now() < self.check_due {
            return Ok(());
        }
        let [now] = control.query_one("SELECT unix_timestamp()")?;
        let [_, uptime] = control.query_one("SHOW GLOBAL STATUS LIKE 'Uptime'")?;
        let now_s: u64 = now.parse().map_err(failed)?;
        // Crash recovery also sets update times.
        let started_s = now_s.saturating_sub(uptime.parse().map_err(failed)?);
        for (name, state) in states
            .iter_mut()
            .filter(|it| it.1.stage == Stage::Streaming)
        {
            let is_quiet = !self.quiet.insert(name.clone());
            match &state.last_write {
                LastWrite::Before { server, time_s }
                    if *server == position.server && *time_s > started_s =>
                {
                    if !self.expected.contains_key(name)
                        && catalog::update_time_s(control, name)? > Some(*time_s)
                        && let Some(end) = server::files(control)?.pop()
                    {
                        self.expected.insert(name.clone(), end);
                    }
                    if self
                        .expected
                        .get(name)
                        .is_some_and(|end| position.coordinates >= *end)
                    {
                        state.last_write = LastWrite::Unlogged;
                    }
                }
                LastWrite::Before { .. } | LastWrite::Recent if is_quiet => {
                    state.last_write = LastWrite::Before {
                        server: position.server.clone(),
                        time_s: now_s,
                    };
                }
                _ => {}
            }
        }
        self.check_due = Instant::now() + CHECK_INTERVAL;
        Ok(())
    }
}
