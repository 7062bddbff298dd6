//! The state of this process, read from /proc.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tailwater::Engine;
use tailwater_kit::DEADLINE;

/// Returns whether `descriptor` is an eventfd without O_NONBLOCK, as glommio's are and ours are
/// not.
fn is_blocking_eventfd(descriptor: i32) -> bool {
    let info =
        std::fs::read_to_string(format!("/proc/self/fdinfo/{descriptor}")).unwrap_or_default();
    let flags = info.lines().find_map(|line| line.strip_prefix("flags:"));
    let flags = flags.and_then(|octal| i32::from_str_radix(octal.trim(), 8).ok());
    info.contains("eventfd-count") && flags.is_some_and(|flags| flags & libc::O_NONBLOCK == 0)
}

/// The threads and file descriptors of this process.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Resources {
    engine: Engine,
    threads: Vec<String>,
    descriptors: BTreeMap<i32, PathBuf>,
}

impl Resources {
    /// Returns the current resources, for a comparison around brokers on `engine`.
    pub(crate) fn now(engine: Engine) -> Self {
        let mut descriptors = descriptors();
        // The glommio crate leaks one eventfd per shard.
        if engine == Engine::Glommio {
            descriptors.retain(|descriptor, _| !is_blocking_eventfd(*descriptor));
        }
        let threads = thread_status("Name").into_iter().map(|(name, _)| name);
        Self {
            engine,
            threads: threads.collect(),
            descriptors,
        }
    }

    /// Waits until the process has exactly these resources again. Helper threads exit shortly after
    /// their shard.
    pub(crate) fn wait_until_restored(&self) {
        let began = Instant::now();
        loop {
            let now = Self::now(self.engine);
            if now == *self {
                return;
            }
            assert!(
                began.elapsed() < DEADLINE,
                "before: {self:?}\nafter: {now:?}"
            );
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

/// Returns the target of each open file descriptor, other than the one that lists them.
pub(crate) fn descriptors() -> BTreeMap<i32, PathBuf> {
    let entries = fs::read_dir("/proc/self/fd").unwrap().flatten();
    let all = entries.filter_map(|entry| {
        let number = entry.file_name().to_str()?.parse().ok()?;
        Some((number, fs::read_link(entry.path()).ok()?))
    });
    all.filter(|(_, target)| !target.starts_with("/proc"))
        .collect()
}

fn field(status: &str, name: &str) -> String {
    let value = status
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.unwrap().trim().to_owned()
}

/// Returns the name of each thread, with a field of its status.
pub(crate) fn thread_status(name: &str) -> Vec<(String, String)> {
    let threads = fs::read_dir("/proc/self/task").unwrap().flatten();
    let statuses =
        threads.filter_map(|thread| fs::read_to_string(thread.path().join("status")).ok());
    statuses
        .map(|status| (field(&status, "Name"), field(&status, name)))
        .collect()
}

/// The process-wide settings that an embedded broker must not change.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Attributes {
    /// The masks of ignored and of handled signals, and the calling thread's mask of blocked ones.
    signals: [u64; 3],
    umask: String,
    limits: String,
    /// The distinct CPU affinities of all threads.
    affinities: BTreeSet<String>,
}

impl Attributes {
    pub(crate) fn now() -> Self {
        // The C library takes signals 32 and 33 for itself when the first thread starts.
        const OF_LIBC: u64 = 0b11 << 31;
        let status = fs::read_to_string("/proc/thread-self/status").unwrap();
        let mask = |name| u64::from_str_radix(&field(&status, name), 16).unwrap() & !OF_LIBC;
        let affinities = thread_status("Cpus_allowed_list").into_iter();
        // The kernel chooses the affinity of io_uring's workers.
        let affinities = affinities.filter(|(name, _)| !name.starts_with("iou-"));
        Self {
            signals: ["SigIgn", "SigCgt", "SigBlk"].map(mask),
            umask: field(&status, "Umask"),
            limits: fs::read_to_string("/proc/self/limits").unwrap(),
            affinities: affinities.map(|(_, cpus)| cpus).collect(),
        }
    }
}

/// Returns the directories of the in-memory brokers in this process.
pub(crate) fn memory_dirs() -> Vec<PathBuf> {
    let targets = descriptors().into_values();
    targets
        .filter(|path| path.parent() == Some(Path::new("/dev/shm")))
        .collect()
}
