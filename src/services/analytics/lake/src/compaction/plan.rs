//! Chooses the files that a compaction rewrites.
//!
//! There are two reasons to rewrite a file, and both copy each row only a few times:
//!
//! - It is small, and its partition has several files of a similar size (*size-tiered* compaction).
//! - A fifth of its rows are deleted, so at most four rows are copied for each deleted one.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::committer::StoredFile;

/// The size from which a file is no longer combined with others.
pub(crate) const SMALL_FILE_BYTES: u64 = 8 << 20;
/// The number of files that are worth combining, and the ratio between the sizes of two tiers.
const FAN_IN: usize = 8;
const LOWEST_TIER_BYTES: u64 = 16 << 10;
/// A file is rewritten once one in this many rows is deleted.
const ROWS_PER_DELETED_ROW: u64 = 5;
/// The size of the deleted rows below which a file waits until it is combined with others.
const DELETED_BYTES_MIN: u64 = 128 << 10;
/// The limits of one compaction. It may exceed the size with its last file.
pub(super) const INPUT_FILES_MAX: usize = 1000;
const INPUT_BYTES_MAX: u64 = 256 << 20;

/// Files of one partition whose rows are written together.
pub(super) type FileGroup = Vec<Arc<StoredFile>>;

/// The reason to rewrite a file. The order is that of priority.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    /// Tier 0 has the files below 128 KiB, tier 1 those below 1 MiB, and tier 2 the other small
    /// files.
    Small {
        tier: u32,
    },
    DeletedRows,
}

impl Reason {
    fn of(file: &StoredFile) -> Option<Self> {
        let live_bytes = file.live_bytes();
        let has_many_deleted = file.deleted.len() * ROWS_PER_DELETED_ROW >= file.rows
            && file.size_bytes - live_bytes >= DELETED_BYTES_MIN;
        if has_many_deleted {
            return Some(Self::DeletedRows);
        }

        let tier = (live_bytes / LOWEST_TIER_BYTES).max(1).ilog(FAN_IN as u64);
        (live_bytes < SMALL_FILE_BYTES).then_some(Self::Small { tier })
    }

    /// Returns the number of files from which a rewrite is worthwhile.
    fn files_min(self) -> usize {
        match self {
            Self::Small { .. } => FAN_IN,
            Self::DeletedRows => 1,
        }
    }
}

/// Returns the groups of files to rewrite.
pub(super) fn plan(files: &[Arc<StoredFile>]) -> Vec<FileGroup> {
    let mut candidates = BTreeMap::<_, Vec<_>>::new();
    for file in files {
        if let Some(reason) = Reason::of(file) {
            let key = (reason, &file.partition);
            candidates.entry(key).or_default().push(file);
        }
    }

    // Take groups in the order of their priority until a limit is reached.
    let mut file_count = 0;
    let mut total_bytes: u64 = 0;
    let mut groups = Vec::new();
    for ((reason, _), mut files) in candidates {
        if files.len() < reason.files_min() {
            continue;
        }

        // Prefer the oldest files. A sink's file names sort by age.
        files.sort_by_key(|file| &file.name);
        let mut group = FileGroup::new();
        for file in files {
            if file_count >= INPUT_FILES_MAX || total_bytes >= INPUT_BYTES_MAX {
                break;
            }
            file_count += 1;
            total_bytes = total_bytes.saturating_add(file.size_bytes);
            group.push(Arc::clone(file));
        }
        if group.len() >= reason.files_min() {
            groups.push(group);
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(count: usize, size_bytes: u64, deleted_percent: u32) -> Vec<Arc<StoredFile>> {
        let file = StoredFile {
            size_bytes,
            rows: 100,
            deleted: (0..deleted_percent).collect(),
            ..StoredFile::default()
        };
        let file = Arc::new(file);
        vec![file; count]
    }

    fn group_sizes(files: &[Arc<StoredFile>]) -> Vec<usize> {
        plan(files).iter().map(Vec::len).collect()
    }

    #[test]
    fn small_files_wait_for_a_full_tier() {
        let mixed = [
            files(7, 1000, 0),
            files(8, 2 << 20, 0),
            files(9, 8 << 20, 0),
        ];
        assert_eq!(group_sizes(&mixed.concat()), [8]);
    }

    #[test]
    fn file_is_rewritten_when_a_fifth_is_deleted() {
        assert!(plan(&files(1, 1 << 30, 19)).is_empty());
        assert_eq!(group_sizes(&files(1, 1 << 30, 20)), [1]);
        assert!(plan(&files(1, 1000, 50)).is_empty());
    }

    #[test]
    fn one_compaction_is_limited() {
        assert_eq!(group_sizes(&files(5000, 1000, 0)), [INPUT_FILES_MAX]);
        assert_eq!(group_sizes(&files(100, 64 << 20, 50)), [4]);
    }
}
