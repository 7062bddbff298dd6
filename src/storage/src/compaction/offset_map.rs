//! Fixed-size hash table from key to latest offset, like Kafka's `SkimpyOffsetMap`. Keys are
//! identified by a 128-bit keyed hash, so clients cannot craft collisions.
//!
//! The map rejects new keys once three quarters of its slots are used.

use std::hash::Hasher;

/// The two halves of a key's hash, followed by its latest offset plus one, which is 0 in an empty
/// slot. It is an array so that a new table is allocated as zeroed memory, without writing to it.
type Slot = [u64; 3];

/// Index of the offset within a [`Slot`].
const OFFSET_PLUS_ONE: usize = 2;

const SLOT_BYTES: usize = size_of::<Slot>();
/// Minimum table size, so that every compaction pass makes progress.
const SLOTS_MIN: usize = 8;

/// A table with open addressing and linear probing.
pub(crate) struct OffsetMap {
    slots: Vec<Slot>,
    len: usize,
    secret: [u64; 2],
}

impl OffsetMap {
    /// Creates a map sized for `keys_max` keys, using at most `bytes_max` bytes.
    pub(crate) fn new(bytes_max: usize, keys_max: u64, secret: [u64; 2]) -> Self {
        // The map takes three keys for every four slots.
        let wanted = usize::try_from(keys_max.div_ceil(3).saturating_mul(4)).unwrap_or(usize::MAX);
        let slots = (bytes_max / SLOT_BYTES).min(wanted);
        Self {
            slots: vec![[0; 3]; slots.max(SLOTS_MIN)],
            len: 0,
            secret,
        }
    }

    fn is_full(&self) -> bool {
        self.len >= self.slots.len() / 4 * 3
    }

    fn hash(&self, key: &[u8]) -> [u64; 2] {
        self.secret.map(|secret| {
            // SipHash over a secret prefix and the key. The second word of the prefix is the secret
            // again, scrambled with an arbitrary constant.
            let mut hasher = std::hash::DefaultHasher::new();
            hasher.write_u64(secret);
            hasher.write_u64(secret.rotate_left(32) ^ 0x5bd1_e995);
            hasher.write(key);
            hasher.finish()
        })
    }

    /// Returns the index of the slot that holds `hash`, or of the empty slot where it belongs.
    fn find(&self, hash: [u64; 2]) -> usize {
        // Scale the hash to the number of slots, and probe from there. An empty slot always exists.
        let count = self.slots.len();
        let wide = u128::from(hash[0]) * count as u128;
        let mut at = usize::try_from(wide >> 64).expect("index is below the slot count");
        loop {
            let [slot_hash @ .., offset_plus_one] = self.slots[at];
            if offset_plus_one == 0 || slot_hash == hash {
                return at;
            }
            at = (at + 1) % count;
        }
    }

    /// Records `offset` as the key's latest offset. Offsets must be inserted in ascending order.
    /// Returns `false` if the map is full and the key is new.
    pub(crate) fn put(&mut self, key: &[u8], offset: i64) -> bool {
        let hash = self.hash(key);
        let at = self.find(hash);
        let is_new = self.slots[at][OFFSET_PLUS_ONE] == 0;
        if is_new {
            if self.is_full() {
                return false;
            }
            self.len += 1;
        }

        let offset_plus_one = u64::try_from(offset).expect("offsets are not negative") + 1;
        self.slots[at] = [hash[0], hash[1], offset_plus_one];
        true
    }

    /// Returns the latest offset recorded for the key.
    pub(crate) fn newest(&self, key: &[u8]) -> Option<i64> {
        let at = self.find(self.hash(key));
        let stored = self.slots[at][OFFSET_PLUS_ONE].checked_sub(1)?;
        i64::try_from(stored).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    #[test]
    fn matches_reference_map_until_full() {
        let mut map = OffsetMap::new(100 * SLOT_BYTES, u64::MAX, [1, 2]);
        let mut model = BTreeMap::new();
        for offset in 0..1000_i64 {
            let key = (offset * 7 % 90).to_le_bytes();
            if map.put(&key, offset) {
                model.insert(key, offset);
            } else {
                assert_eq!(model.len(), 75, "three quarters of the slots");
                assert!(
                    !model.contains_key(&key),
                    "a full map must still accept known keys"
                );
            }
        }
        assert_eq!(model.len(), 75);
        for key in 0..90_i64 {
            let key = key.to_le_bytes();
            assert_eq!(map.newest(&key), model.get(&key).copied());
        }
    }

    #[test]
    fn holds_as_many_keys_as_it_was_sized_for() {
        for keys_max in 0..200_u64 {
            let mut map = OffsetMap::new(1 << 20, keys_max, [1, 2]);
            for key in 0..keys_max {
                assert!(map.put(&key.to_le_bytes(), 0), "key {key} of {keys_max}");
            }
        }
    }

    #[test]
    fn size_is_bounded_by_memory_and_key_count() {
        assert_eq!(
            OffsetMap::new(1 << 20, u64::MAX, [0, 0]).slots.len(),
            (1 << 20) / SLOT_BYTES
        );
        let mut small = OffsetMap::new(1 << 20, 30, [0, 0]);
        assert!(small.slots.len() < 50);
        assert!((0..30_u64).all(|key| small.put(&key.to_le_bytes(), 5)));
        let mut least = OffsetMap::new(0, 30, [0, 0]);
        assert!(
            least.put(b"a", 0) && least.put(b"b", 1),
            "the smallest map must still accept keys"
        );
    }
}
