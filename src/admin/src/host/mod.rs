//! Reads the kernel's counters that can explain latency: those of the broker's block devices and
//! cgroups (v1 and v2), pressure stall information, steal time and page faults.
//!
//! This module only reads and parses. [`shortages`] compares two readings. A file that is missing
//! or cannot be parsed gives no value, and [`HostCounters::gaps`] names it.

mod shortages;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use procfs::process::Process;
use procfs::{CurrentSI, KernelStats};
use tailwater_shards::{IoResource, cgroup_cpu_quota, own_cgroup_dirs};

pub(crate) use shortages::HostInterval;

/// The unit of the sector counts in a device's `stat` file, whatever its real sector size.
const SECTOR_BYTES: u64 = 512;

/// A block device that holds files of the broker.
#[derive(Debug, Clone)]
pub struct Volume {
    /// `data` or `wal`.
    pub name: &'static str,
    /// The whole disk's directory in /sys, such as /sys/block/nvme0n1.
    pub device_dir: PathBuf,
}

/// The direction of I/O that a cgroup limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Direction {
    Read,
    Write,
}

/// A cgroup's limit on the I/O to a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct IoLimit {
    pub(crate) volume: &'static str,
    pub(crate) direction: Direction,
    pub(crate) resource: IoResource,
    pub(crate) per_second: u64,
}

/// A resource for which the kernel reports pressure stall information (PSI).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PressureFile {
    Cpu,
    Io,
    Memory,
}

impl PressureFile {
    const ALL: [Self; 3] = [Self::Cpu, Self::Io, Self::Memory];

    fn name(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Io => "io",
            Self::Memory => "memory",
        }
    }
}

/// A block device's totals since boot (the kernel's Documentation/block/stat.rst).
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct DeviceCounters {
    /// Completed reads and writes.
    operations: u64,
    /// Bytes read and written.
    bytes: u64,
    /// The time in which any operation was in flight.
    busy: Duration,
    /// The sum of the latencies of the reads and writes.
    waited: Duration,
}

/// One reading of the host's counters. All are totals, so only differences have a meaning. The
/// counters of cgroups are kept by their paths, because the process can be moved to another cgroup.
#[derive(Debug, Clone, Default)]
pub(crate) struct HostCounters {
    /// The counters of each volume.
    devices: BTreeMap<&'static str, DeviceCounters>,
    /// The bytes that this process has read from and written to all block devices.
    own_io_bytes: Option<u64>,
    /// For each cgroup and I/O limit, how much of the limited resource the cgroup has used.
    io_use: BTreeMap<(PathBuf, IoLimit), u64>,
    /// The lowest CPU quota of the cgroup and its ancestors, in CPUs.
    cpu_quota: Option<f64>,
    /// For each cgroup, the time for which its CPU quota has kept it from running.
    cpu_throttled: BTreeMap<PathBuf, Duration>,
    /// For each pressure file, the time in which some task has waited for the resource.
    stalled: BTreeMap<(PathBuf, PressureFile), Duration>,
    /// For each CPU, the time for which the hypervisor has not run it.
    steal: Vec<Duration>,
    major_faults: Option<u64>,
    /// Whether the directory of a cgroup is visible.
    has_cgroup: bool,
}

impl HostCounters {
    /// Reads the counters, from about 20 small files.
    pub(crate) fn read(volumes: &[Volume]) -> Self {
        let mut counters = Self::default();

        let io_cgroups = own_cgroup_dirs("blkio");
        for volume in volumes {
            counters.read_volume(volume, &io_cgroups);
        }

        let cpu_cgroups = own_cgroup_dirs("cpu");
        counters.cpu_quota = cgroup_cpu_quota(Path::new("/"));
        if counters.cpu_quota.is_some() {
            counters.read_cpu_throttling(&cpu_cgroups);
        }
        counters.read_pressure(&cpu_cgroups);
        counters.has_cgroup = cpu_cgroups
            .iter()
            .any(|dir| dir.join("cgroup.procs").exists());

        if let Ok(process) = Process::myself() {
            counters.own_io_bytes = process.io().ok().map(|io| io.read_bytes + io.write_bytes);
            counters.major_faults = process.stat().ok().map(|stat| stat.majflt);
        }
        if let Ok(kernel) = KernelStats::current() {
            let steal = kernel.cpu_time.iter().map(|cpu| cpu.steal_duration());
            counters.steal = steal.flatten().collect();
        }
        counters
    }

    /// Returns the names of the evidence that could not be read.
    pub(crate) fn gaps(&self) -> Vec<&'static str> {
        let sources = [
            ("the statistics of the disk", self.devices.is_empty()),
            ("the broker's own I/O counters", self.own_io_bytes.is_none()),
            ("the cgroup", !self.has_cgroup),
            ("pressure stall information", self.stalled.is_empty()),
            ("steal time", self.steal.is_empty()),
        ];
        let missing = sources.into_iter().filter(|(_, is_missing)| *is_missing);
        missing.map(|(name, _)| name).collect()
    }

    /// Returns the I/O limits of the cgroup and its ancestors.
    pub(crate) fn io_limits(&self) -> Vec<IoLimit> {
        self.io_use.keys().map(|(_, limit)| *limit).collect()
    }

    /// Reads a volume's statistics, and the limits that `cgroups` set for it.
    fn read_volume(&mut self, volume: &Volume, cgroups: &[PathBuf]) {
        if let Some(device) = parse_device(&read(&volume.device_dir, "stat")) {
            self.devices.insert(volume.name, device);
        }

        let number = read(&volume.device_dir, "dev");
        for dir in cgroups {
            let v2_limits = read(dir, "io.max");
            for names in &IO_LIMIT_NAMES {
                let found = names
                    .read_v2(dir, &v2_limits, number.trim())
                    .or_else(|| names.read_v1(dir, number.trim()));
                let Some(LimitedUse { per_second, used }) = found else {
                    continue;
                };

                let limit = IoLimit {
                    volume: volume.name,
                    direction: names.direction,
                    resource: names.resource,
                    per_second,
                };
                self.io_use.insert((dir.clone(), limit), used);
            }
        }
    }

    fn read_cpu_throttling(&mut self, cgroups: &[PathBuf]) {
        for dir in cgroups {
            let stat = read(dir, "cpu.stat");
            let v2 = number_after(&stat, "throttled_usec").map(Duration::from_micros);
            let v1 = number_after(&stat, "throttled_time").map(Duration::from_nanos);
            if let Some(throttled) = v2.or(v1) {
                self.cpu_throttled.insert(dir.clone(), throttled);
            }
        }
    }

    /// Reads the pressure files of the process's cgroup, which only cgroup v2 has, or else those of
    /// the host.
    fn read_pressure(&mut self, cgroups: &[PathBuf]) {
        for file in PressureFile::ALL {
            let of_cgroups = cgroups
                .iter()
                .map(|dir| dir.join(format!("{}.pressure", file.name())));
            let of_host = Path::new("/proc/pressure").join(file.name());

            for path in of_cgroups.chain([of_host]) {
                let text = fs::read_to_string(&path).unwrap_or_default();
                if let Some(total_us) = keyed_number(&text, "some", "total") {
                    let stalled = Duration::from_micros(total_us);
                    self.stalled.insert((path, file), stalled);
                    break;
                }
            }
        }
    }
}

/// A limit per second, and the total use that counts against it.
struct LimitedUse {
    per_second: u64,
    used: u64,
}

/// What the cgroup files call one of the four I/O limits and its counter.
struct IoLimitNames {
    direction: Direction,
    resource: IoResource,
    /// The key in `io.max`.
    v2_limit: &'static str,
    /// The key in `io.stat`.
    v2_counter: &'static str,
    v1_limit_file: &'static str,
}

const IO_LIMIT_NAMES: [IoLimitNames; 4] = [
    IoLimitNames {
        direction: Direction::Read,
        resource: IoResource::Operations,
        v2_limit: "riops",
        v2_counter: "rios",
        v1_limit_file: "blkio.throttle.read_iops_device",
    },
    IoLimitNames {
        direction: Direction::Read,
        resource: IoResource::Bytes,
        v2_limit: "rbps",
        v2_counter: "rbytes",
        v1_limit_file: "blkio.throttle.read_bps_device",
    },
    IoLimitNames {
        direction: Direction::Write,
        resource: IoResource::Operations,
        v2_limit: "wiops",
        v2_counter: "wios",
        v1_limit_file: "blkio.throttle.write_iops_device",
    },
    IoLimitNames {
        direction: Direction::Write,
        resource: IoResource::Bytes,
        v2_limit: "wbps",
        v2_counter: "wbytes",
        v1_limit_file: "blkio.throttle.write_bps_device",
    },
];

impl IoLimitNames {
    /// Reads the limit for `device`, given as MAJOR:MINOR, from the text of `io.max`. Its lines
    /// look like "8:0 rbps=max wbps=max riops=max wiops=100", and those of `io.stat` are similar.
    fn read_v2(&self, dir: &Path, limits: &str, device: &str) -> Option<LimitedUse> {
        let per_second = keyed_number(limits, device, self.v2_limit)?;
        let used = keyed_number(&read(dir, "io.stat"), device, self.v2_counter);
        Some(LimitedUse {
            per_second,
            used: used.unwrap_or(0),
        })
    }

    /// Reads the limit for `device` from a line like "8:0 100", and the use from a line like
    /// "8:0 Write 4711".
    fn read_v1(&self, dir: &Path, device: &str) -> Option<LimitedUse> {
        let per_second = number_after(&read(dir, self.v1_limit_file), device)?;

        let counter_file = match self.resource {
            IoResource::Operations => "blkio.throttle.io_serviced",
            IoResource::Bytes => "blkio.throttle.io_service_bytes",
        };
        let key = match self.direction {
            Direction::Read => format!("{device} Read"),
            Direction::Write => format!("{device} Write"),
        };
        let used = number_after(&read(dir, counter_file), &key);
        Some(LimitedUse {
            per_second,
            used: used.unwrap_or(0),
        })
    }
}

/// Returns a file's contents, or nothing if it cannot be read.
fn read(dir: &Path, name: &str) -> String {
    fs::read_to_string(dir.join(name)).unwrap_or_default()
}

/// Returns the rest of the first line that starts with `key` and a space.
fn line_after<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    text.lines()
        .find_map(|line| line.strip_prefix(key)?.strip_prefix(' '))
}

/// Returns the number of a line "KEY NUMBER".
fn number_after(text: &str, key: &str) -> Option<u64> {
    line_after(text, key)?.trim().parse().ok()
}

/// Returns the number of a line "KEY ... NAME=NUMBER ...".
fn keyed_number(text: &str, key: &str, name: &str) -> Option<u64> {
    let mut pairs = line_after(text, key)?.split_whitespace();
    let value = pairs.find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))?;
    value.parse().ok()
}

/// Parses a block device's `stat` file.
fn parse_device(text: &str) -> Option<DeviceCounters> {
    let fields = text.split_whitespace().map(|field| field.parse().ok());
    let fields: Vec<u64> = fields.collect::<Option<_>>()?;
    let [
        reads,
        _reads_merged,
        read_sectors,
        read_ms,
        writes,
        _writes_merged,
        write_sectors,
        write_ms,
        _in_flight,
        busy_ms,
    ] = *fields.first_chunk()?;

    Some(DeviceCounters {
        operations: reads + writes,
        bytes: (read_sectors + write_sectors) * SECTOR_BYTES,
        busy: Duration::from_millis(busy_ms),
        waited: Duration::from_millis(read_ms + write_ms),
    })
}
