//! The state that all replicas on one shard of a cluster node share.
//!
//! The broker writes what it knows about the cluster into the [`ReplicaContext`]: the metadata
//! image, and which nodes are reachable. Replicas hand work back to the broker's tasks through the
//! context's [`PartitionQueue`]s. The context also runs the shard's single timer for ISR checks, on
//! a clock that stops while the shard is paused, so that a leader does not blame its followers for
//! its own pause.
//!
//! A follower *stalls* when it alone holds back the high watermark. It is removed from the ISR
//! after `replica.stall.time.max.ms`, the *stall limit*, which is separate from Kafka's
//! `replica.lag.time.max.ms`.

use std::cell::{Cell, OnceCell, Ref, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_metadata::{BrokerIds, BrokerRegistration, MetadataImage, NO_LEADER, PartitionState};
use tailwater_shards::sync::Notify;
use tailwater_shards::{Instant, now, poll_began, timeout};
use tailwater_storage::TopicPartition;

use crate::Lease;
use crate::isr::IsrTimeouts;
use crate::recent_max::RecentMax;

/// The shortest sleep of the ISR timer, which lets one wake-up serve many partitions.
const TIMER_SLEEP_MIN: Duration = Duration::from_millis(10);
/// The longest sleep of the ISR timer.
const TIMER_SLEEP_MAX: Duration = Duration::from_secs(1);
/// If the ISR timer wakes at least this late, the shard counts as having been paused.
const PAUSE_MIN: Duration = Duration::from_millis(10);

/// The batch size from which followers get more time than `replica.stall.time.max.ms`.
pub(crate) const LARGE_BATCH_BYTES: usize = 2 << 20;
/// The extra time per MiB of a large batch. It allows for a follower that receives and stores 50
/// MiB per second.
const TRANSFER_TIME_PER_MIB: Duration = Duration::from_millis(20);

/// The number of round trips that are added to the stall limit. A follower that joins the ISR must
/// connect and authenticate again.
const STALL_ROUND_TRIPS: u32 = 8;

/// Partitions that wait for one task. Each is listed once, so the number of partitions bounds the
/// queue.
#[derive(Default)]
pub struct PartitionQueue {
    partitions: RefCell<BTreeSet<TopicPartition>>,
    added: Notify,
}

impl PartitionQueue {
    /// Adds a partition unless it is listed already.
    pub fn push(&self, tp: TopicPartition) {
        self.partitions.borrow_mut().insert(tp);
        self.added.notify_one();
    }

    /// Waits until the queue is not empty. Cancellation safe.
    pub async fn wait(&self) {
        while self.partitions.borrow().is_empty() {
            self.added.notified().await;
        }
    }

    /// Waits until the queue is not empty, and removes at most `count_max` partitions. Cancellation
    /// safe.
    pub async fn take(&self, count_max: usize) -> Vec<TopicPartition> {
        self.wait().await;
        let mut partitions = self.partitions.borrow_mut();
        std::iter::from_fn(|| partitions.pop_first())
            .take(count_max)
            .collect()
    }
}

/// What a node has observed on its own connections to the other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerStatus {
    /// The longest round trip to a node. It is zero in a local network.
    pub round_trip: Duration,
    /// The nodes that closed their connection and have not responded since, each with the time of
    /// the disconnection.
    pub disconnected: Vec<(i32, Instant)>,
    /// The nodes that refuse connections, or have long been silent.
    pub unreachable: BrokerIds,
    /// Whether the remaining voters are no majority.
    pub is_quorum_lost: bool,
    /// Whether the quorum is lost because the voters' processes have exited. Otherwise this node
    /// may just be cut off.
    pub is_quorum_down: bool,
}

/// What the replicas on one shard know about the cluster, and the work that they leave to the
/// broker.
pub struct ReplicaContext {
    /// The leaders that have a new [ISR proposal](crate::Partition::isr_proposal).
    pub isr_proposals: PartitionQueue,
    /// The replicas that corruption has taken offline.
    pub offline: PartitionQueue,
    /// The replicas that became the leader later than their state was applied, because a truncation
    /// was running.
    pub deferred_leaders: PartitionQueue,
    /// The elected replicas that must compare their log with tiered storage before they lead, in
    /// [`check_bucket_and_lead`](crate::Partition::check_bucket_and_lead).
    pub unchecked_leaders: PartitionQueue,
    /// Notified when the low watermark of any partition may have changed.
    pub(crate) low_watermark_changed: Notify,
    broker_id: i32,
    image: RefCell<Arc<MetadataImage>>,
    /// While the controller is unreachable, the brokers that are still in contact. `None` while the
    /// controller is reachable.
    reachable_peers: RefCell<Option<BrokerIds>>,
    peer_status: RefCell<PeerStatus>,
    lease: OnceCell<Lease>,
    /// The next ISR check of each leader that needs one, by [`Self::clock`]. Idle partitions have
    /// none.
    isr_checks: RefCell<BTreeSet<(Duration, TopicPartition)>>,
    /// Wakes the ISR timer when a check is scheduled before all others.
    earlier_check: Notify,
    /// When the ISR timer should run next, unless it is idle.
    timer_due: Cell<Option<Instant>>,
    /// The total time for which the shard was found to be paused.
    paused: Cell<Duration>,
    /// The transfer times of recent large batches, by [`Self::clock`].
    transfer_times: Cell<RecentMax>,
}

impl ReplicaContext {
    /// Creates the context of a shard of broker `broker_id`.
    pub fn new(broker_id: i32, image: Arc<MetadataImage>) -> Rc<Self> {
        Rc::new(Self {
            isr_proposals: PartitionQueue::default(),
            offline: PartitionQueue::default(),
            unchecked_leaders: PartitionQueue::default(),
            deferred_leaders: PartitionQueue::default(),
            low_watermark_changed: Notify::new(),
            broker_id,
            image: RefCell::new(image),
            reachable_peers: RefCell::default(),
            peer_status: RefCell::default(),
            lease: OnceCell::new(),
            isr_checks: RefCell::default(),
            earlier_check: Notify::new(),
            timer_due: Cell::new(None),
            paused: Cell::default(),
            transfer_times: Cell::default(),
        })
    }

    /// Replaces the metadata. If brokers or settings have changed, the caller then
    /// [refreshes](crate::Partition::refresh) the replicas.
    pub fn set_image(&self, image: Arc<MetadataImage>) {
        self.image.replace(image);
        self.low_watermark_changed.notify_all();
    }

    /// Sets the brokers that are in contact while the controller is not, or `None` if the
    /// controller is. Returns whether that is a change, after which the caller
    /// [refreshes](crate::Partition::refresh) the replicas.
    pub fn set_reachable_peers(&self, peers: Option<BrokerIds>) -> bool {
        let before = self.reachable_peers.replace(peers);
        before != *self.reachable_peers.borrow()
    }

    /// Returns the latest observations of the other nodes.
    pub fn peer_status(&self) -> Ref<'_, PeerStatus> {
        self.peer_status.borrow()
    }

    /// Replaces the observations of the other nodes.
    pub fn set_peer_status(&self, status: PeerStatus) {
        self.peer_status.replace(status);
    }

    /// Returns whether this broker serves reads in place of a partition's leader: it has a replica,
    /// the leader cannot serve, and there is no quorum to elect another.
    #[inline]
    pub fn is_survivor(&self, state: &PartitionState) -> bool {
        let peers = self.peer_status();
        let id = self.broker_id;
        if !peers.is_quorum_lost || self.has_controller() {
            return false;
        }

        let lacks_leader = match state.leader {
            NO_LEADER => true,
            leader if leader == id => self.is_isolated_from(&state.isr),
            leader => peers.unreachable.contains(&leader),
        };
        lacks_leader && state.replicas.contains(&id) && !state.lost_replicas.contains(&id)
    }

    /// Makes early acknowledgements depend on the node's `lease`. Only the first call has an effect.
    pub fn require_lease(&self, lease: Lease) {
        self.lease.get_or_init(|| lease);
    }

    /// Waits until some partitions are due for
    /// [`Partition::check_isr`](crate::Partition::check_isr), and returns them. One task must call
    /// this in a loop. The time by which it wakes late does not count as lag of the followers.
    pub async fn due_isr_checks(&self) -> Vec<TopicPartition> {
        loop {
            let next = self.isr_checks.borrow().first().map(|(at, _)| *at);
            // Sleep for only a quarter of the remaining time. A pause is noticed only if it makes
            // the timer late, so a pause in the middle of one long sleep would be missed.
            let sleep = next.map(|at| {
                (at.saturating_sub(self.clock()) / 4).clamp(TIMER_SLEEP_MIN, TIMER_SLEEP_MAX)
            });
            self.timer_due.set(sleep.map(|sleep| now() + sleep));
            let earlier = self.earlier_check.notified();
            match sleep {
                Some(sleep) => drop(timeout(sleep, earlier).await),
                None => earlier.await,
            }

            // If the timer fired late, the shard was paused. Take that time off the clock.
            let late = self
                .timer_due
                .take()
                .map_or(Duration::ZERO, Instant::elapsed);
            if late >= PAUSE_MIN {
                self.paused.update(|paused| paused + late);
            }

            let clock = self.clock();
            let mut checks = self.isr_checks.borrow_mut();
            let mut due = Vec::new();
            while checks.first().is_some_and(|(at, _)| *at <= clock) {
                due.extend(checks.pop_first().map(|(_, tp)| tp));
            }
            if !due.is_empty() {
                return due;
            }
        }
    }

    /// Moves a partition's ISR check from one time to another. `None` means no check.
    pub(crate) fn move_isr_check(
        &self,
        tp: TopicPartition,
        from: Option<Duration>,
        to: Option<Duration>,
    ) {
        let mut checks = self.isr_checks.borrow_mut();
        if let Some(from) = from {
            checks.remove(&(from, tp));
        }

        let Some(to) = to else {
            return;
        };

        // If this check comes first, wake the timer. The timer is due now, so any delay in waking
        // counts as a pause.
        if checks.first().is_none_or(|(first, _)| to < *first) {
            let now = poll_began();
            self.timer_due
                .update(|due| Some(due.map_or(now, |due| due.min(now))));
            self.earlier_check.notify_one();
        }
        checks.insert((to, tp));
    }

    /// Returns the time on a clock that leaves out the shard's pauses.
    pub(crate) fn clock(&self) -> Duration {
        Duration::from_nanos(poll_began().as_nanos()).saturating_sub(self.paused.get())
    }

    pub(crate) fn broker_id(&self) -> i32 {
        self.broker_id
    }

    pub(crate) fn image(&self) -> Ref<'_, Arc<MetadataImage>> {
        self.image.borrow()
    }

    /// Returns a broker's epoch if it is registered and satisfies `condition`.
    pub(crate) fn broker_epoch_if(
        &self,
        id: i32,
        condition: fn(&BrokerRegistration) -> bool,
    ) -> Option<i64> {
        let image = self.image.borrow();
        let broker = image.cluster()?.broker(id)?;
        condition(broker).then_some(broker.epoch)
    }

    /// Records that a leader has appended a batch of at least [`LARGE_BATCH_BYTES`]. Followers may
    /// receive it one after the other, and it delays all partitions that share their fetches, so
    /// the extra time applies to the whole shard.
    pub(crate) fn record_large_batch(&self, bytes: usize) {
        let time = TRANSFER_TIME_PER_MIB * u32::try_from(bytes >> 20).unwrap_or(u32::MAX);
        self.transfer_times
            .update(|times| times.with(time, self.clock()));
    }

    /// Returns the current limits on followers' lag. The stall limit grows with the network's round
    /// trip and with recent large batches.
    pub(crate) fn timeouts(&self) -> IsrTimeouts {
        let image = self.image.borrow();
        let settings = image.settings();

        let stall_max = if settings.replica_stall_max.is_zero() {
            None
        } else {
            let network_time = STALL_ROUND_TRIPS * self.peer_status().round_trip;
            let transfer_time = self.transfer_times.get().max_at(self.clock());
            Some(settings.replica_stall_max + network_time + transfer_time)
        };
        IsrTimeouts {
            lag_max: settings.replica_lag_max,
            stall_max,
        }
    }

    /// Returns whether this node is in contact with the active controller.
    pub fn has_controller(&self) -> bool {
        self.reachable_peers.borrow().is_none()
    }

    /// Returns whether `isr` has other members, but neither they nor the controller are in contact.
    /// One of them has then probably been elected.
    pub fn is_isolated_from(&self, isr: &[i32]) -> bool {
        let peers = self.reachable_peers.borrow();
        let reaches_none = |peers: &BrokerIds| !isr.iter().any(|id| peers.contains(id));
        isr.len() > 1 && peers.as_ref().is_some_and(reaches_none)
    }

    #[inline]
    pub(crate) fn has_lease(&self) -> bool {
        self.lease.get().is_none_or(Lease::holds)
    }
}
