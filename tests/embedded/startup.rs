//! Measures the time to a usable broker. Asserts nothing about it.

use std::time::{Duration, Instant};

use tailwater::{Broker, Builder, Engine};
use tailwater_kit::scratch;

use crate::support::produce;

const RUNS: usize = 15;

/// Prints the times of the first broker in the process, and then the medians for each engine and
/// kind of storage.
pub(crate) fn measure() {
    println!(
        "{:<20}{:>12}{:>16}{:>12}",
        "", "start", "first produce", "shutdown"
    );
    print_row("first in process", time(Broker::builder().in_memory()));
    for engine in Engine::REAL {
        let builder = || Broker::builder().engine(engine);
        let in_memory = medians(|| time(builder().in_memory()));
        print_row(&format!("{}, in memory", engine.name()), in_memory);
        let on_disk = medians(|| time(builder().data_dir(scratch().path())));
        print_row(&format!("{}, on disk", engine.name()), on_disk);
    }
}

/// Returns the times to start, to connect, create a topic and get a record acknowledged, and to
/// shut down.
fn time(builder: Builder) -> [Duration; 3] {
    let began = Instant::now();
    let broker = builder.start().unwrap();
    let started = Instant::now();
    produce(&broker, "topic", 0, "value");
    let produced = Instant::now();
    broker.shutdown().unwrap();
    [started - began, produced - started, produced.elapsed()]
}

fn medians(run: impl Fn() -> [Duration; 3]) -> [Duration; 3] {
    let mut runs: Vec<_> = (0..RUNS).map(|_| run()).collect();
    [0, 1, 2].map(|step| {
        runs.sort_by_key(|run| run[step]);
        runs[RUNS / 2][step]
    })
}

fn print_row(name: &str, [start, produce, shutdown]: [Duration; 3]) {
    println!("{name:<20}{start:>12.1?}{produce:>16.1?}{shutdown:>12.1?}");
}
