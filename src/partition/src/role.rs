//! A replica's role, which decides what besides the local log limits the high watermark.
//!
//! The broker chooses the [`Role`] when it opens a partition. Only a replica in a cluster has
//! further state, the [`Replica`], which switches between leading and following. The partition
//! calls [`Replica::advance`] after every event that may commit records. The *bucket* is the object
//! store of tiered storage.

use std::rc::Rc;
use std::time::Duration;

use tailwater_metadata::{BrokerIds, BrokerRegistration, PartitionState, Topic};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Instant, poll_began};

use crate::commit_waiters::CommitWaiters;
use crate::early_acks::EarlyAcks;
use crate::isr::{Isr, IsrInputs, IsrTimeouts};
use crate::{FollowerAck, Partition, ReplicaContext};

/// The time after a change of a topic's placement in which its followers are expected to move.
const FOLLOWER_MOVES_PERIOD: Duration = Duration::from_secs(30);
/// What is added to the stall limit in that time. A follower does not fetch while it moves.
const FOLLOWER_MOVE_TIME: Duration = Duration::from_secs(1);

/// The role of a replica in its partition.
#[derive(Clone)]
pub enum Role {
    /// Leads a partition of a standalone broker. The local log alone decides what is committed.
    SoleLeader,
    /// A copy of a partition in a bucket: on a read-only broker, during a restore, or for the
    /// consumers of another rack. Whatever the local log has is visible, unless the owner
    /// [limits](Partition::limit_high_watermark) that. It accepts no produce requests.
    BucketCopy,
    /// A replica in a cluster, even if it is the only one, because a reassignment can add others at
    /// any time. It leads or follows as [`Partition::apply_state`] directs, and does neither
    /// before.
    Replica(Rc<ReplicaContext>),
}

impl Role {
    /// Returns the role of the partitions of `topic` on a standalone broker.
    pub fn unreplicated(topic: &Topic) -> Self {
        if topic.is_bucket_view() {
            Self::BucketCopy
        } else {
            Self::SoleLeader
        }
    }
}

/// A [`Role`] with the state that it needs.
pub(crate) enum RoleState {
    SoleLeader,
    BucketCopy {
        /// The limit on the high watermark.
        committed_end: i64,
    },
    /// Boxed to keep the partitions of a standalone broker small.
    Replica(Box<Replica>),
}

impl RoleState {
    pub(crate) fn new(role: Role, log_end: i64) -> Self {
        match role {
            Role::SoleLeader => Self::SoleLeader,
            Role::BucketCopy => Self::BucketCopy {
                committed_end: i64::MAX,
            },
            Role::Replica(context) => Self::Replica(Box::new(Replica::new(context, log_end))),
        }
    }

    #[inline]
    pub(crate) fn is_leader(&self) -> bool {
        match self {
            Self::SoleLeader => true,
            Self::BucketCopy { .. } => false,
            Self::Replica(replica) => replica.isr.is_some(),
        }
    }
}

/// The state of a replica in a cluster.
pub(crate) struct Replica {
    pub(crate) context: Rc<ReplicaContext>,
    /// The newest known state. It may be newer than the image, if it came with an AlterPartition
    /// response.
    pub(crate) state: PartitionState,
    /// Present while this replica leads.
    pub(crate) isr: Option<Isr>,
    /// On a follower, the highest high watermark that the current leader has reported.
    pub(crate) leader_high_watermark: i64,
    /// The fetch or ISR removal that last advanced the high watermark, or `None` if the local log
    /// did.
    pub(crate) last_ack: Option<FollowerAck>,
    /// The last leader epoch in which this replica has compared its log with the bucket before
    /// leading. The bucket has no records before epoch 0.
    pub(crate) bucket_checked_epoch: i32,
    /// Whether this replica's log is known to be current: the replica has led, or has shared the
    /// ISR with another. It is cleared by a restart, and by a break in the partition's history such
    /// as an unclean election.
    pub(crate) has_been_in_sync: bool,
    /// The time until which followers may be moving the partition between their shards.
    pub(crate) followers_move_until: Option<Instant>,
    pub(crate) early_acks: EarlyAcks,
    /// The time of the scheduled ISR check.
    check_at: Option<Duration>,
    pub(crate) waiters: CommitWaiters,
}

impl Replica {
    fn new(context: Rc<ReplicaContext>, log_end: i64) -> Self {
        Self {
            context,
            // A placeholder without a leader. Its epoch of -1 makes any real state newer.
            state: PartitionState {
                partition_epoch: -1,
                ..PartitionState::new(BrokerIds::new(), BrokerIds::new(), -1)
            },
            isr: None,
            leader_high_watermark: 0,
            last_ack: None,
            bucket_checked_epoch: 0,
            has_been_in_sync: false,
            followers_move_until: None,
            early_acks: EarlyAcks::new(log_end),
            check_at: None,
            waiters: CommitWaiters::default(),
        }
    }

    /// Returns the new high watermark, given that the local log satisfies acks=all below
    /// `local_end`, and wakes the tasks that wait for it. A leader also queues any new ISR proposal
    /// and schedules its next ISR check.
    pub(crate) fn advance(&mut self, partition: &Partition, local_end: i64) -> i64 {
        let before = partition.high_watermark().0;

        // A follower adopts its leader's high watermark, as far as it has stored the records.
        let Some(isr) = &mut self.isr else {
            let high_watermark = mutant::mutate(
                Mutant::FollowerPassesLeaderHighWatermark,
                local_end.min(self.leader_high_watermark),
                |_| local_end,
            );
            self.waiters.wake_upto(high_watermark);
            return high_watermark;
        };

        let local_end = mutant::mutate(Mutant::LeaderCommitsBeforeOwnSync, local_end, |_| {
            partition.log_end()
        });
        let context = &*self.context;
        let now = context.clock();
        let timeouts = isr_timeouts(context, self.followers_move_until);
        let high_watermark = isr.update(IsrInputs {
            now,
            timeouts,
            local_end,
            written_end: partition.log().written_offset().0,
            high_watermark: before.max(partition.log_start()),
            has_controller: context.has_controller(),
            active_epoch: &|id| context.broker_epoch_if(id, BrokerRegistration::is_active),
        });

        if isr.take_new_proposal() {
            context.isr_proposals.push(partition.tp());
        }

        // Only ever move the check earlier. A check that comes too early is harmless, and cheaper
        // than moving the check with every fetch.
        let deadline = isr.next_deadline(now, timeouts);
        if deadline.is_some_and(|deadline| self.check_at.is_none_or(|at| deadline < at)) {
            self.schedule_check(partition, deadline);
        }

        if high_watermark > before {
            self.last_ack = None;
            self.waiters.wake_upto(high_watermark);
        }
        high_watermark
    }

    /// Gives the followers time to move the partition between their shards.
    pub(crate) fn expect_follower_moves(&mut self) {
        self.followers_move_until = Some(poll_began() + FOLLOWER_MOVES_PERIOD);
    }

    /// Returns whether the controller has elected this replica, but the replica has not begun to
    /// lead.
    pub(crate) fn is_waiting_to_lead(&self) -> bool {
        self.isr.is_none() && self.state.leader == self.context.broker_id()
    }

    pub(crate) fn schedule_check(&mut self, partition: &Partition, at: Option<Duration>) {
        let before = std::mem::replace(&mut self.check_at, at);
        self.context.move_isr_check(partition.tp(), before, at);
    }

    /// Records that a fetch of broker `broker_id`, or its removal from the ISR, has just advanced
    /// the high watermark.
    pub(crate) fn record_ack(&mut self, broker_id: i32) {
        let at = poll_began();
        self.last_ack = Some(FollowerAck { broker_id, at });
    }

    /// Makes every task that waits for this replica check its condition again.
    pub(crate) fn wake_all(&mut self) {
        self.waiters.wake_upto(i64::MAX);
        self.context.low_watermark_changed.notify_all();
    }
}

/// Returns the limits on the lag of a partition's followers, which are higher while they may move.
pub(crate) fn isr_timeouts(
    context: &ReplicaContext,
    followers_move_until: Option<Instant>,
) -> IsrTimeouts {
    let mut timeouts = context.timeouts();
    if followers_move_until.is_some_and(|until| poll_began() < until) {
        timeouts.stall_max = timeouts.stall_max.map(|max| max + FOLLOWER_MOVE_TIME);
    }
    timeouts
}
