//! The checks of a database before a job is created or changed, and the creation of its
//! publication.

use std::collections::BTreeSet;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde::Deserialize;
use tailwater_analytics_api::{JobSpec, is_pattern};
use tailwater_jobs::JobError;

use super::catalog::{self, Publication, TableInfo};
use super::connection::Connection;
use super::session::table_rules;
use super::{Database, slot};
use crate::Result;
use crate::job_type::{requested_tables, settings};

/// The default name of the publication must fit in 63 bytes.
const NAME_BYTES_MAX: usize = 50;
const IDENTIFIER_BYTES_MAX: usize = 63;
/// The first version with `publish_via_partition_root`.
const VERSION_MIN: u32 = 130_000;
/// The first version with `publish_generated_columns`.
const GENERATED_COLUMNS_VERSION_MIN: u32 = 180_000;

#[derive(Deserialize)]
struct Server {
    version: u32,
    is_logical: bool,
    may_replicate: bool,
    slots_max: i64,
    senders_max: i64,
    /// The number of slots, without those of a job with this name.
    slots_used: i64,
    /// Whether a slot with the name in the settings exists, and could not serve this job.
    has_unsuitable_slot: bool,
}

/// What the user may do with a table.
#[derive(Deserialize)]
struct Privileges {
    oid: u32,
    may_use_schema: bool,
    may_select: bool,
    sees_all_rows: bool,
}

fn invalid<T>(message: String) -> Result<T> {
    Err(JobError::Invalid(message))
}

/// Makes the database ready for a job, or fails with the statements that an administrator must run.
/// `old` has the previous settings of a job that exists.
pub(crate) fn prepare(database: &Database, spec: &JobSpec, old: Option<&JobSpec>) -> Result<()> {
    check_names(spec)?;
    let (primary, mut connection) = database.find_primary()?;
    let user = escape_identifier(&primary.endpoint.user);
    let server = Server::query(&mut connection, spec)?;
    let publication = catalog::publication(&mut connection, spec)?;
    let tables = find_tables(&mut connection, spec, old, publication)?;
    check_text_columns(spec, &tables)?;

    let mut fixes = server.fixes(&user);
    fixes.extend(table_fixes(&mut connection, &tables, &user)?);

    // Publishing a table without a replica identity would make the application's updates fail.
    if let Some(statement) = publication_statement(spec, publication, &tables, server.version)? {
        let may_run = fixes.is_empty() && !settings(spec).fixed_publication;
        let timed = format!("SET lock_timeout = '10s'; {statement}");
        if !may_run || connection.execute(&timed).is_err() {
            fixes.push(statement);
        }
    }

    if !fixes.is_empty() {
        return invalid(format!(
            "database {} is not ready: run these statements in it as an administrator, and try \
             again\n{}",
            primary.endpoint.database,
            fixes.join("\n")
        ));
    }
    primary.connect_for_replication("tailwater").map(drop)
}

fn check_names(spec: &JobSpec) -> Result<()> {
    if spec.name.len() > NAME_BYTES_MAX {
        return invalid(format!(
            "the name of a capture is limited to {NAME_BYTES_MAX} characters"
        ));
    }
    if !(1..=IDENTIFIER_BYTES_MAX).contains(&catalog::publication_name(spec).len()) {
        return invalid(format!(
            "the name of a publication must have 1 to {IDENTIFIER_BYTES_MAX} bytes"
        ));
    }

    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
    if let Some(slot) = &settings(spec).slot
        && !((1..=IDENTIFIER_BYTES_MAX).contains(&slot.len()) && slot.bytes().all(is_allowed))
    {
        return invalid(format!(
            "invalid slot {slot:?}: expected up to {IDENTIFIER_BYTES_MAX} lower-case letters, \
             digits and underscores"
        ));
    }
    Ok(())
}

impl Server {
    fn query(connection: &mut Connection, spec: &JobSpec) -> Result<Self> {
        let prefix = escape_literal(&slot::slot_prefix(spec));
        let named_slot = escape_literal(settings(spec).slot.as_deref().unwrap_or_default());
        let server: Self = connection.query_one(&format!(
            r"SELECT current_setting('server_version_num')::int AS version,
                current_setting('wal_level') = 'logical' AS is_logical,
                current_setting('max_replication_slots')::int AS slots_max,
                current_setting('max_wal_senders')::int AS senders_max,
                EXISTS (
                    SELECT FROM pg_roles
                    WHERE rolname = current_user AND (rolsuper OR rolreplication)
                        OR rolname = 'rds_replication' AND pg_has_role(oid, 'member')
                ) AS may_replicate,
                (SELECT count(*) FROM pg_replication_slots
                    WHERE NOT starts_with(slot_name, {prefix}) AND slot_name <> {named_slot}
                ) AS slots_used,
                EXISTS (
                    SELECT FROM pg_replication_slots
                    WHERE slot_name = {named_slot}
                        AND (plugin, database) IS DISTINCT FROM ('pgoutput', current_database())
                ) AS has_unsuitable_slot"
        ))?;

        if server.version < VERSION_MIN {
            return invalid("a capture needs PostgreSQL 13 or later".to_owned());
        }
        if server.has_unsuitable_slot {
            return invalid(format!(
                "replication slot {named_slot} belongs to another database, or does not use the \
                 plugin pgoutput; choose another name"
            ));
        }
        Ok(server)
    }

    fn fixes(&self, user: &str) -> Vec<String> {
        let needed = self.slots_used.saturating_add(1);
        let set = |setting: &str| format!("ALTER SYSTEM SET {setting}; -- then restart the server");

        let mut fixes = Vec::new();
        if !self.is_logical {
            fixes.push(set("wal_level = logical"));
        }
        if self.slots_max < needed {
            fixes.push(set(&format!("max_replication_slots = {needed}")));
        }
        if self.senders_max < needed {
            fixes.push(set(&format!("max_wal_senders = {needed}")));
        }
        if !self.may_replicate {
            fixes.push(format!("ALTER ROLE {user} REPLICATION;"));
        }
        fixes
    }
}

/// Returns the tables that must be ready. One that only a pattern selects, and that cannot be
/// logged, does not keep the job from being created. The job pauses it, with the reason.
fn find_tables(
    connection: &mut Connection,
    spec: &JobSpec,
    old: Option<&JobSpec>,
    publication: Option<Publication>,
) -> Result<Vec<TableInfo>> {
    let rules = table_rules(spec)?;
    let is_via_root = publication.is_none_or(|publication| publication.is_via_root);
    let listings = catalog::list(connection, spec, &rules, is_via_root)?;

    // A table counts as named if a snapshot of it is being requested.
    let mut named = BTreeSet::from_iter(rules.named_tables());
    named.extend(requested_tables(spec, old));
    let found = BTreeSet::from_iter(listings.iter().map(|table| table.name.as_str()));
    if let Some(name) = named.difference(&found).next() {
        return invalid(format!(
            "the database has no table {name:?}; names are exact, without quotes"
        ));
    }

    let oids = Vec::from_iter(listings.iter().map(|table| table.oid));
    let mut tables = catalog::describe(connection, spec, &oids)?;
    tables.retain(|table| named.contains(&*table.name()) || table.logging_fixes().is_empty());
    Ok(tables)
}

fn table_fixes(
    connection: &mut Connection,
    tables: &[TableInfo],
    user: &str,
) -> Result<Vec<String>> {
    let oids = Vec::from_iter(tables.iter().map(|table| table.layout.oid));
    let all_privileges: Vec<Privileges> = connection.query(&format!(
        r"SELECT oid::int8, has_schema_privilege(relnamespace, 'USAGE') AS may_use_schema,
              has_table_privilege(oid, 'SELECT') AS may_select,
              NOT row_security_active(oid) AS sees_all_rows
          FROM pg_class WHERE oid = ANY(ARRAY{oids:?}::oid[])"
    ))?;

    let mut fixes = Vec::new();
    for privileges in all_privileges {
        let Some(table) = tables
            .iter()
            .find(|table| table.layout.oid == privileges.oid)
        else {
            continue;
        };
        if !privileges.may_use_schema {
            let schema = escape_identifier(&table.schema);
            fixes.push(format!("GRANT USAGE ON SCHEMA {schema} TO {user};"));
        }
        if !privileges.may_select {
            fixes.push(format!("GRANT SELECT ON {} TO {user};", table.quoted));
        }
        if !privileges.sees_all_rows {
            fixes.push(format!(
                "ALTER ROLE {user} BYPASSRLS; -- a table has row security"
            ));
        }

        // A published table without an identity takes only inserts, which need none.
        if !(table.is_published && table.layout.key.is_empty()) {
            fixes.extend(table.logging_fixes());
        }
    }

    let mut seen = BTreeSet::new();
    fixes.retain(|fix| seen.insert(fix.clone()));
    Ok(fixes)
}

fn check_text_columns(spec: &JobSpec, tables: &[TableInfo]) -> Result<()> {
    let mut unknown = BTreeSet::from_iter(&settings(spec).text_columns);
    unknown.retain(|entry| !is_pattern(entry));
    for table in tables {
        for column in table.layout.columns.values() {
            if !table.layout.key.contains(&column.name) {
                unknown.remove(&format!("{}.{}", table.name(), column.name));
            }
        }
    }
    match unknown.first() {
        None => Ok(()),
        Some(name) => invalid(format!(
            "invalid text column {name}: expected SCHEMA.TABLE.COLUMN, in a captured table and \
             not in its key"
        )),
    }
}

/// Returns the statement that publishes the tables, unless they are published.
fn publication_statement(
    spec: &JobSpec,
    publication: Option<Publication>,
    tables: &[TableInfo],
    version: u32,
) -> Result<Option<String>> {
    let name = escape_identifier(&catalog::publication_name(spec));
    let unpublished = tables.iter().filter(|table| !table.is_published);
    let added = Vec::from_iter(unpublished.map(TableInfo::reference)).join(", ");

    let Some(publication) = publication else {
        let content = if added.is_empty() {
            String::new()
        } else {
            format!(" FOR TABLE {added}")
        };
        let mut options = "publish_via_partition_root".to_owned();
        if version >= GENERATED_COLUMNS_VERSION_MIN {
            options += ", publish_generated_columns = stored";
        }
        return Ok(Some(format!(
            "CREATE PUBLICATION {name}{content} WITH ({options});"
        )));
    };

    if !publication.has_all_operations {
        return invalid(format!(
            "publication {name} must publish inserts, updates, deletes and truncations; alter it, \
             or choose another name"
        ));
    }
    if let Some(table) = tables.iter().find(|table| table.is_filtered) {
        return invalid(format!(
            "publication {name} has a row filter or a column list for {}; remove that, or choose \
             another name",
            table.name()
        ));
    }
    if let Some(table) = tables.iter().find(|table| table.is_partitioned)
        && !publication.is_via_root
    {
        return invalid(format!(
            "publication {name} publishes the partitions of {} under their own names; capture \
             those, or set its publish_via_partition_root",
            table.name()
        ));
    }
    Ok((!added.is_empty()).then(|| format!("ALTER PUBLICATION {name} ADD TABLE {added};")))
}
