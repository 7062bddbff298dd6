//! Reads the committed records of one topic from a bucket (an object store), without writing to the
//! bucket. The caller copies them into a running cluster.
//!
//! [`TopicBackup::open`] finds each partition's *manifest*, the object that lists its segments.
//! [`TopicBackup::read_committed`] then reads the segments, and for a diskless topic also the
//! *journals*, which hold the newest batches. It reads everything twice: first to learn which
//! transactions were aborted, and then to pass the other records to a sink.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tailwater_metadata::config::Overrides;
use tailwater_record::{
    BatchHeader, EndTxnMarker, Limits, Record, RecordStream, TimestampType, Workspace, batches,
};
use tailwater_storage::TopicPartition;
use tailwater_tiered::{Bucket, JournalAccess, RemoteConfig};
use uuid::Uuid;

use super::log_reader::{LogCursor, read_journals};
use super::selection::{SelectedTopic, check_not_purged};
use super::{RestoreError, choose_cluster, find_lost_partitions, load_backup, retry};

/// A committed record of a [`TopicBackup`].
#[derive(Debug)]
pub struct BackupRecord<'a> {
    /// The partition's index.
    pub partition: i32,
    /// The record's offset in the bucket.
    pub offset: i64,
    /// The timestamp that consumers saw, in Unix ms.
    pub timestamp_ms: i64,
    /// The key, value and headers.
    pub record: Record<'a>,
}

/// The receiver of a topic's records. Its error is a message for the user.
pub type RecordSink<'a> = dyn FnMut(BackupRecord<'_>) -> Result<(), String> + 'a;

/// The outcomes of a partition's transactions.
#[derive(Default)]
struct Transactions {
    /// The first offset of each transaction that has no marker, by producer ID.
    open: BTreeMap<i64, i64>,
    /// The first offset of each aborted transaction, by producer ID and marker offset.
    aborted: BTreeMap<(i64, i64), i64>,
    /// The offset after the last batch that was added.
    end_offset: i64,
}

impl Transactions {
    /// Adds the partition's next batch.
    fn add(&mut self, header: &BatchHeader, batch: &[u8]) {
        let producer = header.producer_id;
        let offset = header.base_offset;
        self.end_offset = header.next_offset();

        if header.attributes.is_control() {
            // A marker that cannot be decoded counts as an abort. That is safe, because compaction
            // empties a marker only after it has removed the transaction's records.
            let marker = EndTxnMarker::of_batch(header, batch);
            if let Some(first) = self.open.remove(&producer)
                && !marker.is_some_and(|marker| marker.commits)
            {
                self.aborted.insert((producer, offset), first);
            }
        } else if header.attributes.is_transactional() {
            self.open.entry(producer).or_insert(offset);
        }
    }

    /// Returns whether a batch has data records that belong to neither an aborted nor an open
    /// transaction.
    fn has_committed_records(&self, header: &BatchHeader) -> bool {
        let producer = header.producer_id;
        let offset = header.base_offset;

        // The batch is aborted if it lies within the transaction that ends at the producer's next
        // abort marker.
        let next_abort = self.aborted.range((producer, offset)..).next();
        let is_aborted =
            next_abort.is_some_and(|(&(id, _), &first)| id == producer && first <= offset);

        let is_open = self
            .open
            .get(&producer)
            .is_some_and(|first| *first <= offset);
        let is_discarded = header.attributes.is_transactional() && (is_aborted || is_open);

        // A batch at or after `end_offset` was written after the first pass, so its outcome is
        // unknown.
        offset < self.end_offset && !header.attributes.is_control() && !is_discarded
    }
}

/// One live or deleted topic in a bucket, whose cluster may still be running.
pub struct TopicBackup {
    /// The number of partitions.
    pub partitions: i32,
    /// The topic's overrides, and the retention that it inherited.
    pub configs: Overrides,
    /// Whether the newest records are in journals.
    pub is_diskless: bool,
    /// The Unix time of the deletion, if the topic is deleted.
    pub deleted_ms: Option<i64>,
    id: Uuid,
    bucket: Bucket,
    /// The start of each partition that has a manifest.
    starts: BTreeMap<TopicPartition, LogCursor>,
}

impl TopicBackup {
    /// Finds topic `name`. `cluster_id` is required if the bucket holds several clusters, and
    /// `topic_id` if deleted topics make the name ambiguous.
    ///
    /// # Errors
    /// Fails if the bucket has no records of such a topic, or its metadata or manifests cannot be
    /// read.
    pub fn open(
        mut remote: RemoteConfig,
        cluster_id: Option<Uuid>,
        name: &str,
        topic_id: Option<Uuid>,
    ) -> LocalBoxFuture<'_, Result<Self, RestoreError>> {
        remote.is_read_only = true;
        Box::pin(async move {
            let cluster_id = retry(async || Ok(choose_cluster(&remote, cluster_id).await?)).await?;
            let bucket = Bucket::new(remote, cluster_id);
            let backup = retry(async || load_backup(&bucket).await).await?;
            let SelectedTopic {
                state,
                topic,
                deleted_ms,
            } = SelectedTopic::find(&backup, name, topic_id)?;
            // Fail if a diskless partition has lost its manifest.
            find_lost_partitions(&bucket, state.image(), Some(name), false).await?;

            // Put a cursor at the start of each partition.
            let mut starts = BTreeMap::new();
            for index in 0..topic.partitions {
                let tp = TopicPartition::new(topic.id, index);
                let load = async || Ok(bucket.load_manifest_unless_empty(tp).await?);
                if let Some(manifest) = retry(load).await? {
                    let name = format!("{name}-{index}");
                    let start = manifest.log_start;
                    starts.insert(tp, LogCursor::new(name, manifest, start));
                }
            }

            Ok(Self {
                partitions: topic.partitions,
                configs: state.image().overrides_with_retention(&topic),
                is_diskless: topic.config.is_diskless,
                deleted_ms,
                id: topic.id,
                bucket,
                starts,
            })
        })
    }

    /// Passes the committed records to `sink`, in order within each partition, and returns the
    /// number of transactions that were left out because they have no marker. Everything is
    /// downloaded twice: the first pass finds the outcomes of the transactions, and any damage,
    /// before `sink` is called.
    ///
    /// # Errors
    /// Fails if an object is missing or corrupt, if the topic is purged, or if `sink` fails.
    pub fn read_committed<'a>(
        &'a self,
        sink: &'a mut RecordSink<'_>,
    ) -> LocalBoxFuture<'a, Result<usize, RestoreError>> {
        Box::pin(async move {
            // First pass: find the outcome of every transaction.
            let mut outcomes = BTreeMap::<i32, Transactions>::new();
            let mut scan = |partition: i32, _: i64, header: &BatchHeader, batch: &[u8]| {
                outcomes.entry(partition).or_default().add(header, batch);
                Ok(())
            };
            Box::pin(self.read_batches(&mut scan)).await?;

            // Second pass: pass on the committed records.
            let mut workspace = Workspace::new();
            let mut copy = |partition: i32, log_start: i64, header: &BatchHeader, batch: &[u8]| {
                let outcomes = outcomes.get(&partition);
                if !outcomes.is_some_and(|outcomes| outcomes.has_committed_records(header)) {
                    return Ok(());
                }
                let mut records =
                    RecordStream::new(batch, header, &Limits::default(), &mut workspace)?;
                while let Some(record) = records.next()? {
                    let record = locate(partition, header, record);
                    if record.offset >= log_start {
                        sink(record).map_err(RestoreError::Sink)?;
                    }
                }
                Ok(())
            };
            Box::pin(self.read_batches(&mut copy)).await?;
            check_not_purged(&self.bucket, self.id).await?;

            Ok(outcomes
                .values()
                .map(|transactions| transactions.open.len())
                .sum())
        })
    }

    /// Passes each batch to `visit`, whose arguments are the partition's index, its log start
    /// offset, the batch's header and the batch.
    async fn read_batches(
        &self,
        visit: &mut impl FnMut(i32, i64, &BatchHeader, &[u8]) -> Result<(), RestoreError>,
    ) -> Result<(), RestoreError> {
        let mut visit_all = |tp: TopicPartition, log_start: i64, bytes: Bytes| {
            batches(&bytes).try_for_each(|batch| {
                let batch = batch?;
                visit(
                    tp.partition,
                    log_start,
                    &batch.header,
                    &bytes.slice(batch.range),
                )
            })
        };

        // Read the segments one partition at a time, and then the journals of all partitions
        // together.
        let mut cursors = self.starts.clone();
        let mut log_starts = BTreeMap::new();
        for (tp, cursor) in &mut cursors {
            cursor.refresh_start(&self.bucket, *tp).await?;
            let log_start = cursor.next_offset;
            log_starts.insert(*tp, log_start);
            let mut visit = async |tp, bytes| visit_all(tp, log_start, bytes);
            cursor.read_segments(&self.bucket, *tp, &mut visit).await?;
        }
        let mut visit = async |tp, bytes| visit_all(tp, log_starts[&tp], bytes);
        read_journals(
            &self.bucket,
            JournalAccess::Stored,
            &mut cursors,
            &mut visit,
        )
        .await?;
        cursors.values().try_for_each(LogCursor::check_intact)
    }
}

/// Adds the absolute offset and timestamp to a record of the batch with `header`.
fn locate<'a>(partition: i32, header: &BatchHeader, record: Record<'a>) -> BackupRecord<'a> {
    BackupRecord {
        partition,
        offset: header
            .base_offset
            .saturating_add(record.offset_delta.into()),
        timestamp_ms: match header.attributes.timestamp_type() {
            TimestampType::CreateTime => header.base_timestamp.wrapping_add(record.timestamp_delta),
            TimestampType::LogAppendTime => header.max_timestamp,
        },
        record,
    }
}
