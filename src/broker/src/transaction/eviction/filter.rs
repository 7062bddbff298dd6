//! A Bloom filter over the hashes of transactional IDs.

/// The size that gives about 0.3% false positives.
const BITS_PER_ID: u64 = 12;

/// A set of hashes that may wrongly claim to contain a hash, but never misses one.
pub(super) struct Filter {
    words: Box<[u64]>,
    /// The number of bits that each hash sets. It is 0 if there is no memory for a useful filter.
    probes: u64,
}

impl Filter {
    /// Creates a filter for `ids` hashes. If `bytes_max` is too small, it has more false positives.
    pub(super) fn new(ids: u64, bytes_max: u64) -> Self {
        let words = (ids * BITS_PER_ID).div_ceil(64).min(bytes_max / 8);
        let bits_per_id = (words * 64 / ids.max(1)).min(BITS_PER_ID);

        // The best number of probes is ln 2 times the bits per ID.
        let probes = (bits_per_id * 7).div_ceil(10);
        let words = if probes == 0 { 0 } else { words as usize };
        Self {
            words: vec![0; words].into(),
            probes,
        }
    }

    pub(super) fn bytes(&self) -> u64 {
        size_of_val(&*self.words) as u64
    }

    pub(super) fn insert(&mut self, hash: u64) {
        for probe in 0..self.probes {
            let bit = self.bit(hash, probe);
            self.words[bit / 64] |= 1 << (bit % 64);
        }
    }

    pub(super) fn may_contain(&self, hash: u64) -> bool {
        (0..self.probes).all(|probe| {
            let bit = self.bit(hash, probe);
            self.words[bit / 64] & (1 << (bit % 64)) != 0
        })
    }

    /// Derives a probe's bit from the two halves of the hash (double hashing).
    fn bit(&self, hash: u64, probe: u64) -> usize {
        let mixed = hash.wrapping_add(probe.wrapping_mul(hash.rotate_left(32)));
        let bits = self.words.len() as u128 * 64;
        ((u128::from(mixed) * bits) >> 64) as usize
    }
}
