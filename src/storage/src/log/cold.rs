//! Cold reads: reads from segment files, in chunks, through the read cache and with read-ahead. A batch is returned
//! only after its offset, leader epoch and checksum have been validated.

use std::cell::OnceCell;
use std::path::PathBuf;
use std::rc::Rc;

use bytes::Bytes;
use tailwater_record::{BatchHeader, HEADER_BYTES, crc32c_append};
use tailwater_shards::{IoClass, spawn};

use super::read::{ReadLimits, SegmentSource};
use super::shorten::TruncationPoint;
use super::{Log, Read};
use crate::error::{Corrupt, ReadError};
use crate::ids::Timeline;
use crate::segment::cache::{CHUNK_BYTES, Key};
use crate::segment::index::{CHUNK_CRC_MISMATCH, IndexEntry, MemIndex};
use crate::segment::{Lease, SegmentName, index_path, log_path};
use crate::storage::StorageShard;

/// Position in a record batch at which its CRC coverage starts.
const CRC_FROM: usize = 21;

/// A read handle for one segment file.
struct SegmentWindow {
    log: Log,
    shared: Rc<StorageShard>,
    path: PathBuf,
    name: SegmentName,
    /// Prevents deletion of the file during the read.
    _lease: Lease,
    limit: u64,
    /// The log's timeline when the read began.
    timeline: Timeline,
    /// The segment's index, once loaded. For a compacted segment it provides the chunk checksums.
    index: OnceCell<Rc<MemIndex>>,
}

impl SegmentWindow {
    fn new(log: &Log, source: &SegmentSource) -> Result<Self, ReadError> {
        let shared = log.shared().map_err(|_| ReadError::Dropped)?;
        let path = log_path(&shared.config.data_dir, log.topic_partition(), source.name);
        Ok(Self {
            log: log.clone(),
            shared,
            path,
            name: source.name,
            _lease: source.lease.clone(),
            limit: source.limit,
            timeline: log.timeline(),
            index: OnceCell::new(),
        })
    }

    fn io_error(&self, error: &std::io::Error) -> ReadError {
        ReadError::Io {
            path: self.path.clone(),
            what: error.to_string(),
        }
    }

    fn corrupted(&self, position: u64, what: &str) -> ReadError {
        if self.log.timeline() != self.timeline {
            // Not corruption: the bytes may have been truncated.
            return ReadError::Truncated;
        }
        if self.log.is_dropped() || !self.log.has_segment(self.name) {
            // Not corruption: the segment is being deleted, which truncates its file first.
            return ReadError::Io {
                path: self.path.clone(),
                what: "the segment was deleted".to_owned(),
            };
        }
        let corruption = Corrupt {
            file: self.path.clone(),
            position,
            what: what.to_owned(),
        };
        self.log.take_offline(corruption.clone());
        ReadError::Corrupt(corruption)
    }

    /// Returns chunk `n`, cut off at the read limit.
    async fn chunk(&self, n: u64) -> Result<Bytes, ReadError> {
        let begin = n * CHUNK_BYTES;
        let len = self.limit.saturating_sub(begin).min(CHUNK_BYTES);
        let len = usize::try_from(len).expect("chunk size fits in usize");
        let tp = self.log.topic_partition();
        let key = Key::Chunk(tp, self.name, n);
        let _loading = match self.shared.cache.bytes_or_load(key, len).await {
            Ok(bytes) => return Ok(bytes.slice(..len)),
            Err(loading) => loading,
        };
        let file = self.shared.cache.file(tp, self.name, &self.path).await;
        let file = file.map_err(|error| self.io_error(&error))?;
        let whole = len.next_multiple_of(tailwater_shards::BLOCK_BYTES);
        let bytes = file.read(IoClass::ColdRead, begin, whole).await;
        let bytes = bytes.map_err(|error| self.io_error(&error))?;
        if bytes.len() < len {
            return Err(self.corrupted(
                begin + bytes.len() as u64,
                "segment file is shorter than expected",
            ));
        }
        // Do not cache bytes beyond the read limit, because that part of the file may still be being written.
        let bytes = bytes.slice(..len);
        let index = self.index.get();
        if let Some(at) = index.and_then(|index| index.changed_chunk(begin, &bytes)) {
            return Err(self.corrupted(at, CHUNK_CRC_MISMATCH));
        }
        Ok(self.shared.cache.keep_bytes(key, bytes))
    }

    /// Returns the byte range `begin..end` as one slice per chunk.
    async fn slices(&self, begin: u64, end: u64) -> Result<Vec<Bytes>, ReadError> {
        let mut slices = Vec::new();
        let mut at = begin;
        while at < end {
            let n = at / CHUNK_BYTES;
            let chunk = self.chunk(n).await?;
            let from = usize::try_from(at % CHUNK_BYTES).expect("value is below the chunk size");
            let upto = (end - n * CHUNK_BYTES).min(chunk.len() as u64);
            let upto = usize::try_from(upto).expect("value is below the chunk size");
            if from >= upto {
                return Err(self.corrupted(at, "segment file is shorter than expected"));
            }
            slices.push(chunk.slice(from..upto));
            at = n * CHUNK_BYTES + upto as u64;
        }
        Ok(slices)
    }

    /// Reads and validates the batch header at `position`. The batch must end within the limit and start at `offset`,
    /// or above it where offset gaps are possible.
    async fn header(&self, position: u64, offset: Option<i64>) -> Result<BatchHeader, ReadError> {
        let end = position + HEADER_BYTES as u64;
        if end > self.limit {
            return Err(self.corrupted(position, "segment ends inside a record batch header"));
        }
        let slices = self.slices(position, end).await?;
        let header = match slices.as_slice() {
            [one] => BatchHeader::parse(one),
            many => BatchHeader::parse(&many.concat()),
        };
        let Ok(header) = header else {
            return Err(self.corrupted(position, "invalid record batch header"));
        };
        let gaps_upto = self.log.gaps_upto();
        if offset.is_some_and(|offset| !self.name.follows(offset, header.base_offset, gaps_upto)) {
            return Err(self.corrupted(position, "record batch has an unexpected base offset"));
        }
        // The CRC does not cover the leader epoch, so compare it with the log's epoch history. Look the epoch up by the
        // batch's last offset, because the log start offset may be inside the batch.
        let epoch = self.log.epoch_at(header.last_offset());
        if epoch.is_some_and(|epoch| epoch != header.partition_leader_epoch) {
            return Err(self.corrupted(
                position,
                "record batch leader epoch does not match the log's epoch history",
            ));
        }
        if header.last_offset_delta < 0 || position + header.total_bytes() as u64 > self.limit {
            return Err(
                self.corrupted(position, "record batch extends past the end of the segment")
            );
        }
        Ok(header)
    }

    /// Verifies the batch's CRC, and takes the log offline on a mismatch.
    async fn check(&self, position: u64, header: &BatchHeader) -> Result<(), ReadError> {
        let slices = self
            .slices(position, position + header.total_bytes() as u64)
            .await?;
        let (mut computed, mut skip) = (0, CRC_FROM);
        for slice in &slices {
            let part = slice.get(skip.min(slice.len())..).unwrap_or_default();
            computed = crc32c_append(computed, part);
            skip = skip.saturating_sub(slice.len());
        }
        if computed != header.crc {
            return Err(self.corrupted(position, "record batch CRC mismatch"));
        }
        Ok(())
    }

    /// Looks up an entry in the segment's index, using the in-memory index, the index file, or a rebuilt index.
    async fn find(
        &self,
        source: &SegmentSource,
        select: impl Fn(&MemIndex) -> Option<IndexEntry>,
    ) -> Result<IndexEntry, ReadError> {
        let start = IndexEntry {
            relative: 0,
            position: 0,
            max_before: -1,
        };
        let in_memory = {
            let segments = self.log.inner.segments.borrow();
            segments
                .by_name(source.name)
                .and_then(|segment| segment.index.clone())
        };
        if let Some(index) = in_memory {
            let index = index.borrow();
            let found = select(&index);
            if let Some(entry) = found.filter(|e| u64::from(e.position) < source.limit) {
                return Ok(entry);
            }
            if index.is_whole() {
                return Ok(start);
            }
        }
        let tp = self.log.topic_partition();
        let shared = &self.shared;
        let index = match shared.cache.index(tp, source.name) {
            Some(index) => index,
            None => {
                let loaded = match source.complete_len {
                    Some(len) => {
                        let path = index_path(&shared.config.data_dir, tp, source.name);
                        let base = source.name.base;
                        MemIndex::read(&path, IoClass::ColdRead, base, len).await
                    }
                    None => None,
                };
                let index = match loaded {
                    Some(index) => index,
                    None => rebuild(self).await?,
                };
                let index = Rc::new(index);
                shared.cache.keep_index(tp, source.name, Rc::clone(&index));
                index
            }
        };
        drop(self.index.set(Rc::clone(&index)));
        Ok(select(&index)
            .filter(|e| u64::from(e.position) < source.limit)
            .unwrap_or(start))
    }

    fn read_ahead(self, position: u64) {
        let window = Rc::new(self);
        let cache = &window.shared.cache;
        let next = position / CHUNK_BYTES + 1;
        for n in next..next + cache.ahead() {
            let key = Key::Chunk(window.log.topic_partition(), window.name, n);
            if n * CHUNK_BYTES < window.limit && !cache.has(key) {
                let window = Rc::clone(&window);
                // Read-ahead ignores errors: the reader that needs the chunk will hit them again.
                let reading = async move {
                    // The reader may already have loaded this chunk.
                    if !window.shared.cache.has(key) && window.chunk(n).await.is_ok() {
                        window.shared.cache.note_ahead(key);
                    }
                };
                spawn("read-ahead", reading).detach();
            }
        }
    }
}

/// Adds batches from a segment to `read`, within the limits in `limits`. Returns `false` if a limit was reached.
pub(super) async fn read_segment(
    log: &Log,
    read: &mut Read,
    at: &mut i64,
    source: SegmentSource,
    limits: &ReadLimits,
) -> Result<bool, ReadError> {
    let window = SegmentWindow::new(log, &source)?;
    let base = source.name.base;
    let entry = window
        .find(&source, |index| index.at_offset(*at - base))
        .await?;
    let mut position = u64::from(entry.position);
    let mut offset = base + i64::from(entry.relative);
    let mut taken = Read {
        bytes: read.bytes,
        ..Read::default()
    };
    let mut range: Option<(u64, u64)> = None;
    let mut more = true;
    while position < source.limit {
        let header = window.header(position, Some(offset)).await?;
        let len = header.total_bytes();
        if header.next_offset() > *at {
            if !limits.admits(&taken, header.next_offset(), len) {
                // Compaction may have removed every record up to the requested end offset.
                if header.base_offset >= limits.upto {
                    *at = limits.upto;
                }
                more = false;
                break;
            }
            window.check(position, &header).await?;
            range = Some((range.map_or(position, |r| r.0), position + len as u64));
            taken.bytes += len;
            *at = header.next_offset();
        }
        offset = header.next_offset();
        position += len as u64;
    }
    if let Some((begin, end)) = range {
        for slice in window.slices(begin, end).await? {
            read.push(slice);
        }
    }
    if !more {
        window.read_ahead(position);
    } else if source.complete_len == Some(source.limit) {
        // Compaction may have removed the records at the end of the segment.
        *at = source.next.map_or(*at, |next| next.max(*at));
    }
    Ok(more)
}

/// Finds the end of the segment's last batch that is entirely below `offset`.
pub(super) async fn truncation_point(
    log: &Log,
    source: &SegmentSource,
    offset: i64,
) -> Result<TruncationPoint, ReadError> {
    let segment = source.name.base;
    let mut point = TruncationPoint {
        end: segment,
        segment,
        position: 0,
    };
    if offset == segment {
        return Ok(point);
    }
    let window = SegmentWindow::new(log, source)?;
    // Start one index entry earlier than a read would, because the batch at that entry may itself contain the offset.
    let before = |index: &MemIndex| {
        let entry = index.at_offset(offset - segment)?;
        index.at_offset(i64::from(entry.relative) - 1)
    };
    let entry = window.find(source, before).await?;
    point.position = u64::from(entry.position);
    point.end += i64::from(entry.relative);
    while point.position < source.limit {
        let header = window.header(point.position, Some(point.end)).await?;
        if header.next_offset() > offset {
            break;
        }
        window.check(point.position, &header).await?;
        point.end = header.next_offset();
        point.position += header.total_bytes() as u64;
    }
    Ok(point)
}

/// Returns the offset of a batch in the segment such that all earlier batches are older than `timestamp`.
pub(super) async fn offset_before_timestamp(
    log: &Log,
    base: i64,
    timestamp: i64,
) -> Result<i64, ReadError> {
    let source = {
        let segments = log.inner.segments.borrow();
        let Some((segment, _)) = segments.by_base(base) else {
            return Ok(base);
        };
        SegmentSource {
            name: segment.name(),
            lease: segment.lease.clone(),
            next: None,
            limit: segment.durable_len,
            complete_len: segment.is_complete().then_some(segment.len),
        }
    };
    if source.complete_len.is_none() {
        // The segment is not complete yet. Use its in-memory index if that covers the start of the segment.
        let segments = log.inner.segments.borrow();
        let index = segments
            .by_base(base)
            .and_then(|(segment, _)| segment.index.clone());
        let entry = index.and_then(|index| {
            let index = index.borrow();
            index
                .is_whole()
                .then(|| index.before_timestamp(timestamp))
                .flatten()
        });
        return Ok(base + entry.map_or(0, |entry| i64::from(entry.relative)));
    }
    let window = SegmentWindow::new(log, &source)?;
    let entry = window
        .find(&source, |index| index.before_timestamp(timestamp))
        .await?;
    Ok(base + i64::from(entry.relative))
}

/// Rebuilds the index by scanning the whole segment.
async fn rebuild(window: &SegmentWindow) -> Result<MemIndex, ReadError> {
    let mut index = MemIndex::default();
    let mut position = 0;
    let mut offset = window.name.base;
    while position < window.limit {
        let header = window.header(position, Some(offset)).await?;
        let relative = header.base_offset - window.name.base;
        index.note(relative, position, header.max_timestamp);
        offset = header.next_offset();
        position += header.total_bytes() as u64;
    }
    Ok(index)
}
