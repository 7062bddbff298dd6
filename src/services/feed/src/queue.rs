//! Consuming a share group for clients that prefetch messages and may never look at them.
//!
//! Each acquisition counts as a delivery, so gateways ask the broker to waive the delivery limit. It still applies with a
//! dead-letter topic, which keeps the records, and on Apache Kafka, where each last delivery is reported.
//! Asking for the waiver also makes Tailwater deliver only committed records.

use std::sync::{Arc, Once};
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use tailwater_client::{Client, Error, ShareConsumer, ShareRecord, Tokio, Topic};
use tailwater_service::ServiceContext;
use tokio::time::{Instant, timeout};

use crate::decode_queue;

/// The default of `share.delivery.count.limit`. A consumer's ACLs do not allow it to read the real one.
const DELIVERY_LIMIT: i16 = 5;
const POLL_BYTES: usize = 4 << 20;
/// The time after which delivery starts without the check for deleted records.
const GAP_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// A gateway's counters of the records that its share groups may not deliver.
#[derive(Clone)]
pub struct QueueMetrics {
    undecodable_records: Counter,
    last_deliveries: Counter,
    gaps: Counter,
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
                "Times that a starting consumer found records deleted that its share group had not acknowledged",
            ),
            last_deliveries: counter(
                "queue_last_deliveries",
                "Deliveries after which the broker may skip an unacknowledged record",
            ),
        }
    }
}

/// Logs and counts that records were deleted before a share group had acknowledged them, and returns a description.
///
/// This must precede the first fetch, at which the broker skips them without a trace. A failed check is only logged.
pub async fn report_queue_gap(
    client: &mut Client<Tokio>,
    group: &str,
    topic: &Topic,
    metrics: &QueueMetrics,
) -> Option<String> {
    let found = timeout(GAP_CHECK_TIMEOUT, Box::pin(find_gaps(client, group, topic))).await;
    let error = match found {
        Ok(Ok(gaps)) if gaps.is_empty() => return None,
        Ok(Ok(gaps)) => {
            let records = format!("{} were deleted", gaps.join(", "));
            metrics.gaps.inc();
            tracing::warn!(
                group,
                records,
                "records were deleted before a share group had acknowledged them"
            );
            return Some(records);
        }
        Ok(Err(error)) => error.to_string(),
        Err(elapsed) => elapsed.to_string(),
    };
    tracing::warn!(
        group,
        error,
        "cannot check a share group for deleted records"
    );
    None
}

async fn find_gaps(
    client: &mut Client<Tokio>,
    group: &str,
    topic: &Topic,
) -> Result<Vec<String>, Error> {
    // In this order, records that are acknowledged and deleted meanwhile do not count.
    let bounds = client.bounds(topic).await?;
    let offsets = client.share_offsets(group).await?;
    let gaps = bounds
        .into_iter()
        .filter_map(|(partition, (log_start, _))| {
            let progress = offsets.get(&(Arc::clone(&topic.name), partition))?;
            let (first, last) = (progress.start_offset, log_start - 1);
            let delivered = (progress.status.as_ref())
                .map_or(0, |it| it.finished + it.in_flight + it.pending_dead_letters);
            (first >= 0 && first + delivered <= last)
                .then(|| format!("offsets {first} to {last} of {}-{partition}", topic.name))
        });
    Ok(gaps.collect())
}

/// A member of a share group that reads all partitions of one topic.
pub struct QueueMember {
    /// The consumer, for acknowledgements. Fetch with [`Self::poll`].
    pub consumer: ShareConsumer<Tokio>,
    group: Arc<str>,
    topic: Arc<str>,
    metrics: QueueMetrics,
    /// The number of records that all polls have returned.
    returned: usize,
    /// The time of the first delivery, for as long as all records have been redeliveries under a limit.
    slow_start: Option<Instant>,
}

impl QueueMember {
    /// Creates a member, which joins at its first poll. Expensive batches wait in the [`decode_queue`] of `principal`.
    #[must_use]
    pub fn new(
        client: Client<Tokio>,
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
        Self {
            consumer,
            group: group.into(),
            topic: Arc::clone(&topic.name),
            metrics: metrics.clone(),
            returned: 0,
            slow_start: None,
        }
    }

    /// Returns how many records to prefetch at most, while `unsettled` ones are held.
    ///
    /// Short-lived clients would take the same records to a delivery limit without reading them. So a member that starts
    /// with redeliveries gets one. That grows with each settlement, and doubles each second for clients that settle in batches.
    #[must_use]
    pub fn prefetch_max(&self, unsettled: usize) -> usize {
        match self.slow_start {
            None if self.returned == 0 => 1,
            None => usize::MAX,
            Some(start) => {
                let settled = self.returned.saturating_sub(unsettled).max(1);
                let factor = 2_usize.saturating_pow(start.elapsed().as_secs() as u32);
                settled.saturating_mul(factor).saturating_sub(unsettled)
            }
        }
    }

    /// Calls [`ShareConsumer::poll_once`], and logs and counts the records at risk. If it returns any records, the caller
    /// must reserve their memory and then call [`ShareConsumer::release_buffers`].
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
        self.log_last_deliveries();
        let records = result.as_deref().unwrap_or_default();
        let is_waived = self.consumer.report().is_limit_waived == Some(true);
        if records.is_empty() {
            self.consumer.release_buffers();
        } else if is_waived || records.iter().any(|it| it.delivery_count <= 1) {
            self.slow_start = None;
        } else if self.returned == 0 {
            self.slow_start = Some(Instant::now());
        }
        self.returned += records.len();
        result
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

    /// Reports before the outcome is known, because the gateway may be killed meanwhile.
    fn log_last_deliveries(&self) {
        static UNSUPPORTED: Once = Once::new();
        let report = self.consumer.report();
        if report.is_limit_waived.is_some() || report.acquired.is_empty() {
            return;
        }
        UNSUPPORTED.call_once(|| {
            tracing::warn!("the broker skips messages at share.delivery.count.limit, even if clients have only prefetched them");
            tracing::warn!("the broker delivers records of aborted transactions to AMQP queues; set share.isolation.level=read_committed on their groups");
        });
        for (partition, range) in &report.acquired {
            if range.delivery_count >= DELIVERY_LIMIT {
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
                    "records are at the default delivery limit, and may be skipped unless they are acknowledged now"
                );
            }
        }
    }
}
