//! The resources that all benchmarks of a run share. The runner opens one [`Testbed`], and the
//! servers under test get their data directories and log files from it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, OnceLock};

use anyhow::Result;
use tempfile::TempDir;

use super::System;
use super::disk::LoopDisk;
use super::process::Process;
use super::s3_server::S3Server;
use crate::clock::unix_ms;
use crate::settings::Settings;
use crate::store::Scratch;
use crate::workloads::through::JavaClients;

/// A run's settings, directories, S3 server and Java clients.
pub(crate) struct Testbed {
    pub(crate) settings: Settings,
    log_dir: PathBuf,
    /// The directory of all servers' data, on the file system under test.
    pub(crate) data_dir: PathBuf,
    s3: OnceLock<S3Server>,
    java_clients: Mutex<Option<JavaClients>>,
    // These are declared last, so that the server has stopped when its files are removed.
    _disk: Option<LoopDisk>,
    _scratch: Scratch,
}

impl Testbed {
    /// Creates the directories for data and logs in `out`. Fails if another run is using it.
    pub(crate) fn open(settings: Settings, out: &Path) -> Result<Self> {
        let out = std::path::absolute(out)?;
        let log_dir = out.join("logs");
        fs::create_dir_all(&log_dir)?;

        let scratch = Scratch::new(&out)?;
        let mut data_dir = scratch.path().to_owned();
        let mut disk = None;
        if let Some(kind) = &settings.file_system {
            data_dir.push(kind);
            disk = Some(LoopDisk::mount(&data_dir, kind)?);
        }

        Ok(Self {
            settings,
            log_dir,
            data_dir,
            s3: OnceLock::new(),
            java_clients: Mutex::default(),
            _disk: disk,
            _scratch: scratch,
        })
    }

    /// Returns the Tailwater binary to use when measuring `system`.
    pub(super) fn binary(&self, system: System) -> &Path {
        match &self.settings.baseline {
            Some(baseline) if system == System::Baseline => baseline,
            _ => &self.settings.broker,
        }
    }

    /// Starts a server, with a log file that outlasts the run.
    pub(crate) fn spawn(&self, name: &str, command: Command) -> Result<Process> {
        let log = format!("{}-{name}.log", unix_ms()).to_lowercase();
        Process::spawn(command, self.log_dir.join(log))
    }

    /// Creates a directory on the file system under test.
    pub(crate) fn temp_dir(&self) -> Result<TempDir> {
        Ok(TempDir::with_prefix_in("data-", &self.data_dir)?)
    }

    /// Writes back dirty pages, so that one measurement does not pay for the previous one.
    pub(crate) fn sync(&self) -> Result<()> {
        Ok(rustix::fs::syncfs(fs::File::open(&self.data_dir)?)?)
    }

    /// Takes the Java clients that an earlier measurement has warmed up.
    pub(crate) fn take_java_clients(&self) -> Option<JavaClients> {
        self.java_clients.lock().ok()?.take()
    }

    /// Keeps idle Java clients for the next measurement.
    pub(crate) fn keep_java_clients(&self, clients: JavaClients) {
        if let Ok(mut kept) = self.java_clients.lock() {
            *kept = Some(clients);
        }
    }

    /// Returns the S3 server, which is started only once because it delays writes in its first 15
    /// seconds.
    pub(crate) fn s3(&self) -> Result<&S3Server> {
        if let Some(server) = self.s3.get() {
            return Ok(server);
        }
        let server = S3Server::start(self)?;
        Ok(self.s3.get_or_init(|| server))
    }
}
