use tailwater_client::kafka_protocol::messages::fetch_response::EpochEndOffset;
use tailwater_record::{BatchBuilder, NewRecord};

use super::*;

const AT_TEN: Position = Position {
    leader_epoch: 5,
    offset: 10,
    last_epoch: 3,
    log_start: 0,
};
const EMPTY_AT_TEN: Position = Position {
    log_start: 10,
    ..AT_TEN
};

/// Builds two-record batches with the given base offsets and leader epochs.
pub(crate) fn records(batches: &[(i64, i32)]) -> Bytes {
    let batch = |(offset, epoch): &(i64, i32)| {
        let builder = BatchBuilder::new()
            .base_offset(*offset)
            .leader_epoch(*epoch);
        builder
            .record(NewRecord::default())
            .record(NewRecord::default())
            .build()
    };
    batches.iter().flat_map(batch).collect()
}

fn data(records: Bytes) -> PartitionData {
    PartitionData::default()
        .with_log_start_offset(0)
        .with_high_watermark(20)
        .with_records(Some(records))
}

fn accepts(position: Position, may_have_gaps: bool, batches: &[(i64, i32)]) -> bool {
    action_for(position, may_have_gaps, data(records(batches))).is_ok()
}

#[test]
fn accepts_only_batches_that_continue_the_log() {
    assert!(accepts(AT_TEN, false, &[(10, 3), (12, 5)]));
    for invalid in [
        [(9, 3), (11, 3)],
        [(10, 3), (11, 3)],
        [(10, 4), (12, 3)],
        [(10, 2), (12, 3)],
        [(10, 3), (12, 6)],
    ] {
        assert!(!accepts(AT_TEN, true, &invalid), "{invalid:?}");
    }
    assert!(!accepts(AT_TEN, true, &[(i64::MAX - 2, 3)]));
}

#[test]
fn accepts_gaps_only_where_compaction_can_have_left_them() {
    assert!(accepts(AT_TEN, false, &[(18, 3)]));
    assert!(!accepts(AT_TEN, false, &[(19, 3)]));
    assert!(accepts(AT_TEN, true, &[(19, 3)]));
}

#[test]
fn empty_log_accepts_the_batch_that_contains_its_start() {
    assert!(accepts(EMPTY_AT_TEN, false, &[(9, 3), (11, 3)]));
    assert!(!accepts(EMPTY_AT_TEN, false, &[(8, 3)]));
}

#[test]
fn rejects_partial_and_corrupt_batches_and_negative_offsets() {
    let whole = records(&[(10, 3)]);
    assert!(action_for(AT_TEN, false, data(whole.slice(..whole.len() - 1))).is_err());
    assert!(action_for(AT_TEN, false, data(whole.clone()).with_high_watermark(-1)).is_err());
    assert!(action_for(AT_TEN, false, data(whole.clone()).with_log_start_offset(-1)).is_err());
    let header = BatchHeader::parse(&whole).unwrap();
    let mut corrupt = whole.to_vec();
    *corrupt.last_mut().unwrap() ^= 1;
    let verify = |batch| futures_util::FutureExt::now_or_never(verify_crc(&header, batch)).unwrap();
    assert!(verify(&whole[..]).is_ok() && verify(&corrupt[..]).is_err());
}

#[test]
fn truncates_only_for_an_epoch_end_that_diverges() {
    let action = |epoch, end_offset| {
        let end = EpochEndOffset::default()
            .with_epoch(epoch)
            .with_end_offset(end_offset);
        action_for(AT_TEN, false, data(Bytes::new()).with_diverging_epoch(end)).ok()
    };
    for (epoch, end_offset) in [(3, 9), (2, 15)] {
        assert_eq!(
            action(epoch, end_offset),
            Some(Action::Diverged { epoch, end_offset })
        );
    }
    assert_eq!(action(3, 10), None);
    assert_eq!(action(4, 5), None);
}

#[test]
fn offset_out_of_range_discards_only_records_that_the_leader_has_deleted() {
    let action = |position, log_start| {
        let data = PartitionData::default()
            .with_error_code(error_code::OFFSET_OUT_OF_RANGE)
            .with_log_start_offset(log_start);
        action_for(position, false, data).ok()
    };
    assert_eq!(action(AT_TEN, 11), Some(Action::Restart { offset: 11 }));
    assert_eq!(action(EMPTY_AT_TEN, 4), Some(Action::Restart { offset: 4 }));
    assert_eq!(action(AT_TEN, 4), None);
    assert_eq!(action(EMPTY_AT_TEN, -1), None);
    assert_eq!(action(AT_TEN, i64::MAX), None);
}
