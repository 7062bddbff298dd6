//! `links verify`: checks that the topics copied from another cluster equal their originals. The
//! command reads both, and compares every batch by header and recomputed checksum.
//!
//! - A *link* copies topics from the other cluster, its *source*.
//! - A *mirror* is the read-only copy of one topic.
//! - A *handover* is the offset at which a partition's mirroring ended.
//! - A *promoted* mirror has been made writable. It is compared only up to its handovers.
//!
//! The two clusters compact independently. If the batches of a compacted topic differ, the last
//! committed record of each key is compared instead. That comparison keeps all keys of one
//! partition in memory.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use clap::Args;
use serde_json::json;
use tailwater_client::{Client, Config, Consumer, OffsetQuery, Record, Thread, block_on};
use tailwater_metadata::link::{LinkAction, SOURCE_CONFIG, TopicState, TopicStatus};
use tailwater_record::{BatchHeader, batches, computed_crc};
use tailwater_settings::client::{BlockingClient, Target};
use tailwater_terminal::table::{Column, Row};
use tailwater_terminal::{Progress, counted, notice};

use super::link::Link;
use super::source::{SourceArgs, SourceUnreachable};
use super::{LinkArgs, TopicSelection};

#[derive(Debug, Args)]
pub(crate) struct Verify {
    #[command(flatten)]
    selection: TopicSelection,
    /// Remove the stored warnings of the topics that are equal to their source
    #[arg(long)]
    clear_warnings: bool,
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    args: LinkArgs,
}

const COLUMNS: [Column; 7] = [
    Column("topic", "topic name"),
    Column("partition", "partition number"),
    Column("from", "first offset that both sides have"),
    Column("to", "end of the compared range (exclusive)"),
    Column("batches", "number of leading batches that are equal"),
    Column("lag", "offsets at the source beyond the compared range"),
    Column(
        "status",
        "equal, equal by key (compacted topics), or the first offset that differs or will never \
         be mirrored",
    ),
];

/// The resolution of the progress bar, on which all partitions have the same length.
const STEPS_PER_PARTITION: f64 = 100.0;

/// A connection to one side of the comparison: the destination or the source cluster.
struct Side {
    topic: Arc<str>,
    config: Config,
    client: BlockingClient,
}

/// The last committed record of a key.
#[derive(PartialEq, Eq)]
struct LastRecord {
    offset: i64,
    /// The hash of the record, or `None` for a tombstone.
    hash: Option<u64>,
}

/// The last committed record of each key in one partition.
type Keys = BTreeMap<Vec<u8>, LastRecord>;

/// What is compared of a batch.
#[derive(PartialEq)]
struct BatchSummary {
    header: BatchHeader,
    /// The checksum that was recomputed from the batch's bytes.
    crc: Option<u32>,
}

impl Verify {
    pub(super) fn run(&self) -> anyhow::Result<()> {
        let mut failed = Vec::new();
        self.args
            .show(&COLUMNS, |link| self.compare(link, &mut failed))?;
        ensure!(
            failed.is_empty(),
            "not equal to the source: {}",
            failed.join(", ")
        );
        Ok(())
    }

    /// Compares the selected topics, and adds the topics that differ or cannot be compared to
    /// `failed`.
    fn compare(&self, link: &mut Link<'_>, failed: &mut Vec<String>) -> anyhow::Result<Vec<Row>> {
        let status = link.status()?;
        let mut rows = Vec::new();
        for topic in self.selection.of(&status)? {
            let mut mirror_side = Side::open(&self.args.cluster_args.target, &topic.topic)?;
            let mut source_side = Side::open(&self.source.target(&status), &topic.topic)
                .context(SourceUnreachable)?;
            if let Err(error) = compare_topic(&topic, &mut mirror_side, &mut source_side, &mut rows)
            {
                notice!("{}: {error:#}", topic.topic);
                failed.push(topic.topic);
            } else if self.clear_warnings && topic.note.is_some() {
                link.perform(&LinkAction::ClearWarningsIf(vec![topic.precondition()]))?;
            }
        }
        Ok(rows)
    }
}

/// Adds a row for each partition. Fails unless all partitions are equal.
fn compare_topic(
    topic: &TopicStatus,
    mirror_side: &mut Side,
    source_side: &mut Side,
    rows: &mut Vec<Row>,
) -> anyhow::Result<()> {
    ensure!(topic.state != TopicState::Rejected, "it is not mirrored");

    let policy = block_on(
        mirror_side
            .client
            .topic_config_value(&topic.topic, "cleanup.policy"),
    )?;
    let is_compacted = policy.is_some_and(|policy| policy.contains("compact"));
    let at_source = block_on(source_side.client.topic(&topic.topic))?
        .partitions
        .len() as i32;
    let copied = match topic.state {
        TopicState::Promoted => topic.handovers.len() as i32,
        _ => topic.partitions.len() as i32,
    };
    // Decide whether the source's records after the handover count as missing. They do if the
    // source is still an ordinary topic. After a switchover that reversed the link, the source
    // mirrors this cluster, so its later records are copies from here.
    let is_disconnected = topic.state == TopicState::Promoted && !source_side.is_mirror()?;

    let progress = Progress::steps(
        "comparing",
        (f64::from(copied) * STEPS_PER_PARTITION) as u64,
    );
    let mut differing = 0;
    for index in 0..copied.min(at_source) {
        // Compare the offsets that both sides have, up to the promotion if there was one.
        let mirror = mirror_side.offsets(index)?;
        let source = source_side.offsets(index)?;
        let promoted_at = topic
            .handovers
            .get(index as usize)
            .map(|handover| handover.offset);
        let mut end = promoted_at.unwrap_or(mirror.end);
        let both = mirror.start.max(source.start).min(end)..end;
        progress.set_status(&format!("{}-{index}", topic.topic));
        let on_offset = |offset: i64| {
            let share = offset.abs_diff(both.start) as f64 / both.end.abs_diff(both.start) as f64;
            progress.set_position(((f64::from(index) + share) * STEPS_PER_PARTITION) as u64);
        };

        // Compare the batches. Compaction rewrites batches, so a compacted topic gets a second
        // chance by key.
        let (equal, mut difference) =
            compare_batches(mirror_side, source_side, index, both.clone(), on_offset)?;
        let by_key = difference.is_some() && is_compacted && end <= source.end;
        if by_key {
            (end, difference) = compare_keys(mirror_side, source_side, index, both.clone())?;
        }

        // An active mirror must not start after its source, or end before the source starts.
        if promoted_at.is_none() && (mirror.start > source.start || mirror.end < source.start) {
            difference = Some(source.start.min(mirror.start));
        }

        let is_incomplete = is_disconnected && source.end > both.end;
        if difference.is_some() || is_incomplete {
            differing += 1;
        }

        let outcome = match difference {
            Some(offset) => format!("differs at offset {offset}"),
            None if is_incomplete => format!("lacks the source's offsets from {}", both.end),
            None if by_key => "equal by key".to_owned(),
            None => "equal".to_owned(),
        };
        rows.push(vec![
            json!(topic.topic),
            json!(index),
            json!(both.start),
            json!(end),
            json!(equal),
            json!((source.end - end).max(0)),
            json!(outcome),
        ]);
    }

    ensure!(
        copied == at_source,
        "the source has {}, but the mirror has {copied}",
        counted(at_source, "partition")
    );
    ensure!(
        differing == 0,
        "it differs in {}",
        counted(differing, "partition")
    );
    Ok(())
}

/// Returns the number of leading batches that are equal, and the offset of the first batch that
/// differs. Calls `on_offset` before each batch.
fn compare_batches(
    mirror_side: &mut Side,
    source_side: &mut Side,
    index: i32,
    mut left: Range<i64>,
    on_offset: impl Fn(i64),
) -> anyhow::Result<(u64, Option<i64>)> {
    let mut mirror_data = VecDeque::new();
    let mut source_data = VecDeque::new();
    let mut equal = 0;
    while !left.is_empty() {
        on_offset(left.start);
        if mirror_data.is_empty() {
            mirror_data = mirror_side.batches(index, left.start)?;
        }
        if source_data.is_empty() {
            source_data = source_side.batches(index, left.start)?;
        }

        match (mirror_data.pop_front(), source_data.pop_front()) {
            (Some(copied), Some(other)) if copied == other => {
                left.start = copied.header.next_offset()
            }
            _ => return Ok((equal, Some(left.start))),
        }
        equal += 1;
    }
    Ok((equal, None))
}

/// Compares the last committed record of each key. Returns the offset up to which records were
/// compared, and the lowest offset at which the sides differ.
fn compare_keys(
    mirror_side: &Side,
    source_side: &Side,
    index: i32,
    both: Range<i64>,
) -> anyhow::Result<(i64, Option<i64>)> {
    let (mirror_data, mirror_end) = mirror_side.keys(index, both.start)?;
    let (source_data, source_end) = source_side.keys(index, both.start)?;
    let end = both.end.min(mirror_end).min(source_end);

    let differs_at = |key: &Vec<u8>| {
        let in_mirror = mirror_data.get(key);
        let in_source = source_data.get(key);

        // Skip a key whose last record is beyond the compared range, because that record may have
        // superseded the record that was copied.
        let is_newer = |last: &LastRecord| last.offset >= end;
        if in_mirror.is_some_and(is_newer) || in_source.is_some_and(is_newer) {
            return None;
        }

        // A tombstone equals an absent key, because one side may already have removed the
        // tombstone.
        let in_mirror = in_mirror.filter(|last| last.hash.is_some());
        let in_source = in_source.filter(|last| last.hash.is_some());
        if in_mirror == in_source {
            return None;
        }
        in_mirror.or(in_source).map(|last| last.offset)
    };

    // Detect a transaction that has ended in the source cluster but is still open in the mirror.
    // The mirror's last stable offset then stays below the source's, although the mirror has all
    // records up to the source's.
    let hangs_at = (mirror_end < source_end && source_end <= both.end).then_some(mirror_end);

    let keys = mirror_data.keys().chain(source_data.keys());
    let first_difference = keys.filter_map(differs_at).chain(hangs_at).min();
    Ok((end, first_difference))
}

impl Side {
    fn open(target: &Target, topic: &str) -> anyhow::Result<Self> {
        let config = Config {
            reads_uncommitted: true,
            ..target.config()?
        };
        let client = block_on(Client::connect(Thread::default(), config.clone()))?;
        Ok(Self {
            topic: topic.into(),
            config,
            client,
        })
    }

    fn is_mirror(&mut self) -> anyhow::Result<bool> {
        let configs = block_on(self.client.configs(&self.topic))?;
        Ok(configs.iter().any(|config| config.name == SOURCE_CONFIG))
    }

    fn offsets(&mut self, index: i32) -> anyhow::Result<Range<i64>> {
        let mut at = |when| {
            block_on(
                self.client
                    .offsets_or_end(&[(Arc::clone(&self.topic), index, when)]),
            )
        };
        Ok(at(OffsetQuery::Earliest)?[0]..at(OffsetQuery::Latest)?[0])
    }

    /// Fetches batch headers starting at `offset`, each with its recomputed checksum.
    fn batches(&mut self, index: i32, offset: i64) -> anyhow::Result<VecDeque<BatchSummary>> {
        let bytes = block_on(self.client.batches(&self.topic, index, offset))?;
        let found = batches(&bytes)
            .flatten()
            .filter(|batch| batch.header.next_offset() > offset);
        Ok(found
            .map(|batch| BatchSummary {
                header: batch.header,
                crc: computed_crc(&bytes[batch.range]),
            })
            .collect())
    }

    /// Reads the committed records starting at `from`. Returns the last record of each key, and the
    /// last stable offset.
    fn keys(&self, index: i32, from: i64) -> anyhow::Result<(Keys, i64)> {
        let config = Config {
            reads_uncommitted: false,
            ..self.config.clone()
        };
        let mut consumer = Consumer::new(block_on(Client::connect(Thread::default(), config))?);
        let end = block_on(consumer.client().offsets_or_end(&[(
            Arc::clone(&self.topic),
            index,
            OffsetQuery::Latest,
        )]))?[0];

        consumer.assign(&self.topic, index, from);
        let mut keys = Keys::new();
        while consumer.positions().values().any(|at| *at < end) {
            for fetched in block_on(consumer.poll(Duration::from_millis(500)))? {
                for record in &fetched.records {
                    if let Some(key) = &record.key {
                        let last = LastRecord {
                            offset: record.offset,
                            hash: hash_of(record),
                        };
                        keys.insert(key.to_vec(), last);
                    }
                }
            }
        }
        Ok((keys, end))
    }
}

/// Hashes a record's timestamp, value and headers. Returns `None` for a tombstone.
fn hash_of(record: &Record) -> Option<u64> {
    let mut hasher = DefaultHasher::new();
    (record.timestamp, record.value.as_ref()?).hash(&mut hasher);
    for header in &record.headers {
        (&header.key, &header.value).hash(&mut hasher);
    }
    Some(hasher.finish())
}
