//! The kind of client that reads a partition, which decides which replicas may serve it and how far
//! it may read.
//!
//! The shard that received a fetch picks a [`Reader`] for each partition, and sends it with the
//! read to the shard that owns the partition. A `Slot` is the fetch's state for one partition.

use tailwater_metadata::{BrokerIds, MetadataImage, NO_LEADER, PartitionState, Topic};
use tailwater_partition::FollowerFetch;

use crate::BrokerError;
use crate::broker::BrokerShard;
use crate::fetch::FetchParams;
use crate::fetch::session::Slot;

/// The client of one partition read.
pub(crate) enum Reader {
    /// A consumer of a standalone broker.
    Consumer,
    /// A consumer in a cluster that only the leader may serve.
    LeaderConsumer,
    /// A consumer that a follower may serve (KIP-392).
    RackConsumer {
        /// The brokers to which the leader should redirect the consumer if it can.
        candidates: BrokerIds,
    },
    /// A consumer with a rack, of a diskless partition that another broker leads. This broker either
    /// serves it from the bucket, or redirects it to the leader.
    BucketConsumer {
        leader: i32,
        /// Whether this broker is in the consumer's rack.
        is_in_rack: bool,
    },
    /// A follower.
    Follower {
        broker_id: i32,
        /// The follower's fetch offset, which acknowledges the records below it. Present only in
        /// the first read after the follower has sent that offset.
        acknowledgement: Option<FollowerFetch>,
        /// The offset after the records that earlier responses have returned. Set only for a
        /// streaming fetch, which the follower sends before it has synced those records. The read
        /// continues there instead of at the fetch offset.
        sent_end: Option<i64>,
        /// Whether the replication throttle or the follower's window allows no records now.
        is_throttled: bool,
        /// Whether a new high watermark alone completes the fetch.
        wakes_on_high_watermark: bool,
    },
}

impl Reader {
    /// Returns the reader of a partition of a cluster. The owning shard checks the replica's role
    /// again, because its metadata may be newer.
    ///
    /// # Errors
    /// Fails if this broker has no replica that may serve the client.
    pub(super) fn in_cluster(
        broker: &BrokerShard,
        params: &FetchParams,
        image: &MetadataImage,
        topic: &Topic,
        state: &PartitionState,
        slot: &Slot,
    ) -> Result<Self, BrokerError> {
        let local_id = broker.broker_id();
        let request = &slot.request;

        // A diskless partition has no followers. The brokers in other racks read the bucket instead.
        if let Some(rack) = &params.rack
            && topic.config.is_diskless
            && params.replica.is_none()
            && state.leader != NO_LEADER
        {
            if state.leader == local_id {
                let readers = broker.bucket_readers();
                let readers = readers.of(topic, request.partition).iter().copied();
                return Ok(Self::RackConsumer {
                    candidates: readers.filter(|id| is_in_rack(image, *id, rack)).collect(),
                });
            }
            return Ok(Self::BucketConsumer {
                leader: state.leader,
                is_in_rack: is_in_rack(image, local_id, rack),
            });
        }

        // Otherwise only the leader serves reads, with two exceptions. Any replica may serve a
        // consumer with a rack (KIP-392). A *survivor* serves in place of a lost leader, while there
        // is no quorum to elect another.
        let may_serve = state.leader == local_id
            || (params.rack.is_some() && state.replicas.contains(&local_id))
            || broker.replica_manager.context.is_survivor(state);
        if !may_serve {
            let got = request.current_leader_epoch;
            let current = state.leader_epoch;
            return Err(if got > current {
                BrokerError::UnknownLeaderEpoch { got, current }
            } else {
                BrokerError::NotLeaderOrFollower
            });
        }

        Ok(match (&params.replica, &params.rack) {
            (Some(replica), _) => Self::Follower {
                broker_id: replica.id.broker_id,
                acknowledgement: slot.has_acknowledgement.then_some(FollowerFetch {
                    broker_id: replica.id.broker_id,
                    broker_epoch: replica.id.broker_epoch,
                    offset: request.fetch_offset,
                    log_start: request.log_start_offset,
                }),
                sent_end: slot.sent_end.filter(|_| replica.is_streaming),
                is_throttled: replica.is_window_full
                    || (replica.exceeds_throttle
                        && replica.counts_against_throttle(topic, request.partition)),
                wakes_on_high_watermark: replica.wakes_on_high_watermark,
            },
            (None, Some(rack)) => Self::RackConsumer {
                candidates: followers_in_rack(image, state, rack),
            },
            (None, None) => Self::LeaderConsumer,
        })
    }

    /// Returns whether the leader's tail snapshot gives this client the same result as the leader
    /// would. The snapshot is a copy of the offsets and the newest batches that any shard can read.
    /// It can neither redirect a consumer nor record a follower's progress.
    #[inline]
    pub(super) fn may_use_tail_snapshot(&self) -> bool {
        match self {
            Self::Consumer | Self::LeaderConsumer => true,
            Self::RackConsumer { candidates } => candidates.is_empty(),
            Self::BucketConsumer { .. } | Self::Follower { .. } => false,
        }
    }
}

/// Returns the active in-sync followers in `rack`. The list is empty if the leader is in that rack.
fn followers_in_rack(image: &MetadataImage, state: &PartitionState, rack: &str) -> BrokerIds {
    if is_in_rack(image, state.leader, rack) {
        return BrokerIds::new();
    }
    let isr = state.isr.iter().copied();
    isr.filter(|id| is_in_rack(image, *id, rack)).collect()
}

/// Returns whether broker `id` is active and in `rack`.
fn is_in_rack(image: &MetadataImage, id: i32, rack: &str) -> bool {
    let broker = image.cluster().and_then(|cluster| cluster.broker(id));
    broker.is_some_and(|broker| broker.is_active() && broker.identity.rack.as_deref() == Some(rack))
}
