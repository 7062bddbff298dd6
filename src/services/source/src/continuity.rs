//! The checks that a log still has the records that were read from it, and has lost none in between.
//!
//! Leader epochs (KIP-320) are not enough for the first, because a restored disk uses the same ones again. Nor is a
//! checksum, because compaction can remove its record. If neither decides, the reader reports a [`MissingRecord`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crc_fast::CrcAlgorithm;
use serde::{Deserialize, Serialize};
use tailwater_client::{Client, ErrorCode, Fetched, OffsetQuery, Record, Tokio, Topic};

use crate::{Offsets, SourceError, TopicSnapshot};

/// The time without a refresh in which a log may have been truncated, grown again, and lost the new records too.
const ABSENCE: Duration = Duration::from_secs(4);
/// Maximum fetches at one offset. A broker returns nothing while it waits for tiered storage.
const LOOKUPS_MAX: usize = 10;
/// The memory for the records of one lookup.
const LOOKUP_BYTES_MAX: usize = 256 << 10;

/// The fingerprint of each partition in which a reader has advanced.
pub type Fingerprints = BTreeMap<i32, Fingerprint>;

/// A summary of what was read from a partition. It is stored as six numbers, in the order of its fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "[i64; 6]", into = "[i64; 6]")]
pub struct Fingerprint {
    /// The offset from which on every committed record was read. Replicas compact independently, so another may have
    /// records where the reader found a gap. This can exceed `end`.
    start: i64,
    /// The reader's position.
    end: i64,
    /// The offset of the last record or -1, and a checksum of its timestamp, key and value.
    last_offset: i64,
    checksum: i64,
    /// A leader epoch that no batch below `end` exceeds.
    leader_epoch_max: i64,
    /// A timestamp that no committed record from `start` to `end` exceeds.
    timestamp_max_ms: i64,
}

/// The outcome of comparing a [`Fingerprint`] with its log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Comparison {
    /// The log has the last record, or the reader's position is out of range, which its next fetch reports.
    Consistent,
    /// The last record is gone, and no other contradicts the fingerprint.
    Inconclusive,
    Diverged,
}

/// The last record that was read from a partition, after retention or compaction has removed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MissingRecord {
    /// Its [offset](Fingerprint::last_or_start).
    pub offset: i64,
    /// Whether the reader was following the log when it found this. If not, it cannot rule out that the log was truncated
    /// and has grown again.
    pub was_observed: bool,
}

/// What the fetches of a partition have shown, up to the reader's position or beyond. See [`Fingerprint`].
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
    fn from(it: Fingerprint) -> Self {
        [
            it.start,
            it.end,
            it.last_offset,
            it.checksum,
            it.leader_epoch_max,
            it.timestamp_max_ms,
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
    let it = fingerprints
        .entry(partition)
        .or_insert_with(|| Fingerprint::at_log_start(0));
    let unread_end = if offsets.start > it.end {
        offsets.start
    } else {
        0
    };
    it.start = it.start.max(unread_end).max(fetched.start);
    it.leader_epoch_max = it.leader_epoch_max.max(fetched.leader_epoch_max);
    // Offsets can be read again.
    it.end = it.end.max(offsets.end);
    if let Some(last) = records.last().filter(|last| last.offset > it.last_offset) {
        it.last_offset = last.offset;
        it.checksum = checksum(last);
    }
    let timestamps = records.iter().map(|record| record.timestamp);
    it.timestamp_max_ms = timestamps.fold(it.timestamp_max_ms, i64::max);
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
    /// Returns the fingerprint for a reader that starts after the `unread` offsets, which begin at the log start. If their
    /// last record cannot be read, which may be why it is skipped, a comparison reports it as a [`MissingRecord`].
    pub async fn after(
        client: &mut Client<Tokio>,
        topic: &Arc<str>,
        partition: i32,
        unread: Range<i64>,
    ) -> Self {
        // The last offset can be a transaction marker.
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
        let complete = read.remove(&partition).filter(|_| rest.is_empty());
        complete.unwrap_or(Self::at_log_start(unread.end))
    }

    /// Returns the offset below which the partition was read.
    #[must_use]
    pub fn end_offset(self) -> i64 {
        self.end
    }

    /// Returns the offset of the last record, or the first offset that was read if none had a committed record.
    #[must_use]
    pub fn last_or_start(self) -> i64 {
        match self.last_offset {
            -1 => self.start,
            last => last,
        }
    }

    /// Returns the fingerprint of a log that started at the reader's position. It cannot verify one with earlier records.
    #[must_use]
    pub fn at_log_start(position: i64) -> Self {
        [position, position, -1, 0, -1, -1].into()
    }

    fn is_in_range(self, available: &Range<i64>) -> bool {
        (available.start..=available.end).contains(&self.end)
    }

    /// Returns whether the offsets that were read now have a record that cannot have been there: another in place of the
    /// last, one after it, or one with a higher leader epoch or timestamp. Missing records prove nothing, because of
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
        let available =
            log.offset(OffsetQuery::Earliest).await?..log.offset(OffsetQuery::Latest).await?;
        if self == Self::at_log_start(self.end) && available.start < self.end {
            // These records are new or were unreadable, or this replica has deleted less.
            return Ok(Comparison::Inconclusive);
        }
        let (is_replaced, is_gone) = if last < 0 {
            (false, self.start < available.start)
        } else if let Some(uncommitted) = log.record_at(last).await? {
            (checksum(&uncommitted) != self.checksum, false)
        } else {
            (
                is_full(log.client, topic, partition, last..last + 1, true).await?,
                true,
            )
        };
        if is_replaced || self.has_contradiction(log, available.start).await? {
            Ok(Comparison::Diverged)
        } else if is_gone && self.is_in_range(&available) {
            Ok(Comparison::Inconclusive)
        } else {
            Ok(Comparison::Consistent)
        }
    }

    /// Bisects the offsets from `start` on for their last record, which is new if any is.
    async fn has_contradiction(
        self,
        log: &mut Lookup<'_>,
        start: i64,
    ) -> Result<bool, SourceError> {
        let mut rest = start..self.end;
        let mut from = start;
        while !rest.is_empty() {
            match log.first_records(from..rest.end).await? {
                Some(found) if self.contradicts(&found) => return Ok(true),
                Some(found) => rest.start = found.next_offset,
                None => rest.end = from,
            }
            from = rest.start.midpoint(rest.end);
        }
        Ok(false)
    }

    /// Returns whether the log that was read cannot have had `found`, which is below `end`.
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
        let query = [(Arc::clone(self.topic), self.partition, query)];
        Ok(Box::pin(self.client.offsets_or_end(&query)).await?[0])
    }

    async fn record_at(&mut self, offset: i64) -> Result<Option<Record>, SourceError> {
        let client = &mut *self.client;
        let offsets = [offset];
        for _ in 0..LOOKUPS_MAX {
            let lookup = client.records_at(self.topic, self.partition, &offsets, 1);
            if let (mut found, []) = Box::pin(lookup).await? {
                return Ok(found.pop());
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

/// Returns whether each of the `offsets` is known to have a record, an aborted record or a transaction marker, so that
/// compaction has removed nothing. Downloads their batches.
///
/// # Errors
/// Fails if the partition cannot be read.
pub async fn is_uncompacted(
    client: &mut Client<Tokio>,
    topic: &str,
    partition: i32,
    offsets: Range<i64>,
) -> Result<bool, SourceError> {
    is_full(client, topic, partition, offsets, false).await
}

/// Returns whether batches without gaps cover the `offsets`.
async fn is_full(
    client: &mut Client<Tokio>,
    topic: &str,
    partition: i32,
    mut offsets: Range<i64>,
    only_markers: bool,
) -> Result<bool, SourceError> {
    while !offsets.is_empty() {
        let start = offsets.start;
        let bytes = match Box::pin(client.batches(topic, partition, start)).await {
            Err(error) if error.error_code() == Some(ErrorCode::OffsetOutOfRange) => {
                return Ok(false);
            }
            bytes => bytes?,
        };
        for batch in tailwater_record::batches(&bytes).map_while(Result::ok) {
            let header = batch.header;
            if (header.base_offset..header.next_offset()).contains(&offsets.start)
                && (header.attributes.is_control()
                    || !only_markers
                        && header.last_offset_delta.checked_add(1) == Some(header.record_count))
            {
                offsets.start = header.next_offset();
            }
        }
        if offsets.start == start {
            return Ok(false);
        }
    }
    Ok(true)
}

/// A reader's fingerprints, which it compares with the log after each new leader epoch, reconnection and [`ABSENCE`].
pub(crate) struct DivergenceWatch {
    last: Fingerprints,
    /// The partitions that have been compared on the current connections, with their leader epochs.
    compared: BTreeSet<(i32, Option<i32>)>,
    /// [`Client::connections_opened`] at the last check. A broker cannot be restored without closing its connections.
    connections_opened: u64,
    refreshed: Instant,
    /// The first finding in each partition since the caller last took them.
    pub(crate) missing: BTreeMap<i32, MissingRecord>,
}

impl DivergenceWatch {
    pub(crate) fn new(last: Fingerprints) -> Self {
        Self {
            last,
            compared: BTreeSet::new(),
            connections_opened: 0,
            refreshed: Instant::now(),
            missing: BTreeMap::new(),
        }
    }

    /// Fails with [`SourceError::Diverged`] if a partition contradicts its fingerprint.
    pub(crate) async fn compare(
        &mut self,
        client: &mut Client<Tokio>,
        topic: &Arc<str>,
        partition: i32,
        was_observed: bool,
    ) -> Result<(), SourceError> {
        let Some(read) = self.last.get(&partition).copied() else {
            return Ok(());
        };
        match Box::pin(read.compare(client, topic, partition)).await? {
            Comparison::Consistent => {}
            Comparison::Inconclusive => self.note_missing(partition, read, was_observed),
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

    fn note_missing(&mut self, partition: i32, read: Fingerprint, was_observed: bool) {
        self.missing.entry(partition).or_insert(MissingRecord {
            offset: read.last_or_start(),
            was_observed,
        });
    }

    pub(crate) fn replace(&mut self, partition: i32, fingerprint: Fingerprint) {
        self.last.insert(partition, fingerprint);
    }

    pub(crate) fn forget(&mut self, partition: i32) {
        self.last.remove(&partition);
    }

    /// Notes the last records that retention has deleted. After an [`ABSENCE`], compares all partitions instead.
    pub(crate) async fn refresh(
        &mut self,
        client: &mut Client<Tokio>,
        topic: &TopicSnapshot,
    ) -> Result<(), SourceError> {
        let was_absent = self.refreshed.elapsed() > ABSENCE;
        for (&partition, available) in &topic.partitions {
            match self.last.get(&partition) {
                Some(read) if !read.is_in_range(available) => {}
                Some(_) if was_absent => {
                    self.compare(client, &topic.name, partition, false).await?
                }
                Some(&read) if read.last_or_start() < available.start => {
                    self.note_missing(partition, read, true);
                }
                _ => {}
            }
        }
        self.refreshed = Instant::now();
        Ok(())
    }

    /// Returns `None` before a partition's first fetch.
    pub(crate) fn summary(&self, partition: i32) -> Option<FetchSummary> {
        self.last.get(&partition).map(|it| FetchSummary {
            start: it.start,
            leader_epoch_max: it.leader_epoch_max,
        })
    }

    /// Fails if the records that were fetched from `starts` on do not continue the earlier ones. `topic` must be from after
    /// the fetch.
    pub(crate) async fn check(
        &mut self,
        client: &mut Client<Tokio>,
        topic: &Topic,
        starts: &Offsets,
        all: &[Fetched],
    ) -> Result<(), SourceError> {
        if self.connections_opened != client.connections_opened() {
            self.connections_opened = client.connections_opened();
            self.compared.clear();
        }
        for fetched in all {
            let partition = fetched.partition;
            let epoch = topic.partition(partition).map(|it| it.leader_epoch);
            if self.compared.insert((partition, epoch))
                && let Some(read) = self.last.get(&partition)
            {
                let was_observed = self.refreshed.elapsed() <= ABSENCE
                    && i64::from(fetched.leader_epoch) <= read.leader_epoch_max;
                self.compare(client, &topic.name, partition, was_observed)
                    .await?;
            }
            extend_by_fetch(&mut self.last, starts[&partition], fetched);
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
