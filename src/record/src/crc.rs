//! Checksums. The batch checksum is CRC-32C (Castagnoli, as in iSCSI) over the bytes from the
//! attributes to the end of the batch. Gzip members use CRC-32 (IEEE).

use crc_fast::{CrcAlgorithm, Digest};

use crate::header::{AT_ATTRIBUTES, BatchHeader};

/// The bytes that [`crc_is_valid_in_steps`] checks between two pauses.
const STEP_BYTES: usize = 1 << 20;

/// Returns the CRC-32C of `bytes`.
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

/// Extends `crc`, the CRC-32C of some data, by the `bytes` that follow that data. The checksum of
/// no data is 0.
pub fn crc32c_append(crc: u32, bytes: &[u8]) -> u32 {
    // The checksum is the inverted state.
    let mut digest = Digest::new_with_init_state(CrcAlgorithm::Crc32Iscsi, u64::from(!crc));
    digest.update(bytes);
    digest.finalize() as u32
}

/// Like [`crc32c_append`], for CRC-32 (IEEE).
pub(crate) fn crc32_ieee_append(crc: u32, bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(crc);
    hasher.update(bytes);
    hasher.finalize()
}

/// Computes the checksum of `batch`, which must be exactly one batch. Returns `None` if the batch
/// is too short to have a checksum.
pub fn computed_crc(batch: &[u8]) -> Option<u32> {
    batch.get(AT_ATTRIBUTES..).map(crc32c)
}

/// Returns whether `batch` is exactly one batch and its checksum matches the one in its header.
pub fn crc_is_valid(batch: &[u8]) -> bool {
    BatchHeader::parse(batch).is_ok_and(|header| {
        header.total_bytes() == batch.len() && computed_crc(batch) == Some(header.crc)
    })
}

/// Like [`crc_is_valid`], but awaits `pause` between steps of 1 MiB, so that a very large batch
/// does not block other tasks.
pub async fn crc_is_valid_in_steps<F: Future<Output = ()>>(
    batch: &[u8],
    pause: impl Fn() -> F,
) -> bool {
    let Ok(header) = BatchHeader::parse(batch) else {
        return false;
    };
    let Some(covered) = batch.get(AT_ATTRIBUTES..) else {
        return false;
    };

    // Pause only between steps, so that a small batch is checked without yielding.
    let mut steps = covered.chunks(STEP_BYTES);
    let mut crc = steps.next().map_or(0, crc32c);
    for step in steps {
        pause().await;
        crc = crc32c_append(crc, step);
    }

    header.total_bytes() == batch.len() && crc == header.crc
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::task::{Context, Poll, Waker};

    use super::*;
    use crate::{BatchBuilder, NewRecord};

    #[test]
    fn stepwise_check_pauses_between_steps_and_covers_the_last() {
        let value = vec![7; 2 * STEP_BYTES];
        let record = NewRecord {
            value: Some(&value),
            ..NewRecord::default()
        };
        let mut batch = BatchBuilder::new().record(record).build().to_vec();
        for is_valid in [true, false] {
            let pauses = Cell::new(0);
            let pause = || async { pauses.set(pauses.get() + 1) };
            let polled = std::pin::pin!(crc_is_valid_in_steps(&batch, pause))
                .poll(&mut Context::from_waker(Waker::noop()));
            assert_eq!((polled, pauses.get()), (Poll::Ready(is_valid), 2));
            *batch.last_mut().unwrap() ^= 1;
        }
    }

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
