//! The faults that operators and clouds cause, and the properties that go with them.

use std::time::Duration;

use tailwater_storage::TopicPartition;

use super::topics::{ALL, COMPACTED, PLAIN, TRANSACTIONAL};
use super::{Run, verify};
use crate::cluster::{Election, Isolation};

/// The most that partitions may be under-replicated in mild trouble. A leader bypasses a follower
/// for a second at its first pause, and the history's administrator keeps replacing the leaders.
const UNDER_REPLICATED_PERCENT_MAX: usize = 25;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

impl Run {
    pub(super) fn change_addresses(&mut self) {
        self.cluster
            .node_ids()
            .for_each(|node| self.cluster.kill(node));
        let port = self.cluster.cluster_config_mut(1).advertise.port;
        self.cluster.use_host_names(port + 1);
    }

    pub(super) fn lengthen_round_trips(&mut self, node: i32) {
        self.cluster
            .note(format!("round trips to node {node} take 200 ms"));
        self.cluster.delay_links(node, Some(ms(90)..ms(110)));
        self.wait(ms(4_000), |_| false);
    }

    /// Keeps a node down while the others roll, delete and compact segments.
    pub(super) fn stay_away(&mut self, node: i32) {
        self.cluster.kill(node);
        let absence = ms(self.rng.pick(&[3_000, 3_000, 16_000]));
        self.wait(absence, |_| false);
    }

    /// Makes a node an observer if it votes, and then a voter.
    pub(super) fn change_voters(&mut self, node: i32) {
        // A damaged node may exit, or still be getting its vote back.
        if self.damaged.is_none() {
            self.repair_all();
            self.wait_until_recovered();
            self.cluster.remove_voter(node);
            self.cluster.add_voter(node);
        }
    }

    pub(super) fn remove_segment(&mut self, node: i32) {
        self.cluster.allow_exit(node, true);
        self.cluster.stop(node);
        let files = self.cluster.machine(node).files();
        let segments: Vec<_> = files
            .iter()
            .map(|(path, _)| path)
            .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
            .collect();
        if !segments.is_empty() {
            self.cluster
                .remove_file(node, self.rng.pick(&segments).clone());
        }
        self.wait_until_recovered();
    }

    pub(super) fn restore_disk(&mut self, node: i32) {
        self.cluster.power_off(node);
        let disk = self.cluster.machine(node).back_up_disk();
        self.wait_until_recovered();
        self.wait(ms(500), |_| false);
        self.cluster.kill(node);
        self.cluster
            .note(format!("restore the disk of node {node}"));
        self.cluster.machine(node).restore_disk(&disk);
        self.cluster.controller();
        self.cluster.cluster_config_mut(node).restored_from_backup = true;
        self.cluster.start(node);
        self.cluster.cluster_config_mut(node).restored_from_backup = false;
        self.wait_until_recovered();
    }

    pub(super) fn snapshot_all(&mut self) {
        self.allow_cached_loss();
        self.snapshots = self.cluster.snapshot_all();
    }

    /// Starts the cluster from its snapshots, if there are any, and checks that the bucket loses no
    /// records.
    pub(super) fn check_restore_drill(&mut self) {
        let has_snapshots = !self.snapshots.is_empty() && self.damaged.is_none();
        let Some(bucket) = self.cluster.bucket.clone().filter(|_| has_snapshots) else {
            return;
        };
        let image = self.cluster.newest_image().expect("a node is running");
        let ends = || {
            [PLAIN, TRANSACTIONAL[0], COMPACTED].map(|(topic, index)| {
                let manifest =
                    bucket.manifest(TopicPartition::new(image.topic(topic)?.id, index))?;
                Some(manifest.end_offset())
            })
        };
        self.cluster.restore_all(&self.snapshots);
        let before = ends();
        self.cluster.start_all();
        self.cluster.wait_until_ready();
        self.cluster.run_for(ms(5_000));
        if before
            .iter()
            .zip(ends())
            .any(|(before, after)| after < *before)
        {
            self.cluster.fail(&format!(
                "a copy keeps the bucket intact: it ended at {before:?} and now ends at {:?}",
                ends()
            ));
        }
    }

    /// Waits until the cluster reports full health, and checks that a consumer then gets all
    /// committed records, also where the damaged node leads. The clients must have stopped.
    pub(super) fn check_healthy_means_readable(&mut self) {
        self.wait_until_recovered();
        for tp in ALL {
            let state = self
                .cluster
                .partition_state(tp.0, tp.1)
                .expect("the partition exists");
            if let Some(node) = self.damaged.filter(|node| state.isr.contains(node)) {
                let mut replicas = state.replicas;
                replicas.sort_by_key(|replica| *replica != node);
                self.cluster.reassign(tp.0, tp.1, &replicas);
                // This fails if the node has just found its damage.
                _ = self
                    .cluster
                    .run(async move |client| client.elect(node, tp, Election::Preferred).await);
            }
            let log = verify::read(&mut self.cluster, tp, Isolation::ReadUncommitted);
            let checked = verify::check_nothing_lost(&self.ledger.borrow(), tp, &log);
            if let Err(violation) = checked {
                self.cluster
                    .fail(&format!("healthy means readable: {violation}"));
            }
        }
    }

    /// Gives a node network jitter and a pause of 250 ms every 6 s, and checks that the partitions
    /// stay replicated.
    pub(super) fn check_mild_trouble(&mut self, node: i32) {
        self.cluster.delay_links(node, Some(ms(0)..ms(10)));
        let mut under_replicated = 0;
        let mut samples = 0;
        for tick in 0..48 {
            if tick % 24 == 0 {
                self.cluster.pause(node);
            }
            self.wait(ms(250), |_| false);
            self.cluster.resume(node);
            let image = self.cluster.newest_image().expect("a node is running");
            for state in image.topics().flat_map(|topic| &topic.states) {
                samples += 1;
                under_replicated += usize::from(
                    state.isr.len() + state.adding_replicas.len() < state.replicas.len(),
                );
            }
        }
        self.cluster.delay_links(node, None);
        if under_replicated * 100 > samples * UNDER_REPLICATED_PERCENT_MAX {
            self.cluster.fail(&format!(
                "mild trouble: under-replicated in {under_replicated} of {samples} samples"
            ));
        }
    }
}
