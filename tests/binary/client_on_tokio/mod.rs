//! Tests of `tailwater-client` on tokio, and of the commands that are built on it, against a broker
//! process.
//!
//! With `TEST_BOOTSTRAP=HOST:PORT` they use that cluster instead, and run the shell command
//! `TEST_CRASH` wherever they would kill and restart the broker.
#![allow(clippy::unwrap_used)]

mod commands;
pub(crate) mod fixture;
mod groups;
mod producer;
mod security;
mod shared_client;
mod transactions;
