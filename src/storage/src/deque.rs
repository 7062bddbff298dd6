//! Queues that use little memory when small and grow without latency spikes.
//!
//! A `VecDeque` initially allocates four items, which is wasteful with ten thousand idle logs. It
//! also grows by copying, which stalls a shard when a thousand logs double their queues in one WAL
//! batch.

use std::collections::VecDeque;
use std::ops::{Index, IndexMut, Range};

/// Number of items in a full page.
const PAGE_ITEMS: usize = 32;

/// Appends to a queue that usually holds one item, starting with a capacity of one instead of four.
pub(crate) fn push_minimal_growth<T>(queue: &mut VecDeque<T>, item: T) {
    if queue.len() == queue.capacity() {
        queue.reserve_exact(queue.len().max(1));
    }
    queue.push_back(item);
}

/// The place of an item.
struct Place {
    /// The page number.
    page: usize,
    /// The index within that page.
    within: usize,
}

/// The move of an item between two indexes.
struct Move {
    /// The old index.
    from: usize,
    /// The new index.
    to: usize,
}

/// An indexable queue that allocates and frees memory one page at a time.
///
/// Invariants: no page is empty, and every page except the first and the last is full.
#[derive(Debug)]
pub(crate) struct PagedDeque<T> {
    pages: VecDeque<VecDeque<T>>,
    len: usize,
}

impl<T> Default for PagedDeque<T> {
    fn default() -> Self {
        Self {
            pages: VecDeque::new(),
            len: 0,
        }
    }
}

impl<T> PagedDeque<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn front(&self) -> Option<&T> {
        self.pages.front()?.front()
    }

    pub(crate) fn back(&self) -> Option<&T> {
        self.pages.back()?.back()
    }

    pub(crate) fn get(&self, index: usize) -> Option<&T> {
        let Place { page, within } = self.locate(index);
        self.pages.get(page)?.get(within)
    }

    /// Iterates over the items in `range`, which must be in bounds.
    pub(crate) fn range(
        &self,
        range: Range<usize>,
    ) -> impl DoubleEndedIterator<Item = &T> + ExactSizeIterator {
        range.map(|index| &self[index])
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.pages.iter().flatten()
    }

    /// Returns the index of the first item for which `before` is false. The queue must be
    /// partitioned by `before`.
    pub(crate) fn partition_point(&self, before: impl Fn(&T) -> bool) -> usize {
        // Find the page first, and then the item within it.
        let is_wholly_before = |page: &VecDeque<T>| page.back().is_some_and(&before);
        let pages_before = self.pages.partition_point(is_wholly_before);
        match self.pages.get(pages_before) {
            None => self.len,
            Some(page) if pages_before == 0 => page.partition_point(before),
            Some(page) => {
                self.first_len() + (pages_before - 1) * PAGE_ITEMS + page.partition_point(before)
            }
        }
    }

    pub(crate) fn push_back(&mut self, item: T) {
        self.len += 1;
        match self.pages.back_mut() {
            Some(last) if last.len() < PAGE_ITEMS => push_minimal_growth(last, item),
            last => {
                // Start the first page small, because most queues never hold a second item.
                let capacity = if last.is_some() { PAGE_ITEMS } else { 1 };
                let mut page = VecDeque::with_capacity(capacity);
                page.push_back(item);
                push_minimal_growth(&mut self.pages, page);
            }
        }
    }

    /// Removes and returns the first item if it satisfies `predicate`. An emptied queue frees all
    /// its memory.
    pub(crate) fn pop_front_if(&mut self, predicate: impl FnOnce(&T) -> bool) -> Option<T> {
        let first = self.pages.front_mut()?;
        let item = first.pop_front_if(|item| predicate(item))?;
        self.len -= 1;
        if self.len == 0 {
            self.pages = VecDeque::new();
        } else if first.is_empty() {
            self.pages.pop_front();
        }
        Some(item)
    }

    /// Removes the first `count` items.
    pub(crate) fn drop_front(&mut self, count: usize) {
        for _ in 0..count {
            self.pop_front_if(|_| true)
                .expect("count is at most the length");
        }
    }

    /// Replaces a non-empty range with one item, shifting the shorter side of the queue.
    pub(crate) fn replace(&mut self, range: Range<usize>, item: T) {
        assert!(!range.is_empty(), "range must not be empty");
        let removed = range.len() - 1;

        if removed == 0 {
            self[range.start] = item;
        } else if range.start <= self.len - range.end {
            // The front is shorter: move its items towards the back, and drop the vacated
            // positions.
            let spare = std::mem::replace(&mut self[range.end - 1], item);
            let moves = (0..range.start).rev().map(|from| Move {
                from,
                to: from + removed,
            });
            self.shift(moves, spare);
            self.drop_front(removed);
        } else {
            // The back is shorter: move its items towards the front.
            let spare = std::mem::replace(&mut self[range.start], item);
            self.shift(
                (range.end..self.len).map(|from| Move {
                    from,
                    to: from - removed,
                }),
                spare,
            );
            for _ in 0..removed {
                self.drop_last();
            }
        }
    }

    pub(crate) fn check_invariants(&self) {
        let lens = || self.pages.iter().map(VecDeque::len);
        assert_eq!(lens().sum::<usize>(), self.len);
        assert!(lens().all(|len| (1..=PAGE_ITEMS).contains(&len)));
        assert!(lens().skip(1).rev().skip(1).all(|len| len == PAGE_ITEMS));
    }

    /// Moves items between indexes. `spare` is a placeholder item that temporarily fills each
    /// vacated position.
    fn shift(&mut self, moves: impl Iterator<Item = Move>, mut spare: T) {
        for Move { from, to } in moves {
            let moved = std::mem::replace(&mut self[from], spare);
            spare = std::mem::replace(&mut self[to], moved);
        }
    }

    /// Removes the last item.
    pub(crate) fn drop_last(&mut self) {
        self.len -= 1;
        self.pages
            .back_mut()
            .expect("queue is not empty")
            .pop_back();
        self.pages.pop_back_if(|last| last.is_empty());
    }

    fn first_len(&self) -> usize {
        self.pages.front().map_or(0, VecDeque::len)
    }

    /// Returns the page number and the index within that page.
    fn locate(&self, index: usize) -> Place {
        match index.checked_sub(self.first_len()) {
            None => Place {
                page: 0,
                within: index,
            },
            Some(after) => Place {
                page: 1 + after / PAGE_ITEMS,
                within: after % PAGE_ITEMS,
            },
        }
    }
}

impl<T> Index<usize> for PagedDeque<T> {
    type Output = T;

    fn index(&self, index: usize) -> &T {
        let Place { page, within } = self.locate(index);
        &self.pages[page][within]
    }
}

impl<T> IndexMut<usize> for PagedDeque<T> {
    fn index_mut(&mut self, index: usize) -> &mut T {
        let Place { page, within } = self.locate(index);
        &mut self.pages[page][within]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(items: Range<usize>) -> PagedDeque<usize> {
        let mut queue = PagedDeque::default();
        items.for_each(|item| queue.push_back(item));
        queue
    }

    fn assert_has(queue: &PagedDeque<usize>, items: &[usize]) {
        queue.check_invariants();
        assert_eq!(queue.iter().copied().collect::<Vec<_>>(), items);
        assert!(queue.range(0..queue.len()).eq(items));
        assert_eq!((queue.front(), queue.back()), (items.first(), items.last()));
        assert_eq!(queue.get(items.len()), None);
        for (index, item) in items.iter().enumerate() {
            assert_eq!(queue.partition_point(|other| other < item), index);
        }
        assert_eq!(queue.partition_point(|_| true), items.len());
    }

    #[test]
    fn finds_items_across_page_boundaries() {
        for pushed in 0..4 * PAGE_ITEMS {
            for dropped in 0..=pushed {
                let mut queue = filled(0..pushed);
                queue.drop_front(dropped);
                let end = pushed + PAGE_ITEMS + 1;
                assert_has(&queue, &Vec::from_iter(dropped..pushed));
                (pushed..end).for_each(|item| queue.push_back(item));
                assert_has(&queue, &Vec::from_iter(dropped..end));
            }
        }
    }

    #[test]
    fn replaces_any_range_with_one_item() {
        let len = 2 * PAGE_ITEMS + 9;
        for begin in 0..len {
            for end in begin + 1..=len {
                let mut queue = filled(0..len);
                let mut items = Vec::from_iter(0..len);
                let item = begin.midpoint(end);
                queue.replace(begin..end, item);
                items.splice(begin..end, [item]);
                assert_has(&queue, &items);
            }
        }
    }

    #[test]
    fn replace_moves_only_the_shorter_side() {
        let mut queue = filled(0..1000);
        let middle = std::ptr::from_ref(&queue[500]);
        queue.replace(990..995, 990);
        queue.replace(5..10, 5);
        assert_eq!((queue[496], &raw const queue[496]), (500, middle));
    }

    #[test]
    fn push_never_moves_full_pages() {
        let mut queue = filled(0..PAGE_ITEMS);
        let first = std::ptr::from_ref(&queue[0]);
        (0..100_000).for_each(|item| queue.push_back(item));
        assert_eq!(std::ptr::from_ref(&queue[0]), first);
    }

    #[test]
    fn allocates_minimally_for_zero_or_one_item() {
        let mut queue = filled(0..1);
        assert_eq!(queue.pages.capacity() * queue.pages[0].capacity(), 1);
        queue.drop_front(1);
        assert_eq!(queue.pages.capacity(), 0);
    }
}
