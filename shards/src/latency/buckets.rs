//! The fixed log-linear buckets of all latency histograms.
//!
//! There are eight buckets per power of two, so a bucket's width is at most an eighth of its value.
//! Below 2 µs, buckets are 256 ns wide. The last bucket also holds everything above 4.5 minutes.

/// Number of buckets.
pub(super) const BUCKETS: usize = 224;

/// Base-2 logarithm of the resolution in nanoseconds.
const UNIT_BITS: u32 = 8;

/// Base-2 logarithm of the number of buckets per power of two.
const PARTS_BITS: u32 = 3;

const PARTS: u64 = 1 << PARTS_BITS;

/// Returns the bucket index of a duration.
pub(super) fn bucket_of(nanos: u64) -> usize {
    let units = nanos >> UNIT_BITS;

    // `shift` is the number of doublings above the linear range. Shifting by it keeps the top four
    // bits of the value, which select the bucket within its power of two. For example, 10 µs is 39
    // units (binary 100111). The shift is 2, the top four bits are 9, and the bucket is 2 * 8 + 9 =
    // 25.
    let shift = (units | PARTS).ilog2() - PARTS_BITS;
    let bucket = u64::from(shift) * PARTS + (units >> shift);
    (bucket as usize).min(BUCKETS - 1)
}

/// Returns a bucket's inclusive lower bound in nanoseconds.
pub(super) fn bucket_starts_at(bucket: usize) -> u64 {
    if bucket == 0 {
        0
    } else {
        bucket_ends_at(bucket - 1)
    }
}

/// Returns a bucket's exclusive upper bound in nanoseconds. For the open-ended last bucket, returns
/// the nominal bound.
pub(super) fn bucket_ends_at(bucket: usize) -> u64 {
    // Invert `bucket_of` for the next bucket, which starts where this bucket ends.
    let next = bucket as u64 + 1;
    let units = match (next / PARTS).checked_sub(1) {
        None => next,
        Some(shift) => (PARTS + next % PARTS) << shift,
    };
    units << UNIT_BITS
}
