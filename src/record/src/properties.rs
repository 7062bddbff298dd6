//! Property tests over arbitrary batches and arbitrary invalid input.

use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;

use crate::owned_record::OwnedRecord;
use crate::*;

fn bytes(len_max: usize) -> impl Strategy<Value = Vec<u8>> {
    // Generate both incompressible and compressible bytes.
    prop_oneof![
        vec(any::<u8>(), 0..len_max),
        (any::<u8>(), 0..len_max).prop_map(|(byte, len)| vec![byte; len])
    ]
}

fn record() -> impl Strategy<Value = OwnedRecord> {
    let header = (bytes(20), option::of(bytes(20)));
    let timestamp = prop_oneof![-1..2_000_000_000_000i64, Just(NO_TIMESTAMP)];
    let value = prop_oneof![4 => bytes(100), 1 => bytes(100_000)];
    (
        timestamp,
        option::of(bytes(50)),
        option::of(value),
        vec(header, 0..4),
    )
        .prop_map(|(timestamp, key, value, headers)| OwnedRecord {
            timestamp,
            key,
            value,
            headers,
        })
}

fn codec() -> impl Strategy<Value = Codec> {
    (0..5usize).prop_map(|id| Codec::ALL[id])
}

fn built(codec: Codec, records: &[OwnedRecord]) -> Vec<u8> {
    let mut builder = BatchBuilder::new().compression(Compression::of(codec));
    for record in records {
        record.push_to(&mut builder);
    }
    builder.build().to_vec()
}

fn read(
    batch: &[u8],
    limits: &Limits,
    workspace: &mut Workspace,
) -> Result<Vec<OwnedRecord>, RecordError> {
    let header = BatchHeader::parse(batch)?;
    let mut stream = RecordStream::new(batch, &header, limits, workspace)?;
    let mut records = Vec::new();
    while let Some(record) = stream.next()? {
        records.push(OwnedRecord::copy_of(&header, record));
    }
    Ok(records)
}

fn rules() -> ValidationRules {
    ValidationRules {
        batch_bytes_max: usize::MAX,
        timestamp_after_max_ms: i64::MAX,
        ..Default::default()
    }
}

/// Recomputes the checksum of a modified batch.
fn with_right_crc(batch: &mut [u8]) {
    if let Some(crc) = computed_crc(batch)
        && let Some(field) = batch.get_mut(17..21)
    {
        field.copy_from_slice(&crc.to_be_bytes());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn built_batches_are_valid_and_round_trip(codec in codec(), records in vec(record(), 1..20)) {
        let batch = built(codec, &records);
        let mut workspace = Workspace::new();
        let valid = validate(&batch, &rules(), 0, &mut workspace).unwrap();
        prop_assert_eq!(valid.record_count as usize, records.len());
        prop_assert_eq!(valid.rewrite, Rewrite::None);
        let max = records.iter().map(|record| record.timestamp).max().unwrap();
        prop_assert_eq!(valid.max_timestamp, max);
        prop_assert_eq!(read(&batch, &Limits::default(), &mut workspace).unwrap(), records.clone());
        if codec == Codec::None {
            let header = BatchHeader::parse(&batch).unwrap();
            let iter = RecordIter::new(&batch[HEADER_BYTES..], header.record_count);
            let plain: Vec<OwnedRecord> =
                iter.map(|record| OwnedRecord::copy_of(&header, record.unwrap())).collect();
            prop_assert_eq!(plain, records);
        }
    }

    #[test]
    fn records_survive_any_rewriting(
        from in codec(),
        to in codec(),
        broker_time in any::<bool>(),
        records in vec(record(), 1..10),
    ) {
        let batch = bytes::Bytes::from(built(from, &records));
        let timestamp_type = if broker_time { TimestampType::LogAppendTime } else { TimestampType::CreateTime };
        let rules = ValidationRules { compression: Some(Compression::of(to)), timestamp_type, ..rules() };
        let mut workspace = Workspace::new();
        let valid = validate(&batch, &rules, 77, &mut workspace).unwrap();
        let rewritten = rewrite(&batch, &valid, &rules, &mut workspace).unwrap();
        prop_assert!(crc_is_valid(&rewritten.batch));
        prop_assert_eq!(BatchHeader::parse(&rewritten.batch).unwrap(), rewritten.header);
        prop_assert_eq!(rewritten.header.codec(), to);
        prop_assert_eq!(rewritten.header.max_timestamp, valid.max_timestamp);
        prop_assert_eq!(read(&rewritten.batch, &Limits::default(), &mut workspace).unwrap(), records);
    }

    #[test]
    fn corrupt_batches_never_panic_or_exceed_memory_limit(
        codec in codec(),
        records in vec(record(), 1..6),
        changes in vec((any::<prop::sample::Index>(), any::<u8>()), 1..6),
        truncate_at in option::of(any::<prop::sample::Index>()),
    ) {
        let mut batch = built(codec, &records);
        for (at, byte) in changes {
            // Skip the leading header fields, where a change would make parsing fail immediately.
            let at = 21 + at.index(batch.len() - 21);
            batch[at] = byte;
        }
        if let Some(truncate_at) = truncate_at {
            let len = HEADER_BYTES + truncate_at.index(batch.len() - HEADER_BYTES + 1);
            batch.truncate(len);
            batch[8..12].copy_from_slice(&((len - LENGTH_PREFIX_BYTES) as u32).to_be_bytes());
        }
        with_right_crc(&mut batch);
        let limits = Limits { decompressed_bytes_max: 4 << 20, record_bytes_max: 1 << 20, zstd_window_log_max: 21 };
        let rules = ValidationRules { limits, ..rules() };
        let mut workspace = Workspace::new();
        let valid = validate(&batch, &rules, 0, &mut workspace);
        let read = read(&batch, &limits, &mut workspace);
        // A batch that passes validation must also be readable. Validation is the stricter of the
        // two.
        if valid.is_ok() {
            let is_consistent = matches!(read, Ok(_) | Err(RecordError::RecordTooLarge { .. }));
            prop_assert!(is_consistent);
        }
        // Snappy holds one block's output; zstd holds twice the window plus its context.
        prop_assert!(workspace.held_bytes() <= 16 << 20, "{}", workspace.held_bytes());
    }

    #[test]
    fn any_bytes_are_read_without_panic(codec in codec(), payload in vec(any::<u8>(), 0..300), count in any::<i32>()) {
        let _ = validate(&payload, &rules(), 0, &mut Workspace::new());
        for batch in batches(&payload) {
            let _ = batch;
        }
        for record in RecordIter::new(&payload, count) {
            let _ = record;
        }
        let mut batch = built(Codec::None, &[OwnedRecord::new(0, None, None)]);
        batch.truncate(HEADER_BYTES);
        batch.extend_from_slice(&payload);
        let header = BatchHeader {
            batch_length: (batch.len() - LENGTH_PREFIX_BYTES) as u32,
            attributes: Attributes::default().with_codec(codec),
            record_count: count,
            last_offset_delta: count.wrapping_sub(1),
            ..BatchHeader::parse(&batch).unwrap()
        };
        batch[..HEADER_BYTES].copy_from_slice(&header.encode());
        with_right_crc(&mut batch);
        let _ = validate(&batch, &rules(), 0, &mut Workspace::new());
        let _ = read(&batch, &Limits::default(), &mut Workspace::new());
    }

    #[test]
    fn records_spanning_chunks_validate_and_round_trip(
        codec in codec(),
        records in vec((bytes(70_000), bytes(70_000)), 1..4),
    ) {
        let records: Vec<OwnedRecord> = records
            .into_iter()
            .map(|(key, value)| OwnedRecord::new(5, Some(key), Some(value)))
            .collect();
        let batch = built(codec, &records);
        let mut workspace = Workspace::new();
        prop_assert!(validate(&batch, &rules(), 5, &mut workspace).is_ok());
        prop_assert_eq!(read(&batch, &Limits::default(), &mut workspace).unwrap(), records);
    }
}
