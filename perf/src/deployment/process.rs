//! Starts and stops the servers and tools that the benchmarks run as child processes.
//!
//! [`command`] wraps a program in `setpriv --pdeathsig KILL`. The kernel then kills the child when
//! the thread that started it exits, so no child outlives an interrupted run, even a suspended
//! child.

use std::ffi::OsStr;
use std::fs::{self, OpenOptions};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::clock::{retry, wait_until};

/// Returns a command that runs on `cpus`, or on any CPU if there are none.
pub(crate) fn command(program: impl AsRef<OsStr>, cpus: &[usize]) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL"]).stdin(Stdio::null());
    if !cpus.is_empty() {
        command.args(["taskset", "-c", &cpu_list(cpus)]);
    }
    command.arg(program);
    command
}

/// Returns the path of a file in `perf/`.
pub(crate) fn script(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(name)
}

pub(super) fn cpu_list(cpus: &[usize]) -> String {
    let cpus: Vec<String> = cpus.iter().map(usize::to_string).collect();
    cpus.join(",")
}

/// Runs a command to its end and returns its output. Fails with its error output unless it
/// succeeds.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("cannot run {command:?}"))?;
    let status = output.status;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(
        status.success(),
        "{command:?} failed with {status}: {}",
        errors.trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Returns a free loopback address. The port is below the ephemeral range, where an outgoing
/// connection could take the port of a stopped node.
pub(crate) fn free_addr() -> Result<SocketAddr> {
    const PORTS: u32 = 22_000;
    static TAKEN: AtomicU32 = AtomicU32::new(0);

    // Concurrent runs start their search at different ports.
    let first = std::process::id() * 997 % PORTS;
    (0..PORTS)
        .map(|_| 10_000 + (first + TAKEN.fetch_add(1, Ordering::Relaxed)) % PORTS)
        .map(|port| SocketAddr::from(([127, 0, 0, 1], port as u16)))
        .find(|addr| TcpListener::bind(addr).is_ok())
        .context("no port is free")
}

/// A server that can be stopped and started again. It is killed on drop.
pub(crate) struct Process {
    /// The command of the next startup.
    pub(crate) command: Command,
    log: PathBuf,
    child: Option<Child>,
}

impl Process {
    /// Starts `command`, with its output appended to `log`.
    pub(super) fn spawn(command: Command, log: PathBuf) -> Result<Self> {
        let mut process = Self {
            command,
            log,
            child: None,
        };
        process.start()?;
        Ok(process)
    }

    /// Starts the process again after [`Process::stop`]. Otherwise does nothing.
    pub(super) fn start(&mut self) -> Result<()> {
        if self.child.is_none() {
            let log = OpenOptions::new()
                .create(true)
                .append(true)
                .open(&self.log)?;
            let command = self.command.stdout(log.try_clone()?).stderr(log);
            self.child = Some(command.spawn().context("cannot run setpriv")?);
        }
        Ok(())
    }

    pub(crate) fn pid(&self) -> Result<u32> {
        Ok(self.child.as_ref().context("the process is stopped")?.id())
    }

    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        let child = self.child.as_ref().context("the process is stopped")?;
        Ok(kill_process(Pid::from_child(child), signal)?)
    }

    /// Sends `signal` and waits for the exit. After SIGTERM, fails if the process exits with an
    /// error.
    pub(crate) fn stop(&mut self, signal: Signal) -> Result<()> {
        self.signal(signal)?;
        let child = self.child.as_mut().expect("it received the signal");
        wait_until("the process exits", || Ok(child.try_wait()?.is_some()))?;

        let status = child.wait()?;
        let log = self.log.display();
        self.child = None;
        // A JVM exits with 128 plus the signal's number.
        ensure!(
            matches!(status.code(), None | Some(0 | 143)),
            "shutdown failed with {status}; see {log}"
        );
        Ok(())
    }

    /// Repeats `attempt` until it succeeds. Fails at once if the process has exited.
    pub(crate) fn retry<T>(&mut self, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
        // Only the outer result is retried, so the exit is reported in the inner one.
        retry(|| match self.ensure_running() {
            Ok(()) => attempt().map(Ok),
            Err(exited) => Ok(Err(exited)),
        })?
    }

    fn ensure_running(&mut self) -> Result<()> {
        let child = self.child.as_mut().context("the process is stopped")?;
        let Some(status) = child.try_wait()? else {
            return Ok(());
        };

        self.child = None;
        let output = self.log()?;
        let last = output.lines().last().unwrap_or_default();
        bail!(
            "the process ended with {status} ({last}); see {}",
            self.log.display()
        )
    }

    /// Returns the output since the first startup.
    pub(crate) fn log(&self) -> Result<String> {
        Ok(fs::read_to_string(&self.log)?)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            // The process may already have exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
