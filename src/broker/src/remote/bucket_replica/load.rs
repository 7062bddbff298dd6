//! Loads new bucket replicas.
//!
//! A replica begins as a new leader does, but writes nothing to the bucket. It *attaches* the
//! manifest's segments, which stay remote, and copies the batches that follow them from the
//! journals. Replicas that are opened together share one pass over each journal.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use tailwater_metadata::JournalMark;
use tailwater_partition::TieringError;
use tailwater_shards::sync::Semaphore;
use tailwater_shards::{Counter, Instant, count, now, sleep, spawn};
use tailwater_storage::TopicPartition;
use tailwater_tiered::{Bucket, Manifest};

use super::{BucketReplica, CONCURRENT_MANIFESTS_MAX, JournalCopy, copy_journals};
use crate::broker::BrokerShard;
use crate::remote::task_interval;

/// The most groups of replicas that a shard loads at a time.
const GROUPS_MAX: u64 = 2;
/// The most replicas in one group.
const GROUP_REPLICAS_MAX: usize = 2048;
/// The pause after a replica's first failure, which a sweep or a takeover may have caused. After
/// further failures, the pause is one task interval.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(250);
/// The shortest time between two warnings about failed loads.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The loads of one shard.
struct Loader {
    broker: Rc<BrokerShard>,
    bucket: Bucket,
    next_warning: Cell<Instant>,
}

/// Loads the replicas that are queued. Never returns.
pub(super) async fn run(broker: &Rc<BrokerShard>, bucket: &Bucket) {
    let loader = Rc::new(Loader {
        broker: Rc::clone(broker),
        bucket: bucket.clone(),
        next_warning: Cell::new(now()),
    });
    let replicas = &broker.bucket_replicas;
    let groups = Semaphore::new(GROUPS_MAX);

    loop {
        let permit = groups.acquire(1).await;
        let tps = replicas.unloaded.take(GROUP_REPLICAS_MAX).await;
        let group: Vec<_> = tps.iter().filter_map(|tp| replicas.get(*tp)).collect();

        let loader = Rc::clone(&loader);
        let load = async move {
            loader.load(group).await;
            drop(permit);
        };
        spawn("load bucket replicas", Box::pin(load)).detach();
    }
}

impl Loader {
    /// Loads a group of replicas. Each then follows its leader's journal, or is queued again.
    async fn load(&self, group: Vec<Rc<BucketReplica>>) {
        // Take the marks from before any request. The bucket must have at least that much.
        let image = self.broker.image();
        let mark_of = |tp: TopicPartition| image.journal_mark(tp.topic, tp.partition);

        let mut attached = stream::iter(group)
            .map(|replica| {
                let mark = mark_of(replica.partition.tp());
                async move {
                    let result = Box::pin(self.attach(&replica, mark)).await;
                    (replica, result)
                }
            })
            .buffer_unordered(CONCURRENT_MANIFESTS_MAX);
        let mut copies = BTreeMap::new();
        while let Some((replica, result)) = attached.next().await {
            match result {
                Ok(manifest) => {
                    copies.insert(replica.partition.tp(), JournalCopy { replica, manifest });
                }
                Err(error) => self.retry_later(replica, &error),
            }
        }

        let storage = &self.broker.storage;
        let mut errors = Box::pin(copy_journals(storage, &self.bucket, &copies, None)).await;

        for (tp, JournalCopy { replica, manifest }) in copies {
            let found_end = replica.partition.log_end();
            let committed_end = mark_of(tp).end_offset;
            if let Some(error) = errors.remove(&tp) {
                self.retry_later(replica, &error);
            } else if found_end < committed_end {
                let error = TieringError::JournalLost {
                    found_end,
                    committed_end,
                };
                self.retry_later(replica, &error);
            } else {
                self.begin_following(&replica, manifest);
            }
        }
    }

    /// Replaces the replica's log with the segments of the latest manifest, and returns the
    /// manifest.
    async fn attach(
        &self,
        replica: &BucketReplica,
        mark: JournalMark,
    ) -> Result<Rc<Manifest>, TieringError> {
        let partition = &replica.partition;
        partition.check_available()?;
        let latest = self.bucket.load_manifest(partition.tp()).await?;

        let expected = mark.manifest;
        if latest.as_ref().map_or(0, |manifest| manifest.number) < expected {
            return Err(TieringError::ManifestLost { expected });
        }

        // Wait until the current leader has written a manifest. If it is from a later leader, the
        // metadata is about to close this replica.
        let leader_epoch = partition.leader_epoch();
        let manifest = latest
            .filter(|manifest| manifest.leader_epoch == leader_epoch)
            .filter(|manifest| !manifest.journals.is_empty())
            .ok_or(TieringError::NoCurrentManifest(leader_epoch))?;

        replica.next_object.set(0);
        partition.attach_remote(&self.bucket, &manifest).await?;
        Ok(manifest)
    }

    /// Lets a loaded replica serve its records, and follow the journal.
    fn begin_following(&self, replica: &Rc<BucketReplica>, manifest: Rc<Manifest>) {
        if replica.is_closed() {
            // The replica is either gone, or corrupt and about to be closed.
            return;
        }
        replica.manifest.get_or_init(|| manifest);
        replica.load_error.take();

        let broker = &self.broker;
        broker
            .bucket_replicas
            .tails
            .join(broker, &self.bucket, replica);
        broker.apply_marks_to_bucket_replicas(&[replica.partition.tp()]);
        replica.partition.wake_consumers();
    }

    /// Reports a failed load to the replica's consumers and to the log, and queues the replica
    /// again after a pause.
    fn retry_later(&self, replica: Rc<BucketReplica>, error: &TieringError) {
        if replica.is_closed() {
            return;
        }
        count(Counter::DisklessBucketReplicaErrors);
        let previous_error = replica.load_error.replace(Some(error.to_string()));
        replica.partition.wake_consumers();

        let mut delay = task_interval(self.bucket.config());
        if previous_error.is_none() {
            delay = delay.min(FIRST_RETRY_DELAY);
        } else if now() >= self.next_warning.get() {
            self.next_warning.set(now() + LOG_INTERVAL);
            tracing::warn!(
                partition = %replica.partition.name(),
                %error,
                help = "docs/diskless.md",
                "cannot load a diskless partition for the consumers in this rack; retrying"
            );
        }

        let broker = Rc::clone(&self.broker);
        let retry = async move {
            sleep(delay).await;
            if !replica.is_closed() {
                broker.bucket_replicas.unloaded.push(replica.partition.tp());
            }
        };
        spawn("bucket replica retry", retry).detach();
    }
}
