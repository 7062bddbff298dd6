//! `tailwater-sim`: runs many histories in parallel, or replays one with a full trace.
#![allow(
    clippy::print_stdout,
    clippy::disallowed_methods,
    reason = "a command-line tool that prints, spawns threads and measures real time"
)]

mod cluster_runner;

use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use clap::Parser;
use tailwater_shards::mutant::Mutant;
use tailwater_sim::{
    CORRUPT_ONE_IN, Features, Options, Stats, TieringStats, run, run_history, shrink,
};

// This dependency only unifies the features of the others.
use workspace_hack as _;

/// Run deterministic simulation tests of the broker.
#[derive(Parser)]
struct Arguments {
    /// Simulate clusters of whole servers instead of one broker.
    #[arg(long)]
    cluster: bool,
    /// Run cluster histories for this many seconds; they start from a fresh seed unless --from is
    /// given.
    #[arg(
        long,
        value_name = "SECONDS",
        requires = "cluster",
        conflicts_with = "seeds"
    )]
    duration: Option<u64>,
    /// Number of histories to run.
    #[arg(long, default_value_t = 1000)]
    seeds: u64,
    /// The first seed; defaults to 0.
    #[arg(long)]
    from: Option<u64>,
    /// Replay one history and print it.
    #[arg(long)]
    seed: Option<u64>,
    /// Corrupt a file at one in this many restarts.
    #[arg(long, default_value_t = CORRUPT_ONE_IN, value_parser = clap::value_parser!(u64).range(1..))]
    corrupt_one_in: u64,
    /// Use tiered storage, with a faulty object store, in every history.
    #[arg(long)]
    tiered: bool,
    /// Use diskless topics, with a faulty object store, in every cluster history.
    #[arg(long, requires = "cluster")]
    diskless: bool,
    /// Enable the balancer in every cluster history.
    #[arg(long, requires = "cluster")]
    balanced: bool,
    /// Use encryption at rest in every history.
    #[arg(long)]
    encrypted: bool,
    /// Let each seed choose whether to use tiered storage, encryption and the balancer. Replay a
    /// seed with the same flags.
    #[arg(long)]
    mixed: bool,
    /// Enable the named deliberate bug (not in a release build).
    #[arg(long)]
    mutant: Option<String>,
    /// Number of histories to run in parallel; defaults to the number of CPUs.
    #[arg(long)]
    threads: Option<usize>,
    /// Stop after this many failures.
    #[arg(long, default_value_t = 1)]
    failures: usize,
    /// Print every event of each shrunk history, or the full report of each failed cluster history.
    #[arg(long)]
    show: bool,
}

impl Arguments {
    fn features(&self, seed: u64) -> Features {
        let chosen = Features::of_seed(seed);
        Features {
            is_diskless: self.diskless,
            is_balanced: self.balanced || self.mixed && chosen.is_balanced,
            is_tiered: self.tiered || self.diskless || self.mixed && chosen.is_tiered,
            is_encrypted: self.encrypted || self.mixed && chosen.is_encrypted,
        }
    }

    fn options(&self, seed: u64, mutant: Option<Mutant>) -> Options {
        Options {
            mutant,
            print: false,
            corrupt_one_in: self.corrupt_one_in,
            features: self.features(seed),
        }
    }

    fn threads(&self) -> usize {
        self.threads
            .unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from))
    }
}

#[derive(Default)]
struct Sums {
    histories: u64,
    counted: u64,
    operations: u64,
    ios: u64,
    cuts: u64,
    recoveries: u64,
    shard_moves: u64,
    with_unknown_loss: u64,
    tiering: TieringStats,
    failed: Vec<u64>,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let mutant = arguments.mutant.as_deref().map(|name| {
        Mutant::from_name(name).unwrap_or_else(|| panic!("unknown --mutant name: {name}"))
    });
    if arguments.cluster {
        return cluster_runner::main(&arguments, mutant);
    }
    if let Some(seed) = arguments.seed {
        let printed = Options {
            print: true,
            ..arguments.options(seed, mutant)
        };
        return match run(seed, &printed) {
            Ok(stats) => {
                println!("seed {seed} passed: {stats:?}");
                ExitCode::SUCCESS
            }
            Err(violation) => {
                println!("{violation}");
                ExitCode::FAILURE
            }
        };
    }
    let sums = run_all(&arguments, mutant);
    if sums.failed.is_empty() {
        return ExitCode::SUCCESS;
    }
    for seed in &sums.failed {
        let options = arguments.options(*seed, mutant);
        if let Some(shrunk) = shrink(*seed, &options) {
            println!("{}", shrunk.violation);
            println!(
                "shrunk from {} steps to {}:",
                shrunk.steps_before,
                shrunk.history.steps.len()
            );
            println!(
                "  {} shards, simulator seed {}",
                shrunk.history.shards, shrunk.history.seed
            );
            for step in &shrunk.history.steps {
                println!("  {:?}, then {} us", step.what, step.then_us);
            }
            if arguments.show {
                let printed = Options {
                    print: true,
                    ..options.clone()
                };
                // Ignore the result: it is the violation printed above.
                let _ = run_history(&shrunk.history, &printed);
            }
        }
    }
    ExitCode::FAILURE
}

fn run_all(arguments: &Arguments, mutant: Option<Mutant>) -> Sums {
    let began = Instant::now();
    let first = arguments.from.unwrap_or(0);
    let next = AtomicU64::new(first);
    let end = first + arguments.seeds;
    let sums = Mutex::new(Sums::default());
    std::thread::scope(|scope| {
        for _ in 0..arguments.threads() {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= end {
                        break;
                    }
                    let result = run(seed, &arguments.options(seed, mutant));
                    let mut sums = sums.lock().expect("the mutex is not poisoned");
                    match result {
                        Ok(stats) => sums.add(&stats),
                        Err(violation) => {
                            println!("{violation}");
                            sums.failed.push(seed);
                        }
                    }
                    sums.histories += 1;
                    if sums.histories.is_multiple_of(10_000) {
                        sums.print(began);
                    }
                    if sums.failed.len() >= arguments.failures {
                        break;
                    }
                }
            });
        }
    });
    let sums = sums.into_inner().expect("all threads have ended");
    sums.print(began);
    sums
}

fn print_tiering(stats: TieringStats) {
    if stats != TieringStats::default() {
        println!("{stats:?}");
    }
}

impl Sums {
    fn add(&mut self, stats: &Stats) {
        self.with_unknown_loss += u64::from(stats.unknown_loss_startups > 0);
        self.tiering += stats.tiering;
        if stats.counts() {
            self.counted += 1;
            self.operations += stats.operations;
            self.ios += stats.ios;
            self.cuts += stats.cuts;
            self.recoveries += stats.recoveries;
            self.shard_moves += stats.shard_moves;
        }
    }

    #[allow(clippy::cast_precision_loss, reason = "means")]
    fn print(&self, began: Instant) {
        let seconds = began.elapsed().as_secs_f64();
        let mean = |sum: u64| sum as f64 / self.counted.max(1) as f64;
        println!(
            "{} histories ({} large enough to count) in {seconds:.1} s, {:.0}/s; mean per history: {:.0} operations, {:.0} I/Os, {:.1} crashes, {:.1} recoveries, {:.1} moves between shards; {} had data loss of unknown extent, {} failed",
            self.histories,
            self.counted,
            self.histories as f64 / seconds,
            mean(self.operations),
            mean(self.ios),
            mean(self.cuts),
            mean(self.recoveries),
            mean(self.shard_moves),
            self.with_unknown_loss,
            self.failed.len()
        );
        print_tiering(self.tiering);
    }
}
