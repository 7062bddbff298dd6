//! Reads the batches that follow the segments of many partitions, with one pass over each journal.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::yield_if_due;
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use super::fence::{self, Fences};
use super::object::{Section, StoredObject, object_name};
use super::{JournalListing, JournalRef};
use crate::{Bucket, Manifest, RemoteError};

/// The objects whose indexes are loaded at a time.
const CONCURRENT_INDEXES: usize = 64;
/// The bytes from which no further download is started, unless the shard has little memory.
const DOWNLOAD_BYTES_MAX: usize = 32 << 20;
/// The most index entries in a [`JournalCache`], about 70 MB. It is emptied at the limit.
const CACHED_SECTIONS_MAX: usize = 1 << 20;

/// The way in which a [`JournalReader`] treats an open entry, whose writer may still be running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JournalAccess {
    /// Fences the writer first, and so finds all that it will ever commit. The caller must have
    /// [fenced the manifest](crate::ManifestWriter::fence).
    Fence,
    /// Reads what is stored, some of which a takeover in progress may discard.
    Stored,
    /// Reads only what no takeover can discard, and so nothing of an entry that is fenced but not closed yet.
    Committed,
}

/// Indexes and fences, which never change, for a caller that reads the same journals repeatedly. Clones share them.
#[derive(Clone, Default)]
pub struct JournalCache(Rc<CacheContents>);

#[derive(Default)]
struct CacheContents {
    indexes: RefCell<BTreeMap<String, Rc<[Section]>>>,
    sections: Cell<usize>,
    fences: RefCell<BTreeMap<Uuid, Rc<Fences>>>,
}

impl JournalCache {
    fn insert(&self, object: &StoredObject) {
        let cache = &self.0;
        // The name and the map's node take about as much memory as three entries.
        cache.sections.update(|sum| sum + object.sections.len() + 3);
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
    /// The error of an unreadable index, unless a later section has shown that the object had none of this partition.
    suspected_loss: Option<RemoteError>,
    /// The offset below which the sections so far say that records were committed.
    committed_end: i64,
}

impl Cursor {
    /// Returns whether a section of this partition is part of the current entry and has not been read.
    fn wants(&self, section: &Section) -> bool {
        self.entries.front().is_some_and(|entry| {
            entry.session == section.session
                && section.offsets.end > self.offset
                && (entry.reaches(section.offsets.start) || mutant::is(Mutant::JournalEndIgnored))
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
    /// The numbers of the objects after those.
    listed: VecDeque<u64>,
}

/// A reader of the records that manifests reference in journals.
pub struct JournalReader {
    bucket: Bucket,
    access: JournalAccess,
    cache: Option<JournalCache>,
    cursors: BTreeMap<TopicPartition, Cursor>,
    scan: Option<Scan>,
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
        let cursors = partitions.into_iter().map(|(tp, it)| (tp, cursor(it)));
        Self {
            bucket: bucket.clone(),
            access,
            cache: None,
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

    /// Skips a partition's batches that end at or below `offset`. Call it before [`Self::next`].
    pub fn skip_to(&mut self, tp: TopicPartition, offset: i64) {
        if let Some(cursor) = self.cursors.get_mut(&tp) {
            cursor.offset = cursor.offset.max(offset);
            cursor.entries.retain(|entry| entry.reaches(offset));
        }
    }

    /// Returns the next whole batches of some partition, or `None` at the end of all. A partition's batches are
    /// contiguous, and its first can begin below the log start offset. Not cancellation safe.
    ///
    /// An error ends only its partition. [`RemoteError::Missing`] means that committed records are lost, provided that
    /// the manifest is still the latest.
    pub async fn next(&mut self) -> Option<(TopicPartition, Result<Bytes, RemoteError>)> {
        while self.output.is_empty() {
            let (scan, result) = match self.scan.take() {
                Some(mut scan) => {
                    let result = Box::pin(self.read_some(&mut scan)).await;
                    (scan, result)
                }
                None => {
                    let mut scan = self.next_scan()?;
                    let result = Box::pin(self.list(&mut scan)).await;
                    (scan, result)
                }
            };
            match result {
                Err(error) => (scan.partitions.iter()).for_each(|tp| self.fail(*tp, error.clone())),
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
            end > std::mem::replace(&mut start, end)
        });
        entries
    }

    /// Begins with the partition that has the most entries left, so that it can share later passes with the others.
    fn next_scan(&self) -> Option<Scan> {
        let current = |cursor: &Cursor| cursor.entries.front().map(|entry| entry.id);
        let id = current(self.cursors.values().max_by_key(|it| it.entries.len())?)?;
        let sharing = self
            .cursors
            .iter()
            .filter(|(_, it)| current(it) == Some(id));
        Some(Scan {
            id,
            partitions: sharing.map(|(tp, _)| *tp).collect(),
            indexed: VecDeque::new(),
            listed: VecDeque::new(),
        })
    }

    async fn list(&mut self, scan: &mut Scan) -> Result<(), RemoteError> {
        let bucket = &self.bucket;
        let id = scan.id;
        let open = Vec::from_iter(scan.partitions.iter().filter_map(|tp| {
            let entry = self.cursors[tp].entries.front()?;
            entry.end_offset.is_none().then_some((*tp, entry.session))
        }));
        let mut listing = match self.access {
            JournalAccess::Fence if !open.is_empty() => fence_and_list(bucket, id, &open).await?,
            _ => JournalListing::load(bucket, id).await?,
        };
        if self.access == JournalAccess::Fence && open.is_empty() && listing.fences.is_empty() {
            // A closed journal has a fence. A new one tells a lost journal from an incomplete listing.
            listing = fence_and_list(bucket, id, &[]).await?;
        }
        scan.listed = listing.objects.into();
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
    async fn read_some(&mut self, scan: &mut Scan) -> Result<(), RemoteError> {
        if scan.indexed.is_empty() {
            let numbers = scan
                .listed
                .drain(..CONCURRENT_INDEXES.min(scan.listed.len()));
            let loaded = join_all(numbers.map(|number| self.load_index(scan.id, number))).await;
            // A sweep has deleted the objects that are gone.
            scan.indexed
                .extend(loaded.into_iter().filter_map(Result::transpose));
        }
        let bytes_max = DOWNLOAD_BYTES_MAX.min(self.bucket.config().memory_bytes / 8) as u64;
        let mut objects = Vec::new();
        let mut bytes = 0;
        while bytes <= bytes_max
            && let Some(object) = scan.indexed.pop_front()
        {
            let range = object
                .as_ref()
                .ok()
                .and_then(|it| self.wanted_range(scan, it));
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
            // Damage is reported below, to the partitions that it affects.
            result.or_else(|error| {
                if error.is_damage() {
                    Ok(())
                } else {
                    Err(error)
                }
            })
        });
        try_join_all(downloads).await?;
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

    async fn load_index(&self, id: Uuid, number: u64) -> Result<Option<StoredObject>, RemoteError> {
        let name = object_name(&self.bucket, id, number);
        let cache = self.cache.as_ref();
        if let Some(index) = cache.and_then(|it| it.0.indexes.borrow().get(&name).cloned()) {
            return Ok(Some(StoredObject::with_index(name, index)));
        }
        let object = StoredObject::load(&self.bucket, name).await?;
        if let Some((cache, object)) = cache.zip(object.as_ref()) {
            cache.insert(object);
        }
        Ok(object)
    }

    fn wants(&self, scan: &Scan, section: &Section) -> bool {
        scan.partitions.contains(&section.tp) && self.cursors[&section.tp].wants(section)
    }

    /// Returns the smallest range of an object that has all wanted sections.
    fn wanted_range(&self, scan: &Scan, object: &StoredObject) -> Option<Range<u64>> {
        let mut wanted = object.sections.iter().filter(|it| self.wants(scan, it));
        let first = wanted.next()?;
        Some(first.stored.start..wanted.next_back().unwrap_or(first).stored.end)
    }

    async fn read_object(&mut self, scan: &Scan, mut object: StoredObject) {
        for section in Rc::clone(&object.sections).iter() {
            if !self.wants(scan, section) {
                continue;
            }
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

    /// Moves the partitions to their next entry, unless the current one lacks records that were or may be committed.
    fn finish(&mut self, scan: &Scan) {
        for tp in &scan.partitions {
            let cursor = self.cursor(*tp);
            let (Some(entry), offset) = (cursor.entries.front().copied(), cursor.offset) else {
                continue;
            };
            let suspected_loss = cursor.suspected_loss.take();
            if let Some(error) = suspected_loss.filter(|_| entry.reaches(offset)) {
                self.fail(*tp, error);
            } else if offset < entry.end_offset.unwrap_or(cursor.committed_end) {
                let object = format!("journals/{}/data/* with offset {offset} of {tp}", scan.id);
                self.fail(*tp, self.bucket.missing(&object));
            } else {
                cursor.entries.pop_front();
            }
        }
    }

    fn fail(&mut self, tp: TopicPartition, error: RemoteError) {
        if !std::mem::take(&mut self.cursor(tp).entries).is_empty() {
            self.output.push_back((tp, Err(error)));
        }
    }

    fn cursor(&mut self, tp: TopicPartition) -> &mut Cursor {
        self.cursors
            .get_mut(&tp)
            .expect("a scanned partition has a cursor")
    }
}

/// Returns a listing with every object in which the writer can commit batches of `sessions`.
async fn fence_and_list(
    bucket: &Bucket,
    id: Uuid,
    sessions: &[(TopicPartition, u64)],
) -> Result<JournalListing, RemoteError> {
    if mutant::is(Mutant::JournalListedBeforeFence) {
        let listing = JournalListing::load(bucket, id).await;
        return fence::store(bucket, id, sessions).await.and(listing);
    }
    let number = fence::store(bucket, id, sessions).await?;
    let listing = JournalListing::load(bucket, id).await?;
    // Some servers end a listing early while they shut down. The fences sort last.
    if !listing.fences.contains(&number) {
        return Err(bucket.client().report(RemoteError::Unavailable {
            object: format!("journals/{id}"),
            detail: "the listing omits objects that exist".to_owned(),
        }));
    }
    Ok(listing)
}
