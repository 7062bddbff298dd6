use super::*;

/// The rules of [`QueueMember::prefetch_max`].
#[test]
fn member_that_starts_with_redeliveries_prefetches_slowly() {
    // Whether a poll has returned only redeliveries that count against a limit.
    const AT_RISK: bool = true;
    const SAFE: bool = false;
    #[rustfmt::skip]
    let rows = [
        // The polls, the unsettled records, the milliseconds since the polls, and the allowance.
        (vec![],                           0, 0,      1),
        (vec![(1, SAFE)],                  1, 0,      usize::MAX),
        (vec![(1, SAFE), (5, AT_RISK)],    6, 0,      usize::MAX),
        (vec![(1, AT_RISK), (1, SAFE)],    2, 0,      usize::MAX),
        (vec![(1, AT_RISK)],               1, 0,      0),
        (vec![(1, AT_RISK)],               0, 0,      1),
        (vec![(1, AT_RISK), (3, AT_RISK)], 0, 0,      4),
        (vec![(1, AT_RISK), (3, AT_RISK)], 1, 0,      2),
        (vec![(1, AT_RISK), (3, AT_RISK)], 4, 0,      0),
        (vec![(1, AT_RISK)],               1, 999,    0),
        (vec![(1, AT_RISK)],               1, 1_000,  1),
        (vec![(1, AT_RISK)],               1, 3_000,  7),
        (vec![(1, AT_RISK)],               0, 99_000, usize::MAX),
    ];
    let start = Instant::now();
    for (polls, unsettled, elapsed_ms, expected) in rows {
        let mut slow_start = SlowStart::default();
        for &(count, is_at_risk) in &polls {
            slow_start.handle_records(count, is_at_risk, || start);
        }
        let allowance =
            slow_start.prefetch_max(unsettled, || start + Duration::from_millis(elapsed_ms));
        assert_eq!(
            allowance, expected,
            "{polls:?}, {unsettled} unsettled, {elapsed_ms} ms"
        );
    }
}
