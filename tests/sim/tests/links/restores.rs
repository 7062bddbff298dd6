//! The status of links whose two sides disagree about which of them is writable.

use std::time::Duration;

use tailwater_metadata::link::{LinkAction, TopicState};

use crate::sites::{Site, Sites, TOPIC, topics};

const STANDALONE: Site = &[1];
const CLUSTER: Site = &[2, 3, 4];

/// Returns sites with links in both directions, and one record.
fn linked(source: Site, mirror: Site) -> Sites {
    let mut sites = Sites::new(1, [source, mirror], |_| {});
    sites.produce(source, 0);
    sites.link(mirror, source, &[]);
    sites.link(source, mirror, &[]);
    sites.check(mirror);
    sites
}

fn switch_over(sites: &mut Sites, old: Site, new: Site) {
    sites.act(old, &LinkAction::Freeze(topics()));
    sites.wait_for(old, TopicState::Frozen, |topic| topic.settled_ends());
    sites.act(new, &LinkAction::Promote(topics()));
    let reversal = sites.reversal(old, new);
    sites.act(new, &LinkAction::Sync);
    assert_eq!(sites.wait_for(new, TopicState::Promoted, Some).note, None);
    sites.act(old, &reversal);
    assert_no_warning(sites, new);
}

fn assert_no_warning(sites: &mut Sites, site: Site) {
    sites.cluster.run_for(Duration::from_secs(5));
    sites.act(site, &LinkAction::Sync);
    assert_eq!(sites.wait_for(site, TopicState::Promoted, Some).note, None);
}

/// Switches over, and returns the standalone broker to its state before that.
fn switch_over_and_restore(old: Site, new: Site) -> Sites {
    let mut sites = linked(old, new);
    let node = STANDALONE[0];
    sites.cluster.power_off(node);
    let disk = sites.cluster.machine(node).back_up_disk();
    sites.start_all();
    switch_over(&mut sites, old, new);
    sites.cluster.power_off(node);
    sites.cluster.machine(node).restore_disk(&disk);
    sites.start_all();
    sites
}

#[test]
fn restored_source_is_reported_before_it_has_new_records() {
    let mut sites = switch_over_and_restore(STANDALONE, CLUSTER);
    let note = sites.wait_for(CLUSTER, TopicState::Promoted, |it| it.note);
    assert!(note.contains("the source does not mirror"), "{note}");
}

#[test]
fn restored_destination_is_reported_on_both_sides_until_a_failover() {
    let mut sites = switch_over_and_restore(CLUSTER, STANDALONE);
    for site in [CLUSTER, STANDALONE] {
        sites.wait_for(site, TopicState::Following, |it| {
            it.problem.filter(|it| it.contains("neither is writable"))
        });
    }
    sites.act(STANDALONE, &LinkAction::Failover(topics()));
    sites.produce(STANDALONE, 1);
    sites.check(CLUSTER);
}

#[test]
fn source_of_a_failover_is_reported_only_once_it_has_new_records() {
    for (source, mirror) in [(STANDALONE, CLUSTER), (CLUSTER, STANDALONE)] {
        let mut sites = linked(source, mirror);
        sites.act(mirror, &LinkAction::Failover(topics()));
        sites.wait_for(mirror, TopicState::Promoted, Some);
        sites.restart_leader(mirror);
        assert_no_warning(&mut sites, mirror);
        sites.produce(source, 1);
        let note = sites.wait_for(mirror, TopicState::Promoted, |it| it.note);
        assert!(note.contains("the source has later records"), "{note}");
    }
}

#[test]
fn records_in_a_recreated_source_are_reported() {
    let mut sites = linked(STANDALONE, CLUSTER);
    sites.set(STANDALONE, "paused", "true");
    sites.act(CLUSTER, &LinkAction::Failover(topics()));
    sites.on(STANDALONE, async |client, node| {
        client.delete_topic(node, TOPIC).await
    });
    sites.on(STANDALONE, async |client, node| {
        client.create_topic(node, TOPIC, &[STANDALONE], &[]).await
    });
    sites.produce(STANDALONE, 1);
    let note = sites.wait_for(CLUSTER, TopicState::Promoted, |it| it.note);
    assert!(note.contains("the source has later records"), "{note}");
}
