//! CRC-32C for inputs of a few KiB, computed in three fixed-length lanes (Gopal et al., "Fast CRC Computation for iSCSI
//! Polynomial Using CRC32 Instruction", 2011). Without AVX-512, `crc_fast` sizes its lanes for each input and computes
//! the constants that combine them, which takes half of its time at 1 KiB.

use std::arch::x86_64::{
    _mm_clmulepi64_si128, _mm_crc32_u8, _mm_crc32_u64, _mm_cvtsi64_si128, _mm_cvtsi128_si64,
};
use std::sync::LazyLock;

use super::{ONE, POLYNOMIAL};

/// The input size above which the `crc_fast` crate is as fast as this module.
const BYTES_MAX: usize = 16 << 10;
const LANE_WORDS: usize = 14;

/// Returns the CRC-32C of `bytes`, or `None` if the caller should use `crc_fast` for this input size or CPU.
pub(super) fn crc32c(bytes: &[u8]) -> Option<u32> {
    static USE_LANES: LazyLock<bool> = LazyLock::new(|| {
        is_x86_feature_detected!("sse4.2")
            && is_x86_feature_detected!("pclmulqdq")
            && !(is_x86_feature_detected!("avx512vl") && is_x86_feature_detected!("vpclmulqdq"))
    });
    let suits = bytes.len() <= BYTES_MAX && *USE_LANES;
    // SAFETY: `USE_LANES` has detected SSE4.2 and PCLMULQDQ, the function's only requirements.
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

/// Returns the factor that shifts a checksum past `lanes` lanes. The multiplication and reduction add 33 to the
/// exponent.
const fn shift_factor(lanes: usize) -> u64 {
    let (mut power, mut exponent) = (ONE, 33);
    while exponent < lanes * LANE_WORDS * 64 {
        power = (power >> 1) ^ ((power & 1) * POLYNOMIAL);
        exponent += 1;
    }
    power as u64
}
