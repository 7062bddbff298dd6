//! Failure scenarios of a destination, which mirrors a source cluster; one per test. Each failure
//! must be reported in the mirror's status and must not lose or change records.

use tailwater_client::{ConfigChange, Error, NewTopic, Producer, ProducerConfig, Record};
use tailwater_metadata::link::TopicState;
use tailwater_record::{BatchBuilder, NewRecord};
use tailwater_shards::sim::{CutKind, CutMoment};

use crate::fixture::{Fixture, committed, connect};
use crate::source::{Source, TOPIC};

/// Returns a fixture whose destination has copied three records from the source cluster.
fn caught_up() -> Fixture {
    let mut lab = Fixture::new(1);
    lab.change(|source| source.partitions[0].produce(3, 8, None));
    lab.link(&[]);
    lab.catch_up().unwrap();
    lab
}

/// Asserts that the status reports a problem containing `says` and that the three records are still
/// served.
fn assert_stalled(lab: &mut Fixture, says: &str) {
    lab.wait(10);
    let problem = lab.status().problem.unwrap();
    assert!(problem.contains(says), "{problem}");
    assert_eq!(lab.sim.run(committed(0, 0)).unwrap(), [0, 1, 2]);
}

async fn produce() -> Result<(), Error> {
    let mut producer = Producer::new(connect().await?, ProducerConfig::default());
    producer
        .send(&TOPIC.into(), Some(0), &Record::default())
        .await?;
    producer.flush().await.map(drop)
}

#[test]
fn deletes_topic_only_when_source_deletion_is_confirmed() {
    let mut lab = caught_up();
    lab.alter_link(&[("on.source.loss", "follow")]).unwrap();
    let mut seems_deleted = |change: fn(&mut Source), says| {
        lab.change(change);
        assert_stalled(&mut lab, says);
        lab.change(|source| {
            (source.denies, source.is_stale, source.cluster) = (false, false, "first")
        });
    };
    seems_deleted(|source| source.denies = true, "READ permission");
    seems_deleted(|source| source.is_stale = true, "disagree");
    seems_deleted(
        |source| (source.cluster, source.partitions) = ("second", Vec::new()),
        "cluster second",
    );
    lab.wait(10);
    assert_eq!(lab.status().state, TopicState::Rejected);
}

#[test]
fn keeps_a_topic_that_the_source_deletes_or_recreates() {
    let mut lab = caught_up();
    lab.change(|source| source.partitions.clear());
    assert_stalled(&mut lab, "deleted or replaced");
    lab.change(|source| {
        source.topic_id = uuid::Uuid::from_u128(2);
        source.partitions.push(Default::default());
    });
    assert_stalled(&mut lab, "deleted or replaced");
}

#[test]
fn reports_records_that_the_source_deleted_before_they_were_mirrored() {
    let mut lab = caught_up();
    lab.change(|source| {
        source.partitions[0].produce(4, 8, None);
        source.partitions[0].start = 7;
    });
    lab.catch_up().unwrap();
    lab.sim.power_cut();
    lab.restart();
    lab.wait(1);
    assert!(lab.status().note.unwrap().contains("offsets 3 to 6"));
}

#[test]
fn holds_a_topic_without_an_id_that_is_recreated_between_two_fetches() {
    let mut lab = Fixture::new(1);
    lab.change(|source| {
        source.is_old = true;
        source.topic_id = uuid::Uuid::nil();
        source.partitions[0].produce(3, 8, None);
    });
    lab.link(&[]);
    lab.catch_up().unwrap();
    lab.change(|source| {
        source.partitions[0] = Default::default();
        (0..2).for_each(|_| source.partitions[0].produce(3, 8, None));
    });
    assert_stalled(&mut lab, "recreated");
    assert_eq!(lab.status().state, TopicState::Held);
}

#[test]
fn missing_secret_stops_the_link_instead_of_connecting_without_it() {
    let mut lab = caught_up();
    lab.alter_link(&[("secret", "source")]).unwrap();
    lab.wait(2);
    lab.change(|source| source.partitions[0].produce(1, 8, None));
    assert_stalled(&mut lab, "--link-secrets-dir");
}

#[test]
fn backs_off_during_source_outage_and_resumes() {
    let mut lab = caught_up();
    lab.config.cpus = vec![0];
    lab.alter_link(&[("refresh.ms", "30000")]).unwrap();
    lab.restart();
    lab.catch_up().unwrap();
    lab.change(|source| source.is_down = true);
    lab.wait(3_600);
    assert_stalled(&mut lab, "127.0.0.1:7000");
    assert!(lab.status().lag_ms().unwrap() > 3_600_000);
    assert!(lab.source.borrow().connections < 3_600 / 2);
    lab.change(|source| {
        source.is_down = false;
        source.partitions[0].produce(1, 8, None);
    });
    lab.catch_up().unwrap();
}

#[test]
fn compacted_abort_marker_does_not_become_commit() {
    let mut lab = caught_up();
    lab.change(|source| source.partitions[0].produce(2, 8, Some(7)));
    lab.catch_up().unwrap();
    lab.sim.power_cut();
    lab.sim.jump_wall_clock(2 * 86_400_000);
    lab.change(|source| {
        let of = &mut source.partitions[0];
        of.end_transaction(7, false);
        of.batches.truncate(1);
        of.produce(2, 8, Some(7));
        of.end_transaction(7, true);
    });
    lab.restart();
    lab.catch_up().unwrap();
}

#[test]
fn mirrors_batch_larger_than_a_wal_file() {
    let mut lab = caught_up();
    lab.change(|source| source.partitions[0].produce(1, 1_300_000, None));
    lab.catch_up().unwrap();
}

#[test]
fn reports_corrupt_batches_and_legacy_formats() {
    let mut lab = caught_up();
    lab.change(|source| {
        source.damages = u32::MAX;
        source.partitions[0].produce(1, 8, None);
    });
    assert_stalled(&mut lab, "; fetching");
    lab.change(|source| {
        let batch = &mut source.partitions[0].batches[1].1;
        *batch = [&batch[..16], &[1], &batch[17..]].concat().into();
        source.damages = 0;
    });
    assert_stalled(&mut lab, "message format v1");
}

#[test]
fn full_disk_pauses_copying_until_space_is_freed() {
    let mut lab = caught_up();
    lab.sim
        .faults()
        .disk_bytes(lab.sim.disk_used_bytes() + 100_000);
    lab.wait(2);
    lab.change(|source| source.partitions[0].produce(1, 8, None));
    assert_stalled(&mut lab, "free space");
    lab.sim.faults().disk_bytes(1 << 30);
    lab.catch_up().unwrap();
}

#[test]
fn does_not_overwrite_local_topic_with_same_name() {
    let mut lab = Fixture::new(1);
    lab.sim
        .run(async {
            connect()
                .await?
                .create_topic(
                    &NewTopic {
                        name: TOPIC.to_owned(),
                        ..NewTopic::default()
                    },
                    false,
                )
                .await
        })
        .unwrap();
    (0..3).for_each(|_| lab.sim.run(produce()).unwrap());
    lab.link(&[]);
    assert_stalled(&mut lab, "already exists");
    lab.sim
        .run(async { connect().await?.delete_topic(TOPIC).await })
        .unwrap();
    lab.catch_up().unwrap();
}

#[test]
fn respects_rate_limit_and_source_throttling() {
    let mut lab = Fixture::new(1);
    lab.change(|source| {
        (0..400).for_each(|count| source.partitions[count % 2].produce(1, 5_000, None))
    });
    lab.link(&[("bytes.per.second", "50000")]);
    lab.wait(20);
    let status = lab.status();
    assert!(
        (190..260).contains(&status.lag_records().unwrap()) && status.lag_ms().unwrap() > 19_000,
        "{status:?}"
    );
    lab.change(|source| (source.throttle_ms, source.fetches) = (5_000, 0));
    lab.wait(20);
    assert!((4..=10).contains(&lab.source.borrow().fetches));
}

#[test]
fn mirror_topic_is_read_only_even_when_not_copying() {
    let mut lab = caught_up();
    lab.alter_link(&[("paused", "true")]).unwrap();
    lab.restart();
    assert_stalled(&mut lab, "paused");
    let rejections = lab.sim.run(async {
        let mut client = connect().await.unwrap();
        let change = [ConfigChange::Set("retention.ms".to_owned(), "1".to_owned())];
        assert!(client.trim(TOPIC, 0, 1).await.is_err());
        [
            produce().await,
            client.add_partitions(TOPIC, 9, false).await,
            client.alter_configs(TOPIC, &change, false).await,
        ]
    });
    for rejection in rejections {
        assert!(
            rejection
                .unwrap_err()
                .to_string()
                .contains("a mirror of a topic in the cluster at 127.0.0.1:7000")
        );
    }
    lab.promote().unwrap();
    lab.sim.run(produce()).unwrap();
}

#[test]
fn promotion_with_open_transaction_survives_power_loss_at_any_point() {
    for nth in 1.. {
        let mut lab = caught_up();
        lab.change(|source| {
            let of = &mut source.partitions[0];
            of.elect(0);
            of.produce(2, 8, Some(7));
            // Make the source cluster use the same producer IDs that the destination would allocate
            // first in each of its first two runs.
            for generation in [1, 2] {
                let record = NewRecord {
                    timestamp: 1,
                    key: None,
                    value: None,
                    headers: &[],
                };
                of.push(
                    &BatchBuilder::new()
                        .producer(generation << 40, 0, 0)
                        .record(record)
                        .build(),
                );
            }
        });
        lab.catch_up().unwrap();
        lab.sim
            .cut_at_io(nth, CutMoment::Completed, CutKind::PowerCut);
        let got_response = lab.promote().is_ok() && lab.is_running();
        lab.sim.cancel_cut();
        if !got_response {
            lab.restart();
            lab.wait(1);
            lab.promote().unwrap();
        }
        lab.sim.run(produce()).unwrap();
        // Once the destination is promoted, changes in the source cluster no longer affect it.
        lab.change(|source| source.partitions[0].elect(3));
        lab.wait(3);
        lab.change(|source| source.partitions.clear());
        lab.wait(3);
        assert_eq!(lab.sim.run(committed(0, 0)).unwrap(), [0, 1, 2, 5, 6, 8]);
        assert_eq!(lab.status().handovers[0].offset, 7);
        if got_response {
            let topic = lab
                .sim
                .run(async { connect().await?.topic(TOPIC).await })
                .unwrap();
            assert_eq!(
                (
                    topic.partitions[0].leader_epoch,
                    topic.partitions[1].leader_epoch
                ),
                (2, 1)
            );
            return assert!(
                nth > 3,
                "promotion should take a disk operation for each of its three steps"
            );
        }
    }
}
