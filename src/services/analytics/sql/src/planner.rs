//! Planning and execution of a statement with DataFusion.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::{Arc, LazyLock};

use datafusion::arrow::array::AsArray;
use datafusion::arrow::datatypes::{Schema, SchemaRef};
use datafusion::catalog::{
    CatalogProvider, CatalogProviderList, MemoryCatalogProvider, MemoryCatalogProviderList,
    MemorySchemaProvider,
};
use datafusion::common::{Result, ScalarValue, TableReference};
use datafusion::datasource::provider_as_source;
use datafusion::execution::disk_manager::{DiskManagerBuilder, DiskManagerMode};
use datafusion::execution::object_store::ObjectStoreUrl;
use datafusion::execution::runtime_env::RuntimeEnvBuilder;
use datafusion::execution::{SendableRecordBatchStream, SessionState, SessionStateBuilder};
use datafusion::logical_expr::{
    ColumnarValue, LogicalPlan, LogicalPlanBuilder, ScalarUDF, Volatility, create_udf,
};
use datafusion::physical_plan::execute_stream;
use datafusion::prelude::{SQLOptions, SessionConfig, SessionContext};
use datafusion::sql::parser::Statement as DataFusionStatement;
use datafusion::sql::planner::object_name_to_table_reference;
use datafusion::sql::sqlparser::ast::{
    Expr, ObjectName, Spanned, Statement, TableFactor, Value, Visit, Visitor, visit_expressions_mut,
};
use datafusion::sql::sqlparser::tokenizer::Location;
use datafusion_pg_catalog::pg_catalog::context::EmptyContextProvider;
use datafusion_pg_catalog::setup_pg_catalog;
use datafusion_pg_catalog::sql::PostgresCompatibilityParser;
use datafusion_pg_catalog::sql::rules::{
    FixVersionColumnName, SqlStatementRewriteRule, StripCallableQualifier,
};
use futures_util::TryStreamExt as _;
use tailwater_service::lock;

use crate::catalog::{DATABASE, SCHEMA, TopicCatalog};
use crate::error::{ErrorKind, QueryResult};
use crate::pg_catalog::{self, INFORMATION_SCHEMA, PG_CATALOG, PgCatalog, TableListing};
use crate::postgres::SERVER_VERSION;
use crate::query::{BATCH_ROWS, QueryContext};
use crate::sample_dependence::{self, FieldReferences};
use crate::tables::{LatestFunction, SearchFunction};
use crate::worker::WorkerMessage;
use crate::{corrections, dialect, formats, parser, position, streaming};

/// The functions and settings that every query starts with.
static TEMPLATE: LazyLock<SessionState> =
    LazyLock::new(|| template().expect("the session has the catalog that it is given"));

fn template() -> Result<SessionState> {
    let mut config = SessionConfig::new()
        .with_default_catalog_and_schema(DATABASE, SCHEMA)
        .with_batch_size(BATCH_ROWS)
        // Scans are parallel already, and small ones stay in offset order this way.
        .with_round_robin_repartition(false)
        .with_sort_spill_reservation_bytes(0);
    let options = config.options_mut();
    options.execution.time_zone = Some("+00:00".to_owned());
    options.sql_parser.collect_spans = true;
    options.sql_parser.parse_float_as_decimal = true;
    options.sql_parser.map_string_types_to_utf8view = false;
    // As in PostgreSQL, a LIMIT on a sorted subquery returns its first rows.
    options.sql_parser.enable_subquery_sort_elimination = false;
    // It allocates for the whole LIMIT up front.
    options.optimizer.enable_topk_aggregation = false;
    // It moves the access to a field of an element before `unnest`.
    options.optimizer.enable_leaf_expression_pushdown = false;
    let context = SessionContext::new_with_config(config);
    setup_pg_catalog(&context, DATABASE, EmptyContextProvider).map_err(|error| *error)?;
    let version = format!(
        "PostgreSQL {SERVER_VERSION} (Tailwater {})",
        env!("CARGO_PKG_VERSION")
    );
    context.register_udf(constant_function("version", version.into()));
    context.register_udf(constant_function("current_catalog", DATABASE.into()));
    tailwater_dataflow::functions::register(&context);
    Ok(dialect::install(context.state()))
}

fn constant_function(name: &str, value: ScalarValue) -> ScalarUDF {
    create_udf(
        name,
        Vec::new(),
        value.data_type(),
        Volatility::Immutable,
        Arc::new(move |_| Ok(ColumnarValue::Scalar(value.clone()))),
    )
}

/// A statement, and a DataFusion session that has only the tables that it reads.
pub(crate) struct QueryPlanner {
    query: Arc<QueryContext>,
    context: SessionContext,
    catalog: Arc<TopicCatalog>,
    system: PgCatalog,
    statement: Statement,
}

impl QueryPlanner {
    /// Parses `sql` and loads its tables. `parameters` are the values of `$1`, `$2` and so on, as far as they are known.
    pub(crate) async fn new(
        catalog: &Arc<TopicCatalog>,
        sql: &str,
        parameters: &[ScalarValue],
    ) -> QueryResult<Self> {
        let planner = Self::with_known_columns(catalog, sql, parameters).await?;
        if Box::pin(planner.examine_tables(sql, parameters)).await? {
            Self::with_known_columns(catalog, sql, parameters).await
        } else {
            Ok(planner)
        }
    }

    /// Examines the tables in which a record that the statement does not read could change its meaning. Returns whether
    /// any columns changed.
    async fn examine_tables(&self, sql: &str, parameters: &[ScalarValue]) -> QueryResult<bool> {
        let catalog = &self.catalog;
        let references = Arc::clone(&lock(&self.catalog.references));
        if !references.may_depend_on_unread_records() {
            return Ok(false);
        }
        // The caller reports a statement that cannot be planned.
        let Ok(plan) = self.plan(parameters).await else {
            return Ok(false);
        };
        let remedy =
            "name the table of each outer column in a subquery, and use USING in place of NATURAL";
        let mut is_wider = catalog
            .examine_completely(references.shadowing_tables(&plan)?, remedy)
            .await?;
        let divisions = sample_dependence::count_integer_divisions(&plan)?;
        if divisions == 0 {
            return Ok(is_wider);
        }
        let optimized = self.context.state().optimize(&plan).ok();
        for table in sample_dependence::partly_read_tables(&plan, optimized.as_ref())? {
            let other = Self::with_known_columns(
                &Arc::new(catalog.with_fractions(&table)),
                sql,
                parameters,
            )
            .await?;
            let remaining = other
                .plan(parameters)
                .await
                .and_then(|it| Ok(sample_dependence::count_integer_divisions(&it)?));
            if remaining.ok() != Some(divisions) {
                let remedy = "say whether a division rounds, as in trunc(n / 2.0) or n / 2.0";
                is_wider |= catalog.examine_completely(vec![table], remedy).await?;
            }
        }
        Ok(is_wider)
    }

    pub(crate) fn state(&self) -> SessionState {
        self.context.state()
    }

    pub(crate) fn is_select(&self) -> bool {
        matches!(self.statement, Statement::Query(_))
    }

    /// Like [`QueryPlanner::new`], without looking for further columns.
    pub(crate) async fn with_known_columns(
        catalog: &Arc<TopicCatalog>,
        sql: &str,
        parameters: &[ScalarValue],
    ) -> QueryResult<Self> {
        let sql = pg_catalog::substitute(sql);
        let mut statement = parser::parse(sql)?;
        corrections::check_clauses(&statement)?;
        // These rewrites can change results, for example by replacing a subquery with NULL, so other queries skip them.
        if pg_catalog::is_catalog_query(&statement) {
            let rewritten = PostgresCompatibilityParser::new()
                .parse(sql)
                .map_err(|error| parser::syntax_error(error, Location::empty()))?;
            statement = rewritten.into_iter().next().unwrap_or(statement);
        }
        pg_catalog::rewrite(&mut statement);
        *lock(&catalog.references) = Arc::new(FieldReferences::of(&statement));
        streaming::rewrite(&mut statement, catalog)?;
        let planner = Self {
            context: new_session(&catalog.query, catalog)?,
            system: PgCatalog::default(),
            query: Arc::clone(&catalog.query),
            catalog: Arc::clone(catalog),
            statement: FixVersionColumnName.rewrite(StripCallableQualifier.rewrite(statement)),
        };
        Box::pin(planner.register_tables(parameters)).await?;
        Ok(planner)
    }

    /// Returns the logical plan. Parameters without a value remain placeholders.
    pub(crate) async fn plan(&self, parameters: &[ScalarValue]) -> QueryResult<LogicalPlan> {
        self.plan_statement(self.statement.clone(), parameters)
            .await
    }

    /// Returns the columns of the result.
    pub(crate) async fn result_schema(&self, parameters: &[ScalarValue]) -> QueryResult<SchemaRef> {
        let plan = self.analyze(self.statement.clone(), parameters).await;
        Ok(Arc::clone(
            self.locate(plan, parameters).await?.schema().inner(),
        ))
    }

    /// Starts the statement, which returns at most `rows_max` rows.
    pub(crate) async fn execute(
        &self,
        parameters: &[ScalarValue],
        rows_max: Option<u64>,
    ) -> QueryResult<SendableRecordBatchStream> {
        let started = async {
            let mut plan = self.plan(parameters).await?;
            if let (Some(rows), Statement::Query(_)) = (rows_max, &self.statement) {
                plan = LogicalPlanBuilder::from(plan)
                    .limit(0, Some(rows.min(i64::MAX as u64) as usize))?
                    .build()?;
            }
            self.execute_plan(&plan).await
        };
        self.locate(started.await, parameters).await
    }

    async fn execute_plan(&self, plan: &LogicalPlan) -> QueryResult<SendableRecordBatchStream> {
        let state = self.context.state();
        let plan = corrections::guard_filters(state.optimize(plan)?)?;
        Ok(execute_stream(
            state
                .query_planner()
                .create_physical_plan(&plan, &state)
                .await?,
            state.task_ctx(),
        )?)
    }

    async fn analyze(
        &self,
        statement: Statement,
        parameters: &[ScalarValue],
    ) -> QueryResult<LogicalPlan> {
        let plan = self.plan_statement(statement, parameters).await?;
        let state = self.context.state();
        Ok(state
            .analyzer()
            .execute_and_check(plan, state.config_options(), |_, _| {})?)
    }

    /// Gives a position to the error of an invalid statement.
    async fn locate<T>(
        &self,
        result: QueryResult<T>,
        parameters: &[ScalarValue],
    ) -> QueryResult<T> {
        let is_valid =
            async |statement| Box::pin(self.analyze(statement, parameters)).await.is_ok();
        if let Err(error) = &result
            && (error.kind, error.position) == (ErrorKind::InvalidQuery, None)
            && !is_valid(self.statement.clone()).await
        {
            for (statement, location) in position::without_each_operation(&self.statement) {
                if is_valid(statement).await {
                    return Err(error.clone().at(location));
                }
            }
        }
        result
    }

    async fn plan_statement(
        &self,
        mut statement: Statement,
        parameters: &[ScalarValue],
    ) -> QueryResult<LogicalPlan> {
        dialect::rewrite_statement(&mut statement)?;
        self.bind(&mut statement, parameters)?;
        let plan = self
            .context
            .state()
            .statement_to_plan(DataFusionStatement::Statement(Box::new(statement)))
            .await?;
        let read_only = SQLOptions::new()
            .with_allow_ddl(false)
            .with_allow_dml(false)
            .with_allow_statements(false);
        read_only.verify_plan(&plan).map_err(|error| {
            ErrorKind::ReadOnly.error(format!("SQL is read-only: {}", error.message()))
        })?;
        Ok(match plan {
            LogicalPlan::DescribeTable(table) => describe(&table.schema)?,
            plan => corrections::correct_plan(streaming::as_of::replace_marked(
                dialect::rewrite_plan(plan)?,
            )?)?,
        })
    }

    /// Replaces parameters with calls of constant functions. Unlike DataFusion's placeholders, these have their type
    /// during planning and work as arguments of table functions.
    fn bind(&self, statement: &mut Statement, parameters: &[ScalarValue]) -> QueryResult<()> {
        let mut bytes = 0;
        let _ = visit_expressions_mut(statement, |expr| {
            if let Expr::Value(literal) = expr
                && let Value::Placeholder(name) = &literal.value
                && let Some(value) = parameter_index(name).and_then(|index| parameters.get(index))
            {
                bytes += value.size();
                self.context
                    .register_udf(constant_function(name, value.clone()));
                *expr = dialect::call(name, []);
            }
            ControlFlow::<()>::Continue(())
        });
        Ok(self.query.reservation("parameters").try_grow(bytes)?)
    }

    async fn register_tables(&self, parameters: &[ScalarValue]) -> QueryResult<()> {
        let statement = DataFusionStatement::Statement(Box::new(self.statement.clone()));
        let references = self.context.state().resolve_table_references(&statement)?;
        let mut locations = TableLocations::default();
        let _ = self.statement.visit(&mut locations);
        for reference in references
            .iter()
            .filter(|reference| reference.schema().is_none_or(|schema| schema == SCHEMA))
        {
            let name = TableReference::bare(reference.table());
            if let Some(location) = locations.tables.get(reference)
                && !self.context.table_exist(name.clone())?
            {
                let table = self
                    .catalog
                    .table(name.table())
                    .await
                    .map_err(|error| error.at(*location))?;
                self.context.register_table(name, Arc::new(table))?;
            }
        }
        if !references
            .iter()
            .any(|reference| matches!(reference.schema(), Some(PG_CATALOG | INFORMATION_SCHEMA)))
        {
            return Ok(());
        }
        if self.catalog.is_fixed {
            return Err(
                ErrorKind::Unsupported.error("a continuous query cannot read system tables")
            );
        }
        let listing = self.list_tables(parameters).await?;
        for reference in references {
            if reference.schema() == Some(PG_CATALOG) {
                self.register_system_table(reference.table(), &listing)
                    .await?;
            } else if reference.schema() == Some(INFORMATION_SCHEMA)
                && let Some(view) = pg_catalog::view(reference.table(), &listing)?
            {
                self.context.deregister_table(reference.clone())?;
                self.context.register_table(reference, view)?;
            }
        }
        Ok(())
    }

    async fn register_system_table(&self, name: &str, listing: &TableListing) -> Result<()> {
        if let Some(table) = self.system.table(&self.context, name, listing).await? {
            let name = TableReference::partial(PG_CATALOG, name);
            self.context.deregister_table(name.clone())?;
            self.context.register_table(name, table)?;
        }
        Ok(())
    }

    /// Lists the caller's tables, with the columns of those that the statement describes.
    async fn list_tables(&self, parameters: &[ScalarValue]) -> QueryResult<TableListing> {
        let names: Vec<String> = self.query.service.request(&WorkerMessage::ListTables)?;
        let mut listing: TableListing = names
            .into_iter()
            .map(|name| (name, Arc::new(Schema::empty())))
            .collect();
        let conditions = pg_catalog::described_tables(&self.statement);
        if conditions.is_empty() {
            return Ok(listing);
        }
        self.register_system_table("pg_class", &listing).await?;
        let lookup = parser::parse(&format!(
            "SELECT relname FROM pg_catalog.pg_class WHERE {}",
            conditions.join(" OR ")
        ))?;
        let mut described = self
            .execute_plan(&self.plan_statement(lookup, parameters).await?)
            .await?;
        self.context.deregister_table("pg_catalog.pg_class")?;
        while let Some(batch) = described.try_next().await? {
            for name in batch
                .column(0)
                .as_string_opt::<i32>()
                .into_iter()
                .flatten()
                .flatten()
            {
                match self.catalog.table(name).await {
                    Ok(table) => listing.insert(name.to_owned(), Arc::clone(table.columns.arrow())),
                    Err(error)
                        if matches!(error.kind, ErrorKind::UnknownTable | ErrorKind::Denied) =>
                    {
                        listing.remove(name)
                    }
                    Err(error) => return Err(error),
                };
            }
        }
        Ok(listing)
    }
}

/// Returns the result of `DESCRIBE`.
fn describe(schema: &Schema) -> Result<LogicalPlan> {
    let rows = schema.fields().iter().map(|field| {
        let is_nullable = if field.is_nullable() { "YES" } else { "NO" };
        let texts = [
            field.name(),
            &formats::type_name(field.data_type()),
            is_nullable,
        ];
        texts.map(|text| dialect::Value::Text(text.into())).into()
    });
    let table = pg_catalog::table("column_name data_type is_nullable", &Vec::from_iter(rows))?;
    LogicalPlanBuilder::scan("columns", provider_as_source(table), None)?.build()
}

/// Returns 0 for `$1`, and so on.
pub(crate) fn parameter_index(name: &str) -> Option<usize> {
    usize::from(name.strip_prefix('$')?.parse::<u16>().ok()?).checked_sub(1)
}

/// Builds what all sessions share, which the first query would otherwise do.
pub(crate) fn initialize() {
    LazyLock::force(&TEMPLATE);
}

/// Creates a session without tables, object stores or temporary files.
fn new_session(query: &Arc<QueryContext>, topics: &Arc<TopicCatalog>) -> Result<SessionContext> {
    let runtime = RuntimeEnvBuilder::new()
        .with_memory_pool(Arc::clone(&query.memory))
        .with_disk_manager_builder(
            DiskManagerBuilder::default().with_mode(DiskManagerMode::Disabled),
        )
        .build_arc()?;
    runtime.deregister_object_store(ObjectStoreUrl::local_filesystem().as_ref())?;
    let databases = MemoryCatalogProviderList::new();
    let database = MemoryCatalogProvider::new();
    for schema in [SCHEMA, PG_CATALOG, INFORMATION_SCHEMA] {
        database.register_schema(schema, Arc::new(MemorySchemaProvider::new()))?;
    }
    databases.register_catalog(DATABASE.to_owned(), Arc::new(database));
    let mut state = SessionStateBuilder::new_from_existing(TEMPLATE.clone())
        .with_runtime_env(runtime)
        .with_catalog_list(Arc::new(databases))
        .build();
    state.config_mut().options_mut().execution.target_partitions = query.threads;
    let context = SessionContext::new_with_state(state);
    context.register_udf(
        constant_function("session_user", query.user.as_str().into())
            .with_aliases(["current_user"]),
    );
    context.register_udtf("latest", Arc::new(LatestFunction(Arc::clone(topics))));
    context.register_udtf("search", Arc::new(SearchFunction(Arc::clone(topics))));
    Ok(context)
}

/// The first position of each table name in a statement. DataFusion's own list also has the names of table functions.
#[derive(Default)]
struct TableLocations {
    tables: BTreeMap<TableReference, Location>,
    is_in_call: bool,
}

impl Visitor for TableLocations {
    type Break = ();

    fn pre_visit_table_factor(&mut self, table: &TableFactor) -> ControlFlow<()> {
        self.is_in_call = matches!(table, TableFactor::Table { args: Some(_), .. });
        ControlFlow::Continue(())
    }

    fn pre_visit_relation(&mut self, name: &ObjectName) -> ControlFlow<()> {
        if !self.is_in_call
            && let Ok(reference) = object_name_to_table_reference(name.clone(), true)
        {
            self.tables.entry(reference).or_insert(name.span().start);
        }
        ControlFlow::Continue(())
    }
}
