//! Capture from PostgreSQL by logical replication (docs/cdc.md).
//!
//! `setup` checks a database when a job is created. In the worker, `capture` follows the `stream`
//! of a `slot`, and places two kinds of query result in it by their `visibility`: the chunks of a
//! `snapshot`, and each `observation` of the `catalog`.
//!
//! A `table` has the state of one captured table. Its `shape` follows the columns through
//! migrations, its `layout` reveals the changes that the log lacks, and `rows` converts the text of
//! its `values` by their `types`.
//!
//! The job only ever adds to a publication, because a job of another cluster may use the same one.

mod capture;
mod catalog;
mod chunk_query;
mod connection;
mod database;
mod layout;
mod observation;
mod pgoutput;
mod rows;
mod session;
mod setup;
mod shape;
mod slot;
mod snapshot;
mod stream;
mod table;
mod timeline;
mod types;
mod user_types;
mod values;
mod verify;
mod visibility;

pub(crate) use self::capture::Capture;
pub use self::connection::Connection;
pub use self::database::Database;
pub(crate) use self::setup::prepare;
pub(crate) use self::slot::{drop_slot, log_status, slot_name};
pub(crate) use self::verify::read_table;
