//! The batch's checksum: CRC-32C (Castagnoli, as in iSCSI) from the attributes to the end.

#[cfg(target_arch = "x86_64")]
mod short;

use crate::header::{AT_ATTRIBUTES, BatchHeader};

/// CRC-32C of any bytes. The only place that calls `crc_fast`: asked with one set of parameters, the program
/// carries no tables for forty others.
pub fn crc32c(bytes: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if let Some(crc) = short::crc32c(bytes) {
        return crc;
    }
    crc_fast::crc32_iscsi(bytes)
}

/// The checksum that `batch`, one whole batch and nothing more, should have. `None` if it is too short
/// to have one.
pub fn computed_crc(batch: &[u8]) -> Option<u32> {
    batch.get(AT_ATTRIBUTES..).map(crc32c)
}

/// Whether `batch`, one whole batch and nothing more, has the checksum that its header states.
pub fn crc_is_valid(batch: &[u8]) -> bool {
    BatchHeader::parse(batch).is_ok_and(|header| {
        header.total_bytes() == batch.len() && computed_crc(batch) == Some(header.crc)
    })
}

/// The checksum of two parts one after the other, of which these are the checksums (Adler, as zlib's
/// `crc32_combine`): for bytes that do not lie together.
pub fn joined_crc(first: u32, second: u32, second_bytes: usize) -> u32 {
    let (mut left, mut shift, mut square) = (second_bytes, ONE, X_TO_8);
    while left > 0 {
        if left & 1 == 1 {
            shift = product(square, shift);
        }
        square = product(square, square);
        left >>= 1;
    }
    product(shift, first) ^ second
}

/// CRC-32C's polynomial; as in its checksums, the coefficient of x^0 is the highest bit.
const POLYNOMIAL: u32 = 0x82f6_3b78;
const ONE: u32 = 1 << 31;
const X_TO_8: u32 = ONE >> 8;

/// Modulo the polynomial.
fn product(a: u32, mut b: u32) -> u32 {
    let mut sum = 0;
    for bit in (0..32).rev() {
        if (a >> bit) & 1 == 1 {
            sum ^= b;
        }
        b = (b >> 1) ^ (if b & 1 == 1 { POLYNOMIAL } else { 0 });
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_length_has_the_checksum_that_the_library_gives() {
        let bytes: Vec<u8> = (0..17_000_u32)
            .map(|at| (at.wrapping_mul(at) >> 3) as u8)
            .collect();
        for from in 0..=bytes.len() {
            assert_eq!(
                crc32c(&bytes[from..]),
                crc_fast::crc32_iscsi(&bytes[from..]),
                "{from}"
            );
        }
    }

    #[test]
    fn parts_have_the_checksum_of_the_whole() {
        let bytes: Vec<u8> = (0..100_000_u32)
            .map(|at| (at.wrapping_mul(at) >> 3) as u8)
            .collect();
        let whole = crc32c(&bytes);
        for at in [0, 1, 7, 8, 4_096, 65_537, 99_999, 100_000] {
            let [first, second] = [&bytes[..at], &bytes[at..]].map(crc32c);
            assert_eq!(joined_crc(first, second, bytes.len() - at), whole, "{at}");
        }
    }
}
