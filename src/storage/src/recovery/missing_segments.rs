//! Detects segment files whose deletion relied on a checkpoint that is now invalid.
//!
//! Compaction deletes a segment file once a checkpoint references its replacement. If that
//! checkpoint is lost, the previous one still references the deleted file, and the records are in
//! an unreferenced file that the cleaner would delete as an orphan. Startup therefore fails, before
//! any of that data is deleted. A cluster node has other replicas to fetch the records from, so it
//! only takes the log offline.
//!
//! Recovery calls [`check_replaced_segments`] for a standalone broker, and [`take_offline`] for a
//! cluster node. Both do nothing if all checkpoints are valid, so an ordinary startup lists no
//! partition's directory.
#![deny(clippy::indexing_slicing)]

use std::collections::BTreeSet;
use std::path::Path;

use tailwater_shards::dir;

use super::previous::Checkpoints;
use super::replay::FileLocation;
use super::{RecoveredLog, RecoveryReport, checkpoint_validation};
use crate::config::StorageConfig;
use crate::error::{Corrupt, StorageError};
use crate::ids::TopicPartition;
use crate::segment::SegmentName;

/// Fails startup if a checkpoint is invalid and a log is missing a segment file. The error also
/// lists `wal_corruption`, the corrupt WAL ranges that belong to no known partition, because such a
/// range may have recorded the topic's deletion.
pub(super) async fn check_replaced_segments(
    config: &StorageConfig,
    checkpoints: &Checkpoints,
    logs: &[(TopicPartition, RecoveredLog)],
    wal_corruption: &[Corrupt],
) -> Result<(), StorageError> {
    let invalid_locations = checkpoint_validation::invalid_locations(&config.data_dir, checkpoints);
    let Some(FileLocation { file, position }) = invalid_locations.first() else {
        return Ok(());
    };

    for (tp, log) in logs.iter().filter(|(_, log)| log.corruption.is_none()) {
        if let Some(name) = find_missing_segment(config, *tp, log).await? {
            let checkpoint_files = invalid_locations
                .iter()
                .map(|location| location.file.as_path());
            let wal_files = wal_corruption.iter().map(|range| range.file.as_path());
            let causes = possible_causes(checkpoint_files.collect(), wal_files.collect());
            let what = format!("{causes}: segment {} of {tp} is missing", name.stem());
            return Err(StorageError::corrupt(file.clone(), *position, what));
        }
    }
    Ok(())
}

/// Takes the logs that are missing a segment file offline, if a checkpoint is invalid.
pub(super) async fn take_offline(
    config: &StorageConfig,
    checkpoints: &Checkpoints,
    logs: &mut [(TopicPartition, RecoveredLog)],
    report: &mut RecoveryReport,
) -> Result<(), StorageError> {
    let invalid_locations = checkpoint_validation::invalid_locations(&config.data_dir, checkpoints);
    let Some(FileLocation { file, position }) = invalid_locations.first() else {
        return Ok(());
    };

    for (tp, log) in logs.iter_mut().filter(|(_, log)| log.corruption.is_none()) {
        if let Some(name) = find_missing_segment(config, *tp, log).await? {
            let corruption = Corrupt {
                file: file.clone(),
                position: *position,
                what: format!(
                    "a previously durable checkpoint is corrupt: segment {} of {tp} is missing",
                    name.stem()
                ),
            };
            report.corruption.push(corruption.clone());
            report.offline_partitions.push(*tp);
            log.corruption = Some(corruption);
        }
    }
    Ok(())
}

/// Formats the possible reasons why a referenced segment file is missing.
fn possible_causes(checkpoint_files: Vec<&Path>, wal_files: BTreeSet<&Path>) -> String {
    let mut causes = format!(
        "a previously durable checkpoint is corrupt ({})",
        join_with_or(checkpoint_files)
    );
    if !wal_files.is_empty() {
        causes += &format!(
            ", or a topic deletion was lost ({})",
            join_with_or(wal_files)
        );
    }
    causes
}

fn join_with_or<'a>(files: impl IntoIterator<Item = &'a Path>) -> String {
    let names = Vec::from_iter(files.into_iter().map(|file| file.display().to_string()));
    names.join(" or ")
}

/// Returns a segment that has records at or after the local log start offset but no file, if there
/// is one.
async fn find_missing_segment(
    config: &StorageConfig,
    tp: TopicPartition,
    log: &RecoveredLog,
) -> Result<Option<SegmentName>, StorageError> {
    // A segment needs a file if some of its bytes were written to one, and retention has not passed
    // its end. Each segment ends where the next one starts.
    let ends = log.segments.iter().skip(1).map(|next| next.base);
    let ends = ends.chain(std::iter::once(log.end));
    let wanted = log.segments.iter().zip(ends);
    let mut wanted = wanted
        .filter(|(segment, end)| segment.durable_len > 0 && *end > log.local_start())
        .map(|(segment, _)| segment.name())
        .peekable();
    if wanted.peek().is_none() {
        return Ok(None);
    }

    let directory = tp.directory(&config.data_dir);
    let entries = match dir::list(&directory).await {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        listed => listed.map_err(StorageError::io("cannot list", &directory))?,
    };
    let existing: BTreeSet<String> = entries.into_iter().map(|entry| entry.name).collect();
    Ok(wanted.find(|name| !existing.contains(&format!("{}.log", name.stem()))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_lists_all_possible_causes() {
        let [one, two, wal] = ["/d/1.ckpt", "/d/2.ckpt", "/d/wal/1.wal"].map(Path::new);
        let only = possible_causes(vec![one, two], BTreeSet::new());
        assert_eq!(
            only,
            "a previously durable checkpoint is corrupt (/d/1.ckpt or /d/2.ckpt)"
        );
        let both = possible_causes(vec![one], BTreeSet::from([wal]));
        assert!(both.ends_with("(/d/1.ckpt), or a topic deletion was lost (/d/wal/1.wal)"));
    }
}
