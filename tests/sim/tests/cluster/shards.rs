//! Nodes with several shards, whose heartbeats and metadata depend on messages between the shards,
//! and whose partitions move between them.

use std::cell::RefCell;
use std::rc::Rc;

use tailwater_broker::produce::{PartitionBatch, ProduceParams};
use tailwater_metadata::config::ResourceKind;
use tailwater_metadata::{MetadataImage, Placement, PlacementReason, TopicTarget};
use tailwater_partition::MoveBlocker;
use tailwater_record::BatchBuilder;
use tailwater_shards::sim::VolumeLimits;
use tailwater_shards::{ShardId, shard, spawn};
use tailwater_sim::cluster::{SimCluster, WAIT_MAX, build_batch};
use tailwater_storage::TopicPartition;

use crate::scenario::*;
use crate::steady_producer::{ProducerOptions, SteadyProducer};

/// The shard that runs the control plane.
const FIRST_SHARD: ShardId = ShardId(0);
const SECOND_SHARD: ShardId = ShardId(1);

/// Starts a cluster in which A has two shards. Returns it with a partition that A leads on its
/// second shard.
fn start_with_two_shards() -> (SimCluster, i32) {
    let mut spec = spec();
    spec.shards = vec![1, 2, 1, 1];
    let mut cluster = SimCluster::started(seed(), spec);
    cluster.create_topic(TOPIC, &[&[A, B, C], &[A, B, C]], &[]);
    cluster.wait_until_in_sync();
    let mut found = None;
    cluster.for_each_broker(A, |broker| {
        let id = broker.image().topic(TOPIC).unwrap().id;
        if shard() == SECOND_SHARD {
            found = (0..2).find(|index| broker.replica(TopicPartition::new(id, *index)).is_some());
        }
    });
    (cluster, found.unwrap())
}

fn is_a_fenced(image: &MetadataImage) -> bool {
    image.cluster().unwrap().broker(A).unwrap().is_fenced
}

/// Submits `count` produces with acks=all on A's first shard. Returns a list to which each adds
/// whether it succeeded.
fn produce_from_first_shard(
    cluster: &SimCluster,
    partition: i32,
    count: usize,
) -> Rc<RefCell<Vec<bool>>> {
    let results = Rc::new(RefCell::new(Vec::new()));
    cluster.for_each_broker(A, |broker| {
        if shard() != FIRST_SHARD {
            return;
        }
        let topic = TopicTarget::Known(broker.image().topic(TOPIC).unwrap().id);
        for _ in 0..count {
            let broker = broker.clone();
            let results = Rc::clone(&results);
            spawn("produce", async move {
                let params = ProduceParams::new(-1, ms(20_000));
                let batch = build_batch(BatchBuilder::new(), [("key", "value")]);
                let produce = broker.submit_produce(
                    params,
                    [PartitionBatch {
                        topic,
                        partition,
                        batch,
                    }],
                );
                let outcomes = produce.await.wait_for_results().await;
                results.borrow_mut().push(outcomes[0].is_ok());
            })
            .detach();
        }
    });
    results
}

/// Each produce holds a mesh credit until new metadata removes the follower, so that metadata must
/// not need one.
#[test]
fn produces_that_wait_for_a_dead_follower_block_neither_heartbeats_nor_metadata() {
    const PRODUCES: usize = 300;
    let (mut cluster, partition) = start_with_two_shards();
    let view = |cluster: &SimCluster| cluster.replica(A, TOPIC, partition).unwrap();
    let epoch = view(&cluster).state.leader_epoch;
    cluster.power_off(C);
    let results = produce_from_first_shard(&cluster, partition, PRODUCES);
    cluster.run_for(ms(300));
    let appended = usize::try_from(view(&cluster).log_end).unwrap();
    let has_no_credits = (1..PRODUCES).contains(&appended) && results.borrow().is_empty();
    cluster.require(has_no_credits, "waiting produces hold all ordinary credits");

    cluster.wait_until("the produces", WAIT_MAX, |cluster| {
        let image = cluster.newest_image().unwrap();
        cluster.require(!is_a_fenced(&image), "A keeps its session");
        results.borrow().len() == PRODUCES
    });
    assert_eq!(*results.borrow(), [true; PRODUCES]);
    let state = view(&cluster).state;
    assert_eq!((&state.isr[..], state.leader_epoch), (&[A, B][..], epoch));
}

#[test]
fn node_with_a_stuck_shard_is_fenced_until_the_shard_continues() {
    let (mut cluster, partition) = start_with_two_shards();
    cluster.produce(TOPIC, partition, "first");
    // A node that fails to apply new metadata also stops its heartbeats, so there must be none.
    cluster.run_for(ms(1000));
    let version = cluster.newest_image().unwrap().version();
    let epoch = cluster.broker_epoch(A);
    let process = cluster.process(A).unwrap();
    cluster.sim.pause_shard(process, SECOND_SHARD);
    cluster.wait_until("new metadata", WAIT_MAX, |cluster| {
        cluster.newest_image().unwrap().version() > version
    });
    let image = cluster.newest_image().unwrap();
    cluster.require(is_a_fenced(&image), "the first change fences A");
    cluster.wait_until("A's first shard to keep running", WAIT_MAX, |cluster| {
        is_a_fenced(&cluster.image(A).unwrap())
    });
    assert_eq!(cluster.wait_for_leader(TOPIC, partition, &[A]), B);
    cluster.require_for(ms(2000), "A stays fenced", |cluster| {
        is_a_fenced(&cluster.newest_image().unwrap())
    });

    cluster.resume(A);
    cluster.produce(TOPIC, partition, "second");
    cluster.check_replicas_agree();
    assert_eq!(cluster.broker_epoch(A), epoch);
    assert_eq!(cluster.values((TOPIC, partition)), ["first", "second"]);
}

/// Places the topic on A's other shard. Returns a guard that postpones the move.
pub(crate) fn postpone_move(cluster: &mut SimCluster) -> MoveBlocker {
    let mut blocker = None;
    cluster.for_each_broker(A, |broker| {
        let topic = broker.image().topic(TOPIC).unwrap().clone();
        let Some(partition) = broker.replica(TopicPartition::new(topic.id, 0)) else {
            return;
        };
        blocker = partition.block_moves();

        let broker = broker.clone();
        spawn("placement", async move {
            let placement = Placement {
                first: topic.placement.first + 1,
                width: 1,
            };
            let reason = PlacementReason::Requested;
            let placed = broker.place_topic(topic.id, topic.placement, placement, reason);
            placed.await.unwrap();
        })
        .detach();
    });
    cluster.run_for(ms(50));
    cluster.require(!cluster.are_partitions_placed(), "the move is postponed");
    blocker.unwrap()
}

/// A fetch session does not repeat an offset, so the new shard hears nothing from the followers.
#[test]
fn followers_of_an_idle_partition_stay_in_sync_after_their_leader_moves() {
    let mut spec = spec()
        .with("log.shard.width", "0")
        .with("replica.lag.time.max.ms", "1000");
    spec.shards = vec![1, 2, 1, 1];
    let mut cluster = start_with(spec, &[]);
    let epoch = cluster.view(A).state.partition_epoch;

    // The followers connect to the new shard before the partition has arrived there.
    drop(postpone_move(&mut cluster));
    cluster.wait_until("the move", WAIT_MAX, SimCluster::are_partitions_placed);
    cluster.require_for(ms(3_000), "the ISR does not change", |cluster| {
        cluster.partition_state(TOPIC, 0).unwrap().partition_epoch == epoch
    });
    cluster.produce(TOPIC, 0, "second");
    cluster.check_log(&["first", "second"]);
}

/// All nodes move a topic at the same time. The leaders of two nodes once waited for each other's
/// moving followers, until both moves timed out.
#[test]
fn simultaneous_moves_on_all_nodes_delay_produces_only_briefly() {
    for seed in seed()..seed() + 3 {
        check_latency_during_moves(seed);
    }
}

fn check_latency_during_moves(seed: u64) {
    let mut spec = spec();
    spec.shards = vec![1, 3, 2, 3];
    let mut cluster = SimCluster::started(seed, spec);

    let replicas: [&[i32]; 3] = [&[A, B, C], &[B, C, A], &[C, A, B]];
    cluster.create_topic(TOPIC, &replicas.repeat(2), &[]);
    cluster.wait_until_in_sync();

    let producers = [0, 1, 2, 3, 4, 5].map(|partition| {
        let options = ProducerOptions {
            partition,
            interval: ms(3),
            timeout: ms(2000),
        };
        SteadyProducer::start(&mut cluster, options)
    });
    for width in ["1", "2", "1", "3"].repeat(10) {
        cluster.retry("change the width", async move |client| {
            let topic = (ResourceKind::Topic, TOPIC);
            client
                .alter_configs(A, topic, &[("shard.width", width)])
                .await
        });
        cluster.run_for(ms(10));
        cluster.wait_until("the moves", WAIT_MAX, SimCluster::are_partitions_placed);
    }

    assert!(cluster.shard_moves(A) >= 100);
    for producer in &producers {
        producer.stop(&mut cluster);
        let latency = producer.take_latency_max();
        assert!(latency < ms(100), "a produce took {latency:?}");
        producer.check_records(&mut cluster);
    }
}

#[test]
fn follower_stays_in_the_isr_although_its_move_exceeds_the_stall_limit() {
    let mut spec = spec()
        .with("log.shard.width", "0")
        .with("replica.stall.time.max.ms", "100");
    spec.shards = vec![1, 1, 2, 1];
    let mut cluster = SimCluster::started(seed(), spec);
    cluster.create_topic(TOPIC, &[&[A, B, C]], &[]);
    cluster
        .machine(B)
        .faults()
        .volume_limits(Some(VolumeLimits {
            latency: ms(40),
            ..VolumeLimits::GP3
        }));
    let options = ProducerOptions {
        interval: ms(1),
        timeout: ms(2000),
        ..ProducerOptions::default()
    };
    let producer = SteadyProducer::start(&mut cluster, options);
    cluster.run_for(ms(3000));
    let epoch = cluster.view(A).state.partition_epoch;
    assert!(producer.take_latency_max() < ms(100));

    cluster.move_to_other_shard(B, TOPIC);
    cluster.run_for(ms(1000));
    let latency = producer.take_latency_max();
    assert_eq!(cluster.view(A).state.partition_epoch, epoch);
    assert!(latency > ms(120), "the follower stalled for {latency:?}");
    producer.finish(&mut cluster);
}

#[test]
fn small_topic_does_not_wait_for_the_moves_of_a_large_one() {
    const BATCH: u64 = 64;
    let mut spec = spec().with("log.shard.width", "0");
    spec.shards = vec![1, 2, 1, 1];
    let mut cluster = start_with(spec, &[]);
    cluster.create_topic("large", &[&[A][..]; 16 * BATCH as usize], &[]);

    cluster.move_to_other_shard(A, "large");
    cluster.request_shard_move(A, TOPIC);
    cluster.wait_until("the small topic has moved", WAIT_MAX, |cluster| {
        cluster.shard_moves(A) % BATCH == 1
    });
    assert!(cluster.shard_moves(A) < 16 * BATCH);
    cluster.wait_until("all moves", WAIT_MAX, SimCluster::are_partitions_placed);
}

/// The new shard would not know that the controller may have added the proposed member (KIP-497).
#[test]
pub(crate) fn leader_does_not_move_while_its_isr_proposal_is_pending() {
    let mut spec = spec().with("log.shard.width", "0");
    spec.shards = vec![1, 2, 1, 1];
    let mut cluster = SimCluster::new(seed(), spec);
    cluster.cluster_config_mut(CONTROLLER).session_timeout = ms(30_000);
    cluster.cluster_config_mut(A).session_timeout = ms(1_000);
    cluster.start_all();
    cluster.wait_until_ready();
    cluster.add_topic(&[]);
    cluster.restart_c_outside_isr();
    let blocker = postpone_move(&mut cluster);

    // The controller adds C to the ISR, but A does not learn of that.
    cluster.stall_disk(CONTROLLER, None);
    cluster.heal();
    cluster.wait_until("an ISR proposal", WAIT_MAX, |cluster| {
        cluster.has_isr_proposal(A)
    });
    cluster.run_for(ms(50));
    cluster.block(CONTROLLER, A);
    cluster.repair_disk(CONTROLLER);
    cluster.wait_for_isr(TOPIC, 0, &[A, B, C]);
    cluster.partition(A, C);

    // Wait until A has lost the controller, so that a new shard would not propose C again. Then
    // leave time for the mover's next attempt.
    cluster.run_for(ms(2_000));
    drop(blocker);
    cluster.run_for(ms(2_500));
    let sent = cluster.send(A, -1, "second");
    cluster.require_for(ms(500), "A waits for C", |_| !sent.is_done());

    cluster.heal();
    assert_eq!(cluster.join(&sent), Ok(1));
    cluster.wait_until("the move", WAIT_MAX, SimCluster::are_partitions_placed);
    cluster.check_log(&["first", "second"]);
}
