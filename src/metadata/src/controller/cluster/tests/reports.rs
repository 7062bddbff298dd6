//! Elections that compare logs, handovers, and the limits for pauses and stalls.

use super::*;
use crate::replica_report::SummaryEpoch;

/// Returns the log of a restarted replica, given the start offset of each epoch.
fn log(epochs: &[(i32, i64)], end_offset: i64) -> LogSummary {
    let epochs = epochs
        .iter()
        .map(|&(leader_epoch, start_offset)| SummaryEpoch {
            leader_epoch,
            start_offset,
        });
    LogSummary {
        end_offset,
        epochs: epochs.collect(),
        has_been_in_sync: false,
    }
}

impl Cluster {
    /// Returns a cluster in which all replicas of `t` have crashed, 1 first, and have these logs.
    fn crashed(logs: [LogSummary; 3]) -> Self {
        let mut cluster = Self::with_topic();
        (1..=3).for_each(|id| cluster.fence(id));
        cluster.assert_partition(NO_LEADER, &[], &[2, 3]);
        cluster.logs = (1..).zip(logs).collect();
        cluster
    }

    fn start(&mut self, id: i32) {
        self.restart(id, Restart::Clean);
        self.heartbeat(id);
    }

    /// Returns a cluster whose leaders resign only in [`Self::resign`].
    fn with_slow_leaders() -> Self {
        let mut cluster = Self::with_topic();
        cluster.reports_at_once = false;
        cluster
    }

    fn resign(&mut self, id: i32, successors: &[i32]) {
        let requests = self.heartbeat(id).report_requests.unwrap();
        let reports = requests.into_iter().map(|request| ReplicaReport {
            request,
            status: ReplicaStatus::Resigned {
                successors: successors.into(),
            },
        });
        self.heartbeat_with(id, |request| request.reports = reports.collect());
    }

    fn stall(&mut self, id: i32, stall_ms: u32) {
        self.heartbeat_with(id, |request| {
            request.is_degraded = true;
            request.stall_ms = Some(stall_ms);
            request.disk_latency_ms = stall_ms;
        });
    }
}

#[test]
fn longest_log_leads_in_every_start_order() {
    for damaged in 1..=3 {
        for order in [
            [1, 2, 3],
            [1, 3, 2],
            [2, 1, 3],
            [2, 3, 1],
            [3, 1, 2],
            [3, 2, 1],
        ] {
            let logs = [1, 2, 3].map(|id| log(&[(0, 0)], if id == damaged { 99 } else { 100 }));
            let mut cluster = Cluster::crashed(logs);
            for id in order {
                cluster.start(id);
            }
            let leader = cluster.state().leader;
            assert!(
                ![NO_LEADER, damaged].contains(&leader),
                "{damaged} {order:?}"
            );
            assert!(
                cluster
                    .controller
                    .take_election_notices()
                    .unconfirmed
                    .is_empty()
            );
        }
    }
}

#[test]
fn replica_outside_elr_wins_only_if_it_extends_the_eligible_log() {
    let old = || log(&[(0, 0), (5, 90)], 101);
    for (other, leader) in [
        (log(&[(0, 0), (5, 90)], 102), 1),
        (log(&[(5, 90), (6, 101), (7, 200)], 300), 1),
        (log(&[(9, 5000)], 6000), 1),
        (log(&[(0, 0), (5, 90)], 101), 2),
        (log(&[(0, 0)], 500), 2),
        // Figure 8: the record at offset 100 may have been committed in epoch 7.
        (log(&[(0, 0), (5, 90), (6, 100)], 110), 2),
    ] {
        let mut cluster = Cluster::crashed([other.clone(), old(), old()]);
        cluster.start(1);
        cluster.start(2);
        cluster.advance(9900, &[1, 2]);
        assert_eq!(cluster.state().leader, NO_LEADER);
        cluster.advance(100, &[1, 2]);
        assert_eq!(cluster.state().leader, leader, "{other:?}");
        assert!(cluster.state().elr.contains(&3));
    }
}

#[test]
fn election_on_one_restarted_copy_waits_and_is_reported() {
    let mut cluster = Cluster::crashed([1, 2, 3].map(|_| log(&[(0, 0)], 100)));
    cluster.start(2);
    cluster.advance(9900, &[2]);
    assert_eq!(cluster.state().leader, NO_LEADER);
    cluster.advance(100, &[2]);
    cluster.assert_partition(2, &[2], &[3]);
    let notices = cluster.controller.take_election_notices();
    assert_eq!([notices.waiting, notices.unconfirmed], [["t-0"], ["t-0"]]);
    assert_eq!(notices.absent_brokers, [1, 3].into());
}

#[test]
fn shorter_log_does_not_win_after_a_longer_one_was_reported() {
    let mut cluster = Cluster::crashed([50, 99, 100].map(|end| log(&[(0, 0)], end)));
    cluster.start(3);
    cluster.fence(3);
    cluster.start(2);
    cluster.advance(20_000, &[2]);
    assert_eq!(cluster.state().leader, NO_LEADER);
    cluster.restart(3, Restart::Clean);
    cluster.advance(100, &[2, 3]);
    assert_eq!(cluster.state().leader, 3);
}

#[test]
fn last_leader_that_admits_a_loss_does_not_outrank_a_later_epoch() {
    let mut cluster = Cluster::with_topic();
    cluster.configure("t", MIN_ISR, Some("1")).unwrap();
    (1..=3).for_each(|id| cluster.fence(id));
    let intact = || log(&[(0, 0), (1, 100)], 1000);
    cluster.logs = [(1, intact()), (2, intact()), (3, log(&[(0, 0)], 102))].into();
    cluster.restart(3, Restart::Unclean);
    cluster.heartbeat(3);
    cluster.start(1);
    cluster.assert_partition(NO_LEADER, &[], &[]);
    cluster.start(2);
    cluster.assert_partition(1, &[1], &[]);
}

#[test]
fn restart_discards_a_report_and_a_new_controller_asks_again() {
    let mut cluster = Cluster::crashed([1, 2, 3].map(|_| log(&[(0, 0)], 100)));
    cluster.start(2);
    cluster.logs.insert(2, log(&[(0, 0)], 10));
    cluster.start(2);
    cluster.controller = Controller::activate(cluster.follower.clone(), CONFIG, cluster.now);
    cluster.start(3);
    assert_eq!(cluster.state().leader, 3);
}

#[test]
fn unclean_election_chooses_the_longest_log() {
    let mut cluster = Cluster::with_topic();
    cluster.configure("t", MIN_ISR, Some("1")).unwrap();
    cluster.logs = [(2, log(&[(0, 0)], 10)), (3, log(&[(0, 0)], 20))].into();
    cluster.alter_isr(&[1]).unwrap();
    cluster.fence(1);
    cluster.elect(true).unwrap();
    cluster.assert_partition(3, &[3], &[]);
}

#[test]
fn every_voluntary_change_waits_for_a_successor_that_has_caught_up() {
    let changes: [fn(&mut Cluster); 5] = [
        |cluster| _ = cluster.heartbeat_with(1, |request| request.wants_shutdown = true),
        |cluster| cluster.stall(1, 500),
        |cluster| {
            cluster
                .configure("1", "broker.maintenance", Some("true"))
                .unwrap()
        },
        |cluster| cluster.reassign(Some(&[2, 3])).unwrap(),
        |cluster| {
            cluster.reassign(Some(&[3, 2, 1])).unwrap();
            cluster.elect(false).unwrap();
        },
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut cluster = Cluster::with_slow_leaders();
        change(&mut cluster);
        cluster.advance(300, &[1, 2, 3, 4]);
        cluster.resign(1, &[]);
        assert!(cluster.state().is_handing_over, "{index}");
        cluster.assert_partition(1, &cluster.state().isr, &[]);

        cluster.resign(1, &[3]);
        let state = cluster.state();
        assert_eq!((state.leader, state.is_handing_over), (3, false), "{index}");
        assert_eq!(cluster.heartbeat(1).report_requests, None);
    }
}

#[test]
fn successor_that_has_just_joined_the_isr_waits_for_the_resignation() {
    let mut cluster = Cluster::with_slow_leaders();
    cluster.reassign(Some(&[4, 2, 3])).unwrap();
    assert_eq!(cluster.alter_isr(&[1, 2, 3, 4]).unwrap().leader, 1);
    cluster.resign(1, &[2, 3, 4]);
    cluster.assert_partition(4, &[2, 3, 4], &[]);
}

#[test]
fn handover_that_is_no_longer_needed_ends_with_a_new_epoch() {
    let mut cluster = Cluster::with_slow_leaders();
    cluster
        .configure("1", "broker.maintenance", Some("true"))
        .unwrap();
    cluster.advance(100, &[1, 2, 3, 4]);
    cluster.configure("1", "broker.maintenance", None).unwrap();
    cluster.resign(1, &[2, 3]);
    let state = cluster.state();
    assert_eq!(
        (state.leader, state.leader_epoch, state.is_handing_over),
        (1, 1, false)
    );
}

#[test]
fn cancelled_reassignment_keeps_an_added_leader_until_it_resigns() {
    let mut cluster = Cluster::with_slow_leaders();
    cluster.join(identity(5));
    cluster.reassign(Some(&[4, 5, 3])).unwrap();
    cluster.alter_isr(&[1, 2, 3, 4]).unwrap();
    cluster.fence(1);
    assert_eq!(cluster.state().leader, 4);

    cluster.reassign(None).unwrap();
    assert_eq!(cluster.state().leader, 4);
    cluster.resign(4, &[2, 3]);
    assert_eq!(cluster.state().leader, 3);
    assert_eq!(cluster.state().replicas[..], [3, 1, 2]);
}

#[test]
fn handover_is_requested_only_once_it_is_committed() {
    let mut cluster = Cluster::with_slow_leaders();
    cluster
        .controller
        .set_committed_version(cluster.image().version());
    let response = cluster.heartbeat_with(1, |request| request.wants_shutdown = true);
    assert_eq!(response.report_requests, Some(Vec::new()));
    cluster
        .controller
        .set_committed_version(cluster.image().version());
    assert_eq!(cluster.heartbeat(1).report_requests.unwrap().len(), 1);
}

#[test]
fn requests_reach_every_partition_although_none_reports() {
    let mut cluster = Cluster::new(3);
    cluster.reports_at_once = false;
    cluster.create(topic("t", 4500, 3)).unwrap();
    cluster.heartbeat_with(1, |request| request.wants_shutdown = true);
    let pages = [1, 1].map(|id| cluster.heartbeat(id).report_requests.unwrap());
    assert_eq!(
        counts(pages.iter().flatten().map(|request| request.partition)).len(),
        1500
    );
}

#[test]
fn broker_of_the_first_release_is_not_asked_for_reports() {
    let mut cluster = Cluster::with_slow_leaders();
    let mut old = cluster.next_incarnation(4);
    old.features
        .insert(METADATA_FORMAT_FEATURE.to_owned(), (1, 1));
    let updates = [(METADATA_FORMAT_FEATURE.to_owned(), (1, true))].into();
    let validate_only = false;
    cluster
        .call(UpdateFeaturesRequest {
            updates,
            validate_only,
        })
        .unwrap();
    cluster.join(old);

    cluster.heartbeat_with(1, |request| request.wants_shutdown = true);
    cluster.assert_partition(2, &[2, 3], &[]);
    cluster.fence(2);
    cluster.fence(3);
    assert_eq!(cluster.heartbeat(2).report_requests, None);
    cluster.assert_partition(2, &[2], &[3]);
}

#[test]
fn broker_stays_fenced_until_it_has_applied_its_fencing() {
    let mut cluster = Cluster::with_topic();
    let before = cluster.heartbeat_request(1);
    cluster.fence(1);
    assert!(cluster.call(before.clone()).unwrap().is_fenced);
    cluster.controller = Controller::activate(cluster.follower.clone(), CONFIG, cluster.now);
    assert!(cluster.call(before).unwrap().is_fenced);
    assert!(!cluster.heartbeat(1).is_fenced);
}

#[test]
fn session_lasts_as_long_as_the_broker_asks_within_a_limit() {
    for (asked_ms, lasts_ms) in [(0, 1000), (4000, 4000), (u32::MAX, 10_000)] {
        let mut cluster = Cluster::with_topic();
        cluster.heartbeat_with(1, |request| request.session_timeout_ms = asked_ms);
        cluster.advance(lasts_ms, &[2, 3]);
        assert!(!cluster.broker(1).is_fenced);
        cluster.advance(100, &[2, 3]);
        assert!(cluster.broker(1).is_fenced);
    }
}

#[test]
fn stall_that_the_other_disks_share_moves_nothing() {
    let mut cluster = Cluster::with_topic();
    let before = cluster.state();
    for id in [2, 3, 4] {
        cluster.heartbeat_with(id, |request| request.disk_latency_ms = 400);
    }
    for stall_ms in (500..5000).step_by(100) {
        (1..=4).for_each(|id| cluster.stall(id, stall_ms));
    }
    assert_eq!(cluster.state(), before);
}

#[test]
fn limit_for_a_stall_doubles_for_a_minute() {
    let mut cluster = Cluster::with_topic();
    let mut is_removed = |stall_ms, then_wait_ms| {
        cluster.stall(3, stall_ms);
        let is_removed = !cluster.state().isr.contains(&3);
        cluster.advance(then_wait_ms, &[1, 2, 3, 4]);
        cluster.alter_isr(&[1, 2, 3]).unwrap();
        is_removed
    };
    assert!(is_removed(800, 1000));
    assert!(!is_removed(800, 1000));
    assert!(is_removed(1000, 1000));
    assert!(!is_removed(1900, 60_000));
    assert!(is_removed(500, 100));
}
