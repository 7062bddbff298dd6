//! Writes the JSON lines of the audit log to their destination: a file or a topic.
//!
//! The audit task of each *shard* (server thread) calls `write` with a few lines at a time. A file
//! is shared by all shards and is rotated by size. In a topic, each line becomes one record.
//!
//! Most lines are *events* (authentications and authorization decisions), which any client can
//! cause in bulk. The other lines are *changes*, the effects of administrative requests. Rotation
//! keeps the changes for longer; see `rotate`.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tailwater_broker::produce::{PartitionBatch, ProduceParams};
use tailwater_broker::{Broker, BrokerError};
use tailwater_metadata::{CreateTopic, MetadataError, Requester, TopicTarget};
use tailwater_record::{BatchBuilder, NewRecord};
use tailwater_shards::{shard, spawn_blocking_io, wall_clock_ms};

use super::ocsf::api_of_change;

/// The size in bytes at which the file is rotated.
const FILE_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// The number of rotated files that are kept.
const OLD_FILES_MAX: u32 = 9;
/// The number of rotated files that are kept for each API's archive of administrative changes
/// (`PATH.changes.API`).
const OLD_ARCHIVES_MAX: u32 = 1;
/// The maximum bytes of lines per record batch when writing to a topic.
const BATCH_BYTES_MAX: usize = 128 * 1024;
/// The timeout for creating the topic, and for writing a batch to it.
const PRODUCE_MAX: Duration = Duration::from_secs(10);

/// The destination given by `--audit-log`.
#[derive(Debug)]
pub(crate) enum AuditSink {
    /// A file shared by all shards.
    File(PathBuf, Mutex<Option<File>>),
    /// A topic, created if it does not exist.
    Topic(String),
}

impl AuditSink {
    /// Parses `FILE` or `topic:NAME`.
    pub(crate) fn parse(text: &str) -> Self {
        match text.strip_prefix("topic:") {
            Some(topic) => Self::Topic(topic.to_owned()),
            None => Self::File(PathBuf::from(text), Mutex::default()),
        }
    }
}

/// A failure to write to the audit log.
#[derive(Debug, thiserror::Error)]
pub(super) enum SinkError {
    #[error("{}: {error}", path.display())]
    File {
        path: PathBuf,
        error: std::io::Error,
    },
    #[error("cannot create topic {topic}: {error}")]
    CreateTopic { topic: String, error: BrokerError },
    #[error("topic {0} does not exist")]
    MissingTopic(String),
    #[error("cannot write to topic {topic}: {error}")]
    Produce { topic: String, error: BrokerError },
}

/// Writes lines, in order.
///
/// # Errors
/// The file or the topic cannot be written. Some lines may have been written.
pub(super) async fn write(
    sink: &Arc<AuditSink>,
    broker: &Broker,
    lines: Vec<String>,
) -> Result<(), SinkError> {
    match &**sink {
        AuditSink::Topic(topic) => produce(broker, topic, &lines).await,
        AuditSink::File(..) => {
            let sink = Arc::clone(sink);
            // Write on the blocking I/O threads. On the threads that hash passwords, a stalled file
            // would block authentication.
            spawn_blocking_io(move || {
                let AuditSink::File(path, file) = &*sink else {
                    unreachable!("the sink is a file")
                };
                let mut file = file.lock().unwrap_or_else(PoisonError::into_inner);
                let appended = append(path, &mut file, &lines, true);
                appended.map_err(|error| SinkError::File {
                    path: path.clone(),
                    error,
                })
            })
            .await
        }
    }
}

/// Appends lines, after rotating the file if it is full. `file` keeps the file open between calls.
/// `keeps_changes` is true for the audit log itself, and false for an archive; see [`rotate`].
#[expect(clippy::disallowed_methods, reason = "runs on a worker thread")]
fn append(
    path: &Path,
    file: &mut Option<File>,
    lines: &[String],
    keeps_changes: bool,
) -> std::io::Result<()> {
    // Reopen the file if another program has moved it.
    let current = std::fs::metadata(path).ok();
    let inode = current.as_ref().map(|metadata| metadata.ino());
    file.take_if(|open| open.metadata().ok().map(|metadata| metadata.ino()) != inode);

    if current.is_some_and(|metadata| metadata.len() >= FILE_BYTES_MAX) {
        *file = None;
        rotate(path, keeps_changes)?;
    }

    let mut open = match file.take() {
        Some(open) => open,
        None => OpenOptions::new()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(path)?,
    };
    let mut text = lines.join("\n");
    text.push('\n');
    open.write_all(text.as_bytes())?;
    *file = Some(open);
    Ok(())
}

/// Renames `PATH` to `PATH.1`, `PATH.1` to `PATH.2` and so on, overwriting the oldest file.
///
/// With `keeps_changes`, the oldest file's administrative changes are first moved to a per-API
/// archive, `PATH.changes.API`. A client that floods the log with events, or with changes that need
/// few or no ACLs, then cannot push other APIs' changes off the disk. The archives themselves are
/// rotated without `keeps_changes`.
#[expect(clippy::disallowed_methods, reason = "runs on a worker thread")]
fn rotate(path: &Path, keeps_changes: bool) -> std::io::Result<()> {
    let numbered = |number: u32| PathBuf::from(format!("{}.{number}", path.display()));
    let old_files_max = if keeps_changes {
        OLD_FILES_MAX
    } else {
        OLD_ARCHIVES_MAX
    };

    if keeps_changes && let Ok(oldest) = File::open(numbered(old_files_max)) {
        for (api, changes) in changes_by_api(oldest)? {
            let archive = PathBuf::from(format!("{}.changes.{api}", path.display()));
            append(&archive, &mut None, &changes, false)?;
        }
    }

    for number in (1..old_files_max).rev() {
        // Ignore rotated files that do not exist yet.
        let _missing = std::fs::rename(numbered(number), numbered(number + 1));
    }
    std::fs::rename(path, numbered(1))
}

/// Returns the lines of a file that record administrative changes, grouped by API.
fn changes_by_api(file: File) -> std::io::Result<BTreeMap<String, Vec<String>>> {
    let mut changes: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for line in BufReader::new(file).split(b'\n') {
        if let Ok(line) = String::from_utf8(line?)
            && let Some(api) = api_of_change(&line)
        {
            changes.entry(api.to_owned()).or_default().push(line);
        }
    }
    Ok(changes)
}

/// Creates the audit topic with the broker's defaults, unless it exists.
async fn ensure_topic(broker: &Broker, topic: &str) -> Result<(), SinkError> {
    if broker.image().topic(topic).is_some() {
        return Ok(());
    }

    let request = CreateTopic {
        name: topic.to_owned(),
        num_partitions: -1,
        replication_factor: -1,
        assignments: Vec::new(),
        configs: Vec::new(),
    };
    let outcomes = broker
        .create_topics(Requester::Administrator, vec![request], false, PRODUCE_MAX)
        .await;
    for (_, outcome) in outcomes {
        match outcome {
            // Another shard may have created the topic first.
            Ok(_) | Err(BrokerError::Metadata(MetadataError::TopicAlreadyExists(_))) => {}
            Err(error) => {
                return Err(SinkError::CreateTopic {
                    topic: topic.to_owned(),
                    error,
                });
            }
        }
    }
    Ok(())
}

/// Writes lines to the audit topic, in batches of at most [`BATCH_BYTES_MAX`]. Returns the first
/// error.
async fn produce(broker: &Broker, topic: &str, lines: &[String]) -> Result<(), SinkError> {
    ensure_topic(broker, topic).await?;

    let mut rest = lines;
    let mut outcome = Ok(());
    while !rest.is_empty() {
        // Take as many lines as fit, and at least one.
        let mut bytes = 0;
        let fits = rest.iter().take_while(|line| {
            bytes += line.len();
            bytes <= BATCH_BYTES_MAX
        });
        let (batch, later) = rest.split_at(fits.count().max(1));

        // A rejected batch does not stop the later batches.
        outcome = outcome.and(produce_batch(broker, topic, batch).await);
        rest = later;
    }
    outcome
}

/// Writes lines as one batch, with acks=all.
async fn produce_batch(broker: &Broker, topic: &str, lines: &[String]) -> Result<(), SinkError> {
    let image = broker.image();
    let found = image
        .topic(topic)
        .ok_or_else(|| SinkError::MissingTopic(topic.to_owned()))?;

    let mut batch = BatchBuilder::new();
    for line in lines {
        batch.push(NewRecord {
            timestamp: wall_clock_ms(),
            key: None,
            value: Some(line.as_bytes()),
            headers: &[],
        });
    }

    // Each shard writes to a fixed partition, which keeps its lines in order.
    let partition = i32::from(shard().0) % found.partitions.max(1);

    // Produce the batch with acks=all (-1), and wait for the result.
    let batch = PartitionBatch {
        topic: TopicTarget::Known(found.id),
        partition,
        batch: batch.build(),
    };
    let submitted = broker.submit_produce(ProduceParams::new(-1, PRODUCE_MAX), [batch]);
    let outcome = submitted.await.wait_for_results().await;
    let rejected = outcome.into_iter().find_map(Result::err);
    rejected.map_or(Ok(()), |rejected| {
        Err(SinkError::Produce {
            topic: topic.to_owned(),
            error: rejected.error,
        })
    })
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "files of a test")]
mod tests {
    use tailwater_security::Principal;
    use tailwater_wire::ApiKey;

    use super::super::change::{Change, ChangeRecord};
    use super::super::ocsf;
    use super::*;

    fn change(api: ApiKey, time_ms: u32) -> String {
        ocsf::change(&ChangeRecord {
            time_ms: time_ms.into(),
            principal: Principal::user(r#""api":{"operation":"Forged""#).unwrap(),
            host: [127, 0, 0, 1].into(),
            api,
            is_certain: true,
            change: Change::Interrupted,
        })
    }

    #[test]
    fn a_flood_of_events_and_changes_does_not_displace_the_changes_of_another_api() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        let read = |extension| std::fs::read_to_string(path.with_extension(extension)).unwrap();
        // Makes a file full without writing that much.
        let fill = |path: &Path| {
            let file = OpenOptions::new().write(true).open(path);
            file.and_then(|file| file.set_len(FILE_BYTES_MAX))
        };
        let flood = |round| change(ApiKey::CreateDelegationToken, round);
        let deletion = change(ApiKey::DeleteTopics, 0);
        let mut file = None;
        append(&path, &mut file, std::slice::from_ref(&deletion), true).unwrap();
        for round in 0..OLD_FILES_MAX + 4 {
            append(&path, &mut file, &["event".to_owned(), flood(round)], true).unwrap();
            fill(&path).unwrap();
            let _not_created_yet = fill(&path.with_extension("changes.CreateDelegationToken"));
        }
        assert_eq!(read("changes.DeleteTopics"), deletion + "\n");
        assert!(read("changes.CreateDelegationToken").starts_with(&flood(2)));
        assert!(read("changes.CreateDelegationToken.1").starts_with(&flood(1)));
        assert!(read("1").starts_with(&format!("event\n{}", flood(OLD_FILES_MAX + 2))));
        let names = std::fs::read_dir(dir.path()).unwrap().count();
        assert_eq!(names, 4 + OLD_FILES_MAX as usize);
    }
}
