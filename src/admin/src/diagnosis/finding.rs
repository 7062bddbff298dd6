//! The wording of the findings: what each shortage means, and what to do about it.

use std::time::Duration;

use serde_json::{Value, json};
use tailwater_shards::{IoResource, shards_for_iops};

use crate::host::{Direction, IoLimit, PressureFile};
use crate::shortage::{Extent, Shortage};

/// The only remedy that weakens durability. It always follows the others.
const WRITE_CACHING_REMEDY: &str = "as a last resort, write.caching=true avoids the wait, but \
                                    weakens durability: a power cut can lose acknowledged records";

const PAUSE_REMEDY: &str = "check for a container CPU limit, swapping, SIGSTOP, a debugger or a \
                            suspended virtual machine, and for stalls in the log";

const MEMORY_REMEDY: &str =
    "give the host or the container more memory, or lower --memory, and turn swap off";

/// One cause of latency.
#[derive(Debug)]
pub(super) struct Finding {
    /// A fixed name, for scripts.
    pub(super) cause: &'static str,
    pub(super) summary: String,
    pub(super) remedy: String,
    /// The shortage that the finding is about, if any.
    pub(super) shortage: Option<Shortage>,
}

impl Finding {
    pub(super) fn new(
        cause: &'static str,
        summary: impl Into<String>,
        remedy: impl Into<String>,
    ) -> Self {
        Self {
            cause,
            summary: summary.into(),
            remedy: remedy.into(),
            shortage: None,
        }
    }

    pub(super) fn to_json(&self) -> Value {
        json!({"cause": self.cause, "summary": self.summary, "remedy": self.remedy})
    }
}

/// Describes a shortage. `log_shards` is the number of shards that write a WAL.
#[expect(clippy::too_many_lines, reason = "one short arm for each shortage")]
pub(super) fn of_shortage(shortage: Shortage, extent: Extent, log_shards: usize) -> Finding {
    let duration = format!("{:.1?}", extent.duration);
    let level = extent.level();
    let percent = format!("{:.0}%", 100.0 * level);

    let mut finding = match shortage {
        Shortage::DiskFull => Finding::new(
            "disk_full",
            format!(
                "writes were rejected for about {duration}, because the disk was at its reserve"
            ),
            "enlarge the volume, or free space on it; `tailwater check disk` shows how much is left",
        ),
        // Since KIP-219, the broker responds at once and a throttled client pauses by itself.
        Shortage::Quota => quota(
            "clients exceeded a quota and were told to pause, which these latencies do not include",
        ),
        Shortage::CgroupIo(limit) => Finding::new(
            "cgroup_io_limit",
            format!("{}, and was at that limit for {duration}", io_limit(&limit)),
            format!(
                "raise the limit (io.max or blkio.throttle; in systemd, IOWriteIOPSMax and its \
                 like), or {}",
                use_less(limit.resource, limit.per_second, log_shards)
            ),
        ),
        Shortage::DiskShared(volume) => Finding::new(
            "disk_shared",
            format!(
                "another process kept the {volume} volume busy for {duration}, reading or writing \
                 {}",
                rate(IoResource::Bytes, level)
            ),
            "find the process with `pidstat -d 1`, and move it or limit its I/O; or give the \
             broker's WAL a device of its own (--wal-dir)",
        ),
        Shortage::DiskLimit {
            volume,
            resource,
            is_configured,
        } => disk_limit(volume, resource, is_configured, extent, log_shards),
        Shortage::DiskSlow(volume) => Finding::new(
            "disk_slow",
            format!(
                "the device of the {volume} volume took {:.1?} per operation for {duration}",
                Duration::from_secs_f64(level)
            ),
            format!(
                "check the device's health and its provisioned limits, or put --wal-dir on a \
                 faster device; {WRITE_CACHING_REMEDY}"
            ),
        ),
        Shortage::WalFull => Finding::new(
            "wal_full",
            format!("appends waited for space in the WAL for {duration}"),
            "raise --wal-size to absorb bursts; if the load is steady, use a faster data volume",
        ),
        Shortage::CpuQuota(millicpus) => Finding::new(
            "cpu_quota",
            format!(
                "the broker's cgroup has a quota of {} CPUs, and was throttled for {percent} of \
                 {duration}",
                f64::from(millicpus) / 1e3
            ),
            "raise or remove the container's CPU limit, and do not busy-poll (--poll) under one",
        ),
        Shortage::Stall(file) => {
            let (cause, resource, remedy) = match file {
                PressureFile::Cpu => ("cpu_pressure", "a CPU", "add CPUs"),
                PressureFile::Io => ("io_pressure", "I/O", "check the disks"),
                PressureFile::Memory => ("memory_pressure", "memory", MEMORY_REMEDY),
            };
            let summary = format!("some task waited for {resource} for {percent} of {duration}");
            Finding::new(cause, summary, remedy)
        }
        Shortage::MajorFaults => Finding::new(
            "memory_pressure",
            format!("the broker had {level:.0} major page faults per second for {duration}"),
            MEMORY_REMEDY,
        ),
        Shortage::Steal => Finding::new(
            "cpu_steal",
            format!("the hypervisor withheld a CPU for {percent} of {duration} (steal time)"),
            "use an instance type with dedicated CPUs, or check the instance's CPU credits",
        ),
        Shortage::Overloaded(shard) => Finding::new(
            "shard_overloaded",
            format!("shard {} was fully busy for {duration}", shard.0),
            "if other shards are idle, check the topic's shard.width and partition count, and \
             --log-shards; otherwise batch more in the clients (linger.ms), or add CPUs",
        ),
        Shortage::Preempted(shard) => Finding::new(
            "shard_preempted",
            format!(
                "shard {} waited for its CPU for {percent} of {duration}, while other threads ran",
                shard.0
            ),
            "give each shard a CPU that nothing else uses (--cpus)",
        ),
        Shortage::MemoryBudget => Finding::new(
            "memory_budget",
            format!("requests or responses waited for the broker's memory for {duration}"),
            "raise --memory; `tailwater connections --by memory` shows which clients hold it",
        ),
        Shortage::Paused => Finding::new(
            "paused",
            format!("the process was paused for at least {duration}"),
            PAUSE_REMEDY,
        ),
        Shortage::ShortPauses => Finding::new(
            "paused",
            format!(
                "the process was paused again and again, for {:.1?} or more on average",
                Duration::from_secs_f64(level)
            ),
            PAUSE_REMEDY,
        ),
    };
    finding.shortage = Some(shortage);
    finding
}

/// Reports throttled clients.
pub(super) fn quota(summary: impl Into<String>) -> Finding {
    let remedy = "raise the quota, or have the client send less; `tailwater quotas list` shows all";
    Finding {
        shortage: Some(Shortage::Quota),
        ..Finding::new("quota", summary, remedy)
    }
}

/// Reports a request that waited in its socket.
pub(super) fn socket_wait(wait: Duration) -> Finding {
    let summary = format!(
        "a request waited {wait:.1?} in its socket, because the process was paused or its shard \
         was too busy to read it"
    );
    Finding::new("paused", summary, PAUSE_REMEDY)
}

/// States a cgroup's I/O limit.
pub(super) fn io_limit(limit: &IoLimit) -> String {
    let direction = match limit.direction {
        Direction::Read => "reads from",
        Direction::Write => "writes to",
    };
    format!(
        "the broker's cgroup limits {direction} the {} volume to {}",
        limit.volume,
        rate(limit.resource, limit.per_second as f64)
    )
}

/// Describes a volume that was at the I/O scheduler's limit. The remedy offers one way to need less
/// of the resource and one way to get more.
fn disk_limit(
    volume: &str,
    resource: IoResource,
    is_configured: bool,
    extent: Extent,
    log_shards: usize,
) -> Finding {
    let (cause, name, flag) = match resource {
        IoResource::Operations => ("disk_iops", "IOPS", "--disk-iops"),
        IoResource::Bytes => ("disk_bandwidth", "bandwidth", "--disk-bandwidth"),
    };

    // The limit is either set by a flag, or the broker's estimate of what the volume allows.
    let limit = rate(resource, extent.level());
    let (limit, raise) = if is_configured {
        let raise = format!("raise {flag} if the volume allows more");
        (format!("{limit}, set by {flag}"), raise)
    } else {
        (format!("about {limit}"), format!("provision more {name}"))
    };

    let duration = extent.duration;
    let reduce = use_less(resource, extent.level().round() as u64, log_shards);
    Finding::new(
        cause,
        format!("the {volume} volume was at its {name} limit ({limit}) for {duration:.1?}"),
        format!("{reduce}, or {raise}"),
    )
}

/// Says how to need less of a resource that is limited to `per_second`.
fn use_less(resource: IoResource, per_second: u64, log_shards: usize) -> String {
    match resource {
        // Each log shard writes its own WAL, so fewer of them need fewer IOPS.
        IoResource::Operations => match shards_for_iops(per_second) {
            fewer if fewer < log_shards => format!("restart with --log-shards {fewer}"),
            _ => "batch more in the producers (linger.ms)".to_owned(),
        },
        IoResource::Bytes => {
            "send larger or compressed batches (batch.size, compression.type)".to_owned()
        }
    }
}

fn rate(resource: IoResource, per_second: f64) -> String {
    const KIB: f64 = 1024.0;
    match resource {
        IoResource::Operations => format!("{per_second:.0} IOPS"),
        IoResource::Bytes if per_second < KIB * KIB => format!("{:.0} KiB/s", per_second / KIB),
        IoResource::Bytes => format!("{:.1} MiB/s", per_second / (KIB * KIB)),
    }
}
