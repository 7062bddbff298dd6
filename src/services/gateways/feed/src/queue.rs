//! The share consumer behind AMQP queues and MQTT shared subscriptions, whose clients prefetch
//! messages and may never look at them.
//!
//! Kafka counts each acquisition as a delivery, so such clients could use up a record's deliveries
//! unread. A [`QueueMember`] therefore asks the broker to waive the delivery limit, which is an
//! extension of Tailwater. The broker then counts only the failures that the gateway reports with
//! [`QueueMember::settle`], delays a failed record, and at the limit moves it to the dead-letter
//! topic if there is one. It also delivers only committed records. On Apache Kafka the limit still
//! applies to all deliveries, and the member logs each last delivery.
//!
//! A *gap* is a range of records that were deleted before the group had received them. The member
//! stops at a gap until the gateway has confirmed a *notice* of it to a client.
//!
//! A count in the gateway would restart with each gateway. A lost connection fails only its oldest
//! unsettled message: counting all would send good prefetched messages to the dead-letter topic,
//! and counting none would let one message crash workers forever.

use std::sync::{Arc, Once};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use tailwater_client::{
    AcknowledgeType, Client, ConfigResource, Error, Record, ShareConsumer, ShareRecord, Tokio,
    Topic,
};
use tailwater_service::{Caller, ServiceContext};
use tokio::time::{Instant, sleep, timeout};

use crate::queue_gaps::ConfirmedGaps;
use crate::queue_releases::Releases;
use crate::{GapDetector, decode_queue};

/// The lowest valid `share.delivery.count.limit`, which is assumed if the real limit cannot be
/// read.
const DELIVERY_LIMIT_MIN: i16 = 2;
const LIMIT_LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
const LIMIT_AGE_MAX: Duration = Duration::from_secs(5);
const POLL_BYTES: usize = 4 << 20;

/// A gateway's counters of the records that its share groups may not deliver, and the gaps that it
/// has reported.
#[derive(Clone)]
pub struct QueueMetrics {
    undecodable_records: Counter,
    last_deliveries: Counter,
    gaps: Counter,
    confirmed_gaps: ConfirmedGaps,
}

impl QueueMetrics {
    /// Registers the counters.
    #[must_use]
    pub fn new(context: &ServiceContext) -> Self {
        let counter = |name, help| {
            let counter = Counter::default();
            context.register_metric(name, help, counter.clone());
            counter
        };
        Self {
            undecodable_records: counter(
                "queue_undecodable_records",
                "Records of share groups that were rejected because they cannot be decoded",
            ),
            gaps: counter(
                "queue_gaps",
                "Times that a consumer found records deleted that its share group may not have \
                 received",
            ),
            confirmed_gaps: ConfirmedGaps::default(),
            last_deliveries: counter(
                "queue_last_deliveries",
                "Deliveries after which the broker may skip an unacknowledged record",
            ),
        }
    }
}

/// Returns the group's delivery limit, or else the lowest limit of the brokers. Returns `None` if
/// the caller cannot read the limits.
async fn read_delivery_limit(caller: &Caller, group: &str) -> Option<i16> {
    let mut client = caller.client().await.ok()?;
    let resource = ConfigResource::Group(group.to_owned());
    let configs = client.resource_configs(&resource).await.ok()?;
    if let Some(limit) = configs.get("share.delivery.count.limit") {
        return limit.value.as_deref()?.parse().ok();
    }

    let mut limits = Vec::new();
    for broker in client.describe_brokers().await.ok()?.brokers.into_keys() {
        let resource = ConfigResource::Broker(broker);
        let configs = client.resource_configs(&resource).await.ok()?;
        let limit = configs.get("group.share.delivery.count.limit")?;
        limits.push(limit.value.as_deref()?.parse().ok()?);
    }
    limits.into_iter().min()
}

/// The result of a lookup of the delivery limit.
#[derive(Clone, Copy)]
struct KnownLimit {
    deliveries: i16,
    looked_up_at: Instant,
}

/// The limit on prefetching for a member that starts with redeliveries. See
/// [`QueueMember::prefetch_max`].
#[derive(Default)]
struct SlowStart {
    /// The number of records that all polls have returned.
    returned: usize,
    /// The time of the first delivery, if every record so far has been a redelivery that counts
    /// against a delivery limit. Otherwise prefetching is not restricted.
    started_at: Option<Instant>,
}

impl SlowStart {
    /// Notes a poll that has returned `count` records. `is_at_risk` says whether all of them are
    /// redeliveries that count against a delivery limit.
    fn handle_records(&mut self, count: usize, is_at_risk: bool, now: impl FnOnce() -> Instant) {
        if !is_at_risk {
            self.started_at = None;
        } else if self.returned == 0 {
            self.started_at = Some(now());
        }
        self.returned += count;
    }

    fn prefetch_max(&self, unsettled: usize, now: impl FnOnce() -> Instant) -> usize {
        let Some(started_at) = self.started_at else {
            // The first record shows whether the member starts with redeliveries.
            return if self.returned == 0 { 1 } else { usize::MAX };
        };

        // Allow as many held records as the client has settled, and double that with each second.
        // After 3 settlements and 2 seconds, that is 12.
        let settled = self.returned.saturating_sub(unsettled).max(1);
        let elapsed_s = now().duration_since(started_at).as_secs();
        let factor = 2_usize.saturating_pow(elapsed_s as u32);
        settled.saturating_mul(factor).saturating_sub(unsettled)
    }
}

/// A member of a share group that reads all partitions of one topic.
pub struct QueueMember {
    /// The consumer, for renewals and commits. Fetch with [`Self::poll`], and give outcomes with
    /// [`Self::settle`].
    pub consumer: ShareConsumer<Tokio>,
    /// The check for deleted records, which the gateway must run. A partition waits until its
    /// notice is confirmed.
    pub gaps: Arc<GapDetector>,
    caller: Caller,
    limit: Option<KnownLimit>,
    group: Arc<str>,
    topic: Arc<str>,
    metrics: QueueMetrics,
    slow_start: SlowStart,
    releases: Releases<ShareRecord>,
}

impl QueueMember {
    /// Creates a member, which joins at its first poll. Expensive batches wait in the
    /// [`decode_queue`] of `principal`. `client` must be connected with the credentials of
    /// `caller`.
    #[must_use]
    pub fn new(
        client: Client<Tokio>,
        caller: &Caller,
        group: &str,
        topic: &Topic,
        principal: &str,
        metrics: &QueueMetrics,
    ) -> Self {
        let mut consumer = ShareConsumer::new(client, group, &[&topic.name]);
        consumer.read_whole_topic(topic.id);
        consumer.limit_decoding(decode_queue(principal));
        consumer.poll_bytes_max = POLL_BYTES;
        consumer.waives_delivery_limit = true;
        consumer.stops_at_gaps = true;

        Self {
            consumer,
            gaps: Arc::new(GapDetector::new(
                caller,
                group,
                &topic.name,
                &metrics.gaps,
                &metrics.confirmed_gaps,
            )),
            caller: caller.clone(),
            limit: None,
            group: group.into(),
            topic: Arc::clone(&topic.name),
            metrics: metrics.clone(),
            slow_start: SlowStart::default(),
            releases: Releases::default(),
        }
    }

    /// Returns how many records to prefetch at most, while `unsettled` records are held.
    ///
    /// Short-lived clients would take the same records to a delivery limit without reading them. A
    /// member that starts with redeliveries may therefore hold only one record at first. The
    /// allowance grows with each settlement, and doubles each second for clients that settle in
    /// batches.
    #[must_use]
    pub fn prefetch_max(&self, unsettled: usize) -> usize {
        self.slow_start.prefetch_max(unsettled, Instant::now)
    }

    /// Calls [`ShareConsumer::poll_once`], and logs and counts the records at risk. If it returns
    /// any records, the caller must reserve their memory and then call
    /// [`ShareConsumer::release_buffers`].
    ///
    /// # Errors
    /// A request has failed. The member remains usable.
    pub async fn poll(
        &mut self,
        records_max: usize,
        wait: Duration,
    ) -> Result<Vec<ShareRecord>, Error> {
        let result = self.consumer.poll_once(records_max, wait).await;
        self.log_undecodable();
        self.warn_if_gaps_are_skipped();

        let awaits_notice = self.gaps.handle_poll(&mut self.consumer);
        if awaits_notice && self.consumer.report().acquired.is_empty() {
            // The leader has responded at once because of the gap, so wait here instead of
            // spinning.
            sleep(wait).await;
        }

        self.refresh_limit().await;
        self.log_last_deliveries();

        let records = result.as_deref().unwrap_or_default();
        self.release_deferred(records_max > 0 && records.is_empty());

        if records.is_empty() {
            self.consumer.release_buffers();
        } else {
            let is_at_risk =
                !self.counts_failures() && records.iter().all(|record| record.delivery_count > 1);
            self.slow_start
                .handle_records(records.len(), is_at_risk, Instant::now);
        }
        result
    }

    /// Adds the outcome of a record to the next commit, unless its lock is lost.
    ///
    /// `Fail` says that the client has tried the record, and `Release` that it has not. A record
    /// that this member releases repeatedly is released by a later poll, so that the records behind
    /// it are delivered. On Apache Kafka, a failure is such a release.
    pub fn settle(&mut self, record: &ShareRecord, outcome: AcknowledgeType) {
        if self.consumer.is_lock_lost(record) {
            return;
        }

        let outcome = match outcome {
            AcknowledgeType::Fail if !self.counts_failures() => AcknowledgeType::Release,
            other => other,
        };
        let partition = record.partition;
        let offset = record.record.offset;
        if outcome != AcknowledgeType::Release {
            self.releases.forget(partition, offset);
        } else if self.releases.must_defer(partition, offset) {
            // Keep the record without its contents.
            let mut deferred = record.clone();
            deferred.record = Record {
                offset,
                ..Record::default()
            };
            self.releases.defer(deferred, Instant::now());
            return;
        }
        self.consumer.acknowledge(record, outcome);
    }

    /// Commits the outcomes, releases all other records, and leaves the group.
    ///
    /// # Errors
    /// Like [`ShareConsumer::close`]. The broker releases the records in any case.
    pub async fn close(mut self) -> Result<(), Error> {
        for record in self.releases.take_all() {
            self.release(&record);
        }
        self.consumer.close().await
    }

    /// Returns how often the processing of a record has failed before this delivery. On Apache
    /// Kafka, every earlier delivery counts.
    #[must_use]
    pub fn failures(&self, record: &ShareRecord) -> u32 {
        let first_count = if self.counts_failures() { 2 } else { 1 };
        u32::try_from(record.delivery_count.saturating_sub(first_count)).unwrap_or(0)
    }

    /// Returns whether the broker counts failures instead of deliveries. Only Tailwater responds to
    /// the request for a waiver.
    fn counts_failures(&self) -> bool {
        self.consumer.report().is_limit_waived.is_some()
    }

    /// Releases the deferred records that have waited long enough. `is_idle` says that a poll has
    /// just found no other record.
    fn release_deferred(&mut self, is_idle: bool) {
        let lock_duration = self.consumer.lock_duration();
        while let Some(record) = self
            .releases
            .pop_due(is_idle, lock_duration, Instant::now())
        {
            self.release(&record);
        }
    }

    fn release(&mut self, record: &ShareRecord) {
        if !self.consumer.is_lock_lost(record) {
            self.consumer.acknowledge(record, AcknowledgeType::Release);
        }
    }

    /// Returns the delivery count at which the broker may skip an unacknowledged record of the last
    /// poll, if there is one.
    #[must_use]
    pub fn delivery_limit(&self) -> Option<i16> {
        if self.counts_failures() {
            return None;
        }
        Some(
            self.limit
                .map_or(DELIVERY_LIMIT_MIN, |limit| limit.deliveries),
        )
    }

    /// Looks up the delivery limit if the last poll may have reached it.
    async fn refresh_limit(&mut self) {
        let mut acquired = self.consumer.report().acquired.iter();
        let may_be_reached = self.delivery_limit().is_some()
            && acquired.any(|(_, range)| range.delivery_count >= DELIVERY_LIMIT_MIN);
        if !may_be_reached
            || self
                .limit
                .is_some_and(|limit| limit.looked_up_at.elapsed() <= LIMIT_AGE_MAX)
        {
            return;
        }

        let lookup = Box::pin(read_delivery_limit(&self.caller, &self.group));
        let found = timeout(LIMIT_LOOKUP_TIMEOUT, lookup).await.ok().flatten();
        self.limit = Some(KnownLimit {
            deliveries: found.unwrap_or(DELIVERY_LIMIT_MIN),
            looked_up_at: Instant::now(),
        });
    }

    fn warn_if_gaps_are_skipped(&self) {
        static WARNING: Once = Once::new();
        if self.consumer.report().may_skip_gaps {
            WARNING.call_once(|| {
                tracing::warn!(
                    "the broker skips deleted records of queues without notice, so a loss can go \
                     unreported, as when this gateway fails; give the topics more retention than \
                     the longest backlog, and do not compact them"
                );
            });
        }
    }

    fn log_undecodable(&self) {
        let records = &self.consumer.report().undecodable;
        if let Some(first) = records.first() {
            self.metrics
                .undecodable_records
                .inc_by(records.len() as u64);
            tracing::warn!(
                group = &*self.group,
                topic = &*self.topic,
                partition = first.partition,
                offset = first.offset,
                count = records.len(),
                reason = first.reason,
                "rejecting records that cannot be decoded"
            );
        }
    }

    /// Logs and counts the records that are on their last delivery. This happens before their
    /// outcome is known, because the gateway may be killed meanwhile.
    fn log_last_deliveries(&self) {
        static UNSUPPORTED: Once = Once::new();
        let report = self.consumer.report();
        let Some(limit) = self.delivery_limit() else {
            return;
        };
        if report.acquired.is_empty() {
            return;
        }

        UNSUPPORTED.call_once(|| {
            tracing::warn!(
                "the broker skips messages at share.delivery.count.limit, even if clients have \
                 only prefetched them"
            );
            tracing::warn!(
                "the broker delivers records of aborted transactions to AMQP queues; set \
                 share.isolation.level=read_committed on their groups"
            );
        });

        for (partition, range) in &report.acquired {
            if range.delivery_count >= limit {
                let count = range
                    .last_offset
                    .abs_diff(range.first_offset)
                    .saturating_add(1);
                self.metrics.last_deliveries.inc_by(count);
                tracing::warn!(
                    group = &*self.group,
                    topic = &*self.topic,
                    partition,
                    offset = range.first_offset,
                    count,
                    limit,
                    "records may be skipped at the delivery limit unless they are acknowledged now"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests;
