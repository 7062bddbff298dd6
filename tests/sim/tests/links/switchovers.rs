//! Random histories in which two sites switch over and back, with failures during and between the
//! steps. Every replica of both must have each committed record once, and the group's offset must
//! move with the topic.

use std::time::Duration;

use tailwater_metadata::config::ResourceKind;
use tailwater_metadata::link::{ACTION_CONFIG, LinkAction, TopicState};
use tailwater_shards::random_u64;
use tailwater_sim::SimBucket;

use crate::histories::seeds;
use crate::model::below;
use crate::sites::{DISKLESS, LINK, Site, Sites, topics};

pub const LAYOUTS: [[Site; 2]; 4] = [
    [&[1, 2, 3], &[4, 5, 6]],
    [&[1], &[2, 3, 4]],
    [&[1], &[2]],
    [&[1, 2, 3], &[4]],
];

pub fn random(sites: &mut Sites, bound: usize) -> usize {
    sites.cluster.sim.run(async move { below(bound) })
}

/// Sometimes fails a node. It is still recovering when this returns.
fn disturb(sites: &mut Sites) {
    let nodes = sites.cluster.node_ids().len();
    let node = 1 + random(sites, nodes) as i32;
    match random(sites, 8) {
        0 => sites.cluster.kill(node),
        1 => sites.cluster.power_off(node),
        2 => sites.cluster.isolate(node),
        3 => sites.cluster.reset_connections(node),
        _ => return,
    }
    let outage_ms = 4 << random(sites, 11);
    sites.cluster.run_for(Duration::from_millis(outage_ms));
    sites.cluster.heal();
    sites.cluster.start_all();
}

/// Runs an action while a node may fail, and then repeats it.
fn act(sites: &mut Sites, site: Site, action: &LinkAction) {
    let node = site[random(sites, site.len())];
    let json = serde_json::to_string(action).unwrap();
    let first = sites.cluster.spawn(async move |client| {
        client
            .alter_configs(node, (ResourceKind::LINK, LINK), &[(ACTION_CONFIG, &json)])
            .await
    });
    let delay_us = 100 << random(sites, 9);
    sites.cluster.run_for(Duration::from_micros(delay_us));
    disturb(sites);
    _ = sites.cluster.join(&first);
    sites.act(site, action);
}

/// Waits until the group's offset is committed on `site`, as the command does. A plain sync leaves
/// it pending while a mirror has no leader.
fn sync_for_switchover(sites: &mut Sites, site: Site) {
    sites.on(site, async |client, node| {
        let sync = LinkAction::ResumableSync {
            id: random_u64(),
            switching: topics(),
        };
        let json = serde_json::to_string(&sync).unwrap();
        client
            .alter_configs(node, (ResourceKind::LINK, LINK), &[(ACTION_CONFIG, &json)])
            .await
    });
}

fn write_and_switch(sites: &mut Sites, old: Site, new: Site) {
    let mut offset = 0;
    // Each site uses the same producer IDs and sequences.
    for number in 0..3 {
        disturb(sites);
        offset = sites.produce(old, number);
    }
    let transaction = sites.begin(old, "writer");
    let commits = random(sites, 2) == 0;
    sites.send(old, &transaction, 0, "before");
    sites.act(old, &LinkAction::Freeze(topics()));
    sites.send(old, &transaction, 1, "after");
    sites.end(old, transaction, commits);
    sites.expected.extend(
        ["before", "after"]
            .map(str::to_owned)
            .into_iter()
            .filter(|_| commits),
    );
    act(sites, old, &LinkAction::Freeze(topics()));
    let ends = sites.wait_for(old, TopicState::Frozen, |topic| topic.settled_ends());
    disturb(sites);
    sites.wait_for(new, TopicState::Following, |topic| {
        topic.settled_ends().filter(|settled| *settled == ends)
    });
    sites.commit(old, offset);
    act(sites, new, &LinkAction::Sync);
    sync_for_switchover(sites, new);
    assert_eq!(
        sites.committed(new),
        offset,
        "seed {}",
        sites.cluster.sim.seed()
    );
    let mirror = sites.wait_for(new, TopicState::Following, Some);
    act(
        sites,
        new,
        &LinkAction::PromoteIf(vec![mirror.precondition()]),
    );
    disturb(sites);
    let reversal = sites.reversal(old, new);
    act(sites, old, &reversal);
}

fn switch_there_and_back(sites: &mut Sites, a: Site, b: Site) {
    for (old, new) in [(a, b), (b, a), (a, b)] {
        write_and_switch(sites, old, new);
    }
    sites.produce(b, 0);
    sites.check(a);
    sites.check(b);
}

#[test]
fn switching_there_and_back_keeps_every_record_once() {
    for seed in seeds(4) {
        let [a, b] = LAYOUTS[seed as usize % LAYOUTS.len()];
        let mut sites = Sites::new(seed, [a, b], |_| {});
        let round_trip_ms = [1, 60, 250][random(&mut sites, 3)];
        sites.set_round_trip(a, b, Duration::from_millis(round_trip_ms));
        let idle_groups = random(&mut sites, 300);
        sites.commit_many(a, idle_groups, &topics(), 0);
        sites.link(b, a, &[]);
        sites.link(a, b, &[]);
        switch_there_and_back(&mut sites, a, b);
    }
}

#[test]
fn diskless_topics_switch_there_and_back() {
    const MODES: [[&[(&str, &str)]; 2]; 3] =
        [[DISKLESS, DISKLESS], [DISKLESS, &[]], [&[], DISKLESS]];
    for seed in seeds(4) {
        let [a, b] = LAYOUTS[seed as usize % LAYOUTS.len()];
        let [original, mirror] = MODES[seed as usize % MODES.len()];

        // Each site has its own bucket.
        let mut sites = Sites::with_topic(seed, [a, b], original, |cluster| {
            cluster.use_bucket(&SimBucket::new(false));
            let other = SimBucket::new(false).config(50);
            for node in a {
                cluster.config_mut(*node).remote = Some(other.clone());
            }
        });
        sites.link(b, a, mirror);
        sites.link(a, b, &[]);
        switch_there_and_back(&mut sites, a, b);
        assert_eq!(sites.is_diskless(a), original == DISKLESS);
        assert_eq!(sites.is_diskless(b), mirror == DISKLESS);
    }
}
