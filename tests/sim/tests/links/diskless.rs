//! Scenarios with diskless mirrors. `histories` and `switchovers` have random ones.

use std::time::Duration;

use tailwater_metadata::config::ResourceKind;
use tailwater_metadata::link::{LinkAction, TopicState};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_sim::cluster::{WAIT_MAX, build_batch};
use tailwater_sim::{BucketFault, SimBucket};

use crate::between_sites::{MIRROR, SOURCE};
use crate::sites::*;

const STANDALONE: Site = &[2];

/// Returns sites of which only `mirror` has a bucket, and that bucket. There is no link yet.
fn unlinked(mirror: Site) -> (Sites, SimBucket) {
    let bucket = SimBucket::new(false);
    let sites = Sites::new(1, [SOURCE, mirror], |cluster| {
        cluster.use_bucket(&bucket);
        cluster.config_mut(SOURCE[0]).remote = None;
    });
    (sites, bucket)
}

/// Returns sites that both have one record, which is in the bucket of `mirror`.
fn linked(mirror: Site) -> (Sites, SimBucket) {
    let (mut sites, bucket) = unlinked(mirror);
    sites.produce(SOURCE, 0);
    sites.link(mirror, SOURCE, DISKLESS);
    sites.check(mirror);
    assert!(sites.is_diskless(mirror));
    (sites, bucket)
}

/// Restarts the mirror's leader. In a cluster, the leader also loses its disk.
fn lose_leader(sites: &mut Sites, mirror: Site) {
    let node = sites.leader(mirror).node;
    if mirror.len() > 1 {
        sites.cluster.wipe(node);
    } else {
        sites.cluster.power_off(node);
    }
    sites.start_all();
}

fn wait_for_end(sites: &mut Sites, mirror: Site, end: i64) {
    sites.wait_for(mirror, TopicState::Following, |topic| {
        topic.partitions[0].filter(|partition| partition.end == end)
    });
}

/// Waits until the mirror's leader has exactly these offsets.
fn wait_for_offsets(sites: &mut Sites, log_start: i64, high_watermark: i64) {
    let what = format!("the mirror to have the offsets {log_start}..{high_watermark}");
    sites.cluster.wait_until(&what, WAIT_MAX, |cluster| {
        let mut replicas = MIRROR
            .iter()
            .filter_map(|node| cluster.replica(*node, TOPIC, 0));
        replicas.any(|replica| {
            replica.is_leader
                && replica.log_start == log_start
                && replica.high_watermark == high_watermark
        })
    });
}

/// Appends a batch of four records to the source, and deletes the source's records below `start`.
fn produce_and_trim(sites: &mut Sites, number: i64, start: i64) {
    sites.on(SOURCE, async move |client, node| {
        let batch = build_batch(producer(number).batch(0), [("key", "value"); 4]);
        client.produce(node, PARTITION, -1, None, batch).await?;
        client.delete_records(node, PARTITION, start).await
    });
}

#[test]
fn mirrors_whichever_side_has_the_higher_epoch() {
    for mirror in [STANDALONE, MIRROR] {
        let (mut sites, _) = linked(mirror);
        for (number, site) in (1..).zip([SOURCE, SOURCE, mirror, mirror, SOURCE]) {
            sites.restart_leader(site);
            sites.produce(SOURCE, number);
            sites.check(mirror);
        }
    }
}

/// Fails over with an open transaction, and loses the leader before and after the promotion.
fn fail_over_and_lose_leaders(mirror: Site) {
    let (mut sites, _) = linked(mirror);
    let transaction = sites.begin(SOURCE, "open");
    sites.send(SOURCE, &transaction, 0, "aborted");
    wait_for_end(&mut sites, mirror, 2);

    // The source is gone, so only the bucket has the records.
    sites.cluster.isolate(SOURCE[0]);
    lose_leader(&mut sites, mirror);
    sites.act(mirror, &LinkAction::Failover(topics()));
    let handover = sites.wait_for(mirror, TopicState::Promoted, |topic| {
        Some(topic.handovers[0])
    });
    assert_eq!((handover.offset, handover.aborted), (2, 1));

    // The next leader replays the abort marker, and the source's producer 0. It must not take the
    // first batch of the local producer 0 for a duplicate, but it must recognize that batch's retry.
    lose_leader(&mut sites, mirror);
    assert_eq!(sites.produce(mirror, 0), 3);
    lose_leader(&mut sites, mirror);
    assert_eq!(sites.send(mirror, &producer(0), 0, "retry"), 3);
    sites.check(mirror);
}

#[test]
fn promotion_survives_the_loss_of_its_leaders() {
    for mirror in [STANDALONE, MIRROR] {
        fail_over_and_lose_leaders(mirror);
    }
}

#[test]
fn promotion_mutants_are_caught() {
    for bug in [Mutant::SourceProducersKept, Mutant::SourceTransactionsKept] {
        mutant::set(Some(bug));
        let outcome = std::panic::catch_unwind(|| fail_over_and_lose_leaders(STANDALONE));
        mutant::set(None);
        assert!(outcome.is_err(), "{bug:?} is not caught");
    }
}

#[test]
fn follows_a_log_start_inside_a_batch_and_beyond_its_own_end() {
    let (mut sites, _) = unlinked(MIRROR);
    // The log is shorter than its high watermark while it restarts at the first batch.
    sites.cluster.allow_data_loss(TOPIC);
    produce_and_trim(&mut sites, 0, 2);
    sites.link(MIRROR, SOURCE, DISKLESS);
    wait_for_offsets(&mut sites, 2, 4);

    // The source overtakes the mirror, whose older records are in a segment by then.
    sites.set(MIRROR, "paused", "true");
    sites.cluster.run_for(Duration::from_secs(2));
    produce_and_trim(&mut sites, 1, 4);
    produce_and_trim(&mut sites, 2, 9);
    lose_leader(&mut sites, MIRROR);
    wait_for_offsets(&mut sites, 2, 4);
    sites.set(MIRROR, "paused", "false");
    wait_for_offsets(&mut sites, 9, 12);
    let note = sites.wait_for(MIRROR, TopicState::Following, |topic| topic.note);
    assert!(note.contains("deleted offsets 4 to 8"), "{note}");

    sites.cluster.isolate(SOURCE[0]);
    lose_leader(&mut sites, MIRROR);
    wait_for_offsets(&mut sites, 9, 12);
}

#[test]
fn is_held_when_its_source_loses_records_even_if_the_link_follows_losses() {
    let (mut sites, _) = linked(MIRROR);
    sites.set(MIRROR, "on.source.loss", "follow");
    sites.cluster.power_off(SOURCE[0]);
    let disk = sites.cluster.machine(SOURCE[0]).back_up_disk();
    sites.start_all();
    sites.produce(SOURCE, 1);
    sites.check(MIRROR);

    sites.cluster.power_off(SOURCE[0]);
    sites.cluster.machine(SOURCE[0]).restore_disk(&disk);
    sites.start_all();
    sites.wait_for(MIRROR, TopicState::Held, Some);
    lose_leader(&mut sites, MIRROR);
    sites.act(MIRROR, &LinkAction::Failover(topics()));
    sites.produce(MIRROR, 2);
    sites.check(MIRROR);
}

#[test]
fn bucket_outage_is_reported_and_commits_nothing() {
    let (mut sites, bucket) = linked(STANDALONE);
    bucket.inject(BucketFault::Down);
    sites.produce(SOURCE, 1);
    let status = sites.wait_for(STANDALONE, TopicState::Following, |topic| {
        let problem = topic.problem.as_ref()?;
        problem.contains("the bucket").then_some(topic)
    });
    assert_eq!(status.partitions[0].unwrap().end, 1);
    assert_eq!(status.settled_ends(), None);

    bucket.heal();
    sites.check(STANDALONE);
}

#[test]
fn compacted_topics_stay_local_and_a_bucket_is_required() {
    let (mut sites, _) = linked(MIRROR);
    sites.on(SOURCE, async |client, node| {
        let compact = [("cleanup.policy", "compact")];
        client
            .create_topic(node, "table", &[SOURCE], &compact)
            .await
    });
    sites
        .admin(SOURCE, async |client| {
            client.add_partitions(TOPIC, 3, false).await
        })
        .unwrap();
    sites.act(MIRROR, &LinkAction::Sync);

    let image = sites.cluster.image(MIRROR[0]).unwrap();
    let replicas = |name: &str| {
        let states = image.topic(name).unwrap().states.iter();
        Vec::from_iter(states.map(|state| state.replicas.len()))
    };
    assert_eq!(replicas(TOPIC), [1, 1, 1]);
    assert_eq!(replicas("table"), [3]);
    assert!(!image.topic("table").unwrap().config.remote_storage_enable);

    sites.link(SOURCE, MIRROR, &[]);
    let changed = sites.cluster.run(async |client| {
        client
            .alter_configs(SOURCE[0], (ResourceKind::LINK, LINK), DISKLESS)
            .await
    });
    assert!(changed.is_err(), "the source has no bucket");
}

#[test]
fn last_batch_is_compared_although_the_source_has_it_only_in_its_bucket() {
    let bucket = SimBucket::new(false);
    let mut sites = Sites::with_topic(1, [SOURCE, STANDALONE], DISKLESS, |cluster| {
        cluster.use_bucket(&bucket);
        cluster.config_mut(STANDALONE[0]).remote = None;
    });
    sites.produce(SOURCE, 0);
    sites.link(STANDALONE, SOURCE, &[]);
    sites.check(STANDALONE);

    // The record is uploaded in a segment, which the takeover after the restart does not download.
    sites.cluster.run_for(Duration::from_secs(2));
    bucket.inject(BucketFault::Slow(Duration::from_millis(100)));
    sites.restart_leader(SOURCE);
    sites.produce(SOURCE, 1);
    sites.check(STANDALONE);
    let status = sites.wait_for(STANDALONE, TopicState::Following, Some);
    assert_eq!(status.note, None);
}
