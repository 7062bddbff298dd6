//! Which logged transactions a query sees.
//!
//! The server logs a transaction, sends it to its replicas, and only then commits it in InnoDB.
//! With semi-synchronous replication that last step can take seconds. So the stream can have
//! written a change that a query does not see yet, and the query's older row would overwrite it.
//!
//! | server | what shows that a transaction is visible |
//! |---|---|
//! | MySQL with GTIDs | It is in `gtid_executed` |
//! | MariaDB | It precedes `binlog_snapshot_position`, unless it is an `XA COMMIT` |
//! | otherwise | Each session that was committing when it had been logged has finished |

use std::collections::BTreeSet;
use std::thread;
use std::time::{Duration, Instant};

use tailwater_jobs::JobError;

use super::connection::{Connection, error_code, failed};
use super::gtid::{GtidSet, Gtids};
use super::position::{Coordinates, Position};
use super::server::{LogStatus, mariadb_snapshot_point};
use crate::Result;

/// The longest wait for commits, during which the stream is not read.
const WAIT_MAX: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const MISSING_GLOBAL_PRIVILEGE: u16 = 1227;
/// The conditions on a session that may have logged a transaction, and not committed it yet.
const IS_IN_XA_COMMIT: &str = "info LIKE '%XA%COMMIT%' AND id <> connection_id()";
const IS_IN_COMMIT: &str = "(state LIKE '%commit%' OR state LIKE '%semi-sync ACK%')";

/// A point in the log, and the transactions before it that are certainly visible.
pub(super) struct Watermark {
    pub(super) end: Coordinates,
    visible: Visible,
}

enum Visible {
    /// The transactions that start before this point.
    Before(Coordinates),
    /// The transactions with these GTIDs.
    Executed(GtidSet),
    /// All transactions, except the XA commits from this point on.
    AllButXaFrom(Coordinates),
}

/// The identity of a transaction in the log.
pub(super) struct LoggedTransaction<'a> {
    pub(super) start: Coordinates,
    pub(super) gtid: Option<&'a str>,
    pub(super) is_xa_commit: bool,
}

impl Watermark {
    /// Waits until every transaction up to `position` is visible, and returns a watermark that
    /// holds for all later queries.
    pub(super) fn wait(connection: &mut Connection, position: &Position) -> Result<Self> {
        let deadline = Instant::now() + WAIT_MAX;
        let mut watermark = Self::sample(connection, position)?;
        while !watermark.covers(position) {
            pause_until(deadline)?;
            watermark = Self::sample(connection, position)?;
        }

        if !needs_process_list(connection, position)? {
            return Ok(watermark);
        }
        let condition = if connection.is_mariadb {
            IS_IN_XA_COMMIT.to_owned()
        } else {
            format!("({IS_IN_XA_COMMIT} OR {IS_IN_COMMIT})")
        };
        wait_for_sessions(connection, &condition, deadline)?;
        Ok(watermark)
    }

    fn sample(connection: &mut Connection, position: &Position) -> Result<Self> {
        let end = if connection.is_mariadb {
            mariadb_snapshot_point(connection)?
        } else {
            let status = LogStatus::load(connection)?;
            if matches!(position.gtids, Some(Gtids::MySql(_))) {
                return Ok(Self {
                    end: status.end,
                    visible: Visible::Executed(status.executed),
                });
            }
            status.end
        };
        Ok(Self {
            visible: Visible::Before(end.clone()),
            end,
        })
    }

    /// Returns the watermark of the consistent snapshot that `connection` has started after this
    /// one was taken. The snapshot sees nothing after its end.
    pub(super) fn extend_to_snapshot(self, connection: &mut Connection) -> Result<Self> {
        Ok(if connection.is_mariadb {
            Self {
                end: mariadb_snapshot_point(connection)?,
                visible: Visible::AllButXaFrom(self.end),
            }
        } else {
            Self {
                end: LogStatus::load(connection)?.end,
                visible: self.visible,
            }
        })
    }

    /// Returns whether all transactions up to `position` are visible.
    fn covers(&self, position: &Position) -> bool {
        match (&self.visible, &position.gtids) {
            (Visible::Executed(executed), Some(Gtids::MySql(read))) => executed.is_superset(read),
            _ => position.coordinates <= self.end,
        }
    }

    /// Returns whether a transaction is certainly visible.
    pub(super) fn sees(&self, transaction: &LoggedTransaction<'_>) -> bool {
        let is_visible = match &self.visible {
            Visible::Before(point) => transaction.start < *point,
            Visible::Executed(executed) => {
                transaction.gtid.is_some_and(|gtid| executed.contains(gtid))
            }
            Visible::AllButXaFrom(point) => !transaction.is_xa_commit || transaction.start < *point,
        };
        is_visible && transaction.start < self.end
    }

    /// Returns whether the stream has read all transactions before the end.
    pub(super) fn is_reached(&self, position: &Position) -> bool {
        // The file's creation time shows that the stream has checked the log for a reset.
        position.file_created.is_some() && position.coordinates >= self.end
    }
}

fn pause_until(deadline: Instant) -> Result<()> {
    if Instant::now() >= deadline {
        return Err(JobError::Unavailable(
            "the server has logged transactions that it has not committed yet, as it does while \
             it waits for a semi-synchronous replica"
                .to_owned(),
        ));
    }
    thread::sleep(POLL_INTERVAL);
    Ok(())
}

/// Returns whether only the list of sessions can show that the logged transactions are visible.
fn needs_process_list(connection: &mut Connection, position: &Position) -> Result<bool> {
    if !connection.is_mariadb {
        return Ok(position.gtids.is_none());
    }
    has_committed_xa(connection)
}

/// Returns whether a server has run `XA COMMIT` since it started.
pub(super) fn has_committed_xa(connection: &mut Connection) -> Result<bool> {
    let [_, count] = connection.query_one("SHOW GLOBAL STATUS LIKE 'Com_xa_commit'")?;
    Ok(count != "0")
}

/// Returns whether the user sees the sessions of other users. Without the privilege, the list of
/// sessions is incomplete instead of an error, so this tries another statement that needs it.
pub(super) fn has_process_privilege(connection: &mut Connection) -> Result<bool> {
    match connection.try_query::<0>("SHOW ENGINE INNODB MUTEX") {
        Ok(_) => Ok(true),
        Err(error) if error_code(&error) == Some(MISSING_GLOBAL_PRIVILEGE) => Ok(false),
        Err(error) => Err(failed(error)),
    }
}

/// Waits until each session that meets `condition` now has stopped meeting it, or has started
/// another statement.
fn wait_for_sessions(
    connection: &mut Connection,
    condition: &str,
    deadline: Instant,
) -> Result<()> {
    if !has_process_privilege(connection)? {
        return Err(JobError::Invalid(
            "its snapshot must see which sessions are committing, for which the user needs the \
             PROCESS privilege"
                .to_owned(),
        ));
    }

    let started = Instant::now();
    let mut awaited: Option<BTreeSet<String>> = None;
    loop {
        // `time` is the age of a session's statement as a difference of whole seconds, so a
        // statement from before the start has at least this age.
        let age_seconds = started.elapsed().as_secs();
        let rows = connection.query(&format!(
            "SELECT id FROM information_schema.PROCESSLIST WHERE {condition} AND (time >= \
             {age_seconds} OR user = 'system user')"
        ))?;
        let current = BTreeSet::from_iter(rows.into_iter().map(|[id]| id));

        let awaited = awaited.get_or_insert_with(|| current.clone());
        awaited.retain(|id| current.contains(id));
        if awaited.is_empty() {
            return Ok(());
        }
        pause_until(deadline)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(offset: u64) -> Coordinates {
        Coordinates::new("binlog.000001", offset).unwrap()
    }

    fn transaction(offset: u64, gtid: &str, is_xa_commit: bool) -> LoggedTransaction<'_> {
        LoggedTransaction {
            start: at(offset),
            gtid: Some(gtid),
            is_xa_commit,
        }
    }

    #[test]
    fn logged_transaction_is_not_visible_until_it_is_executed() {
        let watermark = Watermark {
            end: at(500),
            visible: Visible::Executed(GtidSet::parse("a:1-3:5").unwrap()),
        };
        let after = |gtids| Position {
            coordinates: at(400),
            gtids: Some(Gtids::MySql(GtidSet::parse(gtids).unwrap())),
            ..Position::default()
        };

        assert!(watermark.sees(&transaction(400, "a:5", false)));
        assert!(!watermark.sees(&transaction(300, "a:4", false)));
        assert!(watermark.covers(&after("a:1-3")));
        assert!(!watermark.covers(&after("a:1-4")));
    }

    #[test]
    fn snapshot_of_mariadb_may_miss_only_recent_xa_commits() {
        let watermark = Watermark {
            end: at(500),
            visible: Visible::AllButXaFrom(at(300)),
        };

        assert!(watermark.sees(&transaction(200, "0-1-1", true)));
        assert!(watermark.sees(&transaction(400, "0-1-2", false)));
        assert!(!watermark.sees(&transaction(300, "0-1-3", true)));
        assert!(!watermark.sees(&transaction(500, "0-1-4", false)));
    }
}
