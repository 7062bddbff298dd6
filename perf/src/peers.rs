//! Servers that a benchmark starts: Tailwater, Apache Kafka and Redis. Each is stopped on drop. If one cannot be
//! started, its scenarios are reported as skipped, with the reason.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, kill_process};
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::iterator::Signals;

/// A server process and its address.
pub(crate) struct Peer {
    child: Child,
    pub(crate) addr: SocketAddr,
    /// The id of the serving process: the child itself, or a process that the child started.
    pub(crate) pid: u32,
    /// The time at which the process was started.
    pub(crate) began: Instant,
    stops_with: Stop,
}

/// The way to stop a server.
#[derive(PartialEq, Eq)]
enum Stop {
    Kill,
    /// Close the server's standard input.
    Hangup,
}

/// Startup timeout.
const START_MAX: Duration = Duration::from_secs(120);

/// Ids of the running child processes. There are only a few at a time.
static RUNNING: Mutex<BTreeSet<u32>> = Mutex::new(BTreeSet::new());

/// Installs handlers that kill all child processes on SIGINT and SIGTERM, because a child paused with SIGSTOP cannot
/// exit by itself. In builds where a panic aborts without running destructors, also kills the children on a panic.
pub(crate) fn install_cleanup_handlers() -> anyhow::Result<()> {
    let mut signals = Signals::new([SIGINT, SIGTERM])?;
    std::thread::spawn(move || {
        if let Some(signal) = signals.forever().next() {
            end_all();
            std::process::exit(128 + signal);
        }
    });
    if cfg!(panic = "abort") {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            previous_hook(panic);
            end_all();
        }));
    }
    Ok(())
}

fn end_all() {
    let running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
    for pid in running.iter() {
        // The process may already have exited.
        let _ = signalled(*pid, Signal::KILL);
    }
}

fn signalled(pid: u32, signal: Signal) -> anyhow::Result<Pid> {
    let pid = Pid::from_raw(i32::try_from(pid)?).context("invalid process id")?;
    kill_process(pid, signal)?;
    Ok(pid)
}

/// Adds a process to, or removes it from, the set that the cleanup handlers kill.
pub(crate) fn set_running(pid: u32, runs: bool) {
    let mut running = RUNNING.lock().unwrap_or_else(PoisonError::into_inner);
    let _was = if runs {
        running.insert(pid)
    } else {
        running.remove(&pid)
    };
}

/// Options for starting Tailwater.
#[derive(Clone, Debug)]
pub(crate) struct TailwaterPlan {
    pub(crate) binary: PathBuf,
    pub(crate) data_dir: PathBuf,
    /// Shards are assigned to these CPUs round-robin.
    pub(crate) cpus: Vec<usize>,
    pub(crate) shards: usize,
    pub(crate) poll: String,
    /// Extra flags, passed through unchanged. `--listen=` replaces the default listener on a free port.
    pub(crate) flags: Vec<String>,
}

impl Peer {
    /// Starts Tailwater and waits for the output line that contains its address.
    pub(crate) fn tailwater(plan: &TailwaterPlan) -> anyhow::Result<Self> {
        let cpus: Vec<String> = plan.cpus.iter().map(usize::to_string).collect();
        let mut command = Command::new(&plan.binary);
        command
            .args(["serve", "--poll", &plan.poll])
            .args([
                "--shards",
                &plan.shards.to_string(),
                "--cpus",
                &cpus.join(","),
            ])
            .arg("--data-dir")
            .arg(&plan.data_dir)
            .args(&plan.flags)
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        if !plan.flags.iter().any(|flag| flag.starts_with("--listen=")) {
            command.args(["--listen", "127.0.0.1:0"]);
        }
        let log = plan.data_dir.with_extension("log");
        command.stderr(std::fs::File::create(&log)?);
        let began = Instant::now();
        let mut child = command
            .spawn()
            .with_context(|| format!("starting {}", plan.binary.display()))?;
        let mut lines = BufReader::new(child.stdout.take().context("stdout is piped")?).lines();
        let first = lines.next().transpose()?.unwrap_or_default();
        let addr = first
            .split_whitespace()
            .skip_while(|word| *word != "on")
            .nth(1)
            .and_then(|word| word.parse().ok());
        // Drain the remaining output, because a full pipe would block the broker.
        std::thread::spawn(move || lines.map_while(Result::ok).for_each(drop));
        let Some(addr) = addr else {
            child.kill()?;
            child.wait()?;
            anyhow::bail!(
                "{} did not print its listen address: {first:?} {}",
                plan.binary.display(),
                std::fs::read_to_string(&log).unwrap_or_default()
            );
        };
        let pid = child.id();
        set_running(pid, true);
        Ok(Self {
            child,
            addr,
            pid,
            began,
            stops_with: Stop::Kill,
        })
    }

    /// Starts a single-node Kafka (KRaft) on core `cpu` through `perf/peers/kafka`. Each of `configs` is `KEY=VALUE`.
    pub(crate) fn kafka(dir: &Path, cpu: usize, configs: &[&str]) -> anyhow::Result<Self> {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/peers/kafka");
        let mut command = Command::new("taskset");
        command
            .args(["-c", &cpu.to_string(), script])
            .arg(dir)
            .args(configs);
        let began = Instant::now();
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        let mut line = String::new();
        BufReader::new(child.stdout.take().context("stdout is piped")?).read_line(&mut line)?;
        let mut words = line.split_whitespace();
        let addr = words.next().and_then(|word| word.parse().ok());
        let pid = words.next().and_then(|word| word.parse().ok());
        let Some((addr, pid)) = addr.zip(pid) else {
            child.wait()?;
            anyhow::bail!(
                "cannot start Kafka, which needs Java, Maven and Python; run {script} for details"
            );
        };
        set_running(pid, true);
        Ok(Self {
            child,
            addr,
            pid,
            began,
            stops_with: Stop::Hangup,
        })
    }

    /// Starts Redis on core `cpu`, configured to fsync every write before responding.
    pub(crate) fn redis(dir: &Path, cpu: usize) -> anyhow::Result<Self> {
        std::fs::create_dir_all(dir)?;
        // Redis cannot pick a free port by itself.
        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        let mut command = Command::new("taskset");
        command
            .args([
                "-c",
                &cpu.to_string(),
                "redis-server",
                "--bind",
                "127.0.0.1",
                "--port",
                &port.to_string(),
            ])
            .args([
                "--appendonly",
                "yes",
                "--appendfsync",
                "always",
                "--save",
                "",
                "--dir",
            ])
            .arg(dir);
        let began = Instant::now();
        let child = command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let (pid, addr) = (child.id(), SocketAddr::from(([127, 0, 0, 1], port)));
        set_running(pid, true);
        let mut peer = Self {
            child,
            addr,
            pid,
            began,
            stops_with: Stop::Kill,
        };
        while TcpStream::connect(addr).is_err() {
            ensure!(
                peer.child.try_wait()?.is_none(),
                "redis-server exited or is not installed"
            );
            ensure!(
                began.elapsed() < START_MAX,
                "timed out waiting for Redis to start"
            );
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(peer)
    }

    /// Kills the server with SIGKILL, to simulate a crash.
    pub(crate) fn kill(mut self) -> anyhow::Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// Pauses the server with SIGSTOP until the returned guard is dropped.
    pub(crate) fn paused(&self) -> anyhow::Result<Paused> {
        Ok(Paused(signalled(self.pid, Signal::STOP)?))
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        set_running(self.pid, false);
        drop(self.child.stdin.take());
        if self.stops_with == Stop::Kill {
            // The process may already have exited.
            let _ = self.child.kill();
        }
        let _ = self.child.wait();
    }
}

/// A guard that resumes a paused process on drop.
pub(crate) struct Paused(Pid);

impl Drop for Paused {
    fn drop(&mut self) {
        // The process may have been killed in the meantime.
        let _ = kill_process(self.0, Signal::CONT);
    }
}
