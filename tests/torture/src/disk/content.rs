//! A simulated file's contents: the bytes that reads see, the durable bytes, and the unsynced
//! changes between them.

use super::SurvivalOdds;
use crate::rng::Rng;

/// The unit of atomic writes.
const SECTOR_BYTES: usize = 512;
/// A power cut keeps, loses or tears each block of this size independently.
const BLOCK_BYTES: usize = 4096;

#[derive(Debug)]
enum Change {
    Write { at: usize, bytes: Vec<u8> },
    Length(usize),
}

/// Counts of the unsynced changes that a power cut kept, lost or tore.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PowerCutStats {
    pub(crate) blocks_kept: u64,
    pub(crate) blocks_lost: u64,
    pub(crate) blocks_torn: u64,
    pub(crate) sizes_lost: u64,
    pub(crate) names_kept: u64,
    pub(crate) names_lost: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Content {
    pub(crate) now: Vec<u8>,
    durable: Vec<u8>,
    /// Changes since the last sync, oldest first, with their sequence numbers.
    unsynced: Vec<(u64, Change)>,
}

fn write(into: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    if into.len() < at + bytes.len() {
        into.resize(at + bytes.len(), 0);
    }
    into[at..at + bytes.len()].copy_from_slice(bytes);
}

impl Content {
    /// Returns `bytes` durable zeros. They take no memory until they are overwritten.
    pub(crate) fn zeroed(bytes: usize) -> Self {
        Self {
            now: vec![0; bytes],
            durable: vec![0; bytes],
            unsynced: Vec::new(),
        }
    }

    pub(crate) fn write(&mut self, number: u64, at: usize, bytes: &[u8]) {
        write(&mut self.now, at, bytes);
        let bytes = bytes.to_vec();
        self.unsynced.push((number, Change::Write { at, bytes }));
    }

    pub(crate) fn resize(&mut self, number: u64, length: usize) {
        self.now.resize(length, 0);
        self.unsynced.push((number, Change::Length(length)));
    }

    /// Makes the changes before sequence number `number` durable.
    pub(crate) fn sync(&mut self, number: u64) {
        let covered = self.unsynced.partition_point(|(n, _)| *n < number);
        for (_, change) in self.unsynced.drain(..covered) {
            match change {
                Change::Write { at, bytes } => write(&mut self.durable, at, &bytes),
                Change::Length(length) => self.durable.resize(length, 0),
            }
        }
    }

    /// Simulates a power cut: any subset of the unsynced changes may survive, regardless of their
    /// order.
    pub(crate) fn cut(&mut self, rng: &mut Rng, odds: &SurvivalOdds, stats: &mut PowerCutStats) {
        let mut written = Vec::new();
        let mut is_resized = false;
        for (_, change) in std::mem::take(&mut self.unsynced) {
            match change {
                Change::Length(length) => {
                    is_resized = true;
                    if rng.chance(odds.sizes) {
                        self.durable.resize(length, 0);
                    } else {
                        stats.sizes_lost += 1;
                    }
                }
                Change::Write { at, bytes } => {
                    let end = at + bytes.len();
                    written.push(at..end);
                    if self.durable.len() < end {
                        is_resized = true;
                        if rng.chance(odds.sizes) {
                            self.durable.resize(end, 0);
                        } else {
                            stats.sizes_lost += 1;
                        }
                    }
                    for (index, block) in bytes.chunks(BLOCK_BYTES).enumerate() {
                        self.apply_block(rng, odds, at + index * BLOCK_BYTES, block, stats);
                    }
                }
            }
        }

        // Reads now see the durable bytes. A disk image is too large to copy as a whole.
        if is_resized {
            self.now.clone_from(&self.durable);
        } else {
            for range in written {
                self.now[range.clone()].copy_from_slice(&self.durable[range]);
            }
        }
    }

    /// Keeps, loses or tears one unsynced block.
    fn apply_block(
        &mut self,
        rng: &mut Rng,
        odds: &SurvivalOdds,
        at: usize,
        block: &[u8],
        stats: &mut PowerCutStats,
    ) {
        let torn = rng.chance(odds.torn);
        let kept = rng.chance(odds.data);
        for (index, sector) in block.chunks(SECTOR_BYTES).enumerate() {
            let at = at + index * SECTOR_BYTES;
            let there = if torn { rng.chance(50) } else { kept };
            if there && at + sector.len() <= self.durable.len() {
                self.durable[at..at + sector.len()].copy_from_slice(sector);
            }
        }
        match (torn, kept) {
            (true, _) => stats.blocks_torn += 1,
            (false, true) => stats.blocks_kept += 1,
            (false, false) => stats.blocks_lost += 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOTHING: SurvivalOdds = SurvivalOdds::all(0);

    #[test]
    fn power_cut_loses_only_unsynced_writes() {
        let mut file = Content::default();
        file.write(1, 0, &[1; 8192]);
        file.write(2, 4096, &[2; 4096]);
        file.sync(2);
        file.write(3, 8192, &[3; 4096]);
        let mut stats = PowerCutStats::default();
        file.cut(&mut Rng::new(1), &NOTHING, &mut stats);
        assert_eq!(
            file.now, [1; 8192],
            "the sync at 2 covers only earlier writes"
        );
        assert_eq!((stats.blocks_lost, stats.sizes_lost), (2, 1));
    }

    #[test]
    fn any_subset_of_unsynced_writes_can_survive() {
        let mut older_only = 0;
        let mut newer_only = 0;
        let mut torn = 0;
        for seed in 0..400 {
            let mut file = Content::default();
            file.write(1, 0, &[1; 8192]);
            file.sync(2);
            file.write(3, 0, &[2; 4096]);
            file.write(4, 4096, &[3; 4096]);
            let mut rng = Rng::new(seed);
            let odds = SurvivalOdds::random(&mut rng);
            file.cut(&mut rng, &odds, &mut PowerCutStats::default());
            let (first, second) = file.now.split_at(4096);
            assert!(first.iter().all(|byte| [1, 2].contains(byte)));
            assert!(second.iter().all(|byte| [1, 3].contains(byte)));
            older_only += u32::from(first == [2; 4096] && second == [1; 4096]);
            newer_only += u32::from(first == [1; 4096] && second == [3; 4096]);
            torn += u32::from(first.contains(&1) && first.contains(&2));
        }
        assert!(older_only > 0 && newer_only > 0 && torn > 0);
    }
}
