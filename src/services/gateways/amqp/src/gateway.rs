//! The shared state of the AMQP gateway. All connections share the [`Gateway`], with its limits and
//! metrics. The *links* of one connection, each a one-way route for messages with its own *worker*
//! task, share a [`Peer`].
//!
//! A receiver reads a topic either as a *queue*, through a share group, or as a *stream*, from an
//! offset.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use tailwater_feed::{Feeds, QueueMetrics};
use tailwater_service::{
    Caller, ConnectedClient, MemoryReservation, Quota, ServiceContext, reserve_memory,
    resize_memory,
};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::error::{Failure, Result};
use crate::temporary::Nodes;
use crate::terminus::Address;
use crate::worker::{LinkId, WorkerEvent};

const LINKS_MAX: usize = 16_384;
/// The limit on links that have their own Kafka client.
const OWN_CLIENTS_MAX: usize = 1024;
const MEMORY_SHARE: &str = "memory for one user (its share of --services-memory)";

/// One instance of the gateway.
pub(crate) struct Gateway {
    pub(crate) context: Arc<ServiceContext>,
    pub(crate) idle_timeout: Duration,
    pub(crate) is_stopping: watch::Sender<bool>,
    /// The fetches that the receivers of streams share.
    pub(crate) feeds: Arc<Feeds>,
    /// The quota of links, by principal.
    pub(crate) links: Quota,
    /// The quota of receivers on queues, each of which has its own Kafka connections.
    pub(crate) queue_receivers: Quota,
    /// The quota of senders that are resending records, which also needs separate connections.
    pub(crate) resends: Quota,
    /// The temporary queues and topics. Each has a link, so the quota of links limits them.
    pub(crate) nodes: Nodes,
    pub(crate) temporary_nodes: Gauge,
    pub(crate) open_links: Gauge,
    pub(crate) expired_messages: Counter,
    pub(crate) rejected_messages: Counter,
    pub(crate) failed_settlements: Counter,
    pub(crate) queues: QueueMetrics,
    /// When a client of an older protocol version was last logged.
    pub(crate) old_version_logged: Mutex<Option<Instant>>,
}

impl Gateway {
    pub(crate) fn new(context: Arc<ServiceContext>, idle_timeout: Duration) -> Self {
        let gauge = |name, help| {
            let gauge = Gauge::default();
            context.register_metric(name, help, gauge.clone());
            gauge
        };
        let counter = |name, help| {
            let counter = Counter::default();
            context.register_metric(name, help, counter.clone());
            counter
        };

        Self {
            idle_timeout,
            is_stopping: watch::Sender::new(false),
            feeds: Feeds::new(
                gauge("shared_fetches", "Fetches that stream receivers share"),
                counter("fallback_fetches", "Fetches for a single stream receiver"),
            ),
            links: Quota::new(LINKS_MAX),
            queue_receivers: Quota::new(OWN_CLIENTS_MAX),
            resends: Quota::new(OWN_CLIENTS_MAX),
            nodes: Nodes::new(),
            temporary_nodes: gauge("temporary_nodes", "Temporary queues and topics"),
            open_links: gauge("links", "Attached links"),
            expired_messages: counter(
                "expired_messages",
                "Messages that a receiver did not get because they had expired",
            ),
            rejected_messages: counter(
                "rejected_messages",
                "Received messages that were not accepted",
            ),
            failed_settlements: counter(
                "failed_settlements",
                "Outcomes of queue messages that could not be stored",
            ),
            queues: QueueMetrics::new(&context),
            old_version_logged: Mutex::default(),
            context,
        }
    }
}

/// An authenticated client.
pub(crate) struct Peer {
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) caller: Caller,
    pub(crate) principal: String,
    /// The client's container ID, which JMS calls the client ID.
    pub(crate) container_id: String,
    pub(crate) client: ConnectedClient,
    /// The channel from the workers to the connection. Every event responds to something that the
    /// connection sent to a worker, which bounds the number of events.
    pub(crate) events: mpsc::UnboundedSender<(LinkId, WorkerEvent)>,
}

impl Peer {
    /// Reserves memory for the client's user. See [`reserve`].
    pub(crate) fn reserve(&self, bytes: usize) -> Result<MemoryReservation> {
        reserve(&self.principal, bytes)
    }

    /// Returns an unused address for a temporary queue or topic of the client's user.
    pub(crate) fn new_node_address(&self) -> Address {
        self.gateway.nodes.new_address(self.caller.owner())
    }
}

/// Reserves memory for `principal`, or fails if the user has reached its limit.
pub(crate) fn reserve(principal: &str, bytes: usize) -> Result<MemoryReservation> {
    reserve_memory(principal, bytes).map_err(|_| Failure::limit(MEMORY_SHARE))
}

/// Changes a reservation to `bytes`. Only growing it can fail.
pub(crate) fn resize(
    principal: &str,
    reservation: &mut Option<MemoryReservation>,
    bytes: usize,
) -> Result<()> {
    resize_memory(principal, reservation, bytes).map_err(|_| Failure::limit(MEMORY_SHARE))
}
