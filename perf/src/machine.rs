//! Information about the benchmark machine (CPUs, kernel, disk, load), CPU pinning and process
//! statistics.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::ScopedJoinHandle;

use anyhow::Context;
use rustix::thread::{CpuSet, Pid, sched_getaffinity, sched_setaffinity};
use serde::{Deserialize, Serialize};

use crate::clock::SECOND_NS;

/// Pins the calling thread to `cpu`.
pub(crate) fn pin(cpu: usize) -> anyhow::Result<()> {
    let mut set = CpuSet::new();
    set.set(cpu);
    sched_setaffinity(None, &set)
        .with_context(|| format!("cannot pin to CPU {cpu}: not available to this process"))
}

/// Pins all threads of another process to `cpus`. Its later threads inherit them.
pub(crate) fn pin_process(pid: u32, cpus: &[usize]) -> anyhow::Result<()> {
    let mut set = CpuSet::new();
    for cpu in cpus {
        set.set(*cpu);
    }

    for task in fs::read_dir(format!("/proc/{pid}/task"))?.flatten() {
        let thread = Pid::from_raw(task.file_name().to_string_lossy().parse()?);
        match sched_setaffinity(thread, &set) {
            // A thread can exit at any time.
            Ok(()) | Err(rustix::io::Errno::SRCH) => {}
            Err(error) => anyhow::bail!("cannot pin process {pid} to CPUs {cpus:?}: {error}"),
        }
    }
    Ok(())
}

/// Returns the CPUs in this process's affinity mask, in ascending order.
pub(crate) fn usable_cpus() -> anyhow::Result<Vec<usize>> {
    let set = sched_getaffinity(None).context("cannot read the CPU affinity of this process")?;
    Ok((0..CpuSet::MAX_CPU)
        .filter(|cpu| set.is_set(*cpu))
        .collect())
}

/// Runs `work` on a new thread pinned to `cpu`, so that the caller and its later children stay
/// unpinned.
pub(crate) fn on_cpu<T: Send>(
    cpu: usize,
    work: impl FnOnce() -> anyhow::Result<T> + Send,
) -> anyhow::Result<T> {
    let pinned = || {
        pin(cpu)?;
        work()
    };
    std::thread::scope(|scope| join(scope.spawn(pinned)))
}

/// Runs `work` for every item on a thread of its own, and returns the results in order or the first
/// error.
pub(crate) fn in_parallel<I: Send, T: Send>(
    items: impl IntoIterator<Item = I>,
    work: impl Fn(I) -> anyhow::Result<T> + Sync,
) -> anyhow::Result<Vec<T>> {
    std::thread::scope(|scope| {
        let work = &work;
        let spawn = |item| scope.spawn(move || work(item));
        let threads: Vec<_> = items.into_iter().map(spawn).collect();
        threads.into_iter().map(join).collect()
    })
}

/// Runs `foreground` while `background` runs on another thread, and returns both results or the
/// first error.
pub(crate) fn alongside<F, B: Send>(
    foreground: impl FnOnce() -> anyhow::Result<F>,
    background: impl FnOnce() -> anyhow::Result<B> + Send,
) -> anyhow::Result<(F, B)> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(background);
        Ok((foreground()?, join(thread)?))
    })
}

/// Waits for a thread, and turns its panic into an error.
pub(crate) fn join<T>(thread: ScopedJoinHandle<'_, anyhow::Result<T>>) -> anyhow::Result<T> {
    thread
        .join()
        .unwrap_or_else(|_| Err(anyhow::anyhow!("a benchmark thread panicked")))
}

/// A description of the benchmark machine, stored with the results.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Machine {
    pub(crate) cores: usize,
    pub(crate) processor: String,
    pub(crate) memory: String,
    pub(crate) kernel: String,
    pub(crate) device: String,
    /// The file system's type, such as `xfs` or `ext4 without a journal`.
    pub(crate) file_system: String,
    pub(crate) write_cache: String,
    /// The cores that handle disk interrupts.
    pub(crate) disk_interrupt_cores: Vec<usize>,
    pub(crate) load: String,
    /// Git commit of the working directory, or `unknown` outside a checkout.
    pub(crate) commit: String,
}

impl Machine {
    /// Describes this machine and the disk that holds `dir`.
    pub(crate) fn describe(dir: &Path) -> anyhow::Result<Self> {
        let path = dir.to_string_lossy();
        let device = command_output("findmnt", &["-no", "SOURCE,FSTYPE,OPTIONS", "-T", &path]);
        Ok(Self {
            cores: usable_cpus()?.len(),
            processor: field("/proc/cpuinfo", "model name"),
            memory: field("/proc/meminfo", "MemTotal"),
            kernel: command_output("uname", &["-r"]),
            file_system: file_system(&device),
            write_cache: write_cache(&device),
            device,
            disk_interrupt_cores: disk_interrupt_cores(),
            load: load(),
            commit: command_output("git", &["describe", "--always", "--dirty"]),
        })
    }

    /// Formats the description as one line.
    pub(crate) fn line(&self) -> String {
        format!(
            "{} cores ({}), {}, kernel {}, {}, disk {} (write cache: {}; interrupts on cores \
             {:?}), load {}, commit {}",
            self.cores,
            self.processor,
            self.memory,
            self.kernel,
            self.file_system,
            self.device,
            self.write_cache,
            self.disk_interrupt_cores,
            self.load,
            self.commit
        )
    }
}

/// Returns the machine's load averages.
pub(crate) fn load() -> String {
    let text = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split_whitespace()
        .take(3)
        .collect::<Vec<_>>()
        .join(" ")
}

/// Returns the name in /sys/block of the device that holds `dir`.
pub(crate) fn block_device(dir: &Path) -> Option<String> {
    let source = command_output("findmnt", &["-no", "SOURCE", "-T", &dir.to_string_lossy()]);
    let name = source.rsplit('/').next()?.to_owned();
    Path::new("/sys/block").join(&name).exists().then_some(name)
}

/// Describes the file system that a line of `findmnt` output names. Without a journal, ext4 needs
/// fewer flushes for an fsync than the file systems of most servers.
fn file_system(device: &str) -> String {
    let mut words = device.split_whitespace();
    let source = words.next().unwrap_or_default();
    let name = source.rsplit('/').next().unwrap_or_default();
    let mut description = words.next().unwrap_or("unknown file system").to_owned();

    let journal = fs::read_to_string(format!("/sys/fs/ext4/{name}/journal_task"));
    if journal.is_ok_and(|task| task.trim() == "<none>") {
        description += " without a journal";
    }
    if name.starts_with("loop") {
        description += " on a loop device";
    }
    description
}

/// Returns the write cache mode of the device that a line of `findmnt` output names.
fn write_cache(device: &str) -> String {
    let name = device
        .split_whitespace()
        .next()
        .and_then(|path| path.rsplit('/').next());
    let path = format!("/sys/block/{}/queue/write_cache", name.unwrap_or(""));
    fs::read_to_string(path).map_or("unknown".to_owned(), |text| text.trim().to_owned())
}

/// Returns the cores that have handled the most interrupts of each disk queue.
pub(crate) fn disk_interrupt_cores() -> Vec<usize> {
    let text = fs::read_to_string("/proc/interrupts").unwrap_or_default();

    // The interrupts of virtio disks have names such as `virtio1-req.0`.
    let queues = text
        .lines()
        .filter(|line| line.contains("-req.") || line.contains("nvme"));

    // A line has the interrupt's number, followed by one count for each core.
    let busiest = |line: &str| {
        let counts = line
            .split_whitespace()
            .skip(1)
            .map_while(|word| word.parse::<u64>().ok());
        let most = counts.enumerate().max_by_key(|(_, count)| *count);
        most.filter(|(_, count)| *count > 0).map(|(core, _)| core)
    };

    let mut cores: Vec<usize> = queues.filter_map(busiest).collect();
    cores.sort_unstable();
    cores.dedup();
    cores
}

/// The unit of CPU times in /proc (`USER_HZ`), which is the same on all supported architectures.
const TICK_NS: u64 = SECOND_NS / 100;

/// Returns the CPU time of all threads of a process, in nanoseconds. It is exact while no thread
/// has exited, and otherwise has a resolution of 10 ms.
pub(crate) fn cpu_ns(pid: u32) -> u64 {
    // `stat` includes the threads that have exited, but counts in ticks. `schedstat` is exact, but
    // exists only for live threads. Neither is too high, so take the larger.
    let text = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let including_exited_ns = cpu_ticks(&text).unwrap_or(0) * TICK_NS;
    including_exited_ns.max(live_threads_cpu_ns(pid).unwrap_or(0))
}

/// Sums the exact CPU time of the threads that have not exited.
fn live_threads_cpu_ns(pid: u32) -> Option<u64> {
    let mut sum = 0;
    for task in fs::read_dir(format!("/proc/{pid}/task")).ok()? {
        let text = fs::read_to_string(task.ok()?.path().join("schedstat")).ok()?;
        sum += text.split_whitespace().next()?.parse::<u64>().ok()?;
    }
    Some(sum)
}

/// Returns the sum of user and system time in a /proc/PID/stat line, in ticks.
fn cpu_ticks(line: &str) -> Option<u64> {
    // The process name in parentheses may itself contain spaces and parentheses. The state that
    // follows it is field 3; user and system time are fields 14 and 15.
    let (_, behind) = line.rsplit_once(')')?;
    let mut fields = behind.split_whitespace().skip(11);
    let mut next = || fields.next()?.parse::<u64>().ok();
    Some(next()? + next()?)
}

/// Returns the bytes that all threads of a process have read from disk, or 0 if unknown.
pub(crate) fn disk_read_bytes(pid: u32) -> u64 {
    let path = format!("/proc/{pid}/io");
    field(&path, "read_bytes").parse().unwrap_or(0)
}

/// Returns the bytes that all threads of a process have written to disk or to the page cache, or 0
/// if unknown.
pub(crate) fn disk_write_bytes(pid: u32) -> u64 {
    let path = format!("/proc/{pid}/io");
    field(&path, "write_bytes").parse().unwrap_or(0)
}

/// Returns the files below `dir`. Skips what it cannot read, because brokers delete files
/// meanwhile.
pub(crate) fn files_below(dir: &Path) -> Vec<(PathBuf, fs::Metadata)> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let files = entries.flat_map(|entry| match entry.metadata() {
        Ok(file) if file.is_dir() => files_below(&entry.path()),
        Ok(file) => vec![(entry.path(), file)],
        Err(_) => Vec::new(),
    });
    files.collect()
}

/// Returns a field of /proc/PID/status, such as `VmRSS`, `RssAnon`, `VmLck` or `VmPin`, in bytes.
pub(crate) fn status_bytes(pid: u32, name: &str) -> u64 {
    let path = format!("/proc/{pid}/status");
    let kib = field(&path, name);
    kib.trim_end_matches(" kB").parse().unwrap_or(0) * 1024
}

/// Returns the value of the line `name: value` in a file, or `unknown`.
pub(crate) fn field(path: &str, name: &str) -> String {
    let text = fs::read_to_string(path).unwrap_or_default();
    let line = text
        .lines()
        .find(|line| line.starts_with(name))
        .unwrap_or_default();
    line.split_once(':')
        .map_or("unknown", |(_, value)| value)
        .trim()
        .to_owned()
}

/// Returns the trimmed output of a command, or `unknown` if the command fails.
fn command_output(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program)
        .args(arguments)
        .output()
        .ok()
        .filter(|output| output.status.success());
    output.map_or("unknown".to_owned(), |output| {
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_cpu_time_when_process_name_contains_parentheses() {
        let line = "7 (a) b (c) S 1 7 7 0 -1 4194304 1 2 3 4 250 50 9 9 20 0 4 0 100";
        assert_eq!(cpu_ticks(line), Some(300));
        assert_eq!(cpu_ticks("7 (cut off"), None);
    }

    #[test]
    fn names_file_system_and_loop_device() {
        assert_eq!(file_system("/dev/nvme9n9 xfs rw"), "xfs");
        assert_eq!(file_system("/dev/loop999 xfs rw"), "xfs on a loop device");
        assert_eq!(file_system("unknown"), "unknown file system");
    }

    #[test]
    fn cpu_time_includes_exited_threads() {
        let me = std::process::id();
        let before = cpu_ns(me);
        let work = || {
            let began = crate::clock::now_ns();
            let mut ran = 0_u64;
            // Use the thread's CPU time, so that the test also passes on a busy machine.
            while ran < SECOND_NS / 10 {
                let used = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
                ran = u64::try_from(used.tv_nsec).unwrap_or(0);
                assert!(crate::clock::now_ns() - began < 120 * SECOND_NS);
            }
        };
        std::thread::spawn(work).join().unwrap();
        assert!(cpu_ns(me) - before >= SECOND_NS / 20);
    }
}
