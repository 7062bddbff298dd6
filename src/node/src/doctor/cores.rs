//! The CPU checks of `tailwater doctor`: availability, sharing between shards, frequency scaling
//! and interrupt affinity.
//!
//! A *shard* is a broker thread that is normally pinned to one CPU. An idle shard either sleeps
//! (`PollMode::Park`), busy-polls for a while, or always busy-polls (`PollMode::Spin`).
//! [`run_checks`] compares the shards' CPUs with what /proc and /sys report, and returns one
//! finding for each check.

use std::collections::BTreeSet;

use tailwater_server::PollMode;
use tailwater_terminal::counted;

use super::finding::Finding;
use super::system::{System, cores, list};
use super::{CheckInputs, disk};

const CORES: &str = "CPUs";
const SIBLINGS: &str = "hyperthreads";
const GOVERNOR: &str = "CPU governor";
const DISK_INTERRUPTS: &str = "disk interrupts";
const NETWORK_INTERRUPTS: &str = "network interrupts";

/// The way to get pinned shards in a container that has no CPUs of its own.
pub(super) const UNPINNED_CONTAINER_FIX: &str =
    "give the container a cpuset with one CPU per shard, or name exclusive CPUs with --cpus";

pub(crate) fn run_checks(system: &System, inputs: &CheckInputs) -> Vec<Finding> {
    if !inputs.is_pinned {
        let observed = "not pinned, so hyperthreads and interrupts are not checked";
        let change = if inputs.allows_pinning {
            UNPINNED_CONTAINER_FIX
        } else {
            "remove --no-cpu-pinning, unless other programs share these CPUs"
        };
        let reason = "a shard that moves to another CPU loses its caches";
        return vec![
            Finding::advice(CORES, observed, change, reason),
            governor(system, inputs),
        ];
    }

    vec![
        own_cores(system, inputs),
        siblings(system, inputs),
        governor(system, inputs),
        disk_interrupts(system, inputs),
        network_interrupts(system, inputs),
    ]
}

/// Returns the CPUs that this process may run on.
pub(super) fn allowed_cpus(system: &System) -> Option<BTreeSet<usize>> {
    cores(&system.field("/proc/self/status", "Cpus_allowed_list")?)
}

/// Checks that each shard has a CPU to itself, and that busy-polling shards leave one to the
/// kernel.
fn own_cores(system: &System, inputs: &CheckInputs) -> Finding {
    let Some(allowed) = allowed_cpus(system) else {
        return Finding::not_readable(CORES, "Cpus_allowed_list of /proc/self/status");
    };

    let shards = inputs.cpus.len();
    let shard_cores = inputs.cores();
    let observed = format!(
        "{} on CPUs {}; available to this process: {}",
        counted(shards, "shard"),
        list(&shard_cores),
        list(&allowed)
    );

    let is_spinning = inputs.poll != PollMode::Park;
    let uses_all_cores = is_spinning && shard_cores.len() == allowed.len();
    if let Some(cpu) = shard_cores.iter().find(|cpu| !allowed.contains(cpu)) {
        let change = format!("remove {cpu} from --cpus, or add it to the cpuset and CPU affinity");
        let reason = "each shard is a thread that must be pinned to its CPU";
        Finding::problem(CORES, observed, change, reason)
    } else if shards > shard_cores.len() {
        let change = format!("--shards {}", shard_cores.len());
        let reason = "shards that share a CPU preempt each other for milliseconds at a time";
        Finding::advice(CORES, observed, change, reason)
    } else if uses_all_cores && shard_cores.len() > 1 {
        let change = format!("--shards {}", shard_cores.len() - 1);
        let reason = "busy-polling shards leave no CPU for the kernel threads that handle \
                      interrupts and fsyncs";
        Finding::advice(CORES, observed, change, reason)
    } else {
        Finding::ok(CORES, observed)
    }
}

/// Checks that no two shards run on hyperthreads of the same physical core.
fn siblings(system: &System, inputs: &CheckInputs) -> Finding {
    let shard_cores = inputs.cores();
    let mut shared = BTreeSet::new();
    for cpu in &shard_cores {
        let path = format!("/sys/devices/system/cpu/cpu{cpu}/topology/thread_siblings_list");
        let Some(siblings) = system.read(&path).and_then(|text| cores(&text)) else {
            return Finding::not_readable(SIBLINGS, path);
        };
        let mut others = siblings.iter().filter(|other| *other != cpu);
        if others.any(|other| shard_cores.contains(other)) {
            shared.insert(*cpu);
        }
    }

    if shared.is_empty() {
        return Finding::ok(SIBLINGS, "no two shards on one physical core");
    }
    Finding::advice(
        SIBLINGS,
        format!(
            "shards on both threads of one physical core: {}",
            list(&shared)
        ),
        "set --cpus to one thread of each physical core",
        "hyperthreads share caches and execution units, so the shards slow each other down",
    )
}

/// Checks that the shards' CPUs keep their frequency while idle.
fn governor(system: &System, inputs: &CheckInputs) -> Finding {
    let path = |cpu: &usize| format!("/sys/devices/system/cpu/cpu{cpu}/cpufreq/scaling_governor");
    let mut slow = Vec::new();
    let mut name = String::new();
    for cpu in &inputs.cores() {
        let Some(governor) = system.read(&path(cpu)) else {
            let observed = format!("{} (usually absent in virtual machines)", path(cpu));
            return Finding::not_readable(GOVERNOR, observed);
        };
        if governor != "performance" {
            slow.push(*cpu);
            name = governor;
        }
    }

    if slow.is_empty() {
        return Finding::ok(GOVERNOR, "performance");
    }
    Finding::advice(
        GOVERNOR,
        format!("{name} on CPUs {}", list(&slow)),
        format!("cpupower -c {} frequency-set -g performance", list(&slow)),
        "a CPU that has lowered its frequency while idle serves the next requests slowly",
    )
}

/// Checks which CPUs handle the interrupts of the disk with the write-ahead log.
///
/// The best placement depends on the poll mode. A sleeping shard wakes sooner if its own CPU
/// handles the interrupt. A spinning shard needs no wakeup, and would only compete with the
/// interrupts.
fn disk_interrupts(system: &System, inputs: &CheckInputs) -> Finding {
    let device = disk::wal_mount(system, inputs).and_then(|mount| disk::device(system, &mount));
    let Some(device) = device else {
        return Finding::not_readable(DISK_INTERRUPTS, "the block device of the WAL");
    };

    let numbers = system.interrupts_of(&device.dir);
    let interrupt_cores = system.cores_of(&numbers).filter(|cores| !cores.is_empty());
    let Some(interrupt_cores) = interrupt_cores else {
        let observed = format!("interrupts of {} in /sys and /proc/interrupts", device.name);
        return Finding::not_readable(DISK_INTERRUPTS, observed);
    };

    let shard_cores = inputs.cores();
    let observed = format!(
        "{} on CPUs {}; shards on {}",
        device.name,
        list(&interrupt_cores),
        list(&shard_cores)
    );
    let shared_cores: Vec<usize> = shard_cores
        .iter()
        .copied()
        .filter(|cpu| interrupt_cores.contains(cpu))
        .collect();

    let is_spinning = inputs.poll == PollMode::Spin;
    if is_spinning && !shared_cores.is_empty() {
        let change = format!(
            "remove {} from --cpus, or set another CPU in /proc/irq/N/smp_affinity_list for IRQs \
             {numbers:?}",
            list(&shared_cores)
        );
        let reason =
            "a busy-polling shard competes with the disk's interrupt handling on the same CPU";
        Finding::advice(DISK_INTERRUPTS, observed, change, reason)
    } else if !is_spinning && shared_cores.is_empty() {
        let change = format!(
            "try --cpus {} for the shard with the most writes",
            list(&interrupt_cores)
        );
        let reason = "a shard on the CPU that handles disk interrupts avoids a cross-CPU wakeup \
                      for each durable write";
        Finding::advice(DISK_INTERRUPTS, observed, change, reason)
    } else {
        Finding::ok(DISK_INTERRUPTS, observed)
    }
}

/// Checks that no shard's CPU handles network interrupts while another CPU is free to do so.
fn network_interrupts(system: &System, inputs: &CheckInputs) -> Finding {
    let mut interrupt_cores = BTreeSet::new();
    let mut observed = Vec::new();
    for name in system.list("/sys/class/net") {
        let dir = system.path(&format!("/sys/class/net/{name}/device"));
        let numbers = system.interrupts_of(&dir);
        if let Some(cores) = system.cores_of(&numbers).filter(|cores| !cores.is_empty()) {
            observed.push(format!("{name} on CPUs {}", list(&cores)));
            interrupt_cores.extend(cores);
        }
    }

    if observed.is_empty() {
        let what = "no network device with dedicated interrupts in /sys/class/net";
        return Finding::not_readable(NETWORK_INTERRUPTS, what);
    }

    let shard_cores = inputs.cores();
    let observed = format!("{}; shards on {}", observed.join("; "), list(&shard_cores));

    // Suggest moving the interrupts only if there is a CPU without a shard.
    let allowed = allowed_cpus(system).unwrap_or_default();
    let free: Vec<usize> = allowed
        .iter()
        .copied()
        .filter(|cpu| !shard_cores.contains(cpu))
        .collect();
    let is_shared = shard_cores.iter().any(|cpu| interrupt_cores.contains(cpu));
    if is_shared && !free.is_empty() {
        return Finding::advice(
            NETWORK_INTERRUPTS,
            observed,
            format!(
                "echo {} > /proc/irq/N/smp_affinity_list (stop irqbalance first)",
                list(&free)
            ),
            "network interrupts take CPU time from that shard, including for other shards' traffic",
        );
    }
    Finding::ok(NETWORK_INTERRUPTS, observed)
}
