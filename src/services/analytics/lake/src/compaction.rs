//! Size-tiered compaction: small files are combined only with files of a similar size, so each row is copied a few times.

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

/// Returns groups of small files, each from one partition.
fn plan(files: Vec<Arc<StoredFile>>) -> Vec<Vec<Arc<StoredFile>>> {
    let mut tiers = BTreeMap::<_, Vec<_>>::new();
    for file in files
        .into_iter()
        .filter(|it| it.size_bytes < SMALL_FILE_BYTES)
    {
        let tier = (file.size_bytes / LOWEST_TIER_BYTES)
            .max(1)
            .ilog(FAN_IN as u64);
        tiers
            .entry((tier, file.partition.clone()))
            .or_default()
            .push(file);
    }
    let mut count = 0;
    let mut bytes = 0;
    let limited = tiers
        .into_values()
        .filter(|it| it.len() >= FAN_IN)
        .map(|mut group| {
            // A sink's file names sort by age.
            group.sort_by(|a, b| a.name.cmp(&b.name));
            group.retain(|file| {
                count = count + 1;
                bytes = bytes + file.size_bytes;
                count <= INPUT_FILES_MAX && bytes <= INPUT_BYTES_MAX
            });
            group
        });
    limited.filter(|it| it.len() >= FAN_IN).collect()
}

/// Combines small files in a commit of its own, and returns their number. `output` must have no uncommitted rows.
pub(crate) async fn compact(output: &mut TableOutput) -> Result<usize> {
    let (location, files) = output.committer.files().await?;
    let groups = plan(files);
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
    let removed = groups.concat();
    let offsets = output.committer.offsets();
    let count = removed.len();
    if count > 0 {
        output.commit(Operation::Compact, removed, &offsets).await?;
    }
    Ok(count)
}
