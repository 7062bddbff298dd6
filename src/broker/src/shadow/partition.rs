//! The handle through which a shadow fetcher writes to a partition.

use std::rc::Rc;

use bytes::Bytes;
use tailwater_partition::{Acks, Partition, Truncation};
use tailwater_record::BatchHeader;
use tailwater_storage::TopicPartition;

use crate::{Broker, BrokerError};

/// A partition that mirrors another cluster, on its owning shard. Only one task at a time may modify it. All changes
/// fail once its topic is deleted or its promotion has started.
pub struct ShadowPartition {
    broker: Broker,
    partition: Rc<Partition>,
}

impl Broker {
    /// Returns the partition if this shard owns it and its topic is mirroring a source.
    pub fn shadow_partition(&self, tp: TopicPartition) -> Option<ShadowPartition> {
        let partition = self.inner.partitions.borrow().find(tp).ok()?;
        Some(ShadowPartition {
            broker: self.clone(),
            partition,
        })
        .filter(ShadowPartition::follows)
    }
}

impl ShadowPartition {
    /// Returns the topic ID and partition index.
    pub fn topic_partition(&self) -> TopicPartition {
        self.partition.tp()
    }

    /// Returns whether the topic is still mirroring its source.
    pub fn follows(&self) -> bool {
        !self.partition.is_leader()
    }

    /// Returns whether the topic is compacted.
    pub fn is_compacted(&self) -> bool {
        self.partition.topic().config.compact
    }

    /// Returns how long compaction retains tombstones and transaction markers, in ms.
    pub fn delete_retention_ms(&self) -> i64 {
        self.partition.topic().config.delete_retention_ms
    }

    /// Returns a lower bound on the time of the last append, in Unix ms.
    pub fn appended_ms(&self) -> Option<i64> {
        self.partition.last_append_ms()
    }

    /// Returns the log start offset.
    pub fn log_start(&self) -> i64 {
        self.partition.log_start()
    }

    /// Returns the log end offset.
    pub fn end(&self) -> i64 {
        self.partition.log_end()
    }

    /// Returns whether the partition has no records.
    pub fn is_empty(&self) -> bool {
        self.log_start() == self.end()
    }

    /// Returns the high watermark, below which records are durable and visible.
    pub fn high_watermark(&self) -> i64 {
        self.partition.high_watermark().0
    }

    /// Returns the last stable offset.
    pub fn last_stable_offset(&self) -> i64 {
        self.partition.last_stable_offset().0
    }

    /// Returns the leader epoch that is reported to clients.
    pub fn leader_epoch(&self) -> i32 {
        self.partition.leader_epoch()
    }

    /// Returns the leader epoch of the last batch, or -1 if there has been none.
    pub fn last_epoch(&self) -> i32 {
        self.partition.last_epoch().unwrap_or(-1)
    }

    /// Returns the truncation needed to match the source cluster, in which leader epoch `epoch` ends at offset `end`
    /// (KIP-279).
    pub fn truncation_for(&self, epoch: i32, end: i64, source_compacts: bool) -> Truncation {
        self.partition.truncation_for(epoch, end, source_compacts)
    }

    /// Appends a batch unchanged, after queueing for WAL space behind earlier appends. `remaining_bytes` is the size of
    /// this batch and the fetched ones after it.
    ///
    /// # Errors
    /// Fails if the disk is full, the batch is too large or out of order, or its epoch has not been raised yet.
    pub async fn append(
        &self,
        batch: Bytes,
        header: &BatchHeader,
        remaining_bytes: usize,
    ) -> Result<(), BrokerError> {
        let broker = &self.broker.inner;
        broker
            .append_queue
            .push([self.partition.tp()], batch.len())
            .admitted(&broker.storage)
            .await;
        let expiration_ms = broker.image.borrow().settings().producer_id_expiration_ms;
        self.partition.expect_appends(remaining_bytes);
        Ok(self
            .partition
            .append_as_follower(batch, header, expiration_ms)?)
    }

    /// Waits until all appended batches are durable.
    ///
    /// # Errors
    /// Fails if the broker is shutting down.
    pub async fn durable(&self) -> Result<(), BrokerError> {
        Ok(self
            .partition
            .wait_committed(self.end(), Acks::Durable)
            .await?)
    }

    /// Advances the log start offset to `offset`, but not beyond the log end offset.
    ///
    /// # Errors
    /// Fails if the partition is offline.
    pub fn advance_log_start(&self, offset: i64) -> Result<(), BrokerError> {
        Ok(self.partition.follow_log_start(offset)?)
    }

    /// Durably truncates the log, as directed by the source's leader in `epoch`. Reads get a retriable error meanwhile.
    /// Not cancellation safe.
    ///
    /// # Errors
    /// Fails if the disk is full or the log is corrupt, leaving the records unchanged.
    pub async fn truncate(&self, truncation: Truncation, epoch: i32) -> Result<(), BrokerError> {
        self.durable().await?;
        // Consumers validate their position once per leader epoch, so raise the leader epoch only with the last
        // truncation step.
        let is_due = epoch > self.leader_epoch() && !matches!(truncation, Truncation::StepTo(_));
        let raised = is_due.then_some((self.topic_partition(), epoch));
        let announce = self.broker.raise_epochs(Vec::from_iter(raised));
        Box::pin(self.partition.truncate(truncation, announce)).await
    }
}
