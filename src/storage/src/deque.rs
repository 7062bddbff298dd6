//! Queues whose growth costs neither idle memory nor a pause.
//!
//! A `VecDeque` begins with room for four and grows by copying all that it has. Ten thousand idle logs pay for
//! the first. A shard pays for the second: a thousand logs that are written to alike double in the same commit.

use std::collections::VecDeque;
use std::ops::{Index, IndexMut, Range};

/// The most items that one push moves.
const CHUNK_ITEMS: usize = 32;

/// Appends to a queue that mostly has one item: it grows from one, not from four.
pub(crate) fn push_sparingly<T>(queue: &mut VecDeque<T>, item: T) {
    if queue.len() == queue.capacity() {
        queue.reserve_exact(queue.len().max(1));
    }
    queue.push_back(item);
}

/// A queue in chunks, with access by index. It takes memory and gives it back a chunk at a time.
///
/// Invariants: no chunk is empty; every chunk but the first and the last is full.
#[derive(Debug)]
pub(crate) struct ChunkedDeque<T> {
    chunks: VecDeque<VecDeque<T>>,
    len: usize,
}

impl<T> Default for ChunkedDeque<T> {
    fn default() -> Self {
        Self {
            chunks: VecDeque::new(),
            len: 0,
        }
    }
}

impl<T> ChunkedDeque<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn front(&self) -> Option<&T> {
        self.chunks.front()?.front()
    }

    pub(crate) fn back(&self) -> Option<&T> {
        self.chunks.back()?.back()
    }

    pub(crate) fn get(&self, index: usize) -> Option<&T> {
        let (chunk, within) = self.locate(index);
        self.chunks.get(chunk)?.get(within)
    }

    /// The items at these indexes, which must all have one.
    pub(crate) fn range(
        &self,
        range: Range<usize>,
    ) -> impl DoubleEndedIterator<Item = &T> + ExactSizeIterator {
        range.map(|index| &self[index])
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.chunks.iter().flatten()
    }

    /// The index of the first item that is not `before`. All that are must come first.
    pub(crate) fn partition_point(&self, before: impl Fn(&T) -> bool) -> usize {
        let is_wholly_before = |chunk: &VecDeque<T>| chunk.back().is_some_and(&before);
        let whole = self.chunks.partition_point(is_wholly_before);
        match self.chunks.get(whole) {
            None => self.len,
            Some(chunk) if whole == 0 => chunk.partition_point(before),
            Some(chunk) => {
                self.first_len() + (whole - 1) * CHUNK_ITEMS + chunk.partition_point(before)
            }
        }
    }

    pub(crate) fn push_back(&mut self, item: T) {
        self.len += 1;
        match self.chunks.back_mut() {
            Some(last) if last.len() < CHUNK_ITEMS => push_sparingly(last, item),
            last => {
                let mut chunk = VecDeque::with_capacity(last.map_or(1, |_| CHUNK_ITEMS));
                chunk.push_back(item);
                push_sparingly(&mut self.chunks, chunk);
            }
        }
    }

    pub(crate) fn pop_front_if(&mut self, goes: impl FnOnce(&T) -> bool) -> Option<T> {
        let first = self.chunks.front_mut()?;
        let item = first.pop_front_if(|item| goes(item))?;
        self.len -= 1;
        if self.len == 0 {
            self.chunks = VecDeque::new();
        } else if first.is_empty() {
            self.chunks.pop_front();
        }
        Some(item)
    }

    /// Drops so many of the first items.
    pub(crate) fn drop_front(&mut self, count: usize) {
        for _ in 0..count {
            self.pop_front_if(|_| true).expect("it has so many");
        }
    }

    /// Puts one item in the place of one or more. The items before them move.
    pub(crate) fn replace(&mut self, range: Range<usize>, mut item: T) {
        let gone = range.len() - 1;
        std::mem::swap(&mut self[range.end - 1], &mut item);
        if gone == 0 {
            return;
        }
        // `item` is one that goes from here on: it stands in for each that moves up.
        for index in (0..range.start).rev() {
            std::mem::swap(&mut self[index], &mut item);
            std::mem::swap(&mut self[index + gone], &mut item);
        }
        self.drop_front(gone);
    }

    fn first_len(&self) -> usize {
        self.chunks.front().map_or(0, VecDeque::len)
    }

    /// The chunk of an index, and the index within that.
    fn locate(&self, index: usize) -> (usize, usize) {
        match index.checked_sub(self.first_len()) {
            None => (0, index),
            Some(after) => (1 + after / CHUNK_ITEMS, after % CHUNK_ITEMS),
        }
    }
}

impl<T> Index<usize> for ChunkedDeque<T> {
    type Output = T;

    fn index(&self, index: usize) -> &T {
        let (chunk, within) = self.locate(index);
        &self.chunks[chunk][within]
    }
}

impl<T> IndexMut<usize> for ChunkedDeque<T> {
    fn index_mut(&mut self, index: usize) -> &mut T {
        let (chunk, within) = self.locate(index);
        &mut self.chunks[chunk][within]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(items: Range<usize>) -> ChunkedDeque<usize> {
        let mut queue = ChunkedDeque::default();
        items.for_each(|item| queue.push_back(item));
        queue
    }

    fn assert_has(queue: &ChunkedDeque<usize>, items: &[usize]) {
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
    fn items_are_found_wherever_the_chunks_begin_and_end() {
        for pushed in 0..4 * CHUNK_ITEMS {
            for dropped in 0..=pushed {
                let mut queue = filled(0..pushed);
                queue.drop_front(dropped);
                let end = pushed + CHUNK_ITEMS + 1;
                assert_has(&queue, &Vec::from_iter(dropped..pushed));
                (pushed..end).for_each(|item| queue.push_back(item));
                assert_has(&queue, &Vec::from_iter(dropped..end));
            }
        }
    }

    #[test]
    fn one_item_takes_the_place_of_any_range() {
        let len = 2 * CHUNK_ITEMS + 9;
        for begin in 0..len {
            for end in begin + 1..=len {
                let (mut queue, mut items) = (filled(0..len), Vec::from_iter(0..len));
                let item = begin.midpoint(end);
                queue.replace(begin..end, item);
                items.splice(begin..end, [item]);
                assert_has(&queue, &items);
            }
        }
    }

    #[test]
    fn an_item_stays_where_it_is_however_many_follow() {
        let mut queue = filled(0..CHUNK_ITEMS);
        let first = std::ptr::from_ref(&queue[0]);
        (0..100_000).for_each(|item| queue.push_back(item));
        assert_eq!(std::ptr::from_ref(&queue[0]), first);
    }

    #[test]
    fn one_item_takes_room_for_one_and_none_takes_none() {
        let mut queue = filled(0..1);
        assert_eq!(queue.chunks.capacity() * queue.chunks[0].capacity(), 1);
        queue.drop_front(1);
        assert_eq!(queue.chunks.capacity(), 0);
    }
}
