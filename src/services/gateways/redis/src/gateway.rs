//! The state of the Redis gateway.
//!
//! All connections share one [`Gateway`], which holds the pools of Kafka clients, the caches and
//! the metrics. Each authenticated connection has a [`User`], through which its commands check
//! permissions and find or create topics with the client's own credentials.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use serde_json::json;
use tailwater_client::{Consumer, NewTopic, OffsetQuery, Producer, Tokio, Topic};
use tailwater_feed::{
    FeedError, Feeds, RawFormat, Routes, Start, Subscription, create_topic_as, delete_topic,
    describe,
};
use tailwater_security::Operation;
use tailwater_service::{Caller, ConnectedClient, Quota, ServiceContext, delete_state_topic};

use crate::batch::single_batch_producer;
use crate::cache::Cache;
use crate::error::{RedisError, Result, printable};
use crate::group::SharedReplica;
use crate::pool::Pool;
use crate::pubsub::ReceiverCounts;
use crate::stream::{Checkpoints, Spans};
use crate::write::WrittenTopics;

const RESENDERS_MAX: usize = 256;
/// The most idle clients. Every user that adds entries needs a producer of its own.
const IDLE_CONSUMERS_MAX: usize = 64;
const IDLE_PRODUCERS_MAX: usize = 1024;
const CACHE_EXPIRY_INTERVAL: Duration = Duration::from_mins(1);

/// Handles to the metrics, whose meanings are in [`Metrics::register`].
#[derive(Default)]
pub(crate) struct Metrics {
    pub(crate) commands: Counter,
    pub(crate) errors: Counter,
    pub(crate) dropped_messages: Counter,
    pub(crate) subscriptions: Gauge,
    pub(crate) blocked_clients: Gauge,
    pub(crate) stream_fetches: Counter,
    pub(crate) trim_failures: Counter,
    shared_fetches: Gauge,
    fallback_fetches: Counter,
}

impl Metrics {
    fn register(&self, context: &ServiceContext) {
        let counter =
            |name, help, metric: &Counter| context.register_metric(name, help, metric.clone());
        let gauge =
            |name, help, metric: &Gauge| context.register_metric(name, help, metric.clone());

        counter("commands", "Commands received", &self.commands);
        counter("errors", "Error replies", &self.errors);
        counter(
            "dropped_messages",
            "Undecodable records that a subscriber has passed",
            &self.dropped_messages,
        );
        gauge(
            "subscriptions",
            "Subscriptions to channels and patterns",
            &self.subscriptions,
        );
        gauge(
            "blocked_clients",
            "Clients that wait in XREAD or XREADGROUP",
            &self.blocked_clients,
        );
        counter(
            "stream_fetches",
            "Fetches for stream commands",
            &self.stream_fetches,
        );
        counter(
            "trim_failures",
            "Failures to trim a stream after XADD",
            &self.trim_failures,
        );
        gauge(
            "shared_fetches",
            "Fetches that subscribers share",
            &self.shared_fetches,
        );
        counter(
            "fallback_fetches",
            "Fetches for a single subscriber",
            &self.fallback_fetches,
        );
    }
}

/// One instance of the gateway.
pub(crate) struct Gateway {
    pub(crate) context: Arc<ServiceContext>,
    /// The rules of `--services-routes`, which map channel names to topics.
    pub(crate) routes: Routes,
    pub(crate) metrics: Metrics,
    /// The number of subscriptions to each channel, which `PUBLISH` returns.
    pub(crate) receivers: Arc<ReceiverCounts>,
    pub(crate) lengths: Cache<Spans>,
    pub(crate) checkpoints: Cache<Checkpoints>,
    /// The consumer groups, by the topic that stores them.
    pub(crate) replicas: Cache<Arc<SharedReplica>>,
    pub(crate) consumers: Pool<Consumer<Tokio>>,
    pub(crate) producers: Pool<Producer<Tokio>>,
    /// The quota of connections that resend the records of a rejected batch.
    pub(crate) resenders: Quota,
    pub(crate) next_client_id: AtomicI64,
    /// The *feeds*: fetches of a topic that all subscribers with the same credentials share.
    feeds: Arc<Feeds>,
}

impl Gateway {
    pub(crate) fn new(context: Arc<ServiceContext>, routes: Routes) -> Self {
        let metrics = Metrics::default();
        metrics.register(&context);
        Self {
            feeds: Feeds::new(
                metrics.shared_fetches.clone(),
                metrics.fallback_fetches.clone(),
            ),
            context,
            routes,
            metrics,
            receivers: Arc::new(ReceiverCounts::new()),
            lengths: Cache::default(),
            checkpoints: Cache::default(),
            replicas: Cache::default(),
            consumers: Pool::new(Consumer::new, IDLE_CONSUMERS_MAX),
            producers: Pool::new(single_batch_producer, IDLE_PRODUCERS_MAX).reading_uncommitted(),
            resenders: Quota::new(RESENDERS_MAX),
            next_client_id: AtomicI64::new(1),
        }
    }

    /// Frees what the caches hold for streams that are no longer used. Never returns.
    pub(crate) async fn expire_caches(&self) {
        loop {
            tokio::time::sleep(CACHE_EXPIRY_INTERVAL).await;
            self.lengths.expire();
            self.checkpoints.expire();
            self.replicas.expire();
        }
    }

    /// Returns the topic that stores a channel's messages.
    pub(crate) fn topic_of(&self, channel: &str) -> Result<Arc<str>> {
        let topic = self.routes.topic_of(channel).cloned();
        topic.ok_or_else(|| RedisError::NoRoute(printable(channel.as_bytes())))
    }
}

/// The authenticated user of one connection.
pub(crate) struct User {
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) caller: Caller,
    /// The connection's entry in the gateway's list of clients, which counts its messages.
    pub(crate) client: ConnectedClient,
}

impl User {
    /// Converts the error of a Kafka request. A denial is also written to the audit log.
    pub(crate) fn audited<T>(
        &self,
        operation: &'static str,
        topic: &str,
        result: Result<T, impl Into<RedisError>>,
    ) -> Result<T> {
        match result.map_err(Into::<RedisError>::into) {
            Err(error) if error.is_denial() => Err(self.deny(operation, topic)),
            other => other,
        }
    }

    fn deny(&self, operation: &'static str, topic: &str) -> RedisError {
        self.caller.audit_denial(operation, "Topic", topic);
        RedisError::Denied {
            operation,
            topic: topic.to_owned(),
        }
    }

    /// Returns whether the ACLs allow an operation on a topic. The answer can be up to 5 seconds
    /// old.
    pub(crate) async fn may(&self, operation: Operation, topic: &str) -> Result<bool> {
        let operations = self.caller.topic_operations(&[topic]).await?;
        Ok(operations.concat().contains(&operation))
    }

    /// Fails unless the ACLs allow `Read`, `Write` or `Delete` on a topic.
    pub(crate) async fn require(&self, operation: Operation, topic: &str) -> Result<()> {
        if self.may(operation, topic).await? {
            return Ok(());
        }
        let name = match operation {
            Operation::Write => "Write",
            Operation::Delete => "Delete",
            _ => "Read",
        };
        Err(self.deny(name, topic))
    }

    /// Returns a topic's current metadata, or `None` if it does not exist. A denial is reported for
    /// `operation`.
    pub(crate) async fn find_topic(
        &self,
        operation: &'static str,
        name: &str,
    ) -> Result<Option<Arc<Topic>>> {
        let mut client = self.caller.client().await?;
        match Box::pin(describe(&mut client, name)).await {
            Err(error) if error.is_unknown_topic() => Ok(None),
            found => self.audited(operation, name, found).map(Some),
        }
    }

    /// Creates a topic, by default with the broker's number of partitions.
    pub(crate) async fn create_topic(
        &self,
        name: &str,
        partitions: Option<i32>,
        configs: &[(&str, &str)],
    ) -> Result<Arc<Topic>> {
        if name.starts_with('_') {
            return Err(RedisError::Invalid(
                "topics that begin with '_' are internal, and are not created",
            ));
        }

        let to_owned = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
        let topic = NewTopic {
            name: name.to_owned(),
            partitions,
            replicas: None,
            configs: configs.iter().map(to_owned).collect(),
        };
        let mut client = self.caller.client().await?;
        let created = Box::pin(create_topic_as(&mut client, &topic)).await;
        let topic = self.audited("Create", name, created)?;

        let details = json!({"partitions": topic.partitions.len()});
        self.caller
            .audit_change("CreateTopics", "Topic", name, details);
        Ok(topic)
    }

    /// Returns whether a topic is known to have `deletion.protection`.
    pub(crate) async fn is_protected(&self, name: &str) -> Result<bool> {
        if !self.may(Operation::DescribeConfigs, name).await? {
            return Ok(false);
        }
        let mut client = self.caller.client().await?;
        let values = Box::pin(client.topic_config_values(&[name], "deletion.protection")).await?;
        Ok(values.get(name).is_some_and(|value| value == "true"))
    }

    /// Deletes a stream's topic, and returns whether it existed.
    pub(crate) async fn delete_topic(&self, name: &str) -> Result<bool> {
        let mut client = self.caller.client().await?;
        let deleted = Box::pin(delete_topic(&mut client, name)).await;
        self.record_deletion(name, deleted)
    }

    /// Deletes the topic of a stream's groups, and returns whether it existed.
    pub(crate) async fn delete_groups_topic(&self, name: &str) -> Result<bool> {
        let mut client = self.caller.client().await?;
        let deleted = Box::pin(delete_state_topic(&mut client, name)).await;
        self.record_deletion(name, deleted.map_err(FeedError::from))
    }

    fn record_deletion(&self, name: &str, deleted: Result<(), FeedError>) -> Result<bool> {
        self.caller.state(WrittenTopics::default).remove(name);
        if deleted.as_ref().is_err_and(FeedError::is_unknown_topic) {
            return Ok(false);
        }

        self.audited("Delete", name, deleted)?;
        self.caller
            .audit_change("DeleteTopics", "Topic", name, json!({}));
        Ok(true)
    }

    /// Returns a request to follow a topic.
    pub(crate) fn subscription(&self, topic: &Arc<str>, start: OffsetQuery) -> Subscription {
        Subscription {
            feeds: Arc::clone(&self.gateway.feeds),
            caller: self.caller.clone(),
            topic: Arc::clone(topic),
            renderer: Arc::new(RawFormat),
            start: Start::Query(start),
        }
    }
}
