//! The progress of share groups, from their coordinators and the partitions' leaders.
//!
//! The coordinator has a group's stored offsets. [`Broker::share_progress`] adds what only the
//! leaders know, such as the lag, by calling [`of_leader`] on each of them.
//!
//! A *share partition* is a leader's in-memory delivery state for one group. Its *dead letters* are
//! the failed records that still have to be copied to the group's dead-letter topic. A record is
//! *finished* if it needs no further delivery.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use tailwater_codec::messages::{SharePartitionOffsets, SharePartitionStatus};
use tailwater_group::{ShareOffset, TopicIdPartition};
use tailwater_metadata::{OFFSETS_TOPIC, SHARE_FEATURE};
use tailwater_record::Lag;
use tailwater_shards::{ShardId, now, timeout, yield_now};
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use super::peer::{self, PeerCall, PeerResult};
use super::{ShareError, ShareKey, dead_letters};
use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;
use crate::{Broker, BrokerError};

/// The most calls to leaders that one request has in flight.
const CONCURRENT_CALLS_MAX: usize = 64;
/// The longest wait for the leaders to learn that a group's offsets were replaced.
const REFRESH_WAIT_MAX: Duration = Duration::from_secs(2);

/// Handles a `STATUS`, `RESUME` or `REFRESH` call on the leader's shard. Returns the partition's
/// offsets and the status of the group's share partition.
pub(super) fn of_leader(
    broker: &Rc<BrokerShard>,
    key: &ShareKey,
    kind: i8,
) -> Result<PeerResult, ShareError> {
    if kind == peer::RESUME {
        // Opening the share partition loads its state and writes its dead letters.
        let payer = dead_letters::payer(&broker.image(), &key.group);
        super::partition::SharePartition::open(broker, key, payer.as_ref())?;
    } else if kind == peer::REFRESH
        && let Some(share) = broker.shares.find(key)
    {
        // Make the share partition write its state. If the offsets have been reset, the coordinator
        // rejects that write, which closes the share partition.
        share.request_write(broker);
    }

    let offsets = match broker.partitions.borrow().find(key.tp) {
        Ok(log) if log.is_leader() => log.offsets(),
        _ => return Err(BrokerError::NotLeaderOrFollower.into()),
    };
    let mut result = PeerResult {
        log_start: offsets.log_start,
        // The lag includes records that have been acknowledged with acks=1 and await their fsync.
        high_watermark: offsets.acknowledged_end,
        ..PeerResult::default()
    };

    if let Some(share) = broker.shares.find(key) {
        result.in_flight = share.window.borrow().held();
        let error = share.dead_letter_error.borrow().clone();
        result.dead_letter_error = error.map(|error| error.message);
    }
    Ok(result)
}

impl Broker {
    /// Completes a group's stored offsets with what the leaders know. If a leader does not respond
    /// within `wait_max`, the lag of its partition is -1 and there is no status.
    pub async fn share_progress(
        &self,
        group: &Arc<str>,
        offsets: &[ShareOffset],
        wait_max: Duration,
    ) -> Vec<SharePartitionOffsets> {
        let deadline = now() + wait_max;
        let describe = async |stored: &ShareOffset| {
            // Ask the partition's leader, and have it resume any pending dead letters.
            let TopicIdPartition { topic_id, index } = stored.partition;
            let key = ShareKey::new(group, TopicPartition::new(topic_id, index));
            let kind = if stored.dead_letters > 0 {
                peer::RESUME
            } else {
                peer::STATUS
            };
            let call = peer::call(&self.inner, PeerCall::new(kind, &key));
            let leader = timeout(deadline - now(), call)
                .await
                .ok()
                .and_then(Result::ok);
            tailwater_shards::yield_if_due().await;

            let lag = match &leader {
                Some(leader) if stored.start_offset >= 0 => Some(Lag {
                    committed: stored.start_offset,
                    finished: stored.finished,
                    start: leader.log_start,
                    end: leader.high_watermark,
                }),
                _ => None,
            };

            SharePartitionOffsets {
                partition_index: index,
                start_offset: stored.start_offset,
                leader_epoch: stored.leader_epoch,
                lag: lag.map_or(-1, Lag::offsets),
                status: leader.map(|leader| SharePartitionStatus {
                    finished: stored.finished,
                    in_flight: leader.in_flight,
                    redeliveries: stored.redeliveries,
                    pending_dead_letters: stored.dead_letters,
                    dead_letter_error: leader.dead_letter_error,
                    skipped: lag.map_or(0, Lag::skipped),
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

    /// Tells the leaders that a group's offsets have been replaced, in case a removed member still
    /// has its session. A leader that does not respond finds out when it next has a record to
    /// deliver.
    pub async fn refresh_share_partitions(
        &self,
        group: &Arc<str>,
        partitions: Vec<TopicIdPartition>,
    ) {
        let calls =
            stream::iter(partitions).for_each_concurrent(CONCURRENT_CALLS_MAX, async |partition| {
                let tp = TopicPartition::new(partition.topic_id, partition.index);
                let key = ShareKey::new(group, tp);
                _ = peer::call(&self.inner, PeerCall::new(peer::REFRESH, &key)).await;
                yield_now().await;
            });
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

        let call = PeerCall {
            kind: peer::LIST_TOPICS,
            group: group.into(),
            ..PeerCall::default()
        };
        Ok(peer::call(&self.inner, call).await?.topics)
    }

    /// Returns the share groups that this node coordinates.
    pub async fn share_groups(&self) -> Vec<Arc<str>> {
        let mut all = Vec::new();
        for shard in (0..self.inner.shards).map(ShardId) {
            let list = async |broker: &Rc<BrokerShard>| {
                let mut found = Vec::new();
                for runtime in broker.groups.all() {
                    found.extend(
                        runtime
                            .inspect(|groups| groups.share_groups())
                            .unwrap_or_default(),
                    );
                    yield_now().await;
                }
                found
            };
            // A shard that has stopped has no groups.
            let found = self.inner.invoke_on(shard, CallKind::Internal, list).await;
            all.extend(found.unwrap_or_default());
        }
        all
    }
}
