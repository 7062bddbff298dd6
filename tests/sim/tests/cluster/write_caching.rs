//! What a `write.caching` topic keeps across power cuts and shutdowns.

use tailwater_client::kafka_protocol::messages::{
    IncrementalAlterConfigsRequest, incremental_alter_configs_request as alter,
};
use tailwater_sim::cluster::{KafkaClient, RequestError, SimCluster, text};

use crate::coordinators::{OTHER, Producer, move_coordinators_to_a, wait_for_markers};
use crate::isr::{WRITE_CACHING, isolate_followers, register_again, require_a_is_not_eligible};
use crate::scenario::*;

/// So many writes that a power cut loses at least one of them, unless they are synced.
const WRITES: usize = 20;
const TOPIC_RESOURCE: i8 = 2;

/// Commits [`WRITES`] records that no replica syncs. Returns the log end offset.
fn produce_cached(cluster: &mut SimCluster) -> i64 {
    for _ in 0..WRITES {
        let sent = cluster.send(A, -1, "cached");
        cluster.join(&sent).unwrap();
    }
    cluster.view(A).log_end
}

#[test]
pub(crate) fn transaction_commits_completely_after_its_followers_lose_power() {
    let mut cluster = start_with(spec(), WRITE_CACHING);
    move_coordinators_to_a(&mut cluster);
    cluster.create_topic(OTHER.0, &[&[CONTROLLER]], &[]);
    let mut producer = Producer::init(&mut cluster, true);
    producer.send(&mut cluster, OTHER, "transactional");
    for _ in 0..WRITES {
        producer.send(&mut cluster, PARTITION, "transactional");
    }
    let end = produce_cached(&mut cluster);

    // A killed node is fenced before a silent one, so A, which has all records, is not the last
    // leader.
    cluster.kill(A);
    cluster.power_off(B);
    cluster.power_off(C);
    cluster.wait_for_isr(TOPIC, 0, &[]);
    cluster.start(B);
    cluster.start(C);

    // Commit first, because the election waits for A until the transaction would have timed out.
    producer.end(&mut cluster, true);
    let leader = cluster.wait_for_leader(TOPIC, 0, &[A]);
    let has_lost_tail = cluster.view(leader).log_end < end;
    cluster.require(has_lost_tail, "the new leader has lost cached records");

    for (partition, expected) in [(OTHER, 1), (PARTITION, WRITES)] {
        wait_for_markers(&mut cluster, partition);
        let values = cluster.values(partition);
        let count = values.iter().filter(|of| *of == "transactional").count();
        cluster.require(count == expected, "the whole transaction is committed");
    }
}

/// Leaves A, which has two shards, alone in the ISR with unsynced records. Returns their end
/// offset.
fn start_with_unsynced_last_member() -> (SimCluster, i64) {
    let mut spec = spec();
    spec.shards = vec![1, 2, 1, 1];
    let mut cluster = start_with(spec, WRITE_CACHING);
    let end = produce_cached(&mut cluster);
    isolate_followers(&mut cluster);
    (cluster, end)
}

/// Safety rule 9.
#[test]
fn clean_shutdown_syncs_cached_records_and_keeps_the_node_eligible() {
    let (mut cluster, end) = start_with_unsynced_last_member();
    cluster.stop(A);
    cluster.power_off(A);
    register_again(&mut cluster, A);
    let state = cluster.partition_state(TOPIC, 0).unwrap();
    // A may already have been elected from the ELR.
    cluster.require(
        state.elr.contains(&A) || state.leader == A,
        "A stays eligible",
    );
    assert_eq!(cluster.wait_for_leader(TOPIC, 0, &[]), A);
    assert_eq!(cluster.view(A).log_end, end);

    // Without the shutdown, the same steps remove A from the ELR.
    cluster.power_off(A);
    register_again(&mut cluster, A);
    require_a_is_not_eligible(&mut cluster);
}

/// Safety rule 9.
#[test]
fn clean_shutdown_keeps_cached_topics_that_were_not_reported() {
    let (mut cluster, end) = start_with_unsynced_last_member();
    cluster.power_off(A);
    cluster.isolate(A);
    cluster.start(A);
    cluster.run_for(ms(2000));
    cluster.stop(A);
    assert!(cluster.partition_state(TOPIC, 0).unwrap().elr.contains(&A));
    cluster.heal_link(A, CONTROLLER);
    register_again(&mut cluster, A);
    require_a_is_not_eligible(&mut cluster);
    assert!(cluster.view(A).log_end < end, "the tail is lost");
}

/// Safety rule 9. Found by cluster history 1798306619090.
#[test]
fn cached_topic_does_not_make_a_node_ineligible_for_other_topics() {
    let mut cluster = start();
    cluster.create_topic(OTHER.0, &[&[A]], WRITE_CACHING);
    isolate_followers(&mut cluster);
    cluster.power_off(A);
    register_again(&mut cluster, A);
    assert_eq!(cluster.wait_for_leader(TOPIC, 0, &[]), A);
    cluster.check_log(&["first"]);
}

/// Safety rule 9.
#[test]
fn node_is_ineligible_after_a_power_cut_although_caching_was_turned_off_meanwhile() {
    let (mut cluster, _) = start_with_unsynced_last_member();
    cluster.power_off(A);
    let turn_off = async |client: &mut KafkaClient| {
        let config = alter::AlterableConfig::default()
            .with_name(text("write.caching"))
            .with_value(Some(text("false")));
        let resource = alter::AlterConfigsResource::default()
            .with_resource_type(TOPIC_RESOURCE)
            .with_resource_name(text(TOPIC))
            .with_configs(vec![config]);
        let request = IncrementalAlterConfigsRequest::default().with_resources(vec![resource]);
        let response = client.call(CONTROLLER, 1, &request).await?;
        RequestError::check(response.responses[0].error_code)
    };
    cluster.retry("turn write.caching off", turn_off);
    register_again(&mut cluster, A);
    require_a_is_not_eligible(&mut cluster);
}
