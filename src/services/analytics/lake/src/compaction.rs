//! Combines a lake table's small Parquet files into larger ones. A sink calls [`compact`] after
//! some of its commits.
//!
//! The compaction is size-tiered: files are combined only with files of a similar size, so that
//! each row is copied only a few times.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::committer::{Operation, StoredFile};
use crate::error::Result;
use crate::output::TableOutput;
use crate::scan::FileReader;

/// The size from which a file is no longer combined with others.
pub(crate) const SMALL_FILE_BYTES: u64 = 8 << 20;
/// The number of files that are worth combining, and the ratio between the sizes of two tiers.
pub(crate) const FAN_IN: usize = 8;
const LOWEST_TIER_BYTES: u64 = 16 << 10;
/// The limits of one compaction, during which the sink reads no records.
const INPUT_FILES_MAX: usize = 1000;
const INPUT_BYTES_MAX: u64 = 256 << 20;

/// Returns the groups of small files to combine. The files of a group have the same partition and
/// size tier.
fn plan(files: Vec<Arc<StoredFile>>) -> Vec<Vec<Arc<StoredFile>>> {
    // Tier 0 has the files below 128 KiB, tier 1 those below 1 MiB, and tier 2 the other small
    // files.
    let mut tiers = BTreeMap::<_, Vec<_>>::new();
    for file in files
        .into_iter()
        .filter(|file| file.size_bytes < SMALL_FILE_BYTES)
    {
        let tier = (file.size_bytes / LOWEST_TIER_BYTES)
            .max(1)
            .ilog(FAN_IN as u64);
        tiers
            .entry((tier, file.partition.clone()))
            .or_default()
            .push(file);
    }

    // Take the full tiers, smallest first, until a limit is reached.
    let mut count = 0;
    let mut bytes = 0;
    let mut groups = Vec::new();
    for mut group in tiers.into_values() {
        if group.len() < FAN_IN {
            continue;
        }
        // Prefer the oldest files. A sink's file names sort by age.
        group.sort_by(|a, b| a.name.cmp(&b.name));
        group.retain(|file| {
            count += 1;
            bytes += file.size_bytes;
            count <= INPUT_FILES_MAX && bytes <= INPUT_BYTES_MAX
        });
        if group.len() >= FAN_IN {
            groups.push(group);
        }
    }
    groups
}

/// Combines small files in a commit of its own, and returns their number. `output` must have no
/// uncommitted rows.
pub(crate) async fn compact(output: &mut TableOutput) -> Result<usize> {
    let (location, files) = output.committer.files().await?;
    let groups = plan(files);

    // Copy the rows of each group, and finish its output before the next group starts.
    for group in &groups {
        for file in group {
            let mut scan = FileReader::open(&location, file)
                .await?
                .scan(output.schema()?)?;
            while let Some(batch) = scan.next().await? {
                output.write(batch).await?;
            }
        }
        output.flush().await?;
    }

    // Replace the files in one commit, which leaves the offsets unchanged.
    let removed = groups.concat();
    let offsets = output.committer.offsets();
    let count = removed.len();
    if count > 0 {
        output.commit(Operation::Compact, removed, &offsets).await?;
    }
    Ok(count)
}
