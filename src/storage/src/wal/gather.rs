//! What has been appended and no commit has taken yet. An append pushes here and copies nothing:
//! the order is fixed, the bytes stay in the request's frame until a commit's size is known.

use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;

use bytes::Bytes;
use tailwater_shards::sync::Notify;

use super::format::{COMMIT_HEADER_BYTES, ENTRY_HEADER_BYTES, EntryHeader};
use super::tenant::Tenant;
use crate::ids::Timeline;

const SPARE_ITEMS_MAX: usize = 256;

/// Where a batch or run stands in its partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) timeline: Timeline,
    /// Where the log ended before it: a gap before its first batch belongs to it.
    pub(crate) base: i64,
    pub(crate) end: i64,
    /// The base offset of its segment, and the byte position in it.
    pub(crate) segment: i64,
    pub(crate) position: u64,
    pub(crate) max_timestamp: i64,
    /// When its last batch was appended, Unix ms; 0 if that is not known.
    pub(crate) appended_ms: i64,
}

impl Span {
    /// That of a run's entry.
    pub(crate) fn of(header: &EntryHeader) -> Self {
        Self {
            timeline: header.timeline,
            base: header.base,
            end: header.end,
            segment: header.segment,
            position: header.position,
            max_timestamp: header.max_timestamp,
            appended_ms: header.appended_ms,
        }
    }

    /// When its last batch was appended: `now_ms` if that is not known.
    pub(crate) fn appended_or(&self, now_ms: i64) -> i64 {
        match self.appended_ms {
            0 => now_ms,
            appended_ms => appended_ms,
        }
    }
}

/// What a batch's header gets when it is copied into its commit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stamp {
    pub(crate) base_offset: i64,
    pub(crate) epoch: i32,
}

/// What happens to a log at an offset, without records.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Mark {
    LogStart,
    Truncated,
    EpochStart(i32),
}

/// One append.
pub(crate) enum Item {
    Batch {
        log: Rc<dyn Tenant>,
        body: Bytes,
        span: Span,
        stamp: Stamp,
    },
    Mark {
        log: Rc<dyn Tenant>,
        mark: Mark,
        offset: i64,
    },
    Metadata {
        number: u64,
        body: Bytes,
    },
}

impl Item {
    /// What a commit holds of it beside its entry's header.
    pub(crate) fn body(&self) -> Option<&[u8]> {
        match self {
            Item::Batch { body, .. } | Item::Metadata { body, .. } => Some(body),
            Item::Mark { .. } => None,
        }
    }

    fn bytes(&self) -> usize {
        ENTRY_HEADER_BYTES + self.body().map_or(0, <[u8]>::len)
    }
}

/// A run to be logged again. Its offsets and epochs are in its bytes already.
pub(crate) struct CarryItem {
    pub(crate) log: Rc<dyn Tenant>,
    pub(crate) span: Span,
    /// The run's bytes, in pieces that concatenate.
    pub(crate) pieces: Vec<Bytes>,
    pub(crate) group: Rc<CarryGroup>,
}

impl CarryItem {
    pub(crate) fn body_len(&self) -> usize {
        self.pieces.iter().map(Bytes::len).sum()
    }
}

/// Counts the carried runs that are not durable yet.
#[derive(Default)]
pub(crate) struct CarryGroup {
    left: Cell<usize>,
    done: Notify,
}

impl CarryGroup {
    pub(crate) fn add(&self) {
        self.left.set(self.left.get() + 1);
    }

    pub(crate) fn finish_one(&self) {
        self.left.set(self.left.get() - 1);
        if self.left.get() == 0 {
            self.done.notify_one();
        }
    }

    pub(crate) async fn finished(&self) {
        while self.left.get() > 0 {
            self.done.notified().await;
        }
    }
}

/// What is awaited of an item.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Need {
    /// To be durable at once.
    pub(crate) urgent: bool,
    /// To outlive the process: then it is visible.
    pub(crate) cached: bool,
}

/// What one commit will take.
pub(crate) struct List {
    /// The commit's number, which its tickets carry.
    pub(crate) seq: u64,
    pub(crate) items: Vec<Item>,
    pub(crate) bytes: usize,
    /// Something in it must be durable at once.
    pub(crate) urgent: bool,
    /// Something in it is visible as soon as it outlives the process.
    pub(crate) cached: bool,
}

/// The lists that wait, and the runs to carry.
#[derive(Default)]
pub(crate) struct Gather {
    lists: VecDeque<List>,
    carries: VecDeque<CarryItem>,
    /// Room for the next list: for [`SPARE_ITEMS_MAX`] at most.
    spare: Vec<Item>,
    next_seq: u64,
    /// Lists up to this number are synced as soon as they are committed.
    urgent_upto: u64,
    bytes: usize,
}

impl Gather {
    /// Fixes the item's order and returns the number of the commit that will take it. A list
    /// that holds `list_bytes_max` is closed, and another opened.
    pub(crate) fn push(&mut self, item: Item, need: Need, list_bytes_max: usize) -> u64 {
        let bytes = item.bytes();
        let fits = |list: &&mut List| list.bytes + bytes <= list_bytes_max;
        if self.lists.back_mut().filter(fits).is_none() {
            self.next_seq += 1;
            let seq = self.next_seq;
            let list = List {
                seq,
                items: std::mem::take(&mut self.spare),
                bytes: COMMIT_HEADER_BYTES,
                urgent: false,
                cached: false,
            };
            self.lists.push_back(list);
        }
        let list = self.lists.back_mut().expect("pushed just now");
        list.items.push(item);
        list.bytes += bytes;
        list.urgent |= need.urgent;
        list.cached |= need.cached;
        self.bytes += bytes;
        list.seq
    }

    /// The list that the next commit takes.
    pub(crate) fn front(&self) -> Option<&List> {
        self.lists.front()
    }

    pub(crate) fn pop(&mut self) -> Option<List> {
        let mut list = self.lists.pop_front()?;
        list.urgent |= list.seq <= self.urgent_upto;
        self.bytes -= list.bytes - COMMIT_HEADER_BYTES;
        Some(list)
    }

    /// Drops the items of a list that is in its commit, and keeps their room.
    pub(crate) fn recycle(&mut self, mut items: Vec<Item>) {
        items.clear();
        items.shrink_to(SPARE_ITEMS_MAX);
        self.spare = items;
    }

    /// Puts back a list that found no room.
    pub(crate) fn put_back(&mut self, list: List) {
        self.bytes += list.bytes - COMMIT_HEADER_BYTES;
        self.lists.push_front(list);
    }

    pub(crate) fn push_carry(&mut self, item: CarryItem) {
        item.group.add();
        self.carries.push_back(item);
    }

    /// Runs to carry that fit one commit of `bytes_max`, at least one if there is any.
    pub(crate) fn pop_carries(&mut self, bytes_max: usize) -> Vec<CarryItem> {
        let mut bytes = COMMIT_HEADER_BYTES;
        let mut taken = Vec::new();
        while let Some(next) = self.carries.front() {
            bytes += ENTRY_HEADER_BYTES + next.body_len();
            if bytes > bytes_max && !taken.is_empty() {
                break;
            }
            taken.extend(self.carries.pop_front());
        }
        taken
    }

    /// Puts back what found no room, in its order.
    pub(crate) fn put_back_carries(&mut self, items: Vec<CarryItem>) {
        for item in items.into_iter().rev() {
            self.carries.push_front(item);
        }
    }

    pub(crate) fn has_carries(&self) -> bool {
        !self.carries.is_empty()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lists.is_empty() && self.carries.is_empty()
    }

    /// Bytes that no commit has taken.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Everything up to `seq` is to be made durable as soon as it is committed.
    pub(crate) fn make_urgent(&mut self, seq: u64) {
        self.urgent_upto = self.urgent_upto.max(seq.min(self.next_seq));
    }

    /// The number of the last list, waiting or taken.
    pub(crate) fn last_seq(&self) -> u64 {
        self.next_seq
    }

    /// Forgets everything of a shard that has gone down, so that nothing keeps its logs alive.
    pub(crate) fn clear(&mut self) {
        self.lists.clear();
        self.carries.clear();
    }
}
