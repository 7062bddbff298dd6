//! Servers that are nodes of a cluster: startup, the cluster listener, and authentication between
//! nodes.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{DescribeClusterRequest, MetadataRequest};
use tailwater_client::{Config, Connection, Error, SaslCredentials, topic_name};
use tailwater_client_shards::OnShard;
use tailwater_cluster::{PeerConnector, PeerError};
use tailwater_metadata::error_code::{LEADER_NOT_AVAILABLE, NONE};
use tailwater_security::Scram;
use tailwater_security::tls::{ClientAuth, ClientTls, Keystore, Secret, ServerTls};
use tailwater_server::{
    Address, ClusterConfig, FirstUser, Mechanism, NodeStatus, OAuth, Sasl, ServerConfig,
    ServerContext, ShardDirect, Voter,
};
use tailwater_shards::sim::{Process, Simulation};
use tailwater_shards::{ShardId, Shutdown, Stream, now, sleep, timeout};
use tailwater_wire::{ApiKey, cluster_rpc};

use crate::client::Client;
use crate::cluster::{addr, config};

const SECRET: &str = "a cluster secret of enough length";
const PASSWORD: &str = "the first user's password";
const SECOND: Duration = Duration::from_secs(1);

fn client_port(id: u16) -> u16 {
    9090 + 2 * id
}

fn at(port: u16) -> Address {
    let host = addr().ip().to_string();
    Address { host, port }
}

fn peer_address(id: u16) -> Address {
    at(client_port(id) + 1)
}

/// Returns the configuration of node `id` in a cluster of `voters` nodes.
fn node_config(id: u16, voters: u16) -> ServerConfig {
    let voter = |id| Voter {
        node_id: i32::from(id),
        address: peer_address(id),
    };
    let listen = SocketAddr::new(addr().ip(), peer_address(id).port);
    let mut config = config(2);
    config.node_id = i32::from(id);
    config.data_dir = format!("/data{id}").into();
    config.listeners[0].listen.set_port(client_port(id));
    config.broker.insert("broker.rack".into(), format!("r{id}"));
    config.cluster = Some(ClusterConfig::new(
        (1..=voters).map(voter).collect(),
        listen,
        peer_address(id),
    ));
    config
}

/// Returns TLS settings with a self-signed certificate for `host`, which is also the truststore.
fn certificate(host: &str) -> ServerTls {
    let made = rcgen::generate_simple_self_signed(vec![host.to_owned()]).unwrap();
    let pem = |text| Keystore::Text(Secret(text));
    ServerTls {
        chain: pem(made.cert.pem()),
        key: pem(made.signing_key.serialize_pem()),
        key_password: None,
        trust: Some(pem(made.cert.pem())),
        client_auth: ClientAuth::None,
        versions: Vec::new(),
        ciphers: Vec::new(),
    }
}

fn client_tls(tls: &ServerTls) -> Arc<rustls::ClientConfig> {
    let tls = ClientTls {
        trust: tls.trust.clone(),
        ..ClientTls::default()
    };
    tls.load().unwrap()
}

/// Enables SASL_SSL, ACLs and the cluster secret.
fn secured(mut config: ServerConfig, tls: &ServerTls) -> ServerConfig {
    config.listeners[0].tls = Some(tls.clone());
    config.listeners[0].sasl = Some(Sasl {
        mechanisms: vec![Mechanism::Scram(Scram::Sha512)],
        oauth: OAuth::default(),
        session_max: [].into(),
    });
    config.security.cluster_secret = Some(Secret(SECRET.to_owned()));
    config.security.first_user = Some(FirstUser {
        name: "admin".to_owned(),
        password: Secret(PASSWORD.to_owned()),
    });
    let authorizer = "org.apache.kafka.metadata.authorizer.StandardAuthorizer";
    config
        .broker
        .insert("authorizer.class.name".into(), authorizer.into());
    config
        .broker
        .insert("super.users".into(), "User:admin".into());
    config
}

fn scram(user: &str, password: &str) -> Option<SaslCredentials> {
    Some(SaslCredentials::Scram {
        mechanism: Scram::Sha512,
        user: user.to_owned(),
        password: Secret(password.to_owned()),
        by_token: false,
    })
}

struct TestNode {
    process: Process,
    shutdown: Shutdown,
    status: Arc<NodeStatus>,
}

/// Starts a node, which does not wait for the others.
fn start(simulation: &mut Simulation, config: ServerConfig) -> TestNode {
    let (context, started) = ServerContext::new(config).unwrap();
    let shutdown = context.shutdown();
    let status = context.node_status().unwrap();
    let process = simulation.boot(2, move |me| Arc::clone(&context).run(me));
    run_until(simulation, || {
        started
            .try_recv()
            .is_ok_and(|info| info.unwrap().cluster.is_some())
    });
    TestNode {
        process,
        shutdown,
        status,
    }
}

fn run_until(simulation: &mut Simulation, is_done: impl Fn() -> bool) {
    let deadline = simulation.now() + 30 * SECOND;
    while !is_done() {
        assert!(simulation.now() < deadline, "timed out");
        simulation.run_for(Duration::from_millis(10));
    }
}

fn start_three(
    simulation: &mut Simulation,
    adjust: impl Fn(ServerConfig) -> ServerConfig,
) -> [TestNode; 3] {
    let nodes = [1, 2, 3].map(|id| start(simulation, adjust(node_config(id, 3))));
    run_until(simulation, || {
        nodes.iter().all(|node| node.status.is_ready())
    });
    simulation.run_for(SECOND);
    nodes
}

fn run<T: 'static>(simulation: &mut Simulation, client: impl Future<Output = T> + 'static) -> T {
    let task = simulation.spawn("client", client);
    simulation.run_until_done(&task)
}

fn auto_create(name: &str) -> MetadataRequest {
    let topic = MetadataRequestTopic::default().with_name(Some(topic_name(name)));
    MetadataRequest::default().with_topics(Some(vec![topic]))
}

#[test]
fn unsafe_or_unsupported_configurations_are_rejected() {
    let tls = certificate(&addr().ip().to_string());
    let rejection = |mut config: ServerConfig, change: &dyn Fn(&mut ServerConfig)| {
        change(&mut config);
        ServerContext::new(config).err().unwrap().to_string()
    };
    let plain = || node_config(1, 3);
    let secure = || secured(node_config(1, 3), &tls);
    let direct = ShardDirect {
        port_base: 0,
        advertise: None,
    };
    for (message, expected) in [
        (
            rejection(secure(), &|config| {
                config.security.cluster_secondary_secret = Some(Secret("short".into()));
            }),
            "--cluster-secondary-secret-file",
        ),
        (
            rejection(secure(), &|config| config.security.cluster_secret = None),
            "--cluster-secret-file",
        ),
        (
            rejection(plain(), &|config| config.broker = secure().broker),
            "ACLs are enforced",
        ),
        (
            rejection(plain(), &|config| {
                config.security.cluster_secret = Some(Secret("short".into()))
            }),
            "at least 32",
        ),
        (
            rejection(secure(), &|config| {
                config.listeners[0].tls = Some(certificate("other"))
            }),
            "must be valid for 127.0.0.1",
        ),
        (
            rejection(secure(), &|config| {
                config.security.cluster_trust = certificate("other").trust
            }),
            "--cluster-ca",
        ),
        (
            rejection(plain(), &|config| {
                config.listeners[0].shard_direct = Some(direct.clone())
            }),
            "--shard-direct",
        ),
        (
            rejection(plain(), &|config| config.listeners[0].listen.set_port(9093)),
            "both use port 9093",
        ),
        (
            rejection(plain(), &|config| {
                config.security.audit_log = Some("topic:t".into())
            }),
            "--audit-log",
        ),
    ] {
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn node_without_a_quorum_serves_peers_but_no_clients_and_stops_promptly() {
    let mut simulation = Simulation::new(1);
    let node = start(&mut simulation, node_config(1, 3));
    run(&mut simulation, async {
        let peers = PeerConnector::new(2, None);
        for shard in [0, 1, 7] {
            let mut peer = peers
                .connect(&peer_address(1), ShardId(shard))
                .await
                .unwrap();
            assert!(peer.supports_api(ApiKey::ClusterRpc.key(), 0));
            assert!(!peer.supports_api(ApiKey::Produce.key(), 9));
            // The control plane responds even to a payload that it cannot decode.
            peer.call_cluster_rpc(&vec![0xff; 5 << 20], 10 * SECOND)
                .await
                .unwrap();
            let metadata = peer.call(12, &MetadataRequest::default()).await;
            assert!(
                matches!(metadata, Err(Error::Broken { .. })),
                "{metadata:?}"
            );
        }
        let absent = peers.connect(&peer_address(2), ShardId(0)).await;
        assert!(matches!(
            absent,
            Err(PeerError::Connection(Error::Unreachable { reason, .. })) if reason.kind() == ErrorKind::ConnectionRefused
        ));
        let client = Client::connect().await;
        assert!(
            timeout(5 * SECOND, client.call(12, &MetadataRequest::default()))
                .await
                .is_err()
        );
    });
    assert!(!node.status.is_ready());
    let before = simulation.now();
    node.shutdown.trigger();
    simulation.run_until_ended(node.process);
    assert!(simulation.now() - before < 10 * SECOND);
}

#[test]
fn cluster_listener_closes_strangers_and_outlasts_a_flood_of_them() {
    let mut simulation = Simulation::new(2);
    let _node = start(&mut simulation, node_config(1, 3));
    run(&mut simulation, async {
        let port = peer_address(1).port;
        let kafka_client = Client::connect_to(port).await;
        kafka_client.send(12, &MetadataRequest::default()).await;
        assert_eq!(kafka_client.frame().await, None);
        let mut silent = Vec::new();
        for _ in 0..600 {
            silent.push(
                Stream::connect(SocketAddr::new(addr().ip(), port))
                    .await
                    .unwrap(),
            );
        }
        PeerConnector::new(2, None)
            .connect(&peer_address(1), ShardId(0))
            .await
            .unwrap();
        sleep(3 * SECOND).await;
        assert!(
            silent
                .iter()
                .all(|stream| stream.peer_has_closed().unwrap())
        );
    });
}

#[test]
fn client_listener_neither_advertises_nor_accepts_cluster_rpc() {
    let mut simulation = Simulation::new(3);
    let node = start(&mut simulation, node_config(1, 1));
    run_until(&mut simulation, || node.status.is_ready());
    run(&mut simulation, async {
        let config = Config::new(Vec::new());
        let connection = Connection::open(&OnShard, &at(client_port(1)), &config).await;
        assert!(
            !connection
                .unwrap()
                .supports_api(ApiKey::ClusterRpc.key(), 0)
        );
        let client = Client::connect().await;
        client.send_raw(&cluster_rpc::encode_request(1, b"")).await;
        assert_eq!(client.frame().await, None::<Bytes>);
    });
}

#[test]
fn three_nodes_advertise_live_brokers_and_need_a_quorum_to_create_topics() {
    let mut simulation = Simulation::new(4);
    let [first, second, third] = start_three(&mut simulation, |config| config);
    run(&mut simulation, async {
        let created = Client::connect().await.call(12, &auto_create("t")).await;
        assert_eq!(created.topics[0].error_code, LEADER_NOT_AVAILABLE);
        sleep(SECOND).await;
        let mut cluster_ids = Vec::new();
        for id in 1..=3 {
            let client = Client::connect_to(client_port(id)).await;
            let metadata = client.call(12, &auto_create("t")).await;
            let brokers = metadata
                .brokers
                .iter()
                .map(|of| (of.node_id.0, of.port, of.rack.as_deref()));
            assert!(brokers.eq([
                (1, 9092, Some("r1")),
                (2, 9094, Some("r2")),
                (3, 9096, Some("r3"))
            ]));
            assert_eq!(metadata.topics[0].error_code, NONE);
            cluster_ids.push(metadata.cluster_id);
        }
        assert!(cluster_ids.iter().all(|id| *id == cluster_ids[0]));
    });
    third.shutdown.trigger();
    simulation.run_until_ended(third.process);
    simulation.run_for(3 * SECOND);
    run(&mut simulation, async {
        let client = Client::connect().await;
        let metadata = client.call(12, &auto_create("t")).await;
        assert!(metadata.brokers.iter().map(|of| of.node_id.0).eq([1, 2]));
        let request = DescribeClusterRequest::default().with_include_fenced_brokers(true);
        let described = client.call(2, &request).await;
        assert!(
            described
                .brokers
                .iter()
                .map(|of| of.is_fenced)
                .eq([false, false, true])
        );
    });
    simulation.kill(second.process);
    run(&mut simulation, async {
        let client = Client::connect().await;
        let began = now();
        for _ in 0..10 {
            let metadata = client.call(12, &auto_create("u")).await;
            assert_eq!(metadata.topics[0].error_code, LEADER_NOT_AVAILABLE);
        }
        assert!(now() - began < 2 * SECOND);
    });
    assert_eq!(first.status.failure(), None);
}

#[test]
fn only_the_cluster_secret_authenticates_a_peer_and_it_authenticates_no_client() {
    let mut simulation = Simulation::new(5);
    let tls = certificate(&addr().ip().to_string());
    let _nodes = start_three(&mut simulation, |config| secured(config, &tls));
    run(&mut simulation, async move {
        let as_client = async |id, sasl| {
            let mut config = Config::new(Vec::new());
            config.tls = Some(client_tls(&tls));
            config.sasl = sasl;
            let mut connection = Connection::open(&OnShard, &at(client_port(id)), &config).await?;
            connection.call(12, &auto_create("t")).await
        };
        as_client(1, scram("admin", PASSWORD)).await.unwrap();
        sleep(SECOND).await;
        for id in 1..=3 {
            let metadata = as_client(id, scram("admin", PASSWORD)).await.unwrap();
            assert_eq!(
                (metadata.brokers.len(), metadata.topics[0].error_code),
                (3, NONE)
            );
        }
        assert!(as_client(1, scram("tailwater-node", SECRET)).await.is_err());

        let as_peer = async |sasl, uses_tls| {
            let peers = PeerConnector::new(9, sasl);
            if uses_tls {
                peers.set_tls(client_tls(&tls));
            }
            let mut peer = peers.connect(&peer_address(1), ShardId(0)).await?;
            Ok::<_, PeerError>(peer.call_cluster_rpc(b"", SECOND).await?)
        };
        as_peer(scram("tailwater-node", SECRET), true)
            .await
            .unwrap();
        assert!(
            as_peer(scram("tailwater-node", SECRET), false)
                .await
                .is_err()
        );
        assert!(as_peer(scram("admin", PASSWORD), true).await.is_err());
        assert!(as_peer(None, true).await.is_err());
    });
}

#[test]
fn second_process_with_the_same_node_id_stops_with_a_reason() {
    let mut simulation = Simulation::new(6);
    let nodes = start_three(&mut simulation, |config| config);
    let duplicate = start(
        &mut simulation,
        ServerConfig {
            node_id: 3,
            ..node_config(4, 3)
        },
    );
    simulation.run_for(30 * SECOND);
    assert!(duplicate.status.failure().is_some());
    simulation.run_until_ended(duplicate.process);
    assert!(nodes.iter().all(|node| node.status.is_ready()));
}
