//! Controls the broker process: starts it with random flags, probes it, kills it and verifies its
//! data directory.

use std::fmt::Write as _;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::failure::{Failure, fail};
use crate::rng::Rng;
use crate::slow_startup::StartupMonitor;

/// Startup timeout, reached only if the broker hangs. At the lowest priority among 25 processes on
/// two cores, startup took 34 s.
const START_MAX: Duration = Duration::from_secs(120);
/// Timeout of one ApiVersions probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(1);
/// Prefix of the line that marks each startup in the log.
const START_MARK: &str = "-- start with ";

/// The process of the one broker that runs at a time.
static RUNNING: Mutex<Option<Pid>> = Mutex::new(None);

/// The I/O engine to start the broker with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Engines {
    /// Always glommio.
    Glommio,
    /// Always the native executor with io_uring.
    Uring,
    /// Always the native executor with epoll.
    Epoll,
    /// A random engine for each startup.
    Any,
}

/// The broker flags that vary between startups.
#[derive(Debug, Clone)]
pub(crate) struct Flags(Vec<(&'static str, String)>);

impl Flags {
    fn random(rng: &mut Rng, engines: Engines, staging: &Path) -> Self {
        let engine = match engines {
            Engines::Glommio => "glommio",
            Engines::Uring => "uring",
            Engines::Epoll => "epoll",
            Engines::Any => rng.pick(&["glommio", "uring", "epoll"]),
        };
        // Busy-polling takes a whole core, and the clients and the broker share only a few, so
        // choose it rarely and leave one core free. Three busy-polling shards on two cores take
        // seconds to respond.
        let poll = rng.pick(&["park", "park", "park", "adaptive", "adaptive", "spin"]);
        let shards = *rng.pick(&[1, 2, 2, 3]);
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        let shards = match *poll {
            "spin" => shards.min(cores - 1).max(1),
            _ => shards,
        };
        Self(vec![
            ("--shards", shards.to_string()),
            (
                "--memory",
                rng.pick(&["192MiB", "256MiB", "1GiB"]).to_string(),
            ),
            (
                "--wal-size",
                rng.pick(&["32MiB", "48MiB", "128MiB"]).to_string(),
            ),
            (
                "--wal-bypass-size",
                rng.pick(&["8KiB", "8KiB", "32KiB", "96KiB"]).to_string(),
            ),
            ("--poll", poll.to_string()),
            ("--engine", engine.to_owned()),
            (
                "--staging-dir",
                match rng.below(4) {
                    0 | 1 => "data-dir".to_owned(),
                    2 => staging.display().to_string(),
                    _ => "none".to_owned(),
                },
            ),
        ])
    }

    pub(crate) fn with(mut self, name: &'static str, value: &str) -> Self {
        self.0.retain(|(flag, _)| *flag != name);
        self.0.push((name, value.to_owned()));
        self
    }

    /// Formats the flags for a report line, such as `shards 2, memory 1GiB`.
    pub(crate) fn words(&self) -> String {
        let each = self
            .0
            .iter()
            .map(|(name, value)| format!("{} {value}", name.trim_start_matches('-')));
        each.collect::<Vec<_>>().join(", ")
    }
}

/// The broker settings that stay the same throughout a run.
#[derive(Debug, Clone)]
pub(crate) struct BrokerSetup {
    pub(crate) binary: PathBuf,
    pub(crate) data: PathBuf,
    pub(crate) address: SocketAddr,
    /// Address of the admin API, which serves the metrics.
    pub(crate) admin_address: SocketAddr,
    pub(crate) engines: Engines,
    /// Staging directory on tmpfs, which outlives the broker process.
    pub(crate) staging: PathBuf,
    /// File to which the standard error of every broker process is appended.
    pub(crate) log: PathBuf,
}

/// A running broker, killed on drop.
pub(crate) struct Broker {
    child: Child,
    stdout: BufReader<ChildStdout>,
    address: SocketAddr,
    started: Instant,
    watch: StartupMonitor,
}

/// The results of one startup.
#[derive(Debug, Clone, Default)]
pub(crate) struct Recovery {
    /// Time from process start to the first response.
    pub(crate) took: Duration,
    /// Diagnostics, if the startup was slow.
    pub(crate) slow: Option<String>,
    /// The recovery summary from the startup banner.
    pub(crate) summary: String,
    pub(crate) replayed_kib: u64,
    pub(crate) torn_tails: u64,
}

impl Recovery {
    /// Prints the diagnostics of a slow startup.
    pub(crate) fn print_if_slow(&self) {
        if let Some(slow) = &self.slow {
            println!("    {slow}");
        }
    }
}

impl BrokerSetup {
    pub(crate) fn bootstrap(&self) -> String {
        self.address.to_string()
    }

    /// Returns random flags for the next startup.
    pub(crate) fn flags(&self, rng: &mut Rng) -> Flags {
        Flags::random(rng, self.engines, &self.staging)
    }

    /// Clears the staging directory, as a power cut would.
    pub(crate) fn clear_staging(&self) -> io::Result<()> {
        fs::remove_dir_all(&self.staging)?;
        fs::create_dir(&self.staging)
    }

    /// Spawns the broker without waiting for it to start.
    pub(crate) fn spawn(&self, flags: &Flags) -> io::Result<Broker> {
        let mut log = OpenOptions::new()
            .append(true)
            .create(true)
            .open(&self.log)?;
        writeln!(log, "{START_MARK}{}", flags.words())?;
        let mut command = Command::new(&self.binary);
        command
            .args(["serve", "--listen", &self.address.to_string(), "--data-dir"])
            .arg(&self.data)
            .args(["--admin", &self.admin_address.to_string()])
            .args(["--set", "auto.create.topics.enable=false"]);
        for (name, value) in &flags.0 {
            command.args([name, value.as_str()]);
        }
        let mut running = lock_running();
        let started = Instant::now();
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()?;
        *running = Some(Pid::from_child(&child));
        let stdout = child.stdout.take().expect("piped");
        Ok(Broker {
            watch: StartupMonitor::start(child.id(), self.address, &self.data),
            child,
            stdout: BufReader::new(stdout),
            address: self.address,
            started,
        })
    }

    /// Starts the broker and waits until it responds. Fails if its recovery summary reports data
    /// loss.
    pub(crate) fn start(&self, flags: &Flags) -> Result<(Broker, Recovery), Failure> {
        let mut broker = self.spawn(flags)?;
        let took = broker.wait_for_first_response()?;
        let mut recovery = broker.summary()?;
        recovery.took = took;
        recovery.slow = broker.watch.end().map(|seen| {
            let log = self.last_start().replace('\n', "\n    ");
            format!("slow startup, {seen}\n    {log}")
        });
        Ok((broker, recovery))
    }

    /// Checks that `tailwater verify` succeeds and returns its duration. The broker must not be
    /// running.
    pub(crate) fn verify(&self) -> Result<Duration, Failure> {
        if !self.data.join("root").exists() {
            // The broker was killed or lost power before it initialized the directory. A later
            // startup will do that.
            return Ok(Duration::ZERO);
        }
        let requested = Instant::now();
        let done = Command::new(&self.binary)
            .arg("verify")
            .arg(&self.data)
            .output()?;
        if done.status.success() {
            return Ok(requested.elapsed());
        }
        let output = [done.stdout, done.stderr].concat();
        fail(format!(
            "verify: {}: {}",
            done.status,
            String::from_utf8_lossy(&output).trim()
        ))
    }

    /// Stops the broker, verifies its data and starts a new one on an empty directory.
    pub(crate) fn restart_empty(&self, broker: Broker, flags: &Flags) -> Result<Broker, Failure> {
        broker.stop()?;
        self.verify()?;
        std::fs::remove_dir_all(&self.data)?;
        Ok(self.start(flags)?.0)
    }

    /// Returns the log output since the last startup.
    fn last_start(&self) -> String {
        let text = self.logged();
        let begin = text.rfind(START_MARK).unwrap_or_default();
        text[begin..].trim_end().to_owned()
    }

    /// Returns the last 30 lines of the broker log.
    pub(crate) fn log_tail(&self) -> String {
        let text = self.logged();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(30)..].join("\n")
    }

    fn logged(&self) -> String {
        let mut text = String::new();
        let read = File::open(&self.log).and_then(|mut log| log.read_to_string(&mut text));
        if let Err(error) = read {
            let _ = write!(text, "{}: {error}", self.log.display());
        }
        text
    }
}

impl Broker {
    /// Probes the broker until it responds and returns the time since process start.
    fn wait_for_first_response(&mut self) -> Result<Duration, Failure> {
        loop {
            match probe_api_versions(self.address) {
                Ok(()) => return Ok(self.started.elapsed()),
                Err(_) if self.started.elapsed() < START_MAX => std::thread::park_timeout(PAUSE),
                Err(error) => {
                    let seen = self.watch.end().unwrap_or_default();
                    return fail(format!(
                        "the broker did not respond within {START_MAX:?}: {error}; {seen}"
                    ));
                }
            }
            if let Some(status) = self.child.try_wait()? {
                return fail(format!("the broker exited during startup: {status}"));
            }
        }
    }

    /// Reads the startup banner and parses its last line, the recovery summary.
    fn summary(&mut self) -> Result<Recovery, Failure> {
        let mut line = String::new();
        while !line.starts_with("  recovered ") {
            line.clear();
            if self.stdout.read_line(&mut line)? == 0 {
                return fail("the broker exited without a recovery summary".to_owned());
            }
        }
        recovered(line.trim_start_matches("  recovered ").trim_end())
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub(crate) fn kill(mut self) -> Result<(), Failure> {
        self.send_kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// Sends SIGKILL without waiting for the process to exit.
    pub(crate) fn send_kill(&mut self) -> Result<(), Failure> {
        if let Some(status) = self.child.try_wait()? {
            return fail(format!("the broker exited before it was killed: {status}"));
        }
        Ok(self.child.kill()?)
    }

    /// Sends SIGTERM and checks that the broker exits successfully.
    pub(crate) fn stop(mut self) -> Result<(), Failure> {
        kill_process(Pid::from_child(&self.child), Signal::TERM).map_err(io::Error::from)?;
        let status = self.child.wait()?;
        if status.success() {
            Ok(())
        } else {
            fail(format!("the broker exited with {status}"))
        }
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        *lock_running() = None;
        // Harmless if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn lock_running() -> MutexGuard<'static, Option<Pid>> {
    RUNNING.lock().expect("the lock is not poisoned")
}

/// Kills the running broker, if any. No other broker starts until the result is dropped.
pub(crate) fn kill_running() -> MutexGuard<'static, Option<Pid>> {
    let running = lock_running();
    if let Some(pid) = *running {
        // The broker may have exited already.
        let _ = kill_process(pid, Signal::KILL);
    }
    running
}

/// Sends an ApiVersions v0 request without a client id and checks the response.
fn probe_api_versions(address: SocketAddr) -> io::Result<()> {
    const CORRELATION: [u8; 4] = *b"ask!";
    let mut stream = TcpStream::connect_timeout(&address, PROBE_TIMEOUT)?;
    stream.set_read_timeout(Some(PROBE_TIMEOUT))?;
    let mut request = vec![0, 0, 0, 10, 0, 18, 0, 0];
    request.extend_from_slice(&CORRELATION);
    request.extend_from_slice(&[0xff, 0xff]);
    stream.write_all(&request)?;
    let mut response = [0; 10];
    stream.read_exact(&mut response)?;
    if response[4..8] != CORRELATION || response[8..] != [0, 0] {
        return Err(io::Error::other("unexpected ApiVersions response"));
    }
    Ok(())
}

/// Parses the recovery summary. It may report only the partition count, replayed WAL batches, torn
/// writes at the end of a WAL and a wait for the previous process. Anything else indicates data
/// loss and is an error.
fn recovered(summary: &str) -> Result<Recovery, Failure> {
    let mut recovery = Recovery {
        summary: summary.to_owned(),
        ..Recovery::default()
    };
    if summary == "none (new data directory)" {
        return Ok(recovery);
    }
    let number = |text: &str| text.trim().parse::<u64>().ok();
    for part in summary.split("; ") {
        if let Some(replayed) = part.strip_suffix(" KiB replayed") {
            let kib = replayed.rsplit(", ").next().and_then(number);
            recovery.replayed_kib = kib.unwrap_or_default();
        } else if let Some(torn) = part.strip_suffix(" torn tails truncated") {
            recovery.torn_tails = number(torn).unwrap_or_default();
        } else if part == "1 torn tail truncated" {
            recovery.torn_tails = 1;
        } else if part != "1 partition"
            && !part.ends_with(" partitions")
            && !part.starts_with("waited ")
        {
            return fail(format!("recovery reported data loss: {part}"));
        }
    }
    Ok(recovery)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_recovery_line_of_startup_banner() {
        let summary = "12 partitions; 34 WAL batches, 567 KiB replayed; waited 1.5s for the \
                    previous process's writes to complete; 2 torn tails truncated";
        let recovery = recovered(summary).unwrap();
        assert_eq!((recovery.replayed_kib, recovery.torn_tails), (567, 2));
        assert!(recovered("none (new data directory)").is_ok());
        for admitted in ["t-0 is offline", "some partitions may have lost"] {
            assert!(recovered(&format!("{summary}; {admitted}")).is_err());
        }
    }
}
