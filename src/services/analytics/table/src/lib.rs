//! Topics as Arrow tables: column types from schemas or JSON, and record batches from records.
//!
//! [`TopicTypes`] are the types that schemas declare and that JSON values show. A [`TableSchema`]
//! has a column for each of their fields, and metadata columns. A [`BatchBuilder`] converts records
//! to rows, and never changes a value: it rejects the record, or puts the value in `_overflow`. All
//! three block on the schema registry. `docs/sql.md` has the mapping of types.
//!
//! The crate has two kinds of users. A *query* is SQL that reads a topic. A *sink* is a job that
//! copies a topic into a data lake table, such as Iceberg or Delta Lake. Only a sink's table has
//! `_overflow`, a JSON column for the values that fit no other column.
//!
//! ```no_run
//! use tailwater_source::Record;
//! use tailwater_table::{BatchBuilder, TableSchema, TopicTypes};
//!
//! let records = [Record::new(r#"{"item": "tea", "price": 2.5}"#)];
//! let schema = TableSchema::for_query(&TopicTypes::discover("orders", None, &records, None)?);
//! let mut builder = BatchBuilder::new(&schema, None, "orders", None);
//! builder.append(0, &records[0])?;
//! assert!(builder.finish().column_by_name("price").is_some());
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod builder;
mod change;
mod column;
mod connect;
mod copier;
mod decimals;
mod error;
mod extension;
mod inference;
mod metadata;
mod migration;
mod names;
mod overflow;
mod retyping;
mod rules;
mod scalar;
mod schema;
mod struct_columns;
#[cfg(test)]
mod tests;

pub use builder::BatchBuilder;
pub use change::{Change, ChangeDecoder, RowFields, RowReader, check_unchanged};
pub use copier::FieldCopier;
pub use error::{AppendError, RuleError, UnsupportedColumn};
pub use inference::TopicTypes;
pub use metadata::{JSON, KEY, OFFSET, OVERFLOW, PARTITION, TIMESTAMP, TOMBSTONE, VALUE};
pub use migration::RowMigrator;
pub use rules::SinkRules;
pub use schema::TableSchema;
