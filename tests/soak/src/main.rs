//! Soak test of the broker binary. A well-behaved client measures its latency, first alone and then while hostile
//! connections load the broker. No acknowledged record may be lost or reordered, and the broker's memory must stay
//! within its limit. The client's latency is also checked against a concurrent fsync baseline, as docs/guarantees.md
//! specifies.
//!
//! `tests/soak/run` builds the prerequisites and runs this program.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::print_stdout,
    clippy::print_stderr
)]

mod broker;
mod crowd;
mod frames;
mod kinds;
mod processors;
mod reference;
mod report;
mod scheduler;
mod stall;
mod times;
mod witness;

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clap::Parser;
use rustix::process::{Resource, getrlimit, setrlimit};

use broker::Broker;
use crowd::{Crowd, Doors};
use processors::Processors;
use reference::Reference;
use report::{Judged, Phase};
use stall::Watch;
use witness::Witness;

/// Soak-test the broker with hostile connections.
#[derive(Parser)]
struct Cli {
    /// Duration of each phase (without and with hostile load), in seconds.
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Total number of concurrent hostile connections.
    #[arg(long, default_value_t = 2000)]
    connections: usize,
    /// The broker's `--memory`, in MiB.
    #[arg(long, default_value_t = 128)]
    memory: u64,
    /// The broker's `--latency-target`. Empty disables it; the hostile connections' cold reads then delay every fsync.
    #[arg(long, default_value = "5ms")]
    latency_target: String,
    /// Run only the hostile behaviors whose name contains this text.
    #[arg(long, default_value = "")]
    only: String,
    /// Run two shards, the client and the hostile load on all CPUs, instead of reserving half of the CPUs for the
    /// broker. Latency is then reported, but fails the test only above ten seconds.
    #[arg(long)]
    same_processors: bool,
    /// Parent directory for the broker's data.
    #[arg(long)]
    dir: Option<PathBuf>,
}

/// An error message.
type Failure = String;

fn main() -> ExitCode {
    match run(&Cli::parse()) {
        Ok(()) => {
            println!("passed");
            ExitCode::SUCCESS
        }
        Err(failure) => {
            println!("FAILED: {failure}");
            ExitCode::FAILURE
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn said(what: &'static str) -> impl Fn(io::Error) -> Failure {
    move |error| format!("{what}: {error}")
}

/// Returns the broker's flags: one shard per reserved CPU, or two shards if all CPUs are shared.
fn flags(cli: &Cli, processors: Option<&Processors>) -> Vec<String> {
    let mut flags = match processors {
        Some(processors) => processors.shards().to_vec(),
        None => vec!["--shards=2".to_owned()],
    };
    flags.push(format!("--memory={}MiB", cli.memory));
    if !cli.latency_target.is_empty() {
        flags.push(format!("--latency-target={}", cli.latency_target));
    }
    flags
}

fn run(cli: &Cli) -> Result<(), Failure> {
    raise_open_files();
    let parent = cli.dir.clone().unwrap_or_else(std::env::temp_dir);
    let scratch = tempfile::tempdir_in(parent).map_err(said("creating a scratch directory"))?;
    let processors = match cli.same_processors {
        true => None,
        false => Some(Processors::divide()?),
    };
    let broker = Broker::start(scratch.path(), &flags(cli, processors.as_ref()))?;
    if let Some(processors) = &processors {
        processors.leave_to_the_broker()?;
    }
    frames::create_topics(broker.addr).map_err(said("creating topics"))?;
    let at_start = broker.resident_bytes();
    frames::fill(broker.addr).map_err(said("filling a topic"))?;
    let seconds = Duration::from_secs(cli.seconds);

    let witness = Witness::start(broker.addr)?;
    let watch = Watch::start(broker.tells(), witness.waits());
    let reference = Reference::start(scratch.path())?;
    let alone = Phase::measure(&broker, &witness, &reference, seconds);
    let files = broker.open_files();
    let nice = if cli.same_processors { 0 } else { 19 };
    let doors = Doors {
        plain: broker.addr,
        encrypted: broker.encrypted,
    };
    let crowd = Crowd::start(doors, cli.connections, &cli.only, nice);
    let beside = Phase::measure(&broker, &witness, &reference, seconds);
    let counted = crowd.stop();
    let mut back = 0;
    let left_files = broker.settle(files, &mut back);
    let heard = witness.stop();
    reference.stop()?;
    drop(watch);

    report::print_kinds(&counted);
    report::print_times(&alone, &beside);
    report::print_processor(&alone, &beside);
    report::print_memory(at_start, &alone, &beside, back);
    println!("\nbroker counters: {}", broker.counters()?);
    let heard = heard?;
    broker.stop()?;
    broker::verify(scratch.path())?;
    let judged = Judged {
        at_start,
        memory_bytes: cli.memory << 20,
        connections: cli.connections,
        same_processors: cli.same_processors,
        alone: &alone,
        beside: &beside,
        back,
        files,
        left_files,
        counted: &counted,
    };
    judged.judge()?;
    println!(
        "\n{} records acknowledged to the well-behaved client, all read back once and in order",
        heard.acknowledged
    );
    Ok(())
}

fn raise_open_files() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // If this fails, fewer connections are opened, which the report shows.
    let _ = setrlimit(Resource::Nofile, limit);
}
