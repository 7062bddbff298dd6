//! The checks of a server before a job is created, changed or started.

use std::collections::BTreeSet;
use std::io;
use std::time::Instant;

use mysql_common::packets::{BinlogDumpFlags, ComBinlogDump};
use tailwater_analytics_api::CdcSpec;
use tailwater_jobs::JobError;

use super::connection::{Connection, error_code, failed, identifier, literal, serialized};
use super::server::{self, Variables};
use super::{catalog, statements};
use crate::Result;
use crate::endpoint::Endpoint;
use crate::transport::QUERY_TIMEOUT;

/// The errors for a missing privilege: on a database, for a command, on a table, on a column, and a
/// global one.
const ACCESS_DENIED: [u16; 5] = [DATABASE_ACCESS_DENIED, 1045, 1142, 1143, 1227];
const DATABASE_ACCESS_DENIED: u16 = 1044;

/// Interprets an attempt, which shows the privileges including those of roles. Other errors of the
/// server do not matter.
fn is_denied<T>(attempt: io::Result<T>) -> Result<bool> {
    attempt.map_or_else(
        |error| {
            error_code(&error)
                .map(|code| ACCESS_DENIED.contains(&code))
                .ok_or_else(|| failed(error))
        },
        |_| Ok(false),
    )
}

fn missing_grants(
    endpoint: &Endpoint,
    connection: &mut Connection,
    cdc: &CdcSpec,
) -> Result<Vec<String>> {
    let mut grants = BTreeSet::new();
    let mut replica = Connection::open(endpoint)?;
    replica
        .command(&serialized(
            &ComBinlogDump::new(0)
                .with_pos(4)
                .with_flags(BinlogDumpFlags::BINLOG_DUMP_NON_BLOCK),
        ))
        .map_err(failed)?;
    if is_denied(replica.receive(Instant::now() + QUERY_TIMEOUT))?
        || is_denied(connection.try_query::<0>("SHOW BINARY LOGS"))?
    {
        grants.insert("REPLICATION SLAVE, REPLICATION CLIENT ON *.*".to_owned());
    }
    for table in cdc.tables.iter().map(|name| catalog::quoted(name)) {
        for attempt in [
            format!("SELECT * FROM {table} LIMIT 0"),
            format!("SHOW CREATE TABLE {table}"),
        ] {
            grants.extend(
                is_denied(connection.try_query::<0>(&attempt))?
                    .then(|| format!("SELECT ON {table}")),
            );
        }
    }
    if !connection.is_mariadb {
        for database in BTreeSet::from_iter(
            cdc.tables
                .iter()
                .map(|table| identifier(catalog::split(table).0)),
        ) {
            // The server checks this privilege first, so the table need not exist.
            let attempt =
                connection.try_query::<0>(&format!("LOCK TABLES {database}.tailwater_probe READ"));
            if attempt.is_err_and(|error| error_code(&error) == Some(DATABASE_ACCESS_DENIED)) {
                grants.insert(format!("LOCK TABLES ON {database}.*"));
            }
        }
        connection.execute("UNLOCK TABLES")?;
    }
    if (connection.is_mariadb || cdc.global_lock)
        && server::needs_lock(connection)?
        && !may_lock(connection)?
    {
        grants.insert("RELOAD, PROCESS ON *.*".to_owned());
    }
    let [account] = connection.query_one("SELECT current_user()")?;
    let (user, host) = account.rsplit_once('@').unwrap_or_default();
    Ok(grants
        .iter()
        .map(|grant| format!("GRANT {grant} TO {}@{};", literal(user), literal(host)))
        .collect())
}

/// Reads the grants, because an attempt would make writers wait.
fn may_lock(connection: &mut Connection) -> Result<bool> {
    let grants = connection.query("SHOW GRANTS")?;
    let has = |privilege| {
        grants.iter().any(|[grant]| {
            grant
                .split_once(" ON *.* ")
                .is_some_and(|(privileges, _)| privileges.contains(privilege))
        })
    };
    Ok(has("ALL PRIVILEGES") || has("PROCESS") && (has("RELOAD") || has("FLUSH_TABLES")))
}

/// Returns the statements that make the server log all changes of the tables.
pub(super) fn log_fixes(connection: &mut Connection, cdc: &CdcSpec) -> Result<Vec<String>> {
    let mut fixes = Variables::load(connection)?.fixes(connection.is_mariadb);
    if fixes.is_empty() {
        let [_, _, included, excluded, _] = server::binlog_status(connection)?;
        for database in BTreeSet::from_iter(cdc.tables.iter().map(|table| catalog::split(table).0))
        {
            let has = |list: &str| list.split(',').any(|listed| listed == database);
            if !has(&included) && (!included.is_empty() || has(&excluded)) {
                fixes.push(format!(
                    "-- let binlog_do_db and binlog_ignore_db include {database:?}, and restart \
                     the server"
                ));
            }
        }
    }
    Ok(fixes)
}

/// Returns whether cascading actions are acceptable.
pub(super) fn allows_cascades(variables: &Variables, cdc: &CdcSpec) -> bool {
    cdc.ignore_cascades || variables.logs_cascades()
}

/// Checks that a table's snapshot will be consistent, and that the log will have its changes.
pub(super) fn checked_table(
    connection: &mut Connection,
    name: &str,
    allows_cascades: bool,
) -> Result<catalog::TableInfo> {
    let table = catalog::table(connection, name)?;
    let quoted = catalog::quoted(name);
    if table.engine != "InnoDB" {
        require(&[format!(
            "ALTER TABLE {quoted} ENGINE = InnoDB; -- only it has consistent snapshots"
        )])?;
    }
    let [_, definition] = connection.query_one(&format!("SHOW CREATE TABLE {quoted}"))?;
    if !allows_cascades && statements::has_cascade(&definition) {
        return Err(JobError::Invalid(format!(
            "table {name} has a foreign key with CASCADE or SET NULL, and the server does not log \
             the changes that it makes; remove that action, or accept that the topic lacks them \
             with --ignore-cascades"
        )));
    }
    Ok(table)
}

pub(super) fn require(fixes: &[String]) -> Result<()> {
    match fixes {
        [] => Ok(()),
        _ => Err(JobError::Invalid(format!(
            "database server is not ready, or lacks a table: run these statements as an \
             administrator, and try again\n{}",
            fixes.join("\n")
        ))),
    }
}

/// Fails with the statements that an administrator must run, unless the server is ready.
pub(crate) fn prepare(endpoint: &Endpoint, cdc: &CdcSpec) -> Result<()> {
    let connection = &mut Connection::open(endpoint)?;
    let variables = Variables::load(connection)?;
    if variables.get("binlog_row_metadata").is_empty() {
        return Err(JobError::Invalid(
            "a capture needs MySQL 8.0 or MariaDB 10.5, or later".to_owned(),
        ));
    }
    require(
        &[
            variables.fixes(connection.is_mariadb),
            missing_grants(endpoint, connection, cdc)?,
        ]
        .concat(),
    )?;
    require(&log_fixes(connection, cdc)?)?;
    let mut unknown = BTreeSet::from_iter(&cdc.text_columns);
    for name in &cdc.tables {
        for column in checked_table(connection, name, allows_cascades(&variables, cdc))?
            .definition
            .columns
        {
            unknown.remove(&format!("{name}.{}", column.name));
        }
    }
    unknown.first().map_or(Ok(()), |name| {
        Err(JobError::Invalid(format!(
            "invalid text column {name}: expected DATABASE.TABLE.COLUMN, in a captured table"
        )))
    })
}
