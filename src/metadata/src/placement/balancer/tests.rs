//! Tests of the shard balancer in a closed loop: a model computes each shard's load from the
//! topics' placements, and the controller changes the placements in response.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;

use super::history::NARROW_AFTER;
use crate::config::BrokerSettings;
use crate::request::{CreateTopicsRequest, PlaceTopicRequest, ReportShardLoadRequest};
use crate::{
    BrokerIdentity, BrokerRegistration, Controller, ControllerConfig, ControllerResponse,
    CreateTopic, MetadataRecord, MetadataState, Nodes, Placement, PlacementReason, Requester,
    ShardLoad, ShardMeasurement, Topic, TopicWork, Work,
};

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;

/// A node that has a replica of every partition.
struct Node {
    /// The load that each log shard has from its connections, in shards.
    connection_loads: Vec<f64>,
    /// The factor by which this node is slower than the demands assume.
    slowness: f64,
    /// The shard on which each partition with a demand is.
    owners: BTreeMap<(Uuid, i32), u16>,
}

struct Model {
    controller: Controller,
    nodes: Vec<Node>,
    /// The load that each partition would cause on an idle shard, in shards.
    demands: BTreeMap<(Uuid, i32), f64>,
    /// The most partitions that a node moves in a second.
    moves_per_s: usize,
    /// The largest relative error of a measurement.
    noise: f64,
    random: u64,
    second: u64,
    /// The second and the reason of each change.
    changes: Vec<(u64, PlacementReason)>,
    /// The highest demand on any shard in the last second, in shards.
    demand_max: f64,
}

fn work(load: f64) -> Work {
    Work::of_operation((load * 1e9) as usize)
}

impl Model {
    fn new(controller: Controller, log_shards: &[u16]) -> Self {
        let nodes = log_shards.iter().map(|count| Node {
            connection_loads: vec![0.0; usize::from(*count)],
            slowness: 1.0,
            owners: BTreeMap::new(),
        });
        Self {
            controller,
            nodes: nodes.collect(),
            demands: BTreeMap::new(),
            moves_per_s: 64,
            noise: 0.0,
            random: 1,
            second: 0,
            changes: Vec::new(),
            demand_max: 0.0,
        }
    }

    fn standalone(log_shards: u16) -> Self {
        Self::with_settings(log_shards, BrokerSettings::default())
    }

    fn with_settings(log_shards: u16, settings: BrokerSettings) -> Self {
        let controller = Controller::new(MetadataState::new(Arc::new(settings)), 1, Nodes::one(0));
        Self::new(controller.with_log_shards(log_shards), &[log_shards])
    }

    /// Creates a cluster whose brokers have the IDs 0, 1 and so on.
    fn cluster(log_shards: &[u16]) -> Self {
        let empty = MetadataState::new(Arc::default());
        let mut state = empty.into_cluster(Uuid::from_u128(1), 0, 1).unwrap();
        for (id, count) in (0..).zip(log_shards) {
            let registration = BrokerRegistration {
                identity: Arc::new(BrokerIdentity::for_tests(id, *count)),
                epoch: 1,
                is_fenced: false,
                is_shutting_down: false,
                is_unfit_bucket_reader: false,
            };
            state
                .apply(&MetadataRecord::SetBroker(registration))
                .unwrap();
        }

        let config = ControllerConfig {
            session_timeout: Duration::from_secs(9),
        };
        Self::new(
            Controller::activate(state, config, Duration::ZERO),
            log_shards,
        )
    }

    fn topic(&self, id: Uuid) -> &Topic {
        self.controller.state().image().topic_by_id(id).unwrap()
    }

    fn width(&self, id: Uuid) -> u16 {
        self.topic(id).placement.width
    }

    fn create_with(&mut self, partitions: i32, configs: Vec<(String, Option<String>)>) -> Uuid {
        let number = self.controller.state().image().topic_count() + 1;
        let id = Uuid::from_u128(number as u128);
        let topic = CreateTopic {
            name: format!("t{number}"),
            num_partitions: partitions,
            replication_factor: 1,
            assignments: Vec::new(),
            configs,
        };
        let request = CreateTopicsRequest {
            topics: vec![(topic, id)],
            validate_only: false,
            requester: Requester::Administrator,
        };
        self.controller.handle(request.into());
        id
    }

    /// Creates a topic whose partitions have `demand` in total.
    fn create(&mut self, partitions: i32, demand: f64) -> Uuid {
        let id = self.create_with(partitions, Vec::new());
        self.set_demand(id, demand);
        id
    }

    fn set_demand(&mut self, id: Uuid, demand: f64) {
        let partitions = self.topic(id).partitions;
        for partition in 0..partitions {
            if demand == 0.0 {
                self.demands.remove(&(id, partition));
            } else {
                self.demands
                    .insert((id, partition), demand / f64::from(partitions));
            }
        }
    }

    fn place(&mut self, id: Uuid, first: u16, width: u16) {
        let request = PlaceTopicRequest {
            id,
            expected: self.topic(id).placement,
            placement: Placement { first, width },
            reason: PlacementReason::Requested,
            now_ms: 0,
        };
        self.controller.handle(request.into());
    }

    /// Returns a number from 0 to 1.
    fn next_random(&mut self) -> f64 {
        self.random = self
            .random
            .wrapping_mul(0x5851_f42d_4c95_7f2d)
            .wrapping_add(1);
        (self.random >> 40) as f64 / f64::from(1 << 24)
    }

    /// Measures one second of a node, at the end of which some partitions move.
    fn measure(&mut self, node_index: usize) -> Vec<ShardLoad> {
        let image = self.controller.state().image();
        let node = &mut self.nodes[node_index];
        let log_shards = u16::try_from(node.connection_loads.len()).unwrap();
        let slots = image.slots(log_shards);

        let mut demands = node.connection_loads.clone();
        let mut topics = vec![BTreeMap::<Uuid, TopicWork>::new(); demands.len()];
        let mut moves_left = self.moves_per_s;
        node.owners.retain(|key, _| self.demands.contains_key(key));
        for (&(id, partition), demand) in &self.demands {
            let topic = image.topic_by_id(id).unwrap();
            let placed = topic.placed_shard(partition, slots, log_shards).0;
            let owner = node.owners.entry((id, partition)).or_insert(placed);
            let index = usize::from(*owner);
            demands[index] += demand * node.slowness;
            let topic_work = topics[index].entry(id).or_default();
            topic_work.add_partition(work(demand * node.slowness), *owner != placed);

            if *owner != placed && moves_left > 0 {
                *owner = placed;
                moves_left -= 1;
            }
        }

        let mut loads = Vec::new();
        for (index, topics) in topics.into_iter().enumerate() {
            self.demand_max = self.demand_max.max(demands[index]);
            let error = 1.0 + self.noise * (2.0 * self.next_random() - 1.0);
            let measurement = ShardMeasurement {
                elapsed: Duration::from_secs(1),
                busy: Duration::from_secs_f64((demands[index] * error).min(1.0)),
                wal_blocked: Duration::ZERO,
                connection_work: work(self.nodes[node_index].connection_loads[index]),
                topics: topics.into_iter().collect(),
            };
            loads.push(measurement.into_load());
        }
        loads
    }

    fn report(&mut self, broker: i32, shards: Vec<ShardLoad>) -> Option<Vec<PlacementReason>> {
        let now = Duration::from_secs(self.second);
        if self.controller.state().image().cluster().is_some() {
            self.controller.set_time(now);
        }
        let request = ReportShardLoadRequest {
            broker,
            shards,
            monotonic_time: now,
            now_ms: 1,
        };
        match self.controller.handle(request.into()).response {
            ControllerResponse::ReportShardLoad(result) => result.ok(),
            other => panic!("unexpected response {other:?}"),
        }
    }

    /// Runs for `seconds`, and returns the number of changes in that time.
    fn run(&mut self, seconds: u64) -> usize {
        let changes_before = self.changes.len();
        for _ in 0..seconds {
            self.second += 1;
            self.demand_max = 0.0;
            for index in 0..self.nodes.len() {
                let shards = self.measure(index);
                for reason in self.report(i32::try_from(index).unwrap(), shards).unwrap() {
                    self.changes.push((self.second, reason));
                }
            }
        }
        self.controller.state().image().check_invariants();
        self.changes.len() - changes_before
    }
}

#[test]
fn benchmark_on_one_topic_gets_all_shards_within_seconds_and_returns_them_slowly() {
    let mut model = Model::standalone(64);
    let id = model.create(128, 60.0);
    assert_eq!(model.run(15), 6);
    assert_eq!(model.width(id), 64);
    assert_eq!(model.topic(id).placement.first, 0);
    assert_eq!(model.run(5 * MINUTE), 0);

    model.set_demand(id, 0.1);
    assert_eq!(model.run(NARROW_AFTER.as_secs() - 10), 0);
    assert_eq!(model.run(12 * MINUTE), 6);
    assert_eq!(model.width(id), 1);
}

#[test]
fn topic_widens_only_as_far_as_its_load_needs_also_when_moves_are_slow() {
    for moves_per_s in [64, 8] {
        let mut model = Model::standalone(64);
        model.moves_per_s = moves_per_s;
        let id = model.create(64, 2.0);
        model.run(10 * MINUTE);
        assert_eq!((model.width(id), model.changes.len()), (4, 2));
    }
}

#[test]
fn moderate_load_and_a_short_burst_change_nothing() {
    let mut model = Model::standalone(8);
    let id = model.create(32, 0.6);
    model.run(MINUTE);
    model.set_demand(id, 5.0);
    model.run(1);
    model.set_demand(id, 0.6);
    model.run(MINUTE);
    assert_eq!(model.changes, []);
}

#[test]
fn width_is_limited_by_the_partitions_and_by_a_hot_partition() {
    let mut model = Model::standalone(16);
    let few = model.create(3, 9.0);
    let skewed = model.create(32, 0.1);
    model.place(skewed, 8, 1);
    model.demands.insert((skewed, 5), 3.0);
    model.run(MINUTE);
    assert_eq!((model.width(few), model.width(skewed)), (3, 1));
}

#[test]
fn topic_stops_widening_when_its_connection_is_the_bottleneck() {
    let mut model = Model::standalone(32);
    let id = model.create(32, 0.7);
    model.nodes[0].connection_loads[0] = 0.7;
    model.run(10 * MINUTE);
    assert_eq!((model.width(id), model.changes.len()), (2, 1));
}

#[test]
fn topic_stays_on_a_shard_that_mostly_connections_saturate() {
    let mut model = Model::standalone(8);
    model.create(32, 0.3);
    model.nodes[0].connection_loads[0] = 0.7;
    assert_eq!(model.run(MINUTE), 0);
}

#[test]
fn topic_widens_away_from_busy_shards_and_not_at_all_without_idler_shards() {
    let mut model = Model::standalone(4);
    let id = model.create(8, 1.2);
    model.nodes[0].connection_loads = vec![0.0, 0.9, 0.9, 0.9];
    assert_eq!(model.run(MINUTE), 0);

    model.nodes[0].connection_loads[3] = 0.0;
    assert_eq!(model.run(MINUTE), 1);
    assert_eq!(model.topic(id).placement, Placement { first: 3, width: 2 });
}

#[test]
fn topics_that_share_a_saturated_shard_shift_to_different_shards() {
    let mut model = Model::standalone(8);
    for _ in 0..8 {
        let id = model.create(1, 0.6);
        model.place(id, 0, 1);
    }
    model.run(5 * MINUTE);
    assert_eq!(model.demand_max, 0.6);
    assert_eq!(model.run(10 * MINUTE), 0);
}

#[test]
fn small_topics_among_ten_thousand_leave_a_saturated_shard() {
    let mut model = Model::standalone(64);
    for _ in 0..10_000 {
        let id = model.create(1, 0.0);
        if model.topic(id).placement.first.is_multiple_of(64) {
            model.set_demand(id, 0.01);
        }
    }
    model.run(30);
    assert!(model.demand_max < 0.7, "{}", model.demand_max);
    assert!(model.changes.len() < 110, "{}", model.changes.len());
    assert_eq!(model.run(MINUTE), 0);
}

#[test]
fn periodic_load_stops_causing_changes() {
    let mut model = Model::standalone(8);
    let id = model.create(8, 0.0);
    let mut changes = Vec::new();
    for _ in 0..12 {
        model.set_demand(id, 4.0);
        let widenings = model.run(MINUTE);
        model.set_demand(id, 0.0);
        changes.push(widenings + model.run(19 * MINUTE));
    }
    assert!(changes[0] > 3, "{changes:?}");
    assert_eq!(changes[6..], [0; 6], "{changes:?}");

    // The topic still narrows once the load has ended.
    model.run(2 * HOUR);
    assert_eq!(model.width(id), 1);
}

#[test]
fn random_steady_loads_settle_despite_noise() {
    for seed in 0..24 {
        let mut model = Model::standalone(12);
        model.random = seed;
        model.noise = 0.1;

        // The total demand ranges from a fraction of the machine to more than all of it.
        let demand_max = 0.5 + 0.2 * seed as f64;
        for _ in 0..10 {
            let partitions = 1 << (model.next_random() * 5.0) as u32;
            let demand = demand_max * model.next_random().powi(2);
            model.create(partitions, demand);
        }
        for index in 0..12 {
            model.nodes[0].connection_loads[index] = 0.2 * model.next_random();
        }

        model.run(15 * MINUTE);
        assert!(model.changes.len() < 40, "seed {seed}: {:?}", model.changes);
        assert_eq!(
            model.run(15 * MINUTE),
            0,
            "seed {seed}: {:?}",
            model.changes
        );
    }
}

#[test]
fn slowest_node_of_a_cluster_decides_the_width() {
    let mut model = Model::cluster(&[12, 11, 10]);
    let id = model.create(48, 0.5);
    assert_eq!(model.run(MINUTE), 0);

    model.nodes[2].slowness = 4.0;
    assert_eq!(model.run(10 * MINUTE), 2);
    assert_eq!(model.width(id), 4);
    let PlacementReason::Widened(saturation) = model.topic(id).placement_cause.reason else {
        panic!("the topic was not widened");
    };
    assert_eq!((saturation.broker, saturation.load_percent), (2, 100));
}

#[test]
fn saturated_small_node_does_not_widen_a_topic_beyond_its_shards() {
    let mut model = Model::cluster(&[16, 2]);
    let id = model.create(16, 0.5);
    model.nodes[1].slowness = 8.0;
    model.run(MINUTE);
    assert_eq!(model.width(id), 2);
}

#[test]
fn fixed_width_and_disabled_balancer_prevent_changes() {
    let mut model = Model::standalone(8);
    let fixed = model.create_with(8, vec![("shard.width".to_owned(), Some("2".to_owned()))]);
    model.set_demand(fixed, 5.0);
    assert_eq!(model.run(MINUTE), 0);

    let pairs = [("shard.balancer.enable".to_owned(), "false".to_owned())];
    let mut model = Model::with_settings(8, BrokerSettings::from_pairs(&pairs.into()).unwrap());
    model.create(8, 5.0);
    let wide = model.create(8, 0.0);
    model.place(wide, 0, 8);
    assert_eq!(model.run(5 * MINUTE), 0);
}

#[test]
fn wal_backpressure_is_blamed_on_partitions_and_unexplained_cpu_time_is_not() {
    let mut trickle = TopicWork::default();
    trickle.add_partition(Work::of_operation(0), false);
    let measurement = |busy_ms, blocked_ms| ShardMeasurement {
        elapsed: Duration::from_secs(1),
        busy: Duration::from_millis(busy_ms),
        wal_blocked: Duration::from_millis(blocked_ms),
        connection_work: Work::default(),
        topics: vec![(Uuid::nil(), trickle)],
    };

    let blocked = measurement(100, 900).into_load();
    assert_eq!((blocked.permille, blocked.partitions_permille), (900, 900));
    let busy = measurement(900, 0).into_load();
    assert_eq!((busy.permille, busy.partitions_permille), (900, 2));
}

#[test]
fn malformed_reports_are_rejected() {
    let mut model = Model::cluster(&[2]);
    model.create(2, 0.5);
    let valid = model.measure(0);
    assert!(model.report(0, valid.clone()).is_some());
    assert!(model.report(1, valid.clone()).is_none());

    let edits: [fn(&mut Vec<ShardLoad>); 6] = [
        |shards| shards.clear(),
        |shards| shards.push(ShardLoad::default()),
        |shards| shards[0].permille = 1001,
        |shards| shards[0].partitions_permille = 501,
        |shards| shards[0].topics[0].permille = 501,
        |shards| {
            shards[0].topics[0].permille = 1;
            shards[0].topics = vec![shards[0].topics[0]; 51];
        },
    ];
    for edit in edits {
        let mut shards = valid.clone();
        edit(&mut shards);
        assert!(model.report(0, shards).is_none());
    }
}
