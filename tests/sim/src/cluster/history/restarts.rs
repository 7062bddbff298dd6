//! Restarts of the whole cluster, from which one node returns with less than it had and cannot know
//! that.
//!
//! The property is that an acks=all record survives if an eligible replica that has it reports
//! within the election's wait. The faults meet its condition: all replicas are in sync at the
//! crash, and an intact one starts in time. The monitor and the ledger then allow no loss.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use super::Run;
use super::topics::PLAIN;
use crate::cluster::{SimCluster, WAIT_MAX};

/// The gaps between two startups. Four of the longest are well within the election's wait of 10 s.
const GAPS_MS: [u64; 5] = [0, 20, 300, 1_200, 1_800];
/// An absence that outlasts the election's wait.
const LATE_START: Duration = Duration::from_secs(13);

impl Run {
    /// Crashes all nodes just after a commit, and flips a bit in the last write of `node`.
    pub(super) fn damage_last_write(&mut self, node: i32) {
        self.cluster.allow_exit(node, true);
        self.wait_for_commit();
        self.crash_all();
        self.cluster.damage_last_writes(node);

        // Each partition has two intact replicas, so any one node may be late.
        let late = self.rng.one_in(4).then(|| self.any_node());
        self.start_in_random_order(late);
    }

    /// Stops all nodes, and gives `node` an earlier copy of its disk without telling it.
    pub(super) fn use_stale_directory(&mut self, node: i32) {
        self.cluster.power_off(node);
        let disk = self.cluster.machine(node).back_up_disk();
        self.wait_until_recovered();
        self.wait_for_commit();
        self.crash_all();
        self.cluster.restore_unnoticed(node, &disk);

        // The controller notices a directory whose number of startups has not grown. A copy of a
        // running node lacks no startup, and one more startup gives this copy the same number.
        if !self.rng.one_in(4) {
            self.cluster.start_and_kill(node);
        }

        // The stale log may diverge from the others, which must then both be in time: only one of
        // them may be eligible.
        let late = self.rng.one_in(6).then_some(node);
        self.start_in_random_order(late);
    }

    /// Waits for a moment just after a commit, at which all replicas are in sync and all nodes have
    /// the same metadata. A voter that forgets a metadata entry would otherwise be a second fault.
    fn wait_for_commit(&mut self) {
        let ledger = Rc::clone(&self.ledger);
        let confirmed = move || ledger.borrow().confirmed.get(&PLAIN).map(|all| all.len());
        let mut before = confirmed();
        let is_ready = |cluster: &SimCluster| {
            let is_new = std::mem::replace(&mut before, confirmed()) != before;
            is_new && cluster.is_in_sync() && has_one_metadata_version(cluster)
        };
        if !self.wait_restarting(is_ready) {
            self.cluster.fail(&format!(
                "liveness: no commit with full ISRs within {WAIT_MAX:?} of the repairs"
            ));
        }
    }

    fn crash_all(&mut self) {
        for node in self.cluster.node_ids() {
            if self.rng.one_in(2) {
                self.cluster.kill(node);
            } else {
                self.cluster.power_off(node);
            }
        }
    }

    /// Starts all nodes one by one, and `late` only after the elections have stopped waiting.
    /// Sometimes restarts a leader once more before its followers have caught up.
    fn start_in_random_order(&mut self, late: Option<i32>) {
        let mut stopped: Vec<i32> = self.cluster.node_ids().collect();
        stopped.retain(|node| Some(*node) != late);
        while !stopped.is_empty() {
            let node = self.rng.pick(&stopped);
            stopped.retain(|other| *other != node);
            self.wait_for_gap();
            self.cluster.start(node);
        }

        if let Some(node) = late {
            self.wait(LATE_START, |_| false);
            self.cluster.start(node);
        } else if self.rng.one_in(3) {
            let leader = |cluster: &SimCluster| cluster.leader(PLAIN.0, PLAIN.1);
            self.wait_restarting(|cluster| leader(cluster).is_some());
            if let Some(node) = leader(&self.cluster) {
                self.cluster.kill(node);
                self.wait_for_gap();
                self.cluster.start(node);
            }
        }
        self.wait_until_recovered();
    }

    fn wait_for_gap(&mut self) {
        let gap = Duration::from_millis(self.rng.pick(&GAPS_MS));
        self.wait(gap, |_| false);
    }
}

fn has_one_metadata_version(cluster: &SimCluster) -> bool {
    let images = cluster.node_ids().filter_map(|node| cluster.image(node));
    let versions: BTreeSet<u64> = images.map(|image| image.version()).collect();
    versions.len() == 1
}
