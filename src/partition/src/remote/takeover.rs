//! Prepares a new leader of a partition whose records are in object storage, also after a restart.
//! The leader locks out its predecessor, and loads every record that may have been acknowledged.
//! That is called a *takeover*; see docs/internals/bucket.md.
//!
//! Such a *diskless* partition has its records in two places in the *bucket* (object storage). The
//! older ones are in segments, which the latest *manifest* lists. The newer ones are in *journals*,
//! logs of small objects to which earlier leaders uploaded each batch before they acknowledged it.
//! The controller stores the *mark* ([`JournalMark`]), the offset up to which records may have been
//! acknowledged. The local log is only a cache.
//!
//! The previous leader may still be running and writing. In [`take_over`], the new leader takes
//! these steps:
//!
//! 1. It commits a manifest in its leader epoch, after which no earlier leader can commit one. That
//!    manifest's number identifies the new leader's *session*.
//! 2. It replaces its local log with the manifest's segments.
//! 3. It writes a *fence*, an object that tells the previous leader's journal of the takeover, and
//!    then replays all journals. The replay must reach the mark.
//! 4. It commits a second manifest, which closes the old journals where the replay ended, and names
//!    its own journal.
//! 5. If the replay did not end exactly at the mark, it has the controller record a new mark. Then
//!    it serves.
//!
//! For example, broker B takes over from broker A:
//!
//! ```text
//!   offset  0                 100                   150          160          170
//!           |---- segments ----|--- acknowledged ----|-- stored --|-- stored --|
//!                              |                    mark  before the  after the
//!                              |                          fence       fence
//!                              |<---------------- A's journal ---------------->|
//! ```
//!
//! B adopts the segments up to 100 and replays A's journal. A acknowledges a batch only if it finds
//! no fence after storing it, so the replay finds at least all acknowledged records. Suppose that
//! it ends at 160. B closes A's journal at 160, which excludes the batches that A stored too late,
//! raises the mark to 160, and appends from there.
//!
//! Had the replay ended at 140, below the mark, the bucket would have lost acknowledged records.
//! The takeover then fails, unless the topic allows unclean leader elections.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Read each
//! `is_injected(..)` as false.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use tailwater_metadata::{JournalMark, JournalMarkUpdate};
use tailwater_record::batches;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::object_store::Lane;
use tailwater_shards::{Counter, YieldBudget, count, now};
use tailwater_storage::Storage;
use tailwater_tiered::{
    Journal, JournalAccess, JournalReader, JournalRef, JournalStream, Manifest, ManifestKind,
    ManifestWriter, RemoteError,
};

use super::{ReplicaVersion, TieringError, summary_of};
use crate::{MarkStore, Partition, PartitionError, Truncation};

/// The most partitions that write their manifests at the same time.
const CONCURRENT_PARTITIONS: usize = 64;

/// Makes the partitions that [need a takeover](Partition::needs_takeover) lead, and returns the
/// partitions whose takeover failed. The partitions share their fences and downloads. A partition
/// must be in only one call at a time. Not cancellation safe.
pub async fn take_over(
    journal: &Rc<Journal>,
    storage: &Storage,
    marks: &dyn MarkStore,
    partitions: &[Rc<Partition>],
) -> Vec<(Rc<Partition>, TieringError)> {
    let mut takeovers = BTreeMap::new();
    let mut failed = Vec::new();

    // Steps 1 and 2: fence each partition's manifest and attach its segments.
    let mut begun = stream::iter(partitions)
        .map(|partition| async move {
            (
                partition,
                Box::pin(Takeover::begin(partition, journal, marks)).await,
            )
        })
        .buffer_unordered(CONCURRENT_PARTITIONS);
    while let Some((partition, result)) = begun.next().await {
        match result {
            Ok(takeover) => _ = takeovers.insert(partition.tp(), takeover),
            Err(error) => failed.push((Rc::clone(partition), error)),
        }
    }

    // Step 3: fence and replay the journals. One reader serves all partitions.
    let manifests = takeovers
        .iter()
        .map(|(tp, takeover)| (*tp, Rc::clone(takeover.writer.manifest())));
    let bucket = journal.bucket().in_lane(Lane::Takeover);
    let mut reader = JournalReader::new(&bucket, JournalAccess::Fence, manifests);
    while !takeovers.is_empty()
        && let Some((tp, read)) = reader.next().await
    {
        storage.wait_for_capacity().await;
        if let Some(takeover) = takeovers.get_mut(&tp)
            && let Err(error) = takeover.replay(read).await
        {
            failed.push((Rc::clone(takeover.partition), error));
            takeovers.remove(&tp);
        }
    }

    // Step 4: close the old journals. The partitions that need no new mark begin to serve.
    let mut finished = stream::iter(takeovers)
        .map(|(tp, takeover)| {
            let closed = reader.closed_journals(tp);
            async move {
                (
                    takeover.partition,
                    Box::pin(takeover.finish(journal, closed)).await,
                )
            }
        })
        .buffer_unordered(CONCURRENT_PARTITIONS);
    let mut unmarked = Vec::new();
    while let Some((partition, result)) = finished.next().await {
        match result {
            Ok(takeover) => unmarked.extend(takeover),
            Err(error) => failed.push((Rc::clone(partition), error)),
        }
    }

    // Step 5: record the new marks, and serve the remaining partitions.
    failed.extend(mark_and_serve(marks, unmarked).await);

    // Flag the partitions whose records are lost, so that their reads fail with a storage error.
    for (partition, error) in &failed {
        let is_damaged = matches!(error, TieringError::ManifestLost { .. })
            || matches!(error, TieringError::JournalLost { .. })
            || matches!(error, TieringError::Remote(error) if error.is_damage());
        if let Some(diskless) = &partition.diskless {
            diskless.is_damaged.set(is_damaged);
        }
    }
    failed
}

/// Records the new marks of all `takeovers` in one request, and returns the partitions that still
/// do not serve.
async fn mark_and_serve(
    marks: &dyn MarkStore,
    takeovers: Vec<UnmarkedTakeover<'_>>,
) -> Vec<(Rc<Partition>, TieringError)> {
    let updates = takeovers.iter().map(|unmarked| unmarked.update).collect();
    let accepted = marks.record_marks(updates).await.unwrap_or_default();

    let mut failed = Vec::new();
    let mut work = YieldBudget::default();
    for (index, unmarked) in takeovers.into_iter().enumerate() {
        let partition = unmarked.takeover.partition;
        let result = match accepted.get(index) {
            Some(true) => unmarked.takeover.serve(unmarked.stream),
            _ => Err(PartitionError::WrongRole.into()),
        };
        if let Err(error) = result {
            failed.push((Rc::clone(partition), error));
        }
        work.spend(1).await;
    }
    failed
}

/// One partition's takeover in progress.
struct Takeover<'a> {
    partition: &'a Rc<Partition>,
    writer: ManifestWriter,
    /// The partition's mark when the takeover began.
    mark: JournalMark,
    /// The first sign that records are lost. It is set only if the topic allows the takeover to
    /// continue regardless.
    damage: Option<TieringError>,
}

/// A takeover that may serve once its new mark is accepted.
struct UnmarkedTakeover<'a> {
    takeover: Takeover<'a>,
    stream: Rc<JournalStream>,
    update: JournalMarkUpdate,
}

impl<'a> Takeover<'a> {
    /// Commits the manifest that fences earlier leaders, and replaces the log with its segments.
    async fn begin(
        partition: &'a Rc<Partition>,
        journal: &Journal,
        marks: &dyn MarkStore,
    ) -> Result<Self, TieringError> {
        let bucket = &journal.bucket().in_lane(Lane::Takeover);
        let tp = partition.tp();
        let epoch = partition.leader_epoch();
        let mark = marks.journal_mark(tp);

        // Load the latest manifest, and check that the bucket has not lost a later one.
        let latest = bucket.load_manifest_unless_empty(tp).await?;
        partition.check_takes_over(epoch)?;
        partition.check_predecessor(latest.as_deref(), journal)?;
        let is_new = latest.is_none() && partition.log_end() == 0;
        let expected = mark.manifest;
        let damage = if latest.as_ref().map_or(0, |manifest| manifest.number) < expected {
            Some(partition.accept_loss(TieringError::ManifestLost { expected })?)
        } else {
            None
        };

        let fence = |latest| ManifestWriter::fence(bucket, tp, latest, epoch, ManifestKind::Tiered);
        let mut writer = fence(latest).await?;
        if writer.manifest().number < expected {
            // Skip the numbers of the lost manifests. Journals still have batches that are labelled
            // with the lost sessions, so those numbers must not be used again.
            let skipped = Manifest {
                number: expected,
                ..Manifest::clone(writer.manifest())
            };
            writer = fence(Some(Rc::new(skipped))).await?;
        }
        partition.check_takes_over(epoch)?;

        // Remember what was committed before the log is replaced, so that `finish` can report a
        // loss.
        if let Some(diskless) = &partition.diskless {
            let committed = partition.high_watermark().0;
            diskless
                .known_committed_end
                .update(|end| end.max(committed));
        }

        // A partition that has never had a manifest or a record has nothing to replace.
        if !is_new {
            partition.attach_remote(bucket, writer.manifest()).await?;
        }
        if mutant::is_injected(Mutant::TransactionsAbortedBeforeReplay) {
            partition.abort_lost_transactions()?;
        }
        Ok(Self {
            partition,
            writer,
            mark,
            damage,
        })
    }

    fn check_current(&self) -> Result<(), PartitionError> {
        self.partition
            .check_takes_over(self.writer.manifest().leader_epoch)
    }

    /// Appends one part of the replayed journals to the log, or handles the failure to read it.
    async fn replay(&mut self, read: Result<Bytes, RemoteError>) -> Result<(), TieringError> {
        self.check_current()?;
        match read {
            Ok(batches) => self.partition.replay_journal(&batches).await?,
            Err(error) if error.is_damage() => self.add_damage(error.into())?,
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    /// Records a sign of lost records, or fails with it if the topic does not allow unclean
    /// elections.
    fn add_damage(&mut self, error: TieringError) -> Result<(), TieringError> {
        self.damage
            .get_or_insert(self.partition.accept_loss(error)?);
        Ok(())
    }

    /// Commits the second manifest. Begins to serve and returns `None`, unless a new mark is needed
    /// first.
    async fn finish(
        mut self,
        journal: &Rc<Journal>,
        closed: Vec<JournalRef>,
    ) -> Result<Option<UnmarkedTakeover<'a>>, TieringError> {
        let partition = self.partition;
        let weak = Rc::downgrade(self.partition);
        let diskless = partition
            .diskless
            .as_ref()
            .ok_or(PartitionError::WrongRole)?;

        // The high watermark must reach the log end offset as soon as the partition serves.
        partition.sync().await?;
        self.check_current()?;

        let found_end = partition.log_end();
        let committed_end = self.mark.end_offset;
        if found_end < committed_end {
            self.add_damage(TieringError::JournalLost {
                found_end,
                committed_end,
            })?;
        }

        // Close the old journals and open this leader's stream, in one manifest commit.
        let on_change = Box::new(move || {
            if let Some(partition) = weak.upgrade() {
                partition.handle_journal_change();
            }
        });
        let writer = &mut self.writer;
        let restart_offset = diskless
            .restart_offset
            .take()
            .filter(|offset| *offset >= found_end && partition.topic().followed().is_some());
        let stream = match restart_offset {
            Some(offset) => journal.open_stream_at(writer, offset, on_change).await?,
            None => journal.open_stream(writer, closed, on_change).await?,
        };

        // Report a loss only now. Until the commit succeeded, a later leader could have replaced
        // the missing objects with segments.
        let committed_end = committed_end.max(diskless.known_committed_end.take());
        if self.damage.is_some() || found_end < committed_end {
            count(Counter::CommittedTruncations);
            tracing::error!(
                partition = %partition.name(),
                log_end = found_end,
                committed_end,
                damage = ?self.damage,
                "the bucket has lost committed records of a diskless partition"
            );
        }
        self.check_current()?;

        // The source of this mirror has deleted the offsets that follow the log. The manifest has
        // skipped them, so make the log match it.
        if restart_offset.is_some() {
            let manifest = self.writer.manifest();
            partition.attach_remote(journal.bucket(), manifest).await?;
        }

        // Replayed records beyond the mark are about to become visible, and a producer's retry of
        // them will be acknowledged. A new mark must cover them first.
        if partition.log_end() == self.mark.end_offset
            || mutant::is_injected(Mutant::ReplayNotMarked)
        {
            return self.serve(stream).map(|()| None);
        }

        let update = JournalMarkUpdate {
            lost: self.damage.is_some().then_some(self.mark),
            ..partition.mark_update(&stream)
        };
        Ok(Some(UnmarkedTakeover {
            takeover: self,
            stream,
            update,
        }))
    }

    /// Begins the leader epoch, and hands the journal stream and the manifest writer to the
    /// partition.
    fn serve(mut self, stream: Rc<JournalStream>) -> Result<(), TieringError> {
        self.check_current()?;
        let partition = self.partition;
        let diskless = partition
            .diskless
            .as_ref()
            .ok_or(PartitionError::WrongRole)?;

        let manifest = Rc::clone(self.writer.manifest());

        // Begin the epoch in the log, unless the topic is a mirror and has its source's epochs.
        // Dropping the result skips the wait for the epoch to be durable. After a crash, the log is
        // loaded from the bucket again.
        if partition.topic().followed().is_none() {
            drop(partition.log().begin_epoch(manifest.leader_epoch)?);
        }
        partition.log().set_remote(summary_of(&manifest));

        // Expire the transaction verifications (KIP-890) that began before now, because the
        // replayed markers may have ended their transactions.
        partition.verifications_valid_from_ns.set(now().as_nanos());

        diskless.set_manifest_log_start(manifest.log_start);
        diskless.is_damaged.set(false);
        diskless.marked_end.set(stream.committed_end());
        diskless.stream.replace(Some(stream));

        // No client waits for this writer's later requests, so give them low priority.
        self.writer.set_lane(Lane::Bulk);
        diskless.writer.replace(Some(self.writer));

        // If the topic is a promoted mirror, the replay has brought back the source's producers.
        // In a cluster, `resume_serving` forgets them when the replica begins to lead.
        partition.try_take_over_if_promoted();
        partition.resume_serving();
        count(Counter::DisklessTakeovers);
        Ok(())
    }
}

impl Partition {
    /// Appends the output of a [`JournalReader`] to a log that has [attached](Self::attach_remote)
    /// the same manifest. Works in any role. Not cancellation safe.
    ///
    /// # Errors
    /// Fails if the partition is unavailable, or if storage rejects a batch.
    pub async fn replay_journal(&self, bytes: &Bytes) -> Result<(), PartitionError> {
        let mut work = YieldBudget::default();
        for batch in batches(bytes) {
            let batch = batch.map_err(|error| PartitionError::Storage(error.to_string()))?;
            self.check_available()?;
            let base_offset = batch.header.base_offset;
            let log_start = self.log_start();

            // DeleteRecords can leave the log start offset inside a batch. Restart the empty log at
            // the start of that batch, and restore the log start offset after the append.
            let contains_start = base_offset < log_start && log_start == self.log_end();
            if contains_start {
                self.begin_truncation();
                let result = Box::pin(self.truncate_log(Truncation::RestartAt(base_offset))).await;
                self.end_truncation();
                result?;
            }

            self.copy_batch(bytes.slice(batch.range), &batch.header)?;
            if contains_start {
                self.log().advance_log_start(log_start)?;
            }
            work.spend(1).await;
        }
        Ok(())
    }

    /// Returns `damage` if the topic allows unclean elections, and otherwise fails with it.
    fn accept_loss(&self, damage: TieringError) -> Result<TieringError, TieringError> {
        if self.topic().config.unclean_leader_election {
            Ok(damage)
        } else {
            Err(damage)
        }
    }

    /// Checks that the partition still needs a takeover, and is still in `leader_epoch`.
    fn check_takes_over(&self, leader_epoch: i32) -> Result<(), PartitionError> {
        if self.needs_takeover() && self.leader_epoch() == leader_epoch {
            Ok(())
        } else {
            Err(PartitionError::WrongRole)
        }
    }

    /// Checks that `latest` is no older than the manifests that this replica has seen, and was not
    /// written by another leader in this or a later epoch.
    fn check_predecessor(
        &self,
        latest: Option<&Manifest>,
        journal: &Journal,
    ) -> Result<(), TieringError> {
        let recorded = self.remote_summary().map_or(0, |summary| summary.manifest);
        // The summary is durable only after a checkpoint, but any record shows that there was a
        // manifest.
        let has_records = self.log_end() > 0;
        let expected = recorded.max(u64::from(has_records));
        if latest.map_or(0, |manifest| manifest.number) < expected
            && !self.topic().config.unclean_leader_election
        {
            return Err(TieringError::ManifestLost { expected });
        }

        let Some(latest) = latest else {
            return Ok(());
        };
        let leader_epoch = self.leader_epoch();

        // A manifest of this epoch may come from this broker's earlier attempt if it is the first
        // of its session (step 1), or if it names this shard's journal (step 4).
        let may_be_own = latest.session == latest.number
            || latest
                .journals
                .last()
                .is_some_and(|entry| entry.id == journal.id());

        // A standalone broker that mirrors another cluster keeps its leader epoch over a restart,
        // so the manifest may also come from its previous process.
        let keeps_epoch = self.replica().is_none() && self.topic().followed().is_some();
        let is_own_attempt = latest.leader_epoch == leader_epoch && (may_be_own || keeps_epoch);
        if latest.leader_epoch < leader_epoch || is_own_attempt {
            return Ok(());
        }

        Err(match self.replica() {
            Some(_) => TieringError::BucketConflict {
                leader_epoch,
                log_end: self.log_end(),
                remote_epoch: latest.leader_epoch,
                remote_end: latest.end_offset(),
            },
            None => TieringError::ForeignManifest {
                number: latest.number,
                reason: "its leader epoch is not below this broker's",
            },
        })
    }

    /// Returns the takeover's manifest writer, or a new writer after a failed commit. The log needs
    /// no reconciliation, because it was loaded from the bucket.
    pub(super) async fn diskless_writer(
        &self,
        stream: &JournalStream,
        version: ReplicaVersion,
    ) -> Result<ManifestWriter, TieringError> {
        if let Some(writer) = self
            .diskless
            .as_ref()
            .and_then(|diskless| diskless.writer.take())
        {
            return Ok(writer);
        }

        let bucket = stream.journal().bucket();
        let tp = self.tp();
        let epoch = version.leader_epoch;
        let latest = bucket.load_manifest(tp).await?;
        self.check_version(version)?;

        // Start a new session only if no other leader has taken over meanwhile.
        let is_own = |manifest: &Rc<Manifest>| {
            manifest.leader_epoch == epoch && manifest.journals.last() == Some(&stream.entry())
        };
        if !latest.as_ref().is_some_and(is_own) {
            self.step_down();
            return Err(PartitionError::WrongRole.into());
        }

        self.check_predecessor(latest.as_deref(), stream.journal())?;
        let writer = ManifestWriter::fence(bucket, tp, latest, epoch, ManifestKind::Tiered).await?;
        self.record_manifest(writer.manifest(), version).await?;
        Ok(writer)
    }
}
