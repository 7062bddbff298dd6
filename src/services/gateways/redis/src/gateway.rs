//! The state of the Redis gateway.
//!
//! All connections share one [`Gateway`], which holds the pools of Kafka clients, the caches and
//! the metrics. Each authenticated connection has a [`User`], through which its commands check
//! permissions and find or create topics with the client's own credentials.

use std::sync::Arc;
use std::sync::atomic::AtomicI64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use serde_json::json;
use tailwater_client::{Consumer, OffsetQuery, Producer, Tokio, Topic};
use tailwater_feed::{Feeds, RawFormat, Routes, Start, Subscription, create_topic, describe};
use tailwater_security::Operation;
use tailwater_service::{Caller, ConnectedClient, Quota, ServiceContext};

use crate::error::{RedisError, Result, printable};
use crate::pool::Pool;
use crate::pubsub::ReceiverCounts;
use crate::stream::LengthCache;
use crate::transaction::single_batch_producer;

const RESENDERS_MAX: usize = 256;

/// Handles to the metrics, whose meanings are in [`Metrics::register`].
#[derive(Default)]
pub(crate) struct Metrics {
    pub(crate) commands: Counter,
    pub(crate) errors: Counter,
    pub(crate) dropped_messages: Counter,
    pub(crate) subscriptions: Gauge,
    pub(crate) blocked_clients: Gauge,
    pub(crate) stream_fetches: Counter,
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
            "Clients that wait in XREAD",
            &self.blocked_clients,
        );
        counter(
            "stream_fetches",
            "Fetches for stream commands",
            &self.stream_fetches,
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
    /// The record counts that `XLEN` has cached.
    pub(crate) lengths: LengthCache,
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
            lengths: LengthCache::default(),
            consumers: Pool::new(Consumer::new),
            producers: Pool::new(single_batch_producer),
            resenders: Quota::new(RESENDERS_MAX),
            next_client_id: AtomicI64::new(1),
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

    pub(crate) async fn require_read(&self, topic: &str) -> Result<()> {
        if self.may(Operation::Read, topic).await? {
            Ok(())
        } else {
            Err(self.deny("Read", topic))
        }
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
    ) -> Result<Arc<Topic>> {
        if name.starts_with('_') {
            return Err(RedisError::Invalid(
                "topics that begin with '_' are internal, and are not created",
            ));
        }

        let mut client = self.caller.client().await?;
        let created = Box::pin(create_topic(&mut client, name, partitions)).await;
        let topic = self.audited("Create", name, created)?;

        let details = json!({"partitions": topic.partitions.len()});
        self.caller
            .audit_change("CreateTopics", "Topic", name, details);
        Ok(topic)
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
