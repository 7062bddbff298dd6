//! Outages of the bucket that affect one node or all.

use std::cell::RefCell;
use std::rc::Rc;

use tailwater_metadata::config::BrokerProblem::{self, BucketFailing, JournalStalled};
use tailwater_shards::spawn;

use super::*;
use crate::fixture::{B, C};

fn problems(tiered: &mut Tiered, node: i32) -> Vec<BrokerProblem> {
    let found = Rc::new(RefCell::new(None));
    tiered.for_each_broker(node, |broker| {
        let broker = broker.clone();
        let found = Rc::clone(&found);
        spawn("problems", async move {
            found.replace(Some(broker.problems().await))
        })
        .detach();
    });
    tiered.wait_for("the problems", |_| found.borrow().is_some());
    found.take().unwrap()
}

fn leader_epoch(tiered: &Tiered) -> i32 {
    tiered.partition_state(TOPIC, 0).unwrap().leader_epoch
}

#[test]
fn partitions_move_once_to_the_only_broker_that_reaches_the_bucket() {
    let (mut tiered, stores) = cluster();
    let epoch = leader_epoch(&tiered);
    stores[&A].hold("", 0);
    stores[&B].hold("", 0);
    stores[&1].deny(vec![String::new()]);
    assert!(tiered.send(A, -1, "never stored").is_err());
    assert_eq!(tiered.wait_for_leader(TOPIC, 0, &[A]), C);
    tiered.write();
    assert_eq!(problems(&mut tiered, A), [BucketFailing]);

    tiered.create_topic("new", &[&[A]], &[DISKLESS]);
    assert_eq!(tiered.produce("new", 0, "record"), 0);
    let back = tiered.run(async |client| client.reassign(C, PARTITION, Some(&[A])).await);
    assert!(back.is_err());
    assert_eq!(leader_epoch(&tiered), epoch + 1);

    stores[&A].release();
    tiered.reassign(TOPIC, 0, &[A]);
    tiered.wait_for_leader(TOPIC, 0, &[C]);
    tiered.write();
    tiered.check_log();
}

#[test]
fn outage_of_all_nodes_moves_nothing_and_keeps_cached_records_readable() {
    let (mut tiered, stores) = cluster();
    let epoch = leader_epoch(&tiered);
    for store in stores.values() {
        store.deny(vec![String::new()]);
    }
    assert!(tiered.send(A, -1, "delayed").is_err());
    tiered.run_for(ms(15_000));
    assert_eq!(problems(&mut tiered, A), [BucketFailing, JournalStalled]);
    tiered.check_log();

    // The leader is the last to regain access.
    for node in [1, B, C] {
        stores[&node].deny(Vec::new());
    }
    tiered.run_for(ms(3_000));
    stores[&A].deny(Vec::new());
    tiered.run_for(ms(6_000));
    tiered.written.push((1, "delayed".to_owned()));
    tiered.write();
    tiered.check_log();
    assert_eq!(leader_epoch(&tiered), epoch);
}
