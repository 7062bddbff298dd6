//! The mover, a task on shard 0 that makes the shard table follow the placements in the metadata.
//!
//! It moves one batch of partitions at a time, all of one topic and from one *source* shard to one
//! *target* shard. [`move_batch`] has the steps. A partition whose move is abandoned stays where it
//! is and keeps working, and the mover tries again later.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select;
use tailwater_backoff::Backoff;
use tailwater_metadata::{MetadataImage, Topic};
use tailwater_shards::sync::{Notify, Permit, Semaphore};
use tailwater_shards::{Counter, Instant, ShardId, YieldBudget, count_many, now, spawn, timeout};
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use super::ShardTable;
use super::history::MoveHistory;
use crate::broker::BrokerShard;
use crate::cross_shard::{CallKind, ShardStopped};

/// The most partitions that are paused together. They share their fsyncs, so a larger batch takes
/// less time in total but pauses each partition for longer.
const BATCH_PARTITIONS_MAX: usize = 64;
/// The longest wait for the produces that were routed before a pause.
const PAUSE_TIMEOUT: Duration = Duration::from_millis(500);
/// The longest time for which produces wait for the target's checkpoint. After that, as on a full
/// disk, the target rejects them with a retriable error until the checkpoint is durable.
const CHECKPOINT_WAIT_MAX: Duration = Duration::from_secs(1);
/// The limits on the delay before abandoned moves are tried again.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// The mover's state. Only shard 0 uses it.
pub(crate) struct Mover {
    /// The topics that may have misplaced partitions.
    unchecked: RefCell<BTreeSet<Uuid>>,
    /// Notified when topics are added to `unchecked`.
    has_work: Notify,
    /// Has one permit, which metadata updates and moves hold while they change the shard table. All
    /// shards therefore have the same metadata while a partition is between two of them.
    table_lock: Semaphore,
    /// Has one permit, which the mover holds for each batch.
    move_lock: Semaphore,
    pub(crate) history: MoveHistory,
}

/// Partitions of one topic that move from one shard to another.
struct MoveBatch {
    source: ShardId,
    target: ShardId,
    tps: Vec<TopicPartition>,
}

impl Mover {
    pub(crate) fn new() -> Self {
        Self {
            unchecked: RefCell::default(),
            has_work: Notify::new(),
            table_lock: Semaphore::new(1),
            move_lock: Semaphore::new(1),
            history: MoveHistory::default(),
        }
    }

    /// Starts the mover, unless the broker's partitions can never move.
    pub(crate) fn start(broker: &Rc<BrokerShard>) {
        if broker.shard == ShardId(0) && broker.has_mover() {
            spawn("partition mover", Box::pin(run(Rc::clone(broker)))).detach();
        }
    }

    /// Waits for the move in progress. No other begins while the permit is held.
    pub(crate) async fn lock_moves(&self) -> Permit {
        self.move_lock.acquire(1).await
    }

    /// Waits until no other task is changing the shard table. None does while the permit is held.
    pub(crate) async fn lock_table(&self) -> Permit {
        self.table_lock.acquire(1).await
    }
}

impl BrokerShard {
    /// Returns whether open partitions can move. They cannot if clients know each shard as a
    /// broker.
    fn has_mover(&self) -> bool {
        self.shards > 1 && !self.nodes.are_shards()
    }

    /// Makes the mover check these topics for misplaced partitions. Must be called on shard 0.
    pub(crate) fn check_placements(&self, topics: impl IntoIterator<Item = Uuid>) {
        if self.has_mover() {
            self.mover.unchecked.borrow_mut().extend(topics);
            self.mover.has_work.notify_one();
        }
    }

    /// Builds a cluster node's shard table from its first metadata, and gives it to all shards.
    /// Must be called on shard 0, before the metadata is published.
    ///
    /// Recovery did not know the metadata, and has left each log on the shard that had it last.
    /// That is the right shard unless the shard count has changed. The mover corrects the others
    /// later, except for pinned topics, whose logs can move only now, before they are opened.
    pub(crate) async fn place_recovered_logs(self: &Rc<Self>, image: &MetadataImage) {
        // Find the shard that has each recovered log.
        let list = async |broker: &Rc<BrokerShard>| broker.storage.recovered_logs();
        let mut recovered = BTreeMap::new();
        for (shard, tps) in (0..).map(ShardId).zip(self.broadcast(list).await) {
            recovered.extend(tps.into_iter().flatten().map(|tp| (tp, shard)));
        }

        // A partition without a log goes where the metadata places it.
        let slots = image.slots(self.log_shards);
        let mut table = ShardTable::default();
        let mut work = YieldBudget::default();
        for topic in image.topics() {
            table.add_partitions(topic, |partition| {
                let found = recovered.get(&TopicPartition::new(topic.id, partition));
                let placed = || topic.placed_shard(partition, slots, self.log_shards);
                found.copied().unwrap_or_else(placed)
            });
            work.spend(topic.states.len()).await;
        }

        let install = async move |broker: &Rc<BrokerShard>| broker.router.set_table(table);
        self.broadcast(install).await;

        // Move the logs of pinned topics. A log that cannot move still works where it is.
        for topic in image.topics().filter(|topic| topic.is_pinned()) {
            for batch in self.plan_moves(topic, slots) {
                let _ = Box::pin(move_batch(self, topic, batch)).await;
            }
        }
    }

    /// Returns the moves that the open partitions of the topic `id` need.
    fn plan_moves_by_id(&self, id: Uuid) -> VecDeque<MoveBatch> {
        let image = self.image();
        let Some(topic) = image.topic_by_id(id).filter(|topic| !topic.is_pinned()) else {
            return VecDeque::new();
        };
        self.plan_moves(topic, image.slots(self.log_shards)).into()
    }

    /// Returns the moves that would put the partitions of `topic` where the metadata places them.
    ///
    /// Leaders and followers get separate batches. A moving leader waits for its followers, and a
    /// moving follower does not fetch, so two nodes with mixed batches would wait for each other.
    fn plan_moves(&self, topic: &Topic, slots: u16) -> Vec<MoveBatch> {
        // Group the misplaced partitions by source and target.
        let mut by_route: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let table = self.router.table();
        for (partition, &source) in (0..).zip(table.owners_of(topic.id)) {
            let target = topic.placed_shard(partition, slots, self.log_shards);
            if source != target {
                let leader = topic.state(partition).map(|state| state.leader);
                let is_leader = leader == Some(self.broker_id());
                let tps = by_route.entry((source, target, is_leader)).or_default();
                tps.push(TopicPartition::new(topic.id, partition));
            }
        }

        let mut batches = Vec::new();
        for ((source, target, _), tps) in by_route {
            for tps in tps.chunks(BATCH_PARTITIONS_MAX) {
                batches.push(MoveBatch {
                    source,
                    target,
                    tps: tps.to_vec(),
                });
            }
        }
        batches
    }
}

/// Moves misplaced partitions until the broker stops. The topics take turns, with one batch each,
/// so that a large topic does not hold up the others.
async fn run(broker: Rc<BrokerShard>) {
    let mover = &broker.mover;
    let mut planned = BTreeMap::<Uuid, VecDeque<MoveBatch>>::new();
    let mut retries = Retries::new();
    let mut work = YieldBudget::default();

    while !broker.is_stopping() {
        // Plan the moves of the topics that have changed, or whose retry is due.
        let mut unchecked = mover.unchecked.take();
        unchecked.extend(retries.take_due(|id| !planned.contains_key(id)));
        for id in unchecked {
            planned.insert(id, broker.plan_moves_by_id(id));
            work.spend(1).await;
        }

        for (&id, batches) in &mut planned {
            let Some(batch) = batches.pop_front() else {
                continue;
            };
            match Box::pin(move_planned(&broker, id, batch)).await {
                Ok(true) => {}
                Ok(false) => retries.add(id),
                Err(ShardStopped) => return,
            }
            work.spend(1).await;
        }
        planned.retain(|_, batches| !batches.is_empty());

        // Wait for new placements. If a move was abandoned, wait only until its retry is due.
        if planned.is_empty() && mover.unchecked.borrow().is_empty() && !broker.is_stopping() {
            let has_work = pin!(mover.has_work.notified());
            let stopping = pin!(broker.stopping.notified());
            let woken = select(has_work, stopping);
            match retries.time_until_due() {
                Some(wait) => _ = timeout(wait, woken).await,
                None => {
                    retries = Retries::new();
                    woken.await;
                }
            }
        }
    }
}

/// The topics with abandoned moves. They are retried together, after a delay that grows.
struct Retries {
    topics: BTreeSet<Uuid>,
    due_at: Instant,
    backoff: Backoff,
}

impl Retries {
    fn new() -> Self {
        Self {
            topics: BTreeSet::new(),
            due_at: now(),
            backoff: RETRY_BACKOFF,
        }
    }

    fn add(&mut self, id: Uuid) {
        if self.due_at <= now() {
            self.due_at = now() + self.backoff.next_delay();
        }
        self.topics.insert(id);
    }

    /// Removes and returns the topics that satisfy `is_idle`, if the delay has passed.
    fn take_due(&mut self, is_idle: impl Fn(&Uuid) -> bool) -> Vec<Uuid> {
        if now() < self.due_at {
            return Vec::new();
        }
        self.topics.extract_if(.., is_idle).collect()
    }

    /// Returns `None` if there is nothing to retry.
    fn time_until_due(&self) -> Option<Duration> {
        let wait = self.due_at - now().min(self.due_at);
        (!self.topics.is_empty()).then_some(wait)
    }
}

/// Moves a batch of the topic `id`, unless it is outdated. Returns false if it must be retried.
async fn move_planned(
    broker: &Rc<BrokerShard>,
    id: Uuid,
    batch: MoveBatch,
) -> Result<bool, ShardStopped> {
    let _lock = broker.mover.lock_moves().await;

    // A topic that has been placed again gets a new plan.
    let image = broker.image();
    let is_outdated = broker.mover.unchecked.borrow().contains(&id);
    let Some(topic) = image.topic_by_id(id).filter(|_| !is_outdated) else {
        return Ok(true);
    };

    let wanted = batch.tps.len();
    let moved = move_batch(broker, topic, batch).await?;
    count_many(Counter::PartitionMoves, moved as u64);
    count_many(Counter::PartitionMovesPostponed, (wanted - moved) as u64);
    Ok(moved == wanted)
}

/// Moves a batch of partitions, and returns how many of them have moved.
async fn move_batch(
    broker: &Rc<BrokerShard>,
    topic: &Topic,
    batch: MoveBatch,
) -> Result<usize, ShardStopped> {
    let MoveBatch {
        source,
        target,
        tps,
    } = batch;
    let reason = broker.mover.history.reason(topic);

    // Do the slow work first, and leave out the partitions that cannot move now.
    let prepare = async move |broker: &Rc<BrokerShard>| broker.prepare_move(tps).await;
    let tps = broker.invoke_on(source, CallKind::Control, prepare).await?;
    if tps.is_empty() {
        return Ok(0);
    }

    // From here on, produces wait. They must resume whatever becomes of the move.
    let paused_at = now();
    let switched = pause_and_switch(broker, source, target, tps).await;
    let partitions = match switched {
        Ok(partitions) if !partitions.is_empty() => partitions,
        Ok(_) => {
            resume(broker, paused_at).await;
            return Ok(0);
        }
        Err(stopped) => {
            resume(broker, paused_at).await;
            return Err(stopped);
        }
    };
    let moved = partitions.len();

    // Wait for the target's checkpoint, but do not hold the produces for long.
    let store = async |broker: &Rc<BrokerShard>| broker.store_adopted_partitions().await.is_ok();
    let mut storing = pin!(broker.submit_to(target, CallKind::Control, store).await);
    let stored_in_time = timeout(CHECKPOINT_WAIT_MAX, &mut storing).await;
    let pause = resume(broker, paused_at).await;

    // The checkpoint fails only when the target shuts down.
    let is_stored = match stored_in_time {
        Ok(is_stored) => is_stored?,
        Err(_) => storing.await?,
    };
    if !is_stored {
        return Err(ShardStopped);
    }

    tracing::info!(
        target: tailwater_coordinator::state_log::STATE_TARGET,
        topic = &*topic.name,
        partitions = moved,
        from_shard = source.0,
        to_shard = target.0,
        pause_us = pause.as_micros(),
        cause = reason,
        "moved partitions to another shard"
    );
    let history = &broker.mover.history;
    history.record(topic, partitions, source, target, pause, reason);

    forget_on_source(broker, source, target).await?;
    Ok(moved)
}

/// Makes the source forget the logs that the target has stored.
async fn forget_on_source(
    broker: &Rc<BrokerShard>,
    source: ShardId,
    target: ShardId,
) -> Result<(), ShardStopped> {
    // The target's WAL must show the move too, so that recovery notices a lost checkpoint.
    let sync = async |broker: &Rc<BrokerShard>| broker.storage.sync_wal().await;
    let synced = broker.invoke_on(target, CallKind::Control, sync).await?;
    synced.map_err(|_| ShardStopped)?;

    let forget = async |broker: &Rc<BrokerShard>| broker.storage.forget_released_logs().await;
    let forgotten = broker.invoke_on(source, CallKind::Control, forget).await?;
    forgotten.map_err(|_| ShardStopped)
}

/// Pauses the partitions, and gives those that become ready to the target. Returns their indexes,
/// of which there are none if the move was abandoned.
async fn pause_and_switch(
    broker: &Rc<BrokerShard>,
    source: ShardId,
    target: ShardId,
    tps: Vec<TopicPartition>,
) -> Result<Vec<i32>, ShardStopped> {
    // Each shard sends its produces to the source in order. When the source has replied to a later
    // message, it has therefore received them all.
    let paused = Arc::new(tps.iter().copied().collect());
    let pause = async move |broker: &Rc<BrokerShard>| {
        let sent = timeout(PAUSE_TIMEOUT, broker.router.pause(paused)).await;
        let received = broker.invoke_on(source, CallKind::Control, async |_| ());
        sent.is_ok() && received.await.is_ok()
    };
    for is_paused in broker.broadcast(pause).await {
        if !is_paused? {
            return Ok(Vec::new());
        }
    }

    // Wait until the source has committed and flushed all their records.
    let freeze = async move |broker: &Rc<BrokerShard>| {
        broker.freeze_for_move(&tps).await;
        tps
    };
    let tps = broker.invoke_on(source, CallKind::Control, freeze).await?;

    // The switch does no I/O, so it delays a metadata update only by a few messages.
    let _lock = broker.mover.lock_table().await;
    let release = async move |broker: &Rc<BrokerShard>| broker.release_partitions(&tps);
    let transfers = broker.invoke_on(source, CallKind::Control, release).await?;
    let Some(topic) = transfers.first().map(|transfer| transfer.tp.topic) else {
        return Ok(Vec::new());
    };

    // Build the table in which the target owns the released partitions.
    let partitions: Vec<i32> = transfers
        .iter()
        .map(|transfer| transfer.tp.partition)
        .collect();
    let mut table = broker.router.table().clone();
    table.reassign(topic, &partitions, target);

    // The target must have the partitions before any other shard sends requests for them.
    let target_table = table.clone();
    let adopt = async move |broker: &Rc<BrokerShard>| {
        broker.switch_table(target_table);
        broker.adopt_partitions(transfers);
    };
    broker.invoke_on(target, CallKind::Control, adopt).await?;

    let switch = async move |broker: &Rc<BrokerShard>| broker.switch_table(table);
    broker.broadcast(switch).await;
    Ok(partitions)
}

/// Lets the waiting produces continue on all shards. Records the pause, and returns its length.
async fn resume(broker: &BrokerShard, paused_at: Instant) -> Duration {
    let resume = async |broker: &Rc<BrokerShard>| broker.router.resume();
    broker.broadcast(resume).await;

    let pause = paused_at.elapsed();
    broker.mover.history.record_pause(pause);
    pause
}
