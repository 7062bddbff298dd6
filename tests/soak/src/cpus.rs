//! CPU assignment. Real hostile clients run on other machines, so the broker gets half of this
//! machine's CPUs to itself, and the hostile load shares the other half with the well-behaved
//! client.

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::{Failure, context};

/// The CPUs available to this process, split into two halves.
pub(crate) struct CpuPartition {
    broker: Vec<usize>,
    others: Vec<usize>,
}

impl CpuPartition {
    /// Splits the available CPUs. Fails if there is only one.
    pub(crate) fn divide() -> Result<Self, Failure> {
        let allowed =
            sched_getaffinity(None).map_err(|errno| context("CPU affinity")(errno.into()))?;
        let mut broker: Vec<usize> = (0..CpuSet::MAX_CPU)
            .filter(|&cpu| allowed.is_set(cpu))
            .collect();
        let others = broker.split_off(broker.len() / 2);
        if broker.is_empty() {
            Err("the broker and the clients need separate CPUs; with one CPU, use --same-processors".into())
        } else {
            Ok(Self { broker, others })
        }
    }

    /// Returns the broker flags for one shard on each of the broker's CPUs.
    pub(crate) fn shards(&self) -> [String; 2] {
        let numbers: Vec<String> = self.broker.iter().map(usize::to_string).collect();
        let count = format!("--shards={}", numbers.len());
        [count, format!("--cpus={}", numbers.join(","))]
    }

    /// Restricts this thread, and the threads that it starts later, to the clients' CPUs.
    pub(crate) fn pin_to_client_cpus(&self) -> Result<(), Failure> {
        let mut set = CpuSet::new();
        self.others.iter().for_each(|&cpu| set.set(cpu));
        sched_setaffinity(None, &set).map_err(|errno| context("CPU affinity")(errno.into()))
    }
}
