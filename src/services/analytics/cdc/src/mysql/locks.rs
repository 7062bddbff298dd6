//! The locks that keep tables from changing while a snapshot finds its point in the log.
//!
//! Each lasts until its connection is dropped, or has been idle for ten seconds.

use std::time::{Duration, Instant};

use tailwater_jobs::JobError;

use super::catalog::quoted;
use super::connection::Connection;
use crate::Result;
use crate::endpoint::Endpoint;

/// The most tables that are locked individually, since each takes a connection.
pub(super) const TABLES_MAX: usize = 16;
/// The time after which no further table is locked, because the writers of the first one are
/// waiting.
const LOCKING_TIME_MAX: Duration = Duration::from_secs(1);
const REMEDY: &str = "set --global-lock, with which a first snapshot or `tailwater cdc snapshot` \
                      takes a lock that can stall queries of other tables";

/// The locks that a snapshot may take, if the server needs any.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Locking {
    /// Its point in the log may then be later than the rows that it reads.
    None,
    /// MySQL's table locks, or MariaDB's global lock.
    Tables,
    /// Also MySQL's global lock.
    Global,
}

/// Returns the connections that hold the locks. On MySQL, more than [`TABLES_MAX`] tables need
/// [`Locking::Global`].
pub(super) fn acquire(
    endpoint: &Endpoint,
    names: &[String],
    is_mariadb: bool,
    locking: Locking,
) -> Result<Vec<Connection>> {
    let allows_global = locking == Locking::Global;
    // MariaDB's table locks do not cover prepared XA transactions, and its global lock does not
    // wait for queries.
    if !is_mariadb && names.len() <= TABLES_MAX {
        let locks = lock_tables(endpoint, names);
        if locks.is_ok() || !allows_global {
            return locks;
        }
    }
    assert!(is_mariadb || allows_global);
    Ok(vec![lock_server(endpoint)?])
}

/// Waits for a moment at which no open or prepared transaction has written a table. Nothing queues
/// behind that wait.
///
/// A session that locks several tables could deadlock with a transaction, which the server would
/// then abort.
fn lock_tables(endpoint: &Endpoint, names: &[String]) -> Result<Vec<Connection>> {
    let mut connections = names
        .iter()
        .map(|_| Connection::open(endpoint))
        .collect::<Result<Vec<_>>>()?;
    let started = Instant::now();
    for (connection, name) in connections.iter_mut().zip(names) {
        if started.elapsed() > LOCKING_TIME_MAX {
            return Err(JobError::Unavailable(format!(
                "the snapshot's tables are too busy to lock; if that lasts, {REMEDY}"
            )));
        }
        connection.execute("SET wait_timeout = 10, lock_wait_timeout = 1, autocommit = 1")?;
        connection
            .execute(&format!("LOCK TABLES {} READ", quoted(name)))
            .map_err(|error| {
                JobError::Unavailable(format!(
                    "the snapshot of {name} needs the LOCK TABLES privilege and a moment without \
                     uncommitted writes ({error}); if none comes, {REMEDY}"
                ))
            })?;
    }
    Ok(connections)
}

/// Keeps all transactions from committing.
///
/// Unlike table locks, the global one neither waits for open transactions nor deadlocks with them.
/// But in MySQL all users of a table then wait for its running queries, even after a timeout.
fn lock_server(endpoint: &Endpoint) -> Result<Connection> {
    let mut connection = Connection::open(endpoint)?;
    let is_awaited = if connection.is_mariadb {
        "info NOT LIKE 'SELECT%'"
    } else {
        "info IS NOT NULL"
    };
    let slow = format!(
        "SELECT id FROM information_schema.PROCESSLIST WHERE command IN ('Query', 'Execute') AND \
         {is_awaited} AND state <> 'User lock' AND time >= 2 LIMIT 1"
    );
    if let Some([id]) = connection.query(&slow)?.pop() {
        return Err(JobError::Unavailable(format!(
            "the snapshot waits for the end of a long statement in MySQL's connection {id}"
        )));
    }
    connection.execute("SET wait_timeout = 10")?;
    connection
        .execute("FLUSH TABLES WITH READ LOCK")
        .map_err(|error| {
            JobError::Unavailable(format!("the snapshot cannot take its lock: {error}"))
        })?;
    Ok(connection)
}
