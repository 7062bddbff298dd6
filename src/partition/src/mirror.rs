//! The leader of a partition that is copied from or to another cluster.
//!
//! A *mirror* topic copies a topic of another cluster, its *source*. The mirror's leader is a
//! follower of the source and a leader to everyone else. It begins no epoch in its log and writes
//! no batch of its own.
//!
//! *Promotion* turns a mirror into an ordinary, writable topic.
//! [`Partition::take_over_if_promoted`] then begins a local epoch, aborts the source's open
//! transactions and forgets the source's producers. The *handover* is the offset at which the
//! source's records end.
//!
//! In a planned *switchover* to the other cluster, the source topic is first *frozen*: it accepts
//! only the batches of transactions that are already open, so that the mirror can catch up.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Read each
//! `is_injected(..)` as false.

use tailwater_metadata::Handover;
use tailwater_record::{BatchHeader, TxnMarker};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::wall_clock_ms;

use crate::{Partition, PartitionError};

impl Partition {
    /// Returns whether this replica leads, and gets its records from another cluster.
    pub fn is_mirroring(&self) -> bool {
        self.is_leader() && self.topic().followed().is_some()
    }

    /// Returns whether this is a mirror without records. The source sends whole batches, so the
    /// first batch may start below the log start offset, which then moves down. Tiered storage must
    /// not record the log start offset before that. A diskless partition's manifest may, because a
    /// replay accepts such a batch.
    pub(crate) fn may_restart_lower(&self) -> bool {
        self.is_mirroring()
            && !self.is_diskless()
            && self.log_start() == self.log_end()
            && self
                .remote_summary()
                .is_none_or(|summary| summary.segments == 0)
    }

    /// Returns whether this replica leads, no transaction is open, and every replica that can be
    /// elected has exactly this log. The high watermark alone does not show that: a follower may
    /// have more until it has fetched in this epoch.
    pub fn is_settled(&self) -> bool {
        let end = self.log_end();
        self.check_serves_as_leader().is_ok()
            && self.last_stable_offset().0 == end
            && self.producers().abort_markers().is_empty()
            && !self.is_below_min_isr()
            && self
                .followers()
                .iter()
                .all(|follower| !follower.is_in_sync || follower.end_offset == end)
    }

    /// Makes the leader of a promoted topic abort the source's open transactions and forget the
    /// source's producers. Returns where mirroring ended, or `None` if this replica does not lead a
    /// promoted topic.
    ///
    /// Every new leader repeats this, because a replica learns of those producers again through
    /// replication, a replay or remote storage.
    ///
    /// # Errors
    /// Fails if the partition is unavailable, or if storage rejects the epoch or a marker. Another
    /// call continues.
    pub fn take_over_if_promoted(&self) -> Result<Option<Handover>, PartitionError> {
        let Some(origin) = self.topic().origin.clone() else {
            return Ok(None);
        };
        let index = self.tp().partition;
        let source_epoch = origin.epoch(index);

        // A negative epoch means that no epoch of the source is recorded for this partition.
        if source_epoch < 0 || !self.is_leader() || self.is_mirroring() {
            return Ok(None);
        }

        let handover = self.take_over(source_epoch, self.leader_epoch(), origin.handover(index))?;
        Ok(Some(handover))
    }

    /// Takes over a restored partition in leader epoch `epoch`. `source_epoch` is the last epoch
    /// that was copied. The caller makes the changes durable with a checkpoint.
    ///
    /// # Errors
    /// Fails like [`Self::take_over_if_promoted`].
    pub fn take_over_from_source(
        &self,
        source_epoch: i32,
        epoch: i32,
    ) -> Result<Handover, PartitionError> {
        self.take_over(source_epoch, epoch, None)
    }

    /// Ends the source's history and continues the log in `epoch`. `recorded` is the handover in
    /// the metadata, if an earlier leader has recorded one.
    fn take_over(
        &self,
        source_epoch: i32,
        epoch: i32,
        recorded: Option<Handover>,
    ) -> Result<Handover, PartitionError> {
        self.check_available()?;
        let log = self.log();
        let end = self.log_end();
        if self.last_epoch() < Some(epoch) {
            // Do not wait for the epoch to be durable. After a crash, a later epoch begins instead.
            drop(log.begin_epoch(epoch)?);
            self.require_reads_from_owner();
        }

        // Find the offset at which the source's records end.
        let source_end_in_log = log
            .epoch_end(source_epoch, end)
            .map_or(end, |epoch_end| epoch_end.end_offset);

        // The log and the recorded handover can disagree, and the lower offset is right. The log's
        // is too high if retention has deleted the first local records, which moves the start of
        // their epoch up. The recorded one is too high if an unclean election has lost records.
        let offset = recorded.map_or(source_end_in_log, |handover| {
            handover.offset.min(source_end_in_log)
        });

        // Abort the open transactions. Their coordinator is in the source cluster, and will never
        // write markers here.
        let aborts = self.producers().abort_markers_below(offset);
        if !mutant::is_injected(Mutant::SourceTransactionsKept) {
            for abort in &aborts {
                self.write_marker(abort, wall_clock_ms())?;
            }
        }

        // Count the abort markers at `offset`, which belong to the source's producers too. Until
        // the handover is recorded, nothing else follows `offset`.
        let markers = i32::try_from(self.log_end() - offset).unwrap_or(i32::MAX);
        let aborted = recorded.map_or(markers, |handover| handover.aborted);
        if !mutant::is_injected(Mutant::SourceProducersKept) {
            self.producers().forget_mirrored(offset, aborted);
        }
        Ok(Handover { offset, aborted })
    }

    /// Like [`Self::take_over_if_promoted`], for callers that cannot fail. A promotion retries
    /// until it succeeds.
    pub(crate) fn try_take_over_if_promoted(&self) {
        if self.check_available().is_ok()
            && !self.is_moving()
            && let Err(error) = self.take_over_if_promoted()
        {
            tracing::error!(
                partition = %self.name(),
                %error,
                "failed to abort the transactions of a promoted topic's source"
            );
        }
    }

    /// Checks a new batch for a frozen topic, which accepts only the batches of its open
    /// transactions.
    #[cold]
    pub(crate) fn check_frozen_append(&self, header: &BatchHeader) -> Result<(), PartitionError> {
        let topic = self.topic();
        if self.has_open_transaction(header.producer_id, header.producer_epoch)
            || mutant::is_injected(Mutant::FrozenTopicWritable)
        {
            Ok(())
        } else {
            Err(PartitionError::Frozen(topic.name.clone()))
        }
    }

    /// Returns whether a transaction marker is not appended. A mirror skips all local markers. A
    /// frozen or overfull log skips a marker whose producer has no open transaction here.
    pub(crate) fn skips_marker(&self, marker: &TxnMarker) -> bool {
        let is_open_here = || {
            let open_transactions = self.producers().abort_markers();
            open_transactions
                .iter()
                .any(|open| open.producer_id == marker.producer_id)
        };
        self.topic().mirror().is_some()
            || ((self.topic().config.is_frozen || self.is_out_of_marker_room()) && !is_open_here())
    }
}
