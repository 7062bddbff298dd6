//! The schemas `pg_catalog` and `information_schema`, from which PostgreSQL clients list tables and
//! columns.
//!
//! The library `datafusion_pg_catalog` generates the tables of `pg_catalog` from a
//! [`TableListing`]. [`PgCatalog::table`] reads such a table into memory and corrects it.
//! [`described_tables`] finds the topics whose columns a statement asks for, so that only these are
//! sampled.
//!
//! The library's rewrites apply only to queries that read `pg_catalog`. One of them replaces
//! correlated subqueries with `NULL`, which would silently corrupt other results.

mod information_schema;
mod rewrites;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::ops::ControlFlow;
use std::sync::{Arc, LazyLock, Mutex};

use async_trait::async_trait;
use datafusion::arrow::array::{Int32Array, RecordBatch};
use datafusion::arrow::compute::concat_batches;
use datafusion::arrow::datatypes::{DataType, Field, FieldRef, Schema, SchemaRef};
use datafusion::catalog::{MemTable, SchemaProvider, TableProvider};
use datafusion::common::Result;
use datafusion::datasource::empty::EmptyTable;
use datafusion::logical_expr::TableType;
use datafusion::prelude::SessionContext;
use datafusion::sql::sqlparser::ast::{
    BinaryOperator, Expr, Ident, ObjectName, Select, Statement, TableFactor, Visit, Visitor,
    visit_relations,
};
use datafusion_pg_catalog::pg_catalog::catalog_info::CatalogInfo;
use datafusion_pg_catalog::pg_catalog::context::EmptyContextProvider;
use datafusion_pg_catalog::pg_catalog::{
    PG_CATALOG_TABLES, PgCatalogSchemaProvider, PgCatalogStaticTables,
};
use tailwater_service::lock;

pub(crate) use self::information_schema::{INFORMATION_SCHEMA, table, view};
pub(crate) use self::rewrites::{define_functions, rewrite, substitute};
use crate::catalog::{DATABASE, SCHEMA};
use crate::postgres::column_type;

pub(crate) const PG_CATALOG: &str = "pg_catalog";

static STATIC_TABLES: LazyLock<Arc<PgCatalogStaticTables>> = LazyLock::new(|| {
    Arc::new(PgCatalogStaticTables::try_new().expect("the embedded tables are valid"))
});

/// Tables with their columns. A table whose columns are not needed has none.
pub(crate) type TableListing = BTreeMap<String, SchemaRef>;

/// One query's `pg_catalog`.
#[derive(Debug, Default)]
pub(crate) struct PgCatalog {
    listing: SharedListing,
    provider: tokio::sync::OnceCell<PgCatalogSchemaProvider<SharedListing, EmptyContextProvider>>,
}

impl PgCatalog {
    /// Returns the system table `name` for a database that consists of `listing`.
    pub(crate) async fn table(
        &self,
        context: &SessionContext,
        name: &str,
        listing: &TableListing,
    ) -> Result<Option<Arc<dyn TableProvider>>> {
        let create = async || {
            PgCatalogSchemaProvider::try_new(
                self.listing.clone(),
                Arc::clone(&STATIC_TABLES),
                EmptyContextProvider,
            )
        };
        let provider = self.provider.get_or_try_init(create).await?;
        let Some(table) = provider.table(name).await? else {
            return Ok(None);
        };

        // Topics have no indexes or constraints.
        if matches!(name, "pg_index" | "pg_constraint") {
            let schema = with_array_columns(&table.schema());
            return Ok(Some(Arc::new(EmptyTable::new(schema))));
        }

        // Let the library see the listing while it generates the rows.
        lock(&self.listing.0).clone_from(listing);
        let scan = table.scan(&context.state(), None, &[], None).await?;
        let batches = datafusion::physical_plan::collect(scan, context.task_ctx()).await?;
        let mut rows = concat_batches(&table.schema(), &batches)?;
        lock(&self.listing.0).clear();

        if name == "pg_class" {
            rows = with_reloptions(with_column(rows, "oid", table_oids(listing))?)?;
        } else if name == "pg_attribute" {
            // Replace the types, because the library reports timestamptz, json and arrays as text.
            let fields = listing.values().flat_map(|schema| schema.fields());
            let type_oids = fields.map(|field| column_type(field.data_type()).oid() as i32);
            rows = with_column(rows, "atttypid", type_oids)?;

            // Point each column at its table's object ID in `pg_class`.
            let tables = table_oids(listing).zip(listing.values());
            let owners =
                tables.flat_map(|(oid, schema)| std::iter::repeat_n(oid, schema.fields().len()));
            rows = with_column(rows, "attrelid", owners)?;
        }
        Ok(Some(Arc::new(MemTable::try_new(
            rows.schema(),
            vec![vec![rows]],
        )?)))
    }
}

/// Gives the lists of columns in `pg_index` and `pg_constraint` their type. The library has them as
/// text.
fn with_array_columns(schema: &Schema) -> SchemaRef {
    let retype = |field: &FieldRef| match field.name().as_str() {
        "indkey" | "indclass" | "indoption" | "indcollation" | "conkey" | "confkey" => {
            Arc::new(Field::new(
                field.name(),
                DataType::new_list(DataType::Int32, true),
                true,
            ))
        }
        _ => Arc::clone(field),
    };
    Arc::new(Schema::new(Vec::from_iter(
        schema.fields().iter().map(retype),
    )))
}

/// Returns each table's object ID (OID). Clients pass an ID from one query to the next, but no
/// catalog is kept between queries. So the ID is a hash of the table's name.
fn table_oids(listing: &TableListing) -> impl Iterator<Item = i32> {
    const FIRST: u64 = 1 << 29;
    let mut taken = BTreeSet::new();
    listing.keys().map(move |name| {
        let mut oid =
            FIRST + BuildHasherDefault::<DefaultHasher>::new().hash_one(name) % (2 * FIRST);

        // After a collision, take the next free ID.
        while !taken.insert(oid) {
            oid += 1;
        }
        oid as i32
    })
}

/// Adds the column of `pg_class` for storage options, which the library lacks.
fn with_reloptions(rows: RecordBatch) -> Result<RecordBatch> {
    let (schema, mut columns, count) = rows.into_parts();
    let options = Field::new("reloptions", DataType::new_list(DataType::Utf8, true), true);
    columns.push(datafusion::arrow::array::new_null_array(
        options.data_type(),
        count,
    ));

    let fields = [schema.fields(), &[Arc::new(options)][..]].concat();
    Ok(RecordBatch::try_new(
        Arc::new(Schema::new(fields)),
        columns,
    )?)
}

/// Replaces the values of the integer column `name`.
fn with_column(
    rows: RecordBatch,
    name: &str,
    values: impl Iterator<Item = i32>,
) -> Result<RecordBatch> {
    let (schema, mut columns, _) = rows.into_parts();
    columns[schema.index_of(name)?] = Arc::new(values.collect::<Int32Array>());
    Ok(RecordBatch::try_new(schema, columns)?)
}

/// The listing from which the library generates its tables.
#[derive(Debug, Clone, Default)]
struct SharedListing(Arc<Mutex<TableListing>>);

#[async_trait]
impl CatalogInfo for SharedListing {
    async fn catalog_names(&self) -> Result<Vec<String>> {
        Ok(vec![DATABASE.to_owned()])
    }

    async fn schema_names(&self, _: &str) -> Result<Option<Vec<String>>> {
        Ok(Some(vec![SCHEMA.to_owned(), PG_CATALOG.to_owned()]))
    }

    async fn table_names(&self, _: &str, schema: &str) -> Result<Option<Vec<String>>> {
        Ok((schema == SCHEMA).then(|| lock(&self.0).keys().cloned().collect()))
    }

    async fn table_schema(&self, _: &str, _: &str, table: &str) -> Result<Option<SchemaRef>> {
        Ok(lock(&self.0).get(table).cloned())
    }

    async fn table_type(&self, _: &str, _: &str, _: &str) -> Result<Option<TableType>> {
        Ok(Some(TableType::Base))
    }
}

/// Returns a name in lower case and without quotes.
fn plain_name(name: &ObjectName) -> String {
    name.to_string().to_lowercase().replace('"', "")
}

/// Returns whether `statement` reads a table of `pg_catalog`.
pub(crate) fn is_catalog_query(statement: &Statement) -> bool {
    let found = visit_relations(statement, |name| {
        if PG_CATALOG_TABLES.contains(&plain_name(name).trim_start_matches("pg_catalog.")) {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    });
    found.is_break()
}

/// Returns SQL conditions on `pg_class` that select the tables whose columns `statement` can list.
/// For example, a query of `information_schema.columns` with `WHERE table_name = 'orders'` gives
/// `relname = 'orders'`. Without such a filter, the condition is `true`.
///
/// Finding a table's columns means sampling its topic, which `\d orders` should not do for every
/// topic.
pub(crate) fn described_tables(statement: &Statement) -> Vec<String> {
    let mut finder = ColumnListings::default();
    let _ = statement.visit(&mut finder);
    finder.conditions
}

/// A visitor that collects a condition for each use of a system table that lists columns.
#[derive(Default)]
struct ColumnListings {
    /// The table condition of each enclosing `SELECT`.
    enclosing: Vec<Option<Expr>>,
    conditions: Vec<String>,
}

impl Visitor for ColumnListings {
    type Break = ();

    fn pre_visit_select(&mut self, select: &Select) -> ControlFlow<()> {
        let tables = select.from.iter().flat_map(|from| {
            from.joins
                .iter()
                .map(|join| &join.relation)
                .chain([&from.relation])
        });
        let listings = tables.filter(
            |table| matches!(table, TableFactor::Table { name, .. } if lists_columns(name)),
        );

        // Use the filter only if exactly one table here lists columns. With two, as in a self-join,
        // the filter may restrict only one of them.
        let condition = match &select.selection {
            Some(filter) if listings.count() == 1 => table_condition(filter),
            _ => None,
        };
        self.enclosing.push(condition);
        ControlFlow::Continue(())
    }

    fn post_visit_select(&mut self, _: &Select) -> ControlFlow<()> {
        self.enclosing.pop();
        ControlFlow::Continue(())
    }

    fn pre_visit_relation(&mut self, name: &ObjectName) -> ControlFlow<()> {
        if lists_columns(name) {
            let condition = self.enclosing.last().and_then(Option::as_ref);
            self.conditions
                .push(condition.map_or_else(|| "true".to_owned(), Expr::to_string));
        }
        ControlFlow::Continue(())
    }
}

/// Returns whether a system table has a row for each column.
fn lists_columns(name: &ObjectName) -> bool {
    let name = plain_name(name);
    name.ends_with("pg_catalog.pg_attribute") || name.ends_with("information_schema.columns")
}

/// Finds a conjunct that compares a table's name or object ID with a constant, and rewrites it for
/// `pg_class`.
fn table_condition(filter: &Expr) -> Option<Expr> {
    let mut condition = match filter {
        Expr::Nested(inner) => return table_condition(inner),
        Expr::BinaryOp {
            left,
            op: BinaryOperator::And,
            right,
        } => return table_condition(left).or_else(|| table_condition(right)),
        other => other.clone(),
    };

    let left = match &mut condition {
        Expr::BinaryOp {
            left,
            op: BinaryOperator::Eq,
            right,
        }
        | Expr::Like {
            expr: left,
            pattern: right,
            ..
        } if is_constant(right) => left,
        Expr::InList { expr, list, .. } if list.iter().all(is_constant) => expr,
        _ => return None,
    };

    // Rename the compared column to its counterpart in `pg_class`.
    let name = match &**left {
        Expr::Identifier(name) => name,
        Expr::CompoundIdentifier(parts) => parts.last()?,
        _ => return None,
    };
    **left = Expr::Identifier(Ident::new(match name.value.to_lowercase().as_str() {
        "attrelid" => "oid",
        "relname" | "table_name" => "relname",
        _ => return None,
    }));
    Some(condition)
}

fn is_constant(expr: &Expr) -> bool {
    match expr {
        Expr::Cast { expr, .. } => is_constant(expr),
        other => matches!(other, Expr::Value(_)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn describes_only_the_tables_that_a_query_can_list() {
        let described = |from| {
            described_tables(&crate::parser::parse(&format!("SELECT 1 FROM {from}")).unwrap())
                .join(" OR ")
        };
        assert_eq!(described("pg_catalog.pg_class"), "");
        assert_eq!(
            described("pg_catalog.pg_attribute a WHERE a.attnum > 0 AND a.attrelid = '7'"),
            "oid = '7'"
        );
        assert_eq!(
            described("information_schema.columns WHERE table_name LIKE $1"),
            "relname LIKE $1"
        );
        assert_eq!(
            described("information_schema.columns WHERE table_name = 'a' OR true"),
            "true"
        );
    }
}
