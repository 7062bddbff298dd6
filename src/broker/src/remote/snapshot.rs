//! The task that periodically copies the compacted partitions that this shard leads to the bucket
//! (the object store), one at a time.
//!
//! Compacted topics are not tiered, but a restore from the bucket needs them. The copy of a
//! partition is its *snapshot*, and a [`RemoteSnapshot`] is the *writer* that updates it. A
//! *manifest* is the object that lists a partition's data in the bucket, either a snapshot or
//! tiered segments.
//!
//! Each round first notes which snapshots are due ([`mark_pending`]), which is the basis of the
//! snapshot lag metric, and then updates them ([`update_all`]). Nothing is written until the bucket
//! has a backup of the cluster metadata that names the partition.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tailwater_metadata::TRANSACTIONS_TOPIC;
use tailwater_partition::{Partition, PartitionError, RemoteSnapshot, TieringError};
use tailwater_shards::{Counter, Instant, YieldBudget, count, now, sleep, spawn};
use tailwater_storage::TopicPartition;
use tailwater_tiered::{Bucket, ManifestKind, RemoteConfig};

use super::backup::format::manifest_kind;
use super::backup::is_backed_up;
use crate::broker::BrokerShard;

/// The writer of each partition's snapshot. Writers are kept from one round to the next.
type Snapshots = BTreeMap<TopicPartition, RemoteSnapshot>;

/// The partitions whose snapshots are due.
#[derive(Default)]
pub(super) struct PendingSnapshots {
    by_partition: BTreeMap<TopicPartition, PendingSnapshot>,
}

/// A snapshot that is due.
#[derive(Clone, Copy)]
pub(super) struct PendingSnapshot {
    /// The high watermark that the snapshot must reach.
    offset: i64,
    /// When that high watermark was seen.
    since: Instant,
}

impl PendingSnapshots {
    /// Returns the age of the oldest entry.
    pub(super) fn lag(&self) -> Duration {
        let ages = self
            .by_partition
            .values()
            .map(|pending| pending.since.elapsed());
        ages.max().unwrap_or_default()
    }

    fn get(&self, tp: TopicPartition) -> Option<PendingSnapshot> {
        self.by_partition.get(&tp).copied()
    }

    /// Removes the entry of a partition that leaves this shard.
    pub(super) fn remove(&mut self, tp: TopicPartition) -> Option<PendingSnapshot> {
        self.by_partition.remove(&tp)
    }

    /// Adds a partition if it needs a snapshot. `previous` is the partition's entry from the last
    /// round, which stays in effect until a snapshot has reached it.
    pub(super) fn add(&mut self, partition: &Partition, previous: Option<PendingSnapshot>) {
        let topic = partition.topic();
        let end = partition.high_watermark().0;
        let is_copied =
            topic.config.compact && &*topic.name != TRANSACTIONS_TOPIC && topic.mirror().is_none();
        if is_copied && partition.is_leader() && end > 0 {
            let mut pending = previous.unwrap_or(PendingSnapshot {
                offset: end,
                since: now(),
            });
            pending.offset = pending.offset.min(end);
            self.by_partition.insert(partition.tp(), pending);
        }
    }

    /// Removes a partition's entry if its snapshot, which ends at `end_offset`, has reached the
    /// entry's offset.
    fn complete(&mut self, tp: TopicPartition, end_offset: i64) {
        if self
            .get(tp)
            .is_some_and(|pending| pending.offset <= end_offset)
        {
            self.by_partition.remove(&tp);
        }
    }
}

/// Marks all snapshots as due before a round, so that the lag also shows partitions that wait for
/// their turn.
async fn mark_pending(broker: &BrokerShard) {
    let Some(remote) = &broker.remote else {
        return;
    };

    let mut pending = PendingSnapshots::default();
    let mut work = YieldBudget::default();
    let partitions = broker.partitions.borrow().all();
    for partition in partitions {
        work.spend(1).await;
        let previous = remote.pending_snapshots.borrow().get(partition.tp());
        pending.add(&partition, previous);
    }

    *remote.pending_snapshots.borrow_mut() = pending;
}

/// Starts this shard's task. Its first round follows the first metadata backup.
pub(super) fn start(broker: &Rc<BrokerShard>, config: &RemoteConfig) {
    let broker = Rc::clone(broker);
    let startup_ms = config.task_interval_ms;
    let interval_ms = config.backup_interval_ms;

    spawn("remote snapshots", async move {
        let mut snapshots = Snapshots::new();
        while !broker.is_stopping() {
            mark_pending(&broker).await;

            // Until the first metadata backup is known, only check again after the shorter startup
            // pause.
            let has_backup = broker.backup.borrow().is_some();
            let mut pause_ms = startup_ms;
            if let Some(bucket) = broker.bucket()
                && has_backup
            {
                snapshots = Box::pin(update_all(&broker, &bucket, snapshots)).await;
                pause_ms = interval_ms;
            }
            sleep(Duration::from_millis(pause_ms)).await;
        }
    })
    .detach();
}

/// Runs one round, and returns the writers that remain usable. Logs only the round's first failure.
async fn update_all(
    broker: &Rc<BrokerShard>,
    bucket: &Bucket,
    mut previous: Snapshots,
) -> Snapshots {
    let mut current = Snapshots::new();
    let mut work = YieldBudget::default();
    let mut has_logged = false;
    let partitions = broker.partitions.borrow().all();

    for partition in partitions {
        work.spend(1).await;
        let snapshot = previous.remove(&partition.tp());
        match update(broker, bucket, &partition, snapshot).await {
            Ok(Some(snapshot)) => {
                current.insert(partition.tp(), snapshot);
            }
            Ok(None) => {}
            // The replica stopped leading or was closed, which is not a failure.
            Err(TieringError::Partition(
                PartitionError::WrongRole
                | PartitionError::FencedLeaderEpoch { .. }
                | PartitionError::NotFound
                | PartitionError::ShuttingDown,
            )) => {}
            Err(error) => {
                if matches!(error, TieringError::ForeignManifest { .. }) {
                    Box::pin(broker.report_foreign_manifest(&partition, &error)).await;
                }
                broker.report_bucket_conflict(&partition, &error).await;
                count(Counter::RemoteSnapshotErrors);
                if !has_logged {
                    has_logged = true;
                    tracing::warn!(
                        partition = %partition.name(),
                        %error,
                        "failed to update the snapshot of a compacted partition"
                    );
                }
            }
        }
    }
    current
}

/// Brings one partition's snapshot up to date, if the partition may write. `snapshot` is its writer
/// from the previous round. Returns the writer for the next round.
async fn update(
    broker: &BrokerShard,
    bucket: &Bucket,
    partition: &Rc<Partition>,
    snapshot: Option<RemoteSnapshot>,
) -> Result<Option<RemoteSnapshot>, TieringError> {
    // Drop the writer if its leadership has ended, or if the partition has become tiered (it then
    // has a `remote_summary`). Tiering replaces the writer's manifest, but the writer would notice
    // that only at its next write.
    let snapshot = snapshot
        .filter(|snapshot| snapshot.check_leader().is_ok() && partition.remote_summary().is_none());

    // Check that the partition may write. A new leader first waits until its high watermark is
    // current. A partition that was tiered before it became compacted keeps its tiered manifest
    // until its remote segments are deleted.
    let may_write = partition.has_committed_epoch_start()
        && partition.log_end() > 0
        && partition.remote_summary().is_none()
        && !broker.is_remote_halted()
        && is_backed_up(broker, partition.tp(), partition.leader_epoch());
    if !may_write {
        return Ok(snapshot);
    }

    // A writer on the partition's next shard must not overlap with this one.
    let Some(_blocker) = partition.block_moves() else {
        return Ok(snapshot);
    };

    let kind = manifest_kind(&partition.topic());
    let mut snapshot = match (kind, snapshot) {
        (Some(ManifestKind::Snapshot), Some(snapshot)) => snapshot,
        (Some(ManifestKind::Snapshot), None) => {
            RemoteSnapshot::open(bucket, Rc::clone(partition)).await?
        }
        // The topic is no longer uploaded, so its snapshot is cleared.
        (None, Some(snapshot)) => return snapshot.clear().await.map(|()| None),
        (None, None) | (Some(ManifestKind::Tiered), _) => return Ok(None),
    };

    snapshot.update().await?;
    if let Some(remote) = &broker.remote {
        let mut pending = remote.pending_snapshots.borrow_mut();
        pending.complete(partition.tp(), snapshot.end_offset());
    }
    Ok(Some(snapshot))
}
