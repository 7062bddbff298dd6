//! Registration, sessions and controlled shutdown.

use super::*;

#[test]
fn broker_is_unfenced_once_ready_and_caught_up() {
    let mut cluster = Cluster::new(0);
    let epoch = cluster.register(identity(1), false).unwrap();
    assert!(epoch > 0);
    assert_eq!(cluster.register(identity(1), false), Ok(epoch));
    assert!(
        cluster
            .heartbeat_with(1, |request| request.is_ready = false)
            .is_fenced
    );
    assert!(
        cluster
            .heartbeat_with(1, |request| request.metadata_version =
                epoch.cast_unsigned())
            .is_fenced
    );
    assert!(!cluster.heartbeat(1).is_fenced);
}

#[test]
fn restart_replaces_live_registration_and_raises_leader_epoch() {
    let mut cluster = Cluster::new(1);
    cluster.create(topic("t", 1, 1)).unwrap();
    let old = cluster.heartbeat_request(1);
    cluster.restart(1, Restart::Clean);
    cluster.assert_partition(NO_LEADER, &[], &[1]);
    assert_eq!(cluster.call(old), Err(MetadataError::StaleBrokerEpoch));
    cluster.heartbeat(1);
    cluster.assert_partition(1, &[1], &[]);
    assert_eq!(cluster.state().leader_epoch, 2);
}

#[test]
fn other_process_is_duplicate_until_session_expires() {
    let mut cluster = Cluster::new(0);
    cluster.register(identity(1), false).unwrap();
    let mut other_disk = cluster.next_incarnation(1);
    let mut copy = cluster.next_incarnation(1);
    other_disk.directory = Uuid::from_u128(2);
    copy.generation = 1;
    for identity in [&other_disk, &copy] {
        let error = cluster.register(identity.clone(), false).unwrap_err();
        assert_eq!(error.code(), error_code::DUPLICATE_BROKER_REGISTRATION);
    }
    cluster.advance(1100, &[]);
    cluster.register(other_disk, false).unwrap();
}

#[test]
fn malformed_or_unsupported_registration_is_rejected() {
    let edits: [fn(&mut BrokerIdentity); 7] = [
        |identity| identity.id = NO_LEADER,
        |identity| identity.shards = 0,
        |identity| identity.log_shards = 0,
        |identity| identity.log_shards = identity.shards + 1,
        |identity| identity.rack = Some("r".repeat(256)),
        |identity| identity.listeners = vec![identity.cluster_endpoint.clone(); 65],
        |identity| identity.features.clear(),
    ];
    for edit in edits {
        let mut identity = identity(1);
        edit(&mut identity);
        let error = Cluster::new(0).register(identity, false).unwrap_err();
        assert_eq!(error.code(), error_code::INVALID_REGISTRATION);
    }
}

#[test]
fn silent_broker_is_fenced_but_controller_pause_does_not_count() {
    let mut cluster = Cluster::with_topic();
    cluster.now += Duration::from_secs(10);
    cluster.advance(900, &[2, 3]);
    cluster.assert_partition(1, &[1, 2, 3], &[]);
    cluster.advance(300, &[2, 3]);
    cluster.assert_partition(2, &[2, 3], &[]);
}

#[test]
fn new_controller_counts_backdated_session_from_last_contact() {
    let mut cluster = Cluster::with_topic();
    cluster.now = Duration::from_secs(10);
    cluster.controller = Controller::activate(cluster.follower.clone(), CONFIG, cluster.now);
    cluster
        .controller
        .backdate_session(1, Duration::from_millis(9200));
    cluster.advance(300, &[]);
    cluster.assert_partition(2, &[2, 3], &[]);
}

#[test]
fn flapping_broker_stays_fenced_unless_needed_or_restarted() {
    let mut cluster = Cluster::with_topic();
    cluster.fence(1);
    assert!(!cluster.heartbeat(1).is_fenced);
    cluster.fence(1);
    assert!(cluster.heartbeat(1).is_fenced);
    cluster.advance(500, &[1, 2, 3]);
    assert!(!cluster.broker(1).is_fenced);
    cluster.fence(1);
    cluster.advance(500, &[1, 2, 3]);
    assert!(cluster.broker(1).is_fenced);
    cluster.restart(1, Restart::Clean);
    assert!(!cluster.heartbeat(1).is_fenced);

    cluster.fence(3);
    for _ in 0..3 {
        cluster.fence(1);
        assert!(!cluster.heartbeat(1).is_fenced);
    }
}

#[test]
fn controlled_shutdown_waits_until_brokers_have_applied_leader_changes() {
    let shut_down = |cluster: &mut Cluster, id| {
        cluster
            .heartbeat_with(id, |request| request.wants_shutdown = true)
            .should_shut_down
    };
    let mut cluster = Cluster::with_topic();
    assert!(!shut_down(&mut cluster, 1));
    cluster.assert_partition(2, &[2, 3], &[]);
    assert!(!shut_down(&mut cluster, 1));
    cluster.advance(100, &[2, 3]);
    assert!(!shut_down(&mut cluster, 1));
    cluster.heartbeat(4);
    assert!(shut_down(&mut cluster, 1));
    assert!(cluster.heartbeat(1).is_fenced);

    // Broker 4 stays alive, but applies nothing. The wait begins after the handover.
    assert!(!shut_down(&mut cluster, 2));
    assert!(!shut_down(&mut cluster, 2));
    for _ in 0..20 {
        assert!(!cluster.broker(2).is_fenced);
        cluster.heartbeat_with(4, |request| request.metadata_version = 0);
        cluster.advance(100, &[2, 3]);
    }
    assert!(cluster.broker(2).is_fenced);
}

#[test]
fn degraded_brokers_leave_isr_only_down_to_its_minimum() {
    let mut cluster = Cluster::with_topic();
    for (id, leader) in [(1, 2), (2, 3), (3, 3)] {
        cluster.heartbeat_with(id, |request| request.is_degraded = true);
        cluster.assert_partition(leader, &[2, 3], &[]);
    }
    assert_eq!(
        cluster.alter_isr(&[1, 2, 3]),
        Err(MetadataError::IneligibleReplica)
    );
    cluster.heartbeat(1);
    cluster.alter_isr(&[1, 2, 3]).unwrap();
    cluster.assert_partition(1, &[1, 3], &[]);
}

#[test]
fn unregistered_broker_leaves_isr_and_loses_its_epoch() {
    let mut cluster = Cluster::with_topic();
    let heartbeat = cluster.heartbeat_request(1);
    let request = UnregisterBrokerRequest { broker_id: 1 };
    cluster.call(request.clone()).unwrap();
    cluster.assert_partition(2, &[2, 3], &[]);
    assert_eq!(
        cluster.call(heartbeat),
        Err(MetadataError::StaleBrokerEpoch)
    );
    assert_eq!(
        cluster.call(request),
        Err(MetadataError::BrokerIdNotRegistered(1))
    );
}
