//! The disk checks of `tailwater doctor`: file system, mount options, I/O scheduler, write cache,
//! direct I/O and free space.
//!
//! [`run_checks`] finds the data directory's mount in /proc/self/mountinfo and its block device in
//! /sys, and returns the findings for both. It does the same for the directory of the write-ahead
//! log (WAL), if that is separate.

use std::path::{Path, PathBuf};

use super::finding::Finding;
use super::system::{System, bracketed_value, read, size};
use super::{CheckInputs, Probes};

const FILE_SYSTEM: &str = "file system";
const OPTIONS: &str = "mount options";
const DIRECT: &str = "direct I/O";
const SCHEDULER: &str = "I/O scheduler";
const WRITE_CACHE: &str = "write cache";
const SPACE: &str = "free space";

/// The broker's minimum I/O size.
const BLOCK_BYTES: u64 = 4096;

/// A line of /proc/self/mountinfo.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mount {
    /// The device number, as `MAJOR:MINOR`.
    pub(crate) device: String,
    /// The mount point.
    pub(crate) at: PathBuf,
    /// The file system's type, such as `ext4`.
    pub(crate) kind: String,
    /// The mounted device, such as `/dev/sda1`.
    pub(crate) source: String,
    /// Mount options and superblock options combined.
    pub(crate) options: Vec<String>,
}

impl Mount {
    /// Parses a line such as this one (see proc(5)):
    ///
    /// ```text
    ///   36 35 8:1 / /data rw,noatime master:1 - ext4 /dev/sda1 rw,discard
    /// ```
    fn parse(line: &str) -> Option<Self> {
        let (left, right) = line.split_once(" - ")?;
        let left: Vec<&str> = left.split_whitespace().collect();
        let right: Vec<&str> = right.split_whitespace().collect();
        let options = left.get(5)?.split(',').chain(right.get(2)?.split(','));
        Some(Self {
            device: (*left.get(2)?).to_owned(),
            // The kernel escapes spaces in the path as \040.
            at: PathBuf::from(left.get(4)?.replace("\\040", " ")),
            kind: (*right.first()?).to_owned(),
            source: (*right.get(1)?).to_owned(),
            options: options.map(str::to_owned).collect(),
        })
    }

    fn is_in_memory(&self) -> bool {
        matches!(self.kind.as_str(), "tmpfs" | "ramfs")
    }

    fn has(&self, option: &str) -> bool {
        self.options.iter().any(|present| present == option)
    }
}

/// Returns the mount that contains `path`: the deepest one, and the most recent if several share a
/// mount point.
pub(crate) fn mount_of(system: &System, path: &Path) -> Option<Mount> {
    let text = system.read("/proc/self/mountinfo")?;
    let mounts = text.lines().filter_map(Mount::parse);
    mounts
        .filter(|mount| path.starts_with(&mount.at))
        .max_by_key(|mount| mount.at.components().count())
}

/// Returns whether a directory is on a file system that loses its contents at a reboot.
pub(crate) fn is_in_memory(dir: &Path) -> bool {
    mount_of(&System::this(), &super::nearest_existing_dir(dir))
        .is_some_and(|mount| mount.is_in_memory())
}

/// Returns the directory in /sys of the disk that holds `dir`, if its file system has exactly one.
pub(crate) fn device_dir(dir: &Path) -> Option<PathBuf> {
    let system = System::this();
    let mount = mount_of(&system, &super::nearest_existing_dir(dir))?;
    Some(device(&system, &mount)?.dir)
}

/// Returns the mount that contains the WAL.
pub(crate) fn wal_mount(system: &System, inputs: &CheckInputs) -> Option<Mount> {
    mount_of(system, inputs.wal_dir.as_ref().unwrap_or(&inputs.data_dir))
}

/// A block device in /sys. For a partition, this is the whole disk.
pub(crate) struct Device {
    pub(crate) name: String,
    pub(crate) dir: PathBuf,
}

impl Device {
    fn queue(&self, name: &str) -> Option<String> {
        read(&self.dir.join("queue").join(name))
    }
}

/// Returns the block device of a mount, or `None` if the file system has none or several.
pub(crate) fn device(system: &System, mount: &Mount) -> Option<Device> {
    // Find the device by its number, or else by its name.
    let by_number = system.path(&format!("/sys/dev/block/{}", mount.device));
    let dir = by_number.canonicalize().ok().or_else(|| {
        let name = mount.source.strip_prefix("/dev/")?;
        let by_name = system.path(&format!("/sys/class/block/{name}"));
        by_name.canonicalize().ok()
    })?;

    // Only a whole disk has a request queue. A partition's directory is inside that of its disk.
    let whole = if dir.join("queue").is_dir() {
        dir
    } else {
        dir.parent()?.to_owned()
    };
    if !whole.join("queue").is_dir() {
        return None;
    }

    let name = whole.file_name()?.to_string_lossy().into_owned();
    Some(Device { name, dir: whole })
}

pub(crate) fn run_checks(system: &System, inputs: &CheckInputs, probes: &Probes) -> Vec<Finding> {
    let mut findings = check_dir(system, &inputs.data_dir, probes.direct_io);
    if let Some(dir) = &inputs.wal_dir {
        let wal_findings = check_dir(system, dir, probes.wal_direct_io);
        findings.extend(wal_findings.into_iter().map(|finding| Finding {
            observed: format!("--wal-dir: {}", finding.observed),
            ..finding
        }));
    }
    findings.push(space(inputs, probes));
    findings
}

fn check_dir(system: &System, dir: &Path, direct_io: Option<bool>) -> Vec<Finding> {
    let Some(mount) = mount_of(system, dir) else {
        let what = format!("{} in /proc/self/mountinfo", dir.display());
        return vec![
            Finding::not_readable(FILE_SYSTEM, what),
            direct(None, direct_io),
        ];
    };

    let device = device(system, &mount);
    let mut findings = vec![file_system(&mount)];
    findings.extend(options(&mount));
    findings.extend([
        scheduler(device.as_ref(), &mount),
        write_cache(device.as_ref(), &mount),
        direct(device.as_ref(), direct_io),
    ]);
    findings
}

fn file_system(mount: &Mount) -> Finding {
    let observed = format!(
        "{} on {}, mounted at {}",
        mount.kind,
        mount.source,
        mount.at.display()
    );
    match mount.kind.as_str() {
        "ext4" | "xfs" => Finding::ok(FILE_SYSTEM, observed),
        _ if mount.is_in_memory() => Finding::problem(
            FILE_SYSTEM,
            observed,
            "use a directory on ext4 or xfs",
            "data in an in-memory file system is lost on power loss or reboot",
        ),
        _ => Finding::advice(
            FILE_SYSTEM,
            observed,
            "use a directory on ext4 or xfs",
            "the broker is tested on ext4 and xfs; other file systems may use copy-on-write or \
             have different fsync behaviour",
        ),
    }
}

/// Checks the mount options. Returns either one problem or all applicable advice.
fn options(mount: &Mount) -> Vec<Finding> {
    let observed = mount.options.join(",");
    let at = mount.at.display();
    let remount = |options: &str| format!("mount -o remount,{options} {at}");

    // These options break durability, or keep the broker from running properly.
    if mount.has("nobarrier") || mount.has("barrier=0") {
        let reason = "without write barriers, fdatasync does not flush the disk's volatile cache, \
                      so acknowledged records can be lost on power loss";
        return vec![Finding::problem(
            OPTIONS,
            observed,
            remount("barrier=1"),
            reason,
        )];
    }
    if mount.has("ro") {
        let reason = "the file system is mounted read-only";
        return vec![Finding::problem(OPTIONS, observed, remount("rw"), reason)];
    }
    if mount.has("data=journal") {
        let reason = "data=journal disables direct I/O and writes all data twice";
        let change = format!("mount {at} with data=ordered, in /etc/fstab");
        return vec![Finding::problem(OPTIONS, observed, change, reason)];
    }

    // These options only cost performance. Each entry has the option, its replacement and the
    // reason.
    let advice = [
        (
            "discard",
            "nodiscard",
            "deleting a segment issues discards that compete with WAL writes; run fstrim \
             periodically instead",
        ),
        (
            "strictatime",
            "relatime",
            "strictatime causes an access time update on every read",
        ),
        (
            "sync",
            "async",
            "the sync option makes every write synchronous, even when durability is not needed",
        ),
    ];
    let found = advice.into_iter().filter(|(option, ..)| mount.has(option));
    let mut findings: Vec<Finding> = found
        .map(|(_, instead, reason)| {
            Finding::advice(OPTIONS, observed.clone(), remount(instead), reason)
        })
        .collect();
    if mount.kind == "ext4" && !mount.has("lazytime") && !mount.has("noatime") {
        let reason = "lazytime avoids journal writes for file timestamps (the benefit has not \
                      been measured)";
        findings.push(Finding::advice(
            OPTIONS,
            observed.clone(),
            remount("lazytime"),
            reason,
        ));
    }

    if findings.is_empty() {
        findings.push(Finding::ok(OPTIONS, observed));
    }
    findings
}

fn no_device(check: &'static str, mount: &Mount) -> Finding {
    let what = format!(
        "no block device for {} ({}) in /sys",
        mount.source, mount.kind
    );
    Finding::not_readable(check, what)
}

fn scheduler(device: Option<&Device>, mount: &Mount) -> Finding {
    let Some(device) = device else {
        return no_device(SCHEDULER, mount);
    };
    let Some(text) = device.queue("scheduler") else {
        return Finding::not_readable(SCHEDULER, format!("queue/scheduler of {}", device.name));
    };

    // A device without a choice of schedulers lists its value without brackets.
    let scheduler = bracketed_value(&text).unwrap_or(&text);
    let observed = format!("{scheduler} on {}", device.name);
    if scheduler == "none" {
        return Finding::ok(SCHEDULER, observed);
    }

    let change = format!("echo none > /sys/block/{}/queue/scheduler", device.name);
    let reason = "the scheduler delays writes to reorder them, which a device with its own queues \
                  does better";
    Finding::advice(SCHEDULER, observed, change, reason)
}

fn write_cache(device: Option<&Device>, mount: &Mount) -> Finding {
    let Some(device) = device else {
        return no_device(WRITE_CACHE, mount);
    };
    match device.queue("write_cache").as_deref() {
        Some("write back") => Finding::ok(
            WRITE_CACHE,
            format!(
                "{} has a volatile write cache, which the kernel flushes on every fdatasync",
                device.name
            ),
        ),
        Some("write through") => Finding::ok(
            WRITE_CACHE,
            format!(
                "{} reports no volatile write cache, so fdatasync sends no flush; this is safe \
                 with power-loss protection, or on a virtual disk whose host guarantees durability",
                device.name
            ),
        ),
        _ => Finding::not_readable(WRITE_CACHE, format!("queue/write_cache of {}", device.name)),
    }
}

/// Checks that direct I/O works in the broker's block size. `works` is the result of the probe.
fn direct(device: Option<&Device>, works: Option<bool>) -> Finding {
    let block = device.and_then(|device| device.queue("logical_block_size"));
    let block: Option<u64> = block.and_then(|text| text.parse().ok());
    let sized = block.map_or("blocks of unknown size".to_owned(), |bytes| {
        format!("blocks of {bytes} bytes")
    });

    let reason = "the broker needs direct I/O to know that written data is on disk";
    match (works, block) {
        (None, _) => Finding::not_readable(
            DIRECT,
            "cannot open a temporary file (O_TMPFILE) in the directory",
        ),
        (Some(false), _) => Finding::problem(
            DIRECT,
            "not supported by this file system",
            "use a directory on ext4 or xfs",
            reason,
        ),
        (Some(true), Some(bytes)) if bytes > BLOCK_BYTES => Finding::problem(
            DIRECT,
            sized,
            "put --data-dir on a device with blocks of at most 4096 bytes",
            "the broker reads and writes in units of 4096 bytes",
        ),
        (Some(true), _) => Finding::ok(DIRECT, format!("works, {sized}")),
    }
}

/// Checks that there is room for the write-ahead logs, one for each log shard, and for
/// the *reserve*. The broker rejects produce requests when free space falls below the reserve.
fn space(inputs: &CheckInputs, probes: &Probes) -> Finding {
    let Some(space) = probes.space else {
        return Finding::not_readable(SPACE, inputs.data_dir.display().to_string());
    };
    let all_wals_bytes = inputs
        .wal_bytes
        .saturating_mul(u64::from(inputs.log_shards));
    let observed = format!(
        "{} of {} free; reserve {}, WALs {}",
        size(space.free_bytes),
        size(space.total_bytes),
        size(inputs.reserve_bytes),
        size(all_wals_bytes)
    );

    let change = "free up disk space, or lower --disk-reserve or --wal-size";
    if space.free_bytes < inputs.reserve_bytes {
        let reason = "produce requests are rejected while free space is below the reserve";
        Finding::problem(SPACE, observed, change, reason)
    } else if space.free_bytes < inputs.reserve_bytes.saturating_add(all_wals_bytes) {
        let reason = "unless the WALs already exist, creating them would use all free space above \
                      the reserve";
        Finding::advice(SPACE, observed, change, reason)
    } else {
        Finding::ok(SPACE, observed)
    }
}
