//! `tailwater restore URL`: rebuilds a data directory or a topic from a cluster's object storage
//! bucket, and reports what it recovered.
//!
//! [`Restore::run`] has two targets. With `--data-dir` it writes a new data directory through
//! [`restore`]. With `--topic` alone it produces that topic's records to a running cluster through
//! [`restore_topic`].
//!
//! The bucket holds a backup of the metadata, and three kinds of records:
//!
//! - Tiered topics have their uploaded segments.
//! - Compacted topics have periodic *snapshots*.
//! - *Diskless* topics acknowledge records only once they are in the bucket. Their newest records
//!   are in *journal* objects.

use std::io::Write as _;
use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use clap::Args;
use serde_json::{Value, json};
use tailwater_broker::restore::{
    RestoreConfig, RestoreError, RestoreReport, RestoreSource, RestoredPartition, TopicBackup,
    restore,
};
use tailwater_metadata::{OFFSETS_TOPIC, TRANSACTIONS_TOPIC};
use tailwater_settings::client::Target;
use tailwater_storage::StorageConfig;
use tailwater_terminal::table::{Column, Row, table};
use tailwater_terminal::{
    Progress, TerminalSafe, Usage, counted, is_shell_word, notice, shell_word,
};
use tailwater_tiered::RemoteConfig;
use uuid::Uuid;

use crate::encryption::KeyArgs;
use crate::offline::run_on_shard;
use crate::report_format::{ReportFormat, json_rows};
use crate::{remote_storage, restore_topic};

const COLUMNS: [Column; 8] = [
    Column("topic", "topic name"),
    Column("partition", "partition index"),
    Column("source", "origin of the records"),
    Column("start", "log start offset"),
    Column("end", "offset after the last restored record"),
    Column("newest", "largest record timestamp"),
    Column("bytes", "size of the records"),
    Column("aborted", "open transactions that were aborted"),
];

/// The notice after every restore of a diskless topic.
const UNVERIFIED_END: &str = "the end of diskless topics is unverified: the bucket does not show \
                              whether something else has deleted its newest journal objects. If \
                              their cluster still runs, `tailwater verify URL -b HOST:PORT` \
                              checks this";

/// The arguments of `restore`.
#[derive(Debug, Args)]
pub struct Restore {
    /// The cluster's --remote-storage URL. Without --topic, the restore takes over the bucket,
    /// so the old cluster can no longer upload to it
    url: String,
    /// Data directory to create. It must be empty or hold an interrupted restore
    #[arg(long, value_name = "DIR", required_unless_present_any = ["dry_run", "topic"])]
    data_dir: Option<PathBuf>,
    /// Make the directory the first node of a cluster, whose other voters start empty
    #[arg(long)]
    cluster: bool,
    /// Restore only this live or deleted topic, to --data-dir or to the running cluster at -b. This
    /// only reads the bucket
    #[arg(long, value_name = "NAME", conflicts_with = "cluster")]
    topic: Option<String>,
    /// ID of the topic, if several live or deleted topics have its name
    #[arg(long, value_name = "ID", requires = "topic", allow_hyphen_values = true, value_parser = parse_topic_id)]
    topic_id: Option<Uuid>,
    /// Name of the topic in the running cluster [default: its former name]
    #[arg(
        long = "as",
        value_name = "NAME",
        requires = "topic",
        conflicts_with_all = ["data_dir", "cluster"]
    )]
    new_name: Option<String>,
    /// WAL directory, if it is to be outside the data directory
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// ID of the broker that will use the directory
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(i32).range(0..))]
    node_id: i32,
    /// Cluster to restore, if the bucket holds several
    #[arg(long, value_name = "ID", allow_hyphen_values = true, value_parser = remote_storage::parse_cluster_id)]
    cluster_id: Option<Uuid>,
    #[command(flatten)]
    keys: KeyArgs,
    /// End a diskless partition at a missing or corrupt journal object, and lose its later records
    /// permanently
    #[arg(long)]
    accept_journal_loss: bool,
    /// Show what would be restored, without writing anything. Needs no --data-dir
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    format: ReportFormat,
    #[command(flatten)]
    target: Target,
}

/// The outcome of a restore into a running cluster.
struct CopiedTopic {
    /// The rows of [`restore_topic::COLUMNS`].
    rows: Vec<Row>,
    is_diskless: bool,
    deleted_ms: Option<i64>,
}

impl Restore {
    /// Restores the directory or the topic, and prints the report.
    ///
    /// # Errors
    /// The bucket or the keys are unusable, or the target cannot be written.
    pub fn run(&self) -> anyhow::Result<()> {
        let keys = self.keys.load()?;
        let is_encrypted = keys.is_some();
        let store = remote_storage::open(&self.url).map_err(|error| Usage(error.to_string()))?;
        let remote = RemoteConfig {
            keys: keys.clone(),
            ..RemoteConfig::new(store, self.url.clone())
        };

        // `--topic` without `--data-dir` restores into a running cluster. Only that case may have
        // the flags for connecting to a running cluster, such as `-b`.
        if let (Some(topic), None) = (&self.topic, &self.data_dir) {
            return self.copy_to_cluster(remote, topic.clone());
        }
        if self.target.is_explicit() {
            let message = "a running cluster can receive one topic at a time: pass --topic, and \
                           no --data-dir";
            return Err(Usage(message.to_owned()).into());
        }

        let config = RestoreConfig {
            storage: StorageConfig {
                wal_dir: self.wal_dir.clone(),
                encryption: keys,
                ..StorageConfig::new(self.data_dir.clone().unwrap_or_default())
            },
            remote,
            topic: self.topic.clone(),
            topic_id: self.topic_id,
            is_cluster: self.cluster,
            accepts_journal_loss: self.accept_journal_loss,
            node_id: self.node_id,
            cluster_id: self.cluster_id,
            is_dry_run: self.dry_run,
        };

        // Run the restore on a shard, which is a thread with the broker's async executor.
        let progress = Progress::waiting("reading the bucket");
        let report = run_on_shard(async move || restore(config).await)?.map_err(explain)?;
        drop(progress);

        let text = if self.format.is_json() {
            format!("{:#}\n", self.to_json(&report))
        } else {
            let rows = Vec::from_iter(listed_partitions(&report).map(row));
            table(&COLUMNS, &rows, None)
        };
        TerminalSafe::stdout(std::io::stdout().lock()).write_all(text.as_bytes())?;
        self.print_summary(&report, is_encrypted);
        Ok(())
    }

    /// Produces the records of `topic` to the running cluster, and prints the report.
    fn copy_to_cluster(&self, remote: RemoteConfig, topic: String) -> anyhow::Result<()> {
        let name = self.new_name.clone().unwrap_or_else(|| topic.clone());
        let target = self.target.clone();
        let cluster_id = self.cluster_id;
        let topic_id = self.topic_id;
        let is_dry_run = self.dry_run;

        let progress = Progress::waiting("copying the records");
        let copy = async move || -> anyhow::Result<CopiedTopic> {
            let opened = TopicBackup::open(remote, cluster_id, &topic, topic_id).await;
            let backup = opened.map_err(explain)?;
            let rows = restore_topic::copy_topic(&backup, target.connect()?, &name, is_dry_run);
            Ok(CopiedTopic {
                rows: rows.await?,
                is_diskless: backup.is_diskless,
                deleted_ms: backup.deleted_ms,
            })
        };
        let CopiedTopic {
            rows,
            is_diskless,
            deleted_ms,
        } = run_on_shard(copy)??;
        drop(progress);

        let columns = &restore_topic::COLUMNS;
        let text = if self.format.is_json() {
            let partitions = json_rows(columns, &rows);
            let report = json!({"dry_run": is_dry_run, "unverified_end": is_diskless, "deleted_ms": deleted_ms, "partitions": partitions});
            format!("{report:#}\n")
        } else {
            table(columns, &rows, None)
        };
        TerminalSafe::stdout(std::io::stdout().lock()).write_all(text.as_bytes())?;

        if is_diskless {
            notice!("{UNVERIFIED_END}");
        } else {
            notice!("the bucket has only what was uploaded, so the newest records may be missing");
        }
        print_deletion(deleted_ms);
        if is_dry_run {
            notice!("dry run: nothing was changed")
        } else {
            notice!("committed offsets were not copied; set them with `tailwater groups reset`")
        }
        Ok(())
    }

    fn to_json(&self, report: &RestoreReport) -> Value {
        let partitions = report.partitions.iter().map(|restored| {
            json!({
                "topic": restored.topic,
                "partition": restored.partition,
                "replication_factor": restored.replication_factor,
                "source": source_name(restored.source),
                "start_offset": restored.start_offset,
                "end_offset": restored.end_offset,
                "max_timestamp_ms": restored.max_timestamp_ms,
                "bytes": restored.bytes,
                "aborted_transactions": restored.aborted_transactions,
                "unverified_end": restored.source == RestoreSource::Diskless,
                "journal_damage": restored.journal_damage.as_ref().map(ToString::to_string),
            })
        });
        json!({
            "cluster_id": BASE64_URL_SAFE_NO_PAD.encode(report.cluster_id),
            "backup_time_ms": report.backup_time_ms,
            "dry_run": self.dry_run,
            "clamped_offsets": report.clamped_offsets,
            "replication_factor": replication_factor(report),
            "partitions": Vec::from_iter(partitions),
        })
    }

    /// Returns the command that starts a broker on the restored directory. The master key is a
    /// placeholder.
    fn serve_command(&self, data_dir: &Path, is_encrypted: bool) -> String {
        let mut command = format!(
            "tailwater serve --data-dir {} --node-id {}",
            path_word(data_dir),
            self.node_id
        );

        // Only a full restore takes over the bucket.
        if self.topic.is_none() {
            command += &format!(" --remote-storage {}", shell_word(&self.url));
        }
        if self.cluster {
            command.push_str(" --voters ID@HOST:PORT,...");
        }
        if let Some(wal_dir) = &self.wal_dir {
            command.push_str(" --wal-dir ");
            command.push_str(path_word(wal_dir));
        }
        if is_encrypted {
            command.push_str(" --encryption-key SOURCE");
        }
        command
    }

    /// Prints what the table does not show, and what the user has to do next.
    fn print_summary(&self, report: &RestoreReport, is_encrypted: bool) {
        notice!(
            "cluster {}, metadata last changed at {}",
            BASE64_URL_SAFE_NO_PAD.encode(report.cluster_id),
            format_time(report.backup_time_ms)
        );

        print_deletion(report.topic_deleted_ms);

        // Explain the partitions that were restored without records.
        let sources = listed_partitions(report).map(|restored| restored.source);
        let empty = sources
            .filter(|source| *source == RestoreSource::None)
            .count();
        if empty > 0 {
            notice!(
                "{} without records: source `none` means neither tiered nor compacted",
                counted(empty, "partition")
            );
        }
        let not_uploaded = listed_partitions(report)
            .filter(|restored| restored.source != RestoreSource::None && restored.end_offset == 0)
            .count();
        if not_uploaded > 0 {
            notice!(
                "warning: the bucket has no records of {} of tiered or compacted topics; if you \
                 expect some, check the URL",
                counted(not_uploaded, "partition")
            );
        }

        // Warn about the diskless partitions that may have lost their newest records.
        for restored in &report.partitions {
            if let Some(damage) = &restored.journal_damage {
                let topic = &restored.topic;
                let index = restored.partition;
                let end = restored.end_offset;
                notice!(
                    "warning: {topic}-{index} loses its records from offset {end} on: {damage}"
                );
            }
        }
        if listed_partitions(report).any(|restored| restored.source == RestoreSource::Diskless) {
            notice!("{UNVERIFIED_END}");
        }

        let data_dir = match &self.data_dir {
            Some(data_dir) if !self.dry_run => data_dir,
            _ => {
                notice!("dry run: nothing was changed");
                return;
            }
        };

        // Report how the restore adjusted committed offsets and transactions to match the restored
        // records.
        notice!(
            "{} lowered to the end of the restored records",
            counted(report.clamped_offsets, "committed offset")
        );
        let aborted: u64 = report
            .partitions
            .iter()
            .map(|restored| restored.aborted_transactions)
            .sum();
        if aborted > 0 {
            notice!(
                "warning: aborted {} without a marker in the bucket, which the old cluster may \
                 have committed",
                counted(aborted, "transaction")
            );
        }

        self.print_next_steps(data_dir, replication_factor(report), is_encrypted);
    }

    fn print_next_steps(&self, data_dir: &Path, replicas: u16, is_encrypted: bool) {
        notice!(
            "a broker that waits for this restore now starts by itself; otherwise start it with its \
             other settings and keys: {}",
            self.serve_command(data_dir, is_encrypted)
        );
        if self.topic.is_some() {
            return;
        }
        notice!(
            "the old cluster can no longer write to the bucket; stop it if it is still running"
        );

        // Say how the topics get their replicas back.
        if self.cluster && replicas == 1 {
            notice!(
                "start the other voters with empty data directories, unless they already wait; the \
                 topics had one replica, so then run `tailwater cluster rebalance \
                 --replication-factor 3`"
            );
        } else if self.cluster {
            notice!(
                "start the other voters with empty data directories, unless they already wait; the \
                 topics need {replicas} voters to get all their replicas back"
            );
        } else if replicas != 1 {
            notice!(
                "the old cluster's topics had {replicas} replicas; to get them back, restore with \
                 --cluster"
            );
        }
    }
}

/// Parses a topic ID, which is written like a cluster ID.
fn parse_topic_id(text: &str) -> Result<Uuid, Usage> {
    remote_storage::parse_cluster_id(text).map_err(|_| {
        Usage("expected a topic ID, as `tailwater topics deleted` shows it".to_owned())
    })
}

/// Adds the IDs to choose from to the error for an ambiguous topic name.
fn explain(error: RestoreError) -> anyhow::Error {
    let RestoreError::AmbiguousTopic { candidates, .. } = &error else {
        return error.into();
    };

    let choices = candidates.iter().map(|candidate| {
        let id = BASE64_URL_SAFE_NO_PAD.encode(candidate.id);
        match candidate.deleted_ms {
            Some(deleted_ms) => format!("{id} (deleted at {})", format_time(deleted_ms)),
            None => format!("{id} (not deleted)"),
        }
    });
    anyhow::anyhow!("{error}: {}", Vec::from_iter(choices).join(", "))
}

/// Says so if the restored topic is a deleted one.
fn print_deletion(deleted_ms: Option<i64>) {
    if let Some(deleted_ms) = deleted_ms {
        notice!(
            "this is the topic that was deleted at {}; it stays in the bucket until its grace \
             period ends",
            format_time(deleted_ms)
        );
    }
}

/// Returns a path for a suggested command, or a placeholder if pasting it would be unsafe.
fn path_word(path: &Path) -> &str {
    let text = path
        .to_str()
        .filter(|text| is_shell_word(text.trim_start_matches('/')));
    text.unwrap_or("DIR")
}

/// Returns the highest replication factor of any topic in the old cluster.
fn replication_factor(report: &RestoreReport) -> u16 {
    let factors = report
        .partitions
        .iter()
        .map(|restored| restored.replication_factor);
    factors.max().unwrap_or(1)
}

fn source_name(source: RestoreSource) -> &'static str {
    match source {
        RestoreSource::Tiered => "tiered",
        RestoreSource::Diskless => "diskless",
        RestoreSource::Snapshot => "snapshot",
        RestoreSource::None => "none",
    }
}

fn format_time(unix_ms: i64) -> String {
    let time = jiff::Timestamp::from_millisecond(unix_ms);
    time.map_or_else(|_| unix_ms.to_string(), |time| format!("{time:.3}"))
}

/// Returns the partitions to show in the table. Omits the empty partitions of internal topics,
/// because there are dozens of them.
fn listed_partitions(report: &RestoreReport) -> impl Iterator<Item = &RestoredPartition> {
    let is_internal = |topic: &str| matches!(topic, OFFSETS_TOPIC | TRANSACTIONS_TOPIC);
    report
        .partitions
        .iter()
        .filter(move |restored| restored.end_offset > 0 || !is_internal(&restored.topic))
}

fn row(restored: &RestoredPartition) -> Row {
    vec![
        restored.topic.as_str().into(),
        restored.partition.into(),
        source_name(restored.source).into(),
        restored.start_offset.into(),
        restored.end_offset.into(),
        restored.max_timestamp_ms.map(format_time).into(),
        restored.bytes.into(),
        restored.aborted_transactions.into(),
    ]
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        restore: Restore,
    }

    #[test]
    fn serve_command_has_every_flag_that_the_directory_needs() {
        let words = "restore file:///b --data-dir /data --wal-dir /wal --node-id 7";
        let restore = Line::try_parse_from(words.split(' ')).unwrap().restore;
        assert_eq!(
            restore.serve_command(Path::new("/data"), true),
            "tailwater serve --data-dir /data --node-id 7 --remote-storage file:///b --wal-dir \
             /wal --encryption-key SOURCE"
        );
    }
}
