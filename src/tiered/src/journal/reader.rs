//! Reads the newest batches of diskless partitions from the bucket (the object store), for a new
//! leader, a restore or a check. A diskless partition commits its batches by uploading them in
//! objects that it shares with other partitions. They become a segment only later.
//!
//! - A *journal* is one shard's series of such objects.
//! - A *section* is one partition's batches in an object. Each object has an index of its sections.
//! - A *manifest* is the object that lists a partition's segments.
//! - An *entry* ([`JournalRef`]) names the journal that one leader wrote to. After its segments, a
//!   manifest lists one entry per leader.
//! - To *fence* a leader is to keep it from committing any more.
//! - A new leader *takes over* by fencing the old leader and reading its journal.
//! - An entry is *open* until the next leader takes over, and *closes* it at the offset that it
//!   reached.
//!
//! Many partitions share a journal, so the reader serves them all in one pass, a [`Scan`]. Each
//! partition has a [`Cursor`] that walks through its entries. [`JournalReader::next`] picks a
//! journal that is some partition's current entry, and scans it for all partitions that are waiting
//! for it:
//!
//! 1. `list` lists the journal's objects, after fencing its writer if the access mode asks for
//!    that.
//! 2. `read_next_objects` loads their indexes, downloads the wanted sections, and returns the
//!    batches that continue each cursor.
//! 3. `finish` checks that no committed record is missing, and moves each cursor to its next entry.
//!
//! Objects are put concurrently, so a crash can leave a gap: object 8 may exist without object 7.
//! Sections after a gap are skipped. The gap is a loss only if the entry is closed above it, or a
//! later section says that the missing offsets were committed.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Read each
//! `is_injected(..)` as false.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, stream};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::yield_if_due;
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use super::fence::{self, Fences};
use super::object::{HEAD_BYTES, Section, StoredObject, object_name};
use super::writer::PUTS_MAX;
use super::{JournalListing, JournalRef};
use crate::{Bucket, Manifest, RemoteError};

/// The objects whose indexes are loaded at a time.
const CONCURRENT_INDEXES: usize = 64;
/// The size of one round of concurrent downloads. The last download may exceed it. A shard with
/// little memory uses a lower limit.
const DOWNLOAD_BYTES_MAX: usize = 32 << 20;
/// The most index entries in a [`JournalCache`], about 70 MB. It is emptied at the limit.
const CACHED_SECTIONS_MAX: usize = 1 << 20;
/// The memory of a cached object's name and map node, as a number of index entries.
const OBJECT_OVERHEAD_SECTIONS: usize = 3;

/// The way in which a [`JournalReader`] treats an open entry, whose writer may still be running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JournalAccess {
    /// Fences the writer first, and so finds everything that the writer will ever commit. The
    /// caller must have [fenced the manifest](crate::ManifestWriter::fence).
    Fence,
    /// Reads what is stored, some of which a takeover in progress may discard.
    Stored,
    /// Reads only what no takeover can discard. An entry that is fenced but not closed yet is
    /// therefore skipped.
    Committed,
}

/// Some objects of one journal, for a reader that has read the earlier ones.
#[derive(Debug, Clone, Copy)]
pub struct JournalWindow {
    /// The journal's ID.
    pub id: Uuid,
    /// The number of the first object.
    pub first: u64,
    /// The number of objects to ask for, whether they exist or not. `None` lists the journal, and
    /// selects all objects from `first` on.
    pub count: Option<u64>,
}

/// A cache of indexes and fences, which never change, for a caller that reads the same journals
/// repeatedly. Clones share the cache.
#[derive(Clone, Default)]
pub struct JournalCache(Rc<CacheContents>);

#[derive(Default)]
struct CacheContents {
    /// The index of each object, by name.
    indexes: RefCell<BTreeMap<String, Rc<[Section]>>>,
    /// The size of `indexes`, in index entries.
    sections: Cell<usize>,
    fences: RefCell<BTreeMap<Uuid, Rc<Fences>>>,
}

impl JournalCache {
    fn insert(&self, object: &StoredObject) {
        let cache = &self.0;
        cache
            .sections
            .update(|sum| sum + object.sections.len() + OBJECT_OVERHEAD_SECTIONS);
        let name = object.name.clone();
        let sections = Rc::clone(&object.sections);
        cache.indexes.borrow_mut().insert(name, sections);

        if cache.sections.get() > CACHED_SECTIONS_MAX {
            cache.indexes.take();
            cache.fences.take();
            cache.sections.set(0);
        }
    }
}

/// One partition's position in its manifest's journals.
struct Cursor {
    manifest: Rc<Manifest>,
    /// The entries that have not been read. Empty after an error.
    entries: VecDeque<JournalRef>,
    /// The offset after the batches that have been read.
    offset: i64,
    /// The error of an unreadable index, whose object may have held batches of this partition. It
    /// is cleared when a later section continues at `offset`, which shows that nothing was missed.
    suspected_loss: Option<RemoteError>,
    /// The highest [`Section::committed_end`] so far: the offset up to which records must exist.
    committed_end: i64,
}

impl Cursor {
    /// Returns whether a section of this partition is part of the current entry and has not been
    /// read.
    fn wants(&self, section: &Section) -> bool {
        self.entries.front().is_some_and(|entry| {
            entry.session == section.session
                && section.offsets.end > self.offset
                && (entry.reaches(section.offsets.start)
                    || mutant::is_injected(Mutant::JournalEndIgnored))
        })
    }
}

/// A pass over one journal.
struct Scan {
    id: Uuid,
    /// The partitions whose current entry names the journal.
    partitions: BTreeSet<TopicPartition>,
    /// The next objects, or the errors of their indexes.
    indexed: VecDeque<Result<StoredObject, RemoteError>>,
    /// The numbers of the objects whose indexes have not been loaded yet.
    listed: VecDeque<u64>,
}

/// A reader of the records that manifests reference in journals.
pub struct JournalReader {
    bucket: Bucket,
    access: JournalAccess,
    cache: Option<JournalCache>,
    window: Option<JournalWindow>,
    /// For each journal that was scanned, the object at which a later reader should continue.
    next_objects: BTreeMap<Uuid, u64>,
    cursors: BTreeMap<TopicPartition, Cursor>,
    scan: Option<Scan>,
    /// The results that are ready to be returned.
    output: VecDeque<(TopicPartition, Result<Bytes, RemoteError>)>,
}

impl JournalReader {
    /// Creates a reader that starts at the end offset of each manifest.
    pub fn new(
        bucket: &Bucket,
        access: JournalAccess,
        partitions: impl IntoIterator<Item = (TopicPartition, Rc<Manifest>)>,
    ) -> Self {
        let cursor = |manifest: Rc<Manifest>| Cursor {
            entries: manifest.journals.iter().copied().collect(),
            offset: manifest.end_offset(),
            suspected_loss: None,
            committed_end: 0,
            manifest,
        };
        let cursors = partitions
            .into_iter()
            .map(|(tp, manifest)| (tp, cursor(manifest)));
        Self {
            bucket: bucket.clone(),
            access,
            cache: None,
            window: None,
            next_objects: BTreeMap::new(),
            cursors: cursors.collect(),
            scan: None,
            output: VecDeque::new(),
        }
    }

    /// Makes the reader use and fill `cache`.
    #[must_use]
    pub fn with_cache(mut self, cache: &JournalCache) -> Self {
        self.cache = Some(cache.clone());
        self
    }

    /// Limits the reader to `window` of that journal.
    ///
    /// # Panics
    /// Panics unless the access is [`JournalAccess::Stored`]. The other modes promise to find all
    /// records.
    #[must_use]
    pub fn within(mut self, window: JournalWindow) -> Self {
        assert_eq!(self.access, JournalAccess::Stored);
        self.window = Some(window);
        self
    }

    /// Returns the number of a journal's first object that may have been stored without this reader
    /// finding it, or 0 if the reader has not scanned that journal.
    pub fn next_object(&self, id: Uuid) -> u64 {
        self.next_objects.get(&id).copied().unwrap_or_default()
    }

    /// Skips a partition's batches that end at or below `offset`. Call it before [`Self::next`].
    pub fn skip_to(&mut self, tp: TopicPartition, offset: i64) {
        if let Some(cursor) = self.cursors.get_mut(&tp) {
            cursor.offset = cursor.offset.max(offset);
            cursor.entries.retain(|entry| entry.reaches(offset));
        }
    }

    /// Returns the next whole batches of some partition, or `None` once all partitions have ended.
    /// A partition's batches are in order, and its first batch can begin below the log start
    /// offset. Not cancellation safe.
    ///
    /// An error ends only its own partition. [`RemoteError::Missing`] means that committed records
    /// are lost, provided that the manifest is still the latest.
    pub async fn next(&mut self) -> Option<(TopicPartition, Result<Bytes, RemoteError>)> {
        while self.output.is_empty() {
            // Continue the current scan, or begin the next.
            let (scan, result) = match self.scan.take() {
                Some(mut scan) => {
                    let result = Box::pin(self.read_next_objects(&mut scan)).await;
                    (scan, result)
                }
                None => {
                    let mut scan = self.next_scan()?;
                    let result = Box::pin(self.list(&mut scan)).await;
                    (scan, result)
                }
            };

            match result {
                Err(error) => {
                    for tp in &scan.partitions {
                        self.fail(*tp, error.clone());
                    }
                }
                Ok(()) if scan.indexed.is_empty() && scan.listed.is_empty() => self.finish(&scan),
                Ok(()) => self.scan = Some(scan),
            }
        }
        self.output.pop_front()
    }

    /// Returns a partition's entries that had records, closed at the end of what was read.
    pub fn closed_journals(&self, tp: TopicPartition) -> Vec<JournalRef> {
        let Some(cursor) = self.cursors.get(&tp) else {
            return Vec::new();
        };

        let mut start = cursor.manifest.end_offset();
        let mut entries = cursor.manifest.journals.clone();
        entries.retain_mut(|entry| {
            let end = entry.end_offset.unwrap_or(i64::MAX).min(cursor.offset);
            entry.end_offset = Some(end);
            let has_records = end > start;
            start = end;
            has_records
        });
        entries
    }

    /// Chooses the next journal to scan, or returns `None` if all partitions have ended. The
    /// partition with the most entries left goes first, so that it can share later passes with the
    /// others.
    fn next_scan(&self) -> Option<Scan> {
        let current_journal = |cursor: &Cursor| cursor.entries.front().map(|entry| entry.id);
        let furthest_behind = self
            .cursors
            .values()
            .max_by_key(|cursor| cursor.entries.len())?;
        let id = current_journal(furthest_behind)?;
        let sharing = self
            .cursors
            .iter()
            .filter(|(_, cursor)| current_journal(cursor) == Some(id));
        Some(Scan {
            id,
            partitions: sharing.map(|(tp, _)| *tp).collect(),
            indexed: VecDeque::new(),
            listed: VecDeque::new(),
        })
    }

    /// Lists the objects of a scan's journal, and deals with the entries that are still open as the
    /// access mode requires.
    async fn list(&mut self, scan: &mut Scan) -> Result<(), RemoteError> {
        let bucket = &self.bucket;
        let id = scan.id;
        let window = self.window.filter(|window| window.id == id);
        let first = window.map_or(0, |window| window.first);
        if let Some(count) = window.and_then(|window| window.count) {
            scan.listed = (first..first.saturating_add(count)).collect();
            self.next_objects.insert(id, first);
            return Ok(());
        }

        let mut open = Vec::new();
        for tp in &scan.partitions {
            if let Some(entry) = self.cursors[tp].entries.front()
                && entry.end_offset.is_none()
            {
                open.push((*tp, entry.session));
            }
        }

        let mut listing = match self.access {
            JournalAccess::Fence if !open.is_empty() => fence_and_list(bucket, id, &open).await?,
            _ => JournalListing::load(bucket, id).await?,
        };
        if self.access == JournalAccess::Fence && open.is_empty() && listing.fences.is_empty() {
            // A journal with closed entries must have a fence, so either the journal is lost or the
            // listing is incomplete. Store an empty fence and list again to find out which.
            listing = fence_and_list(bucket, id, &[]).await?;
        }

        // The last few objects are put concurrently, so some of them may still be missing.
        let listed_end = listing
            .objects
            .last()
            .map_or(0, |last| last.saturating_add(1));
        let complete_end = listed_end.saturating_sub(PUTS_MAX as u64);
        self.next_objects.insert(id, complete_end.max(first));
        listing.objects.retain(|number| *number >= first);
        scan.listed = listing.objects.into();

        // Skip the open entries that have been fenced, because the takeover may discard some of
        // their batches.
        if self.access == JournalAccess::Committed && !open.is_empty() {
            let cache = self.cache.clone().unwrap_or_default();
            let fences = Rc::clone(cache.0.fences.borrow_mut().entry(id).or_default());
            fences.refresh(bucket, id).await?;
            for (tp, session) in open {
                if fences.contains(tp, session) {
                    self.cursor(tp).entries.clear();
                }
            }
        }
        Ok(())
    }

    /// Downloads the next objects concurrently, and adds their batches to the output.
    async fn read_next_objects(&mut self, scan: &mut Scan) -> Result<(), RemoteError> {
        let bytes_max = DOWNLOAD_BYTES_MAX.min(self.bucket.config().memory_bytes / 8) as u64;
        if scan.indexed.is_empty() {
            self.load_next_indexes(scan, bytes_max).await;
        }

        // Take objects until the sections that are wanted from them fill the memory for one round.
        let mut objects = Vec::new();
        let mut bytes = 0;
        while bytes <= bytes_max
            && let Some(object) = scan.indexed.pop_front()
        {
            let range = object
                .as_ref()
                .ok()
                .and_then(|object| self.wanted_range(scan, object));
            bytes += range.as_ref().map_or(0, |range| range.end - range.start);
            objects.push((object, range));
            yield_if_due().await;
        }

        let bucket = &self.bucket;
        let downloads = objects.iter_mut().map(|(object, range)| async move {
            let result = match (object, range.take()) {
                (Ok(object), Some(range)) => object.download(bucket, range).await.map(drop),
                (Ok(_), None) => Ok(()),
                (Err(error), _) => Err(error.clone()),
            };
            match result {
                // Damage is reported below, only to the partitions that it affects.
                Err(error) if error.is_damage() => Ok(()),
                result => result,
            }
        });
        try_join_all(downloads).await?;

        // Read the objects in order. An object with an unreadable index may have held batches of
        // any partition.
        for (object, _) in objects {
            match object {
                Ok(object) => self.read_object(scan, object).await,
                Err(error) => {
                    for tp in &scan.partitions {
                        self.cursor(*tp).suspected_loss = Some(error.clone());
                    }
                }
            }
        }
        Ok(())
    }

    /// Loads the indexes of as many objects as fit in about `bytes_max`. Each finished request is
    /// replaced at once, so that a long journal is read at the bucket's mean latency and not at its
    /// worst.
    async fn load_next_indexes(&mut self, scan: &mut Scan, bytes_max: u64) {
        let count = CONCURRENT_INDEXES.max((bytes_max / HEAD_BYTES) as usize);
        let numbers = scan.listed.drain(..count.min(scan.listed.len()));
        let id = scan.id;
        let reader = &*self;
        let loaded: BTreeMap<_, _> = stream::iter(numbers)
            .map(|number| async move { (number, reader.load_index(id, number).await) })
            .buffer_unordered(CONCURRENT_INDEXES)
            .collect()
            .await;

        // A later reader can continue after the objects that were found without a gap.
        let next_object = self.next_objects.entry(id).or_default();
        for (number, result) in &loaded {
            if *number == *next_object && matches!(result, Ok(Some(_))) {
                *next_object = number.saturating_add(1);
            }
        }

        // Skip the objects that were deleted since the listing, as they are once no manifest needs
        // them.
        scan.indexed
            .extend(loaded.into_values().filter_map(Result::transpose));
    }

    /// Returns an object's index from the cache or the bucket, or `None` if the object does not
    /// exist.
    async fn load_index(&self, id: Uuid, number: u64) -> Result<Option<StoredObject>, RemoteError> {
        let name = object_name(&self.bucket, id, number);
        let cache = self.cache.as_ref();
        if let Some(index) = cache.and_then(|cache| cache.0.indexes.borrow().get(&name).cloned()) {
            return Ok(Some(StoredObject::with_index(name, index)));
        }

        let object = StoredObject::load(&self.bucket, name).await?;
        if let Some(cache) = cache
            && let Some(object) = &object
        {
            cache.insert(object);
        }
        Ok(object)
    }

    fn wants(&self, scan: &Scan, section: &Section) -> bool {
        scan.partitions.contains(&section.tp) && self.cursors[&section.tp].wants(section)
    }

    /// Returns the smallest range of an object that has all wanted sections.
    fn wanted_range(&self, scan: &Scan, object: &StoredObject) -> Option<Range<u64>> {
        let mut wanted = object
            .sections
            .iter()
            .filter(|section| self.wants(scan, section));
        let first = wanted.next()?;
        let last = wanted.next_back().unwrap_or(first);
        Some(first.stored.start..last.stored.end)
    }

    /// Adds the batches of each wanted section to the output, if they continue their partition.
    async fn read_object(&mut self, scan: &Scan, mut object: StoredObject) {
        for section in Rc::clone(&object.sections).iter() {
            if !self.wants(scan, section) {
                continue;
            }

            // A section after a gap is skipped, but still says how much had been committed.
            let cursor = self.cursor(section.tp);
            cursor.committed_end = cursor.committed_end.max(section.committed_end);
            let offset = cursor.offset;
            if section.offsets.start > offset {
                continue;
            }

            match object.read(&self.bucket, section, offset).await {
                Ok(batches) => {
                    let cursor = self.cursor(section.tp);
                    cursor.offset = section.offsets.end;
                    cursor.suspected_loss = None;
                    self.output.push_back((section.tp, Ok(batches)));
                }
                Err(error) => self.fail(section.tp, error),
            }
            yield_if_due().await;
        }
    }

    /// Ends a scan by moving its partitions to their next entry. A partition fails instead if its
    /// current entry lacks records that were, or may have been, committed.
    fn finish(&mut self, scan: &Scan) {
        for tp in &scan.partitions {
            let cursor = self.cursor(*tp);
            let Some(entry) = cursor.entries.front().copied() else {
                continue;
            };

            // A closed entry must have been read to its end, and an open entry as far as it is
            // known to be committed.
            let offset = cursor.offset;
            let required_end = entry.end_offset.unwrap_or(cursor.committed_end);
            if let Some(error) = cursor.suspected_loss.take()
                && entry.reaches(offset)
            {
                self.fail(*tp, error);
            } else if offset < required_end {
                let object = format!("journals/{}/data/* with offset {offset} of {tp}", scan.id);
                self.fail(*tp, self.bucket.missing(&object));
            } else {
                cursor.entries.pop_front();
            }
        }
    }

    /// Ends a partition with an error, unless it has ended already.
    fn fail(&mut self, tp: TopicPartition, error: RemoteError) {
        let unread_entries = std::mem::take(&mut self.cursor(tp).entries);
        if !unread_entries.is_empty() {
            self.output.push_back((tp, Err(error)));
        }
    }

    fn cursor(&mut self, tp: TopicPartition) -> &mut Cursor {
        self.cursors
            .get_mut(&tp)
            .expect("a scanned partition has a cursor")
    }
}

/// Fences `sessions`, and returns a listing with every object in which the writer can still commit
/// their batches.
async fn fence_and_list(
    bucket: &Bucket,
    id: Uuid,
    sessions: &[(TopicPartition, u64)],
) -> Result<JournalListing, RemoteError> {
    if mutant::is_injected(Mutant::JournalListedBeforeFence) {
        let listing = JournalListing::load(bucket, id).await;
        return fence::store(bucket, id, sessions).await.and(listing);
    }

    let number = fence::store(bucket, id, sessions).await?;
    let listing = JournalListing::load(bucket, id).await?;

    // Check that the listing is complete, because some servers end it early while they shut down.
    // The fences sort last, so the new fence must be in it.
    if !listing.fences.contains(&number) {
        return Err(bucket.client().report(RemoteError::Unavailable {
            object: format!("journals/{id}"),
            detail: "the listing omits objects that exist".to_owned(),
        }));
    }
    Ok(listing)
}
