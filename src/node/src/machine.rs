//! Finds the CPUs, memory and file descriptors that this process may use, on its host and within
//! its cgroup.
//!
//! At startup, these determine the default memory budget, the connection limit and the default
//! number of *shards*, which are the broker's per-CPU threads.

use tailwater_shards as shards;

use crate::topology::Topology;

/// The upper bound of the default memory budget on a shared machine, unless the shards need more.
const SHARED_MEMORY_BYTES_MAX: u64 = 4 << 30;
/// The memory that a shard of a cluster node needs to accept a request of the default
/// `socket.request.max.bytes`.
const SHARD_MEMORY_BYTES: u64 = 640 << 20;
/// The default memory budget if the size of the host's memory cannot be determined.
const MEMORY_BYTES_UNKNOWN: u64 = 1 << 30;

/// Returns the CPUs that this process may run on, or CPU 0 if they cannot be determined.
pub(crate) fn usable_cpus() -> Vec<usize> {
    shards::usable_cpus()
        .ok()
        .filter(|cpus| !cpus.is_empty())
        .unwrap_or_else(|| vec![0])
}

/// Returns the host name, or `localhost` if it cannot be determined.
pub(crate) fn host_name() -> String {
    let name = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    match name.trim() {
        "" | "(none)" => "localhost".to_owned(),
        name => name.to_owned(),
    }
}

/// Returns the default shard count: one per CPU that `topology` offers, within the cgroup's quota.
///
/// `spinning` means that idle shards busy-poll instead of sleeping. One CPU is then left free,
/// because the shards would otherwise starve the kernel's interrupt handling and worker threads.
pub(crate) fn shards_default(topology: &Topology, spinning: bool) -> u16 {
    let cpus = shards::default_shards().unwrap_or(1);
    let shards = if spinning { (cpus - 1).max(1) } else { cpus };
    shards.min(u16::try_from(topology.default_shards_max()).unwrap_or(u16::MAX))
}

/// Whether the broker may assume that the machine, or its cgroup, is there for it alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tenancy {
    Dedicated,
    Shared,
}

/// Returns the default memory budget, from the host's or the cgroup's memory.
pub(crate) fn memory_bytes_default(shards: usize, tenancy: Tenancy) -> u64 {
    let limits = [machine_memory_bytes(), shards::cgroup_memory_bytes()];
    match limits.into_iter().flatten().min() {
        Some(available_bytes) => memory_budget(available_bytes, shards, tenancy),
        None => MEMORY_BYTES_UNKNOWN,
    }
}

/// Returns half of `available_bytes`. On a shared machine, the result is at most the larger of
/// 4 GiB and 640 MiB per shard.
fn memory_budget(available_bytes: u64, shards: usize, tenancy: Tenancy) -> u64 {
    let half = available_bytes / 2;
    match tenancy {
        Tenancy::Dedicated => half,
        Tenancy::Shared => {
            let bytes_max = SHARED_MEMORY_BYTES_MAX.max(SHARD_MEMORY_BYTES * shards as u64);
            half.min(bytes_max)
        }
    }
}

/// File descriptors reserved for the broker as a whole, such as for io_uring rings and the data
/// directory's `root` file.
const BROKER_RESERVED_FILES: u64 = 64;

/// File descriptors reserved per shard: up to 128 for the read cache, 64 for large appends that are
/// written directly to their segments, and 32 for other files being written and the claim on the
/// shard's CPU.
const SHARD_RESERVED_FILES: u64 = 224;

/// The size of a WAL file. Files are larger if the WAL would otherwise have more than seven.
const WAL_FILE_BYTES: u64 = 64 << 20;

/// Returns the process's open file limit, after raising it as far as permitted. An embedded broker
/// leaves the limit as its program has set it.
pub(crate) fn open_file_limit(is_embedded: bool) -> u64 {
    let limit = if is_embedded {
        shards::open_files_limit()
    } else {
        shards::raise_open_files()
    };
    limit.unwrap_or(u64::MAX)
}

/// Returns the number of connections that an open file limit of `limit` allows, after reserving
/// file descriptors for the logs.
pub(crate) fn connections_within(limit: u64, shards: usize, wal_bytes: u64) -> usize {
    // On glommio, a WAL file has a second descriptor for DSYNC writes.
    let files_per_shard = SHARD_RESERVED_FILES + 2 * wal_bytes.div_ceil(WAL_FILE_BYTES);
    let reserved =
        BROKER_RESERVED_FILES.saturating_add(files_per_shard.saturating_mul(shards as u64));
    usize::try_from(limit.saturating_sub(reserved)).unwrap_or(usize::MAX)
}

fn read(path: &str) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

fn machine_memory_bytes() -> Option<u64> {
    let info = read("/proc/meminfo")?;
    let line = info.lines().find(|line| line.starts_with("MemTotal:"))?;
    let kib: u64 = line.split_whitespace().nth(1)?.parse().ok()?;
    Some(kib * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_budget_is_capped_only_on_a_shared_machine() {
        const GIB: u64 = 1 << 30;
        assert_eq!(memory_budget(512 * GIB, 32, Tenancy::Dedicated), 256 * GIB);
        assert_eq!(memory_budget(512 * GIB, 32, Tenancy::Shared), 20 * GIB);
        assert_eq!(memory_budget(512 * GIB, 2, Tenancy::Shared), 4 * GIB);
        assert_eq!(memory_budget(2 * GIB, 32, Tenancy::Dedicated), GIB);
        assert_eq!(memory_budget(2 * GIB, 32, Tenancy::Shared), GIB);
    }

    #[test]
    fn connection_limit_reserves_descriptors_for_shards() {
        assert_eq!(connections_within(1024, 2, 256 << 20), 1024 - 64 - 2 * 232);
        assert_eq!(connections_within(400, 2, 256 << 20), 0);
        // Extreme values must not overflow.
        assert!(connections_within(u64::MAX, 256, u64::MAX) > 0);
        assert!(connections_within(1 << 20, 64, 1 << 30) > 1_000_000);
    }
}
