//! The gaps between the deliveries of a busy share group, while its members come and go.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tailwater_client::AcknowledgeType::Accept;
use tailwater_codec::messages as m;
use tailwater_record::BatchBuilder;
use tailwater_shards::sim::ClientTask;
use tailwater_shards::{Instant, now, sleep};
use tailwater_sim::cluster::{
    ClusterSpec, CoordinatorKey, KafkaClient, RequestError, SimCluster, WAIT_MAX, build_batch,
};
use tailwater_wire::Flexible;

use crate::scenario::{Scenario as _, TOPIC, ms, seed};

const PARTITIONS: i32 = 24;
const HEARTBEAT_INTERVAL: Duration = ms(2000);
/// The longest gap while a partition has a member, which is mostly the producer's pause.
const USUAL_GAP_MAX: Duration = ms(800);

/// What the test tells a member to do.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Order {
    Work,
    Leave,
    Crash,
}

/// The deliveries of all members.
#[derive(Default)]
struct Deliveries {
    /// The time of each partition's latest delivery.
    latest: BTreeMap<i32, Instant>,
    /// The longest time for which a partition has had no delivery.
    gap_max: Duration,
}

/// A member that accepts all records with its next fetch, as Java's does.
struct Member {
    heartbeat: m::ShareGroupHeartbeatRequest,
    assigned: m::TopicIdPartitions,
    /// The next session epoch at each node.
    session_epochs: BTreeMap<i32, i32>,
    unacknowledged: BTreeMap<i32, Vec<m::AcknowledgementBatch>>,
    deliveries: Rc<RefCell<Deliveries>>,
}

fn leader_of(partition: i32, nodes: i32) -> i32 {
    partition % nodes + 1
}

impl Member {
    async fn run(mut self, client: &mut KafkaClient, nodes: i32, order: &Cell<Order>) {
        let mut heartbeat_due = now();
        while order.get() == Order::Work {
            if now() >= heartbeat_due {
                self.send_heartbeat(client).await;
                heartbeat_due = now() + HEARTBEAT_INTERVAL;
            }
            for node in 1..=nodes {
                self.fetch(client, node, nodes).await;
            }
            sleep(ms(100)).await;
        }

        if order.get() == Order::Leave {
            self.heartbeat.member_epoch = -1;
            self.send_heartbeat(client).await;
        }
    }

    async fn send_heartbeat(&mut self, client: &mut KafkaClient) {
        let request = Flexible(self.heartbeat.clone());
        let send = async |client: &mut KafkaClient| {
            let key = CoordinatorKey::Group(TOPIC);
            let node = client.find_coordinator(key).await?;
            let response = client.call(node, 1, &request).await?.0;
            RequestError::check(response.error_code)?;
            Ok(response)
        };
        let response = client.retry(WAIT_MAX, send).await.unwrap();

        self.heartbeat.member_epoch = response.member_epoch;
        self.heartbeat.subscribed_topic_names = None;
        if let Some(mut assignment) = response.assignment {
            self.assigned = assignment.topic_partitions.remove(0);
        }
    }

    async fn fetch(&mut self, client: &mut KafkaClient, node: i32, nodes: i32) {
        let topic_id = self.assigned.topic_id;
        let mut partitions = Vec::new();
        let mut forgotten = Vec::new();
        for index in (0..PARTITIONS).filter(|index| leader_of(*index, nodes) == node) {
            let batches = self.unacknowledged.remove(&index).unwrap_or_default();
            let is_assigned = self.assigned.partitions.contains(&index);
            if is_assigned || !batches.is_empty() {
                partitions.push(m::AcknowledgePartition {
                    partition_index: index,
                    acknowledgement_batches: batches,
                });
            }
            if !is_assigned {
                forgotten.push(index);
            }
        }

        let epoch = self.session_epochs.entry(node).or_default();
        let request = Flexible(m::ShareFetchRequest {
            group_id: Some(self.heartbeat.group_id.clone()),
            member_id: Some(self.heartbeat.member_id.clone()),
            share_session_epoch: *epoch,
            max_bytes: 1 << 20,
            max_records: 500,
            batch_size: 500,
            topics: vec![m::AcknowledgeTopic {
                topic_id,
                partitions,
            }],
            forgotten_topics_data: vec![m::TopicIdPartitions {
                topic_id,
                partitions: forgotten,
            }],
            ..Default::default()
        });
        *epoch += 1;
        let response = client.call(node, 2, &request).await.unwrap().0;
        assert_eq!(response.error_code, 0);

        let topics = response.responses.into_iter();
        for partition in topics.flat_map(|topic| topic.partitions) {
            for range in partition.acquired_records {
                let index = partition.partition_index;
                self.deliveries.borrow_mut().latest.insert(index, now());
                let batches = self.unacknowledged.entry(index).or_default();
                batches.push(m::AcknowledgementBatch {
                    first_offset: range.first_offset,
                    last_offset: range.last_offset,
                    acknowledge_types: vec![Accept as i8],
                });
            }
        }
    }
}

/// A cluster with a producer that keeps all partitions of [`TOPIC`] busy.
struct BusyGroup {
    cluster: SimCluster,
    nodes: i32,
    deliveries: Rc<RefCell<Deliveries>>,
}

impl BusyGroup {
    fn start(spec: ClusterSpec) -> Self {
        let nodes = spec.shards.len() as i32;
        let interval_ms = HEARTBEAT_INTERVAL.as_millis().to_string();
        let spec = spec
            .with("min.insync.replicas", "1")
            .with("group.share.min.heartbeat.interval.ms", &interval_ms)
            .with("group.share.heartbeat.interval.ms", &interval_ms);
        let mut cluster = SimCluster::started(seed(), spec);
        let leaders = Vec::from_iter((0..PARTITIONS).map(|index| leader_of(index, nodes)));
        cluster.create_topic(TOPIC, &Vec::from_iter(leaders.chunks(1)), &[]);

        let deliveries = Rc::<RefCell<Deliveries>>::default();
        let observed = deliveries.clone();
        let _producer: ClientTask<()> = cluster.spawn(async move |client| {
            loop {
                for (partition, &leader) in (0..).zip(&leaders) {
                    let batch = build_batch(BatchBuilder::new(), [("key", "value")]);
                    _ = client
                        .produce(leader, (TOPIC, partition), 1, None, batch)
                        .await;
                    sleep(ms(10)).await;

                    let mut observed = observed.borrow_mut();
                    if let Some(&oldest) = observed.latest.values().min() {
                        observed.gap_max = observed.gap_max.max(now() - oldest);
                    }
                }
            }
        });
        Self {
            cluster,
            nodes,
            deliveries,
        }
    }

    fn join(&mut self, id: &str) -> Rc<Cell<Order>> {
        let member = Member {
            heartbeat: m::ShareGroupHeartbeatRequest {
                group_id: TOPIC.into(),
                member_id: id.into(),
                subscribed_topic_names: Some(vec![TOPIC.into()]),
                ..Default::default()
            },
            assigned: m::TopicIdPartitions::default(),
            session_epochs: BTreeMap::new(),
            unacknowledged: BTreeMap::new(),
            deliveries: self.deliveries.clone(),
        };
        let order = Rc::new(Cell::new(Order::Work));
        let nodes = self.nodes;
        let own_order = order.clone();
        let run = async move |client: &mut KafkaClient| member.run(client, nodes, &own_order).await;
        self.cluster.spawn(run);
        order
    }

    /// Lets `duration` pass, and requires that no partition goes without deliveries for longer than
    /// `limit`.
    fn require_gaps(&mut self, event: &str, duration: Duration, limit: Duration) {
        self.deliveries.borrow_mut().gap_max = Duration::ZERO;
        self.cluster.run_for(duration);

        let gap = self.deliveries.borrow().gap_max;
        println!("longest gap after {event}: {gap:?}");
        let what = format!("the gap of {gap:?} after {event} is at most {limit:?}");
        self.cluster.require(gap <= limit, &what);
    }
}

fn check_gaps(spec: ClusterSpec) {
    let mut group = BusyGroup::start(spec);
    let first = group.join("d");
    let deliveries = group.deliveries.clone();
    group
        .cluster
        .wait_until("all partitions have deliveries", WAIT_MAX, |_| {
            deliveries.borrow().latest.len() == PARTITIONS as usize
        });
    group.cluster.run_for(ms(500));

    // The members join at different phases of the heartbeat interval, the last during a handover.
    let second = group.join("a");
    group.require_gaps("a join", ms(4700), USUAL_GAP_MAX);
    group.join("c");
    group.require_gaps("a further join", ms(1300), USUAL_GAP_MAX);
    group.join("b");
    group.require_gaps("overlapping joins", ms(6000), USUAL_GAP_MAX);

    // Nobody can learn of these events before its next heartbeat.
    first.set(Order::Leave);
    group.require_gaps("a leave", ms(6000), HEARTBEAT_INTERVAL + USUAL_GAP_MAX);
    second.set(Order::Crash);
    group.require_gaps("a crash", ms(8000), 3 * HEARTBEAT_INTERVAL + USUAL_GAP_MAX);
}

#[test]
fn deliveries_continue_while_members_come_and_go_on_one_node() {
    check_gaps(ClusterSpec::standalone());
}

#[test]
fn deliveries_continue_while_members_come_and_go_on_three_nodes() {
    check_gaps(ClusterSpec::new(3));
}
