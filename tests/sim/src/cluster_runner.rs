//! `tailwater-sim --cluster`: runs cluster histories in parallel, or replays one.

use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use tailwater_shards::mutant::Mutant;
use tailwater_sim::TieringStats;
use tailwater_sim::cluster::run_history;

use crate::{Arguments, print_tiering};

#[derive(Default)]
struct Sums {
    passed: u64,
    operations: u64,
    faults: u64,
    leader_changes: u64,
    balancer_moves: u64,
    shard_moves: u64,
    elapsed: Duration,
    tiering: TieringStats,
    failed: Vec<u64>,
}

pub(crate) fn main(arguments: &Arguments, mutant: Option<Mutant>) -> ExitCode {
    // A violation is a panic, whose message is printed as the report.
    if std::env::var_os("RUST_BACKTRACE").is_none() {
        std::panic::set_hook(Box::new(|panic| {
            if !panic
                .payload_as_str()
                .is_some_and(|text| text.contains(" seed "))
            {
                println!("{panic}");
            }
        }));
    }
    let passed = match arguments.seed {
        Some(seed) => run_history(seed, arguments.features(seed), mutant)
            .inspect(|stats| println!("cluster seed {seed} passed: {stats:?}"))
            .inspect_err(|report| println!("{report}"))
            .is_ok(),
        None => run_all(arguments, mutant),
    };
    if passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Returns a seed that no earlier run has reached.
fn fresh_seed() -> u64 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .map_or(0, |since| since.as_secs() * 1_000)
}

fn run_all(arguments: &Arguments, mutant: Option<Mutant>) -> bool {
    let began = Instant::now();
    let first = arguments
        .from
        .or_else(|| arguments.duration.map(|_| fresh_seed()))
        .unwrap_or(0);
    let is_due = |seed: u64| match arguments.duration {
        Some(seconds) => began.elapsed().as_secs() < seconds,
        None => seed - first < arguments.seeds,
    };
    let next = AtomicU64::new(first);
    let sums = Mutex::new(Sums::default());
    let lock = || sums.lock().expect("the mutex is not poisoned");
    let work = || {
        while lock().failed.len() < arguments.failures {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if !is_due(seed) {
                return;
            }
            // A history can take minutes, and one that hangs must be found by its seed.
            println!(
                "cluster seed {seed} started at {} s",
                began.elapsed().as_secs()
            );
            let result = run_history(seed, arguments.features(seed), mutant);
            let mut sums = lock();
            match result {
                Ok(stats) => {
                    sums.passed += 1;
                    sums.tiering += stats.tiering;
                    sums.operations += stats.operations;
                    sums.faults += stats.faults;
                    sums.leader_changes += stats.leader_changes;
                    sums.balancer_moves += stats.balancer_moves;
                    sums.shard_moves += stats.shard_moves;
                    sums.elapsed += stats.elapsed;
                }
                Err(report) => {
                    let summary = report.split("\nevents:").next().filter(|_| !arguments.show);
                    println!("{}", summary.unwrap_or(&report));
                    sums.failed.push(seed);
                }
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..arguments.threads() {
            scope.spawn(work);
        }
    });
    let sums = lock();
    println!(
        "{} cluster histories from seed {first} passed in {:.0} s, with {} operations, {} faults, {} leader changes, {} balancer moves, {} moves between shards and {} s of virtual time; {} failed: {:?}",
        sums.passed,
        began.elapsed().as_secs_f64(),
        sums.operations,
        sums.faults,
        sums.leader_changes,
        sums.balancer_moves,
        sums.shard_moves,
        sums.elapsed.as_secs(),
        sums.failed.len(),
        sums.failed
    );
    print_tiering(sums.tiering);
    sums.failed.is_empty()
}
