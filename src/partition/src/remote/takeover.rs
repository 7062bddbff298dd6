//! The steps with which every new leader of a diskless partition begins, also after a restart:
//!
//! 1. It commits a manifest in its leader epoch, after which no earlier leader can.
//! 2. It replaces its log by the manifest's segments.
//! 3. It fences the open journal, and then replays all journals. The result must reach the partition's [`JournalMark`].
//! 4. It commits a manifest that closes them at the end of the replay, and names its own.
//! 5. If the replay did not end at the mark, it records a new one.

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

/// The partitions that write their manifests at a time.
const CONCURRENT_PARTITIONS: usize = 64;

/// Makes the partitions that [need a takeover](Partition::needs_takeover) lead, and returns those that failed. They
/// share their fences and downloads. A partition must be in one call at a time. Not cancellation safe.
pub async fn take_over(
    journal: &Rc<Journal>,
    storage: &Storage,
    marks: &dyn MarkStore,
    partitions: &[Rc<Partition>],
) -> Vec<(Rc<Partition>, TieringError)> {
    let mut takeovers = BTreeMap::new();
    let mut failed = Vec::new();
    let mut begun = stream::iter(partitions)
        .map(|it| async move { (it, Box::pin(Takeover::begin(it, journal, marks)).await) })
        .buffer_unordered(CONCURRENT_PARTITIONS);
    while let Some((partition, result)) = begun.next().await {
        match result {
            Ok(takeover) => _ = takeovers.insert(partition.tp(), takeover),
            Err(error) => failed.push((Rc::clone(partition), error)),
        }
    }

    let manifests = (takeovers.iter()).map(|(tp, it)| (*tp, Rc::clone(it.writer.manifest())));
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

    let mut finished = stream::iter(takeovers)
        .map(|(tp, it)| {
            let closed = reader.closed_journals(tp);
            async move { (it.partition, Box::pin(it.finish(journal, closed)).await) }
        })
        .buffer_unordered(CONCURRENT_PARTITIONS);
    let mut unmarked = Vec::new();
    while let Some((partition, result)) = finished.next().await {
        match result {
            Ok(takeover) => unmarked.extend(takeover),
            Err(error) => failed.push((Rc::clone(partition), error)),
        }
    }
    failed.extend(mark_and_serve(marks, unmarked).await);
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

/// Records the new marks of all `takeovers` in one request, and returns the partitions that still do not serve.
async fn mark_and_serve(
    marks: &dyn MarkStore,
    takeovers: Vec<UnmarkedTakeover<'_>>,
) -> Vec<(Rc<Partition>, TieringError)> {
    let updates = takeovers.iter().map(|it| it.update).collect();
    let accepted = marks.record_marks(updates).await.unwrap_or_default();
    let mut failed = Vec::new();
    let mut work = YieldBudget::default();
    for (index, unmarked) in takeovers.into_iter().enumerate() {
        let partition = unmarked.takeover.partition;
        let result = match accepted.get(index) {
            Some(true) => unmarked.takeover.serve(unmarked.stream),
            _ => Err(PartitionError::WrongRole.into()),
        };
        failed.extend(result.err().map(|error| (Rc::clone(partition), error)));
        work.spend(1).await;
    }
    failed
}

/// One partition's takeover in progress.
struct Takeover<'a> {
    partition: &'a Rc<Partition>,
    writer: ManifestWriter,
    mark: JournalMark,
    /// The first sign that records are lost, if the topic allows that.
    damage: Option<TieringError>,
}

/// A takeover that may serve once its new mark is accepted.
struct UnmarkedTakeover<'a> {
    takeover: Takeover<'a>,
    stream: Rc<JournalStream>,
    update: JournalMarkUpdate,
}

impl<'a> Takeover<'a> {
    async fn begin(
        partition: &'a Rc<Partition>,
        journal: &Journal,
        marks: &dyn MarkStore,
    ) -> Result<Self, TieringError> {
        let bucket = &journal.bucket().in_lane(Lane::Takeover);
        let tp = partition.tp();
        let epoch = partition.leader_epoch();
        let mark = marks.journal_mark(tp);
        let latest = bucket.load_manifest_unless_empty(tp).await?;
        partition.check_takes_over(epoch)?;
        partition.check_predecessor(latest.as_deref(), journal)?;
        let is_new = latest.is_none() && partition.log_end() == 0;
        let expected = mark.manifest;
        let damage = if latest.as_ref().map_or(0, |it| it.number) < expected {
            Some(partition.accept_loss(TieringError::ManifestLost { expected })?)
        } else {
            None
        };
        let fence = |latest| ManifestWriter::fence(bucket, tp, latest, epoch, ManifestKind::Tiered);
        let mut writer = fence(latest).await?;
        if writer.manifest().number < expected {
            // Journals still have sections of the lost sessions, so their numbers must not be used again.
            let skipped = Manifest {
                number: expected,
                ..Manifest::clone(writer.manifest())
            };
            writer = fence(Some(Rc::new(skipped))).await?;
        }
        partition.check_takes_over(epoch)?;
        if let Some(diskless) = &partition.diskless {
            let committed = partition.high_watermark().0;
            diskless
                .known_committed_end
                .update(|end| end.max(committed));
        }
        if !is_new {
            partition.attach_remote(bucket, writer.manifest()).await?;
        }
        if mutant::is(Mutant::TransactionsAbortedBeforeReplay) {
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

    async fn replay(&mut self, read: Result<Bytes, RemoteError>) -> Result<(), TieringError> {
        self.check_current()?;
        match read {
            Ok(batches) => self.partition.replay_journal(&batches).await?,
            Err(error) if error.is_damage() => self.add_damage(error.into())?,
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn add_damage(&mut self, error: TieringError) -> Result<(), TieringError> {
        self.damage
            .get_or_insert(self.partition.accept_loss(error)?);
        Ok(())
    }

    /// Commits the second manifest, and serves unless that needs a new mark.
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
        let on_change = Box::new(move || {
            weak.upgrade()
                .iter()
                .for_each(|it| it.handle_journal_change())
        });
        let stream = journal
            .open_stream(&mut self.writer, closed, on_change)
            .await?;
        // Only this commit shows that no later leader has replaced the missing objects by segments.
        let committed_end = committed_end.max(diskless.known_committed_end.take());
        if self.damage.is_some() || found_end < committed_end {
            count(Counter::CommittedTruncations);
            tracing::error!(partition = %partition.name(), log_end = found_end, committed_end, damage = ?self.damage, "the bucket has lost committed records of a diskless partition");
        }
        self.check_current()?;
        // Records beyond the mark become visible now, and a producer's retry of them is acknowledged.
        if found_end == self.mark.end_offset || mutant::is(Mutant::ReplayNotMarked) {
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

    fn serve(mut self, stream: Rc<JournalStream>) -> Result<(), TieringError> {
        self.check_current()?;
        let partition = self.partition;
        let diskless = partition
            .diskless
            .as_ref()
            .ok_or(PartitionError::WrongRole)?;
        let manifest = Rc::clone(self.writer.manifest());
        drop(partition.log().begin_epoch(manifest.leader_epoch)?);
        partition.log().set_remote(summary_of(&manifest));
        partition.guards_valid_from_ns.set(now().as_nanos());
        diskless.set_manifest_log_start(manifest.log_start);
        diskless.is_damaged.set(false);
        diskless.marked_end.set(stream.committed_end());
        diskless.stream.replace(Some(stream));
        self.writer.set_lane(Lane::Bulk);
        diskless.writer.replace(Some(self.writer));
        partition.resume_serving();
        count(Counter::DisklessTakeovers);
        Ok(())
    }
}

impl Partition {
    /// Appends the output of a [`JournalReader`] to a log that has [attached](Self::attach_remote) the same manifest.
    /// Works in any role. Not cancellation safe.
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
            // DeleteRecords can leave the log start offset inside a batch.
            let contains_start = base_offset < log_start && log_start == self.log_end();
            if contains_start {
                self.begin_truncation();
                let result = Box::pin(self.truncate_log(Truncation::RestartAt(base_offset))).await;
                self.end_truncation();
                result?;
            }
            self.copy_batch(bytes.slice(batch.range), &batch.header, i64::MAX)?;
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

    fn check_takes_over(&self, leader_epoch: i32) -> Result<(), PartitionError> {
        if self.needs_takeover() && self.leader_epoch() == leader_epoch {
            Ok(())
        } else {
            Err(PartitionError::WrongRole)
        }
    }

    /// Checks that `latest` is no older than the manifests that this replica has seen, and is not another leader's of
    /// this or a later epoch.
    fn check_predecessor(
        &self,
        latest: Option<&Manifest>,
        journal: &Journal,
    ) -> Result<(), TieringError> {
        let recorded = self.remote_summary().map_or(0, |summary| summary.manifest);
        // The summary is durable only after a checkpoint, but any record shows that there was a manifest.
        let expected = recorded.max((self.log_end() > 0).into());
        if latest.map_or(0, |it| it.number) < expected
            && !self.topic().config.unclean_leader_election
        {
            return Err(TieringError::ManifestLost { expected });
        }
        let Some(latest) = latest else {
            return Ok(());
        };
        let leader_epoch = self.leader_epoch();
        let may_be_own = latest.session == latest.number
            || latest
                .journals
                .last()
                .is_some_and(|it| it.id == journal.id());
        if latest.leader_epoch < leader_epoch || latest.leader_epoch == leader_epoch && may_be_own {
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

    /// Returns the takeover's manifest writer, or after a failed commit a new one. The log needs no reconciliation,
    /// because it was loaded from the bucket.
    pub(super) async fn diskless_writer(
        &self,
        stream: &JournalStream,
        version: ReplicaVersion,
    ) -> Result<ManifestWriter, TieringError> {
        if let Some(writer) = self.diskless.as_ref().and_then(|it| it.writer.take()) {
            return Ok(writer);
        }
        let bucket = stream.journal().bucket();
        let tp = self.tp();
        let epoch = version.leader_epoch;
        let latest = bucket.load_manifest(tp).await?;
        self.check_version(version)?;
        let is_own = |it: &Rc<Manifest>| {
            it.leader_epoch == epoch && it.journals.last() == Some(&stream.entry())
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
