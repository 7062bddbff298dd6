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
    let mut index = MarkerIndex::new(Quota::new(1 << 20), "user");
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
    let mut index = MarkerIndex::new(Quota::new(3 * MARKER_BYTES), "user");
    insert(&mut index, 1, 0);
    assert!(index.reserve(2).is_err());
    index.expire(RETENTION_MS + 1);
    insert(&mut index, 2, 0);
}

#[test]
fn greedy_users_leave_room_for_a_newcomer_and_an_administrator() {
    let memory = Quota::new(1 << 20);
    let mut greedy = ["a", "b", "c", "d", "e"].map(|user| MarkerIndex::new(memory.clone(), user));
    for index in &mut greedy {
        while index.reserve(2).is_ok() {
            insert(index, 1, 0);
        }
    }

    assert!(MarkerIndex::new(memory, "newcomer").reserve(100).is_ok());
    greedy[0].priority = Priority::Reserved;
    assert!(greedy[0].reserve(100).is_ok());
}

const MINUTE_MS: i64 = 60_000;

/// A key is remembered for at least the documented 15 minutes.
#[test]
fn request_is_written_replayed_or_rejected() {
    let stored = marker(0);
    let replay = || Decision::Replay(&stored.written);
    // The request's key and fingerprint, the time since the stored request, and the decision.
    let rows = [
        (1, 7, 0, replay()),
        (1, 8, 0, Decision::KeyReused),
        (2, 7, 0, Decision::Write),
        (2, 8, 0, Decision::Write),
        (1, 7, 15 * MINUTE_MS, replay()),
        (1, 8, 15 * MINUTE_MS, Decision::KeyReused),
        (1, 7, RETENTION_MS + 1, Decision::Write),
        (1, 8, RETENTION_MS + 1, Decision::Write),
        // The clock has gone back.
        (1, 7, -60 * MINUTE_MS, replay()),
    ];
    for (key, fingerprint, now_ms, expected) in rows {
        let mut index = MarkerIndex::new(Quota::new(1 << 20), "user");
        insert(&mut index, 1, 0);
        index.expire(now_ms);
        assert_eq!(
            index.decide(&[key; 16], &[fingerprint; 16]),
            expected,
            "{key} {fingerprint} {now_ms}"
        );
    }
}

#[test]
fn fetched_marker_replaces_a_known_one_only_if_it_differs() {
    let other_request = Marker {
        fingerprint: [8; 16],
        ..marker(50)
    };
    let other_places = Marker {
        written: [Written {
            partition: 0,
            offset: 0,
        }]
        .into(),
        ..marker(50)
    };
    let from_the_future = Marker {
        time_ms: i64::MAX,
        ..other_request.clone()
    };
    let clamped = Marker {
        time_ms: 100,
        ..other_request.clone()
    };
    // The marker that is fetched at time 100, the resulting marker, and the number of insertions.
    let rows = [
        (marker(0), marker(0), 1),
        (marker(50), marker(0), 1),
        (other_request.clone(), other_request, 2),
        (other_places.clone(), other_places, 2),
        (from_the_future, clamped, 2),
    ];
    for (fetched, expected, insertions) in rows {
        let mut index = MarkerIndex::new(Quota::new(1 << 20), "user");
        insert(&mut index, 1, 0);
        index.insert_fetched([1; 16], fetched, 100).unwrap();
        assert_eq!(index.get(&[1; 16]), Some(&expected));
        assert_eq!(index.order.len(), insertions, "{expected:?}");
    }
}

/// Skipping a marker would allow a duplicate.
#[test]
fn fetched_marker_that_does_not_fit_is_an_error() {
    let mut index = MarkerIndex::new(Quota::new(3 * MARKER_BYTES), "user");
    insert(&mut index, 1, 0);
    assert!(index.insert_fetched([1; 16], marker(0), 0).is_ok());
    assert!(index.insert_fetched([2; 16], marker(0), 0).is_err());
}

#[test]
fn marker_of_a_newer_format_is_rejected() {
    assert_eq!(Marker::check_format(&marker(9).to_record(&[1; 16])), Ok(()));

    let newer = Record::new(vec![FORMAT_VERSION + 1]);
    let error = Marker::check_format(&newer).expect_err("the format is newer");
    assert!(error.message.contains("format version 2"), "{error}");
}
