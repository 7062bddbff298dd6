//! Immutable sequences of evicted IDs in the shard's scratch file.
//!
//! A *run* is sorted by a hash of the ID, so that its index needs only one number per page however
//! long the IDs are. A page is a sequence of entries:
//!
//! ```text
//! | hash | updated_ms | last_epoch | ID with length | value with length, empty for a tombstone |
//! ```

use std::rc::Rc;

use bytes::{Buf, Bytes};
use tailwater_codec::DecodeError;
use tailwater_codec::disk::{Reader, Writer};
use tailwater_coordinator::RecordError;
use tailwater_shards::{IoClass, yield_now};
use tailwater_storage::{SCRATCH_PAGE_BYTES, ScratchPage, ScratchSpace, StorageError};
use tailwater_transaction::EvictedId;

use super::filter::Filter;
use crate::coordinator::CoordinatorMemory;

/// The bytes of an entry besides its ID and value.
const ENTRY_HEADER_BYTES: usize = 8 + 8 + 2 + 4 + 4;

/// The most entries that a [`Scan`] returns at once.
const CHUNK_ENTRIES_MAX: usize = 256;

/// A failure to write or read evicted IDs.
#[derive(Debug, thiserror::Error)]
pub(super) enum RunError {
    /// Nothing is lost, because the IDs are still in memory or in other runs.
    #[error(transparent)]
    Write(StorageError),
    /// The IDs must be loaded from the log again.
    #[error(transparent)]
    Read(StorageError),
    /// The IDs must be loaded from the log again.
    #[error("invalid evicted transactional ID: {0}")]
    Malformed(#[from] RecordError),
}

impl From<DecodeError> for RunError {
    fn from(error: DecodeError) -> Self {
        Self::Malformed(error.into())
    }
}

/// An evicted ID with its hash.
pub(super) struct Entry {
    pub(super) hash: u64,
    pub(super) evicted: EvictedId,
}

impl Entry {
    /// Returns what runs are sorted by.
    pub(super) fn key(&self) -> (u64, &str) {
        (self.hash, &self.evicted.id)
    }

    fn value(&self) -> &[u8] {
        self.evicted.value.as_deref().unwrap_or_default()
    }

    fn encoded_bytes(&self) -> usize {
        ENTRY_HEADER_BYTES + self.evicted.id.len() + self.value().len()
    }

    fn encode(&self, writer: &mut Writer) {
        writer.u64(self.hash);
        writer.i64(self.evicted.updated_ms);
        writer.i16(self.evicted.last_epoch);
        writer.str(&self.evicted.id);
        writer.bytes(self.value());
    }

    /// Removes the first entry from `page`.
    fn take_from(page: &mut Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(page);
        let hash = reader.u64()?;
        let updated_ms = reader.i64()?;
        let last_epoch = reader.i16()?;
        let id = reader.str()?.into();
        let value = reader.bytes()?;
        let evicted = EvictedId {
            id,
            // The copy lets the page be freed.
            value: (!value.is_empty()).then(|| Bytes::copy_from_slice(value)),
            last_epoch,
            updated_ms,
        };

        let entry = Self { hash, evicted };
        page.advance(entry.encoded_bytes());
        Ok(entry)
    }

    /// Removes the entries with a hash below `hash` from `page`, without decoding them.
    fn skip_below(page: &mut Bytes, hash: u64) -> Result<(), DecodeError> {
        while !page.is_empty() {
            let mut reader = Reader::new(page);
            if reader.u64()? >= hash {
                break;
            }
            reader.i64()?;
            reader.i16()?;
            let id_bytes = reader.bytes()?.len();
            let value_bytes = reader.bytes()?.len();
            page.advance(ENTRY_HEADER_BYTES + id_bytes + value_bytes);
        }
        Ok(())
    }
}

struct IndexedPage {
    last_hash: u64,
    page: ScratchPage,
}

/// A sorted sequence of entries on disk, with its index and filter in memory.
pub(super) struct Run {
    pages: Vec<IndexedPage>,
    filter: Filter,
    pub(super) entries: u64,
    pub(super) bytes: u64,
    /// The lowest `updated_ms` of any entry.
    pub(super) oldest_ms: i64,
    memory: Rc<CoordinatorMemory>,
}

impl Run {
    pub(super) fn may_contain(&self, hash: u64) -> bool {
        self.filter.may_contain(hash)
    }

    /// Looks up an ID. Reads one page, unless two IDs have the same hash.
    pub(super) async fn find(&self, hash: u64, id: &str) -> Result<Option<EvictedId>, RunError> {
        let first = self.pages.partition_point(|page| page.last_hash < hash);
        for indexed in &self.pages[first..] {
            let read = indexed.page.read(IoClass::TailRead).await;
            let mut page = read.map_err(RunError::Read)?;
            Entry::skip_below(&mut page, hash)?;
            while !page.is_empty() {
                let entry = Entry::take_from(&mut page)?;
                if entry.hash != hash {
                    return Ok(None);
                }
                if *entry.evicted.id == *id {
                    return Ok(Some(entry.evicted));
                }
            }
        }
        Ok(None)
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        let page_bytes = size_of_val(&*self.pages) as u64;
        self.memory.release_index(self.filter.bytes() + page_bytes);
    }
}

/// The writer of a new [`Run`].
pub(super) struct RunWriter<'a> {
    scratch: &'a ScratchSpace,
    run: Run,
    page: Writer,
    last_hash: u64,
}

impl<'a> RunWriter<'a> {
    /// Starts a run with an empty `filter`.
    pub(super) fn new(
        scratch: &'a ScratchSpace,
        memory: &Rc<CoordinatorMemory>,
        filter: Filter,
    ) -> Self {
        memory.charge_index(filter.bytes());
        let run = Run {
            pages: Vec::new(),
            filter,
            entries: 0,
            bytes: 0,
            oldest_ms: i64::MAX,
            memory: memory.clone(),
        };
        Self {
            scratch,
            run,
            page: Writer::default(),
            last_hash: 0,
        }
    }

    /// Appends an entry, which must sort after the previous one. Any entry fits in a page, because
    /// an ID has less than 32 KiB, a principal far less, and a finished ID has no partitions.
    pub(super) async fn push(&mut self, entry: &Entry) -> Result<(), RunError> {
        assert!(entry.hash >= self.last_hash, "entries must be sorted");
        if self.page.len() + entry.encoded_bytes() > SCRATCH_PAGE_BYTES {
            self.write_page().await?;
        }

        entry.encode(&mut self.page);
        self.last_hash = entry.hash;
        self.run.filter.insert(entry.hash);
        self.run.entries += 1;
        self.run.bytes += entry.encoded_bytes() as u64;
        self.run.oldest_ms = self.run.oldest_ms.min(entry.evicted.updated_ms);
        Ok(())
    }

    /// Returns the run, or `None` if it is empty.
    pub(super) async fn finish(mut self) -> Result<Option<Rc<Run>>, RunError> {
        if self.page.is_empty() {
            return Ok(None);
        }
        self.write_page().await?;
        self.run.pages.shrink_to_fit();
        Ok(Some(Rc::new(self.run)))
    }

    async fn write_page(&mut self) -> Result<(), RunError> {
        let data = std::mem::take(&mut self.page);
        let written = self.scratch.write(data.as_slice()).await;
        self.run.pages.push(IndexedPage {
            last_hash: self.last_hash,
            page: written.map_err(RunError::Write)?,
        });
        self.run
            .memory
            .charge_index(size_of::<IndexedPage>() as u64);
        Ok(())
    }
}

/// A [`Scan`]'s position in one run.
struct Cursor {
    run: Rc<Run>,
    next_page: usize,
    /// The rest of the current page.
    rest: Bytes,
    /// The next entry, if it has been decoded.
    head: Option<Entry>,
}

impl Cursor {
    /// Decodes the next entry if there is no `head`, unless the run has ended.
    async fn fill(&mut self) -> Result<(), RunError> {
        if self.head.is_some() {
            return Ok(());
        }
        if self.rest.is_empty() {
            let Some(indexed) = self.run.pages.get(self.next_page) else {
                return Ok(());
            };
            let read = indexed.page.read(IoClass::Maintenance).await;
            self.rest = read.map_err(RunError::Read)?;
            self.next_page += 1;
        }
        self.head = Some(Entry::take_from(&mut self.rest)?);
        Ok(())
    }
}

/// A sorted pass over several runs, which returns only the newest entry of each ID.
pub(super) struct Scan {
    /// The newest run comes first.
    cursors: Vec<Cursor>,
}

impl Scan {
    /// Starts a scan of `runs`, in which the oldest run comes first.
    pub(super) fn new(runs: &[Rc<Run>]) -> Self {
        let cursors = runs.iter().rev().map(|run| Cursor {
            run: run.clone(),
            next_page: 0,
            rest: Bytes::new(),
            head: None,
        });
        Self {
            cursors: cursors.collect(),
        }
    }

    /// Yields to other tasks, and returns the next entries, or `None` at the end.
    pub(super) async fn next_chunk(&mut self) -> Result<Option<Vec<Entry>>, RunError> {
        yield_now().await;

        let mut chunk = Vec::new();
        let mut bytes = 0;
        while chunk.len() < CHUNK_ENTRIES_MAX && bytes < SCRATCH_PAGE_BYTES {
            for cursor in &mut self.cursors {
                cursor.fill().await?;
            }
            let Some(entry) = self.take_lowest() else {
                break;
            };
            bytes += entry.encoded_bytes();
            chunk.push(entry);
        }
        Ok((!chunk.is_empty()).then_some(chunk))
    }

    /// Takes the lowest head, and drops the older entries of the same ID.
    fn take_lowest(&mut self) -> Option<Entry> {
        let cursors = self.cursors.iter().enumerate();
        let heads =
            cursors.filter_map(|(index, cursor)| Some((cursor.head.as_ref()?.key(), index)));
        let (_, index) = heads.min()?;

        let entry = self.cursors[index].head.take()?;
        for cursor in &mut self.cursors {
            cursor.head.take_if(|older| older.key() == entry.key());
        }
        Some(entry)
    }
}
