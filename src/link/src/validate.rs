//! Validates the batches that a link has fetched from another cluster (the *source*), before they
//! are appended to the mirror. Performs no I/O.
//!
//! Kafka's batch CRC does not cover the base offset or the leader epoch, so [`valid_prefix`] checks
//! these against the neighbouring batches, the high watermark and the current leader epoch.
//! [`verify_crc`] checks the rest of each batch.

use tailwater_record::{BatchHeader, BatchRange, RecordError, batches, crc_is_valid_in_steps};
use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::yield_now;

use crate::error::LinkError;
use crate::fetch_state::{Position, SourceOffsets};

/// The state against which the next batch is validated.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ValidationState {
    pub(crate) position: Position,
    pub(crate) source: SourceOffsets,
    /// Whether the local log is empty. The first batch may then start before the log start offset,
    /// if it contains that offset.
    pub(crate) is_empty: bool,
    pub(crate) may_have_gaps: bool,
}

/// Returns the leading batches whose offsets and epochs are valid, and the error of the first
/// invalid one.
pub(crate) fn valid_prefix(
    records: &[u8],
    mut expected: ValidationState,
) -> (Vec<BatchRange>, Option<LinkError>) {
    let mut passed = Vec::new();
    // Whether the last accepted batch skipped offsets or changed the leader epoch. Corruption can
    // look like such a jump: if offset 10 is garbled to 50, only the next batch, at 11, is out of
    // sequence. In that case both batches are rejected.
    let mut previous_jumped = false;
    for batch in batches(records) {
        let offset = expected.position.offset;
        let batch = match batch {
            Ok(batch) => batch,
            // The source may truncate the last batch at the fetch size limit.
            Err(RecordError::Truncated { .. }) if !passed.is_empty() => break,
            Err(RecordError::OldMagic { magic }) => {
                return (passed, Some(LinkError::OldFormat { offset, magic }));
            }
            Err(error) => {
                let what = error.to_string();
                return (passed, Some(LinkError::Corrupt { offset, what }));
            }
        };

        let header = batch.header;
        if let Err(problem) = expected.check(&header) {
            if previous_jumped && matches!(problem, LinkError::OutOfSequence { .. }) {
                passed.pop();
            }
            return (passed, Some(problem));
        }

        previous_jumped = header.base_offset != offset
            || header.partition_leader_epoch != expected.position.last_epoch;
        expected.position.offset = header.next_offset();
        expected.position.last_epoch = header.partition_leader_epoch;
        expected.is_empty = false;
        passed.push(batch);
    }
    (passed, None)
}

/// Returns whether compaction has removed records between offset `from` and the end of `batches`.
pub(crate) fn are_compacted(batches: &[BatchRange], from: i64) -> bool {
    let records: i64 = batches
        .iter()
        .map(|batch| i64::from(batch.header.record_count))
        .sum();
    batches
        .last()
        .is_some_and(|last| records < last.header.next_offset() - from)
}

/// Rejects a batch with an invalid CRC. Yields while it checks a large batch.
pub(crate) async fn verify_crc(header: &BatchHeader, batch: &[u8]) -> Result<(), LinkError> {
    // A deliberate bug, which only the simulator's self-test enables.
    if mutant::is_injected(Mutant::CorruptBatchCopied) {
        return Ok(());
    }
    if crc_is_valid_in_steps(batch, yield_now).await {
        Ok(())
    } else {
        Err(LinkError::Corrupt {
            offset: header.base_offset,
            what: "checksum mismatch".to_owned(),
        })
    }
}

impl ValidationState {
    /// Checks that a batch's offsets and leader epoch can follow the current position.
    fn check(&self, header: &BatchHeader) -> Result<(), LinkError> {
        let Position {
            leader,
            offset: end,
            last_epoch,
        } = self.position;
        let offset = header.base_offset;
        let epoch = header.partition_leader_epoch;

        // DeleteRecords can put the source's log start offset inside its first batch.
        let holds_start = self.is_empty
            && self.source.log_start == end
            && offset >= 0
            && header.next_offset() > end;

        // The leader's epoch is -1 if it is unknown.
        let exceeds_leader_epoch = leader.epoch >= 0 && epoch > leader.epoch;

        let what = if (offset < end && !holds_start) || header.last_offset_delta < 0 {
            format!("the previous batch ends at offset {end}")
        } else if offset > end && header.next_offset() > self.source.high_watermark {
            // The high watermark is checked only for a batch after an offset gap. Kafka samples the
            // high watermark before it reads the log, so valid batches may extend past it.
            "it extends past the high watermark".to_owned()
        } else if epoch < last_epoch || exceeds_leader_epoch {
            format!(
                "batch epoch {epoch}, previous epoch {last_epoch}, leader epoch {}",
                leader.epoch
            )
        } else if offset > end && !self.may_have_gaps {
            return Err(LinkError::Gap {
                from: end,
                to: offset - 1,
            });
        } else {
            return Ok(());
        };
        Err(LinkError::OutOfSequence { offset, what })
    }
}

#[cfg(test)]
mod tests {
    use tailwater_record::{BatchBuilder, NewRecord};

    use super::*;
    use crate::fetch_state::Leader;

    const AT_TEN: ValidationState = ValidationState {
        position: Position {
            leader: Leader { node: 1, epoch: 5 },
            offset: 10,
            last_epoch: 3,
        },
        source: SourceOffsets {
            log_start: 10,
            last_stable_offset: 50,
            high_watermark: 50,
        },
        is_empty: false,
        may_have_gaps: true,
    };

    /// Builds two-record batches with the given base offsets and leader epochs.
    fn records(batches: &[(i64, i32)]) -> Vec<u8> {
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
        batches.iter().flat_map(batch).collect()
    }

    #[test]
    fn rejects_out_of_sequence_batch_and_suspect_predecessor() {
        for (batches, passes) in [
            ([(10, 3), (11, 3)], 1),
            ([(10, 3), (49, 3)], 1),
            ([(10, 3), (12, 2)], 1),
            ([(10, 3), (12, 6)], 1),
            ([(26, 3), (12, 3)], 0),
            ([(10, 5), (12, 3)], 0),
            ([(9, 3), (11, 3)], 0),
        ] {
            let (passed, problem) = valid_prefix(&records(&batches), AT_TEN);
            assert!(
                passed.len() == passes && matches!(problem, Some(LinkError::OutOfSequence { .. })),
                "{batches:?}"
            );
        }
    }

    #[test]
    fn accepts_gaps_if_compacted_and_mid_batch_start_if_empty() {
        let records = records(&[(9, 3), (20, 4)]);
        let empty = ValidationState {
            is_empty: true,
            ..AT_TEN
        };
        assert_eq!(valid_prefix(&records, empty).0.len(), 2);
        assert_eq!(
            valid_prefix(
                &records,
                ValidationState {
                    may_have_gaps: false,
                    ..empty
                }
            )
            .1,
            Some(LinkError::Gap { from: 11, to: 19 })
        );
    }

    #[test]
    fn contiguous_batches_may_exceed_reported_high_watermark() {
        let source = SourceOffsets {
            high_watermark: 12,
            ..AT_TEN.source
        };
        assert_eq!(
            valid_prefix(
                &records(&[(10, 3), (12, 3)]),
                ValidationState { source, ..AT_TEN }
            )
            .1,
            None
        );
    }

    #[test]
    fn rejects_truncated_first_batch_and_old_message_format() {
        let mut records = records(&[(10, 3), (12, 3)]);
        assert_eq!(valid_prefix(&records[..records.len() - 1], AT_TEN).1, None);
        assert!(matches!(
            valid_prefix(&records[..70], AT_TEN).1,
            Some(LinkError::Corrupt { .. })
        ));
        records[16] = 1;
        assert_eq!(
            valid_prefix(&records, AT_TEN).1,
            Some(LinkError::OldFormat {
                offset: 10,
                magic: 1
            })
        );
    }
}
