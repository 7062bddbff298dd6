//! Tests of the built `tailwater` binary that use librdkafka. They are one executable, so that they
//! are linked once.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::print_stdout,
    reason = "these tests run outside the simulator"
)]

use tailwater_rdkafka as common;

mod budget;
mod clients_rdkafka;
mod counters;
mod encryption;
mod hostile;
mod hostile_readers;
mod shard_direct;
mod verify;
