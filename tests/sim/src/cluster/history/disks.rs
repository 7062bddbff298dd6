//! Disks that fill, and the property that every partition becomes writable without an operator.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tailwater_record::BatchBuilder;
use tailwater_shards::sleep;

use super::ledger::{Ledger, RecordId};
use super::topics::{ALL, CACHED, DEAD_LETTERS, PLAIN, SCRATCH, TOGGLED, Tp};
use super::{Run, has_no_candidate};
use crate::cluster::{KafkaClient, RequestError, ResponseError, SimCluster, WAIT_MAX, build_batch};

/// The writer in the IDs of the probes' records. No client has this number.
const PROBE_WRITER: u32 = u32::MAX;
const PROBE_PAUSE: Duration = Duration::from_millis(100);
/// The free space of a full disk, which is half of the reserve.
const FULL_DISK_FREE_BYTES: u64 = 512 << 10;

/// The partitions that have not acknowledged a probe yet, each with its last error.
type Unwritten = Rc<RefCell<BTreeMap<Tp, Option<RequestError>>>>;

/// A way in which all disks of a cluster run out of space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    /// The disks are so small that the clients fill them.
    Shrink,
    /// Other data fills the disks, and all but one are then freed.
    FillAll,
}

impl Run {
    /// Injects `fault`, and then repairs it. Returns the number of faults.
    pub(super) fn inject_disk_fault(&mut self, fault: DiskFault) -> u64 {
        match fault {
            DiskFault::Shrink => self.shrink_disks(),
            DiskFault::FillAll => {
                let leader = self.cluster.wait_for_leader(PLAIN.0, PLAIN.1, &[]);
                self.fill_all_disks(leader);
            }
        }
        self.repair_all();
        1
    }

    /// Leaves each disk little more than its reserve, and lets the clients write for a while.
    pub(super) fn shrink_disks(&mut self) {
        for node in self.cluster.node_ids() {
            let reserve_bytes = self.cluster.config_mut(node).disk_reserve_bytes;
            let spare_bytes = self.rng.pick(&[32 << 10, 128 << 10, 512 << 10, 2 << 20]);
            // A failed write terminates the process.
            self.cluster.allow_exit(node, true);
            self.cluster.fill_disk(node, reserve_bytes + spare_bytes);
        }
        let duration = Duration::from_millis(self.rng.pick(&[1_000, 4_000, 8_000]));
        self.wait(duration, |_| false);
    }

    /// Fills all disks, with that of `last` as the last, and then frees the others. The cluster
    /// tolerates one full disk, so every partition must become writable.
    pub(super) fn fill_all_disks(&mut self, last: i32) {
        // A damaged node may be a second failure.
        if self.damaged.is_some() {
            return;
        }
        self.repair_all();
        self.wait_until_recovered();
        self.ledger.borrow_mut().is_operator_away = true;

        let others: Vec<i32> = self.cluster.node_ids().filter(|id| *id != last).collect();
        self.fill_until_rejecting(&others);
        self.fill_until_rejecting(&[last]);

        for node in others {
            self.cluster.repair_disk(node);
        }
        self.check_all_partitions_become_writable(Some(last));
    }

    /// Fills the disks of `nodes`, and takes whatever they free, until they all reject appends.
    fn fill_until_rejecting(&mut self, nodes: &[i32]) {
        let end = self.cluster.elapsed() + WAIT_MAX;
        loop {
            let are_full = nodes.iter().all(|node| is_disk_full(&self.cluster, *node));
            for node in nodes {
                self.cluster.allow_exit(*node, true);
                self.cluster.fill_disk(*node, FULL_DISK_FREE_BYTES);
            }

            // After the last round, this lets the controller learn of the full disks.
            self.wait(Duration::from_secs(1), |_| false);
            if are_full {
                return;
            }
            if self.cluster.elapsed() > end {
                let message = format!("a full disk is reported: not by all of {nodes:?}");
                self.cluster.fail(&message);
            }
        }
    }

    /// Checks that every partition acknowledges a write with acks=all while no administrator
    /// changes anything. Nodes that exit are restarted, as by a supervisor, except for `full_node`.
    /// The internal topics take no such writes; the clients of groups and transactions cover them.
    pub(super) fn check_all_partitions_become_writable(&mut self, full_node: Option<i32>) {
        self.ledger.borrow_mut().is_operator_away = true;
        let unwritten = Unwritten::default();
        for tp in ALL.into_iter().chain([DEAD_LETTERS, TOGGLED, (SCRATCH, 0)]) {
            unwritten.borrow_mut().insert(tp, None);
            let ledger = Rc::clone(&self.ledger);
            let unwritten = Rc::clone(&unwritten);
            self.cluster
                .spawn(async move |client| probe(client, tp, &ledger, &unwritten).await);
        }

        // The cluster must not decide by itself to lose records, which a lost disk can make
        // necessary for the topic with `write.caching`.
        let is_damaged = self.damaged.is_some();
        let are_all_written = |cluster: &SimCluster| {
            let mut unwritten = unwritten.borrow_mut();
            if is_damaged && has_no_candidate(cluster, CACHED) {
                unwritten.remove(&CACHED);
            }
            unwritten.is_empty()
        };
        let is_writable = match full_node {
            None => self.wait_restarting(are_all_written),
            Some(full_node) => self.wait_restarting_others(full_node, are_all_written),
        };
        if !is_writable {
            self.cluster.fail(&format!(
                "every partition becomes writable without an operator: {:?}",
                unwritten.borrow()
            ));
        }
        self.cluster.note("every partition is writable");
        self.ledger.borrow_mut().is_operator_away = false;
    }

    /// Runs until `is_done`, for at most [`WAIT_MAX`]. Restarts the nodes that exit, apart from
    /// `excepted`.
    fn wait_restarting_others(
        &mut self,
        excepted: i32,
        is_done: impl Fn(&SimCluster) -> bool,
    ) -> bool {
        let end = self.cluster.elapsed() + WAIT_MAX;
        while self.cluster.elapsed() < end {
            for node in self.cluster.node_ids() {
                if node != excepted && !self.cluster.is_running(node) {
                    self.cluster.start(node);
                }
            }
            if self.wait(Duration::from_secs(1), &is_done) {
                return true;
            }
        }
        false
    }
}

/// Returns whether a node rejects appends, or has exited.
fn is_disk_full(cluster: &SimCluster, node: i32) -> bool {
    let mut is_full = !cluster.is_running(node);
    cluster.for_each_broker(node, |broker| is_full |= broker.is_disk_full());
    is_full
}

/// Writes to a partition with acks=all for as long as it is in `unwritten`, and removes it from
/// there on success.
async fn probe(client: &mut KafkaClient, tp: Tp, ledger: &RefCell<Ledger>, unwritten: &Unwritten) {
    while unwritten.borrow().contains_key(&tp) {
        let id = RecordId {
            writer: PROBE_WRITER,
            number: ledger.borrow().probes,
        };
        ledger.borrow_mut().probes += 1;

        let batch = build_batch(BatchBuilder::new(), [(id.key(), id.value(0))]);
        let result = match client.find_leader(tp.0, tp.1).await {
            Ok(leader) => client.produce(leader.node, tp, -1, None, batch).await,
            Err(error) => Err(error),
        };

        // Only these two topics may not exist.
        let is_optional = [TOGGLED.0, SCRATCH].contains(&tp.0);
        match result {
            Ok(offset) => {
                if ALL.contains(&tp) {
                    ledger.borrow_mut().confirm(tp, offset, id);
                }
                break;
            }
            Err(RequestError::Code(ResponseError::UnknownTopicOrPartition)) if is_optional => break,
            Err(error) => {
                if let Some(last_error) = unwritten.borrow_mut().get_mut(&tp) {
                    *last_error = Some(error);
                }
            }
        }
        sleep(PROBE_PAUSE).await;
    }
    unwritten.borrow_mut().remove(&tp);
}
