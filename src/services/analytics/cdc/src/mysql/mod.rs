//! Capture from the binary log of MySQL and MariaDB (docs/cdc.md).
//!
//! `setup` checks the `server` and its `catalog`. In the worker, `capture` interleaves two sources
//! of rows, and passes both to the `tables`:
//!
//! - The `stream` groups the `binlog`'s events into transactions, and moves the `position` with its
//!   `gtid`s. A `table_map` describes logged rows, and `values` gives them the text form that
//!   queries return. `xa` holds back the changes of XA transactions until they commit, and `ddl`
//!   tells what statements do.
//! - `snapshots` read a table in `chunks` with the queries of `keyset`, or in one `scan` if it has
//!   no key. `visibility` decides where in the stream their rows belong.
//!
//! A `captured_table` reacts to each of these events. Its `table` writer converts rows by their
//! `types`.

mod binlog;
mod capture;
mod captured_table;
mod catalog;
mod chunks;
mod connection;
mod ddl;
mod gtid;
mod keyset;
mod online_copy;
mod position;
mod scan;
mod server;
mod setup;
mod snapshots;
mod stream;
mod table;
mod table_map;
mod tables;
mod types;
mod values;
mod verify;
mod visibility;
mod xa;

pub(crate) use self::capture::Capture;
pub(crate) use self::server::{endpoints, log_status};
pub(crate) use self::setup::prepare;
pub(crate) use self::verify::read_table;
