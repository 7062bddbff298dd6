//! Soak test of the broker binary. A well-behaved client measures its latency, first alone and then
//! while hostile connections load the broker. No acknowledged record may be lost or reordered, and
//! the broker's memory must stay within its limit. The client's latency is also checked against a
//! concurrent fsync baseline, as docs/guarantees.md specifies.
//!
//! `tests/soak/run` builds the prerequisites and runs this program.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::print_stdout,
    clippy::print_stderr
)]

mod broker;
mod cpus;
mod frames;
mod hostile_load;
mod kinds;
mod latencies;
mod probe_client;
mod reference;
mod report;
mod scheduler;
mod stall;

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clap::Parser;
use rustix::process::{Resource, getrlimit, setrlimit};

use broker::Broker;
use cpus::CpuPartition;
use hostile_load::{HostileLoad, Listeners};
use probe_client::ProbeClient;
use reference::Reference;
use report::{Phase, SoakResults};
use stall::StallMonitor;

// This dependency only unifies the features of the others.
use workspace_hack as _;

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
    /// The broker's `--latency-target`. Empty disables it; the hostile connections' cold reads then
    /// delay every fsync.
    #[arg(long, default_value = "5ms")]
    latency_target: String,
    /// Run only the hostile behaviors whose name contains this text.
    #[arg(long, default_value = "")]
    only: String,
    /// Run two shards, the client and the hostile load on all CPUs, instead of reserving half of
    /// the CPUs for the broker. Latency is then reported, but fails the test only above ten
    /// seconds.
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

fn context(what: &'static str) -> impl Fn(io::Error) -> Failure {
    move |error| format!("{what}: {error}")
}

/// Returns the broker's flags: one shard per reserved CPU, or two shards if all CPUs are shared.
fn flags(cli: &Cli, processors: Option<&CpuPartition>) -> Vec<String> {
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
    let scratch = tempfile::tempdir_in(parent).map_err(context("creating a scratch directory"))?;
    let processors = if cli.same_processors {
        None
    } else {
        Some(CpuPartition::divide()?)
    };
    let broker = Broker::start(scratch.path(), &flags(cli, processors.as_ref()))?;
    if let Some(processors) = &processors {
        processors.pin_to_client_cpus()?;
    }
    frames::create_topics(broker.addr).map_err(context("creating topics"))?;
    let at_start = broker.resident_bytes();
    frames::fill(broker.addr).map_err(context("filling a topic"))?;
    let seconds = Duration::from_secs(cli.seconds);

    let probe_client = ProbeClient::start(broker.addr)?;
    let watch = StallMonitor::start(broker.counter_reader(), probe_client.waits());
    let reference = Reference::start(scratch.path())?;
    let baseline = Phase::measure(&broker, &probe_client, &reference, seconds);
    let files = broker.open_files();
    let nice = if cli.same_processors { 0 } else { 19 };
    let listeners = Listeners {
        plain: broker.addr,
        encrypted: broker.encrypted,
    };
    let hostile_load = HostileLoad::start(listeners, cli.connections, &cli.only, nice);
    let loaded = Phase::measure(&broker, &probe_client, &reference, seconds);
    let counted = hostile_load.stop();
    let mut back = 0;
    let left_files = broker.wait_for_files_closed(files, &mut back);
    let stats = probe_client.stop();
    reference.stop()?;
    drop(watch);

    report::print_kinds(&counted);
    report::print_times(&baseline, &loaded);
    report::print_cpu_usage(&baseline, &loaded);
    report::print_memory(at_start, &baseline, &loaded, back);
    println!("\nbroker counters: {}", broker.counters()?);
    let stats = stats?;
    broker.stop()?;
    broker::verify(scratch.path())?;
    let judged = SoakResults {
        at_start,
        memory_bytes: cli.memory << 20,
        connections: cli.connections,
        same_processors: cli.same_processors,
        baseline: &baseline,
        loaded: &loaded,
        back,
        files,
        left_files,
        counted: &counted,
    };
    judged.check()?;
    println!(
        "\n{} records acknowledged to the well-behaved client, all read back once and in order",
        stats.acknowledged
    );
    Ok(())
}

fn raise_open_files() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // If this fails, fewer connections are opened, which the report shows.
    let _ = setrlimit(Resource::Nofile, limit);
}
