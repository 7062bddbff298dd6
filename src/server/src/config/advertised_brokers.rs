//! The brokers that this process advertises to clients, as fixed at startup.
//!
//! The process is normally one broker. With `--shard-direct`, each shard (one thread of the server)
//! is a separate broker. Once the ports are bound, startup builds an [`Identity`] for each
//! listener, and the handlers read that identity for responses such as Metadata.

use std::net::SocketAddr;
use std::sync::Arc;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use tailwater_wire::StrBytes;
use uuid::Uuid;

use crate::config::ServerConfig;

/// A broker as advertised to clients.
#[derive(Debug, Clone)]
pub(crate) struct Node {
    /// The broker ID.
    pub(crate) id: i32,
    /// The advertised host.
    pub(crate) host: StrBytes,
    /// The advertised port.
    pub(crate) port: u16,
    /// The value of `broker.rack`.
    pub(crate) rack: Option<StrBytes>,
}

impl Node {
    /// Formats the address as `HOST:PORT`.
    pub(crate) fn address(&self) -> String {
        host_and_port(&self.host, self.port)
    }
}

/// Formats `HOST:PORT`, with brackets around an IPv6 address. Metadata responses carry the host
/// without brackets.
pub(crate) fn host_and_port(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// The brokers and cluster ID that this process advertises on one listener. A cluster node
/// advertises those of its metadata instead; see
/// [`Shard::advertised_nodes`](crate::shard::Shard::advertised_nodes). Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Identity {
    /// The advertised brokers: one for the whole process, or one per shard in shard order.
    nodes: Arc<[Node]>,
    /// The cluster ID in Kafka's format.
    pub(crate) cluster_id: StrBytes,
}

impl Identity {
    pub(crate) fn new(nodes: Vec<Node>, cluster_id: Uuid) -> Self {
        assert!(!nodes.is_empty(), "there is a broker");
        Self {
            nodes: Arc::from(nodes),
            cluster_id: StrBytes::from(kafka_uuid(cluster_id)),
        }
    }

    /// Returns all brokers, ordered by ID.
    pub(crate) fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Returns the first broker, which is the only broker or the broker of shard 0. A standalone
    /// server advertises this broker as the controller.
    pub(crate) fn first_broker(&self) -> &Node {
        self.nodes.first().expect("there is a broker")
    }
}

impl ServerConfig {
    /// Builds each listener's identity from the bound bootstrap and shard addresses.
    pub(crate) fn identities(
        &self,
        addrs: &[SocketAddr],
        shards: &[Vec<SocketAddr>],
        cluster_id: Uuid,
    ) -> Vec<Identity> {
        let mut identities = Vec::new();
        for (index, (listener, addr)) in self.listeners.iter().zip(addrs).enumerate() {
            let shard_addrs: Vec<SocketAddr> = shards
                .iter()
                .filter_map(|shard| shard.get(index))
                .copied()
                .collect();
            let nodes = self.nodes(listener, *addr, &shard_addrs);
            identities.push(Identity::new(nodes, cluster_id));
        }
        identities
    }
}

/// Formats a UUID as Kafka does: 22 characters of URL-safe base64 without padding.
pub(crate) fn kafka_uuid(uuid: Uuid) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(uuid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_id_is_written_as_kafka_writes_it() {
        // The bytes of Kafka's `5L6g3nShT-eMCtK--X86sw`.
        let uuid = Uuid::from_u128(0xe4be_a0de_74a1_4fe7_8c0a_d2be_f97f_3ab3);
        assert_eq!(kafka_uuid(uuid), "5L6g3nShT-eMCtK--X86sw");
        assert_eq!(kafka_uuid(Uuid::nil()), "AAAAAAAAAAAAAAAAAAAAAA");
        assert_eq!(kafka_uuid(Uuid::max()), "_____________________w");
    }
}
