//! `tailwater doctor`: what the broker's latency depends on, as this machine has it, and what to change.
//!
//! Owns the checks. Each says what was seen; what could not be read is told as that, never as good.
//! Nothing is altered: files of /proc and /sys are read, rings are made and closed, and a file that never
//! has a name is opened in the data directory.
//!
//! Checks read through a [`System`], whose root a test chooses, and [`Probes`], which it makes up.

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

/// What the broker is to be started with, as far as the checks depend on it.
#[derive(Debug, Clone)]
pub(crate) struct Asked {
    data_dir: PathBuf,
    /// If it is not in the data directory.
    wal_dir: Option<PathBuf>,
    /// Where the staging rings are to be; in the data directory or without any, where they could be.
    staging_dir: PathBuf,
    wal_bytes: u64,
    reserve_bytes: u64,
    cpus: Vec<usize>,
    poll: Poll,
    /// If somebody chose it.
    engine: Option<Engine>,
    memory_bytes: u64,
    /// `max.connections`, if somebody set it.
    connections_max: Option<usize>,
    /// Where clients come in.
    doors: Vec<access::Door>,
    /// Files that hold a private key.
    keys: Vec<PathBuf>,
}

/// Why there is no io_uring that the engine could use, and what to do.
#[derive(Debug, Clone)]
struct Refusal {
    why: String,
    remedy: &'static str,
}

/// What had to be tried.
#[derive(Debug, Clone)]
pub(crate) struct Probes {
    /// Whether there are rings that do what the engine needs, the best one if nobody chose.
    io_uring: Result<(), Refusal>,
    /// Whether the data directory has direct I/O; `None` where that could not be told.
    direct_io: Option<bool>,
    /// The same of the write-ahead log's own directory.
    wal_direct_io: Option<bool>,
    /// Of the data directory's file system.
    space: Option<shards::Space>,
    /// Of the staging directory's.
    staging: Option<shards::Space>,
}

/// Looks at everything for a broker that would be started so. Problems are an error, so that scripts see.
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
        // As it was set: `config` has the clamped value.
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

    /// The cores, each once, in order.
    fn cores(&self) -> Vec<usize> {
        let mut cores = self.cpus.clone();
        cores.sort_unstable();
        cores.dedup();
        cores
    }
}

/// The directory, or the one above it that is there: where it would be made.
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

/// All checks, in the order in which they are told.
fn examine(system: &System, asked: &Asked, probes: &Probes) -> Vec<Finding> {
    let mut findings = kernel::examine(system, asked, probes);
    findings.extend(cores::examine(system, asked));
    findings.extend(disk::examine(system, asked, probes));
    findings.extend(memory::examine(system, asked, probes));
    findings.extend(access::examine(asked));
    findings
}
