//! CRC-32C of some KiB, in three lanes of a fixed length (Gopal et al., "Fast CRC Computation for iSCSI Polynomial
//! Using CRC32 Instruction", 2011). Without AVX-512 `crc_fast` fits its lanes to each input and computes the
//! constants that join them, which is half of its time at 1 KiB.

use std::arch::x86_64::{
    _mm_clmulepi64_si128, _mm_crc32_u8, _mm_crc32_u64, _mm_cvtsi64_si128, _mm_cvtsi128_si64,
};
use std::sync::LazyLock;

use super::{ONE, POLYNOMIAL};

/// From here on the library is as fast.
const BYTES_MAX: usize = 16 << 10;
const LANE_WORDS: usize = 14;

/// `None` where the library does as well.
pub(super) fn crc32c(bytes: &[u8]) -> Option<u32> {
    static CAN_AND_PAYS: LazyLock<bool> = LazyLock::new(|| {
        is_x86_feature_detected!("sse4.2")
            && is_x86_feature_detected!("pclmulqdq")
            && !(is_x86_feature_detected!("avx512vl") && is_x86_feature_detected!("vpclmulqdq"))
    });
    let suits = bytes.len() <= BYTES_MAX && *CAN_AND_PAYS;
    // SAFETY: `CAN_AND_PAYS` has found the two features, which are all that the function demands.
    suits.then(|| unsafe { in_lanes(bytes) })
}

#[target_feature(enable = "sse4.2,pclmulqdq")]
fn in_lanes(bytes: &[u8]) -> u32 {
    let step = |crc, word: &[u8; 8]| _mm_crc32_u64(crc, u64::from_le_bytes(*word));
    let wide = |factor: u64| _mm_cvtsi64_si128(factor.cast_signed());
    let product = |a, b| _mm_cvtsi128_si64(_mm_clmulepi64_si128(wide(a), wide(b), 0));
    let (mut words, rest) = bytes.as_chunks();
    let mut crc = u64::from(u32::MAX);
    while let Some((first, others)) = words.split_first_chunk::<LANE_WORDS>()
        && let Some((second, others)) = others.split_first_chunk::<LANE_WORDS>()
        && let Some((third, others)) = others.split_first_chunk::<LANE_WORDS>()
    {
        let (mut a, mut b, mut c) = (crc, 0, 0);
        for ((x, y), z) in first.iter().zip(second).zip(third) {
            (a, b, c) = (step(a, x), step(b, y), step(c, z));
        }
        let moved = product(a, const { shift_factor(2) }) ^ product(b, const { shift_factor(1) });
        (crc, words) = (c ^ _mm_crc32_u64(0, moved.cast_unsigned()), others);
    }
    let crc = words.iter().fold(crc, step) as u32;
    !rest.iter().fold(crc, |crc, byte| _mm_crc32_u8(crc, *byte))
}

/// The factor that moves a checksum past so many lanes. Multiplying and reducing add 33 to the exponent.
const fn shift_factor(lanes: usize) -> u64 {
    let (mut power, mut exponent) = (ONE, 33);
    while exponent < lanes * LANE_WORDS * 64 {
        power = (power >> 1) ^ ((power & 1) * POLYNOMIAL);
        exponent += 1;
    }
    power as u64
}
