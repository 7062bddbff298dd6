//! The shadow's per-shard task. Keeps the fetch state of each partition on the shard, and runs a fetcher for each
//! source broker that leads one of them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::FutureExt;
use tailwater_broker::Broker;
use tailwater_shards::{ShardId, Task, shard, sleep, spawn};
use tailwater_storage::TopicPartition;

use crate::fetch_state::{Leader, ShadowFetchState};
use crate::shared_state::{Progress, Routes, TICK};
use crate::{Shadow, fetcher};

/// The upper and lower limits on the bytes requested by one fetch.
const FETCH_BYTES_MAX: u64 = 8 << 20;
const FETCH_BYTES_MIN: u64 = 16 << 10;

/// State shared by the fetchers of one shard.
pub(crate) struct ShardShadow {
    pub(crate) shadow: Arc<Shadow>,
    pub(crate) broker: Broker,
    /// The partitions by source leader ID, sorted by topic and partition.
    led_by: RefCell<BTreeMap<i32, Vec<Rc<ShadowFetchState>>>>,
}

type FetchStates = BTreeMap<TopicPartition, Rc<ShadowFetchState>>;

/// Applies leader changes, starts fetchers and publishes progress until shutdown.
pub(crate) async fn run(shadow: Arc<Shadow>, broker: Broker) {
    let own = Rc::new(ShardShadow {
        shadow,
        broker,
        led_by: RefCell::default(),
    });
    let (mut routes, mut fetch_states) = (Arc::default(), FetchStates::new());
    // Fetchers are never cancelled, because one may be in the middle of a truncation. Each exits when its broker leads
    // no partition.
    let mut fetchers: BTreeMap<i32, Task<()>> = BTreeMap::new();
    loop {
        let latest = own.shadow.shared_state.routes.load();
        if !Arc::ptr_eq(&routes, &latest) {
            routes = latest;
            own.route(&routes, &mut fetch_states);
        }
        // Remove the fetchers that have exited.
        fetchers.retain(|_, task| task.now_or_never().is_none());
        for node in own.led_by.borrow().keys() {
            fetchers
                .entry(*node)
                .or_insert_with(|| spawn("shadow-fetcher", fetcher::run(Rc::clone(&own), *node)));
        }
        own.publish(&routes, &fetch_states);
        sleep(TICK).await;
    }
}

impl ShardShadow {
    /// Returns this shard's partitions that the source broker `node` leads, or `None` if there are none.
    pub(crate) fn led_by(&self, node: i32) -> Option<Vec<Rc<ShadowFetchState>>> {
        self.led_by.borrow().get(&node).cloned()
    }

    /// Returns one fetcher's byte limit, given the shard's memory budget and the rate limit. The source broker still
    /// returns a first batch that is larger than this limit.
    pub(crate) fn fetch_bytes_max(&self) -> i32 {
        let part = self.shadow.shard_bytes_max / self.led_by.borrow().len().max(1) as u64;
        part.min(self.shadow.rate_limiter.fetch_bytes_max())
            .clamp(FETCH_BYTES_MIN, FETCH_BYTES_MAX) as i32
    }

    fn route(&self, routes: &Routes, fetch_states: &mut FetchStates) {
        // Keep the fetch state as long as its partition is mirrored, so that a partition never has two fetch states.
        fetch_states.retain(|tp, _| self.broker.shadow_partition(*tp).is_some());
        let mut leaders = BTreeMap::new();
        for (id, topic) in &routes.topics {
            for partition in &topic.partitions {
                let tp = TopicPartition::new(*id, partition.index);
                let Some(replica) = self.broker.shadow_partition(tp) else {
                    continue;
                };
                fetch_states
                    .entry(tp)
                    .or_insert_with(|| Rc::new(ShadowFetchState::new(replica, topic)));
                let epoch = partition.leader_epoch;
                leaders.extend(partition.leader.map(|node| (tp, Leader { node, epoch })));
            }
        }
        let mut led_by = self.led_by.borrow_mut();
        led_by.clear();
        for (tp, fetch_state) in fetch_states {
            fetch_state.route(leaders.get(tp).copied());
            if let Some(leader) = leaders.get(tp) {
                led_by
                    .entry(leader.node)
                    .or_default()
                    .push(Rc::clone(fetch_state));
            }
        }
    }

    fn publish(&self, routes: &Routes, fetch_states: &FetchStates) {
        let silent_ms = routes
            .complete_at
            .map_or(u64::MAX, |at| at.elapsed().as_millis() as u64);
        let none = || Progress {
            silent_ms,
            ..Progress::default()
        };
        let mut topics: BTreeMap<_, Progress> = BTreeMap::new();
        for (tp, fetch_state) in fetch_states {
            topics
                .entry(tp.topic)
                .or_insert_with(none)
                .add(&fetch_state.progress());
        }
        let shared_state = &self.shadow.shared_state;
        shared_state.progress[usize::from(shard().0)].store(topics);
        if shard() == ShardId(0) {
            shared_state.image.store(Some(self.broker.image()));
        }
    }
}
