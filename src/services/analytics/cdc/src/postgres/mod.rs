//! Capture from PostgreSQL by logical replication (docs/decisions/cdc.md).
//!
//! `setup` checks the database against its `catalog`. In the worker, `capture` alternates between
//! the `stream` of a `slot` and a `snapshot`, and keeps each table's `state` and `layout`. Both
//! give rows as text, which a `table` converts by their `types`.

mod capture;
mod catalog;
mod connection;
mod database;
mod layout;
mod pgoutput;
mod setup;
mod slot;
mod snapshot;
mod state;
mod stream;
mod table;
mod types;
mod user_types;
mod values;

pub(crate) use self::capture::Capture;
pub use self::connection::Connection;
pub use self::database::Database;
pub(crate) use self::setup::prepare;
pub(crate) use self::slot::{drop_slot, log_status, slot_name};
