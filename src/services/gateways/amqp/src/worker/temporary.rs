//! The tasks behind the links of a [temporary queue or topic](crate::temporary), a *node*.
//!
//! [`own`] wraps the task of the link that has asked for the node, and keeps the node for as long
//! as that link is attached. [`receive`] gives the node's messages to a receiver.

use std::collections::BTreeMap;
use std::sync::Arc;

use fe2o3_amqp_types::definitions::AmqpError;
use futures_util::future::BoxFuture;
use tailwater_client::{AcknowledgeType, NewTopic, Topic, now_ms};
use tailwater_feed::create_topic_as;
use tailwater_security::Operation;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use super::queue::Settlement;
use super::{Demand, Worker, WorkerEvent};
use crate::error::Result;
use crate::message::{Origin, from_record, is_expired};
use crate::temporary::{BacklogId, Entry, Node, NodeKind, Registration, Router};
use crate::terminus::Address;

/// The configuration of a reply topic. Its records are read as they arrive, so they only need to
/// outlast an outage.
const TOPIC_CONFIGS: [(&str, &str); 3] = [
    ("cleanup.policy", "delete"),
    ("retention.ms", "3600000"),
    ("segment.ms", "600000"),
];

/// Creates the node at `address`, runs the link's own `work`, and deletes the node.
pub(crate) async fn own(
    worker: Worker,
    address: Address,
    kind: NodeKind,
    work: BoxFuture<'static, Result<()>>,
) -> Result<()> {
    let id = address.node.as_ref().expect("the address is a node's");
    let topic = Box::pin(open_reply_topic(&worker, &address.topic)).await?;
    let router = Box::pin(Router::of(&worker.peer, &address.topic)).await?;
    let registration = Registration::new(&worker.peer, id, kind, router);

    let node = &registration.node;
    tokio::select! {
        result = work => result,
        result = until_ended(node) => result,
        result = node.router.until_failed() => result,
        failure = worker.until_unreadable(&topic) => Err(failure),
    }
}

/// Completes with the reason why a node has ended.
async fn until_ended(node: &Node) -> Result<()> {
    let mut mailbox = node.mailbox.subscribe();
    _ = mailbox
        .wait_for(|mailbox| mailbox.failure().is_some())
        .await;
    check_alive(node)
}

fn check_alive(node: &Node) -> Result<()> {
    match node.mailbox.borrow().failure() {
        Some(failure) => Err(failure.clone()),
        None => Ok(()),
    }
}

/// Checks that the user may read its reply topic, and creates the topic if it is missing.
async fn open_reply_topic(worker: &Worker, name: &str) -> Result<Arc<Topic>> {
    match Box::pin(worker.look_up(name, Operation::Read)).await {
        Err(failure) if failure.is(AmqpError::NotFound) => {}
        found => return found,
    }

    let configs = TOPIC_CONFIGS.map(|(key, value)| (key.to_owned(), value.to_owned()));
    let topic = NewTopic {
        name: name.to_owned(),
        partitions: Some(1),
        replicas: None,
        configs: configs.into(),
    };
    let caller = &worker.peer.caller;
    let mut client = caller.client().await?;
    let created = Box::pin(create_topic_as(&mut client, &topic)).await;
    let created = created.map_err(|error| worker.audited(error, "CreateTopic", "Topic", name))?;
    caller.audit_change("CreateTopic", "Topic", name, serde_json::json!({}));
    Ok(created)
}

/// Sends the messages of the node `id` to the link, and applies their `settlements`.
pub(crate) async fn receive(
    worker: Worker,
    id: Arc<str>,
    mut demand: watch::Receiver<Demand>,
    mut settlements: mpsc::UnboundedReceiver<Settlement>,
) -> Result<()> {
    let node = worker.peer.gateway.nodes.find_own(&id, &worker.peer)?;
    let mut changes = node.mailbox.subscribe();

    // A topic's receiver must not get the messages that were sent before it attached.
    if node.mailbox.borrow().kind() == NodeKind::Topic {
        node.router.catch_up().await?;
    }
    let mut reader = NodeReader::new(worker, node);
    reader.worker.emit(WorkerEvent::Ready);

    let mut completed_drain = None;
    loop {
        // Check for the detach before emptying the channel, so that no settlement is missed.
        let is_detached = settlements.is_closed();
        while let Ok(settlement) = settlements.try_recv() {
            reader.settle(&settlement);
        }
        if is_detached {
            return Ok(());
        }

        let wanted = *demand.borrow_and_update();
        changes.mark_unchanged();
        check_alive(&reader.node)?;

        let is_drained = wanted.drain.is_some() && wanted.drain == completed_drain;
        let mut next_due = None;
        if wanted.taken == reader.sent && wanted.credit > 0 && !is_drained {
            // A request to drain covers every message that was accepted before it.
            if wanted.drain.is_some() {
                reader.node.router.catch_up().await?;
            }
            if reader.deliver(wanted.credit as usize)? {
                continue;
            }

            if let Some(drain) = wanted.drain {
                completed_drain = Some(drain);
                reader.worker.emit(WorkerEvent::Drained(drain));
            }
            next_due = reader.node.mailbox.borrow().next_due(reader.backlog);
        }

        tokio::select! {
            Some(settlement) = settlements.recv() => reader.settle(&settlement),
            _ = demand.changed() => {}
            _ = changes.changed() => {}
            () = sleep_until(next_due.unwrap_or_else(Instant::now)), if next_due.is_some() => {}
        }
    }
}

/// A receiver's place at a node. Dropping it returns the unsettled messages.
struct NodeReader {
    worker: Worker,
    node: Arc<Node>,
    backlog: BacklogId,
    /// The unsettled messages, by [`Settlement::sequence`].
    unsettled: BTreeMap<u64, Entry>,
    /// The number of messages that the link has been given.
    sent: u64,
}

impl NodeReader {
    fn new(worker: Worker, node: Arc<Node>) -> Self {
        let mut backlog = BacklogId::default();
        node.mailbox
            .send_modify(|mailbox| backlog = mailbox.attach());
        Self {
            worker,
            node,
            backlog,
            unsettled: BTreeMap::new(),
            sent: 0,
        }
    }

    /// Takes up to `count` messages, and gives those that have not expired to the link. Returns
    /// false if no message was available.
    fn deliver(&mut self, count: usize) -> Result<bool> {
        let mut entries = Vec::new();
        self.node.mailbox.send_if_modified(|mailbox| {
            entries = mailbox.take(self.backlog, count, Instant::now());
            // Fewer messages are no reason to wake the other receivers.
            false
        });
        if entries.is_empty() {
            return Ok(false);
        }

        let mut messages = Vec::new();
        for entry in entries {
            if is_expired(&entry.record, now_ms()) {
                self.worker.peer.gateway.expired_messages.inc();
                continue;
            }

            let origin = Origin {
                is_first_acquirer: entry.returns == 0,
                failures: entry.failures,
                ..Origin::default()
            };
            messages.push(from_record(&entry.record, &origin));
            self.unsettled.insert(self.sent, entry);
            self.sent += 1;
        }

        if !messages.is_empty() {
            self.worker.emit_messages(messages)?;
        }
        Ok(true)
    }

    fn settle(&mut self, settlement: &Settlement) {
        let mut entry = self
            .unsettled
            .remove(&settlement.sequence)
            .expect("a message is settled once");

        let outcome = settlement.outcome;
        if outcome == AcknowledgeType::Fail {
            entry.failures = entry.failures.saturating_add(1);
        }
        if matches!(outcome, AcknowledgeType::Release | AcknowledgeType::Fail) {
            self.node
                .mailbox
                .send_modify(|mailbox| mailbox.give_back(self.backlog, entry, Instant::now()));
        }

        if let Some(id) = settlement.confirm {
            self.worker.emit(WorkerEvent::Settled(vec![(id, outcome)]));
        }
    }
}

impl Drop for NodeReader {
    fn drop(&mut self) {
        let unsettled = std::mem::take(&mut self.unsettled).into_values();
        self.node
            .mailbox
            .send_modify(|mailbox| mailbox.detach(self.backlog, unsettled));
    }
}
