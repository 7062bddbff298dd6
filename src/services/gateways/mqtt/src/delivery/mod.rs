//! The reading of Kafka topics for all MQTT subscribers of one gateway.
//!
//! Each topic has one `hub`, which reads it and matches every record against the filters of all
//! connections. A match only adds the record's offset to the `backlog` of the connection's
//! `listener`. The connection later takes the message from the hub's cache, its `pages`.
//!
//! A session that resumes finds the messages of its `absence` through the topic's `index`. Shared
//! subscriptions bypass all this, and use share groups (`share`).

mod absence;
mod backlog;
mod filter_tree;
mod hub;
mod index;
mod listener;
mod matcher;
mod pages;
mod share;

pub(crate) use absence::AbsenceStep;
pub(crate) use backlog::PartitionRange;
pub(crate) use hub::{Hubs, PageRequest};
pub(crate) use listener::{Listener, Progress, ResumedQueue};
pub(crate) use matcher::Suspended;
pub(crate) use pages::Page;
pub(crate) use share::{Lease, Membership, ShareWorkers, delete_share, open_share};
