//! A few random histories. `tailwater-sim --cluster` runs many more.

use tailwater_shards::mutant::Mutant;
use tailwater_sim::Features;
use tailwater_sim::cluster::{Theme, run_history, run_themed_history};

use crate::scenario::seed;

#[test]
fn random_histories_violate_no_property() {
    let mut shard_moves = 0;
    for seed in 1..4 {
        let stats = run_history(seed, Features::default(), None).unwrap();
        shard_moves += stats.shard_moves;
    }
    assert!(shard_moves >= 10, "only {shard_moves} moves between shards");
}

fn check_theme(theme: Theme) {
    let result = run_themed_history(seed(), Features::default(), theme, None);
    result.unwrap_or_else(|report| panic!("{report}"));
}

#[test]
fn history_with_an_unnoticed_loss_violates_no_property() {
    check_theme(Theme::UnnoticedLoss);
}

#[test]
fn history_with_pauses_violates_no_property() {
    check_theme(Theme::Pauses);
}

#[test]
fn history_with_handovers_violates_no_property() {
    check_theme(Theme::Handovers);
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

/// Requires that one of the first histories of `theme` reports `violation` when `bug` is injected.
fn assert_found(bug: Mutant, theme: Theme, violation: &str) {
    let run = |seed| run_themed_history(seed, Features::default(), theme, Some(bug));
    let report = (1..30).find_map(|seed| run(seed).err());
    let summary = report.as_ref().and_then(|report| report.lines().next());
    assert!(
        summary.is_some_and(|summary| summary.contains(violation)),
        "{bug:?}: {report:?}"
    );
}

#[test]
#[ignore = "takes minutes; run by `.ci/nightly mutants`"]
fn election_that_ignores_the_logs_loses_records() {
    let violation = "acks=all survives an election";
    assert_found(Mutant::ElectionIgnoresLogs, Theme::UnnoticedLoss, violation);
}

#[test]
#[ignore = "takes minutes; run by `.ci/nightly mutants`"]
fn leader_that_ignores_its_lease_loses_records() {
    let violation = "a deposed leader acknowledged it";
    assert_found(Mutant::LeaseIgnored, Theme::Pauses, violation);
}

#[test]
#[ignore = "takes minutes; run by `.ci/nightly mutants`"]
fn leader_that_resigns_early_loses_records() {
    let bug = Mutant::ResignsBeforeFollowersCatchUp;
    assert_found(bug, Theme::Handovers, "a live leader lost it");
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
