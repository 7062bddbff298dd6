//! The replication invariants that are checked on the brokers' own state while a cluster runs.

use std::collections::{BTreeMap, BTreeSet};

use tailwater_metadata::{NO_LEADER, PartitionState};
use tailwater_shards::sim::{Process, Simulation};
use tailwater_storage::TopicPartition;

use super::leaderships::Leaderships;
use super::node::Node;
use super::replicas::{ReplicaView, replicas_of};

/// What all replicas of a partition have shown so far.
struct Observed {
    /// The state with the highest partition epoch on any replica.
    newest: PartitionState,
    /// The highest high watermark of any leader.
    committed: i64,
    /// The leader that the metadata names for each leader epoch.
    named: BTreeMap<i32, i32>,
    /// The process that has acted as the leader in each leader epoch.
    acted: BTreeMap<i32, Process>,
    /// The nodes that may have lost committed records unnoticed, and have not been in the ISR since.
    incomplete: BTreeSet<i32>,
}

/// The observations of all partitions.
#[derive(Default)]
pub(super) struct Monitor {
    partitions: BTreeMap<TopicPartition, Observed>,
    /// The topics that may lose committed records.
    pub(super) lossy_topics: BTreeSet<String>,
    /// Whether any machine has lost power, after which `write.caching` topics may have lost
    /// records.
    pub(super) has_lost_power: bool,
    /// The number of times that a partition was led by another process than before.
    pub(super) leader_changes: u64,
    pub(super) leaderships: Leaderships,
}

impl Monitor {
    /// Allows a stopped node's replicas to lack committed records while they are in an ELR. Only an
    /// election can find out that they do.
    pub(super) fn expect_unnoticed_loss(&mut self, node: i32) {
        for observed in self.partitions.values_mut() {
            observed.incomplete.insert(node);
        }
    }

    pub(super) fn check(&mut self, sim: &Simulation, nodes: &[Node]) -> Result<(), String> {
        self.leaderships.observe(sim, nodes);

        let mut replicas = Vec::new();
        for node in nodes {
            self.has_lost_power |= node.machine.has_lost_power();
            let Some(process) = node.process() else {
                continue;
            };
            node.for_each_broker(sim, |broker| {
                broker.check_invariants();
                replicas.extend(
                    replicas_of(broker, node.config.node_id)
                        .into_iter()
                        .map(|of| (process, of)),
                );
            });
        }
        for (process, replica) in &replicas {
            self.observe(*process, replica)?;
        }
        replicas
            .iter()
            .try_for_each(|(_, replica)| self.check_holds_committed(replica))
    }

    /// Checks that a leader epoch has one leader, which is one process.
    fn observe(&mut self, process: Process, replica: &ReplicaView) -> Result<(), String> {
        let state = &replica.state;
        let observed = self
            .partitions
            .entry(replica.tp)
            .or_insert_with(|| Observed {
                newest: state.clone(),
                committed: 0,
                named: BTreeMap::new(),
                acted: BTreeMap::new(),
                incomplete: BTreeSet::new(),
            });
        if state.partition_epoch > observed.newest.partition_epoch {
            observed.newest = state.clone();
        }
        let epoch = state.leader_epoch;
        if state.leader != NO_LEADER {
            let named = *observed.named.entry(epoch).or_insert(state.leader);
            if named != state.leader {
                return Err(format!(
                    "one leader per epoch: node {named} also led epoch {epoch} of {replica}"
                ));
            }
        }
        if replica.is_leader {
            let previous = observed
                .acted
                .last_key_value()
                .map(|(epoch, process)| (*epoch, *process));
            if *observed.acted.entry(epoch).or_insert(process) != process {
                return Err(format!(
                    "one leader per epoch: another process also led epoch {epoch} of {replica}"
                ));
            }
            self.leader_changes += u64::from(
                previous.is_some_and(|(before, other)| before < epoch && other != process),
            );
            observed.committed = observed.committed.max(replica.high_watermark);
        }
        Ok(())
    }

    /// Checks that a member of the ISR or ELR has stored every committed record.
    ///
    /// The newest observed state may be stale, but it is never older than the state under which a
    /// leader advanced an observed high watermark. A node with a destroyed disk needs no exception:
    /// it must have left both sets before it opens a replica.
    ///
    /// A node whose loss is [unnoticed](Self::expect_unnoticed_loss) may stay in the ELR. It may
    /// enter the ISR, by an election or by catching up, only with all committed records.
    fn check_holds_committed(&mut self, replica: &ReplicaView) -> Result<(), String> {
        let observed = self.partitions.get_mut(&replica.tp);
        let Observed {
            newest,
            committed,
            incomplete,
            ..
        } = observed.expect("the replica has been observed");
        let is_in_isr = newest.isr.contains(&replica.node);
        let was_incomplete = incomplete.contains(&replica.node);
        if is_in_isr && replica.is_online {
            incomplete.remove(&replica.node);
        }

        let is_member = is_in_isr || newest.elr.contains(&replica.node) && !was_incomplete;
        // A diskless partition can leave a node and return before the node learns of either move.
        let is_member = is_member && (!replica.is_diskless || replica.state == *newest);
        let may_lose = self.lossy_topics.contains(&*replica.topic)
            || replica.write_caching && self.has_lost_power;
        if is_member && replica.is_online && !may_lose && replica.stored_end < *committed {
            let property = if was_incomplete && newest.leader == replica.node {
                "acks=all survives an election"
            } else {
                "ISR and ELR hold all committed records"
            };
            return Err(format!(
                "{property}: offset {committed} is committed, with ISR {:?} and ELR {:?} in partition epoch {}, but not on {replica}",
                newest.isr, newest.elr, newest.partition_epoch
            ));
        }
        Ok(())
    }
}
