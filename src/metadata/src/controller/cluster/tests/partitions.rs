//! ISR changes, elections and reassignments.

use super::*;

#[test]
fn alter_partition_rejects_stale_and_future_epochs() {
    type Edit = fn(&mut AlterPartitionRequest);
    let cases: [(Edit, i16); 9] = [
        (
            |request| request.broker_epoch -= 1,
            error_code::STALE_BROKER_EPOCH,
        ),
        (
            |request| request.broker_epoch += 1,
            error_code::NOT_CONTROLLER,
        ),
        (
            |request| request.changes[0].leader_epoch -= 1,
            error_code::FENCED_LEADER_EPOCH,
        ),
        (
            |request| request.changes[0].leader_epoch += 1,
            error_code::NOT_CONTROLLER,
        ),
        (
            |request| request.changes[0].partition_epoch -= 1,
            error_code::INVALID_UPDATE_VERSION,
        ),
        (
            |request| request.changes[0].partition_epoch += 1,
            error_code::NOT_CONTROLLER,
        ),
        (
            |request| request.changes[0].partition = -1,
            error_code::UNKNOWN_TOPIC_OR_PARTITION,
        ),
        (
            |request| {
                request.changes[0].new_isr.push(IsrMember {
                    id: 4,
                    broker_epoch: -1,
                })
            },
            error_code::INVALID_REQUEST,
        ),
        (
            |request| request.changes[0].new_isr.clear(),
            error_code::INVALID_REQUEST,
        ),
    ];
    let mut cluster = Cluster::with_topic();
    for (edit, code) in cases {
        let mut request = cluster.proposal(&[1, 2]);
        edit(&mut request);
        assert_eq!(cluster.propose(request).unwrap_err().code(), code);
    }
    let state = cluster.alter_isr(&[1, 2]).unwrap();
    assert_eq!((state.leader_epoch, state.partition_epoch), (0, 1));
    assert_eq!(state, cluster.state());
}

#[test]
fn kip_841_fenced_or_stopping_broker_neither_joins_isr_nor_leads() {
    let mut cluster = Cluster::with_topic();
    cluster.fence(2);
    cluster.heartbeat_with(3, |request| request.wants_shutdown = true);
    for id in [2, 3] {
        assert_eq!(
            cluster.alter_isr(&[1, id]),
            Err(MetadataError::IneligibleReplica)
        );
    }
    cluster.fence(1);
    cluster.assert_partition(NO_LEADER, &[], &[1, 3]);
    assert_eq!(
        cluster.elect(true),
        Err(MetadataError::EligibleLeadersNotAvailable)
    );
}

#[test]
fn kip_903_delayed_proposal_cannot_add_restarted_broker() {
    let mut cluster = Cluster::with_topic();
    cluster.alter_isr(&[1, 2]).unwrap();
    let delayed = cluster.proposal(&[1, 2, 3]);
    cluster.restart(3, Restart::Unclean);
    cluster.heartbeat(3);
    assert_eq!(
        cluster.propose(delayed),
        Err(MetadataError::IneligibleReplica)
    );
    let mut without_epoch = cluster.proposal(&[1, 2, 3]);
    without_epoch.changes[0].new_isr[2].broker_epoch = -1;
    assert_eq!(
        cluster.propose(without_epoch),
        Err(MetadataError::IneligibleReplica)
    );
    cluster.alter_isr(&[1, 2, 3]).unwrap();
}

#[test]
fn copy_of_rejected_proposal_is_never_accepted() {
    let mut cluster = Cluster::with_topic();
    cluster.fence(3);
    let request = cluster.proposal(&[1, 2, 3]);
    assert_eq!(
        cluster.propose(request.clone()),
        Err(MetadataError::IneligibleReplica)
    );
    cluster.heartbeat(3);
    assert_eq!(
        cluster.propose(request),
        Err(MetadataError::InvalidUpdateVersion)
    );
}

#[test]
fn kip_966_last_isr_member_that_lost_its_tail_is_not_elected() {
    let mut cluster = Cluster::with_topic();
    cluster.fence(3);
    cluster.fence(2);
    cluster.assert_partition(1, &[1], &[2]);
    cluster.restart(1, Restart::Unclean);
    cluster.advance(100, &[1, 3]);
    cluster.assert_partition(NO_LEADER, &[], &[2]);
    cluster.restart(2, Restart::Clean);
    cluster.heartbeat(2);
    cluster.assert_partition(2, &[2], &[]);
}

#[test]
fn last_leader_is_elected_after_all_replicas_restart_uncleanly() {
    let mut cluster = Cluster::with_topic();
    (1..=3).for_each(|id| cluster.restart(id, Restart::Unclean));
    cluster.advance(100, &[1, 2]);
    cluster.assert_partition(NO_LEADER, &[], &[]);
    cluster.heartbeat(3);
    cluster.assert_partition(3, &[3], &[]);
}

#[test]
fn last_leader_that_lost_its_log_is_never_elected_over_other_replicas() {
    let losses: [fn(&mut Cluster); 2] = [
        |cluster| cluster.restart(1, Restart::EmptyDisk),
        |cluster| cluster.report_lost(1),
    ];
    for lose in losses {
        let mut cluster = Cluster::with_topic();
        cluster.restart(2, Restart::Unclean);
        cluster.restart(3, Restart::Unclean);
        lose(&mut cluster);
        cluster.advance(100, &[1, 2, 3]);
        cluster.assert_partition(NO_LEADER, &[], &[]);
        cluster.elect(true).unwrap();
        cluster.assert_partition(2, &[2], &[]);

        // An eligible replica takes over as the last known leader.
        let mut cluster = Cluster::with_topic();
        cluster.fence(2);
        cluster.fence(3);
        lose(&mut cluster);
        cluster.restart(3, Restart::Unclean);
        cluster.advance(100, &[1, 2, 3]);
        cluster.assert_partition(3, &[3], &[]);
    }
}

#[test]
fn only_replica_is_elected_even_with_empty_disk() {
    let mut cluster = Cluster::new(1);
    cluster.create(topic("t", 1, 1)).unwrap();
    cluster.report_lost(1);
    cluster.assert_partition(1, &[1], &[]);
    cluster.restart(1, Restart::EmptyDisk);
    cluster.heartbeat(1);
    cluster.assert_partition(1, &[1], &[]);
}

#[test]
fn enabling_unclean_election_elects_available_replica_and_clears_elr() {
    let mut cluster = Cluster::with_topic();
    cluster.alter_isr(&[1, 2]).unwrap();
    cluster.fence(1);
    cluster.fence(2);
    cluster.assert_partition(NO_LEADER, &[], &[1, 2]);
    cluster
        .configure("t", "unclean.leader.election.enable", Some("true"))
        .unwrap();
    cluster.assert_partition(3, &[3], &[]);
}

#[test]
fn min_isr_change_clears_elr_and_invalidates_proposals() {
    let mut cluster = Cluster::with_topic();
    let outdated = cluster.proposal(&[1, 2]);
    cluster.configure("", MIN_ISR, Some("3")).unwrap();
    assert_eq!(
        cluster.propose(outdated),
        Err(MetadataError::InvalidUpdateVersion)
    );
    cluster.alter_isr(&[1, 2]).unwrap();
    cluster.assert_partition(1, &[1, 2], &[3]);
    cluster.configure("t", MIN_ISR, Some("2")).unwrap();
    cluster.assert_partition(1, &[1, 2], &[]);
}

#[test]
fn preferred_leader_returns_after_30_seconds_in_isr() {
    let mut cluster = Cluster::with_topic();
    assert_eq!(cluster.elect(false), Err(MetadataError::ElectionNotNeeded));
    cluster.fence(1);
    cluster.advance(5000, &[1, 2, 3]);
    assert_eq!(
        cluster.elect(false),
        Err(MetadataError::PreferredLeaderNotAvailable)
    );
    cluster.alter_isr(&[1, 2, 3]).unwrap();
    cluster.advance(29_900, &[1, 2, 3]);
    assert_eq!(cluster.state().leader, 2);
    cluster.advance(100, &[1, 2, 3]);
    assert_eq!(cluster.state().leader, 1);
}

#[test]
fn maintenance_moves_leaders_and_they_return_100_at_a_time() {
    let led = |cluster: &Cluster| {
        cluster
            .states("t")
            .iter()
            .filter(|state| state.leader == 1)
            .count()
    };
    let mut cluster = Cluster::new(3);
    cluster.create(topic("t", 450, 3)).unwrap();
    cluster
        .configure("1", "broker.maintenance", Some("true"))
        .unwrap();
    cluster.advance(31_000, &[1, 2, 3]);
    assert_eq!(led(&cluster), 0);
    cluster.configure("1", "broker.maintenance", None).unwrap();
    cluster.advance(29_000, &[1, 2, 3]);
    assert_eq!(led(&cluster), 100);
    cluster.advance(1000, &[1, 2, 3]);
    assert_eq!(led(&cluster), 150);

    cluster
        .configure("1", "broker.maintenance", Some("true"))
        .unwrap();
    cluster.advance(1100, &[1]);
    assert_eq!(led(&cluster), 450);
}

#[test]
fn reassignment_completes_only_with_min_isr_complete_replicas() {
    let mut cluster = Cluster::with_topic();
    cluster.alter_isr(&[1]).unwrap();
    cluster.reassign(Some(&[4, 2, 3])).unwrap();
    assert_eq!(
        cluster.alter_isr(&[1, 4]).unwrap().replicas[..],
        [4, 2, 3, 1]
    );
    cluster.alter_isr(&[1, 4, 2]).unwrap();
    cluster.assert_partition(4, &[4, 2], &[]);
    assert_eq!(cluster.state().replicas[..], [4, 2, 3]);
    assert_eq!(
        cluster.reassign(None),
        Err(MetadataError::NoReassignmentInProgress)
    );
}

#[test]
fn cancellation_is_rejected_if_only_added_replicas_are_complete() {
    let mut cluster = Cluster::with_topic();
    cluster.configure("t", MIN_ISR, Some("1")).unwrap();
    cluster.join(identity(5));
    cluster.reassign(Some(&[4, 5, 3])).unwrap();
    cluster.alter_isr(&[1, 4]).unwrap();
    cluster.fence(1);
    assert_eq!(
        cluster.reassign(None).unwrap_err().code(),
        error_code::INVALID_REPLICA_ASSIGNMENT
    );
    cluster.alter_isr(&[4, 2]).unwrap();
    cluster.reassign(None).unwrap();
    cluster.assert_partition(2, &[2], &[]);
    assert_eq!(cluster.state().replicas[..], [3, 1, 2]);
}
