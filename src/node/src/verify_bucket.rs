//! `tailwater verify URL`: checks a cluster's objects in a bucket and prints the results.

use std::collections::BTreeSet;
use std::sync::Arc;

use tailwater_broker::{BackupError, MetadataBackup, choose_cluster};
use tailwater_metadata::MetadataState;
use tailwater_terminal::{counted, one_line, to_message};
use tailwater_tiered::{Bucket, BucketReport, RemoteConfig, RemoteError};
use uuid::Uuid;

use crate::encryption::KeyArgs;
use crate::offline::run_on_shard;
use crate::remote_storage;

const ORPHANS_SHOWN: usize = 10;
const PARTITIONS_SHOWN: usize = 10;

/// The results of a check.
struct Findings {
    report: BucketReport,
    /// Any further reason why the metadata could not be restored.
    backup_problem: Option<String>,
    /// One line for each tiered or compacted topic that has partitions without objects.
    empty_topics: Vec<String>,
}

/// Verifies a bucket without modifying it. Returns an error if problems are found; orphans are not problems.
pub(crate) fn verify(url: &str, cluster_id: Option<Uuid>, keys: &KeyArgs) -> Result<(), String> {
    let config = RemoteConfig {
        keys: keys.load()?,
        is_read_only: true,
        ..RemoteConfig::new(remote_storage::open(url)?, url)
    };
    let checked = run_on_shard(async move || check(config, cluster_id).await)?;
    let Findings {
        report,
        backup_problem,
        empty_topics,
    } = checked.map_err(to_message)?;
    println!(
        "{}, {} with {} in {}, {}, {}",
        counted(report.partitions, "partition"),
        counted(report.segments, "segment"),
        counted(report.batches, "record batch"),
        counted(report.bytes, "byte"),
        counted(report.metadata_backups, "metadata backup"),
        counted(report.orphan_count, "orphaned object"),
    );
    if report.journal_batches > 0 {
        println!(
            "{} only in journals",
            counted(report.journal_batches, "record batch")
        );
    }
    for name in report.orphans.iter().take(ORPHANS_SHOWN) {
        println!("orphaned, or still being uploaded: {}", one_line(name));
    }
    for line in &empty_topics {
        println!("{}", one_line(line));
    }
    let count = report.problem_count + u64::from(backup_problem.is_some());
    for problem in report
        .problems
        .iter()
        .map(ToString::to_string)
        .chain(backup_problem)
    {
        println!("{}", one_line(&problem));
    }
    if count > 0 {
        return Err(format!("{} found", counted(count, "problem")));
    }
    println!("no problems found");
    Ok(())
}

/// Checks the objects, and compares them with the newest metadata backup.
async fn check(config: RemoteConfig, cluster_id: Option<Uuid>) -> Result<Findings, BackupError> {
    let cluster_id = choose_cluster(&config, cluster_id).await?;
    let bucket = Bucket::new(config, cluster_id);
    let mut empty_topics = Vec::new();
    let backup_problem = match load_metadata(&bucket).await {
        Ok(Some((backup, state))) => {
            empty_topics = find_empty_topics(&bucket, &backup, &state).await?;
            None
        }
        Ok(None) => {
            Some("there is no metadata backup, so the cluster cannot be restored".to_owned())
        }
        // The report will have these.
        Err(BackupError::Remote(RemoteError::Corrupt { .. } | RemoteError::Missing { .. })) => None,
        Err(error @ BackupError::Invalid { .. }) => Some(error.to_string()),
        Err(error) => return Err(error),
    };
    // A topic leaves the backup before its objects are deleted, which may happen during the check.
    let is_deleted = async |topic| matches!(load_metadata(&bucket).await, Ok(Some((_, state))) if state.image().topic_by_id(topic).is_none());
    Ok(Findings {
        report: bucket.verify_with_deletions(is_deleted).await?,
        backup_problem,
        empty_topics,
    })
}

/// Describes the partitions that would be restored empty. The bucket does not show whether they ever had records.
async fn find_empty_topics(
    bucket: &Bucket,
    backup: &MetadataBackup,
    state: &MetadataState,
) -> Result<Vec<String>, RemoteError> {
    let mut lines = Vec::new();
    for topic in state
        .image()
        .topics()
        .filter(|topic| backup.is_uploaded(topic.id))
    {
        let present = BTreeSet::from_iter(bucket.partitions(topic.id).await?);
        let absent = Vec::from_iter((0..topic.partitions).filter(|index| !present.contains(index)));
        if absent.is_empty() {
            continue;
        }
        let shown = Vec::from_iter(absent.iter().take(PARTITIONS_SHOWN).map(i32::to_string));
        let more = if absent.len() > shown.len() {
            ", ..."
        } else {
            ""
        };
        lines.push(format!(
            "topic {} has no objects for {}: {}{more}",
            topic.name,
            counted(absent.len(), "partition"),
            shown.join(", ")
        ));
    }
    Ok(lines)
}

/// Loads and decodes the newest metadata backup. The set of topics does not depend on any setting.
async fn load_metadata(
    bucket: &Bucket,
) -> Result<Option<(MetadataBackup, MetadataState)>, BackupError> {
    let Some(backup) = MetadataBackup::load_latest(bucket).await? else {
        return Ok(None);
    };
    let state = backup.state(Arc::default())?;
    Ok(Some((backup, state)))
}
