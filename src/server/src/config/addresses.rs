//! Validates the listeners' addresses at startup, and derives the addresses to bind and to
//! advertise.
//!
//! Each listener has a *bootstrap port*, which serves every partition. With *shard-direct routing*,
//! each shard (one thread of the server) also listens on a port of its own and is advertised as a
//! separate broker. For example, node 7 with two shards and a base port of 9100 advertises broker
//! 7000 at port 9100 and broker 7001 at port 9101.
//!
//! Invalid combinations are rejected here. Unavailable ports are detected when binding.

use std::net::SocketAddr;
use std::ops::RangeInclusive;

use tailwater_metadata::{Nodes, SHARD_IDS, ShardConfigs};
use tailwater_shards::ShardId;
use tailwater_wire::StrBytes;

use crate::config::advertised_brokers::Node;
use crate::config::{Advertised, ListenerConfig, ServerConfig};
use crate::error::StartError;

impl ServerConfig {
    /// Validates the listeners' addresses and ports.
    ///
    /// # Errors
    /// A message that names the invalid setting.
    pub(crate) fn check_addresses(&self) -> Result<(), StartError> {
        self.check_ports()?;
        self.check_shard_broker_ids()
    }

    /// Checks each listener, and that no two listeners use the same port at the same IP address.
    fn check_ports(&self) -> Result<(), StartError> {
        let shards = self.cpus.len();
        let mut taken: Vec<(&ListenerConfig, RangeInclusive<u16>)> = Vec::new();
        for listener in &self.listeners {
            listener.check(shards)?;

            for ports in listener.ports(shards) {
                // Port 0 picks any free port, so it conflicts with nothing.
                if *ports.start() == 0 {
                    continue;
                }

                for (other, other_ports) in &taken {
                    let overlaps =
                        other_ports.start() <= ports.end() && ports.start() <= other_ports.end();
                    if overlaps && other.listen.ip() == listener.listen.ip() {
                        return Err(StartError::Config(format!(
                            "listeners {} and {} both use port {}",
                            other.name,
                            listener.name,
                            ports.start()
                        )));
                    }
                }
                taken.push((listener, ports));
            }
        }
        Ok(())
    }

    /// Checks that the shards' broker IDs, which are `node_id * SHARD_IDS + shard`, fit in an
    /// `i32`.
    fn check_shard_broker_ids(&self) -> Result<(), StartError> {
        let shards = self.cpus.len();
        let first_id_max = i32::try_from(shards)
            .ok()
            .and_then(|shards| i32::MAX.checked_sub(shards - 1));
        let node_id_max = first_id_max.map_or(0, |first_id| first_id / SHARD_IDS);

        let is_too_large =
            self.node_id > node_id_max || shards > usize::try_from(SHARD_IDS).unwrap_or(0);
        if self.has_shard_ports() && is_too_large {
            return Err(StartError::Config(format!(
                "node-id={} is too large for shard-direct: the broker IDs of the {shards} shards \
                 start at {SHARD_IDS} * node-id, so the maximum is {node_id_max}",
                self.node_id
            )));
        }
        Ok(())
    }

    /// Returns the addresses for each shard to bind, in listener order. Each list is empty without
    /// shard-direct routing.
    pub(crate) fn shard_addrs(&self) -> Vec<Vec<SocketAddr>> {
        let addrs_of_shard = |shard| {
            let listeners = self.listeners.iter();
            listeners
                .filter_map(|listener| {
                    let port = nth_port(listener.shard_direct.as_ref()?.port_base, shard);
                    Some(SocketAddr::new(listener.listen.ip(), port))
                })
                .collect()
        };
        (0..self.cpus.len()).map(addrs_of_shard).collect()
    }

    /// Returns the brokers advertised on a listener, given the bound bootstrap address `addr` and
    /// the shards' addresses.
    pub(crate) fn nodes(
        &self,
        listener: &ListenerConfig,
        addr: SocketAddr,
        shards: &[SocketAddr],
    ) -> Vec<Node> {
        let Some(direct) = &listener.shard_direct else {
            return vec![self.node(self.node_id, addr, listener.advertise.as_ref(), 0)];
        };
        let shards = shards.iter().enumerate();
        shards
            .map(|(shard, addr)| {
                let id = i32::try_from(shard).expect("validated by check_addresses");
                let id = self.node_id * SHARD_IDS + id;
                self.node(id, *addr, direct.advertise.as_ref(), shard)
            })
            .collect()
    }

    /// Returns the node's rack. An empty `broker.rack` means none, which is what Kubernetes sets
    /// from a label that a pod lacks.
    pub(crate) fn rack(&self) -> Option<String> {
        let rack = self.broker.get("broker.rack");
        rack.filter(|rack| !rack.is_empty()).cloned()
    }

    /// Builds the advertised broker for a shard that is bound to `addr`.
    fn node(
        &self,
        id: i32,
        addr: SocketAddr,
        advertise: Option<&Advertised>,
        shard: usize,
    ) -> Node {
        let (host, port) = match advertise {
            Some(Advertised { host, port: 0 }) => (host.clone(), addr.port()),
            Some(Advertised { host, port }) => (host.clone(), nth_port(*port, shard)),
            None => (addr.ip().to_string(), addr.port()),
        };
        Node {
            id,
            host: StrBytes::from(host),
            port,
            rack: self.rack().map(StrBytes::from),
        }
    }

    /// Returns the broker IDs and per-broker configs for the `broker` crate. `shards` has the bound
    /// addresses, by shard and then by listener.
    pub(crate) fn broker_nodes(&self, shards: &[Vec<SocketAddr>]) -> Nodes {
        if !self.has_shard_ports() {
            return Nodes::one(self.node_id);
        }

        // Compute the advertised brokers by listener, and then regroup them by shard.
        let of_listener = |(index, listener): (usize, &ListenerConfig)| {
            let addrs: Vec<SocketAddr> = shards
                .iter()
                .filter_map(|addrs| addrs.get(index))
                .copied()
                .collect();
            self.nodes(listener, listener.listen, &addrs)
        };
        let nodes: Vec<Vec<Node>> = self.listeners.iter().enumerate().map(of_listener).collect();

        let configs = shards.iter().enumerate().map(|(shard, addrs)| {
            let of_shard = nodes.iter().filter_map(|nodes| nodes.get(shard));
            shard_configs(&self.listeners, &of_shard.collect::<Vec<_>>(), addrs)
        });
        let all = Nodes::each_shard(self.node_id, configs.collect());

        // Check the IDs of the first listener's brokers against the IDs that the `broker` crate
        // will use.
        for (index, node) in (0_u16..).zip(nodes.iter().flatten().take(shards.len())) {
            assert_eq!(
                all.id(ShardId(index)),
                node.id,
                "the server and the broker derive the same broker IDs"
            );
        }
        all
    }
}

impl ListenerConfig {
    /// Returns the listener's port ranges: the bootstrap port and the shards' ports.
    fn ports(&self, shards: usize) -> Vec<RangeInclusive<u16>> {
        let port = self.listen.port();
        let bootstrap = port..=port;
        let mut ranges = vec![bootstrap];
        if let Some(direct) = &self.shard_direct {
            let last = nth_port(direct.port_base, shards.saturating_sub(1));
            ranges.push(direct.port_base..=last);
        }
        ranges
    }

    /// Checks that clients get an address that they can connect to, and that there are ports for
    /// all shards.
    fn check(&self, shards: usize) -> Result<(), StartError> {
        let reject = |error_message: String| Err(StartError::Config(error_message));
        let Some(direct) = &self.shard_direct else {
            if self.listen.ip().to_canonical().is_unspecified() && self.advertise.is_none() {
                return reject(format!(
                    "listening on {} requires an advertised address for clients; set --advertise",
                    self.listen
                ));
            }
            return Ok(());
        };

        if self.advertise.is_some() {
            return reject(
                "shard-direct advertises the shards' own addresses; set advertise-shards in place \
                 of advertise"
                    .to_owned(),
            );
        }

        if self.listen.ip().to_canonical().is_unspecified() && direct.advertise.is_none() {
            return reject(format!(
                "listening on {} requires an advertised address for clients; set \
                 --advertise-shards",
                self.listen
            ));
        }

        // The shards' ports must exist and must not include the bootstrap port.
        let listen = self.listen.port();
        let base = direct.port_base;
        let last = last_port("shard-port-base", base, shards)?;
        if base != 0 && (base..=last).contains(&listen) {
            return reject(format!(
                "shard-port-base={base} with {shards} shards uses ports {base} to {last}, which \
                 include the listen port {listen}"
            ));
        }

        if let Some(Advertised { port, .. }) = &direct.advertise {
            last_port("advertise-shards", *port, shards)?;
            if base == 0 && *port != 0 {
                return reject(format!(
                    "advertise-shards starts at port {port}, but shard-port-base=0 picks \
                     arbitrary ports; set both, or advertise port 0"
                ));
            }
        }
        Ok(())
    }
}

/// Returns the last shard's port, or 0 if ports are assigned automatically.
fn last_port(key: &str, base: u16, shards: usize) -> Result<u16, StartError> {
    if base == 0 {
        return Ok(0);
    }

    let last_shard = u16::try_from(shards.saturating_sub(1)).ok();
    last_shard
        .and_then(|last_shard| base.checked_add(last_shard))
        .ok_or_else(|| {
            StartError::Config(format!(
                "{key} starts at port {base}, so {shards} shards would exceed port 65535"
            ))
        })
}

/// Returns the port of a shard, or 0 if ports are assigned automatically.
fn nth_port(base: u16, shard: usize) -> u16 {
    if base == 0 {
        return 0;
    }
    let shard = u16::try_from(shard).expect("validated by check_addresses");
    base.checked_add(shard)
        .expect("validated by check_addresses")
}

/// Returns the configs that are specific to one shard's broker. `nodes` has that broker as
/// advertised on each listener.
fn shard_configs(
    listeners: &[ListenerConfig],
    nodes: &[&Node],
    addrs: &[SocketAddr],
) -> ShardConfigs {
    let id = nodes
        .first()
        .map_or_else(String::new, |node| node.id.to_string());

    // Both lists have the form `NAME://HOST:PORT,NAME://HOST:PORT`.
    let listed = |addresses: Vec<String>| {
        let named = listeners.iter().zip(addresses);
        let named = named.map(|(listener, address)| format!("{}://{address}", listener.name));
        named.collect::<Vec<_>>().join(",")
    };
    let listens = listed(addrs.iter().map(SocketAddr::to_string).collect());
    let advertised_listeners = listed(nodes.iter().map(|node| node.address()).collect());

    [
        ("broker.id", id.clone()),
        ("node.id", id),
        ("listeners", listens),
        ("advertised.listeners", advertised_listeners),
    ]
    .map(|(name, value)| (name.to_owned(), value))
    .to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::ShardDirect;

    fn config(port_base: u16, shards: usize) -> ServerConfig {
        let mut config = crate::config::tests::config(1 << 30, None);
        config.cpus = vec![0; shards];
        let listener = &mut config.listeners[0];
        listener.listen = SocketAddr::from(([127, 0, 0, 1], 9092));
        listener.shard_direct = Some(ShardDirect {
            port_base,
            advertise: None,
        });
        config
    }

    fn advertised(host: &str, port: u16) -> Option<Advertised> {
        let host = host.to_owned();
        Some(Advertised { host, port })
    }

    fn nodes(config: &ServerConfig) -> Vec<Node> {
        let listener = &config.listeners[0];
        let shards: Vec<SocketAddr> = config.shard_addrs().iter().map(|addrs| addrs[0]).collect();
        config.nodes(listener, listener.listen, &shards)
    }

    fn rejection(config: &ServerConfig) -> String {
        config.check_addresses().unwrap_err().to_string()
    }

    #[test]
    fn each_shard_has_the_next_port_and_the_next_id() {
        let mut config = config(9100, 3);
        config.node_id = 7;
        config.check_addresses().unwrap();
        let shards = config.shard_addrs();
        let ports: Vec<u16> = shards.iter().map(|addrs| addrs[0].port()).collect();
        assert_eq!(ports, [9100, 9101, 9102]);
        let advertised_listeners = |config: &ServerConfig| -> Vec<(i32, String, u16)> {
            let nodes = nodes(config);
            let node = |node: Node| (node.id, node.host.to_string(), node.port);
            nodes.into_iter().map(node).collect()
        };
        let local = |id, port| (id, "127.0.0.1".to_owned(), port);
        assert_eq!(
            advertised_listeners(&config),
            [local(7000, 9100), local(7001, 9101), local(7002, 9102)]
        );
        if let Some(direct) = &mut config.listeners[0].shard_direct {
            direct.advertise = advertised("outside", 19_000);
        }
        config.check_addresses().unwrap();
        assert_eq!(
            advertised_listeners(&config)[2],
            (7002, "outside".to_owned(), 19_002)
        );
        let nodes = config.broker_nodes(&shards);
        assert!(nodes.has(7002) && !nodes.has(7));
    }

    #[test]
    fn rejects_overlapping_or_out_of_range_ports() {
        let message = rejection(&config(9090, 3));
        assert!(
            message.contains("9090 to 9092") && message.contains("9092"),
            "{message}"
        );
        config(9090, 2).check_addresses().unwrap();
        config(9093, 3).check_addresses().unwrap();
        config(65_534, 2).check_addresses().unwrap();
        let message = rejection(&config(65_534, 3));
        assert!(
            message.contains("65534") && message.contains("65535"),
            "{message}"
        );
        let mut advertising = config(9100, 3);
        if let Some(direct) = &mut advertising.listeners[0].shard_direct {
            direct.advertise = advertised("h", 65_534);
        }
        assert!(rejection(&advertising).contains("advertise-shards"));
        let mut free = config(0, 3);
        free.check_addresses().unwrap();
        if let Some(direct) = &mut free.listeners[0].shard_direct {
            direct.advertise = advertised("h", 9100);
        }
        assert!(rejection(&free).contains("shard-port-base=0"));
    }

    #[test]
    fn rejects_node_id_that_overflows_shard_broker_ids() {
        let mut config = config(9100, 3);
        config.node_id = i32::MAX / SHARD_IDS;
        config.check_addresses().unwrap();
        assert_eq!(nodes(&config)[2].id, 2_147_483_002);
        config.node_id += 1;
        let message = rejection(&config);
        assert!(
            message.contains("node-id=2147484") && message.contains("2147483"),
            "{message}"
        );
        config.cpus = vec![0; 700];
        config.node_id -= 1;
        assert!(rejection(&config).contains("2147482"));
    }

    #[test]
    fn ipv6_host_is_bare_in_metadata_and_bracketed_in_addresses() {
        let mut config = config(9100, 1);
        config.listeners[0]
            .listen
            .set_ip(std::net::Ipv6Addr::LOCALHOST.into());
        let shards = config.shard_addrs();
        let node = &nodes(&config)[0];
        assert_eq!((&*node.host, &*node.address()), ("::1", "[::1]:9100"));
        let configs = shard_configs(&config.listeners, &[node], &shards[0]);
        let address = "PLAINTEXT://[::1]:9100".to_owned();
        assert!(configs.contains(&("advertised.listeners".to_owned(), address)));
        config.listeners[0].shard_direct = None;
        config.listeners[0].advertise = advertised("fd00::7", 9092);
        let pairs = config.broker_pairs();
        assert_eq!(pairs["advertised.listeners"], "PLAINTEXT://[fd00::7]:9092");
    }

    #[test]
    fn wildcard_listener_requires_advertised_address() {
        let mut config = config(9100, 2);
        config.listeners[0].listen.set_ip([0, 0, 0, 0].into());
        assert!(rejection(&config).contains("advertise-shards"));
        if let Some(direct) = &mut config.listeners[0].shard_direct {
            direct.advertise = advertised("h", 0);
        }
        config.check_addresses().unwrap();
        assert_eq!(nodes(&config)[1].port, 9101);
        config.listeners[0].advertise = advertised("h", 9092);
        assert!(rejection(&config).contains("in place of advertise"));
    }

    #[test]
    fn two_listeners_have_ports_of_their_own() {
        let mut config = config(9100, 2);
        let mut inside = config.listeners[0].clone();
        inside.name = "INSIDE".to_owned();
        inside.listen.set_port(9093);
        if let Some(direct) = &mut inside.shard_direct {
            direct.port_base = 9101;
        }
        config.listeners.push(inside);
        let message = rejection(&config);
        assert!(
            message.contains("INSIDE") && message.contains("9101"),
            "{message}"
        );
        if let Some(direct) = &mut config.listeners[1].shard_direct {
            direct.port_base = 9102;
        }
        config.check_addresses().unwrap();
        let shards = config.shard_addrs();
        let ports: Vec<u16> = shards.concat().iter().map(SocketAddr::port).collect();
        assert_eq!(ports, [9100, 9102, 9101, 9103]);
        assert!(config.broker_nodes(&shards).has(1001));
    }
}
