//! Consumers that read a diskless partition in their own rack, from a bucket replica.

use std::time::Duration;

use tailwater_shards::{Counter, now};
use tailwater_sim::cluster::messages::{MetadataRequest, metadata_request};
use tailwater_sim::cluster::{FetchFrom, Fetched, Isolation, ResponseError, text};

use super::*;
use crate::fixture::{B, C, any_epoch};

const SELECTOR: &str = "org.apache.kafka.common.replica.RackAwareReplicaSelector";

/// Starts a cluster in which [`A`] leads in rack `a`, and [`B`] and [`C`] are alone in `b` and `c`.
fn cluster_in_racks() -> (Tiered, BTreeMap<i32, PausingStore>) {
    let spec = ClusterSpec {
        racks: vec!["a", "a", "b", "c"],
        ..cluster_spec().with("replica.selector.class", SELECTOR)
    };
    start(spec, A)
}

/// Sends one fetch of a `read_committed` consumer in rack `b`.
fn fetch(tiered: &mut Tiered, node: i32, offset: i64) -> Result<Fetched, RequestError> {
    let from = FetchFrom {
        rack: "b",
        wait_ms: 400,
        ..FetchFrom::new(offset, Isolation::ReadCommitted)
    };
    tiered.run(async move |client| client.fetch(any_epoch(node), PARTITION, from).await)
}

/// Checks that a consumer in rack `b` that starts at `leader` and follows redirects gets exactly the
/// written records. Returns the nodes that served them.
fn read_all(tiered: &mut Tiered, leader: i32) -> Vec<i32> {
    let deadline = tiered.elapsed() + ms(30_000);
    let mut node = leader;
    let mut offset = tiered.written[0].0;
    let mut records = Vec::new();
    let mut servers = Vec::new();

    while records.len() < tiered.written.len() {
        tiered.require(tiered.elapsed() < deadline, "all records arrive");
        let Ok(fetched) = fetch(tiered, node, offset) else {
            node = leader;
            tiered.run_for(ms(100));
            continue;
        };
        for record in &fetched.records {
            records.push((
                record.offset,
                String::from_utf8_lossy(&record.value).into_owned(),
            ));
            servers.push(node);
        }
        offset = fetched.next_offset;
        node = fetched.redirect.unwrap_or(node);
    }

    assert_eq!(records, tiered.written);
    servers.dedup();
    servers
}

#[test]
fn consumer_is_served_in_its_rack_from_the_bucket() {
    let (mut tiered, _stores) = cluster_in_racks();
    tiered.write();
    assert_eq!(read_all(&mut tiered, A), [B]);

    tiered.write();
    assert_eq!(read_all(&mut tiered, A), [B]);
    assert!(tiered.counter(B, Counter::DisklessBucketReplicaBytes) > 3_000);
    assert_eq!(tiered.counter(C, Counter::DisklessBucketReplicaBytes), 0);
    assert_eq!(tiered.partition_state(TOPIC, 0).unwrap().replicas[..], [A]);
}

#[test]
fn metadata_lists_the_readers_as_replicas_because_java_follows_no_other_redirect() {
    let (mut tiered, _stores) = cluster_in_racks();
    let topic = metadata_request::MetadataRequestTopic::default().with_name(Some(text(TOPIC)));
    let request = MetadataRequest::default().with_topics(Some(vec![topic]));
    let response = tiered.run(async move |client| client.call(C, 12, &request).await.unwrap());

    let mut partition = response.topics[0].partitions[0].clone();
    assert_eq!(partition.replica_nodes, [A, B, C]);
    assert_eq!(partition.isr_nodes, [A, B, C]);
    tailwater_wire::bucket_readers::remove(&mut partition);
    assert_eq!(partition.replica_nodes, [A]);
}

#[test]
fn waiting_fetch_gets_a_new_record_with_one_get_and_no_listing() {
    let (mut tiered, _stores) = cluster_in_racks();
    read_all(&mut tiered, A);
    tiered.write();
    read_all(&mut tiered, A);

    let counters = [Counter::RemoteGetRequests, Counter::RemoteListRequests];
    let requests = |tiered: &Tiered| counters.map(|counter| tiered.counter(B, counter));
    let mut cheapest = [u64::MAX; 2];
    for _ in 0..20 {
        let from = FetchFrom {
            rack: "b",
            wait_ms: 900,
            ..FetchFrom::new(tiered.written.len() as i64, Isolation::ReadCommitted)
        };
        let before = requests(&tiered);
        let waiting = tiered.spawn(async move |client| {
            let started = now();
            let fetched = client.fetch(any_epoch(B), PARTITION, from).await.unwrap();
            (fetched.records.len(), started.elapsed())
        });
        tiered.write();
        let (records, waited): (usize, Duration) = tiered.join(&waiting);
        assert!(
            records == 1 && waited < ms(100),
            "{records} after {waited:?}"
        );

        // Periodic tasks make requests too, so look for a round without them.
        let after = requests(&tiered);
        cheapest = cheapest.min([after[0] - before[0], after[1] - before[1]]);
    }
    assert_eq!(cheapest, [1, 0]);
}

#[test]
fn stored_batch_is_invisible_until_its_mark() {
    let (mut tiered, _stores) = cluster_in_racks();

    // Let the first mark reach the reader.
    tiered.run_for(ms(500));

    // Without the controller, the leader stores the batch but cannot commit it.
    tiered.pause(1);
    let objects = journal_objects(&tiered).len();
    let _sending = begin_send(&mut tiered, A, PARTITION, "uncommitted");
    tiered.wait_for("the put", |tiered| journal_objects(tiered).len() > objects);

    let fetched = fetch(&mut tiered, B, 0).unwrap();
    assert!(tiered.counter(B, Counter::DisklessBucketReplicaBytes) > 1_100);
    assert_eq!((fetched.records.len(), fetched.high_watermark), (1, 1));
}

#[test]
fn invalid_position_is_left_to_the_leader() {
    let (mut tiered, _stores) = cluster_in_racks();
    read_all(&mut tiered, A);
    assert_eq!(fetch(&mut tiered, B, 1_000).unwrap().redirect, Some(A));

    tiered.write();
    tiered.delete_records(1);
    tiered.run_for(ms(200));
    assert_eq!(fetch(&mut tiered, B, 0).unwrap().redirect, Some(A));
    assert!(matches!(
        fetch(&mut tiered, A, 0),
        Err(RequestError::Code(ResponseError::OffsetOutOfRange))
    ));
}

#[test]
fn reader_can_take_the_partition_over_and_hand_it_on() {
    let (mut tiered, _stores) = cluster_in_racks();
    read_all(&mut tiered, A);

    for (leader, former) in [(B, A), (C, B)] {
        tiered.reassign(TOPIC, 0, &[leader]);
        tiered.wait_for_leader(TOPIC, 0, &[former]);
        tiered.write();
        assert_eq!(read_all(&mut tiered, leader), [B]);

        // A consumer that still asks the first leader is redirected, because it may never refresh
        // its metadata.
        assert_eq!(fetch(&mut tiered, A, 0).unwrap().redirect, Some(leader));
    }
    tiered.check_log();
}

#[test]
fn leader_serves_while_the_reader_lacks_the_bucket_or_is_down() {
    let (mut tiered, stores) = cluster_in_racks();
    read_all(&mut tiered, A);

    stores[&B].deny_reads(true);
    tiered.write();
    assert_eq!(read_all(&mut tiered, A).last(), Some(&A));

    stores[&B].deny_reads(false);
    tiered.run_for(ms(3_000));
    assert_eq!(read_all(&mut tiered, A), [B]);

    tiered.kill(B);
    tiered.write();
    assert_eq!(read_all(&mut tiered, A), [A]);

    tiered.restart(B);
    tiered.run_for(ms(1_000));
    assert_eq!(read_all(&mut tiered, A), [B]);
}

#[test]
fn leader_serves_while_there_is_no_controller() {
    let (mut tiered, _stores) = cluster_in_racks();
    read_all(&mut tiered, A);
    tiered.kill(1);
    tiered.run_for(ms(10_000));
    assert_eq!(read_all(&mut tiered, A), [A]);
}

#[test]
fn reader_deletes_what_the_leader_has_uploaded_and_closes_an_idle_replica() {
    let (mut tiered, _stores) = cluster_in_racks();
    tiered.set_config(&[("segment.ms", "100")]);
    let has_log = |tiered: &Tiered| {
        let mut has_log = false;
        tiered.for_each_broker(B, |broker| {
            has_log |= broker.bucket_replica(tiered.tp()).is_some();
        });
        has_log
    };
    let local_start = |tiered: &Tiered| {
        let mut start = 0;
        tiered.for_each_broker(B, |broker| {
            if let Some(replica) = broker.bucket_replica(tiered.tp()) {
                start = replica.local_log_start();
            }
        });
        start
    };

    read_all(&mut tiered, A);
    tiered.write_segments(6);
    tiered.wait_for("local deletions", |tiered| local_start(tiered) >= 10);
    assert_eq!(read_all(&mut tiered, A), [B]);

    assert!(has_log(&tiered));
    tiered.run_for(ms(125_000));
    assert!(!has_log(&tiered));
}

#[test]
fn replica_is_closed_before_the_disk_is_full() {
    let (mut tiered, _stores) = cluster_in_racks();
    for _ in 0..100 {
        tiered.write();
    }
    assert_eq!(read_all(&mut tiered, A), [B]);

    // The replica's 100 kB are more than the space above the reserve of 1 MiB.
    tiered.fill_disk(B, (1 << 20) + 80_000);
    tiered.wait_for_counter(B, Counter::RemoteEvictedBytes);
    tiered.for_each_broker(B, |broker| {
        let id = broker.image().topic(TOPIC).unwrap().id;
        let tp = tailwater_storage::TopicPartition::new(id, 0);
        assert!(broker.bucket_replica(tp).is_none());
    });
    assert_eq!(tiered.counter(B, Counter::RejectedDiskFull), 0);
}
