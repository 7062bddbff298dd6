//! Validates fetched batches before they are appended. Performs no I/O.
//!
//! Kafka's batch CRC does not cover the base offset or the leader epoch, so these are checked against the neighbouring
//! batches, the high watermark and the current leader epoch.

use tailwater_record::{BatchHeader, BatchRange, RecordError, batches, crc_is_valid};
use tailwater_shards::planted::{self, Planted};

use crate::follower::{Position, SourceEnds};
use crate::problem::Problem;

/// The state against which the next batch is validated.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Expected {
    pub(crate) position: Position,
    pub(crate) source: SourceEnds,
    /// Whether the local log is empty. The first batch may then start before the log start offset, if it contains that
    /// offset.
    pub(crate) is_empty: bool,
    pub(crate) may_have_gaps: bool,
}

/// Returns the leading batches whose offsets and epochs are valid, and the error of the first invalid one.
pub(crate) fn placed(records: &[u8], mut expected: Expected) -> (Vec<BatchRange>, Option<Problem>) {
    let mut passed = Vec::new();
    // Whether the last accepted batch skipped offsets or changed the epoch. If the next batch is out of sequence,
    // either of the two may be corrupt.
    let mut leaps = false;
    for batch in batches(records) {
        let offset = expected.position.offset;
        let batch = match batch {
            Ok(batch) => batch,
            // The source may truncate the last batch at the fetch size limit.
            Err(RecordError::Truncated { .. }) if !passed.is_empty() => break,
            Err(RecordError::OldMagic { magic }) => {
                return (passed, Some(Problem::OldFormat { offset, magic }));
            }
            Err(error) => {
                let what = error.to_string();
                return (passed, Some(Problem::Damaged { offset, what }));
            }
        };
        let header = batch.header;
        if let Err(problem) = expected.check(&header) {
            passed.truncate(
                passed.len() - usize::from(leaps && matches!(problem, Problem::Misplaced { .. })),
            );
            return (passed, Some(problem));
        }
        leaps = (header.base_offset, header.partition_leader_epoch)
            != (offset, expected.position.last_epoch);
        expected.position.offset = header.next_offset();
        expected.position.last_epoch = header.partition_leader_epoch;
        expected.is_empty = false;
        passed.push(batch);
    }
    (passed, None)
}

/// Returns whether compaction has removed records between offset `from` and the end of `batches`.
pub(crate) fn are_cleaned(batches: &[BatchRange], from: i64) -> bool {
    let records: i64 = batches
        .iter()
        .map(|batch| i64::from(batch.header.record_count))
        .sum();
    batches
        .last()
        .is_some_and(|last| records < last.header.next_offset() - from)
}

/// Rejects a batch with an invalid CRC.
pub(crate) fn check_sum(header: &BatchHeader, batch: &[u8]) -> Result<(), Problem> {
    if planted::is(Planted::DamagedBatchCopied) {
        return Ok(());
    }
    match crc_is_valid(batch) {
        true => Ok(()),
        false => Err(Problem::Damaged {
            offset: header.base_offset,
            what: "checksum mismatch".to_owned(),
        }),
    }
}

impl Expected {
    fn check(&self, header: &BatchHeader) -> Result<(), Problem> {
        let Position {
            leader,
            offset: end,
            last_epoch,
        } = self.position;
        let (offset, epoch) = (header.base_offset, header.partition_leader_epoch);
        let holds_start = self.is_empty
            && self.source.log_start == end
            && offset >= 0
            && header.next_offset() > end;
        let what = if (offset < end && !holds_start) || header.last_offset_delta < 0 {
            format!("the previous batch ends at offset {end}")
        } else if offset > end && header.next_offset() > self.source.high_watermark {
            // Checked only after a gap: Kafka samples the high watermark before the read, which may return later
            // records.
            "it extends past the high watermark".to_owned()
        } else if epoch < last_epoch || (0..epoch).contains(&leader.epoch) {
            format!(
                "batch epoch {epoch}, previous epoch {last_epoch}, leader epoch {}",
                leader.epoch
            )
        } else if offset > end && !self.may_have_gaps {
            return Err(Problem::Gap {
                from: end,
                to: offset - 1,
            });
        } else {
            return Ok(());
        };
        Err(Problem::Misplaced { offset, what })
    }
}

#[cfg(test)]
mod tests {
    use tailwater_record::{BatchBuilder, NewRecord};

    use super::*;
    use crate::follower::Leader;

    const AT_TEN: Expected = Expected {
        position: Position {
            leader: Leader { node: 1, epoch: 5 },
            offset: 10,
            last_epoch: 3,
        },
        source: SourceEnds {
            log_start: 10,
            last_stable_offset: 50,
            high_watermark: 50,
        },
        is_empty: false,
        may_have_gaps: true,
    };

    /// Builds two-record batches with the given base offsets and leader epochs.
    fn records(places: &[(i64, i32)]) -> Vec<u8> {
        let record = || NewRecord {
            timestamp: 1,
            key: None,
            value: None,
            headers: &[],
        };
        let batch = |(offset, epoch): &(i64, i32)| {
            BatchBuilder::new()
                .base_offset(*offset)
                .leader_epoch(*epoch)
                .record(record())
                .record(record())
                .build()
        };
        places.iter().flat_map(batch).collect()
    }

    #[test]
    fn a_misplaced_batch_is_refused_with_the_one_before_if_that_may_be_at_fault() {
        for (places, passes) in [
            ([(10, 3), (11, 3)], 1),
            ([(10, 3), (49, 3)], 1),
            ([(10, 3), (12, 2)], 1),
            ([(10, 3), (12, 6)], 1),
            ([(26, 3), (12, 3)], 0),
            ([(10, 5), (12, 3)], 0),
            ([(9, 3), (11, 3)], 0),
        ] {
            let (passed, problem) = placed(&records(&places), AT_TEN);
            assert!(
                passed.len() == passes && matches!(problem, Some(Problem::Misplaced { .. })),
                "{places:?}"
            );
        }
    }

    #[test]
    fn a_gap_passes_where_gaps_may_be_and_an_empty_copy_may_begin_inside_a_batch() {
        let records = records(&[(9, 3), (20, 4)]);
        let empty = Expected {
            is_empty: true,
            ..AT_TEN
        };
        assert_eq!(placed(&records, empty).0.len(), 2);
        assert_eq!(
            placed(
                &records,
                Expected {
                    may_have_gaps: false,
                    ..empty
                }
            )
            .1,
            Some(Problem::Gap { from: 11, to: 19 })
        );
    }

    #[test]
    fn batches_without_a_gap_may_pass_the_high_watermark_that_was_told() {
        let source = SourceEnds {
            high_watermark: 12,
            ..AT_TEN.source
        };
        assert_eq!(
            placed(&records(&[(10, 3), (12, 3)]), Expected { source, ..AT_TEN }).1,
            None
        );
    }

    #[test]
    fn only_a_later_batch_may_be_cut_off_and_an_old_format_is_named() {
        let mut records = records(&[(10, 3), (12, 3)]);
        assert_eq!(placed(&records[..records.len() - 1], AT_TEN).1, None);
        assert!(matches!(
            placed(&records[..70], AT_TEN).1,
            Some(Problem::Damaged { .. })
        ));
        records[16] = 1;
        assert_eq!(
            placed(&records, AT_TEN).1,
            Some(Problem::OldFormat {
                offset: 10,
                magic: 1
            })
        );
    }
}
