//! The reading of Kafka topics for all MQTT subscribers of one gateway.
//!
//! Each topic has one `hub`, which reads it and matches every record against the filters of all
//! connections. A match only adds the record's offset to the connection's `backlog`. The connection
//! later takes the message from the hub's cache, its `pages`. Shared subscriptions bypass the hubs,
//! and use share groups (`share`).

mod backlog;
mod filter_tree;
mod hub;
mod matcher;
mod pages;
mod share;

pub(crate) use backlog::PartitionRange;
pub(crate) use hub::{Hubs, Listener};
pub(crate) use matcher::Suspended;
pub(crate) use pages::Page;
pub(crate) use share::{Lease, Membership, ShareWorkers, delete_share, open_share};
