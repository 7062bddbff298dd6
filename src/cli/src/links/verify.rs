//! `links verify`: checks that the topics copied from another cluster equal their originals. The
//! command reads both, and compares every batch by header and recomputed checksum.
//!
//! - A *link* copies topics from the other cluster, its *source*.
//! - A *mirror* is the read-only copy of one topic.
//! - A *handover* is the offset at which a partition's mirroring ended.
//! - A *promoted* mirror has been made writable. It is compared only up to its handovers.
//!
//! Many partitions are compared at once, so that they share their requests to both clusters.
//!
//! The two clusters compact independently. If the batches of a compacted topic differ, the last
//! committed record of each key is compared instead. That comparison keeps all keys of one
//! partition in memory.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use clap::Args;
use serde_json::json;
use tailwater_client::{
    Client, Config, Consumer, Error, OffsetLookup, OffsetQuery, Record, Thread, TopicPartition,
    block_on,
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

/// The most topics that are compared together.
const TOPICS_PER_STEP: usize = 1_000;
/// The most partitions whose batches are read together, and held in memory.
const PARTITIONS_PER_FETCH: usize = 256;

/// A connection to one side of the comparison: the destination or the source cluster.
struct Side {
    config: Config,
    client: BlockingClient,
}

/// The connections to both sides.
struct Sides {
    mirror: Side,
    source: Side,
}

/// A topic to compare.
struct TopicPair<'a> {
    mirror: &'a TopicStatus,
    source_name: Arc<str>,
}

/// What the comparison of one topic has found.
struct TopicComparison {
    rows: Vec<Row>,
    /// An error unless all partitions are equal.
    verdict: anyhow::Result<()>,
}

/// A partition on one side.
struct Log {
    partition: TopicPartition,
    /// The offsets that the partition has.
    offsets: Range<i64>,
    /// The batches that have been fetched but not compared.
    batches: VecDeque<BatchSummary>,
}

/// A mirror partition and its source, and how far their batches have been compared.
struct LogPair {
    mirror: Log,
    source: Log,
    handover_offset: Option<i64>,
    /// The mirrored offsets that neither side has deleted.
    mirrored: Range<i64>,
    /// The offset up to which the batches are equal.
    position: i64,
    /// The number of batches below `position`.
    equal_batches: u64,
    /// Whether the batches at `position` differ.
    differs: bool,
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
        let topics = self.selection.of(&status)?;
        let mut sides = Sides {
            mirror: Side::open(&self.args.cluster_args.target)?,
            source: Side::open(&self.source.target(&status)).context(SourceUnreachable)?,
        };

        let mut pairs = Vec::new();
        for mirror in &topics {
            if mirror.state == TopicState::Rejected {
                notice!("{}: it is not mirrored", mirror.topic);
                failed.push(mirror.topic.clone());
            } else {
                let source_name = Arc::from(status.prefixes.source_name(&mirror.topic));
                pairs.push(TopicPair {
                    mirror,
                    source_name,
                });
            }
        }

        let mut rows = Vec::new();
        let mut cleared = Vec::new();
        for pairs in pairs.chunks(TOPICS_PER_STEP) {
            let comparisons = compare_apart_on_error(pairs, &mut sides)?;
            for (pair, comparison) in pairs.iter().zip(comparisons) {
                rows.extend(comparison.rows);
                if let Err(error) = comparison.verdict {
                    notice!("{}: {error:#}", pair.mirror.topic);
                    failed.push(pair.mirror.topic.clone());
                } else if self.clear_warnings && pair.mirror.note.is_some() {
                    cleared.push(pair.mirror.precondition());
                }
            }
        }
        if !cleared.is_empty() {
            link.perform(&LinkAction::ClearWarningsIf(cleared))?;
        }
        Ok(rows)
    }
}

/// Compares `topics` together. If a request fails, compares them in two halves, so that the error
/// ends up with the topic that causes it. Fails if a cluster cannot be reached at all.
fn compare_apart_on_error(
    topics: &[TopicPair<'_>],
    sides: &mut Sides,
) -> anyhow::Result<Vec<TopicComparison>> {
    let error = match compare_topics(topics, sides) {
        Ok(comparisons) => return Ok(comparisons),
        Err(error) => error,
    };
    if topics.len() == 1 {
        return Ok(vec![TopicComparison {
            rows: Vec::new(),
            verdict: Err(error),
        }]);
    }
    block_on(sides.mirror.client.describe_brokers())?;
    block_on(sides.source.client.describe_brokers()).context(SourceUnreachable)?;

    let (first, second) = topics.split_at(topics.len() / 2);
    let mut comparisons = compare_apart_on_error(first, sides)?;
    comparisons.extend(compare_apart_on_error(second, sides)?);
    Ok(comparisons)
}

/// Returns the comparison of each of `topics`, in order.
fn compare_topics(
    topics: &[TopicPair<'_>],
    sides: &mut Sides,
) -> anyhow::Result<Vec<TopicComparison>> {
    let rules = read_rules(topics, sides)?;

    // List the partitions that both sides have.
    let source_names = Vec::from_iter(topics.iter().map(|topic| &*topic.source_name));
    let source_cluster = block_on(sides.source.client.describe(Some(&source_names)))?;
    let mut source_counts = Vec::new();
    let mut mirror_partitions = Vec::new();
    let mut source_partitions = Vec::new();
    let mut handover_offsets = Vec::new();
    for topic in topics {
        let name = &topic.source_name;
        let at_source = source_cluster.topics.get(name);
        let at_source = at_source.with_context(|| format!("the source has no topic {name}"))?;
        Error::check(at_source.error, None, || {
            format!("the source's topic {name}")
        })?;

        let source_count = at_source.partitions.len();
        source_counts.push(source_count);
        for index in 0..source_count.min(partition_count(topic.mirror)) {
            let handover = topic.mirror.handovers.get(index);
            handover_offsets.push(handover.map(|handover| handover.offset));
            mirror_partitions.push(TopicPartition::new(&*topic.mirror.topic, index as i32));
            source_partitions.push(TopicPartition::new(Arc::clone(name), index as i32));
        }
    }

    let mirror_logs = sides.mirror.logs(mirror_partitions)?;
    let source_logs = sides.source.logs(source_partitions)?;
    let logs = mirror_logs.into_iter().zip(source_logs);
    let mut logs = Vec::from_iter(
        logs.zip(handover_offsets)
            .map(|((mirror, source), handover)| LogPair::new(mirror, source, handover)),
    );
    compare_batches(&mut logs, sides)?;

    let mut remaining = logs.as_slice();
    let mut comparisons = Vec::new();
    for ((topic, rules), source_count) in topics.iter().zip(rules).zip(source_counts) {
        let mirror_count = partition_count(topic.mirror);
        let (own_logs, later_logs) = remaining.split_at(source_count.min(mirror_count));
        remaining = later_logs;

        let mut rows = Vec::new();
        let mut verdict = judge_topic(own_logs, rules, sides, &mut rows);
        if mirror_count != source_count {
            let count = counted(source_count, "partition");
            verdict = Err(anyhow!(
                "the source has {count}, but the mirror has {mirror_count}"
            ));
        }
        comparisons.push(TopicComparison { rows, verdict });
    }
    Ok(comparisons)
}

/// Returns the number of partitions that are or were mirrored.
fn partition_count(mirror: &TopicStatus) -> usize {
    match mirror.state {
        TopicState::Promoted => mirror.handovers.len(),
        _ => mirror.partitions.len(),
    }
}

/// Returns the rules for each of `topics`, in order.
fn read_rules(topics: &[TopicPair<'_>], sides: &mut Sides) -> anyhow::Result<Vec<ComparisonRules>> {
    let names = Vec::from_iter(topics.iter().map(|topic| &*topic.mirror.topic));
    let mirror_client = &mut sides.mirror.client;
    let policies = block_on(mirror_client.topic_config_values(&names, "cleanup.policy"))?;

    let promoted = topics
        .iter()
        .filter(|topic| topic.mirror.state == TopicState::Promoted);
    let promoted = Vec::from_iter(promoted.map(|topic| &*topic.source_name));
    let mut source_configs = BTreeMap::new();
    if !promoted.is_empty() {
        source_configs = block_on(sides.source.client.configs_of(&promoted))?;
    }

    let mut rules = Vec::new();
    for topic in topics {
        let policy = policies.get(&topic.mirror.topic);
        let configs = source_configs.remove(&*topic.source_name).transpose()?;
        let is_source_mirror = configs
            .iter()
            .flatten()
            .any(|config| config.name == SOURCE_CONFIG);
        rules.push(ComparisonRules {
            is_compacted: policy.is_some_and(|policy| policy.contains("compact")),
            source_tail_counts_as_missing: topic.mirror.state == TopicState::Promoted
                && !is_source_mirror,
        });
    }
    Ok(rules)
}

/// Adds a row for each partition of one topic. Fails unless all partitions are equal.
fn judge_topic(
    logs: &[LogPair],
    rules: ComparisonRules,
    sides: &Sides,
    rows: &mut Vec<Row>,
) -> anyhow::Result<()> {
    let mut differing_partitions = 0;
    for pair in logs {
        let comparison = judge_partition(pair, rules, sides)?;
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
            json!(*pair.mirror.partition.topic),
            json!(pair.mirror.partition.partition),
            json!(comparison.compared.start),
            json!(comparison.compared.end),
            json!(comparison.equal_batches),
            json!(comparison.lag),
            json!(status),
        ]);
    }

    ensure!(
        differing_partitions == 0,
        "it differs in {}",
        counted(differing_partitions, "partition")
    );
    Ok(())
}

/// Returns the result for a partition whose batches have been compared.
fn judge_partition(
    pair: &LogPair,
    rules: ComparisonRules,
    sides: &Sides,
) -> anyhow::Result<PartitionComparison> {
    let mirror_log = &pair.mirror.offsets;
    let source_log = &pair.source.offsets;
    let mirrored = &pair.mirrored;
    let mut first_difference = pair.differs.then_some(pair.position);

    // Compaction rewrites batches, so compare a compacted topic again by key. Compaction does not
    // lower a log's end offset, so it cannot explain a mirror that extends past its source.
    let extends_past_source = mirrored.end > source_log.end;
    let compares_keys = first_difference.is_some() && rules.is_compacted && !extends_past_source;
    let mut compared_end = mirrored.end;
    if compares_keys {
        KeyComparison {
            compared_end,
            first_difference,
        } = compare_keys(pair, sides)?;
    }

    // A mirror that is not promoted must not start after its source, or end before the source
    // starts.
    if pair.handover_offset.is_none()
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
        equal_batches: pair.equal_batches,
        lag: tailwater_client::Lag::new(compared_end, source_log.clone()).offsets(),
        outcome,
    })
}

/// Compares the batches of each partition, up to its first difference.
fn compare_batches(logs: &mut [LogPair], sides: &mut Sides) -> anyhow::Result<()> {
    let total = logs.len();
    let progress = Progress::steps("comparing", (total as f64 * STEPS_PER_PARTITION) as u64);
    let mut waiting = logs.iter_mut().filter(|pair| !pair.is_done());
    let mut active = Vec::<&mut LogPair>::new();
    let mut finished = 0;
    loop {
        active.extend(waiting.by_ref().take(PARTITIONS_PER_FETCH - active.len()));
        let Some(first) = active.first() else {
            return Ok(());
        };
        progress.set_status(&first.mirror.partition.to_string());

        let mirror_logs = active
            .iter_mut()
            .map(|pair| (&mut pair.mirror, pair.position));
        let mirrors_ended = sides.mirror.fetch_batches(mirror_logs)?;
        let source_logs = active
            .iter_mut()
            .map(|pair| (&mut pair.source, pair.position));
        let sources_ended = sides.source.fetch_batches(source_logs)?;
        for pair in &mut active {
            // Both sides have the offset at `position`, so a missing batch is a difference.
            pair.differs = mirrors_ended.contains(&pair.mirror.partition)
                || sources_ended.contains(&pair.source.partition);
            pair.compare_fetched();
        }

        finished += active.extract_if(.., |pair| pair.is_done()).count();
        let fractions: f64 = active.iter().map(|pair| pair.fraction_done()).sum();
        progress.set_position(((finished as f64 + fractions) * STEPS_PER_PARTITION) as u64);
    }
}

impl LogPair {
    fn new(mirror: Log, source: Log, handover_offset: Option<i64>) -> Self {
        // After a promotion, the mirrored offsets end at the handover.
        let end = handover_offset.unwrap_or(mirror.offsets.end);
        let start = mirror.offsets.start.max(source.offsets.start).min(end);
        Self {
            mirror,
            source,
            handover_offset,
            mirrored: start..end,
            position: start,
            equal_batches: 0,
            differs: false,
        }
    }

    fn is_done(&self) -> bool {
        self.differs || self.position >= self.mirrored.end
    }

    fn fraction_done(&self) -> f64 {
        let Range { start, end } = self.mirrored;
        self.position.abs_diff(start) as f64 / end.abs_diff(start) as f64
    }

    /// Compares batches until one side has to fetch more.
    fn compare_fetched(&mut self) {
        while !self.is_done()
            && let Some(copy) = self.mirror.batches.front()
            && let Some(original) = self.source.batches.front()
        {
            self.differs = copy != original;
            if !self.differs {
                self.position = copy.header.next_offset();
                self.equal_batches += 1;
                self.mirror.batches.pop_front();
                self.source.batches.pop_front();
            }
        }
        if self.is_done() {
            self.mirror.batches = VecDeque::new();
            self.source.batches = VecDeque::new();
        }
    }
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
fn compare_keys(pair: &LogPair, sides: &Sides) -> anyhow::Result<KeyComparison> {
    let mirrored = &pair.mirrored;
    let mirror = sides.mirror.keys(&pair.mirror.partition, mirrored.start)?;
    let source = sides.source.keys(&pair.source.partition, mirrored.start)?;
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
    fn open(target: &Target) -> anyhow::Result<Self> {
        let config = Config {
            reads_uncommitted: true,
            ..target.config()?
        };
        let client = block_on(Client::connect(Thread::default(), config.clone()))?;
        Ok(Self { config, client })
    }

    /// Looks up the offsets of `partitions`.
    fn logs(&mut self, partitions: Vec<TopicPartition>) -> anyhow::Result<Vec<Log>> {
        let mut offsets_at = |query| {
            let lookup = |partition: &TopicPartition| {
                OffsetLookup::new(Arc::clone(&partition.topic), partition.partition, query)
            };
            let lookups = Vec::from_iter(partitions.iter().map(lookup));
            block_on(self.client.offsets_or_end(&lookups))
        };
        let starts = offsets_at(OffsetQuery::Earliest)?;
        let ends = offsets_at(OffsetQuery::Latest)?;

        let logs = partitions.into_iter().zip(starts).zip(ends);
        let logs = logs.map(|((partition, start), end)| Log {
            partition,
            offsets: start..end,
            batches: VecDeque::new(),
        });
        Ok(logs.collect())
    }

    /// Fetches batch headers, with their recomputed checksums, for the `logs` that have none left.
    /// Each log comes with its next offset. Returns the partitions that have no batch there.
    fn fetch_batches<'a>(
        &mut self,
        logs: impl Iterator<Item = (&'a mut Log, i64)>,
    ) -> anyhow::Result<BTreeSet<TopicPartition>> {
        let logs = Vec::from_iter(logs.filter(|(log, _)| log.batches.is_empty()));
        let offsets = logs.iter().map(|(log, at)| (log.partition.clone(), *at));
        let mut fetched = block_on(self.client.batches_of(&offsets.collect()))?;

        let mut ended = BTreeSet::new();
        for (log, offset) in logs {
            // A partition for which the response had no room is fetched again.
            let Some(bytes) = fetched.remove(&log.partition).transpose()? else {
                continue;
            };
            let found = batches(&bytes)
                .flatten()
                .filter(|batch| batch.header.next_offset() > offset);
            log.batches.extend(found.map(|batch| BatchSummary {
                header: batch.header,
                crc: computed_crc(&bytes[batch.range]),
            }));
            if log.batches.is_empty() {
                ended.insert(log.partition.clone());
            }
        }
        Ok(ended)
    }

    /// Reads the committed records starting at `from`. Returns the last record of each key, and the
    /// last stable offset.
    fn keys(&self, partition: &TopicPartition, from: i64) -> anyhow::Result<KeySnapshot> {
        let index = partition.partition;
        let config = Config {
            reads_uncommitted: false,
            ..self.config.clone()
        };
        let mut consumer = Consumer::new(block_on(Client::connect(Thread::default(), config))?);
        let end = block_on(consumer.client().offsets_or_end(&[OffsetLookup::new(
            Arc::clone(&partition.topic),
            index,
            OffsetQuery::Latest,
        )]))?[0];

        consumer.assign(&partition.topic, index, from);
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
