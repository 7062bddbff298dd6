//! A client for any broker that speaks the Kafka protocol: [`Client`] asks and changes a cluster,
//! [`Producer`] writes, [`Consumer`] reads partitions that it is given, [`Member`] those that its group
//! gives it.
//!
//! Every call is a future over a [`Runtime`], which brings connections and a clock: on a thread of its own
//! it is [`Thread`], whose futures are ready when they are first polled ([`block_on`]). Nothing here knows
//! another runtime, spawns a task or keeps a lock: one client belongs to one user at a time.
//!
//! Bytes in, bytes out: keys, values and headers are never looked at. Records, offsets and questions are
//! tried again until [`Config::timeout`]. What changes topics is tried once: when a connection breaks nobody
//! knows whether the change was made. Every failure is an [`Error`] that says which broker answered what.

#[cfg(feature = "shards")]
mod on_shard;

mod access;
mod address;
mod admin;
mod batches;
mod by_hand;
mod client;
mod cluster;
mod config;
mod connection;
mod consumer;
mod error;
mod groups;
mod login;
mod member;
mod partitioner;
mod producer;
mod records;
mod runtime;
mod thread;
mod tls;
mod users;

pub use access::QuotaEntity;
pub use address::{Address, PORT};
pub use admin::{ConfigChange, ConfigEntry, Configs, NewTopic};
pub use by_hand::Frame;
pub use client::{Client, When, topic_name};
pub use cluster::{Broker, Cluster, Partition, Topic};
pub use config::Config;
pub use connection::{Connection, frame_of};
pub use consumer::{Consumer, Fetched, Position, Start};
pub use error::{Error, Refusal, code_name};
pub use groups::{Commit, Committed, Group, GroupMember, Lag, Listed};
pub use kafka_protocol;
pub use login::Login;
pub use member::Member;
#[cfg(feature = "shards")]
pub use on_shard::OnShard;
pub use partitioner::partition_of_key;
pub use producer::{Acks, Delivered, Producer, ProducerConfig};
pub use records::{Header, Record};
pub use runtime::{Runtime, Stream};
pub use tailwater_record::{Codec, Compression};
pub use tailwater_security as security;
pub use thread::{Thread, block_on};
pub use users::{DelegationToken, KnownCredential};
