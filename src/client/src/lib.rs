//! A client for any Kafka-compatible broker.
//!
//! | To | On tokio | On any [`Runtime`] |
//! |---|---|---|
//! | share and close an application's clients, and check their cluster | [`SharedClient`] | |
//! | read metadata and administer | [`Client`] | [`Client`] |
//! | write records | [`BackgroundProducer`] | [`Producer`] |
//! | write in transactions | [`TransactionalProducer`] | |
//! | read in a consumer group | [`GroupConsumer`] | [`Member`] |
//! | read assigned partitions | [`Consumer`] | [`Consumer`] |
//!
//! Every call is a future over a [`Runtime`], which provides connections and a clock. On [`Tokio`]
//! the futures are `Send`. [`Thread`] is a blocking runtime whose futures complete on the first
//! poll ([`block_on`]). The types for any runtime spawn no tasks, take no locks, and have one user
//! at a time.
//!
//! Keys, values and headers are opaque bytes. Produce, fetch, offset and metadata requests are
//! retried until [`Config::timeout`]. Requests that modify topics are not retried, because their
//! outcome is unknown after a lost connection. Every failure is an [`Error`] that identifies the
//! broker or operation and the cause.
//!
//! # Examples
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use std::{sync::Arc, time::Duration};
//! use tailwater_client::*;
//!
//! let config = Config::new(vec!["localhost:9092".parse()?]);
//! let topic: Arc<str> = Arc::from("orders");
//!
//! let mut client = Client::connect(Tokio, config.clone()).await?;
//! let new = NewTopic { name: topic.to_string(), ..NewTopic::default() };
//! match client.create_topic(&new, false).await {
//!     Err(error) if error.error_code() == Some(ErrorCode::TopicAlreadyExists) => {}
//!     created => created?,
//! }
//!
//! // The first await waits for room in the buffer, and the second for the broker.
//! let producer = BackgroundProducer::start(client, ProducerConfig::default(), PipelineConfig::default())?;
//! let delivery = producer.send(&topic, None, Record::new("2 pizzas").with_key("alice")).await?;
//! println!("written at offset {:?}", delivery.await?.offset);
//!
//! let client = Client::connect(Tokio, config).await?;
//! let mut consumer = GroupConsumer::join(client, GroupConfig::new("kitchen"), &[topic]).await?;
//! for fetched in consumer.poll(Duration::from_secs(1)).await? {
//!     println!("{} records from partition {}", fetched.records.len(), fetched.partition);
//! }
//! consumer.close().await?;
//! # Ok(())
//! # }
//! ```

mod access;
mod address;
mod admin;
mod admin_listener;
mod batches;
mod broker_runtime;
mod client;
mod cluster;
mod config;
mod connection;
mod consumer;
mod custom_request;
mod decode;
mod deleted_topics;
mod error;
mod group_consumer;
mod groups;
mod health;
mod links;
mod lookup;
mod many_groups;
mod member;
mod membership;
pub mod msk_iam;
mod offset_deletion;
mod on_tokio;
mod partitioner;
mod permissions;
mod pipeline;
mod producer;
mod quorum;
mod raw;
mod record_json;
mod records;
mod replicas;
mod resource_configs;
mod retry;
mod runtime;
mod sasl;
mod shard_placement;
mod share_consumer;
mod share_decoder;
mod share_groups;
mod shared_client;
#[doc(hidden)]
pub mod stored_format;
mod thread;
mod tls;
#[cfg(test)]
mod tls_tests;
mod topic_load;
mod transaction_admin;
mod users;

pub use access::{MqttRules, QuotaEntity};
pub use address::{Address, InvalidAddress, PORT};
pub use admin::{ConfigChange, ConfigEntry, Configs, DiskUsage, NewTopic, split_config_value};
pub use admin_listener::AdminListener;
pub use broker_runtime::BrokerRuntime;
pub use client::{Client, OffsetLookup, OffsetQuery, topic_name};
pub use cluster::{Broker, Cluster, Partition, Topic};
pub use config::Config;
pub use connection::{Connection, EncodeError, frame_of, grown_capacity};
pub use consumer::{Consumer, Fetched, OffsetReset, Start};
pub use decode::{DecodePermits, DecodeQueue, Undecodable};
pub use deleted_topics::{DeletedTopicListing, DeletedTopicsPage};
pub use error::{Error, ErrorResponse, code_name};
pub use group_consumer::GroupConsumer;
pub use groups::{Commit, Committed, Group, GroupMember, GroupType, Listed};
pub use health::Health;
pub use kafka_protocol;
/// A Kafka error code. New codes may be added, so a `match` needs a wildcard.
pub use kafka_protocol::error::ResponseError as ErrorCode;
pub use links::LinkConfigs;
pub use lookup::FoundRecords;
pub use many_groups::{Commits, Coordinators, PerGroup};
pub use member::Member;
pub use membership::{GroupConfig, GroupMetadata};
pub use offset_deletion::DeletedOffsets;
pub use on_tokio::{Tokio, now_ms};
pub use partitioner::partition_of_key;
pub use producer::background::{BackgroundProducer, Delivery, PipelineConfig, RecordMetadata};
pub use producer::transactional::{TransactionConfig, TransactionalProducer};
pub use producer::{Acks, Delivered, Producer, ProducerConfig};
pub use quorum::{Quorum, QuorumMember};
pub use raw::Frame;
pub use record_json::JsonRecord;
pub use records::{Header, Record};
pub use replicas::{BrokerUsage, Reassignment};
pub use resource_configs::{ConfigResource, ConfigSource, DescribedConfig, DescribedConfigs};
pub use runtime::{Runtime, Stream};
pub use sasl::SaslCredentials;
pub use shard_placement::{ShardMove, TopicShards};
pub use share_consumer::{AcknowledgeType, ShareConsumer, ShareRecord};
pub use share_decoder::SharePollReport;
pub use share_groups::ShareOffsets;
pub use shared_client::{SharedClient, SharedConsumer};
pub use tailwater_codec::TopicPartition;
pub use tailwater_codec::messages::ShareGap;
pub use tailwater_record::{Codec, Compression, Lag};
pub use tailwater_security as security;
pub use tailwater_wire::access_changes::{
    AccessChange, AccessChanges, Identity, MetadataVersion, Subject,
};
pub use tailwater_wire::forwarding::AclHosts;
pub use tailwater_wire::holdings::Holding;
pub use tailwater_wire::partition_traffic::PartitionTraffic;
pub use tailwater_wire::remote_status::RemoteStatus;
pub use thread::{Thread, block_on};
pub use topic_load::{HotKey, TopicLoad};
pub use transaction_admin::{OpenTransaction, TransactionDescription, TransactionListing};
pub use users::{DelegationToken, ScramCredentialInfo};
