//! Runs the broker binary on a free port for a test or benchmark, and kills it on drop.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Read};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

/// Returns the binary under test: `BROKER_BIN`, or the one that Cargo builds.
pub fn binary() -> PathBuf {
    // Cargo builds the binary, and sets the second variable, only for the tests of its own package.
    static BUILT: LazyLock<PathBuf> = LazyLock::new(build_binary);
    std::env::var_os("BROKER_BIN")
        .or_else(|| std::env::var_os("CARGO_BIN_EXE_tailwater"))
        .map_or_else(|| BUILT.clone(), PathBuf::from)
}

/// Builds the binary with the profile of the running program, and returns the path that Cargo
/// reports.
fn build_binary() -> PathBuf {
    let mut script = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../cargo-bin"));
    script.args(["tailwater", "--package=tailwater"]);
    if !cfg!(debug_assertions) {
        script.arg("--release");
    }

    let built = script.stderr(Stdio::inherit()).output();
    let built = built.expect("tests/cargo-bin starts");
    assert!(built.status.success(), "building the broker failed");
    OsStr::from_bytes(built.stdout.trim_ascii_end()).into()
}

/// Timeout for waits in tests. Reaching it means that the broker has stopped responding.
pub const DEADLINE: Duration = Duration::from_secs(60);

/// Creates a temporary directory on the same disk as the build.
pub fn scratch() -> TempDir {
    let program = std::env::current_exe().expect("the running program has a path");
    let parent = program.with_file_name("scratch");
    fs::create_dir_all(&parent).expect("the scratch parent directory is created");
    tempfile::tempdir_in(parent).expect("a scratch directory")
}

/// Polls `probe` until it returns a value, and panics after [`DEADLINE`]. The pause between polls
/// exists only to leave CPU time for the broker.
pub fn eventually<T>(what: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = probe() {
            return found;
        }
        assert!(
            started.elapsed() < DEADLINE,
            "timed out after {DEADLINE:?} waiting for: {what}"
        );
        std::thread::park_timeout(Duration::from_millis(5));
    }
}

/// Returns the value of a counter in the last counter dump in a broker's log.
pub fn counted(log: &str, name: &str) -> Option<u64> {
    let (_, block) = log.rsplit_once("counters since startup:\n")?;
    let mut lines = block.lines().map(|line| line.split_once(' '));
    let number = lines.find_map(|line| line.filter(|(text, _)| *text == name))?;
    number.1.parse().ok()
}

/// A running broker.
pub struct Broker {
    child: Child,
    pub addr: SocketAddr,
    /// The startup banner.
    pub block: String,
}

/// Returns the log lines without the warnings of reactor stalls, shared CPUs and CPU quotas, which
/// depend on the machine and on the tests that run at the same time.
pub fn lines_without_cpu_warnings(text: &str) -> Vec<&str> {
    let lines = text.lines();
    lines
        .filter(|line| !line.contains("engine::stall") && !line.contains("doctor::contention"))
        .collect()
}

/// Options for starting a broker.
#[derive(Clone)]
pub struct Options {
    pub data_dir: PathBuf,
    pub flags: Vec<String>,
    pub environment: Vec<(String, String)>,
    /// File that receives the broker's standard error, which otherwise goes to the test's standard
    /// error.
    pub log: Option<PathBuf>,
    /// A wrapper command for the broker, such as `prlimit --nofile=600`.
    pub runner: &'static [&'static str],
}

impl Options {
    /// Returns options for a broker with the default configuration.
    pub fn plain(data_dir: &Path) -> Self {
        let filter = std::env::var("TAILWATER_LOG").unwrap_or("warn".to_owned());
        Self {
            data_dir: data_dir.to_owned(),
            flags: Vec::new(),
            environment: vec![("TAILWATER_LOG".to_owned(), filter)],
            log: None,
            runner: &[],
        }
    }

    /// Returns options for a small broker with two shards.
    pub fn new(data_dir: &Path) -> Self {
        let flags = [
            "--shards",
            "2",
            "--wal-size",
            "64MiB",
            "--disk-reserve",
            "64MiB",
        ];
        // `TEST_ENGINE` selects the I/O engine for a whole test run.
        let engine = std::env::var("TEST_ENGINE").map(|name| ["--engine".to_owned(), name]);
        let engine = engine.into_iter().flatten();
        Self {
            flags: flags.map(str::to_owned).into_iter().chain(engine).collect(),
            ..Self::plain(data_dir)
        }
    }

    /// Sets a flag, replacing its earlier value. The exception is `--set`, whose values accumulate.
    pub fn flag(mut self, name: &str, value: &str) -> Self {
        if let Some(at) = self
            .flags
            .iter()
            .position(|flag| flag == name && name != "--set")
        {
            self.flags.drain(at..at + 2);
        }
        self.flags.extend([name.to_owned(), value.to_owned()]);
        self
    }

    /// Sets a Kafka broker configuration key.
    pub fn set(self, key: &str, value: &str) -> Self {
        self.flag("--set", &format!("{key}={value}"))
    }

    /// Logs to `file`, with `filter` as the value of `TAILWATER_LOG`.
    pub fn log(mut self, file: &Path, filter: &str) -> Self {
        self.log = Some(file.to_owned());
        self.environment
            .push(("TAILWATER_LOG".to_owned(), filter.to_owned()));
        self
    }

    pub fn command(&self, listen: &str) -> Command {
        self.wrapped(self.runner, listen)
    }

    /// Builds the broker command with the wrapper `before`, such as `prlimit --memlock=0`.
    pub fn wrapped(&self, before: &[&str], listen: &str) -> Command {
        let words = before.iter().map(OsString::from);
        let mut words = words.chain([binary().into_os_string()]);
        let mut command = Command::new(words.next().expect("the command includes the binary"));
        command.args(words);
        command
            .args(["serve", "--listen", listen, "--data-dir"])
            .arg(&self.data_dir);
        command.args(&self.flags);
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
        command.stdin(Stdio::null());
        command
    }

    /// Starts the broker on a free port and waits for the startup banner, after which it serves
    /// requests.
    pub fn start(&self) -> Broker {
        self.start_on("127.0.0.1:0")
    }

    pub fn start_on(&self, listen: &str) -> Broker {
        let mut command = self.command(listen);
        if let Some(log) = &self.log {
            command.stderr(File::create(log).expect("a log file"));
        }
        let mut child = command
            .stdout(Stdio::piped())
            .spawn()
            .expect("the binary starts");
        let mut lines = BufReader::new(child.stdout.take().expect("piped")).lines();
        let mut block = String::new();
        while !block.contains("recovered") {
            let Some(Ok(line)) = lines.next() else { break };
            block.push_str(&line);
            block.push('\n');
        }
        let addr = block
            .split_whitespace()
            .skip_while(|word| *word != "on")
            .nth(1)
            .and_then(|addr| addr.parse().ok())
            .unwrap_or_else(|| {
                panic!(
                    "no address in the startup banner: {block:?} ({:?})",
                    child.wait()
                )
            });
        Broker { child, addr, block }
    }

    /// Starts a broker that is expected to fail at startup. Returns its exit status and standard
    /// error.
    pub fn refused(&self) -> (ExitStatus, String) {
        finish(self.command("127.0.0.1:0"))
    }
}

/// Runs a command that is expected to exit by itself. Returns its exit status and standard error.
pub fn finish(mut command: Command) -> (ExitStatus, String) {
    let mut child = command
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .expect("starts");
    let mut stderr = child.stderr.take().expect("piped");
    let text = std::thread::spawn(move || {
        let mut text = String::new();
        stderr.read_to_string(&mut text).map(|_| text)
    });
    let started = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait().expect("a child") {
            break Some(status);
        }
        if started.elapsed() > DEADLINE / 2 {
            child
                .kill()
                .and_then(|()| child.wait())
                .expect("the process exits");
            break None;
        }
        std::thread::park_timeout(Duration::from_millis(2));
    };
    let text = text.join().expect("no panic").expect("stderr is UTF-8");
    (
        status.unwrap_or_else(|| panic!("the process did not exit in time: {text}")),
        text,
    )
}

impl Broker {
    pub fn bootstrap(&self) -> String {
        self.addr.to_string()
    }

    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    pub fn connect(&self) -> TcpStream {
        let stream = TcpStream::connect_timeout(&self.addr, DEADLINE)
            .expect("the broker accepts the connection");
        stream.set_read_timeout(Some(DEADLINE)).expect("a timeout");
        stream.set_nodelay(true).expect("no delay");
        stream
    }

    /// Kills the broker with SIGKILL, so that it cannot log or flush anything.
    pub fn kill(mut self) {
        self.child.kill().expect("the broker is running");
        self.child.wait().expect("the process exits");
    }

    /// Stops the broker with SIGTERM. Returns its exit status and the shutdown time.
    pub fn stop(self) -> (ExitStatus, Duration) {
        self.stop_by(Signal::TERM)
    }

    /// Stops the broker with `signal`. Returns its exit status and the shutdown time.
    pub fn stop_by(mut self, signal: Signal) -> (ExitStatus, Duration) {
        let requested = Instant::now();
        kill_process(self.pid(), signal).expect("the broker is running");
        (
            self.child.wait().expect("the process exits"),
            requested.elapsed(),
        )
    }

    /// Stops the broker and asserts that it exits successfully.
    pub fn stop_cleanly(self) {
        let (status, _) = self.stop();
        assert!(status.success(), "the broker exited with {status}");
    }

    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Returns the broker's resident memory in bytes.
    pub fn resident_bytes(&self) -> u64 {
        resident_bytes_of(self.pid())
    }

    /// Returns the number of open file descriptors.
    pub fn descriptors(&self) -> usize {
        let pid = self.child.id();
        fs::read_dir(format!("/proc/{pid}/fd"))
            .expect("the broker is running")
            .count()
    }
}

/// Returns the resident memory of a process in bytes, or 0 if it has exited.
pub fn resident_bytes_of(pid: Pid) -> u64 {
    let path = format!("/proc/{}/status", pid.as_raw_nonzero());
    let status = fs::read_to_string(path).unwrap_or_default();
    let line = status.lines().find(|line| line.starts_with("VmRSS:"));
    let kib = line.and_then(|line| line.split_whitespace().nth(1));
    kib.and_then(|kib| kib.parse::<u64>().ok()).unwrap_or(0) * 1024
}

impl Drop for Broker {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs `tailwater verify` and returns its exit status and output.
pub fn run_verify(data_dir: &Path) -> (ExitStatus, String) {
    let done = Command::new(binary())
        .arg("verify")
        .arg(data_dir)
        .output()
        .expect("the broker is running");
    let text = [done.stdout, done.stderr].concat();
    (done.status, String::from_utf8_lossy(&text).into_owned())
}

/// Asserts that `tailwater verify` succeeds.
pub fn verify(data_dir: &Path) {
    let (status, text) = run_verify(data_dir);
    assert!(status.success(), "{text}");
}
