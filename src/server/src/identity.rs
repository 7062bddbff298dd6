//! Who this server says it is: one broker, or one for each shard.

use std::net::SocketAddr;
use std::sync::Arc;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine};
use tailwater_shards::ShardId;
use tailwater_wire::StrBytes;
use uuid::Uuid;

use crate::config::ServerConfig;

/// A broker as clients are told of it.
#[derive(Debug, Clone)]
pub(crate) struct Node {
    /// Its id.
    pub(crate) id: i32,
    /// The host that clients are told.
    pub(crate) host: StrBytes,
    /// The port that clients are told.
    pub(crate) port: u16,
    /// Where it stands, for clients that choose by it: `broker.rack`.
    pub(crate) rack: Option<StrBytes>,
}

impl Node {
    /// HOST:PORT, as people write it.
    pub(crate) fn address(&self) -> String {
        host_and_port(&self.host, self.port)
    }
}

/// HOST:PORT, as people write it: an IPv6 address stands in brackets. Clients are told it without.
pub(crate) fn host_and_port(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// What clients are told of this server. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Identity {
    /// One for the process, or one for each shard, in order.
    nodes: Arc<[Node]>,
    /// The cluster's id as Kafka writes it.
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

    /// All brokers, in the order of their ids.
    pub(crate) fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// The broker that is the controller: shard 0's.
    pub(crate) fn controller(&self) -> &Node {
        self.of_shard(ShardId(0))
    }

    /// The broker that a shard is, or is part of.
    pub(crate) fn of_shard(&self, shard: ShardId) -> &Node {
        let index = if self.nodes.len() == 1 {
            0
        } else {
            usize::from(shard.0)
        };
        self.nodes.get(index).expect("each shard is of a broker")
    }
}

impl ServerConfig {
    /// What clients of each listener are told, once it is known where it and the shards listen.
    pub(crate) fn identities(
        &self,
        addrs: &[SocketAddr],
        shards: &[Vec<SocketAddr>],
        cluster_id: Uuid,
    ) -> Vec<Identity> {
        let of = |(index, (listener, addr)): (usize, (_, &SocketAddr))| {
            let own = shards.iter().filter_map(|shard| shard.get(index)).copied();
            let nodes = self.nodes(listener, *addr, &own.collect::<Vec<_>>());
            Identity::new(nodes, cluster_id)
        };
        self.listeners
            .iter()
            .zip(addrs)
            .enumerate()
            .map(of)
            .collect()
    }
}

/// A uuid as Kafka prints it: URL-safe base64 of its 16 bytes without padding, 22 characters.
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
