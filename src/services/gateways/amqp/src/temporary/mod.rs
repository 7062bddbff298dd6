//! Temporary queues and topics, AMQP's *dynamic nodes* (AMQP 1.0, 3.5.3), which mostly carry the
//! replies to requests.
//!
//! Clients create a node for each request, so a node is not a Kafka topic. All nodes of a user
//! share that user's *reply topic*, and a header names the node of each record. Any gateway can
//! therefore send to a node, and Kafka's ACLs on the reply topic decide who may. The node itself
//! exists only in the memory of its creator's gateway, so a crash leaves nothing to clean up:
//!
//! ```text
//!   sender --> any gateway --> reply topic --> router --> node --> receiver
//!                                              \---- the creator's gateway ----/
//! ```
//!
//! A [`Router`] reads the reply topic once for all nodes that were created with the same
//! credentials. A node's [`Mailbox`] keeps the messages until a receiver has settled them.

mod mailbox;
mod router;

use std::collections::HashMap;
use std::fmt::Write as _;
use std::sync::{Arc, Mutex};

use fe2o3_amqp_types::definitions::AmqpError;
use tailwater_security::random_bytes;
use tailwater_service::lock;
use tokio::sync::watch;

pub(crate) use self::mailbox::{BacklogId, Entry, Mailbox, NodeKind};
pub(crate) use self::router::Router;
use crate::error::{Failure, Result};
use crate::gateway::Peer;
use crate::terminus::Address;

/// The header with the ID of a record's node.
pub(crate) const NODE_HEADER: &str = "amqp.temporary";
const TOPIC_PREFIX: &str = "amqp.temporary.";
/// The most characters of a user's name in the name of its reply topic.
const OWNER_CHARS_MAX: usize = 200;

/// Returns the name of a user's reply topic. A byte that a topic's name cannot have becomes `--x`
/// and its hexadecimal code, so that users do not get the same topic and read each other's replies.
fn reply_topic(owner: &str) -> Arc<str> {
    let mut escaped = String::new();
    for (index, byte) in owner.bytes().enumerate() {
        let is_legal = byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        if is_legal && !owner.as_bytes()[index..].starts_with(b"--x") {
            escaped.push(byte.into());
        } else {
            let _ = write!(escaped, "--x{byte:02X}");
        }
    }
    escaped.truncate(OWNER_CHARS_MAX);
    format!("{TOPIC_PREFIX}{escaped}").into()
}

fn random_hex() -> String {
    format!("{:016x}", u64::from_le_bytes(random_bytes()))
}

/// A temporary queue or topic.
pub(crate) struct Node {
    /// The connection that has created the node, and that alone may receive from it.
    creator: Arc<Peer>,
    pub(crate) router: Arc<Router>,
    pub(crate) mailbox: watch::Sender<Mailbox>,
}

/// The nodes of a gateway.
pub(crate) struct Nodes {
    /// The start of every ID that this run of the gateway gives out.
    id_prefix: String,
    by_id: Mutex<HashMap<Arc<str>, Arc<Node>>>,
}

impl Nodes {
    pub(crate) fn new() -> Self {
        Self {
            id_prefix: random_hex(),
            by_id: Mutex::default(),
        }
    }

    /// Returns an unused address for a node of the user `owner`.
    pub(crate) fn new_address(&self, owner: &str) -> Address {
        let id = [self.id_prefix.as_str(), &random_hex()].concat();
        Address::of_node(reply_topic(owner), &id)
    }

    fn get(&self, id: &str) -> Option<Arc<Node>> {
        lock(&self.by_id).get(id).cloned()
    }

    /// Returns the node from which a receiver of `peer` wants to read.
    pub(crate) fn find_own(&self, id: &str, peer: &Arc<Peer>) -> Result<Arc<Node>> {
        self.check_not_deleted(id)?;
        match self.get(id) {
            Some(node) if Arc::ptr_eq(&node.creator, peer) => Ok(node),
            _ => Err(Failure::new(
                AmqpError::ResourceLocked,
                "only the connection that has created a temporary queue or topic can receive from \
                 it",
            )),
        }
    }

    /// Fails if a node is known to be deleted. Nothing is known of the nodes of other gateways.
    pub(crate) fn check_not_deleted(&self, id: &str) -> Result<()> {
        if id.starts_with(&self.id_prefix) && self.get(id).is_none() {
            return Err(deleted(AmqpError::NotFound));
        }
        Ok(())
    }
}

fn deleted(condition: AmqpError) -> Failure {
    Failure::new(condition, "the temporary queue or topic has been deleted")
}

/// A guard that deletes its node when it is dropped.
pub(crate) struct Registration {
    id: Arc<str>,
    pub(crate) node: Arc<Node>,
}

impl Registration {
    /// Creates a node, which gets the messages that `router` reads from now on.
    pub(crate) fn new(
        creator: &Arc<Peer>,
        id: &Arc<str>,
        kind: NodeKind,
        router: Arc<Router>,
    ) -> Self {
        let node = Arc::new(Node {
            creator: Arc::clone(creator),
            router,
            mailbox: watch::Sender::new(Mailbox::new(kind)),
        });

        let gateway = &creator.gateway;
        lock(&gateway.nodes.by_id).insert(Arc::clone(id), Arc::clone(&node));
        gateway.temporary_nodes.inc();
        Self {
            id: Arc::clone(id),
            node,
        }
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let gateway = &self.node.creator.gateway;
        lock(&gateway.nodes.by_id).remove(&self.id);
        gateway.temporary_nodes.dec();

        let failure = deleted(AmqpError::ResourceDeleted);
        self.node
            .mailbox
            .send_modify(|mailbox| mailbox.end(failure));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_user_gets_a_valid_address() {
        let nodes = Nodes::new();
        for owner in ["alice", "", "CN=a b,O=é/x", &"x".repeat(1000)] {
            let address = nodes.new_address(owner);
            let parsed = Address::parse(&address.node_text().unwrap()).unwrap();
            assert_eq!((parsed.topic, parsed.node), (address.topic, address.node));
        }
        assert_eq!(
            &*reply_topic("order-service"),
            "amqp.temporary.order-service"
        );
        assert_eq!(&*reply_topic("a@b"), "amqp.temporary.a--x40b");
        assert_ne!(reply_topic("a--x40b"), reply_topic("a@b"));
        assert_ne!(reply_topic("张三"), reply_topic("李四"));
    }
}
