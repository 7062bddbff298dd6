//! Information about the benchmark machine (CPUs, kernel, disk, load), CPU pinning and process
//! statistics.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::thread::{CpuSet, Pid, sched_setaffinity};
use serde::{Deserialize, Serialize};
pub(crate) use tailwater_load::host::{cpu_ns, in_parallel, join, pin, usable_cpus};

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
    fn names_file_system_and_loop_device() {
        assert_eq!(file_system("/dev/nvme9n9 xfs rw"), "xfs");
        assert_eq!(file_system("/dev/loop999 xfs rw"), "xfs on a loop device");
        assert_eq!(file_system("unknown"), "unknown file system");
    }
}
