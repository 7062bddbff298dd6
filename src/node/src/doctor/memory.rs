//! The memory checks of `tailwater doctor`: available memory, swap, transparent huge pages and a
//! tmpfs for the staging buffers.
//!
//! *Staging buffers* are memory-mapped files that hold acknowledged acks=1 records until they reach
//! the disk. [`run_checks`] reads /proc and /sys, and returns one finding for each check.

use super::disk::mount_of;
use super::finding::Finding;
use super::system::{System, bracketed_value, size};
use super::{CheckInputs, Probes};

const MEMORY: &str = "memory";
const SWAP: &str = "swap";
const PAGES: &str = "huge pages";
const TMPFS: &str = "tmpfs";

/// The usual location of a tmpfs.
pub(crate) const SHM: &str = "/dev/shm";

/// The least free space that makes a tmpfs useful for the staging buffers.
const SHM_BYTES_FEW: u64 = 64 << 20;

pub(crate) fn run_checks(system: &System, inputs: &CheckInputs, probes: &Probes) -> Vec<Finding> {
    vec![
        memory(system, inputs),
        swap(system),
        huge_pages(system),
        tmpfs(system, inputs, probes),
    ]
}

fn memory(system: &System, inputs: &CheckInputs) -> Finding {
    let available = system.field("/proc/meminfo", "MemAvailable");
    let available = available.and_then(|text| text.strip_suffix(" kB")?.parse::<u64>().ok());
    let Some(available) = available.map(|kib| kib << 10) else {
        return Finding::not_readable(MEMORY, "MemAvailable of /proc/meminfo");
    };

    let observed = format!(
        "--memory {}, available {}",
        size(inputs.memory_bytes),
        size(available)
    );
    if inputs.memory_bytes <= available {
        return Finding::ok(MEMORY, observed);
    }

    let change = format!("--memory {}MiB", (available / 2) >> 20);
    let reason =
        "memory is allocated on demand, so the broker could be killed when the host runs out";
    Finding::problem(MEMORY, observed, change, reason)
}

fn swap(system: &System) -> Finding {
    let Some(text) = system.read("/proc/swaps") else {
        return Finding::not_readable(SWAP, "/proc/swaps");
    };

    // After the header, each line starts with the name of a swap area.
    let areas: Vec<&str> = text
        .lines()
        .skip(1)
        .filter_map(|line| line.split_whitespace().next())
        .collect();
    if areas.is_empty() {
        return Finding::ok(SWAP, "none");
    }
    Finding::advice(
        SWAP,
        areas.join(", "),
        "swapoff -a (systemd: MemorySwapMax=0)",
        "touching a swapped-out page stalls the shard and all its connections until the page is \
         read back",
    )
}

fn huge_pages(system: &System) -> Finding {
    const PATH: &str = "/sys/kernel/mm/transparent_hugepage/enabled";
    let text = system.read(PATH);
    let Some(mode) = text.as_deref().and_then(bracketed_value) else {
        return Finding::not_readable(PAGES, PATH);
    };
    if mode != "always" {
        return Finding::ok(PAGES, mode);
    }
    Finding::advice(
        PAGES,
        mode,
        format!("echo madvise > {PATH}"),
        "a page fault then zeroes 2 MiB instead of 4 KiB in the middle of a request, and resident \
         memory grows",
    )
}

fn tmpfs(system: &System, inputs: &CheckInputs, probes: &Probes) -> Finding {
    if system.read("/proc/self/mountinfo").is_none() {
        return Finding::not_readable(TMPFS, "/proc/self/mountinfo");
    }
    let dir = inputs.staging_dir.display();
    let mount = mount_of(system, &inputs.staging_dir);
    let is_tmpfs = mount.is_some_and(|mount| mount.kind == "tmpfs");
    let tmpfs_space = if is_tmpfs { probes.staging } else { None };

    let reason = "with --staging-dir on tmpfs, acks=1 requests are never delayed by the disk";
    match tmpfs_space {
        Some(space) if space.free_bytes >= SHM_BYTES_FEW => Finding::ok(
            TMPFS,
            format!(
                "{dir}, {} of {} free",
                size(space.free_bytes),
                size(space.total_bytes)
            ),
        ),
        Some(space) => Finding::advice(
            TMPFS,
            format!(
                "{dir}, only {} of {} free",
                size(space.free_bytes),
                size(space.total_bytes)
            ),
            format!("mount -o remount,size=1G {dir} (container: --shm-size=1g)"),
            reason,
        ),
        None => Finding::advice(
            TMPFS,
            format!("none at {dir}"),
            format!("mount -t tmpfs -o size=1G tmpfs {dir}"),
            reason,
        ),
    }
}
