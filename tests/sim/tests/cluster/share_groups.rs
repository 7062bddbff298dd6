//! Deliveries of a share group across changes of the leader.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::rc::Rc;

use tailwater_client::AcknowledgeType::{Accept, Fail, Release};
use tailwater_client::ShareGap;
use tailwater_metadata::config::ResourceKind;
use tailwater_record::BatchBuilder;
use tailwater_shards::sleep;
use tailwater_sim::cluster::{
    CoordinatorKey, KafkaClient, RequestError, ShareSession, SimCluster, WAIT_MAX, build_batch,
};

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
fn failing_record_backs_off_and_keeps_its_failures_through_a_change_of_leader() {
    let mut cluster = start_with_group("18000");
    let join_as_gateway = async |client: &mut KafkaClient, name: &str| {
        let mut member = join(client, name).await;
        member.request.waive_delivery_limit = Some(true);
        member.request.max_records = 1;
        member
    };

    // After its second failure, the record makes way for the one behind it.
    cluster.run(async move |client| {
        let mut member = join_as_gateway(client, "first").await;
        for (offset, outcome) in [(0, Fail), (0, Fail), (1, Accept), (0, Fail)] {
            assert_eq!(member.fetch(client, A).await.unwrap()[0].offset, offset);
            let outcomes = [(offset, outcome)];
            member.acknowledge(client, A, &outcomes).await.unwrap();
        }
    });

    // The next leader counts a fourth failure, whose backoff is four seconds.
    cluster.move_leader(TOPIC, 0, B);
    cluster.run(async move |client| {
        let mut member = join_as_gateway(client, "second").await;
        assert_eq!(member.fetch(client, B).await.unwrap()[0].offset, 0);
        member.acknowledge(client, B, &[(0, Fail)]).await.unwrap();

        member.request.max_wait_ms = 3000;
        assert!(member.fetch(client, B).await.unwrap().is_empty());
        assert_eq!(member.fetch(client, B).await.unwrap()[0].offset, 0);
    });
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

/// Starts the cluster of [`start_with_group`] with `count` records.
fn start_with_records(count: usize) -> SimCluster {
    let mut cluster = start_with_group("3000");
    cluster.run(async move |client| {
        let batch = build_batch(BatchBuilder::new(), vec![("key", "value"); count - 2]);
        client.produce(A, PARTITION, -1, None, batch).await.unwrap();
    });
    cluster
}

/// Fetches `count` records, and accepts every other one.
async fn hold_scattered(client: &mut KafkaClient, member: &mut ShareSession, count: i32) {
    member.request.share_acquire_mode = 1;
    member.request.max_records = count;
    assert_eq!(member.fetch(client, A).await.unwrap().len(), count as usize);
    let odd = (1..count.into()).step_by(2).map(|offset| (offset, Accept));
    member
        .acknowledge(client, A, &Vec::from_iter(odd))
        .await
        .unwrap();
}

#[test]
fn accepting_a_record_writes_the_same_however_many_are_held() {
    // These are enough for a snapshot to replace the deltas at both sizes.
    const ACCEPTED: usize = 350;
    let offsets_bytes = |cluster: &mut SimCluster| -> usize {
        let batches = cluster.read_replica(C, "__consumer_offsets", 0).unwrap();
        batches.iter().map(|batch| batch.bytes.len()).sum()
    };

    for held in [100, 1000] {
        let mut cluster = start_with_records(2 * held + ACCEPTED);
        let mut client = cluster.client();
        // The locks last as long as the connection.
        let _connection = cluster.run(async move |_| {
            let mut holder = join(&mut client, "holder").await;
            hold_scattered(&mut client, &mut holder, 2 * held as i32).await;
            client
        });

        let before = offsets_bytes(&mut cluster);
        cluster.run(async |client| {
            let mut member = join(client, "member").await;
            for record in member.fetch(client, A).await.unwrap() {
                let outcomes = [(record.offset, Accept)];
                member.acknowledge(client, A, &outcomes).await.unwrap();
            }
        });
        let each = (offsets_bytes(&mut cluster) - before) / ACCEPTED;
        println!("{held} records held: {each} bytes for each accepted record");
        cluster.require((100..400).contains(&each), "the writes are small");
    }
}

/// What a test knows about the records that were scattered over the window.
#[derive(Default)]
struct Scattered {
    /// The offsets that must be delivered again.
    unfinished: BTreeSet<i64>,
    /// The offsets whose acceptance has failed, and so may have taken effect.
    uncertain: BTreeSet<i64>,
}

impl Scattered {
    /// Checks that a new member gets exactly the unfinished records, and returns the member with
    /// its leader.
    async fn fetch_all(&self, client: &mut KafkaClient) -> Result<Holder, RequestError> {
        let leader = client.find_leader(TOPIC, 0).await?.node;
        let coordinator = client
            .find_coordinator(CoordinatorKey::Group(TOPIC))
            .await?;
        let mut session = ShareSession::join(client, coordinator, PARTITION, "member").await?;
        session.request.waive_delivery_limit = Some(true);

        let mut received = BTreeSet::new();
        while !received.is_superset(&self.unfinished) {
            let records = session.fetch(client, leader).await?;
            received.extend(records.iter().map(|record| record.offset));
        }
        assert_eq!(&received - &self.uncertain, self.unfinished);
        Ok(Holder { session, leader })
    }
}

/// A member that holds all unfinished records.
struct Holder {
    session: ShareSession,
    leader: i32,
}

#[test]
fn deltas_survive_failures_of_the_leader_and_the_coordinator() {
    // The topic whose leader is killed, or `None` for a power loss on all nodes.
    const FAULTS: [Option<&str>; 3] = [Some(TOPIC), Some("__consumer_offsets"), None];
    const DELAYS_MS: [u64; 4] = [5, 20, 50, 500];

    let mut cluster = start_with_records(400);
    cluster.run(async |client| {
        let mut member = join(client, "member").await;
        hold_scattered(client, &mut member, 400).await;
    });
    let mut known = Scattered {
        unfinished: (0..400).step_by(2).collect(),
        ..Scattered::default()
    };

    // Each round accepts records one by one, and a fault interrupts it. The last round only checks.
    for (number, accepted) in [20, 20, 20, 20, 20, 20, 0].into_iter().enumerate() {
        let has_records = Rc::new(Cell::new(false));
        let has_started = has_records.clone();
        let round = cluster.spawn(async move |client| {
            let fetch_all = async |client: &mut KafkaClient| known.fetch_all(client).await;
            let Holder {
                mut session,
                leader,
            } = client.retry(WAIT_MAX, fetch_all).await.unwrap();
            has_started.set(true);

            let chosen = known.unfinished.iter().copied().skip(1).step_by(3);
            for offset in Vec::from_iter(chosen.take(accepted)) {
                known.unfinished.remove(&offset);
                let outcomes = [(offset, Accept)];
                if session
                    .acknowledge(client, leader, &outcomes)
                    .await
                    .is_err()
                {
                    known.uncertain.insert(offset);
                    break;
                }
            }
            known
        });
        cluster.wait_until("the member has all records", WAIT_MAX, |_| {
            has_records.get()
        });
        let phase = (seed() as usize).wrapping_add(number);
        cluster.run_for(ms(DELAYS_MS[phase % DELAYS_MS.len()]));

        match FAULTS[number % FAULTS.len()] {
            Some(topic) => {
                let node = cluster.wait_for_leader(topic, 0, &[]);
                cluster.kill(node);
            }
            None => cluster.power_off_all(),
        }
        known = cluster.join(&round);
        cluster.end_faults();
        cluster.wait_until_in_sync();
    }
}
