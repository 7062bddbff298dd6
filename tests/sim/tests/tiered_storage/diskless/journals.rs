//! The journal's requests and limits, and the deletion of records and objects.

use tailwater_shards::Counter;
use tailwater_sim::cluster::ResponseError;

use super::*;

#[test]
fn partitions_share_puts_fences_and_downloads() {
    let (mut tiered, _) = standalone();
    // This exceeds the network's delays, so that all requests arrive within two intervals.
    tiered
        .config_mut(BROKER)
        .remote
        .as_mut()
        .unwrap()
        .journal_interval_ms = 250;
    tiered.restart(BROKER);
    tiered.create_topic("wide", &[&[BROKER][..]; 20], &[DISKLESS]);
    tiered.wait_for("the takeovers", |it| {
        it.counter(BROKER, Counter::DisklessTakeovers) == 22
    });
    let sends = Vec::from_iter(
        (0..20).map(|index| begin_send(&mut tiered, BROKER, ("wide", index), "record")),
    );
    for send in &sends {
        assert_eq!(tiered.join(send), Ok(0));
    }
    tiered.run_for(ms(1_000));
    assert!(tiered.counter(BROKER, Counter::DisklessJournalPuts) <= 3);
    tiered.restart(BROKER);
    (0..20).for_each(|index| assert_eq!(tiered.produce("wide", index, "next"), 1));
    let names = tiered.store().names();
    assert_eq!(
        names.iter().filter(|it| it.contains("/fences/")).count(),
        2,
        "one for each restart"
    );
}

#[test]
fn records_cause_no_fsync_and_survive_power_loss() {
    const REQUESTS: u64 = 40;

    // A standalone broker stores marks in its WAL, which would hide the records' fsyncs.
    let spec = ClusterSpec {
        shards: vec![1],
        ..ClusterSpec::standalone()
    };
    let (mut tiered, _) = start_without_marks(spec, BROKER);
    let before = tiered.counter(BROKER, Counter::WalFsyncs);
    for _ in 0..REQUESTS {
        tiered.write();
        tiered.run_for(ms(110));
    }
    let fsyncs = tiered.counter(BROKER, Counter::WalFsyncs) - before;
    assert!(fsyncs <= REQUESTS / 8, "{fsyncs} fsyncs");

    tiered.power_off(BROKER);
    tiered.start(BROKER);
    tiered.write();
    tiered.check_log();
}

#[test]
fn hanging_bucket_limits_pending_bytes_and_spares_local_topics() {
    let (mut tiered, store) = standalone();
    tiered.create_topic("local", &[&[BROKER]], &[]);
    store.hold("/data/", 0);
    let value = ".".repeat(100 << 10);
    let sends = Vec::from_iter((0..8).map(|_| begin_send(&mut tiered, BROKER, PARTITION, &value)));
    tiered.wait_for_counter(BROKER, Counter::DisklessRejections);
    let local = begin_send(&mut tiered, BROKER, ("local", 0), &value);
    assert_eq!(tiered.join(&local), Ok(0));
    // These requests time out one after the other, so only the journal's own limit stops them.
    for _ in 0..20 {
        _ = tiered.run(async |client| {
            let batch = build_batch(BatchBuilder::new(), [("key", [0; 5 << 10])]);
            client.timeout = ms(100);
            client.produce(BROKER, PARTITION, -1, None, batch).await
        });
    }
    let results = Vec::from_iter(sends.iter().map(|send| tiered.join(send)));
    let count = |code| {
        results
            .iter()
            .filter(|it| **it == Err(RequestError::Code(code)))
            .count()
    };
    // The limit is 512 KiB.
    assert_eq!(
        count(ResponseError::NotEnoughReplicasAfterAppend),
        5,
        "{results:?}"
    );
    assert_eq!(count(ResponseError::NotEnoughReplicas), 3);
    tiered.check_log();
    store.release();
    assert_eq!(tiered.write(), 1 + 5 + 3);
}

#[test]
fn waiting_requests_leave_mesh_credits_to_local_topics() {
    let spec = ClusterSpec {
        shards: vec![2],
        ..ClusterSpec::standalone()
    };
    let (mut tiered, stores) = start(spec, BROKER);
    tiered.create_topic("local", &[&[BROKER], &[BROKER]], &[]);
    stores[&BROKER].hold("/data/", 0);
    let sends =
        Vec::from_iter((0..560).map(|_| begin_send(&mut tiered, BROKER, PARTITION, "waiting")));
    tiered.run_for(ms(500));
    let local =
        [0, 0, 0, 1, 1, 1].map(|index| begin_send(&mut tiered, BROKER, ("local", index), "record"));
    for send in &local {
        tiered.join(send).unwrap();
    }
    // These would have failed if the local ones had waited for the journal to stall.
    stores[&BROKER].release();
    for send in &sends {
        tiered.join(send).unwrap();
    }
}

#[test]
pub(crate) fn marker_waits_for_its_decision() {
    let (mut tiered, _) = standalone();
    let (producer, _) = begin_transaction(&mut tiered, "record");
    let objects = journal_objects(&tiered);
    tiered.stall_disk(BROKER, None);
    tiered.spawn(async move |client| client.end_txn(BROKER, &producer, true).await);
    tiered.run_for(ms(200));
    tiered.require(journal_objects(&tiered) == objects, "the marker waits");
    tiered.repair_disk(BROKER);
    wait_for_markers(&mut tiered);
}

#[test]
fn commit_is_acknowledged_after_its_marker_is_stored() {
    let (mut tiered, store) = standalone();
    let (producer, offset) = begin_transaction(&mut tiered, "record");
    store.hold("/data/", 0);
    for _ in 0..2 {
        let producer = producer.clone();
        let result = tiered.run(async move |client| client.end_txn(BROKER, &producer, true).await);
        tiered.require(
            result.is_err() && store.is_holding(),
            "the commit and its retry wait",
        );
    }
    store.release();
    end_transaction(&mut tiered, producer, true);
    tiered.written.push((offset, "record".to_owned()));
    tiered.check_log();
}

#[test]
pub(crate) fn deleted_records_stay_deleted() {
    let (mut tiered, store) = standalone();
    tiered
        .run(async |client| {
            let batch = build_batch(BatchBuilder::new(), [("key", "deleted"), ("key", "kept")]);
            client.produce(BROKER, PARTITION, -1, None, batch).await
        })
        .unwrap();
    tiered.written.push((2, "kept".to_owned()));
    store.hold("/manifests/", 0);
    let result = tiered.run(async |client| client.delete_records(BROKER, PARTITION, 2).await);
    tiered.require(result.is_err(), "DeleteRecords waits");
    store.release();
    tiered.delete_records(2);
    tiered.restart(BROKER);
    assert_eq!(tiered.list_offset(-2), 2);
    tiered.write();
    tiered.check_log();
}

#[test]
pub(crate) fn shared_object_stays_until_no_partition_needs_it() {
    let (mut tiered, _) = standalone();
    let remote = tiered.config_mut(BROKER).remote.as_mut().unwrap();
    remote.sweep_interval_ms = 200;
    remote.journal_interval_ms = 100;
    tiered.restart(BROKER);
    tiered.create_topic("uploaded", &[&[BROKER]], &[DISKLESS, ("segment.ms", "100")]);
    tiered.produce("uploaded", 0, "alone");
    let sends =
        [("uploaded", 0), PARTITION].map(|it| begin_send(&mut tiered, BROKER, it, "shared"));
    let offset = tiered.join(&sends[1]).unwrap();
    tiered.written.push((offset, "shared".to_owned()));
    tiered.run_for(ms(1_000));
    tiered.require(journal_objects(&tiered).len() >= 2, "needed objects stay");
    tiered.restart(BROKER);
    tiered.check_log();
    assert_eq!(journal_objects(&tiered).len(), 2);
    tiered
        .run(async |client| client.delete_topic(BROKER, TOPIC).await)
        .unwrap();
    tiered.check_bucket();
}
