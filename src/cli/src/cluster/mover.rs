//! Plans reassignments, and runs them in throttled batches, for `cluster rebalance` and `cluster
//! decommission`.
//!
//! A *move* is the reassignment of one partition. [`Moves::plan`] asks the planner in
//! `tailwater_metadata` for the replicas that reach a *goal*, such as draining a broker of its
//! replicas. [`Moves::run`] then takes one batch of moves at a time: it sets the replication
//! throttle, starts the reassignments and polls until they are complete. At the end it removes the
//! throttle and elects the preferred leaders.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytesize::ByteSize;
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::json;
use signal_hook::consts::{SIGINT, SIGTERM};
use tailwater_client::{Partition, Reassignment, TopicPartition, block_on};
use tailwater_metadata::planner::{Goal, LoadGoal};
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::table::{Column, Row};
use tailwater_terminal::{counted, notice};

use super::planner_input::PlannerInput;
use super::snapshot::{self, Snapshot, without};
use super::throttle::{Throttle, adjust_rates};

/// The most partitions that move at a time. This limits the extra disk space, and the size of the
/// throttle's lists.
const BATCH_PARTITIONS_MAX: usize = 200;
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long a broker's metadata may take to show a change.
pub(super) const METADATA_DELAY_MAX: Duration = Duration::from_secs(15);
/// How long a running broker's metadata normally takes, at most, to show a change.
const SETTLING_TIME: Duration = Duration::from_secs(2);
/// How often progress is printed if there is no terminal for the progress bar.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

pub(super) const COLUMNS: [Column; 5] = [
    Column("topic", "topic name"),
    Column("partition", "partition number"),
    Column("replicas", "broker IDs of the current replicas"),
    Column(
        "new_replicas",
        "broker IDs of the planned replicas; the first is the preferred leader",
    ),
    Column("copy_bytes", "amount of data to copy"),
];

/// The `--throttle` option.
#[derive(Debug, Clone, Copy, Args)]
pub(super) struct MoveOptions {
    /// Bytes per second that each broker may send and receive for the moves, or 0 for no limit
    #[arg(long, value_name = "SIZE", default_value = "50MiB")]
    throttle: ByteSize,
}

impl MoveOptions {
    /// Returns the goal of `--by-load`. Like the controller's balancer by default, it tolerates a
    /// difference of 10% of the mean load between two brokers.
    ///
    /// A partition that is written at more than half of the throttle is not copied, because the
    /// throttled copy might never catch up.
    pub(super) fn load_goal(self) -> Goal<'static> {
        Goal::Load(LoadGoal {
            tolerance: 0.1,
            steps_max: usize::MAX,
            in_bytes_per_s_max: match self.throttle {
                ByteSize(0) => f64::INFINITY,
                ByteSize(rate) => rate as f64 / 2.0,
            },
        })
    }
}

/// The reassignment of one partition.
pub(super) struct Move {
    pub(super) partition: TopicPartition,
    pub(super) from: Vec<i32>,
    to: Vec<i32>,
    /// The size of one replica.
    size_bytes: u64,
    /// Whether the same reassignment was already in progress.
    is_ongoing: bool,
}

impl Move {
    pub(super) fn added(&self) -> Vec<i32> {
        without(&self.to, &self.from)
    }

    fn copy_bytes(&self) -> u64 {
        self.size_bytes.saturating_mul(self.added().len() as u64)
    }
}

/// A plan: reassignments, followed by preferred leader elections.
pub(super) struct Moves {
    /// Ongoing reassignments come first.
    moves: Vec<Move>,
    /// The partitions that need an election to get their preferred leader.
    elections: Vec<TopicPartition>,
    throttle: Throttle,
}

impl Moves {
    /// Plans the moves for `goal`. The plan starts from the state in which the ongoing
    /// reassignments end, so a repeated command continues where the previous one stopped.
    pub(super) fn plan(
        client: &mut BlockingClient,
        snapshot: &Snapshot,
        goal: Goal<'_>,
    ) -> anyhow::Result<Self> {
        let input = PlannerInput::read(client, snapshot, goal)?;
        let changed = input.plan(goal)?;

        let mut moves = Vec::new();
        let mut elections = Vec::new();
        for (name, partition) in snapshot.partitions() {
            let current = &input.partitions[&name];
            let to = changed.get(&name).unwrap_or(&current.replicas);
            let ongoing = snapshot.reassignments.get(&name);
            let is_moved = ongoing.is_some() || changed.contains_key(&name);

            // Elect the preferred leader unless it leads already or is in maintenance. Draining a
            // broker leaves the leaders of unmoved partitions alone.
            let needs_election = to.first().is_some_and(|preferred| {
                partition.leader != Some(*preferred) && !input.in_maintenance.contains(preferred)
            });
            if needs_election && (is_moved || !matches!(goal, Goal::Drain(_))) {
                elections.push(name.clone());
            }

            if is_moved {
                let movement = Move {
                    from: match ongoing {
                        Some(ongoing) => without(&ongoing.replicas, &ongoing.adding),
                        None => partition.replicas.clone(),
                    },
                    to: to.clone(),
                    size_bytes: current.load.size_bytes as u64,
                    is_ongoing: !changed.contains_key(&name),
                    partition: name,
                };
                check_can_be_copied(&movement, partition)?;
                moves.push(movement);
            }
        }

        // Put the partitions that are already being reassigned first (`false` sorts first).
        moves.sort_by_key(|movement| !snapshot.reassignments.contains_key(&movement.partition));
        Ok(Self {
            moves,
            elections,
            throttle: Throttle::find(client, &snapshot.cluster)?,
        })
    }

    /// Returns one row of [`COLUMNS`] per move.
    pub(super) fn rows(&self) -> Vec<Row> {
        let row = |movement: &Move| {
            vec![
                json!(&*movement.partition.topic),
                json!(movement.partition.partition),
                json!(movement.from),
                json!(movement.to),
                json!(movement.copy_bytes()),
            ]
        };
        self.moves.iter().map(row).collect()
    }

    fn copy_bytes(&self) -> u64 {
        let each = self.moves.iter().map(Move::copy_bytes);
        each.fold(0, u64::saturating_add)
    }

    /// Describes what [`Self::run`] does.
    pub(super) fn steps(&self, options: MoveOptions) -> Vec<String> {
        let mut steps = Vec::new();
        if !self.moves.is_empty() {
            let copies = self.moves.iter().map(|movement| movement.added().len());
            let rate = match options.throttle {
                ByteSize(0) => "without a throttle".to_owned(),
                rate => format!("at up to {rate}/s per broker"),
            };
            steps.push(format!(
                "reassign {}, copying {} ({}) {rate}",
                counted(self.moves.len(), "partition"),
                counted(copies.sum::<usize>(), "replica"),
                ByteSize(self.copy_bytes()),
            ));
        }
        if self.throttle.is_set() {
            steps.push("remove the throttle of an earlier reassignment".to_owned());
        }
        if !self.elections.is_empty() {
            let partitions = counted(self.elections.len(), "partition");
            steps.push(format!("elect the preferred leader of {partitions}"));
        }
        steps
    }

    /// Runs the plan.
    ///
    /// After an error or a signal, this cancels the unfinished moves that it started, which would
    /// otherwise continue without a throttle. A signal then terminates the process.
    pub(super) fn run(
        mut self,
        client: &mut BlockingClient,
        options: MoveOptions,
    ) -> anyhow::Result<()> {
        let signals = Signals::register()?;
        let mut progress = Progress::new(self.moves.len(), self.copy_bytes())?;

        // A throttle of 0 means no limit, so remove any throttle that an earlier run has left
        // behind.
        if options.throttle == ByteSize(0) {
            self.throttle.remove(client)?;
        }

        // Run one batch at a time. At the first failure, cancel the rest of that batch and stop.
        let mut outcome = Ok(());
        for batch in self.moves.chunks(BATCH_PARTITIONS_MAX) {
            outcome = start_batch(client, batch, &mut self.throttle, options)
                .and_then(|()| wait_for(client, batch, &mut progress, &signals));
            if outcome.is_err() {
                progress.bar.finish_and_clear();
                if let Err(error) = block_on(client.reassign(&targets(batch, |_| None))) {
                    notice!("warning: cannot cancel the unfinished moves: {error}");
                }
                break;
            }
        }

        progress.bar.finish_and_clear();
        if let Err(error) = self.throttle.remove(client) {
            notice!("warning: the throttle is still set: {error}");
            outcome = outcome.and(Err(error.into()));
        }

        // Now that the throttle is removed, let a deferred signal or the error take effect.
        let stopped = format!(
            "stopped after {} of {}; run the command again to continue",
            progress.moved,
            counted(self.moves.len(), "partition")
        );
        if let Some(signal) = signals.restore() {
            notice!("{stopped}");
            signal_hook::low_level::emulate_default_handler(signal)?;
        }
        outcome.context(stopped)?;
        elect(client, &self.elections)
    }
}

/// Takes the next step towards `goal` without waiting for it, and returns the number of partitions
/// that are known to need a move. A caller repeats this until it returns 0.
///
/// A step starts a batch of moves, or removes the throttle and elects leaders after the last one.
/// All progress is in the cluster, so another process can take the next step. `throttle` is in
/// bytes per second and broker, or 0 for no limit.
///
/// # Errors
/// Fails if a request fails, or if the goal cannot be reached, such as for lack of brokers.
pub fn advance_moves(
    client: &mut BlockingClient,
    goal: Goal<'_>,
    throttle: ByteSize,
) -> anyhow::Result<usize> {
    // Let the current batch finish, unless it copies to a broker that is now to be drained.
    let earlier = Snapshot::read(client)?;
    let copies_to_drained = |ongoing: &Reassignment| match goal {
        Goal::Drain(drained) => ongoing.adding.iter().any(|id| drained.contains(id)),
        _ => false,
    };
    let ongoing = &earlier.reassignments;
    if !ongoing.is_empty() && !ongoing.values().any(copies_to_drained) {
        adjust_rates(client, throttle.as_u64())?;
        return Ok(ongoing.len());
    }

    // The metadata can still have the extra replicas of a reassignment that has just ended, and a
    // plan would keep them. So read the cluster again once it has settled.
    std::thread::sleep(SETTLING_TIME);
    let snapshot = Snapshot::read(client)?;
    let mut plan = Moves::plan(client, &snapshot, goal)?;

    if plan.moves.is_empty() {
        plan.throttle.remove(client)?;
        elect(client, &plan.elections)?;
    } else {
        let batch = &plan.moves[..plan.moves.len().min(BATCH_PARTITIONS_MAX)];
        start_batch(client, batch, &mut plan.throttle, MoveOptions { throttle })?;
    }
    Ok(plan.moves.len())
}

/// Throttles the moves of `batch` and starts their reassignments.
fn start_batch(
    client: &mut BlockingClient,
    batch: &[Move],
    throttle: &mut Throttle,
    options: MoveOptions,
) -> anyhow::Result<()> {
    if let ByteSize(rate @ 1..) = options.throttle {
        throttle.set(client, batch, rate)?;
    }
    block_on(client.reassign(&targets(batch, |movement| Some(&movement.to))))?;
    Ok(())
}

/// Rejects a move whose new replicas would have no leader to copy from.
fn check_can_be_copied(movement: &Move, partition: &Partition) -> anyhow::Result<()> {
    let TopicPartition {
        topic,
        partition: index,
    } = &movement.partition;
    anyhow::ensure!(
        partition.leader.is_some(),
        "{topic}-{index} is offline and cannot be moved: start one of the brokers {:?}, or delete \
         the topic",
        movement.from
    );
    Ok(())
}

/// Pairs each move that this run starts with its `target`: the new replicas, or `None` to cancel
/// the reassignment.
fn targets<'a>(
    batch: &'a [Move],
    target: impl Fn(&'a Move) -> Option<&'a [i32]>,
) -> Vec<(TopicPartition, Option<&'a [i32]>)> {
    let own = batch.iter().filter(|movement| !movement.is_ongoing);
    own.map(|movement| (movement.partition.clone(), target(movement)))
        .collect()
}

/// Elects the preferred leaders of `partitions`, and warns about the preferred leaders that cannot
/// lead yet.
pub(super) fn elect(
    client: &mut BlockingClient,
    partitions: &[TopicPartition],
) -> anyhow::Result<()> {
    let ineligible = block_on(client.elect_preferred_leaders(partitions))?;
    if ineligible > 0 {
        let partitions = counted(ineligible, "partition");
        notice!(
            "warning: the preferred leader of {partitions} is not in sync, and was not elected"
        );
    }
    Ok(())
}

/// Waits until every partition of `batch` has its new replicas, or has been deleted.
fn wait_for(
    client: &mut BlockingClient,
    batch: &[Move],
    progress: &mut Progress,
    signals: &Signals,
) -> anyhow::Result<()> {
    let mut pending: Vec<&Move> = batch.iter().collect();
    let mut last_consistent = Instant::now();
    loop {
        // A move is done when its reassignment has ended and the metadata shows the new replicas.
        let ongoing = block_on(client.reassignments())?;
        let topics: BTreeSet<&str> = pending
            .iter()
            .map(|movement| &*movement.partition.topic)
            .collect();
        let cluster = block_on(client.describe(Some(&Vec::from_iter(topics))))?;
        let states: BTreeMap<_, _> = snapshot::partitions(&cluster).collect();
        let is_done = |movement: &mut &Move| {
            let state = states.get(&movement.partition);
            !ongoing.contains_key(&movement.partition)
                && state.is_none_or(|state| state.replicas == movement.to)
        };
        for movement in pending.extract_if(.., is_done) {
            progress.moved += 1;
            progress.moved_bytes = progress.moved_bytes.saturating_add(movement.copy_bytes());
        }

        if pending.is_empty() {
            return Ok(());
        }

        // A reassignment that has ended without the planned replicas may only be waiting for the
        // metadata to catch up. If that lasts too long, another client has interfered.
        let mut names = pending.iter().map(|movement| &movement.partition);
        match names.find(|name| !ongoing.contains_key(*name)) {
            None => last_consistent = Instant::now(),
            Some(partition) => anyhow::ensure!(
                last_consistent.elapsed() < METADATA_DELAY_MAX,
                "the reassignment of {partition} was cancelled or replaced by another client"
            ),
        }

        progress.show(copied_bytes(client, &pending, &cluster));
        anyhow::ensure!(!signals.is_received(), "interrupted");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns how many bytes of `moves` have been copied. A broker that does not respond counts as
/// having copied nothing.
fn copied_bytes(
    client: &mut BlockingClient,
    moves: &[&Move],
    cluster: &tailwater_client::Cluster,
) -> u64 {
    let mut copied: u64 = 0;
    for &broker in cluster.brokers.keys() {
        let incoming = || {
            moves
                .iter()
                .filter(|movement| movement.added().contains(&broker))
        };
        let names: Vec<TopicPartition> = incoming()
            .map(|movement| movement.partition.clone())
            .collect();
        if names.is_empty() {
            continue;
        }

        let sizes = block_on(client.replica_sizes(broker, Some(&names))).unwrap_or_default();
        for movement in incoming() {
            let size = sizes
                .get(&movement.partition)
                .map_or(0, |size| *size.max(&0));
            copied = copied.saturating_add(size.unsigned_abs().min(movement.size_bytes));
        }
    }
    copied
}

/// The progress of a plan, shown as a bar on a terminal and as occasional lines otherwise.
struct Progress {
    bar: ProgressBar,
    total: usize,
    moved: usize,
    moved_bytes: u64,
    last_report: Instant,
}

impl Progress {
    fn new(total: usize, total_bytes: u64) -> anyhow::Result<Self> {
        let style =
            ProgressStyle::with_template("{wide_bar} {bytes}/{total_bytes}, {msg}, ETA {eta}")?;
        Ok(Self {
            bar: ProgressBar::new(total_bytes).with_style(style),
            total,
            moved: 0,
            moved_bytes: 0,
            last_report: Instant::now(),
        })
    }

    /// Shows the completed moves, plus `partial_bytes` for the moves in progress.
    fn show(&mut self, partial_bytes: u64) {
        let bytes = self.moved_bytes.saturating_add(partial_bytes);
        let message = format!("{} of {}", self.moved, counted(self.total, "partition"));
        if !std::io::stderr().is_terminal() && self.last_report.elapsed() >= REPORT_INTERVAL {
            notice!("moved {message}, copied {}", ByteSize(bytes));
            self.last_report = Instant::now();
        }
        self.bar.set_message(message);
        self.bar.set_position(bytes);
    }
}

/// Defers the first SIGINT or SIGTERM until the moves have been cleaned up. A second signal
/// terminates the process.
struct Signals {
    /// The number of the received signal, or 0.
    received: Arc<AtomicUsize>,
    /// Whether the next signal terminates the process at once.
    is_fatal: Arc<AtomicBool>,
}

impl Signals {
    fn register() -> std::io::Result<Self> {
        let received = Arc::default();
        let is_fatal = Arc::default();
        for signal in [SIGINT, SIGTERM] {
            // The handlers run in the order of their registration. At the first signal, `is_fatal`
            // is tested while it is still false, and then set. A second signal finds it set, and
            // terminates the process.
            signal_hook::flag::register_conditional_default(signal, Arc::clone(&is_fatal))?;
            signal_hook::flag::register(signal, Arc::clone(&is_fatal))?;
            let number = signal.unsigned_abs() as usize;
            signal_hook::flag::register_usize(signal, Arc::clone(&received), number)?;
        }
        Ok(Self { received, is_fatal })
    }

    fn is_received(&self) -> bool {
        self.received.load(Ordering::SeqCst) != 0
    }

    /// Stops deferring signals, and returns the signal that was received, if any.
    fn restore(self) -> Option<i32> {
        self.is_fatal.store(true, Ordering::SeqCst);
        let number = i32::try_from(self.received.load(Ordering::SeqCst));
        number.ok().filter(|number| *number != 0)
    }
}
