//! A site's ownership of its transactional ID.
//!
//! **Invariant:** a session fences earlier ones before it reads the checkpoint, and is not used after a failed write.
//! Its checkpoint is therefore the committed one, whatever happened to the previous commit.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::{
    BackgroundProducer, Compression, Config, Record, TransactionConfig, TransactionalProducer,
};
use tailwater_fleet::{Delivery, EdgeSettings, SiteName};
use tokio::time::Instant;

use crate::checkpoint::{Checkpoint, DELTAS_MAX};
use crate::error::{EdgeError, Result};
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
    commits: usize,
}

impl Session {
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
        let plain = if settings
            .forward
            .values()
            .any(|it| it.delivery == Delivery::AtLeastOnce)
        {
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
        Ok(Self {
            checkpoint: Arc::new(
                read_checkpoint(
                    &mut reader,
                    &upstream.site.positions_topic().into(),
                    timeout,
                )
                .await?,
            ),
            cluster_id: reader
                .client()
                .describe(Some(&[]))
                .await?
                .id
                .unwrap_or_default(),
            is_broken: false,
            site: upstream.site.clone(),
            reader,
            transactional,
            plain,
            partition_counts: BTreeMap::new(),
            commits: 0,
        })
    }

    pub(crate) fn sent_bytes(&self) -> usize {
        self.transactional.sent_bytes()
            + self
                .plain
                .as_ref()
                .map_or(0, BackgroundProducer::sent_bytes)
            + self.commits * COMMIT_OVERHEAD_BYTES
    }

    /// Returns the partition count of a local topic's upstream topic. The first call reports if that has lost records.
    pub(crate) async fn open_topic(&mut self, topic: &str) -> Result<i32> {
        if let Some(count) = self.partition_counts.get(topic) {
            return Ok(*count);
        }
        let name = self.site.data_topic(topic);
        let bounds = TopicBounds::load(self.reader.client(), &name).await?.bounds;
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
        Ok(*self
            .partition_counts
            .entry(topic.to_owned())
            .or_insert(bounds.len() as i32))
    }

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
        let plain = self
            .plain
            .as_ref()
            .filter(|_| delivery == Delivery::AtLeastOnce);
        let mut pending = Vec::new();
        for Chunk { records, advance } in chunks {
            let partition = (Arc::clone(&target), advance.partition % count);
            let deliveries = match plain {
                Some(plain) => plain.send_batch(&partition, records).await?,
                None => self.transactional.send_batch(&partition, records).await?,
            };
            pending.push((advance, deliveries));
        }
        let mut advances = Vec::new();
        let mut has_loss = false;
        for (mut advance, deliveries) in pending {
            let previous = self
                .checkpoint
                .position(topic, advance.partition)
                .and_then(|it| it.written_at);
            for delivery in deliveries {
                let written = delivery.await?;
                advance.written_at = written.offset.map(|offset| (written.partition, offset));
                // An offset is assigned again only if the log has lost its end.
                has_loss |=
                    previous
                        .zip(written.offset)
                        .is_some_and(|((partition, last), offset)| {
                            partition == written.partition && offset <= last
                        });
            }
            advances.push(advance);
        }
        let mut checkpoint = Checkpoint::clone(&self.checkpoint);
        let mut record = checkpoint.advance(topic, &advances)?;
        if has_loss {
            report_upstream_loss(&mut checkpoint, &target);
            record = checkpoint.snapshot();
        }
        self.commit(record, checkpoint).await
    }

    fn begin(&mut self) -> Result<()> {
        assert!(!self.is_broken);
        self.is_broken = true;
        self.commits += 1;
        Ok(self.transactional.begin()?)
    }

    async fn commit(&mut self, record: Record, checkpoint: Checkpoint) -> Result<()> {
        self.transactional
            .send_batch(&(self.site.positions_topic().into(), 0), vec![record])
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

/// Reads ever more of the end of the positions topic, until that has a snapshot.
async fn read_checkpoint(
    reader: &mut LogReader,
    topic: &Arc<str>,
    timeout: Duration,
) -> Result<Checkpoint> {
    let unavailable = || EdgeError::Unavailable(format!("the end of {topic}"));
    let Range { start, end } = TopicBounds::load(reader.client(), topic)
        .await?
        .bounds
        .remove(&0)
        .ok_or_else(unavailable)?;
    // Each commit has a record and a marker.
    let mut window = 2 * i64::from(DELTAS_MAX + 1);
    loop {
        let from = start.max(end.saturating_sub(window));
        let mut state = None;
        let mut offset = from;
        let mut is_empty = true;
        let mut last_progress = Instant::now();
        while offset < end {
            match reader.read(topic, 0, offset..end, READ_BYTES).await? {
                Some(fetched) => {
                    fetched
                        .records
                        .iter()
                        .try_for_each(|record| Checkpoint::replay(&mut state, record))?;
                    is_empty &= fetched.records.is_empty();
                    offset = fetched.next_offset;
                    last_progress = Instant::now();
                }
                None if last_progress.elapsed() > timeout => return Err(unavailable()),
                None => {}
            }
        }
        match state {
            Some(checkpoint) => return Ok(checkpoint),
            None if from > start => window = window.saturating_mul(2),
            None if is_empty => return Ok(Checkpoint::default()),
            None => {
                return Err(EdgeError::InvalidCheckpoint(
                    "there is no snapshot".to_owned(),
                ));
            }
        }
    }
}
