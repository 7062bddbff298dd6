//! Resolves offset ranges and reads each partition within its range, for `consume`, `topics export`
//! and `topics trim`.
//!
//! [`RangeReader::begin`] records each partition's log start and end offset.
//! [`RangeReader::limit_to`] turns a range such as `-5` (the last five records) or `@-1h:end` (the
//! last hour) into a start and a *stop offset* per partition. The caller then polls until
//! [`RangeReader::is_done`]. Records that arrive after `begin` are beyond the stop offsets. They
//! are read only if the reader *follows* the topic, as with `consume --follow`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{
    Consumer, Fetched, OffsetLookup, OffsetQuery, OffsetReset, Thread, TopicPartition, block_on,
};
use tailwater_settings::client::BlockingClient;
use tailwater_terminal::{Usage, counted, notice};

use crate::offsets::{OffsetSpec, Range};
use crate::transactions;

/// Maximum wait of one fetch.
pub(crate) const WAIT: Duration = Duration::from_millis(500);

/// Tells the user that reading continues at another offset.
pub(crate) fn report_reset(reset: &OffsetReset) {
    let TopicPartition {
        topic,
        partition: index,
    } = &reset.partition;
    let from = reset.from;
    let to = reset.to;
    if from < to {
        notice!(
            "{topic}-{index}: skipped offsets {from} to {}, which have been deleted; the log now \
             starts at {to}",
            to - 1
        )
    } else {
        notice!(
            "{topic}-{index}: offset {from} is past the end of the log, which was truncated or \
             recreated; continuing at {to}"
        )
    }
}

/// An [`OffsetSpec`] resolved in one partition.
pub(crate) struct ResolvedOffset {
    pub(crate) partition: i32,
    pub(crate) log_start_offset: i64,
    /// The resolved offset, clamped to the partition's log.
    pub(crate) offset: i64,
}

/// The offsets of a partition when the reader was created.
#[derive(Clone, Copy)]
struct Bounds {
    /// The log start offset.
    first: i64,
    /// The offset after the last readable record.
    end: i64,
}

/// A consumer that reads the partitions of some topics up to their stop offsets.
pub(crate) struct RangeReader {
    consumer: Consumer<Thread>,
    bounds: BTreeMap<TopicPartition, Bounds>,
    /// The partitions in which an open transaction hid records when the reader was created.
    blocked: Vec<TopicPartition>,
    /// The exclusive offset at which reading stops in each partition.
    stops: BTreeMap<TopicPartition, i64>,
    /// Whether reading continues past the stop offsets.
    follows: bool,
    /// Number of records still to skip in each partition.
    skips: BTreeMap<TopicPartition, u64>,
}

/// Returns the `requested` partitions of a topic, or all of them if `requested` is empty. Fails if
/// the topic or one of the partitions does not exist.
pub(crate) fn select_partitions(
    client: &mut BlockingClient,
    topic: &str,
    requested: &[i32],
) -> anyhow::Result<Vec<TopicPartition>> {
    let known = block_on(client.topic(topic))?;
    let mut indexes = requested.to_vec();
    if requested.is_empty() {
        indexes.extend(known.partitions.iter().map(|partition| partition.index));
    }

    let mut selected = Vec::new();
    for index in indexes {
        if known.partition(index).is_none() {
            let partitions = counted(known.partitions.len(), "partition");
            let text = format!("partition {index} does not exist: topic {topic} has {partitions}");
            return Err(Usage(text).into());
        }
        selected.push(TopicPartition::new(Arc::clone(&known.name), index));
    }
    Ok(selected)
}

/// Looks up the offset at `when` in each partition, with one request per leader.
fn look_up<'a>(
    client: &mut BlockingClient,
    partitions: impl IntoIterator<Item = &'a TopicPartition>,
    when: OffsetQuery,
) -> anyhow::Result<Vec<Option<i64>>> {
    let partitions = partitions.into_iter();
    let lookups: Vec<_> = partitions
        .map(|name| OffsetLookup::new(Arc::clone(&name.topic), name.partition, when))
        .collect();
    Ok(block_on(client.offsets(&lookups))?)
}

impl RangeReader {
    /// The value of `requested` that selects all partitions.
    pub(crate) const ALL_PARTITIONS: &[i32] = &[];

    /// Looks up the offsets of the `requested` partitions of each topic, or of all partitions if
    /// `requested` is empty.
    pub(crate) fn begin(
        client: BlockingClient,
        topics: &[&str],
        requested: &[i32],
        follows: bool,
    ) -> anyhow::Result<Self> {
        Self::with_end(client, topics, requested, follows, OffsetQuery::Latest)
    }

    /// Like [`Self::begin`], for following topics from their start. This does not look up the end
    /// offsets, because a node without a quorum does not report them. The log start offsets stand
    /// in for them.
    pub(crate) fn begin_unbounded(
        client: BlockingClient,
        topics: &[&str],
        requested: &[i32],
    ) -> anyhow::Result<Self> {
        Self::with_end(client, topics, requested, true, OffsetQuery::Earliest)
    }

    fn with_end(
        mut client: BlockingClient,
        topics: &[&str],
        requested: &[i32],
        follows: bool,
        end: OffsetQuery,
    ) -> anyhow::Result<Self> {
        // Fill the client's cache with one request, instead of one request per topic.
        block_on(client.describe(Some(topics)))?;
        let mut partitions = BTreeSet::new();
        for topic in topics {
            partitions.extend(select_partitions(&mut client, topic, requested)?);
        }

        let first = look_up(&mut client, &partitions, OffsetQuery::Earliest)?;
        // Look up the high watermarks before the end offsets. In this order, an end offset can be
        // below its high watermark only because a transaction is open.
        let high_watermarks = match end {
            OffsetQuery::Latest => look_up(&mut client, &partitions, OffsetQuery::HighWatermark)?,
            _ => Vec::new(),
        };
        let ends = look_up(&mut client, &partitions, end)?;

        let mut blocked = Vec::new();
        for ((partition, end), high_watermark) in partitions.iter().zip(&ends).zip(&high_watermarks)
        {
            if end < high_watermark {
                blocked.push(partition.clone());
            }
        }

        let mut bounds = BTreeMap::new();
        let mut stops = BTreeMap::new();
        for ((partition, first), end) in partitions.into_iter().zip(first).zip(ends) {
            let first = first.unwrap_or(0);
            let end = end.unwrap_or(0);
            stops.insert(partition.clone(), end);
            bounds.insert(partition, Bounds { first, end });
        }

        Ok(Self {
            consumer: Consumer::new(client),
            bounds,
            blocked,
            stops,
            follows,
            skips: BTreeMap::new(),
        })
    }

    /// Continues at the log start, instead of failing, when records are deleted before they are
    /// read.
    pub(crate) fn skip_deleted(&mut self) {
        self.consumer.reset = Some(OffsetQuery::Earliest);
    }

    /// Continues reading each partition from its stop offset.
    pub(crate) fn resume_at_end(&mut self) {
        for (name, stop) in &self.stops {
            self.consumer.assign(&name.topic, name.partition, *stop);
        }
    }

    /// Resolves `spec` in each partition.
    pub(crate) fn resolve_offsets(
        &mut self,
        spec: OffsetSpec,
    ) -> anyhow::Result<Vec<ResolvedOffset>> {
        let offsets = self.offsets(spec)?;
        let resolved = self.bounds.iter().map(|(name, bounds)| ResolvedOffset {
            partition: name.partition,
            log_start_offset: bounds.first,
            offset: offsets[name].clamp(bounds.first, bounds.end),
        });
        Ok(resolved.collect())
    }

    /// Restricts each partition to `range`.
    pub(crate) fn limit_to(&mut self, range: Range) -> anyhow::Result<()> {
        if let Some(OffsetSpec::AfterStart(count)) = range.to {
            let text = format!(
                "+{count} is only valid as a start offset; use -n to limit the number of records"
            );
            return Err(Usage(text).into());
        }

        // Resolve all offsets before assigning any partition, because resolving may poll the
        // consumer, which would advance the assigned partitions.
        let starts = self.offsets(range.from)?;
        let stops = self.offsets(range.to.unwrap_or(OffsetSpec::End))?;

        for (name, &Bounds { first, end }) in &self.bounds {
            // `+N` counts records, not offsets, so start at the log start and skip records while
            // reading.
            if let OffsetSpec::AfterStart(count) = range.from {
                self.skips.insert(name.clone(), count);
            }

            let from = starts[name];
            if from > end && matches!(range.from, OffsetSpec::Offset(_)) {
                notice!("{name}: offset {from} is past the end; starting at the end offset, {end}");
            } else if from < first && matches!(range.from, OffsetSpec::Offset(_)) {
                notice!(
                    "{name}: offset {from} has been deleted; starting at the log start offset, \
                     {first}"
                );
            }

            self.stops.insert(name.clone(), stops[name].min(end));
            self.consumer
                .assign(&name.topic, name.partition, from.clamp(first, end));
        }
        Ok(())
    }

    /// Resolves `spec` in every partition. An offset may lie outside of its partition's bounds.
    fn offsets(&mut self, spec: OffsetSpec) -> anyhow::Result<BTreeMap<TopicPartition, i64>> {
        let timed = match spec {
            OffsetSpec::At(ms) => look_up(
                self.consumer.client(),
                self.bounds.keys(),
                OffsetQuery::At(ms),
            )?,
            _ => Vec::new(),
        };

        let mut offsets = BTreeMap::new();
        for (position, (name, bounds)) in self.bounds.clone().into_iter().enumerate() {
            let offset = match spec {
                OffsetSpec::Start | OffsetSpec::AfterStart(_) => bounds.first,
                OffsetSpec::End => bounds.end,
                OffsetSpec::Offset(offset) => offset,
                OffsetSpec::At(_) => timed[position].unwrap_or(bounds.end),
                OffsetSpec::BeforeEnd(count) => self.before_end(&name, count)?,
            };
            offsets.insert(name, offset);
        }
        Ok(offsets)
    }

    /// Returns the offset of the `count`-th record from the end. This needs a scan, because
    /// compaction and transactions leave offsets without visible records.
    fn before_end(&mut self, name: &TopicPartition, count: u64) -> anyhow::Result<i64> {
        let Bounds { first, end } = self.bounds[name];
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        let mut window = i64::try_from(count).unwrap_or(i64::MAX);

        // Scan the last `window` offsets, and keep the offsets of the last `count` records. If the
        // window holds too few records, scan one that is four times as long.
        loop {
            let from = end.saturating_sub(window).max(first);
            let mut found: VecDeque<i64> = VecDeque::new();
            self.consumer.assign(&name.topic, name.partition, from);
            while count > 0 && self.position(name) < end {
                for fetched in self.poll()? {
                    let offsets = fetched.records.iter().map(|record| record.offset);
                    for offset in offsets.filter(|offset| *offset < end) {
                        if found.len() == count {
                            found.pop_front();
                        }
                        found.push_back(offset);
                    }
                }
            }
            self.consumer.drop_partition(&name.topic, name.partition);

            if found.len() == count || from == first {
                return Ok(found.front().copied().unwrap_or(end));
            }
            window = window.saturating_mul(4);
        }
    }

    /// Returns the next offset to fetch, or `i64::MAX` for a partition that is no longer assigned.
    fn position(&self, name: &TopicPartition) -> i64 {
        let position = self.consumer.positions().get(name);
        position.copied().unwrap_or(i64::MAX)
    }

    /// Fetches records, waiting briefly if there are none.
    pub(crate) fn poll(&mut self) -> anyhow::Result<Vec<Fetched>> {
        let fetched = block_on(self.consumer.poll(WAIT))?;
        for reset in self.consumer.resets() {
            let TopicPartition {
                topic,
                partition: index,
            } = &reset.partition;
            // A reset to a higher offset has only skipped deleted records. A reset to a lower
            // offset means that the log was truncated. The stop offset might then never be reached,
            // so fail unless following.
            anyhow::ensure!(
                reset.from < reset.to || self.follows,
                "{topic}-{index} was truncated or recreated while it was being read, and no \
                 longer has offset {}",
                reset.from
            );
            report_reset(reset);
        }
        Ok(fetched)
    }

    /// Drops the records that are still to be skipped.
    pub(crate) fn skip(&mut self, mut fetched: Fetched) -> Fetched {
        let name = TopicPartition::new(Arc::clone(&fetched.topic), fetched.partition);
        if let Some(left) = self.skips.get_mut(&name) {
            let skipped = fetched
                .records
                .len()
                .min(usize::try_from(*left).unwrap_or(usize::MAX));
            fetched.records.drain(..skipped);
            *left -= skipped as u64;
        }
        fetched
    }

    /// Tells the user if reading stops before records that an open transaction hides.
    pub(crate) fn report_open_transactions(&self) {
        let blocked = self.blocked.iter();
        let blocked = blocked.filter(|name| self.stops[*name] == self.bounds[*name].end);
        let stable_offsets = blocked.map(|name| (name.clone(), self.stops[name]));
        transactions::report_hidden_records(&stable_offsets.collect());
    }

    /// Returns the number of offsets that are still to be read.
    pub(crate) fn offsets_left(&self) -> u64 {
        let stops = self.stops.iter();
        let left = stops.map(|(name, stop)| stop.saturating_sub(self.position(name)).max(0));
        left.map(i64::cast_unsigned).fold(0, u64::saturating_add)
    }

    /// Returns the exclusive offset at which reading a partition stops, unless following.
    pub(crate) fn stop_offset(&self, topic: &Arc<str>, partition: i32) -> i64 {
        let name = TopicPartition::new(Arc::clone(topic), partition);
        self.stops.get(&name).copied().unwrap_or(0)
    }

    /// Returns whether every partition has reached its stop offset. Unless following, finished
    /// partitions are no longer fetched.
    pub(crate) fn is_done(&mut self) -> bool {
        let mut is_done = true;
        for (name, stop) in &self.stops {
            if self.position(name) < *stop {
                is_done = false;
            } else if !self.follows {
                self.consumer.drop_partition(&name.topic, name.partition);
            }
        }
        is_done
    }
}
