//! The simulated throughput of one topic with default settings, when each request costs CPU time
//! (docs/scaling.md).

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use tailwater_shards::{Counter, counters, shard};

use super::harness::{SECOND, SimMachine, batch, produce_request};

/// The CPU time of a request on its partition's shard. It is far above a real one, so that few
/// requests saturate 32 shards. The queues are correspondingly long, which slows the ramp-up.
const APPEND_COST: Duration = Duration::from_micros(2_500);
/// The CPU time of every poll of a task. It makes messages between shards, WAL writes, moves and
/// the work of shard 0 count too.
const POLL_COST: Duration = Duration::from_micros(20);

const PARTITIONS: i32 = 64;
/// The number of producers for each shard while the topic widens. Each has one request in flight.
const PRODUCERS_PER_SHARD: u16 = 4;
/// The number of further producers for each shard during the measurement. A request that crosses
/// shards waits for two busy shards, so the first producers alone would leave the shards idle for
/// a quarter of the time.
const ADDED_PRODUCERS_PER_SHARD: u16 = 12;

/// The time for which the topic may widen, and the time for which it is then measured.
const RAMP_UP_SECONDS: u32 = 32;
const MEASURED_SECONDS: u32 = 3;

/// The result of a benchmark, after its ramp-up.
#[derive(Debug)]
struct Measurement {
    requests: u64,
    moves: u64,
}

/// Makes each poll cost [`POLL_COST`], and [`APPEND_COST`] for each record that it has appended.
fn charge_for_cpu(machine: &mut SimMachine, shards: u16) {
    let brokers: Vec<_> = (0..shards)
        .map(|index| machine.on(index, |broker| async move { broker.downgrade() }))
        .collect();
    let topic = machine.on(
        0,
        |broker| async move { broker.image().topic("t").unwrap().id },
    );

    let mut charged_records = vec![0; brokers.len()];
    machine.sim.set_poll_cost(move || {
        let index = usize::from(shard().0);
        let broker = brokers[index].upgrade().unwrap();
        let traffic = broker.inner.traffic.of(topic).unwrap_or_default();
        let charged = std::mem::replace(&mut charged_records[index], traffic.records_in);
        POLL_COST + APPEND_COST * u32::try_from(traffic.records_in - charged).unwrap()
    });
}

/// Starts `per_shard` producers on each shard. Each writes to one partition, which another shard
/// usually owns, and counts its requests in `acknowledged`.
fn start_producers(
    machine: &mut SimMachine,
    shards: u16,
    per_shard: u16,
    acknowledged: &Rc<Cell<u64>>,
) {
    for producer in 0..shards * per_shard {
        let acknowledged = Rc::clone(acknowledged);
        machine.begin::<(), _>(producer / per_shard, move |broker| async move {
            let topic = broker.image().resolve_name("t");
            let records = batch(&["a"]);
            let partition = i32::from(producer) % PARTITIONS;
            loop {
                let mut request = produce_request(topic, -1, vec![(partition, records.clone())]);
                request.params.timeout = 30 * SECOND;
                request.send(&broker).await.remove(0).unwrap();
                acknowledged.update(|count| count + 1);
            }
        });
    }
}

fn run_benchmark(shards: u16) -> Measurement {
    let mut machine = SimMachine::with(1, shards, &[("log.shard.width", "0")]);
    machine.create("t", PARTITIONS, &[]);
    let counters = machine.on(0, |_| async { counters() });

    // The check of all shards' invariants after every step would take most of the test's time.
    machine.sim.on_step(|_| {});
    charge_for_cpu(&mut machine, shards);
    let acknowledged = Rc::default();
    start_producers(&mut machine, shards, PRODUCERS_PER_SHARD, &acknowledged);
    machine.sim.run_for(RAMP_UP_SECONDS * SECOND);
    start_producers(
        &mut machine,
        shards,
        ADDED_PRODUCERS_PER_SHARD,
        &acknowledged,
    );
    machine.sim.run_for(SECOND / 2);

    let requests_before = acknowledged.get();
    let moves_before = counters.total(Counter::PartitionMoves);
    machine.sim.run_for(MEASURED_SECONDS * SECOND);
    Measurement {
        requests: acknowledged.get() - requests_before,
        moves: counters.total(Counter::PartitionMoves) - moves_before,
    }
}

#[test]
#[ignore = "long without optimization; .ci/full runs it"]
fn one_topic_widens_until_its_throughput_is_nearly_linear_in_the_shards() {
    let one_shard = run_benchmark(1);
    let many_shards = run_benchmark(32);
    println!("1 shard: {one_shard:?}; 32 shards: {many_shards:?}");

    assert!(one_shard.requests > 0);
    assert!(
        10 * many_shards.requests >= 8 * 32 * one_shard.requests,
        "{many_shards:?} is less than 0.8 of 32 times {one_shard:?}"
    );
    assert_eq!(many_shards.moves, 0, "the topic keeps moving");
}
