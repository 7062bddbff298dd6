//! A few random histories. `tailwater-sim --cluster` runs many more.

use tailwater_shards::mutant::Mutant;
use tailwater_sim::Features;
use tailwater_sim::cluster::run_history;

#[test]
fn random_histories_violate_no_property() {
    let mut shard_moves = 0;
    for seed in 1..4 {
        let stats = run_history(seed, Features::default(), None).unwrap();
        shard_moves += stats.shard_moves;
    }
    assert!(shard_moves >= 10, "only {shard_moves} moves between shards");
}

#[test]
fn same_seed_gives_the_same_history() {
    let run = || run_history(0, Features::default(), None).unwrap();
    assert_eq!(run(), run());
}

#[test]
#[ignore = "takes minutes; run by `.ci/nightly mutants`"]
fn node_that_trusts_its_clock_loses_records() {
    let bug = Some(Mutant::HostClockTrusted);
    let mut reports = (1..60).filter_map(|seed| run_history(seed, Features::default(), bug).err());
    let violations = ["nothing expires early", "nothing is lost"];
    assert!(reports.any(|report| violations.iter().any(|text| report.contains(text))));
}

#[test]
#[ignore = "takes minutes; run by `.ci/nightly mutants`"]
fn share_group_mutants_violate_each_property() {
    for (bug, violation) in [
        (
            Mutant::ShareStateNotRestored,
            "returned the finished offset",
        ),
        (Mutant::ShareLockIgnored, "two members held"),
        (Mutant::DeadLetterNotWritten, "(share consumer of"),
    ] {
        let report =
            (1..10).find_map(|seed| run_history(seed, Features::default(), Some(bug)).err());
        assert!(
            report.as_ref().is_some_and(|it| it.contains(violation)),
            "{bug:?}: {report:?}"
        );
    }
}
