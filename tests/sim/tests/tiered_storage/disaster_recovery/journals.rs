//! Restores of diskless topics.

use tailwater_broker::restore::RestoreSource;
use tailwater_shards::sim::{CutKind, CutMoment};
use tailwater_sim::cluster::ClusterSpec;
use tailwater_tiered::Bucket;

use super::restores::{begin_transaction, cluster_id};
use super::*;

/// Starts a broker with three records of a diskless [`TOPIC`], which stay in its journal.
pub(super) fn diskless_broker() -> Tiered {
    let mut tiered = Tiered::new(ClusterSpec::standalone(), true);
    tiered.config_mut(BROKER).remote.as_mut().unwrap().roll_ms = 600_000;
    let mut tiered = tiered.started();
    tiered.create_topic(TOPIC, &[&[BROKER]], &[("storage.mode", "diskless")]);
    tiered.create_topic(TABLE, &[&[BROKER]], &COMPACTED);
    for _ in 0..3 {
        tiered.write();
    }
    assert_eq!(tiered.manifest().unwrap().end_offset(), 0);
    tiered
}

#[test]
fn restores_every_acknowledged_record_and_keeps_its_abort_markers() {
    let mut tiered = diskless_broker();
    tiered.restart(BROKER);
    let committed = begin_transaction(&mut tiered, "committed");
    end_transaction(&mut tiered, committed, true);
    tiered.written.push((3, "committed".to_owned()));
    commit_offset(&mut tiered, PARTITION, 4);
    wait_for_snapshot(&mut tiered, OFFSETS);
    begin_transaction(&mut tiered, "open");
    assert_eq!(tiered.write(), 6);

    let report = lose_disks_and_restore(&mut tiered);
    let found = restored(&report, TOPIC);
    assert_eq!(
        (found.source, found.end_offset, found.aborted_transactions),
        (RestoreSource::Diskless, 7, 1)
    );
    assert_eq!(committed_offset(&mut tiered, PARTITION), 4);
    assert_eq!(tiered.write(), 8);
    tiered.restart(BROKER);
    tiered.check_log();
    lose_disks_and_restore(&mut tiered);
    tiered.check_log();
    tiered.check_no_alarm();
}

#[test]
fn running_owner_acknowledges_nothing_after_a_restore() {
    let mut tiered = diskless_broker();
    let other = tiered.add_node(1);
    let dry_run = RestoreConfig {
        is_dry_run: true,
        ..restore_config(&tiered, other)
    };
    let report = try_restore(&mut tiered, dry_run).unwrap().unwrap();
    assert_eq!(restored(&report, TOPIC).end_offset, 3);
    tiered.write();
    assert_eq!(
        restored(&restore_to(&mut tiered, other), TOPIC).end_offset,
        4
    );
    for acks in [1, -1, 1] {
        tiered.send(BROKER, acks, "late").unwrap_err();
        tiered.run_for(ms(2000));
    }
    tiered.wipe(BROKER);
    tiered.start(other);
    assert_eq!(tiered.write(), 4);
    tiered.check_log();
}

#[test]
fn interrupted_restore_of_journals_can_be_repeated() {
    for step in 0.. {
        let mut tiered = diskless_broker();
        begin_transaction(&mut tiered, "open");
        tiered.wipe(BROKER);
        let nth = 1 + step * 11 + tiered.sim.seed() % 11;
        tiered
            .machine(BROKER)
            .cut_at_io(nth, CutMoment::Completed, CutKind::PowerCut);
        let config = restore_config(&tiered, BROKER);
        if let Some(result) = try_restore(&mut tiered, config) {
            result.unwrap();
            assert!(step > 3, "a restore has fewer than {nth} disk operations");
            return;
        }
        lose_disks_and_restore(&mut tiered);
        assert_eq!(tiered.write(), 5);
        tiered.check_log();
    }
}

#[test]
fn missing_journal_object_fails_verification_and_the_restore() {
    let mut tiered = diskless_broker();
    let id = cluster_id(&tiered, BROKER);
    tiered.wipe(BROKER);
    tiered.bucket.allow_missing_objects();
    let verify = |tiered: &mut Tiered| {
        let config = tiered.bucket.config(50);
        let report = tiered.run(async move |_| Bucket::new(config, id).verify().await.unwrap());
        (report.journal_batches, report.problem_count)
    };
    assert_eq!(verify(&mut tiered), (3, 0));
    let mut names = tiered.store().names();
    names.retain(|name| name.contains("/journals/"));
    let object = tiered.store().remove(&names[1]).unwrap();
    assert_eq!(verify(&mut tiered), (1, 1));
    let config = restore_config(&tiered, BROKER);
    let error = try_restore(&mut tiered, config).unwrap().unwrap_err();
    assert!(error.to_string().contains("journals/"), "{error}");
    tiered.store().insert(&names[1], object);
    lose_disks_and_restore(&mut tiered);
    tiered.check_log();
}

#[test]
fn accepted_journal_loss_is_reported_and_keeps_the_earlier_records() {
    for is_closed in [false, true] {
        let mut tiered = diskless_broker();
        let mut names = tiered.store().names();
        names.retain(|name| name.contains("/journals/"));
        if is_closed {
            tiered.restart(BROKER);
            tiered.write();
        }
        tiered.wipe(BROKER);
        tiered.bucket.allow_missing_objects();
        tiered.store().insert(&names[1], "garbage");
        let config = RestoreConfig {
            accepts_journal_loss: true,
            ..restore_config(&tiered, BROKER)
        };
        let report = try_restore(&mut tiered, config).unwrap().unwrap();
        assert!(restored(&report, TOPIC).journal_damage.is_some());
        tiered.written.truncate(1);
        tiered.start(BROKER);
        assert_eq!(tiered.write(), 1);
        tiered.check_log();
    }
}

#[test]
fn partition_without_manifests_is_restored_empty_only_on_request() {
    for topic in [None, Some(TOPIC.to_owned())] {
        let mut tiered = diskless_broker();
        let objects = tiered.objects();
        tiered.wipe(BROKER);
        tiered.bucket.allow_missing_objects();
        for name in objects.iter().filter(|name| name.contains("/manifests/")) {
            tiered.store().remove(name);
        }
        let mut restore = |accepts_journal_loss| {
            tiered.wipe(BROKER);
            let config = RestoreConfig {
                accepts_journal_loss,
                topic: topic.clone(),
                ..restore_config(&tiered, BROKER)
            };
            try_restore(&mut tiered, config).unwrap()
        };
        let error = restore(false).unwrap_err();
        assert!(error.to_string().contains("manifests/"), "{error}");
        assert!(
            restored(&restore(true).unwrap(), TOPIC)
                .journal_damage
                .is_some()
        );
    }
}
