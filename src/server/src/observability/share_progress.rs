//! The metrics of the share groups that this node coordinates.

use std::sync::Arc;

use tailwater_broker::Broker;
use tailwater_group::{Reply, Request};
use tailwater_shards::{now, timeout};

use super::consumer_lag::LOOKUP_TIME_MAX;

/// The sums over a share group's partitions of one topic.
#[derive(Clone, Debug, Default)]
pub struct ShareProgress {
    /// The group.
    pub group: Arc<str>,
    /// The topic.
    pub topic: Arc<str>,
    /// The offsets that are not finished.
    pub lag: u64,
    /// The records that members hold.
    pub in_flight: u64,
    /// Repeated deliveries since the offsets were last reset.
    pub redeliveries: u64,
    /// The records that wait for the dead-letter topic.
    pub pending_dead_letters: u64,
}

/// Returns the progress, and the number of groups or topics whose coordinator or leaders did not respond in time.
pub(super) async fn collect(broker: &Broker) -> (Vec<ShareProgress>, usize) {
    let deadline = now() + LOOKUP_TIME_MAX;
    let image = broker.image();
    let mut all = Vec::new();
    let mut unknown = 0;
    for group in broker.share_groups().await {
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
        for offsets in offsets.chunk_by(|a, b| a.partition.0 == b.partition.0) {
            let Some(topic) = image.topic_by_id(offsets[0].partition.0) else {
                continue;
            };
            let zero = ShareProgress {
                group: group.clone(),
                topic: topic.name.clone(),
                ..ShareProgress::default()
            };
            let sum = broker
                .share_progress(&group, offsets, deadline - now())
                .await
                .into_iter()
                .try_fold(zero, |sum, it| {
                    let status = it.status?;
                    Some(ShareProgress {
                        lag: sum.lag.saturating_add_signed(it.lag.max(0)),
                        in_flight: sum.in_flight.saturating_add_signed(status.in_flight),
                        redeliveries: sum.redeliveries.saturating_add_signed(status.redeliveries),
                        pending_dead_letters: sum
                            .pending_dead_letters
                            .saturating_add_signed(status.pending_dead_letters),
                        ..sum
                    })
                });
            unknown += usize::from(sum.is_none());
            all.extend(sum);
        }
    }
    all.sort_by_key(|it| std::cmp::Reverse(it.lag));
    (all, unknown)
}
