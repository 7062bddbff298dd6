//! The progress of share groups, from their coordinators and the partitions' leaders.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tailwater_codec::messages::{SharePartitionOffsets, SharePartitionStatus};
use tailwater_group::ShareOffset;
use tailwater_metadata::{OFFSETS_TOPIC, SHARE_FEATURE};
use tailwater_shards::{ShardId, now, timeout, yield_now};
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use super::peer::{self, PeerCall, PeerResult};
use super::{ShareError, ShareKey};
use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;
use crate::{Broker, BrokerError};

const CONCURRENT_CALLS_MAX: usize = 64;
const REFRESH_WAIT_MAX: Duration = Duration::from_secs(2);

pub(super) fn of_leader(
    broker: &Rc<BrokerShard>,
    key: &ShareKey,
    kind: i8,
) -> Result<PeerResult, ShareError> {
    if kind == peer::RESUME {
        super::partition::SharePartition::open(broker, key, &Arc::default())?;
    } else if kind == peer::REFRESH
        && let Some(share) = broker.shares.find(key)
    {
        share.request_write(broker);
    }
    let log = broker
        .partitions
        .borrow()
        .find(key.1)
        .ok()
        .filter(|it| it.is_leader());
    let offsets = log.ok_or(BrokerError::NotLeaderOrFollower)?.offsets();
    let share = broker.shares.find(key);
    Ok(PeerResult {
        log_start: offsets.log_start,
        high_watermark: offsets.high_watermark,
        in_flight: share.as_ref().map_or(0, |it| it.window.borrow().held()),
        dead_letter_error: share
            .and_then(|it| it.dead_letter_error.borrow().clone())
            .map(|it| it.message),
        ..PeerResult::default()
    })
}

impl Broker {
    /// Completes a group's stored offsets with what the leaders know. Where one does not respond within `wait_max`, the lag is -1
    /// and there is no status.
    pub async fn share_progress(
        &self,
        group: &Arc<str>,
        offsets: &[ShareOffset],
        wait_max: Duration,
    ) -> Vec<SharePartitionOffsets> {
        let deadline = now() + wait_max;
        let describe = async |stored: &ShareOffset| {
            let call = PeerCall::new(
                if stored.dead_letters > 0 {
                    peer::RESUME
                } else {
                    peer::STATUS
                },
                &(
                    group.clone(),
                    TopicPartition::new(stored.partition.0, stored.partition.1),
                ),
            );
            let leader = timeout(deadline - now(), peer::call(&self.inner, call))
                .await
                .ok()
                .and_then(Result::ok);
            let lag = |it: &PeerResult| {
                it.high_watermark
                    .saturating_sub(it.log_start.max(stored.start_offset + stored.finished))
                    .max(0)
            };
            tailwater_shards::yield_if_due().await;
            SharePartitionOffsets {
                partition_index: stored.partition.1,
                start_offset: stored.start_offset,
                leader_epoch: stored.leader_epoch,
                lag: leader
                    .as_ref()
                    .filter(|_| stored.start_offset >= 0)
                    .map_or(-1, lag),
                status: leader.map(|it| SharePartitionStatus {
                    finished: stored.finished,
                    in_flight: it.in_flight,
                    redeliveries: stored.redeliveries,
                    pending_dead_letters: stored.dead_letters,
                    dead_letter_error: it.dead_letter_error,
                }),
                ..Default::default()
            }
        };
        stream::iter(offsets)
            .map(describe)
            .buffered(CONCURRENT_CALLS_MAX)
            .collect()
            .await
    }

    /// Tells the leaders that a group's offsets have been replaced, in case a removed member still has its session. A leader that
    /// does not respond finds out when it next has a record to deliver.
    pub async fn refresh_share_partitions(&self, group: &Arc<str>, partitions: Vec<(Uuid, i32)>) {
        let calls = stream::iter(partitions).for_each_concurrent(
            CONCURRENT_CALLS_MAX,
            async |(topic, index)| {
                let key = (group.clone(), TopicPartition::new(topic, index));
                _ = peer::call(&self.inner, PeerCall::new(peer::REFRESH, &key)).await;
                yield_now().await;
            },
        );
        _ = timeout(REFRESH_WAIT_MAX, calls).await;
    }

    /// Returns the IDs of the topics that a share group reads, from its coordinator on any node.
    ///
    /// # Errors
    /// The coordinator is unavailable.
    pub async fn share_group_topics(&self, group: &str) -> Result<Vec<Uuid>, ShareError> {
        if self.image().topic(OFFSETS_TOPIC).is_none()
            || !self.image().has_feature(SHARE_FEATURE, 1)
        {
            return Ok(Vec::new());
        }
        Ok(peer::call(
            &self.inner,
            PeerCall {
                kind: peer::LIST_TOPICS,
                group: group.into(),
                ..PeerCall::default()
            },
        )
        .await?
        .topics)
    }

    /// Returns the share groups that this node coordinates.
    pub async fn share_groups(&self) -> Vec<Arc<str>> {
        let mut all = Vec::new();
        for shard in (0..self.inner.shards).map(ShardId) {
            let list = async |broker: &Rc<BrokerShard>| {
                let mut found = Vec::new();
                for runtime in broker.groups.all() {
                    found.extend(runtime.inspect(|it| it.share_groups()).unwrap_or_default());
                    yield_now().await;
                }
                found
            };
            all.extend(
                self.inner
                    .invoke_on(shard, CallKind::Internal, list)
                    .await
                    .unwrap_or_default(),
            );
        }
        all
    }
}
