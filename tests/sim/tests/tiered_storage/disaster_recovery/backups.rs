//! When metadata backups are written, and who may write them.

use tailwater_shards::Counter;
use tailwater_sim::cluster::ClusterSpec;

use super::*;
use crate::log_capture::assert_logged;

fn backups(tiered: &Tiered) -> Vec<String> {
    let names = tiered.store().names().into_iter();
    names.filter(|name| name.contains("/metadata/")).collect()
}

fn create_and_wait_for_backup(tiered: &mut Tiered, topic: &str, replicas: &[i32]) {
    tiered.run_for(ms(400));
    let before = backups(tiered).pop();
    tiered.create_topic(topic, &[replicas], &[]);
    tiered.wait_for("a backup", |tiered| backups(tiered).pop() > before);
    tiered.run_for(ms(400));
}

#[test]
fn backups_follow_changes_only_and_are_pruned() {
    let mut tiered = Tiered::standalone();
    for topic in ["a", "b", "c", "d", "e", "f"] {
        create_and_wait_for_backup(&mut tiered, topic, &[BROKER]);
    }
    let before = backups(&tiered);
    assert_eq!(before.len(), 5);
    tiered.kill(BROKER);
    tiered.start(BROKER);
    tiered.produce("a", 0, "needs a producer ID");
    tiered.run_for(ms(2500));
    assert_eq!(backups(&tiered), before);
    create_and_wait_for_backup(&mut tiered, "g", &[BROKER]);
}

#[test]
fn one_node_writes_each_backup_and_another_takes_over() {
    let mut tiered = Tiered::new(ClusterSpec::new(3), false).started();
    let written = |tiered: &Tiered| {
        [1, 2, 3].map(|node| tiered.counter(node, Counter::RemoteMetadataBackups))
    };
    create_and_wait_for_backup(&mut tiered, "a", &[1, 2, 3]);
    let [first, second, third] = written(&tiered);
    create_and_wait_for_backup(&mut tiered, "b", &[1, 2, 3]);
    tiered.stop(1);
    create_and_wait_for_backup(&mut tiered, "c", &[2, 3]);
    tiered.start(1);
    tiered.wait_until_ready();
    create_and_wait_for_backup(&mut tiered, "d", &[1, 2, 3]);
    assert_eq!(written(&tiered), [first + 2, second + 1, third]);
}

#[test]
pub(crate) fn nothing_is_uploaded_until_a_backup_names_the_partition() {
    let mut tiered = Tiered::standalone();
    tiered.wait_for_counter(BROKER, Counter::RemoteMetadataBackups);
    // An unreadable newer backup makes every attempt fail.
    let blocker = backups(&tiered)
        .pop()
        .unwrap()
        .replace("0000000001", "0000000002");
    tiered.store().insert(&blocker, "garbage");
    tiered.create(&[]);
    tiered.create_topic(TABLE, &[&[BROKER]], &COMPACTED);
    put(&mut tiered, "a", Some("1"));
    tiered.write_segments(1);
    tiered.wait_for_counter(BROKER, Counter::RemoteMetadataBackupErrors);
    tiered.run_for(ms(2000));
    let names = tiered.store().names();
    tiered.require(
        !names.iter().any(|name| name.contains("/topics/")),
        "uploads wait for a metadata backup",
    );
    tiered.store().remove(&blocker);
    tiered.wait_until_offloaded();
    wait_for_snapshot(&mut tiered, TABLE);
}

#[test]
fn stale_copy_of_a_data_directory_stays_fenced_across_restarts() {
    let mut tiered = Tiered::standalone();
    create_and_wait_for_backup(&mut tiered, "a", &[BROKER]);
    tiered.power_off(BROKER);
    let copy = tiered.machine(BROKER).back_up_disk();
    tiered.start(BROKER);
    create_and_wait_for_backup(&mut tiered, "b", &[BROKER]);
    tiered.power_off(BROKER);
    tiered.machine(BROKER).restore_disk(&copy);
    let version = tiered.store().version();
    for starts in 1..=3 {
        tiered.start(BROKER);
        tiered.wait_for("the conflict", |tiered| {
            tiered.counter(BROKER, Counter::RemoteMetadataBackupConflicts) == starts
        });
        tiered.kill(BROKER);
    }
    assert_logged("a restored or copied cluster with the same ID writes to the bucket");
    assert_eq!(tiered.store().version(), version);
}

#[test]
fn restore_fences_a_cluster_that_is_still_running() {
    for (spec, replicas) in [
        (ClusterSpec::standalone(), &[BROKER][..]),
        (cluster_spec(), &[A, B, C]),
    ] {
        let mut tiered = Tiered::new(spec, false).started();
        populate(&mut tiered, replicas);
        let spare = tiered.add_node(1);
        restore_to(&mut tiered, spare);
        let names = tiered.store().names();
        tiered.retry("delete the table", async |client| {
            client.delete_topic(1, TABLE).await
        });
        tiered.write_segments(2);
        tiered.wait_for_counter(replicas[0], Counter::RemoteMetadataBackupConflicts);
        tiered.run_for(ms(2500));
        assert!(
            names
                .iter()
                .all(|name| tiered.store().object(name).is_some())
        );
        tiered.written.truncate(6);
        lose_disks_and_restore(&mut tiered);
        check_populated(&mut tiered);
    }
}

#[test]
fn stale_copy_of_a_cluster_is_fenced_when_it_passes_the_version_of_the_backup() {
    let mut tiered = Tiered::new(ClusterSpec::new(1), false).started();
    tiered.power_off(1);
    let copy = tiered.machine(1).back_up_disk();
    tiered.start(1);
    tiered.wait_until_ready();
    create_and_wait_for_backup(&mut tiered, "original", &[1]);
    tiered.power_off(1);
    tiered.machine(1).restore_disk(&copy);
    let version = tiered.store().version();
    tiered.start(1);
    tiered.wait_for_counter(1, Counter::RemoteMetadataBackupErrors);
    for topic in ["a", "b", "c"] {
        tiered.create_topic(topic, &[&[1]], &[]);
    }
    tiered.wait_for_counter(1, Counter::RemoteMetadataBackupConflicts);
    assert_eq!(tiered.store().version(), version);
}

#[test]
fn restore_keeps_the_retention_and_cleanup_policy_of_static_settings() {
    let mut tiered = Tiered::standalone();
    tiered.create(&[]);
    tiered.write_segments(2);
    tiered.wait_until_offloaded();
    tiered.run_for(ms(400));
    // Only the static settings change, and no metadata.
    let statics = [
        ("log.retention.hours", "-1"),
        ("log.cleanup.policy", "compact,delete"),
    ];
    for (key, value) in statics {
        let settings = &mut tiered.config_mut(BROKER).broker;
        settings.insert(key.into(), value.into());
    }
    tiered.restart(BROKER);
    tiered.run_for(ms(2500));
    for (key, _) in statics {
        tiered.config_mut(BROKER).broker.remove(key);
    }
    lose_disks_and_restore(&mut tiered);
    tiered.jump_clocks(8 * 24 * 3_600_000);
    tiered.run_for(ms(2500));
    tiered.check_log();
    tiered.create_topic(TABLE, &[&[BROKER]], &[]);
    let image = tiered.image(BROKER).unwrap();
    assert!(image.topic(TABLE).unwrap().config.compact);
}

#[test]
fn corrupt_newest_backup_fails_the_restore_until_it_is_removed() {
    let mut tiered = Tiered::standalone();
    populate(&mut tiered, &[BROKER]);
    create_and_wait_for_backup(&mut tiered, "later", &[BROKER]);
    tiered.wipe(BROKER);
    tiered.bucket.allow_missing_objects();
    let newest = backups(&tiered).pop().unwrap();
    tiered.store().insert(&newest, "garbage");
    let config = restore_config(&tiered, BROKER);
    let error = try_restore(&mut tiered, config).unwrap().unwrap_err();
    assert!(error.to_string().contains("previous backup"), "{error}");
    tiered.store().remove(&newest);
    lose_disks_and_restore(&mut tiered);
    check_populated(&mut tiered);
}
