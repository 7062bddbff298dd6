//! Decoding of the records that a share fetch has *acquired*, that is, locked for this member.
//!
//! A response has whole batches, and the ranges of offsets in them that were acquired. The share
//! consumer calls [`ShareDecoder::decode`] for each partition. Every acquired offset either becomes
//! a record for the application, or gets one of these acknowledgements:
//!
//! | The offset | Acknowledgement |
//! |---|---|
//! | has a record that cannot be decoded | reject |
//! | was not read, usually because the poll's memory ran out | release, for redelivery |
//! | has no record, for example after compaction | gap |

use std::collections::BTreeMap;

use tailwater_codec::messages::{AcquiredRecords, ShareFetchedPartition, ShareGap};

use crate::AcknowledgeType::{Reject, Release};
use crate::decode::{Decoder, PartitionReader, Undecodable};
use crate::{Error, Record, Stream};

/// The most records of one partition that a broker can lock.
const ACQUIRED_MAX: usize = 10_000;
/// The acknowledgement type of an offset without a record.
const GAP: i8 = 0;

/// What a poll of a [`ShareConsumer`](crate::ShareConsumer) found besides its records.
#[derive(Debug, Default)]
pub struct SharePollReport {
    /// Whether the last leader agreed to keep redelivering records beyond the delivery limit.
    /// `None` if the leader was not asked to, or does not support this extension.
    pub is_limit_waived: Option<bool>,
    /// The acquired offsets with their partitions, including those that were not returned.
    pub acquired: Vec<(i32, AcquiredRecords)>,
    /// The records that the next commit rejects.
    pub undecodable: Vec<Undecodable>,
    /// The ranges of deleted records at which the leaders stopped.
    pub gaps: Vec<ShareGap>,
    /// Whether any leader so far was not asked to stop at gaps, or does not support that.
    pub may_skip_gaps: bool,
}

impl SharePollReport {
    /// Clears the lists before a poll. The flags keep their values.
    pub(crate) fn clear(&mut self) {
        self.acquired.clear();
        self.undecodable.clear();
        self.gaps.clear();
    }
}

/// The result of decoding one partition's acquired offsets.
#[derive(Default)]
pub(crate) struct DecodedPartition {
    /// The records with their delivery counts.
    pub(crate) records: Vec<(Record, i16)>,
    /// The acknowledgement types of the other offsets.
    pub(crate) outcomes: Vec<(i64, i8)>,
}

/// A share consumer's decoding state.
pub(crate) struct ShareDecoder {
    pub(crate) batches: Decoder,
    pub(crate) report: SharePollReport,
    /// The most records to acquire in one fetch, at least 1. The limit shrinks after a fetch has
    /// acquired more than fitted in memory, because a released record uses up one of its
    /// deliveries.
    pub(crate) records_max: usize,
    /// Whether the current fetch has released records unread.
    has_released: bool,
}

impl ShareDecoder {
    pub(crate) fn new() -> Self {
        Self {
            batches: Decoder::default(),
            report: SharePollReport::default(),
            records_max: ACQUIRED_MAX,
            has_released: false,
        }
    }

    /// Adapts [`Self::records_max`] after a fetch of which `decoded` records were returned.
    pub(crate) fn end_fetch(&mut self, decoded: usize) {
        // Shrink the limit to what fitted in the poll's memory, or else let it grow.
        let next = if std::mem::take(&mut self.has_released) {
            decoded
        } else {
            self.records_max.max(2 * decoded)
        };
        self.records_max = next.clamp(1, ACQUIRED_MAX);
    }

    /// Decodes the acquired records of one partition, and decides the acknowledgement of each
    /// offset that yields no record.
    pub(crate) async fn decode<S: Stream>(
        &mut self,
        topic: &str,
        mut found: ShareFetchedPartition,
    ) -> Result<DecodedPartition, Error> {
        let partition = found.partition_index;
        let mut counts = delivery_counts(&found.acquired_records);
        self.report.acquired.extend(
            found
                .acquired_records
                .into_iter()
                .map(|range| (partition, range)),
        );

        let batches = found.records.0.pop().unwrap_or_default();
        let reader =
            PartitionReader::selecting(partition, batches, counts.keys().copied().collect());
        let (records, undecodable, next_offset) =
            match self.batches.decode::<S>(topic, reader).await {
                Ok(reader) => (reader.records, reader.undecodable, reader.next_offset),
                // Without a `DecodeQueue`, decoding is not limited and any error fails the poll.
                Err(error) if self.batches.queue.is_none() => return Err(error),
                // With limited decoding, a corrupt batch does not fail the poll. A next offset of
                // `i64::MIN` makes all the partition's acquired offsets count as unread.
                Err(error) => {
                    let rejected = Vec::from_iter(corrupt_record(partition, &counts, &error));
                    (Vec::new(), rejected, i64::MIN)
                }
            };

        // Return the decoded records, and reject the undecodable ones.
        let mut decoded = DecodedPartition::default();
        for record in records {
            let count = counts.remove(&record.offset).unwrap_or(1);
            decoded.records.push((record, count));
        }
        for record in undecodable {
            counts.remove(&record.offset);
            decoded.outcomes.push((record.offset, Reject as i8));
            self.report.undecodable.push(record);
        }

        // Release the remaining offsets that the reader did not reach. The others have no record.
        for offset in counts.into_keys() {
            let is_unread = offset >= next_offset;
            self.has_released |= is_unread;
            decoded
                .outcomes
                .push((offset, if is_unread { Release as i8 } else { GAP }));
        }
        Ok(decoded)
    }
}

/// Returns the delivery count of each acquired offset, for at most [`ACQUIRED_MAX`] offsets.
fn delivery_counts(acquired: &[AcquiredRecords]) -> BTreeMap<i64, i16> {
    let counts = acquired.iter().flat_map(|range| {
        (range.first_offset..=range.last_offset).map(|offset| (offset, range.delivery_count))
    });
    counts.take(ACQUIRED_MAX).collect()
}

/// Returns the record to reject for a corrupt batch, or `None` to release all acquired offsets. The
/// damage may have happened in transit, or may affect only some of the offsets. A record is
/// therefore rejected only if it is the only acquired record and has been delivered before.
fn corrupt_record(
    partition: i32,
    counts: &BTreeMap<i64, i16>,
    error: &Error,
) -> Option<Undecodable> {
    let (&offset, &deliveries) = counts.first_key_value()?;
    (counts.len() == 1 && deliveries > 1).then(|| Undecodable {
        partition,
        offset,
        timestamp: -1,
        reason: error.to_string(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrupt_batch_rejects_only_a_record_that_was_redelivered_alone() {
        let rejected = |counts: &[(i64, i16)]| {
            corrupt_record(0, &counts.iter().copied().collect(), &Error::Closed).map(|it| it.offset)
        };
        assert_eq!(rejected(&[(7, 1)]), None);
        assert_eq!(rejected(&[(7, 2), (8, 2)]), None);
        assert_eq!(rejected(&[(7, 2)]), Some(7));
    }
}
