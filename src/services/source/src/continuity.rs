//! The checks that a log still has the records that were read from it, and has lost none in between.
//!
//! Leader epochs (KIP-320) are not enough for the first, because a restored disk uses the same ones again. Nor is a
//! checksum, because compaction can remove its record.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crc_fast::CrcAlgorithm;
use serde::{Deserialize, Serialize};
use tailwater_client::{Client, ErrorCode, Fetched, OffsetQuery, Record, Tokio, Topic};

use crate::{Offsets, SourceError};

/// The time without a fetch response in which a broker may have been restored and restarted.
const STALL: Duration = Duration::from_millis(500);
/// Maximum fetches at one offset. A broker returns nothing while it waits for tiered storage.
const LOOKUPS_MAX: usize = 10;
/// The memory for the records of one lookup.
const LOOKUP_BYTES_MAX: usize = 256 << 10;

/// The fingerprint of each partition from which a record has been read.
pub type Fingerprints = BTreeMap<i32, Fingerprint>;

/// A summary of the committed records in a range of offsets. It is stored as six numbers, in the order of its fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "[i64; 6]", into = "[i64; 6]")]
pub struct Fingerprint {
    /// The offsets that were read without a gap.
    start: i64,
    end: i64,
    /// The offset of the last record, and a checksum of its timestamp, key and value.
    last_offset: i64,
    checksum: i64,
    /// The values that no record exceeds.
    leader_epoch_max: i64,
    timestamp_max_ms: i64,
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

/// Adds `records`, which are all that a partition has in `offsets`, to its fingerprint. After a gap, they replace
/// it. `leader_epoch` must be at least that of the last one.
pub(crate) fn extend(
    fingerprints: &mut Fingerprints,
    partition: i32,
    offsets: Range<i64>,
    records: &[Record],
    leader_epoch: i64,
) {
    let earlier = fingerprints
        .get_mut(&partition)
        .filter(|it| (it.start..=it.end).contains(&offsets.start));
    let Some(last) = records.last() else {
        if let Some(earlier) = earlier {
            earlier.end = earlier.end.max(offsets.end);
        }
        return;
    };
    let (start, timestamp_ms) =
        earlier.map_or((offsets.start, -1), |it| (it.start, it.timestamp_max_ms));
    let timestamps = records.iter().map(|it| it.timestamp);
    let extended = Fingerprint {
        start,
        end: offsets.end,
        last_offset: last.offset,
        checksum: checksum(last),
        leader_epoch_max: leader_epoch,
        timestamp_max_ms: timestamps.fold(timestamp_ms, i64::max),
    };
    fingerprints.insert(partition, extended);
}

impl Fingerprint {
    /// Returns [`SourceError::Diverged`] if the offsets now have a record that was not read: another in place of the last,
    /// one after it, or one with a higher leader epoch or timestamp. Missing records prove nothing, because of retention
    /// and compaction.
    ///
    /// # Errors
    /// Fails if the partition cannot be read.
    pub async fn divergence(
        self,
        client: &mut Client<Tokio>,
        topic: &Arc<str>,
        partition: i32,
    ) -> Result<Option<SourceError>, SourceError> {
        let mut log = Lookup {
            client,
            topic,
            partition,
        };
        let (offset, next) = (self.last_offset, self.last_offset.saturating_add(1));
        let differs = match log.record_at(offset).await? {
            Some(record) if checksum(&record) != self.checksum => true,
            Some(_) => self.has_unread_record(&mut log, next).await?,
            None if is_full(log.client, topic, partition, offset..next, true).await? => true,
            None => {
                let start = log.start_offset().await?.max(self.start);
                self.has_unread_record(&mut log, start).await?
            }
        };
        Ok(differs.then(|| SourceError::Diverged {
            topic: Arc::clone(topic),
            partition,
            offset,
        }))
    }

    /// Bisects the offsets from `start` on for their last record, which is new if any is.
    async fn has_unread_record(
        self,
        log: &mut Lookup<'_>,
        start: i64,
    ) -> Result<bool, SourceError> {
        let is_unread = |record: &Record| {
            record.offset >= self.last_offset || record.timestamp > self.timestamp_max_ms
        };
        let (mut rest, mut from) = (start..self.end, start);
        while !rest.is_empty() {
            match log.first_records(from..rest.end).await? {
                Some(found)
                    if i64::from(found.leader_epoch) > self.leader_epoch_max
                        || found.records.iter().any(is_unread) =>
                {
                    return Ok(true);
                }
                Some(found) => rest.start = found.next_offset,
                None => rest.end = from,
            }
            from = rest.start.midpoint(rest.end);
        }
        Ok(false)
    }
}

/// A partition in which records are looked up.
struct Lookup<'a> {
    client: &'a mut Client<Tokio>,
    topic: &'a Arc<str>,
    partition: i32,
}

impl Lookup<'_> {
    async fn start_offset(&mut self) -> Result<i64, SourceError> {
        let query = [(
            Arc::clone(self.topic),
            self.partition,
            OffsetQuery::Earliest,
        )];
        Ok(Box::pin(self.client.offsets_or_end(&query)).await?[0])
    }

    async fn record_at(&mut self, offset: i64) -> Result<Option<Record>, SourceError> {
        let (client, offsets) = (&mut *self.client, [offset]);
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
            let (client, range) = (&mut *self.client, offsets.clone());
            let lookup =
                client.committed_records(self.topic, self.partition, range, LOOKUP_BYTES_MAX);
            match Box::pin(lookup).await? {
                Some(found) if !found.records.is_empty() => return Ok(Some(found)),
                Some(found) if found.next_offset > offsets.start => {
                    (offsets.start, attempts_left) = (found.next_offset, LOOKUPS_MAX);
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

/// A reader's fingerprints, which it compares with the log after each new leader epoch and each [`STALL`].
pub(crate) struct DivergenceWatch {
    last: Fingerprints,
    /// The partitions that have been compared since the last stall, with their leader epochs.
    compared: BTreeSet<(i32, Option<i32>)>,
    responded: Instant,
}

impl DivergenceWatch {
    pub(crate) fn new(last: Fingerprints) -> Self {
        Self {
            last,
            compared: BTreeSet::new(),
            responded: Instant::now(),
        }
    }

    /// Returns a leader epoch that none of the records that were fetched from a partition exceeds.
    pub(crate) fn leader_epoch_max(&self, partition: i32) -> i64 {
        self.last
            .get(&partition)
            .map_or(-1, |it| it.leader_epoch_max)
    }

    pub(crate) fn note_response(&mut self) {
        if self.responded.elapsed() > STALL {
            self.compared.clear();
        }
        self.responded = Instant::now();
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
        for fetched in all {
            let partition = fetched.partition;
            let epoch = topic.partition(partition).map(|it| it.leader_epoch);
            if self.compared.insert((partition, epoch))
                && let Some(last) = self.last.get(&partition).copied()
                && let Some(error) = last.divergence(client, &topic.name, partition).await?
            {
                return Err(error);
            }
            // A partition can be read again from an earlier offset.
            let epoch = self
                .leader_epoch_max(partition)
                .max(fetched.leader_epoch.into());
            let offsets = starts[&partition]..fetched.next_offset;
            extend(&mut self.last, partition, offsets, &fetched.records, epoch);
            // Otherwise the comparisons of many partitions would count as a stall, and repeat with every fetch.
            self.note_response();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the stored form, without the checksum, after reading each range with its offsets and timestamps.
    fn fingerprint_after(reads: &[(Range<i64>, &[(i64, i64)])]) -> Option<[i64; 5]> {
        let mut all = Fingerprints::new();
        for (offsets, records) in reads {
            let records = Vec::from_iter(records.iter().map(|&(offset, timestamp)| Record {
                offset,
                timestamp,
                ..Record::default()
            }));
            extend(&mut all, 0, offsets.clone(), &records, 7);
        }
        let [start, end, last, _, epoch, timestamp] = (*all.get(&0)?).into();
        Some([start, end, last, epoch, timestamp])
    }

    #[test]
    fn adjacent_ranges_extend_a_fingerprint() {
        assert_eq!(fingerprint_after(&[(0..2, &[])]), None);
        assert_eq!(
            fingerprint_after(&[(2..5, &[(2, 90), (3, 10)]), (5..6, &[(5, 20)]), (6..9, &[])]),
            Some([2, 9, 5, 7, 90])
        );
    }

    #[test]
    fn fingerprint_never_covers_offsets_that_were_not_read() {
        assert_eq!(
            fingerprint_after(&[(0..1, &[(0, 90)]), (4..5, &[])]),
            Some([0, 1, 0, 7, 90])
        );
        assert_eq!(
            fingerprint_after(&[(0..1, &[(0, 90)]), (4..5, &[(4, 10)])]),
            Some([4, 5, 4, 7, 10])
        );
    }
}
