//! Topics as Arrow tables: column types from schemas or JSON, and record batches from records.
//!
//! A [`TableSchema`] has a column for each field of the records' values, and metadata columns. A [`BatchBuilder`]
//! converts records to rows, and rejects a record rather than change a value. Both block on the schema registry.
//! `docs/sql.md` has the mapping of types and the limits.
//!
//! ```no_run
//! use tailwater_source::Record;
//! use tailwater_table::{BatchBuilder, Layout, TableSchema, UnknownFields};
//!
//! let records = [Record::new(r#"{"item": "tea", "price": 2.5}"#)];
//! let schema = TableSchema::discover("orders", None, &records, Layout::Query)?;
//! let mut builder = BatchBuilder::new(&schema, None, UnknownFields::Ignore, None);
//! builder.append(0, &records[0])?;
//! assert!(builder.finish().column_by_name("price").is_some());
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod builder;
mod column;
mod error;
mod inference;
mod metadata;
mod names;
mod scalar;
mod schema;
mod struct_columns;
#[cfg(test)]
mod tests;

pub use builder::{BatchBuilder, UnknownFields};
pub use error::{AppendError, UnsupportedColumn};
pub use metadata::{HEADERS, KEY, OFFSET, PARTITION, RAW_KEY, TIMESTAMP, TOMBSTONE, VALUE};
pub use schema::{Layout, TableSchema};
