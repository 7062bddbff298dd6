//! Measurements of how long a fault interrupts acks=all producers.

use std::time::Duration;

use anyhow::{Context, ensure};
use rustix::process::Signal;

use super::local_cluster::{FREEZABLE_NODE, LocalCluster, balanced_replicas, next_node};
use super::prober::Prober;
use super::requests::LONG_TIMEOUT;
use crate::clock::now_ns;

/// The time for which a disk stays frozen after producers have resumed, to catch a second stall.
const FROZEN_AFTER_RECOVERY: Duration = Duration::from_secs(2);
/// The time that a cluster gets to finish its recovery from the previous fault.
const SETTLE: Duration = Duration::from_millis(500);
/// The time after a leader change in which Tailwater does not remove a stalled follower from the ISR.
const NEW_LEADER_GRACE: Duration = Duration::from_secs(1);

/// A way for a node to fail.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeFault {
    Pause,
    KillBroker,
    KillController,
    ControlledShutdown,
}

/// Injects `fault` into a healthy cluster, and returns the length of the interruption in milliseconds.
///
/// Every partition is affected, because the failed node is either its leader or a member of its ISR.
pub(super) fn failover_ms(
    cluster: &mut LocalCluster,
    fault: NodeFault,
    partitions: usize,
) -> anyhow::Result<f64> {
    const TOPIC: &str = "failover";
    cluster.prepare_topic(TOPIC, &balanced_replicas(partitions), &[])?;
    let prober = Prober::start(&cluster.brokers(), TOPIC, partitions)?;
    std::thread::sleep(SETTLE);
    let controller = cluster.controller()?;
    let victim = match fault {
        NodeFault::KillController => controller,
        _ => next_node(controller),
    };
    let interruption_ns = if fault == NodeFault::ControlledShutdown {
        prober.longest_stall_ns(|_| {
            cluster.node(victim).signal(Signal::TERM)?;
            cluster.wait_for_exit(victim)
        })?
    } else {
        let is_pause = fault == NodeFault::Pause;
        let began_ns = now_ns();
        cluster
            .node(victim)
            .signal(if is_pause { Signal::STOP } else { Signal::KILL })?;
        let recovered_ns = prober.check()?;
        if is_pause {
            cluster.node(victim).signal(Signal::CONT)?;
        } else {
            cluster.wait_for_exit(victim)?;
        }
        recovered_ns - began_ns
    };
    Ok(interruption_ns as f64 / 1e6)
}

/// Freezes the disk of a node that is only a follower, and returns the longest producer stall in milliseconds.
pub(super) fn disk_hang_ms(cluster: &mut LocalCluster) -> anyhow::Result<f64> {
    const TOPIC: &str = "disk-hang";
    let replicas = [[1, 2, FREEZABLE_NODE], [2, 1, FREEZABLE_NODE]];
    cluster.move_controller_from(FREEZABLE_NODE)?;
    cluster.prepare_topic(TOPIC, &replicas, &[])?;
    std::thread::sleep(NEW_LEADER_GRACE + SETTLE);
    let prober = Prober::start(&cluster.brokers(), TOPIC, replicas.len())?;
    let before = in_sync_partitions(cluster, TOPIC)?;
    ensure!(
        before == replicas.len(),
        "the follower left the ISR before its disk was frozen"
    );
    let disk = cluster
        .disk
        .as_mut()
        .context("the cluster has no freezable disk")?;
    let stall_ns = prober.longest_stall_ns(|prober| {
        disk.set_frozen(true)?;
        prober.check()?;
        std::thread::sleep(FROZEN_AFTER_RECOVERY);
        Ok(())
    })?;
    ensure!(
        in_sync_partitions(cluster, TOPIC)? == 0,
        "records were acknowledged while a follower with a frozen disk stayed in the ISR"
    );
    cluster
        .disk
        .as_mut()
        .map_or(Ok(()), |disk| disk.set_frozen(false))?;
    Ok(stall_ns as f64 / 1e6)
}

/// Returns the number of partitions that have [`FREEZABLE_NODE`] in their ISR.
fn in_sync_partitions(cluster: &mut LocalCluster, topic: &str) -> anyhow::Result<usize> {
    let partitions = cluster.retry(1, LONG_TIMEOUT, |client| client.partitions(topic))?;
    let members = partitions.iter().flat_map(|one| &one.isr_nodes);
    Ok(members.filter(|id| id.0 == FREEZABLE_NODE).count())
}
