//! Deterministic record values. Each value is derived from the run's seed, the writer and the
//! record number, so any reader can verify it. The Java load generates the same values.

use crate::rng::Rng;

/// The identity of a record: its writer and its sequence number within that writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RecordId {
    pub(crate) writer: u32,
    pub(crate) number: u64,
}

/// Size of the writer id and record number at the start of every value.
const HEAD_BYTES: usize = 12;

/// Returns a record's value: usually a few hundred bytes, occasionally tens of kilobytes.
pub(crate) fn value(seed: u64, id: RecordId) -> Vec<u8> {
    let mut rng = Rng::new(seed ^ u64::from(id.writer).rotate_left(40) ^ id.number);
    let length = match rng.below(100) {
        0 => rng.between(10_000, 60_000),
        1..=20 => rng.between(1_000, 4_000),
        _ => rng.between(8, 600),
    };
    let length = usize::try_from(length).expect("small");
    let mut bytes = Vec::with_capacity(HEAD_BYTES + length + 8);
    bytes.extend_from_slice(&id.writer.to_be_bytes());
    bytes.extend_from_slice(&id.number.to_be_bytes());
    while bytes.len() < HEAD_BYTES + length {
        // Zero every other byte, so that the data is compressible.
        let word = rng.next() & 0x00ff_00ff_00ff_00ff;
        bytes.extend_from_slice(&word.to_be_bytes());
    }
    bytes.truncate(HEAD_BYTES + length);
    bytes
}

/// Returns the id of the record with this value, or `None` if the bytes were modified.
pub(crate) fn identify(seed: u64, bytes: &[u8]) -> Option<RecordId> {
    let id = RecordId {
        writer: u32::from_be_bytes(bytes.get(..4)?.try_into().ok()?),
        number: u64::from_be_bytes(bytes.get(4..HEAD_BYTES)?.try_into().ok()?),
    };
    (value(seed, id) == bytes).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_any_changed_byte() {
        let id = RecordId {
            writer: 3,
            number: 77,
        };
        let good = value(5, id);
        assert_eq!(identify(5, &good), Some(id));
        assert_eq!(identify(6, &good), None, "different seed");
        assert_eq!(identify(5, &good[..good.len() - 1]), None, "truncated");
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            assert_eq!(identify(5, &bad), None, "byte {at}");
        }
    }

    #[test]
    fn java_load_generates_identical_values() {
        // `java tests/torture/java/Load.java --sum 1 7` prints the same number.
        let mut sum = 0u64;
        for number in 0..1_000 {
            for byte in value(7, RecordId { writer: 1, number }) {
                sum = sum.wrapping_mul(31).wrapping_add(u64::from(byte));
            }
        }
        assert_eq!(sum, JAVA_SUM);
    }

    const JAVA_SUM: u64 = 11_175_679_359_069_058_252;
}
