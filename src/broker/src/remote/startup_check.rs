//! Compares a standalone broker's logs with the bucket (the object store) at startup. In a cluster,
//! each replica makes that comparison when it is elected.
//!
//! The broker's disk may be an old snapshot. The bucket then has records that the logs lack: the
//! logs are *behind* it, and new appends would reuse those offsets. The comparison reads each
//! partition's *manifest*, the object that lists its uploaded data.
//!
//! [`Broker::check_bucket`] repeats the comparison in rounds until it succeeds on all shards, and
//! only then starts the task that backs up the metadata. Every write to the bucket needs a known
//! metadata backup, so no write happens earlier.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use tailwater_metadata::config::BucketConflict;
use tailwater_partition::{Partition, TieringError};
use tailwater_shards::sync::Notify;
use tailwater_shards::{ShardId, sleep, spawn, timeout};
use tailwater_tiered::RemoteError;

use super::{backup, task_interval};
use crate::Broker;
use crate::broker::BrokerShard;
use crate::cross_shard::CallKind;

/// The longest that clients wait for the first round.
const STARTUP_DELAY_MAX: Duration = Duration::from_secs(2);
/// The most rounds, so that one unreadable manifest does not stop all uploads. A partition that is
/// still unchecked afterwards is compared before its first upload.
const ROUNDS_MAX: u32 = 60;
/// The longest pause between two rounds.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The most manifests that a shard reads at a time.
const CONCURRENT_READS: usize = 32;

impl Broker {
    /// Compares a standalone broker's logs with its bucket, if it has one, and then lets it write
    /// there. Call it once, on shard 0, after all shards have started. If the bucket is slow or
    /// unavailable, the work continues in the background.
    pub async fn check_bucket(&self) {
        let Some(remote) = &self.inner.remote else {
            return;
        };

        let broker = Rc::clone(&self.inner);
        let interval = task_interval(&remote.config);
        let round_ended = Rc::new(Notify::new());
        let notifier = Rc::clone(&round_ended);

        let task = async move {
            // A partition that moved during a round could be missed by both of its shards.
            let no_moves = broker.mover.lock_moves().await;
            for round in 0..ROUNDS_MAX {
                let check = async move |broker: &Rc<BrokerShard>| {
                    Box::pin(check_shard(broker, round == 0)).await
                };
                let calls = (0..broker.shards)
                    .map(|shard| broker.invoke_on(ShardId(shard), CallKind::Internal, check));
                let is_complete = !join_all(calls).await.contains(&Ok(false));

                notifier.notify_one();
                if is_complete || broker.is_stopping() {
                    break;
                }
                sleep(interval.min(PAUSE_MAX)).await;
            }

            drop(no_moves);
            backup::start(&broker, interval);
        };

        // Delay the startup for at most the first round.
        spawn("bucket check", Box::pin(task)).detach();
        _ = timeout(STARTUP_DELAY_MAX, round_ended.notified()).await;
    }
}

/// Compares this shard's partitions that are not known to match the bucket. Returns `false` after a
/// failure that may be transient.
async fn check_shard(broker: &Rc<BrokerShard>, is_first_round: bool) -> bool {
    // `Detached` means that the operator has left the bucket to another copy of this
    // broker.
    let is_detached = broker.settings().bucket_conflict == BucketConflict::Detached;
    let Some(bucket) = broker.bucket().filter(|_| !is_detached) else {
        return true;
    };

    let mut partitions = broker.partitions.borrow().all();
    partitions.retain(|partition| partition.topic().is_uploaded() && partition.is_leader());
    // Every partition counts as behind until a comparison shows otherwise. Later
    // rounds thus skip the partitions that have passed.
    if is_first_round {
        for partition in &partitions {
            partition.assume_behind_bucket();
        }
    }

    // After one transient failure, the remaining partitions wait for the next round.
    let has_failed = Cell::new(false);
    let check = async |partition: Rc<Partition>| {
        if has_failed.get() || broker.is_stopping() || !partition.is_behind_bucket() {
            return;
        }
        match partition.compare_with_bucket(&bucket).await {
            Err(error @ TieringError::ForeignManifest { .. }) => {
                broker.report_foreign_manifest(&partition, &error).await
            }
            Err(TieringError::Remote(
                RemoteError::Unavailable { .. } | RemoteError::Denied { .. },
            )) => has_failed.set(true),
            // The partition's own task runs into any other error too, and reports it.
            Ok(()) | Err(_) => {}
        }
    };

    stream::iter(partitions)
        .for_each_concurrent(CONCURRENT_READS, &check)
        .await;
    !has_failed.get()
}
