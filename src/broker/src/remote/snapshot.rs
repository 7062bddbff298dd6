//! The task that periodically copies the compacted partitions that this shard leads to the bucket, one at a time.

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

type Snapshots = BTreeMap<TopicPartition, RemoteSnapshot>;

/// The partitions whose snapshots are due, each with the high watermark to reach and the time at which it was seen.
#[derive(Default)]
pub(super) struct PendingSnapshots(BTreeMap<TopicPartition, (i64, Instant)>);

impl PendingSnapshots {
    /// Returns the age of the oldest entry.
    pub(super) fn lag(&self) -> Duration {
        let ages = self.0.values().map(|(_, since)| since.elapsed());
        ages.max().unwrap_or_default()
    }

    /// Adds a partition that needs a snapshot, with its entry in `previous` if it has one.
    fn add(&mut self, partition: &Partition, previous: Option<(i64, Instant)>) {
        let topic = partition.topic();
        let end = partition.high_watermark().0;
        let is_copied =
            topic.config.compact && &*topic.name != TRANSACTIONS_TOPIC && topic.mirror().is_none();
        if is_copied && partition.is_leader() && end > 0 {
            let (offset, since) = previous.unwrap_or((end, now()));
            self.0.insert(partition.tp(), (offset.min(end), since));
        }
    }

    /// Removes a partition's entry if its snapshot, which ends at `end_offset`, has reached it.
    fn complete(&mut self, tp: TopicPartition, end_offset: i64) {
        if self
            .0
            .get(&tp)
            .is_some_and(|(offset, _)| *offset <= end_offset)
        {
            self.0.remove(&tp);
        }
    }
}

/// Marks all snapshots as due before a round, so that the lag also shows partitions that wait for their turn.
async fn mark_pending(broker: &BrokerShard) {
    let Some(remote) = &broker.remote else {
        return;
    };
    let mut pending = PendingSnapshots::default();
    let mut work = YieldBudget::default();
    let partitions = broker.partitions.borrow().all();
    for partition in partitions {
        work.spend(1).await;
        let previous = remote
            .pending_snapshots
            .borrow()
            .0
            .get(&partition.tp())
            .copied();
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
            let mut pause_ms = startup_ms;
            mark_pending(&broker).await;
            if let Some(bucket) = broker.bucket().filter(|_| broker.backup.borrow().is_some()) {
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
            Ok(snapshot) => current.extend(snapshot.map(|snapshot| (partition.tp(), snapshot))),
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
                if !std::mem::replace(&mut has_logged, true) {
                    tracing::warn!(partition = %partition.name(), %error, "failed to update the snapshot of a compacted partition");
                }
            }
        }
    }
    current
}

async fn update(
    broker: &BrokerShard,
    bucket: &Bucket,
    partition: &Rc<Partition>,
    snapshot: Option<RemoteSnapshot>,
) -> Result<Option<RemoteSnapshot>, TieringError> {
    // Tiering fences the writer, which would not notice as long as the log is unchanged.
    let snapshot = snapshot
        .filter(|snapshot| snapshot.check_leader().is_ok() && partition.remote_summary().is_none());
    // A partition that was tiered before it became compacted keeps its manifest until its remote segments are deleted.
    let may_write = partition.has_committed_epoch_start()
        && partition.log_end() > 0
        && partition.remote_summary().is_none()
        && !broker.is_remote_halted()
        && is_backed_up(broker, partition.tp(), partition.leader_epoch());
    if !may_write {
        return Ok(snapshot);
    }
    let kind = manifest_kind(&partition.topic());
    let mut snapshot = match (kind, snapshot) {
        (Some(ManifestKind::Snapshot), Some(snapshot)) => snapshot,
        (Some(ManifestKind::Snapshot), None) => {
            RemoteSnapshot::open(bucket, Rc::clone(partition)).await?
        }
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
