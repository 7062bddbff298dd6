//! `tailwater verify URL`: checks a cluster's objects in an object storage bucket, and prints the
//! results.
//!
//! - A *manifest* is the object that lists a partition's segments.
//! - An *orphan* is an object that no manifest names.
//! - A *diskless* topic acknowledges records only once they are in the bucket.
//! - *Journal* objects hold the newest records of diskless topics.
//!
//! [`check`] verifies every object, and then looks for missing objects in two ways. The newest
//! metadata backup in the bucket says which partitions should have objects. The running cluster, if
//! the user names it, says how far each diskless partition must reach (see [`crate::verify_ends`]).

use std::collections::BTreeSet;
use std::sync::Arc;

use anyhow::{anyhow, bail};
use serde_json::{Value, json};
use tailwater_broker::{BackupError, MetadataBackup, choose_cluster};
use tailwater_metadata::MetadataState;
use tailwater_settings::client::Target;
use tailwater_terminal::{counted, one_line};
use tailwater_tiered::{Bucket, BucketReport, RemoteConfig, RemoteError};
use uuid::Uuid;

use crate::encryption::KeyArgs;
use crate::offline::run_on_shard;
use crate::remote_storage;
use crate::report_format::print_line;
use crate::verify_ends::HighWatermarks;

const ORPHANS_SHOWN: usize = 10;
const PARTITIONS_SHOWN: usize = 10;

/// The results of a check.
struct Findings {
    report: BucketReport,
    /// The reasons why a restore would fail or lose records, other than those in `report`.
    backup_problems: Vec<String>,
    /// One line for each tiered or compacted topic that has partitions without objects.
    empty_topics: Vec<String>,
    /// The names of the diskless topics that were not compared with their cluster.
    unverified_topics: Vec<String>,
}

impl Findings {
    /// Returns the number of problems, which may exceed the number that are described.
    fn problem_count(&self) -> u64 {
        self.report.problem_count + self.backup_problems.len() as u64
    }

    fn problems(&self) -> Vec<String> {
        let problems = self.report.problems.iter().map(ToString::to_string);
        problems
            .chain(self.backup_problems.iter().cloned())
            .map(|problem| one_line(&problem))
            .collect()
    }
}

/// Verifies a bucket without modifying it. Returns an error if problems are found; orphans are not
/// problems.
///
/// If a flag such as `-b` selects a cluster in `target`, diskless topics are compared with that
/// cluster.
pub(crate) fn verify(
    url: &str,
    cluster_id: Option<Uuid>,
    keys: &KeyArgs,
    target: Target,
    is_json: bool,
) -> anyhow::Result<()> {
    let config = RemoteConfig {
        keys: keys.load()?,
        is_read_only: true,
        ..RemoteConfig::new(remote_storage::open(url)?, url)
    };
    let checked = run_on_shard(async move || check(config, cluster_id, &target).await)?;
    let findings = checked.map_err(|error| anyhow!("{error:#}"))?;

    if is_json {
        print_line!("{:#}", to_json(&findings))
    } else {
        print_text(&findings)
    }

    match findings.problem_count() {
        0 => Ok(()),
        count => bail!("{} found", counted(count, "problem")),
    }
}

fn to_json(findings: &Findings) -> Value {
    let report = &findings.report;
    json!({
        "partitions": report.partitions,
        "segments": report.segments,
        "batches": report.batches,
        "bytes": report.bytes,
        "journal_batches": report.journal_batches,
        "metadata_backups": report.metadata_backups,
        "orphan_count": report.orphan_count,
        "orphans": Vec::from_iter(report.orphans.iter().map(|name| one_line(name))),
        "notes": Vec::from_iter(findings.empty_topics.iter().map(|line| one_line(line))),
        "unverified_topics": findings.unverified_topics,
        "problem_count": findings.problem_count(),
        "problems": findings.problems(),
    })
}

fn print_text(findings: &Findings) {
    let report = &findings.report;
    print_line!(
        "{}, {} with {} in {}, {}, {}",
        counted(report.partitions, "partition"),
        counted(report.segments, "segment"),
        counted(report.batches, "record batch"),
        counted(report.bytes, "byte"),
        counted(report.metadata_backups, "metadata backup"),
        counted(report.orphan_count, "orphaned object"),
    );
    if report.journal_batches > 0 {
        print_line!(
            "{} only in journals",
            counted(report.journal_batches, "record batch")
        );
    }

    for name in report.orphans.iter().take(ORPHANS_SHOWN) {
        print_line!("orphaned, or still being uploaded: {}", one_line(name));
    }
    for line in &findings.empty_topics {
        print_line!("{}", one_line(line));
    }
    for problem in findings.problems() {
        print_line!("{problem}");
    }
    for name in &findings.unverified_topics {
        print_line!("the end of diskless topic {} is unverified", one_line(name));
    }

    if findings.problem_count() > 0 {
        return;
    }
    if findings.unverified_topics.is_empty() {
        print_line!("no problems found");
    } else {
        print_line!(
            "the objects are intact, but only the running cluster knows whether the newest are \
             missing; name it with -b HOST:PORT"
        );
    }
}

/// Checks the objects, and compares them with the newest metadata backup and the cluster.
async fn check(
    config: RemoteConfig,
    cluster_id: Option<Uuid>,
    target: &Target,
) -> anyhow::Result<Findings> {
    let cluster_id = choose_cluster(&config, cluster_id).await?;
    let bucket = Bucket::new(config, cluster_id);

    // Learn from the metadata backup which topics the bucket should hold.
    let mut empty_topics = Vec::new();
    let mut diskless = Vec::new();
    let backup_problem = match load_metadata(&bucket).await {
        Ok(Some((backup, state))) => {
            empty_topics = find_empty_topics(&bucket, &backup, &state).await?;
            let topics = state.image().topics();
            diskless.extend(topics.filter(|topic| topic.config.is_diskless).cloned());
            None
        }
        Ok(None) => {
            Some("there is no metadata backup, so the cluster cannot be restored".to_owned())
        }
        // The verification below reports corrupt and missing objects.
        Err(BackupError::Remote(RemoteError::Corrupt { .. } | RemoteError::Missing { .. })) => None,
        Err(error @ BackupError::Invalid { .. }) => Some(error.to_string()),
        Err(error) => return Err(error.into()),
    };

    // Request the high watermarks before reading the objects. Every record below them is then
    // already in the bucket, even while producers keep writing.
    let watermarks = if target.is_explicit() {
        HighWatermarks::load(target, cluster_id)?
    } else {
        HighWatermarks::default()
    };

    // Verify the objects. A topic may be deleted meanwhile, and its missing objects are not a
    // problem. The cluster removes a topic from the backup before it deletes the objects, so
    // reloading the backup reveals such a deletion.
    let is_deleted = async |topic| match load_metadata(&bucket).await {
        Ok(Some((_, state))) => !state.image().keeps_objects_of(topic),
        _ => false,
    };
    let report = bucket.verify_with_deletions(&is_deleted).await?;

    // Look for missing manifests only now, so that the leaders of a new topic have had time to
    // write them.
    let mut backup_problems = Vec::from_iter(backup_problem);
    for topic in &diskless {
        let absent = bucket
            .partitions_without_manifest(topic.id, topic.partitions)
            .await?;
        if !absent.is_empty() && !is_deleted(topic.id).await {
            backup_problems.push(format!(
                "diskless topic {} has no manifest for {}; unless just created, their records are \
                 lost",
                topic.name,
                describe_partitions(&absent)
            ));
        }
    }

    // Report the diskless partitions that end below their high watermarks.
    for (topic, problems) in watermarks.problems(&report.end_offsets) {
        // Skip a topic only if it was deleted. Its absence from the backup does not prove that,
        // because the newest backup may have been lost, so also ask the cluster.
        if !is_deleted(topic).await || HighWatermarks::load(target, cluster_id)?.contains(topic) {
            backup_problems.extend(problems);
        }
    }

    // Account for the diskless topics that could not be compared with the cluster.
    let mut unverified_topics = Vec::new();
    for topic in diskless
        .iter()
        .filter(|topic| !watermarks.contains(topic.id))
    {
        let name = topic.name.to_string();
        if !target.is_explicit() {
            unverified_topics.push(name);
        } else if HighWatermarks::is_hidden(target, &name, topic.id)? {
            backup_problems.push(format!(
                "diskless topic {name} cannot be compared with the cluster without Describe and \
                 DescribeConfigs permissions on it"
            ));
        }
    }

    Ok(Findings {
        report,
        backup_problems,
        empty_topics,
        unverified_topics,
    })
}

/// Describes the partitions that would be restored empty. The bucket does not show whether they
/// ever had records.
async fn find_empty_topics(
    bucket: &Bucket,
    backup: &MetadataBackup,
    state: &MetadataState,
) -> Result<Vec<String>, RemoteError> {
    let mut lines = Vec::new();
    for topic in state
        .image()
        .topics()
        .filter(|topic| backup.is_uploaded(topic.id) && !topic.config.is_diskless)
    {
        let present = BTreeSet::from_iter(bucket.partitions(topic.id).await?);
        let absent = Vec::from_iter((0..topic.partitions).filter(|index| !present.contains(index)));
        if !absent.is_empty() {
            let absent = describe_partitions(&absent);
            lines.push(format!("topic {} has no objects for {absent}", topic.name));
        }
    }
    Ok(lines)
}

/// Returns a text such as "2 partitions: 0, 1".
fn describe_partitions(indexes: &[i32]) -> String {
    let mut shown = Vec::from_iter(indexes.iter().take(PARTITIONS_SHOWN).map(i32::to_string));
    if indexes.len() > shown.len() {
        shown.push("...".to_owned());
    }

    format!(
        "{}: {}",
        counted(indexes.len(), "partition"),
        shown.join(", ")
    )
}

/// Loads and decodes the newest metadata backup. Returns `None` if there is no backup. Decoding
/// uses default broker settings, because the set of topics does not depend on any setting.
async fn load_metadata(
    bucket: &Bucket,
) -> Result<Option<(MetadataBackup, MetadataState)>, BackupError> {
    let Some(backup) = MetadataBackup::load_latest(bucket).await? else {
        return Ok(None);
    };
    let state = backup.state(Arc::default())?;
    Ok(Some((backup, state)))
}
