//! Tests that clients notice nothing when their connections migrate between shards. The servers
//! here migrate connections all the time, whatever the load is.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use kafka_protocol::messages::{FetchRequest, MetadataRequest, ProduceRequest};
use tailwater_client::security::Scram;
use tailwater_client::{AcknowledgeType, Connection, ShareConsumer};
use tailwater_client_shards::OnShard;
use tailwater_server::{Counter, Engine, Mechanism, ServerConfig, ServerContext};
use tailwater_shards::sim::Simulation;
use tailwater_shards::{RunConfig, ShardId, counters, now, run, sleep, usable_cpus};

use crate::client::Client;
use crate::cluster::{Cluster, config};
use crate::requests::*;
use crate::security::{add_tls, admin, by_scram, of, secured_config, topic};
use crate::shard_direct::{direct, port};

const INTERVAL: Duration = Duration::from_millis(2);

fn start(seed: u64, config: ServerConfig) -> Cluster {
    let prepare = |context: &ServerContext| context.migrate_connections_every(INTERVAL);
    let mut cluster = Cluster::boot_with(Simulation::new(seed), config, prepare);
    cluster.wait_for_start().unwrap();
    cluster
}

fn migrations(cluster: &Cluster) -> u64 {
    let total = || counters().total(Counter::ConnectionsMigrated);
    let simulation = &cluster.simulation;
    simulation
        .enter(cluster.process, ShardId(0), total)
        .unwrap()
}

/// Returns a batch with one record, whose size and bytes depend on `index`.
fn numbered_batch(index: usize) -> Bytes {
    let bytes = [1, 300, 1_500, 20_000, 7, 150_000, 40][index % 7];
    batch(&[&vec![index as u8; bytes]])
}

/// Produces `count` batches to the new topic `topic` with five requests in flight, and checks that
/// they are stored once and in order.
async fn produce_pipelined_and_verify(client: &Client, topic: &str, count: usize) {
    create_topic(client, topic, 1).await;
    let mut in_flight = VecDeque::new();
    let mut sent = 0;
    for acknowledged in 0..count {
        while sent < count && in_flight.len() < 5 {
            let request = produce(topic, 0, -1, numbered_batch(sent));
            in_flight.push_back(client.send(PRODUCE, &request).await);
            sent += 1;
        }
        let id = in_flight.pop_front().unwrap();
        let produced = client.receive::<ProduceRequest>(PRODUCE, id).await;
        let part = &produced.responses[0].partition_responses[0];
        assert_eq!(
            (part.error_code, part.base_offset),
            (0, acknowledged as i64)
        );
    }

    let mut next = 0;
    while next < count {
        let request = fetch(topic, 0, next as i64, 1, 5_000);
        for (offset, bytes) in fetched(&client.call(FETCH, &request).await) {
            assert_eq!(offset, next as i64);
            assert_eq!(bytes[16..], numbered_batch(next)[16..]);
            next += 1;
        }
    }
}

#[test]
fn pipelined_produces_are_stored_once_and_in_order() {
    for seed in 0..4 {
        let mut cluster = start(seed, config(3));
        cluster.client(|client| async move {
            produce_pipelined_and_verify(&client, "t", 140).await;
        });
        assert!(migrations(&cluster) >= 10, "{}", migrations(&cluster));
    }
}

#[test]
fn produces_without_responses_keep_their_order() {
    let mut cluster = start(5, config(3));
    cluster.client(|client| async move {
        create_topic(&client, "t", 1).await;
        for index in 0..200_u8 {
            let request = produce("t", 0, 0, batch(&[&[index]]));
            client.send(PRODUCE, &request).await;
            if index % 10 == 0 {
                sleep(INTERVAL).await;
            }
        }
        client
            .call(PRODUCE, &produce("t", 0, -1, batch(&[&[200]])))
            .await;

        let stored = fetched(&client.call(FETCH, &fetch("t", 0, 0, 1, 0)).await);
        assert_eq!(stored.len(), 201);
        for (offset, bytes) in stored {
            assert_eq!(bytes[16..], batch(&[&[offset as u8]])[16..]);
        }
    });
    assert!(migrations(&cluster) >= 5, "{}", migrations(&cluster));
}

#[test]
fn client_that_reads_slowly_gets_all_its_responses() {
    let mut cluster = start(6, config(2));
    cluster.client(|client| async move {
        create_topic(&client, "t", 1).await;
        let large = batch(&[&vec![7; 900_000]]);
        client.call(PRODUCE, &produce("t", 0, -1, large)).await;

        let mut ids = Vec::new();
        for _ in 0..8 {
            ids.push(client.send(FETCH, &fetch("t", 0, 0, 1, 0)).await);
        }
        for id in ids {
            sleep(Duration::from_millis(400)).await;
            let response = client.receive::<FetchRequest>(FETCH, id).await;
            assert_eq!(fetched(&response).len(), 1);
        }
    });
}

#[test]
fn fetch_session_continues() {
    let mut cluster = start(7, config(3));
    cluster.client(|client| async move {
        create_topic(&client, "t", 1).await;
        let mut session_id = 0;
        for epoch in 0..20 {
            let request = produce("t", 0, -1, batch(&[b"record"]));
            client.call(PRODUCE, &request).await;
            sleep(INTERVAL).await;

            let request = fetch("t", 0, epoch.into(), 1, 5_000)
                .with_session_id(session_id)
                .with_session_epoch(epoch);
            let response = client.call(FETCH, &request).await;
            assert_eq!((response.error_code, fetched(&response).len()), (0, 1));
            assert!(epoch == 0 || response.session_id == session_id);
            session_id = response.session_id;
        }
        assert_ne!(session_id, 0);
    });
    assert!(migrations(&cluster) >= 10, "{}", migrations(&cluster));
}

#[test]
fn share_session_keeps_its_locks_and_is_woken_by_new_records() {
    let mut cluster = start(8, config(3));
    cluster.client(|producer| async move {
        create_topic(&producer, "t", 1).await;
        let client = tailwater_client::Client::connect(OnShard, of(None)).await;
        let mut consumer = ShareConsumer::new(client.unwrap(), "workers", &["t"]);
        let idle = consumer.poll(1, Duration::from_secs(10)).await.unwrap();
        assert!(idle.is_empty() && consumer.has_assignment());

        for _ in 0..10 {
            let began = now();
            let producing = async {
                sleep(Duration::from_millis(50)).await;
                let request = produce("t", 0, -1, batch(&[b"job"]));
                producer.call(PRODUCE, &request).await;
            };
            let (records, ()) = join(consumer.poll(1, Duration::from_secs(5)), producing).await;
            let records = records.unwrap();
            assert_eq!(records[0].delivery_count, 1);
            assert!(began.elapsed() < Duration::from_millis(400), "not woken");

            sleep(INTERVAL).await;
            consumer.acknowledge(&records[0], AcknowledgeType::Accept);
            consumer.commit().await.unwrap();
        }
    });
    assert!(migrations(&cluster) >= 10, "{}", migrations(&cluster));
}

#[test]
fn tls_connection_keeps_its_principal_and_its_reauthentication_deadline() {
    let mut server = secured_config(&[]);
    let mut config = of(Some(by_scram("admin", "admin's")));
    config.tls = Some(add_tls(&mut server).load().unwrap());

    let sasl = server.listeners[0].sasl.as_mut().unwrap();
    let lifetime = Duration::from_secs(5);
    sasl.session_max
        .insert(Mechanism::Scram(Scram::Sha256), lifetime);

    let mut cluster = start(9, server);
    cluster.client(move |_| async move {
        let opening = Connection::open(&OnShard, &config.bootstrap[0], &config);
        let mut connection = opening.await.unwrap();

        // Only the super user may use the topic.
        let created = connection.call(CREATE_TOPICS, &create("t", 1, &[])).await;
        assert_eq!(created.unwrap().topics[0].error_code, 0);
        for index in 0..21 {
            sleep(INTERVAL).await;
            let request = produce("t", 0, -1, numbered_batch(index));
            let produced = connection.call(PRODUCE, &request).await.unwrap();
            assert_eq!(produced.responses[0].partition_responses[0].error_code, 0);

            let request = fetch("t", 0, index as i64, 1, 5_000);
            let stored = fetched(&connection.call(FETCH, &request).await.unwrap());
            assert_eq!(stored[0].1[16..], numbered_batch(index)[16..]);
        }

        sleep(lifetime).await;
        let expired = connection.call(4, &MetadataRequest::default()).await;
        assert!(expired.is_err());
    });
    assert!(migrations(&cluster) >= 20, "{}", migrations(&cluster));
}

#[test]
fn throttled_connection_stays_throttled() {
    // Allow a burst of one second's quota.
    let mut cluster = start(10, secured_config(&[("quota.window.num", "2")]));
    cluster.client(|_| async {
        topic("t").await;
        let user = vec![("user".to_owned(), Some("admin".to_owned()))];
        let quotas = [("producer_byte_rate".to_owned(), Some(1e6))];
        admin().await.set_quotas(&user, &quotas).await.unwrap();

        // This connection ignores the throttle times in its responses.
        let config = of(Some(by_scram("admin", "admin's")));
        let opening = Connection::open(&OnShard, &config.bootstrap[0], &config);
        let mut connection = opening.await.unwrap();
        let request = produce("t", 0, -1, batch(&[&vec![7; 100_000]]));
        let began = now();
        for _ in 0..30 {
            connection.call(PRODUCE, &request).await.unwrap();
        }
        assert!(began.elapsed() >= Duration::from_millis(1_800));
    });
    assert!(migrations(&cluster) >= 15, "{}", migrations(&cluster));
}

#[test]
fn connection_to_a_shard_port_stays() {
    let mut cluster = start(11, direct(2));
    cluster.client(|_| async {
        let client = Client::connect_to(port(1)).await;
        for _ in 0..10 {
            sleep(INTERVAL).await;
            client.call(METADATA, &metadata(&[], false)).await;
        }
    });
    assert_eq!(migrations(&cluster), 0);
}

#[test]
fn server_stops_while_connections_migrate() {
    for seed in 20..25 {
        let mut cluster = start(seed, config(3));
        let request = crate::client::encode(METADATA, 1, &metadata(&[], false));
        let clients = (0..8).map(|_| {
            let request = request.clone();
            cluster.simulation.spawn("client", async move {
                let client = Client::connect().await;
                while client.exchange_discarding(request.clone()).await {}
            })
        });
        let clients = Vec::from_iter(clients);
        cluster.simulation.run_for(Duration::from_millis(30 + seed));
        assert!(migrations(&cluster) > 0);

        let (mut simulation, _) = cluster.stop();
        for client in &clients {
            simulation.run_until_done(client);
        }
    }
}

#[test]
fn connections_migrate_on_the_real_engines() {
    for engine in Engine::REAL {
        let run_config = |shards| {
            let cpus = usable_cpus().unwrap().into_iter().cycle().take(shards);
            let mut run_config = RunConfig::new(cpus.collect());
            run_config.engine = Some(engine);
            run_config
        };

        // Start a server with two shards.
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let mut server_config = config(2);
        server_config.data_dir = dir.path().to_owned();
        server_config.wal_bytes = 16 << 20;
        server_config.listeners[0].listen.set_port(0);
        let (context, started) = ServerContext::new(server_config).unwrap();
        context.migrate_connections_every(INTERVAL);
        let shutdown = context.shutdown();

        let (sender, server_counters) = channel();
        let main = move |me| {
            let server = Arc::clone(&context).run(me);
            let sender = sender.clone();
            async move {
                sender.send(counters()).unwrap();
                server.await;
            }
        };
        let server = run(run_config(2), main).unwrap();
        let port = started.recv().unwrap().unwrap().listeners[0].addr.port();
        let counters = server_counters.recv().unwrap();

        // Repeat the workload until the connection has migrated often.
        let client = run(run_config(1), move |_| {
            let counters = counters.clone();
            async move {
                let client = Client::connect_to(port).await;
                for round in 0..100 {
                    produce_pipelined_and_verify(&client, &format!("t{round}"), 70).await;
                    if counters.total(Counter::ConnectionsMigrated) >= 30 {
                        return;
                    }
                }
                panic!("too few migrations on {engine:?}");
            }
        });

        // Stop the server even if the client has failed.
        let outcome = client.unwrap().join();
        shutdown.trigger();
        server.join().unwrap();
        outcome.unwrap();
    }
}
