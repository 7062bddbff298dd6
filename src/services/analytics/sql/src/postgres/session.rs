//! An authenticated session: the simple and the extended query protocol.
//!
//! [`Session::run`] reads one message at a time. Both protocols run a statement in the same two
//! steps: `open` starts it and creates a portal, and `execute` sends the portal's rows or applies
//! its command. The simple protocol takes both steps for each statement of a `Query` message. The
//! extended protocol takes them at `Bind` and at `Execute`.
//!
//! A *portal* is PostgreSQL's term for a statement with its parameters and its unsent rows. The
//! unnamed statement and the unnamed portal are stored under the empty name.

use std::collections::HashMap;
use std::sync::Arc;

use datafusion::arrow::array::{RecordBatch, StringArray};
use pgwire::api::Type;
use pgwire::error::ErrorInfo;
use pgwire::messages::PgWireFrontendMessage as Request;
use pgwire::messages::data::{DataRow, NoData, ParameterDescription, RowDescription};
use pgwire::messages::extendedquery::{
    Bind, BindComplete, CloseComplete, Parse, ParseComplete, PortalSuspended,
    TARGET_TYPE_BYTE_STATEMENT,
};
use pgwire::messages::response::{
    CommandComplete, EmptyQueryResponse, NoticeResponse, ReadyForQuery, TransactionStatus,
};
use tailwater_service::{Caller, MemoryReservation, resize_memory};
use tokio::time::timeout_at;

use super::command::{self, Command, StatementText};
use super::portal::{
    Fields, Portal, PreparedStatement, ResultPart, StatementDescription, decode_types,
};
use super::settings::Settings;
use super::socket::MessageSocket;
use super::values::{describe_fields, encode_rows};
use crate::engine::QueryEngine;
use crate::error::{ErrorKind, QueryError, QueryResult};
use crate::worker::Task;

/// Limits on a session's prepared statements. The JDBC driver caches 256.
const STATEMENTS_MAX: usize = 512;
const STATEMENTS_BYTES_MAX: usize = 4 << 20;
const PORTALS_MAX: usize = 16;
const NAME_BYTES_MAX: usize = 256;

/// The state of a session. A transaction gives no isolation: each query sees its topics' current
/// offsets. It only keeps portals open until it ends.
pub(super) struct Session<'a> {
    engine: &'a Arc<QueryEngine>,
    caller: &'a Caller,
    socket: &'a mut MessageSocket,
    settings: Settings,
    statements: HashMap<String, PreparedStatement>,
    portals: HashMap<String, Portal>,
    /// The memory of the statements and portals.
    memory: Option<MemoryReservation>,
    transaction: TransactionStatus,
    /// The text to which the position of an error refers.
    current_text: StatementText,
}

fn unknown(kind: &str, name: &str) -> QueryError {
    ErrorKind::UnknownStatement.error(format!("{kind} \"{name}\" does not exist"))
}

fn type_oids(fields: Option<&Fields>) -> Vec<u32> {
    fields
        .iter()
        .flat_map(|fields| fields.iter())
        .map(|field| field.datatype().oid())
        .collect()
}

impl<'a> Session<'a> {
    pub(super) fn new(
        engine: &'a Arc<QueryEngine>,
        caller: &'a Caller,
        socket: &'a mut MessageSocket,
        settings: Settings,
    ) -> Self {
        Self {
            engine,
            caller,
            socket,
            settings,
            statements: HashMap::new(),
            portals: HashMap::new(),
            memory: None,
            transaction: TransactionStatus::Idle,
            current_text: StatementText::default(),
        }
    }

    /// Handles messages until the client terminates the session. An error is fatal.
    pub(super) async fn run(&mut self) -> QueryResult<()> {
        self.ready().await?;

        // After an error in the extended protocol, all messages up to the next Sync are ignored.
        let mut awaits_sync = false;
        loop {
            // Adjust the reservation to what the previous message has added or removed.
            self.reserve(0)?;
            match self.read_message().await? {
                Request::Terminate(_) => return Ok(()),
                Request::Sync(_) => {
                    awaits_sync = false;
                    self.ready().await?;
                }
                _ if awaits_sync => {}
                Request::Query(query) => {
                    if let Err(error) = self.simple_query(&query.query).await {
                        self.report(error).await?;
                    }
                    self.ready().await?;
                }
                request => {
                    if let Err(error) = self.extended_query(request).await {
                        self.report(error).await?;
                        awaits_sync = true;
                    }
                }
            }

            self.socket.flush_if_full().await?;
            tokio::task::consume_budget().await;
        }
    }

    /// Sets the session's memory reservation to the size of its statements and portals, plus
    /// `added_bytes` for one that is about to be added.
    fn reserve(&mut self, added_bytes: usize) -> QueryResult<()> {
        let statements = self
            .statements
            .values()
            .map(PreparedStatement::memory_bytes);
        let portals = self.portals.values().map(Portal::memory_bytes);
        let bytes = added_bytes + statements.chain(portals).sum::<usize>();

        resize_memory(&self.caller.principal(), &mut self.memory, bytes)?;
        Ok(())
    }

    /// Reads the next message. The query of an open portal is still running, so fail if the client
    /// stays idle beyond that query's time limit.
    async fn read_message(&mut self) -> QueryResult<Request> {
        let running = self
            .portals
            .values()
            .filter_map(|portal| portal.running.as_ref());
        let Some(deadline) = running.map(|query| query.deadline).min() else {
            return self.socket.read_message().await;
        };

        let expired = |_| {
            ErrorKind::TimeLimit
                .error("the result of a query was not fetched within its time limit")
        };
        timeout_at(deadline, self.socket.read_message())
            .await
            .map_err(expired)?
    }

    /// Tells the client that the session is ready for a query. Outside a transaction, this closes
    /// all portals.
    async fn ready(&mut self) -> QueryResult<()> {
        if self.transaction == TransactionStatus::Idle {
            self.portals.clear();
        }
        self.socket.queue(ReadyForQuery::new(self.transaction))?;
        self.socket.flush().await
    }

    /// Sends an error to the client, and fails the open transaction. A protocol error is returned
    /// instead, which ends the session.
    async fn report(&mut self, error: QueryError) -> QueryResult<()> {
        if error.kind == ErrorKind::Protocol {
            return Err(error);
        }

        self.portals.clear();
        self.transaction = self.transaction.to_error_state();
        let position = error
            .position
            .map(|position| self.current_text.character_at(position));
        self.socket.queue_error("ERROR", &error, position)?;
        self.socket.flush().await
    }

    /// Queues a warning. `01000` is the SQLSTATE of a generic warning.
    fn warn(&mut self, message: String) -> QueryResult<()> {
        self.socket.queue(NoticeResponse::from(ErrorInfo::new(
            "WARNING".to_owned(),
            "01000".to_owned(),
            message,
        )))
    }

    /// Splits a message into statements. The position of an error then refers to the whole message.
    fn split(&mut self, sql: &str) -> QueryResult<Vec<StatementText>> {
        self.current_text = StatementText {
            sql: sql.into(),
            ..StatementText::default()
        };
        command::split(sql)
    }

    async fn simple_query(&mut self, sql: &str) -> QueryResult<()> {
        for text in self.split(sql)? {
            let no_parameters = Bind::new(None, None, Vec::new(), Vec::new(), Vec::new());
            let mut portal = self
                .open(PreparedStatement::new(text, &[]), no_parameters)
                .await?;
            if portal.fields.is_some() {
                self.send_description(portal.fields.as_ref(), None)?;
            }
            self.execute(&mut portal, usize::MAX).await?;
        }
        Ok(())
    }

    async fn extended_query(&mut self, request: Request) -> QueryResult<()> {
        match request {
            Request::Parse(parse) => self.prepare(parse),
            Request::Bind(bind) => self.bind(bind).await,
            Request::Describe(describe) => {
                let name = describe.name.unwrap_or_default();
                if describe.target_type == TARGET_TYPE_BYTE_STATEMENT {
                    return self.describe_statement(name).await;
                }
                let portal = self
                    .portals
                    .get(&name)
                    .ok_or_else(|| unknown("portal", &name))?;
                self.send_description(
                    portal.fields.clone().as_ref(),
                    portal.statement_name.clone(),
                )
            }
            Request::Execute(execute) => {
                let name = execute.name.unwrap_or_default();
                let mut portal = self
                    .portals
                    .remove(&name)
                    .ok_or_else(|| unknown("portal", &name))?;
                self.check_described_types(&mut portal)?;

                // A limit of 0 means all rows.
                let rows_max = if execute.max_rows > 0 {
                    execute.max_rows as usize
                } else {
                    usize::MAX
                };
                self.execute(&mut portal, rows_max).await?;
                self.portals.insert(name, portal);
                Ok(())
            }
            Request::Close(close) => {
                let name = close.name.unwrap_or_default();
                match close.target_type {
                    TARGET_TYPE_BYTE_STATEMENT => drop(self.statements.remove(&name)),
                    _ => drop(self.portals.remove(&name)),
                }
                self.socket.queue(CloseComplete::new())
            }
            Request::Flush(_) => self.socket.flush().await,
            _ => Err(ErrorKind::Protocol.error("unexpected message")),
        }
    }

    /// Handles `Parse`.
    fn prepare(&mut self, parse: Parse) -> QueryResult<()> {
        let Ok([text]) = <[_; 1]>::try_from(self.split(&parse.query)?) else {
            return Err(ErrorKind::Syntax
                .error("cannot insert multiple commands into a prepared statement"));
        };

        let name = parse.name.unwrap_or_default();
        let statement = PreparedStatement::new(text, &parse.type_oids);

        // The new statement replaces any statement of the same name, which does not count towards
        // the limits.
        self.statements.remove(&name);
        let bytes: usize = self
            .statements
            .values()
            .chain([&statement])
            .map(PreparedStatement::memory_bytes)
            .sum();
        if self.statements.len() >= STATEMENTS_MAX
            || bytes > STATEMENTS_BYTES_MAX
            || name.len() > NAME_BYTES_MAX
        {
            return Err(ErrorKind::Busy.error(format!(
                "a session can have {STATEMENTS_MAX} prepared statements of \
                 {STATEMENTS_BYTES_MAX} bytes in total, with names of up to {NAME_BYTES_MAX} bytes"
            )));
        }

        self.reserve(statement.memory_bytes())?;
        self.statements.insert(name, statement);
        self.socket.queue(ParseComplete::new())
    }

    fn statement(&self, name: &str) -> QueryResult<PreparedStatement> {
        self.statements
            .get(name)
            .cloned()
            .ok_or_else(|| unknown("prepared statement", name))
    }

    /// Handles `Bind`.
    async fn bind(&mut self, mut bind: Bind) -> QueryResult<()> {
        let name = bind.portal_name.take().unwrap_or_default();
        let statement_name = bind.statement_name.take().unwrap_or_default();
        self.portals.remove(&name);
        if self.portals.len() >= PORTALS_MAX || name.len() > NAME_BYTES_MAX {
            return Err(ErrorKind::Busy.error(format!(
                "a session can have {PORTALS_MAX} open portals, with names of up to \
                 {NAME_BYTES_MAX} bytes"
            )));
        }

        let portal = self.open(self.statement(&statement_name)?, bind).await?;
        self.reserve(portal.memory_bytes())?;
        self.portals.insert(
            name,
            Portal {
                statement_name: Some(statement_name),
                ..portal
            },
        );
        self.socket.queue(BindComplete::new())
    }

    /// Handles `Describe` for a prepared statement: sends the types of its parameters, and its
    /// fields.
    async fn describe_statement(&mut self, name: String) -> QueryResult<()> {
        let mut statement = self.statement(&name)?;
        self.current_text = statement.text.clone();
        let fields = match &statement.text.command {
            Command::Query => {
                let work = self.engine.run(
                    self.caller.clone(),
                    Task::DescribeStatement(statement.task(None)),
                );
                let description: StatementDescription = self.socket.interruptible(work).await?;
                statement.parameter_types = decode_types(description.parameter_oids);
                Some(description.fields.decode())
            }
            Command::Show(setting) => self.show(setting, &[])?.fields,
            _ => None,
        };

        let oids = statement
            .parameter_types
            .iter()
            .map(|pg_type| pg_type.as_ref().unwrap_or(&Type::TEXT).oid());
        self.socket
            .queue(ParameterDescription::new(oids.collect()))?;
        self.statements.insert(name.clone(), statement);
        self.send_description(fields.as_ref(), Some(name))
    }

    /// Sends the fields of a result, and remembers their types in the prepared statement.
    fn send_description(
        &mut self,
        fields: Option<&Fields>,
        statement_name: Option<String>,
    ) -> QueryResult<()> {
        if let Some(statement) = statement_name.and_then(|name| self.statements.get_mut(&name)) {
            statement.described_types = Some(type_oids(fields));
        }
        match fields {
            Some(fields) => self
                .socket
                .queue(RowDescription::new(fields.iter().map(Into::into).collect())),
            None => self.socket.queue(NoData::new()),
        }
    }

    /// Fails if a topic's columns have changed since the client last asked for the statement's
    /// fields.
    fn check_described_types(&self, portal: &mut Portal) -> QueryResult<()> {
        let statement = portal
            .statement_name
            .take()
            .and_then(|name| self.statements.get(&name));
        match statement.and_then(|statement| statement.described_types.as_ref()) {
            Some(described) if *described != type_oids(portal.fields.as_ref()) => {
                Err(ErrorKind::ResultChanged
                    .error("the columns of the result have changed; prepare the statement again"))
            }
            _ => Ok(()),
        }
    }

    /// Returns a portal with the single row of `SHOW`.
    fn show(&self, setting: &str, format_codes: &[i16]) -> QueryResult<Portal> {
        let batch = RecordBatch::try_from_iter([(
            setting,
            Arc::new(StringArray::from(vec![self.settings.get(setting)?])) as _,
        )])?;
        let fields = describe_fields(&batch.schema(), format_codes)?;
        Ok(Portal {
            rows: encode_rows(&fields, &batch)?.into(),
            fields: Some(fields),
            ..Portal::default()
        })
    }

    /// Creates a portal. A query starts at once, because its fields are known only after planning.
    async fn open(&mut self, statement: PreparedStatement, bind: Bind) -> QueryResult<Portal> {
        let text = statement.text.clone();
        self.current_text = text.clone();

        if self.transaction == TransactionStatus::Error
            && !matches!(
                text.command,
                Command::Commit | Command::Rollback | Command::RollbackToSavepoint | Command::Empty
            )
        {
            return Err(ErrorKind::FailedTransaction.error(
                "current transaction is aborted, commands ignored until end of transaction block",
            ));
        }

        let expected = statement.parameter_types.len();
        let given = bind.parameters.len();
        if expected != given {
            return Err(ErrorKind::InvalidQuery.error(format!(
                "the statement has {expected} parameters, but {given} were given"
            )));
        }

        let portal = match &text.command {
            Command::Show(setting) => self.show(setting, &bind.result_column_format_codes)?,
            Command::Query => {
                let task = Task::ExecuteStatement(statement.task(Some(bind)));
                let starting = self
                    .engine
                    .start(self.caller.clone(), self.settings.options, task);
                let mut running = self.socket.interruptible(starting).await?;
                let Some(ResultPart::Fields(fields)) =
                    self.socket.interruptible(running.next()).await?
                else {
                    unreachable!("a result starts with its fields");
                };
                Portal {
                    fields: Some(fields.decode()),
                    running: Some(running),
                    ..Portal::default()
                }
            }
            _ => Portal::default(),
        };
        Ok(Portal { text, ..portal })
    }

    /// Sends up to `rows_max` rows of a portal, or applies its command and sends the command tag.
    async fn execute(&mut self, portal: &mut Portal, rows_max: usize) -> QueryResult<()> {
        let tag = match &portal.text.command {
            Command::Empty => return self.socket.queue(EmptyQueryResponse::new()),
            Command::Query | Command::Show(_) => return self.send_rows(portal, rows_max).await,
            Command::Begin => {
                self.transaction = TransactionStatus::Transaction;
                "BEGIN"
            }
            end @ (Command::Commit | Command::Rollback) => {
                self.portals.clear();
                let has_failed = self.transaction == TransactionStatus::Error;
                self.transaction = TransactionStatus::Idle;
                if has_failed || *end == Command::Rollback {
                    "ROLLBACK"
                } else {
                    "COMMIT"
                }
            }
            Command::RollbackToSavepoint => {
                if self.transaction == TransactionStatus::Idle {
                    return Err(ErrorKind::InvalidQuery
                        .error("ROLLBACK TO SAVEPOINT can only be used in transaction blocks"));
                }
                self.transaction = TransactionStatus::Transaction;
                "ROLLBACK"
            }
            Command::CloseAll => {
                self.portals.clear();
                "CLOSE CURSOR ALL"
            }
            Command::WithoutEffect(tag) => tag,
            Command::ChangeView(_) if self.transaction != TransactionStatus::Idle => {
                return Err(ErrorKind::Unsupported.error(
                    "a view cannot be created or dropped inside a transaction block; use \
                     autocommit",
                ));
            }
            Command::ChangeView(statement) => {
                let tag =
                    Box::pin(statement.execute(&self.engine.config.jobs, self.caller)).await?;
                for warning in statement.warnings(&self.engine.config.jobs) {
                    self.warn(warning)?;
                }
                tag
            }
            Command::Set(name, value) => {
                if let Some(warning) = self.settings.set(name, value.as_deref())? {
                    self.warn(warning)?;
                }
                "SET"
            }
            Command::Deallocate(Some(name)) => {
                self.statements
                    .remove(name)
                    .ok_or_else(|| unknown("prepared statement", name))?;
                "DEALLOCATE"
            }
            Command::Deallocate(None) => {
                self.statements.clear();
                "DEALLOCATE ALL"
            }
            Command::DiscardAll => {
                self.statements.clear();
                self.settings.set("all", None)?;
                "DISCARD ALL"
            }
        };
        self.socket.queue(CommandComplete::new(tag.to_owned()))
    }

    /// Sends rows until the result ends, or suspends the portal after `rows_max` rows.
    async fn send_rows(&mut self, portal: &mut Portal, rows_max: usize) -> QueryResult<()> {
        let mut sent = 0;
        while sent < rows_max {
            if let Some(row) = portal.rows.pop_front() {
                self.socket.queue(row)?;
                self.socket.flush_if_full().await?;
                sent += 1;
                continue;
            }

            // The buffered rows are sent. Get more from the query, unless it has ended.
            let Some(running) = &mut portal.running else {
                return self
                    .socket
                    .queue(CommandComplete::new(format!("SELECT {sent}")));
            };
            if let Some(ResultPart::Rows(rows)) = self.socket.interruptible(running.next()).await? {
                portal.rows = rows
                    .into_iter()
                    .map(|(count, data)| DataRow::new(data[..].into(), count))
                    .collect();
                continue;
            }

            // The query has just ended.
            let skipped = running.statistics().records_skipped;
            portal.running = None;
            if skipped > 0 {
                self.warn(format!("invalid records skipped: {skipped}"))?;
            }
        }
        self.socket.queue(PortalSuspended::new())
    }
}
