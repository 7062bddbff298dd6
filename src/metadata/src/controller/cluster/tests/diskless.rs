//! The placement of diskless partitions, and their journal marks.

use super::*;
use crate::config::{MAINTENANCE_CONFIG, REMOTE_STORAGE_SYSTEM_CONFIG, STORAGE_MODE_CONFIG};

pub(super) fn cluster_with_bucket() -> Cluster {
    let state = MetadataState::new(settings(&[(REMOTE_STORAGE_SYSTEM_CONFIG, "true")]));
    let mut cluster = Cluster::from_state(state, 3);
    (1..=3).for_each(|id| cluster.join(identity(id)));
    cluster
}

pub(super) fn diskless(name: &str, replication_factor: i16) -> CreateTopic {
    CreateTopic {
        configs: vec![(STORAGE_MODE_CONFIG.to_owned(), Some("diskless".to_owned()))],
        ..topic(name, 1, replication_factor)
    }
}

#[test]
fn any_replication_factor_becomes_one() {
    let mut cluster = cluster_with_bucket();
    for (name, factor) in [("default", -1), ("five", 5)] {
        assert_eq!(
            cluster
                .create(diskless(name, factor))
                .unwrap()
                .replication_factor,
            1
        );
    }
    cluster.create(diskless("zero", 0)).unwrap_err();
    cluster.create(diskless(OFFSETS_TOPIC, 1)).unwrap_err();
}

#[test]
fn partition_moves_to_the_most_suitable_broker_in_a_new_epoch() {
    let mut cluster = cluster_with_bucket();
    cluster.create(diskless("t", 1)).unwrap();
    cluster.reassign(Some(&[1])).unwrap();
    let epoch = cluster.state().leader_epoch;
    cluster.restart(2, Restart::Clean);
    cluster.heartbeat_with(2, |request| request.awaits_bucket = true);
    cluster.reassign(Some(&[2])).unwrap_err();
    cluster.fence(1);
    cluster.assert_partition(3, &[3], &[]);
    cluster
        .configure("3", MAINTENANCE_CONFIG, Some("true"))
        .unwrap();
    cluster.assert_partition(2, &[2], &[]);
    cluster.fence(3);
    cluster.fence(2);
    cluster.assert_partition(NO_LEADER, &[], &[]);
    cluster.restart(1, Restart::EmptyDisk);
    cluster.heartbeat(1);
    let state = cluster.state();
    assert_eq!((state.leader, &state.replicas[..]), (1, &[1][..]));
    assert_eq!((state.leader_epoch, state.reset), (epoch + 4, None));
}

/// Creates the diskless topic `t` on broker 1, and fences that broker.
fn cluster_with_displaced_partition() -> Cluster {
    let mut cluster = cluster_with_bucket();
    cluster.create(diskless("t", 1)).unwrap();
    cluster.reassign(Some(&[1])).unwrap();
    cluster.fence(1);
    cluster.assert_partition(2, &[2], &[]);
    cluster
}

#[test]
fn partition_returns_to_its_broker_after_further_moves_and_a_new_controller() {
    let mut cluster = cluster_with_displaced_partition();
    cluster.fence(2);
    cluster.controller = Controller::activate(restore(&cluster.follower, &[]), CONFIG, cluster.now);
    cluster.advance(100_000, &[2, 3]);
    cluster.assert_partition(3, &[3], &[]);

    cluster.restart(1, Restart::Clean);
    cluster.advance(29_000, &[1, 2, 3]);
    cluster.assert_partition(3, &[3], &[]);
    cluster.advance(2_000, &[1, 2, 3]);
    cluster.assert_partition(1, &[1], &[]);
    assert_eq!(cluster.state().displaced_from, None);
}

#[test]
fn partition_returns_only_to_a_broker_that_can_take_it_over() {
    let mut cluster = cluster_with_displaced_partition();
    let obstacles: [fn(&mut BrokerHeartbeatRequest); 3] = [
        |request| request.awaits_bucket = true,
        |request| request.is_degraded = true,
        |request| request.bucket = Some(BucketAccess::Failing),
    ];
    for obstacle in obstacles {
        cluster.heartbeat_with(1, obstacle);
        let error = cluster.elect(false).unwrap_err();
        assert_eq!(error, MetadataError::PreferredLeaderNotAvailable);
    }

    for (key, value) in [(MAINTENANCE_CONFIG, "true"), ("cordoned.log.dirs", "*")] {
        cluster.configure("1", key, Some(value)).unwrap();
        cluster.advance(70_000, &[1, 2, 3]);
        cluster.assert_partition(2, &[2], &[]);
        cluster.configure("1", key, None).unwrap();
    }
    cluster.advance(31_000, &[1, 2, 3]);
    cluster.assert_partition(1, &[1], &[]);
}

#[test]
fn reassigned_partition_does_not_return() {
    for target in [2, 3] {
        let mut cluster = cluster_with_displaced_partition();
        cluster.reassign(Some(&[target])).unwrap();
        cluster.advance(70_000, &[1, 2, 3]);
        cluster.assert_partition(target, &[target], &[]);
    }
}

#[test]
fn only_a_live_broker_vouches_for_a_starting_one() {
    let mut cluster = cluster_with_bucket();
    let vouched = |cluster: &mut Cluster| {
        let response = cluster.heartbeat_with(2, |request| request.awaits_bucket = true);
        response.vouched_generation
    };
    assert_eq!(vouched(&mut cluster), None);
    cluster.heartbeat_with(1, |request| request.vouched_generation = Some(7));
    assert_eq!(vouched(&mut cluster), Some(7));
    cluster.fence(1);
    assert_eq!(vouched(&mut cluster), None);
}

/// Sends a mark for the topic `t`, as its leader but for `edit`, and returns whether it was
/// accepted.
fn send_mark(
    cluster: &mut Cluster,
    end_offset: i64,
    edit: impl Fn(&mut JournalMarkUpdate),
) -> bool {
    let mut update = JournalMarkUpdate {
        topic_id: cluster.image().topic("t").unwrap().id,
        partition: 0,
        leader_epoch: cluster.state().leader_epoch,
        mark: JournalMark {
            manifest: 2,
            end_offset,
        },
        lost: None,
    };
    edit(&mut update);
    cluster.call(request::SetJournalMarksRequest {
        updates: vec![update],
    })[0]
}

#[test]
fn only_the_leader_changes_a_mark_and_lowers_it_only_explicitly() {
    let mut cluster = cluster_with_bucket();
    cluster.create(diskless("t", 1)).unwrap();
    let id = cluster.image().topic("t").unwrap().id;
    let version = cluster.image().version();
    assert!(send_mark(&mut cluster, 5, |_| {}));
    assert!(!send_mark(&mut cluster, 4, |_| {}));
    assert!(!send_mark(&mut cluster, 6, |it| it.leader_epoch -= 1));
    assert!(!send_mark(&mut cluster, 6, |it| it.partition = 1));
    assert!(!send_mark(&mut cluster, 6, |it| it.mark.manifest = u64::MAX));
    let lost = Some(cluster.image().journal_mark(id, 0));
    assert!(send_mark(&mut cluster, 3, |it| it.lost = lost));
    assert!(!send_mark(&mut cluster, 2, |it| it.lost = lost));
    assert_eq!(cluster.image().version_without_marks(), version);

    let mut restored = restore(&cluster.follower, &[]);
    assert_eq!(restored.image().journal_mark(id, 0).end_offset, 3);
    restored.apply(&MetadataRecord::DeleteTopic { id }).unwrap();
    assert!(!restored.image().has_journal_marks(id));
}
