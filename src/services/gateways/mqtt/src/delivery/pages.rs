//! The cache of a Kafka topic's records, converted to MQTT messages.
//!
//! A connection's queue consists only of offsets. To send a message, the connection looks up the
//! [`Page`] with that offset, a range of one partition that was read at once. A page also records
//! why offsets have no message, so that the client can be told of a loss.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use crate::message::Message;
use crate::session::Location;

/// The approximate memory of an empty page.
const PAGE_BYTES: usize = 256;

/// All messages in a range of one partition's offsets.
pub(crate) struct Page {
    pub(crate) partition: usize,
    pub(crate) offsets: Range<i64>,
    /// The messages with their offsets, in ascending order.
    pub(super) messages: Vec<(i64, Message)>,
    /// The offsets of the records that cannot be decoded, in ascending order.
    pub(super) undecodable: Vec<i64>,
    /// The ranges from which compaction has removed records.
    pub(super) compacted: Vec<Range<i64>>,
    /// Whether the range is before the start of the log.
    pub(crate) is_deleted: bool,
}

impl Page {
    /// Creates the page of a range before the start of the log.
    pub(super) fn deleted(partition: usize, offsets: Range<i64>) -> Self {
        Self {
            partition,
            offsets,
            messages: Vec::new(),
            undecodable: Vec::new(),
            compacted: Vec::new(),
            is_deleted: true,
        }
    }

    /// Creates the page of one message.
    pub(super) fn single(partition: usize, offset: i64, message: Message) -> Self {
        Self {
            messages: vec![(offset, message)],
            is_deleted: false,
            ..Self::deleted(partition, offset..offset + 1)
        }
    }

    /// Returns the offset of the first undecodable record in a range.
    pub(crate) fn first_undecodable(&self, offsets: &Range<i64>) -> Option<i64> {
        let index = self
            .undecodable
            .partition_point(|offset| *offset < offsets.start);
        self.undecodable
            .get(index)
            .copied()
            .filter(|offset| *offset < offsets.end)
    }

    /// Returns the first part of a range from which compaction has removed records.
    pub(crate) fn first_compacted(&self, offsets: &Range<i64>) -> Option<Range<i64>> {
        let index = self
            .compacted
            .partition_point(|range| range.end <= offsets.start);
        let range = self.compacted.get(index)?;
        let overlap = range.start.max(offsets.start)..range.end.min(offsets.end);
        (!overlap.is_empty()).then_some(overlap)
    }

    pub(crate) fn contains(&self, location: Location) -> bool {
        self.partition == location.partition && self.offsets.contains(&location.offset)
    }

    /// Returns the messages in a range, with their offsets.
    pub(crate) fn messages(&self, offsets: Range<i64>) -> &[(i64, Message)] {
        let index = |wanted| {
            self.messages
                .partition_point(|(offset, _)| *offset < wanted)
        };
        &self.messages[index(offsets.start)..index(offsets.end)]
    }

    /// Returns the approximate memory.
    fn bytes(&self) -> usize {
        let messages: usize = self
            .messages
            .iter()
            .map(|(_, message)| message.bytes())
            .sum();
        PAGE_BYTES + size_of_val(&*self.undecodable) + size_of_val(&*self.compacted) + messages
    }
}

/// The place of a page. Keys are ordered by their end, so that a search finds the first page that
/// ends after an offset.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct PageKey {
    partition: usize,
    end: i64,
    start: i64,
}

/// Pages, of which the oldest are evicted first.
#[derive(Default)]
pub(super) struct PageCache {
    pages: BTreeMap<PageKey, Arc<Page>>,
    /// The key and the memory of each page, oldest first.
    sizes: VecDeque<(PageKey, usize)>,
    bytes: usize,
}

impl PageCache {
    pub(super) fn get(&self, location: Location) -> Option<Arc<Page>> {
        let lowest = PageKey {
            partition: location.partition,
            end: location.offset + 1,
            start: i64::MIN,
        };
        let (_, page) = self.pages.range(lowest..).next()?;
        page.contains(location).then(|| Arc::clone(page))
    }

    /// Adds a page, and evicts others until the cache fits in `bytes_max` or has only that page.
    pub(super) fn insert(&mut self, page: Arc<Page>, bytes_max: usize) {
        let bytes = page.bytes();
        self.bytes += bytes;
        while self.bytes > bytes_max
            && let Some((oldest, freed)) = self.sizes.pop_front()
        {
            self.pages.remove(&oldest);
            self.bytes -= freed;
        }

        let key = PageKey {
            partition: page.partition,
            end: page.offsets.end,
            start: page.offsets.start,
        };
        self.sizes.push_back((key, bytes));
        self.pages.insert(key, page);
    }
}
