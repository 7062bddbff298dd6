//! Random cluster histories: a seed chooses the cluster, its clients' operations and a sequence of
//! faults.
//!
//! | module | contents |
//! |---|---|
//! | `topics` | the topics and their configurations |
//! | `workload` | the clients, and the properties that they check at once |
//! | `ledger` | what the clients were acknowledged and shown |
//! | `nemesis` | the faults |
//! | `clocks` | the clocks that are far off |
//! | `operations` | the faults of operators and clouds, and their properties |
//! | `disks` | the disks that fill, and the property that every partition becomes writable |
//! | `restarts` | the crashes of all nodes after which one has lost records unnoticed |
//! | `live_leaders` | the pauses of processes and disks, and the voluntary changes of leader |
//! | `placements` | the moves of partitions between shards |
//! | `verify` | the properties that are checked at the end |

mod clocks;
mod disks;
mod ledger;
mod live_leaders;
mod nemesis;
mod operations;
mod placements;
mod restarts;
mod topics;
mod verify;
mod workload;

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::time::Duration;

use tailwater_metadata::NO_LEADER;
use tailwater_shards::Counter;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sim::DiskBackup;

pub use self::disks::DiskFault;
use self::ledger::Ledger;
pub use self::nemesis::Theme;
use self::placements::PlacementSchedule;
use self::topics::{CACHED, PLAIN, Tp};
use super::fixture::panic_message;
use super::{CLUSTER_PORT, ClusterSpec, Election, SimCluster, WAIT_MAX};
use crate::choices::Rng;
use crate::encryption::master_keys;
use crate::{Features, SimBucket, TieringStats, check_disk_is_encrypted};

/// The number of operations that must succeed in each history.
const OPERATIONS_MIN: u64 = 100;

/// Statistics of one history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HistoryStats {
    /// The number of client operations that succeeded.
    pub operations: u64,
    /// The number of injected faults.
    pub faults: u64,
    /// The number of times that a partition's leader changed.
    pub leader_changes: u64,
    /// The number of moves that the balancer started.
    pub balancer_moves: u64,
    /// The number of times that a partition moved to another shard of a node.
    pub shard_moves: u64,
    /// The virtual time taken.
    pub elapsed: Duration,
    /// Tiered storage statistics.
    pub tiering: TieringStats,
    /// A hash of the simulator's event trace.
    pub trace: u64,
}

/// Runs the history of `seed`, optionally with a deliberate bug.
///
/// # Errors
/// The report of the first violation: a line with the seed and the property, then the events and
/// all replicas.
pub fn run_history(
    seed: u64,
    features: Features,
    mutant: Option<Mutant>,
) -> Result<HistoryStats, String> {
    run_with(seed, features, mutant, Run::inject_faults)
}

/// Like [`run_history`], with `fault` as the only fault.
///
/// # Errors
/// The report of the first violation.
pub fn run_full_disk_history(
    seed: u64,
    features: Features,
    fault: DiskFault,
    mutant: Option<Mutant>,
) -> Result<HistoryStats, String> {
    run_with(seed, features, mutant, |run| run.inject_disk_fault(fault))
}

/// Like [`run_history`], with only a few faults of one theme.
///
/// # Errors
/// The report of the first violation.
pub fn run_themed_history(
    seed: u64,
    features: Features,
    theme: Theme,
    mutant: Option<Mutant>,
) -> Result<HistoryStats, String> {
    run_with(seed, features, mutant, |run| run.inject_theme(theme))
}

/// Runs a history. `inject_faults` repairs its faults in the end, and returns their number.
fn run_with(
    seed: u64,
    features: Features,
    mutant: Option<Mutant>,
    inject_faults: impl FnOnce(&mut Run) -> u64,
) -> Result<HistoryStats, String> {
    mutant::set(mutant);
    let run = || Run::new(seed, features).run(inject_faults);
    let result = catch_unwind(AssertUnwindSafe(run));
    mutant::set(None);
    result.map_err(|payload| panic_message(&*payload))
}

/// Returns whether only an unclean election can give a partition a leader.
fn has_no_candidate(cluster: &SimCluster, tp: Tp) -> bool {
    cluster.partition_state(tp.0, tp.1).is_some_and(|state| {
        state.isr.is_empty() && state.elr.is_empty() && state.last_known_leader == NO_LEADER
    })
}

/// A history in progress.
struct Run {
    cluster: SimCluster,
    features: Features,
    rng: Rng,
    ledger: Rc<RefCell<Ledger>>,
    /// The node whose disk was corrupted or wiped.
    damaged: Option<i32>,
    /// The node whose clock is far off at times.
    skewed: Option<i32>,
    /// An earlier copy of all disks, if one was made.
    snapshots: Vec<DiskBackup>,
    /// Present while the history moves partitions between shards.
    placements: Option<PlacementSchedule>,
}

impl Run {
    fn new(seed: u64, features: Features) -> Self {
        let mut rng = Rng::new(seed);
        let nodes = rng.pick(&[3, 3, 4, 4, 5]);
        let spec = ClusterSpec {
            shards: (0..nodes).map(|_| rng.pick(&[1, 1, 2, 3])).collect(),
            voters: if nodes == 5 { rng.pick(&[3, 5]) } else { 3 },
            racks: rng.pick(&[&[][..], &["a", "b", "c"]]).to_vec(),
            ..ClusterSpec::new(nodes)
        };
        let mut spec = spec
            .with("log.retention.check.interval.ms", "1000")
            .with("replica.lag.time.max.ms", rng.pick(&["1000", "30000"]));
        if features.is_balanced {
            // Most faults outlast these times, so the next ones hit repairs in progress.
            spec = spec
                .with("balancer.mode", rng.pick(&["repair", "full"]))
                .with("balancer.interval.ms", "100")
                .with("balancer.cooldown.ms", rng.pick(&["100", "1000"]))
                .with("balancer.dead.broker.timeout.ms", rng.pick(&["0", "500"]))
                .with("balancer.throttled.rate", rng.pick(&["200000", "50000000"]));
        }
        if features.is_diskless {
            let selector = "org.apache.kafka.common.replica.RackAwareReplicaSelector";
            spec = spec.with("replica.selector.class", selector);
        }
        let mut placements = PlacementSchedule::of_seed(seed);
        if placements.is_some() {
            spec = spec.with("log.shard.width", "0");
        }
        let mut cluster = SimCluster::new(seed, spec);
        for node in cluster.node_ids() {
            cluster
                .machine(node)
                .faults()
                .volume_limits(crate::runner::volume_limits(seed));
            cluster.config_mut(node).staging_dir = rng.one_in(3).then(|| "staging".into());
            cluster.config_mut(node).encryption = features.is_encrypted.then(master_keys);
        }
        if let Some(placements) = &mut placements {
            placements.configure(&mut cluster);
        }
        if rng.one_in(2) {
            cluster.use_host_names(CLUSTER_PORT);
        }
        if features.is_tiered {
            cluster.use_bucket(&SimBucket::new(features.is_encrypted));
        }
        if features.is_diskless {
            // With late uploads, a partition's records span the journals of several leaders.
            let roll_ms = rng.pick(&[300, 3_000]);
            for node in cluster.node_ids() {
                let remote = cluster.config_mut(node).remote.as_mut();
                remote.expect("a diskless history is tiered").roll_ms = roll_ms;
            }
        }
        Self {
            features,
            cluster,
            rng,
            ledger: Rc::default(),
            damaged: None,
            skewed: None,
            snapshots: Vec::new(),
            placements,
        }
    }

    fn run(mut self, inject_faults: impl FnOnce(&mut Self) -> u64) -> HistoryStats {
        self.cluster.start_all();
        self.cluster.wait_until_ready();
        topics::create(&mut self.cluster, &mut self.rng, self.features);
        self.cluster.watch_leaderships(PLAIN.0);
        workload::spawn_all(
            &mut self.cluster,
            &mut self.rng,
            &self.ledger,
            self.features,
        );
        let ledger = Rc::clone(&self.ledger);
        if !self.wait(WAIT_MAX, |_| ledger.borrow().operations >= OPERATIONS_MIN) {
            self.cluster.fail(&format!(
                "liveness: too few operations without faults: {:#?}",
                ledger.borrow().running
            ));
        }
        let faults = inject_faults(&mut self);
        self.cluster.note("the faults have ended");
        self.check_disks_are_encrypted();
        self.check_all_partitions_become_writable(None);
        self.wait_until_recovered();
        ledger.borrow_mut().is_ending = true;
        if !self.wait_restarting(|_| ledger.borrow().running.is_empty()) {
            self.cluster.fail(&format!(
                "liveness: clients still fail after the faults: {:#?}",
                ledger.borrow().running
            ));
        }
        self.finish_moves();
        self.check_healthy_means_readable();
        self.scrub_damaged_node();
        if let Err(violation) = verify::verify(&mut self.cluster, &ledger.borrow()) {
            self.cluster.fail(&violation);
        }
        self.check_disks_are_encrypted();
        let tiering = TieringStats::of(self.cluster.nodes.iter().flat_map(|node| &node.counters));
        if let Err(violation) = tiering.check_no_conflict() {
            self.cluster.fail(&violation);
        }
        self.cluster.wait_for_clean_bucket();
        let moves_of = |node| self.cluster.counter(node, Counter::BalancerMovesStarted);
        let shard_moves_of = |node| self.cluster.counter(node, Counter::PartitionMoves);
        let stats = HistoryStats {
            shard_moves: self.cluster.node_ids().map(shard_moves_of).sum(),
            balancer_moves: self.cluster.node_ids().map(moves_of).sum(),
            tiering,
            operations: ledger.borrow().operations,
            faults,
            leader_changes: self.cluster.monitor.leader_changes,
            elapsed: self.cluster.elapsed(),
            trace: self.cluster.sim.trace_hash(),
        };
        if stats.leader_changes == 0 {
            self.cluster.fail("the history has no leader change");
        }
        self.check_restore_drill();
        stats
    }

    /// Stops changing placements, and requires that all partitions then reach their shards.
    fn finish_moves(&mut self) {
        self.placements = None;
        if !self.wait_restarting(SimCluster::are_partitions_placed) {
            self.cluster
                .fail("liveness: partitions do not reach their shards after the faults");
        }
    }

    fn check_disks_are_encrypted(&self) {
        for node in self
            .cluster
            .node_ids()
            .filter(|_| self.features.is_encrypted)
        {
            if let Err(violation) = check_disk_is_encrypted(self.cluster.machine(node)) {
                self.cluster.fail(&format!("{violation} on node {node}"));
            }
        }
    }

    /// Runs until `is_done`, for at most `limit`. Fails as soon as a client finds a violation.
    fn wait(&mut self, limit: Duration, mut is_done: impl FnMut(&SimCluster) -> bool) -> bool {
        let ledger = &self.ledger;
        let placements = &mut self.placements;
        let done = self.cluster.try_wait_until(limit, |cluster| {
            if let Some(placements) = placements {
                placements.poll(cluster);
            }
            ledger.borrow().violation.is_some() || is_done(cluster)
        });
        if let Some(violation) = &ledger.borrow().violation {
            self.cluster.fail(violation);
        }
        done
    }

    /// Runs until `is_done` with all nodes running, for at most [`WAIT_MAX`]. Restarts nodes that
    /// exit, as an operator would, and replaces a corrupt disk that keeps its node from running.
    fn wait_restarting(&mut self, mut is_done: impl FnMut(&SimCluster) -> bool) -> bool {
        let end = self.cluster.elapsed() + WAIT_MAX;
        let stopped =
            |cluster: &SimCluster| cluster.node_ids().find(|node| !cluster.is_running(*node));
        let mut failures = 0;
        while self.wait(end.saturating_sub(self.cluster.elapsed()), |cluster| {
            stopped(cluster).is_some() || is_done(cluster)
        }) {
            let Some(node) = stopped(&self.cluster) else {
                return true;
            };
            if let Some(failure) = self.cluster.failure(node) {
                self.cluster.note(format!("node {node} failed: {failure}"));
                failures += 1;
                if failures > 5 {
                    return false;
                }
                if failures > 1 && self.damaged == Some(node) {
                    self.cluster.wipe(node);
                }
            }
            self.cluster.start(node);
        }
        false
    }

    fn wait_until_recovered(&mut self) {
        let is_stable = |cluster: &SimCluster| {
            cluster
                .node_ids()
                .all(|node| !cluster.node(node).is_stopping)
                && cluster.is_in_sync()
        };
        // A lost disk and crashes of all other replicas leave no replica that is known to have the
        // cached records.
        let is_damaged = self.damaged.is_some();
        let needs_election = |cluster: &SimCluster| {
            is_damaged && has_no_candidate(cluster, CACHED) && cluster.are_all_ready()
        };
        while self.wait_restarting(|cluster| is_stable(cluster) || needs_election(cluster)) {
            if is_stable(&self.cluster) {
                return;
            }
            self.cluster.elect(CACHED.0, CACHED.1, Election::Unclean);
            self.cluster.wait_for_leader(CACHED.0, CACHED.1, &[]);
        }
        self.cluster
            .fail("liveness: the ISRs are not full after the faults");
    }

    /// Reads all replicas of the damaged node, so that it finds corruption in records that nobody
    /// has read.
    fn scrub_damaged_node(&mut self) {
        let Some(node) = self.damaged else { return };
        self.wait_until_recovered();
        for replica in self.cluster.replicas(node) {
            if let Err(error) = self
                .cluster
                .read_replica(node, &replica.topic, replica.partition)
            {
                self.cluster.note(format!("cannot read {replica}: {error}"));
                // The node repeats a failed read before it gives up the replica.
                self.wait(Duration::from_secs(1), |_| false);
            }
        }
        self.wait_until_recovered();
    }
}
