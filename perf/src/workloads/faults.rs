//! Benchmarks of how long a fault in a three-node cluster interrupts acks=all producers.
//!
//! Each starts a [`Prober`], a client that writes to all partitions, and then stops a node or
//! freezes its disk. `Prober::check` returns the time at which every partition has acknowledged a
//! new record.

use std::time::Duration;

use anyhow::{Result, ensure};
use rustix::process::Signal;

use crate::client::Prober;
use crate::clock::{now_ns, retry, wait_until};
use crate::deployment::{Deployment, balanced_replicas};
use crate::sample::{ELAPSED, Sample};

const PARTITIONS: usize = 1000;
const FREEZABLE_NODE: i32 = 3;
/// The time for which a disk stays frozen after producers have resumed, to catch a second stall.
const FROZEN_AFTER_RECOVERY: Duration = Duration::from_secs(2);
/// The time that a cluster gets to finish its recovery from the previous fault.
const SETTLE: Duration = Duration::from_millis(500);
/// The time after a leader change in which Tailwater does not remove a stalled follower from the
/// ISR.
const NEW_LEADER_GRACE: Duration = Duration::from_secs(1);

/// A way for a node to fail.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum NodeFault {
    Pause,
    KillBroker,
    KillController,
    ControlledShutdown,
}

impl NodeFault {
    /// Injects the fault into a healthy cluster, and measures the interruption.
    ///
    /// Every partition is affected, because the failed node is either its leader or a member of its
    /// ISR.
    pub(crate) fn measure(self, deployment: &mut Deployment) -> Result<Sample> {
        let partitions = deployment.scaled(PARTITIONS);
        let topic = deployment.create_assigned(&balanced_replicas(partitions), &[])?;
        let prober = Prober::start(&deployment.addrs, &topic, partitions)?;
        std::thread::sleep(SETTLE);

        // Choose the controller, or the node after it.
        let controller = controller(deployment)?;
        let victim = deployment.process(match self {
            Self::KillController => controller,
            _ => controller % 3 + 1,
        });

        let began_ns = now_ns();
        let interruption_ns = match self {
            Self::ControlledShutdown => prober.longest_stall_ns(|_| victim.stop(Signal::TERM))?,
            Self::Pause => {
                victim.signal(Signal::STOP)?;
                let recovered_ns = prober.check();
                victim.signal(Signal::CONT)?;
                recovered_ns? - began_ns
            }
            Self::KillBroker | Self::KillController => {
                victim.signal(Signal::KILL)?;
                let recovered_ns = prober.check()?;
                victim.stop(Signal::KILL)?;
                recovered_ns - began_ns
            }
        };

        // Restart the stopped node, because the next measurement reuses the cluster.
        deployment.start_nodes()?;
        Ok(Sample::of(ELAPSED, interruption_ns as f64 / 1e6))
    }
}

fn controller(deployment: &Deployment) -> Result<i32> {
    let mut client = deployment.client();
    // The request may be forwarded to a paused node.
    client.timeout = Duration::from_secs(2);
    retry(|| client.controller())
}

/// Freezes the disk of a node that is only a follower, and measures the longest producer stall.
pub(crate) fn disk_hang(deployment: &mut Deployment) -> Result<Sample> {
    // Move the controller away from the node whose disk will be frozen.
    if controller(deployment)? == FREEZABLE_NODE {
        deployment.process(FREEZABLE_NODE).signal(Signal::STOP)?;
        wait_until("another node is the controller", || {
            Ok(controller(deployment)? != FREEZABLE_NODE)
        })?;
        deployment.process(FREEZABLE_NODE).signal(Signal::CONT)?;
        deployment.start_nodes()?;
    }

    let replicas = [[1, 2, FREEZABLE_NODE], [2, 1, FREEZABLE_NODE]];
    let topic = deployment.create_assigned(&replicas, &[])?;
    std::thread::sleep(NEW_LEADER_GRACE + SETTLE);
    let prober = Prober::start(&deployment.addrs, &topic, replicas.len())?;
    ensure!(
        in_sync_partitions(deployment, &topic)? == replicas.len(),
        "the follower left the ISR before its disk was frozen"
    );

    let stall_ns = prober.longest_stall_ns(|prober| {
        deployment.set_frozen(true)?;
        prober.check()?;
        std::thread::sleep(FROZEN_AFTER_RECOVERY);
        Ok(())
    })?;

    ensure!(
        in_sync_partitions(deployment, &topic)? == 0,
        "records were acknowledged while a follower with a frozen disk stayed in the ISR"
    );
    deployment.set_frozen(false)?;
    Ok(Sample::of(ELAPSED, stall_ns as f64 / 1e6))
}

/// Returns the number of partitions that have [`FREEZABLE_NODE`] in their ISR.
fn in_sync_partitions(deployment: &Deployment, topic: &str) -> Result<usize> {
    let partitions = retry(|| deployment.client().partitions(topic))?;
    let members = partitions.iter().flat_map(|partition| &partition.isr_nodes);
    Ok(members.filter(|id| id.0 == FREEZABLE_NODE).count())
}
