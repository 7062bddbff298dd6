//! The checks of a server before a job is created, changed or started.

use std::collections::BTreeSet;
use std::io;
use std::time::Instant;

use mysql_common::packets::{BinlogDumpFlags, ComBinlogDump};
use tailwater_analytics_api::{CdcSpec, JobSpec, TableRules, is_pattern};
use tailwater_jobs::JobError;

use super::catalog;
use super::connection::{Connection, error_code, failed, literal, serialized};
use super::server::{LogStatus, OpenServer, Server, Variables};
use super::visibility::{has_committed_xa, has_process_privilege};
use crate::Result;
use crate::endpoint::Endpoint;
use crate::job_type::{requested_tables, settings};
use crate::transport::QUERY_TIMEOUT;

/// The errors for a missing privilege: on a database, for a command, on a table, on a column, and a
/// global one.
const ACCESS_DENIED: [u16; 5] = [1044, 1045, 1142, 1143, 1227];

/// Interprets an attempt, which shows the privileges including those of roles. Other errors of the
/// server do not matter.
fn is_denied<T>(attempt: io::Result<T>) -> Result<bool> {
    let Err(error) = attempt else {
        return Ok(false);
    };
    match error_code(&error) {
        Some(code) => Ok(ACCESS_DENIED.contains(&code)),
        None => Err(failed(error)),
    }
}

/// Returns the statements that grant the user what it lacks.
fn missing_grants(open: &mut OpenServer, tables: &[&str]) -> Result<Vec<String>> {
    let connection = &mut open.connection;
    let mut grants = BTreeSet::new();

    let mut replica = open.server.connect()?;
    let dump = ComBinlogDump::new(0)
        .with_pos(4)
        .with_flags(BinlogDumpFlags::BINLOG_DUMP_NON_BLOCK);
    replica.command(&serialized(&dump)).map_err(failed)?;
    if is_denied(replica.receive(Instant::now() + QUERY_TIMEOUT))?
        || is_denied(connection.try_query::<0>("SHOW BINARY LOGS"))?
    {
        grants.insert("REPLICATION SLAVE, REPLICATION CLIENT ON *.*".to_owned());
    }

    for table in tables.iter().map(|name| catalog::quoted(name)) {
        if is_denied(connection.try_query::<0>(&format!("SELECT * FROM {table} LIMIT 0")))?
            || is_denied(connection.try_query::<0>(&format!("SHOW CREATE TABLE {table}")))?
        {
            grants.insert(format!("SELECT ON {table}"));
        }
    }

    // Snapshots then look for the sessions that are committing.
    let needs_process_list = if connection.is_mariadb {
        has_committed_xa(connection)?
    } else {
        !open.variables.has_mysql_gtids()
    };
    if needs_process_list && !has_process_privilege(connection)? {
        grants.insert("PROCESS ON *.*".to_owned());
    }

    let [account] = connection.query_one("SELECT current_user()")?;
    let (user, host) = account.rsplit_once('@').unwrap_or_default();
    let account = format!("{}@{}", literal(user), literal(host));
    let statements = grants
        .iter()
        .map(|grant| format!("GRANT {grant} TO {account};"));
    Ok(statements.collect())
}

/// Returns the statements that make the server log all changes of `tables`.
pub(super) fn log_fixes(
    connection: &mut Connection,
    variables: &Variables,
    tables: &[String],
) -> Result<Vec<String>> {
    let mut fixes = variables.fixes(connection.is_mariadb);
    if !fixes.is_empty() {
        return Ok(fixes);
    }

    let status = LogStatus::load(connection)?;
    for database in BTreeSet::from_iter(tables.iter().map(|table| catalog::split(table).0)) {
        if !status.logs_database(database) {
            fixes.push(format!(
                "-- let binlog_do_db and binlog_ignore_db include {database:?}, and restart the \
                 server"
            ));
        }
    }
    Ok(fixes)
}

/// Returns whether cascading actions are acceptable.
pub(super) fn allows_cascades(variables: &Variables, cdc: &CdcSpec) -> bool {
    cdc.ignore_cascades || variables.logs_cascades()
}

pub(super) fn table_rules(spec: &JobSpec) -> Result<TableRules> {
    TableRules::new(&spec.name, settings(spec))
        .map_err(|error| JobError::Invalid(error.to_string()))
}

/// Returns the tables that the settings name, and the existing ones that their patterns select.
pub(super) fn selected_tables(
    connection: &mut Connection,
    cdc: &CdcSpec,
    rules: &TableRules,
) -> Result<Vec<String>> {
    let mut names = BTreeSet::from_iter(rules.named_tables().map(str::to_owned));
    if cdc.has_table_patterns() {
        let existing = catalog::table_names(connection)?.into_iter();
        names.extend(existing.filter(|name| rules.selects(name)));
    }
    Ok(names.into_iter().collect())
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
///
/// The tables that the settings name must be fit for capture, except those that the `old` settings
/// have too. Such a table, or one that a pattern selects, is paused instead, unless its snapshot is
/// being requested.
pub(crate) fn prepare(endpoints: &[Endpoint], spec: &JobSpec, old: Option<&JobSpec>) -> Result<()> {
    let cdc = settings(spec);
    let rules = table_rules(spec)?;
    let old_rules = old.map(table_rules).transpose()?;
    let is_new = |name: &&str| old_rules.as_ref().is_none_or(|old| !old.selects(name));
    let mut new_tables = Vec::from_iter(rules.named_tables().filter(is_new));
    new_tables.extend(requested_tables(spec, old));

    let mut open = Server::choose(endpoints)?;
    if open.variables.get("binlog_row_metadata").is_empty() {
        return Err(JobError::Invalid(
            "a capture needs MySQL 8.0 or MariaDB 10.5, or later".to_owned(),
        ));
    }
    let mut fixes = open.variables.fixes(open.connection.is_mariadb);
    fixes.extend(missing_grants(&mut open, &new_tables)?);
    require(&fixes)?;

    let connection = &mut open.connection;
    let tables = selected_tables(connection, cdc, &rules)?;
    require(&log_fixes(connection, &open.variables, &tables)?)?;
    for name in new_tables {
        catalog::table(connection, name, allows_cascades(&open.variables, cdc))?;
    }
    check_named_columns(connection, spec, old, &tables)
}

/// Fails if the settings have a new rule for a column that none of `tables` has. A misspelled name
/// would leave the real column unmasked.
fn check_named_columns(
    connection: &mut Connection,
    spec: &JobSpec,
    old: Option<&JobSpec>,
    tables: &[String],
) -> Result<()> {
    let named_in = |spec| {
        let cdc: &CdcSpec = settings(spec);
        let masked = cdc.mask_columns.iter().map(|mask| &mask.columns);
        let lists = cdc.text_columns.iter().chain(&cdc.exclude_columns);
        let entries = lists.chain(&cdc.key_columns).chain(masked);
        BTreeSet::from_iter(entries.filter(|entry| !is_pattern(entry)))
    };

    for entry in named_in(spec).difference(&old.map(named_in).unwrap_or_default()) {
        let (table, column) = entry.rsplit_once('.').unwrap_or_default();
        let is_captured = tables.iter().any(|captured| captured == table);
        if !is_captured || !catalog::has_column(connection, table, column)? {
            return Err(JobError::Invalid(format!(
                "invalid column {entry}: expected DATABASE.TABLE.COLUMN, in a captured table"
            )));
        }
    }
    Ok(())
}
