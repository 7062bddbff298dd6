//! The handle through which a link's fetcher writes to a partition.
//!
//! A *link* copies topics from another cluster, the *source*, into local *mirror* topics with the
//! same offsets and leader epochs. A [`MirrorPartition`] leads in this cluster, but treats the
//! source much like a follower treats its leader: it appends the source's batches unchanged, and
//! truncates its log when the source says so. A leader epoch of the source is recorded in the
//! metadata before any batch of that epoch is appended.
//!
//! A [`Mutant`] is a deliberate bug that only tests enable, to prove that they detect it.

use std::ops::Deref;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_metadata::SourceEpoch;
use tailwater_metadata::link::MirrorMarks;
use tailwater_metadata::request::MirrorRequest;
use tailwater_partition::{Partition, Truncation};
use tailwater_record::BatchHeader;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sleep;
use tailwater_storage::TopicPartition;

use crate::metrics::Traffic;
use crate::{Broker, BrokerError};

/// The pause between two requests for the leader epoch that follows a truncation.
const EPOCH_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The end of a mirror's log, on which a fetch from the source is based.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogEnd {
    /// The log end offset.
    pub offset: i64,
    /// The leader epoch of the last batch, or -1 if the log is empty.
    pub epoch: i32,
}

/// A partition that mirrors another cluster, on its owning shard. Only one task at a time may
/// modify it.
///
/// The replica can lose and regain its leadership during any await, so each change names the
/// [`LogEnd`] that it expects.
pub struct MirrorPartition {
    broker: Broker,
    partition: Rc<Partition>,
}

impl Deref for MirrorPartition {
    type Target = Rc<Partition>;

    fn deref(&self) -> &Rc<Partition> {
        &self.partition
    }
}

impl Broker {
    /// Returns the partition if this shard leads it and its topic is mirroring a source.
    pub fn mirror_partition(&self, tp: TopicPartition) -> Option<MirrorPartition> {
        let partition = self
            .replica(tp)
            .filter(|partition| partition.is_mirroring())?;
        Some(MirrorPartition {
            broker: self.clone(),
            partition,
        })
    }
}

impl MirrorPartition {
    /// Returns whether the replica is available, leads, and still mirrors its source.
    pub fn follows(&self) -> bool {
        self.is_mirroring() && self.check_available().is_ok()
    }

    /// Returns whether the partition has no records.
    pub fn is_empty(&self) -> bool {
        self.log_start() == self.log_end()
    }

    /// Returns the name of the topic on the source.
    pub fn source_name(&self) -> String {
        let topic = self.topic();
        match self.broker.image().link(topic.link().unwrap_or_default()) {
            Ok(link) => link.prefixes.source_name(&topic.name),
            Err(_) => topic.name.to_string(),
        }
    }

    /// Returns the end of the log.
    pub fn end(&self) -> LogEnd {
        LogEnd {
            offset: self.log_end(),
            epoch: if self.is_empty() {
                -1
            } else {
                self.last_fetched_epoch()
            },
        }
    }

    /// Returns the highest leader epoch of the source that the metadata has recorded.
    pub fn source_epoch(&self) -> i32 {
        self.topic()
            .followed()
            .map_or(-1, |origin| origin.epoch(self.tp().partition))
    }

    /// Returns the partition's *marks*: the notes in the metadata on how far mirroring has come,
    /// and on what it may have missed, such as offsets that the source deleted first.
    pub fn marks(&self) -> MirrorMarks {
        self.topic()
            .followed()
            .and_then(|origin| origin.marks.get(&self.tp().partition).copied())
            .unwrap_or_default()
    }

    /// Durably adds to the partition's [marks](Self::marks).
    ///
    /// # Errors
    /// The controller does not respond.
    pub async fn add_marks(&self, marks: MirrorMarks) -> Result<(), BrokerError> {
        let request = MirrorRequest::Mark(self.tp().topic, vec![(self.tp().partition, marks)]);
        Box::pin(self.broker.change_mirrors(request)).await
    }

    /// Returns the entry of [`MirrorRequest::RaiseEpochs`] that records the source's
    /// `leader_epoch`.
    pub fn epoch_change(&self, leader_epoch: i32) -> SourceEpoch {
        let tp = self.tp();
        SourceEpoch {
            topic_id: tp.topic,
            partition: tp.partition,
            leader_epoch,
            truncated_in: None,
        }
    }

    /// Checks that the replica still follows its source and that its log ends at `expected`, so
    /// that a fetch from there may change the log. The result holds until the next await.
    ///
    /// # Errors
    /// `NotLeaderOrFollower`.
    pub fn check_at(&self, expected: LogEnd) -> Result<(), BrokerError> {
        let is_same =
            self.log_end() == expected.offset && (self.is_empty() || self.end() == expected);
        if is_same && self.follows() {
            Ok(())
        } else {
            Err(BrokerError::NotLeaderOrFollower)
        }
    }

    /// Appends a batch unchanged, after queueing for WAL space behind earlier appends.
    /// `remaining_bytes` is the size of this batch and the fetched ones after it. Only on an empty
    /// diskless partition may the batch begin below `at`.
    ///
    /// # Errors
    /// Fails if the disk is full, the batch is too large or out of order, or its epoch has not been
    /// recorded yet.
    pub async fn append(
        &self,
        at: LogEnd,
        batch: Bytes,
        header: &BatchHeader,
        remaining_bytes: usize,
    ) -> Result<(), BrokerError> {
        let got = header.partition_leader_epoch;
        let current = self.source_epoch();
        if got > current {
            return Err(BrokerError::UnknownLeaderEpoch { got, current });
        }

        if self.last_epoch() > Some(got) {
            // The log knows a newer epoch than the batch's. That happens if this topic was the
            // original, began an epoch without writing records, and was then turned into a mirror.
            // Truncating at the log end removes that epoch and no records.
            Box::pin(self.truncate(at, Truncation::TruncateTo(at.offset), current)).await?;
        }

        // Wait for WAL space, then check that the log has not changed meanwhile.
        let broker = &self.broker.inner;
        let blocked = broker.load_meter.begin_wal_wait();
        broker
            .append_queue
            .push([self.tp()], batch.len())
            .admitted(&broker.storage)
            .await;
        drop(blocked);
        self.check_at(at)?;

        self.expect_appends(remaining_bytes);
        let traffic = Traffic {
            bytes_in: batch.len() as u64,
            records_in: header.record_count.unsigned_abs().into(),
            ..Traffic::default()
        };
        broker
            .load_meter
            .count_partition_work(self.tp(), batch.len());
        if self.is_diskless() && header.base_offset < at.offset {
            Box::pin(self.append_across_log_start(&batch)).await?;
        } else {
            self.append_as_follower(batch, header)?;
        }
        broker.count_traffic(self.tp(), traffic);
        Ok(())
    }

    /// Durably truncates the log, as directed by the source's leader in `epoch`. Reads get a
    /// retriable error meanwhile. Not cancellation safe.
    ///
    /// # Errors
    /// Fails if the disk is full or the log is corrupt, leaving the records unchanged. A diskless
    /// partition can only restart at or above its log end. It does so in the background, and fails
    /// with `NotLeaderOrFollower` meanwhile.
    pub async fn truncate(
        &self,
        at: LogEnd,
        truncation: Truncation,
        epoch: i32,
    ) -> Result<(), BrokerError> {
        self.sync().await?;
        self.check_at(at)?;
        if self.is_diskless()
            && let Truncation::RestartAt(offset) = truncation
        {
            if self.is_empty() && offset == at.offset {
                return Ok(());
            }
            self.restart_in_bucket(offset);
            return Err(BrokerError::NotLeaderOrFollower);
        }

        // Adopt the source's leader epoch only with the last step of a truncation, because
        // consumers validate their position once per leader epoch. `StepTo` means that more steps
        // may follow, and -1 leaves the recorded epoch unchanged.
        let epoch = if matches!(truncation, Truncation::StepTo(_)) {
            -1
        } else {
            epoch
        };

        // After removing the records, the partition runs `announce` to record the new epochs.
        let local_epoch = self.leader_epoch();
        let announce = async {
            let is_shorter = self.log_end() < at.offset
                && !mutant::is_injected(Mutant::MirrorTruncatesInSameEpoch);
            self.announce(SourceEpoch {
                truncated_in: is_shorter.then_some(local_epoch),
                ..self.epoch_change(epoch)
            })
            .await
        };
        Box::pin(self.partition.truncate(truncation, announce)).await
    }

    /// Records the epochs after a truncation, and has the controller start a new local leader epoch
    /// if records were removed.
    ///
    /// In a cluster, the followers have acknowledged the removed records in the current epoch. The
    /// leader must therefore not serve again until that epoch has ended.
    async fn announce(&self, change: SourceEpoch) -> Result<(), BrokerError> {
        if change.truncated_in.is_none() && change.leader_epoch <= self.source_epoch() {
            return Ok(());
        }

        // Repeat the request until this replica has left the epoch in which it truncated.
        loop {
            let result = self
                .broker
                .change_mirrors(MirrorRequest::RaiseEpochs(vec![change]))
                .await;
            if !self.broker.is_cluster_node()
                || !self.is_truncating()
                || change.truncated_in != Some(self.leader_epoch())
            {
                return result;
            }
            sleep(EPOCH_RETRY_INTERVAL).await;
        }
    }
}
