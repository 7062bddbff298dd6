//! The transactional connection over which this broker forwards records to a central cluster. The
//! broker's progress is stored in that cluster too, and is committed together with the records.
//!
//! - The *site* is this broker.
//! - The *upstream* is the central cluster.
//! - A *position* is the next offset to forward from a local partition.
//! - An *incident* describes lost records.
//! - The *checkpoint* consists of the site's positions and incidents.
//! - The *positions topic* is the upstream topic that stores the checkpoint, as snapshots and
//!   deltas.
//!
//! A [`Session`] owns the site's transactional ID and has its checkpoint.
//!
//! [`Session::forward`] writes records and the site's new positions in one transaction. The records
//! of a topic that is delivered at least once are written outside the transaction, but before it
//! commits.
//!
//! **Invariant:** a session fences earlier sessions before it reads the checkpoint, and is not used
//! after a failed write. Its checkpoint is therefore the committed one, whatever happened to the
//! previous commit.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{
    BackgroundProducer, Compression, Config, Record, TopicPartition, TransactionConfig,
    TransactionalProducer,
};
use tailwater_fleet::{Delivery, EdgeSettings, SiteName};
use tokio::time::Instant;

use crate::checkpoint::{Checkpoint, DELTAS_MAX};
use crate::error::{EdgeError, Result};
use crate::limits::TopicLimits;
use crate::outgoing::Chunk;
use crate::site::{Upstream, connect};
use crate::source::{LogReader, TopicBounds};

/// The estimated size of a commit's requests without their batches, including TLS and TCP headers.
const COMMIT_OVERHEAD_BYTES: usize = 800;
const READ_BYTES: usize = 1 << 20;

pub(crate) struct Session {
    pub(crate) checkpoint: Arc<Checkpoint>,
    pub(crate) cluster_id: String,
    /// Whether a write has begun and not succeeded.
    pub(crate) is_broken: bool,
    site: SiteName,
    reader: LogReader,
    transactional: TransactionalProducer,
    /// The producer of the topics that are delivered at least once.
    plain: Option<BackgroundProducer>,
    /// The upstream partition counts, by local topic.
    partition_counts: BTreeMap<String, i32>,
    /// The last known limits of the upstream topics, by local topic.
    limits: BTreeMap<String, TopicLimits>,
    commits: usize,
}

impl Session {
    /// Fences earlier sessions, and reads the checkpoint. `timeout` applies to requests and to
    /// transactions.
    pub(crate) async fn open(
        upstream: &Upstream,
        settings: &EdgeSettings,
        timeout: Duration,
    ) -> Result<Self> {
        let client = Config {
            request_timeout: timeout,
            timeout,
            ..upstream.config.clone()
        };
        let mut config = TransactionConfig::new(upstream.site.transactional_id());
        config.timeout = timeout;
        config.producer.compression = Compression::of(settings.compression);

        let mut topics = settings.forward.values();
        let plain = if topics.any(|topic| topic.delivery == Delivery::AtLeastOnce) {
            Some(BackgroundProducer::start(
                connect(&client).await?,
                config.producer.clone(),
                config.pipeline.clone(),
            )?)
        } else {
            None
        };
        let transactional = TransactionalProducer::init(connect(&client).await?, config).await?;

        let mut reader = LogReader::new(connect(&client).await?);
        let positions_topic = upstream.site.positions_topic().into();
        let checkpoint = read_checkpoint(&mut reader, &positions_topic, timeout).await?;
        let cluster = reader.client().describe_brokers().await?;

        Ok(Self {
            checkpoint: Arc::new(checkpoint),
            cluster_id: cluster.id.unwrap_or_default(),
            is_broken: false,
            site: upstream.site.clone(),
            reader,
            transactional,
            plain,
            partition_counts: BTreeMap::new(),
            limits: BTreeMap::new(),
            commits: 0,
        })
    }

    /// Estimates the bytes that this session has sent upstream.
    pub(crate) fn sent_bytes(&self) -> usize {
        let plain_bytes = self
            .plain
            .as_ref()
            .map_or(0, BackgroundProducer::sent_bytes);
        self.transactional.sent_bytes() + plain_bytes + self.commits * COMMIT_OVERHEAD_BYTES
    }

    /// Returns the partition count of a local topic's upstream topic. The first call adds an
    /// incident if the upstream topic has lost forwarded records.
    pub(crate) async fn open_topic(&mut self, topic: &str) -> Result<i32> {
        if let Some(count) = self.partition_counts.get(topic) {
            return Ok(*count);
        }
        let name = self.site.data_topic(topic);
        let bounds = TopicBounds::load(self.reader.client(), &name).await?.bounds;

        // Check that the upstream log still reaches past the last record that was forwarded from
        // each partition. Clear the location of a lost record, so that the loss is reported only
        // once.
        let mut checkpoint = Checkpoint::clone(&self.checkpoint);
        let mut has_loss = false;
        for (_, position) in checkpoint.positions.get_mut(topic).into_iter().flatten() {
            let lost = position.written_at.take_if(|(partition, offset)| {
                bounds
                    .get(partition)
                    .is_none_or(|available| available.end <= *offset)
            });
            has_loss |= lost.is_some();
        }
        if has_loss {
            report_upstream_loss(&mut checkpoint, &name);
            self.replace_checkpoint(checkpoint).await?;
        }

        let count = bounds.len() as i32;
        self.partition_counts.insert(topic.to_owned(), count);
        Ok(count)
    }

    /// Returns the last known limits of a local topic's upstream topic.
    pub(crate) async fn limits(&mut self, topic: &str) -> Result<TopicLimits> {
        match self.limits.get(topic) {
            Some(limits) => Ok(*limits),
            None => self.reload_limits(topic).await,
        }
    }

    /// Returns the current limits of a local topic's upstream topic.
    pub(crate) async fn reload_limits(&mut self, topic: &str) -> Result<TopicLimits> {
        let name = self.site.data_topic(topic);
        let limits = TopicLimits::load(self.reader.client(), &name).await?;
        self.limits.insert(topic.to_owned(), limits);
        Ok(limits)
    }

    /// Commits a checkpoint without any records.
    pub(crate) async fn replace_checkpoint(&mut self, mut checkpoint: Checkpoint) -> Result<()> {
        self.begin()?;
        self.commit(checkpoint.snapshot(), checkpoint).await
    }

    /// Writes the chunks of a local topic, and commits their positions.
    pub(crate) async fn forward(
        &mut self,
        topic: &str,
        delivery: Delivery,
        chunks: Vec<Chunk>,
    ) -> Result<()> {
        let count = self.open_topic(topic).await?;
        let target = Arc::<str>::from(self.site.data_topic(topic));
        self.begin()?;

        // Send all chunks before waiting for any.
        let plain = if delivery == Delivery::AtLeastOnce {
            self.plain.as_ref()
        } else {
            None
        };
        let mut pending = Vec::new();
        let mut incidents = Vec::new();
        for Chunk {
            records,
            advance,
            incident,
        } in chunks
        {
            incidents.extend(incident);
            let partition = TopicPartition::new(Arc::clone(&target), advance.partition % count);
            let deliveries = match plain {
                Some(plain) => plain.send_batch(&partition, records).await,
                None => self.transactional.send_batch(&partition, records).await,
            };
            pending.push((advance, deliveries.map_err(EdgeError::of_delivery)?));
        }

        // Wait for the deliveries, and note where each partition's last record was written.
        let mut advances = Vec::new();
        let mut has_loss = false;
        for (mut advance, deliveries) in pending {
            let previous = self
                .checkpoint
                .position(topic, advance.partition)
                .and_then(|position| position.written_at);
            for delivery in deliveries {
                let written = delivery.await.map_err(EdgeError::of_delivery)?;
                advance.written_at = written.offset.map(|offset| (written.partition, offset));
                // If the upstream log assigns an offset that an earlier record had, it has been
                // truncated and has lost that record.
                if let Some((last_partition, last_offset)) = previous
                    && let Some(offset) = written.offset
                {
                    has_loss |= written.partition == last_partition && offset <= last_offset;
                }
            }
            advances.push(advance);
        }

        // Commit the positions. A delta cannot hold an incident, so that takes a snapshot.
        let mut checkpoint = Checkpoint::clone(&self.checkpoint);
        let mut record = checkpoint.advance(topic, &advances)?;
        if has_loss {
            report_upstream_loss(&mut checkpoint, &target);
        }
        for incident in incidents {
            checkpoint.add_incident(incident);
        }
        if has_loss || checkpoint.incidents.recent != self.checkpoint.incidents.recent {
            record = checkpoint.snapshot();
        }
        self.commit(record, checkpoint).await
    }

    /// Begins a transaction. The session counts as broken until [`Self::commit`] succeeds.
    fn begin(&mut self) -> Result<()> {
        assert!(!self.is_broken);
        self.is_broken = true;
        self.commits += 1;
        Ok(self.transactional.begin()?)
    }

    /// Commits the transaction with the `record` that stores `checkpoint`.
    async fn commit(&mut self, record: Record, checkpoint: Checkpoint) -> Result<()> {
        self.transactional
            .send_batch(
                &TopicPartition::new(self.site.positions_topic(), 0),
                vec![record],
            )
            .await?;
        self.transactional.commit().await?;
        self.checkpoint = Arc::new(checkpoint);
        self.is_broken = false;
        Ok(())
    }
}

fn report_upstream_loss(checkpoint: &mut Checkpoint, topic: &str) {
    checkpoint.incidents.resets += 1;
    checkpoint.add_incident(format!(
        "the upstream topic {topic} has lost forwarded records, which are not sent again"
    ));
}

/// Reads the checkpoint from the end of the positions topic. The window that is read doubles until
/// it has a snapshot.
async fn read_checkpoint(
    reader: &mut LogReader,
    topic: &Arc<str>,
    timeout: Duration,
) -> Result<Checkpoint> {
    let mut bounds = TopicBounds::load(reader.client(), topic).await?.bounds;
    let Range { start, end } = bounds.remove(&0).ok_or_else(|| unavailable_end(topic))?;

    // Begin with enough offsets for a snapshot and all its deltas. Each commit takes two offsets,
    // for its record and its transaction marker.
    let mut window = 2 * i64::from(DELTAS_MAX + 1);
    loop {
        let from = start.max(end.saturating_sub(window));
        let replayed = replay(reader, topic, from..end, timeout).await?;
        match replayed.checkpoint {
            Some(checkpoint) => return Ok(checkpoint),
            None if from > start => window = window.saturating_mul(2),
            None if replayed.has_records => {
                return Err(EdgeError::InvalidCheckpoint(
                    "there is no snapshot".to_owned(),
                ));
            }
            // The site has never committed.
            None => return Ok(Checkpoint::default()),
        }
    }
}

/// The contents of some offsets of the positions topic.
#[derive(Default)]
struct Replayed {
    /// `None` if the offsets have no snapshot.
    checkpoint: Option<Checkpoint>,
    has_records: bool,
}

/// Replays `offsets` of the positions topic. Fails if no fetch makes progress within `timeout`.
async fn replay(
    reader: &mut LogReader,
    topic: &Arc<str>,
    mut offsets: Range<i64>,
    timeout: Duration,
) -> Result<Replayed> {
    let mut replayed = Replayed::default();
    let mut last_progress = Instant::now();
    while !offsets.is_empty() {
        let Some(fetched) = reader.read(topic, 0, offsets.clone(), READ_BYTES).await? else {
            if last_progress.elapsed() > timeout {
                return Err(unavailable_end(topic));
            }
            continue;
        };

        for record in &fetched.records {
            Checkpoint::replay(&mut replayed.checkpoint, record)?;
            replayed.has_records = true;
        }
        offsets.start = fetched.next_offset;
        last_progress = Instant::now();
    }
    Ok(replayed)
}

fn unavailable_end(topic: &str) -> EdgeError {
    EdgeError::Unavailable(format!("the end of {topic}"))
}
