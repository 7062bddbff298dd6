//! A partition accepts transactional records only once its addition to the transaction is durable.

use super::harness::SECOND;
use super::transactions::{Producer, machine};
use crate::transaction::State;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sim::{IoKind, Matching};

/// Cuts the power right after a transaction's first produce is acknowledged, with slow writes on
/// shard 0. Returns whether the coordinator still has the transaction open after the restart.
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
fn coordinator_recovers_transaction_of_every_acknowledged_record() {
    // Cover every placement of coordinator and partition on the two shards.
    let always = || {
        (0..8).all(|seed| {
            ["a", "b"]
                .iter()
                .all(|id| (0..2).all(|partition| is_remembered(seed, id, partition)))
        })
    };
    assert!(always());
    mutant::set(Some(Mutant::AppendedBeforeAddPartitions));
    assert!(!always(), "the mutant must be detected");
    mutant::set(None);
}
