//! `check brokers`: compares a cluster with the brokers that a deployment expects.

use std::collections::BTreeMap;

use clap::Args;
use tailwater_settings::client::Target;
use tailwater_terminal::counted;

use super::controller::{NO_CONTROLLER, lacks_controller};
use super::snapshot::Snapshot;
use crate::check::{CRITICAL, Finding, OK};

/// The conditions of `check brokers`.
#[derive(Debug, Clone, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct ExpectedBrokers {
    /// Require that these brokers are running and not fenced
    #[arg(long, value_name = "ID,...", value_delimiter = ',')]
    running: Vec<i32>,
    /// Require that no other broker has a replica. Covers only the topics that you may describe
    #[arg(long, value_name = "ID,...", value_delimiter = ',')]
    replicas_on: Option<Vec<i32>>,
}

impl ExpectedBrokers {
    /// Returns the check's exit code and message.
    pub(crate) fn check(&self, target: &Target) -> anyhow::Result<Finding> {
        // Without a controller, no broker is fenced, however long it has been down.
        let mut client = target.connect()?;
        if lacks_controller(&mut client) {
            return Ok(Finding::new(CRITICAL, NO_CONTROLLER));
        }

        let snapshot = Snapshot::read(&mut client)?;
        let mut findings = Vec::new();
        for id in &self.running {
            // The metadata lists a fenced broker for a few more seconds.
            if !snapshot.cluster.brokers.contains_key(id) || snapshot.fenced.contains_key(id) {
                findings.push(format!("broker {id} is not running"));
            }
        }

        let mut replica_counts = BTreeMap::<i32, usize>::new();
        for id in snapshot
            .partitions()
            .flat_map(|(_, partition)| partition.replicas.iter())
        {
            *replica_counts.entry(*id).or_default() += 1;
        }
        for (id, count) in replica_counts {
            if self
                .replicas_on
                .as_ref()
                .is_some_and(|ids| !ids.contains(&id))
            {
                let replicas = counted(count, "replica");
                findings.push(format!(
                    "broker {id} has {replicas}: run `tailwater cluster decommission {id}`"
                ));
            }
        }

        if !findings.is_empty() {
            return Ok(Finding::new(CRITICAL, findings.join("; ")));
        }
        let brokers = counted(snapshot.cluster.brokers.len(), "running broker");
        let partitions = counted(snapshot.partitions().count(), "partition");
        Ok(Finding::new(
            OK,
            format!("{brokers}, {partitions} that this user may describe"),
        ))
    }
}
