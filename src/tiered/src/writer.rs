//! The single writer of a partition's *manifests*, the objects in the bucket that list its remote
//! segments.
//!
//! Manifests are numbered, and each is written with a create-only put, so of two writers only one
//! can write a given number. A new leader takes over by writing the next number, which begins its
//! *session*:
//!
//! ```text
//!   manifest   5   6         7
//!   leader A   ok  conflict        A is fenced, because B wrote 6 first
//!   leader B       ok        ok    session 6
//! ```
//!
//! Old manifests are deleted, so a put can also succeed under a number that has been used before.
//! [`publish`] therefore lists the manifests after each put.
//!
//! A commit writes new objects first, then the manifest, and deletes dropped objects last. A crash
//! at any point leaves unreferenced objects at worst, which a later *sweep* deletes. To keep the
//! manifest small, a commit moves the older segments' entries into separate objects called *pages*.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Otherwise
//! `is_injected` is false, and `mutate` returns its second argument unchanged.

use std::cell::Cell;
use std::rc::Rc;

use tailwater_encryption::DataKey;
use tailwater_record::NO_PRODUCER_ID;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::object_store::{Lane, PutMode};
use tailwater_shards::{random_u64, wall_clock_ms};
use tailwater_storage::{AbortedTransaction, EpochStart, TopicPartition};

use crate::bucket::MANIFEST_BYTES_MAX;
use crate::manifest::encode_page;
use crate::{
    Bucket, JournalRef, Manifest, ManifestKind, ObjectId, PageRef, RemoteError, RemoteSegment,
    SegmentUpload, sweep,
};

/// An atomic change to a partition's remote state.
#[derive(Debug, Clone, Default)]
pub struct ManifestEdit {
    /// The new log start offset. Segments that end at or below it are dropped. While any existing
    /// segment remains, a value below the current one is ignored.
    pub log_start: i64,
    /// If set, existing segments that end above this offset are dropped.
    pub cut_from: Option<i64>,
    /// New segments, which this writer began after its last sweep. They must continue the segments
    /// that remain.
    pub append: Vec<RemoteSegment>,
    /// The new value of [`Manifest::epochs`].
    pub epochs: Vec<EpochStart>,
}

/// The entries that a commit removes from the manifest.
#[derive(Default)]
struct Dropped {
    segments: Vec<RemoteSegment>,
    /// Pages that are dropped with all their segments.
    pages: Vec<PageRef>,
    /// Pages of which only the page object is dropped. Their segments are listed in `segments` or
    /// in the manifest.
    page_objects: Vec<ObjectId>,
}

/// One session of writing a partition's manifests.
///
/// A commit that fails or is cancelled may still take effect. The writer is then unusable, and its
/// owner must load the latest manifest and fence again.
#[derive(Debug)]
pub struct ManifestWriter {
    bucket: Bucket,
    tp: TopicPartition,
    manifest: Rc<Manifest>,
    /// The number of object IDs that this session has used.
    used_ids: Cell<u64>,
    /// The value of `used_ids` at the last sweep, which deleted the uncommitted segments with
    /// earlier IDs.
    swept_ids: u64,
    is_usable: bool,
    /// The topic's key at the start of the session, if objects are encrypted.
    key: Option<DataKey>,
}

impl ManifestWriter {
    /// Starts a session by writing the successor of `latest`, after which no earlier writer can
    /// commit. If `latest` is of another kind, its segments are dropped and left to the next sweep.
    ///
    /// # Errors
    /// [`RemoteError::Conflict`] if `latest` has a higher leader epoch, or is no longer the latest.
    pub async fn fence(
        bucket: &Bucket,
        tp: TopicPartition,
        latest: Option<Rc<Manifest>>,
        leader_epoch: i32,
        kind: ManifestKind,
    ) -> Result<Self, RemoteError> {
        let latest = latest.as_deref();
        if let Some(newer) = latest.filter(|latest| latest.leader_epoch > leader_epoch) {
            return Err(conflict(bucket, tp, newer.number));
        }

        let number = latest.map_or(1, |latest| latest.number + 1);
        let kept = latest.filter(|latest| latest.kind == kind);
        let manifest = Rc::new(Manifest {
            number,
            session: number,
            nonce: random_u64(),
            leader_epoch,
            kind,
            log_start: kept.map_or(0, |kept| kept.log_start),
            epochs: kept.map_or_else(Vec::new, |kept| kept.epochs.clone()),
            pages: kept.map_or_else(Vec::new, |kept| kept.pages.clone()),
            segments: kept.map_or_else(Vec::new, |kept| kept.segments.clone()),
            aborted: kept.map_or_else(Vec::new, |kept| kept.aborted.clone()),
            journals: kept.map_or_else(Vec::new, |kept| kept.journals.clone()),
            max_producer_id: latest.map_or(NO_PRODUCER_ID, |latest| latest.max_producer_id),
            written_ms: wall_clock_ms(),
        });

        let key = bucket.write_key(tp.topic).await?;
        Box::pin(publish(bucket, tp, &manifest, key.as_ref())).await?;
        Ok(Self {
            bucket: bucket.clone(),
            tp,
            manifest,
            used_ids: Cell::new(0),
            swept_ids: 0,
            is_usable: true,
            key,
        })
    }

    /// Makes all further requests, including uploads, use `lane`.
    pub fn set_lane(&mut self, lane: Lane) {
        self.bucket = self.bucket.in_lane(lane);
    }

    /// Returns the last manifest that this writer committed.
    pub fn manifest(&self) -> &Rc<Manifest> {
        &self.manifest
    }

    /// Returns the bucket.
    pub fn bucket(&self) -> &Bucket {
        &self.bucket
    }

    /// Returns false if a commit failed or was cancelled.
    pub fn is_usable(&self) -> bool {
        self.is_usable
    }

    /// Starts the upload of a segment whose batches are at or above `base_offset`.
    pub fn begin_segment(&self, base_offset: i64) -> SegmentUpload {
        SegmentUpload::new(&self.bucket, self.tp, self.next_id(), base_offset)
    }

    /// Writes the next manifest, and then deletes the objects that it dropped. Failed deletes are
    /// left to a sweep.
    ///
    /// # Errors
    /// [`RemoteError::Conflict`] if the writer has been fenced, and [`RemoteError::InvalidInput`]
    /// if the edit would leave a gap. After any error the writer is unusable.
    pub async fn commit(&mut self, edit: ManifestEdit) -> Result<(), RemoteError> {
        self.check_usable()?;

        // The writer stays unusable if this call fails or is cancelled, because the manifest may
        // have been written.
        self.is_usable = false;
        let (next, dropped) = Box::pin(self.prepare(edit)).await?;
        if mutant::is_injected(Mutant::ObjectsDeletedBeforeManifest) {
            Box::pin(self.delete(&dropped)).await?;
        }
        Box::pin(publish(&self.bucket, self.tp, &next, self.key.as_ref())).await?;
        self.manifest = Rc::new(next);
        self.is_usable = true;

        // Ignore a failed delete. It is already logged, and does not undo the commit.
        let _ = Box::pin(self.delete(&dropped)).await;
        Ok(())
    }

    /// Writes the next manifest with `transactions` added to [`Manifest::aborted`].
    ///
    /// # Errors
    /// Fails like [`Self::commit`].
    pub async fn add_aborted(
        &mut self,
        transactions: &[AbortedTransaction],
    ) -> Result<(), RemoteError> {
        self.commit_change(|next| {
            next.aborted.extend(transactions);
            next.aborted
                .sort_by_key(|transaction| transaction.first_offset);
            next.aborted
                .dedup_by_key(|transaction| transaction.first_offset);
        })
        .await
    }

    /// Writes the next manifest with a new value of [`Manifest::journals`].
    ///
    /// # Errors
    /// Fails like [`Self::commit`].
    pub async fn set_journals(&mut self, journals: Vec<JournalRef>) -> Result<(), RemoteError> {
        self.commit_change(|next| next.journals = journals).await
    }

    /// Writes the next manifest of a diskless partition that has no records and continues at
    /// `offset`, in `journal`. The dropped segments are left to the next sweep.
    pub(crate) async fn restart_at(
        &mut self,
        offset: i64,
        journal: JournalRef,
    ) -> Result<(), RemoteError> {
        self.commit_change(|next| {
            next.log_start = offset;
            next.epochs.clear();
            next.pages.clear();
            next.segments.clear();
            next.aborted.clear();
            next.journals = vec![journal];
        })
        .await
    }

    /// Commits a change that neither writes nor deletes a segment or a page.
    async fn commit_change(
        &mut self,
        change: impl FnOnce(&mut Manifest),
    ) -> Result<(), RemoteError> {
        self.check_usable()?;
        self.is_usable = false;

        let mut next = Manifest {
            number: self.manifest.number + 1,
            written_ms: wall_clock_ms(),
            ..Manifest::clone(&self.manifest)
        };
        change(&mut next);
        next.validate().map_err(RemoteError::invalid)?;

        Box::pin(publish(&self.bucket, self.tp, &next, self.key.as_ref())).await?;
        self.manifest = Rc::new(next);
        self.is_usable = true;
        Ok(())
    }

    /// Deletes the unreferenced objects of this and earlier sessions, including segments that are
    /// uploaded but not committed. Returns their number. Takes one get per page, and one list per
    /// 1,000 objects.
    ///
    /// # Errors
    /// If a request fails or a page is unreadable. The writer remains usable.
    pub async fn sweep(&mut self) -> Result<u64, RemoteError> {
        self.check_usable()?;
        self.swept_ids = self.used_ids.get();
        Box::pin(sweep::sweep(&self.bucket, self.tp, &self.manifest)).await
    }

    pub(crate) fn tp(&self) -> TopicPartition {
        self.tp
    }

    pub(crate) fn key(&self) -> Option<&DataKey> {
        self.key.as_ref()
    }

    fn check_usable(&self) -> Result<(), RemoteError> {
        if self.is_usable {
            Ok(())
        } else {
            Err(RemoteError::invalid(
                "an earlier commit of this writer failed",
            ))
        }
    }

    fn next_id(&self) -> ObjectId {
        let index = self.used_ids.replace(self.used_ids.get() + 1);
        ObjectId {
            session: self.manifest.session,
            sequence: self.manifest.nonce.wrapping_add(index),
        }
    }

    /// Returns whether no sweep can have deleted the new segment with this ID.
    fn is_unswept(&self, id: ObjectId) -> bool {
        let index = id.sequence.wrapping_sub(self.manifest.nonce);
        id.session == self.manifest.session
            && (self.swept_ids..self.used_ids.get()).contains(&index)
    }

    /// Builds the next manifest, and writes its new pages. Also returns the entries that the
    /// manifest no longer has.
    async fn prepare(&self, edit: ManifestEdit) -> Result<(Manifest, Dropped), RemoteError> {
        let mut next = Manifest::clone(&self.manifest);
        let mut dropped = self
            .trim(&mut next, edit.log_start, edit.cut_from.unwrap_or(i64::MAX))
            .await?;
        next.number += 1;
        next.written_ms = wall_clock_ms();
        next.epochs = edit.epochs;
        if next.segments.is_empty() || edit.log_start > next.log_start {
            next.log_start = edit.log_start;
        }

        // Limit the aborted transactions to the offsets that remain.
        let kept = next.log_start..next.end_offset();
        next.aborted.retain_mut(|transaction| {
            transaction.last_offset = transaction.last_offset.min(kept.end - 1);
            transaction.last_offset >= transaction.first_offset.max(kept.start)
        });

        // Append the new segments, except those that are already below the log start offset.
        for segment in edit.append {
            if !self.is_unswept(segment.id) {
                return Err(RemoteError::invalid(format!(
                    "segment {} is from another session, or was swept",
                    segment.id
                )));
            }
            next.max_producer_id = next.max_producer_id.max(segment.max_producer_id);
            if segment.end_offset > next.log_start {
                next.segments.push(segment);
            } else {
                dropped.segments.push(segment);
            }
        }

        // Drop the journals (which hold a diskless partition's newest records) whose records are
        // now all in segments.
        let end_offset = next.end_offset();
        next.journals.retain(|entry| entry.reaches(end_offset));
        next.validate().map_err(RemoteError::invalid)?;
        self.move_segments_to_pages(&mut next).await?;
        Ok((next, dropped))
    }

    /// Drops the segments that end at or below `start`, or above `end`. Only the pages that contain
    /// those two offsets are loaded. If the page at `start` is missing or corrupt, it is kept
    /// whole.
    async fn trim(
        &self,
        manifest: &mut Manifest,
        start: i64,
        end: i64,
    ) -> Result<Dropped, RemoteError> {
        let is_dropped =
            |segment: &mut RemoteSegment| segment.end_offset <= start || segment.end_offset > end;
        let mut dropped = Dropped::default();
        for page in std::mem::take(&mut manifest.pages) {
            // The page is either entirely outside the kept range, entirely inside it, or crosses
            // one of its ends.
            if page.end_offset <= start || page.base_offset >= end {
                dropped.pages.push(page);
            } else if start <= page.base_offset.max(manifest.log_start) && page.end_offset <= end {
                manifest.pages.push(page);
            } else {
                // Only a part of the page remains, so load it and narrow its reference.
                let mut segments = match self.bucket.load_page(self.tp, &page).await {
                    // Keep a damaged page, because failing would block all later commits and so all
                    // uploads. Readers skip what is below the log start offset.
                    Err(RemoteError::Missing { .. } | RemoteError::Corrupt { .. })
                        if page.end_offset <= end =>
                    {
                        manifest.pages.push(page);
                        continue;
                    }
                    result => result?,
                };
                dropped.segments.extend(segments.extract_if(.., is_dropped));
                match PageRef::of(page.id, &segments) {
                    Some(narrowed) => manifest.pages.push(narrowed),
                    None => dropped.page_objects.push(page.id),
                }
            }
        }

        dropped
            .segments
            .extend(manifest.segments.extract_if(.., is_dropped));

        // The last segment must be in the manifest itself, so move the last page back in if
        // necessary.
        if manifest.segments.is_empty()
            && let Some(last) = manifest.pages.pop()
        {
            manifest.segments = self.bucket.load_page(self.tp, &last).await?;
            dropped.page_objects.push(last.id);
        }
        Ok(dropped)
    }

    /// Moves the oldest of the manifest's own segments into full pages, leaving at least one
    /// segment in the manifest.
    async fn move_segments_to_pages(&self, manifest: &mut Manifest) -> Result<(), RemoteError> {
        let page_segments = self.bucket.config().page_segments.max(1);
        let spilled = manifest.segments.len().saturating_sub(1) / page_segments * page_segments;
        for segments in manifest.segments[..spilled].chunks(page_segments) {
            let id = self.next_id();
            let name = self.bucket.names(self.tp).page(id);
            let contents = encode_page(segments);
            self.bucket
                .put_object(
                    self.tp.topic,
                    &name,
                    &contents,
                    MANIFEST_BYTES_MAX,
                    PutMode::Create,
                )
                .await?;
            manifest.pages.extend(PageRef::of(id, segments));
        }

        manifest.segments.drain(..spilled);
        manifest.segments.shrink_to_fit();
        Ok(())
    }

    /// Deletes the objects of the entries that a commit has dropped.
    async fn delete(&self, dropped: &Dropped) -> Result<(), RemoteError> {
        let client = self.bucket.client();
        let names = self.bucket.names(self.tp);
        for page in &dropped.pages {
            let segments = self.bucket.load_page(self.tp, page).await?;
            let objects = segments
                .into_iter()
                .flat_map(|segment| names.objects(segment));
            client
                .delete_all(objects.chain([names.page(page.id)]))
                .await?;
        }

        let objects = dropped
            .segments
            .iter()
            .flat_map(|segment| names.objects(*segment));
        let pages = dropped.page_objects.iter().map(|id| names.page(*id));
        client.delete_all(objects.chain(pages)).await
    }
}

/// Writes a manifest, confirms that it is the latest, and deletes obsolete ones.
async fn publish(
    bucket: &Bucket,
    tp: TopicPartition,
    manifest: &Manifest,
    key: Option<&DataKey>,
) -> Result<(), RemoteError> {
    bucket.confirm_key(tp.topic, key).await?;
    let names = bucket.names(tp);
    let name = names.manifest(manifest.number);
    let mode = mutant::mutate(Mutant::ManifestOverwritten, PutMode::Create, |_| {
        PutMode::Overwrite
    });
    bucket
        .put_object(
            tp.topic,
            &name,
            &manifest.encode(),
            MANIFEST_BYTES_MAX,
            mode,
        )
        .await?;

    // Check that this manifest is the latest. The put also succeeds if a later writer has used this
    // number and already deleted it.
    let numbers = bucket.manifest_numbers(tp).await?;
    let latest = numbers.last().copied().unwrap_or(0);
    let latest = mutant::mutate(Mutant::ManifestNotConfirmed, latest, |_| manifest.number);
    if latest < manifest.number {
        return Err(bucket.missing(&name));
    }

    // Delete the obsolete manifests, which include the new one if it reused a number. The next
    // commit retries a failed delete.
    let obsolete = numbers
        .into_iter()
        .filter(|number| sweep::is_obsolete(*number, latest));
    let _ = bucket
        .client()
        .delete_all(obsolete.map(|number| names.manifest(number)))
        .await;

    if latest > manifest.number {
        return Err(conflict(bucket, tp, latest));
    }
    Ok(())
}

fn conflict(bucket: &Bucket, tp: TopicPartition, number: u64) -> RemoteError {
    bucket.client().report(RemoteError::Conflict {
        object: bucket.names(tp).manifest(number),
    })
}
