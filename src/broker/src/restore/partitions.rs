//! Restores the logs of all partitions from the bucket (the object store).
//!
//! A partition's *manifest* lists its data in the bucket: tiered segments, or the *snapshot* (copy)
//! of a compacted log. [`PartitionRestorer::restore_all`] takes the partitions through three
//! stages:
//!
//! 1. `restore_segments` *fences* the manifest: it writes a copy in a higher leader epoch, after
//!    which the old leader cannot change it. It then downloads the segments, or *attaches* them,
//!    which leaves them in the bucket and starts the local log at their end.
//! 2. `replay_journals` adds the newest records of diskless partitions. They are in *journals*,
//!    series of objects that many partitions share.
//! 3. `finish` aborts the open transactions, and lowers the committed offsets that lie beyond the
//!    restored logs.
//!
//! A full restore *takes the bucket over* from the old cluster. A dry run and the restore of one
//! topic only read the bucket, and fence nothing.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use tailwater_coordinator::CoordinatorShard;
use tailwater_group::GroupCoordinatorShard;
use tailwater_metadata::{MetadataImage, OFFSETS_TOPIC, Topic};
use tailwater_partition::{Partition, PartitionError, Role, Truncation, log_config};
use tailwater_record::{BatchBuilder, BatchHeader, NewRecord, Workspace, batches};
use tailwater_shards::wall_clock_ms;
use tailwater_storage::{AbortedTransaction, LogConfig, Storage, TopicPartition};
use tailwater_tiered::{Bucket, JournalAccess, JournalRef, Manifest, ManifestKind, ManifestWriter};

use super::log_reader::{LogCursor, read_journals};
use super::{RestoreError, RestoreSource, RestoredPartition, retry};
use crate::coordinator::replay_batches;
use crate::remote::backup::format::BackupContents;

/// The number of partitions that are restored at the same time. Each holds one read from the
/// bucket.
const CONCURRENT_PARTITIONS: usize = 16;

/// A partition whose segments have been restored, and that awaits the later stages.
struct PendingPartition {
    report: RestoredPartition,
    manifest: Option<Rc<Manifest>>,
    /// `None` in a dry run, and without a manifest.
    partition: Option<Rc<Partition>>,
    /// The state of a partition of `__consumer_offsets`.
    groups: Option<GroupCoordinatorShard>,
    /// The journals that were replayed.
    closed_journals: Vec<JournalRef>,
}

/// A partition whose restore is complete.
struct FinishedPartition {
    /// Kept alive, because checkpoints need the partition's producer state.
    _partition: Rc<Partition>,
    /// The offset after the last restored record.
    end_offset: i64,
}

/// The partitions of one restore.
pub(super) struct PartitionRestorer {
    /// Read-only unless the restore takes the bucket over.
    bucket: Bucket,
    /// `None` in a dry run.
    storage: Option<Storage>,
    /// The leader epoch of the restore, which is above all of the old cluster's.
    epoch: i32,
    backup: Arc<BackupContents>,
    /// The partitions that have finished all stages.
    restored: RefCell<BTreeMap<TopicPartition, FinishedPartition>>,
    clamped_offsets: Cell<usize>,
}

impl PartitionRestorer {
    pub(super) fn new(
        bucket: Bucket,
        storage: Option<Storage>,
        epoch: i32,
        backup: Arc<BackupContents>,
    ) -> Self {
        Self {
            bucket,
            storage,
            epoch,
            backup,
            restored: RefCell::default(),
            clamped_offsets: Cell::new(0),
        }
    }

    pub(super) fn clamped_offsets(&self) -> usize {
        self.clamped_offsets.get()
    }

    /// Restores all partitions. `__consumer_offsets` comes last, because its offsets are clamped to
    /// the other logs.
    pub(super) async fn restore_all(
        &self,
        image: &MetadataImage,
        accepts_journal_loss: bool,
    ) -> Result<Vec<RestoredPartition>, RestoreError> {
        let (offsets_topics, other_topics): (Vec<_>, Vec<_>) = image
            .topics()
            .partition(|topic| &*topic.name == OFFSETS_TOPIC);

        let mut reports = self
            .restore_topics(image, &other_topics, accepts_journal_loss)
            .await?;
        reports.extend(
            self.restore_topics(image, &offsets_topics, accepts_journal_loss)
                .await?,
        );

        reports.sort_unstable_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
        Ok(reports)
    }

    /// Takes the partitions of `topics` through all stages, and returns their reports in any order.
    async fn restore_topics(
        &self,
        image: &MetadataImage,
        topics: &[&Arc<Topic>],
        accepts_journal_loss: bool,
    ) -> Result<Vec<RestoredPartition>, RestoreError> {
        // Restore the segments of several partitions at a time.
        let partitions = topics
            .iter()
            .flat_map(|&topic| (0..topic.partitions).map(move |index| (topic, index)));
        let steps = stream::iter(partitions).map(|(topic, index)| async move {
            match Box::pin(self.restore_segments(image, topic, index)).await {
                Ok(pending) => Ok((TopicPartition::new(topic.id, index), pending)),
                Err(error) => Err(error.in_partition(&format!("{}-{index}", topic.name))),
            }
        });
        let steps = steps.buffer_unordered(CONCURRENT_PARTITIONS);
        let mut pending: BTreeMap<_, _> = steps.try_collect().await?;

        // Replay the journals of all partitions together, because they share journal objects.
        Box::pin(self.replay_journals(&mut pending, accepts_journal_loss)).await?;

        let steps = stream::iter(pending.into_values()).map(|pending| async move {
            let name = pending.report.name();
            let report = Box::pin(self.finish(image, pending)).await;
            report.map_err(|error| error.in_partition(&name))
        });
        steps
            .buffer_unordered(CONCURRENT_PARTITIONS)
            .try_collect()
            .await
    }

    fn takes_over_bucket(&self) -> bool {
        !self.bucket.config().is_read_only
    }

    /// Fences a partition's manifest, and attaches or downloads the manifest's segments.
    async fn restore_segments(
        &self,
        image: &MetadataImage,
        topic: &Arc<Topic>,
        index: i32,
    ) -> Result<PendingPartition, RestoreError> {
        let tp = TopicPartition::new(topic.id, index);
        let entry = self.backup.topics.get(&topic.id);
        let configured_kind = entry.and_then(|entry| entry.kind);
        let manifest = retry(async || self.fence(tp, configured_kind).await).await?;

        // Describe what the manifest holds.
        let found = manifest.as_deref();
        let is_diskless =
            topic.config.is_diskless || found.is_some_and(|manifest| !manifest.journals.is_empty());
        let report = RestoredPartition {
            topic: topic.name.to_string(),
            partition: index,
            replication_factor: entry.map_or(1, |entry| entry.replication_factor),
            source: match found.map(|manifest| manifest.kind).or(configured_kind) {
                Some(ManifestKind::Tiered) if is_diskless => RestoreSource::Diskless,
                Some(ManifestKind::Tiered) => RestoreSource::Tiered,
                Some(ManifestKind::Snapshot) => RestoreSource::Snapshot,
                None => RestoreSource::None,
            },
            start_offset: found.map_or(0, |manifest| manifest.log_start),
            end_offset: found.map_or(0, Manifest::end_offset),
            max_timestamp_ms: found.map(Manifest::max_timestamp).filter(|ms| *ms >= 0),
            bytes: found.map_or(0, Manifest::bytes),
            aborted_transactions: 0,
            journal_damage: None,
        };
        let mut pending = PendingPartition {
            report,
            manifest: manifest.clone(),
            partition: None,
            groups: None,
            closed_journals: Vec::new(),
        };

        // A dry run ends here, and so does a partition without a manifest.
        let Some(storage) = &self.storage else {
            return Ok(pending);
        };
        let Some(manifest) = manifest else {
            return Ok(pending);
        };

        let partition = self.open(storage, topic, tp)?;
        if &*topic.name == OFFSETS_TOPIC {
            let config = Arc::new(image.settings().groups.clone());
            pending.groups = Some(GroupCoordinatorShard::new(config));
        }

        // Tiered segments stay in a bucket that is taken over. Everything else is copied to the
        // local log.
        let is_tiered = manifest.kind == ManifestKind::Tiered
            && configured_kind != Some(ManifestKind::Snapshot);
        if is_tiered && self.takes_over_bucket() {
            retry(async || self.attach(&partition, &manifest).await).await?;
        } else {
            Box::pin(self.download(storage, &partition, &manifest, pending.groups.as_mut()))
                .await?;
        }
        pending.partition = Some(partition);
        Ok(pending)
    }

    /// Continues the diskless partitions with the batches in their journals.
    async fn replay_journals(
        &self,
        pending: &mut BTreeMap<TopicPartition, PendingPartition>,
        accepts_loss: bool,
    ) -> Result<(), RestoreError> {
        let cursors = pending.iter().filter_map(|(tp, restored)| {
            let cursor = LogCursor::new(
                restored.report.name(),
                restored.manifest.clone()?,
                restored.report.end_offset,
            );
            Some((*tp, cursor))
        });
        let mut cursors: BTreeMap<_, _> = cursors.collect();
        let access = if self.takes_over_bucket() {
            JournalAccess::Fence
        } else {
            JournalAccess::Stored
        };

        // Add each read to the partition's report, and to its log unless this is a dry run.
        let mut replay = async |tp: TopicPartition, bytes: Bytes| -> Result<(), RestoreError> {
            let PendingPartition {
                report, partition, ..
            } = pending.get_mut(&tp).expect("each cursor has a partition");
            for batch in batches(&bytes) {
                let header = batch?.header;
                let timestamp_ms = Some(header.max_timestamp).filter(|ms| *ms >= 0);
                report.max_timestamp_ms = report.max_timestamp_ms.max(timestamp_ms);
                report.end_offset = header.next_offset();
            }
            report.bytes += bytes.len() as u64;
            if let Some(storage) = &self.storage
                && let Some(partition) = partition
            {
                storage.wait_for_capacity().await;
                partition.replay_journal(&bytes).await?;
            }
            Ok(())
        };
        read_journals(&self.bucket, access, &mut cursors, &mut replay).await?;

        for (tp, cursor) in cursors {
            if !accepts_loss {
                cursor.check_intact()?;
            }
            let restored = pending.get_mut(&tp).expect("each cursor has a partition");
            restored.closed_journals = cursor.closed_journals;
            restored.report.journal_damage = cursor.damage;
        }
        Ok(())
    }

    /// Aborts a partition's open transactions, and clamps the committed offsets that it holds.
    async fn finish(
        &self,
        image: &MetadataImage,
        pending: PendingPartition,
    ) -> Result<RestoredPartition, RestoreError> {
        let mut report = pending.report;
        let Some(storage) = &self.storage else {
            return Ok(report);
        };
        let Some(partition) = pending.partition else {
            return Ok(report);
        };

        // Take the end offset from the log, because compaction may have removed the last batches of
        // a snapshot.
        report.end_offset = partition.log_end();

        // Become the leader, which appends one abort marker for each open transaction.
        partition.set_role(Role::SoleLeader);
        partition.take_over_from_source(self.epoch - 1, self.epoch)?;
        report.aborted_transactions = partition.log_end().abs_diff(report.end_offset);

        if partition.topic().config.is_diskless {
            retry(async || self.upload_tail(&partition, &pending.closed_journals).await).await?;
        }
        if let Some(groups) = pending.groups {
            self.clamp_offsets(storage, image, &partition, &groups)
                .await?;
        }

        let tp = partition.tp();
        let finished = FinishedPartition {
            _partition: partition,
            end_offset: report.end_offset,
        };
        self.restored.borrow_mut().insert(tp, finished);
        Ok(report)
    }

    /// Records in the manifest where a diskless partition's journals end, and uploads their records
    /// and the abort markers as a segment. The upload is needed because the partition's first
    /// leader discards the local log.
    async fn upload_tail(
        &self,
        partition: &Partition,
        closed: &[JournalRef],
    ) -> Result<(), RestoreError> {
        let bucket = &self.bucket;
        let tp = partition.tp();
        let latest = bucket.load_manifest(tp).await?;
        let mut writer =
            ManifestWriter::fence(bucket, tp, latest, self.epoch, ManifestKind::Tiered).await?;

        // Close the journals, unless the upload of an earlier attempt has already replaced them.
        if !writer.manifest().journals.is_empty() {
            writer.set_journals(closed.to_vec()).await?;
        }

        partition.upload_to_end(&mut writer).await?;
        Ok(partition.attach_remote(bucket, writer.manifest()).await?)
    }

    /// Returns a partition's manifest. If the restore takes the bucket over, first fences the
    /// manifest, so that the old leader can no longer change it. `configured` is the kind of
    /// manifest that the backup gives the topic.
    async fn fence(
        &self,
        tp: TopicPartition,
        configured: Option<ManifestKind>,
    ) -> Result<Option<Rc<Manifest>>, RestoreError> {
        let latest = match configured {
            // Fail if the partition has segments but no manifest. If it were restored empty, the
            // broker would delete those segments as unreferenced.
            Some(_) => self.bucket.load_manifest_unless_empty(tp).await?,
            None => self.bucket.load_manifest(tp).await?,
        };

        let kind = match (latest.as_ref().map(|latest| latest.kind), configured) {
            // The snapshot of a topic that is no longer compacted is out of date.
            (Some(ManifestKind::Snapshot), None) => return Ok(None),
            // Fence a tiered partition even if it has no manifest. Otherwise the old cluster could
            // still upload a first segment, which would conflict with the restored log. A first
            // snapshot that arrives late is harmless, because it is simply replaced.
            (Some(kind), _) | (None, Some(kind @ ManifestKind::Tiered)) => kind,
            (None, _) => return Ok(None),
        };

        if !self.takes_over_bucket() {
            return Ok(latest);
        }
        let writer = ManifestWriter::fence(&self.bucket, tp, latest, self.epoch, kind).await?;
        Ok(Some(Rc::clone(writer.manifest())))
    }

    /// Opens an empty partition that accepts the old cluster's batches unchanged. Retention and
    /// compaction are off, because they depend on the broker's static settings.
    fn open(
        &self,
        storage: &Storage,
        topic: &Arc<Topic>,
        tp: TopicPartition,
    ) -> Result<Rc<Partition>, RestoreError> {
        let config = LogConfig {
            delete: false,
            compact: None,
            ..log_config(topic)
        };
        // Open the log without a leader epoch. As a mirror, it takes the epochs of its
        // batches.
        let log = storage.open_log(tp, config, tailwater_record::NO_LEADER_EPOCH)?;
        log.observe_epoch(self.epoch);
        Ok(Partition::open(
            log,
            Arc::clone(topic),
            Role::BucketCopy,
            wall_clock_ms(),
        )?)
    }

    /// Attaches the remote records, and lists the transactions that are open at their end as
    /// aborted in the manifest.
    ///
    /// The restore aborts those transactions. The segments' own transaction indexes do not show
    /// that, because they have the outcomes from the old cluster, where such a transaction may have
    /// committed later.
    async fn attach(&self, partition: &Partition, manifest: &Manifest) -> Result<(), RestoreError> {
        let bucket = &self.bucket;
        let tp = partition.tp();
        partition.attach_remote(bucket, manifest).await?;

        // List the transactions that are open at the end of the segments.
        let open = partition
            .active_producers()
            .into_iter()
            .filter(|producer| producer.open_from >= 0);
        let aborted = Vec::from_iter(open.map(|producer| AbortedTransaction {
            producer_id: producer.producer_id,
            first_offset: producer.open_from,
            last_offset: manifest.end_offset() - 1,
        }));
        // A diskless partition needs no such list, because its journals may still end those
        // transactions.
        if aborted.is_empty() || partition.topic().config.is_diskless {
            return Ok(());
        }

        let latest = bucket.load_manifest(tp).await?;
        let mut writer =
            ManifestWriter::fence(bucket, tp, latest, self.epoch, manifest.kind).await?;
        writer.add_aborted(&aborted).await?;
        Ok(partition.attach_remote(bucket, writer.manifest()).await?)
    }

    /// Copies a manifest's batches to the local log with their offsets, and replays them into
    /// `groups`.
    async fn download(
        &self,
        storage: &Storage,
        partition: &Partition,
        manifest: &Rc<Manifest>,
        mut groups: Option<&mut GroupCoordinatorShard>,
    ) -> Result<(), RestoreError> {
        let tp = partition.tp();
        let log_start = manifest.log_start;
        let mut workspace = Workspace::new();
        let mut append = async |_: TopicPartition, bytes: Bytes| -> Result<(), RestoreError> {
            for batch in batches(&bytes) {
                let batch = batch?;
                storage.wait_for_capacity().await;
                partition.append_as_follower(bytes.slice(batch.range), &batch.header)?;
            }
            if let Some(groups) = groups.as_deref_mut() {
                let replayed =
                    replay_batches(&mut workspace, partition, &bytes, log_start, groups).await;
                replayed.map_err(RestoreError::Offsets)?;
            }
            Ok(())
        };

        let mut cursor = LogCursor::new(partition.name(), Rc::clone(manifest), log_start);
        cursor.read_segments(&self.bucket, tp, &mut append).await?;

        // A log without batches must still start at the manifest's log start offset.
        if partition.log_end() < log_start {
            // There are no followers or leader epochs to announce the truncation to.
            let announce = async { Ok::<_, PartitionError>(()) };
            Box::pin(partition.truncate(Truncation::RestartAt(log_start), announce)).await?;
        }
        Ok(partition.follow_log_start(log_start)?)
    }

    /// Lowers the committed offsets that lie beyond the restored records, so that no group skips
    /// new records.
    async fn clamp_offsets(
        &self,
        storage: &Storage,
        image: &MetadataImage,
        partition: &Partition,
        groups: &GroupCoordinatorShard,
    ) -> Result<(), RestoreError> {
        let end_offset = |topic: &str, index| {
            let tp = TopicPartition::new(image.topic(topic)?.id, index);
            Some(self.restored.borrow().get(&tp)?.end_offset)
        };

        // Append a new commit record for each offset that must be lowered. A partition that was not
        // restored ends at 0.
        for record in groups.clamp_offsets(&|topic, index| end_offset(topic, index).unwrap_or(0)) {
            let record = NewRecord {
                timestamp: wall_clock_ms(),
                key: Some(&record.key),
                value: record.value.as_deref(),
                headers: &[],
            };
            let batch = BatchBuilder::new().record(record).build();
            let header = BatchHeader::parse(&batch)?;
            storage.wait_for_capacity().await;
            partition.append_internal(batch, &header, record.timestamp)?;
            self.clamped_offsets.update(|count| count + 1);
        }
        Ok(())
    }
}
