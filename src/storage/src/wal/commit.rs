//! From a closed list to the bytes of a commit: exact size first, then one buffer, then one copy
//! of each batch with its offset and leader epoch patched on the way.

use std::ops::Range;
use std::rc::Rc;

use smallvec::SmallVec;
use tailwater_record::{set_base_offset, set_leader_epoch};
use tailwater_shards::{SharedBuf, Spares};
use uuid::Uuid;

use super::format::{
    COMMIT_HEADER_BYTES, CommitHeader, ENTRY_HEADER_BYTES, EntryHeader, EntryKind,
};
use super::gather::{CarryItem, Item, Mark, Span};
use super::tenant::Tenant;
use crate::fields::{blocks, crc};
use crate::ids::{Generation, TopicPartition};

/// An entry of a commit being built.
pub(crate) struct PlannedEntry {
    pub(crate) header: EntryHeader,
    /// For runs and marks: whose they are.
    pub(crate) log: Option<Rc<dyn Tenant>>,
}

/// A commit for one partition takes no memory for its entries.
type Entries = SmallVec<[PlannedEntry; 1]>;

/// What there is of each append in a commit: mostly few, which take no memory of their own.
type Few<T> = SmallVec<[T; 16]>;

/// The shape of a commit: its entries with their bodies' places.
pub(crate) struct Plan {
    pub(crate) entries: Entries,
    /// Which entry each item's body goes to.
    entry_of_item: Few<usize>,
    pub(crate) length: usize,
}

fn run_header(kind: EntryKind, tp: TopicPartition, span: &Span, len: usize) -> EntryHeader {
    EntryHeader {
        kind,
        tp,
        timeline: span.timeline,
        base: span.base,
        end: span.end,
        segment: span.segment,
        position: span.position,
        max_timestamp: span.max_timestamp,
        appended_ms: span.appended_ms,
        body_offset: 0,
        body_len: u32::try_from(len).expect("a commit is far below 4 GiB"),
        body_crc: 0,
    }
}

/// Whether the entry is a run that the span continues.
fn is_continued(header: &EntryHeader, tp: TopicPartition, span: &Span) -> bool {
    header.kind == EntryKind::Run
        && header.tp == tp
        && header.end == span.base
        && header.segment == span.segment
}

fn mark_header(log: &dyn Tenant, mark: Mark, offset: i64) -> EntryHeader {
    let (kind, segment) = match mark {
        Mark::LogStart => (EntryKind::LogStart, 0),
        Mark::Truncated => (EntryKind::Truncated, 0),
        Mark::EpochStart(epoch) => (EntryKind::EpochStart, i64::from(epoch)),
    };
    EntryHeader {
        timeline: log.timeline(),
        segment,
        ..EntryHeader::plain(kind, log.topic_partition(), offset, offset)
    }
}

impl Plan {
    /// Groups a list's items: consecutive batches of one partition and segment become one run.
    pub(crate) fn of_items(items: &[Item]) -> Self {
        let mut entries = Entries::new();
        let mut entry_of_item = Few::with_capacity(items.len());
        for item in items {
            let planned = match item {
                Item::Batch {
                    log, body, span, ..
                } => {
                    let (tp, last) = (log.topic_partition(), log.entry_in_plan());
                    let open = entries.get_mut(last.get()).map(|entry| &mut entry.header);
                    if let Some(header) = open.filter(|header| is_continued(header, tp, span)) {
                        header.end = span.end;
                        header.body_len += u32::try_from(body.len()).expect("far below 4 GiB");
                        header.max_timestamp = header.max_timestamp.max(span.max_timestamp);
                        header.appended_ms = span.appended_ms;
                        entry_of_item.push(last.get());
                        continue;
                    }
                    last.set(entries.len());
                    let header = run_header(EntryKind::Run, tp, span, body.len());
                    PlannedEntry {
                        header,
                        log: Some(log.clone()),
                    }
                }
                Item::Mark { log, mark, offset } => PlannedEntry {
                    header: mark_header(&**log, *mark, *offset),
                    log: Some(log.clone()),
                },
                Item::Metadata { number, body } => {
                    let tp = TopicPartition::new(Uuid::nil(), 0);
                    let number = i64::try_from(*number).expect("far below 2^63");
                    let kind = EntryKind::Metadata;
                    let mut header = EntryHeader::plain(kind, tp, number, number + 1);
                    header.body_len = u32::try_from(body.len()).expect("far below 4 GiB");
                    PlannedEntry { header, log: None }
                }
            };
            entry_of_item.push(entries.len());
            entries.push(planned);
        }
        Self::placed(entries, entry_of_item)
    }

    /// One entry for each carried run.
    pub(crate) fn of_carries(items: &[CarryItem]) -> Self {
        let entries: Entries = items
            .iter()
            .map(|item| {
                let tp = item.log.topic_partition();
                let header = run_header(EntryKind::Carry, tp, &item.span, item.body_len());
                PlannedEntry {
                    header,
                    log: Some(item.log.clone()),
                }
            })
            .collect();
        let entry_of_item = (0..entries.len()).collect();
        Self::placed(entries, entry_of_item)
    }

    /// Entries without bodies: seals, or none at all.
    pub(crate) fn of_headers(headers: Vec<EntryHeader>) -> Self {
        let entries = headers
            .into_iter()
            .map(|header| PlannedEntry { header, log: None })
            .collect();
        Self::placed(entries, Few::new())
    }

    /// Where the bytes of its runs lie, with what may lie between them; empty if it has none.
    pub(crate) fn runs_range(&self) -> Range<usize> {
        let headers = || self.entries.iter().map(|entry| &entry.header);
        let mut runs = headers().filter(|header| header.kind.is_run());
        let Some(first) = runs.next() else {
            return 0..0;
        };
        let last = runs.next_back().unwrap_or(first);
        let begin = first.body_offset as usize;
        begin..(last.body_offset + last.body_len) as usize
    }

    fn head_bytes(&self) -> usize {
        head_bytes(self.entries.len())
    }

    fn placed(mut entries: Entries, entry_of_item: Few<usize>) -> Self {
        let mut at = head_bytes(entries.len());
        for entry in &mut entries {
            entry.header.body_offset = u32::try_from(at).expect("far below 4 GiB");
            at += entry.header.body_len as usize;
        }
        Self {
            entries,
            entry_of_item,
            length: blocks(at),
        }
    }
}

/// What the headers of a commit with so many entries take; the bodies follow.
fn head_bytes(entries: usize) -> usize {
    COMMIT_HEADER_BYTES + entries * ENTRY_HEADER_BYTES
}

/// A commit's bytes, ready to be written.
pub(crate) struct Built {
    pub(crate) buf: SharedBuf,
    pub(crate) header_crc: u32,
}

/// Where in the stream a commit goes, and what came before it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Chain {
    pub(crate) generation: Generation,
    pub(crate) shard: u16,
    pub(crate) lsn: u64,
    pub(crate) prev_lsn: u64,
    pub(crate) prev_crc: u32,
    pub(crate) durable_lsn: u64,
    pub(crate) checkpoint: u64,
}

/// Copies each item's body to its place, patched. This is the one copy of a record's bytes
/// between the frame and the WAL.
pub(crate) fn build_items(
    plan: &mut Plan,
    items: &[Item],
    chain: Chain,
    spares: &mut Spares,
) -> Built {
    // Bodies lie in the order of their entries, and within one in that of the items.
    let mut placed: Few<&Item> = items.iter().collect();
    if !plan.entry_of_item.is_sorted() {
        let mut order: Few<_> = plan.entry_of_item.iter().copied().zip(items).collect();
        order.sort_by_key(|(entry, _)| *entry);
        placed = order.into_iter().map(|(_, item)| item).collect();
    }
    let bodies = placed.iter().filter_map(|item| item.body());
    let (buf, header_crc) = spares.gathered(plan.length, plan.head_bytes(), bodies, |buf| {
        let mut at = plan.head_bytes();
        for item in &placed {
            let len = item.body().map_or(0, <[u8]>::len);
            if let Item::Batch { stamp, .. } = item {
                let place = &mut buf[at..at + len];
                set_base_offset(place, stamp.base_offset);
                set_leader_epoch(place, stamp.epoch);
            }
            at += len;
        }
        finish(plan, buf, chain)
    });
    Built { buf, header_crc }
}

/// Copies carried runs as they are.
pub(crate) fn build_carries(plan: &mut Plan, items: &[CarryItem], chain: Chain) -> Built {
    let pieces = items.iter().flat_map(|item| &item.pieces);
    let pieces = pieces.map(|piece| &piece[..]);
    let (buf, header_crc) =
        Spares::default().gathered(plan.length, plan.head_bytes(), pieces, |buf| {
            finish(plan, buf, chain)
        });
    Built { buf, header_crc }
}

/// A commit of entries without bodies.
pub(crate) fn build_headers(plan: &mut Plan, chain: Chain) -> Built {
    build_carries(plan, &[], chain)
}

/// Writes the headers, and gives their checksum.
fn finish(plan: &mut Plan, buf: &mut [u8], chain: Chain) -> u32 {
    for (index, entry) in plan.entries.iter_mut().enumerate() {
        let begin = entry.header.body_offset as usize;
        let body = &buf[begin..begin + entry.header.body_len as usize];
        entry.header.body_crc = crc(body);
        let at = COMMIT_HEADER_BYTES + index * ENTRY_HEADER_BYTES;
        entry
            .header
            .encode_into(&mut buf[at..at + ENTRY_HEADER_BYTES]);
    }
    let header = CommitHeader {
        generation: chain.generation,
        shard: chain.shard,
        lsn: chain.lsn,
        prev_lsn: chain.prev_lsn,
        prev_crc: chain.prev_crc,
        length: u32::try_from(plan.length).expect("a commit is far below 4 GiB"),
        durable_lsn: chain.durable_lsn,
        entries: u32::try_from(plan.entries.len()).expect("bounded by its bytes"),
        checkpoint: chain.checkpoint,
    };
    header.encode_into(buf)
}
