//! Capture from the binary log of MySQL and MariaDB (docs/decisions/cdc.md).
//!
//! `setup` checks the `server` and its `catalog`. In the worker, `capture` alternates between a `snapshot` and the `stream`, which
//! groups the `binlog`'s events into transactions and keeps a `position`. A `table_map` describes logged rows, and `values` gives
//! them the text form that a snapshot's rows have. A `table` converts both by their `types`. `tables` keeps the state
//! of each, and learns from `statements` what DDL does. `xa` holds back the changes of XA transactions until they commit.
//! `unlogged` looks for writes that bypass the log. `locks` holds writes back while a snapshot starts.

mod binlog;
mod capture;
mod catalog;
mod connection;
mod locks;
mod position;
mod server;
mod setup;
mod snapshot;
mod statements;
mod stream;
mod table;
mod table_map;
mod tables;
mod types;
mod unlogged;
mod values;
mod xa;

pub(crate) use self::capture::Capture;
pub(crate) use self::server::{endpoint, log_status};
pub(crate) use self::setup::prepare;
