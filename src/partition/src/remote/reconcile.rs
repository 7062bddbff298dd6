//! Compares tiered storage with a new leader's log, and makes that leader the only writer.
//!
//! A partition's remote segments are listed by the latest of its *manifests*, which are numbered
//! objects in the *bucket* (object storage). The local log's checkpoint names the manifest on which
//! the log relies, the *recorded* one. [`Reconciliation::run`] has three steps:
//!
//! 1. It checks, without writing, that this cluster wrote the latest manifest (which is otherwise
//!    *foreign*), and that no remote records are lost.
//! 2. It commits a *fence*, a manifest that keeps all earlier writers from committing another. The
//!    fence's number identifies the new writer's *session*.
//! 3. It repairs the differences, so that the remote segments are a prefix of the log.
//!
//! Throughout, `kept_end` is the end of the remote segments that match the log, or `None` if no
//! segment does. For example, with segments 0-99 and 100-199, and a log that diverges at 150 after
//! an unclean election, `kept_end` is 100 and the second segment is dropped.
//!
//! The `mutant::` calls are deliberate bugs that only the simulator's self-test enables. Read each
//! `is_injected(..)` as false.

use std::rc::Rc;

use bytes::Bytes;
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::{Counter, count};
use tailwater_storage::{EpochStart, RemoteSummary};
use tailwater_tiered::{
    Bucket, Manifest, ManifestEdit, ManifestKind, ManifestWriter, RemoteSegment,
};

use super::{ReplicaVersion, TieringError, summary_of};
use crate::Partition;

/// Returns the offset below which two logs are identical, given their leader epochs and end
/// offsets: the end of the latest epoch that both have (KIP-279). Returns 0 if there is none.
pub(super) fn common_end(
    ours: &[EpochStart],
    our_end: i64,
    theirs: &[EpochStart],
    their_end: i64,
) -> i64 {
    let end_of = |epochs: &[EpochStart], index: usize| {
        epochs
            .get(index + 1)
            .map_or(i64::MAX, |next| next.start_offset)
    };

    for (their_index, their_entry) in theirs.iter().enumerate().rev() {
        if let Ok(our_index) =
            ours.binary_search_by_key(&their_entry.leader_epoch, |entry| entry.leader_epoch)
        {
            let epoch_end = end_of(ours, our_index).min(end_of(theirs, their_index));
            return epoch_end.min(our_end).min(their_end);
        }
    }
    0
}

impl Partition {
    /// Returns the end of the whole remote segments below `upto` that match the log, or `None` if
    /// those segments hold no record of the log.
    pub(super) async fn matching_end(
        &self,
        bucket: &Bucket,
        manifest: &Manifest,
        upto: i64,
    ) -> Result<Option<i64>, TieringError> {
        let start = manifest.log_start.max(self.log_start());
        let mut end = common_end(
            &self.leader_epochs(),
            upto,
            &manifest.epochs,
            manifest.end_offset(),
        );

        // If the logs diverge inside a segment, none of that segment counts.
        if (start..manifest.end_offset()).contains(&end) {
            let segment = bucket.find_segment(self.tp(), manifest, end).await?;
            end = segment.map_or(start, |segment| segment.base_offset);
        }
        Ok((end > start && manifest.kind == ManifestKind::Tiered).then_some(end))
    }

    /// Fails if the log depends on remote records and the bucket's latest manifest is older than
    /// the recorded one.
    pub(super) fn check_manifest_exists(
        &self,
        latest: Option<&Manifest>,
    ) -> Result<(), TieringError> {
        let expected = self.remote_summary().map_or(0, |summary| summary.manifest);
        let is_lost = self.log().has_remote_only_records()
            && latest.is_none_or(|latest| latest.number < expected);
        self.is_manifest_lost.set(is_lost);
        if is_lost {
            Err(TieringError::ManifestLost { expected })
        } else {
            Ok(())
        }
    }

    /// Commits a manifest that drops the segments that end above `cut_from`, adds `append`, and has
    /// the current log start offset. Waits for that offset to be durable first.
    pub(super) async fn commit_manifest(
        &self,
        writer: &mut ManifestWriter,
        version: ReplicaVersion,
        cut_from: Option<i64>,
        append: Vec<RemoteSegment>,
    ) -> Result<(), TieringError> {
        let log = self.log();
        let log_start = self.log_start();
        let epochs = self.leader_epochs();
        if !mutant::is_injected(Mutant::ManifestTrimmedBeforeLogStartDurable) {
            log.wait_log_start_durable(log_start).await?;
        }

        self.check_version(version)?;
        writer
            .commit(ManifestEdit {
                log_start,
                cut_from,
                append,
                epochs,
            })
            .await?;
        self.record_manifest(writer.manifest(), version).await
    }

    /// Durably records a manifest that matches the log.
    pub(super) async fn record_manifest(
        &self,
        manifest: &Manifest,
        version: ReplicaVersion,
    ) -> Result<(), TieringError> {
        self.check_version(version)?;
        self.log().set_remote(summary_of(manifest));
        if let Some(diskless) = &self.diskless {
            diskless.set_manifest_log_start(manifest.log_start);
        }
        self.log().sync_remote().await?;
        Ok(self.check_version(version)?)
    }
}

/// The start of a leader's session: it fences earlier writers, and makes the manifest a prefix of
/// the log that reaches the local log start offset.
pub(super) struct Reconciliation<'a> {
    pub(super) partition: &'a Partition,
    pub(super) bucket: &'a Bucket,
    pub(super) version: ReplicaVersion,
}

impl Reconciliation<'_> {
    /// Returns the writer of the new session, whose manifest the log has recorded. Writes nothing
    /// if the latest manifest is lost or foreign.
    pub(super) async fn run(
        self,
        latest: Option<Rc<Manifest>>,
    ) -> Result<ManifestWriter, TieringError> {
        let Self {
            partition,
            bucket,
            version,
            ..
        } = self;

        // Check the latest manifest before writing anything.
        partition.check_manifest_exists(latest.as_deref())?;
        let recorded = partition.remote_summary();
        let mut kept_end = None;
        if let Some(latest) = &latest {
            let unforked_end = partition
                .unforked_end(bucket, latest, partition.log_end())
                .await?;
            kept_end = partition.matching_end(bucket, latest, unforked_end).await?;
            partition.check_version(version)?;
            partition.check_history(latest, unforked_end, version.leader_epoch)?;
            self.check_writer(latest, kept_end)?;
            self.check_coverage(latest, kept_end)?;
            self.record_manifest_number(latest.number).await?;
        }

        let mut writer = ManifestWriter::fence(
            bucket,
            partition.tp(),
            latest,
            version.leader_epoch,
            ManifestKind::Tiered,
        )
        .await?;
        partition.manifest_session.set(writer.manifest().session);
        partition.check_version(version)?;

        if mutant::is_injected(Mutant::DivergedManifestNotCut) {
            kept_end = Some(writer.manifest().end_offset());
        }
        self.repair(
            &mut writer,
            kept_end,
            recorded.map_or(0, |summary| summary.manifest),
        )
        .await?;
        Ok(writer)
    }

    /// On a standalone broker, durably records a manifest's number before its successor is written.
    /// This keeps the bucket at most one manifest ahead of the checkpoint, also over repeated
    /// crashes.
    async fn record_manifest_number(&self, manifest: u64) -> Result<(), TieringError> {
        let log = self.partition.log();
        if let Some(recorded) = log
            .remote()
            .filter(|summary| self.is_standalone() && summary.manifest != manifest)
        {
            log.set_remote(RemoteSummary {
                manifest,
                ..recorded
            });
            log.sync_remote().await?;
        }
        Ok(self.partition.check_version(self.version)?)
    }

    fn is_standalone(&self) -> bool {
        self.partition.replica().is_none()
    }

    /// Returns whether the manifest has records at or above the log start offset that the log does
    /// not have.
    fn diverges(&self, manifest: &Manifest, kept_end: Option<i64>) -> bool {
        let start = manifest.log_start.max(self.partition.log_start());
        kept_end.unwrap_or(start).max(start) < manifest.end_offset()
    }

    /// Checks that `latest` can have been written by this replica or by an earlier leader.
    fn check_writer(&self, latest: &Manifest, kept_end: Option<i64>) -> Result<(), TieringError> {
        let foreign = |reason| {
            Err(TieringError::ForeignManifest {
                number: latest.number,
                reason,
            })
        };

        let epoch = self.version.leader_epoch;
        let is_standalone = self.is_standalone();
        let recorded = self.partition.remote_summary();
        // Another writer has been active if the manifest's session is not this replica's last one.
        // A manifest that is only a fence does not count: it may be this replica's own, after a
        // fence that seemed to fail but took effect.
        let is_only_fence = latest.session == latest.number;
        let own_session = self.partition.manifest_session.get();
        let is_other_session = latest.session != own_session && !is_only_fence;

        // A standalone broker that mirrors another cluster keeps its leader epoch over a restart,
        // so the other session may be its own.
        let is_other_session =
            is_other_session && !(is_standalone && self.partition.is_mirroring());

        if latest.leader_epoch > epoch {
            return foreign("its leader epoch is higher than this broker's");
        }
        // The remaining checks do not apply to the backup from when the topic was compacted.
        if latest.kind == ManifestKind::Snapshot {
            return Ok(());
        }
        if latest.leader_epoch == epoch && is_other_session {
            return foreign("another writer uses the same leader epoch");
        }

        // In a cluster, other leaders may have written any number of manifests and records.
        if !is_standalone {
            return Ok(());
        }

        // A standalone broker is the only writer. A crash between a commit and the checkpoint can
        // leave the bucket one manifest ahead, but no more.
        if recorded.is_some_and(|summary| latest.number > summary.manifest + 1) {
            return foreign("it is newer than any that this broker has written");
        }
        if self.diverges(latest, kept_end) || latest.log_start > self.partition.log_end() {
            return foreign("it has records that this broker's log does not have");
        }
        Ok(())
    }

    /// Checks that `latest` has the records that are not local, unless another leader can have
    /// deleted them.
    fn check_coverage(&self, latest: &Manifest, kept_end: Option<i64>) -> Result<(), TieringError> {
        let log = self.partition.log();
        let expected = log.remote().map_or(0, |summary| summary.manifest);
        let lacks_records =
            log.has_remote_only_records() && kept_end.is_none_or(|end| end < log.local_log_start());

        // Another leader can have deleted the records only in a cluster, and only by writing a
        // manifest after the recorded one.
        let may_be_deleted_by_other = !self.is_standalone() && latest.number != expected;
        if lacks_records && !may_be_deleted_by_other {
            Err(TieringError::ManifestLost { expected })
        } else {
            Ok(())
        }
    }

    /// Resolves the differences between the log and the fenced manifest, whose segments match up to
    /// `kept_end`. `recorded` is the number of the manifest on which the log has relied so far.
    async fn repair(
        &self,
        writer: &mut ManifestWriter,
        mut kept_end: Option<i64>,
        recorded: u64,
    ) -> Result<(), TieringError> {
        let partition = self.partition;
        let manifest = Rc::clone(writer.manifest());
        let local_start = partition.local_log_start();
        if self.diverges(&manifest, kept_end) {
            count(Counter::RemoteTruncations);
            tracing::error!(
                partition = %partition.name(),
                ?kept_end,
                remote_end = manifest.end_offset(),
                "deleting remote records that an unclean election or a recovery has discarded"
            );
        }

        // If the remote segments end before the local log starts, there is a gap between them. Keep
        // them unless tiering was disabled and enabled again since the recorded manifest. In that
        // case, the remote records on which this log relied were deleted on purpose.
        if kept_end.is_some_and(|end| end < local_start)
            && self.was_replaced_since(&manifest, recorded).await?
        {
            kept_end = None;
        }
        partition.check_version(self.version)?;

        let mut append = Vec::new();
        // Records may have been deleted during the fence.
        kept_end = kept_end.filter(|end| *end > partition.log_start());
        match kept_end {
            None => partition.drop_remote_only_records().await?,
            Some(end) => {
                // An earlier leader has deleted the records below its log start offset.
                partition.log().advance_log_start(manifest.log_start)?;

                // Cover the missing offsets with an empty segment, so that the manifest reaches the
                // local log.
                if end < local_start {
                    count(Counter::RemoteTruncations);
                    tracing::error!(
                        partition = %partition.name(),
                        from = end,
                        upto = local_start,
                        "an earlier unclean election deleted remote records; consumers will skip \
                         these offsets"
                    );
                    let gap = writer.begin_segment(end);
                    let newest_ms = 0;
                    append.push(
                        gap.finish(local_start, newest_ms, Vec::new(), Bytes::new())
                            .await?,
                    );
                }
            }
        }

        // Commit a new manifest only if something has to change.
        let is_intact = kept_end.unwrap_or(manifest.log_start) == manifest.end_offset();
        if is_intact && append.is_empty() && manifest.log_start == partition.log_start() {
            return partition.record_manifest(&manifest, self.version).await;
        }
        self.record_manifest_number(manifest.number).await?;
        partition
            .commit_manifest(writer, self.version, Some(kept_end.unwrap_or(0)), append)
            .await
    }

    /// Returns whether all segments were uploaded in sessions after manifest `recorded`, as when
    /// tiering was disabled and enabled again without this replica.
    async fn was_replaced_since(
        &self,
        manifest: &Manifest,
        recorded: u64,
    ) -> Result<bool, TieringError> {
        let first = self
            .bucket
            .find_segment(self.partition.tp(), manifest, manifest.log_start)
            .await?;
        Ok(first.is_none_or(|segment| segment.id.session > recorded))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_match_up_to_the_end_of_their_latest_common_epoch() {
        let remote = [
            EpochStart::new(1, 0),
            EpochStart::new(3, 40),
            EpochStart::new(4, 70),
        ];
        assert_eq!(
            common_end(
                &[
                    EpochStart::new(3, 50),
                    EpochStart::new(4, 70),
                    EpochStart::new(6, 95)
                ],
                99,
                &remote,
                90
            ),
            90
        );
        assert_eq!(
            common_end(
                &[EpochStart::new(1, 0), EpochStart::new(3, 40)],
                60,
                &remote,
                90
            ),
            60
        );
        assert_eq!(
            common_end(
                &[EpochStart::new(1, 0), EpochStart::new(2, 45)],
                99,
                &remote,
                90
            ),
            40
        );
        assert_eq!(
            common_end(
                &[EpochStart::new(1, 0), EpochStart::new(5, 30)],
                99,
                &remote,
                90
            ),
            30
        );
        assert_eq!(common_end(&[EpochStart::new(5, 0)], 99, &remote, 90), 0);
    }
}
