//! Combines the queued appends of many logs into a *WAL batch*: one write to the shard's
//! write-ahead log (WAL).
//!
//! There are two steps. A [`BatchLayout`] first computes the entries and the exact size, so that
//! the calling task can find room in a file. [`build_append_batch`] then allocates one buffer and
//! copies each record batch once, patching its base offset and leader epoch.
//!
//! Consecutive record batches of one log share an entry, even if other logs appended in between:
//!
//! ```text
//!   queue   A1 B1 A2
//!   batch   | batch header | header A | header B | A1 A2 | B1 | padding |
//! ```
//!
//! An *entry* is one change in a WAL batch. Those above are *extents*: runs of one log's record
//! batches. An *external* entry only describes records that were written directly to their segment
//! file. A *mark* has no records; examples are a new log start offset and the start of an epoch.
//!
//! Copying at the time of the append would need a buffer whose size is not known yet. A generous
//! buffer would let one small record pin all of it in the tail cache, and glommio cannot write part
//! of a buffer. With a chain of buffers, one log's records could span two, and a fetch would need
//! several slices.

use std::ops::Range;
use std::rc::Rc;

use smallvec::SmallVec;
use tailwater_record::crc32c;
use tailwater_shards::{BufferPool, SharedBuf};
use uuid::Uuid;

use super::format::{
    ENTRY_HEADER_BYTES, EntryHeader, EntryKind, WAL_BATCH_HEADER_BYTES, WalBatchHeader,
};
use super::listener::WalListener;
use super::write_queue::{LogSpan, Mark, PendingEntry, Relocation};
use crate::config::blocks;
use crate::ids::{Generation, TopicPartition};

/// One entry of the WAL batch being built, such as a run of one log's record batches or a metadata
/// change.
#[derive(Clone)]
pub(crate) struct PlannedEntry {
    pub(crate) header: EntryHeader,
    /// The log that the entry belongs to. `None` for metadata entries and for the seal records that
    /// end previous runs' WALs.
    pub(crate) log: Option<Rc<dyn WalListener>>,
}

/// Entry list that needs no heap allocation when a WAL batch has a single entry.
type Entries = SmallVec<PlannedEntry, 1>;

/// Per-append list that needs no heap allocation for the usual small WAL batch.
pub(super) type PerAppend<T> = SmallVec<T, 16>;

/// The layout of a WAL batch: its entries and the positions of their bodies.
pub(crate) struct BatchLayout {
    pub(crate) entries: Entries,
    /// For each queued item, the index of the entry that receives its body.
    entry_of_item: PerAppend<usize>,
    /// The size of the batch in bytes, padded to whole blocks.
    pub(crate) length: usize,
}

/// Returns the header of an extent with a body of `len` bytes. The body's position and checksum are
/// filled in later.
fn extent_header(kind: EntryKind, tp: TopicPartition, span: &LogSpan, len: usize) -> EntryHeader {
    EntryHeader {
        kind,
        tp,
        timeline: span.timeline,
        base: span.base,
        end: span.end,
        segment_base: span.segment_base,
        position: span.position,
        max_timestamp: span.max_timestamp,
        appended_ms: span.appended_ms,
        body_offset: 0,
        body_len: u32::try_from(len).expect("a WAL batch is far below 4 GiB"),
        body_crc: 0,
    }
}

/// Returns whether `header` describes a run of record batches (an extent) that `span` directly
/// follows.
fn is_continued(header: &EntryHeader, tp: TopicPartition, span: &LogSpan) -> bool {
    header.kind == EntryKind::WalExtent
        && header.tp == tp
        && header.end == span.base
        && header.segment_base == span.segment_base
}

/// Returns the header of a mark. Marks belong to no segment, so `segment_base` is 0, except that
/// an epoch start stores its epoch there.
fn mark_header(log: &dyn WalListener, mark: Mark, offset: i64) -> EntryHeader {
    let (kind, segment_base) = match mark {
        Mark::LogStart => (EntryKind::LogStart, 0),
        Mark::Truncated => (EntryKind::Truncated, 0),
        Mark::EpochStart(epoch) => (EntryKind::EpochStart, i64::from(epoch)),
    };
    EntryHeader {
        timeline: log.timeline(),
        segment_base,
        ..EntryHeader::plain(kind, log.topic_partition(), offset, offset)
    }
}

impl BatchLayout {
    /// Lays out queued items, merging consecutive batches of the same partition and segment into
    /// one extent.
    pub(crate) fn from_entries(items: &[PendingEntry]) -> Self {
        let mut entries = Entries::new();
        let mut entry_of_item = PerAppend::with_capacity(items.len());
        for item in items {
            let planned = match item {
                PendingEntry::Batch {
                    log, body, span, ..
                } => {
                    // Extend the log's last entry if this batch continues it. The log's remembered
                    // index may be from an earlier WAL batch, which `is_continued` detects.
                    let tp = log.topic_partition();
                    let last_entry_index = log.entry_in_plan();
                    let last_header = entries
                        .get_mut(last_entry_index.get())
                        .map(|entry| &mut entry.header);
                    if let Some(header) =
                        last_header.filter(|header| is_continued(header, tp, span))
                    {
                        header.end = span.end;
                        header.body_len +=
                            u32::try_from(body.len()).expect("size is far below 4 GiB");
                        header.max_timestamp = header.max_timestamp.max(span.max_timestamp);
                        header.appended_ms = span.appended_ms;
                        entry_of_item.push(last_entry_index.get());
                        continue;
                    }

                    last_entry_index.set(entries.len());
                    let header = extent_header(EntryKind::WalExtent, tp, span, body.len());
                    PlannedEntry {
                        header,
                        log: Some(log.clone()),
                    }
                }
                PendingEntry::External(entry) => {
                    let tp = entry.log.topic_partition();
                    let kind = if entry.segment_sync.is_done() {
                        EntryKind::External
                    } else {
                        EntryKind::Unconfirmed
                    };
                    PlannedEntry {
                        header: extent_header(kind, tp, &entry.span, entry.body.len()),
                        log: Some(entry.log.clone()),
                    }
                }
                PendingEntry::Mark { log, mark, offset } => PlannedEntry {
                    header: mark_header(&**log, *mark, *offset),
                    log: Some(log.clone()),
                },
                PendingEntry::Metadata { number, body } => {
                    // A metadata entry belongs to no partition, and stores its entry number in
                    // place of an offset.
                    let tp = TopicPartition::new(Uuid::nil(), 0);
                    let number = i64::try_from(*number).expect("entry number is far below 2^63");
                    let kind = EntryKind::Metadata;
                    let mut header = EntryHeader::plain(kind, tp, number, number + 1);
                    header.body_len = u32::try_from(body.len()).expect("size is far below 4 GiB");
                    PlannedEntry { header, log: None }
                }
            };
            entry_of_item.push(entries.len());
            entries.push(planned);
        }
        Self::placed(entries, entry_of_item)
    }

    /// Lays out one entry for each extent that is being relocated (copied from an older WAL file).
    pub(crate) fn from_relocations(items: &[Relocation]) -> Self {
        let entries: Entries = items
            .iter()
            .map(|item| {
                let tp = item.log.topic_partition();
                let kind = if item.is_external {
                    EntryKind::External
                } else {
                    EntryKind::Relocated
                };
                let header = extent_header(kind, tp, &item.span, item.body_len());
                PlannedEntry {
                    header,
                    log: Some(item.log.clone()),
                }
            })
            .collect();
        let entry_of_item = (0..entries.len()).collect();
        Self::placed(entries, entry_of_item)
    }

    /// Lays out a batch whose entries have no bodies: either the seal records that end previous
    /// runs' WALs, or a no-op batch with no entries at all.
    pub(crate) fn from_headers(headers: Vec<EntryHeader>) -> Self {
        let entries = headers
            .into_iter()
            .map(|header| PlannedEntry { header, log: None })
            .collect();
        Self::placed(entries, PerAppend::new())
    }

    /// Returns the byte range from the first extent's body to the end of the last. It is empty if
    /// there are no extents.
    pub(crate) fn extents_range(&self) -> Range<usize> {
        let headers = || self.entries.iter().map(|entry| &entry.header);
        let mut extents = headers().filter(|header| header.kind.is_extent());
        let Some(first) = extents.next() else {
            return 0..0;
        };
        let last = extents.next_back().unwrap_or(first);
        let begin = first.body_offset as usize;
        begin..(last.body_offset + last.body_len) as usize
    }

    fn head_bytes(&self) -> usize {
        head_bytes(self.entries.len())
    }

    /// Completes a layout by placing the bodies one after another, behind the headers.
    fn placed(mut entries: Entries, entry_of_item: PerAppend<usize>) -> Self {
        let mut at = head_bytes(entries.len());
        for entry in &mut entries {
            entry.header.body_offset = u32::try_from(at).expect("size is far below 4 GiB");
            at += entry.header.body_len as usize;
        }
        Self {
            entries,
            entry_of_item,
            length: blocks(at),
        }
    }
}

/// Returns the size of all headers of a WAL batch with this many entries. The bodies follow them.
pub(super) fn head_bytes(entries: usize) -> usize {
    WAL_BATCH_HEADER_BYTES + entries * ENTRY_HEADER_BYTES
}

/// An encoded WAL batch, ready to be written.
pub(crate) struct EncodedBatch {
    pub(crate) buf: SharedBuf,
    pub(crate) header_crc: u32,
}

/// A WAL batch's position in the stream, and its link to the previous batch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BatchChain {
    pub(crate) generation: Generation,
    pub(crate) shard: u16,
    pub(crate) lsn: u64,
    pub(crate) prev_lsn: u64,
    pub(crate) prev_crc: u32,
    pub(crate) durable_lsn: u64,
    pub(crate) confirmed_lsn: u64,
    pub(crate) checkpoint: u64,
}

impl BatchChain {
    /// Returns the header of a batch at this position, with `length` bytes including padding.
    pub(super) fn header(self, length: usize, entries: usize) -> WalBatchHeader {
        WalBatchHeader {
            generation: self.generation,
            shard: self.shard,
            lsn: self.lsn,
            prev_lsn: self.prev_lsn,
            prev_crc: self.prev_crc,
            length: u32::try_from(length).expect("a WAL batch is far below 4 GiB"),
            durable_lsn: self.durable_lsn,
            confirmed_lsn: self.confirmed_lsn,
            entries: u32::try_from(entries).expect("entry count is bounded by the batch size"),
            checkpoint: self.checkpoint,
        }
    }
}

/// Returns the items in the order of their bodies: by entry, and within an entry by append order.
#[inline]
pub(super) fn in_body_order<'a>(
    plan: &BatchLayout,
    items: &'a [PendingEntry],
) -> PerAppend<&'a PendingEntry> {
    if plan.entry_of_item.is_sorted() {
        return items.iter().collect();
    }

    let mut order: PerAppend<_> = plan.entry_of_item.iter().copied().zip(items).collect();
    order.sort_by_key(|(entry, _)| *entry);
    order.into_iter().map(|(_, item)| item).collect()
}

/// Encodes a WAL batch from queued items, patching offsets and epochs. This is the only copy of the
/// records between the request frame and the WAL.
pub(crate) fn build_append_batch(
    plan: &mut BatchLayout,
    items: &[PendingEntry],
    chain: BatchChain,
    spares: &mut BufferPool,
) -> EncodedBatch {
    let in_body_order = in_body_order(plan, items);

    // `gathered` copies the bodies behind the space for the headers. The closure then patches the
    // record batches in that copy, and writes the headers.
    let bodies = in_body_order.iter().filter_map(|item| item.body());
    let (buf, header_crc) = spares.gathered(plan.length, plan.head_bytes(), bodies, |buf| {
        let mut at = plan.head_bytes();
        for item in &in_body_order {
            let len = item.body().map_or(0, <[u8]>::len);
            if let PendingEntry::Batch { stamp, .. } = item {
                stamp.apply(&mut buf[at..at + len]);
            }
            at += len;
        }
        write_headers(plan, buf, chain)
    });
    EncodedBatch { buf, header_crc }
}

/// Encodes a WAL batch of relocated extents, which are copied unchanged.
pub(crate) fn build_relocation_batch(
    plan: &mut BatchLayout,
    items: &[Relocation],
    chain: BatchChain,
) -> EncodedBatch {
    let pieces = items.iter().flat_map(|item| &item.pieces);
    let pieces = pieces.map(|piece| &piece[..]);
    let (buf, header_crc) =
        BufferPool::default().gathered(plan.length, plan.head_bytes(), pieces, |buf| {
            write_headers(plan, buf, chain)
        });
    EncodedBatch { buf, header_crc }
}

/// Encodes a WAL batch whose entries have no bodies.
pub(crate) fn build_header_only_batch(plan: &mut BatchLayout, chain: BatchChain) -> EncodedBatch {
    // Without items, that function copies no bodies and writes only the headers.
    build_relocation_batch(plan, &[], chain)
}

/// Writes the entry headers and the batch header, and returns the batch header's checksum.
fn write_headers(plan: &mut BatchLayout, buf: &mut [u8], chain: BatchChain) -> u32 {
    for (index, entry) in plan.entries.iter_mut().enumerate() {
        let begin = entry.header.body_offset as usize;
        let body = &buf[begin..begin + entry.header.body_len as usize];
        entry.header.body_crc = crc32c(body);
        let at = WAL_BATCH_HEADER_BYTES + index * ENTRY_HEADER_BYTES;
        entry
            .header
            .encode_into(&mut buf[at..at + ENTRY_HEADER_BYTES]);
    }

    let header = chain.header(plan.length, plan.entries.len());
    header.encode_into(buf)
}
