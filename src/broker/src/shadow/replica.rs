//! A partition of a shadow, in the hands of whoever fills it.

use std::rc::Rc;

use bytes::Bytes;
use tailwater_record::BatchHeader;
use tailwater_storage::TopicPartition;

use crate::partition::{Back, Partition};
use crate::until::Until;
use crate::{Broker, BrokerError};

/// A partition that copies, on the shard that owns it. One task at a time may change it. Every change is refused
/// once its topic is deleted or its promotion has begun.
pub struct Replica {
    broker: Broker,
    partition: Rc<Partition>,
}

impl Broker {
    /// The partition, if this shard owns it and its topic follows a source.
    pub fn replica(&self, tp: TopicPartition) -> Option<Replica> {
        let partition = self.inner.partitions.borrow().find(tp).ok()?;
        Some(Replica {
            broker: self.clone(),
            partition,
        })
        .filter(Replica::follows)
    }
}

impl Replica {
    /// Which one it is.
    pub fn topic_partition(&self) -> TopicPartition {
        self.partition.tp()
    }

    /// Whether its topic still follows.
    pub fn follows(&self) -> bool {
        self.partition.topic().followed().is_some()
    }

    /// Whether its topic is compacted.
    pub fn is_compacted(&self) -> bool {
        self.partition.topic().config.compact
    }

    /// For how long compaction leaves a tombstone or the end of a transaction, in ms.
    pub fn delete_retention_ms(&self) -> i64 {
        self.partition.topic().config.delete_retention_ms
    }

    /// When its last batch was appended, or earlier, in Unix ms.
    pub fn appended_ms(&self) -> Option<i64> {
        self.partition.log().appended_ms()
    }

    /// Its first offset.
    pub fn log_start(&self) -> i64 {
        self.partition.log_start()
    }

    /// The offset after its last batch.
    pub fn end(&self) -> i64 {
        self.partition.ends().appended.0
    }

    /// Whether it has no records.
    pub fn is_empty(&self) -> bool {
        self.log_start() == self.end()
    }

    /// Below this offset all is durable, and readers get it.
    pub fn high_watermark(&self) -> i64 {
        self.partition.high_watermark().0
    }

    /// Below this offset no transaction is open.
    pub fn last_stable_offset(&self) -> i64 {
        self.partition.last_stable_offset().0
    }

    /// The epoch that clients are told.
    pub fn leader_epoch(&self) -> i32 {
        self.partition.log().leader_epoch()
    }

    /// The epoch of its last batch; -1 if it has had none.
    pub fn last_epoch(&self) -> i32 {
        self.partition.log().last_epoch().unwrap_or(-1)
    }

    /// How to get back to a source whose `epoch` ends at `end` (KIP-279), and which may compact or not.
    pub fn way_back(&self, epoch: i32, end: i64, source_compacts: bool) -> Back {
        let log = self.partition.log();
        let (own_epoch, own_end) = log
            .epoch_end(epoch, self.end())
            .unwrap_or((epoch, self.end()));
        let offset = own_end.min(end);
        // Records that go may have been the reason for compaction, here or there, to remove some that stay.
        if offset < log.cleaned_end() || (offset < self.end() && source_compacts) {
            Back::RestartAt(offset.min(self.log_start()))
        } else if own_epoch < epoch {
            Back::StepTo(offset)
        } else {
            Back::TruncateTo(offset)
        }
    }

    /// Appends a batch as it is, when the log has room and those have had their turn who waited for it.
    ///
    /// # Errors
    /// A full disk, a batch that is too large or does not follow, an epoch that was not raised.
    pub async fn append(&self, batch: Bytes, header: &BatchHeader) -> Result<(), BrokerError> {
        let broker = &self.broker.inner;
        let _turn = broker.append_gate.acquire(1).await;
        broker.storage.room().await;
        let expiration_ms = broker.image.borrow().settings().producer_id_expiration_ms;
        self.partition.append_copy(batch, header, expiration_ms)
    }

    /// Waits until all that was appended survives a power cut.
    ///
    /// # Errors
    /// The broker stops.
    pub async fn durable(&self) -> Result<(), BrokerError> {
        Until::durable(&self.broker.inner, self.partition.position(self.end())).await
    }

    /// Moves the log start up to `offset`, or to the end.
    ///
    /// # Errors
    /// The log is out of service.
    pub fn advance_log_start(&self, offset: i64) -> Result<(), BrokerError> {
        self.partition.check_following()?;
        self.partition
            .log()
            .advance_log_start(offset.clamp(0, self.end()))?;
        Ok(())
    }

    /// Gives up records durably, on the word of the leader of `epoch`. Readers are told to ask again meanwhile.
    /// Await it to its end.
    ///
    /// # Errors
    /// A full disk or damage, which leave the records as they were.
    pub async fn go_back(&self, back: Back, epoch: i32) -> Result<(), BrokerError> {
        self.durable().await?;
        // Readers check their place once for each epoch: not before the last step.
        let is_due = epoch > self.leader_epoch() && !matches!(back, Back::StepTo(_));
        let raised = is_due.then_some((self.topic_partition(), epoch));
        let announce = self.broker.raise_epochs(Vec::from_iter(raised));
        Box::pin(self.partition.go_back(back, announce)).await
    }
}
