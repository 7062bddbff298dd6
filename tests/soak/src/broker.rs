//! The broker process under test and its resource usage.

use std::error::Error;
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tailwater_kit::{Options, run_verify};

use crate::scheduler::SchedulerStats;
use crate::{Failure, context};

/// Timeout for the broker to release connections that the clients have closed.
const SETTLE_MAX: Duration = Duration::from_secs(30);
/// Timeout for the broker to log its counters.
const COUNTERS_TIMEOUT: Duration = Duration::from_secs(10);
/// Allowed growth in open file descriptors, for new segments and WAL files.
const FILES_MORE_MAX: usize = 16;

const COUNTED: &str = "counters since startup:\n";

fn free_address() -> io::Result<SocketAddr> {
    TcpListener::bind(("127.0.0.1", 0))?.local_addr()
}

/// Writes a self-signed certificate and its key, and returns their paths.
fn certificate(dir: &Path) -> Result<(String, String), Box<dyn Error>> {
    let made = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()])?;
    let texts = [
        ("cert.pem", made.cert.pem()),
        ("key.pem", made.signing_key.serialize_pem()),
    ];
    for (name, text) in &texts {
        fs::write(dir.join(name), text)?;
    }
    let [chain, key] = texts.map(|(name, _)| dir.join(name).display().to_string());
    Ok((chain, key))
}

/// A running broker, killed on drop.
pub(crate) struct Broker {
    process: tailwater_kit::Broker,
    pub(crate) addr: SocketAddr,
    /// Address of the TLS listener.
    pub(crate) encrypted: SocketAddr,
    log: PathBuf,
}

impl Broker {
    /// Starts a broker with its data in `dir`.
    pub(crate) fn start(dir: &Path, flags: &[String]) -> Result<Self, Failure> {
        let binary = tailwater_kit::binary();
        if !binary.is_file() {
            return Err(format!(
                "starting the broker: {} not found",
                binary.display()
            ));
        }
        let log = dir.join("log");
        let mut options = Options::plain(&dir.join("data"))
            .flag("--wal-size", "64MiB")
            .flag("--disk-reserve", "64MiB")
            .log(&log, "warn,tailwater::counters=info");
        options.flags.extend_from_slice(flags);
        let (chain, key) =
            certificate(dir).map_err(|error| format!("creating a certificate: {error}"))?;
        options = options.flag("--tls-cert", &chain).flag("--tls-key", &key);
        let encrypted = free_address().map_err(context("finding a free port"))?;
        let process = options.start_on(&format!("PLAINTEXT://127.0.0.1:0,SSL://{encrypted}"));
        let addr = process.addr;
        Ok(Self {
            process,
            addr,
            encrypted,
            log,
        })
    }

    /// Returns the broker's resident memory in bytes.
    pub(crate) fn resident_bytes(&self) -> u64 {
        self.process.resident_bytes()
    }

    fn id(&self) -> u32 {
        self.process.pid().as_raw_nonzero().get().unsigned_abs()
    }

    /// Returns the kernel scheduler statistics of the shard threads.
    pub(crate) fn scheduler_stats(&self) -> SchedulerStats {
        SchedulerStats::of(self.id(), "shard-")
    }

    pub(crate) fn open_files(&self) -> usize {
        self.process.descriptors()
    }

    /// Waits until the number of open files is back near `files_before`, or until a timeout.
    /// Returns that number and stores the resident memory in `resident`.
    pub(crate) fn wait_for_files_closed(&self, files_before: usize, resident: &mut u64) -> usize {
        let began = Instant::now();
        loop {
            let files = self.open_files();
            *resident = self.resident_bytes();
            if files <= files_before + FILES_MORE_MAX || began.elapsed() > SETTLE_MAX {
                return files;
            }
            std::thread::park_timeout(Duration::from_millis(50));
        }
    }

    /// Returns whether `files` is an acceptable number of open files after the hostile connections
    /// have closed.
    pub(crate) fn files_are_released(files: usize, before: usize) -> bool {
        files <= before + FILES_MORE_MAX
    }

    /// Returns a handle for reading the counters while the broker runs.
    pub(crate) fn counter_reader(&self) -> CounterReader {
        CounterReader {
            process: self.id(),
            pid: self.process.pid(),
            log: self.log.clone(),
        }
    }

    /// Returns the broker's counters as one line.
    pub(crate) fn counters(&self) -> Result<String, Failure> {
        self.counter_reader().counters()
    }

    /// Sends SIGTERM and checks that the broker exits successfully and has logged no error or
    /// panic.
    pub(crate) fn stop(self) -> Result<(), Failure> {
        let (status, _) = self.process.stop();
        let text = fs::read_to_string(&self.log).map_err(context("reading the broker log"))?;
        let loud: Vec<&str> = text
            .lines()
            .filter(|line| line.contains("panicked") || line.contains("ERROR"))
            .collect();
        match (status.success(), loud.first()) {
            (true, None) => Ok(()),
            (true, Some(line)) => Err(format!("the broker logged an error: {line}")),
            (false, _) => Err(format!("the broker exited with {status}")),
        }
    }
}

/// A handle that makes the broker log its counters with SIGUSR1. Valid only while the broker runs.
#[derive(Clone)]
pub(crate) struct CounterReader {
    process: u32,
    pid: Pid,
    log: PathBuf,
}

impl CounterReader {
    pub(crate) fn process(&self) -> u32 {
        self.process
    }

    /// Returns the broker's counters as one line.
    pub(crate) fn counters(&self) -> Result<String, Failure> {
        let text = || fs::read_to_string(&self.log).map_err(context("reading the broker log"));
        let before = text()?.matches(COUNTED).count();
        kill_process(self.pid, Signal::USR1).map_err(|error| format!("SIGUSR1: {error}"))?;
        let began = Instant::now();
        while began.elapsed() < COUNTERS_TIMEOUT {
            let text = text()?;
            if text.matches(COUNTED).count() > before
                && let Some((_, output)) = text.rsplit_once(COUNTED)
            {
                let lines: Vec<&str> = output.lines().collect();
                return Ok(lines.join(", "));
            }
            std::thread::park_timeout(Duration::from_millis(20));
        }
        Err("the broker did not log its counters after SIGUSR1".to_owned())
    }
}

/// Checks that `tailwater verify` succeeds.
pub(crate) fn verify(dir: &Path) -> Result<(), Failure> {
    match run_verify(&dir.join("data")) {
        (status, _) if status.success() => Ok(()),
        (_, output) => Err(format!("verify: {output}")),
    }
}
