//! A client for any Kafka-compatible broker. [`Client`] handles metadata and admin requests, [`Producer`] writes
//! records, [`Consumer`] reads manually assigned partitions, and [`Member`] reads as part of a consumer group.
//!
//! Every call is a future over a [`Runtime`], which provides connections and a clock. [`Thread`] is a blocking runtime
//! whose futures complete on the first poll ([`block_on`]). The client does not depend on any other runtime, spawn
//! tasks or take locks, and has one user at a time.
//!
//! Keys, values and headers are opaque bytes. Produce, fetch, offset and metadata requests are retried until
//! [`Config::timeout`]. Requests that modify topics are not retried, because their outcome is unknown after a lost
//! connection. Every failure is an [`Error`] that identifies the broker or operation and the cause.

#[cfg(feature = "shards")]
mod on_shard;
#[cfg(feature = "tokio")]
mod on_tokio;

mod access;
mod address;
mod admin;
mod batches;
mod client;
mod cluster;
mod config;
mod connection;
mod consumer;
mod custom_request;
mod error;
mod groups;
mod member;
mod partitioner;
mod producer;
mod quorum;
mod raw;
mod records;
mod replicas;
mod retry;
mod runtime;
mod sasl;
mod thread;
mod tls;
mod users;

pub use access::QuotaEntity;
pub use address::{Address, PORT};
pub use admin::{ConfigChange, ConfigEntry, Configs, NewTopic};
pub use client::{Client, OffsetQuery, topic_name};
pub use cluster::{Broker, Cluster, Partition, Topic};
pub use config::Config;
pub use connection::{Connection, frame_of};
pub use consumer::{Consumer, Fetched, Position, Start};
pub use error::{Error, ErrorResponse, code_name};
pub use groups::{Commit, Committed, Group, GroupMember, Lag, Listed};
pub use kafka_protocol;
pub use member::Member;
#[cfg(feature = "shards")]
pub use on_shard::OnShard;
#[cfg(feature = "tokio")]
pub use on_tokio::Tokio;
pub use partitioner::partition_of_key;
pub use producer::{Acks, Delivered, Producer, ProducerConfig};
pub use quorum::{Quorum, QuorumMember};
pub use raw::Frame;
pub use records::{Header, Record};
pub use replicas::Reassignment;
pub use runtime::{Runtime, Stream};
pub use sasl::SaslCredentials;
pub use tailwater_record::{Codec, Compression};
pub use tailwater_security as security;
pub use thread::{Thread, block_on};
pub use users::{DelegationToken, ScramCredentialInfo};
