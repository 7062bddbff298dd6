//! Planning and execution of a statement with DataFusion.
//!
//! [`QueryPlanner::new`] parses the statement, and creates a DataFusion session that has only the
//! tables that the statement names. [`QueryPlanner::execute`] then rewrites the syntax tree for the
//! `dialect`, lets DataFusion plan it, applies the `corrections` to the plan, and starts it. Each
//! session is a copy of one template, which has the functions and settings.
//!
//! Each table is a topic, and its columns are inferred from a sample of the records. To *examine* a
//! table is to read more of its records, and to widen its columns until they hold these records.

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
use crate::streaming::Execution;
use crate::tables::{LatestFunction, SearchFunction};
use crate::worker::WorkerMessage;
use crate::{corrections, dialect, formats, parser, position, streaming};

/// The functions and settings that every query starts with.
static TEMPLATE: LazyLock<SessionState> =
    LazyLock::new(|| template().expect("the session has the catalog that it is given"));

/// Builds a session with the functions and settings of all queries, and without tables.
pub(crate) fn template() -> Result<SessionState> {
    let mut config = SessionConfig::new()
        .with_default_catalog_and_schema(DATABASE, SCHEMA)
        .with_batch_size(BATCH_ROWS)
        // Do not redistribute rows among threads. Scans are parallel already, and this way a small
        // scan returns its rows in offset order.
        .with_round_robin_repartition(false)
        .with_sort_spill_reservation_bytes(0);

    let options = config.options_mut();
    options.execution.time_zone = Some("+00:00".to_owned());
    options.sql_parser.collect_spans = true;
    options.sql_parser.parse_float_as_decimal = true;
    options.sql_parser.map_string_types_to_utf8view = false;
    // As in PostgreSQL, a LIMIT on a sorted subquery returns its first rows.
    options.sql_parser.enable_subquery_sort_elimination = false;
    // Top-k aggregation allocates memory for the whole LIMIT up front.
    options.optimizer.enable_topk_aggregation = false;
    // This pushdown would move the access to an element's field before the `unnest` that produces
    // the element.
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

/// Returns a function without arguments that always returns `value`.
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
    /// Parses `sql` and loads its tables. If examining the tables changes their columns, it starts
    /// over with the new columns. `parameters` are the values of `$1`, `$2` and so on, as far as
    /// they are known.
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

    /// Examines every table in which a record that the statement never reads could change the
    /// statement's meaning. For example, in `SELECT n / 2 FROM t LIMIT 1`, a single fraction
    /// anywhere in the topic makes `n` a double, so that the division no longer rounds. Returns
    /// whether any columns changed.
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

        // First, examine the tables in which a new field would change what a name refers to. A
        // subquery's own column hides an outer column of the same name, and a natural join compares
        // all columns that its tables share.
        let remedy =
            "name the table of each outer column in a subquery, and use USING in place of NATURAL";
        let mut is_wider = catalog
            .examine_completely(references.shadowing_tables(&plan)?, remedy)
            .await?;

        // Second, examine each table in which a fraction would stop a division from rounding. To
        // find these tables, plan the statement as if the table's integers were doubles, and see
        // whether the number of integer divisions changes.
        let divisions = sample_dependence::count_integer_divisions(&plan)?;
        if divisions == 0 {
            return Ok(is_wider);
        }
        let optimized = self.context.state().optimize(&plan).ok();
        for table in sample_dependence::partly_read_tables(&plan, optimized.as_ref())? {
            let with_fractions = Arc::new(catalog.with_fractions(&table));
            let other = Self::with_known_columns(&with_fractions, sql, parameters).await?;
            let other_plan = other.plan(parameters).await;
            let remaining =
                other_plan.and_then(|plan| Ok(sample_dependence::count_integer_divisions(&plan)?));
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

    /// Like [`QueryPlanner::new`], but uses the columns that the catalog has, without examining any
    /// table.
    pub(crate) async fn with_known_columns(
        catalog: &Arc<TopicCatalog>,
        sql: &str,
        parameters: &[ScalarValue],
    ) -> QueryResult<Self> {
        // Some drivers send a catalog query that DataFusion cannot plan. Replace its text.
        let sql = pg_catalog::substitute(sql);
        let mut statement = parser::parse(sql)?;
        corrections::check_clauses(&statement)?;
        // Apply the compatibility rewrites of `datafusion_pg_catalog` only to queries of the system
        // catalogs. They can change results, for example by replacing a subquery with NULL.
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
            execute_plan(&self.context, &plan).await
        };
        self.locate(started.await, parameters).await
    }

    /// Plans a statement and checks its types, without optimizing it.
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

    /// Adds a position to an error of an invalid statement, if the error has none. It replaces one
    /// operation after another with `NULL`, and blames the first whose removal makes the statement
    /// valid.
    async fn locate<T>(
        &self,
        result: QueryResult<T>,
        parameters: &[ScalarValue],
    ) -> QueryResult<T> {
        let is_valid =
            async |statement| Box::pin(self.analyze(statement, parameters)).await.is_ok();
        if let Err(error) = &result
            && error.kind == ErrorKind::InvalidQuery
            && error.position.is_none()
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

    /// Turns a statement into an unoptimized plan with PostgreSQL's semantics.
    async fn plan_statement(
        &self,
        mut statement: Statement,
        parameters: &[ScalarValue],
    ) -> QueryResult<LogicalPlan> {
        dialect::rewrite_statement(&mut statement)?;
        self.bind(&mut statement, parameters)?;

        let execution = if self.catalog.is_fixed {
            Execution::Continuous
        } else {
            Execution::Batch
        };
        plan_rewritten(&self.context, Box::new(statement), execution).await
    }

    /// Replaces parameters with calls of constant functions. Unlike DataFusion's placeholders,
    /// these have their type during planning and work as arguments of table functions.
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

        // Check that the copies of the values fit into the query's memory. The reservation ends at
        // once.
        Ok(self.query.reservation("parameters").try_grow(bytes)?)
    }

    /// Adds the topics and system tables that the statement names to the session.
    async fn register_tables(&self, parameters: &[ScalarValue]) -> QueryResult<()> {
        let statement = DataFusionStatement::Statement(Box::new(self.statement.clone()));
        let references = self.context.state().resolve_table_references(&statement)?;
        let mut locations = TableLocations::default();
        let _ = self.statement.visit(&mut locations);

        // Load the topics.
        for reference in &references {
            let name = TableReference::bare(reference.table());
            if reference.schema().is_none_or(|schema| schema == SCHEMA)
                && let Some(location) = locations.tables.get(reference)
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

        // Build the system tables, if the statement reads any.
        let reads_system_tables = references
            .iter()
            .any(|reference| matches!(reference.schema(), Some(PG_CATALOG | INFORMATION_SCHEMA)));
        if !reads_system_tables {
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

        // Finding a topic's columns means sampling it. To sample only the described topics, first
        // run the statement's own conditions against a `pg_class` without columns.
        self.register_system_table("pg_class", &listing).await?;
        let lookup = parser::parse(&format!(
            "SELECT relname FROM pg_catalog.pg_class WHERE {}",
            conditions.join(" OR ")
        ))?;
        let lookup_plan = self.plan_statement(lookup, parameters).await?;
        let mut described = execute_plan(&self.context, &lookup_plan).await?;
        self.context.deregister_table("pg_catalog.pg_class")?;

        while let Some(batch) = described.try_next().await? {
            let Some(names) = batch.column(0).as_string_opt::<i32>() else {
                continue;
            };
            for name in names.iter().flatten() {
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

/// Plans a statement that the dialect has rewritten, checks that it is read-only, and corrects the
/// plan.
pub(crate) async fn plan_rewritten(
    context: &SessionContext,
    mut statement: Box<Statement>,
    execution: Execution,
) -> QueryResult<LogicalPlan> {
    Box::pin(dialect::expand_wildcards(context, &mut statement)).await?;
    let plan = context
        .state()
        .statement_to_plan(DataFusionStatement::Statement(statement))
        .await?;

    let read_only = SQLOptions::new()
        .with_allow_ddl(false)
        .with_allow_dml(false)
        .with_allow_statements(false);
    read_only.verify_plan(&plan).map_err(|error| {
        ErrorKind::ReadOnly.error(format!("SQL is read-only: {}", error.message()))
    })?;

    if let LogicalPlan::DescribeTable(table) = &plan {
        return Ok(describe(&table.schema)?);
    }
    let plan = dialect::rewrite_plan(plan)?;

    // As-of and lookup joins were planned as marked joins. Replace them with their real plan.
    let plan = streaming::temporal_joins::replace_marked(plan, execution)?;
    Ok(corrections::correct_plan(plan)?)
}

/// Optimizes a logical plan and starts it.
pub(crate) async fn execute_plan(
    context: &SessionContext,
    plan: &LogicalPlan,
) -> QueryResult<SendableRecordBatchStream> {
    let state = context.state();
    let plan = corrections::guard_filters(state.optimize(plan)?)?;
    let physical_plan = state
        .query_planner()
        .create_physical_plan(&plan, &state)
        .await?;
    Ok(execute_stream(physical_plan, state.task_ctx())?)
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

/// The first position of each table name in a statement. Unlike DataFusion's own list of table
/// references, it leaves out table functions such as `latest(..)`.
#[derive(Default)]
struct TableLocations {
    tables: BTreeMap<TableReference, Location>,
    /// Whether the table factor being visited is a call of a table function.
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
