//! The diskless partitions of a read-only broker, which serves another cluster's bucket (object
//! store).
//!
//! Such a partition's older records are in segments, which its *manifest* object lists. Its newest
//! records are still in *journals*, the objects to which its leaders write batches first.
//! [`JournalViews::refresh`] runs periodically. It *attaches* the newest manifest, which replaces
//! the local log with an empty log that continues after the manifest's segments. It then copies the
//! later batches from the journals to the local log.
//!
//! Attaching can move the log end back. Suppose the log ends at 500, and the new manifest's
//! segments at 400. A consumer at offset 500 would be out of range and reset its position. The
//! partition therefore stays unreadable until the copy has reached 500 again.

use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::stream::{self, StreamExt};
use tailwater_partition::{Partition, TieringError};
use tailwater_storage::{Storage, TopicPartition};
use tailwater_tiered::{Bucket, JournalAccess, JournalCache, JournalReader, Manifest};

use super::read_only::{CONCURRENT_PARTITIONS_MAX, ReadOnlyError, check_not_rolled_back};

/// A shard's diskless partitions.
#[derive(Default)]
pub(crate) struct JournalViews {
    views: BTreeMap<TopicPartition, JournalView>,
    cache: JournalCache,
}

/// The state of one diskless partition between two refreshes.
struct JournalView {
    partition: Rc<Partition>,
    /// The newest manifest that has been loaded.
    manifest: Option<Rc<Manifest>>,
    /// The log end offset before the segments were last attached.
    served_end: i64,
    /// Whether the last read of the journals reached their end.
    is_caught_up: bool,
}

impl JournalViews {
    /// Brings `partitions` up to date, and forgets all others. Returns the first error.
    pub(super) async fn refresh(
        &mut self,
        bucket: &Bucket,
        storage: &Storage,
        partitions: Vec<Rc<Partition>>,
    ) -> Result<(), ReadOnlyError> {
        // Keep the view of each partition that is still open, and create the missing views.
        let mut known = std::mem::take(&mut self.views);
        for partition in partitions {
            let tp = partition.tp();
            let view = known
                .remove(&tp)
                .filter(|view| Rc::ptr_eq(&view.partition, &partition));
            let new = JournalView {
                partition,
                manifest: None,
                served_end: 0,
                is_caught_up: false,
            };
            self.views.insert(tp, view.unwrap_or(new));
        }

        // Load the newest manifests, then copy the journals. A failed partition does not stop the
        // others.
        let loads = stream::iter(self.views.values_mut()).map(|view| view.refresh_manifest(bucket));
        let loads = loads.buffer_unordered(CONCURRENT_PARTITIONS_MAX);
        let loaded = loads
            .fold(Ok(()), async |first, next| first.and(next))
            .await;
        let result = loaded.and(Box::pin(self.replay(bucket, storage)).await);

        // Make a partition readable once it has reached its earlier end offset.
        for view in self.views.values().filter(|view| view.is_caught_up) {
            let partition = &view.partition;
            // Sync the copied batches, because the high watermark follows the durable offset.
            if partition.high_watermark().0 < partition.log_end() {
                storage.sync().await?;
            }
            if partition.high_watermark().0 >= view.served_end {
                partition.set_readable(true);
            }
        }
        result
    }

    /// Copies the journals' new batches to the logs.
    async fn replay(&mut self, bucket: &Bucket, storage: &Storage) -> Result<(), ReadOnlyError> {
        let views = self.views.iter();
        let manifests =
            Vec::from_iter(views.filter_map(|(tp, view)| Some((*tp, view.manifest.clone()?))));
        let mut reader = JournalReader::new(bucket, JournalAccess::Committed, manifests.clone())
            .with_cache(&self.cache);

        // Continue each partition at its log end.
        for (tp, _) in manifests {
            let view = self.views.get_mut(&tp).expect("the view was listed");
            reader.skip_to(tp, view.partition.log_end());
            view.is_caught_up = true;
        }

        let mut result = Ok(());
        while let Some((tp, read)) = reader.next().await {
            // Skip a partition that has failed, because further batches would leave a gap.
            let Some(view) = self.views.get_mut(&tp).filter(|view| view.is_caught_up) else {
                continue;
            };

            storage.wait_for_capacity().await;
            let replay =
                async { Ok::<_, TieringError>(view.partition.replay_journal(&read?).await?) };
            if let Err(error) = replay.await {
                view.is_caught_up = false;
                result = result.and(Err(ReadOnlyError::Partition(view.partition.name(), error)));
            }
        }
        result
    }
}

impl JournalView {
    /// Loads the partition's newest manifest, and checks that the bucket has not been rolled back.
    async fn refresh_manifest(&mut self, bucket: &Bucket) -> Result<(), ReadOnlyError> {
        let found = Box::pin(self.load_manifest(bucket)).await;
        let found =
            found.map_err(|error| ReadOnlyError::Partition(self.partition.name(), error))?;
        check_not_rolled_back(&self.partition, found)
    }

    /// Loads the newest manifest, and attaches its segments if they have changed. Returns its
    /// number, or 0.
    async fn load_manifest(&mut self, bucket: &Bucket) -> Result<u64, TieringError> {
        let partition = &self.partition;
        let attached = self.partition.remote_summary();
        let Some(number) = bucket.latest_manifest_number(partition.tp()).await? else {
            // A partition that never had a manifest is empty, and can be served as such.
            if attached.is_none() {
                partition.set_readable(true);
            }
            return Ok(0);
        };

        // Skip a manifest that has been loaded already, or is older than the attached manifest.
        if self
            .manifest
            .as_ref()
            .is_some_and(|loaded| loaded.number >= number)
            || attached.is_some_and(|summary| summary.manifest > number)
        {
            return Ok(number);
        }

        let manifest = bucket.load_manifest_number(partition.tp(), number).await?;
        // Skip a manifest whose leader epoch is above the epoch that this broker advertises. A
        // later refresh copies the metadata backup that raises the advertised epoch.
        if manifest.leader_epoch > partition.leader_epoch() {
            return Ok(number);
        }

        // Attach the segments only if their offset range has changed.
        let range = attached.map(|summary| partition.log_start()..summary.end_offset);
        if range != Some(manifest.log_start..manifest.end_offset()) {
            partition.set_readable(false);
            self.served_end = partition.log_end();
            partition.attach_remote(bucket, &manifest).await?;
        }

        self.manifest = Some(manifest);
        Ok(number)
    }
}
