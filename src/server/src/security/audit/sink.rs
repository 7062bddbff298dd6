//! Where the audit log is written: a file that is rotated, or a topic.

use std::fs::{File, OpenOptions};
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tailwater_broker::metadata::{CreateTopic, TopicTarget};
use tailwater_broker::produce::ProduceTerms;
use tailwater_broker::{Broker, BrokerError};
use tailwater_record::{BatchBuilder, NewRecord};
use tailwater_shards::{apart, shard, wall_clock_ms};

use super::ocsf::CHANGE_MARKER;

/// A file that has grown to so many bytes gets a number, and another begins.
const FILE_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// Of those with a number the oldest goes.
const OLD_FILES_MAX: u32 = 9;
/// Bytes of lines that one batch of a topic has.
const BATCH_BYTES_MAX: usize = 128 * 1024;
const PRODUCE_MAX: Duration = Duration::from_secs(10);

/// Where `--audit-log` points.
#[derive(Debug)]
pub(crate) enum AuditSink {
    /// To a file; all shards write to it.
    File(PathBuf, Mutex<Option<File>>),
    /// To a topic, which is made if there is none.
    Topic(String),
}

impl AuditSink {
    /// `FILE`, or `topic:NAME`.
    pub(crate) fn parse(text: &str) -> Self {
        match text.strip_prefix("topic:") {
            Some(topic) => Self::Topic(topic.to_owned()),
            None => Self::File(PathBuf::from(text), Mutex::default()),
        }
    }
}

/// Writes lines, in order.
///
/// # Errors
/// One sentence; some of them may have been written.
pub(super) async fn write(
    sink: &Arc<AuditSink>,
    broker: &Broker,
    lines: Vec<String>,
) -> Result<(), String> {
    match &**sink {
        AuditSink::Topic(topic) => produce(broker, topic, &lines).await,
        AuditSink::File(..) => {
            let sink = Arc::clone(sink);
            // Not on the threads that hash passwords: a stalled file would block authentication.
            apart(move || {
                let AuditSink::File(path, file) = &*sink else {
                    unreachable!("it was one")
                };
                let mut file = file.lock().unwrap_or_else(PoisonError::into_inner);
                let appended = append(path, &mut file, &lines, true);
                appended.map_err(|error| format!("{}: {error}", path.display()))
            })
            .await
        }
    }
}

/// Appends lines, after rotating the file if it is full. With `keeps_changes`, the changes in the file that rotation
/// deletes move to `PATH.changes`, so that a flood of other events cannot push them off the disk.
#[expect(clippy::disallowed_methods, reason = "on a thread of its own")]
fn append(
    path: &Path,
    file: &mut Option<File>,
    lines: &[String],
    keeps_changes: bool,
) -> std::io::Result<()> {
    let current = std::fs::metadata(path).ok();
    // Another program may have moved the file.
    let inode = current.as_ref().map(|of| of.ino());
    file.take_if(|open| open.metadata().ok().map(|of| of.ino()) != inode);
    if current.is_some_and(|of| of.len() >= FILE_BYTES_MAX) {
        *file = None;
        let numbered = |number: u32| PathBuf::from(format!("{}.{number}", path.display()));
        if keeps_changes && let Ok(oldest) = File::open(numbered(OLD_FILES_MAX)) {
            let changes = changes_in(oldest)?;
            if !changes.is_empty() {
                let archive = PathBuf::from(format!("{}.changes", path.display()));
                append(&archive, &mut None, &changes, false)?;
            }
        }
        for number in (1..OLD_FILES_MAX).rev() {
            // Those that are not there yet.
            let _missing = std::fs::rename(numbered(number), numbered(number + 1));
        }
        std::fs::rename(path, numbered(1))?;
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

fn changes_in(file: File) -> std::io::Result<Vec<String>> {
    let mut changes = Vec::new();
    for line in BufReader::new(file).split(b'\n') {
        let line = String::from_utf8(line?).ok();
        changes.extend(line.filter(|line| line.contains(CHANGE_MARKER)));
    }
    Ok(changes)
}

async fn produce(broker: &Broker, topic: &str, lines: &[String]) -> Result<(), String> {
    if broker.image().topic(topic).is_none() {
        let wanted = CreateTopic {
            name: topic.to_owned(),
            num_partitions: -1,
            replication_factor: -1,
            assignments: Vec::new(),
            configs: Vec::new(),
        };
        let made = broker.create_topics(vec![wanted], false, PRODUCE_MAX).await;
        for (_, made) in made {
            match made {
                // Another shard was first.
                Ok(_) | Err(BrokerError::TopicAlreadyExists(_)) => {}
                Err(error) => return Err(format!("the topic {topic} cannot be made: {error}")),
            }
        }
    }
    let (mut rest, mut outcome) = (lines, Ok(()));
    while !rest.is_empty() {
        let mut bytes = 0;
        let fits = rest.iter().take_while(|line| {
            bytes += line.len();
            bytes <= BATCH_BYTES_MAX
        });
        let (batch, later) = rest.split_at(fits.count().max(1));
        // One that is refused keeps none of the others away.
        outcome = outcome.and(produce_batch(broker, topic, batch).await);
        rest = later;
    }
    outcome
}

async fn produce_batch(broker: &Broker, topic: &str, lines: &[String]) -> Result<(), String> {
    let image = broker.image();
    let found = image
        .topic(topic)
        .ok_or_else(|| format!("there is no topic {topic}"))?;
    let mut batch = BatchBuilder::new();
    for line in lines {
        batch.push(NewRecord {
            timestamp: wall_clock_ms(),
            key: None,
            value: Some(line.as_bytes()),
            headers: &[],
        });
    }
    let partition = i32::from(shard().0) % found.partitions.max(1);
    let batch = (TopicTarget::Known(found.id), partition, batch.build());
    let submitted = broker.submit_produce(ProduceTerms::new(-1, PRODUCE_MAX), [batch]);
    let outcome = submitted.await.answered().await;
    let refused = outcome.into_iter().find_map(Result::err);
    refused.map_or(Ok(()), |refused| {
        Err(format!("the topic {topic}: {}", refused.error))
    })
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "files of a test")]
mod tests {
    use super::*;

    #[test]
    fn rotation_deletes_the_oldest_file_but_keeps_its_changes() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("audit");
        let mut file = None;
        for round in 0..OLD_FILES_MAX + 3 {
            let lines = [format!("{round}"), format!("{CHANGE_MARKER} {round}")];
            append(&path, &mut file, &lines, true).unwrap();
            // Full, without so much being written.
            file.as_ref().unwrap().set_len(FILE_BYTES_MAX).unwrap();
        }
        let names = std::fs::read_dir(dir.path()).unwrap().count();
        assert_eq!(names, 2 + OLD_FILES_MAX as usize);
        let kept = std::fs::read_to_string(path.with_extension("changes")).unwrap();
        assert_eq!(kept, format!("{CHANGE_MARKER} 0\n{CHANGE_MARKER} 1\n"));
        let newest = std::fs::read(path.with_extension("1")).unwrap();
        assert!(newest.starts_with(format!("{}\n", OLD_FILES_MAX + 1).as_bytes()));
    }
}
