//! Checks that a cluster's objects in the object store are consistent. The check only reads, and
//! tolerates concurrent writers.
//!
//! - A *manifest* is the object that lists a partition's segments.
//! - A *page* is an object through which a manifest lists its older segments.
//! - A *journal* is a series of shared objects that hold the records after a partition's last
//!   segment.
//! - A *diskless* partition commits its records to journals, and its manifest also names those.
//! - An *orphan* is an object that no manifest references.
//!
//! [`Bucket::verify`] loads each partition's latest manifest, downloads everything that it
//! references, and compares the batches with the index and the manifest. A running leader may
//! delete objects meanwhile, so a missing object counts as a problem only if the latest manifest
//! still references it.

use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use tailwater_record::{NO_PRODUCER_ID, NO_TIMESTAMP, batches};
use tailwater_storage::TopicPartition;
use uuid::Uuid;

use crate::names::PartitionObject;
use crate::sweep::References;
use crate::{
    Bucket, IndexEntry, JournalAccess, JournalReader, Manifest, RemoteError, RemoteSegment,
    SegmentReader,
};

/// The most problems, and the most orphans, that a report names. Further ones are only counted.
const LISTED_MAX: usize = 10_000;
const CONCURRENT_SEGMENTS: usize = 8;
const CONCURRENT_LISTINGS: usize = 16;
/// The most times that a partition's journals are read, if its manifest keeps changing.
const JOURNAL_ATTEMPTS_MAX: usize = 5;

/// The result of [`Bucket::verify`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BucketReport {
    /// The partitions with a readable manifest.
    pub partitions: u64,
    /// The intact segments.
    pub segments: u64,
    /// The record batches in those segments.
    pub batches: u64,
    /// The size of those batches.
    pub bytes: u64,
    /// The intact record batches of diskless topics that are only in journals.
    pub journal_batches: u64,
    /// The offset after the last record of each partition with a readable manifest, including its
    /// readable journals.
    pub end_offsets: BTreeMap<TopicPartition, i64>,
    /// The metadata backups that pass their checksums.
    pub metadata_backups: u64,
    /// The first 10,000 missing, corrupt or undecryptable objects.
    pub problems: Vec<RemoteError>,
    /// The number of problems.
    pub problem_count: u64,
    /// The names of the first 10,000 objects that no manifest references, or whose topic is
    /// deleted. They are harmless, and include uploads in progress.
    pub orphans: Vec<String>,
    /// The number of orphans.
    pub orphan_count: u64,
}

impl BucketReport {
    /// Records an error that is about an object. Any other error is returned, because it makes the
    /// check incomplete.
    fn add_problem(&mut self, error: RemoteError) -> Result<(), RemoteError> {
        use RemoteError::{Corrupt, Missing, UnsupportedVersion, WrongKey};
        if !matches!(
            error,
            Missing { .. } | Corrupt { .. } | WrongKey { .. } | UnsupportedVersion { .. }
        ) {
            return Err(error);
        }

        // Record each problem once, since one unreadable key or page fails several checks.
        if !self.problems.contains(&error) {
            self.problem_count += 1;
            if self.problems.len() < LISTED_MAX {
                self.problems.push(error);
            }
        }
        Ok(())
    }

    /// Adds the report of one topic.
    fn merge(&mut self, topic: Self) {
        self.partitions += topic.partitions;
        self.segments += topic.segments;
        self.batches += topic.batches;
        self.bytes += topic.bytes;
        self.journal_batches += topic.journal_batches;
        self.end_offsets.extend(topic.end_offsets);
        self.problem_count += topic.problem_count;
        self.problems.extend(topic.problems);
        self.problems.truncate(LISTED_MAX);
        self.orphan_count += topic.orphan_count;
        self.orphans.extend(topic.orphans);
        self.orphans.truncate(LISTED_MAX);
    }

    fn raise_end_offset(&mut self, tp: TopicPartition, offset: i64) {
        let end = self.end_offsets.entry(tp).or_default();
        *end = offset.max(*end);
    }

    fn add_orphan(&mut self, name: String) {
        self.orphan_count += 1;
        if self.orphans.len() < LISTED_MAX {
            self.orphans.push(name);
        }
    }
}

impl Bucket {
    /// Returns the partitions among a topic's first `count` that have no manifest, in order. Takes
    /// one listing for each.
    ///
    /// # Errors
    /// Fails if a listing does.
    pub async fn partitions_without_manifest(
        &self,
        topic: Uuid,
        count: i32,
    ) -> Result<Vec<i32>, RemoteError> {
        let list = |index| self.latest_manifest_number(TopicPartition::new(topic, index));
        let listings = stream::iter(0..count)
            .map(list)
            .buffered(CONCURRENT_LISTINGS);
        let numbers: Vec<_> = listings.try_collect().await?;
        let absent = (0..).zip(numbers).filter(|(_, number)| number.is_none());
        Ok(absent.map(|(index, _)| index).collect())
    }

    /// Downloads and checks the metadata backups and everything that the latest manifests
    /// reference, and lists orphans.
    ///
    /// # Errors
    /// Only if the store is unavailable or denies access. Damage is in the report.
    pub async fn verify(&self) -> Result<BucketReport, RemoteError> {
        self.verify_with_deletions(async |_| false).await
    }

    /// Like [`Self::verify`], for a bucket in which a topic may be partly deleted. `is_deleted` is
    /// called after the check of each topic that has problems. If it returns true, the topic's
    /// objects count as orphans instead.
    pub async fn verify_with_deletions(
        &self,
        is_deleted: impl AsyncFn(Uuid) -> bool,
    ) -> Result<BucketReport, RemoteError> {
        let mut report = BucketReport::default();
        for name in self.list_cluster_objects("metadata").await? {
            match self.get_cluster_object(&format!("metadata/{name}")).await {
                Ok(Some(_)) => report.metadata_backups += 1,
                Ok(None) => {}
                Err(error) => report.add_problem(error)?,
            }
        }

        for topic in self.topics().await? {
            let mut found = verify_topic(self, topic).await?;
            if found.problem_count > 0 && is_deleted(topic).await {
                found = list_as_orphans(self, topic).await?;
            }
            report.merge(found);
        }
        Ok(report)
    }
}

fn verify_topic(
    bucket: &Bucket,
    topic: Uuid,
) -> LocalBoxFuture<'_, Result<BucketReport, RemoteError>> {
    Box::pin(async move {
        let mut report = BucketReport::default();
        let mut journaled = Vec::new();
        for partition in bucket.partitions(topic).await? {
            let mut check = PartitionCheck {
                bucket,
                tp: TopicPartition::new(topic, partition),
                report: &mut report,
                journaled: &mut journaled,
            };
            if let Err(error) = check.run().await {
                report.add_problem(error)?;
            }
        }

        // Check the journals of all partitions together, because they share objects.
        check_journals(bucket, journaled, &mut report).await?;
        Ok(report)
    })
}

/// Reads the batches that continue the segments of `partitions`. If a read fails and the partition
/// has a newer manifest, the read is repeated, because a running leader deletes the journal objects
/// that a new manifest covers.
async fn check_journals(
    bucket: &Bucket,
    mut partitions: Vec<TopicPartition>,
    report: &mut BucketReport,
) -> Result<(), RemoteError> {
    let mut batch_counts = BTreeMap::new();
    for attempt in 1..=JOURNAL_ATTEMPTS_MAX {
        // Load the latest manifests, and forget the batches that an earlier attempt counted. This
        // empties `partitions`, which then collects the partitions to retry.
        let mut manifests = BTreeMap::new();
        for tp in std::mem::take(&mut partitions) {
            batch_counts.remove(&tp);
            match bucket.load_manifest(tp).await {
                Ok(manifest) => manifests.extend(manifest.map(|manifest| (tp, manifest))),
                Err(error) => report.add_problem(error)?,
            }
        }
        for (tp, manifest) in &manifests {
            report.raise_end_offset(*tp, manifest.end_offset());
        }

        let mut reader = JournalReader::new(bucket, JournalAccess::Stored, manifests.clone());
        while let Some((tp, read)) = reader.next().await {
            match read {
                Ok(bytes) => {
                    for batch in batches(&bytes).flatten() {
                        *batch_counts.entry(tp).or_insert(0) += 1;
                        report.raise_end_offset(tp, batch.header.next_offset());
                    }
                }
                Err(error) => {
                    let latest = bucket.latest_manifest_number(tp).await?;
                    if latest == Some(manifests[&tp].number) || attempt == JOURNAL_ATTEMPTS_MAX {
                        report.add_problem(error)?
                    } else {
                        partitions.push(tp)
                    }
                }
            }
        }
    }

    report.journal_batches += batch_counts.values().sum::<u64>();
    Ok(())
}

/// Returns a report that has all of a topic's objects as orphans.
async fn list_as_orphans(bucket: &Bucket, topic: Uuid) -> Result<BucketReport, RemoteError> {
    let mut report = BucketReport::default();
    let directory = bucket.client().names.topic(topic);
    let mut listing = bucket.client().list(&directory);
    while let Some(names) = listing.next_page().await? {
        for name in names {
            report.add_orphan(name);
        }
    }
    Ok(report)
}

/// The check of one partition.
struct PartitionCheck<'a> {
    bucket: &'a Bucket,
    tp: TopicPartition,
    report: &'a mut BucketReport,
    /// The topic's partitions whose manifests name journals.
    journaled: &'a mut Vec<TopicPartition>,
}

impl PartitionCheck<'_> {
    async fn run(&mut self) -> Result<(), RemoteError> {
        let manifest = self.bucket.load_manifest(self.tp).await?;
        self.find_orphans(manifest.as_ref()).await?;
        let Some(manifest) = manifest else {
            return Ok(());
        };

        self.report.partitions += 1;
        self.report.raise_end_offset(self.tp, manifest.end_offset());
        if !manifest.journals.is_empty() {
            self.journaled.push(self.tp);
        }

        for page in &manifest.pages {
            match self.bucket.load_page(self.tp, page).await {
                Ok(segments) => self.check_segments(&segments).await?,
                Err(error) => {
                    // The error counts only if the latest manifest still has this page.
                    let latest = self.bucket.load_manifest(self.tp).await?;
                    let has_page = |manifest: Rc<Manifest>| {
                        manifest.pages.iter().any(|other| other.id == page.id)
                    };
                    if latest.is_some_and(has_page) {
                        self.report.add_problem(error)?;
                    }
                }
            }
        }
        self.check_segments(&manifest.segments).await
    }

    /// Lists the partition's orphans, and checks that its latest manifests have not been lost.
    async fn find_orphans(&mut self, manifest: Option<&Rc<Manifest>>) -> Result<(), RemoteError> {
        let references = match manifest {
            None => None,
            Some(manifest) => match References::load(self.bucket, self.tp, manifest).await {
                Ok(references) => Some(references),
                // A page is unreadable. The check of that page decides whether this is a problem.
                Err(RemoteError::Missing { .. } | RemoteError::Corrupt { .. }) => None,
                Err(error) => return Err(error),
            },
        };

        let names = self.bucket.names(self.tp);
        let mut listing = self.bucket.client().list(&names.directory);
        let mut last_session = 0;
        while let Some(listed) = listing.next_page().await? {
            for name in listed {
                let object = names.parse(&name);
                if let Some(PartitionObject::Data(id)) = object {
                    last_session = last_session.max(id.session);
                }
                let is_orphan = match object {
                    None => true,
                    Some(object) => references.as_ref().is_some_and(|all| all.is_orphan(object)),
                };
                if is_orphan {
                    self.report.add_orphan(name);
                }
            }
        }

        // An object's name has its writer's *session*: the number of the first manifest that this
        // writer stored. A session above the latest manifest's number therefore shows that
        // manifests were lost.
        let latest_number = self.bucket.latest_manifest_number(self.tp).await?;
        if last_session > latest_number.unwrap_or(0) {
            self.report
                .add_problem(self.bucket.missing(&names.manifest(last_session)))?;
        }
        Ok(())
    }

    async fn check_segments(&mut self, segments: &[RemoteSegment]) -> Result<(), RemoteError> {
        let bucket = self.bucket;
        let tp = self.tp;
        let checks = stream::iter(segments).map(|segment| check_segment(bucket, tp, segment));
        let results: Vec<_> = checks.buffered(CONCURRENT_SEGMENTS).collect().await;

        for (segment, result) in segments.iter().zip(results) {
            match result {
                Ok(batches) => {
                    self.report.segments += 1;
                    self.report.batches += batches;
                    self.report.bytes += segment.bytes;
                }
                Err(RemoteError::Missing { .. }) if self.was_dropped(segment).await? => {}
                Err(error) => self.report.add_problem(error)?,
            }
        }
        Ok(())
    }

    /// Returns whether a commit has dropped the segment since the check began.
    async fn was_dropped(&self, segment: &RemoteSegment) -> Result<bool, RemoteError> {
        let Some(latest) = self.bucket.load_manifest(self.tp).await? else {
            return Ok(true);
        };
        if segment.end_offset <= latest.log_start {
            return Ok(true);
        }

        match self
            .bucket
            .find_segment(self.tp, &latest, segment.base_offset)
            .await
        {
            // A further commit has dropped the page too.
            Err(RemoteError::Missing { .. }) => {
                Ok(self.bucket.latest_manifest_number(self.tp).await? != Some(latest.number))
            }
            found => Ok(found? != Some(*segment)),
        }
    }
}

/// Reads all of a segment's objects, compares its batches with the index and the manifest, and
/// returns their number.
async fn check_segment(
    bucket: &Bucket,
    tp: TopicPartition,
    segment: &RemoteSegment,
) -> Result<u64, RemoteError> {
    // The producer state is only downloaded, which verifies its envelope.
    bucket.producers(tp, segment).await?;
    let mut entries = bucket
        .load_index(tp, segment)
        .await?
        .entries
        .into_iter()
        .peekable();

    // Read the batches, and consume each index entry that matches one. An entry that is left over
    // is wrong.
    let mut reader = SegmentReader::new(bucket, tp, segment);
    let mut count = 0;
    let mut position = 0;
    let mut max_timestamp = NO_TIMESTAMP;
    let mut max_producer_id = NO_PRODUCER_ID;
    while let Some(bytes) = reader.next().await? {
        for header in batches(&bytes).flatten().map(|batch| batch.header) {
            entries.next_if_eq(&IndexEntry {
                offset: header.base_offset,
                position,
                max_timestamp_before: max_timestamp,
            });
            count += 1;
            position += header.total_bytes() as u64;
            max_timestamp = max_timestamp.max(header.max_timestamp);
            max_producer_id = max_producer_id.max(header.producer_id);
        }
    }

    let names = bucket.names(tp);
    if let Some(entry) = entries.next() {
        return Err(bucket.corrupt(
            &names.index(segment),
            format!("the entry for offset {} matches no batch", entry.offset),
        ));
    }
    if max_timestamp != segment.max_timestamp || max_producer_id != segment.max_producer_id {
        return Err(bucket.corrupt(
            &names.segment(segment),
            "its largest timestamp or producer ID differs from the manifest's",
        ));
    }
    Ok(count)
}
