//! Mirrored partitions move between shards (docs/scaling.md).

use std::time::Duration;

use tailwater_metadata::link::{LinkAction, TopicState};
use tailwater_sim::cluster::{FetchFrom, Isolation, Leader};

use crate::sites::*;

const SOURCE: Site = &[1];

/// Starts sites whose nodes each have two shards, between which topics can be moved.
fn start(mirror: Site) -> Sites {
    Sites::new(1, [SOURCE, mirror], |cluster| {
        for node in cluster.node_ids() {
            let config = cluster.config_mut(node);
            config.cpus = vec![0, 1];
            let width = "log.shard.width".to_owned();
            config.broker.insert(width, "0".to_owned());
        }
    })
}

/// Waits until the source has responded for all partitions.
fn wait_until_following(sites: &mut Sites, mirror: Site) {
    sites.wait_for(mirror, TopicState::Following, |topic| {
        let mut partitions = topic.partitions.iter();
        let has_lags = partitions.all(|status| status.is_some_and(|of| of.source_end.is_some()));
        (has_lags && topic.problem.is_none()).then_some(())
    });
}

#[test]
fn mirroring_continues_without_problems_in_the_status() {
    for mirror in [&[2][..], &[2, 3, 4]] {
        let mut sites = start(mirror);
        sites.link(mirror, SOURCE, &[]);
        wait_until_following(&mut sites, mirror);

        let pause = Duration::from_millis(230);
        let _moves = sites.cluster.keep_moving(mirror[0], TOPIC, pause);
        let mut number = 0;
        while sites.cluster.shard_moves(mirror[0]) < 20 {
            sites.produce(SOURCE, number);
            number += 1;

            let status = sites.wait_for_link(mirror, Some);
            let topic = status.topic(TOPIC).unwrap();
            assert_eq!((&status.problem, &topic.problem), (&None, &None));
            for partition in &topic.partitions {
                assert!(partition.unwrap().source_end.is_some());
            }
        }
        sites.check(mirror);
    }
}

#[test]
fn lagging_compacted_mirror_gets_no_warning_from_a_move() {
    let mirror: Site = &[2];
    let mut sites = start(mirror);
    sites.on(SOURCE, async |client, node| {
        let configs = [
            ("cleanup.policy", "compact"),
            ("segment.ms", "100"),
            ("min.cleanable.dirty.ratio", "0"),
        ];
        client.alter_topic(node, TOPIC, &configs).await
    });
    sites.produce(SOURCE, 0);
    sites.link(mirror, SOURCE, &[]);
    sites.check(mirror);

    // The source compacts records that the mirror lacks. It does so 15 s after its startup, and a
    // pause of that length would be a reason for the warning.
    let until_pause = Duration::from_secs(10).saturating_sub(sites.cluster.elapsed());
    sites.cluster.run_for(until_pause);
    sites.set(mirror, "paused", "true");
    for number in 1..5 {
        sites.produce(SOURCE, number);
        sites.cluster.run_for(Duration::from_millis(500));
    }
    sites.cluster.run_for(Duration::from_secs(6));
    let retained = sites.cluster.run(async |client| {
        let leader = Leader { node: 1, epoch: -1 };
        let isolation = Isolation::ReadUncommitted;
        let from = FetchFrom::new(1, isolation);
        client.fetch(leader, PARTITION, from).await.unwrap().records
    });
    assert!(retained[0].offset > 1, "the source has compacted");

    sites.cluster.move_to_other_shard(mirror[0], TOPIC);
    sites.set(mirror, "paused", "false");
    let note = sites.wait_for(mirror, TopicState::Following, |topic| {
        let has_all = topic.partitions[0].is_some_and(|status| status.end == 5);
        has_all.then_some(topic.note)
    });
    assert_eq!(note, None);
}

#[test]
fn switchover_completes_during_moves() {
    for new in [&[2][..], &[2, 3, 4]] {
        let mut sites = start(new);
        sites.link(new, SOURCE, &[]);
        sites.link(SOURCE, new, &[]);
        wait_until_following(&mut sites, new);
        let pause = Duration::from_millis(310);
        let _old_moves = sites.cluster.keep_moving(SOURCE[0], TOPIC, pause);
        let _new_moves = sites.cluster.keep_moving(new[0], TOPIC, pause);

        sites.produce(SOURCE, 0);
        sites.act(SOURCE, &LinkAction::Freeze(topics()));
        let ends = sites.wait_for(SOURCE, TopicState::Frozen, |topic| topic.settled_ends());
        let mirror = sites.wait_for(new, TopicState::Following, |topic| {
            (topic.settled_ends()? == ends).then_some(topic)
        });
        sites.act(new, &LinkAction::PromoteIf(vec![mirror.precondition()]));
        let reversal = sites.reversal(SOURCE, new);
        sites.act(SOURCE, &reversal);

        sites.produce(new, 0);
        sites.check(SOURCE);
        sites.check(new);
        assert!(sites.cluster.shard_moves(new[0]) > 0);
    }
}

#[test]
fn failover_at_any_point_of_a_move_aborts_the_open_transaction() {
    let mirror: Site = &[2];
    for step in 0..12 {
        let mut sites = start(mirror);
        sites.produce(SOURCE, 0);
        let transaction = sites.begin(SOURCE, "writer");
        sites.send(SOURCE, &transaction, 0, "open");
        sites.link(mirror, SOURCE, &[]);
        sites.wait_for(mirror, TopicState::Following, |topic| {
            topic.partitions[0].filter(|status| status.end == 2)
        });

        sites.cluster.request_shard_move(mirror[0], TOPIC);
        sites.cluster.run_for(Duration::from_micros(step * 700));
        sites.act(mirror, &LinkAction::Failover(topics()));
        assert_eq!(sites.produce(mirror, 1), 3, "step {step}");
        sites.check(mirror);
    }
}
