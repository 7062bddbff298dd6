//! A job's replication slot, which makes the database retain its write-ahead log.

use std::time::{Duration, Instant};

use postgres_protocol::message::backend::Message;
use serde::Deserialize;
use tailwater_analytics_api::JobSpec;
use uuid::Uuid;

use super::connection::{Connection, failed, texts};
use super::timeline::{Progress, Timeline, parse_lsn};
use crate::Result;
use crate::job_type::settings;
use crate::topic::gap;

const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(50);
const RELEASE_POLLS_MAX: usize = 200;
/// The first version whose standbys can keep a copy of a logical slot.
const FAILOVER_VERSION_MIN: u32 = 170_000;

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

/// A slot that is being created. That lasts until the server's open transactions have ended.
pub(super) struct SlotCreation {
    connection: Connection,
    timeline: Timeline,
}

impl SlotCreation {
    /// Sends the command on a replication connection.
    pub(super) fn start(
        mut connection: Connection,
        slot: &str,
        timeline: Timeline,
    ) -> Result<Self> {
        let version: u32 = connection.value("current_setting('server_version_num')::int")?;
        let options = if version >= FAILOVER_VERSION_MIN {
            "(SNAPSHOT 'nothing', FAILOVER true)"
        } else {
            "NOEXPORT_SNAPSHOT"
        };
        connection.start(&format!(
            r#"CREATE_REPLICATION_SLOT "{slot}" LOGICAL pgoutput {options}"#
        ))?;
        Ok(Self {
            connection,
            timeline,
        })
    }

    /// Returns the start of the slot, or `None` if it does not exist by `deadline`.
    pub(super) fn poll(&mut self, deadline: Instant) -> Result<Option<Progress>> {
        while let Some(message) = self.connection.receive(deadline)? {
            if let Message::DataRow(row) = message {
                let consistent_point = texts(&row)?.get(1).copied().flatten();
                let lsn = consistent_point
                    .and_then(parse_lsn)
                    .ok_or_else(|| failed("the new slot has no position"))?;
                self.connection.finish()?;
                return Ok(Some(Progress::new(self.timeline.clone(), lsn)));
            }
        }
        Ok(None)
    }
}

impl LogStatus {
    /// Checks that the slot has all changes after `position_lsn`, and returns where it starts.
    pub(super) fn check(&self, slot: &str, position_lsn: u64) -> Result<u64> {
        let Some(confirmed_lsn) = self.confirmed_lsn else {
            return gap(format!(
                "replication slot {slot} does not exist (after a failover, a standby has it only \
                 with sync_replication_slots, from PostgreSQL 17)"
            ));
        };
        if self.retained_bytes.is_none() {
            gap(format!(
                "replication slot {slot} has been invalidated (max_slot_wal_keep_size)"
            ))
        } else if confirmed_lsn > position_lsn {
            gap(format!(
                "another client has advanced replication slot {slot}"
            ))
        } else if self.end_lsn < position_lsn {
            gap("the database has lost transactions that were already captured")
        } else {
            Ok(confirmed_lsn)
        }
    }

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

/// Returns the name of a job's slot, which needs no escaping.
pub(crate) fn slot_name(spec: &JobSpec, id: Uuid) -> String {
    let default = || format!("{}{:.8}", slot_prefix(spec), id.to_string());
    settings(spec).slot.clone().unwrap_or_else(default)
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
    drop_inactive_slot(connection, slot)
}

/// Drops a slot if it exists, once nobody uses it.
pub(super) fn drop_inactive_slot(connection: &mut Connection, slot: &str) -> Result<()> {
    wait_until_inactive(connection, slot)?;
    connection
        .execute(&format!(
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name \
             = '{slot}'"
        ))
        .map(drop)
}
