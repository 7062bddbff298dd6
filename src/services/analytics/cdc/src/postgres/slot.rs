//! A job's replication slot, which makes the database retain its write-ahead log.

use std::time::Duration;

use serde::Deserialize;
use tailwater_analytics_api::JobSpec;
use uuid::Uuid;

use super::connection::{Connection, failed};
use crate::Result;

const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(50);
const RELEASE_POLLS_MAX: usize = 200;

/// The state of the log and of a slot. Positions are log sequence numbers (LSNs), which count
/// bytes.
#[derive(Deserialize)]
pub(crate) struct LogStatus {
    pub(crate) end_lsn: u64,
    /// `None` if the slot does not exist or has been invalidated.
    pub(crate) retained_bytes: Option<u64>,
    /// `None` if the slot does not exist.
    pub(super) confirmed_lsn: Option<u64>,
    is_unlimited: bool,
}

impl LogStatus {
    pub(crate) fn warning(&self) -> Option<String> {
        const WARNING: &str = "the database's disk can fill up while this job is stopped, because \
                               max_slot_wal_keep_size is unlimited; for example, run ALTER SYSTEM \
                               SET max_slot_wal_keep_size = '10GB' and SELECT pg_reload_conf()";
        self.is_unlimited.then(|| WARNING.to_owned())
    }
}

pub(super) fn slot_prefix(spec: &JobSpec) -> String {
    format!(
        "tailwater_{:.30}_",
        spec.name
            .to_lowercase()
            .replace(|character: char| !character.is_ascii_alphanumeric(), "_")
    )
}

/// Returns a name that needs no escaping.
pub(crate) fn slot_name(spec: &JobSpec, id: Uuid) -> String {
    format!("{}{:.8}", slot_prefix(spec), id.to_string())
}

pub(crate) fn log_status(connection: &mut Connection, slot: &str) -> Result<LogStatus> {
    connection.query_one(&format!(
        "SELECT lsn - '0/0' AS end_lsn, confirmed_flush_lsn - '0/0' AS confirmed_lsn,
           CASE WHEN wal_status <> 'lost' THEN greatest(lsn - restart_lsn, 0) END AS retained_bytes,
           current_setting('max_slot_wal_keep_size') = '-1' AS is_unlimited
         FROM pg_current_wal_flush_lsn() lsn LEFT JOIN pg_replication_slots ON slot_name = '{slot}'"
    ))
}

/// Ends the sessions of the job's earlier workers, which may be suspended or cut off.
pub(super) fn disconnect_workers(connection: &mut Connection, slot: &str) -> Result<()> {
    connection
        .execute(&format!(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = \
             '{slot}' AND usename = current_user"
        ))
        .map(drop)
}

pub(super) fn wait_until_inactive(connection: &mut Connection, slot: &str) -> Result<()> {
    for _ in 0..RELEASE_POLLS_MAX {
        if connection.value(&format!(
            "NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = '{slot}' AND active)"
        ))? {
            return Ok(());
        }
        std::thread::sleep(RELEASE_POLL_INTERVAL);
    }
    Err(failed(format!(
        "another client is using replication slot {slot}"
    )))
}

/// Drops a slot if it exists.
pub(crate) fn drop_slot(connection: &mut Connection, slot: &str) -> Result<()> {
    disconnect_workers(connection, slot)?;
    wait_until_inactive(connection, slot)?;
    connection
        .execute(&format!(
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name \
             = '{slot}'"
        ))
        .map(drop)
}
