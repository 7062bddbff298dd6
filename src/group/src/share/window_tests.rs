use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use proptest::prelude::*;
use tailwater_codec::messages::AcknowledgementBatch;

use crate::{Acquisition, DeliveryRules, DeliveryWindow, HolderId};

const RULES: DeliveryRules = DeliveryRules {
    lock_duration: Duration::from_secs(1),
    deliveries_max: 5,
    locks_max: 20,
    has_dead_letter_topic: true,
};
const LOG_END: i64 = 64;
const RELEASE: i8 = 2;
const FAIL: i8 = 5;

fn acquisition(holder: u64, records: i64, is_strict: bool) -> Acquisition {
    Acquisition {
        holder: HolderId(holder),
        records_left: records,
        excess_records_max: if is_strict { 0 } else { LOG_END },
        waives_limit: false,
        batch_size: 10,
        has_records: false,
        acquired: Vec::new(),
    }
}

/// Fetches from a log with batches of eight records, and returns the acquired offsets.
fn fetch(window: &mut DeliveryWindow, holder: u64, records: i64, is_strict: bool) -> Vec<i64> {
    let mut fetch = acquisition(holder, records, is_strict);
    let from = window.next_available(&RULES).unwrap_or(LOG_END);
    _ = (from / 8..LOG_END / 8)
        .all(|batch| window.acquire(8 * batch..8 * batch + 8, &mut fetch, Duration::ZERO, &RULES));
    fetch
        .acquired
        .iter()
        .flat_map(|it| it.first_offset..=it.last_offset)
        .collect()
}

fn acknowledge(window: &mut DeliveryWindow, holder: u64, offset: i64, kind: i8) -> bool {
    let batch = AcknowledgementBatch {
        first_offset: offset,
        last_offset: offset,
        acknowledge_types: vec![kind],
    };
    window
        .acknowledge(HolderId(holder), &[batch], true, Duration::ZERO, &RULES)
        .is_ok()
}

#[test]
fn record_that_crashes_its_consumers_is_the_only_dead_letter() {
    let mut window = DeliveryWindow::default();
    while let offsets = fetch(&mut window, 0, 500, false)
        && !offsets.is_empty()
    {
        if offsets.contains(&11) {
            window.release(&RULES, |_| true)
        } else {
            assert!(offsets.iter().all(|it| acknowledge(&mut window, 0, *it, 1)))
        }
    }
    assert_eq!(
        Vec::from_iter(window.dead_letters().map(|it| (it.offset, it.deliveries))),
        [(11, 5)]
    );
    assert_eq!(window.start(), 11);
    window.archive(11);
    assert_eq!(window.start(), LOG_END);
}

/// Acquires one record as a gateway does, and returns its offset and delivery count.
fn fetch_waiving(window: &mut DeliveryWindow, rules: &DeliveryRules) -> (i64, i16) {
    let mut fetch = Acquisition {
        waives_limit: true,
        ..acquisition(0, 1, true)
    };
    window.acquire(0..LOG_END, &mut fetch, Duration::ZERO, rules);
    let range = &fetch.acquired[0];
    (range.first_offset, range.delivery_count)
}

#[test]
fn waiving_fetch_counts_neither_releases_nor_lost_locks() {
    let mut window = DeliveryWindow::default();
    assert_eq!(fetch_waiving(&mut window, &RULES), (0, 1));
    for round in 0..30 {
        match round % 3 {
            0 => assert!(acknowledge(&mut window, 0, 0, RELEASE)),
            1 => window.release(&RULES, |_| true),
            _ => window.expire(RULES.lock_duration, &RULES),
        }
        window = DeliveryWindow::restore(&window.to_state(), LOG_END);
        assert_eq!(fetch_waiving(&mut window, &RULES), (0, 2));
    }
}

#[test]
fn failed_record_backs_off_behind_the_others_and_becomes_a_dead_letter() {
    let mut window = DeliveryWindow::default();
    assert_eq!(fetch_waiving(&mut window, &RULES), (0, 1));
    assert!(acknowledge(&mut window, 0, 0, FAIL));

    for (next_offset, count, backoff_s) in [(1, 3, 1), (2, 4, 2), (3, 5, 4)] {
        assert_eq!(fetch_waiving(&mut window, &RULES), (0, count));
        assert!(acknowledge(&mut window, 0, 0, FAIL));

        // The backoff outlasts the session that reported the failure.
        window.release(&RULES, |_| true);
        assert_eq!(fetch_waiving(&mut window, &RULES), (next_offset, 1));
        assert!(acknowledge(&mut window, 0, next_offset, 1));

        let backoff = Duration::from_secs(backoff_s);
        assert_eq!(window.next_deadline(), Some(backoff));
        window.expire(backoff, &RULES);
        window = DeliveryWindow::restore(&window.to_state(), LOG_END);
    }

    assert_eq!(fetch_waiving(&mut window, &RULES), (0, 6));
    assert!(acknowledge(&mut window, 0, 0, FAIL));
    let letters = window.dead_letters();
    assert_eq!(
        Vec::from_iter(letters.map(|letter| (letter.offset, letter.deliveries))),
        [(0, 5)]
    );
}

#[test]
fn failures_discard_nothing_without_a_dead_letter_topic() {
    let rules = DeliveryRules {
        has_dead_letter_topic: false,
        ..RULES
    };
    let failure = [AcknowledgementBatch {
        first_offset: 0,
        last_offset: 0,
        acknowledge_types: vec![FAIL],
    }];
    let mut window = DeliveryWindow::default();

    // More failures than their counter can hold.
    for _ in 0..33_000 {
        assert_eq!(fetch_waiving(&mut window, &rules).0, 0);
        window
            .acknowledge(HolderId(0), &failure, false, Duration::ZERO, &rules)
            .unwrap();
        assert!(window.to_state().is_valid());
        window.expire(Duration::from_mins(1), &rules);
    }
}

#[test]
fn ordinary_fetch_cannot_report_a_failure() {
    let mut window = DeliveryWindow::default();
    assert_eq!(fetch(&mut window, 0, 1, true), [0]);
    assert!(!acknowledge(&mut window, 0, 0, FAIL));
}

#[test]
fn offsets_that_the_log_has_lost_are_delivered_when_they_are_reused() {
    let mut window = DeliveryWindow::default();
    for offset in fetch(&mut window, 0, 8, true).split_off(1) {
        acknowledge(&mut window, 0, offset, 1);
    }
    assert_eq!(
        fetch(
            &mut DeliveryWindow::restore(&window.to_state(), 5),
            0,
            4,
            true
        ),
        [0, 5, 6, 7]
    );
}

proptest! {
    #[test]
    fn each_record_has_one_holder_until_it_is_finished(steps in prop::collection::vec((0..20, 0..3_u64, 0..20_i64, 0..5_i8), 0..300)) {
        check_history(steps);
    }
}

fn check_history(steps: Vec<(i32, u64, i64, i8)>) {
    let mut window = DeliveryWindow::default();
    let mut held = BTreeMap::new();
    let mut finished = BTreeSet::new();
    for (operation, holder, number, kind) in steps {
        let offset = window.start() + number;
        match operation {
            0 => {
                window = DeliveryWindow::restore(&window.to_state(), LOG_END);
                held.clear();
            }
            1 => {
                window.release(&RULES, |other| other.0 == holder);
                held.retain(|_, it| *it != holder);
            }
            2..7 => {
                for offset in fetch(&mut window, holder, number + 1, kind > 1) {
                    assert!(held.insert(offset, holder).is_none() && !finished.contains(&offset));
                }
            }
            _ if held.get(&offset) != Some(&holder) => {
                assert!(!acknowledge(&mut window, holder, offset, kind))
            }
            _ => {
                assert!(acknowledge(&mut window, holder, offset, kind));
                held.retain(|it, _| *it != offset || kind == 4);
                finished.extend((kind <= 1).then_some(offset));
            }
        }
        for letter in Vec::from_iter(window.dead_letters()) {
            assert!(
                finished.insert(letter.offset) && (letter.is_rejected || letter.deliveries == 5)
            );
            window.archive(letter.offset);
        }
        let own = held.values().filter(|other| **other == holder).count();
        assert_eq!(window.held_by(HolderId(holder)), own as i64);
        let state = window.to_state();
        assert!(state.is_valid() && window.held() <= RULES.locks_max);
        assert_eq!(
            Some(window.start()),
            (0..=LOG_END).find(|it| !finished.contains(it))
        );
        assert_eq!(
            (window.held(), window.start() + state.finished()),
            (held.len() as i64, finished.len() as i64)
        );
    }
}
