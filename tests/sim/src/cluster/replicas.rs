//! Direct inspection of the partitions and replicas of a simulated cluster.

use std::cell::RefCell;
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_broker::Broker;
use tailwater_metadata::{MetadataImage, NO_LEADER, PartitionState};
use tailwater_partition::Partition;
use tailwater_shards::spawn;
use tailwater_storage::TopicPartition;

use super::batch::Batch;
use super::fixture::{SimCluster, WAIT_MAX};

/// A snapshot of one replica.
#[derive(Clone, Debug)]
pub struct ReplicaView {
    /// The node that holds the replica.
    pub node: i32,
    /// The topic's name.
    pub topic: Arc<str>,
    /// The partition's index.
    pub partition: i32,
    /// The partition's state as this replica knows it.
    pub state: PartitionState,
    /// Whether the replica acts as the leader.
    pub is_leader: bool,
    /// Whether the replica is open, not corrupt, and not waiting for a diskless takeover.
    pub is_online: bool,
    /// Whether the topic has `write.caching`.
    pub write_caching: bool,
    /// Whether the topic is diskless.
    pub is_diskless: bool,
    /// The log start offset.
    pub log_start: i64,
    /// The first offset on the local disk.
    pub local_log_start: i64,
    /// The last stable offset.
    pub last_stable_offset: i64,
    /// The high watermark.
    pub high_watermark: i64,
    /// The durable end offset, or the written one with `write.caching`. For a diskless topic, whose
    /// records are stored in the bucket, it is the log end offset.
    pub stored_end: i64,
    /// The log end offset.
    pub log_end: i64,
    pub(super) tp: TopicPartition,
}

impl fmt::Display for ReplicaView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let state = &self.state;
        let role = match (self.is_online, self.is_leader) {
            (false, _) => "offline",
            (true, true) => "leader",
            (true, false) => "follower",
        };
        write!(
            f,
            "{}-{} on node {}: {role}, ",
            self.topic, self.partition, self.node
        )?;
        write!(
            f,
            "start {} local {} LSO {} HW {} stored {} end {}; ",
            self.log_start,
            self.local_log_start,
            self.last_stable_offset,
            self.high_watermark,
            self.stored_end,
            self.log_end
        )?;
        write!(
            f,
            "leader {} epochs {}/{} replicas {:?} ISR {:?} ELR {:?}",
            state.leader,
            state.leader_epoch,
            state.partition_epoch,
            state.replicas,
            state.isr,
            state.elr
        )
    }
}

/// Returns the replicas on one shard.
pub(super) fn replicas_of(broker: &Broker, node: i32) -> Vec<ReplicaView> {
    let mut views = Vec::new();
    for topic in broker.image().topics() {
        for (partition, state) in (0..).zip(&topic.states) {
            let tp = TopicPartition::new(topic.id, partition);
            let replica = state.replicas.contains(&node).then(|| broker.replica(tp));
            let Some(replica) = replica.flatten() else {
                continue;
            };
            views.extend(replica.state().map(|state| ReplicaView {
                node,
                topic: topic.name.clone(),
                partition,
                state,
                is_leader: replica.is_leader(),
                is_online: replica.check_online().is_ok() && !replica.is_recovering(),
                write_caching: replica.write_caching() && !replica.is_diskless(),
                is_diskless: replica.is_diskless(),
                log_start: replica.log_start(),
                local_log_start: replica.local_log_start(),
                last_stable_offset: replica.last_stable_offset().0,
                high_watermark: replica.high_watermark().0,
                stored_end: if replica.is_diskless() {
                    replica.log_end()
                } else {
                    replica.stored_end()
                },
                log_end: replica.log_end(),
                tp,
            }));
        }
    }
    views
}

async fn read_committed_log(replica: Rc<Partition>) -> Result<Vec<Batch>, String> {
    let mut from = replica.local_log_start();
    let upto = replica.high_watermark().0;
    let mut batches = Vec::new();
    while from < upto {
        let read = replica.replay(from, upto, 1 << 20).await;
        if read.is_err() && from < replica.local_log_start() {
            // Local retention has overtaken the read.
            from = replica.local_log_start();
            batches = Vec::new();
            continue;
        }
        let read = read.map_err(|error| format!("at offset {from}: {error}"))?;
        batches.extend(Batch::parse_all(&read.slices.concat().into())?);
        from = read.next.max(from + 1);
    }
    Ok(batches)
}

impl SimCluster {
    /// Returns the replicas that a running node has open.
    pub fn replicas(&self, node: i32) -> Vec<ReplicaView> {
        let mut views = Vec::new();
        self.for_each_broker(node, |broker| views.extend(replicas_of(broker, node)));
        views.sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
        views
    }

    /// Returns a node's replica of a partition.
    pub fn replica(&self, node: i32, topic: &str, partition: i32) -> Option<ReplicaView> {
        let mut replicas = self.replicas(node).into_iter();
        replicas.find(|of| &*of.topic == topic && of.partition == partition)
    }

    /// Returns the newest metadata on any running node.
    pub fn newest_image(&self) -> Option<Arc<MetadataImage>> {
        let images = self.node_ids().filter_map(|node| self.image(node));
        images.max_by_key(|image| image.version())
    }

    /// Returns a partition's state in the newest metadata.
    pub fn partition_state(&self, topic: &str, partition: i32) -> Option<PartitionState> {
        self.newest_image()?.topic(topic)?.state(partition).cloned()
    }

    /// Returns a partition's leader in the newest metadata, if that node is running and has taken
    /// the role.
    pub fn leader(&self, topic: &str, partition: i32) -> Option<i32> {
        let state = self
            .partition_state(topic, partition)
            .filter(|of| of.leader != NO_LEADER)?;
        let replica = self.replica(state.leader, topic, partition)?;
        (replica.is_leader && replica.state.leader_epoch == state.leader_epoch)
            .then_some(state.leader)
    }

    /// Waits until a partition has a [leader](Self::leader) that is not in `except`, and returns
    /// it.
    pub fn wait_for_leader(&mut self, topic: &str, partition: i32, except: &[i32]) -> i32 {
        let leader = |cluster: &Self| {
            cluster
                .leader(topic, partition)
                .filter(|node| !except.contains(node))
        };
        let what = format!("a leader of {topic}-{partition} other than {except:?}");
        self.wait_until(&what, WAIT_MAX, |cluster| leader(cluster).is_some());
        leader(self).expect("the wait succeeded")
    }

    /// Waits until a partition's ISR has exactly the given members, in any order.
    pub fn wait_for_isr(&mut self, topic: &str, partition: i32, isr: &[i32]) -> Duration {
        let matches = |state: PartitionState| {
            state.isr.len() == isr.len() && isr.iter().all(|node| state.isr.contains(node))
        };
        self.wait_until(
            &format!("ISR {isr:?} of {topic}-{partition}"),
            WAIT_MAX,
            |cluster| {
                cluster
                    .partition_state(topic, partition)
                    .is_some_and(matches)
            },
        )
    }

    /// Returns whether all running nodes are ready, and every partition has a leader, a full ISR of
    /// running nodes and no reassignment.
    pub fn is_in_sync(&self) -> bool {
        let Some(image) = self.newest_image().filter(|_| self.are_all_ready()) else {
            return false;
        };
        let states = || image.topics().flat_map(|topic| &topic.states);
        let is_full = |state: &PartitionState| {
            state.isr.len() == state.replicas.len() && state.removing_replicas.is_empty()
        };
        let is_current = |of: &ReplicaView| {
            of.is_online
                && image
                    .topic(&of.topic)
                    .and_then(|topic| topic.state(of.partition))
                    == Some(&of.state)
        };
        let replicas = self.node_ids().flat_map(|node| self.replicas(node));
        states().all(is_full)
            && replicas.filter(is_current).count()
                == states().map(|state| state.replicas.len()).sum::<usize>()
    }

    /// Waits until the cluster [is in sync](Self::is_in_sync).
    pub fn wait_until_in_sync(&mut self) -> Duration {
        self.wait_until("full ISRs", WAIT_MAX, Self::is_in_sync)
    }

    /// Stops checking that a topic's ISR and ELR hold all committed records, for tests that lose
    /// records on purpose.
    pub fn allow_data_loss(&mut self, topic: &str) {
        self.monitor.lossy_topics.insert(topic.to_owned());
    }

    /// Reads a replica's batches from its local log start offset to its high watermark, without
    /// using the network.
    ///
    /// # Errors
    /// The node has no such replica, or a read failed.
    pub fn read_replica(
        &mut self,
        node: i32,
        topic: &str,
        partition: i32,
    ) -> Result<Vec<Batch>, String> {
        let tp = self
            .replica(node, topic, partition)
            .ok_or("there is no such replica")?
            .tp;
        let result = Rc::new(RefCell::new(None));
        self.for_each_broker(node, |broker| {
            if let Some(replica) = broker.replica(tp) {
                let result = Rc::clone(&result);
                let read =
                    async move { drop(result.replace(Some(read_committed_log(replica).await))) };
                spawn("read replica", read).detach();
            }
        });
        self.wait_until("a replica to be read", WAIT_MAX, |_| {
            result.borrow().is_some()
        });
        result.take().expect("the wait succeeded")
    }

    fn wait_until_all_committed(&mut self) {
        self.wait_until("all replicas to commit all records", WAIT_MAX, |cluster| {
            let mut replicas = cluster.node_ids().flat_map(|node| cluster.replicas(node));
            cluster.is_in_sync() && replicas.all(|of| of.high_watermark == of.log_end)
        });
    }

    /// Returns the node and the log of each replica of a partition that was in sync in `state`.
    ///
    /// Reading runs the simulation, so the balancer can move the partition meanwhile. Its new
    /// replicas are then read.
    fn read_replicas(
        &mut self,
        topic: &str,
        partition: i32,
        mut state: PartitionState,
    ) -> Vec<(i32, Vec<Batch>)> {
        const MOVES_MAX: usize = 5;
        let current = |cluster: &Self| {
            cluster
                .partition_state(topic, partition)
                .expect("the topic exists")
        };
        for _ in 0..=MOVES_MAX {
            let read = |&node| match self.read_replica(node, topic, partition) {
                Ok(log) => Ok((node, log)),
                Err(error) => Err(format!(
                    "cannot read {topic}-{partition} on node {node}: {error}"
                )),
            };
            let logs: Result<_, _> = state.replicas.iter().map(read).collect();
            if current(self).replicas == state.replicas {
                return logs.unwrap_or_else(|error| self.fail(&error));
            }
            self.wait_until_all_committed();
            state = current(self);
        }
        self.fail(&format!("{topic}-{partition} keeps moving"))
    }

    /// Waits until the cluster is in sync and has committed everything, and then checks that the
    /// replicas of each partition are equal batch by batch. Clients must have stopped writing.
    pub fn check_replicas_agree(&mut self) {
        self.wait_until_all_committed();
        let image = self.newest_image().expect("a node is running");
        for topic in image.topics() {
            for (partition, state) in (0..).zip(&topic.states) {
                let name = format!("{}-{partition}", topic.name);
                let logs = self.read_replicas(&topic.name, partition, state.clone());
                let is_compacted = topic.config.compact;
                for (at, (a, of_a)) in logs.iter().enumerate() {
                    for (b, of_b) in &logs[at + 1..] {
                        if let Some(difference) = first_difference(of_a, of_b, is_compacted) {
                            self.fail(&format!(
                                "replicas agree: {name} differs on nodes {a} and {b}: {difference}"
                            ));
                        }
                    }
                }
            }
        }
    }
}

/// Compares two logs in the offset range that both have. Each replica compacts at its own pace, so
/// compacted logs are compared only in the batches and records that both have.
fn first_difference(a: &[Batch], b: &[Batch], is_compacted: bool) -> Option<String> {
    let one_way = |a: &[Batch], b: &[Batch]| {
        let common = b.first()?.header.base_offset..b.last()?.header.next_offset();
        a.iter()
            .filter(|batch| common.contains(&batch.header.base_offset))
            .find_map(|batch| {
                let at = b.binary_search_by_key(&batch.header.base_offset, |other| {
                    other.header.base_offset
                });
                let other = at.ok().map(|at| &b[at]);
                let agrees = match other {
                    Some(other) if is_compacted => batch.agrees_after_compaction(other),
                    Some(other) => batch.bytes == other.bytes,
                    None => is_compacted,
                };
                (!agrees).then(|| {
                    format!(
                        "{:?} and {:?}",
                        batch.header,
                        other.map(|other| &other.header)
                    )
                })
            })
    };
    one_way(a, b).or_else(|| one_way(b, a))
}
