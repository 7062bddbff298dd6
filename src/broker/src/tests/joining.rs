//! A partition takes a transaction's records only when the coordinator cannot forget the partition any more.

use super::harness::SECOND;
use super::transactions::{Producer, machine};
use crate::transaction::State;
use tailwater_shards::planted::{self, Planted};
use tailwater_shards::sim::{IoKind, Matching};

/// Whether a transaction is open after a power cut right behind its first acknowledgement, with shard 0 slow to write.
fn is_remembered(seed: u64, id: &str, partition: i32) -> bool {
    let mut machine = machine(seed);
    let mut producer = Producer::new(&mut machine, id);
    let write = Matching::kind(IoKind::Write).on("-00000-");
    machine.sim.faults().slow(write, 1, SECOND / 2);
    producer.produce(&mut machine, partition, "x");
    machine.restart_after_power_cut(2);
    producer.state(&mut machine) == State::Ongoing
}

#[test]
fn a_coordinator_remembers_the_transaction_of_each_acknowledged_record() {
    // Coordinator and partition lie on either shard.
    let always = || {
        (0..8).all(|seed| {
            ["a", "b"]
                .iter()
                .all(|id| (0..2).all(|partition| is_remembered(seed, id, partition)))
        })
    };
    assert!(always());
    planted::set(Some(Planted::AppendedBeforeJoined));
    assert!(!always(), "the check can fail");
    planted::set(None);
}
