//! The checks that a log still has the records that a long-running reader has read from it, and has
//! lost none in between.
//!
//! A log can be truncated and grow past a reader's position again, after a restore from a backup or
//! an unclean leader election. For example, a reader is at offset 100, the log is restored to
//! offset 80, and producers extend it to 120. The position is valid, but the reader would miss the
//! new records 80 to 99. The log has *diverged*. To notice that, a reader keeps a [`Fingerprint`]
//! of each partition, and its [`DivergenceWatch`] compares the fingerprints with the log whenever
//! the log may have changed.
//!
//! A fingerprint combines several kinds of evidence, because none is enough alone. A restored disk
//! uses the same leader epochs (KIP-320) again, and compaction can remove the record whose checksum
//! was stored. If the evidence does not decide, the reader reports a [`MissingRecord`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crc_fast::CrcAlgorithm;
use serde::{Deserialize, Serialize};
use tailwater_client::{
    Client, ErrorCode, Fetched, OffsetLookup, OffsetQuery, Record, Tokio, Topic,
};

use crate::{Offsets, SourceError, TopicSnapshot};

/// After this time without a refresh, the reader counts as having been absent. The log may
/// meanwhile have been truncated, have grown again, and have lost the new records too.
const ABSENCE: Duration = Duration::from_secs(4);
/// Maximum fetches at one offset. A broker returns nothing while it waits for tiered storage.
const LOOKUPS_MAX: usize = 10;
/// The memory for the records of one lookup.
const LOOKUP_BYTES_MAX: usize = 256 << 10;
/// The last offset of a fingerprint that covers no committed record.
const NO_RECORD: i64 = -1;

/// The fingerprint of each partition in which a reader has advanced.
pub type Fingerprints = BTreeMap<i32, Fingerprint>;

/// A summary of what was read from a partition. It is stored as six numbers, in the order of its
/// fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "[i64; 6]", into = "[i64; 6]")]
pub struct Fingerprint {
    /// The reader has seen every committed record from this offset to `end`. Below this offset, it
    /// has skipped offsets or found compacted ones. Replicas compact independently, so another
    /// replica may still have records there, and those prove no divergence. It can exceed `end`.
    start: i64,
    /// The reader's position.
    end: i64,
    /// The offset of the last record, or [`NO_RECORD`].
    last_offset: i64,
    /// A checksum of the last record's timestamp, key and value.
    checksum: i64,
    /// A leader epoch that no batch below `end` exceeds.
    leader_epoch_max: i64,
    /// A timestamp that no committed record from `start` to `end` exceeds.
    timestamp_max_ms: i64,
}

/// The outcome of comparing a [`Fingerprint`] with its log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Comparison {
    /// The log has the last record, or the reader's position is out of range, which its next fetch
    /// reports.
    Consistent,
    /// The last record is gone, and no other record contradicts the fingerprint.
    Inconclusive,
    /// The log has a record that cannot have been there when it was read.
    Diverged,
}

/// The last record that was read from a partition, after retention or compaction has removed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MissingRecord {
    /// The record's offset, as [`Fingerprint::last_or_start`] returns it.
    pub offset: i64,
    /// Whether the reader was following the log when the record disappeared. If not, the log may
    /// also have been truncated and have grown again.
    pub was_observed: bool,
}

/// Whether a reader was following the log at the time when a record may have disappeared from it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Presence {
    Following,
    Absent,
}

/// The fields of a [`Fingerprint`] that come from the fetch responses, and not from the records.
/// They can cover more than the reader has processed.
#[derive(Clone, Copy)]
pub(crate) struct FetchSummary {
    start: i64,
    leader_epoch_max: i64,
}

impl From<[i64; 6]> for Fingerprint {
    fn from(numbers: [i64; 6]) -> Self {
        Self {
            start: numbers[0],
            end: numbers[1],
            last_offset: numbers[2],
            checksum: numbers[3],
            leader_epoch_max: numbers[4],
            timestamp_max_ms: numbers[5],
        }
    }
}

impl From<Fingerprint> for [i64; 6] {
    fn from(fingerprint: Fingerprint) -> Self {
        [
            fingerprint.start,
            fingerprint.end,
            fingerprint.last_offset,
            fingerprint.checksum,
            fingerprint.leader_epoch_max,
            fingerprint.timestamp_max_ms,
        ]
    }
}

fn checksum(record: &Record) -> i64 {
    let mut digest = crc_fast::Digest::new(CrcAlgorithm::Crc32IsoHdlc);
    digest.update(&record.timestamp.to_be_bytes());
    for bytes in [&record.key, &record.value].into_iter().flatten() {
        digest.update(bytes);
    }
    digest.finalize().cast_signed()
}

/// Adds `records`, which are all that was read in `offsets`, to a partition's fingerprint.
pub(crate) fn extend(
    fingerprints: &mut Fingerprints,
    partition: i32,
    offsets: Range<i64>,
    records: &[Record],
    fetched: FetchSummary,
) {
    let fingerprint = fingerprints
        .entry(partition)
        .or_insert_with(|| Fingerprint::at_log_start(0));

    // The fingerprint says nothing about records in offsets that were skipped or compacted.
    if offsets.start > fingerprint.end {
        fingerprint.start = fingerprint.start.max(offsets.start);
    }
    fingerprint.start = fingerprint.start.max(fetched.start).max(0);

    // No field ever decreases, because offsets can be read again.
    fingerprint.end = fingerprint.end.max(offsets.end);
    fingerprint.leader_epoch_max = fingerprint.leader_epoch_max.max(fetched.leader_epoch_max);
    if let Some(last) = records.last()
        && last.offset > fingerprint.last_offset
    {
        fingerprint.last_offset = last.offset;
        fingerprint.checksum = checksum(last);
    }
    for record in records {
        fingerprint.timestamp_max_ms = fingerprint.timestamp_max_ms.max(record.timestamp);
    }
}

/// Adds the records that were fetched from `start` on to their partition's fingerprint.
fn extend_by_fetch(fingerprints: &mut Fingerprints, start: i64, fetched: &Fetched) {
    let summary = FetchSummary {
        start: fetched.uncompacted_from,
        leader_epoch_max: fetched.leader_epoch.into(),
    };
    let partition = fetched.partition;
    let offsets = start..fetched.next_offset;
    extend(fingerprints, partition, offsets, &fetched.records, summary);
}

impl Fingerprint {
    /// Returns the fingerprint for a reader that starts after the `unread` offsets, which begin at
    /// the log start.
    ///
    /// The last unread record may be unreadable, which may be why it is skipped. A later comparison
    /// then reports it as a [`MissingRecord`].
    pub async fn after(
        client: &mut Client<Tokio>,
        topic: &Arc<str>,
        partition: i32,
        unread: Range<i64>,
    ) -> Self {
        // Read the last two offsets, because the very last one can be a transaction marker.
        let start = unread.start.max(unread.end - 2);
        let mut read = Fingerprints::new();
        let mut rest = start..unread.end;
        for _ in 0..LOOKUPS_MAX {
            if rest.is_empty() {
                break;
            }
            let lookup = client.committed_records(topic, partition, rest.clone(), LOOKUP_BYTES_MAX);
            let Ok(Some(mut found)) = Box::pin(lookup).await else {
                break;
            };
            found.next_offset = found.next_offset.min(rest.end);
            if found.next_offset > rest.start {
                extend_by_fetch(&mut read, rest.start, &found);
                rest.start = found.next_offset;
            }
        }

        match read.remove(&partition) {
            Some(fingerprint) if rest.is_empty() => fingerprint,
            _ => Self::at_log_start(unread.end),
        }
    }

    /// Returns the offset below which the partition was read.
    #[must_use]
    pub fn end_offset(self) -> i64 {
        self.end
    }

    /// Returns the offset of the last record, or the first offset that was read if none had a
    /// committed record.
    #[must_use]
    pub fn last_or_start(self) -> i64 {
        match self.last_offset {
            NO_RECORD => self.start,
            last => last,
        }
    }

    /// Returns the fingerprint of a log that started at the reader's position. It cannot verify a
    /// log that has earlier records.
    #[must_use]
    pub fn at_log_start(position: i64) -> Self {
        Self {
            start: position,
            end: position,
            last_offset: NO_RECORD,
            checksum: 0,
            leader_epoch_max: -1,
            timestamp_max_ms: -1,
        }
    }

    fn is_in_range(self, available: &Range<i64>) -> bool {
        (available.start..=available.end).contains(&self.end)
    }

    /// Returns whether the offsets that were read now have a record that cannot have been there.
    /// That is a different record in place of the last one, a record after the last one, or a
    /// record with a higher leader epoch or timestamp. Missing records prove nothing, because of
    /// retention and compaction.
    ///
    /// # Errors
    /// Fails if the partition cannot be read.
    pub async fn has_diverged(
        self,
        client: &mut Client<Tokio>,
        topic: &Arc<str>,
        partition: i32,
    ) -> Result<bool, SourceError> {
        Ok(self.compare(client, topic, partition).await? == Comparison::Diverged)
    }

    /// Looks for the last record that was read, and for records that contradict the fingerprint.
    async fn compare(
        self,
        client: &mut Client<Tokio>,
        topic: &Arc<str>,
        partition: i32,
    ) -> Result<Comparison, SourceError> {
        let log = &mut Lookup {
            client,
            topic,
            partition,
        };

        // Usually the log still has a committed record at the last offset. Only that record and the
        // offsets after it have to be checked then.
        let last = self.last_offset;
        if last >= 0
            && let Some(found) = log.first_records(last..self.end).await?
            && found.records[0].offset == last
        {
            let rest = found.next_offset;
            let differs = self.contradicts(&found) || self.has_contradiction(log, rest).await?;
            return Ok(if differs {
                Comparison::Diverged
            } else {
                Comparison::Consistent
            });
        }

        let log_start = log.offset(OffsetQuery::Earliest).await?;
        let available = log_start..log.offset(OffsetQuery::Latest).await?;
        if self == Self::at_log_start(self.end) && available.start < self.end {
            // The reader has read nothing, and took `end` for the log start, but the log now has
            // earlier offsets. Their records may be new. They may also have been unreadable, or
            // this replica may have deleted less.
            return Ok(Comparison::Inconclusive);
        }

        // Find out what has become of the last record.
        let mut is_replaced = false;
        let mut is_gone = false;
        if last < 0 {
            // The reader has seen no committed record, so only the start of what it has read can be
            // gone.
            is_gone = self.start < available.start;
        } else if let Some(uncommitted) = log.record_at(last).await? {
            is_replaced = checksum(&uncommitted) != self.checksum;
        } else {
            // The offset has no record. If compaction has removed the record, no batch covers the
            // offset. If a transaction marker is there instead, the log has been replaced.
            is_gone = true;
            is_replaced =
                is_covered(log.client, topic, partition, last..last + 1, Cover::Markers).await?;
        }

        if is_replaced || self.has_contradiction(log, available.start).await? {
            Ok(Comparison::Diverged)
        } else if is_gone && self.is_in_range(&available) {
            Ok(Comparison::Inconclusive)
        } else {
            Ok(Comparison::Consistent)
        }
    }

    /// Returns whether a record from `start` on contradicts the fingerprint.
    ///
    /// A regrown log has its new records at the end, so if any record is new, the last one is. A
    /// fetch only reads forward, so this finds the last record by bisection.
    async fn has_contradiction(
        self,
        log: &mut Lookup<'_>,
        start: i64,
    ) -> Result<bool, SourceError> {
        // `rest` has the offsets that may still hold the last record.
        let mut rest = start..self.end;
        let mut from = start;
        while !rest.is_empty() {
            match log.first_records(from..rest.end).await? {
                Some(found) if self.contradicts(&found) => return Ok(true),
                // The last record is among these, or after them.
                Some(found) => rest.start = found.next_offset,
                // The last record is before `from`.
                None => rest.end = from,
            }
            from = rest.start.midpoint(rest.end);
        }
        Ok(false)
    }

    /// Returns whether the log that was read cannot have had the records `found`, which are below
    /// `end`.
    fn contradicts(self, found: &Fetched) -> bool {
        let is_new = |record: &Record| match record.offset {
            offset if offset == self.last_offset => checksum(record) != self.checksum,
            offset if offset < self.start => false,
            offset => offset > self.last_offset || record.timestamp > self.timestamp_max_ms,
        };
        i64::from(found.leader_epoch) > self.leader_epoch_max || found.records.iter().any(is_new)
    }
}

/// A partition in which records are looked up.
struct Lookup<'a> {
    client: &'a mut Client<Tokio>,
    topic: &'a Arc<str>,
    partition: i32,
}

impl Lookup<'_> {
    async fn offset(&mut self, query: OffsetQuery) -> Result<i64, SourceError> {
        let query = [OffsetLookup::new(
            Arc::clone(self.topic),
            self.partition,
            query,
        )];
        Ok(Box::pin(self.client.offsets_or_end(&query)).await?[0])
    }

    /// Returns the record at an offset, even if its transaction is open or was aborted.
    async fn record_at(&mut self, offset: i64) -> Result<Option<Record>, SourceError> {
        let client = &mut *self.client;
        let offsets = [offset];
        for _ in 0..LOOKUPS_MAX {
            let lookup = client.records_at(self.topic, self.partition, &offsets, 1);

            // `pending` lists the offsets for which the broker has not answered yet.
            let mut found = Box::pin(lookup).await?;
            if found.pending.is_empty() {
                return Ok(found.records.pop());
            }
        }
        Err(self.unreadable(offset))
    }

    /// Returns the first committed records in `offsets`, if there are any.
    async fn first_records(
        &mut self,
        mut offsets: Range<i64>,
    ) -> Result<Option<Fetched>, SourceError> {
        let mut attempts_left = LOOKUPS_MAX;
        while !offsets.is_empty() {
            let client = &mut *self.client;
            let range = offsets.clone();
            let lookup =
                client.committed_records(self.topic, self.partition, range, LOOKUP_BYTES_MAX);
            match Box::pin(lookup).await? {
                Some(found) if !found.records.is_empty() => return Ok(Some(found)),
                // These offsets had no committed record, so continue after them.
                Some(found) if found.next_offset > offsets.start => {
                    offsets.start = found.next_offset;
                    attempts_left = LOOKUPS_MAX;
                }
                Some(_) if attempts_left > 1 => attempts_left -= 1,
                Some(_) => return Err(self.unreadable(offsets.start)),
                None => break,
            }
        }
        Ok(None)
    }

    fn unreadable(&self, offset: i64) -> SourceError {
        SourceError::Unreadable {
            topic: Arc::clone(self.topic),
            partition: self.partition,
            offset,
        }
    }
}

/// Returns whether each of the `offsets` is known to have a record, an aborted record or a
/// transaction marker, so that compaction has removed nothing. Downloads their batches.
///
/// # Errors
/// Fails if the partition cannot be read.
pub async fn is_uncompacted(
    client: &mut Client<Tokio>,
    topic: &str,
    partition: i32,
    offsets: Range<i64>,
) -> Result<bool, SourceError> {
    is_covered(client, topic, partition, offsets, Cover::CompleteBatches).await
}

/// The batches that count for [`is_covered`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cover {
    /// Only transaction markers count.
    Markers,
    /// Transaction markers count, and so do batches from which compaction has removed no record.
    CompleteBatches,
}

/// Returns whether each of the `offsets` is in a batch of the kind `cover`.
async fn is_covered(
    client: &mut Client<Tokio>,
    topic: &str,
    partition: i32,
    mut offsets: Range<i64>,
    cover: Cover,
) -> Result<bool, SourceError> {
    while !offsets.is_empty() {
        let start = offsets.start;
        let bytes = match Box::pin(client.batches(topic, partition, start)).await {
            Err(error) if error.error_code() == Some(ErrorCode::OffsetOutOfRange) => {
                return Ok(false);
            }
            bytes => bytes?,
        };

        // Move the start past each batch that covers it.
        for batch in tailwater_record::batches(&bytes).map_while(Result::ok) {
            let header = batch.header;
            let is_complete = header.last_offset_delta.checked_add(1) == Some(header.record_count);
            let counts =
                header.attributes.is_control() || (cover == Cover::CompleteBatches && is_complete);
            if counts && (header.base_offset..header.next_offset()).contains(&offsets.start) {
                offsets.start = header.next_offset();
            }
        }
        if offsets.start == start {
            return Ok(false);
        }
    }
    Ok(true)
}

/// A reader's fingerprints, which it compares with the log after each new leader epoch,
/// reconnection and [`ABSENCE`].
pub(crate) struct DivergenceWatch {
    /// The fingerprints of all that has been fetched, which can be more than the caller has
    /// processed.
    fingerprints: Fingerprints,
    /// The partitions that have been compared on the current connections, with their leader epochs.
    compared: BTreeSet<(i32, Option<i32>)>,
    /// [`Client::connections_opened`] at the last check. A broker cannot be restored without
    /// closing its connections.
    connections_opened: u64,
    /// When [`Self::refresh`] last finished.
    refreshed: Instant,
    /// The first missing record that was found in each partition since the caller last took them.
    pub(crate) missing: BTreeMap<i32, MissingRecord>,
}

impl DivergenceWatch {
    pub(crate) fn new(fingerprints: Fingerprints) -> Self {
        Self {
            fingerprints,
            compared: BTreeSet::new(),
            connections_opened: 0,
            refreshed: Instant::now(),
            missing: BTreeMap::new(),
        }
    }

    /// Fails with [`SourceError::Diverged`] if a partition contradicts its fingerprint. If the
    /// comparison is inconclusive, notes a [`MissingRecord`], which counts as observed only if the
    /// reader was [`Presence::Following`].
    pub(crate) async fn compare(
        &mut self,
        client: &mut Client<Tokio>,
        topic: &Arc<str>,
        partition: i32,
        presence: Presence,
    ) -> Result<(), SourceError> {
        let Some(read) = self.fingerprints.get(&partition).copied() else {
            return Ok(());
        };
        match Box::pin(read.compare(client, topic, partition)).await? {
            Comparison::Consistent => {}
            Comparison::Inconclusive => self.note_missing(partition, read, presence),
            Comparison::Diverged => {
                return Err(SourceError::Diverged {
                    topic: Arc::clone(topic),
                    partition,
                    offset: read.end,
                });
            }
        }
        Ok(())
    }

    fn note_missing(&mut self, partition: i32, read: Fingerprint, presence: Presence) {
        self.missing.entry(partition).or_insert(MissingRecord {
            offset: read.last_or_start(),
            was_observed: presence == Presence::Following,
        });
    }

    pub(crate) fn replace(&mut self, partition: i32, fingerprint: Fingerprint) {
        self.fingerprints.insert(partition, fingerprint);
    }

    pub(crate) fn forget(&mut self, partition: i32) {
        self.fingerprints.remove(&partition);
    }

    /// Notes the last records that retention has deleted since the previous refresh. After an
    /// [`ABSENCE`], compares all partitions instead, and a missing record then counts as not
    /// observed.
    pub(crate) async fn refresh(
        &mut self,
        client: &mut Client<Tokio>,
        topic: &TopicSnapshot,
    ) -> Result<(), SourceError> {
        let was_absent = self.refreshed.elapsed() > ABSENCE;
        for (&partition, available) in &topic.partitions {
            match self.fingerprints.get(&partition) {
                // The position is outside the log. The next fetch fails and says why.
                Some(read) if !read.is_in_range(available) => {}
                Some(_) if was_absent => {
                    self.compare(client, &topic.name, partition, Presence::Absent)
                        .await?
                }
                Some(&read) if read.last_or_start() < available.start => {
                    self.note_missing(partition, read, Presence::Following);
                }
                _ => {}
            }
        }
        self.refreshed = Instant::now();
        Ok(())
    }

    /// Returns what the fetches of a partition have shown, or `None` before the first one.
    pub(crate) fn summary(&self, partition: i32) -> Option<FetchSummary> {
        self.fingerprints
            .get(&partition)
            .map(|fingerprint| FetchSummary {
                start: fingerprint.start,
                leader_epoch_max: fingerprint.leader_epoch_max,
            })
    }

    /// Fails if the records that were fetched from `starts` on do not continue the earlier ones,
    /// and otherwise adds them to the fingerprints. `topic` must have been requested after the
    /// fetch.
    pub(crate) async fn check(
        &mut self,
        client: &mut Client<Tokio>,
        topic: &Topic,
        starts: &Offsets,
        all: &[Fetched],
    ) -> Result<(), SourceError> {
        // After a reconnection the broker may be a restored one, so compare every partition again.
        if self.connections_opened != client.connections_opened() {
            self.connections_opened = client.connections_opened();
            self.compared.clear();
        }

        for fetched in all {
            let partition = fetched.partition;

            // Compare each partition once in each leader epoch.
            let epoch = topic
                .partition(partition)
                .map(|metadata| metadata.leader_epoch);
            if self.compared.insert((partition, epoch))
                && let Some(read) = self.fingerprints.get(&partition)
            {
                // A newer leader may have truncated the log unnoticed, as during an absence.
                let has_followed = self.refreshed.elapsed() <= ABSENCE
                    && i64::from(fetched.leader_epoch) <= read.leader_epoch_max;
                let presence = if has_followed {
                    Presence::Following
                } else {
                    Presence::Absent
                };
                self.compare(client, &topic.name, partition, presence)
                    .await?;
            }

            extend_by_fetch(&mut self.fingerprints, starts[&partition], fetched);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a fetch of records with these offsets and timestamps.
    fn fetched(records: &[(i64, i64)], next_offset: i64, leader_epoch: i32) -> Fetched {
        let record = |&(offset, timestamp)| Record {
            offset,
            timestamp,
            ..Record::default()
        };
        Fetched {
            topic: "orders".into(),
            partition: 0,
            records: records.iter().map(record).collect(),
            undecodable: Vec::new(),
            next_offset,
            end_offset: next_offset,
            leader_epoch,
            uncompacted_from: 0,
        }
    }

    /// Returns the fingerprint after fetches from these offsets.
    fn fingerprint(fetches: &[(i64, Fetched)]) -> Fingerprint {
        let mut all = Fingerprints::new();
        for (start, it) in fetches {
            let summary = FetchSummary {
                start: it.uncompacted_from,
                leader_epoch_max: it.leader_epoch.into(),
            };
            extend(&mut all, 0, *start..it.next_offset, &it.records, summary);
        }
        all[&0]
    }

    #[test]
    fn only_records_that_cannot_have_been_read_contradict_a_fingerprint() {
        let read = fingerprint(&[
            (2, fetched(&[(2, 90), (3, 10)], 5, 7)),
            (5, fetched(&[(5, 20)], 6, 7)),
            (2, fetched(&[(2, 90)], 3, 7)),
            (6, fetched(&[], 9, 8)),
        ]);
        for (record, epoch, is_new) in [
            ((1, 99), 7, false),
            ((2, 90), 7, false),
            ((5, 20), 8, false),
            ((5, 20), 9, true),
            ((5, 21), 7, true),
            ((4, 91), 7, true),
            ((6, 20), 7, true),
        ] {
            let found = fetched(&[record], 9, epoch);
            assert_eq!(read.contradicts(&found), is_new, "{record:?}, {epoch}");
        }
    }

    #[test]
    fn offsets_that_were_compacted_or_skipped_may_have_any_record_of_an_old_epoch() {
        let compacted = Fetched {
            uncompacted_from: 4,
            ..fetched(&[(0, 10)], 6, 7)
        };
        let skipping = [(0, fetched(&[(0, 10)], 1, 7)), (4, fetched(&[], 6, 7))];
        for read in [fingerprint(&[(0, compacted)]), fingerprint(&skipping)] {
            assert!(!read.contradicts(&fetched(&[(3, 99)], 4, 7)));
            assert!(read.contradicts(&fetched(&[(3, 10)], 4, 8)));
            assert!(read.contradicts(&fetched(&[(4, 10)], 5, 7)));
        }
    }
}
