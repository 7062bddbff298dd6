//! The rule by which a growing collection of immutable files stays small.
//!
//! Each new file absorbs the older files that are not much larger than it. The sizes of the
//! remaining files then grow geometrically, so both their number and the times that an entry is
//! copied are logarithmic in the total size.

/// Returns how many of the files with the `ascending` sizes a new file of size `new` absorbs. It
/// absorbs a file that is at most `ratio` times as large as itself and all smaller files together.
pub(crate) fn absorbed_count(new: u64, ascending: &[u64], ratio: u64) -> usize {
    let mut total = new;
    let mut count = 0;
    for (index, &size) in ascending.iter().enumerate() {
        if size <= total.saturating_mul(ratio) {
            count = index + 1;
        }
        total = total.saturating_add(size);
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_and_copies_grow_logarithmically() {
        for (commits, logarithm) in [(1 << 8, 8), (1 << 16, 16)] {
            let mut files: Vec<u64> = Vec::new();
            let mut written = 0;
            for _ in 0..commits {
                let count = absorbed_count(1, &files, 1);
                let size = 1 + files.drain(..count).sum::<u64>();
                written += size;
                files.push(size);
                files.sort_unstable();
                assert!(files.len() as u64 <= logarithm);
            }
            assert!(written <= commits * logarithm);
        }
    }
}
