//! The MQTT gateway: an MQTT 3.1.1 and 5 server whose messages are Kafka records. See
//! `docs/mqtt.md`.
//!
//! Every broker can run a gateway, and each run of a gateway is an *instance*. The instances
//! coordinate only through the *state topic*, a compacted Kafka topic.
//!
//! - `connection` serves one client. It owns the client's `session` for as long as it holds the
//!   *claim*, a lock on the client ID.
//! - `store` follows the state topic, which has the claims, the sessions and the retained messages
//!   of all instances.
//! - `write` batches the writes of all clients, with or without a transaction.
//! - `delivery` matches each record once against all filters. A client's queue consists of offsets.
//! - `janitor` takes the claims of dead instances away, publishes delayed wills and deletes what
//!   has expired.
//! - `access` applies a client's MQTT rules and ACLs, because records are moved under the gateway's user.
//!
//! A *name* is an MQTT topic name, and a *topic* is always a Kafka topic.
//!
//! **Invariants:** Nothing is acknowledged before the broker has acknowledged it. A stored session
//! is written only in a transaction of the instance that holds its claim, and a claim is taken away
//! only after that instance is fenced.

mod access;
mod admin;
mod codec;
mod compaction;
mod config;
mod connection;
mod delivery;
mod error;
mod gateway;
mod instance;
mod janitor;
mod keys;
mod mailbox;
mod message;
mod metrics;
mod readiness;
mod service;
mod session;
mod store;
#[cfg(test)]
mod testing;
mod transport;
mod user_limits;
mod write;

pub use codec::{FUZZ_SEEDS, fuzz_decoder};
pub use service::MqttService;
