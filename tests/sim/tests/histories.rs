//! Checks that no property is violated in 2,000 histories, and that runs are deterministic.

use tailwater_sim::{Options, Stats, run};

/// The number of seeds to run, starting at 0.
const HISTORIES: u64 = 2000;
/// The minimum percentage of histories that must be large enough to count as meaningful coverage (`Stats::counts`).
const COUNTED_PERCENT_MIN: u64 = 95;
/// The minimum number of histories that must continue after recovery reports an unknown amount of lost data.
const UNKNOWN_LOSS_HISTORIES_MIN: u64 = 20;

fn stats(seed: u64) -> Stats {
    run(seed, &Options::default()).unwrap_or_else(|violation| panic!("{violation}"))
}

/// Runs the seeds `from`, `from + step` and so on. Returns the number of histories large enough to count as meaningful
/// coverage, and the number in which recovery reported an unknown amount of lost data.
fn counted(from: u64, step: usize) -> (u64, u64) {
    let seeds = (from..HISTORIES).step_by(step).map(stats);
    let is_one = |stats: Stats| {
        (
            u64::from(stats.counts()),
            u64::from(stats.unknown_loss_startups > 0),
        )
    };
    seeds
        .map(is_one)
        .fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1))
}

#[test]
fn all_properties_hold_in_random_histories() {
    let (counted, with_unknown_loss) = std::thread::scope(|scope| {
        let odd = scope.spawn(|| counted(1, 2));
        let even = counted(0, 2);
        let odd = odd.join().expect("no property is violated");
        (even.0 + odd.0, even.1 + odd.1)
    });
    assert!(
        counted * 100 >= HISTORIES * COUNTED_PERCENT_MIN,
        "only {counted} of {HISTORIES} histories were large enough to count"
    );
    assert!(
        with_unknown_loss >= UNKNOWN_LOSS_HISTORIES_MIN,
        "only {with_unknown_loss} histories had data loss of unknown extent"
    );
}

#[test]
fn same_seed_gives_same_trace() {
    assert_eq!(stats(7).trace, stats(7).trace);
    assert_ne!(stats(7).trace, stats(8).trace);
}
