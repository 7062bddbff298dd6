//! Reads all partitions of several topics for a continuous computation, such as a view or a
//! transform.
//!
//! Each topic has a reader and an [`InputCursor`], which holds the position in each partition. The
//! caller repeats [`Inputs::poll`], processes records, and calls [`Inputs::advance`]. A poll always
//! fetches from the cursors, so records that the caller has not advanced past are returned again.
//!
//! Some topics can be *tables*, with which the records of the others, the *streams*, are joined. A
//! poll returns a stream's record only after all that the tables had when it was fetched.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use tailwater_analytics_api::PartitionProgress;
use tailwater_client::{Client, Config, Record, Tokio};
use tailwater_source::{InputCursor, LossPolicy, Offsets, SourceError, TopicReader, TopicSnapshot};

use crate::JobError;
use crate::job_type::connect;
use crate::task::Task;

/// A poll waits for every topic and leader, so an idle one delays the others by this time.
const POLL_WAIT: Duration = Duration::from_millis(100);
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// A partition of an input topic.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct InputPartition {
    /// The topic's name.
    pub topic: Arc<str>,
    /// The partition's index in the topic.
    pub partition: i32,
}

impl InputPartition {
    fn new(topic: &Arc<str>, partition: i32) -> Self {
        Self {
            topic: Arc::clone(topic),
            partition,
        }
    }
}

/// Consecutive records that a poll has returned for one partition.
pub struct PolledChunk {
    /// The partition that the records are from.
    pub input: InputPartition,
    /// The records. There are none if the offsets hold only transaction markers or aborted records.
    pub records: Vec<Record>,
    /// The offset after the chunk.
    pub next_offset: i64,
}

/// The reader of one topic, and its position.
pub(super) struct InputTopic {
    pub(super) reader: TopicReader,
    pub(super) cursor: InputCursor,
}

/// A partition's end offsets as of the last refresh, and whether polls leave it out.
#[derive(Default)]
struct PartitionState {
    log_start_offset: i64,
    last_stable_offset: i64,
    high_watermark: i64,
    is_paused: bool,
}

/// The two kinds of topic, which are fetched one after the other.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TopicKind {
    Stream,
    Table,
}

/// The readers of a continuous computation, and its position.
///
/// The methods fail if records are gone or a topic is unavailable.
pub struct Inputs {
    kafka: Config,
    /// The task whose partitions are read.
    pub(super) task: Task,
    /// A client that reads uncommitted records, so that its end offsets are the high watermarks.
    pub(super) client: Client<Tokio>,
    pub(super) topics: BTreeMap<Arc<str>, InputTopic>,
    /// It has an entry for each position of the cursors.
    partitions: BTreeMap<InputPartition, PartitionState>,
    /// The topics that are read before the others.
    tables: BTreeSet<String>,
    /// The offsets at which reading stops, by topic, if it does not follow the logs to their ends.
    stop_offsets: Option<BTreeMap<String, Offsets>>,
    refresh_due: Instant,
    has_refreshed: bool,
    /// Whether the last poll returned nothing.
    was_idle: bool,
}

impl Inputs {
    /// Connects, without any topics.
    pub async fn connect(kafka: &Config) -> Result<Self, JobError> {
        let config = Config {
            reads_uncommitted: true,
            ..kafka.clone()
        };
        Ok(Self {
            kafka: kafka.clone(),
            task: Task::ONLY,
            client: connect(&config).await?,
            topics: BTreeMap::new(),
            partitions: BTreeMap::new(),
            tables: BTreeSet::new(),
            stop_offsets: None,
            refresh_due: Instant::now(),
            has_refreshed: false,
            was_idle: false,
        })
    }

    /// Starts to read a topic at `positions`. Its other partitions, including those that are added
    /// later, are read from offset 0.
    pub async fn add(&mut self, topic: &TopicSnapshot, positions: Offsets) -> Result<(), JobError> {
        let mut cursor = InputCursor::new(Arc::clone(&topic.name), topic.id, LossPolicy::Stop);
        for (partition, position) in positions {
            cursor.seek(partition, position);
        }
        self.add_cursor(topic, cursor).await
    }

    /// Starts to read a topic at a cursor.
    pub(super) async fn add_cursor(
        &mut self,
        topic: &TopicSnapshot,
        cursor: InputCursor,
    ) -> Result<(), JobError> {
        let reader = TopicReader::new(connect(&self.kafka).await?, topic);
        for &partition in cursor.positions().keys() {
            self.partitions.insert(
                InputPartition::new(&topic.name, partition),
                PartitionState::default(),
            );
        }
        self.topics
            .insert(Arc::clone(&topic.name), InputTopic { reader, cursor });
        Ok(())
    }

    /// Sets the tables: the topics that polls read to their end before they return other records.
    pub fn set_tables(&mut self, tables: BTreeSet<String>) {
        self.tables = tables;
    }

    /// Makes the following polls stop at these offsets, by topic. They leave out other partitions.
    pub fn stop_at(&mut self, offsets: BTreeMap<String, Offsets>) {
        self.stop_offsets = Some(offsets);
    }

    fn stop_offset(&self, input: &InputPartition) -> i64 {
        let Some(topics) = &self.stop_offsets else {
            return i64::MAX;
        };
        let offsets = topics.get(&*input.topic);
        offsets
            .and_then(|offsets| offsets.get(&input.partition))
            .copied()
            .unwrap_or(0)
    }

    /// Returns the offset up to which a partition is known to have records that polls return.
    fn known_end(&self, input: &InputPartition, state: &PartitionState) -> i64 {
        state.last_stable_offset.min(self.stop_offset(input))
    }

    /// Requests the end offsets of all topics, and starts to read their new partitions.
    async fn refresh(&mut self) -> Result<(), SourceError> {
        for (topic_index, (name, topic)) in self.topics.iter_mut().enumerate() {
            let committed = topic.reader.refresh().await?;
            let uncommitted = TopicSnapshot::load(&mut self.client, name).await?;
            let high_watermarks = uncommitted
                .partitions
                .into_values()
                .map(|offsets| offsets.end);
            for ((partition, stable), high_watermark) in
                committed.partitions.into_iter().zip(high_watermarks)
            {
                if !self.task.reads(topic_index, partition) {
                    continue;
                }

                topic.cursor.add_partition(partition, 0);
                let state = self
                    .partitions
                    .entry(InputPartition::new(name, partition))
                    .or_default();
                state.log_start_offset = stable.start;
                state.last_stable_offset = stable.end;
                state.high_watermark = high_watermark;
            }
        }
        self.refresh_due = Instant::now() + REFRESH_INTERVAL;
        self.has_refreshed = true;
        Ok(())
    }

    /// Returns the next records of some partitions. It waits for records only if the last call had
    /// none.
    ///
    /// The caller must [`advance`](Self::advance) past the records that it does not want again.
    pub async fn poll(&mut self) -> Result<Vec<PolledChunk>, SourceError> {
        if Instant::now() >= self.refresh_due {
            self.refresh().await?;
        }

        // Fetch from the cursors. An empty range unassigns a paused partition.
        for (input, state) in &self.partitions {
            let end = if state.is_paused {
                0
            } else {
                self.stop_offset(input)
            };
            let topic = self
                .topics
                .get_mut(&input.topic)
                .expect("each topic has a reader");
            let start = topic.cursor.position(input.partition);
            topic.reader.assign(input.partition, start..end);
        }
        let mut wait = if self.was_idle {
            POLL_WAIT
        } else {
            Duration::ZERO
        };

        // Fetch the streams first. The fetch of the tables then has every record that was committed
        // before a record of the streams.
        let mut streams = Vec::new();
        if self.topics.len() > self.tables.len() && self.have_tables_ended(&[]) {
            streams = self.fetch(TopicKind::Stream, wait).await?;
            wait = Duration::ZERO;
        }
        let mut polled = self.fetch(TopicKind::Table, wait).await?;

        // If the tables have more records than one fetch returns, a later poll fetches the streams
        // again.
        if self.have_tables_ended(&polled) {
            polled.append(&mut streams);
        }
        self.was_idle = polled.is_empty();
        Ok(polled)
    }

    /// Fetches once from all topics of one kind.
    async fn fetch(
        &mut self,
        kind: TopicKind,
        wait: Duration,
    ) -> Result<Vec<PolledChunk>, SourceError> {
        let mut names = Vec::new();
        let mut polls = Vec::new();
        for (name, topic) in &mut self.topics {
            if self.tables.contains(&**name) == (kind == TopicKind::Table) {
                names.push(Arc::clone(name));
                polls.push(topic.reader.poll_all(wait));
            }
        }
        let chunks_by_topic = try_join_all(polls).await?;

        let mut polled = Vec::new();
        for (name, chunks) in names.into_iter().zip(chunks_by_topic) {
            for chunk in chunks {
                let input = InputPartition::new(&name, chunk.partition);

                // The streams wait for a table's end, so it must be newer than the last refresh.
                if kind == TopicKind::Table
                    && let Some(end) = self.topics[&name].reader.fetched_end(chunk.partition)
                    && let Some(state) = self.partitions.get_mut(&input)
                {
                    state.last_stable_offset = end;
                    state.high_watermark = state.high_watermark.max(end);
                }

                polled.push(PolledChunk {
                    input,
                    records: chunk.records,
                    next_offset: chunk.next_offset,
                });
            }
        }
        Ok(polled)
    }

    /// Returns whether the tables have no known records besides those of `fetched`. Paused
    /// partitions do not count, because they may be waiting for the streams.
    fn have_tables_ended(&self, fetched: &[PolledChunk]) -> bool {
        let fetched_ends: BTreeMap<_, _> = fetched
            .iter()
            .map(|chunk| (&chunk.input, chunk.next_offset))
            .collect();

        self.partitions.iter().all(|(input, state)| {
            if state.is_paused || !self.tables.contains(&*input.topic) {
                return true;
            }
            let fetched_end = fetched_ends.get(input).copied();
            fetched_end.unwrap_or_else(|| self.position(input)) >= self.known_end(input, state)
        })
    }

    /// Notes that all records before `offset` have been processed.
    pub fn advance(&mut self, input: &InputPartition, offset: i64) {
        self.topic_mut(&input.topic)
            .cursor
            .seek(input.partition, offset);
    }

    /// Does the same as [`Self::advance`], and adds the processed `records` to the cursor's
    /// fingerprint, which lets a restarted job check that the log still has the same records.
    pub(super) fn advance_past(
        &mut self,
        input: &InputPartition,
        records: &[Record],
        next_offset: i64,
    ) {
        let InputTopic { reader, cursor } = self.topic_mut(&input.topic);
        reader.advance(cursor, input.partition, records, next_offset);
    }

    /// Returns each partition, and whether it has been processed up to its high watermark. If so,
    /// no open transaction holds records back.
    pub fn completion(&self) -> impl Iterator<Item = (&InputPartition, bool)> {
        // Before the first poll, or after long work without one, the high watermarks cannot tell.
        let is_known = self.has_refreshed && Instant::now() < self.refresh_due + REFRESH_INTERVAL;
        self.partitions.iter().map(move |(input, state)| {
            let is_read = self.position(input) >= state.high_watermark;
            (input, is_known && is_read)
        })
    }

    /// Returns the age of the high watermarks that [`Self::completion`] compares with.
    pub fn completion_age(&self) -> Duration {
        (Instant::now() + REFRESH_INTERVAL).saturating_duration_since(self.refresh_due)
    }

    /// Returns the partitions that are known to have committed records left.
    pub fn lagging(&self) -> impl Iterator<Item = &InputPartition> {
        self.partitions
            .iter()
            .filter(|(input, state)| self.position(input) < self.known_end(input, state))
            .map(|(input, _)| input)
    }

    /// Sets which partitions the following polls leave out.
    pub fn pause(&mut self, is_paused: impl Fn(&InputPartition) -> bool) {
        for (input, state) in &mut self.partitions {
            state.is_paused = is_paused(input);
        }
    }

    pub(super) fn topic_mut(&mut self, topic: &str) -> &mut InputTopic {
        self.topics.get_mut(topic).expect("the topic was added")
    }

    fn position(&self, input: &InputPartition) -> i64 {
        self.topics[&input.topic].cursor.position(input.partition)
    }

    /// Returns each partition's offsets from its position to its last stable offset.
    pub(super) fn unread(&self) -> Vec<Range<i64>> {
        self.partitions
            .iter()
            .map(|(input, state)| self.position(input)..state.last_stable_offset)
            .collect()
    }

    /// Returns the positions by topic.
    #[must_use]
    pub fn positions(&self) -> BTreeMap<String, Offsets> {
        self.topics
            .iter()
            .map(|(name, topic)| (name.to_string(), topic.cursor.positions().clone()))
            .collect()
    }

    /// Describes all partitions for a status, with the name and ID of their topic if
    /// `names_topics`. If there are `finished` offsets, only the records before them count as
    /// committed.
    pub(super) fn progress(
        &self,
        names_topics: bool,
        finished: Option<&BTreeMap<String, Offsets>>,
    ) -> Vec<PartitionProgress> {
        let mut progress = Vec::new();
        for (InputPartition { topic, partition }, state) in &self.partitions {
            let cursor = &self.topics[topic].cursor;
            let position = cursor.position(*partition);
            let committed_offset = finished.map_or(position, |topics| {
                let offset = topics
                    .get(&**topic)
                    .and_then(|offsets| offsets.get(partition));
                offset.map_or(state.log_start_offset, |offset| *offset)
            });

            progress.push(PartitionProgress {
                topic: names_topics.then(|| topic.to_string()),
                topic_id: names_topics.then(|| cursor.topic_id().to_string()),
                partition: *partition,
                committed_offset,
                start_offset: state.log_start_offset,
                end_offset: state.last_stable_offset.max(position),
            });
        }
        progress
    }
}
