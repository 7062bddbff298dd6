//! A follower replica as one fetcher sees it in one leader epoch, and the changes that Fetch
//! responses make to its log.
//!
//! The fetcher appends batches with [`Replica::append`], and cuts off a diverging log with
//! [`Replica::truncate`]. The partition's leader can change during any await, so each change is
//! preceded by [`Replica::check_current`]. A [`Position`] is what the next fetch reports. Its
//! offset acknowledges all records below it, so they must be *stored*: durable, or just written if
//! the topic uses `write.caching`.

use std::cell::{Cell, RefCell};
use std::future::ready;
use std::rc::Rc;

use bytes::Bytes;
use tailwater_backoff::Backoff;
use tailwater_broker::Broker;
use tailwater_partition::{Partition, PartitionError, Truncation};
use tailwater_record::{BatchHeader, BatchRange};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{
    Counter, count, count_many, is_wal_bandwidth_scarce, is_yield_due, yield_now,
};

use super::Shared;
use super::error::{FETCH_BACKOFF, FetchError};
use super::response::{LeaderOffsets, verify_crc};
use super::session::Position;

/// The least and the most bytes that are appended before yielding to other tasks. Each batch counts
/// as [`BATCH_COST_BYTES`] extra. A yield lets the WAL write what has been appended so far, so a
/// response that is split by one takes a second fsync.
const STEP_BYTES_MIN: usize = 256 << 10;
const STEP_BYTES_MAX: usize = 1 << 20;
const BATCH_COST_BYTES: usize = 2 << 10;

/// Whether a replica is fetched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReplicaState {
    Active,
    /// It waits for a retry or a truncation.
    Paused,
    /// It waits for the replication throttle.
    Throttled,
    /// It has another leader epoch, fetcher or role now. This state is final.
    Removed,
}

/// A partition as one fetcher follows it in one leader epoch.
pub(super) struct Replica {
    pub(super) partition: Rc<Partition>,
    pub(super) leader_epoch: i32,
    pub(super) state: Cell<ReplicaState>,
    pub(super) backoff: RefCell<Backoff>,
    /// The leader's log start offset and high watermark from the last response. `None` until a
    /// response has confirmed that the log does not diverge.
    leader: Cell<Option<LeaderOffsets>>,
}

impl Replica {
    pub(super) fn new(partition: Rc<Partition>, leader_epoch: i32) -> Self {
        Self {
            partition,
            leader_epoch,
            state: Cell::new(ReplicaState::Active),
            backoff: RefCell::new(FETCH_BACKOFF),
            leader: Cell::new(None),
        }
    }

    /// Checks that this fetcher may still change the log. The result holds until the next await.
    pub(super) fn check_current(&self) -> Result<(), FetchError> {
        self.partition.check_available()?;
        let leader = self.partition.followed_leader();
        let is_current = self.state.get() != ReplicaState::Removed
            && leader.is_some_and(|leader| leader.leader_epoch == self.leader_epoch);

        // `is_injected` is true only when the simulator's self-test enables this deliberate bug.
        if is_current || mutant::is_injected(Mutant::StaleFetchResponseApplied) {
            Ok(())
        } else {
            Err(FetchError::Stale)
        }
    }

    /// Returns the position to fetch from. Call it after [`Partition::wait_stored`].
    ///
    /// # Errors
    /// Fails if the replica has changed during that wait.
    pub(super) fn position(&self) -> Result<Position, FetchError> {
        let position = self.end_position();
        self.check_stored(position).map(|()| position)
    }

    /// Returns the position after all appended records, whether or not they are stored.
    pub(super) fn end_position(&self) -> Position {
        Position {
            leader_epoch: self.leader_epoch,
            offset: self.partition.log_end(),
            last_epoch: self.partition.last_fetched_epoch(),
            log_start: self.partition.log_start(),
        }
    }

    /// Checks that an earlier [`Self::end_position`] may be acknowledged.
    pub(super) fn check_stored(&self, position: Position) -> Result<(), FetchError> {
        self.check_current()?;
        if position.offset <= self.partition.stored_end() {
            Ok(())
        } else {
            Err(FetchError::Stale)
        }
    }

    /// Returns whether the replication throttle applies to this replica. It does if the balancer is
    /// adding the replica, or if a follower rate is set and the topic lists the replica as
    /// throttled.
    pub(super) fn is_throttled(&self, broker: &Broker) -> bool {
        let broker_id = broker.local_broker_id();
        let index = self.partition.tp().partition;
        let rate = broker.image().settings().replica_fetch.follower_bytes_per_s;
        let is_listed = self
            .partition
            .topic()
            .config
            .follower_throttled
            .contains(index, broker_id);
        let state = self.partition.state();
        let is_balancing = state.is_some_and(|state| state.is_balancing_to(broker_id));
        (rate.is_some() && is_listed) || is_balancing
    }

    /// Returns whether the leader's log may have gaps in its offsets even above the high watermark.
    /// That is so for a compacted topic, and for a mirror of a topic in another cluster (`origin`),
    /// which may have been compacted there.
    pub(super) fn may_have_gaps(&self) -> bool {
        let topic = self.partition.topic();
        topic.config.compact || topic.origin.is_some()
    }

    /// Adopts the leader's high watermark and log start offset, as far as the stored records allow.
    /// Returns whether the log start offset has moved.
    pub(super) fn follow_offsets(&self) -> Result<bool, FetchError> {
        let Some(leader) = self.leader.get() else {
            return Ok(false);
        };
        self.check_current()?;

        let partition = &self.partition;
        partition.follow_high_watermark(leader.high_watermark);
        let log_start = leader.log_start.min(partition.high_watermark().0);
        let moves = log_start > partition.log_start();
        if moves {
            partition.follow_log_start(log_start)?;
        }
        Ok(moves)
    }

    /// Appends validated batches of `records`. `spent_bytes` counts the work since the task last
    /// yielded.
    pub(super) async fn append(
        &self,
        broker: &Broker,
        leader: LeaderOffsets,
        records: &Bytes,
        batches: &[BatchRange],
        spent_bytes: &mut usize,
    ) -> Result<(), FetchError> {
        // Adopt the leader's offsets first, so that a full disk regains the space that the leader's
        // retention has freed.
        self.leader.set(Some(leader));
        self.follow_offsets()?;

        // Writing a run of small batches directly to its segment saves disk bandwidth, but costs an
        // fsync for each partition. Avoid that while producers wait for this replica, unless
        // bandwidth is what they wait for.
        let followed = self.partition.followed_leader();
        let is_in_sync = followed.is_some_and(|followed| followed.is_in_sync);
        let groups_batches = !is_in_sync || is_wal_bandwidth_scarce();

        for BatchRange { header, range } in batches {
            let batch = records.slice(range.clone());
            verify_crc(header, &batch).await?;
            if let Some(truncation) = self.truncation_before(header) {
                Box::pin(self.truncate(truncation)).await?;

                // The truncation has cleared the leader's offsets, which are still valid.
                self.leader.set(Some(leader));
            }

            // A replica that is catching up does not wait for an eviction. It may be the one that
            // must free its log, by attaching, which it does between two fetches.
            if !is_in_sync {
                broker.check_disk_space()?;
            }

            // The replica may be removed or get a new leader during any of the waits above and
            // below.
            broker
                .wait_for_wal_capacity(self.partition.tp(), records.len() - range.start)
                .await;
            self.check_current()?;
            if groups_batches {
                self.partition.expect_appends(records.len() - range.start);
            }
            self.partition.append_as_follower(batch, header)?;
            count_many(Counter::ReplicationBytesIn, range.len() as u64);
            broker.count_follower_append(self.partition.tp(), range.len());

            *spent_bytes += range.len() + BATCH_COST_BYTES;
            if *spent_bytes >= STEP_BYTES_MAX || (*spent_bytes >= STEP_BYTES_MIN && is_yield_due())
            {
                *spent_bytes = 0;
                yield_now().await;
            }
        }
        Ok(())
    }

    /// Returns the truncation without which the log would reject a valid batch. It removes no
    /// records.
    fn truncation_before(&self, header: &BatchHeader) -> Option<Truncation> {
        let partition = &self.partition;
        let end = self.partition.log_end();
        if header.base_offset < end {
            // The log is empty, and starts inside the batch. For example, after DeleteRecords up to
            // offset 15, the leader still returns the whole batch 10 to 19.
            Some(Truncation::RestartAt(header.base_offset))
        } else if partition.last_epoch() > Some(header.partition_leader_epoch) {
            // This replica once led a later epoch in which it wrote no records. Truncating to the
            // log end removes that epoch, so that the older batch can follow.
            Some(Truncation::TruncateTo(end))
        } else {
            None
        }
    }

    /// Replaces the log by the records in tiered storage, after the leader has responded with
    /// `OFFSET_MOVED_TO_TIERED_STORAGE` or to free disk space. Fetching then continues at their
    /// end. Not cancellation safe.
    pub(super) async fn attach(
        &self,
        shared: &Shared,
        leader_log_start: i64,
    ) -> Result<(), FetchError> {
        let bucket = shared.broker.bucket().ok_or(FetchError::NoRemoteStorage)?;
        let _permit = shared.attaches.acquire(1).await;
        self.leader.set(None);
        self.partition.sync().await?;
        self.check_current()?;
        Ok(Box::pin(self.partition.attach_as_follower(&bucket, leader_log_start)).await?)
    }

    /// Durably truncates the log. Not cancellation safe.
    pub(super) async fn truncate(&self, truncation: Truncation) -> Result<(), FetchError> {
        self.leader.set(None);
        self.partition.sync().await?;
        self.check_current()?;

        // The second argument of `truncate` is awaited before reads resume. A follower has nothing
        // to wait for.
        let partition = &self.partition;
        let old_end_offset = partition.log_end();
        let old_epoch = partition.last_epoch();
        partition
            .truncate(truncation, ready(Ok::<(), PartitionError>(())))
            .await?;

        // A truncation that changes nothing would be requested again and again.
        let new_end_offset = partition.log_end();
        if new_end_offset == old_end_offset && partition.last_epoch() == old_epoch {
            return Err(FetchError::InvalidResponse(format!(
                "{truncation:?} does not change the log"
            )));
        }

        count(Counter::ReplicaTruncations);
        tracing::debug!(
            partition = %partition.name(),
            old_end_offset,
            new_end_offset,
            "truncated the log to match the leader"
        );
        Ok(())
    }
}
