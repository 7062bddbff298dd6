//! The server that a job reads, its settings and its log files.

use std::collections::BTreeMap;

use tailwater_analytics_api::{CdcSpec, SourceStatus};
use tailwater_jobs::{JobError, Secrets};

use super::connection::{Connection, failed, literal};
use super::gtid::{GtidPosition, GtidSet, Gtids};
use super::position::{Coordinates, Position};
use crate::Result;
use crate::endpoint::{Endpoint, UrlSyntax};
use crate::topic::gap;

const URL: UrlSyntax = UrlSyntax {
    schemes: ["mysql", "mariadb"],
    default_port: 3306,
    has_database: false,
};
const DAY_SECONDS: u64 = 86_400;

pub(crate) fn endpoints(spec: &CdcSpec, secrets: &Secrets) -> Result<Vec<Endpoint>> {
    Endpoint::all(&URL, spec, secrets)
}

/// One of the hosts in a job's URL, and the server that was there when the host was chosen.
#[derive(Clone)]
pub(super) struct Server {
    endpoint: Endpoint,
    identity: String,
}

/// A server with a first connection to it.
pub(super) struct OpenServer {
    pub(super) server: Server,
    pub(super) connection: Connection,
    pub(super) variables: Variables,
}

impl Server {
    fn open(endpoint: &Endpoint) -> Result<OpenServer> {
        let mut connection = Connection::open(endpoint)?;
        let variables = Variables::load(&mut connection)?;
        let server = Self {
            endpoint: endpoint.clone(),
            identity: variables.identity(),
        };
        Ok(OpenServer {
            server,
            connection,
            variables,
        })
    }

    /// Opens the first of `endpoints` that accepts writes, or else the first that responds.
    pub(super) fn choose(endpoints: &[Endpoint]) -> Result<OpenServer> {
        let mut replica = None;
        let mut errors = Vec::new();
        for endpoint in endpoints {
            match Self::open(endpoint) {
                Ok(open) if !open.variables.is_read_only() => return Ok(open),
                Ok(open) => replica = replica.or(Some(open)),
                Err(error) => errors.push(error.to_string()),
            }
        }
        replica.ok_or_else(|| JobError::Unavailable(errors.join("; ")))
    }

    /// Opens another connection. Fails if the host's name leads to another server by now.
    pub(super) fn connect(&self) -> Result<Connection> {
        let open = Self::open(&self.endpoint)?;
        if open.server.identity != self.identity {
            return Err(failed("connections reach different servers"));
        }
        Ok(open.connection)
    }

    /// Fails if this server is read-only while another of `endpoints` accepts writes. After a
    /// switchover the old primary may still respond, but log nothing.
    pub(super) fn check_is_primary(
        &self,
        control: &mut Connection,
        endpoints: &[Endpoint],
    ) -> Result<()> {
        if endpoints.len() == 1 || control.query_one("SELECT @@read_only + 0")? == ["0"] {
            return Ok(());
        }
        let chosen = Self::choose(endpoints)?;
        if chosen.variables.is_read_only() || chosen.server.identity == self.identity {
            return Ok(());
        }
        let Endpoint { host, port, .. } = chosen.server.endpoint;
        Err(failed(format!("the primary is now {host}:{port}")))
    }
}

/// The global variables. One that the server lacks is empty.
pub(super) struct Variables(BTreeMap<String, String>);

impl Variables {
    pub(super) fn load(connection: &mut Connection) -> Result<Self> {
        let rows = connection.query("SHOW GLOBAL VARIABLES")?;
        let pairs = rows.into_iter().map(|[name, value]| (name, value));
        Ok(Self(pairs.collect()))
    }

    pub(super) fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    pub(super) fn is_read_only(&self) -> bool {
        self.get("read_only") != "OFF"
    }

    pub(super) fn has_mysql_gtids(&self) -> bool {
        self.get("gtid_mode") == "ON"
    }

    fn identity(&self) -> String {
        format!("{}/{}", self.get("server_id"), self.get("server_uuid"))
    }

    /// Returns whether the log has the changes that foreign keys make, as it does since MySQL 9.6.
    pub(super) fn logs_cascades(&self) -> bool {
        self.get("innodb_native_foreign_keys") == "OFF"
    }

    /// Returns the statements that make the server log all changes in full.
    pub(super) fn fixes(&self, is_mariadb: bool) -> Vec<String> {
        let mut fixes = Vec::new();

        // These options take effect only at startup.
        let replicated = if self.get("log_replica_updates").is_empty() {
            "log_slave_updates"
        } else {
            "log_replica_updates"
        };
        let startup_options = [
            ("log_bin", "changes are read from the binary log"),
            (
                replicated,
                "if it is or becomes a replica, its log would lack the replicated changes",
            ),
        ];
        for (option, reason) in startup_options {
            if self.get(option) == "OFF" {
                fixes.push(format!(
                    "-- add {option} to the server's option file, and restart it: {reason}"
                ));
            }
        }

        for (name, value) in [
            ("binlog_format", "ROW"),
            ("binlog_row_image", "FULL"),
            ("binlog_row_metadata", "FULL"),
            ("binlog_row_value_options", ""),
        ] {
            let current = self.get(name);
            if !current.is_empty() && current != value {
                fixes.push(set_statement(name, value, is_mariadb));
            }
        }
        fixes
    }
}

/// Returns the statement that sets a global variable, with the further steps as a comment.
fn set_statement(name: &str, value: &str, is_mariadb: bool) -> String {
    if is_mariadb {
        format!(
            "SET GLOBAL {name} = '{value}'; -- also in the option file; then reconnect the \
             applications"
        )
    } else if name == "binlog_row_metadata" {
        // Sessions have no copy of this variable.
        format!("SET PERSIST {name} = '{value}';")
    } else {
        format!("SET PERSIST {name} = '{value}'; -- then reconnect the applications")
    }
}

/// The result of `SHOW BINARY LOG STATUS`.
pub(super) struct LogStatus {
    /// The end of the log. The last transactions before it may not be committed yet.
    pub(super) end: Coordinates,
    /// The lists `binlog_do_db` and `binlog_ignore_db`.
    included_databases: String,
    excluded_databases: String,
    /// MySQL's `gtid_executed`, which has only committed transactions.
    pub(super) executed: GtidSet,
}

impl LogStatus {
    pub(super) fn load(connection: &mut Connection) -> Result<Self> {
        let is_renamed = !connection.is_mariadb && connection.version >= (8, 2, 0);
        let query = if is_renamed {
            "SHOW BINARY LOG STATUS"
        } else {
            "SHOW MASTER STATUS"
        };
        let [
            file,
            offset,
            included_databases,
            excluded_databases,
            executed,
        ] = connection.query_one(query)?;
        Ok(Self {
            end: Coordinates::parse(&file, &offset).map_err(failed)?,
            included_databases,
            excluded_databases,
            executed: GtidSet::parse(&executed).map_err(failed)?,
        })
    }

    /// Returns whether the log has the changes of a database.
    pub(super) fn logs_database(&self, database: &str) -> bool {
        let is_in = |list: &str| list.split(',').any(|listed| listed == database);
        if self.included_databases.is_empty() {
            !is_in(&self.excluded_databases)
        } else {
            is_in(&self.included_databases)
        }
    }
}

/// Returns the point of MariaDB's open consistent snapshot, or else the end of its last commit.
pub(super) fn mariadb_snapshot_point(connection: &mut Connection) -> Result<Coordinates> {
    match &connection.query("SHOW STATUS LIKE 'binlog_snapshot_%'")?[..] {
        [[_, file], [_, offset]] => Coordinates::parse(file, offset).map_err(failed),
        _ => Err(failed("the server does not report its snapshot's position")),
    }
}

/// Returns the position from which a new job reads the log.
pub(super) fn current_position(
    connection: &mut Connection,
    variables: &Variables,
) -> Result<Position> {
    let mut position = Position {
        server: variables.identity(),
        ..Position::default()
    };

    if connection.is_mariadb {
        position.coordinates = mariadb_snapshot_point(connection)?;
        let Coordinates { file, offset, .. } = &position.coordinates;
        let query = format!(
            "SELECT IFNULL(BINLOG_GTID_POS({}, {offset}), '?')",
            literal(file)
        );
        let [gtids] = connection.query_one(&query)?;
        position.gtids = GtidPosition::parse(&gtids).ok().map(Gtids::MariaDb);
    } else if variables.has_mysql_gtids() {
        // The log's end can be past transactions that are not in this set yet.
        position.gtids = Some(Gtids::MySql(LogStatus::load(connection)?.executed));
    } else {
        position.coordinates = LogStatus::load(connection)?.end;
    }
    Ok(position)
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
/// the position if it is that of another server.
pub(super) fn locate(
    connection: &mut Connection,
    variables: &Variables,
    position: &mut Position,
) -> Result<()> {
    let files = files(connection)?;
    let is_same_server = position.server == variables.identity();
    let lacks = |gtids: &str| {
        gap(format!(
            "the server lacks transactions that were already captured ({gtids:.200})"
        ))
    };

    // Without any transaction, the GTIDs cannot show that another server is a replica.
    let identifies_replicas = match &position.gtids {
        Some(Gtids::MySql(gtids)) if variables.has_mysql_gtids() => {
            let set = literal(&gtids.parts().join(","));
            let committing = literal(&committing_gtids(connection)?);
            let [lost, purged] = connection.query_one(&format!(
                "SELECT GTID_SUBTRACT(GTID_SUBTRACT({set}, {committing}), @@global.gtid_executed), \
                 GTID_SUBTRACT(@@global.gtid_purged, {set})"
            ))?;
            if !lost.is_empty() {
                return lacks(&lost);
            } else if !purged.is_empty() {
                return gap(format!("the binary log has been purged ({purged:.200})"));
            }
            !gtids.parts().is_empty()
        }
        // MariaDB reports purged GTIDs only when the stream requests them.
        Some(Gtids::MariaDb(gtids)) if connection.is_mariadb => {
            let [state] = connection.query_one("SELECT @@global.gtid_binlog_state")?;
            let lost = gtids.missing_from(&state).map_err(failed)?;
            if !lost.is_empty() {
                return lacks(&lost.to_string());
            }
            !gtids.is_empty()
        }
        _ => {
            let file = &position.coordinates.file;
            if is_same_server && !files.iter().any(|log| log.file == *file) {
                return gap(format!("binary log {file} has been purged"));
            }
            position.gtids = None;
            false
        }
    };

    if is_same_server {
        if files.last() < Some(&position.coordinates) {
            return gap("the binary log has been reset, or has lost its end");
        }
        return Ok(());
    }
    if !identifies_replicas {
        return gap("the database is another server, and the job has no GTIDs");
    }

    position.server = variables.identity();
    position.coordinates = Coordinates::default();
    position.file_created = None;
    position.prepared.clear();
    Ok(())
}

/// Returns the set of MySQL's transactions that may be logged, and are not committed yet.
fn committing_gtids(connection: &mut Connection) -> Result<String> {
    // The server follows each number with `#` and the ID of its session.
    let query = "SELECT REGEXP_REPLACE(@@global.gtid_owned, '#[0-9]+', '')";
    let [gtids] = connection.query_one(query)?;
    Ok(gtids)
}

/// Sets the sizes in a status that has a position.
pub(super) fn measure(files: &[Coordinates], status: &mut SourceStatus) {
    status.end_position = files.last().map(Coordinates::packed);

    let sizes = files.iter().map(|file| file.offset);
    status.retained_bytes = Some(sizes.fold(0, u64::saturating_add));
    status.unread_bytes = status.position.map(|position| bytes_after(files, position));
}

/// Returns the size of the log after a packed position.
fn bytes_after(files: &[Coordinates], position: u64) -> u64 {
    let mut bytes: u64 = 0;
    for file in files {
        let unread = file.packed().saturating_sub(position).min(file.offset);
        bytes = bytes.saturating_add(unread);
    }
    bytes
}

/// Completes a stored status with the current sizes and risks.
pub(crate) fn log_status(endpoints: &[Endpoint], status: &mut SourceStatus) -> Result<()> {
    let OpenServer {
        mut connection,
        variables,
        ..
    } = Server::choose(endpoints)?;
    let files = files(&mut connection)?;
    measure(&files, status);

    // The upper half of a packed position is the number of its file, or 0 if that is unknown.
    if let Some(oldest) = files.first()
        && let Some(position) = status.position
        && (1..u64::from(oldest.number)).contains(&(position >> 32))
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
