//! Reading all partitions of several topics.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use tailwater_analytics_api::PartitionProgress;
use tailwater_client::{Client, Config, Record, Tokio};
use tailwater_source::{Offsets, SourceError, TopicReader, TopicSnapshot};
use uuid::Uuid;

use crate::JobError;
use crate::job_type::connect;

/// A poll waits for every topic and leader, so an idle one delays the others by this time.
const POLL_WAIT: Duration = Duration::from_millis(100);
pub(super) const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// A topic and a partition.
pub type InputPartition = (Arc<str>, i32);

#[derive(Default)]
struct Progress {
    /// The first offset that has not been processed.
    position: i64,
    last_stable_offset: i64,
    high_watermark: i64,
    is_paused: bool,
}

/// The readers of a continuous computation, and its position. Its methods fail if records are gone or a topic is unavailable.
pub struct Inputs {
    kafka: Config,
    /// It reads uncommitted records, so its end offsets are the high watermarks.
    pub(super) client: Client<Tokio>,
    readers: BTreeMap<Arc<str>, (Uuid, TopicReader)>,
    partitions: BTreeMap<InputPartition, Progress>,
    refresh_due: Instant,
    was_idle: bool,
}

impl Inputs {
    /// Connects, without any topics.
    pub async fn connect(kafka: &Config) -> Result<Self, JobError> {
        let client = connect(&Config {
            reads_uncommitted: true,
            ..kafka.clone()
        })
        .await?;
        Ok(Self {
            kafka: kafka.clone(),
            client,
            readers: BTreeMap::new(),
            partitions: BTreeMap::new(),
            refresh_due: Instant::now(),
            was_idle: false,
        })
    }

    /// Starts to read a topic at `positions`, and its other partitions, also later ones, at offset 0.
    pub async fn add(&mut self, topic: &TopicSnapshot, positions: Offsets) -> Result<(), JobError> {
        let reader = TopicReader::new(connect(&self.kafka).await?, topic);
        for (partition, position) in positions {
            self.partitions.insert(
                (Arc::clone(&topic.name), partition),
                Progress {
                    position,
                    ..Progress::default()
                },
            );
        }
        self.readers
            .insert(Arc::clone(&topic.name), (topic.id, reader));
        Ok(())
    }

    async fn refresh(&mut self) -> Result<(), SourceError> {
        for (name, (_, reader)) in &mut self.readers {
            let stable = reader.refresh().await?;
            let all = TopicSnapshot::load(&mut self.client, name).await?;
            for ((partition, stable), all) in stable
                .partitions
                .into_iter()
                .zip(all.partitions.into_values())
            {
                let progress = self
                    .partitions
                    .entry((Arc::clone(name), partition))
                    .or_default();
                progress.last_stable_offset = stable.end;
                progress.high_watermark = all.end;
            }
        }
        self.refresh_due = Instant::now() + REFRESH_INTERVAL;
        Ok(())
    }

    /// Returns the next records of some partitions, each with the offset after them. The caller must [`advance`](Self::advance)
    /// past those that it does not want again. It waits for records only if the last call had none.
    pub async fn poll(&mut self) -> Result<Vec<(InputPartition, Vec<Record>, i64)>, SourceError> {
        if Instant::now() >= self.refresh_due {
            self.refresh().await?;
        }
        let wait = if self.was_idle {
            POLL_WAIT
        } else {
            Duration::ZERO
        };
        for ((topic, partition), progress) in &self.partitions {
            let (_, reader) = self
                .readers
                .get_mut(topic)
                .expect("each topic has a reader");
            reader.assign(
                *partition,
                progress.position..if progress.is_paused { 0 } else { i64::MAX },
            );
        }
        let polled = try_join_all(self.readers.values_mut().map(|it| it.1.poll_all(wait))).await?;
        self.was_idle = polled.iter().all(Vec::is_empty);
        let topics = self.readers.keys().zip(polled);
        Ok(topics
            .flat_map(|(topic, chunks)| {
                chunks.into_iter().map(|it| {
                    (
                        (Arc::clone(topic), it.partition),
                        it.records,
                        it.next_offset,
                    )
                })
            })
            .collect())
    }

    /// Notes that all records before `offset` have been processed.
    pub fn advance(&mut self, input: &InputPartition, offset: i64) {
        self.partitions
            .get_mut(input)
            .expect("the partition was polled")
            .position = offset;
    }

    /// Returns each partition, and whether it has been processed up to its high watermark, so that no transaction holds records back.
    pub fn completion(&self) -> impl Iterator<Item = (&InputPartition, bool)> {
        self.partitions
            .iter()
            .map(|(input, it)| (input, it.position >= it.high_watermark))
    }

    /// Returns the partitions that are known to have committed records left.
    pub fn lagging(&self) -> impl Iterator<Item = &InputPartition> {
        self.partitions
            .iter()
            .filter(|(_, it)| it.position < it.last_stable_offset)
            .map(|it| it.0)
    }

    /// Sets which partitions the following polls leave out.
    pub fn pause(&mut self, is_paused: impl Fn(&InputPartition) -> bool) {
        self.partitions
            .iter_mut()
            .for_each(|(input, it)| it.is_paused = is_paused(input));
    }

    pub(super) fn reader(&mut self, topic: &str) -> &mut TopicReader {
        &mut self.readers.get_mut(topic).expect("the topic was added").1
    }

    pub(super) fn position(&self, input: &InputPartition) -> i64 {
        self.partitions[input].position
    }

    /// Returns the committed offsets of each partition that have not been processed, as of the last refresh.
    pub(super) fn unread(&self) -> Vec<Range<i64>> {
        self.partitions
            .values()
            .map(|it| it.position..it.last_stable_offset)
            .collect()
    }

    pub(super) fn positions(&self) -> BTreeMap<String, Offsets> {
        let mut topics = BTreeMap::<_, Offsets>::new();
        for ((topic, partition), progress) in &self.partitions {
            topics
                .entry(topic.to_string())
                .or_default()
                .insert(*partition, progress.position);
        }
        topics
    }

    pub(super) fn progress(&self, names_topics: bool) -> Vec<PartitionProgress> {
        let describe = |((topic, partition), it): (&InputPartition, &Progress)| PartitionProgress {
            topic: names_topics.then(|| topic.to_string()),
            topic_id: names_topics.then(|| self.readers[topic].0.to_string()),
            partition: *partition,
            committed_offset: it.position,
            end_offset: it.last_stable_offset.max(it.position),
        };
        self.partitions.iter().map(describe).collect()
    }
}
