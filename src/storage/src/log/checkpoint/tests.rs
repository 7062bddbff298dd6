use super::*;
use uuid::Uuid;

#[test]
fn log_checkpoint_round_trips_and_rejects_truncated_input() {
    let summary = BatchSummary {
        base_offset: 5,
        last_offset: 6,
        producer_id: 7,
        producer_epoch: -1,
        base_sequence: 8,
        last_sequence: 9,
        max_timestamp: 10,
        is_transactional: false,
        marker: None,
    };
    let record = LogCheckpoint {
        tp: TopicPartition::new(Uuid::from_u128(1), 3),
        dropped: false,
        log_start: 2,
        remote: None,
        tail_offset: 11,
        end: 12,
        high_watermark: 0,
        earlier_timelines: Vec::new(),
        segments: vec![SegmentMetadata {
            base: 0,
            durable_len: 4096,
            len: 5000,
            max_timestamp: 9,
            created_ms: 1,
            modified_ms: None,
            closed: true,
            version: 0,
            timeline: Timeline::FIRST,
            stable_end: 0,
        }],
        epochs: vec![EpochStart::new(1, 0), EpochStart::new(4, 9)],
        producers: RecoveredProducers {
            snapshot: Some((11, Bytes::from_static(b"state"))),
            batches: vec![summary],
        },
        aborted: Aborted::default(),
        corruption: Some(Corrupt {
            file: "f".into(),
            position: 1,
            what: "w".into(),
        }),
        cleaned_upto: 4,
        has_gaps: true,
        gaps_upto: 3,
        timeline: Timeline(2),
    };
    let mut cleaned = record.clone();
    cleaned.segments[0].durable_len = 5000;
    cleaned.segments[0].version = 2;
    let mut whole = record.clone();
    whole.cleaned_upto = 0;
    whole.has_gaps = false;
    let mut no_timestamps = cleaned.clone();
    no_timestamps.segments[0].max_timestamp = -1;
    no_timestamps.segments[0].modified_ms = Some(7);
    let mut transactions = no_timestamps.clone();
    transactions.producers.batches = [None, Some(true), Some(false)]
        .map(|commits| BatchSummary {
            is_transactional: true,
            marker: commits.map(|commits| EndTxnMarker {
                commits,
                coordinator_epoch: 4,
            }),
            ..summary
        })
        .to_vec();
    transactions.aborted.filed.insert(0, 3);
    transactions.aborted.listed.push(AbortedTransaction {
        producer_id: 7,
        first_offset: 5,
        last_offset: 8,
    });
    for record in [record, cleaned, whole, no_timestamps, transactions] {
        assert_round_trips(&record);
    }
}

fn assert_round_trips(record: &LogCheckpoint) {
    let mut w = Writer::default();
    record.encode(&mut w);
    let read = LogCheckpoint::decode(&mut Reader::new(w.as_slice()));
    assert_eq!(read.as_ref(), Ok(record));
    for len in 0..w.len() {
        assert_eq!(
            LogCheckpoint::decode(&mut Reader::new(&w.as_slice()[..len])).ok(),
            None,
            "{len} bytes"
        );
    }
}

#[test]
fn rejects_inconsistent_log_checkpoint() {
    let segment = |base| SegmentMetadata {
        base,
        durable_len: 10,
        len: 10,
        max_timestamp: -1,
        created_ms: 0,
        modified_ms: None,
        closed: true,
        version: 0,
        timeline: Timeline::FIRST,
        stable_end: 0,
    };
    let valid = LogCheckpoint {
        dropped: false,
        log_start: 2,
        tail_offset: 11,
        end: 12,
        segments: vec![segment(0), segment(7)],
        has_gaps: true,
        gaps_upto: 3,
        timeline: Timeline(2),
        ..LogCheckpoint::dropped(TopicPartition::new(Uuid::from_u128(1), 3), Timeline::FIRST)
    };
    type Change = fn(&mut LogCheckpoint);
    let changes: [Change; 10] = [
        |_| {},
        |record| record.log_start = -1,
        |record| record.log_start = 13,
        |record| record.tail_offset = 13,
        |record| record.cleaned_upto = 12,
        |record| record.segments.reverse(),
        |record| record.segments[1].base = i64::MAX,
        |record| record.segments[0].durable_len = 11,
        |record| record.segments[0].closed = false,
        |record| (record.segments[1].version, record.segments[1].closed) = (1, false),
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut record = valid.clone();
        change(&mut record);
        let mut w = Writer::default();
        record.encode(&mut w);
        let read = LogCheckpoint::decode(&mut Reader::new(w.as_slice()));
        assert_eq!(read.is_ok(), number == 0, "change {number}");
        // An offline log can be in this state, and must not invalidate the whole checkpoint.
        let kept = record.normalized();
        let mut w = Writer::default();
        kept.encode(&mut w);
        let read = LogCheckpoint::decode(&mut Reader::new(w.as_slice()));
        assert_eq!(read, Ok(kept), "change {number}");
    }
}
