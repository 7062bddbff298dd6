//! The reference model: the batches that were produced, acknowledged and fetched. It is built only
//! from client-visible results, without knowledge of broker internals.
//!
//! Durability guarantees are tracked as offsets per partition: everything below `kill_end` must
//! survive a process kill, and everything below `power_end` must also survive a power loss. Logs
//! have no gaps, so a guarantee for one record covers all earlier ones.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use tailwater_metadata::Topic;
use tailwater_shards::sim::DurableView;
use uuid::Uuid;

use crate::SimBucket;
use crate::corruption::{InjectedCorruption, Kind};
use crate::event::{
    BatchId, Ended, Event, FaultChange, Fetched, FetchedBatch, FullRead, Started, Tp,
};

/// A batch that a client has sent.
#[derive(Clone, Debug)]
pub(crate) struct Batch {
    pub(crate) client: u8,
    pub(crate) tp: Tp,
    pub(crate) acks: i16,
    /// The client's send counter, used to check that a connection's batches stay in order.
    pub(crate) order: u64,
    /// Whether the batch skips a sequence number and must therefore be rejected.
    pub(crate) forbidden: bool,
    pub(crate) timestamps: Vec<i64>,
    pub(crate) value_bytes: usize,
    /// Whether the topic may have had write caching enabled when the batch was last sent.
    pub(crate) sent_cached: bool,
    /// The encoded batch from the last attempt.
    pub(crate) body: Bytes,
    pub(crate) acked: Option<i64>,
}

/// The batch known to be at a base offset, and its end offset.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlacedBatch {
    pub(crate) batch: BatchId,
    pub(crate) end: i64,
}

/// The most severe crash since a partition was last read in full.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum CrashSinceRead {
    #[default]
    Nothing,
    Kill,
    PowerCut,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Partition {
    pub(crate) places: BTreeMap<i64, PlacedBatch>,
    pub(crate) kill_end: i64,
    pub(crate) power_end: i64,
    /// The offset below which the current broker process must be able to serve all records.
    pub(crate) visible: i64,
    pub(crate) since: CrashSinceRead,
    /// The highest offset requested by DeleteRecords.
    pub(crate) log_start_requested: i64,
    /// The highest log start offset returned to any client.
    pub(crate) log_start: i64,
    /// The highest log start offset acknowledged by DeleteRecords, which must be durable.
    pub(crate) acked_start: i64,
    /// Whether the partition may be permanently unreadable, because recovery reported it as corrupt
    /// or one of its files was corrupted.
    pub(crate) maybe_offline: bool,
}

impl Partition {
    /// Returns the minimum end offset that the log must have when it is next read.
    pub(crate) fn promised(&self) -> i64 {
        match self.since {
            CrashSinceRead::PowerCut => self.power_end,
            CrashSinceRead::Nothing | CrashSinceRead::Kill => self.kill_end,
        }
    }
}

/// The model's state for one topic ID.
#[derive(Clone, Debug)]
pub(crate) struct TopicModel {
    pub(crate) name: String,
    pub(crate) partitions: i32,
    /// Whether the topic's creation was acknowledged or recovery found the topic.
    pub(crate) is_confirmed: bool,
    pub(crate) maybe_deleted: bool,
    pub(crate) deleted: bool,
    /// Whether write caching may be enabled now.
    pub(crate) cached: bool,
    /// Whether write caching may ever have been enabled.
    pub(crate) ever_cached: bool,
    /// Whether the topic existed when recovery reported that an unknown amount of data was lost.
    pub(crate) had_unknown_loss: bool,
    pub(crate) retention_ms_min: i64,
    pub(crate) retention_bytes_min: i64,
    /// The tombstone retention time, in ms.
    pub(crate) delete_retention_ms: i64,
    /// Configuration values known with certainty. Excludes keys with a change in flight.
    pub(crate) configs: BTreeMap<String, String>,
}

/// Kafka's default `retention.ms`: one week.
const RETENTION_MS: i64 = 7 * 24 * 3600 * 1000;

/// Kafka's default `delete.retention.ms`: one day.
const DELETE_RETENTION_MS: i64 = 24 * 3600 * 1000;

/// The complete state of the reference model.
pub(crate) struct Model {
    pub(crate) disk: DurableView,
    /// The bucket, if the broker uses tiered storage.
    pub(crate) bucket: Option<SimBucket>,
    pub(crate) is_encrypted: bool,
    /// Whether the disk has fewer IOPS than the history needs.
    pub(crate) is_volume_limited: bool,
    pub(crate) now_ns: u64,
    pub(crate) wall_ms: i64,
    pub(crate) wall_ms_min: i64,
    pub(crate) wall_ms_max: i64,
    pub(crate) batches: Vec<Batch>,
    /// Sent batches, keyed by their checksum.
    by_crc: BTreeMap<u32, (BatchId, Bytes)>,
    pub(crate) topics: BTreeMap<Uuid, TopicModel>,
    pub(crate) partitions: BTreeMap<Tp, Partition>,
    pub(crate) generation: u64,
    /// The time until which injected delays may slow disk operations; `None` if no delay was ever
    /// injected.
    pub(crate) slow_until_ns: Option<u64>,
    /// Whether a disk error is scheduled or has occurred in the current process.
    pub(crate) failing: bool,
    pub(crate) full: bool,
    pub(crate) running: bool,
    /// Injected corruptions that have not been repaired, oldest first.
    pub(crate) corruption: Vec<InjectedCorruption>,
    /// Whether the last startup failed because of an injected corruption.
    pub(crate) failed_on_corruption: bool,
    /// Whether the last recovery reported that an unknown amount of data was lost.
    pub(crate) unknown_losses: bool,
}

impl Model {
    pub(crate) fn new(disk: DurableView, wall_ms: i64) -> Self {
        Self {
            disk,
            bucket: None,
            is_encrypted: false,
            is_volume_limited: false,
            now_ns: 0,
            wall_ms,
            wall_ms_min: wall_ms,
            wall_ms_max: wall_ms,
            batches: Vec::new(),
            by_crc: BTreeMap::new(),
            topics: BTreeMap::new(),
            partitions: BTreeMap::new(),
            generation: 0,
            slow_until_ns: None,
            failing: false,
            full: false,
            running: false,
            corruption: Vec::new(),
            failed_on_corruption: false,
            unknown_losses: false,
        }
    }

    /// Records the encoded batch that a client is about to send.
    pub(crate) fn register(&mut self, crc: u32, batch: BatchId, body: Bytes) {
        self.by_crc.insert(crc, (batch, body));
    }

    /// Returns the ID and original bytes of the batch with this checksum.
    pub(crate) fn by_crc(&self, crc: u32) -> Option<(BatchId, &Bytes)> {
        self.by_crc.get(&crc).map(|(batch, body)| (*batch, body))
    }

    pub(crate) fn topic(&self, tp: Tp) -> Option<&TopicModel> {
        self.topics.get(&tp.0)
    }

    /// Returns whether the topic is known and no deletion has been requested.
    pub(crate) fn lives(&self, tp: Tp) -> bool {
        self.topic(tp)
            .is_some_and(|topic| !topic.deleted && !topic.maybe_deleted)
    }

    /// Returns whether the topic may ever have used write caching, so that a power loss can discard
    /// records that consumers have seen.
    pub(crate) fn ever_cached(&self, tp: Tp) -> bool {
        self.topic(tp).is_none_or(|topic| topic.ever_cached)
    }

    /// Returns whether acknowledged batches may legitimately have been lost.
    pub(crate) fn may_have_lost_data(&self, tp: Tp) -> bool {
        self.ever_cached(tp) || self.topic(tp).is_none_or(|topic| topic.had_unknown_loss)
    }

    /// Returns whether acknowledging the batch guarantees that it survives a power loss.
    pub(crate) fn is_power_safe(&self, batch: &Batch) -> bool {
        let cached = self.topic(batch.tp).is_none_or(|topic| topic.cached);
        batch.acks == -1 && !batch.sent_cached && !cached
    }

    /// Returns the highest log start offset returned to any client.
    pub(crate) fn log_start(&self, tp: Tp) -> i64 {
        self.partitions
            .get(&tp)
            .map_or(0, |partition| partition.log_start)
    }

    /// Returns the highest offset requested by DeleteRecords.
    pub(crate) fn log_start_requested(&self, tp: Tp) -> i64 {
        self.partitions
            .get(&tp)
            .map_or(0, |partition| partition.log_start_requested)
    }

    /// Returns whether retention cannot have deleted anything from the partition yet.
    pub(crate) fn keeps_all(&self, tp: Tp) -> bool {
        self.topic(tp).is_some_and(|topic| {
            topic.retention_bytes_min < 0 && topic.retention_ms_min == RETENTION_MS
        })
    }

    /// Returns whether the disk was recently slow, or is failing or full. Latency is not checked
    /// then.
    pub(crate) fn was_slow_lately(&self) -> bool {
        let slow = |until: u64| self.now_ns < until + 10_000_000_000;
        self.slow_until_ns.is_some_and(slow) || self.failing || self.full
    }

    /// Returns whether files may currently be corrupt.
    pub(crate) fn may_be_damaged(&self) -> bool {
        self.failing || !self.corruption.is_empty()
    }

    /// Returns whether a message mentions a corrupted file.
    pub(crate) fn mentions_corrupted_file(&self, message: &str) -> bool {
        self.corruption
            .iter()
            .any(|corrupted| corrupted.is_named(message))
    }

    /// Returns whether the partition may be permanently unreadable.
    pub(crate) fn may_be_offline(&self, tp: Tp) -> bool {
        let partition = self.partitions.get(&tp);
        partition.is_some_and(|partition| partition.maybe_offline)
    }

    /// Returns the partition's known start and end offsets.
    pub(crate) fn known_span(&self, tp: Tp) -> (i64, i64) {
        let Some(partition) = self.partitions.get(&tp) else {
            return (0, 0);
        };
        let end = partition.kill_end.max(partition.log_start);
        (partition.log_start, end)
    }

    /// Returns the expected timestamp of a record in a fetched batch.
    pub(crate) fn time_of(&self, found: &FetchedBatch, record: usize) -> i64 {
        let sent = &self.batches[found.batch].timestamps;
        found
            .append_time
            .unwrap_or_else(|| sent.get(record).copied().unwrap_or(-1))
    }

    /// Describes a batch for failure messages.
    pub(crate) fn name_of(&self, id: BatchId) -> String {
        let batch = &self.batches[id];
        format!(
            "batch {id} of client {} ({} records, acks {}, {}-{})",
            batch.client,
            batch.timestamps.len(),
            batch.acks,
            self.topic(batch.tp).map_or("?", |topic| &topic.name),
            batch.tp.1
        )
    }

    pub(crate) fn apply(&mut self, event: &Event) {
        match event {
            Event::TopicSeen(topic) => self.observe_topic(topic),
            Event::Sent { batch } => {
                let cached = self
                    .topic(self.batches[*batch].tp)
                    .is_none_or(|topic| topic.cached);
                self.batches[*batch].sent_cached = cached;
            }
            Event::Answered { batch, result } => {
                if let Ok(base) = result {
                    self.responded(*batch, *base);
                }
            }
            Event::Fetched(fetched) => self.fetched(fetched),
            Event::FullRead(read) => self.read(read),
            Event::KeyedRead(read) if read.is_full && read.error.is_some() => {
                self.partitions.entry(read.tp).or_default().maybe_offline |= self.unknown_losses;
            }
            Event::Started(started) => self.started(started),
            Event::Ended { how } => self.ended(how),
            Event::LogStartRequested { tp, offset } => {
                let partition = self.partitions.entry(*tp).or_default();
                partition.log_start_requested = partition.log_start_requested.max(*offset);
            }
            Event::LogStartMoved { tp, low_watermark } => {
                let partition = self.partitions.entry(*tp).or_default();
                partition.log_start = partition.log_start.max(*low_watermark);
                partition.acked_start = partition.acked_start.max(*low_watermark);
            }
            Event::Clock { wall_ms } => {
                self.wall_ms = *wall_ms;
                self.wall_ms_min = self.wall_ms_min.min(*wall_ms);
                self.wall_ms_max = self.wall_ms_max.max(*wall_ms);
            }
            Event::FaultChanged(disturbance) => self.disturbed(*disturbance),
            Event::StartupFailed { reason } => {
                self.running = false;
                self.failed_on_corruption = self.mentions_corrupted_file(reason);
            }
            Event::Corrupted(corrupted) => {
                if let Some(tp) = corrupted.tp
                    && matches!(corrupted.kind, Kind::Segment)
                {
                    self.partitions.entry(tp).or_default().maybe_offline = true;
                }
                self.corruption.push(corrupted.clone());
            }
            Event::Repaired => {
                self.corruption.pop();
                self.failed_on_corruption = false;
            }
            other => self.metadata(other),
        }
    }

    fn metadata(&mut self, event: &Event) {
        match event {
            Event::Created {
                id,
                name,
                partitions,
                configs,
            } => {
                let topic = self.topic_entry(*id, name, *partitions);
                topic.is_confirmed = true;
                for (name, value) in configs {
                    topic.configured(name, value);
                    topic.configs.insert(name.clone(), value.clone());
                }
            }
            Event::DeleteBegan { id } => {
                if let Some(topic) = self.topics.get_mut(id) {
                    topic.maybe_deleted = true;
                }
            }
            Event::Deleted { id } => {
                if let Some(topic) = self.topics.get_mut(id) {
                    topic.deleted = true;
                }
            }
            Event::Grown { id, partitions } => {
                if let Some(topic) = self.topics.get_mut(id) {
                    topic.partitions = topic.partitions.max(*partitions);
                }
            }
            Event::ConfigureBegan { id, name, value } => {
                if let Some(topic) = self.topics.get_mut(id) {
                    topic.configs.remove(*name);
                    if !(*name == "write.caching" && *value == "false") {
                        topic.configured(name, value);
                    }
                }
            }
            Event::Configured { id, name, value } => {
                if let Some(topic) = self.topics.get_mut(id) {
                    topic
                        .configs
                        .insert((*name).to_owned(), (*value).to_owned());
                    if *name == "write.caching" {
                        topic.cached = *value == "true";
                    }
                }
            }
            _ => {}
        }
    }

    fn topic_entry(&mut self, id: Uuid, name: &str, partitions: i32) -> &mut TopicModel {
        self.topics.entry(id).or_insert_with(|| TopicModel {
            name: name.to_owned(),
            partitions,
            is_confirmed: false,
            maybe_deleted: false,
            deleted: false,
            cached: false,
            ever_cached: false,
            had_unknown_loss: false,
            retention_ms_min: RETENTION_MS,
            retention_bytes_min: -1,
            delete_retention_ms: DELETE_RETENTION_MS,
            configs: BTreeMap::new(),
        })
    }

    fn observe_topic(&mut self, topic: &Arc<Topic>) {
        let known = self.topic_entry(topic.id, &topic.name, topic.partitions);
        for (name, value) in &topic.overrides {
            known.configured(name, value);
        }
        for partition in 0..topic.partitions {
            self.partitions.entry((topic.id, partition)).or_default();
        }
    }

    fn responded(&mut self, id: BatchId, base: i64) {
        let safe = self.is_power_safe(&self.batches[id]);
        let batch = &mut self.batches[id];
        let all = batch.acks == -1;
        batch.acked = Some(base);
        if batch.acks == 0 {
            return;
        }
        let end = base + i64::try_from(batch.timestamps.len()).expect("value fits");
        let partition = self.partitions.entry(batch.tp).or_default();
        if base >= partition.log_start {
            partition
                .places
                .insert(base, PlacedBatch { batch: id, end });
        }
        partition.kill_end = partition.kill_end.max(end);
        if safe {
            partition.power_end = partition.power_end.max(end);
        }
        if all {
            partition.visible = partition.visible.max(end);
        }
    }

    fn fetched(&mut self, fetched: &Fetched) {
        if fetched.error.is_some() {
            return;
        }
        let cached = self.ever_cached(fetched.tp);
        let partition = self.partitions.entry(fetched.tp).or_default();
        partition.log_start = partition.log_start.max(fetched.log_start);
        partition.place(&fetched.batches);
        partition.visible = partition.visible.max(fetched.high_watermark);
        partition.kill_end = partition.kill_end.max(fetched.high_watermark);
        if !cached {
            partition.power_end = partition.power_end.max(fetched.high_watermark);
        }
    }

    fn read(&mut self, read: &FullRead) {
        let partition = self.partitions.entry(read.tp).or_default();
        if read.error.is_some() {
            partition.maybe_offline |= self.unknown_losses;
            // The partition is unreadable, so it is unknown which non-durable batches the crash
            // discarded. Forget all non-durable batches, because their offsets may be reused.
            let promised = partition.promised();
            partition.places.retain(|_, place| place.end <= promised);
            return;
        }
        if partition.since != CrashSinceRead::Nothing {
            partition.places.clear();
            partition.power_end = read.high_watermark;
            partition.kill_end = read.high_watermark;
            partition.since = CrashSinceRead::Nothing;
        }
        partition.visible = read.high_watermark;
        partition.log_start = partition.log_start.max(read.log_start);
        partition.place(&read.batches);
        let start = partition.log_start;
        partition.places.retain(|_, place| place.end > start);
    }

    fn started(&mut self, started: &Started) {
        self.running = true;
        self.generation = started.generation;
        for topic in self.topics.values_mut() {
            // Assume that these topics are deleted; the next loop restores those that recovery
            // found.
            topic.deleted |= topic.maybe_deleted || !topic.is_confirmed;
        }
        for topic in &started.topics {
            self.observe_topic(topic);
            let known = self.topic_entry(topic.id, &topic.name, topic.partitions);
            known.is_confirmed = true;
            known.deleted = false;
            known.maybe_deleted = false;
            known.cached = topic.config.write_caching;
            known.partitions = topic.partitions;
            known.configs = topic.overrides.clone();
        }
        self.unknown_losses = started.unknown_losses;
        if started.unknown_losses {
            self.reset_after_unknown_loss(started);
        }
        for (tp, partition) in &mut self.partitions {
            partition.maybe_offline |= started.out_of_service.contains(tp);
            // Recovery makes everything it finds durable before the broker serves requests.
            if partition.since == CrashSinceRead::Kill {
                partition.power_end = partition.power_end.max(partition.kill_end);
            }
        }
    }

    /// Resets all guarantees after recovery reports that an unknown amount of data was lost. Any
    /// topic, or the latest records of any partition, may be gone, so the next read becomes the new
    /// baseline.
    fn reset_after_unknown_loss(&mut self, started: &Started) {
        for (id, topic) in &mut self.topics {
            topic.had_unknown_loss = true;
            topic.deleted |= !started.topics.iter().any(|found| found.id == *id);
        }
        for partition in self.partitions.values_mut() {
            partition.places.clear();
            partition.power_end = 0;
            partition.kill_end = 0;
            partition.log_start = 0;
            partition.acked_start = 0;
        }
    }

    fn ended(&mut self, how: &Ended) {
        self.running = false;
        let since = match how {
            Ended::PowerCut => CrashSinceRead::PowerCut,
            Ended::Stopped | Ended::Killed | Ended::Fatal(_) => CrashSinceRead::Kill,
        };
        for partition in self.partitions.values_mut() {
            partition.since = partition.since.max(since);
            partition.visible = 0;
        }
    }

    fn disturbed(&mut self, disturbance: FaultChange) {
        match disturbance {
            FaultChange::Slow { until_ns } => {
                self.slow_until_ns = self.slow_until_ns.max(Some(until_ns));
            }
            FaultChange::Failing => self.failing = true,
            FaultChange::FailuresCleared => self.failing = false,
            FaultChange::Full(full) => self.full = full,
        }
    }
}

impl Partition {
    fn place(&mut self, batches: &[FetchedBatch]) {
        for found in batches {
            let batch = found.batch;
            let end = found.end;
            self.places.insert(found.base, PlacedBatch { batch, end });
        }
    }
}

impl TopicModel {
    /// Returns whether the broker may store different bytes than the producer sent.
    pub(crate) fn is_rewritten(&self) -> bool {
        self.configs.contains_key("compression.type")
            || self.configs.contains_key("message.timestamp.type")
            || !self.is_confirmed
    }

    /// Records a configuration value that is or may become effective.
    fn configured(&mut self, name: &str, value: &str) {
        match (name, value) {
            ("write.caching", "true") => {
                self.cached = true;
                self.ever_cached = true;
            }
            ("retention.ms", value) => {
                let ms = value.parse().unwrap_or(0);
                self.retention_ms_min = self.retention_ms_min.min(ms);
            }
            ("delete.retention.ms", value) => {
                self.delete_retention_ms = value.parse().unwrap_or(0);
            }
            // Disabling deletes the records that are only remote, which may be all.
            ("remote.storage.enable", "false") => self.retention_bytes_min = 0,
            ("retention.bytes", value) => self.retention_bytes_min = value.parse().unwrap_or(0),
            _ => {}
        }
    }
}
