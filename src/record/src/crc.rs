//! Checksums. The batch checksum is CRC-32C (Castagnoli, as in iSCSI) over the bytes from the attributes to the end of
//! the batch. Gzip members use CRC-32 (IEEE).

use crc_fast::{CrcAlgorithm, Digest};

use crate::header::{AT_ATTRIBUTES, BatchHeader};

/// Returns the CRC-32C of `bytes`.
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// Extends `crc`, the CRC-32C of some data, by the `bytes` that follow that data. The checksum of no data is 0.
pub fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
    append(CrcAlgorithm::Crc32Iscsi, crc, bytes)
}

/// Like [`crc32c_append`], for CRC-32 (IEEE).
pub(crate) fn crc32_ieee_append(crc: u32, bytes: &[u8]) -> u32 {
    append(CrcAlgorithm::Crc32IsoHdlc, crc, bytes)
}

fn append(algorithm: CrcAlgorithm, crc: u32, bytes: &[u8]) -> u32 {
    // In both algorithms, the checksum is the inverted state.
    let mut digest = Digest::new_with_init_state(algorithm, u64::from(!crc));
    digest.update(bytes);
    digest.finalize() as u32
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_match_the_standard_check_values() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
        assert_eq!(crc32_ieee_append(0, b"123456789"), 0xcbf4_3926);
    }

    #[test]
    fn appended_crc_equals_crc_of_concatenation() {
        let bytes: Vec<u8> = (0..100_000_u32)
            .map(|at| (at.wrapping_mul(at) >> 3) as u8)
            .collect();
        for at in [0, 1, 7, 8, 4_096, 65_537, 99_999, 100_000] {
            let (first, second) = bytes.split_at(at);
            assert_eq!(crc32c_append(crc32c(first), second), crc32c(&bytes), "{at}");
            let ieee = crc32_ieee_append(crc32_ieee_append(0, first), second);
            assert_eq!(ieee, crc32_ieee_append(0, &bytes), "{at}");
        }
    }
}
