//! Scenarios in which a cluster mirrors a Tailwater broker, and the mutant that each of them
//! catches.

use std::collections::BTreeSet;
use std::time::Duration;

use tailwater_client::ConfigChange;
use tailwater_metadata::config::ResourceKind;
use tailwater_metadata::link::{ACTION_CONFIG, LinkAction, TopicState};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_sim::SimBucket;
use tailwater_sim::cluster::{RequestError, ResponseError, WAIT_MAX, build_batch};

use crate::sites::*;

pub const SOURCE: Site = &[1];
pub const MIRROR: Site = &[2, 3, 4];

/// Returns sites that both have one record.
fn linked() -> Sites {
    let mut sites = Sites::new(1, [SOURCE, MIRROR], |_| {});
    sites.produce(SOURCE, 0);
    sites.link(MIRROR, SOURCE, &[]);
    sites.check(MIRROR);
    sites
}

pub fn try_act(sites: &mut Sites, site: Site, action: &LinkAction) -> Result<(), String> {
    let change = ConfigChange::Set(
        ACTION_CONFIG.to_owned(),
        serde_json::to_string(action).unwrap(),
    );
    sites
        .admin(site, async |client| {
            client.alter_link(LINK, &[change], false).await
        })
        .map_err(|error| error.to_string())
}

#[test]
fn mirrors_whichever_side_has_the_higher_epoch() {
    let mut sites = linked();
    for (number, site) in (1..).zip([SOURCE, MIRROR, MIRROR, SOURCE]) {
        sites.restart_leader(site);
        sites.produce(SOURCE, number);
        sites.check(MIRROR);
    }
}

#[test]
fn syncs_partitions_configurations_and_schemas() {
    let mut sites = linked();
    sites
        .admin(SOURCE, async |client| {
            client.add_partitions(TOPIC, 5, false).await
        })
        .unwrap();
    sites.on(SOURCE, async |client, node| {
        client
            .alter_topic(node, TOPIC, &[("retention.ms", "123456789")])
            .await?;
        client
            .create_topic(node, "_tailwater_jobs", &[SOURCE], &[])
            .await?;
        client
            .create_topic(
                node,
                "_schemas",
                &[SOURCE],
                &[("cleanup.policy", "compact")],
            )
            .await
    });
    sites.act(MIRROR, &LinkAction::Sync);
    let image = sites.cluster.image(MIRROR[0]).unwrap();
    let topic = image.topic(TOPIC).unwrap();
    assert_eq!(
        (topic.partitions, topic.config.retention_ms),
        (5, 123_456_789)
    );
    assert!(
        image.topic("_schemas").unwrap().config.compact && image.topic("_tailwater_jobs").is_none()
    );
}

#[test]
fn synced_offset_does_not_exceed_the_mirror() {
    let mut sites = linked();
    sites.commit(SOURCE, 50);
    sites.act(MIRROR, &LinkAction::Sync);
    assert_eq!(sites.committed(MIRROR), 1);
}

#[test]
fn later_leader_completes_a_failover() {
    let mut sites = linked();
    let transaction = sites.begin(SOURCE, "open");
    sites.send(SOURCE, &transaction, 0, "aborted");
    sites.wait_for(MIRROR, TopicState::Following, |it| {
        it.lag_records()
            .and(it.partitions[0])
            .filter(|it| it.end == 2)
    });
    sites.cluster.kill(SOURCE[0]);
    sites.wait_for(MIRROR, TopicState::Following, |it| {
        it.lag_records().and(it.problem)
    });
    assert!(try_act(&mut sites, MIRROR, &LinkAction::Sync).is_err());
    let before = sites.leader(MIRROR);
    let json = serde_json::to_string(&LinkAction::Promote(topics())).unwrap();
    let _request = sites.cluster.spawn(async move |client| {
        client
            .alter_configs(
                before.node,
                (ResourceKind::LINK, LINK),
                &[(ACTION_CONFIG, &json)],
            )
            .await
    });
    let interval = std::mem::replace(&mut sites.cluster.check_interval, Duration::from_micros(50));
    sites
        .cluster
        .wait_until("the promotion to begin", WAIT_MAX, |it| {
            it.image(before.node)
                .unwrap()
                .topic(TOPIC)
                .unwrap()
                .followed()
                .is_none()
        });
    sites.cluster.check_interval = interval;
    assert!(sites.leader(MIRROR).epoch > before.epoch);
    sites.restart_leader(MIRROR);
    let handover = sites.wait_for(MIRROR, TopicState::Promoted, |it| Some(it.handovers[0]));
    assert_eq!((handover.offset, handover.aborted), (2, 1));
    sites.restart_leader(MIRROR);
    assert_eq!(sites.produce(MIRROR, 0), 3);
    sites.check(MIRROR);
}

#[test]
fn end_of_a_frozen_topic_is_final() {
    let mut sites = linked();
    sites.link(SOURCE, MIRROR, &[]);
    let empty = sites.begin(SOURCE, "empty");
    sites.act(SOURCE, &LinkAction::Freeze(topics()));
    sites.restart_leader(SOURCE);
    let sent = sites.cluster.run(async |client| {
        let batch = build_batch(producer(1).batch(0), [("key", "late")]);
        client.produce(SOURCE[0], PARTITION, -1, None, batch).await
    });
    assert_eq!(
        sent,
        Err(RequestError::Code(ResponseError::PolicyViolation))
    );
    assert_eq!(sites.send(SOURCE, &producer(0), 0, "a retry"), 0);
    sites.end(SOURCE, empty, false);
    // This waits for the markers of the previous transaction.
    sites.begin(SOURCE, "empty");
    sites.act(SOURCE, &LinkAction::Unfreeze(topics()));
    assert_eq!(sites.produce(SOURCE, 1), 1);
}

#[test]
fn source_with_unmirrored_records_is_not_reversed() {
    let mut sites = linked();
    sites.act(MIRROR, &LinkAction::Promote(topics()));
    sites.produce(SOURCE, 1);
    sites.link(SOURCE, MIRROR, &[]);
    sites.act(SOURCE, &LinkAction::Freeze(topics()));
    let reversal = sites.reversal(SOURCE, MIRROR);
    assert!(
        try_act(&mut sites, SOURCE, &reversal)
            .unwrap_err()
            .contains("does not end where")
    );
    sites.check(SOURCE);
}

#[test]
fn mutual_links_do_not_bring_back_a_deleted_topic() {
    let mut sites = linked();
    sites.link(SOURCE, MIRROR, &[]);
    sites.on(SOURCE, async |client, node| {
        client.delete_topic(node, TOPIC).await
    });
    sites.act(SOURCE, &LinkAction::Sync);
    assert!(
        sites
            .cluster
            .image(SOURCE[0])
            .unwrap()
            .topic(TOPIC)
            .is_none()
    );
}

/// Mirrors a second record, and restores the source to before it. The source then gets
/// `new_records` in the same leader epoch, before the link can connect.
fn restored_source(new_records: i64) -> Sites {
    let mut sites = linked();
    sites.cluster.power_off(SOURCE[0]);
    let disk = sites.cluster.machine(SOURCE[0]).back_up_disk();
    sites.start_all();
    sites.produce(SOURCE, 1);
    sites.check(MIRROR);
    sites.cluster.power_off(SOURCE[0]);
    sites.cluster.machine(SOURCE[0]).restore_disk(&disk);
    sites.cluster.isolate(SOURCE[0]);
    sites.start_all();
    for number in 0..new_records {
        sites.send(SOURCE, &producer(10 + number), 0, "restored");
    }
    sites.cluster.heal();
    sites
}

#[test]
fn holds_records_that_the_source_has_lost_until_told_to_follow() {
    let mut sites = restored_source(0);
    sites.wait_for(MIRROR, TopicState::Held, Some);
    sites.restart_leader(MIRROR);
    sites.check(MIRROR);
    let before = sites.leader(MIRROR);
    sites.cluster.allow_data_loss(TOPIC);
    sites.set(MIRROR, "on.source.loss", "follow");
    sites.expected.pop();
    sites.check(&MIRROR[(before.node - MIRROR[0]) as usize..][..1]);
    assert!(sites.leader(MIRROR).epoch > before.epoch);
    sites.check(MIRROR);
    sites.produce(SOURCE, 2);
    sites.check(MIRROR);
}

#[test]
fn detects_a_restored_source_that_has_grown_past_the_mirror() {
    let mut sites = restored_source(3);
    assert!(
        sites
            .wait_for(MIRROR, TopicState::Held, |it| it.problem)
            .contains("another batch at offset 1")
    );
    sites.check(MIRROR);
}

#[test]
fn replicates_a_source_that_starts_inside_a_batch() {
    let mut sites = Sites::new(1, [SOURCE, MIRROR], |_| {});
    sites.produce(SOURCE, 0);
    sites.on(SOURCE, async |client, node| {
        let batch = build_batch(producer(1).batch(0), [("key", "value"); 4]);
        client.produce(node, PARTITION, -1, None, batch).await?;
        client.delete_records(node, PARTITION, 3).await
    });
    // The leader skips the deleted offsets before its followers do.
    sites.cluster.allow_data_loss(TOPIC);
    sites.link(MIRROR, SOURCE, &[]);
    sites
        .cluster
        .wait_until("all replicas to have the batch", WAIT_MAX, |cluster| {
            MIRROR.iter().all(|node| {
                cluster
                    .replica(*node, TOPIC, 0)
                    .is_some_and(|it| (it.log_start, it.high_watermark) == (3, 5))
            })
        });
}

#[test]
fn mirror_is_tiered_across_restarts_and_its_promotion() {
    for mirror in [&[2], MIRROR] {
        let mut sites = Sites::new(1, [SOURCE, mirror], |cluster| {
            cluster.use_bucket(&SimBucket::new(false));
            cluster.config_mut(SOURCE[0]).remote = None;
        });
        sites.link(mirror, SOURCE, &[("remote.storage.enable", "true")]);
        sites.on(mirror, async |client, node| {
            client
                .alter_topic(node, TOPIC, &[("local.retention.ms", "100")])
                .await
        });
        for (site, number) in [(SOURCE, 0), (SOURCE, 1), (mirror, 0)] {
            if site == mirror {
                sites.act(mirror, &LinkAction::Promote(topics()));
            }
            let offset = sites.produce(site, number);
            sites
                .cluster
                .wait_until("the record to leave all disks", WAIT_MAX, |cluster| {
                    let mut stats = Vec::new();
                    for node in mirror.iter() {
                        cluster.for_each_broker(*node, |broker| {
                            stats.extend(broker.partition_stats())
                        });
                    }
                    stats
                        .iter()
                        .filter(|stats| {
                            stats
                                .remote
                                .is_some_and(|remote| remote.local_log_start > offset)
                        })
                        .count()
                        == mirror.len()
                });
            sites.restart_leader(mirror);
        }
        sites.check(mirror);
    }
}

/// Pauses the link for a leader change and `outage`, during which the source compacts records that
/// the mirror lacks.
fn compact_during_outage(sites: &mut Sites, producers: std::ops::Range<i64>, outage: Duration) {
    sites.set(MIRROR, "paused", "true");
    sites.restart_leader(MIRROR);
    for number in producers {
        sites.produce(SOURCE, number);
        sites.cluster.run_for(Duration::from_millis(500));
    }
    sites.cluster.run_for(outage);
    sites.set(MIRROR, "paused", "false");
}

#[test]
fn new_leader_holds_a_compacted_mirror_only_after_a_long_lag() {
    // The short outage outlasts the interval of compaction, and ends when the mirror is older than
    // the retention.
    let [short, age, retention] = [16, 31, 45].map(Duration::from_secs);
    let mut sites = Sites::new(1, [SOURCE, MIRROR], |_| {});
    sites.on(SOURCE, async |client, node| {
        let configs = [
            ("cleanup.policy", "compact"),
            ("delete.retention.ms", "45000"),
            ("segment.ms", "100"),
            ("min.cleanable.dirty.ratio", "0"),
        ];
        client.alter_topic(node, TOPIC, &configs).await
    });
    sites.produce(SOURCE, 0);
    sites.link(MIRROR, SOURCE, &[]);
    sites.cluster.run_for(age);
    compact_during_outage(&mut sites, 1..5, short);
    sites.wait_for(MIRROR, TopicState::Following, |it| {
        it.partitions[0].filter(|it| it.end == 5)
    });
    compact_during_outage(&mut sites, 5..9, retention);
    let held = sites.wait_for(MIRROR, TopicState::Held, Some);
    assert!(held.problem.unwrap().contains("missed deletions"));
    assert!(
        held.note
            .unwrap()
            .contains("compacted records after offset 1")
    );
}

/// Tries every order of the steps of a switchover and of a cancellation, after an interrupted
/// switchover.
#[test]
fn switchover_and_cancellation_never_leave_both_sides_writable() {
    let old: Site = SOURCE;
    let new: Site = &[2];
    let mut outcomes = BTreeSet::new();
    for order in (0_u8..64).filter(|it| it.count_ones() == 3) {
        let mut sites = Sites::new(1, [old, new], |_| {});
        sites.link(new, old, &[]);
        sites.link(old, new, &[]);
        sites.act(old, &LinkAction::Freeze(topics()));
        // The remaining actions of each command, last first.
        let mut commands: [Option<Vec<(Site, LinkAction)>>; 2] = [None, None];
        for step in 0..6 {
            let is_switchover = (order >> step) & 1 == 1;
            let mut read =
                |site, state| sites.wait_for(site, state, |it| Some(vec![it.precondition()]));
            match &mut commands[usize::from(is_switchover)] {
                command @ None if is_switchover => {
                    let promote = LinkAction::PromoteIf(read(new, TopicState::Following));
                    *command = Some(vec![(new, promote), (old, LinkAction::Freeze(topics()))]);
                }
                command @ None => {
                    let unfreeze = LinkAction::UnfreezeIf(read(old, TopicState::Frozen));
                    *command = Some(vec![(old, unfreeze), (new, LinkAction::Fence(topics()))]);
                }
                Some(actions) => {
                    if let Some((site, action)) = actions.pop()
                        && try_act(&mut sites, site, &action).is_err()
                    {
                        actions.clear();
                    }
                }
            }
        }
        let images = [old, new].map(|site| sites.cluster.image(site[0]).unwrap());
        outcomes.insert(images.map(|it| !it.topic(TOPIC).unwrap().is_read_only()));
    }
    assert_eq!(
        outcomes,
        [[false, false], [false, true], [true, false]].into()
    );
}

#[test]
fn syncs_the_start_offsets_of_share_groups() {
    let mut sites = linked();
    for (at_source, expected) in [(50, 1), (0, 0)] {
        let offsets = [(tailwater_client::TopicPartition::new(TOPIC, 0), at_source)].into();
        sites
            .admin(SOURCE, async move |client| {
                client.reset_share_offsets("queue", &offsets).await
            })
            .unwrap();
        sites.act(MIRROR, &LinkAction::Sync);
        let found = sites.admin(MIRROR, async |client| client.share_offsets("queue").await);
        assert_eq!(
            found.unwrap()[&tailwater_client::TopicPartition::new(TOPIC, 0)].start_offset,
            expected
        );
    }
}

#[test]
fn reports_a_group_that_the_source_has_deleted() {
    let mut sites = linked();
    sites.commit(SOURCE, 1);
    sites.act(MIRROR, &LinkAction::Sync);
    assert_eq!(sites.wait_for_link(MIRROR, |it| Some(it.notes.len())), 0);
    sites
        .admin(SOURCE, async |client| client.delete_group("group").await)
        .unwrap();
    assert!(
        sites
            .wait_for_link(MIRROR, |mut it| it.notes.pop())
            .contains("such as group")
    );
}

#[test]
fn warning_about_deleted_records_survives_a_restart() {
    let mut sites = linked();
    sites.set(MIRROR, "paused", "true");
    sites.cluster.run_for(Duration::from_secs(1));
    sites.produce(SOURCE, 1);
    sites.cluster.allow_data_loss(TOPIC);
    sites.on(SOURCE, async |client, node| {
        client.delete_records(node, PARTITION, 2).await
    });
    sites.set(MIRROR, "paused", "false");
    let note = sites.wait_for(MIRROR, TopicState::Following, |it| it.note);
    sites.wait_for(MIRROR, TopicState::Following, |it| {
        (it.revision > 0).then_some(())
    });
    sites.restart_leader(MIRROR);
    assert_eq!(
        sites.wait_for(MIRROR, TopicState::Following, |it| it.note),
        note
    );
}

#[test]
fn every_mutant_is_caught() {
    let scenarios: [(Mutant, fn()); 9] = [
        (
            Mutant::MirrorEpochNotRaised,
            mirrors_whichever_side_has_the_higher_epoch,
        ),
        (
            Mutant::MirrorTruncatesInSameEpoch,
            holds_records_that_the_source_has_lost_until_told_to_follow,
        ),
        (
            Mutant::SourceLossFollowed,
            holds_records_that_the_source_has_lost_until_told_to_follow,
        ),
        (
            Mutant::SourceForkIgnored,
            detects_a_restored_source_that_has_grown_past_the_mirror,
        ),
        (
            Mutant::PromotionKeepsEpoch,
            later_leader_completes_a_failover,
        ),
        (
            Mutant::SourceTransactionsKept,
            later_leader_completes_a_failover,
        ),
        (
            Mutant::SourceProducersKept,
            later_leader_completes_a_failover,
        ),
        (Mutant::FrozenTopicWritable, end_of_a_frozen_topic_is_final),
        (
            Mutant::SyncedOffsetNotClamped,
            synced_offset_does_not_exceed_the_mirror,
        ),
    ];
    for (bug, scenario) in scenarios {
        mutant::set(Some(bug));
        let result = std::panic::catch_unwind(scenario);
        mutant::set(None);
        assert!(result.is_err(), "{bug:?} is not caught");
    }
}
