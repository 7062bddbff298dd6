//! Deliveries of a share group across changes of the leader.

use tailwater_client::AcknowledgeType::{Accept, Release};
use tailwater_client::ShareGap;
use tailwater_metadata::config::ResourceKind;
use tailwater_shards::sleep;
use tailwater_sim::cluster::{KafkaClient, ShareSession, SimCluster};

use crate::coordinators::move_coordinators_to_a;
use crate::scenario::*;

/// Starts a cluster in which A leads a partition with two records, and C is the group's
/// coordinator.
fn start_with_group(session_timeout_ms: &str) -> SimCluster {
    let mut cluster = start_with(
        spec().with("broker.session.timeout.ms", session_timeout_ms),
        &[],
    );
    cluster.retry("configure the group", async |client| {
        let configs = [("share.auto.offset.reset", "earliest")];
        client
            .alter_configs(A, (ResourceKind::GROUP, TOPIC), &configs)
            .await
    });
    move_coordinators_to_a(&mut cluster);
    cluster.move_leader("__consumer_offsets", 0, C);
    cluster.produce(TOPIC, 0, "second");
    cluster.run_for(ms(1000));
    cluster
}

async fn join(client: &mut KafkaClient, member: &str) -> ShareSession {
    client.timeout = ms(20_000);
    let mut session = ShareSession::join(client, C, PARTITION, member)
        .await
        .unwrap();
    session.request.max_wait_ms = 15_000;
    session
}

#[test]
pub(crate) fn deposed_leader_does_not_deliver_what_its_successor_accepted() {
    // A leader stops serving by itself after a session without the controller.
    let mut cluster = start_with_group("18000");
    cluster.partition(A, CONTROLLER);
    cluster.move_leader(TOPIC, 0, B);
    let late = cluster.run(async |client| {
        let mut old = join(client, "old").await;
        let mut new = join(client, "new").await;
        old.request.max_records = 1;
        assert_eq!(old.fetch(client, A).await.unwrap().len(), 1);
        assert_eq!(new.fetch(client, B).await.unwrap().len(), 2);
        new.acknowledge(client, B, &[(0, Accept), (1, Accept)])
            .await
            .unwrap();
        old.fetch(client, A).await
    });
    cluster.require(late.is_err(), "A is fenced");
}

#[test]
pub(crate) fn accepted_records_stay_accepted_after_a_power_cut() {
    let mut cluster = start_with_group("18000");
    cluster.delay_links(C, Some(ms(50)..ms(60)));
    cluster.run(async |client| {
        let mut member = join(client, "first").await;
        member.fetch(client, A).await.unwrap();
        member.acknowledge(client, A, &[(0, Accept)]).await.unwrap();
    });
    cluster.power_off_all();
    cluster.end_faults();
    cluster.wait_until_in_sync();
    cluster.move_leader("__consumer_offsets", 0, C);
    cluster.run_for(ms(2000));
    let leader = cluster.wait_for_leader(TOPIC, 0, &[]);
    let records = cluster.run(async move |client| {
        join(client, "second")
            .await
            .fetch(client, leader)
            .await
            .unwrap()
    });
    cluster.require(
        records.iter().map(|it| it.offset).eq([1]),
        "only the unfinished record returns",
    );
}

#[test]
fn records_are_delivered_while_a_commit_takes_longer_than_the_lease() {
    let mut cluster = start_with_group("18000");
    cluster.delay_links(C, Some(ms(300)..ms(320)));
    cluster.run(async |client| {
        let mut member = join(client, "member").await;
        member.request.max_records = 1;
        for offset in 0..2 {
            assert_eq!(member.fetch(client, A).await.unwrap()[0].offset, offset);
            member.request.max_wait_ms = 0;
            sleep(ms(100)).await;
        }
    });
}

#[test]
fn delivery_resumes_when_a_suspended_coordinator_is_replaced() {
    let mut cluster = start_with_group("1000");
    let mut member = cluster.run(async |client| join(client, "member").await);
    cluster.pause(C);
    let records = cluster.run(async move |client| {
        // This is less than the timeout of a call to the coordinator.
        client.timeout = ms(4000);
        member.fetch(client, A).await.unwrap()
    });
    cluster.require(records.len() == 2, "the records are delivered");
}

#[test]
fn records_outlast_a_waived_delivery_limit_and_a_change_of_leader() {
    let mut cluster = start_with_group("18000");
    let exceed_limit = async |client: &mut KafkaClient, leader: i32| {
        let mut member = join(client, &format!("member-{leader}")).await;
        member.request.waive_delivery_limit = Some(true);
        for _ in 0..6 {
            assert_eq!(member.fetch(client, leader).await.unwrap().len(), 2);
            let outcomes = [(0, Release), (1, Release)];
            member.acknowledge(client, leader, &outcomes).await.unwrap();
        }
        // These locks expire.
        assert_eq!(member.fetch(client, leader).await.unwrap().len(), 2);
    };
    cluster.run(async move |client| exceed_limit(client, A).await);
    cluster.run_for(ms(31_000));
    cluster.move_leader(TOPIC, 0, B);
    cluster.run(async move |client| exceed_limit(client, B).await);
}

#[test]
fn gap_outlasts_a_change_of_leader_until_it_is_reported() {
    let mut cluster = start_with_group("18000");
    cluster.run(async |client| {
        let mut member = join(client, "first").await;
        member.request.reported_gaps = Some(Vec::new());
        assert_eq!(member.fetch(client, A).await.unwrap().len(), 2);
        let outcomes = [(0, Release), (1, Release)];
        member.acknowledge(client, A, &outcomes).await.unwrap();
        client.delete_records(A, PARTITION, 1).await.unwrap();
        assert!(member.fetch(client, A).await.unwrap().is_empty());
    });
    cluster.move_leader(TOPIC, 0, B);
    cluster.run(async |client| {
        let mut member = join(client, "second").await;
        member.request.reported_gaps = Some(Vec::new());
        assert!(member.fetch(client, B).await.unwrap().is_empty());
        let first_record = ShareGap {
            topic_id: member.request.topics[0].topic_id,
            ..ShareGap::default()
        };
        member.request.reported_gaps = Some(vec![first_record]);
        assert_eq!(member.fetch(client, B).await.unwrap().len(), 1);
    });
}
