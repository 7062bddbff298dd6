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

/// A consumer that reads a topic's partitions up to their stop offsets.
pub(crate) struct RangeReader {
    consumer: Consumer<Thread>,
    topic: Arc<str>,
    bounds: BTreeMap<i32, Bounds>,
    /// The partitions in which an open transaction hid records when the reader was created.
    blocked: Vec<i32>,
    /// The exclusive offset at which reading stops in each partition.
    stops: BTreeMap<i32, i64>,
    /// Whether reading continues past the stop offsets.
    follows: bool,
    /// Number of records still to skip in each partition.
    skips: BTreeMap<i32, u64>,
}

impl RangeReader {
    /// The value of `requested` that selects all partitions.
    pub(crate) const ALL_PARTITIONS: &[i32] = &[];

    /// Looks up the offsets of the `requested` partitions, or of all partitions if `requested` is
    /// empty.
    pub(crate) fn begin(
        client: BlockingClient,
        topic: &str,
        requested: &[i32],
        follows: bool,
    ) -> anyhow::Result<Self> {
        Self::with_end(client, topic, requested, follows, OffsetQuery::Latest)
    }

    /// Like [`Self::begin`], for following a topic from its start. This does not look up the end
    /// offsets, because a node without a quorum does not report them. The log start offsets stand
    /// in for them.
    pub(crate) fn begin_unbounded(
        client: BlockingClient,
        topic: &str,
        requested: &[i32],
    ) -> anyhow::Result<Self> {
        Self::with_end(client, topic, requested, true, OffsetQuery::Earliest)
    }

    fn with_end(
        mut client: BlockingClient,
        topic: &str,
        requested: &[i32],
        follows: bool,
        end: OffsetQuery,
    ) -> anyhow::Result<Self> {
        // Select the partitions, and check that they exist.
        let known = block_on(client.topic(topic))?;
        let indexes: Vec<i32> = match requested {
            [] => known
                .partitions
                .iter()
                .map(|partition| partition.index)
                .collect(),
            requested => BTreeSet::from_iter(requested)
                .into_iter()
                .copied()
                .collect(),
        };
        if let Some(missing) = indexes
            .iter()
            .find(|index| known.partition(**index).is_none())
        {
            let partitions = counted(known.partitions.len(), "partition");
            let text =
                format!("partition {missing} does not exist: topic {topic} has {partitions}");
            return Err(Usage(text).into());
        }

        let topic = Arc::clone(&known.name);
        let mut resolve_offsets = |when| {
            let requested: Vec<_> = indexes
                .iter()
                .map(|index| OffsetLookup::new(Arc::clone(&topic), *index, when))
                .collect();
            block_on(client.offsets(&requested))
        };
        let first = resolve_offsets(OffsetQuery::Earliest)?;
        // Look up the high watermarks before the end offsets. In this order, an end offset can be
        // below its high watermark only because a transaction is open.
        let high_watermarks = match end {
            OffsetQuery::Latest => resolve_offsets(OffsetQuery::HighWatermark)?,
            _ => Vec::new(),
        };
        let ends = resolve_offsets(end)?;

        let mut blocked = Vec::new();
        for ((index, end), high_watermark) in indexes.iter().zip(&ends).zip(&high_watermarks) {
            if end < high_watermark {
                blocked.push(*index);
            }
        }

        let mut bounds = BTreeMap::new();
        for ((index, first), end) in indexes.iter().zip(first).zip(ends) {
            bounds.insert(
                *index,
                Bounds {
                    first: first.unwrap_or(0),
                    end: end.unwrap_or(0),
                },
            );
        }

        Ok(Self {
            consumer: Consumer::new(client),
            topic,
            stops: bounds
                .iter()
                .map(|(index, bounds)| (*index, bounds.end))
                .collect(),
            bounds,
            blocked,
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
        for (index, stop) in &self.stops {
            self.consumer.assign(&self.topic, *index, *stop);
        }
    }

    /// Resolves `spec` in each partition.
    pub(crate) fn resolve_offsets(
        &mut self,
        spec: OffsetSpec,
    ) -> anyhow::Result<Vec<ResolvedOffset>> {
        let bounds = self.bounds.clone().into_iter();
        let resolved = bounds.map(|(index, Bounds { first, end })| {
            let at = self.offset(index, spec)?;
            Ok(ResolvedOffset {
                partition: index,
                log_start_offset: first,
                offset: at.clamp(first, end),
            })
        });
        resolved.collect()
    }

    /// Restricts each partition to `range`.
    pub(crate) fn limit_to(&mut self, range: Range) -> anyhow::Result<()> {
        if let Some(OffsetSpec::AfterStart(count)) = range.to {
            let text = format!(
                "+{count} is only valid as a start offset; use -n to limit the number of records"
            );
            return Err(Usage(text).into());
        }

        let mut begins = Vec::new();
        for (index, Bounds { first, end }) in self.bounds.clone() {
            let from = self.offset(index, range.from)?;
            let stop = match range.to {
                Some(to) => self.offset(index, to)?.min(end),
                None => end,
            };

            // `+N` counts records, not offsets, so start at the log start and skip records while
            // reading.
            if let OffsetSpec::AfterStart(count) = range.from {
                self.skips.insert(index, count);
            }

            let topic = &self.topic;
            if from > end && matches!(range.from, OffsetSpec::Offset(_)) {
                notice!(
                    "{topic}-{index}: offset {from} is past the end; starting at the end offset, \
                     {end}"
                );
            } else if from < first && matches!(range.from, OffsetSpec::Offset(_)) {
                notice!(
                    "{topic}-{index}: offset {from} has been deleted; starting at the log start \
                     offset, {first}"
                );
            }

            self.stops.insert(index, stop);
            begins.push((index, from.clamp(first, end)));
        }
        // Assign last, because resolving an offset may poll the consumer, which would advance other
        // partitions.
        for (index, from) in begins {
            self.consumer.assign(&self.topic, index, from);
        }
        Ok(())
    }

    /// Resolves `spec` in one partition. The result may lie outside of the partition's bounds.
    fn offset(&mut self, index: i32, spec: OffsetSpec) -> anyhow::Result<i64> {
        let Bounds { first, end } = self.bounds[&index];
        Ok(match spec {
            OffsetSpec::Start | OffsetSpec::AfterStart(_) => first,
            OffsetSpec::End => end,
            OffsetSpec::Offset(offset) => offset,
            OffsetSpec::At(ms) => {
                let requested = [OffsetLookup::new(
                    Arc::clone(&self.topic),
                    index,
                    OffsetQuery::At(ms),
                )];
                block_on(self.consumer.client().offsets(&requested))?[0].unwrap_or(end)
            }
            OffsetSpec::BeforeEnd(count) => self.before_end(index, count)?,
        })
    }

    /// Returns the offset of the `count`-th record from the end. This needs a scan, because
    /// compaction and transactions leave offsets without visible records.
    fn before_end(&mut self, index: i32, count: u64) -> anyhow::Result<i64> {
        let Bounds { first, end } = self.bounds[&index];
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        let mut window = i64::try_from(count).unwrap_or(i64::MAX);

        // Scan the last `window` offsets, and keep the offsets of the last `count` records. If the
        // window holds too few records, scan one that is four times as long.
        loop {
            let from = end.saturating_sub(window).max(first);
            let mut found: VecDeque<i64> = VecDeque::new();
            self.consumer.assign(&self.topic, index, from);
            while count > 0 && self.position(index) < end {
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
            self.consumer.drop_partition(&self.topic, index);

            if found.len() == count || from == first {
                return Ok(found.front().copied().unwrap_or(end));
            }
            window = window.saturating_mul(4);
        }
    }

    /// Returns the next offset to fetch, or `i64::MAX` for a partition that is no longer assigned.
    fn position(&self, index: i32) -> i64 {
        let topic_partition = TopicPartition::new(Arc::clone(&self.topic), index);
        self.consumer
            .positions()
            .get(&topic_partition)
            .copied()
            .unwrap_or(i64::MAX)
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
        if let Some(left) = self.skips.get_mut(&fetched.partition) {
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
        let mut blocked =
            blocked.filter(|index| self.stop_offset(**index) == self.bounds[index].end);
        if let Some(index) = blocked.next() {
            let others = match blocked.count() {
                0 => String::new(),
                count => format!(", and records of {}", counted(count, "other partition")),
            };
            notice!(
                "open transactions hide the records of {}-{index} from offset {}{others}; see \
                 `tailwater transactions list`",
                self.topic,
                self.stop_offset(*index)
            );
        }
    }

    /// Returns the number of offsets that are still to be read.
    pub(crate) fn offsets_left(&self) -> u64 {
        let stops = self.stops.iter();
        let left = stops.map(|(index, stop)| stop.saturating_sub(self.position(*index)).max(0));
        left.map(i64::cast_unsigned).fold(0, u64::saturating_add)
    }

    /// Returns the exclusive offset at which reading a partition stops, unless following.
    pub(crate) fn stop_offset(&self, index: i32) -> i64 {
        self.stops.get(&index).copied().unwrap_or(0)
    }

    /// Returns whether every partition has reached its stop offset. Unless following, finished
    /// partitions are no longer fetched.
    pub(crate) fn is_done(&mut self) -> bool {
        let done: Vec<i32> = self
            .stops
            .iter()
            .filter(|(index, stop)| self.position(**index) >= **stop)
            .map(|(index, _)| *index)
            .collect();

        if !self.follows {
            for index in &done {
                self.consumer.drop_partition(&self.topic, *index);
            }
        }
        done.len() == self.stops.len()
    }
}
