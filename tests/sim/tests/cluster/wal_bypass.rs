//! Replication of batches that bypass the WAL, mixed with small ones.

use tailwater_shards::sim::{IoKind, Matching};

use crate::scenario::*;

fn large_value() -> String {
    "x".repeat(60_000)
}

#[test]
pub(crate) fn mixed_appends_survive_power_loss_of_all_nodes() {
    let mut cluster = start();
    let sizes = [3000, 3000, 60_000, 10, 60_000, 3000, 3000, 60_000];
    let values = sizes.map(|bytes| "x".repeat(bytes));
    let mut expected = vec!["first"];
    for value in &values {
        cluster.produce(TOPIC, 0, value);
        expected.push(value);
    }
    cluster.power_off_all();
    cluster.check_log(&expected);
}

#[test]
fn large_append_waits_for_one_write_and_one_fsync_in_all() {
    let mut cluster = start();
    cluster.produce(TOPIC, 0, &large_value());
    for node in [A, B, C] {
        for kind in [IoKind::Write, IoKind::Sync] {
            let faults = cluster.machine(node).faults();
            faults.slow(Matching::kind(kind), u64::MAX, ms(100));
        }
    }

    for _ in 0..3 {
        let began = cluster.sim.now();
        cluster.produce(TOPIC, 0, &large_value());
        let disk_operations = (cluster.sim.now() - began).as_millis() / 100;
        assert_eq!(disk_operations, 2);
    }
}

/// The followers and the leader's WAL have the batch, and only the leader's segment lacks its
/// fsync.
#[test]
pub(crate) fn followers_ahead_of_the_leaders_segment_commit_nothing() {
    let mut cluster = start();

    // After a longer stall, A would hand its leadership to a follower.
    let segment_syncs = Matching::kind(IoKind::Sync).on(".log");
    cluster.machine(A).faults().slow(segment_syncs, 1, ms(400));
    let produce = cluster.send(A, -1, &large_value());
    for node in [B, C] {
        cluster.wait_for_view(node, "the copy", |replica| replica.log_end == 2);
    }

    cluster.require_for(ms(200), "A waits for its segment", |cluster| {
        [A, B, C].map(|node| cluster.view(node).high_watermark) == [1; 3]
    });
    assert_eq!(cluster.join(&produce), Ok(1));
    cluster.power_off_all();
    cluster.check_log(&["first", &large_value()]);
}
