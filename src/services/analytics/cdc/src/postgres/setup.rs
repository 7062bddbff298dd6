//! The checks of a database before a job is created or changed, and the creation of its
//! publication.

use std::collections::BTreeSet;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde::Deserialize;
use tailwater_analytics_api::JobSpec;
use tailwater_jobs::JobError;

use super::Database;
use super::catalog::{self, TableInfo};
use super::connection::Connection;
use crate::Result;
use crate::job_type::settings;

/// The publication's name must fit in 63 bytes.
const NAME_BYTES_MAX: usize = 50;
/// The first version with `publish_via_partition_root`.
const VERSION_MIN: u32 = 130_000;
/// One for the stream, and one for a snapshot.
const SLOTS_NEEDED: i64 = 2;

#[derive(Deserialize)]
struct Server {
    version: u32,
    is_standby: bool,
    is_logical: bool,
    may_replicate: bool,
    slots_max: i64,
    /// Without those of a job with this name.
    slots_used: i64,
    senders_max: i64,
}

/// Makes the database ready for a job, or fails with the statements that an administrator must run.
pub(crate) fn prepare(database: &Database, spec: &JobSpec) -> Result<()> {
    if spec.name.len() > NAME_BYTES_MAX {
        return Err(JobError::Invalid(format!(
            "the name of a capture is limited to {NAME_BYTES_MAX} characters"
        )));
    }
    let mut connection = database.connect()?;
    let user = escape_identifier(&database.endpoint.user);
    let mut fixes = server_fixes(&mut connection, spec, &user)?;
    let tables = catalog::tables(&mut connection, spec)?;
    check_columns(&mut connection, spec, &tables)?;
    for table in &tables {
        fixes.extend(table_fixes(&mut connection, table, &user)?);
    }
    // Publishing a table without a replica identity would make the application's updates fail.
    if let Some(statement) = publication_statement(&mut connection, spec, &tables)?
        && (!fixes.is_empty()
            || connection
                .execute(&format!("SET lock_timeout = '10s'; {statement}"))
                .is_err())
    {
        fixes.push(statement);
    }
    if !fixes.is_empty() {
        return Err(JobError::Invalid(format!(
            "database {} is not ready: run these statements in it as an administrator, and try \
             again\n{}",
            database.endpoint.database,
            fixes.join("\n")
        )));
    }
    database.connect_for_replication("tailwater").map(drop)
}

fn server_fixes(connection: &mut Connection, spec: &JobSpec, user: &str) -> Result<Vec<String>> {
    let server: Server = connection.query_one(&format!(
        "SELECT current_setting('server_version_num')::int AS version, pg_is_in_recovery() AS \
         is_standby,
           current_setting('wal_level') = 'logical' AS is_logical,
           EXISTS (SELECT FROM pg_roles WHERE rolname = current_user AND (rolsuper OR \
         rolreplication)
             OR rolname = 'rds_replication' AND pg_has_role(oid, 'member')) AS may_replicate,
           current_setting('max_replication_slots')::int AS slots_max, \
         current_setting('max_wal_senders')::int AS senders_max,
           (SELECT count(*) FROM pg_replication_slots WHERE NOT starts_with(slot_name, {})) AS \
         slots_used",
        escape_literal(&super::slot::slot_prefix(spec))
    ))?;
    if server.version < VERSION_MIN || server.is_standby {
        return Err(JobError::Invalid(
            "a capture needs the primary server of PostgreSQL 13 or later".to_owned(),
        ));
    }
    let needed = server.slots_used.saturating_add(SLOTS_NEEDED);
    let mut fixes = Vec::new();
    for (is_wrong, setting) in [
        (!server.is_logical, "wal_level = logical".to_owned()),
        (
            server.slots_max < needed,
            format!("max_replication_slots = {needed}"),
        ),
        (
            server.senders_max < needed,
            format!("max_wal_senders = {needed}"),
        ),
    ] {
        fixes.extend(
            is_wrong.then(|| format!("ALTER SYSTEM SET {setting}; -- then restart the server")),
        );
    }
    fixes.extend((!server.may_replicate).then(|| format!("ALTER ROLE {user} REPLICATION;")));
    Ok(fixes)
}

fn table_fixes(connection: &mut Connection, table: &TableInfo, user: &str) -> Result<Vec<String>> {
    let (
        TableInfo {
            oid,
            quoted,
            schema,
            ..
        },
        mut fixes,
    ) = (table, Vec::new());
    for (condition, fix) in [
        (
            format!("has_schema_privilege({}, 'USAGE')", escape_literal(schema)),
            format!(
                "GRANT USAGE ON SCHEMA {} TO {user};",
                escape_identifier(schema)
            ),
        ),
        (
            format!("has_table_privilege({oid}::oid, 'SELECT')"),
            format!("GRANT SELECT ON {quoted} TO {user};"),
        ),
        (
            format!("NOT row_security_active({oid}::oid)"),
            format!("ALTER ROLE {user} BYPASSRLS; -- a table has row security"),
        ),
    ] {
        if !connection.value::<bool>(&condition)? {
            fixes.push(fix);
        }
    }
    fixes.extend(
        table
            .unlogged
            .iter()
            .map(|relation| format!("ALTER TABLE {relation} SET LOGGED;")),
    );
    fixes.extend(table.without_identity.iter().map(|relation| {
        format!(
            "ALTER TABLE {relation} REPLICA IDENTITY FULL; -- or add a primary key, which merging \
             needs"
        )
    }));
    Ok(fixes)
}

fn check_columns(connection: &mut Connection, spec: &JobSpec, tables: &[TableInfo]) -> Result<()> {
    let mut unknown = BTreeSet::from_iter(&settings(spec).text_columns);
    for table in tables {
        let (keys, others): (Vec<_>, Vec<_>) = catalog::columns(connection, table.oid)?
            .into_iter()
            .partition(|column| table.key.contains(&column.name));
        if keys.len() < table.key.len() {
            return Err(JobError::Invalid(format!(
                "the key of {} has a generated column, which PostgreSQL does not replicate",
                table.name()
            )));
        }
        for column in others {
            unknown.remove(&format!("{}.{}", table.name(), column.name));
        }
    }
    unknown.first().map_or(Ok(()), |name| {
        Err(JobError::Invalid(format!(
            "invalid text column {name}: expected SCHEMA.TABLE.COLUMN, in a captured table and \
             not in its key"
        )))
    })
}

/// Returns the statement that publishes the tables, unless they are published.
fn publication_statement(
    connection: &mut Connection,
    spec: &JobSpec,
    tables: &[TableInfo],
) -> Result<Option<String>> {
    let name = escape_identifier(&catalog::publication(spec));
    let added = Vec::from_iter(
        tables
            .iter()
            .filter(|table| table.membership.is_none())
            .map(TableInfo::reference),
    )
    .join(", ");
    match catalog::has_publication_options(connection, spec)? {
        None => Ok(Some(format!(
            "CREATE PUBLICATION {name} FOR TABLE {added} WITH (publish_via_partition_root);"
        ))),
        Some(true) if tables.iter().all(|table| table.is_fully_published) => {
            Ok((!added.is_empty()).then(|| format!("ALTER PUBLICATION {name} ADD TABLE {added};")))
        }
        Some(_) => Err(JobError::Invalid(format!(
            "publication {name} must name its tables, publish all their changes, and have \
             publish_via_partition_root; drop it, or choose another name"
        ))),
    }
}
