//! The storage of fingerprints among a table's offsets, where they are atomic with them in every format.
//!
//! That of partition `p` is the entry `-2 - p`. Its value is 0 for none, or else the lowest 32 bits of the record's offset
//! followed by the checksum: 53 bits, which any JSON parser keeps. Earlier versions leave such entries as they are.

use tailwater_source::{Fingerprint, Fingerprints, Offsets};

const OFFSETS: i64 = 1 << 32;
const CHECKSUMS: i64 = 1 << Fingerprint::CHECKSUM_BITS;

/// Returns the entries to store.
pub(crate) fn join(offsets: &Offsets, last: &Fingerprints) -> Offsets {
    let encode = |it: &Fingerprint| it.0 % OFFSETS * CHECKSUMS + i64::from(it.1);
    let entries = offsets
        .keys()
        .map(|partition| (-2 - partition, last.get(partition).map_or(0, encode)));
    entries.chain(offsets.clone()).collect()
}

/// Reverses [`join`].
pub(crate) fn split(mut stored: Offsets) -> (Offsets, Fingerprints) {
    let offsets = stored.split_off(&0);
    let last = offsets
        .iter()
        .filter_map(|(&partition, &next)| {
            let value = *stored
                .get(&(-2_i32).checked_sub(partition)?)
                .filter(|it| **it > 0)?;
            let distance = next.checked_sub(value / CHECKSUMS).filter(|it| *it > 0)? % OFFSETS;
            Some((
                partition,
                Fingerprint(next - distance, (value % CHECKSUMS) as u32),
            ))
        })
        .collect();
    (offsets, last)
}
