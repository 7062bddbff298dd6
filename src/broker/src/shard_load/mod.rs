//! Measures the load of the shards, and reports it to the *shard balancer* in the controller.
//!
//! ```text
//!   request path -> LoadMeter -> measure (each log shard) -> report (shard 0) -> controller
//! ```
//!
//! A shard measures only while its partitions have traffic, and sends shard 0 the result only if it
//! has some load. A quiet broker therefore sends no message and sets no timer, except while it has
//! a topic that the balancer will narrow.

mod meter;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Duration;

use tailwater_metadata::request::ReportShardLoadRequest;
use tailwater_metadata::{PlacementReason, ShardLoad, ShardMeasurement, TopicWork};
use tailwater_shards::sync::Notify;
use tailwater_shards::{
    Counter, Instant, ShardId, YieldBudget, count, is_wal_bandwidth_scarce, metrics, now,
    sleep_until, spawn, timeout, wall_clock_ms,
};
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;
use crate::{Broker, BrokerError};

pub(crate) use meter::LoadMeter;

/// The load below which a shard reports nothing, in thousandths. Twice this load is still far from
/// saturation, so the balancer may narrow the shard's topics without knowing more.
const REPORTED_PERMILLE_MIN: u16 = 100;

/// The time after the end of an interval in which shard 0 waits for the other shards' loads.
const COLLECTION_TIME: Duration = Duration::from_millis(100);

/// The time between the reports of a quiet broker that has wide topics. The balancer has no timer,
/// and narrows topics when it gets a report.
const QUIET_REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// The loads that shard 0 has received since its last report.
#[derive(Default)]
pub(crate) struct LoadInbox {
    loads: RefCell<BTreeMap<ShardId, ShardLoad>>,
    /// Notified when a load arrives, and when metadata with wide topics is applied.
    changed: Notify,
}

/// Starts this shard's tasks.
pub(crate) fn start(broker: &Rc<BrokerShard>) {
    if !broker.load_meter.is_enabled {
        return;
    }

    let meter = Rc::clone(&broker.load_meter);
    spawn("load meter", measure(Rc::downgrade(broker), meter)).detach();
    if broker.shard == ShardId(0) {
        let inbox = Rc::clone(&broker.load_inbox);
        spawn("load reporter", report(Rc::downgrade(broker), inbox)).detach();
    }
}

/// A reader of one shard's busy time in consecutive intervals. It does not wake that shard.
struct BusyClock {
    shard: ShardId,
    read_at: Instant,
    busy: Duration,
}

impl BusyClock {
    fn new(shard: ShardId) -> Self {
        Self {
            shard,
            read_at: now(),
            busy: metrics().busy_time.of_shard(shard),
        }
    }

    /// Returns a measurement with the elapsed and the busy time since the previous call.
    fn measure(&mut self) -> ShardMeasurement {
        let previous = std::mem::replace(self, Self::new(self.shard));
        ShardMeasurement {
            elapsed: self.read_at - previous.read_at,
            busy: self.busy.saturating_sub(previous.busy),
            ..ShardMeasurement::default()
        }
    }
}

/// Sends this shard's load to shard 0 after each interval in which the shard has had some.
async fn measure(broker: Weak<BrokerShard>, meter: Rc<LoadMeter>) {
    let mut clock = BusyClock::new(tailwater_shards::shard());
    loop {
        meter.interval_ended.notified().await;
        let Some(broker) = broker.upgrade().filter(|broker| !broker.is_stopping()) else {
            return;
        };

        let mut measurement = clock.measure();
        measurement.connection_work = meter.connection_work.take();
        measurement.wal_blocked = meter.take_wal_blocked();
        if is_wal_bandwidth_scarce() {
            // The device is the bottleneck, and more WALs would share the same bandwidth.
            measurement.wal_blocked = Duration::ZERO;
        }

        if measurement.permille() < REPORTED_PERMILLE_MIN || !broker.settings().balances_shards {
            meter.partition_work.borrow_mut().clear();
            continue;
        }

        measurement.topics = broker.take_topic_work().await;
        let load = measurement.into_load();

        let shard = broker.shard;
        let deliver = async move |broker: &Rc<BrokerShard>| {
            broker.load_inbox.loads.borrow_mut().insert(shard, load);
            broker.load_inbox.changed.notify_one();
        };
        // Shard 0 is unreachable only when the process is shutting down.
        let _ = broker
            .invoke_on(ShardId(0), CallKind::Control, deliver)
            .await;
    }
}

/// Sends the loads of this node's log shards to the controller whenever a report is due.
async fn report(broker: Weak<BrokerShard>, inbox: Rc<LoadInbox>) {
    let Some(log_shards) = broker.upgrade().map(|broker| broker.log_shards) else {
        return;
    };
    let mut clocks: Vec<_> = (0..log_shards).map(ShardId).map(BusyClock::new).collect();

    loop {
        inbox.wait_until_report_is_due(&broker).await;
        let Some(broker) = broker.upgrade().filter(|broker| !broker.is_stopping()) else {
            return;
        };

        // A shard that has sent nothing may still be busy, for example with connections.
        let mut loads = inbox.loads.take();
        let shards = clocks.iter_mut().map(|clock| {
            let measurement = clock.measure();
            loads
                .remove(&clock.shard)
                .unwrap_or_else(|| measurement.into_load())
        });
        let request = ReportShardLoadRequest {
            broker: broker.broker_id(),
            shards: shards.collect(),
            monotonic_time: Duration::from_nanos(now().as_nanos()),
            now_ms: wall_clock_ms(),
        };

        // A report that fails is not repeated, because the next one has newer loads.
        let response = broker.send_to_controller(request).await;
        match response.and_then(|decided| decided.map_err(BrokerError::from)) {
            Ok(reasons) => count_changes(&reasons),
            Err(error) => tracing::debug!(%error, "shard load report failed"),
        }
    }
}

/// Counts the changes of placement that a report has caused.
fn count_changes(reasons: &[PlacementReason]) {
    for reason in reasons {
        match reason {
            PlacementReason::Widened(_) => count(Counter::TopicsWidened),
            PlacementReason::Shifted(_) => count(Counter::TopicsShifted),
            PlacementReason::Narrowed { .. } => count(Counter::TopicsNarrowed),
            PlacementReason::Created | PlacementReason::Requested | PlacementReason::WidthUnset => {
            }
        }
    }
}

impl LoadInbox {
    /// Waits until the loads of an interval have arrived, or a quiet broker should report.
    async fn wait_until_report_is_due(&self, broker: &Weak<BrokerShard>) {
        let quiet_report_at = now() + QUIET_REPORT_INTERVAL;
        while self.loads.borrow().is_empty() {
            let has_topics_to_narrow = broker
                .upgrade()
                .is_some_and(|broker| broker.has_topics_to_narrow());
            if !has_topics_to_narrow {
                self.changed.notified().await;
                continue;
            }

            let wait = quiet_report_at - now().min(quiet_report_at);
            if timeout(wait, self.changed.notified()).await.is_err() {
                return;
            }
        }

        // A load that arrives after the collection time waits for those of the next interval.
        let collection_nanos = COLLECTION_TIME.as_nanos() as u64;
        let in_interval = Instant::from_nanos(now().as_nanos().saturating_sub(collection_nanos));
        sleep_until(meter::interval_end(in_interval) + COLLECTION_TIME).await;
    }
}

impl BrokerShard {
    /// Returns whether the balancer needs reports even while this broker is quiet.
    fn has_topics_to_narrow(&self) -> bool {
        let image = self.image.borrow();
        image.settings().balances_shards && image.wide_topics().next().is_some()
    }

    /// Starts the reports of a quiet broker if new metadata needs them. Must be called on shard 0.
    pub(crate) fn resume_load_reports(&self) {
        if self.has_topics_to_narrow() {
            self.load_inbox.changed.notify_one();
        }
    }

    /// Takes the partitions' work from the meter, and returns it by topic ID. Yields periodically.
    async fn take_topic_work(&self) -> Vec<(Uuid, TopicWork)> {
        let partition_work = self.load_meter.partition_work.take();
        self.load_meter
            .partition_work
            .borrow_mut()
            .reserve(partition_work.len());

        let image = self.image();
        let slots = image.slots(self.log_shards);
        let mut topics = BTreeMap::<Uuid, TopicWork>::new();
        let mut budget = YieldBudget::default();
        for (tp, work) in partition_work {
            if let Some(topic) = image.topic_by_id(tp.topic) {
                let placed = topic.placed_shard(tp.partition, slots, self.log_shards);
                let is_moving = placed != self.shard && !topic.is_pinned();
                topics
                    .entry(tp.topic)
                    .or_default()
                    .add_partition(work, is_moving);
            }
            budget.spend(1).await;
        }
        topics.into_iter().collect()
    }
}

impl Broker {
    /// Counts a batch of `bytes` that a follower on this shard has appended, as part of the load
    /// that its topic causes.
    #[inline]
    pub fn count_follower_append(&self, tp: TopicPartition, bytes: usize) {
        self.inner.load_meter.count_partition_work(tp, bytes);
    }
}
