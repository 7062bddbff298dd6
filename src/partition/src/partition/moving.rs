//! A partition's move to another shard of the same process.
//!
//! The log [moves](tailwater_storage::MovedLog) separately, and rejects changes meanwhile. The
//! partition keeps serving reads and followers until [`Partition::release`] turns its state into a
//! [`MovedPartition`], from which [`Partition::adopt`] continues on the other shard. The leader
//! epoch does not change.
//!
//! Invariant: a leader is released only when its high watermark is at its log end offset, and it
//! has no ISR proposal pending. No acknowledgement is then outstanding, so the new shard needs
//! only the followers' offsets, and measures their lag from its own start.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use tailwater_metadata::{PartitionState, Topic};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Instant, now};
use tailwater_storage::Log;

use super::{HighWatermark, Lifecycle, Partition, UncommittedBatch};
use crate::FollowerFetch;
use crate::early_acks::EarlyAcks;
use crate::isr::Isr;
use crate::producer_state::ProducerStates;
use crate::role::{Role, RoleState};

/// How long a [request to move](Partition::request_move) keeps new blockers out. It exceeds the
/// time between two attempts, and expires so that a move that is no longer wanted blocks nothing.
const MOVE_REQUEST_PERIOD: Duration = Duration::from_secs(5);

/// The tasks that keep a partition on its shard, and the move that waits for them.
#[derive(Default)]
pub(super) struct MoveBlockers {
    /// The number of [`MoveBlocker`]s.
    count: Cell<u32>,
    /// The time until which no new blocker is granted, because a move is waiting.
    requested_until: Cell<Option<Instant>>,
}

/// The guard of [`Partition::block_moves`].
#[must_use]
pub struct MoveBlocker(Rc<Partition>);

impl Drop for MoveBlocker {
    fn drop(&mut self) {
        self.0.move_blockers.count.update(|count| count - 1);
    }
}

/// The state of a partition between two shards.
pub struct MovedPartition {
    topic: Arc<Topic>,
    high_watermark: HighWatermark,
    uncommitted: VecDeque<UncommittedBatch>,
    producers: ProducerStates,
    verifications_valid_from_ns: u64,
    transactional_end: i64,
    is_remote_conflicted: bool,
    is_manifest_lost: bool,
    is_behind_bucket: bool,
    manifest_session: u64,
    appended_bytes: u64,
    read_bytes: u64,
    /// Present in a cluster.
    replica: Option<MovedReplica>,
}

/// The part of a [`MovedPartition`] that only a replica in a cluster has.
struct MovedReplica {
    state: PartitionState,
    /// The offset at which the leader epoch began, if this replica leads.
    epoch_start: Option<i64>,
    /// The last fetch of each follower, if this replica leads. A fetch session sends an offset only
    /// once, so without these the followers of an idle partition would seem to lag.
    last_fetches: Vec<FollowerFetch>,
    leader_high_watermark: i64,
    bucket_checked_epoch: i32,
    has_been_in_sync: bool,
    followers_move_until: Option<Instant>,
    early_acks: EarlyAcks,
}

impl MovedPartition {
    /// Returns the topic's metadata as the partition had it.
    pub fn topic(&self) -> &Arc<Topic> {
        &self.topic
    }
}

impl Partition {
    /// Keeps the partition on this shard until the guard is dropped. It is for work that must not
    /// overlap with the same work on another shard, such as an upload. Returns `None` if the
    /// partition is moving or waiting to move; the caller then tries again later.
    pub fn block_moves(self: &Rc<Self>) -> Option<MoveBlocker> {
        let requested_until = self.move_blockers.requested_until.get();
        if self.is_moving() || requested_until.is_some_and(|until| now() < until) {
            return None;
        }

        self.move_blockers.count.update(|count| count + 1);
        Some(MoveBlocker(Rc::clone(self)))
    }

    /// Keeps new [blockers](Self::block_moves) out for a few seconds, if the current blockers are
    /// in the way of a move.
    pub fn request_move(&self) {
        if self.move_blockers.count.get() > 0 {
            let until = now() + MOVE_REQUEST_PERIOD;
            self.move_blockers.requested_until.set(Some(until));
        }
    }

    /// Returns whether the partition rejects changes because it is leaving this shard, or has just
    /// arrived.
    pub fn is_moving(&self) -> bool {
        self.log.is_moving()
    }

    /// Returns whether nothing is in progress that ties the partition to this shard.
    pub fn can_move(&self) -> bool {
        let is_waiting_to_lead = self
            .replica()
            .is_some_and(|replica| replica.is_waiting_to_lead());

        let has_proposal =
            self.isr_proposal().is_some() && !mutant::is_injected(Mutant::MovedWithIsrProposal);

        // Below `min.insync.replicas` the high watermark does not advance, so do not wait for it.
        let cannot_commit = self.is_below_min_isr() && self.has_uncommitted_appends();

        // A damaged log is never released, so an attempt would only pause it and roll its segment.
        let is_intact = self.log.damage().is_none();

        self.check_available().is_ok()
            && is_intact
            && self.move_blockers.count.get() == 0
            && !has_proposal
            && !(self.is_diskless() || self.is_bucket_copy() || is_waiting_to_lead || cannot_commit)
    }

    pub(crate) fn is_bucket_copy(&self) -> bool {
        matches!(*self.role.borrow(), RoleState::BucketCopy { .. })
    }

    /// Returns whether this replica leads, and has records above its high watermark.
    pub fn has_uncommitted_appends(&self) -> bool {
        self.is_leader() && self.high_watermark().0 < self.log_end()
    }

    /// Returns whether [`Self::release`] may be called now.
    pub fn can_be_released(&self) -> bool {
        self.can_move() && !self.has_uncommitted_appends() && self.log.can_be_released()
    }

    /// Closes the partition, wakes everything that waits for it, and returns its state. Release the
    /// log first, because its last checkpoint entry needs the producer state.
    pub fn release(&self) -> MovedPartition {
        let replica = self.replica().map(|mut replica| {
            replica.schedule_check(self, None);
            let isr = replica.isr.as_ref();
            MovedReplica {
                state: replica.state.clone(),
                epoch_start: isr.map(Isr::epoch_start),
                last_fetches: isr.map(Isr::last_fetches).unwrap_or_default(),
                leader_high_watermark: replica.leader_high_watermark,
                bucket_checked_epoch: replica.bucket_checked_epoch,
                has_been_in_sync: replica.has_been_in_sync,
                followers_move_until: replica.followers_move_until,
                early_acks: replica.early_acks,
            }
        });
        self.close(Lifecycle::Removed);

        // The other shard's budget and checkpoints have nothing of the producers yet.
        let mut producers = self.producers.take();
        producers.forget_checkpoints();
        self.account_producers();

        MovedPartition {
            topic: Arc::clone(&self.topic()),
            high_watermark: self.high_watermark(),
            uncommitted: self.uncommitted.take(),
            producers,
            verifications_valid_from_ns: self.verifications_valid_from_ns.get(),
            transactional_end: self.transactional_end.get(),
            is_remote_conflicted: self.is_remote_conflicted.get(),
            is_manifest_lost: self.is_manifest_lost.get(),
            is_behind_bucket: self.is_behind_bucket.get(),
            manifest_session: self.manifest_session.get(),
            appended_bytes: self.appended_bytes.get(),
            read_bytes: self.read_bytes.get() + self.tail.read_bytes(),
            replica,
        }
    }

    /// Continues a partition that another shard has released. `log` is its adopted log, and `role`
    /// is the same kind of role as it had there.
    pub fn adopt(log: Log, moved: MovedPartition, role: Role) -> Rc<Self> {
        let producers = mutant::mutate(Mutant::ProducersNotMoved, moved.producers, |_| {
            ProducerStates::default()
        });
        let partition = Self::new(log, moved.topic, role, producers);

        partition.high_watermark.set(moved.high_watermark);
        partition.uncommitted.replace(moved.uncommitted);
        partition.transactional_end.set(moved.transactional_end);
        partition.is_manifest_lost.set(moved.is_manifest_lost);
        partition.is_behind_bucket.set(moved.is_behind_bucket);
        partition.manifest_session.set(moved.manifest_session);
        partition.appended_bytes.set(moved.appended_bytes);
        partition.read_bytes.set(moved.read_bytes);
        partition
            .is_remote_conflicted
            .set(moved.is_remote_conflicted);
        partition
            .verifications_valid_from_ns
            .set(moved.verifications_valid_from_ns);

        if let Some(replica) = moved.replica {
            partition.restore_replica(replica);
        }

        partition.start();
        partition
    }

    /// Restores the replication state of an adopted partition in a cluster.
    fn restore_replica(&self, moved: MovedReplica) {
        let min_isr = self.min_isr(&moved.state);
        let mut replica = self.replica().expect("a replica stays a replica");

        // A leader continues with its followers' offsets, and measures their lag from now on.
        let now = replica.context.clock();
        if let Some(epoch_start) = moved.epoch_start {
            let mut isr = Isr::new(&moved.state, min_isr, epoch_start, now);
            for fetch in moved.last_fetches {
                isr.record_fetch(fetch);
            }
            replica.isr = Some(isr);
        }

        replica.state = moved.state;
        replica.leader_high_watermark = moved.leader_high_watermark;
        replica.bucket_checked_epoch = moved.bucket_checked_epoch;
        replica.has_been_in_sync = moved.has_been_in_sync;
        replica.followers_move_until = moved.followers_move_until;
        replica.early_acks = moved.early_acks;
    }

    /// Completes a promotion or an election that had to wait while the log rejected changes. Call
    /// this when a move has ended, on whichever shard has the partition then.
    pub fn resume_after_move(&self) {
        self.move_blockers.requested_until.set(None);
        if self.check_available().is_ok() {
            self.try_take_over_if_promoted();
            self.resume_serving();
        }
    }
}
