//! Fetches and offset lookups of records that only the bucket has. Durations are in virtual time.

use std::time::Duration;

use tailwater_client::{Address, Client, Config, Consumer, ErrorCode};
use tailwater_client_shards::OnShard;
use tailwater_record::{BatchBuilder, NewRecord};
use tailwater_shards::{Counter, now, sleep};
use tailwater_sim::BucketFault;
use tailwater_sim::cluster::messages::{self as m, fetch_request, list_offsets_request};
use tailwater_sim::cluster::{
    Batch, ClusterSpec, CoordinatorKey, FetchFrom, Isolation, KafkaClient, ResponseError,
    build_batch, text,
};

use crate::fixture::{B, BROKER, PARTITION, TIERED, TOPIC, Tiered, any_epoch, cluster_spec, ms};

const ROUND_TRIP: Duration = ms(50);
const STORAGE_ERROR: i16 = 56;

/// The position of a consumer in one partition.
#[derive(Clone, Copy, Debug)]
struct Position {
    topic: &'static str,
    partition: i32,
    offset: i64,
    errors: usize,
}

fn start_of(topic: &'static str, partition: i32) -> Position {
    Position {
        topic,
        partition,
        offset: 0,
        errors: 0,
    }
}

/// Sends one fetch and advances the positions. Panics on a skipped offset or on an error that
/// clients do not retry.
async fn poll(client: &mut KafkaClient, node: i32, positions: &mut [Position], wait_ms: i32) {
    let topics = positions.iter().map(|at| {
        let partition = fetch_request::FetchPartition::default()
            .with_partition(at.partition)
            .with_fetch_offset(at.offset)
            .with_partition_max_bytes(250_000);
        fetch_request::FetchTopic::default()
            .with_topic(text(at.topic))
            .with_partitions(vec![partition])
    });
    let request = m::FetchRequest::default()
        .with_max_wait_ms(wait_ms)
        .with_min_bytes(1)
        .with_rack_id(text("rack"))
        .with_topics(topics.collect());
    let response = client.call(node, 12, &request).await.unwrap();
    for (data, at) in response
        .responses
        .iter()
        .flat_map(|topic| &topic.partitions)
        .zip(positions)
    {
        assert!([0, STORAGE_ERROR].contains(&data.error_code), "{data:?}");
        at.errors += usize::from(data.error_code != 0);
        for batch in Batch::parse_all(&data.records.clone().unwrap_or_default()).unwrap() {
            assert_eq!(batch.header.base_offset, at.offset);
            at.offset = batch.header.next_offset();
        }
    }
}

/// Returns the error code and offset of a ListOffsets request with a timeout of 500 ms.
async fn look_up(client: &mut KafkaClient, timestamp: i64) -> (i16, i64) {
    let partition = list_offsets_request::ListOffsetsPartition::default().with_timestamp(timestamp);
    let topic = list_offsets_request::ListOffsetsTopic::default()
        .with_name(text(TOPIC))
        .with_partitions(vec![partition]);
    let request = m::ListOffsetsRequest::default()
        .with_replica_id((-1).into())
        .with_timeout_ms(500)
        .with_topics(vec![topic]);
    let response = client.call(BROKER, 10, &request).await.unwrap();
    let found = &response.topics[0].partitions[0];
    (found.error_code, found.offset)
}

fn offloaded(segments: usize) -> Tiered {
    let mut tiered = Tiered::standalone();
    tiered.create(&[]);
    tiered.write_segments(segments);
    tiered.wait_until_offloaded();
    tiered
}

fn add_latency(tiered: &Tiered, latency: Duration) {
    tiered
        .store()
        .set_latency(latency..latency + Duration::from_micros(1));
}

/// Reads `positions` up to offset `end`, pausing after each fetch. Returns the time that it took.
fn read_to(
    tiered: &mut Tiered,
    mut positions: Vec<Position>,
    end: i64,
    pause: Duration,
) -> Duration {
    tiered.run(async move |client| {
        let started = now();
        while positions.iter().any(|at| at.offset < end) {
            poll(client, BROKER, &mut positions, 500).await;
            assert!(
                started.elapsed() < ms(100_000) && positions.iter().all(|at| at.errors == 0),
                "{positions:?}"
            );
            sleep(pause).await;
        }
        started.elapsed()
    })
}

#[test]
fn first_record_takes_three_round_trips_and_read_ahead_crosses_segments() {
    let mut tiered = Tiered::new(ClusterSpec::standalone(), false);
    tiered
        .config_mut(BROKER)
        .remote
        .as_mut()
        .unwrap()
        .read_bytes = 16 << 10;
    let mut tiered = tiered.started();
    tiered.create(&[]);
    tiered.write_segments(40);
    tiered.wait_until_offloaded();
    assert!(!tiered.manifest().unwrap().pages.is_empty());
    add_latency(&tiered, ROUND_TRIP);
    let first = read_to(&mut tiered, vec![start_of(TOPIC, 0)], 1, ms(0));
    assert!(first < ROUND_TRIP * 4, "{first:?}");
    // Without read-ahead, each segment would take at least one round trip.
    let all = read_to(&mut tiered, vec![start_of(TOPIC, 0)], 120, ms(0));
    assert!(all < ROUND_TRIP * 30, "{all:?}");
}

#[test]
fn download_outlives_its_fetch_and_does_not_delay_local_partitions() {
    let mut tiered = offloaded(1);
    tiered.create_topic("local", &[&[BROKER]], &[]);
    tiered.produce("local", 0, "value");
    add_latency(&tiered, ms(2000));
    tiered.run(async |client| {
        let mut positions = [start_of(TOPIC, 0), start_of("local", 0)];
        let started = now();
        poll(client, BROKER, &mut positions, 500).await;
        assert!(started.elapsed() < ms(100));
        assert_eq!(positions.map(|at| at.offset), [0, 1]);
        sleep(ms(7000)).await;
        poll(client, BROKER, &mut positions, 0).await;
        assert!(positions[0].offset > 0);
    });
}

/// Starts a broker with one shard and a block cache of 896 KiB, and offloads `batches` batches per
/// partition.
fn with_small_cache(partitions: i32, batches: usize, batch_bytes: usize) -> Tiered {
    let mut tiered = Tiered::new(ClusterSpec::standalone(), false);
    let config = tiered.config_mut(BROKER);
    config.cpus.truncate(1);
    let remote = config.remote.as_mut().unwrap();
    remote.memory_bytes = 2 << 20;
    remote.piece_bytes = 1 << 20;
    remote.read_bytes = 512 << 10;
    let mut tiered = tiered.started();
    tiered.create_topic(TOPIC, &vec![&[BROKER][..]; partitions as usize], &TIERED);
    for _ in 0..batches {
        for partition in (0..partitions).rev() {
            let produce = async move |client: &mut KafkaClient| {
                let batch = build_batch(BatchBuilder::new(), [("key", vec![0; batch_bytes])]);
                client
                    .produce(BROKER, (TOPIC, partition), -1, None, batch)
                    .await
            };
            tiered.run(produce).unwrap();
        }
        tiered.run_for(ms(300));
    }
    tiered.wait_until_offloaded();
    tiered.run_for(ms(1000));
    add_latency(&tiered, ROUND_TRIP);
    tiered
}

#[test]
fn partitions_that_exceed_the_cache_are_downloaded_once_even_for_a_slow_consumer() {
    let mut tiered = with_small_cache(12, 2, 200_000);
    for pause in [ms(0), ms(3000)] {
        let before = tiered.counter(BROKER, Counter::RemoteBytesRead);
        read_to(
            &mut tiered,
            (0..12)
                .map(|partition| start_of(TOPIC, partition))
                .collect(),
            2,
            pause,
        );
        let downloaded = tiered.counter(BROKER, Counter::RemoteBytesRead) - before;
        assert!(
            downloaded < 24 * 200_000 * 5 / 4,
            "{downloaded} bytes with pauses of {pause:?}"
        );
    }
    assert!(tiered.counter(BROKER, Counter::RemoteFetchMemoryWaits) > 0);
}

#[test]
fn batches_larger_than_the_cache_are_served_after_an_abandoned_read() {
    let mut tiered = with_small_cache(2, 2, 1_000_000);
    tiered.run(async |client| poll(client, BROKER, &mut [start_of(TOPIC, 1)], 0).await);
    read_to(&mut tiered, vec![start_of(TOPIC, 0)], 2, ms(0));
}

#[test]
fn failed_downloads_are_retriable_errors_with_backoff() {
    let mut tiered = offloaded(2);
    tiered.bucket.inject(BucketFault::Denied);
    let (fetches, errors) = tiered.run(async |client| {
        let mut positions = [start_of(TOPIC, 0)];
        let started = now();
        let mut fetches = 0;
        while started.elapsed() < ms(5000) {
            poll(client, BROKER, &mut positions, 500).await;
            fetches += 1;
        }
        (fetches, positions[0].errors)
    });
    assert!(
        fetches < 20 && (2..8).contains(&errors),
        "{fetches} fetches, {errors} errors"
    );
    assert!(tiered.counter(BROKER, Counter::RemoteFetchErrors) > 0);
    tiered.write();
    tiered.bucket.heal();
    read_to(&mut tiered, vec![start_of(TOPIC, 0)], 7, ms(0));
}

#[test]
fn consumer_skips_nothing_while_segments_move_to_the_bucket() {
    let mut tiered = Tiered::standalone();
    tiered.create(&[]);
    let consumer = tiered.spawn(async |client| {
        let mut end = 0;
        while end < 30 {
            // Keep rereading the oldest local record.
            let offset = look_up(client, -4).await.1;
            let mut positions = [Position {
                offset,
                ..start_of(TOPIC, 0)
            }];
            sleep(ms(5)).await;
            poll(client, BROKER, &mut positions, 500).await;
            assert_eq!(positions[0].errors, 0);
            end = positions[0].offset;
        }
    });
    tiered.write_segments(10);
    tiered.join(&consumer);
    assert!(tiered.counter(BROKER, Counter::RemoteFetchBytes) > 0);
}

#[test]
fn aborted_transaction_is_filtered_from_every_starting_offset() {
    let mut tiered = offloaded(1);
    let producer = tiered.retry("start a producer", async |client| {
        let node = client
            .find_coordinator(CoordinatorKey::Transaction("id"))
            .await?;
        client.init_producer(node, Some("id"), true).await
    });
    for sequence in 0..3 {
        let producer = producer.clone();
        tiered.retry("produce", async move |client| {
            let batch = build_batch(producer.batch(sequence), [("key", "aborted".to_owned())]);
            client
                .produce(BROKER, PARTITION, -1, Some(&producer), batch)
                .await
        });
        tiered.write_segments(1);
    }
    tiered.retry("abort", async move |client| {
        client.end_txn(BROKER, &producer, false).await
    });
    tiered.write_segments(1);
    tiered.wait_until_offloaded();
    tiered.check_log();
    for offset in 0..tiered.list_offset(-1) {
        let from = FetchFrom {
            wait_ms: 500,
            ..FetchFrom::new(offset, Isolation::ReadCommitted)
        };
        let fetched = tiered
            .run(async move |client| client.fetch(any_epoch(BROKER), PARTITION, from).await)
            .unwrap();
        let expected = tiered
            .written
            .iter()
            .map(|(at, _)| *at)
            .filter(|at| (offset..fetched.next_offset).contains(at));
        assert!(
            fetched.next_offset > offset
                && expected.eq(fetched.records.iter().map(|record| record.offset))
        );
    }
}

#[test]
fn follower_serves_remote_records_to_a_rack_aware_consumer() {
    let selector = "org.apache.kafka.common.replica.RackAwareReplicaSelector";
    let mut tiered = Tiered::new(
        cluster_spec().with("replica.selector.class", selector),
        false,
    )
    .started();
    tiered.create(&[]);
    tiered.write_segments(3);
    tiered.wait_until_offloaded();
    tiered.run(async |client| {
        let mut positions = [start_of(TOPIC, 0)];
        while positions[0].offset < 9 {
            poll(client, B, &mut positions, 500).await;
        }
    });
    assert!(tiered.counter(B, Counter::RemoteFetchBytes) >= 9000);
}

#[test]
fn timestamp_lookups_match_a_scan_of_remote_and_local_records() {
    let mut tiered = Tiered::standalone();
    tiered.create(&[("retention.ms", "-1")]);
    assert_eq!(tiered.list_offset(-5), -1);
    let timestamps = [10, 30, 90, 85, 20, 40, 80, 50, 60, 80, 15, 70, 80, 82];
    for (index, pair) in timestamps.chunks(2).enumerate() {
        if index == 6 {
            tiered.wait_until_offloaded();
            tiered.bucket.inject(BucketFault::Full);
        }
        let mut batch = BatchBuilder::new();
        for timestamp in pair {
            batch.push(NewRecord {
                timestamp: *timestamp,
                key: None,
                value: None,
                headers: &[],
            });
        }
        let batch = batch.build();
        tiered
            .run(async move |client| client.produce(BROKER, PARTITION, -1, None, batch).await)
            .unwrap();
        tiered.run_for(ms(200));
    }
    assert_eq!(
        [-2, -4, -5].map(|special| tiered.list_offset(special)),
        [0, 12, 11]
    );
    for log_start in [0, 3, 4] {
        tiered.delete_records(log_start);
        let first = |wanted| {
            (log_start..14)
                .find(|at| timestamps[*at as usize] >= wanted)
                .unwrap_or(-1)
        };
        for wanted in [0, 25, 45, 80, 81, 85, 90, 91] {
            assert_eq!(
                tiered.list_offset(wanted),
                first(wanted),
                "{wanted} from {log_start}"
            );
        }
        let largest = *timestamps[log_start as usize..].iter().max().unwrap();
        assert_eq!(tiered.list_offset(-3), first(largest), "from {log_start}");
    }
}

#[test]
fn max_timestamp_in_an_open_transaction_is_not_replaced_by_a_remote_record() {
    let mut tiered = offloaded(1);
    let producer = tiered.retry("start a producer", async |client| {
        let node = client
            .find_coordinator(CoordinatorKey::Transaction("id"))
            .await?;
        client.init_producer(node, Some("id"), true).await
    });
    let offset = tiered.retry("produce", async move |client| {
        let batch = build_batch(producer.batch(0), [("key", "open".to_owned())]);
        client
            .produce(BROKER, PARTITION, -1, Some(&producer), batch)
            .await
    });
    assert_eq!(tiered.list_offset(-3), offset);
    let committed = tiered.retry("list an offset", async |client| {
        client
            .list_offset(any_epoch(BROKER), PARTITION, -3, Isolation::ReadCommitted)
            .await
    });
    assert_eq!(committed, -1);
}

#[test]
fn lookups_in_a_slow_bucket_time_out_without_delaying_local_lookups() {
    let mut tiered = offloaded(1);
    add_latency(&tiered, ms(5000));
    let lookups: Vec<_> = (0..160)
        .map(|_| tiered.spawn(async |client| look_up(client, 0).await))
        .collect();
    tiered.run_for(ms(100));
    let started = tiered.elapsed();
    assert_eq!([-1; 4].map(|latest| tiered.list_offset(latest)), [3; 4]);
    assert!(tiered.elapsed() - started < ms(200));
    for lookup in &lookups {
        assert_eq!(tiered.join(lookup).0, ResponseError::RequestTimedOut.code());
    }
}

#[test]
fn own_consumer_fails_once_download_errors_have_lasted_for_its_timeout() {
    let mut tiered = offloaded(1);
    tiered.bucket.inject(BucketFault::Denied);
    let port = tiered.config_mut(BROKER).listeners[0].listen.port();
    let address = Address {
        host: tiered.machine(BROKER).ip().to_string(),
        port,
    };
    let code = tiered.run(async move |_| {
        let config = Config {
            timeout: ms(5000),
            ..Config::new(vec![address])
        };
        let mut consumer = Consumer::new(Client::connect(OnShard, config).await.unwrap());
        consumer.assign(&TOPIC.into(), 0, 0);
        for _ in 0..40 {
            if let Err(error) = consumer.poll(ms(500)).await {
                return error.error_code();
            }
        }
        None
    });
    assert_eq!(code, Some(ErrorCode::KafkaStorageError));
}

#[test]
fn long_timestamp_scan_downloads_growing_blocks() {
    const BATCHES: i64 = 400;
    let mut tiered = Tiered::new(ClusterSpec::standalone(), false);
    let remote = tiered.config_mut(BROKER).remote.as_mut().unwrap();
    remote.piece_bytes = 64 << 10;
    remote.roll_ms = 5_000;
    let mut tiered = tiered.started();
    tiered.create(&[
        ("retention.ms", "-1"),
        ("local.retention.ms", "-2"),
        ("segment.ms", "5000"),
    ]);
    // The first record has the largest timestamp, so the index cannot narrow a search once it is
    // deleted.
    for timestamp in [1000].into_iter().chain(1..BATCHES) {
        let record = NewRecord {
            timestamp,
            key: None,
            value: None,
            headers: &[],
        };
        let batch = BatchBuilder::new().record(record).build();
        tiered
            .run(async move |client| client.produce(BROKER, PARTITION, -1, None, batch).await)
            .unwrap();
    }
    tiered.run_for(ms(6_000));
    tiered.set_config(&[("local.retention.ms", "1")]);
    tiered.wait_until_offloaded();
    tiered.delete_records(1);
    tiered.run_for(ms(200));
    let before = tiered.store().requests().gets;
    assert_eq!(tiered.list_offset(BATCHES - 1), BATCHES - 1);
    // The segment has 54 index entries, and 14 blocks of the full size.
    let gets = tiered.store().requests().gets - before;
    assert!((14..30).contains(&gets), "{gets} gets");
}
