//! The shard balancer with real measurements: from the request path to the topic's placement.

use std::time::Duration;

use tailwater_metadata::{PlacementReason, Topic};
use tailwater_shards::sim::work_for;
use tailwater_shards::{now, sleep};

use super::harness::{SimMachine, batch, produce_request};

const PARTITIONS: i32 = 4;

fn topic(machine: &mut SimMachine) -> Topic {
    machine.on(0, async |broker| {
        Topic::clone(broker.image().topic("t").unwrap())
    })
}

/// Produces to all partitions for `seconds` through `shard`, which is busy for `busy_ms` of every
/// 10 ms.
fn produce_for(machine: &mut SimMachine, shard: u16, seconds: u64, busy_ms: u64) {
    machine.on(shard, async move |broker| {
        let target = broker.image().resolve_name("t");
        let end = now() + Duration::from_secs(seconds);
        while now() < end {
            let batches = (0..PARTITIONS).map(|partition| (partition, batch(&["a"])));
            produce_request(target, 0, batches.collect())
                .send(&broker)
                .await;
            work_for(Duration::from_millis(busy_ms));
            sleep(Duration::from_millis(10 - busy_ms)).await;
        }
    });
}

#[test]
fn topic_widens_when_its_shard_is_saturated_and_narrows_on_an_idle_broker() {
    let mut machine = SimMachine::with(1, 4, &[("log.shard.width", "0")]);
    machine.create("other", 1, &[]);
    machine.create("t", PARTITIONS, &[]);
    let shard = topic(&mut machine).placed_shard(0, 4, 4).0;

    produce_for(&mut machine, shard, 5, 5);
    assert_eq!(topic(&mut machine).placement.width, 1);

    // The one connection remains the bottleneck, so the topic widens only once.
    produce_for(&mut machine, shard, 10, 9);
    let widened = topic(&mut machine);
    assert_eq!(widened.placement.width, 2);
    let PlacementReason::Widened(saturation) = widened.placement_cause.reason else {
        panic!("unexpected cause {:?}", widened.placement_cause);
    };
    assert_eq!(saturation.shard, shard);

    // A restart does not keep the topic wide, although no traffic follows.
    machine.restart_cleanly(4);
    machine.on(0, async |_| sleep(Duration::from_secs(100)).await);
    assert_eq!(topic(&mut machine).placement.width, 2);
    machine.on(0, async |_| sleep(Duration::from_secs(100)).await);
    assert_eq!(topic(&mut machine).placement.width, 1);
}
