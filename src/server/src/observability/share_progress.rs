//! Computes the metrics of the share groups (KIP-932) that this node coordinates, as part of the
//! consumer lag in `/metrics`.
//!
//! For each group, [`collect`] gets the stored offsets from the coordinator, asks the partitions'
//! leaders for their progress, and sums the results by topic. All groups share one deadline.

use std::sync::Arc;

use tailwater_broker::Broker;
use tailwater_group::{Reply, Request, ShareOffset};
use tailwater_shards::{Instant, now, timeout};

use super::consumer_lag::LOOKUP_TIME_MAX;

/// The sums over a share group's partitions of one topic.
#[derive(Clone, Debug, Default)]
pub struct ShareProgress {
    /// The group.
    pub group: Arc<str>,
    /// The topic.
    pub topic: Arc<str>,
    /// The number of offsets that the group has yet to finish processing.
    pub lag: u64,
    /// The records that members have acquired and not yet acknowledged.
    pub in_flight: u64,
    /// Repeated deliveries since the offsets were last reset.
    pub redeliveries: u64,
    /// The records that wait for the dead-letter topic.
    pub pending_dead_letters: u64,
}

/// The progress of all share groups.
pub(super) struct ShareReport {
    /// The progress by group and topic, with the largest lag first.
    pub(super) shares: Vec<ShareProgress>,
    /// The number of groups or topics whose coordinator or leaders did not respond in time.
    pub(super) unknown: usize,
}

/// Asks the coordinators and the partition leaders for the progress of all share groups.
pub(super) async fn collect(broker: &Broker) -> ShareReport {
    let deadline = now() + LOOKUP_TIME_MAX;
    let image = broker.image();
    let mut all = Vec::new();
    let mut unknown = 0;

    for group in broker.share_groups().await {
        // Get the group's stored offsets from its coordinator, unless the time is up.
        let call =
            broker.call_group_coordinator(group.clone(), Request::ShareOffsets(group.clone()));
        let reply = if now() < deadline {
            timeout(deadline - now(), call).await.ok()
        } else {
            None
        };
        let Some(Ok(Reply::ShareOffsets(Ok(offsets)))) = reply else {
            unknown += 1;
            continue;
        };

        // The offsets are keyed by topic ID and partition. Sum them up by topic.
        for offsets in offsets.chunk_by(|a, b| a.partition.topic_id == b.partition.topic_id) {
            let Some(topic) = image.topic_by_id(offsets[0].partition.topic_id) else {
                continue;
            };
            match topic_progress(broker, &group, &topic.name, offsets, deadline).await {
                Some(progress) => all.push(progress),
                None => unknown += 1,
            }
        }
    }

    all.sort_by_key(|progress| std::cmp::Reverse(progress.lag));
    ShareReport {
        shares: all,
        unknown,
    }
}

/// Asks the leaders of one topic's partitions for a group's progress. Returns the sum, or `None` if
/// the status of any partition is unknown.
async fn topic_progress(
    broker: &Broker,
    group: &Arc<str>,
    topic: &Arc<str>,
    offsets: &[ShareOffset],
    deadline: Instant,
) -> Option<ShareProgress> {
    let partitions = broker
        .share_progress(group, offsets, deadline - now())
        .await;

    let mut sum = ShareProgress {
        group: Arc::clone(group),
        topic: Arc::clone(topic),
        ..ShareProgress::default()
    };
    for partition in partitions {
        let status = partition.status?;
        sum.lag = sum.lag.saturating_add_signed(partition.lag.max(0));
        sum.in_flight = sum.in_flight.saturating_add_signed(status.in_flight);
        sum.redeliveries = sum.redeliveries.saturating_add_signed(status.redeliveries);
        sum.pending_dead_letters = sum
            .pending_dead_letters
            .saturating_add_signed(status.pending_dead_letters);
    }
    Some(sum)
}
