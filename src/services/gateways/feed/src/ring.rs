//! The *ring*: a bounded buffer of a topic's newest records, already converted (*rendered*) to a
//! gateway's format. The topic's shared fetch appends to it, and all subscribers read from it.
//!
//! Each partition has a run of consecutive *chunks*, one for each fetch. [`Ring::look_up`] says
//! where a subscriber's offset is relative to that run:
//!
//! ```text
//!     Behind  |  Found  |  Found  | Pending | Ahead
//!             start               end
//! ```

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

/// The rendered records of a range of offsets in one partition.
#[derive(Debug)]
pub(crate) struct Chunk {
    pub(crate) partition: usize,
    /// The offset after the range, which includes transaction markers and aborted records.
    pub(crate) next_offset: i64,
    /// Each record's offset and rendered bytes.
    pub(crate) records: Vec<(i64, Bytes)>,
    /// The memory that the chunk occupies.
    pub(crate) bytes: usize,
}

/// The result of reading the ring at a subscriber's offset.
#[derive(Debug)]
pub(crate) enum Lookup {
    /// The chunk whose range includes the offset.
    Found(Arc<Chunk>),
    /// The offset precedes the ring.
    Behind,
    /// The offset is the next to be fetched, or the fetch has not started.
    Pending,
    /// The offset is past the next to be fetched.
    Ahead,
}

/// Chunks that cover the offsets from `start` without gaps.
struct PartitionRing {
    start: i64,
    chunks: VecDeque<Arc<Chunk>>,
}

impl PartitionRing {
    fn end(&self) -> i64 {
        self.chunks
            .back()
            .map_or(self.start, |chunk| chunk.next_offset)
    }
}

/// The chunks of all partitions, which are evicted in their order of arrival.
#[derive(Default)]
pub(crate) struct Ring {
    /// The partitions by index, or `None` for a partition that has not been started.
    partitions: Vec<Option<PartitionRing>>,
    /// The partition of each chunk, oldest first.
    arrivals: VecDeque<usize>,
    bytes: usize,
}

impl Ring {
    pub(crate) fn partition_count(&self) -> usize {
        self.partitions.len()
    }

    /// Starts a partition at `offset`, unless it has been started.
    pub(crate) fn start(&mut self, partition: usize, offset: i64) {
        if partition >= self.partitions.len() {
            self.partitions.resize_with(partition + 1, || None);
        }
        self.partitions[partition].get_or_insert(PartitionRing {
            start: offset,
            chunks: VecDeque::new(),
        });
    }

    /// Returns the next offset to fetch, if the partition has been started.
    pub(crate) fn end(&self, partition: usize) -> Option<i64> {
        Some(self.partitions.get(partition)?.as_ref()?.end())
    }

    /// Appends a chunk that was fetched from the partition's [`Ring::end`].
    pub(crate) fn push(&mut self, chunk: Chunk) {
        let ring = self.partitions[chunk.partition].as_mut();
        let ring = ring.expect("the partition has been started");
        assert!(chunk.next_offset > ring.end(), "a chunk must advance");

        self.bytes += chunk.bytes;
        self.arrivals.push_back(chunk.partition);
        ring.chunks.push_back(Arc::new(chunk));
    }

    /// Evicts the oldest chunks until the others fit in `bytes_max`.
    pub(crate) fn trim(&mut self, bytes_max: usize) {
        while self.bytes > bytes_max {
            let partition = self.arrivals.pop_front().expect("bytes belong to chunks");
            let ring = self.partitions[partition].as_mut();
            let ring = ring.expect("the partition has been started");
            let chunk = ring.chunks.pop_front().expect("each arrival has a chunk");
            ring.start = chunk.next_offset;
            self.bytes -= chunk.bytes;
        }
    }

    pub(crate) fn look_up(&self, partition: usize, offset: i64) -> Lookup {
        let Some(Some(ring)) = self.partitions.get(partition) else {
            return Lookup::Pending;
        };
        if offset == ring.end() {
            Lookup::Pending
        } else if offset > ring.end() {
            Lookup::Ahead
        } else if offset < ring.start {
            Lookup::Behind
        } else {
            let index = ring
                .chunks
                .partition_point(|chunk| chunk.next_offset <= offset);
            Lookup::Found(Arc::clone(&ring.chunks[index]))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ring() -> Ring {
        let mut ring = Ring::default();
        ring.start(0, 10);
        ring.start(2, 0);
        for (partition, next_offset) in [(0, 15), (2, 4), (0, 20)] {
            ring.push(Chunk {
                partition,
                next_offset,
                records: Vec::new(),
                bytes: 100,
            });
        }
        ring
    }

    fn found(ring: &Ring, partition: usize, offset: i64) -> Option<i64> {
        match ring.look_up(partition, offset) {
            Lookup::Found(chunk) => Some(chunk.next_offset),
            _ => None,
        }
    }

    #[test]
    fn finds_the_chunk_that_covers_an_offset() {
        let ring = ring();
        let ends = [10, 14, 15, 19].map(|offset| found(&ring, 0, offset));
        assert_eq!(ends, [15, 15, 20, 20].map(Some));
        assert!(matches!(ring.look_up(0, 9), Lookup::Behind));
        assert!(matches!(ring.look_up(0, 20), Lookup::Pending));
        assert!(matches!(ring.look_up(0, 21), Lookup::Ahead));
        assert!(matches!(ring.look_up(1, 0), Lookup::Pending));
    }

    #[test]
    fn eviction_leaves_subscribers_behind_and_keeps_the_end() {
        let mut ring = ring();
        ring.trim(200);
        assert!(matches!(ring.look_up(0, 14), Lookup::Behind));
        assert_eq!(
            (found(&ring, 0, 15), found(&ring, 2, 0)),
            (Some(20), Some(4))
        );
        ring.trim(0);
        ring.start(0, 99);
        assert!(matches!(ring.look_up(0, 19), Lookup::Behind));
        assert_eq!((ring.end(0), ring.end(2)), (Some(20), Some(4)));
    }
}
