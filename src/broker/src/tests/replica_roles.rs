//! Role changes, and the opening and dropping of replicas, as cluster metadata directs them.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::rc::Rc;

use futures_util::FutureExt;
use tailwater_metadata::{
    ControllerRequest, ControllerResponse, MetadataRecord, PartitionState, error_code as code,
};
use tailwater_partition::{Acks, FollowerFetch, Partition, PartitionError, Truncation};
use tailwater_shards::mutant::Mutant;
use tailwater_shards::{sleep, spawn, yield_now};
use uuid::Uuid;

use super::cluster_node::*;
use super::harness::*;
use crate::offsets::{DeleteRecords, LowWatermark};
use crate::{BrokerError, code_of};

const LATEST: i64 = -1;
const EARLIEST: i64 = -2;

#[test]
fn kip_207_latest_offset_does_not_go_backwards_after_an_election() {
    assert_safe_except_with(Mutant::StaleHighWatermarkListed, || {
        let mut node = ClusterNode::new(1, &[2, 1, 3]);
        node.copy("committed");
        node.elect(&[1, 3]);
        let early = node.machine.list_offset("t", 0, LATEST);
        assert_eq!(
            node.machine.list_offset("t", 0, EARLIEST).unwrap().offset,
            0
        );
        let epoch_end = node.with_replica(async |partition| partition.epoch_end(0, 1));
        assert_eq!(
            epoch_end.unwrap().end_offset,
            1,
            "consumers must not see a truncation"
        );
        node.fetch(&[3], 1);
        assert_eq!(node.machine.list_offset("t", 0, LATEST).unwrap().offset, 1);
        early == Err(BrokerError::OffsetNotAvailable)
    });
}

#[test]
fn kip_101_replica_keeps_records_above_its_high_watermark() {
    assert_safe_except_with(Mutant::FollowerTruncatesToHighWatermark, || {
        let mut node = ClusterNode::new(1, &[2, 1, 3]);
        node.copy("committed");
        node.restart(|_| {});
        node.run_for(SECOND);
        assert_eq!(node.high_watermark(), 0);
        node.log_end() == 1
    });
}

#[test]
fn waiter_is_not_satisfied_by_a_reused_offset() {
    assert_safe_except_with(Mutant::WaitOutlivesLeaderEpoch, || {
        let mut node = ClusterNode::new(1, &[1, 2]);
        let produce = node.begin_produce(-1);
        node.elect(&[2, 1]);
        node.with_replica(async |partition| {
            let truncated =
                partition.truncate::<PartitionError>(Truncation::TruncateTo(0), async { Ok(()) });
            truncated.boxed_local().await.unwrap();
        });
        node.copy("other");
        node.with_replica(async |partition| partition.follow_high_watermark(1));
        assert_eq!(node.high_watermark(), 1);
        node.finish(produce) == code::NOT_LEADER_OR_FOLLOWER
    });
}

#[test]
fn new_epoch_of_the_same_leader_fails_waits_and_forgets_progress() {
    let mut node = ClusterNode::new(1, &[1, 2, 3]);
    let produce = node.begin_produce(-1);
    node.fetch(&[2], 1);
    node.elect(&[1, 2]);
    assert_eq!(node.finish(produce), code::NOT_LEADER_OR_FOLLOWER);
    let is_tail_committed = |node: &mut ClusterNode| {
        node.with_replica(async |partition| {
            let wait = partition.wait_committed(partition.log_end(), Acks::Durable);
            assert_eq!(
                wait.now_or_never().is_some(),
                partition.has_committed_epoch_start()
            );
            partition.has_committed_epoch_start()
        })
    };
    assert!(!is_tail_committed(&mut node));
    node.fetch(&[2], 1);
    assert!(is_tail_committed(&mut node));
}

#[test]
fn election_during_a_truncation_takes_effect_when_it_ends() {
    let mut node = ClusterNode::new(1, &[2, 1]);
    node.copy("kept");
    node.copy("divergent");
    node.with_replica(async |partition| {
        let truncate = async move {
            let announce = sleep(SECOND).map(Ok::<_, PartitionError>);
            partition
                .truncate(Truncation::TruncateTo(1), announce)
                .await
        };
        spawn("truncation", truncate.boxed_local()).detach();
    });
    node.run_for(SECOND / 2);
    assert_eq!(node.high_watermark(), 0, "a truncation commits nothing");
    node.elect(&[1]);
    assert_eq!(node.produce(1), code::NOT_LEADER_OR_FOLLOWER);
    node.run_for(SECOND);
    assert_eq!(node.produce(-1), code::NONE);
    assert_eq!(node.machine.values("t", 0, 0), ["kept", "a"]);
}

fn begin_delete(node: &mut ClusterNode, offset: i64) -> Call<LowWatermark> {
    node.machine.begin(0, async move |broker| {
        let part = DeleteRecords {
            topic: broker.image().resolve_name("t"),
            partition: 0,
            offset,
        };
        broker.delete_records(vec![part], SECOND).await.remove(0)
    })
}

fn codes_of_leader_requests(node: &mut ClusterNode) -> [i16; 3] {
    let delete = begin_delete(node, 0);
    [
        node.produce(1),
        code_of(&node.machine.list_offset("t", 0, LATEST)),
        code_of(&node.machine.finish(delete)),
    ]
}

#[test]
fn only_the_leader_serves_and_only_a_deleted_topic_is_unknown() {
    let mut node = ClusterNode::new(1, &[2, 1]);
    assert_eq!(
        codes_of_leader_requests(&mut node),
        [code::NOT_LEADER_OR_FOLLOWER; 3]
    );
    node.change(|state| (state.replicas, state.isr) = ([2, 3][..].into(), [2][..].into()));
    assert_eq!(
        codes_of_leader_requests(&mut node),
        [code::NOT_LEADER_OR_FOLLOWER; 3]
    );
    node.publish(MetadataRecord::DeleteTopic { id: TOPIC_ID });
    assert_eq!(
        codes_of_leader_requests(&mut node),
        [code::UNKNOWN_TOPIC_OR_PARTITION; 3]
    );
}

#[test]
fn delete_records_stays_below_the_high_watermark_and_waits_for_live_followers() {
    let mut node = ClusterNode::new(1, &[1, 2, 3]);
    node.produce(1);
    let early = begin_delete(&mut node, 1);
    assert_eq!(
        code_of(&node.machine.finish(early)),
        code::OFFSET_OUT_OF_RANGE
    );
    node.fetch(&[2, 3], 1);
    let unreplicated = begin_delete(&mut node, 1);
    assert_eq!(
        node.machine.finish(unreplicated),
        Err(BrokerError::RequestTimedOut)
    );

    let delete = begin_delete(&mut node, 1);
    let adopted = FollowerFetch {
        log_start: 1,
        ..follower_fetch(2, 1)
    };
    node.try_fetch(adopted).unwrap();
    node.run_for(A_MOMENT);
    assert!(!delete.is_done());
    node.publish(registration(3, BROKER_EPOCH, true));
    assert_eq!(node.machine.finish(delete), Ok(1));
}

#[test]
fn replica_that_moves_away_and_back_starts_empty() {
    let mut node = ClusterNode::new(1, &[2]);
    node.copy("old");
    node.change(|state| state.replicas = [2, 3][..].into());
    node.change(|state| state.replicas = [2, 3, 1][..].into());
    node.run_for(SECOND);
    assert_eq!(node.log_end(), 0);
    node.copy("new");
    node.restart(|_| {});
    assert_eq!(node.log_end(), 1);
}

#[test]
fn first_image_drops_logs_that_are_no_longer_assigned() {
    let mut node = ClusterNode::new(1, &[2]);
    node.copy("old");
    node.restart(|state| state.replicas = [2, 3][..].into());
    assert!(!node.has_log());
}

#[test]
fn corrupt_replica_is_reported_and_replaced_in_a_later_epoch() {
    let mut node = ClusterNode::new(1, &[1]);
    node.machine
        .produce(0, "t", 0, -1, batch(&["intact"]))
        .unwrap();
    node.machine.restart_cleanly(1);
    let path = PathBuf::from(format!("/data/{}/0/{:020}.log", TOPIC_ID.hyphenated(), 0));
    let segment = node.machine.sim.read_file(&path).unwrap();
    let position = segment
        .windows(6)
        .position(|bytes| bytes == b"intact")
        .unwrap();
    node.machine
        .sim
        .faults()
        .corrupt(&path, position as u64, 1)
        .unwrap();
    node.restart(|_| {});
    let fetched = node.machine.fetch(0, fetch_request(&[("t", 0, 0)]));
    assert!(fetched.partitions[0].error.is_some());
    assert_eq!(node.produce(1), code::KAFKA_STORAGE_ERROR);
    node.respond(Err(BrokerError::RequestTimedOut));
    node.respond(Ok(ControllerResponse::ReportLostReplicas(Ok(()))));
    let reports = node.controller.requests.take();
    let is_report = |request: &_| matches!(request, ControllerRequest::ReportLostReplicas(_));
    assert!(
        reports.len() == 2 && reports.iter().all(is_report),
        "{reports:?}"
    );

    node.elect(&[2, 1]);
    node.run_for(SECOND);
    let followed = async |partition: Rc<Partition>| partition.followed_leader();
    assert_eq!((node.log_end(), node.with_replica(followed)), (1, None));
    node.set_isr(&[2]);
    node.run_for(SECOND);
    assert_eq!(node.log_end(), 0);
    assert!(node.with_replica(followed).is_some());
}

#[test]
fn cluster_node_opens_no_partition_without_a_state() {
    let mut node = ClusterNode::new(2, &[1, 2, 3]);
    node.publish(MetadataRecord::SetPartitions {
        id: TOPIC_ID,
        partitions: 4,
    });
    let open_on = |shard| {
        node.machine
            .on(shard, async |broker| broker.partition_stats().len())
    };
    assert_eq!((0..2).map(open_on).sum::<usize>(), 1);
}

#[test]
fn shard_runs_other_tasks_while_many_replicas_change_their_roles() {
    const PARTITIONS: i32 = 2_000;
    let mut node = ClusterNode::new(1, &[2, 1, 3]);
    let id = Uuid::from_u128(2);
    let led_by = |isr: &[i32], epoch| {
        let mut state = PartitionState::new([1, 2, 3][..].into(), isr.into(), epoch);
        state.partition_epoch = epoch;
        let states = (0..PARTITIONS).map(|index| (index, state.clone()));
        MetadataRecord::SetPartitionStates {
            id,
            states: states.collect(),
        }
    };
    node.publish(MetadataRecord::CreateTopic {
        id,
        name: "wide".into(),
        partitions: PARTITIONS,
        created_generation: 0,
        overrides: Default::default(),
    });
    node.publish(led_by(&[2, 1, 3], 0));
    let observer = node.machine.begin(0, async move |broker| {
        let mut replicas = broker.inner.partitions.borrow().all();
        replicas.retain(|replica| replica.tp().topic == id);
        let mut leader_counts = BTreeSet::new();
        while !leader_counts.contains(&replicas.len()) {
            leader_counts.insert(replicas.iter().filter(|it| it.is_leader()).count());
            yield_now().await;
        }
        leader_counts
    });
    node.publish(led_by(&[1, 3], 1));
    let leader_counts = node.machine.finish(observer);
    assert!(leader_counts.len() > 2, "{leader_counts:?}");
}
