//! Capture from the binary log of MySQL and MariaDB (docs/decisions/cdc.md).
//!
//! `setup` checks the `server` and its `catalog`. In the worker, `capture` alternates between a
//! `snapshot` and the `stream`, which groups the `binlog`'s events into transactions and keeps a
//! `position`. A `table_map` describes logged rows, and `values` gives them the text form that a
//! snapshot's rows have. A `table` converts both by their `types`. `tables` keeps the state of
//! each, and learns from `statements` what DDL does. `xa` holds back the changes of XA transactions
//! until they commit. `locks` holds writes back while a snapshot starts.
//!
//! Each change also updates a `checksum` of `row_hashes` in `checksums`. To find writes that bypass
//! the log, the `verifier` schedules a `comparison` of each table with it.

mod binlog;
mod capture;
mod catalog;
mod checksum;
mod checksums;
mod comparison;
mod connection;
mod locks;
mod position;
mod row_hashes;
mod server;
mod setup;
mod snapshot;
mod statements;
mod stream;
mod table;
mod table_map;
mod tables;
mod types;
mod values;
mod verifier;
mod xa;

pub(crate) use self::capture::Capture;
pub(crate) use self::server::{endpoint, log_status};
pub(crate) use self::setup::prepare;
