//! Pauses and voluntary changes of leader, during which the acks=1 producers write in a burst.

use std::time::Duration;

use tailwater_metadata::config::{MAINTENANCE_CONFIG, ResourceKind};
use tailwater_shards::sleep;

use super::Run;
use super::topics::{PLAIN, TRIMMED, Tp, pick_replicas, replication_factor};
use crate::cluster::{Election, KafkaClient, RequestError, WAIT_MAX};

/// The lengths of a process's pause, around the end of its lease and of its session of a second.
const PROCESS_PAUSES_MS: [u64; 7] = [300, 450, 800, 950, 1_050, 1_500, 3_000];
/// The lengths of a disk's pause, around the 500 ms after which it counts as stalled.
const DISK_PAUSES_MS: [u64; 5] = [150, 450, 550, 800, 1_700];
/// The time from the start of a burst to the fault. An idle producer needs about that long to join.
const BURST_LEAD: Duration = ms(100);
/// The length of a burst, which covers the delivery of a heartbeat and a handover.
const BURST: Duration = ms(400);

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A reason for which a live leader ceases to lead.
#[derive(Clone, Copy, Debug)]
enum Handover {
    Shutdown,
    PreferredElection,
    Maintenance,
    Reassignment,
    StalledDisk,
    FullDisk,
}

impl Run {
    /// Pauses a process up to three times.
    pub(super) fn pause_repeatedly(&mut self, node: i32) {
        self.begin_burst();
        for _ in 0..self.rng.between(1, 3) {
            let length = ms(self.rng.pick(&PROCESS_PAUSES_MS) + self.rng.below(100));
            self.cluster.pause(node);
            self.wait(length, |_| false);
            self.cluster.resume(node);
            self.wait_between_pauses();
        }
    }

    /// Pauses the disks of `nodes` up to five times, at about the same moments.
    pub(super) fn pause_disks(&mut self, nodes: &[i32]) {
        self.begin_burst();
        for _ in 0..self.rng.between(1, 5) {
            let length = ms(self.rng.pick(&DISK_PAUSES_MS));
            for node in nodes {
                let own_length = length + ms(self.rng.below(50));
                self.cluster.stall_disk(*node, Some(own_length));
            }
            self.wait(length, |_| false);
            self.wait_between_pauses();
        }
    }

    /// Gives the leader of a partition with an acks=1 producer a reason to hand over, sometimes
    /// while its followers lag.
    pub(super) fn hand_over(&mut self) {
        let tp = self.rng.pick(&[PLAIN, TRIMMED]);
        let Some(leader) = self.cluster.leader(tp.0, tp.1) else {
            return;
        };
        if self.rng.one_in(2) {
            self.cluster.note(format!("delay the links of {leader}"));
            self.cluster.delay_links(leader, Some(ms(3)..ms(10)));
        }
        self.begin_burst();

        let handover = self.rng.pick(&[
            Handover::Shutdown,
            Handover::PreferredElection,
            Handover::Maintenance,
            Handover::Reassignment,
            Handover::StalledDisk,
            Handover::FullDisk,
        ]);
        self.cluster
            .note(format!("{handover:?} of node {leader}, which led {tp:?}"));
        match handover {
            Handover::Shutdown => self.cluster.begin_stop(leader),
            Handover::PreferredElection => {
                let state = self.cluster.partition_state(tp.0, tp.1);
                let mut replicas = state.map_or(Vec::new(), |state| state.replicas.to_vec());
                replicas.sort_by_key(|replica| *replica == leader);
                replicas.truncate(replication_factor(self.features, tp.0));
                self.move_partition(tp, replicas);
            }
            Handover::Maintenance => self.do_maintenance(leader),
            Handover::Reassignment => {
                let mut nodes: Vec<i32> = self.cluster.node_ids().collect();
                if nodes.len() > 3 {
                    nodes.retain(|node| *node != leader);
                }
                let replicas = pick_replicas(&mut self.rng, &nodes);
                let count = replication_factor(self.features, tp.0);
                self.move_partition(tp, replicas[..count].to_vec());
            }
            Handover::StalledDisk => self.cluster.stall_disk(leader, Some(ms(900))),
            Handover::FullDisk => {
                // A failed write terminates the process.
                self.cluster.allow_exit(leader, true);
                self.cluster.fill_disk(leader, 900 << 10);
            }
        }
        self.wait(BURST, |_| false);
    }

    fn begin_burst(&mut self) {
        self.ledger.borrow_mut().burst_end = Some(self.cluster.sim.now() + BURST);
        self.wait(BURST_LEAD, |_| false);
    }

    fn wait_between_pauses(&mut self) {
        let gap = ms(self.rng.pick(&[2, 60, 400, 1_200]));
        self.wait(gap, |_| false);
    }

    /// Requests a reassignment and a preferred election once. Other faults may make them fail.
    fn move_partition(&mut self, tp: Tp, replicas: Vec<i32>) {
        self.cluster.spawn(async move |client| {
            let node = client.any_node();
            client.reassign(node, tp, Some(&replicas)).await?;
            client.elect(node, tp, Election::Preferred).await
        });
    }

    /// Puts a broker into maintenance for a second.
    fn do_maintenance(&mut self, broker: i32) {
        self.cluster.spawn(async move |client| {
            _ = set_maintenance(client, broker, "true").await;
            sleep(ms(1_000)).await;
            let end =
                async |client: &mut KafkaClient| set_maintenance(client, broker, "false").await;
            client.retry(WAIT_MAX, end).await
        });
    }
}

async fn set_maintenance(
    client: &mut KafkaClient,
    broker: i32,
    value: &str,
) -> Result<(), RequestError> {
    let name = broker.to_string();
    let resource = (ResourceKind::Broker, name.as_str());
    client
        .alter_configs(broker, resource, &[(MAINTENANCE_CONFIG, value)])
        .await
}
