//! The views of `information_schema` (ISO/IEC 9075-11), with the columns that clients use.
//!
//! When a query names such a view, the planner calls [`view`] to build it in memory from the list
//! of the caller's topics. Topics have no constraints, so the views about them are empty. Each
//! view's columns are written as names separated by spaces, with the suffix `:int` for an integer
//! column.

use std::sync::Arc;

use datafusion::arrow::array::RecordBatch;
use datafusion::arrow::datatypes::{DataType, Field, Schema};
use datafusion::catalog::{MemTable, TableProvider};
use datafusion::common::Result;
use pgwire::api::Type;

use super::TableListing;
use crate::catalog::{DATABASE, SCHEMA};
use crate::dialect::{NUMERIC, Value};
use crate::postgres::column_type;

pub(crate) const INFORMATION_SCHEMA: &str = "information_schema";

/// The columns that identify a table, and those that identify a constraint.
const TABLE: &str = "table_catalog table_schema table_name";
const CONSTRAINT: &str = "constraint_catalog constraint_schema constraint_name";

/// Returns the view `name` of `information_schema`.
pub(crate) fn view(name: &str, listing: &TableListing) -> Result<Option<Arc<dyn TableProvider>>> {
    let (columns, rows) = match name {
        "schemata" => (
            "catalog_name schema_name schema_owner".to_owned(),
            vec![texts([DATABASE, SCHEMA, DATABASE])],
        ),
        "tables" => (
            format!("{TABLE} table_type"),
            listing
                .keys()
                .map(|name| texts([DATABASE, SCHEMA, name, "BASE TABLE"]))
                .collect(),
        ),
        "columns" => (
            format!(
                "{TABLE} column_name ordinal_position:int column_default is_nullable data_type \
                 character_maximum_length:int numeric_precision:int numeric_scale:int udt_catalog \
                 udt_schema udt_name is_identity is_generated is_updatable"
            ),
            listing
                .iter()
                .flat_map(|(name, schema)| column_rows(name, schema))
                .collect(),
        ),
        "views" => (format!("{TABLE} view_definition"), Vec::new()),
        "table_constraints" => (format!("{CONSTRAINT} {TABLE} constraint_type"), Vec::new()),
        "key_column_usage" => (
            format!("{CONSTRAINT} {TABLE} column_name ordinal_position:int"),
            Vec::new(),
        ),
        "constraint_column_usage" => (format!("{TABLE} column_name {CONSTRAINT}"), Vec::new()),
        _ => return Ok(None),
    };
    table(&columns, &rows).map(Some)
}

fn texts<const N: usize>(texts: [&str; N]) -> Vec<Value> {
    texts.map(|text| Value::Text(text.into())).into()
}

/// Returns the rows of `information_schema.columns` for one table.
fn column_rows<'a>(table: &'a str, schema: &'a Schema) -> impl Iterator<Item = Vec<Value>> + 'a {
    let fields = schema.fields().iter().zip(1..);
    fields.map(move |(field, position)| column_row(table, field, position))
}

fn column_row(table: &str, field: &Field, position: i64) -> Vec<Value> {
    let pg_type = column_type(field.data_type());
    let is_nullable = if field.is_nullable() { "YES" } else { "NO" };
    let precision_and_scale = match *field.data_type() {
        DataType::Decimal128(precision, scale) if *field.data_type() != NUMERIC => {
            [precision.into(), scale.into()].map(Value::Int)
        }
        _ => [Value::Null, Value::Null],
    };

    let mut row = texts([DATABASE, SCHEMA, table, field.name()]);
    row.push(Value::Int(position));
    row.push(Value::Null); // column_default
    row.extend(texts([is_nullable, standard_name(&pg_type)]));
    row.push(Value::Null); // character_maximum_length
    row.extend(precision_and_scale);
    row.extend(texts([DATABASE, super::PG_CATALOG, pg_type.name()]));
    row.extend(texts(["NO", "NEVER", "NO"])); // is_identity, is_generated, is_updatable
    row
}

/// Returns the name of a type in the SQL standard.
pub(super) fn standard_name(pg_type: &Type) -> &str {
    match pg_type.name() {
        "bool" => "boolean",
        "int2" => "smallint",
        "int4" => "integer",
        "int8" => "bigint",
        "float4" => "real",
        "float8" => "double precision",
        "time" => "time without time zone",
        "timestamp" => "timestamp without time zone",
        "timestamptz" => "timestamp with time zone",
        // PostgreSQL names an array type after its element, with a leading underscore.
        name if name.starts_with('_') => "ARRAY",
        name => name,
    }
}

/// Builds a table in memory. `columns` has the column names, separated by spaces. A column has the
/// type text, or integer if its name has the suffix `:int`.
pub(crate) fn table(columns: &str, rows: &[Vec<Value>]) -> Result<Arc<dyn TableProvider>> {
    let field = |column: &str| match column.strip_suffix(":int") {
        Some(name) => Field::new(name, DataType::Int32, true),
        None => Field::new(column, DataType::Utf8, true),
    };
    let schema = Arc::new(Schema::new(Vec::from_iter(columns.split(' ').map(field))));

    let arrays = schema.fields().iter().enumerate().map(|(index, field)| {
        Value::to_array(
            &Vec::from_iter(rows.iter().map(|row| row[index].clone())),
            field.data_type(),
        )
    });
    let batch = RecordBatch::try_new(Arc::clone(&schema), arrays.collect::<Result<_>>()?)?;
    Ok(Arc::new(MemTable::try_new(schema, vec![vec![batch]])?))
}
