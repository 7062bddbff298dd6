//! The batch checksum: CRC-32C (Castagnoli, as in iSCSI) over the bytes from the attributes to the end of the batch.

#[cfg(target_arch = "x86_64")]
mod short;

use crate::header::{AT_ATTRIBUTES, BatchHeader};

/// Returns the CRC-32C of `bytes`. This is the only caller of `crc_fast`; using a single parameter set keeps the tables
/// of its forty other algorithms out of the binary.
pub fn crc32c(bytes: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if let Some(crc) = short::crc32c(bytes) {
        return crc;
    }
    crc_fast::crc32_iscsi(bytes)
}

/// Computes the checksum of `batch`, which must be exactly one batch. Returns `None` if the batch is too short to have
/// a checksum.
pub fn computed_crc(batch: &[u8]) -> Option<u32> {
    batch.get(AT_ATTRIBUTES..).map(crc32c)
}

/// Returns whether `batch` is exactly one batch and its checksum matches the one in its header.
pub fn crc_is_valid(batch: &[u8]) -> bool {
    BatchHeader::parse(batch).is_ok_and(|header| {
        header.total_bytes() == batch.len() && computed_crc(batch) == Some(header.crc)
    })
}

/// Returns the checksum of two concatenated buffers, given their checksums and the length of the second. For
/// non-contiguous data; uses Adler's method from zlib's `crc32_combine`.
pub fn combine_crc(first: u32, second: u32, second_bytes: usize) -> u32 {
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

/// The CRC-32C polynomial in reflected form: the highest bit is the coefficient of x^0.
const POLYNOMIAL: u32 = 0x82f6_3b78;
const ONE: u32 = 1 << 31;
const X_TO_8: u32 = ONE >> 8;

/// Multiplies `a` and `b` modulo the polynomial.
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
    fn crc_matches_library_for_every_length() {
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
    fn combined_crc_equals_crc_of_concatenation() {
        let bytes: Vec<u8> = (0..100_000_u32)
            .map(|at| (at.wrapping_mul(at) >> 3) as u8)
            .collect();
        let whole = crc32c(&bytes);
        for at in [0, 1, 7, 8, 4_096, 65_537, 99_999, 100_000] {
            let [first, second] = [&bytes[..at], &bytes[at..]].map(crc32c);
            assert_eq!(combine_crc(first, second, bytes.len() - at), whole, "{at}");
        }
    }
}
