use super::*;

fn topic() -> Topic {
    Topic {
        name: "t".into(),
        id: Default::default(),
        is_internal: false,
        error: 0,
        partitions: Vec::new(),
    }
}

fn gap(partition: i32, first_offset: i64, last_offset: i64, is_partial: bool) -> ShareGap {
    ShareGap {
        topic_id: topic().id,
        partition,
        first_offset,
        last_offset,
        is_partial,
    }
}

fn notice(confirmed: &ConfirmedGaps, group: &str, gaps: Vec<ShareGap>) -> GapNotice {
    GapNotice {
        group: group.into(),
        topic: "t".into(),
        gaps,
        confirmed: confirmed.clone(),
    }
}

/// What a detector learns about partition 0.
#[derive(Debug, Clone, Copy)]
enum Step {
    /// A check finds the group's start offset, its records beyond that, and the log start offset.
    Check(i64, i64, i64),
    /// The member acquires the records from the first to the last of these offsets.
    Acquire(i64, i64),
}

/// "Deleted records" in `docs/gateways.md`. The broker moves a group's start past deleted records.
#[test]
fn reports_records_that_were_deleted_before_their_delivery() {
    use Step::{Acquire, Check};
    #[rustfmt::skip]
    let rows = [
        (vec![Check(10, 0, 0)],                                                   None),
        (vec![Check(10, 0, 10)],                                                  None),
        (vec![Check(10, 0, 11)],                                                  Some(10..=10)),
        (vec![Check(10, 0, 0), Check(30, 0, 30)],                                 Some(10..=29)),
        (vec![Check(10, 0, 0), Check(30, 0, 0), Check(30, 0, 30)],                None),
        (vec![Check(10, 5, 0), Check(15, 0, 15)],                                 None),
        (vec![Check(10, 5, 0), Check(20, 0, 20)],                                 Some(15..=19)),
        (vec![Check(10, 0, 0), Acquire(10, 29), Check(30, 0, 30)],                None),
        (vec![Check(10, 0, 0), Acquire(10, 19), Acquire(20, 29), Check(30, 0, 30)], None),
        (vec![Check(10, 0, 0), Acquire(10, 19), Check(30, 0, 30)],                Some(20..=29)),
        // The member has received nothing before offset 20.
        (vec![Check(10, 0, 0), Acquire(20, 29), Check(30, 0, 20)],                Some(10..=19)),
        // A redelivery does not move the progress back.
        (vec![Check(10, 5, 0), Acquire(10, 11), Check(15, 0, 15)],                None),
        // The last check does not report the same gap again.
        (vec![Check(10, 0, 0), Check(30, 0, 30), Check(30, 0, 30)],               None),
    ];
    for (steps, expected) in rows {
        let mut state = DetectorState::default();
        for &step in &steps {
            state.found.clear();
            match step {
                Acquire(first, last) => state.handle_acquired(0, &(first..=last)),
                Check(group_start, delivered, log_start) => {
                    let observed = Observation {
                        group_start,
                        reached: group_start + delivered,
                        log: Some(log_start..100),
                    };
                    assert_eq!(state.handle_observation(&topic(), 0, observed), None);
                }
            }
        }
        let found = state.found.values().next();
        assert_eq!(
            found.map(|gap| gap.first_offset..=gap.last_offset),
            expected,
            "{steps:?}"
        );
    }
}

/// The rows are consecutive checks. The first finds a backlog from offset 10 to 100.
#[test]
fn examines_the_passed_backlog_if_the_broker_skips_gaps() {
    let rows = [
        (10, Some(0..100), Some(10..10)),
        (40, Some(0..150), Some(10..40)),
        (50, None, None),
        (50, Some(20..150), Some(20..50)),
        (120, Some(20..150), Some(20..100)),
    ];
    let mut state = DetectorState {
        may_skip_gaps: true,
        ..DetectorState::default()
    };
    for (group_start, log, expected) in rows {
        let observed = Observation {
            group_start,
            reached: group_start,
            log,
        };
        assert_eq!(
            state.handle_observation(&topic(), 0, observed),
            expected,
            "{group_start}"
        );
    }
}

/// The group `g` has confirmed the offsets 10 to 19 of partition 0.
#[test]
fn confirmation_covers_only_its_own_offsets() {
    let confirmed = ConfirmedGaps::default();
    let first = notice(&confirmed, "g", vec![gap(0, 10, 19, false)]);
    assert!(!first.is_confirmed());
    first.confirm();

    let rows = [
        ("g", vec![gap(0, 10, 19, false)], true),
        ("g", vec![gap(0, 12, 15, false)], true),
        ("g", vec![gap(0, 9, 19, false)], false),
        ("g", vec![gap(0, 10, 20, false)], false),
        ("g", vec![gap(1, 10, 19, false)], false),
        ("g", vec![gap(0, 10, 19, true)], false),
        ("g", vec![gap(0, 10, 19, false), gap(1, 0, 0, false)], false),
        ("h", vec![gap(0, 10, 19, false)], false),
    ];
    for (group, gaps, expected) in rows {
        let notice = notice(&confirmed, group, gaps);
        assert_eq!(notice.is_confirmed(), expected, "{group}: {notice}");
    }
}

#[test]
fn confirmed_gap_is_forgotten_after_two_generations() {
    let group = "g".into();
    let generation = GENERATION_GAPS_MAX as i32;
    for (others, is_kept) in [(generation, true), (2 * generation, false)] {
        let confirmed = ConfirmedGaps::default();
        for partition in 0..=others {
            confirmed.insert(&group, gap(partition, 0, 9, false));
        }
        assert_eq!(
            confirmed.covering(&group, &gap(0, 0, 9, false)).is_some(),
            is_kept
        );
    }
}
