//! `tailwater verify URL`: checks a cluster's objects in a bucket and prints the results.

use std::sync::Arc;

use tailwater_broker::{BackupError, MetadataBackup, choose_cluster};
use tailwater_metadata::MetadataState;
use tailwater_tiered::{Bucket, BucketReport, RemoteConfig, RemoteError};
use uuid::Uuid;

use crate::encryption::KeyArgs;
use crate::escape::one_line;
use crate::offline::run_on_shard;
use crate::plural::counted;
use crate::{remote_storage, to_message};

const ORPHANS_SHOWN: usize = 10;

/// Verifies a bucket without modifying it. Returns an error if problems are found; orphans are not problems.
pub(crate) fn verify(url: &str, cluster_id: Option<Uuid>, keys: &KeyArgs) -> Result<(), String> {
    let config = RemoteConfig {
        keys: keys.load()?,
        is_read_only: true,
        ..RemoteConfig::new(remote_storage::open(url)?, url)
    };
    let checked = run_on_shard(async move || check(config, cluster_id).await)?;
    let (report, backup_problem) = checked.map_err(to_message)?;
    println!(
        "{}, {} with {} in {}, {}, {}",
        counted(report.partitions, "partition"),
        counted(report.segments, "segment"),
        counted(report.batches, "record batch"),
        counted(report.bytes, "byte"),
        counted(report.metadata_backups, "metadata backup"),
        counted(report.orphan_count, "orphaned object"),
    );
    for name in report.orphans.iter().take(ORPHANS_SHOWN) {
        println!("orphaned, or still being uploaded: {}", one_line(name));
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

/// Returns the report, and any further reason why the metadata could not be restored.
async fn check(
    config: RemoteConfig,
    cluster_id: Option<Uuid>,
) -> Result<(BucketReport, Option<String>), BackupError> {
    let cluster_id = choose_cluster(&config, cluster_id).await?;
    let bucket = Bucket::new(config, cluster_id);
    let backup_problem = match load_metadata(&bucket).await {
        Ok(Some(_)) => None,
        Ok(None) => {
            Some("there is no metadata backup, so the cluster cannot be restored".to_owned())
        }
        // The report will have these.
        Err(BackupError::Remote(RemoteError::Corrupt { .. } | RemoteError::Missing { .. })) => None,
        Err(error @ BackupError::Invalid { .. }) => Some(error.to_string()),
        Err(error) => return Err(error),
    };
    // A topic leaves the backup before its objects are deleted, which may happen during the check.
    let is_deleted = async |topic| matches!(load_metadata(&bucket).await, Ok(Some(state)) if state.image().topic_by_id(topic).is_none());
    Ok((
        bucket.verify_with_deletions(is_deleted).await?,
        backup_problem,
    ))
}

/// Loads and decodes the newest metadata backup. The set of topics does not depend on any setting.
async fn load_metadata(bucket: &Bucket) -> Result<Option<MetadataState>, BackupError> {
    let backup = MetadataBackup::load_latest(bucket).await?;
    backup
        .map(|backup| backup.state(Arc::default()))
        .transpose()
}
