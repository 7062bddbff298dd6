use super::*;

fn marker(time_ms: i64) -> Marker {
    let written = |offset| Written {
        partition: 3,
        offset,
    };
    Marker {
        fingerprint: [7; 16],
        written: [written(1 << 40), written(5)].into(),
        time_ms,
    }
}

fn insert(index: &mut MarkerIndex, key: u8, time_ms: i64) {
    let memory = index.reserve(2).expect("the index has room");
    index.insert([key; 16], marker(time_ms), memory);
}

#[test]
fn marker_round_trips_and_other_records_are_ignored() {
    let mut record = marker(9).to_record(&[1; 16]);
    assert_eq!(Marker::from_record(&record), Some(([1; 16], marker(9))));
    let value = record.value.clone().expect("a marker has a value");
    for length in [0, 1, 17, 28, 30] {
        record.value = Some(value.slice(..length));
        assert_eq!(Marker::from_record(&record), None);
    }
}

#[test]
fn key_expires_with_its_latest_marker() {
    let mut index = MarkerIndex::new(Arc::new(Semaphore::new(1 << 20)));
    insert(&mut index, 1, 0);
    insert(&mut index, 2, 0);
    insert(&mut index, 1, 100);
    index.expire(RETENTION_MS);
    assert!(index.get(&[2; 16]).is_some());
    index.expire(RETENTION_MS + 1);
    assert_eq!(index.get(&[2; 16]), None);
    assert_eq!(index.get(&[1; 16]), Some(&marker(100)));
}

#[test]
fn full_index_rejects_new_keys_until_old_ones_expire() {
    let mut index = MarkerIndex::new(Arc::new(Semaphore::new(2 * MARKER_BYTES)));
    insert(&mut index, 1, 0);
    assert!(index.reserve(2).is_err());
    index.expire(RETENTION_MS + 1);
    insert(&mut index, 2, 0);
    let index = MarkerIndex::new(Arc::new(Semaphore::new(1 << 30)));
    assert!(index.reserve(INDEX_BYTES_MAX / 16).is_err());
}
