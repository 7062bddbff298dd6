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
use tailwater_client::{
    Client, Config, Consumer, OffsetLookup, OffsetQuery, Record, Thread, block_on,
};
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

/// The properties of a topic that decide what counts as a difference.
#[derive(Clone, Copy)]
struct ComparisonRules {
    is_compacted: bool,
    /// Whether the source's records after the handover count as missing from the mirror. They do if
    /// the mirror is promoted and the source is still an ordinary topic. After a switchover that
    /// reversed the link, the source mirrors this cluster, so its later records are copies from
    /// here.
    source_tail_counts_as_missing: bool,
}

/// The result of comparing one partition.
struct PartitionComparison {
    compared: Range<i64>,
    /// The number of leading batches that are equal.
    equal_batches: u64,
    /// The number of offsets at the source beyond `compared`.
    lag: i64,
    outcome: Outcome,
}

#[derive(Clone, Copy)]
enum Outcome {
    Equal,
    /// The batches differ, but each key has the same last record.
    EqualByKey,
    DiffersAt(i64),
    /// The source has records from this offset on that will never be mirrored.
    MissingFrom(i64),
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
            let source_name = status.prefixes.source_name(&topic.topic);
            let mut source_side = Side::open(&self.source.target(&status), &source_name)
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
    let source_partitions = block_on(source_side.client.topic(&source_side.topic))?
        .partitions
        .len() as i32;
    let mirror_partitions = match topic.state {
        TopicState::Promoted => topic.handovers.len() as i32,
        _ => topic.partitions.len() as i32,
    };
    let rules = ComparisonRules {
        is_compacted,
        source_tail_counts_as_missing: topic.state == TopicState::Promoted
            && !source_side.is_mirror()?,
    };

    let progress = Progress::steps(
        "comparing",
        (f64::from(mirror_partitions) * STEPS_PER_PARTITION) as u64,
    );
    let mut differing_partitions = 0;
    for index in 0..mirror_partitions.min(source_partitions) {
        let comparison =
            compare_partition(topic, index, rules, mirror_side, source_side, &progress)?;
        if !matches!(comparison.outcome, Outcome::Equal | Outcome::EqualByKey) {
            differing_partitions += 1;
        }

        let status = match comparison.outcome {
            Outcome::Equal => "equal".to_owned(),
            Outcome::EqualByKey => "equal by key".to_owned(),
            Outcome::DiffersAt(offset) => format!("differs at offset {offset}"),
            Outcome::MissingFrom(offset) => format!("lacks the source's offsets from {offset}"),
        };
        rows.push(vec![
            json!(topic.topic),
            json!(index),
            json!(comparison.compared.start),
            json!(comparison.compared.end),
            json!(comparison.equal_batches),
            json!(comparison.lag),
            json!(status),
        ]);
    }

    ensure!(
        mirror_partitions == source_partitions,
        "the source has {}, but the mirror has {mirror_partitions}",
        counted(source_partitions, "partition")
    );
    ensure!(
        differing_partitions == 0,
        "it differs in {}",
        counted(differing_partitions, "partition")
    );
    Ok(())
}

/// Compares one partition of a mirror with the same partition of its source.
fn compare_partition(
    topic: &TopicStatus,
    index: i32,
    rules: ComparisonRules,
    mirror_side: &mut Side,
    source_side: &mut Side,
    progress: &Progress,
) -> anyhow::Result<PartitionComparison> {
    // Find the mirrored offsets that neither side has deleted. After a promotion, the mirrored
    // offsets end at the handover.
    let mirror_log = mirror_side.offsets(index)?;
    let source_log = source_side.offsets(index)?;
    let handover_offset = topic
        .handovers
        .get(index as usize)
        .map(|handover| handover.offset);
    let mirrored_end = handover_offset.unwrap_or(mirror_log.end);
    let mirrored = mirror_log.start.max(source_log.start).min(mirrored_end)..mirrored_end;

    progress.set_status(&format!("{}-{index}", topic.topic));
    let on_offset = |offset: i64| {
        let fraction =
            offset.abs_diff(mirrored.start) as f64 / mirrored.end.abs_diff(mirrored.start) as f64;
        progress.set_position(((f64::from(index) + fraction) * STEPS_PER_PARTITION) as u64);
    };
    let BatchComparison {
        equal_batches,
        mut first_difference,
    } = compare_batches(mirror_side, source_side, index, mirrored.clone(), on_offset)?;

    // Compaction rewrites batches, so compare a compacted topic again by key. Compaction does not
    // lower a log's end offset, so it cannot explain a mirror that extends past its source.
    let extends_past_source = mirrored.end > source_log.end;
    let compares_keys = first_difference.is_some() && rules.is_compacted && !extends_past_source;
    let mut compared_end = mirrored.end;
    if compares_keys {
        KeyComparison {
            compared_end,
            first_difference,
        } = compare_keys(mirror_side, source_side, index, mirrored.clone())?;
    }

    // A mirror that is not promoted must not start after its source, or end before the source
    // starts.
    if handover_offset.is_none()
        && (mirror_log.start > source_log.start || mirror_log.end < source_log.start)
    {
        first_difference = Some(source_log.start.min(mirror_log.start));
    }

    let lacks_source_tail = rules.source_tail_counts_as_missing && source_log.end > mirrored.end;
    let outcome = match first_difference {
        Some(offset) => Outcome::DiffersAt(offset),
        None if lacks_source_tail => Outcome::MissingFrom(mirrored.end),
        None if compares_keys => Outcome::EqualByKey,
        None => Outcome::Equal,
    };
    Ok(PartitionComparison {
        compared: mirrored.start..compared_end,
        equal_batches,
        lag: tailwater_client::Lag::new(compared_end, source_log.start..source_log.end).offsets(),
        outcome,
    })
}

/// The result of comparing a partition batch by batch.
struct BatchComparison {
    /// The number of leading batches that are equal.
    equal_batches: u64,
    /// The offset of the first batch that differs.
    first_difference: Option<i64>,
}

/// Compares the batches in `remaining`, up to the first difference. Calls `on_offset` before each
/// batch.
fn compare_batches(
    mirror_side: &mut Side,
    source_side: &mut Side,
    index: i32,
    mut remaining: Range<i64>,
    on_offset: impl Fn(i64),
) -> anyhow::Result<BatchComparison> {
    let mut mirror_batches = VecDeque::new();
    let mut source_batches = VecDeque::new();
    let mut equal_batches = 0;
    while !remaining.is_empty() {
        on_offset(remaining.start);
        if mirror_batches.is_empty() {
            mirror_batches = mirror_side.batches(index, remaining.start)?;
        }
        if source_batches.is_empty() {
            source_batches = source_side.batches(index, remaining.start)?;
        }

        match (mirror_batches.pop_front(), source_batches.pop_front()) {
            (Some(copy), Some(original)) if copy == original => {
                remaining.start = copy.header.next_offset()
            }
            _ => {
                return Ok(BatchComparison {
                    equal_batches,
                    first_difference: Some(remaining.start),
                });
            }
        }
        equal_batches += 1;
    }
    Ok(BatchComparison {
        equal_batches,
        first_difference: None,
    })
}

/// The result of comparing a partition key by key.
struct KeyComparison {
    /// The offset up to which records were compared.
    compared_end: i64,
    /// The lowest offset at which the sides differ.
    first_difference: Option<i64>,
}

/// The committed contents of a compacted partition.
struct KeySnapshot {
    keys: Keys,
    /// The last stable offset.
    lso: i64,
}

/// Compares the last committed record of each key.
fn compare_keys(
    mirror_side: &Side,
    source_side: &Side,
    index: i32,
    mirrored: Range<i64>,
) -> anyhow::Result<KeyComparison> {
    let mirror = mirror_side.keys(index, mirrored.start)?;
    let source = source_side.keys(index, mirrored.start)?;
    let compared_end = mirrored.end.min(mirror.lso).min(source.lso);

    let differs_at = |key: &Vec<u8>| {
        let in_mirror = mirror.keys.get(key);
        let in_source = source.keys.get(key);

        // Skip a key whose last record is beyond the compared range, because that record may have
        // superseded the record that was copied.
        let is_newer = |last: &LastRecord| last.offset >= compared_end;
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
    // The mirror's last stable offset (LSO) then stays below the source's LSO, although the mirror
    // has all records up to the source's LSO.
    let hangs_at = (mirror.lso < source.lso && source.lso <= mirrored.end).then_some(mirror.lso);

    let keys = mirror.keys.keys().chain(source.keys.keys());
    let first_difference = keys.filter_map(differs_at).chain(hangs_at).min();
    Ok(KeyComparison {
        compared_end,
        first_difference,
    })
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
            block_on(self.client.offsets_or_end(&[OffsetLookup::new(
                Arc::clone(&self.topic),
                index,
                when,
            )]))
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
    fn keys(&self, index: i32, from: i64) -> anyhow::Result<KeySnapshot> {
        let config = Config {
            reads_uncommitted: false,
            ..self.config.clone()
        };
        let mut consumer = Consumer::new(block_on(Client::connect(Thread::default(), config))?);
        let end = block_on(consumer.client().offsets_or_end(&[OffsetLookup::new(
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
        Ok(KeySnapshot { keys, lso: end })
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
