//! Tests of power loss at each point of a transaction commit, and of the number of writes that a
//! commit waits for.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sim::{IoKind, Matching};

use super::harness::SimMachine;
use super::high_watermark::log_ends;
use super::transactions::{Producer, committed, machine};

/// Cuts the power at a delay of `after` from sending EndTxn, and checks that the transaction ends
/// atomically after the restart. Returns whether EndTxn had been acknowledged.
fn cut(seed: u64, after: Duration) -> bool {
    let mut machine = machine(seed);
    let mut producer = Producer::new(&mut machine, "a");
    for partition in 0..4 {
        producer.produce(&mut machine, partition, "x");
    }
    let ending = producer.begin_end(&mut machine, true);
    machine.sim.run_for(after);
    let is_reported = ending.is_done();
    machine.restart_after_power_cut(if seed.is_multiple_of(3) { 3 } else { 2 });
    if !is_reported {
        // The commit may or may not be durable. A new producer with the same ID ends the
        // transaction either way.
        Producer::new(&mut machine, "a");
    }
    machine.sim.run_for(Duration::from_secs(1));
    let read: Vec<_> = (0..4)
        .map(|partition| committed(&mut machine, partition))
        .collect();
    assert!(
        read.iter().all(|(values, _)| *values == read[0].0),
        "all or none: {read:?}"
    );
    assert!(
        !is_reported || read[0].0 == ["x"],
        "an acknowledged commit was lost"
    );
    for (partition, (_, stable)) in (0..).zip(&read) {
        let end = machine.list_offset("t", partition, -1).unwrap().offset;
        assert_eq!(*stable, end, "a transaction is still open");
    }
    is_reported
}

#[test]
fn markers_are_written_after_crash_following_decision() {
    let reported = (0..40).filter(|at| cut(100 + at, Duration::from_micros(25 * at)));
    let reported = reported.count();
    assert!(
        (1..40).contains(&reported),
        "{reported} of 40 commits acknowledged: crash points must fall on both sides of the decision"
    );
}

/// Verifies that the power loss test detects a deliberately injected bug: writing transaction
/// markers before the decision is durable.
#[test]
fn markers_before_decision_mutant_is_detected() {
    mutant::set(Some(Mutant::MarkersBeforeDecision));
    let caught = (0..1_000).find(|seed| {
        let after = Duration::from_micros(60 + 10 * (seed % 20));
        catch_unwind(AssertUnwindSafe(|| cut(*seed, after))).is_err()
    });
    mutant::set(None);
    println!("seed {caught:?}");
    assert!(caught.is_some());
}

/// Each write takes one simulated second, so the elapsed seconds count sequential writes.
#[test]
fn end_txn_takes_one_write_and_is_visible_within_two() {
    let mut machine = machine(1);
    let mut producer = Producer::new(&mut machine, "a");
    for partition in 0..4 {
        producer.produce(&mut machine, partition, "x");
    }
    machine.sim.run_for(Duration::from_secs(5));
    machine
        .sim
        .faults()
        .slow(Matching::kind(IoKind::Write), 100, Duration::from_secs(1));
    let ending = producer.begin_end(&mut machine, true);
    let seen = [500, 1_000, 1_000].map(|ms| {
        machine.sim.run_for(Duration::from_millis(ms));
        let read = (0..4).filter(|partition| committed(&mut machine, *partition).0 == ["x"]);
        (ending.is_done(), read.count())
    });
    assert_eq!(
        seen,
        [(false, 0), (true, 2), (true, 4)],
        "two partitions share the coordinator's shard"
    );
}

/// Returns how many records of a transaction, and how many of its markers, are appended while the
/// coordinator's record that they depend on is still being written to its segment.
fn appends_before_bypassing_coordinator() -> (i64, i64) {
    let mut machine = machine(2);
    // The coordinator's records contain the ID, so they are large enough to bypass the WAL.
    let mut producer = Producer::new(&mut machine, &"a".repeat(30_000));
    let delay_next_record = |machine: &SimMachine| {
        let segment_write = Matching::kind(IoKind::Write).on(".log");
        let faults = machine.sim.faults();
        faults.slow(segment_write, 1, Duration::from_secs(1));
    };
    let appended = |machine: &mut SimMachine| -> i64 {
        machine.sim.run_for(Duration::from_millis(500));
        log_ends(machine).iter().sum()
    };
    let mut early_records = 0;
    for partition in 0..4 {
        delay_next_record(&machine);
        let producing = producer.begin_produce(&mut machine, partition, "x");
        early_records += appended(&mut machine) - i64::from(partition);
        machine.finish(producing).unwrap();
    }
    delay_next_record(&machine);
    let ending = producer.begin_end(&mut machine, true);
    let early_markers = appended(&mut machine) - 4;
    machine.finish(ending).unwrap();
    (early_records, early_markers)
}

#[test]
fn nothing_overtakes_a_coordinator_record_that_bypasses_the_wal() {
    assert_eq!(appends_before_bypassing_coordinator(), (0, 0));
    mutant::set(Some(Mutant::WalOrderTrustedWithBypass));
    let (records, markers) = appends_before_bypassing_coordinator();
    mutant::set(None);
    assert!(records + markers > 0, "the mutant must be detected");
}
