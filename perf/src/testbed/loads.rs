//! Runs a workload against a broker: creates its topics, prefills them if required, and deletes them afterwards.

use std::net::SocketAddr;

use anyhow::ensure;

use super::{Measured, Testbed};
use crate::clock::SECOND_NS;
use crate::control::{ControlClient, NewTopic};
use crate::frames::RequestShape;
use crate::load::{self, Load, LoadMode};
use crate::machine;
use crate::poller::WaitMode;
use crate::reader::{ReadMode, ReaderPlan};
use crate::recorder::LoadResult;
use crate::security::ClientSecurity;
use crate::suite::{BackgroundLoad, Workload};

const WARM_UP_NS: u64 = SECOND_NS / 2;

/// Minimum ratio of disk reads to bytes consumed for a cold-read scenario to be valid. Below it, the scenario would
/// measure the broker's cache.
const FROM_DISK: f64 = 0.75;

/// Value size of prefilled records.
const OLD_VALUE_BYTES: usize = 1024;

impl Testbed {
    pub(super) fn load(
        &mut self,
        addr: SocketAddr,
        pid: Option<u32>,
        workload: &Workload,
    ) -> anyhow::Result<Measured> {
        let duration_ns = self.plan.slice_ns * u64::from(workload.duration_factor);
        let outcome = self.run_load(addr, pid, workload, duration_ns)?;
        Ok(Measured::of_outcome(&outcome, workload))
    }

    /// Creates the topics, runs the load and deletes the topics.
    pub(super) fn run_load(
        &mut self,
        addr: SocketAddr,
        pid: Option<u32>,
        workload: &Workload,
        duration_ns: u64,
    ) -> anyhow::Result<LoadResult> {
        let topic = self.new_topic();
        let old = format!("{topic}-old");
        let mut control = ControlClient::open(addr)?;
        control.check_versions(workload.reads())?;
        let new = NewTopic {
            name: &topic,
            partitions: workload.partitions,
            configs: workload.configs,
        };
        control.create(&new)?;
        let readers = self.readers(addr, &mut control, (&topic, &old), workload)?;
        let before = pid.map(ResourceUsage::now);
        let ran = load::run(&Load {
            addr,
            security: ClientSecurity::default(),
            topic: topic.clone(),
            partitions: workload.partitions,
            acks: workload.acks,
            shape: workload.shape,
            connections: workload.connections,
            mode: workload.mode,
            wait: workload.wait,
            readers,
            cpus: self.plan.client_cpus.clone(),
            warm_up_ns: warm_up_ns(workload),
            duration_ns,
        });
        let used = pid
            .zip(before)
            .map(|(pid, then)| ResourceUsage::now(pid).since(&then));
        let deleted_any = match workload.expects_retention() {
            true => control.log_start(&topic).map(|first| first > 0),
            false => Ok(true),
        };
        // Delete the topic even if the load failed, so that scenarios do not fill the disk.
        let deleted = control.delete(&topic);
        let outcome = LoadResult {
            broker_cpu_ns: used.map(|used| used.cpu_ns),
            ..ran?
        };
        deleted?;
        ensure!(
            deleted_any?,
            "retention deleted no segment; set log.retention.check.interval.ms to about 1000"
        );
        if let BackgroundLoad::Backfill { from_disk, .. } = workload.background {
            control.delete(&old)?;
            ensure!(
                !from_disk || used.is_some_and(|used| is_cold(&used, &outcome)),
                "the backfill was served from cache: {} bytes consumed, but only {} read from disk",
                outcome.read_bytes,
                used.map_or(0, |used| used.disk_bytes)
            );
        }
        Ok(outcome)
    }

    /// Returns the scenario's consumers, after writing the data that they need: a separate topic for a backfill, or a
    /// backlog in the main topic.
    fn readers(
        &self,
        addr: SocketAddr,
        control: &mut ControlClient,
        (topic, old): (&str, &str),
        workload: &Workload,
    ) -> anyhow::Result<Vec<ReaderPlan>> {
        let mut readers =
            vec![reader(topic, workload.partitions, ReadMode::Tail); workload.tail_readers];
        match workload.background {
            BackgroundLoad::Nothing => {}
            BackgroundLoad::Backfill { mib, .. } => {
                let backfill = NewTopic {
                    name: old,
                    partitions: 1,
                    configs: &[],
                };
                control.create(&backfill)?;
                self.fill(addr, old, mib)?;
                readers.push(reader(old, 1, ReadMode::Repeat));
            }
            BackgroundLoad::Backlog { mib } => {
                self.fill(addr, topic, mib)?;
                readers.push(reader(topic, workload.partitions, ReadMode::Backlog));
            }
        }
        Ok(readers)
    }

    /// Returns an unused topic name.
    pub(super) fn new_topic(&mut self) -> String {
        self.topics += 1;
        format!("perf-{}-{}", std::process::id(), self.topics)
    }

    /// Writes at least `mib` MiB to partition 0 of a topic, in large batches.
    fn fill(&self, addr: SocketAddr, topic: &str, mib: u64) -> anyhow::Result<()> {
        let shape = RequestShape {
            value_bytes: OLD_VALUE_BYTES,
            key_bytes: 0,
            records: 200,
            batches: 1,
        };
        let mut written = 0;
        while (written * OLD_VALUE_BYTES as u64) >> 20 < mib {
            let outcome = load::run(&Load {
                addr,
                security: ClientSecurity::default(),
                topic: topic.to_owned(),
                partitions: 1,
                acks: -1,
                shape,
                connections: 4,
                mode: LoadMode::Closed { depth: 2 },
                wait: WaitMode::Spin,
                readers: Vec::new(),
                cpus: self.plan.client_cpus.clone(),
                warm_up_ns: 0,
                duration_ns: SECOND_NS / 4,
            })?;
            ensure!(
                outcome.records > 0,
                "prefilling the topic failed: no record was acknowledged"
            );
            written += outcome.records;
        }
        Ok(())
    }
}

/// CPU time and disk reads of a process.
#[derive(Clone, Copy, Debug)]
pub(super) struct ResourceUsage {
    pub(super) cpu_ns: u64,
    disk_bytes: u64,
}

impl ResourceUsage {
    pub(super) fn now(pid: u32) -> Self {
        Self {
            cpu_ns: machine::cpu_ns(pid),
            disk_bytes: machine::disk_read_bytes(pid),
        }
    }

    pub(super) fn since(&self, then: &ResourceUsage) -> ResourceUsage {
        ResourceUsage {
            cpu_ns: self.cpu_ns.saturating_sub(then.cpu_ns),
            disk_bytes: self.disk_bytes.saturating_sub(then.disk_bytes),
        }
    }
}

fn is_cold(used: &ResourceUsage, outcome: &LoadResult) -> bool {
    outcome.read_bytes > 0 && used.disk_bytes as f64 >= FROM_DISK * outcome.read_bytes as f64
}

/// Returns the warm-up time. A backlog scenario has none, because draining starts immediately and must be measured in
/// full.
fn warm_up_ns(workload: &Workload) -> u64 {
    match workload.background {
        BackgroundLoad::Backlog { .. } => 0,
        BackgroundLoad::Nothing | BackgroundLoad::Backfill { .. } => WARM_UP_NS,
    }
}

fn reader(topic: &str, partitions: usize, reads: ReadMode) -> ReaderPlan {
    ReaderPlan {
        topic: topic.to_owned(),
        partitions,
        reads,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_served_from_memory_are_not_cold() {
        let used = |disk_bytes| ResourceUsage {
            cpu_ns: 0,
            disk_bytes,
        };
        let outcome = LoadResult {
            read_bytes: 1000,
            ..LoadResult::default()
        };
        assert!(is_cold(&used(990), &outcome) && is_cold(&used(5000), &outcome));
        assert!(!is_cold(&used(0), &outcome) && !is_cold(&used(700), &outcome));
        assert!(
            !is_cold(&used(1), &LoadResult::default()),
            "nothing was consumed"
        );
    }
}
