//! Durability tests of the broker binary, on a real file system and on a simulated one that loses
//! unsynced data. Each round kills the broker or cuts the power under load, then checks every
//! acknowledged record.
//!
//! `tests/torture/run` installs the prerequisites and runs this program.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::print_stdout,
    clippy::print_stderr
)]

mod admin;
mod broker;
mod check;
mod counters;
mod disk;
mod failure;
mod full;
mod java;
mod kill;
mod ledger;
mod load;
mod loop_device;
mod moves;
mod power;
mod record;
mod rng;
mod slow_startup;
mod summary;
mod volume;
mod workload;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::SystemTime;

use clap::{Args, Parser, Subcommand};

use broker::{BrokerSetup, Engines};
use disk::InjectedBug;
use failure::{Failure, fail};
use full::FullRun;
use java::Java;
use kill::KillRun;
use power::PowerRun;
use summary::Summary;
use volume::FileSystem;

// This dependency only unifies the features of the others.
use workspace_hack as _;

#[derive(Parser)]
#[command(about = "Test the broker's durability under kill -9, power cuts and full disks")]
struct Cli {
    #[command(subcommand)]
    what: Scenario,
}

#[derive(Subcommand)]
enum Scenario {
    /// Run rounds of kill -9 under load on a real file system.
    Kill(Common),
    /// Run rounds of power cuts under load on a simulated disk.
    Power {
        #[command(flatten)]
        common: Common,
        /// The file system that the broker runs on.
        #[arg(long, value_enum, default_value_t = FileSystem::Model)]
        file_system: FileSystem,
        /// Make the disk acknowledge but skip this kind of sync. The run then passes only if it
        /// detects the resulting failure. On ext4 and XFS, the only kind is `flush`.
        #[arg(long)]
        injected_bug: Option<InjectedBug>,
    },
    /// Run rounds in which the disk fills up and is freed again.
    Full(Common),
}

#[derive(Args)]
struct Common {
    #[arg(long, default_value_t = 20)]
    rounds: u64,
    /// Random seed for topics, records, flags and timing. Default: the current time.
    #[arg(long)]
    seed: Option<u64>,
    /// Directory of Kafka client jars. Enables Java producers.
    #[arg(long)]
    jars: Option<PathBuf>,
    /// Parent directory for the broker's data. Default: the system's temporary directory.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Every five rounds, delete the topics and keep the data directory, instead of restarting on
    /// an empty one.
    #[arg(long)]
    delete_topics: bool,
    /// I/O engine of the broker. `any` picks a random one for each startup.
    #[arg(long, value_enum, default_value_t = Engines::Glommio)]
    engine: Engines,
    /// The broker's port. Choose one outside the ephemeral range: otherwise a reconnecting client
    /// may be assigned it while the broker is down, which delays the restart. The admin API
    /// uses the next port.
    #[arg(long, default_value_t = 19_392, value_parser = clap::value_parser!(u16).range(1..65_535))]
    port: u16,
}

fn main() -> ExitCode {
    let what = Cli::parse().what;
    match run(&what) {
        Ok(passed) => {
            println!("{passed} passed, 0 failed");
            ExitCode::SUCCESS
        }
        Err(failure) => {
            println!("FAILED: {failure}");
            println!("0 passed, 1 failed");
            ExitCode::FAILURE
        }
    }
}

/// Runs the scenario and returns the number of rounds that passed.
fn run(what: &Scenario) -> Result<u64, Failure> {
    let (Scenario::Kill(common) | Scenario::Full(common) | Scenario::Power { common, .. }) = what;
    let parent = common.dir.clone().unwrap_or_else(std::env::temp_dir);
    let scratch = tempfile::tempdir_in(parent)?;
    let staging = tempfile::tempdir_in("/dev/shm")?;
    let setup = setup(common, scratch.path(), staging.path());
    if !setup.binary.is_file() {
        return fail(format!("{} is not built", setup.binary.display()));
    }
    let seed = seed(common);
    let mut summary = Summary::default();
    let (result, injected_bug) = match what {
        Scenario::Kill(_) => (kill(common, setup.clone(), seed, &mut summary), None),
        Scenario::Full(_) => (fill(common, setup.clone(), seed, &mut summary), None),
        Scenario::Power {
            file_system,
            injected_bug,
            ..
        } => (
            cut(
                common,
                setup.clone(),
                seed,
                *file_system,
                *injected_bug,
                &mut summary,
            ),
            *injected_bug,
        ),
    };
    println!("{summary}");
    match (result, injected_bug) {
        (Ok(()), None) => {
            println!("no records lost, changed or duplicated");
            Ok(summary.rounds)
        }
        (Err(failure), None) => {
            println!("end of the broker log:\n{}", setup.log_tail());
            println!(
                "kept the data directory {} and the staging directory {}",
                scratch.keep().display(),
                staging.keep().display()
            );
            Err(failure)
        }
        (Ok(()), Some(injected_bug)) => {
            fail(format!("injected bug {injected_bug:?} was not detected"))
        }
        // A run that fails before the broker's data is checked has not detected anything.
        (Err(failure), Some(_)) if !summary.has_remounted => Err(failure),
        (Err(failure), Some(injected_bug)) => {
            println!(
                "injected bug {injected_bug:?} was detected after {} rounds: {failure}",
                summary.rounds
            );
            Ok(1)
        }
    }
}

fn setup(common: &Common, scratch: &Path, staging: &Path) -> BrokerSetup {
    BrokerSetup {
        binary: tailwater_kit::binary(),
        data: scratch.join("data"),
        address: SocketAddr::from(([127, 0, 0, 1], common.port)),
        admin_address: SocketAddr::from(([127, 0, 0, 1], common.port + 1)),
        engines: common.engine,
        staging: staging.to_owned(),
        log: scratch.join("broker.log"),
    }
}

fn seed(common: &Common) -> u64 {
    let since = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    common.seed.unwrap_or(since.as_millis() as u64)
}

fn java(common: &Common, setup: &BrokerSetup, seed: u64) -> Result<Option<Java>, Failure> {
    match &common.jars {
        None => Ok(None),
        Some(jars) => Ok(Some(Java::start(jars, &setup.bootstrap(), seed)?)),
    }
}

fn producers(java: Option<&Java>) -> &'static str {
    match java {
        Some(_) => "librdkafka and Java producers",
        None => "librdkafka producers",
    }
}

fn kill(
    common: &Common,
    setup: BrokerSetup,
    seed: u64,
    summary: &mut Summary,
) -> Result<(), Failure> {
    let java = java(common, &setup, seed)?;
    println!(
        "kill -9 under load: {} rounds, seed {seed}, {}",
        common.rounds,
        producers(java.as_ref())
    );
    let rounds = common.rounds;
    let run = KillRun {
        setup,
        seed,
        rounds,
        delete: common.delete_topics,
        java,
    };
    run.run(summary)
}

fn cut(
    common: &Common,
    mut setup: BrokerSetup,
    seed: u64,
    file_system: FileSystem,
    injected_bug: Option<InjectedBug>,
    summary: &mut Summary,
) -> Result<(), Failure> {
    let needs_file_names = injected_bug.is_some_and(|bug| bug != InjectedBug::Flush);
    if needs_file_names && file_system != FileSystem::Model {
        return fail("the disk below ext4 or XFS sees no files: use --injected-bug flush");
    }

    let java = java(common, &setup, seed)?;
    println!(
        "power cuts under load on {file_system:?}: {} rounds, seed {seed}, {}, injected bug: {injected_bug:?}",
        common.rounds,
        producers(java.as_ref())
    );
    let mountpoint = mountpoint(&mut setup)?;
    let run = PowerRun {
        setup,
        mountpoint,
        file_system,
        seed,
        rounds: common.rounds,
        delete: common.delete_topics,
        injected_bug,
        java,
    };
    run.run(summary)
}

/// Moves the data directory below a new mount point and returns that mount point.
fn mountpoint(setup: &mut BrokerSetup) -> Result<PathBuf, Failure> {
    let mountpoint = setup.data.clone();
    std::fs::create_dir_all(&mountpoint)?;
    setup.data = mountpoint.join("data");
    Ok(mountpoint)
}

fn fill(
    common: &Common,
    mut setup: BrokerSetup,
    seed: u64,
    summary: &mut Summary,
) -> Result<(), Failure> {
    println!("full disk: {} rounds, seed {seed}", common.rounds);
    let run = FullRun {
        mountpoint: mountpoint(&mut setup)?,
        setup,
        seed,
        rounds: common.rounds,
    };
    run.run(summary)
}
