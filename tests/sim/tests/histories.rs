//! Checks that no property is violated in random histories, and that runs are deterministic.

use tailwater_sim::{Options, Stats, run};

/// The minimum percentage of histories that must be large enough to count as meaningful coverage
/// (`Stats::counts`). About 97% are, and the limit leaves room for the variation among 150 seeds.
const COUNTED_PERCENT_MIN: u64 = 92;
/// The minimum percentage of histories that must continue after recovery reports an unknown amount
/// of lost data.
const UNKNOWN_LOSS_PERCENT_MIN: u64 = 1;
/// The minimum percentage of histories in which a partition must move to another shard.
const MOVES_PERCENT_MIN: u64 = 60;

fn stats(seed: u64) -> Stats {
    run(seed, &Options::default()).unwrap_or_else(|violation| panic!("{violation}"))
}

/// Runs this many histories, from seed 0.
fn check_histories(count: u64) {
    let all: Vec<Stats> = std::thread::scope(|scope| {
        let odd = scope.spawn(|| Vec::from_iter((1..count).step_by(2).map(stats)));
        let mut all = Vec::from_iter((0..count).step_by(2).map(stats));
        all.extend(odd.join().expect("no property is violated"));
        all
    });
    let count_where = |holds: fn(&&Stats) -> bool| all.iter().filter(holds).count() as u64;
    let counted = count_where(|stats| stats.counts());
    let with_unknown_loss = count_where(|stats| stats.unknown_loss_startups > 0);
    let with_moves = count_where(|stats| stats.shard_moves > 0);

    assert!(
        with_moves * 100 >= count * MOVES_PERCENT_MIN,
        "only {with_moves} of {count} histories moved a partition to another shard"
    );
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
