//! The balancer's rounds against a controller, and leader racks.

use super::*;
use crate::balancer::{Balancer, BalancerState, BalancerStatus, Change, LoadReport, TrafficRates};

const GIB: u64 = 1 << 30;
/// The defaults of `balancer.dead.broker.timeout.ms` and `balancer.cooldown.ms`, in seconds.
const DEAD_S: u64 = 900;
const COOLDOWN_S: u64 = 600;

/// A cluster with the topic `t`, whose in-sync replicas have 1 GiB each. Disks have 100 GiB.
struct Balanced {
    cluster: Cluster,
    balancer: Balancer,
    used_gib: BTreeMap<i32, u64>,
    /// The write rate of each partition, by index.
    in_bytes_per_s: [u64; 4],
}

impl Balanced {
    fn new(brokers: i32, assignment: &[&[i32]]) -> Self {
        let mut cluster = Cluster::new(brokers);
        let mut request = topic("t", -1, -1);
        request.assignments = (0..).zip(assignment.iter().map(|it| it.to_vec())).collect();
        cluster.create(request).unwrap();
        let mut this = Self {
            cluster,
            balancer: Balancer::default(),
            used_gib: BTreeMap::new(),
            in_bytes_per_s: [0; 4],
        };
        this.set("", "balancer.mode", "full");
        this
    }

    /// Returns a cluster of five in which the replica on the dead broker 3 is moving to broker 4.
    fn repairing() -> Self {
        let mut this = Self::new(5, &[&[1, 2, 3]]);
        assert_eq!(this.lose(3).state, BalancerState::Moving);
        assert_eq!(this.replicas(), [1, 2, 4, 3]);
        this
    }

    fn set(&mut self, resource: &str, key: &str, value: &str) {
        self.cluster.configure(resource, key, Some(value)).unwrap();
    }

    fn replicas(&self) -> Vec<i32> {
        self.cluster.state().replicas.to_vec()
    }

    fn moving(&self) -> Vec<i32> {
        let states = (0..).zip(self.cluster.states("t"));
        states
            .filter(|(_, it)| it.is_balancing)
            .map(|(index, _)| index)
            .collect()
    }

    fn report(&self, id: i32) -> LoadReport {
        let topic = self.cluster.image().topic("t").unwrap();
        let hosted = || {
            (0..)
                .zip(&topic.states)
                .filter(|(_, it)| it.isr.contains(&id))
        };
        let led = hosted().filter(|(_, it)| it.leader == id);
        LoadReport {
            total_bytes: 100 * GIB,
            free_bytes: (100 - self.used_gib.get(&id).unwrap_or(&0)) * GIB,
            replicas: [(
                topic.id,
                hosted().map(|(index, _)| (index, (GIB, 9))).collect(),
            )]
            .into(),
            traffic: [(
                topic.id,
                led.map(|(index, _)| {
                    let rates = TrafficRates {
                        written_bytes_per_s: self.in_bytes_per_s[index as usize],
                        read_bytes_per_s: 0,
                    };
                    (index, rates)
                })
                .collect(),
            )]
            .into(),
        }
    }

    fn decide(&mut self, seconds_later: u64) -> (Vec<Change>, BalancerStatus) {
        self.cluster.now += Duration::from_secs(seconds_later);
        self.cluster.controller.set_time(self.cluster.now);
        let active = self
            .cluster
            .controller
            .brokers()
            .filter(|it| it.is_active());
        let reports = active.map(|it| (it.identity.id, self.report(it.identity.id)));
        let observation = self.cluster.controller.observe(reports.collect());
        self.balancer.run_round(&observation)
    }

    fn round(&mut self, seconds_later: u64) -> BalancerStatus {
        let (mut changes, status) = self.decide(seconds_later);
        self.cluster.run(|it| it.apply_balancing(&mut changes));
        status
    }

    /// Fences a broker, and returns the round in which it becomes dead.
    fn lose(&mut self, id: i32) -> BalancerStatus {
        self.cluster.fence(id);
        self.round(0);
        self.round(DEAD_S)
    }
}

#[track_caller]
fn assert_obstacle(status: &BalancerStatus, kind: &str) {
    assert!(
        status.obstacles.iter().any(|it| it.kind == kind),
        "{status:?}"
    );
}

#[test]
fn broker_that_returns_in_time_keeps_its_replicas() {
    let mut it = Balanced::new(4, &[&[1, 2, 3]]);
    for _ in 0..2 {
        it.cluster.fence(3);
        it.round(0);
        assert_obstacle(&it.round(DEAD_S - 1), "broker_down");
        it.cluster.heartbeat(3);
        it.round(10);
    }
    assert_eq!(it.replicas(), [1, 2, 3]);
}

#[test]
fn dead_replica_is_dropped_once_its_replacement_is_in_sync() {
    let mut it = Balanced::repairing();
    assert_eq!(it.round(1).moves[0].remaining_bytes, GIB);
    assert_obstacle(&it.round(300), "stalled");
    it.cluster.alter_isr(&[1, 2, 4]).unwrap();
    assert_eq!((it.replicas(), it.moving()), (vec![1, 2, 4], vec![]));
    assert_obstacle(&it.round(1), "observing");
    assert_ne!(it.round(COOLDOWN_S).state, BalancerState::Blocked);
}

#[test]
fn last_copy_is_never_replaced_even_if_unclean_elections_are_allowed() {
    let mut it = Balanced::new(4, &[&[3]]);
    it.set("t", "unclean.leader.election.enable", "true");
    assert_obstacle(&it.lose(3), "offline");
    assert_eq!(it.replicas(), [3]);
}

#[test]
fn partial_copy_is_not_elected_when_the_source_of_an_optional_move_fails() {
    let mut it = Balanced::new(2, &[&[1], &[1]]);
    it.set("t", "unclean.leader.election.enable", "true");
    it.round(0);
    it.round(COOLDOWN_S);
    assert_eq!(it.moving(), [0]);
    it.cluster.fence(1);
    it.cluster.assert_partition(NO_LEADER, &[], &[1]);
}

#[test]
fn repair_explains_a_lack_of_brokers_and_counts_space_of_moves_in_flight() {
    let mut it = Balanced::new(3, &[&[1, 2, 3][..]; 4]);
    assert_obstacle(&it.lose(3), "too_few_brokers");
    it.cluster.join(identity(4));
    it.used_gib.insert(4, 83);
    for _ in 0..2 {
        assert_obstacle(&it.round(1), "no_space");
        assert_eq!(it.moving().len(), 2);
    }
}

#[test]
fn repair_begins_with_the_fewest_copies_within_the_limits() {
    for (moves_max, in_bytes_per_s) in [("1", 0), ("100", 20 << 20)] {
        let mut it = Balanced::new(5, &[&[1, 2, 3], &[1, 5, 3], &[1, 2, 3]]);
        it.cluster.fence(5);
        it.set("", "balancer.max.moves", moves_max);
        it.in_bytes_per_s = [in_bytes_per_s; 4];
        it.lose(3);
        it.round(1);
        assert_eq!(it.moving(), [1]);
    }
}

#[test]
fn partition_that_outruns_the_throttle_does_not_hold_up_other_repairs() {
    let mut it = Balanced::new(4, &[&[1, 2, 3][..]; 3]);
    it.in_bytes_per_s = [GIB, 0, 0, 0];
    it.lose(3);
    assert_eq!(it.moving(), [1, 2]);

    let mut it = Balanced::new(5, &[&[1, 2, 3], &[1, 2, 5]]);
    it.in_bytes_per_s = [GIB, 0, 0, 0];
    it.lose(3);
    assert_obstacle(&it.lose(5), "stalled");
    assert_eq!(it.moving(), [0, 1]);
}

#[test]
fn move_that_lost_its_leader_does_not_hold_up_other_repairs() {
    let mut it = Balanced::new(4, &[&[1, 3], &[2, 3]]);
    it.set("", "balancer.max.moves", "1");
    it.lose(3);
    assert_eq!(it.moving(), [0]);
    assert_obstacle(&it.lose(1), "offline");
    assert_eq!(it.moving(), [0, 1]);
}

#[test]
fn stalled_optional_move_makes_way_for_another() {
    let mut it = Balanced::new(2, &[&[1], &[1]]);
    for seconds in [0, COOLDOWN_S, 1] {
        it.round(seconds);
    }
    assert_eq!(it.moving(), [0]);
    assert_obstacle(&it.round(300), "stalled");
    it.round(1);
    assert_eq!((it.replicas(), it.moving()), (vec![1], vec![1]));
}

#[test]
fn full_disk_is_reported_until_replicas_move_off_it() {
    let mut it = Balanced::new(3, &[&[1]]);
    it.used_gib.insert(1, 95);
    it.set("3", "broker.maintenance", "true");
    assert_obstacle(&it.round(0), "disk_limit");
    it.set("3", "broker.maintenance", "false");
    it.round(1);
    for seconds in [COOLDOWN_S, 1] {
        assert_eq!(it.round(seconds).state, BalancerState::Moving);
    }
}

#[test]
fn rate_applies_only_while_the_balancer_is_on() {
    let mut it = Balanced::new(1, &[&[1]]);
    for (mode, rate) in [("repair", Some(50 << 20)), ("off", None)] {
        it.set("", "balancer.mode", mode);
        assert_eq!(it.cluster.image().settings().balancer.throttle(), rate);
    }
}

#[test]
fn target_that_becomes_unsuitable_is_replaced() {
    let faults: [fn(&mut Balanced); 4] = [
        |it| _ = it.lose(4),
        |it| _ = it.used_gib.insert(4, 90),
        |it| it.set("4", "cordoned.log.dirs", "*"),
        |it| it.set("4", "broker.maintenance", "true"),
    ];
    for fault in faults {
        let mut it = Balanced::repairing();
        fault(&mut it);
        it.round(1);
        it.round(1);
        assert_eq!(it.replicas(), [1, 2, 5, 3]);
    }
}

#[test]
fn second_death_extends_the_move_and_abandoning_keeps_the_finished_copy() {
    let mut it = Balanced::repairing();
    it.lose(2);
    assert_eq!(it.cluster.state().adding_replicas.len(), 2);
    it.cluster.alter_isr(&[1, 4]).unwrap();
    it.set("", "balancer.mode", "off");
    it.round(1);
    assert_eq!((it.replicas().len(), it.moving()), (3, vec![]));
    assert_eq!(it.cluster.state().isr[..], [1, 4]);
}

#[test]
fn broker_in_maintenance_is_not_replaced() {
    let mut it = Balanced::new(4, &[&[1, 2, 3]]);
    it.set("3", "broker.maintenance", "true");
    assert_obstacle(&it.lose(3), "maintenance");
    assert_eq!(it.replicas(), [1, 2, 3]);
}

#[test]
fn operator_takes_over_a_move_and_outdates_a_decision() {
    let mut it = Balanced::repairing();
    it.used_gib.insert(4, 90);
    let (mut changes, _) = it.decide(1);
    assert_eq!(changes.len(), 1);
    it.cluster.reassign(Some(&[1, 2, 4])).unwrap();
    it.cluster.run(|it| it.apply_balancing(&mut changes));
    assert_obstacle(&it.lose(4), "reassignment_to_dead_broker");
    assert_eq!((it.replicas(), it.moving()), (vec![1, 2, 4, 3], vec![]));
}

#[test]
fn next_controller_knows_the_moves_from_a_snapshot() {
    let mut it = Balanced::repairing();
    let state = restore(&it.cluster.follower, &[]);
    it.cluster.controller = Controller::activate(state, CONFIG, it.cluster.now);
    it.balancer = Balancer::default();
    assert_eq!(it.round(1).moves.len(), 1);
    it.set("", "balancer.mode", "off");
    it.round(1);
    assert_eq!(it.replicas(), [1, 2, 3]);
}

#[test]
fn optional_moves_need_full_mode_and_leave_excluded_and_cancelled_partitions() {
    let mut it = Balanced::new(2, &[&[1], &[1]]);
    assert_obstacle(&it.round(0), "observing");
    it.set("", "balancer.mode", "repair");
    assert_eq!(it.round(COOLDOWN_S).state, BalancerState::Balanced);
    it.set("", "balancer.mode", "full");
    it.set("", "balancer.excluded.topics", "s,t");
    assert_obstacle(&it.round(1), "uneven");
    it.set("", "balancer.excluded.topics", "s");
    it.round(1);
    assert_eq!(it.moving(), [0]);
    it.cluster.reassign(None).unwrap();
    it.round(1);
    assert_eq!(it.moving(), [1]);
}

#[test]
fn extreme_reports_do_not_overflow() {
    let mut it = Balanced::repairing();
    let id = it.cluster.image().topic("t").unwrap().id;
    let report = |offset| LoadReport {
        total_bytes: 0,
        free_bytes: u64::MAX,
        replicas: [(id, [(0, (u64::MAX, offset))].into())].into(),
        traffic: [(
            id,
            [(
                0,
                TrafficRates {
                    written_bytes_per_s: u64::MAX,
                    read_bytes_per_s: u64::MAX,
                },
            )]
            .into(),
        )]
        .into(),
    };
    let reports = [(1, report(i64::MAX)), (4, report(i64::MIN))];
    let (_, status) = it
        .balancer
        .run_round(&it.cluster.controller.observe(reports.into()));
    assert_obstacle(&status, "no_report");
}

#[test]
fn leader_rack_applies_to_creation_failover_and_changes_without_the_balancer() {
    let mut cluster = Cluster::new(0);
    for (id, rack) in (1..).zip(["a", "b", "b"]) {
        let rack = Some(rack.to_owned());
        cluster.join(BrokerIdentity {
            rack,
            ..identity(id)
        });
    }
    let mut request = topic("t", 4, 3);
    request.configs = vec![("leader.rack".to_owned(), Some("b".to_owned()))];
    cluster.create(request).unwrap();
    let led = |cluster: &Cluster| {
        [1, 2, 3].map(|id| {
            cluster
                .states("t")
                .iter()
                .filter(|it| it.leader == id)
                .count()
        })
    };
    assert_eq!(led(&cluster), [0, 2, 2]);
    cluster.fence(2);
    assert_eq!(led(&cluster), [0, 0, 4]);
    cluster.configure("t", "leader.rack", Some("a")).unwrap();
    cluster.advance(31_000, &[1, 3]);
    assert_eq!(led(&cluster), [4, 0, 0]);
    cluster.fence(1);
    assert_eq!(led(&cluster), [0, 0, 4]);
}
