//! Diagnoses slow startups by repeatedly sampling the broker process through /proc.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Sampling begins if the broker has not responded after this long.
const SLOW: Duration = Duration::from_millis(500);
/// Sampling interval.
const EVERY: Duration = Duration::from_millis(50);
/// Maximum number of distinct observations. Counting stops when it is reached.
const KINDS_MAX: usize = 200;
/// The observation recorded once the port has a listener.
const LISTENED: &str = "the port is listening";

/// A monitor that samples a starting broker until `end` is called or it is dropped.
#[derive(Debug)]
pub(crate) struct StartupMonitor(Option<Arc<Mutex<StartupSamples>>>);

impl StartupMonitor {
    /// Starts monitoring process `pid`, whose data directory is `data`.
    pub(crate) fn start(pid: u32, address: SocketAddr, data: &Path) -> Self {
        let samples = Arc::new(Mutex::new(StartupSamples::new(pid, address.port(), data)));
        let watched = Arc::downgrade(&samples);
        std::thread::spawn(move || {
            std::thread::sleep(SLOW);
            while let Some(samples) = watched.upgrade() {
                samples.lock().expect("the lock is not poisoned").sample();
                drop(samples);
                std::thread::sleep(EVERY);
            }
        });
        Self(Some(samples))
    }

    /// Stops monitoring. Returns the diagnostics if the startup was slow enough to be sampled.
    pub(crate) fn end(&mut self) -> Option<String> {
        let samples = self.0.take()?;
        let samples = samples.lock().expect("the lock is not poisoned");
        (samples.times > 0).then(|| samples.to_string())
    }
}

/// The aggregated samples of one startup.
#[derive(Debug)]
struct StartupSamples {
    pid: u32,
    port: u16,
    lock: PathBuf,
    times: u32,
    seen: BTreeMap<String, u32>,
    /// Run time and CPU wait time of each thread, in milliseconds.
    ran: BTreeMap<String, [u64; 2]>,
}

impl StartupSamples {
    fn new(pid: u32, port: u16, data: &Path) -> Self {
        Self {
            pid,
            port,
            lock: data.join("lock"),
            times: 0,
            seen: BTreeMap::new(),
            ran: BTreeMap::new(),
        }
    }

    fn sample(&mut self) {
        self.times += 1;
        let lock = self.lock_holder();
        self.count(lock);
        for socket in self.sockets() {
            self.count(socket);
        }
        let threads = fs::read_dir(format!("/proc/{}/task", self.pid));
        for thread in threads.into_iter().flatten().flatten() {
            self.thread(&thread.path());
        }
    }

    fn count(&mut self, what: String) {
        if self.seen.len() < KINDS_MAX {
            *self.seen.entry(what).or_default() += 1;
        }
    }

    fn lock_holder(&self) -> String {
        let inode = fs::metadata(&self.lock).map_or(0, |lock| lock.ino());
        let locks = fs::read_to_string("/proc/locks").unwrap_or_default();
        match locks.lines().find_map(|line| holder(line, inode)) {
            None => "the directory lock is free".to_owned(),
            Some(pid) if pid == self.pid => "the broker holds the directory lock".to_owned(),
            Some(_) => "another process holds the directory lock".to_owned(),
        }
    }

    /// Describes the sockets on the broker's port: the listener if there is one, otherwise the
    /// connections by state.
    fn sockets(&self) -> BTreeSet<String> {
        let table = fs::read_to_string("/proc/net/tcp").unwrap_or_default();
        let states = table.lines().filter_map(|line| state(line, self.port));
        let states: BTreeSet<String> = states.map(|s| format!("the port is {s}")).collect();
        let listened: BTreeSet<String> = states.get(LISTENED).cloned().into_iter().collect();
        if listened.is_empty() {
            states
        } else {
            listened
        }
    }

    fn thread(&mut self, thread: &Path) {
        let read = |name| fs::read_to_string(thread.join(name)).unwrap_or_default();
        let name = read("comm").trim().to_owned();
        let stat = read("stat");
        let state = stat.rsplit(") ").next().and_then(|rest| rest.get(..1));
        let channel = read("wchan");
        let place = match channel.as_str() {
            "" | "0" => "no wait",
            channel => channel,
        };
        self.count(format!("{name} {} in {place}", state.unwrap_or("gone")));
        let times: Vec<u64> = read("schedstat")
            .split(' ')
            .filter_map(|number| number.trim().parse().ok())
            .collect();
        if let [ran, waited, ..] = times[..] {
            let key = format!(
                "{name} {}",
                thread.file_name().unwrap_or_default().display()
            );
            self.ran.insert(key, [ran / 1_000_000, waited / 1_000_000]);
        }
    }
}

/// Parses a line of `/proc/locks` and returns the process that holds the lock, if the line is about
/// `inode`.
fn holder(line: &str, inode: u64) -> Option<u32> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let file = words
        .iter()
        .position(|word| word.contains(':') && word.split(':').count() == 3)?;
    let held = words[file].rsplit(':').next()?.parse() == Ok(inode) && !words.contains(&"->");
    held.then(|| words[file - 1].parse().ok()).flatten()
}

/// Parses a line of `/proc/net/tcp` and describes the socket's state, if its local port is `port`.
fn state(line: &str, port: u16) -> Option<String> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let (_, local) = words.get(1)?.split_once(':')?;
    if u16::from_str_radix(local, 16) != Ok(port) {
        return None;
    }
    Some(match *words.get(3)? {
        "0A" => "listening".to_owned(),
        "01" => format!("used by a connection to {}", words[2]),
        state => format!("in TCP state 0x{state}"),
    })
}

impl fmt::Display for StartupSamples {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sampled {} times:", self.times)?;
        for (what, times) in &self.seen {
            write!(f, "\n    {times} times {what}")?;
        }
        for (thread, [ran, waited]) in &self.ran {
            write!(
                f,
                "\n    {thread} ran {ran} ms and waited {waited} ms for a core"
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_proc_locks_and_proc_net_tcp() {
        let lock = "3: FLOCK  ADVISORY  WRITE 812 fe:00:1443 0 EOF";
        assert_eq!(holder(lock, 1443), Some(812));
        assert_eq!(holder(lock, 144), None);
        assert_eq!(
            holder("3: -> FLOCK  ADVISORY  WRITE 9 fe:00:1443 0 EOF", 1443),
            None
        );
        let listener = "0: 0100007F:4A94 00000000:0000 0A 00000000:00000000 00:00000000";
        assert_eq!(state(listener, 0x4a94).as_deref(), Some("listening"));
        assert_eq!(state(listener, 0x4a95), None);
    }

    #[test]
    fn samples_running_process() {
        let mut samples = StartupSamples::new(std::process::id(), 9, Path::new("/nowhere"));
        samples.sample();
        let report = samples.to_string();
        assert!(report.contains("sampled 1 times"), "{report}");
        assert!(report.contains(" ran "), "{report}");
        assert!(report.contains("the directory lock is free"), "{report}");
    }

    #[test]
    fn reports_only_slow_startups() {
        let address = SocketAddr::from(([127, 0, 0, 1], 9));
        let mut quick = StartupMonitor::start(std::process::id(), address, Path::new("/nowhere"));
        assert_eq!(quick.end(), None);
        let mut slow = StartupMonitor::start(std::process::id(), address, Path::new("/nowhere"));
        std::thread::sleep(3 * SLOW);
        assert!(slow.end().is_some_and(|report| report.contains("sampled")));
    }
}
