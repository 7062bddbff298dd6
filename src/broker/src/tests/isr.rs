//! A leader's ISR changes and its high watermark, against a scripted controller.

use std::time::Duration;

use tailwater_metadata::replica_report::{ReplicaStatus, ReportRequest};
use tailwater_metadata::{ControllerResponse, MetadataError, MetadataRecord, error_code as code};
use tailwater_partition::{FollowerFetch, Lease, PartitionError};
use tailwater_shards::mutant::Mutant;
use tailwater_shards::sim::work_for;

use super::cluster_node::*;
use super::harness::*;
use crate::BrokerError;

#[test]
fn kafka_7128_follower_at_stale_high_watermark_stays_out_of_isr() {
    assert_safe_except_with(Mutant::IsrJoinedBeforeEpochStart, || {
        let mut node = ClusterNode::new(1, &[2, 1]);
        node.copy("committed");
        node.elect(&[1, 2]);
        assert_eq!(node.high_watermark(), 0);
        node.fetch(&[3], 0);
        if !node.take_proposals().is_empty() {
            return false;
        }
        node.fetch(&[3], 1);
        node.take_proposals() == [[1, 2, 3]]
    });
}

#[test]
fn kip_497_high_watermark_waits_for_member_whose_addition_is_in_doubt() {
    assert_safe_except_with(Mutant::ProposedIsrMemberIgnored, || {
        let mut node = ClusterNode::new(1, &[1, 2]);
        node.fetch(&[2, 3], 0);
        assert_eq!(node.take_proposals(), [[1, 2, 3]]);
        node.respond(Err(BrokerError::RequestTimedOut));
        assert_eq!(
            node.take_proposals(),
            [[1, 2, 3]],
            "the request is repeated"
        );
        // The rejection of the retry says nothing about the first request.
        let rejected = Ok(vec![Err(MetadataError::IneligibleReplica)]);
        node.respond(Ok(ControllerResponse::AlterPartition(rejected)));
        let produce = node.begin_produce(-1);
        node.fetch(&[2], 1);
        let has_waited = node.high_watermark() == 0;
        node.set_isr(&[1, 2]);
        assert_eq!(node.finish(produce), code::NONE);
        has_waited
    });
}

#[test]
fn kip_903_follower_joins_only_unfenced_and_with_its_current_broker_epoch() {
    let mut node = ClusterNode::new(1, &[1, 2]);
    node.publish(registration(3, BROKER_EPOCH, true));
    node.fetch(&[2, 3], 0);
    node.publish(registration(3, BROKER_EPOCH + 1, false));
    assert_eq!(
        node.try_fetch(follower_fetch(3, 0)),
        Err(PartitionError::WrongRole)
    );
    node.publish(registration(3, BROKER_EPOCH + 2, true));
    let restarted = FollowerFetch {
        broker_epoch: BROKER_EPOCH + 2,
        ..follower_fetch(3, 0)
    };
    node.try_fetch(restarted).unwrap();
    assert!(node.take_proposals().is_empty());

    // An idle follower does not fetch the partition again.
    node.publish(registration(3, BROKER_EPOCH + 2, false));
    assert_eq!(node.take_proposals(), [[1, 2, 3]]);
}

#[test]
fn min_isr_rejects_acks_all_and_stops_the_high_watermark() {
    assert_safe_except_with(Mutant::HighWatermarkAdvancesBelowMinIsr, || {
        let mut node = ClusterNode::new(2, &[1, 2]);
        let pending = node.begin_produce(-1);
        node.set_isr(&[1]);
        if node.high_watermark() > 0 {
            return false;
        }
        assert_eq!(node.finish(pending), code::NOT_ENOUGH_REPLICAS_AFTER_APPEND);
        assert_eq!(node.produce(-1), code::NOT_ENOUGH_REPLICAS);
        assert_eq!(node.produce(1), code::NONE);
        node.fetch(&[2], 2);
        assert_eq!(node.take_proposals(), [[1, 2]]);
        assert_eq!(node.high_watermark(), 0, "a proposed member does not count");
        node.set_isr(&[1, 2]);
        node.high_watermark() == 2
    });
}

/// Returns a leader past its grace period, whose followers have caught up.
fn settled_leader() -> ClusterNode {
    let mut node = ClusterNode::new(2, &[1, 2, 3]);
    node.fetch(&[2, 3], 0);
    node.run_for(2 * SECOND);
    node
}

/// Commits `isr` at the controller, and sends only the response to the leader.
fn commit(node: &mut ClusterNode, isr: &[i32]) {
    node.state.isr = isr.into();
    node.state.partition_epoch += 1;
    let results = Ok(vec![Ok(node.state.clone())]);
    node.respond(Ok(ControllerResponse::AlterPartition(results)));
}

#[test]
fn stalled_follower_is_removed_fast_and_readmitted_after_keeping_up() {
    assert_safe_except_with(Mutant::IsrRemovalCountedEarly, || {
        let mut node = settled_leader();
        let produce = node.begin_produce(-1);
        node.fetch(&[2], 1);
        assert!(node.take_proposals().is_empty());
        node.run_for(Duration::from_millis(80));
        assert_eq!(node.take_proposals(), [[1, 2]]);
        let has_waited = !produce.is_done();
        commit(&mut node, &[1, 2]);
        assert_eq!(node.finish(produce), code::NONE);

        node.run_for(2 * SECOND);
        node.fetch(&[3], 1);
        node.run_for(9 * SECOND);
        assert!(node.take_proposals().is_empty());
        node.run_for(2 * SECOND);
        assert_eq!(node.take_proposals(), [[1, 2, 3]]);
        has_waited
    });
}

#[test]
fn follower_gets_time_to_transfer_a_large_batch_before_fast_removal() {
    let mut node = settled_leader();
    let overrides = [
        ("min.insync.replicas", "2"),
        ("max.message.bytes", "20000000"),
    ];
    node.publish(MetadataRecord::SetTopicOverrides {
        id: TOPIC_ID,
        overrides: overrides
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into(),
    });
    let large = batch(&[&"x".repeat(10 << 20)]);
    node.machine.produce(0, "t", 0, 1, large).unwrap();
    node.run_for(2 * SECOND);
    node.fetch(&[2], 1);
    // The limit is 100 ms, plus 20 ms for each MiB.
    node.run_for(Duration::from_millis(200));
    assert!(node.take_proposals().is_empty());
    node.fetch(&[3], 1);

    node.run_for(30 * SECOND);
    let _produce = node.begin_produce(-1);
    node.fetch(&[2], 2);
    node.run_for(Duration::from_millis(100));
    assert_eq!(
        node.take_proposals(),
        [[1, 2]],
        "the extra time has expired"
    );
}

#[test]
fn followers_that_stall_together_are_removed_after_replica_lag_time() {
    let mut node = settled_leader();
    node.run_for(100 * SECOND);
    assert_eq!(node.produce(1), code::NONE);
    node.run_for(29 * SECOND);
    assert!(node.take_proposals().is_empty());
    node.run_for(2 * SECOND);
    assert_eq!(node.take_proposals(), [[1]]);
    commit(&mut node, &[1]);
    assert!(
        node.take_proposals().is_empty(),
        "they are at the high watermark, but still lag"
    );
}

#[test]
fn paused_leader_does_not_blame_its_follower() {
    let mut node = settled_leader();
    let produce = node.begin_produce(-1);
    node.fetch(&[2], 1);
    node.with_replica(async |_| work_for(SECOND / 2));
    assert!(node.take_proposals().is_empty());
    node.fetch(&[3], 1);
    assert_eq!(node.finish(produce), code::NONE);
}

#[test]
fn leader_without_any_contact_stops_serving_and_resumes() {
    let mut node = settled_leader();
    let check_health = |node: &mut ClusterNode, has_controller| {
        let check = async move |broker: crate::Broker| broker.check_health(has_controller).await;
        assert!(!node.machine.on(0, check).is_disk_full);
        let fetched = node.machine.fetch(0, fetch_request(&[("t", 0, 0)]));
        let fetch_code = fetched.partitions[0]
            .error
            .as_ref()
            .map_or(code::NONE, BrokerError::code);
        assert_eq!(node.produce(1), fetch_code);
        fetch_code
    };
    assert_eq!(check_health(&mut node, false), code::NOT_LEADER_OR_FOLLOWER);
    node.machine
        .on(1, async |broker| broker.inner.note_peer_contact(2));
    assert_eq!(check_health(&mut node, false), code::NONE);
    node.run_for(2 * SECOND);
    assert_eq!(check_health(&mut node, false), code::NOT_LEADER_OR_FOLLOWER);
    assert_eq!(check_health(&mut node, true), code::NONE);
}

/// Asks the leader for its resignation. Returns the successors that it names, if it resigns.
fn resign(node: &mut ClusterNode) -> Option<Vec<i32>> {
    let image = node.machine.on(0, async |broker| broker.image());
    let topic = image.topics().next().unwrap();
    let request = ReportRequest {
        topic_id: topic.id,
        partition: 0,
        leader_epoch: topic.state(0).unwrap().leader_epoch,
    };
    let report = async move |broker: crate::Broker| broker.report_replicas(vec![request]).await;
    match node.machine.on(0, report).pop()?.status {
        ReplicaStatus::Resigned { successors } => Some(successors.to_vec()),
        ReplicaStatus::Leaderless(_) => panic!("the partition has a leader"),
    }
}

#[test]
fn leader_resigns_to_the_followers_that_have_its_log() {
    let mut node = settled_leader();
    assert_eq!(node.produce(1), code::NONE);
    assert_eq!(resign(&mut node), None);
    assert_eq!(node.produce(1), code::NOT_LEADER_OR_FOLLOWER);
    node.fetch(&[3], 1);
    node.run_for(Duration::from_millis(100));
    assert_eq!(resign(&mut node), Some(vec![3]));
    node.fetch(&[2], 1);
    assert_eq!(resign(&mut node), Some(vec![2, 3]));

    // If no successor is elected, the leader accepts writes again, but only commits count.
    node.run_for(Duration::from_secs(1));
    let pending = node.begin_produce(1);
    node.run_for(A_MOMENT);
    assert!(!pending.is_done());
    node.fetch(&[2, 3], 2);
    assert_eq!(node.finish(pending), code::NONE);
}

#[test]
fn acks_one_waits_for_the_followers_without_a_lease() {
    let mut node = settled_leader();
    let lease = Lease::default();
    node.machine.on(0, async move |broker| {
        lease.renew(tailwater_shards::now() + Duration::from_millis(500));
        broker.require_lease(lease).await;
    });
    assert_eq!(node.produce(1), code::NONE);

    node.run_for(Duration::from_millis(500));
    let pending = node.begin_produce(1);
    node.run_for(A_MOMENT);
    assert!(!pending.is_done());
    node.fetch(&[2, 3], 2);
    assert_eq!(node.finish(pending), code::NONE);
}
