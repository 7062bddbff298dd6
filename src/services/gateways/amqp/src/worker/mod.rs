//! The Kafka side of AMQP links. Each link has a *worker* task, so that a slow request delays no
//! other link.
//!
//! `publish` writes a sender's messages. For a receiver, `queue` consumes through a share group,
//! which `group` creates and deletes, `stream` reads from an offset, and `temporary` reads a
//! temporary queue or topic.
//!
//! A link sends its worker messages, *demand* (how many messages the client wants) and
//! *settlements* (the client's outcomes) through channels, and the worker responds with
//! [`WorkerEvent`]s. A worker ends when it fails, or when the link drops the channels. In the
//! second case it first stores everything that it was sent.

pub(crate) mod group;
pub(crate) mod publish;
pub(crate) mod queue;
pub(crate) mod stream;
pub(crate) mod temporary;

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use fe2o3_amqp_types::definitions::AmqpError;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tailwater_client::{AcknowledgeType, Topic};
use tailwater_feed::{describe, ensure_topic};
use tailwater_security::Operation;
use tailwater_service::{GaugeGuard, MemoryReservation};
use tokio::time::{Instant, sleep};

use crate::error::{Failure, Result};
use crate::gateway::Peer;
use crate::terminus::Address;

const ACCESS_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The time for which a receiver stays attached while requests to the brokers fail.
const OUTAGE_MAX: Duration = Duration::from_secs(30);

/// The gateway's channel and handle for a link. They are not reused before its worker has ended.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LinkId {
    pub(crate) channel: u16,
    pub(crate) handle: u32,
}

/// A receiver's flow state, as its worker needs it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Demand {
    /// The number of messages that the link has sent or released. A worker reads more only when
    /// this equals the number of messages that it has given to the link.
    pub(crate) taken: u64,
    /// The number of further messages that the client accepts.
    pub(crate) credit: u32,
    /// The number of the client's pending request to *drain*: to get the available messages now,
    /// and give up the remaining credit.
    pub(crate) drain: Option<u64>,
    /// Whether the client has closed the link, as opposed to only detaching it.
    pub(crate) is_closed: bool,
}

/// The result of writing a received message.
pub(crate) struct WriteResult {
    /// The delivery ID, or `None` if the client has settled the delivery.
    pub(crate) delivery_id: Option<u32>,
    pub(crate) result: Result<()>,
}

/// A message from a worker to its connection.
pub(crate) enum WorkerEvent {
    /// The topic of a link without a source. [`Self::Ready`] follows.
    Found(Arc<str>),
    /// The link can be attached.
    Ready,
    /// The results of a batch of received messages.
    Written(Vec<WriteResult>),
    /// Encoded messages for the client.
    Messages(Vec<Vec<u8>>, MemoryReservation),
    /// There are no more messages for this [`Demand::drain`].
    Drained(u64),
    /// The final outcomes of deliveries whose receiver waits for them, by delivery ID.
    Settled(Vec<(u32, AcknowledgeType)>),
    /// The last event.
    Ended(Result<()>),
}

/// A worker's handle to its connection, with the operations that all kinds of worker need.
#[derive(Clone)]
pub(crate) struct Worker {
    pub(crate) peer: Arc<Peer>,
    pub(crate) link: LinkId,
}

impl Worker {
    /// Runs `work` in a task, unless the user has too many links.
    pub(crate) fn spawn(&self, work: BoxFuture<'static, Result<()>>) -> Result<()> {
        let worker = self.clone();
        let gateway = &self.peer.gateway;
        let permit = gateway.links.try_acquire(self.peer.principal.clone());
        let permit = permit.ok_or_else(|| Failure::limit("links"))?;
        let open_link = GaugeGuard::new(&gateway.open_links);

        tokio::spawn(async move {
            // The link waits for the last event, so a panic must produce that event too.
            let result = AssertUnwindSafe(work).catch_unwind().await;
            drop(permit);
            drop(open_link);
            let panicked = |_| Err(Failure::new(AmqpError::InternalError, "internal error"));
            worker.emit(WorkerEvent::Ended(result.unwrap_or_else(panicked)));
        });
        Ok(())
    }

    fn emit(&self, event: WorkerEvent) {
        _ = self.peer.events.send((self.link, event));
    }

    /// Gives encoded messages to the link, together with a reservation for their memory.
    fn emit_messages(&self, messages: Vec<Vec<u8>>) -> Result<()> {
        let memory = self
            .peer
            .reserve(messages.iter().map(Vec::capacity).sum())?;
        self.emit(WorkerEvent::Messages(messages, memory));
        Ok(())
    }

    /// Converts an error, and writes it to the audit log if it is a denial.
    fn audited(
        &self,
        error: impl Into<Failure>,
        operation: &str,
        resource_type: &str,
        name: &str,
    ) -> Failure {
        let failure: Failure = error.into();
        if failure.is(AmqpError::UnauthorizedAccess) {
            self.peer
                .caller
                .audit_denial(operation, resource_type, name);
        }
        failure
    }

    /// Checks the caller's permission, and returns a topic's metadata.
    async fn look_up(&self, name: &str, operation: Operation) -> Result<Arc<Topic>> {
        let caller = &self.peer.caller;
        let allowed = caller.topic_operations(&[name]).await?.concat();
        if !allowed.contains(&operation) {
            let operation = format!("{operation:?}");
            let denial = Failure::new(
                AmqpError::UnauthorizedAccess,
                format!("topic {name} requires the {operation} permission"),
            );
            return Err(self.audited(denial, &operation, "Topic", name));
        }

        let mut client = caller.client().await?;
        Ok(Box::pin(describe(&mut client, name)).await?)
    }

    /// Like [`Self::look_up`], but creates a missing topic if `may_create`, and checks the
    /// address's partition.
    async fn open(
        &self,
        address: &Address,
        operation: Operation,
        may_create: bool,
    ) -> Result<Arc<Topic>> {
        let caller = &self.peer.caller;
        let name = &*address.topic;
        let topic = match Box::pin(self.look_up(name, operation)).await {
            Err(failure) if may_create && failure.is(AmqpError::NotFound) => {
                let mut client = caller.client().await?;
                let created = Box::pin(ensure_topic(&mut client, name)).await;
                let topic =
                    created.map_err(|error| self.audited(error, "CreateTopic", "Topic", name))?;
                caller.audit_change("CreateTopic", "Topic", name, serde_json::json!({}));
                topic
            }
            found => found?,
        };

        if let Some(index) = address.partition
            && topic.partition(index).is_none()
        {
            return Err(Failure::new(
                AmqpError::NotFound,
                format!("topic {name} has no partition {index}"),
            ));
        }
        Ok(topic)
    }

    /// Completes when a receiver can no longer read its topic. The check is periodic, because a
    /// receiver without credit makes no fetch that could fail.
    async fn until_unreadable(&self, topic: &Topic) -> Failure {
        let mut last_success = Instant::now();
        loop {
            sleep(ACCESS_CHECK_INTERVAL).await;
            match Box::pin(self.look_up(&topic.name, Operation::Read)).await {
                Ok(found) if found.id == topic.id => last_success = Instant::now(),
                // A denial is final. Other errors are tolerated for the length of an outage.
                Err(failure) if !failure.is(AmqpError::NotFound) => {
                    if failure.is(AmqpError::UnauthorizedAccess)
                        || last_success.elapsed() > OUTAGE_MAX
                    {
                        return failure;
                    }
                }
                // The topic is gone, or another topic has taken its name.
                _ => {
                    return Failure::new(
                        AmqpError::ResourceDeleted,
                        format!("topic {} has been deleted", topic.name),
                    );
                }
            }
        }
    }
}
