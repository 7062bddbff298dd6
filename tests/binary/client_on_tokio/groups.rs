//! The group consumer.

use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{Error, ErrorCode, GroupConfig, GroupConsumer, Member};
use tokio::time::{sleep, timeout};

use super::fixture::{Fixture, WAIT, numbers, run};

fn config(group: &str) -> GroupConfig {
    let mut config = GroupConfig::new(group);
    config.session_timeout = Duration::from_secs(2);
    config.heartbeat_interval = WAIT;
    config
}

async fn join(fixture: &Fixture, config: GroupConfig, topic: &Arc<str>) -> GroupConsumer {
    let topics = [Arc::clone(topic)];
    let joining = GroupConsumer::join(fixture.client().await, config, &topics);
    joining.await.unwrap()
}

async fn read(consumer: &mut GroupConsumer, count: usize) -> Vec<usize> {
    let mut read = Vec::new();
    while read.len() < count {
        read.extend(numbers(&consumer.poll(WAIT).await.unwrap()));
    }
    read
}

async fn wait_until_empty(fixture: &Fixture, group: &str) {
    let mut client = fixture.client().await;
    loop {
        match client.describe_group(group).await {
            Err(error) if error.error_code() == Some(ErrorCode::GroupIdNotFound) => return,
            Ok(group) if group.members.is_empty() => return,
            described => drop(described.unwrap()),
        }
        sleep(WAIT).await;
    }
}

#[test]
fn consumer_stays_in_its_group_without_polling_for_longer_than_its_session() {
    run(async {
        let fixture = Fixture::start();
        let topics = [fixture.topic("idle", 1).await];
        fixture.write(&topics[0], 0..3).await;
        let mut consumer = join(&fixture, config("idle"), &topics[0]).await;
        assert_eq!(read(&mut consumer, 3).await, [0, 1, 2]);
        let membership = consumer.group_metadata();
        // A member without background heartbeats that joins later is removed first, which shows
        // that a session is over.
        let joining = Member::join_with(fixture.client().await, config("expires"), &topics);
        let _expires = joining.await.unwrap();
        wait_until_empty(&fixture, "expires").await;
        consumer.commit().await.unwrap();
        fixture.write(&topics[0], 3..4).await;
        assert_eq!(read(&mut consumer, 1).await, [3]);
        assert_eq!(consumer.group_metadata(), membership);
        consumer.close().await.unwrap();
        let committed = fixture.client().await.committed("idle").await.unwrap();
        assert_eq!(Vec::from_iter(committed.into_values()), [4]);
    });
}

#[test]
fn consumer_leaves_after_the_max_poll_interval_and_then_rejoins() {
    run(async {
        let fixture = Fixture::start();
        let topic = fixture.topic("stalled", 1).await;
        fixture.write(&topic, 0..3).await;
        let mut config = config("stalled");
        // Longer than the test may take, so that only leaving empties the group.
        config.session_timeout = Duration::from_secs(600);
        config.max_poll_interval = Duration::from_secs(2);
        let mut consumer = join(&fixture, config, &topic).await;
        assert_eq!(read(&mut consumer, 3).await, [0, 1, 2]);
        wait_until_empty(&fixture, "stalled").await;
        let error = consumer.poll(WAIT).await.unwrap_err();
        assert!(matches!(error, Error::MaxPollIntervalExceeded { .. }));
        assert_eq!(read(&mut consumer, 3).await, [0, 1, 2]);
    });
}

#[test]
fn removed_member_reports_its_rejected_commits() {
    run(async {
        let fixture = Fixture::start();
        let topics = [fixture.topic("removed", 1).await];
        fixture.write(&topics[0], 0..3).await;
        let joining = Member::join_with(fixture.client().await, config("removed"), &topics);
        let mut member = joining.await.unwrap();
        while member.poll(WAIT).await.unwrap().is_empty() {}
        wait_until_empty(&fixture, "removed").await;
        let mut polled = member.poll(WAIT).await.unwrap();
        assert!(member.rejected_commit().unwrap().requires_rejoin());
        while polled.is_empty() {
            polled = member.poll(WAIT).await.unwrap();
        }
        wait_until_empty(&fixture, "removed").await;
        assert!(member.commit().await.unwrap_err().requires_rejoin());
        assert!(member.leave().await.unwrap_err().requires_rejoin());
    });
}

#[test]
fn cancelled_polls_lose_and_repeat_no_records() {
    run(async {
        let fixture = Fixture::start();
        let topic = fixture.topic("cancelled", 1).await;
        let mut consumer = join(&fixture, GroupConfig::new("cancelled"), &topic).await;
        for number in 0..3 {
            let cancelled = timeout(WAIT / 10, consumer.poll(100 * WAIT)).await;
            assert!(cancelled.is_err());
            fixture.write(&topic, number..number + 1).await;
            assert_eq!(read(&mut consumer, 1).await, [number]);
            consumer.commit().await.unwrap();
        }
    });
}

#[test]
fn second_member_takes_over_a_partition_at_its_committed_offset() {
    run(async {
        let fixture = Fixture::start();
        let topic = fixture.topic("shared", 2).await;
        fixture.write(&topic, 0..3).await;
        let mut first = join(&fixture, config("shared"), &topic).await;
        assert_eq!(read(&mut first, 3).await, [0, 1, 2]);
        let rebalance = async {
            while first.positions().len() == 2 {
                assert_eq!(numbers(&first.poll(WAIT).await.unwrap()), [0; 0]);
            }
        };
        let (second, ()) = tokio::join!(join(&fixture, config("shared"), &topic), rebalance);
        let mut positions = first.positions().clone();
        positions.extend(second.positions().clone());
        assert_eq!(Vec::from_iter(positions.into_values()), [3, 0]);
    });
}
