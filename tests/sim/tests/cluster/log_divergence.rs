//! Truncation, leader epochs and the high watermark across leader changes.

use tailwater_sim::cluster::{
    ClusterSpec, Election, FetchFrom, Isolation, KafkaClient, Leader, ResponseError, SimCluster,
    WAIT_MAX, build_batch,
};

use crate::scenario::*;

const COMMITTED: Isolation = Isolation::ReadCommitted;

/// Kills A after it has committed offset 1. B is elected before it knows of that commit, and cannot
/// reach C.
fn elect_b_with_stale_high_watermark(cluster: &mut SimCluster) {
    assert_eq!(cluster.view(A).high_watermark, 2);
    cluster.partition(B, C);
    cluster.kill(A);
    assert_eq!(cluster.wait_for_leader(TOPIC, 0, &[A]), B);
    let leader = cluster.view(B);
    assert_eq!((leader.high_watermark, leader.log_end), (1, 2));
}

/// KIP-101, first scenario.
#[test]
pub(crate) fn follower_that_restarts_with_a_stale_high_watermark_keeps_committed_records() {
    let mut cluster = start();
    cluster.produce(TOPIC, 0, "second");
    cluster.kill(C);
    cluster.wait_for_isr(TOPIC, 0, &[A, B]);
    cluster.kill(B);
    cluster.partition(A, B);
    cluster.start(B);
    cluster.wait_until_ready();
    cluster.run_for(ms(200));
    assert!(cluster.view(B).high_watermark < 2);
    cluster.kill(A);
    assert_eq!(cluster.wait_for_leader(TOPIC, 0, &[A]), B);
    cluster.check_log(&["first", "second"]);
}

/// KIP-101, second scenario.
#[test]
pub(crate) fn no_offset_has_two_values_after_a_power_cut_of_all_nodes() {
    let mut cluster = start();
    cluster.cut_off(A);
    cluster.append(A, "only on A");
    cluster.power_off_all();
    cluster.heal();
    for node in [CONTROLLER, B, C] {
        cluster.start(node);
    }
    assert_eq!(cluster.produce(TOPIC, 0, "second"), 1);
    cluster.produce(TOPIC, 0, "third");
    cluster.cut_off(A);
    cluster.start(A);
    cluster.wait_for_view(A, "the old record", |of| of.log_end == 2);
    cluster.check_log(&["first", "second", "third"]);
}

/// KIP-279.
#[test]
fn truncation_repeats_until_leaders_that_missed_each_others_epochs_agree() {
    let mut cluster = start();
    cluster.check_interval = ms(20);
    cluster.kill(C);
    cluster.wait_for_isr(TOPIC, 0, &[A, B]);
    cluster.partition(A, B);
    cluster.append(A, "a1");

    // A and B are both eligible, and never run together.
    for (old, new, value) in [(A, B, "b1"), (B, A, "a2"), (A, B, "b2")] {
        cluster.kill(old);
        if !cluster.is_running(new) {
            cluster.start(new);
        }
        assert_eq!(cluster.wait_for_leader(TOPIC, 0, &[old]), new);
        cluster.append(new, value);
    }
    cluster.start(A);
    cluster.wait_for_view(A, "its own records", |view| view.log_end == 3);
    assert_eq!(cluster.view(B).log_end, 3);
    cluster.check_log(&["first", "b1", "b2"]);
}

/// Safety rule 2.
#[test]
pub(crate) fn fetch_from_a_diverging_log_acknowledges_nothing() {
    let mut cluster = start();
    cluster.cut_off(B);
    cluster.append(A, "truncated");
    cluster.wait_for_view(C, "the record", |view| view.stored_end == 2);
    cluster.kill(A);
    assert_eq!(cluster.wait_for_leader(TOPIC, 0, &[A]), B);
    cluster.append(B, "second");
    // C fetches from offset 2 too, but cannot truncate yet.
    cluster.wait_for_view(C, "the new leader", |view| view.state.leader == B);
    cluster.stall_disk(C, None);
    cluster.heal();
    cluster.require_for(ms(300), "a diverging fetch commits nothing", |cluster| {
        cluster.view(B).high_watermark == 1
    });
    cluster.check_log(&["first", "second"]);
}

/// KIP-320.
#[test]
pub(crate) fn stale_epoch_is_fenced_and_consumer_detects_an_unclean_election() {
    let mut cluster = start();
    cluster.restart_c_outside_isr();
    cluster.produce(TOPIC, 0, "lost");
    let old = Leader {
        node: A,
        epoch: cluster.view(A).state.leader_epoch,
    };
    let from = FetchFrom::new(1, COMMITTED);
    let read = cluster.run(async move |client| client.fetch(old, PARTITION, from).await);
    assert_eq!(read.unwrap().records[0].value, "lost");

    cluster.kill(B);
    cluster.kill(A);
    cluster.require_for(ms(1000), "C is not elected by itself", |cluster| {
        cluster.leader(TOPIC, 0) != Some(C)
    });
    cluster.allow_data_loss(TOPIC);
    cluster.elect(TOPIC, 0, Election::Unclean);
    assert_eq!(cluster.wait_for_leader(TOPIC, 0, &[]), C);
    cluster.end_faults();
    assert_eq!(cluster.produce(TOPIC, 0, "second"), 1);

    let from = FetchFrom {
        last_epoch: old.epoch,
        ..FetchFrom::new(2, COMMITTED)
    };
    let mut fetch_in = |epoch| {
        let leader = Leader { node: C, epoch };
        let fetched = cluster.run(async move |client| client.fetch(leader, PARTITION, from).await);
        fetched.map(|of| of.diverges_at)
    };
    assert_eq!(fetch_in(old.epoch), error(ResponseError::FencedLeaderEpoch));
    assert_eq!(fetch_in(-1), Ok(Some(1)));
    cluster.check_log(&["first", "second"]);
}

/// KIP-207.
#[test]
pub(crate) fn latest_offset_does_not_go_backwards_after_an_election() {
    let latest = |node| {
        async move |client: &mut KafkaClient| {
            let leader = any_epoch(node);
            client.list_offset(leader, PARTITION, -1, COMMITTED).await
        }
    };
    let mut cluster = start();
    cluster.produce(TOPIC, 0, "second");
    assert_eq!(cluster.run(latest(A)), Ok(2));
    elect_b_with_stale_high_watermark(&mut cluster);
    let listed = cluster.run(latest(B));
    let is_rejected = listed == error(ResponseError::OffsetNotAvailable);
    cluster.require(is_rejected, "a stale high watermark is not listed");
    cluster.heal();
    assert_eq!(cluster.retry("list the latest offset", latest(B)), 2);
}

/// Jepsen's analysis of Redpanda, issue 3039.
#[test]
fn retry_that_reaches_a_new_leader_is_not_appended_twice() {
    let mut cluster = start();
    let (session, batch) = cluster.run(async |client| {
        let session = client.init_producer(A, None, false).await.unwrap();
        let batch = build_batch(session.batch(0), [("key", "second")]);
        (session, batch)
    });
    let attempt = |node| {
        let session = session.clone();
        let batch = batch.clone();
        async move |client: &mut KafkaClient| {
            let producer = Some(&session);
            client.produce(node, PARTITION, -1, producer, batch).await
        }
    };
    assert_eq!(cluster.run(attempt(A)), Ok(1));
    elect_b_with_stale_high_watermark(&mut cluster);
    let retry = cluster.spawn(attempt(B));
    cluster.require_for(ms(200), "the duplicate waits", |_| !retry.is_done());
    cluster.heal();
    assert_eq!(cluster.join(&retry), Ok(1));
    cluster.check_log(&["first", "second"]);
}

/// Jepsen's analysis of Redpanda, issue 3003.
#[test]
fn append_that_is_later_truncated_is_neither_acknowledged_nor_shown() {
    let mut cluster = start();
    cluster.isolate(A);
    let sent = cluster.send(A, -1, "truncated");
    let from = FetchFrom {
        wait_ms: 20_000,
        ..FetchFrom::new(1, Isolation::ReadUncommitted)
    };
    let read = cluster.spawn(async move |client| {
        client.timeout = WAIT_MAX;
        client.fetch(any_epoch(A), PARTITION, from).await
    });
    cluster.wait_for_view(A, "the append", |of| of.stored_end == 2);
    cluster.wait_for_leader(TOPIC, 0, &[A]);
    assert_eq!(cluster.produce(TOPIC, 0, "second"), 1);
    cluster.check_log(&["first", "second"]);
    assert!(cluster.join(&sent).is_err());
    let shown = cluster.join(&read).map_or(Vec::new(), |of| of.records);
    assert!(shown.iter().all(|of| of.value == "second"), "{shown:?}");
}

/// Jepsen's analysis of Bufstream: consumers that were stuck behind a cached high watermark. With
/// several shards, most consumers are connected to one that does not own the partition.
#[test]
fn waiting_consumers_follow_the_high_watermark_across_role_changes() {
    let wait_on = |cluster: &mut SimCluster, node, offset| {
        let from = FetchFrom {
            wait_ms: 20_000,
            ..FetchFrom::new(offset, COMMITTED)
        };
        let fetch = async move |client: &mut KafkaClient| {
            client.timeout = WAIT_MAX;
            let fetched = client.fetch(any_epoch(node), PARTITION, from).await;
            fetched.map(|of| (of.next_offset, of.last_stable_offset))
        };
        let tasks: Vec<_> = (0..6).map(|_| cluster.spawn(fetch)).collect();
        cluster.run_for(ms(50));
        assert!(!tasks.iter().any(|task| task.is_done()));
        move |cluster: &mut SimCluster, expected| {
            cluster.wait_until("all consumers to get a response", ms(2000), |_| {
                tasks.iter().all(|task| task.is_done())
            });
            for task in tasks {
                assert_eq!(task.take(), Some(expected));
            }
        }
    };
    let shards = vec![1, 3, 3, 1];
    let mut cluster = start_with(ClusterSpec { shards, ..spec() }, &[]);
    cluster.produce(TOPIC, 0, "second");
    elect_b_with_stale_high_watermark(&mut cluster);
    let expect = wait_on(&mut cluster, B, 1);
    cluster.end_faults();
    expect(&mut cluster, Ok((2, 2)));

    cluster.wait_until_in_sync();
    let expect = wait_on(&mut cluster, B, 2);
    cluster.move_leader(TOPIC, 0, A);
    expect(&mut cluster, error(ResponseError::NotLeaderOrFollower));

    cluster.produce(TOPIC, 0, "third");
    cluster.move_leader(TOPIC, 0, B);
    cluster.wait_for_view(B, "the commit", |of| of.high_watermark == 3);
    let expect = wait_on(&mut cluster, B, 3);
    cluster.produce(TOPIC, 0, "fourth");
    expect(&mut cluster, Ok((4, 4)));
}

/// Jepsen's analysis of Bufstream: failed writes that were reported as successes at offset 0.
#[test]
fn failed_or_retried_produce_is_never_a_success_at_offset_zero() {
    let mut cluster = start();
    let session = cluster.retry("init", async |client| {
        client.init_producer(A, None, false).await
    });
    let attempt = move |cluster: &mut SimCluster, node| {
        let session = session.clone();
        cluster.run(async move |client| {
            client.timeout = ms(400);
            let batch = build_batch(session.batch(0), [("key", "second")]);
            let producer = Some(&session);
            client.produce(node, PARTITION, -1, producer, batch).await
        })
    };
    cluster.cut_off(A);
    for (node, code) in [
        (A, ResponseError::RequestTimedOut),
        (A, ResponseError::RequestTimedOut),
        (B, ResponseError::NotLeaderOrFollower),
    ] {
        assert_eq!(attempt(&mut cluster, node), error(code));
    }
    cluster.check_log(&["first", "second"]);
    assert_eq!(attempt(&mut cluster, A), Ok(1));
}

/// Our design, safety rule 6.
#[test]
pub(crate) fn waiter_is_not_satisfied_by_a_reused_offset() {
    let mut cluster = start();
    // A is fenced before it misses its followers, which would end the wait too.
    cluster.block_heartbeats(A);
    cluster.run_for(ms(800));
    cluster.cut_off(A);
    let sent = cluster.send(A, -1, "truncated");
    cluster.wait_for_view(A, "the append", |of| of.stored_end == 2);
    assert_eq!(cluster.wait_for_leader(TOPIC, 0, &[A]), B);
    cluster.append(B, "second");
    cluster.check_log(&["first", "second"]);
    let is_rejected = cluster.join(&sent) == error(ResponseError::NotLeaderOrFollower);
    cluster.require(is_rejected, "the wait ends with its leader epoch");
}

/// Our design, safety rules 1 and 5: followers fetch while the leader syncs.
#[test]
pub(crate) fn leader_that_loses_a_tail_which_its_followers_have_returns_in_a_new_epoch() {
    let mut cluster = start();
    let epoch = cluster.view(A).state.leader_epoch;
    cluster.stall_disk(A, None);
    let sent = cluster.send(A, -1, "second");
    for node in [B, C] {
        cluster.wait_for_view(node, "the record", |of| of.stored_end == 2);
    }
    cluster.require_for(ms(100), "the leader's own sync is awaited", |cluster| {
        cluster.view(A).high_watermark == 1 && !sent.is_done()
    });
    cluster.power_off(A);

    // A power cut may keep the write that was in flight, so tear it.
    let machine = cluster.machine(A).clone();
    for (path, _) in machine.files() {
        if path.extension().is_some_and(|extension| extension == "wal") {
            let bytes = machine.read_file(&path).unwrap_or_default();
            if let Some(at) = memchr::memmem::find(&bytes, b"second") {
                cluster.corrupt(A, &path, at as u64);
            }
        }
    }
    cluster.repair_disk(A);
    cluster.cut_off(A);
    cluster.start(A);
    cluster.wait_until_ready();
    let returned = cluster.view(A);
    assert_eq!(returned.log_end, 1, "the tail is lost");
    assert!(!returned.is_leader && returned.state.leader_epoch > epoch);
    cluster.produce(TOPIC, 0, "third");
    cluster.check_log(&["first", "second", "third"]);
}

/// Safety rule 1: followers may be ahead of their leader's fsync, by several streamed responses.
#[test]
pub(crate) fn followers_ahead_of_the_leaders_fsync_expose_and_acknowledge_nothing() {
    let selector = "org.apache.kafka.common.replica.RackAwareReplicaSelector";
    let mut cluster = start_with(spec().with("replica.selector.class", selector), &[]);
    cluster.stall_disk(A, None);

    let mut requests = Vec::new();
    for (value, end) in [("second", 2), ("third", 3)] {
        requests.push(cluster.send(A, -1, value));
        for node in [B, C] {
            cluster.wait_for_view(node, "the record", |view| view.stored_end == end);
        }
    }

    cluster.require_for(ms(100), "the leader's fsync is awaited", |cluster| {
        let is_hidden = |node| cluster.view(node).high_watermark == 1;
        [A, B, C].into_iter().all(is_hidden) && !requests.iter().any(|sent| sent.is_done())
    });
    let fetched = cluster.run(async |client| {
        let from = FetchFrom {
            rack: "rack",
            ..FetchFrom::new(0, Isolation::ReadUncommitted)
        };
        client.fetch(any_epoch(B), PARTITION, from).await
    });
    assert_eq!(fetched.unwrap().next_offset, 1);

    cluster.repair_disk(A);
    for (sent, offset) in requests.iter().zip(1..) {
        assert_eq!(cluster.join(sent), Ok(offset));
    }
    cluster.power_off_all();
    cluster.check_log(&["first", "second", "third"]);
}

/// Safety rule 8.
#[test]
pub(crate) fn retention_does_not_pass_the_high_watermark() {
    let spec = spec().with("log.retention.check.interval.ms", "100");
    let mut cluster = start_with(spec, &[("retention.ms", "1000")]);
    cluster.wait_for_view(A, "retention", |of| of.log_start == 1);
    cluster.cut_off(A);
    cluster.append(A, "expires");
    cluster.require_for(ms(2000), "an uncommitted record is retained", |cluster| {
        cluster.view(A).log_start == 1
    });
    cluster.heal();
    cluster.wait_for_view(A, "retention", |of| of.log_start == 2);
}

#[test]
fn in_sync_replica_with_an_empty_log_and_no_epoch_keeps_its_end_offset() {
    let mut cluster = start();
    cluster.cut_off(A);
    // This waits for the followers, which never learn of the new log start offset.
    let _deletion = cluster.spawn(async |client| client.delete_records(A, PARTITION, 1).await);
    cluster.wait_for_view(A, "an empty log", |of| of.log_start == 1);
    // A's only epoch is then one that B does not know, so A truncates it.
    for leader in [C, A, B] {
        cluster.move_leader(TOPIC, 0, leader);
    }
    assert_eq!(cluster.view(B).log_start, 0);
    cluster.heal();
    cluster.require_for(ms(2000), "A does not restart at offset 0", |cluster| {
        let view = cluster.view(A);
        (view.log_start, view.log_end) == (1, 1)
    });
    assert_eq!(cluster.produce(TOPIC, 0, "second"), 1);
    cluster.wait_for_view(A, "the next record", |of| of.stored_end == 2);
    assert_eq!(cluster.isr(), [A, B, C]);
}
