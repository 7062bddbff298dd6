//! The checks for what keeps a runnable shard off its CPU: the cgroup's CPU quota, the other pods
//! of a Kubernetes node, and the pinned shards of other brokers.
//!
//! Each of them adds milliseconds to the tail latency, so a broker also runs these checks when it
//! starts, through [`warn_at_startup`].

use std::collections::BTreeSet;

use tailwater_server::PollMode;
use tailwater_shards as shards;
use tailwater_terminal::counted;

use super::CheckInputs;
use super::cores::{UNPINNED_CONTAINER_FIX, allowed_cpus};
use super::finding::{CheckStatus, Finding};
use super::system::{ONLINE_CPUS, System, cores, list};
use crate::cpu_claims::{self, Claim, CpuClaims};

const QUOTA: &str = "CPU quota";
const EXCLUSIVE_CPUS: &str = "exclusive CPUs";
const OTHER_BROKERS: &str = "other brokers";

pub(crate) fn run_checks(system: &System, inputs: &CheckInputs) -> Vec<Finding> {
    let mut findings = vec![quota(system, inputs)];
    if inputs.is_in_pod {
        findings.push(exclusive_cpus(system));
    }
    if inputs.is_pinned {
        // A broker that runs on the data directory is the one being checked.
        let mut claims = cpu_claims::read_all(system);
        if let Some(claims) = &mut claims {
            claims.retain(|claim| claim.directory != inputs.directory_id);
        }
        findings.push(other_brokers(system, inputs, claims));
    }
    findings
}

/// Logs the findings of a broker that has started with `inputs`, and that holds `own_claims`.
pub(crate) fn warn_at_startup(inputs: &CheckInputs, own_claims: &CpuClaims) {
    let system = System::this();

    let finding = quota(&system, inputs);
    if finding.status == CheckStatus::Advice {
        tracing::warn!(
            observed = finding.observed,
            fix = finding.change,
            "CPU quota is too low for the shards, so the kernel will pause the broker"
        );
    }

    // With `--no-cpu-pinning`, the operator has chosen to share the CPUs.
    let pod_finding = (inputs.is_in_pod && inputs.allows_pinning).then(|| exclusive_cpus(&system));
    if let Some(finding) = pod_finding.filter(|finding| finding.status == CheckStatus::Advice) {
        tracing::warn!(
            observed = finding.observed,
            fix = finding.change,
            "pod has no exclusive CPUs, so other pods and CPU throttling add latency"
        );
    } else if inputs.is_pinned {
        let finding = other_brokers(&system, inputs, own_claims.of_others(&system));
        if finding.status == CheckStatus::Advice {
            tracing::warn!(
                observed = finding.observed,
                fix = finding.change,
                "shards share their CPUs with another broker, which adds latency"
            );
        }
    } else if inputs.allows_pinning {
        tracing::info!(
            fix = UNPINNED_CONTAINER_FIX,
            "shards are not pinned, because other containers may use the same CPUs"
        );
    }
}

/// Checks that the shards cannot use up the CPU quota of the broker's cgroup or of an ancestor.
fn quota(system: &System, inputs: &CheckInputs) -> Finding {
    if system.read("/proc/self/cgroup").is_none() {
        return Finding::not_readable(QUOTA, "/proc/self/cgroup");
    }
    let Some(quota_cpus) = shards::cgroup_cpu_quota(&system.path("/")) else {
        return Finding::ok(QUOTA, "none");
    };

    let observed = format!(
        "{quota_cpus:.2} CPUs for {}, poll {}",
        counted(inputs.cpus.len(), "shard"),
        inputs.poll.name()
    );

    // A quota that covers all of the process's CPUs cannot be used up.
    if allowed_cpus(system).is_some_and(|allowed| quota_cpus >= allowed.len() as f64) {
        return Finding::ok(QUOTA, observed);
    }

    // Spinning shards use their CPUs in full, so the broker's other threads need quota on top.
    let shard_cpus = inputs.cores().len();
    let is_spinning = inputs.poll == PollMode::Spin;
    let is_polling = inputs.poll != PollMode::Park || inputs.napi_busy_poll_us.is_some();
    let is_short = quota_cpus < shard_cpus as f64;
    if (is_polling && is_short) || (is_spinning && quota_cpus <= shard_cpus as f64) {
        let stop_polling = if inputs.napi_busy_poll_us.is_some() {
            "--poll park without --napi-busy-poll-us"
        } else {
            "--poll park"
        };
        let change = format!(
            "use {stop_polling}, or raise the quota above {}",
            counted(shard_cpus, "CPU")
        );
        let reason = "busy-polling uses up the quota, and the kernel then pauses the whole broker \
                      for the rest of each period, usually 100 ms";
        return Finding::advice(QUOTA, observed, change, reason);
    }

    // Sleeping shards use the quota only for work, so a part of a CPU may have a shard.
    let shards_max = quota_cpus.ceil() as usize;
    if shard_cpus > shards_max {
        let change = format!(
            "use --shards {shards_max}, or raise the quota to {}",
            counted(shard_cpus, "CPU")
        );
        let reason = "under load, the shards use up the quota early in each period, and the \
                      kernel pauses the whole broker for the rest of it";
        return Finding::advice(QUOTA, observed, change, reason);
    }
    Finding::ok(QUOTA, observed)
}

/// Checks that the kubelet has given this container CPUs of its own.
///
/// A container cannot ask the kubelet, so this looks for the signs of shared CPUs. Exclusive CPUs
/// are never all of the node's, are never more than the container's limit, and are given only to
/// pods of the QoS class Guaranteed. The cgroup's path shows the class, unless a cgroup namespace
/// hides it.
fn exclusive_cpus(system: &System) -> Finding {
    let online = system.read(ONLINE_CPUS).and_then(|text| cores(&text));
    let (Some(allowed), Some(online)) = (allowed_cpus(system), online) else {
        return Finding::not_readable(EXCLUSIVE_CPUS, "the CPUs of this container and its node");
    };
    let quota_cpus = shards::cgroup_cpu_quota(&system.path("/"));
    let cgroup = system.read("/proc/self/cgroup").unwrap_or_default();

    let mut observed = format!(
        "runs on {} of the node's {}",
        allowed.len(),
        counted(online.len(), "CPU")
    );
    if let Some(quota_cpus) = quota_cpus {
        observed += &format!(", with a quota of {quota_cpus:.2} CPUs");
    }
    let is_shared = allowed.len() >= online.len()
        || quota_cpus.is_some_and(|quota_cpus| quota_cpus < allowed.len() as f64)
        || cgroup.contains("burstable")
        || cgroup.contains("besteffort");
    if !is_shared {
        return Finding::ok(EXCLUSIVE_CPUS, observed);
    }

    Finding::advice(
        EXCLUSIVE_CPUS,
        observed,
        "set the kubelet's cpuManagerPolicy to static, and give the pod whole CPUs and requests \
         that equal its limits (docs/deploy.md#exclusive-cpus)",
        "other pods preempt the shards, and the kernel pauses the whole broker whenever it has \
         used up its CPU limit",
    )
}

/// Checks that none of the shards' CPUs is among the `claims` of other brokers.
fn other_brokers(system: &System, inputs: &CheckInputs, claims: Option<Vec<Claim>>) -> Finding {
    let Some(claims) = claims else {
        return Finding::not_readable(OTHER_BROKERS, cpu_claims::SOCKET_LIST);
    };

    let claimed: BTreeSet<usize> = claims.iter().map(|claim| claim.cpu).collect();
    let shard_cpus = inputs.cores();
    let shared = Vec::from_iter(shard_cpus.iter().filter(|cpu| claimed.contains(cpu)));
    if shared.is_empty() {
        return if cpu_claims::sees_whole_host(system) {
            Finding::ok(OTHER_BROKERS, "none is pinned to the shards' CPUs")
        } else {
            Finding::not_readable(OTHER_BROKERS, "the brokers outside this container")
        };
    }

    // Suggest CPUs if enough of them are free.
    let allowed = allowed_cpus(system).unwrap_or_default();
    let free = Vec::from_iter(allowed.difference(&claimed).take(shard_cpus.len()));
    let change = if free.len() == shard_cpus.len() {
        format!("use --cpus {}", list(free))
    } else {
        "divide the CPUs among the brokers with --shards or --cpus, or use --no-cpu-pinning"
            .to_owned()
    };
    Finding::advice(
        OTHER_BROKERS,
        format!("another broker is pinned to CPUs {}", list(shared)),
        change,
        "shards that share a CPU preempt each other for milliseconds at a time, and a pinned \
         shard cannot move to an idle CPU",
    )
}
