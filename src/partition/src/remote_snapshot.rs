//! Keeps a copy of a compacted partition in the *bucket* (object storage), for disaster recovery
//! only. This *snapshot* consists of segments and a *manifest* that lists them.
//!
//! Each new leader first *fences* the earlier ones in [`RemoteSnapshot::open`], by writing a
//! manifest that keeps them from committing another. It then calls [`RemoteSnapshot::update`]
//! periodically. An *incremental* update appends the new records to the snapshot. A *full* update
//! replaces the snapshot with a copy of the log, in one manifest commit. Now and then an update
//! also *sweeps*: it deletes the objects that no manifest lists.
//!
//! Invariant: replaying a snapshot gives every key the value that it had at the snapshot's end
//! offset. An update is therefore incremental only if compaction has removed none of the new
//! records, because a removed record may be the tombstone of a key in the snapshot.

use std::rc::Rc;
use std::time::Duration;

use tailwater_record::batches;
use tailwater_shards::{Counter, Instant, count, now, yield_now};
use tailwater_storage::Log;
use tailwater_tiered::{Bucket, Manifest, ManifestEdit, ManifestKind, ManifestWriter};

use crate::{Partition, PartitionError, TieringError};

/// A snapshot is replaced once it is this many times as large as the local log.
const GROWTH_MAX: u64 = 2;
/// A snapshot with this many small segments is replaced, because a restore needs a request for each
/// segment.
const SMALL_SEGMENTS_MAX: u64 = 256;
/// A snapshot may have one further segment for each of this many bytes.
const BYTES_PER_SEGMENT: u64 = 1 << 20;

/// The writer of a partition's snapshot in one leader epoch. After an error it must be dropped.
pub struct RemoteSnapshot {
    partition: Rc<Partition>,
    writer: ManifestWriter,
    /// The log end offset when the writer was opened. Records below it may have been copied from
    /// another leader that had compacted them.
    inherited_end: i64,
    next_sweep: Instant,
    /// The time until which the snapshot is not replaced, because it is the only copy of a lost
    /// log.
    kept_until: Option<Instant>,
    /// Whether the snapshot has records that the log has discarded. Leader epochs alone may not
    /// show this, because two copies of a cluster can write different records in the same epoch.
    is_discarded: bool,
}

impl RemoteSnapshot {
    /// Fences the earlier writers of a partition that this broker leads.
    ///
    /// # Errors
    /// Fails if a bucket request fails, or a later leader has written a manifest.
    pub async fn open(bucket: &Bucket, partition: Rc<Partition>) -> Result<Self, TieringError> {
        let tp = partition.tp();
        let epoch = partition.leader_epoch();
        let inherited_end = partition.log_end();
        let latest = Box::pin(partition.load_for_comparison(bucket)).await?;

        // Check again that this broker should write a snapshot, because the request took time.
        partition.check_serves_as_leader()?;
        // Check that the topic has not become tiered during the request. Fencing as a snapshot
        // writer would drop the tiered segments from the manifest.
        if !partition.topic().config.compact || partition.remote_summary().is_some() {
            return Err(PartitionError::WrongRole.into());
        }
        partition.check_epoch(epoch)?;

        // Compare the existing snapshot's history with the log's.
        let mut is_discarded = false;
        if let Some(latest) = &latest {
            is_discarded = partition.check_history(&latest.manifest, latest.unforked_end, epoch)?
                && latest.manifest.kind == ManifestKind::Snapshot;
        }
        if is_discarded {
            count(Counter::RemoteTruncations);
            tracing::error!(
                partition = %partition.name(),
                "replacing a snapshot whose last records an unclean election or a recovery has \
                 discarded"
            );
        }

        let latest = latest.map(|latest| latest.manifest);
        let writer =
            ManifestWriter::fence(bucket, tp, latest, epoch, ManifestKind::Snapshot).await?;

        // If the log has restarted from nothing, the snapshot is the only copy of the old records.
        // Give the operator time to save them.
        let is_only_copy =
            partition.log().is_replicated() && is_of_lost_log(writer.manifest(), partition.log());
        let kept_until =
            is_only_copy.then(|| now() + Duration::from_millis(bucket.config().sweep_interval_ms));
        Ok(Self {
            partition,
            writer,
            inherited_end,
            next_sweep: now(),
            kept_until,
            is_discarded,
        })
    }

    /// Returns the offset after the snapshot's last record.
    pub fn end_offset(&self) -> i64 {
        self.writer.manifest().end_offset()
    }

    /// Checks that this broker still leads the partition in the writer's epoch.
    ///
    /// # Errors
    /// Fails if it does not, or if the partition is unavailable.
    pub fn check_leader(&self) -> Result<(), PartitionError> {
        self.partition.check_serves_as_leader()?;
        self.partition
            .check_epoch(self.writer.manifest().leader_epoch)
    }

    /// Brings the snapshot up to the last stable offset. Sends no request if it is current, except
    /// for periodic sweeps. The snapshot of a lost log is first kept for one sweep interval, so
    /// that an operator can recover its records.
    ///
    /// # Errors
    /// Fails if a bucket request or a local read fails, or the leader epoch ends.
    pub async fn update(&mut self) -> Result<(), TieringError> {
        // Report the problem on every call until the time is up, and leave the snapshot alone.
        if let Some(until) = self.kept_until.filter(|until| now() < *until) {
            count(Counter::RemoteSnapshotErrors);
            tracing::error!(
                partition = %self.partition.name(),
                replaced_in = ?(until - now()),
                "the log was lost and only its snapshot has the records; copy them from a \
                 read-only broker"
            );
            return Ok(());
        }

        if now() >= self.next_sweep {
            self.writer.sweep().await?;
            self.next_sweep =
                now() + Duration::from_millis(self.writer.bucket().config().sweep_interval_ms);
        }

        let Some(edit) = Box::pin(self.upload()).await? else {
            return Ok(());
        };

        self.check_leader()?;
        let counter = match edit.cut_from {
            Some(_) => Counter::RemoteFullSnapshots,
            None => Counter::RemoteIncrementalSnapshots,
        };
        self.writer.commit(edit).await?;
        self.is_discarded = false;
        count(counter);
        Ok(())
    }

    /// Deletes the snapshot's records, for a topic that is no longer compacted.
    ///
    /// # Errors
    /// Fails if a bucket request fails.
    pub async fn clear(mut self) -> Result<(), TieringError> {
        let edit = ManifestEdit {
            log_start: 0,
            cut_from: Some(0),
            append: Vec::new(),
            epochs: Vec::new(),
        };
        Ok(self.writer.commit(edit).await?)
    }

    /// Uploads the records that the snapshot lacks, and returns the manifest edit that adds them,
    /// or `None` if there is nothing to commit.
    async fn upload(&self) -> Result<Option<ManifestEdit>, TieringError> {
        let log = self.partition.log();
        let manifest = self.writer.manifest();
        // Start no compaction pass during the upload. A new pass could remove a record in favour of
        // one beyond the snapshot's end, or remove a tombstone whose key has already been copied. A
        // pass that is already running does neither: it stays below the last stable offset at its
        // start, and removes only tombstones whose older records an earlier pass has removed.
        let _pause = log.pause_compaction();
        let log_start = log.log_start();
        let snapshot_end = manifest.end_offset();
        let end = self
            .partition
            .last_stable_offset()
            .0
            .min(log.durable_offset().0);
        if end < log_start {
            return Ok(None);
        }

        // The snapshot can be kept if the log continues it, and compaction has not made the log
        // much smaller than the snapshot.
        let is_reusable = !self.is_discarded
            && is_prefix(manifest, log, end)
            && manifest.bytes() <= GROWTH_MAX * log.bytes();
        let is_current = manifest.log_start == log_start && snapshot_end == end;
        if is_reusable && is_current {
            return Ok(None);
        }

        // An incremental update needs every new record. `cleaned_end` shows how far local
        // compaction has reached. It says nothing about the records that an earlier leader may have
        // compacted before this replica copied them, so `has_all_records` counts those.
        let segments_max = SMALL_SEGMENTS_MAX + manifest.bytes() / BYTES_PER_SEGMENT;
        let is_incremental = is_reusable
            && manifest.segment_count() < segments_max
            && log.cleaned_end() <= snapshot_end
            && has_all_records(log, snapshot_end, end.min(self.inherited_end)).await?;

        let mut epochs = log.epochs();
        epochs.retain(|entry| entry.start_offset < end);

        // Upload one remote segment for each local segment.
        let mut from = if is_incremental {
            snapshot_end
        } else {
            log_start
        };
        let mut append = Vec::new();
        while from < end {
            self.check_leader()?;
            let upto = log
                .upload_backlog(from)
                .map_or(end, |closed| closed.first_end_offset.min(end));
            let segment = self
                .partition
                .upload_range(&self.writer, from, upto)
                .await?;
            append.push(segment);
            from = upto;
        }

        // A full update drops all existing segments, by cutting from offset 0.
        let cut_from = (!is_incremental).then_some(0);
        Ok(Some(ManifestEdit {
            log_start,
            cut_from,
            append,
            epochs,
        }))
    }
}

/// Returns whether the snapshot ends within the log, at or below `end`, and agrees with the log's
/// leader epochs. After an unclean election it may not.
fn is_prefix(manifest: &Manifest, log: &Log, end: i64) -> bool {
    let log_start = log.log_start();
    let snapshot_end = manifest.end_offset();
    let last_epoch = manifest.epochs.last().map(|last| last.leader_epoch);
    manifest.log_start <= log_start
        && (log_start..=end).contains(&snapshot_end)
        && (snapshot_end == log_start || log.epoch_at(snapshot_end - 1) == last_epoch)
}

/// Returns whether the log began again after the snapshot was taken: its first leader epoch is
/// later than all of the snapshot's, but reuses their offsets.
fn is_of_lost_log(manifest: &Manifest, log: &Log) -> bool {
    let Some(&first) = log.epochs().first() else {
        return false;
    };
    let Some(last) = manifest.epochs.last() else {
        return false;
    };
    manifest.bytes() > 0
        && first.leader_epoch > last.leader_epoch
        && first.start_offset < manifest.end_offset()
}

/// Returns whether every offset in `from..upto` still has its record.
async fn has_all_records(log: &Log, mut from: i64, upto: i64) -> Result<bool, PartitionError> {
    while from < upto {
        let step = log.scan_step(from, upto).await?;
        let counts = batches(&step.bytes)
            .flatten()
            .map(|batch| i64::from(batch.header.record_count));
        if step.next == from || counts.sum::<i64>() < step.next - from {
            return Ok(false);
        }
        from = step.next;
        yield_now().await;
    }
    Ok(true)
}
