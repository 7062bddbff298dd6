//! A standalone broker that dies at each step of an upload and of a deletion.

use tailwater_partition::Partition;
use tailwater_shards::Counter;
use tailwater_shards::sim::{CutKind, CutMoment, IoKind, Matching};
use tailwater_sim::cluster::ClusterSpec;

use crate::fixture::{BROKER, Tiered, WHOLE_SEGMENTS, ms};
use crate::pausing_store::PausingStore;
use crate::replication::{init_producer, produce_as};

/// Starts a broker whose total retention is two and a half segments, and fills it. Each further
/// segment is then uploaded and deleted locally, and causes the deletion of a remote one.
fn at_retention_limit(is_encrypted: bool) -> (Tiered, PausingStore) {
    let mut tiered = Tiered::new(ClusterSpec::standalone(), is_encrypted);
    let pausing = PausingStore::install(&mut tiered, BROKER);
    let mut tiered = tiered.started();
    tiered.create(&[("retention.bytes", "8000"), WHOLE_SEGMENTS]);
    tiered.write_segments(3);
    tiered.wait_until_offloaded();
    (tiered, pausing)
}

/// Restarts the broker, and checks its log both before it can repair anything in the bucket and
/// afterwards.
fn check_recovery(tiered: &mut Tiered, pausing: &PausingStore) {
    pausing.hold("/", 0);
    tiered.start(BROKER);
    tiered.wait_for("the log", |tiered| tiered.inspect(BROKER, |_| ()).is_some());
    let manifest = tiered.manifest().unwrap();
    let (start, local_start) = tiered
        .inspect(BROKER, |of| (of.log_start(), of.local_log_start()))
        .unwrap();
    tiered.require(
        manifest.log_start <= start,
        "the log start is durable before the manifest drops a segment",
    );
    tiered.require(
        local_start <= manifest.end_offset(),
        "records stay local until they are uploaded",
    );
    pausing.release();
    tiered.wait_until_offloaded();
    let start = tiered.list_offset(-1) - 9;
    tiered.wait_for("retention", |tiered| {
        tiered.inspect(BROKER, Partition::log_start) >= Some(start)
    });
    tiered.written.retain(|(offset, _)| *offset >= start);
    tiered.check_offloaded();
}

#[test]
pub(crate) fn power_fails_before_each_write_to_the_bucket() {
    let (mut tiered, pausing) = at_retention_limit(false);
    for writes in 0.. {
        pausing.hold("/topics/", writes);
        for _ in 0..3 {
            tiered.write();
        }
        if !tiered.try_wait_until(ms(1_000), |_| pausing.is_holding()) {
            assert!(
                writes >= 10,
                "an upload and a deletion took only {writes} writes"
            );
            break;
        }
        tiered.power_off(BROKER);
        check_recovery(&mut tiered, &pausing);
    }
    assert!(tiered.counter(BROKER, Counter::RemoteOrphansDeleted) > 0);
}

#[test]
fn process_dies_at_each_disk_operation() {
    for (kind, moment) in [
        (CutKind::PowerCut, CutMoment::Submitted),
        (CutKind::Kill, CutMoment::Completed),
    ] {
        let (mut tiered, pausing) = at_retention_limit(kind == CutKind::PowerCut);
        for nth in 1.. {
            for _ in 0..3 {
                tiered.write();
            }
            tiered.machine(BROKER).cut_at_io(nth, moment, kind);
            if !tiered.try_wait_until(ms(1_000), |cluster| !cluster.is_running(BROKER)) {
                assert!(
                    nth > 5,
                    "an upload and a deletion took only {nth} operations"
                );
                break;
            }
            check_recovery(&mut tiered, &pausing);
        }
    }
}

#[test]
pub(crate) fn power_fails_while_only_the_pieces_are_delayed() {
    let (mut tiered, pausing) = at_retention_limit(false);
    // The first two writes delete the pieces of the oldest segment.
    pausing.hold(".log", 2);
    tiered.write_segments(1);
    tiered.run_for(ms(500));
    assert!(pausing.is_holding());
    tiered.power_off(BROKER);
    check_recovery(&mut tiered, &pausing);
}

#[test]
pub(crate) fn power_fails_while_the_log_start_waits_for_the_disk() {
    const MONTH_MS: i64 = 30 * 24 * 3_600_000;
    let (mut tiered, pausing) = at_retention_limit(false);
    tiered.run_for(ms(200));
    tiered.stall_disk(BROKER, None);
    tiered.jump_clocks(MONTH_MS);
    tiered.run_for(ms(500));
    assert_eq!(tiered.inspect(BROKER, Partition::log_start), Some(9));
    tiered.require(
        tiered.manifest().unwrap().log_start == 0,
        "the log start is durable before the manifest drops a segment",
    );
    tiered.power_off(BROKER);
    tiered.repair_disk(BROKER);
    tiered.written.clear();
    tiered.restart(BROKER);
    tiered.write_segments(3);
    tiered.kill(BROKER);
    check_recovery(&mut tiered, &pausing);
}

/// A transaction that is open in the log although it has remote records is aborted, so its marker
/// must not be lost.
#[test]
fn transaction_with_write_caching_is_uploaded_only_after_its_marker_is_durable() {
    let mut tiered = Tiered::new(ClusterSpec::standalone(), false);
    tiered.config_mut(BROKER).staging_dir = Some("staging".into());
    let mut tiered = tiered.started();
    tiered.create(&[("write.caching", "true"), ("flush.ms", "10")]);
    let producer = init_producer(&mut tiered, Some("cached"));
    let record = produce_as(&mut tiered, &producer, 0, "committed");
    tiered.written.push(record);
    tiered.run_for(ms(500));
    tiered
        .machine(BROKER)
        .faults()
        .slow(Matching::kind(IoKind::Write), 100, ms(500));
    tiered
        .run(async move |client| client.end_txn(BROKER, &producer, true).await)
        .unwrap();
    tiered.wait_for("the upload", |tiered| {
        tiered.manifest().unwrap().end_offset() > 0
    });
    assert_eq!(tiered.inspect(BROKER, Partition::stored_end), Some(2));
    tiered.power_off(BROKER);
    tiered.repair_disk(BROKER);
    tiered.restart(BROKER);
    tiered.check_offloaded();
}

/// The fence and the deletion are two manifests, which must not look like those of another cluster.
#[test]
fn process_dies_after_a_new_session_has_completed_a_pending_deletion() {
    let (mut tiered, pausing) = at_retention_limit(false);
    pausing.hold("/", 0);
    tiered.delete_records(3);
    tiered.kill(BROKER);
    pausing.hold("/segments/", 0);
    tiered.start(BROKER);
    tiered.wait_for("the deletion", |_| pausing.is_holding());
    tiered.kill(BROKER);
    pausing.release();
    tiered.restart(BROKER);
    tiered.write_segments(1);
    tiered.check_offloaded();
}
