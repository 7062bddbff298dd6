//! Reads partitions from the bucket (the object store) to their end, for a restore.
//!
//! A partition's *manifest* lists its segments. For a diskless partition it also names *journals*:
//! series of objects with the newest batches of many partitions. A [`LogCursor`] is one partition's
//! position. [`LogCursor::read_segments`] reads the segments, and [`read_journals`] then reads the
//! journals of many partitions together.
//!
//! The *owner* of the bucket, the cluster that wrote it, may still be running. It may move records
//! from journals to segments meanwhile, and delete the journal objects. The cursor then switches to
//! the newer manifest and continues. If the owner deletes records that have not been read, the read
//! fails as *overtaken*.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use tailwater_record::batches;
use tailwater_storage::TopicPartition;
use tailwater_tiered::{
    Bucket, JournalAccess, JournalReader, JournalRef, Manifest, ManifestKind, RemoteError,
    SegmentReader,
};

use super::{ATTEMPTS_MAX, RestoreError, retry};

/// A position in a partition's remote records.
#[derive(Clone)]
pub(super) struct LogCursor {
    /// The partition's name for errors, as `topic-partition`.
    name: String,
    pub(super) manifest: Rc<Manifest>,
    /// The offset of the first record that has not been read.
    pub(super) next_offset: i64,
    /// The manifest's journal entries once they have been read, each with the offset at which it
    /// ends for this partition.
    pub(super) closed_journals: Vec<JournalRef>,
    /// The missing or corrupt journal object at which the read ended.
    pub(super) damage: Option<RemoteError>,
}

impl LogCursor {
    pub(super) fn new(name: String, manifest: Rc<Manifest>, next_offset: i64) -> Self {
        Self {
            name,
            manifest,
            next_offset,
            closed_journals: Vec::new(),
            damage: None,
        }
    }

    /// Fails if the read ended at a damaged journal object.
    pub(super) fn check_intact(&self) -> Result<(), RestoreError> {
        match self.damage.clone() {
            Some(error) => Err(RestoreError::DamagedJournal(error).in_partition(&self.name)),
            None => Ok(()),
        }
    }

    /// Moves a cursor that has read nothing to the current log start offset, which a running owner
    /// keeps raising. The cursor of a snapshot (the copy of a compacted log) does not move, because
    /// a newer snapshot may lack older values.
    pub(super) async fn refresh_start(
        &mut self,
        bucket: &Bucket,
        tp: TopicPartition,
    ) -> Result<(), RestoreError> {
        if self.manifest.kind == ManifestKind::Tiered {
            self.manifest = self.load_latest(bucket, tp).await?;
            self.next_offset = self.manifest.log_start;
        }
        Ok(())
    }

    /// Passes the unread batches of the manifest's segments to `visit`.
    pub(super) async fn read_segments(
        &mut self,
        bucket: &Bucket,
        tp: TopicPartition,
        visit: &mut impl AsyncFnMut(TopicPartition, Bytes) -> Result<(), RestoreError>,
    ) -> Result<(), RestoreError> {
        let mut segments = bucket.segments(tp, &self.manifest, self.next_offset);
        while let Some(segment) = retry(async || Ok(segments.next().await?)).await? {
            let mut reader = SegmentReader::new(bucket, tp, &segment);
            while let Some(bytes) = retry(async || Ok(reader.next().await?)).await? {
                visit(tp, self.advance(&bytes)?).await?;
            }
        }
        self.next_offset = self.next_offset.max(self.manifest.end_offset());
        Ok(())
    }

    /// Moves the cursor past the whole batches in `bytes`, and returns the batches that had not
    /// been read before.
    fn advance(&mut self, bytes: &Bytes) -> Result<Bytes, RestoreError> {
        let mut start = 0;
        for batch in batches(bytes) {
            let batch = batch?;
            let batch_end = batch.header.next_offset();
            if batch_end <= self.next_offset {
                start = batch.range.end;
            } else {
                self.next_offset = batch_end;
            }
        }
        Ok(bytes.slice(start..))
    }

    /// Loads the partition's newest manifest. Fails with `Overtaken` if the manifest is gone or has
    /// changed its kind.
    async fn load_latest(
        &self,
        bucket: &Bucket,
        tp: TopicPartition,
    ) -> Result<Rc<Manifest>, RestoreError> {
        let latest = retry(async || Ok(bucket.load_manifest(tp).await?)).await?;
        let latest = latest.filter(|latest| latest.kind == self.manifest.kind);
        latest.ok_or(RestoreError::Overtaken)
    }

    /// Returns whether the journals were read as far as possible. `error` is the error that ended
    /// their read, if any. If the read is incomplete, a running owner has moved unread records to
    /// segments, and the cursor switches to the owner's newest manifest.
    async fn is_complete(
        &mut self,
        bucket: &Bucket,
        tp: TopicPartition,
        error: Option<RemoteError>,
    ) -> Result<bool, RestoreError> {
        let latest = self.load_latest(bucket, tp).await?;
        match error {
            // The newest manifest has no segments beyond the cursor.
            None if latest.end_offset() <= self.next_offset => Ok(true),
            // The manifest is unchanged, so a running owner does not explain the error.
            Some(error) if latest.number == self.manifest.number => {
                if !error.is_damage() {
                    return Err(error.into());
                }
                self.damage = Some(error);
                Ok(true)
            }
            // The unread records have been deleted.
            _ if latest.log_start > self.next_offset => Err(RestoreError::Overtaken),
            _ => {
                self.manifest = latest;
                Ok(false)
            }
        }
    }
}

/// Passes the batches in the journals of all `cursors` to `visit`. The cursors must be at the end
/// of their segments. The partitions share their downloads. The caller must [check the cursors for
/// damage](LogCursor::check_intact).
pub(super) async fn read_journals(
    bucket: &Bucket,
    access: JournalAccess,
    cursors: &mut BTreeMap<TopicPartition, LogCursor>,
    visit: &mut impl AsyncFnMut(TopicPartition, Bytes) -> Result<(), RestoreError>,
) -> Result<(), RestoreError> {
    let mut pending: BTreeMap<_, _> = cursors
        .iter_mut()
        .map(|(tp, cursor)| (*tp, cursor))
        .collect();
    pending.retain(|_, cursor| !cursor.manifest.journals.is_empty());

    for _ in 0..ATTEMPTS_MAX {
        // Read the journals of all pending partitions, each from its cursor.
        let manifests = pending
            .iter()
            .map(|(tp, cursor)| (*tp, Rc::clone(&cursor.manifest)));
        let mut reader = JournalReader::new(bucket, access, manifests);
        for (tp, cursor) in &pending {
            reader.skip_to(*tp, cursor.next_offset);
        }

        let mut errors = BTreeMap::new();
        while let Some((tp, read)) = reader.next().await {
            let cursor = pending.get_mut(&tp).expect("the partition was requested");
            match read {
                Ok(bytes) => {
                    let visited = visit(tp, cursor.advance(&bytes)?).await;
                    visited.map_err(|error| error.in_partition(&cursor.name))?;
                }
                Err(error) => {
                    errors.insert(tp, error);
                }
            }
        }

        // A partition whose manifest has moved on reads the new segments, and stays pending for
        // another attempt.
        for (tp, cursor) in std::mem::take(&mut pending) {
            let is_complete = cursor.is_complete(bucket, tp, errors.remove(&tp)).await;
            if is_complete.map_err(|error| error.in_partition(&cursor.name))? {
                cursor.closed_journals = reader.closed_journals(tp);
            } else if matches!(access, JournalAccess::Fence) {
                // With `Fence`, this restore has locked the old cluster out of the manifest. Only a
                // later restore can have replaced the manifest, and this restore must not lock that
                // one out of its journals.
                return Err(RestoreError::ConcurrentWriter);
            } else {
                cursor.read_segments(bucket, tp, visit).await?;
                pending.insert(tp, cursor);
            }
        }

        if pending.is_empty() {
            return Ok(());
        }
    }
    Err(RestoreError::Overtaken)
}
