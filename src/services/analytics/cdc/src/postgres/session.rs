//! What all parts of a running capture share.

use std::time::Duration;

use tailwater_analytics_api::{JobSpec, TableRules};
use tailwater_jobs::{JobError, ProcessorContext};

use super::catalog::{self, TableInfo};
use super::connection::Connection;
use super::database::{Database, Primary};
use super::rows::Origin;
use super::slot;
use super::types::TypeCache;
use super::visibility::UnseenTransactions;
use crate::Result;
use crate::job_type::settings;
use crate::topic::TopicWriter;

/// How long a statement of the capture waits for a table's lock. The stream waits meanwhile.
const LOCK_TIMEOUT: &str = "100ms";
/// How long the stream waits for the catalog to show the transaction that it is reading.
const CATALOG_PATIENCE: Duration = Duration::from_secs(5);

/// A worker's settings, its connections for queries, and the writer of its topics.
pub(super) struct Session {
    pub(super) spec: JobSpec,
    pub(super) rules: TableRules,
    pub(super) slot: String,
    pub(super) primary: Primary,
    /// The connection for queries of the catalog, whose failure ends the worker.
    pub(super) control: Connection,
    /// An idle connection for statements whose failure concerns only one table.
    spare: Option<Connection>,
    pub(super) unseen: UnseenTransactions,
    pub(super) types: TypeCache,
    pub(super) writer: TopicWriter,
}

impl Session {
    pub(super) fn open(context: &ProcessorContext) -> Result<Self> {
        let spec = context.setup.spec.clone();
        let database = Database::new(settings(&spec), &context.setup.secrets)?;
        let (primary, control) = database.find_primary()?;
        Ok(Self {
            rules: table_rules(&spec)?,
            slot: slot::slot_name(&spec, context.setup.id),
            primary,
            control,
            spare: None,
            unseen: UnseenTransactions::default(),
            types: TypeCache::default(),
            writer: TopicWriter::new(context, Origin::schema())?,
            spec,
        })
    }

    /// Returns a connection for statements that may fail. Give it back unless one has.
    pub(super) fn take_connection(&mut self) -> Result<Connection> {
        if let Some(connection) = self.spare.take() {
            return Ok(connection);
        }

        // With the slot's name, the next worker ends this session and releases its locks.
        let mut connection = self.primary.connect(&self.slot)?;
        connection.execute(&format!("SET lock_timeout = '{LOCK_TIMEOUT}'"))?;
        Ok(connection)
    }

    pub(super) fn give_back(&mut self, connection: Connection) {
        self.spare = Some(connection);
    }

    /// Runs statements that may fail, on a connection of their own.
    pub(super) fn attempt<T>(
        &mut self,
        statements: impl FnOnce(&mut Connection) -> Result<T>,
    ) -> Result<T> {
        let mut connection = self.take_connection()?;
        let result = statements(&mut connection)?;
        self.give_back(connection);
        Ok(result)
    }

    /// Describes a table as it is now, which is not before the stream's transaction. Returns `None`
    /// if the table has been dropped.
    pub(super) fn describe(&mut self, oid: u32) -> Result<Option<TableInfo>> {
        let point = self
            .unseen
            .begin_read(&mut self.control, "", CATALOG_PATIENCE)?;
        let mut tables = catalog::describe(&mut self.control, &self.spec, &[oid])?;
        if point.is_some() {
            self.control.execute("COMMIT")?;
        }
        Ok(tables.pop())
    }
}

pub(super) fn table_rules(spec: &JobSpec) -> Result<TableRules> {
    TableRules::new(&spec.name, settings(spec))
        .map_err(|error| JobError::Invalid(error.to_string()))
}
