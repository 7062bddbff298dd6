//! The leaderships of watched topics, which decide whether an acks=1 record may have been lost.
//!
//! A lost record was appended in one leadership, and was missing when a later leadership began. The
//! leadership just before that one has lost the record. The loss is allowed only if the record was
//! uncommitted, and that leader failed:
//!
//! | The leader | The loss is |
//! |---|---|
//! | crashed, or its replica was corrupt | allowed |
//! | was fenced after it had been paused or cut off for its session | allowed |
//! | stopped, and had no in-sync follower, or one that could not catch up | allowed |
//! | handed over to a replica that failed before it began to lead | allowed |
//! | had been deposed before it appended the record | a violation |
//! | ceased to lead for any other reason | a violation |

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use tailwater_broker::Broker;
use tailwater_metadata::{BrokerIds, MetadataImage, NO_LEADER, PartitionState};
use tailwater_partition::Partition;
use tailwater_shards::Instant;
use tailwater_shards::sim::{Process, ProcessExit, Simulation};
use tailwater_storage::{EpochStart, TopicPartition};

use super::fixture::SimCluster;
use super::node::Node;

/// The acknowledgement of a record that was produced with acks=1.
#[derive(Clone, Copy, Debug)]
pub struct LeaderAck {
    /// The node that acknowledged the record.
    pub node: i32,
    /// The record's offset.
    pub offset: i64,
    /// When the client sent the request.
    pub sent_at: Instant,
    /// When the client received the response.
    pub received_at: Instant,
}

/// The time between two checks of the monitor. An observed event happened within it.
#[derive(Clone, Copy)]
struct Sample {
    previous: Instant,
    now: Instant,
}

/// One process's time as the leader of one leader epoch.
struct Leadership {
    node: i32,
    process: Process,
    /// The sample in which the process was first seen to lead.
    began: Sample,
    last_seen_at: Instant,
    /// The first check at which the process no longer led.
    ended_at: Option<Instant>,
    /// The log's leader epochs at the beginning, including the new one.
    epochs: Vec<EpochStart>,
    /// For each observed log end offset, a time at which the log was still shorter.
    growth: BTreeMap<i64, Instant>,
    high_watermark: i64,
    isr: BrokerIds,
    is_corrupt: bool,
}

impl Leadership {
    /// Returns the leader epoch that `offset` has in this leader's log, or `None` if the record had
    /// been deleted.
    fn epoch_at(&self, offset: i64) -> Option<i32> {
        let mut epochs = self.epochs.iter();
        let covering = epochs.rfind(|epoch| epoch.start_offset <= offset);
        covering.map(|epoch| epoch.leader_epoch)
    }

    /// Returns a time at which the record at `offset` had not been appended yet.
    fn appended_after(&self, offset: i64) -> Instant {
        let first_longer = self.growth.range(offset + 1..).next();
        first_longer.map_or(self.last_seen_at, |(_, at)| *at)
    }
}

/// The first state of a leader epoch that any node's metadata has shown.
struct Election {
    seen_at: Instant,
    state: PartitionState,
    fenced_brokers: Vec<i32>,
}

impl Election {
    /// Returns whether a node has been fenced. One that was fenced and unfenced between two checks
    /// has still left the ISR.
    fn has_expelled(&self, node: i32) -> bool {
        let has_left_isr = self.state.replicas.contains(&node) && !self.state.isr.contains(&node);
        self.fenced_brokers.contains(&node) || has_left_isr
    }
}

/// The leaderships and elections of one partition, by leader epoch.
#[derive(Default)]
struct PartitionHistory {
    leaderships: BTreeMap<i32, Leadership>,
    elections: BTreeMap<i32, Election>,
}

impl PartitionHistory {
    /// Returns the election that ended the leadership of `epoch`.
    fn deposal(&self, epoch: i32) -> Option<&Election> {
        let node = self.leaderships[&epoch].node;
        let later = self.elections.range(epoch + 1..).map(|(_, later)| later);
        let others = later.filter(|election| election.state.leader != node);
        others.min_by_key(|election| election.seen_at)
    }

    /// Returns the epochs from the last leader that had the record which `epoch` appended at
    /// `offset` to the first that lacked it, or `None` if all later leaders began with the record.
    fn losing_epochs(&self, epoch: i32, offset: i64) -> Option<Range<i32>> {
        let mut holder = epoch;
        for (later_epoch, later) in self.leaderships.range(epoch + 1..) {
            // A node that applies old metadata leads an epoch that is over, to no effect.
            let deposal = self.deposal(*later_epoch);
            if deposal.is_some_and(|deposal| deposal.seen_at < later.began.now) {
                continue;
            }
            if later.epoch_at(offset).is_some_and(|found| found != epoch) {
                return Some(holder..*later_epoch);
            }
            holder = *later_epoch;
        }
        None
    }

    /// Returns whether another node was elected within `epochs`, and failed before it led.
    fn has_successor_failed(&self, epochs: Range<i32>) -> bool {
        let node = self.leaderships[&epochs.start].node;
        let elections = self.elections.range(epochs.start + 1..=epochs.end);
        let elections: Vec<&Election> = elections.map(|(_, election)| election).collect();
        elections.array_windows().any(|[election, next]| {
            let successor = election.state.leader;
            successor != node && next.has_expelled(successor)
        })
    }
}

/// How one process has ended, or is ending.
struct Incarnation {
    process: Process,
    is_stopping: bool,
    /// The nodes that were down, paused, cut off or had a faulty disk while the process stopped.
    hindered_nodes: BTreeSet<i32>,
    exited_at: Option<Instant>,
    has_crashed: bool,
}

/// The observations of all watched topics, and of the faults that can end a leadership.
#[derive(Default)]
pub(super) struct Leaderships {
    /// The partitions of each watched topic.
    topics: BTreeMap<String, BTreeMap<i32, PartitionHistory>>,
    incarnations: Vec<Incarnation>,
    /// The times in which each node was paused or cut off from another node.
    silences: BTreeMap<i32, Vec<Range<Instant>>>,
    checked_at: Option<Instant>,
}

impl Leaderships {
    pub(super) fn observe(&mut self, sim: &Simulation, nodes: &[Node]) {
        if self.topics.is_empty() {
            return;
        }
        let now = sim.now();
        let previous = self.checked_at.replace(now).unwrap_or(now);
        let sample = Sample { previous, now };

        self.observe_processes(sim, nodes, sample);
        for node in nodes {
            if let Some(process) = node.process() {
                let id = node.config.node_id;
                node.for_each_broker(sim, |broker| {
                    self.observe_broker(broker, id, process, sample);
                });
            }
        }

        let partitions = self.topics.values_mut().flat_map(BTreeMap::values_mut);
        for leadership in partitions.flat_map(|history| history.leaderships.values_mut()) {
            if leadership.last_seen_at < now {
                leadership.ended_at.get_or_insert(now);
            }
        }
    }

    fn observe_processes(&mut self, sim: &Simulation, nodes: &[Node], sample: Sample) {
        let mut hindered_nodes = Vec::new();
        for node in nodes {
            let id = node.config.node_id;
            let process = node.process().filter(|process| sim.is_running(*process));
            let is_silent =
                node.is_cut_off || process.is_some_and(|process| sim.is_paused(process));
            if is_silent {
                let silences = self.silences.entry(id).or_default();
                match silences.last_mut() {
                    Some(last) if last.end == sample.previous => last.end = sample.now,
                    _ => silences.push(sample.previous..sample.now),
                }
            }
            if is_silent || node.has_disk_fault || process.is_none() {
                hindered_nodes.push(id);
            }

            if let Some(process) = node.process() {
                self.incarnation_mut(process).is_stopping = node.is_stopping;
            }
        }

        for incarnation in &mut self.incarnations {
            if incarnation.exited_at.is_some() {
                continue;
            }
            if let Some(exit) = sim.exit_reason(incarnation.process) {
                incarnation.exited_at = Some(sample.now);
                incarnation.has_crashed =
                    !(incarnation.is_stopping && matches!(exit, ProcessExit::Returned));
            } else if incarnation.is_stopping {
                incarnation.hindered_nodes.extend(&hindered_nodes);
            }
        }
    }

    fn incarnation_mut(&mut self, process: Process) -> &mut Incarnation {
        let mut known = self.incarnations.iter();
        let index = known.rposition(|incarnation| incarnation.process == process);
        let index = index.unwrap_or_else(|| {
            self.incarnations.push(Incarnation {
                process,
                is_stopping: false,
                hindered_nodes: BTreeSet::new(),
                exited_at: None,
                has_crashed: false,
            });
            self.incarnations.len() - 1
        });
        &mut self.incarnations[index]
    }

    fn observe_broker(&mut self, broker: &Broker, node: i32, process: Process, sample: Sample) {
        let image = broker.image();
        for (name, partitions) in &mut self.topics {
            let Some(topic) = image.topic(name) else {
                continue;
            };
            for (index, state) in (0..).zip(&topic.states) {
                let history = partitions.entry(index).or_default();
                let election = || Election {
                    seen_at: sample.now,
                    state: state.clone(),
                    fenced_brokers: fenced_brokers(&image),
                };
                history
                    .elections
                    .entry(state.leader_epoch)
                    .or_insert_with(election);

                if let Some(replica) = broker.replica(TopicPartition::new(topic.id, index)) {
                    observe_replica(history, &replica, node, process, sample);
                }
            }
        }
    }

    /// Checks that the record of `ack` may have been lost, if it was appended in `epoch`.
    fn check_loss_in(
        &self,
        history: &PartitionHistory,
        epoch: i32,
        ack: &LeaderAck,
        session_timeout: Duration,
    ) -> Result<(), String> {
        let appended_after = history.leaderships[&epoch].appended_after(ack.offset);
        let own_deposal = history.deposal(epoch);
        if own_deposal.is_some_and(|deposal| deposal.seen_at <= appended_after) {
            return Err(format!(
                "a deposed leader acknowledged it, after its epoch {epoch} had ended"
            ));
        }

        let epochs = history.losing_epochs(epoch, ack.offset);
        let epochs = epochs.ok_or("no change of leader explains the loss")?;
        let last_epoch = epochs.start;
        let leader = &history.leaderships[&last_epoch];
        let node = leader.node;
        if ack.offset < leader.high_watermark {
            return Err(format!(
                "node {node} had committed it in epoch {last_epoch}"
            ));
        }

        let deposal = history.deposal(last_epoch);
        let mut incarnations = self.incarnations.iter();
        let incarnation = incarnations
            .find(|incarnation| incarnation.process == leader.process)
            .expect("a leader's process has been observed");
        let is_exited = incarnation
            .exited_at
            .is_some_and(|at| deposal.is_none_or(|deposal| at <= deposal.seen_at));
        let has_crashed = is_exited && incarnation.has_crashed;
        if has_crashed || leader.is_corrupt || history.has_successor_failed(epochs) {
            return Ok(());
        }
        let is_hindered = |member| incarnation.hindered_nodes.contains(member);
        if is_exited && (leader.isr.len() == 1 || leader.isr.iter().any(is_hindered)) {
            return Ok(());
        }

        let is_allowed = deposal.is_some_and(|deposal| {
            let state = &deposal.state;
            let is_last_member = leader.isr.len() == 1 || state.leader == NO_LEADER;

            // A node that is stopping leaves the ISR by its handover too.
            let is_fenced = deposal.fenced_brokers.contains(&node)
                || deposal.has_expelled(node) && !incarnation.is_stopping;
            let exposure = appended_after..deposal.seen_at;

            state.lost_replicas.contains(&node)
                || incarnation.is_stopping && is_last_member
                || is_fenced && self.was_silent_for_session(node, exposure, session_timeout)
        });
        if is_allowed {
            return Ok(());
        }
        Err(format!(
            "a live leader lost it: node {node} ended epoch {last_epoch} with ISR {:?}, and the \
             next state was {:?}",
            leader.isr,
            deposal.map(|deposal| &deposal.state)
        ))
    }

    /// Returns whether a node was silent during `exposure`, and long enough to lose its session.
    fn was_silent_for_session(
        &self,
        node: i32,
        exposure: Range<Instant>,
        session_timeout: Duration,
    ) -> bool {
        let silent_since = |start: Instant| -> Duration {
            let silences = self.silences.get(&node).into_iter().flatten();
            let overlaps = silences.map(|silence| {
                let from = silence.start.max(start);
                silence.end.min(exposure.end).max(from) - from
            });
            overlaps.sum()
        };

        // The session began with a heartbeat before the silence, and the next heartbeat may have to
        // find a new controller. A quarter of the timeout allows for both.
        let origin = Instant::from_nanos(0);
        let session_start = origin + (exposure.start - origin).saturating_sub(session_timeout);
        !silent_since(exposure.start).is_zero()
            && silent_since(session_start) >= session_timeout * 3 / 4
    }
}

fn fenced_brokers(image: &MetadataImage) -> Vec<i32> {
    let brokers = image.cluster().into_iter().flat_map(|all| all.brokers());
    let fenced = brokers.filter(|broker| broker.is_fenced);
    fenced.map(|broker| broker.identity.id).collect()
}

fn observe_replica(
    history: &mut PartitionHistory,
    replica: &Partition,
    node: i32,
    process: Process,
    sample: Sample,
) {
    let Some(state) = replica.state().filter(|_| replica.is_leader()) else {
        return;
    };
    let leadership = history
        .leaderships
        .entry(state.leader_epoch)
        .or_insert_with(|| Leadership {
            node,
            process,
            began: sample,
            last_seen_at: sample.previous,
            ended_at: None,
            epochs: replica.leader_epochs(),
            growth: BTreeMap::new(),
            high_watermark: 0,
            isr: BrokerIds::new(),
            is_corrupt: false,
        });

    let shorter_at = leadership.last_seen_at;
    leadership
        .growth
        .entry(replica.log_end())
        .or_insert(shorter_at);
    leadership.last_seen_at = sample.now;
    // A leader is absent for a moment while it moves between shards.
    leadership.ended_at = None;
    leadership.high_watermark = replica.high_watermark().0;
    leadership.isr = state.isr;
    leadership.is_corrupt |= replica.check_online().is_err();
}

impl SimCluster {
    /// Records the leaderships of a topic from now on, for [`Self::check_loss_is_allowed`].
    pub fn watch_leaderships(&mut self, topic: &str) {
        let topics = &mut self.monitor.leaderships.topics;
        topics.entry(topic.to_owned()).or_default();
    }

    /// Checks that a record which was acknowledged with acks=1 may be missing from a
    /// [watched](Self::watch_leaderships) partition: it was uncommitted when its leader crashed, or
    /// was paused or cut off past its session.
    ///
    /// # Errors
    /// The violation, with the leadership that lost the record.
    pub fn check_loss_is_allowed(
        &self,
        topic: &str,
        partition: i32,
        ack: &LeaderAck,
    ) -> Result<(), String> {
        let observed = &self.monitor.leaderships;
        let history = &observed.topics[topic][&partition];
        let config = self.node(ack.node).config.cluster.as_ref();
        let session_timeout = config.expect("the node is in a cluster").session_timeout;

        // A response does not name its leader epoch, and the node may have led several while the
        // request was in flight.
        let mut reason = "its node did not lead".to_owned();
        for (epoch, leadership) in &history.leaderships {
            let may_have_appended = leadership.node == ack.node
                && leadership.began.previous <= ack.received_at
                && leadership.ended_at.is_none_or(|at| at >= ack.sent_at)
                && leadership.epoch_at(ack.offset) == Some(*epoch);
            if may_have_appended {
                match observed.check_loss_in(history, *epoch, ack, session_timeout) {
                    Ok(()) => return Ok(()),
                    Err(error) => reason = error,
                }
            }
        }
        Err(format!(
            "acks=1 is lost only with its leader: node {} acknowledged offset {} of \
             {topic}-{partition} at {:?}, and {reason}",
            ack.node,
            ack.offset,
            self.elapsed() - (self.sim.now() - ack.received_at)
        ))
    }
}
