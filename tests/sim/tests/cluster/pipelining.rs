//! The stream of records from a leader to its in-sync followers.

use std::time::Duration;

use bytes::Bytes;
use tailwater_client::Address;
use tailwater_cluster::{PeerConnection, PeerConnector};
use tailwater_record::{BatchBuilder, NewRecord};
use tailwater_shards::sim::{Matching, VolumeLimits};
use tailwater_shards::{Counter, ShardId, now, random_u64, sleep};
use tailwater_sim::cluster::{ClusterSpec, SimCluster, build_batch, messages as m, text};
use tailwater_wire::fetch::FetchRequest as WireRequest;

use crate::scenario::*;
use crate::steady_producer::{ProducerOptions, SteadyProducer};

const PARTITIONS: usize = 12;

/// The `replica.fetch.response.max.bytes` of [`start_with_window`], which limits the window.
const WINDOW_BYTES: u64 = 3 << 20;

/// Starts three nodes with cloud volumes, a round trip of 1 ms apart.
fn start(wal_in_flight_max: usize) -> SimCluster {
    // The volumes are slow from the start. The I/O scheduler would take a sudden rise of their
    // latency for a limit, and delay writes.
    let mut cluster = SimCluster::new(seed(), ClusterSpec::new(3));
    for node in 1..=3 {
        cluster.config_mut(node).wal_in_flight_max = wal_in_flight_max;
        let faults = cluster.machine(node).faults();
        faults.volume_limits(Some(VolumeLimits::GP3));
        let delay = Duration::from_micros(490)..Duration::from_micros(510);
        cluster.delay_links(node, Some(delay));
    }
    cluster.start_all();
    cluster.wait_until_ready();

    cluster.create_topic(TOPIC, &[&[1, 2, 3][..]; PARTITIONS], &[]);
    cluster.run_for(ms(2000));
    cluster
}

/// Returns the median latency of acks=all for producers that each pause for up to 8 ms between
/// requests.
fn median_latency(cluster: &mut SimCluster, producers: usize) -> Duration {
    let spawn = |_| {
        cluster.spawn(async |client| {
            let batch = BatchBuilder::new().record(NewRecord::default()).build();
            let mut latencies = Vec::new();
            for _ in 0..100 {
                sleep(Duration::from_micros(random_u64() % 8000)).await;
                let began = now();
                client
                    .produce(1, PARTITION, -1, None, batch.clone())
                    .await
                    .unwrap();
                latencies.push(began.elapsed());
            }
            latencies
        })
    };
    let tasks: Vec<_> = (0..producers).map(spawn).collect();
    let mut latencies: Vec<_> = tasks.iter().flat_map(|task| cluster.join(task)).collect();
    latencies.sort();
    latencies[latencies.len() / 2]
}

/// Returns the median latency with 16 producers, over that with one.
fn latency_rise_under_load(wal_in_flight_max: usize) -> f64 {
    // A slow packet or fsync delays all later ones, so the tails would raise the median by
    // themselves.
    let mut cluster = start(wal_in_flight_max);
    cluster.sim.network().disable_delay_tail();
    for node in 1..=3 {
        cluster.machine(node).faults().disable_latency_tail();
    }

    let alone = median_latency(&mut cluster, 1);
    let loaded = median_latency(&mut cluster, 16);
    println!("p50 with {wal_in_flight_max} writes in flight: {alone:?} alone, {loaded:?} loaded");
    loaded.div_duration_f64(alone)
}

/// What remains of the rise is the wait for one of the WAL's writes in flight to complete.
#[test]
fn latency_under_load_is_close_to_that_when_idle() {
    assert!(latency_rise_under_load(2) <= 1.25);
    assert!(latency_rise_under_load(3) <= 1.15);
}

/// Starts a cluster in which B is the only follower of A, with a window of [`WINDOW_BYTES`].
/// Batches bypass the WAL from the size that a real broker uses.
fn start_with_window() -> SimCluster {
    let spec = spec().with(
        "replica.fetch.response.max.bytes",
        &WINDOW_BYTES.to_string(),
    );
    let mut cluster = SimCluster::new(seed(), spec);
    for node in [A, B] {
        let config = cluster.config_mut(node);
        config.wal_bypass_bytes_min = 96 << 10;
        config.wal_batch_bytes_max = 512 << 10;
        config.wal_bytes = 256 << 20;
    }
    cluster.start_all();
    cluster.wait_until_ready();

    cluster.create_topic(TOPIC, &[&[A, B]], &[]);
    cluster.produce(TOPIC, 0, "first");
    cluster
}

#[test]
fn large_batches_reach_a_follower_with_a_stalled_disk_until_its_window_is_full() {
    const BATCH_BYTES_MAX: usize = 1_000_000;
    let mut cluster = start_with_window();
    cluster.stall_disk(B, None);

    // The follower receives each batch although it has acknowledged none.
    let sizes = [128 << 10, BATCH_BYTES_MAX, 256 << 10, 512 << 10, 10];
    for (bytes, end) in sizes.into_iter().zip(2..) {
        cluster.append(A, &"x".repeat(bytes));
        cluster.wait_for_view(B, "the batch", |view| view.log_end == end);
    }
    assert_eq!(cluster.view(B).stored_end, 1);

    // The leader stops within one batch of the window's end.
    for _ in 0..6 {
        cluster.append(A, &"x".repeat(BATCH_BYTES_MAX));
    }
    cluster.run_for(ms(1000));
    let sent_bytes = cluster.counter(A, Counter::ReplicationBytesOut);
    assert!(
        (WINDOW_BYTES - (64 << 10)..WINDOW_BYTES + BATCH_BYTES_MAX as u64).contains(&sent_bytes)
    );

    // The rest follows, and nothing is sent twice.
    cluster.repair_disk(B);
    cluster.wait_for_view(A, "the commit", |view| view.high_watermark == 12);
    let value_bytes = sizes.iter().sum::<usize>() + 6 * BATCH_BYTES_MAX;
    let sent_bytes = cluster.counter(A, Counter::ReplicationBytesOut);
    assert!(sent_bytes < value_bytes as u64 + (4 << 10));
}

#[test]
fn in_sync_follower_does_not_wait_for_a_segment_fsync_after_many_small_batches() {
    let mut cluster = start_with_window();
    let segments = Matching::default().on(".log");
    cluster
        .machine(B)
        .faults()
        .slow(segments, u64::MAX, ms(5000));

    // While A's disk is stalled, the batches collect in one WAL batch, and so in one response.
    cluster.stall_disk(A, Some(ms(50)));
    let value = "x".repeat(16 << 10);
    let requests: Vec<_> = (0..16).map(|_| cluster.send(A, -1, &value)).collect();
    cluster.wait_until("the acknowledgements", ms(1000), |_| {
        requests.iter().all(|sent| sent.is_done())
    });
}

/// A connection to A on which a test fetches in place of B.
struct Impostor {
    connection: PeerConnection,
    /// An incremental fetch from offset 0, which waits for a minute.
    request: m::FetchRequest,
}

impl Impostor {
    const FETCH_VERSION: i16 = 15;

    /// Stops B, and returns a future that connects and fetches the first record.
    fn replace_b(cluster: &mut SimCluster) -> impl Future<Output = Self> + use<> {
        cluster.kill(B);
        cluster.wait_for_isr(TOPIC, 0, &[A]);
        let listen = cluster.cluster_config_mut(A).listen;

        let partition = m::fetch_request::FetchPartition::default()
            .with_current_leader_epoch(cluster.view(A).state.leader_epoch)
            .with_log_start_offset(0)
            .with_partition_max_bytes(1 << 20);
        let topic = m::fetch_request::FetchTopic::default()
            .with_topic_id(cluster.image(A).unwrap().topic(TOPIC).unwrap().id)
            .with_partitions(vec![partition]);
        let replica = m::fetch_request::ReplicaState::default()
            .with_replica_id(m::BrokerId(B))
            .with_replica_epoch(cluster.broker_epoch(B));
        let full = m::FetchRequest::default()
            .with_replica_state(replica)
            .with_max_wait_ms(60_000)
            .with_min_bytes(1)
            .with_session_epoch(0)
            .with_topics(vec![topic]);

        async move {
            let address = Address {
                host: listen.ip().to_string(),
                port: listen.port(),
            };
            let peers = PeerConnector::new(B, None);
            let mut connection = peers.connect(&address, ShardId(0)).await.unwrap();
            let response = connection.call(Self::FETCH_VERSION, &full).await.unwrap();
            let request = full
                .with_session_id(response.session_id)
                .with_session_epoch(1);
            Self {
                connection,
                request,
            }
        }
    }
}

#[test]
fn follower_that_grants_an_endless_window_and_never_reads_gets_one_response_ahead() {
    const BATCH_BYTES: usize = 100_000;
    let mut cluster = start_with_window();
    let connecting = Impostor::replace_b(&mut cluster);
    let _task = cluster.spawn(async move |_| {
        let mut impostor = connecting.await;
        let window_end = Bytes::copy_from_slice(&i64::MAX.to_be_bytes());
        let tag = WireRequest::WINDOW_END_TAG.into();
        let request = impostor.request.with_unknown_tagged_field(tag, window_end);
        let sending = impostor
            .connection
            .send(Impostor::FETCH_VERSION, &request, Duration::ZERO);
        sending.await.unwrap();
        sleep(ms(60_000)).await;
    });
    cluster.run_for(ms(200));

    for _ in 0..30 {
        cluster.append(A, &"x".repeat(BATCH_BYTES));
    }

    // A simulated socket buffers 256 KiB, so the third response is the one that the leader holds.
    let sent_bytes = cluster.counter(A, Counter::ReplicationBytesOut) as usize;
    assert_eq!(sent_bytes / BATCH_BYTES, 3);
}

#[test]
fn fetch_with_an_unknown_tag_is_an_ordinary_fetch() {
    let mut cluster = start_with_window();
    let connecting = Impostor::replace_b(&mut cluster);
    let response = cluster.run(async move |_| {
        let mut impostor = connecting.await;
        let request = impostor
            .request
            .with_unknown_tagged_field(10_002, Bytes::new());
        let call = impostor.connection.call(Impostor::FETCH_VERSION, &request);
        call.await.unwrap()
    });

    // The response starts at the fetch offset, although the session has returned that record.
    let records = response.responses[0].partitions[0].records.as_ref();
    assert!(records.unwrap().starts_with(&0_i64.to_be_bytes()));
}

/// The request is too large to be read while the stream waits, so it must end that wait.
#[test]
fn acknowledgement_of_many_partitions_is_not_delayed() {
    const COUNT: i32 = 700;
    let mut cluster = SimCluster::started(seed(), spec());
    cluster.check_interval = ms(200);
    cluster.create_topic(TOPIC, &[&[A, B][..]; COUNT as usize], &[]);
    cluster.produce(TOPIC, COUNT - 1, "first");
    cluster.sim.network().disable_delay_tail();

    let latency = cluster.run(async |client| {
        let batch = build_batch(BatchBuilder::new(), [("key", "value")]);
        let data_of = |index| {
            m::produce_request::PartitionProduceData::default()
                .with_index(index)
                .with_records(Some(batch.clone()))
        };
        let topic = m::produce_request::TopicProduceData::default()
            .with_name(text(TOPIC))
            .with_partition_data((0..COUNT).map(data_of).collect());
        let request = m::ProduceRequest::default()
            .with_acks(-1)
            .with_timeout_ms(2000)
            .with_topic_data(vec![topic]);

        let began = now();
        client.call(A, 11, &request).await.unwrap();
        began.elapsed()
    });
    assert!(latency < ms(200), "the produce took {latency:?}");
}

#[test]
fn acknowledged_records_survive_failures_under_load() {
    let mut cluster = start(2);
    let start_producer = |partition| {
        SteadyProducer::start(
            &mut cluster,
            ProducerOptions {
                partition,
                interval: ms(3),
                ..ProducerOptions::default()
            },
        )
    };
    let producers: Vec<_> = (0..PARTITIONS as i32).map(start_producer).collect();
    cluster.reset_connections(2);
    producers[0].wait_for_progress(&mut cluster);
    cluster.move_leader(TOPIC, 1, 3);
    producers[1].wait_for_progress(&mut cluster);
    // Only what the followers have stored remains of the leader's records.
    cluster.power_off_all();
    cluster.start(2);
    cluster.start(3);
    producers[0].wait_for_progress(&mut cluster);
    cluster.start(1);
    for producer in &producers {
        producer.stop(&mut cluster);
    }
    cluster.check_replicas_agree();
    for producer in &producers {
        producer.check_records(&mut cluster);
    }
}
