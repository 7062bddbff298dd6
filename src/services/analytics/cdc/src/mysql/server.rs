//! A server's settings and log files.

use std::collections::BTreeMap;

use tailwater_analytics_api::{CdcSpec, SourceStatus};
use tailwater_jobs::Secrets;

use super::connection::{Connection, failed, literal};
use super::position::{Coordinates, GtidSet, Position};
use crate::Result;
use crate::endpoint::{Endpoint, UrlSyntax};
use crate::recovery::gap;

const URL: UrlSyntax = UrlSyntax {
    schemes: ["mysql", "mariadb"],
    default_port: 3306,
    has_database: false,
};
const DAY_SECONDS: u64 = 86_400;

pub(crate) fn endpoint(spec: &CdcSpec, secrets: &Secrets) -> Result<Endpoint> {
    Endpoint::new(&URL, spec, secrets)
}

/// The global variables. One that the server lacks is empty.
pub(super) struct Variables(BTreeMap<String, String>);

impl Variables {
    pub(super) fn load(connection: &mut Connection) -> Result<Self> {
        let rows = connection.query("SHOW GLOBAL VARIABLES")?;
        Ok(Self(
            rows.into_iter()
                .map(|[name, value]| (name, value))
                .collect(),
        ))
    }

    pub(super) fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    pub(super) fn identity(&self) -> String {
        format!("{}/{}", self.get("server_id"), self.get("server_uuid"))
    }

    /// Returns whether the log has the changes that foreign keys make, as it does since MySQL 9.6.
    pub(super) fn logs_cascades(&self) -> bool {
        self.get("innodb_native_foreign_keys") == "OFF"
    }

    /// Returns the statements that make the server log all changes in full.
    pub(super) fn fixes(&self, is_mariadb: bool) -> Vec<String> {
        let mut fixes = Vec::new();
        let replicated = if self.get("log_replica_updates").is_empty() {
            "log_slave_updates"
        } else {
            "log_replica_updates"
        };
        for (option, reason) in [
            ("log_bin", "changes are read from the binary log"),
            (
                replicated,
                "if it is or becomes a replica, its log would lack the replicated changes",
            ),
        ]
        .into_iter()
        .filter(|(option, _)| self.get(option) == "OFF")
        {
            fixes.push(format!(
                "-- add {option} to the server's option file, and restart it: {reason}"
            ));
        }
        for (name, value) in [
            ("binlog_format", "ROW"),
            ("binlog_row_image", "FULL"),
            ("binlog_row_metadata", "FULL"),
            ("binlog_row_value_options", ""),
        ] {
            if ![value, ""].contains(&self.get(name)) {
                fixes.push(match is_mariadb {
                    true => format!(
                        "SET GLOBAL {name} = '{value}'; -- also in the option file; then \
                         reconnect the applications"
                    ),
                    false if name == "binlog_row_metadata" => {
                        format!("SET PERSIST {name} = '{value}';")
                    }
                    false => format!(
                        "SET PERSIST {name} = '{value}'; -- then reconnect the applications"
                    ),
                });
            }
        }
        fixes
    }
}

/// Returns the log's file, offset, included and excluded databases, and GTIDs.
pub(super) fn binlog_status(connection: &mut Connection) -> Result<[String; 5]> {
    let is_renamed = !connection.is_mariadb && connection.version >= (8, 2, 0);
    connection.query_one(if is_renamed {
        "SHOW BINARY LOG STATUS"
    } else {
        "SHOW MASTER STATUS"
    })
}

/// Returns the point of MariaDB's open snapshot, or the end of MySQL's log.
pub(super) fn current_position(connection: &mut Connection) -> Result<Position> {
    let variables = Variables::load(connection)?;
    let [mut file, mut offset, _, _, executed] = binlog_status(connection)?;
    if connection.is_mariadb {
        [_, file] = connection.query_one("SHOW STATUS LIKE 'binlog_snapshot_file'")?;
        [_, offset] = connection.query_one("SHOW STATUS LIKE 'binlog_snapshot_position'")?;
    }
    let mut gtids = (variables.get("gtid_mode") == "ON").then(GtidSet::default);
    gtids
        .iter_mut()
        .try_for_each(|set| set.add(&executed))
        .map_err(failed)?;
    Ok(Position {
        server: variables.identity(),
        coordinates: Coordinates::parse(&file, &offset).map_err(failed)?,
        gtids,
        ..Position::default()
    })
}

/// Returns whether commits must wait while a snapshot finds its point.
///
/// MariaDB reports that point by itself, but it logs an XA COMMIT before snapshots see the rows,
/// which would then be lost.
pub(super) fn needs_lock(connection: &mut Connection) -> Result<bool> {
    if !connection.is_mariadb {
        return Ok(true);
    }
    let [_, count] = connection.query_one("SHOW GLOBAL STATUS LIKE 'Com_xa_commit'")?;
    Ok(count != "0")
}

/// Returns the end of each log file.
pub(super) fn files(connection: &mut Connection) -> Result<Vec<Coordinates>> {
    connection
        .query("SHOW BINARY LOGS")?
        .iter()
        .map(|[name, size]| Coordinates::parse(name, size).map_err(failed))
        .collect()
}

/// Checks that the server has all changes up to a position, and still logs those after it. Adapts
/// it to another server.
pub(super) fn locate(connection: &mut Connection, position: &mut Position) -> Result<()> {
    let variables = Variables::load(connection)?;
    let files = files(connection)?;
    let is_same = position.server == variables.identity();
    let at = &position.coordinates;
    if let Some(gtids) = position
        .gtids
        .as_ref()
        .filter(|_| variables.get("gtid_mode") == "ON")
    {
        let set = literal(&gtids.parts().join(","));
        let [lost, purged] = connection.query_one(&format!(
            "SELECT GTID_SUBTRACT({set}, @@global.gtid_executed), \
             GTID_SUBTRACT(@@global.gtid_purged, {set})"
        ))?;
        if !lost.is_empty() || !is_same && gtids.parts().is_empty() {
            return gap(format!(
                "the server lacks transactions that were already captured ({lost:.200})"
            ));
        } else if !purged.is_empty() {
            return gap(format!("the binary log has been purged ({purged:.200})"));
        } else if !is_same {
            position.server = variables.identity();
            position.coordinates = Coordinates::default();
            position.file_created = None;
            position.prepared.clear();
        } else if files.last() < Some(at) {
            return gap("the binary log has been reset");
        }
        return Ok(());
    }
    match files.iter().find(|log| log.file == at.file) {
        _ if !is_same => gap("the database is another server"),
        None => gap(format!("binary log {} has been purged", at.file)),
        Some(end) if end < at => gap("the server lacks transactions that were already captured"),
        Some(_) => {
            position.gtids = None;
            Ok(())
        }
    }
}

/// Sets the sizes in a status that has a position.
pub(super) fn measure(files: &[Coordinates], status: &mut SourceStatus) {
    let sum = |sizes: &mut dyn Iterator<Item = u64>| sizes.fold(0, u64::saturating_add);
    status.end_position = files.last().map(Coordinates::packed);
    status.retained_bytes = Some(sum(&mut files.iter().map(|file| file.offset)));
    status.unread_bytes = status.position.map(|at| {
        sum(&mut files
            .iter()
            .map(|file| file.packed().saturating_sub(at).min(file.offset)))
    });
}

/// Completes a stored status with the current sizes and risks.
pub(crate) fn log_status(endpoint: &Endpoint, status: &mut SourceStatus) -> Result<()> {
    let connection = &mut Connection::open(endpoint)?;
    let variables = Variables::load(connection)?;
    let files = files(connection)?;
    measure(&files, status);
    if files
        .first()
        .zip(status.position)
        .is_some_and(|(first, at)| (1..first.number.into()).contains(&(at >> 32)))
    {
        status
            .warnings
            .push("the server has purged the binary log at the job's position".to_owned());
    }
    if let Ok(seconds @ 1..DAY_SECONDS) = variables.get("binlog_expire_logs_seconds").parse() {
        status.warnings.push(format!(
            "binlog_expire_logs_seconds is {seconds}, so the job needs a new snapshot if it stops \
             for longer"
        ));
    }
    if variables.get("sync_binlog") != "1" {
        status.warnings.push(
            "sync_binlog is not 1, so the job needs a new snapshot if the database server loses \
             power; SET GLOBAL sync_binlog = 1 prevents that"
                .to_owned(),
        );
    }
    Ok(())
}
