//! A compact encoding of latency snapshots, in which nearly all histogram values are zero. The
//! admin API keeps its history of recent latencies in this form.
//!
//! The snapshot's counters are visited in a fixed order. Each nonzero counter is stored as two
//! varints: the number of zeros before it, and its value. For example, `0 0 5 0 7 0 0` is stored as
//! `2 5 1 7`.

use super::buckets::BUCKETS;
use super::{Histogram, STAGES, Snapshot};

/// A run-length encoded snapshot of one request kind over an interval.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct PackedSnapshot(Box<[u8]>);

impl PackedSnapshot {
    /// Returns the encoded size in bytes.
    pub fn bytes(&self) -> usize {
        self.0.len()
    }

    /// Decodes the snapshot.
    pub fn unpacked(&self) -> Snapshot {
        let mut snapshot = Snapshot::empty();
        let mut rest = &*self.0;
        let mut cells = snapshot.cells_mut();
        while let Some(zeros) = take_varint(&mut rest) {
            let zeros = usize::try_from(zeros).expect("a run is shorter than the snapshot");
            let cell = cells.nth(zeros).expect("a cell that was packed");
            *cell = take_varint(&mut rest).expect("a cell has a value");
        }
        drop(cells);
        snapshot
    }
}

/// Appends `value` as an unsigned LEB128 varint.
fn put_varint(into: &mut Vec<u8>, mut value: u64) {
    while value >= 0x80 {
        into.push(value as u8 | 0x80);
        value >>= 7;
    }
    into.push(value as u8);
}

/// Reads an unsigned LEB128 varint from the front of `from`. Returns `None` at the end of the
/// input.
fn take_varint(from: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..).step_by(7) {
        let (byte, rest) = from.split_first()?;
        *from = rest;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

impl Snapshot {
    /// Returns an empty snapshot.
    pub fn empty() -> Self {
        let histogram = Histogram {
            counts: vec![0; BUCKETS],
            sum_ns: 0,
        };
        Self {
            totals: vec![0; BUCKETS],
            stages_of_totals: vec![vec![0; STAGES]; BUCKETS],
            stages: vec![histogram; STAGES],
        }
    }

    /// Returns all counters of the snapshot, in the order of the encoding.
    fn cells_mut(&mut self) -> impl Iterator<Item = &mut u64> {
        let stages = self.stages.iter_mut();
        let stages =
            stages.flat_map(|histogram| histogram.counts.iter_mut().chain([&mut histogram.sum_ns]));
        let of_totals = self.stages_of_totals.iter_mut().flatten();
        self.totals.iter_mut().chain(of_totals).chain(stages)
    }

    /// Returns the difference from an earlier snapshot of the same request kind and shard.
    #[must_use]
    pub fn since(mut self, earlier: &Snapshot) -> Snapshot {
        let mut earlier = earlier.clone();
        for (now, then) in self.cells_mut().zip(earlier.cells_mut()) {
            *now = now.wrapping_sub(*then);
        }
        self
    }

    /// Encodes the snapshot compactly.
    pub fn packed(mut self) -> PackedSnapshot {
        let mut bytes = Vec::new();
        let mut zeros = 0;
        for cell in self.cells_mut() {
            if *cell == 0 {
                zeros += 1;
                continue;
            }
            put_varint(&mut bytes, zeros);
            put_varint(&mut bytes, *cell);
            zeros = 0;
        }
        PackedSnapshot(bytes.into_boxed_slice())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_delta_round_trips_through_packing() {
        let mut earlier = Snapshot::empty();
        for (at, cell) in earlier.cells_mut().enumerate().step_by(97) {
            *cell = at as u64;
        }
        let mut later = earlier.clone();
        for (at, cell) in later.cells_mut().enumerate().step_by(61) {
            *cell += 1 << (at % 60);
        }
        let since = later.since(&earlier);
        let packed = since.clone().packed();
        assert_eq!(packed.unpacked(), since);
        assert!(packed.bytes() < 1_000, "{}", packed.bytes());
        assert_eq!(Snapshot::empty().packed().bytes(), 0);
        assert_eq!(PackedSnapshot::default().unpacked(), Snapshot::empty());
    }
}
