//! The task that reads a user's reply topic, and gives each record to its temporary queue or topic.
//!
//! All nodes of a login, which is one set of credentials, share a [`Router`]. A reply therefore
//! costs the same however many nodes exist. The router stops with its last node.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use fe2o3_amqp_types::definitions::AmqpError;
use tailwater_client::{Header, OffsetQuery};
use tailwater_feed::{RawFormat, Start, Subscriber, Subscription};
use tailwater_service::LoginId;
use tokio::sync::{Mutex, watch};
use tokio::task::AbortHandle;

use super::{Entry, NODE_HEADER, Nodes};
use crate::error::{Failure, Result};
use crate::gateway::{Gateway, Peer};
use crate::message::header;

/// The approximate memory of a waiting message without its content.
const ENTRY_BYTES: usize = 384;

/// A login's router, while it has one.
#[derive(Default)]
struct Current(Mutex<Weak<Router>>);

pub(crate) struct Router {
    /// The query for the end of the reply topic.
    end: Subscription,
    /// The offset up to which the records have been routed, or the reason why the task has stopped.
    progress: watch::Receiver<Result<i64>>,
    task: AbortHandle,
}

/// Returns the offset of partition 0, to which the messages of all nodes are written.
fn first_offset(offsets: &[i64]) -> i64 {
    offsets.first().copied().unwrap_or(0)
}

impl Router {
    /// Returns the router of the client's login, and starts it if necessary. It routes every record
    /// that is written after this call.
    pub(crate) async fn of(peer: &Peer, topic: &Arc<str>) -> Result<Arc<Self>> {
        let current = peer.caller.state(Current::default);
        let mut current = current.0.lock().await;
        if let Some(router) = current.upgrade()
            && router.progress.borrow().is_ok()
        {
            return Ok(router);
        }

        let subscription_at = |query| Subscription {
            feeds: Arc::clone(&peer.gateway.feeds),
            caller: peer.caller.clone(),
            topic: Arc::clone(topic),
            renderer: Arc::new(RawFormat),
            start: Start::Query(query),
        };
        let subscription = subscription_at(OffsetQuery::HighWatermark);
        let subscriber = subscription.subscribe(subscription.locate().await?)?;

        let (sender, progress) = watch::channel(Ok(first_offset(subscriber.position().offsets())));
        let gateway = Arc::clone(&peer.gateway);
        let task = tokio::spawn(Box::pin(run(gateway, subscription, subscriber, sender)));
        let router = Arc::new(Self {
            end: subscription_at(OffsetQuery::Latest),
            progress,
            task: task.abort_handle(),
        });
        *current = Arc::downgrade(&router);
        Ok(router)
    }

    /// Waits until every record that was written before this call has been routed.
    pub(crate) async fn catch_up(&self) -> Result<()> {
        let end = first_offset(self.end.locate().await?.offsets());
        self.wait_until(end).await
    }

    /// Completes when the router has failed.
    pub(crate) async fn until_failed(&self) -> Result<()> {
        self.wait_until(i64::MAX).await
    }

    async fn wait_until(&self, offset: i64) -> Result<()> {
        let mut progress = self.progress.clone();
        let is_over = |reached: &Result<i64>| !matches!(reached, Ok(reached) if *reached < offset);
        match progress.wait_for(is_over).await {
            Ok(reached) => reached.clone().map(drop),
            // The task has panicked.
            Err(_) => Err(Failure::new(AmqpError::InternalError, "internal error")),
        }
    }
}

impl Drop for Router {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn run(
    gateway: Arc<Gateway>,
    subscription: Subscription,
    mut subscriber: Subscriber,
    progress: watch::Sender<Result<i64>>,
) {
    let login = subscription.caller.login_id();
    loop {
        let events = match subscriber.next(&subscription).await {
            Ok(events) => events,
            Err(error) => {
                progress.send_modify(|progress| *progress = Err(error.into()));
                return;
            }
        };

        for rendered in events.into_iter().filter_map(|event| event.record) {
            route(&gateway.nodes, login, &rendered);
        }
        let reached = first_offset(subscriber.position().offsets());
        progress.send_modify(|progress| *progress = Ok(reached));
        tokio::task::coop::consume_budget().await;
    }
}

/// Gives a record in the [`RawFormat`] to its node. Skips it unless that node exists and belongs to
/// `login`, because the user's other logins and gateways read the same topic.
fn route(nodes: &Nodes, login: LoginId, rendered: &Bytes) {
    // Decode a copy, so that a waiting message does not keep the whole fetch in memory.
    let mut record = match RawFormat::decode(Bytes::copy_from_slice(rendered)) {
        Ok(found) if found.partition == 0 => found.record,
        _ => return,
    };
    let id = header(&record, NODE_HEADER).and_then(|id| str::from_utf8(id).ok());
    let Some(node) = id.and_then(|id| nodes.get(id)) else {
        return;
    };
    if node.creator.caller.login_id() != login {
        return;
    }

    record
        .headers
        .retain(|header| header.key != NODE_HEADER.as_bytes());
    let bytes = ENTRY_BYTES + rendered.len() + record.headers.capacity() * size_of::<Header>();
    let memory = node.creator.reserve(bytes);
    node.mailbox.send_modify(|mailbox| match memory {
        Ok(memory) => mailbox.push(&Entry::new(record, memory)),
        Err(failure) => mailbox.end(failure),
    });
}
