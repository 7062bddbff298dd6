//! Runs one link on one shard (one thread per core). A *link* mirrors topics from another cluster,
//! the *source*.
//!
//! [`run`] keeps a fetch state for each mirrored partition that the shard leads. It groups those
//! partitions by their leader in the source, and runs one *fetcher* task for each such broker. It
//! learns the leaders from the *routes*, the copy of the source's metadata that shard 0 publishes.
//! Shard 0 also runs the tasks that a node needs only once.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use tailwater_broker::Broker;
use tailwater_broker::link::LinkReport;
use tailwater_metadata::link::LinkConfig;
use tailwater_metadata::request::MirrorRequest;
use tailwater_shards::{Instant, ShardId, Task, YieldBudget, now, shard, sleep, spawn};
use tailwater_storage::TopicPartition;

use crate::concurrency::run_concurrently;
use crate::fetch_state::{Leader, MirrorFetchState, MovedFetchState};
use crate::requested_syncs::RequestedSyncs;
use crate::rounds::Rounds;
use crate::shared_state::{Routes, SharedState, TICK};
use crate::{Links, fetcher, metadata_sync, offsets, rate_limiter};

/// The upper and lower limits on the bytes requested by one fetch.
const FETCH_BYTES_MAX: u64 = 8 << 20;
const FETCH_BYTES_MIN: u64 = 16 << 10;

/// The interval for publishing metrics, completing promotions, and finding leaderships that began
/// without a metadata change.
const SLOW_TICK: Duration = Duration::from_secs(1);

/// The state that a link's tasks on one shard share.
pub(crate) struct ShardLink {
    pub(crate) name: Arc<str>,
    pub(crate) links: Arc<Links>,
    pub(crate) shared: Arc<SharedState>,
    pub(crate) broker: Broker,
    pub(crate) local_cluster_id: String,
    pub(crate) is_deleted: Cell<bool>,
    /// The rounds and last results of the two syncs, which run on shard 0.
    pub(crate) metadata_rounds: Rounds,
    pub(crate) metadata_report: RefCell<LinkReport>,
    pub(crate) offset_rounds: Rounds,
    pub(crate) offset_report: RefCell<LinkReport>,
    pub(crate) requested_syncs: RequestedSyncs,
    /// When the source had the group offsets that this node has last committed.
    pub(crate) offsets_read_at: Cell<Option<Instant>>,
    fetch_states: RefCell<BTreeMap<TopicPartition, Rc<MirrorFetchState>>>,
    /// Whether a partition has arrived from another shard, or has left, since the last routing.
    has_moves: Cell<bool>,
    /// The partitions by source leader ID, grouped by topic.
    led_by: RefCell<BTreeMap<i32, Vec<Rc<MirrorFetchState>>>>,
}

/// Applies leader changes, starts fetchers and publishes progress until the link is deleted.
pub(crate) async fn run(link: Rc<ShardLink>) {
    let syncs = (shard() == ShardId(0)).then(|| {
        [
            spawn("link-metadata", metadata_sync::run(Rc::clone(&link))),
            spawn("link-offsets", offsets::run(Rc::clone(&link))),
            spawn("link-promotions", end_promotions(Rc::clone(&link))),
        ]
    });
    let marks = spawn("link-marks", record_marks(Rc::clone(&link)));

    // A fetcher is never cancelled, because it may be in the middle of a truncation. It exits by
    // itself when its source broker leads none of this shard's partitions.
    let mut fetchers: BTreeMap<i32, Task<()>> = BTreeMap::new();
    let mut routes = Arc::default();
    let mut version = 0;
    let mut due = now();
    while !link.is_deleted.get() {
        // Assign the partitions to source brokers again if either cluster's metadata has changed,
        // or a partition has moved between shards.
        let latest = link.shared.routes.load();
        let image = link.broker.image();
        if link.has_moves.take()
            || !Arc::ptr_eq(&routes, &latest)
            || version != image.version_without_marks()
            || now() >= due
        {
            routes = latest;
            version = image.version_without_marks();
            due = now() + SLOW_TICK;
            link.route().await;
            link.shared
                .publish(image, link.broker.shard_link_report(&link.name).await);
        }

        // Forget the fetchers that have exited, and start any that are missing.
        fetchers.retain(|_, task| task.now_or_never().is_none());
        for node in link.led_by.borrow().keys() {
            fetchers
                .entry(*node)
                .or_insert_with(|| spawn("link-fetcher", fetcher::run(Rc::clone(&link), *node)));
        }
        sleep(TICK).await;
    }

    // Stop the other tasks. Without partitions, the fetchers exit too.
    drop(syncs);
    drop(marks);
    link.led_by.take();
    join_all(fetchers.into_values()).await;
}

/// Periodically records in the metadata when each compacted partition was last caught up. A later
/// leader needs these *marks* to tell whether it may have missed tombstones. When any partition of
/// a topic is due, the marks of all its partitions go into one request.
async fn record_marks(link: Rc<ShardLink>) {
    loop {
        sleep(SLOW_TICK).await;
        let states = Vec::from_iter(link.fetch_states.borrow().values().cloned());
        let mut work = YieldBudget::default();
        let mut changes = Vec::new();
        for states in states.chunk_by(|a, b| a.replica.tp().topic == b.replica.tp().topic) {
            let mut all = Vec::new();
            let mut is_any_due = false;
            for state in states.iter().filter(|state| state.replica.follows()) {
                if let Some(progress) = state.pending_progress() {
                    all.push((state.index(), progress.marks()));
                    is_any_due |= progress.is_due;
                }
                work.spend(1).await;
            }

            if is_any_due {
                let request = MirrorRequest::Mark(states[0].replica.tp().topic, all);
                changes.push(link.broker.change_mirrors(request));
            }
        }

        // Ignore failures. The marks are then still due in the next round.
        run_concurrently(changes).await;
    }
}

/// Completes *promotions*, which make mirrors writable. The admin request that starts a promotion
/// normally completes it too, so this task is for a request that ended early.
async fn end_promotions(link: Rc<ShardLink>) {
    loop {
        if link.broker.manages_links()
            && let Err(error) = Box::pin(link.broker.end_promotions(&link.name)).await
        {
            tracing::warn!(link = %link.name, %error, "link: cannot complete a promotion");
        }
        sleep(SLOW_TICK).await;
    }
}

impl ShardLink {
    pub(crate) fn new(
        name: &str,
        links: &Arc<Links>,
        broker: &Broker,
        local_cluster_id: &str,
    ) -> Self {
        Self {
            name: name.into(),
            links: Arc::clone(links),
            shared: links.shared_state(name),
            broker: broker.clone(),
            local_cluster_id: local_cluster_id.to_owned(),
            is_deleted: Cell::new(false),
            metadata_rounds: Rounds::default(),
            metadata_report: RefCell::default(),
            offset_rounds: Rounds::default(),
            offset_report: RefCell::default(),
            requested_syncs: RequestedSyncs::default(),
            offsets_read_at: Cell::new(None),
            fetch_states: RefCell::default(),
            has_moves: Cell::new(false),
            led_by: RefCell::default(),
        }
    }

    /// Returns the configuration, unless the link is paused or deleted.
    pub(crate) fn config(&self) -> Option<Arc<LinkConfig>> {
        self.broker
            .image()
            .link(&self.name)
            .ok()
            .filter(|config| !config.is_paused)
            .cloned()
    }

    /// Returns the source's metadata, if it was read with the current
    /// [configuration](Self::config).
    pub(crate) fn routes(&self) -> Option<Arc<Routes>> {
        let config = self.config()?;
        Option::clone(&self.shared.routes.load()).filter(|routes| routes.source.link == config)
    }

    /// Returns this shard's partitions that the source broker `node` leads, or `None` if there are
    /// none.
    pub(crate) fn led_by(&self, node: i32) -> Option<Vec<Rc<MirrorFetchState>>> {
        self.led_by.borrow().get(&node).cloned()
    }

    /// Returns one fetcher's byte limit, given the shard's memory budget and the rate limit. The
    /// source broker still returns a first batch that is larger than this limit.
    pub(crate) fn fetch_bytes_max(&self) -> i32 {
        let parts = self.broker.image().links().count() * self.led_by.borrow().len();
        let part = self.links.shard_bytes_max / parts.max(1) as u64;
        let rate = self.config().and_then(|config| config.bytes_per_s);
        part.min(rate_limiter::fetch_bytes_max(rate))
            .clamp(FETCH_BYTES_MIN, FETCH_BYTES_MAX) as i32
    }

    /// Charges the records of a fetch response against the rate limit, and waits until the rate
    /// allows them.
    pub(crate) async fn throttle(&self, bytes: usize) {
        let rate = || self.config().and_then(|config| config.bytes_per_s);
        let charged = rate();
        let until = self.shared.rate_limiter.charge(charged, bytes);
        while now() < until && rate() == charged {
            sleep((until - now()).min(SLOW_TICK)).await;
        }
    }

    /// Stops fetching a partition that leaves this shard, and returns its state.
    pub(crate) fn release(&self, tp: TopicPartition) -> Option<MovedFetchState> {
        let state = self.fetch_states.borrow_mut().remove(&tp)?;
        self.has_moves.set(true);
        Some(state.release())
    }

    /// Continues to fetch a partition that has arrived from another shard.
    pub(crate) fn adopt(&self, tp: TopicPartition, moved: MovedFetchState) {
        if let Some(replica) = self.broker.mirror_partition(tp) {
            let state = Rc::new(MirrorFetchState::adopt(replica, moved));
            self.fetch_states.borrow_mut().insert(tp, state);
            self.has_moves.set(true);
        }
    }

    /// Updates the source leader of every partition that this shard mirrors, and groups the
    /// partitions by leader for the fetchers.
    async fn route(&self) {
        self.fetch_states
            .borrow_mut()
            .retain(|_, state| !state.retire_if_obsolete());

        let image = self.broker.image();
        let routes = self.routes();
        let mut led_by = BTreeMap::<_, Vec<_>>::new();
        let mut work = YieldBudget::default();
        for topic in image
            .topics_of_link(&self.name)
            .filter(|topic| topic.followed().is_some())
        {
            let at_source = routes.as_ref().and_then(|routes| routes.source_of(topic));
            let mut leaders = BTreeMap::new();
            for partition in at_source.iter().flat_map(|topic| &topic.partitions) {
                if let Some(node) = partition.leader {
                    let epoch = partition.leader_epoch;
                    leaders.insert(partition.index, Leader { node, epoch });
                }
            }

            for index in 0..topic.partitions {
                work.spend(1).await;
                let tp = TopicPartition::new(topic.id, index);
                let leader = leaders.get(&index).copied();
                let Some(replica) = self.broker.mirror_partition(tp) else {
                    continue;
                };

                let mut states = self.fetch_states.borrow_mut();
                let state = states.entry(tp).or_insert_with(|| {
                    // A new partition without a leader may be newer than the routes.
                    if leader.is_none() && routes.is_some() {
                        self.shared.mark_routes_stale();
                    }
                    Rc::new(MirrorFetchState::new(replica))
                });
                state.set_source_leader(leader);
                if let Some(leader) = leader {
                    led_by
                        .entry(leader.node)
                        .or_default()
                        .push(Rc::clone(state));
                }
            }
        }
        self.led_by.replace(led_by);
    }

    /// Adds this shard's problems and each partition's lag to `report`.
    pub(crate) fn complete_report(&self, report: &mut LinkReport) {
        report.merge(self.metadata_report.borrow().clone());
        report.merge(self.offset_report.borrow().clone());
        if shard() == ShardId(0) {
            let read_at = self.offsets_read_at.get();
            report.groups_age_ms = read_at.map_or(u64::MAX, |at| at.elapsed().as_millis() as u64);
        }

        // The status is only as fresh as the last complete metadata sync. `u64::MAX` means that
        // there has been none.
        let complete_at =
            Option::as_ref(&self.shared.routes.load()).and_then(|routes| routes.complete_at);
        let states = self.fetch_states.borrow();
        let mut partitions = std::mem::take(&mut report.partitions);
        for partition in &mut partitions {
            let state = states.get(&TopicPartition::new(partition.topic_id, partition.index));
            if let Some(state) = state.filter(|state| state.replica.is_mirroring()) {
                partition.status.silent_ms =
                    complete_at.map_or(u64::MAX, |at| at.elapsed().as_millis() as u64);
                state.report(&mut partition.status, report);
            }
        }
        report.partitions = partitions;
    }
}
