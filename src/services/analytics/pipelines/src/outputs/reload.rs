//! Applies the *reload* of a captured table to a PostgreSQL table, without ever emptying it.
//!
//! The records between a reload's two markers make up the whole source table. They are upserted as
//! usual, and their keys are noted in the table `tailwater_reloads`. The end marker then deletes
//! the rows whose keys are not there.
//!
//! The notes are committed together with the rows, so a reload continues after a restart. A note
//! with an empty key says that a reload is in progress.

use postgres_protocol::escape::{escape_identifier, escape_literal};
use tailwater_cdc::PostgresConnection;
use tailwater_jobs::JobError;
use uuid::Uuid;

use super::statements::StatementBuilder;
use crate::Result;

/// The keys that one pipeline has written in its current reload.
pub(super) struct ReloadedKeys {
    /// The quoted name of `tailwater_reloads`.
    notes: String,
    pipeline: Uuid,
    is_reloading: bool,
}

/// Returns an expression for the text of the primary key of the row `target`.
fn key_text(table: &StatementBuilder) -> String {
    let primary = table.columns.iter().filter(|column| column.is_key);
    let names = primary.map(|column| format!("target.{}", escape_identifier(&column.name)));
    format!("ROW({})::text", Vec::from_iter(names).join(","))
}

impl ReloadedKeys {
    /// Creates the state of a pipeline that has not started. `notes` is a quoted table name.
    pub(super) fn new(notes: String) -> Self {
        Self {
            notes,
            pipeline: Uuid::nil(),
            is_reloading: false,
        }
    }

    /// Finds out whether the pipeline has stopped in the middle of a reload.
    pub(super) fn load(
        &mut self,
        connection: &mut PostgresConnection,
        pipeline: Uuid,
    ) -> Result<()> {
        self.pipeline = pipeline;
        self.is_reloading = self.has_notes_table(connection)?
            && connection.value::<bool>(&format!(
                "EXISTS (SELECT FROM {} WHERE pipeline = '{pipeline}')",
                self.notes
            ))?;
        Ok(())
    }

    fn has_notes_table(&self, connection: &mut PostgresConnection) -> Result<bool> {
        let name = escape_literal(&self.notes);
        connection.value(&format!("to_regclass({name}) IS NOT NULL"))
    }

    /// Starts a reload, and abandons an unfinished one.
    pub(super) fn start(&mut self, connection: &mut PostgresConnection) -> Result<()> {
        let Self {
            notes, pipeline, ..
        } = &*self;
        if !self.has_notes_table(connection)? {
            let create = format!(
                "CREATE TABLE {notes} (pipeline uuid, key text, PRIMARY KEY (pipeline, key))"
            );
            connection.execute(&create).map_err(|error| {
                JobError::Unavailable(format!(
                    "{error}; run `{create}`, and grant SELECT, INSERT and DELETE on it"
                ))
            })?;
        }

        connection.execute(&format!(
            "DELETE FROM {notes} WHERE pipeline = '{pipeline}';
             INSERT INTO {notes} VALUES ('{pipeline}', '')"
        ))?;
        self.is_reloading = true;
        Ok(())
    }

    /// Returns the statement that notes the rows with these keys, each given as an SQL condition.
    /// Outside a reload it is empty.
    pub(super) fn note(&self, table: &StatementBuilder, keys: &[String]) -> String {
        if !self.is_reloading || keys.is_empty() {
            return String::new();
        }
        format!(
            "INSERT INTO {} SELECT '{}', {} FROM {} AS target WHERE {} ON CONFLICT DO NOTHING;",
            self.notes,
            self.pipeline,
            key_text(table),
            table.table,
            keys.join(" OR ")
        )
    }

    /// Ends a reload, and deletes the rows that it has not written. Without a start, it is unknown
    /// which rows those are, so nothing is deleted.
    pub(super) fn finish(
        &mut self,
        connection: &mut PostgresConnection,
        table: &StatementBuilder,
    ) -> Result<()> {
        if !std::mem::take(&mut self.is_reloading) {
            return Ok(());
        }

        let Self {
            notes, pipeline, ..
        } = &*self;
        connection.execute(&format!(
            "DELETE FROM {} AS target
             WHERE NOT EXISTS (SELECT FROM {notes} AS note
                               WHERE note.pipeline = '{pipeline}' AND note.key = {});
             DELETE FROM {notes} WHERE pipeline = '{pipeline}'",
            table.table,
            key_text(table)
        ))?;
        Ok(())
    }
}
