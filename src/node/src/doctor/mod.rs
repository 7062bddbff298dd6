//! `tailwater doctor`: checks the host settings that affect the broker's latency and suggests
//! fixes.
//!
//! [`doctor`] takes the same settings as `tailwater serve`, runs the checks of each submodule, and
//! prints one [`Finding`] for each. A value that cannot be read is reported as such, never as ok.
//! The checks change nothing: they read /proc and /sys, create and close io_uring rings, open an
//! unnamed temporary file in the data directory, and list the object storage bucket.
//!
//! Checks get their input through [`System`] and [`Probes`], so tests can substitute a fake root
//! directory and fake probe results.
//!
//! A *shard* is one of the broker's per-CPU threads, and the *engine* is the shards' I/O backend.
//! *Staging buffers* are memory-mapped files that hold acks=1 records until they reach the
//! write-ahead log (WAL).

mod access;
mod bucket;
mod certificates;
mod contention;
mod cores;
mod disk;
mod encryption;
mod finding;
mod kernel;
mod memory;
mod report;
pub(crate) mod system;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use anyhow::bail;
use tailwater_server::{Engine, PollMode, ServerConfig};
use tailwater_settings::{CommandLine, Settings};
use tailwater_shards as shards;
use tailwater_terminal::{counted, notice};

use crate::report_format::{print_line, print_output};
use crate::secure::protection::Protection;
use crate::{boot, cpu_claims, secure};
use access::AUTHENTICATE_LOOPBACK;
pub(crate) use contention::warn_at_startup;
pub(crate) use disk::{device_dir, is_in_memory};
use finding::{CheckStatus, Finding};
use system::System;

/// The broker settings that the checks depend on.
#[derive(Debug, Clone)]
pub(crate) struct CheckInputs {
    data_dir: PathBuf,
    /// The ID by which the CPU claims of a broker on this data directory are recognized.
    directory_id: u64,
    /// The WAL directory, if it is outside the data directory.
    wal_dir: Option<PathBuf>,
    /// The directory to check for the staging buffers (`staging-dir`): the configured one, or
    /// /dev/shm if the buffers are in the data directory or disabled.
    staging_dir: PathBuf,
    /// The size of each log shard's WAL.
    wal_bytes: u64,
    /// The number of shards that own partitions and write a WAL.
    log_shards: u16,
    /// The free disk space below which produce requests are rejected.
    reserve_bytes: u64,
    cpus: Vec<usize>,
    is_pinned: bool,
    /// Whether `--no-cpu-pinning` is off. In a container, the shards may still be unpinned.
    allows_pinning: bool,
    /// Whether the broker runs in a Kubernetes pod.
    is_in_pod: bool,
    poll: PollMode,
    /// The I/O engine, if one was selected explicitly.
    engine: Option<Engine>,
    napi_busy_poll_us: Option<u32>,
    memory_bytes: u64,
    /// `max.connections`, if it was set explicitly.
    connections_max: Option<usize>,
    /// The client listeners.
    listeners: Vec<access::ListenerAccess>,
    /// Whether the admin API is enabled, and serves local clients without credentials.
    is_admin_api_open_locally: bool,
    /// The private key files.
    keys: Vec<PathBuf>,
}

/// The reason why the I/O engine cannot use io_uring, and the fix.
#[derive(Debug, Clone)]
struct EngineUnavailable {
    reason: String,
    remedy: String,
    /// Whether the cause is the limit on locked memory.
    lacks_locked_memory: bool,
}

/// Results of the checks that must attempt an operation instead of reading a file.
#[derive(Debug, Clone)]
pub(crate) struct Probes {
    /// Whether the host's io_uring supports the selected I/O engine, or the preferred engine if
    /// none was selected.
    io_uring: Result<(), EngineUnavailable>,
    /// Whether the data directory supports direct I/O; `None` if that could not be determined.
    direct_io: Option<bool>,
    /// Whether the separate WAL directory supports direct I/O.
    wal_direct_io: Option<bool>,
    /// Space on the data directory's file system.
    space: Option<shards::Space>,
    /// Space on the staging directory's file system.
    staging: Option<shards::Space>,
}

/// Runs all checks for the given broker settings and prints the results. Returns an error if
/// problems are found, so that scripts can detect them.
///
/// `client` is a client properties file for the running broker, and enables the check of its users'
/// passwords.
pub(crate) fn doctor(line: &CommandLine, json: bool, client: Option<&Path>) -> anyhow::Result<()> {
    let mut settings = boot::settings(line)?;
    let mut protection = Protection::recall(&mut settings)?;
    let mut secure_dir = None;
    if settings.switch(secure::SECURE)? {
        secure::ignore_protocol(&mut settings);
        secure_dir = Some(secure::directory(&settings)?);
    }

    let mut config = boot::server_config(&settings)?;
    let mut lost_protection = None;
    if secure_dir.is_none() {
        lost_protection = protection.check(&settings, &mut config).err();
    }
    for warning in settings.warnings() {
        notice!(
            "warning: {}: {}",
            warning.key.escape_debug(),
            warning.reason
        );
    }

    reject_non_directory(&config.data_dir)?;
    if let Some(wal_dir) = &config.wal_dir {
        reject_non_directory(wal_dir)?;
    }

    let mut inputs = CheckInputs::of(&config, &settings);
    if let Some(secure_dir) = &secure_dir {
        // Assume what `--secure` would set up, without generating its files. It leaves a key of the
        // admin API alone if the user has set that key.
        for listener in &mut inputs.listeners {
            listener.requires_authentication = true;
        }
        inputs.is_admin_api_open_locally &= settings.is_set(AUTHENTICATE_LOOPBACK);
        inputs.keys.extend(secure::key_files(secure_dir));
    }

    let mut findings = run_checks(&System::this(), &inputs, &Probes::run(&inputs));
    findings.extend(lost_protection.as_ref().map(access::lost_protection));
    findings.extend(certificates::run_checks(
        &config,
        &settings,
        secure_dir.as_deref(),
    ));
    findings.extend(encryption::run_checks(&config, &settings));
    if let Some(remote) = &config.remote {
        findings.push(bucket::check(remote, config.encryption.as_ref()));
    }
    if let Some(client) = client {
        findings.push(access::passwords(client)?);
    }

    if json {
        print_line!("{}", report::json(&findings));
    } else {
        print_output(&report::text(&inputs, &findings));
    }

    let is_problem = |finding: &&Finding| finding.status == CheckStatus::Problem;
    match findings.iter().filter(is_problem).count() {
        0 => Ok(()),
        count => bail!("{} found", counted(count, "problem")),
    }
}

impl CheckInputs {
    pub(crate) fn of(config: &ServerConfig, settings: &Settings) -> Self {
        // Use the value as configured; `config` has the clamped value.
        let connections_max = settings.value(boot::CONNECTIONS_MAX);
        Self {
            data_dir: nearest_existing_dir(&config.data_dir),
            directory_id: cpu_claims::directory_id(&config.data_dir),
            wal_dir: config.wal_dir.as_deref().map(nearest_existing_dir),
            staging_dir: config
                .staging_dir
                .as_deref()
                .filter(|dir| dir.is_absolute())
                .map_or(PathBuf::from(memory::SHM), nearest_existing_dir),
            wal_bytes: config.wal_bytes,
            log_shards: config.log_shard_count(),
            reserve_bytes: config.disk_reserve_bytes,
            cpus: config.cpus.clone(),
            is_pinned: config.is_pinned,
            allows_pinning: matches!(settings.switch("no-cpu-pinning"), Ok(false)),
            // The kubelet sets this variable in every container.
            is_in_pod: std::env::var_os("KUBERNETES_SERVICE_HOST").is_some(),
            poll: config.poll,
            engine: config.engine,
            napi_busy_poll_us: config.napi_busy_poll_us,
            memory_bytes: config.memory_bytes,
            connections_max: connections_max.and_then(|(value, _)| value.trim().parse().ok()),
            listeners: access::listener_access(config),
            is_admin_api_open_locally: access::is_admin_api_open_locally(settings),
            keys: access::keys(config),
        }
    }

    /// Runs the checks that are safe in a running broker's process, and returns the results as
    /// `doctor --format json` does. The checks of the bucket and the master key are left out,
    /// because they would start another shard.
    pub(crate) fn check_host(&self) -> serde_json::Value {
        report::json(&run_checks(&System::this(), self, &Probes::run(self)))
    }

    /// Returns the shards' CPUs, sorted and deduplicated.
    fn cores(&self) -> Vec<usize> {
        let mut cores = self.cpus.clone();
        cores.sort_unstable();
        cores.dedup();
        cores
    }
}

/// Fails if `dir` can never be a directory, because it or one of its ancestors is a file.
fn reject_non_directory(dir: &Path) -> anyhow::Result<()> {
    match dir.ancestors().find(|path| path.exists()) {
        Some(path) if !path.is_dir() => bail!("{} is not a directory", path.display()),
        _ => Ok(()),
    }
}

/// Returns `dir` or, if it does not exist yet, its nearest existing ancestor.
pub(crate) fn nearest_existing_dir(dir: &Path) -> PathBuf {
    let absolute = std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned());
    let existing = absolute.ancestors().find(|above| above.is_dir());
    let existing = existing.unwrap_or(Path::new("/"));
    existing
        .canonicalize()
        .unwrap_or_else(|_| existing.to_owned())
}

impl Probes {
    fn run(inputs: &CheckInputs) -> Self {
        let mut run_config = shards::RunConfig::new(inputs.cpus.clone());
        run_config.napi_busy_poll_us = inputs.napi_busy_poll_us;
        run_config.probe_dirs.push(inputs.data_dir.clone());
        run_config.probe_dirs.extend(inputs.wal_dir.clone());

        Self {
            io_uring: shards::probe_engine(inputs.engine.unwrap_or(Engine::DEFAULT), &run_config)
                .map_err(|error| EngineUnavailable {
                    reason: error.to_string(),
                    remedy: error.remedy(),
                    lacks_locked_memory: matches!(error, shards::BootError::LockedMemory { .. }),
                }),
            direct_io: shards::probe_direct_io(&inputs.data_dir).ok(),
            wal_direct_io: inputs
                .wal_dir
                .as_deref()
                .and_then(|dir| shards::probe_direct_io(dir).ok()),
            space: shards::space_of(&inputs.data_dir).ok(),
            staging: shards::space_of(&inputs.staging_dir).ok(),
        }
    }
}

/// Runs all checks, in report order.
fn run_checks(system: &System, inputs: &CheckInputs, probes: &Probes) -> Vec<Finding> {
    let mut findings = kernel::run_checks(system, inputs, probes);
    findings.extend(cores::run_checks(system, inputs));
    findings.extend(contention::run_checks(system, inputs));
    findings.extend(disk::run_checks(system, inputs, probes));
    findings.extend(memory::run_checks(system, inputs, probes));
    findings.extend(access::run_checks(inputs));
    findings
}
