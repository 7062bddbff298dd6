//! The pipeline output that applies records to a PostgreSQL table, exactly once.
//!
//! The pipeline's offset is stored in the same database, in the table `tailwater_offsets`, and is
//! committed with the rows. That also fences any other *instance*, or process of the analytics
//! service, that still runs the pipeline.
//!
//! A batch runs as one PL/pgSQL block with an exception handler. If a record is at fault, the
//! handler undoes only that block and reports the reason, so the transaction keeps the earlier
//! batches.
//!
//! **Invariant:** each transaction first locks the pipeline's row of `tailwater_offsets` and checks
//! its offset, and it moves that offset past the records that it has applied.

use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde_json::{Value, json};
use tailwater_analytics_api::{CdcSpec, Marker, PostgresMode, PostgresOutput};
use tailwater_cdc::{PostgresConnection, PostgresDatabase};
use tailwater_client::Record;
use tailwater_jobs::{JobError, Secrets};
use tailwater_source::{RegistryClient, SourceError, marker_of};
use uuid::Uuid;

use super::BATCH_RECORDS_MAX;
use super::reload::ReloadedKeys;
use super::statements::{Batch, StatementBuilder};
use crate::{Output, Result, Written, invalid};

/// The settings of the connection.
///
/// - The CDC client connects with only `pg_catalog` in the search path, but triggers expect the
///   usual path.
/// - It also turns `row_security` off, which fails every statement that a policy would apply to.
/// - The timeouts release the locks of an instance that is gone.
/// - With `synchronous_commit` off, a crash of the server could lose rows that the pipeline has
///   reported as committed. Any other value waits at least for the server's disk, and is kept.
const SETTINGS: &str = r#"
    SET search_path = "$user", public;
    SET row_security = on;
    SET statement_timeout = '25s';
    SET idle_in_transaction_session_timeout = '60s';
    SELECT set_config('synchronous_commit', 'on', false)
    WHERE current_setting('synchronous_commit') = 'off'"#;

/// A regular expression for the SQLSTATEs of failures of the server, the transaction or the role. A
/// type or a trigger can reject a record with any other. Two characters match a whole class.
const SERVER_ERRORS: &str = concat!(
    "^(",     // The code starts with one of:
    "08|",    // connection_exception
    "25|",    // invalid_transaction_state
    "28|",    // invalid_authorization_specification
    "40|",    // transaction_rollback
    "53|",    // insufficient_resources
    "55|",    // object_not_in_prerequisite_state
    "57|",    // operator_intervention
    "58|",    // system_error
    "72|",    // snapshot_too_old
    "F0|",    // config_file_error
    "HV|",    // fdw_error
    "XX001|", // data_corrupted
    "XX002|", // index_corrupted
    "42501",  // insufficient_privilege
    ")",
);

/// A regular expression for the SQLSTATEs of missing or wrong definitions, which a record can cause
/// only with a type such as `regclass`.
const DEFINITION_ERRORS: &str = concat!(
    "^(",      // The code starts with one of:
    "3F|",     // invalid_schema_name
    "42",      // syntax_error_or_access_rule_violation, except for:
    "(?!601)", // syntax_error, which a malformed value of a type such as `tsquery` causes
    "(?!501)", // insufficient_privilege, which is in `SERVER_ERRORS`
    ")",
);

pub(super) struct PostgresTable {
    connection: PostgresConnection,
    statements: StatementBuilder,
    /// The quoted name of `tailwater_offsets`.
    offsets: String,
    reloaded: ReloadedKeys,
    id: Uuid,
    /// The offset that this instance expects in `tailwater_offsets`.
    committed: i64,
    is_in_transaction: bool,
}

impl PostgresTable {
    pub(super) fn new(
        spec: &PostgresOutput,
        capture: Option<&CdcSpec>,
        secrets: &Secrets,
        registry: Option<RegistryClient>,
    ) -> Result<Self> {
        let Some((schema, table)) = spec.table.split_once('.') else {
            return invalid(format!(
                "name table {0} with its schema, such as public.{0}",
                spec.table
            ));
        };

        // Reuse the PostgreSQL client of CDC jobs, which takes its login in the form of a CDC job's
        // settings.
        let login = json!({"postgres": spec.url, "password_secret": spec.password_secret, "ca_secret": spec.ca_secret, "tables": []});
        let login =
            serde_json::from_value(login).expect("a capture's other settings have defaults");
        let qualified = |name| format!("{}.{}", escape_identifier(schema), escape_identifier(name));
        let mut output = Self {
            connection: PostgresDatabase::new(&login, secrets)?.connect()?,
            statements: StatementBuilder::new(
                qualified(table),
                spec.mode,
                capture.cloned(),
                registry,
            ),
            offsets: qualified("tailwater_offsets"),
            reloaded: ReloadedKeys::new(qualified("tailwater_reloads")),
            id: Uuid::nil(),
            committed: 0,
            is_in_transaction: false,
        };

        output.connection.execute(SETTINGS)?;
        output.load_columns()?;
        output.create_offsets_table()?;
        Ok(output)
    }

    /// Creates `tailwater_offsets` if it is missing.
    fn create_offsets_table(&mut self) -> Result<()> {
        // Look first, because even with IF NOT EXISTS the statement needs the permission to create
        // tables.
        let offsets = &self.offsets;
        let is_missing: bool = self
            .connection
            .value(&format!("to_regclass({}) IS NULL", escape_literal(offsets)))?;
        if is_missing {
            let create = format!(
                "CREATE TABLE IF NOT EXISTS {offsets} (pipeline uuid PRIMARY KEY, next_offset \
                 bigint NOT NULL)"
            );
            self.connection.execute(&create).map_err(|error| {
                JobError::Unavailable(format!(
                    "{error}; run `{create}`, and grant SELECT, INSERT and UPDATE on it"
                ))
            })?;
        }
        Ok(())
    }

    /// Reads the table's columns from the catalog, and checks that they suit the mode.
    fn load_columns(&mut self) -> Result<()> {
        let StatementBuilder {
            table,
            mode,
            columns,
            ..
        } = &mut self.statements;

        // The query joins three types for each column. `own` is the declared type. `base` is the
        // type that `own` is based on if it is a domain, and otherwise `own`. `item` is the element
        // type of `base` if that is an array, and otherwise `base`. A domain has the output
        // function and the category of its base type.
        *columns = self.connection.query(&format!(
            "SELECT attname AS name,
                    attgenerated <> '' AS is_generated,
                    attidentity = 'a' AS is_identity,
                    own.typcategory = 'A' AS is_array,
                    item.typoutput::text AS output_function,
                    item.typcategory IN ('D', 'T') AS is_time,
                    EXISTS (SELECT FROM pg_constraint
                            WHERE conrelid = attrelid AND contype = 'p' AND attnum = ANY (conkey))
                        AS is_key,
                    EXISTS (SELECT FROM pg_constraint
                            WHERE conrelid = attrelid AND contype = 'p' AND condeferrable)
                        AS is_key_deferrable
             FROM pg_attribute
             JOIN pg_type own ON own.oid = atttypid
             JOIN pg_type base ON base.oid = coalesce(nullif(own.typbasetype, 0), own.oid)
             JOIN pg_type item ON item.oid = CASE WHEN base.typcategory = 'A' AND base.typelem <> 0
                                                  THEN base.typelem
                                                  ELSE base.oid END
             WHERE attrelid = to_regclass({}) AND attnum > 0 AND NOT attisdropped
             ORDER BY attnum",
            escape_literal(table)
        ))?;

        if columns.is_empty() {
            invalid(format!("table {table} does not exist: create it first"))
        } else if *mode == PostgresMode::Upsert && !columns.iter().any(|column| column.is_key) {
            invalid(format!(
                "table {table} has no primary key, which the mode upsert needs"
            ))
        } else if *mode == PostgresMode::Upsert && columns[0].is_key_deferrable {
            invalid(format!(
                "table {table} has a deferrable primary key: the mode upsert needs one that is \
                 NOT DEFERRABLE"
            ))
        } else {
            Ok(())
        }
    }

    /// Locks the pipeline's row of `tailwater_offsets`, and returns its offset.
    fn lock_offset(&mut self) -> Result<Value> {
        self.connection.value(&format!(
            "(SELECT next_offset FROM {} WHERE pipeline = '{}' FOR UPDATE)",
            self.offsets, self.id
        ))
    }

    /// Begins a transaction unless one is open. Fails if another instance has committed meanwhile.
    fn begin(&mut self) -> Result<()> {
        if self.is_in_transaction {
            return Ok(());
        }
        self.is_in_transaction = true;

        // Check all constraints at once. A deferred one would fail the commit without naming a
        // record.
        self.connection
            .execute("BEGIN; SET CONSTRAINTS ALL IMMEDIATE")?;
        if self.lock_offset()? != self.committed {
            return Err(JobError::Unavailable(format!(
                "another instance has moved the offset in {}",
                self.offsets
            )));
        }

        // The table may have been altered since the last transaction.
        self.load_columns()
    }
}

/// Checks that a table is empty, so that change data capture (CDC) can make it the copy of a source
/// table. The capture begins with a snapshot that writes the source's rows but deletes none, so any
/// other row would stay in the copy.
pub(crate) fn check_empty(spec: &PostgresOutput, secrets: &Secrets) -> Result<()> {
    let mut output = PostgresTable::new(spec, None, secrets, None)?;
    let table = &output.statements.table;
    if output
        .connection
        .value(&format!("EXISTS (SELECT FROM {table})"))?
    {
        return invalid(format!(
            "table {table} has rows, and those that the source lacks would stay: use a new table, \
             or first run `TRUNCATE {table}`"
        ));
    }
    Ok(())
}

impl Output for PostgresTable {
    fn start(&mut self, id: Uuid) -> Result<Option<i64>> {
        self.id = id;
        // End the connections of earlier instances, because a suspended one may hold the lock.
        self.connection.execute(&format!(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity
             WHERE application_name = 'tailwater-{id}' AND usename = current_user;
             SET application_name = 'tailwater-{id}';
             INSERT INTO {} VALUES ('{id}', 0) ON CONFLICT DO NOTHING",
            self.offsets
        ))?;

        let stored = self.lock_offset()?.as_i64().filter(|offset| *offset >= 0);
        let Some(offset) = stored else {
            return Err(JobError::Fatal(format!(
                "{} has no valid offset for pipeline {id}",
                self.offsets
            )));
        };
        self.committed = offset;
        self.reloaded.load(&mut self.connection, id)?;
        Ok(Some(self.committed))
    }

    fn records_max(&self) -> usize {
        BATCH_RECORDS_MAX
    }

    fn write(&mut self, records: &[Record]) -> Result<Written> {
        self.begin()?;
        if let Some(marker) = marker_of(&records[0])? {
            match marker {
                Marker::ReloadStart => self.reloaded.start(&mut self.connection)?,
                Marker::ReloadEnd => self
                    .reloaded
                    .finish(&mut self.connection, &self.statements)?,
                Marker::Columns(_) => {}
            }
            return Ok(Written::Records(1));
        }

        let Batch {
            mut statements,
            count,
            upserted,
        } = match self.statements.build(records) {
            Err(SourceError::Undecodable(reason)) => return Ok(Written::Rejected(reason)),
            other => other?,
        };
        statements += &self.reloaded.note(&self.statements, &upserted);

        // A missing object can be a record's fault only if a column has a type such as `regclass`,
        // whose values are the names of objects.
        let has_object_name_column = self
            .statements
            .columns
            .iter()
            .any(|column| column.output_function.starts_with("reg"));

        // The handler raises again the errors that are not a record's fault. For the others it
        // leaves the reason in a setting, because a block cannot return a value.
        //
        // - `use_column` lets a column have the name of a PL/pgSQL variable, such as `found`.
        // - `OTHERS` does not include `assert_failure`, with which a trigger may reject a record.
        // - A row that violates a row-level security policy is the record's fault, but has the same
        //   SQLSTATE as a missing privilege. Only the message tells the two apart.
        let block = format!(
            "#variable_conflict use_column
             BEGIN
                 {statements}
                 PERFORM set_config('tailwater.rejection', '', true);
             EXCEPTION WHEN OTHERS OR assert_failure THEN
                 IF (SQLSTATE ~ '{SERVER_ERRORS}' AND SQLERRM !~ 'violates row-level security')
                    OR (SQLSTATE ~ '{DEFINITION_ERRORS}' AND NOT {has_object_name_column})
                 THEN
                     RAISE;
                 END IF;
                 PERFORM set_config('tailwater.rejection',
                                    'PostgreSQL: ' || left(SQLERRM, 500), true);
             END"
        );
        self.connection
            .execute(&format!("DO {}", escape_literal(&block)))?;

        let reason: String = self
            .connection
            .value("current_setting('tailwater.rejection')")?;
        Ok(if reason.is_empty() {
            Written::Records(count)
        } else {
            Written::Rejected(reason)
        })
    }

    fn commit(&mut self, offset: i64) -> Result<()> {
        self.begin()?;
        self.connection.execute(&format!(
            "UPDATE {} SET next_offset = {offset} WHERE pipeline = '{}'; COMMIT",
            self.offsets, self.id
        ))?;
        self.committed = offset;
        self.is_in_transaction = false;
        Ok(())
    }
}
