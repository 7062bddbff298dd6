//! `tailwater doctor`: checks the host settings that affect the broker's latency and suggests fixes.
//!
//! Each check reports what it observed. A value that cannot be read is reported as such, never as ok. The checks change
//! nothing: they read /proc and /sys, create and close io_uring rings, and open an unnamed temporary file in the data
//! directory.
//!
//! Checks get their input through [`System`] and [`Probes`], so tests can substitute a fake root directory and fake
//! probe results.

mod access;
mod cores;
mod disk;
mod finding;
mod kernel;
mod memory;
mod report;
mod system;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use tailwater_server::{Engine, Poll, ServerConfig};
use tailwater_shards as shards;

use crate::boot;
use crate::settings::{CommandLine, Settings};

use finding::{Finding, Verdict};
use system::System;

/// The broker settings that the checks depend on.
#[derive(Debug, Clone)]
pub(crate) struct Asked {
    data_dir: PathBuf,
    /// The WAL directory, if it is outside the data directory.
    wal_dir: Option<PathBuf>,
    /// The staging directory to check: the configured one, or /dev/shm if staging is in the data directory or disabled.
    staging_dir: PathBuf,
    wal_bytes: u64,
    reserve_bytes: u64,
    cpus: Vec<usize>,
    poll: Poll,
    /// The engine, if one was selected explicitly.
    engine: Option<Engine>,
    memory_bytes: u64,
    /// `max.connections`, if it was set explicitly.
    connections_max: Option<usize>,
    /// The client listeners.
    doors: Vec<access::Door>,
    /// The private key files.
    keys: Vec<PathBuf>,
}

/// The reason why the engine cannot use io_uring, and the fix.
#[derive(Debug, Clone)]
struct Refusal {
    why: String,
    remedy: &'static str,
}

/// Results of the checks that must attempt an operation instead of reading a file.
#[derive(Debug, Clone)]
pub(crate) struct Probes {
    /// Whether io_uring supports the selected engine, or the preferred one if none was selected.
    io_uring: Result<(), Refusal>,
    /// Whether the data directory supports direct I/O; `None` if that could not be determined.
    direct_io: Option<bool>,
    /// Whether the separate WAL directory supports direct I/O.
    wal_direct_io: Option<bool>,
    /// Space on the data directory's file system.
    space: Option<shards::Space>,
    /// Space on the staging directory's file system.
    staging: Option<shards::Space>,
}

/// Runs all checks for the given broker settings and prints the results. Returns an error if problems are found, so
/// that scripts can detect them.
pub(crate) fn doctor(
    line: &CommandLine,
    secure: bool,
    json: bool,
    client: Option<&Path>,
) -> Result<(), String> {
    let sentence = |error: crate::settings::SettingsError| error.to_string();
    let settings = boot::settings(line).map_err(sentence)?;
    let config = boot::server_config(&settings).map_err(sentence)?;
    for warning in settings.warnings() {
        eprintln!(
            "warning: {}: {}",
            warning.key.escape_debug(),
            warning.reason
        );
    }
    let mut asked = Asked::of(&config, &settings);
    if secure {
        asked
            .doors
            .iter_mut()
            .for_each(|door| door.is_guarded = true);
        asked
            .keys
            .extend(crate::secure::key_files(&config.data_dir));
    }
    let mut findings = examine(&System::this(), &asked, &Probes::tried(&asked));
    if let Some(client) = client {
        findings.push(access::passwords(client)?);
    }
    if json {
        println!("{}", report::json(&findings));
    } else {
        print!("{}", report::text(&asked, &findings));
    }
    let is_problem = |finding: &&Finding| finding.verdict == Verdict::Problem;
    match findings.iter().filter(is_problem).count() {
        0 => Ok(()),
        1 => Err("1 problem found".to_owned()),
        many => Err(format!("{many} problems found")),
    }
}

impl Asked {
    fn of(config: &ServerConfig, settings: &Settings) -> Self {
        // Use the value as configured; `config` has the clamped value.
        let connections_max = settings.value(boot::CONNECTIONS_MAX);
        Self {
            data_dir: existing(&config.data_dir),
            wal_dir: config.wal_dir.as_deref().map(existing),
            staging_dir: config
                .staging_dir
                .as_deref()
                .filter(|dir| dir.is_absolute())
                .map_or(PathBuf::from(memory::SHM), existing),
            wal_bytes: config.wal_bytes,
            reserve_bytes: config.disk_reserve_bytes,
            cpus: config.cpus.clone(),
            poll: config.poll,
            engine: config.engine,
            memory_bytes: config.memory_bytes,
            connections_max: connections_max.and_then(|(value, _)| value.trim().parse().ok()),
            doors: access::doors(config),
            keys: access::keys(config),
        }
    }

    /// Returns the shards' CPUs, sorted and deduplicated.
    fn cores(&self) -> Vec<usize> {
        let mut cores = self.cpus.clone();
        cores.sort_unstable();
        cores.dedup();
        cores
    }
}

/// Returns `dir` or, if it does not exist yet, its nearest existing ancestor.
fn existing(dir: &Path) -> PathBuf {
    let absolute = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    let there = absolute.ancestors().find(|above| above.is_dir());
    let there = there.unwrap_or(Path::new("/"));
    there.canonicalize().unwrap_or_else(|_| there.to_owned())
}

impl Probes {
    fn tried(asked: &Asked) -> Self {
        Self {
            io_uring: shards::probe_engine(asked.engine.unwrap_or(Engine::Uring), asked.cpus.len())
                .map_err(|error| Refusal {
                    why: error.to_string(),
                    remedy: error.remedy(),
                }),
            direct_io: shards::probe_direct_io(&asked.data_dir).ok(),
            wal_direct_io: asked
                .wal_dir
                .as_deref()
                .and_then(|dir| shards::probe_direct_io(dir).ok()),
            space: shards::space_of(&asked.data_dir).ok(),
            staging: shards::space_of(&asked.staging_dir).ok(),
        }
    }
}

/// Runs all checks, in report order.
fn examine(system: &System, asked: &Asked, probes: &Probes) -> Vec<Finding> {
    let mut findings = kernel::examine(system, asked, probes);
    findings.extend(cores::examine(system, asked));
    findings.extend(disk::examine(system, asked, probes));
    findings.extend(memory::examine(system, asked, probes));
    findings.extend(access::examine(asked));
    findings
}
