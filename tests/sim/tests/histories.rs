//! Checks that no property is violated in random histories, and that runs are deterministic.

use tailwater_sim::{Options, Stats, run};

/// The minimum percentage of histories that must be large enough to count as meaningful coverage
/// (`Stats::counts`).
const COUNTED_PERCENT_MIN: u64 = 95;
/// The minimum percentage of histories that must continue after recovery reports an unknown amount
/// of lost data.
const UNKNOWN_LOSS_PERCENT_MIN: u64 = 1;

fn stats(seed: u64) -> Stats {
    run(seed, &Options::default()).unwrap_or_else(|violation| panic!("{violation}"))
}

/// Runs the histories of `seeds`. Returns the number that are large enough to count as meaningful
/// coverage, and the number in which recovery reported an unknown amount of lost data.
fn counted(seeds: impl Iterator<Item = u64>) -> (u64, u64) {
    let is_one = |stats: Stats| {
        (
            u64::from(stats.counts()),
            u64::from(stats.unknown_loss_startups > 0),
        )
    };
    seeds
        .map(stats)
        .map(is_one)
        .fold((0, 0), |sum, counts| (sum.0 + counts.0, sum.1 + counts.1))
}

/// Runs this many histories, from seed 0.
fn check_histories(count: u64) {
    let (counted, with_unknown_loss) = std::thread::scope(|scope| {
        let odd = scope.spawn(|| counted((1..count).step_by(2)));
        let even = counted((0..count).step_by(2));
        let odd = odd.join().expect("no property is violated");
        (even.0 + odd.0, even.1 + odd.1)
    });
    assert!(
        counted * 100 >= count * COUNTED_PERCENT_MIN,
        "only {counted} of {count} histories were large enough to count"
    );
    assert!(
        with_unknown_loss * 100 >= count * UNKNOWN_LOSS_PERCENT_MIN,
        "only {with_unknown_loss} histories had data loss of unknown extent"
    );
}

#[test]
fn all_properties_hold_in_random_histories() {
    check_histories(150);
}

#[test]
#[ignore = "takes minutes; .ci/nightly runs it"]
fn all_properties_hold_in_many_random_histories() {
    check_histories(2000);
}

#[test]
fn same_seed_gives_same_trace() {
    assert_eq!(stats(7).trace, stats(7).trace);
    assert_ne!(stats(7).trace, stats(8).trace);
}
