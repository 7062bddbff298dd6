//! Mutation test of the properties. Each deliberate broker bug must be detected by an expected
//! property within a limited number of random histories, and the same history must pass without the
//! bug.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Mutex;

use tailwater_shards::mutant::Mutant;
use tailwater_sim::{History, Options, Violation, run_history};

/// The deliberate bugs and the properties that may detect each.
const BUGS: [(Mutant, &[&str]); 34] = [
    (Mutant::TimeIndexOffByOne, &["timestamps"]),
    (Mutant::AckOneBeforeWrite, &["acknowledged"]),
    (Mutant::EarlyAckNotAwaited, &["read_your_writes"]),
    (Mutant::HighWatermarkTooFar, &["durable", "watermarks"]),
    (
        Mutant::HighWatermarkFollowsWritten,
        &["durable", "watermarks"],
    ),
    (Mutant::FetchPassesHighWatermark, &["durable", "watermarks"]),
    (Mutant::FetchNotWoken, &["fetch_wakeup"]),
    (
        Mutant::DedupWindowOffByOne,
        &["duplicates", "once_in_order"],
    ),
    (Mutant::DuplicateAckedEarly, &["durable"]),
    (Mutant::SequenceGapAccepted, &["once_in_order"]),
    (Mutant::ProducersForgotten, &["duplicates", "once_in_order"]),
    (Mutant::ProducerIdsReused, &["producer_ids"]),
    (Mutant::EpochNotRaised, &["epochs"]),
    (Mutant::TopicIdReused, &["metadata"]),
    (Mutant::DeletedTopicReplayed, &["intact"]),
    (Mutant::CreateAckedEarly, &["metadata"]),
    (Mutant::DeleteAckedEarly, &["metadata"]),
    (Mutant::PartitionsAckedEarly, &["metadata"]),
    (Mutant::ConfigAckedEarly, &["metadata"]),
    (Mutant::LogStartAckedEarly, &["log_start"]),
    (Mutant::GroupAckedEarly, &["group_offsets"]),
    (
        Mutant::GroupEpochNotWritten,
        &["group_epochs", "group_owners"],
    ),
    (Mutant::StaleOffsetCommitAcked, &["group_offsets"]),
    (
        Mutant::CorruptSnapshotTrusted,
        &["group_offsets", "group_epochs", "group_owners"],
    ),
    (Mutant::NewestRecordDropped, &["compacted"]),
    (Mutant::TombstoneRemovedTooEarly, &["compacted"]),
    (Mutant::OldSegmentUnlinkedFirst, &["compacted"]),
    (Mutant::EndTxnAckedEarly, &["transactions"]),
    (Mutant::DecisionForgotten, &["transactions"]),
    (Mutant::AbortedForgotten, &["transactions"]),
    (Mutant::OpenTransactionRead, &["transactions"]),
    (Mutant::AbortedOffsetsCount, &["transactions"]),
    (Mutant::CachedNotFlushedBeforeCommit, &["transactions"]),
    (Mutant::ZombieNotFenced, &["transactions"]),
];

/// The maximum number of seeds tried per bug.
const SEEDS_MAX: u64 = 3000;

/// Returns the seed at which the search starts. One bug appears in only one history in a thousand,
/// so its search starts near a known failing seed.
fn first_seed(bug: Mutant) -> u64 {
    match bug {
        Mutant::CachedNotFlushedBeforeCommit => 1090,
        _ => 0,
    }
}

/// Searches for a history that detects `bug`. Returns the number of seeds tried and the violation.
fn caught(bug: Mutant, wanted: &[&str], first: u64) -> Option<(u64, Violation)> {
    let mutated = Options {
        mutant: Some(bug),
        ..Options::default()
    };
    (1..=SEEDS_MAX).find_map(|count| {
        let history = History::of_seed(first + count, &mutated);
        // Skip irrelevant histories: generating one is cheap, but running it is not.
        if !wanted.iter().any(|property| history.exercises(property)) {
            return None;
        }
        let violation = run_history(&history, &mutated).err()?;
        let holds_without = || run_history(&history, &Options::default()).is_ok();
        let is_right = wanted.contains(&violation.property) && holds_without();
        is_right.then_some((count, violation))
    })
}

/// Set `MUTANT_FROM=SEED` to start at another seed, or `MUTANT=NAME` to test a single bug.
#[test]
#[ignore = "takes minutes; .ci/nightly runs it"]
fn every_mutant_is_caught() {
    let from = std::env::var("MUTANT_FROM").ok();
    let first: Option<u64> = from.map(|from| from.parse().unwrap());
    let only = std::env::var("MUTANT").ok();
    let requested = |(bug, _): &(Mutant, _)| only.as_ref().is_none_or(|name| *name == bug.name());
    let left: Vec<_> = BUGS.into_iter().rev().filter(requested).collect();
    assert!(!left.is_empty(), "no such bug");
    let left = Mutex::new(left);
    let rows = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                loop {
                    let Some((bug, wanted)) = left.lock().unwrap().pop() else {
                        break;
                    };
                    let found = caught(bug, wanted, first.unwrap_or(first_seed(bug)));
                    rows.lock().unwrap().push((bug, found));
                }
            });
        }
    });
    let mut rows = rows.into_inner().unwrap();
    rows.sort_by_key(|(bug, _)| *bug);
    let mut missed = Vec::new();
    for (bug, found) in rows {
        match found {
            Some((seeds, violation)) => {
                let said: String = violation.message.chars().take(110).collect();
                println!(
                    "{:<30} {seeds:>5} {}: {said}",
                    bug.name(),
                    violation.property
                );
            }
            None => missed.push(bug),
        }
    }
    assert!(
        missed.is_empty(),
        "not caught in {SEEDS_MAX} seeds: {missed:?}"
    );
}

/// Appends the test code under `dir` to `code`: whole test files, and the test modules of other
/// files.
#[expect(clippy::disallowed_methods, reason = "reads the source tree")]
fn read_test_code(dir: &Path, is_test_dir: bool, code: &mut String) {
    for entry in std::fs::read_dir(dir).expect("the directory is readable") {
        let path = entry.expect("the entry is readable").path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let is_test = is_test_dir || name.contains("tests");
        if path.is_dir() && name != "target" {
            read_test_code(&path, is_test, code);
        } else if name.ends_with(".rs") {
            let text = std::fs::read_to_string(&path).expect("the file is readable");
            let module = text.split_once("\nmod tests {").unwrap_or_default().1;
            code.push_str(if is_test { &text } else { module });
        }
    }
}

#[test]
fn every_mutant_has_a_test_and_is_counted_in_the_documentation() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut code = String::new();
    read_test_code(&root.join("src"), false, &mut code);
    read_test_code(&root.join("tests/sim/tests"), true, &mut code);
    let words: BTreeSet<&str> = code.split(|of: char| !of.is_alphanumeric()).collect();
    let untested = Mutant::ALL.into_iter().map(Mutant::name);
    let untested: Vec<_> = untested.filter(|name| !words.contains(&**name)).collect();
    assert!(untested.is_empty(), "no test names {untested:?}");
    let count = format!("lists {} deliberate bugs", Mutant::ALL.len());
    assert!(include_str!("../../../docs/testing.md").contains(&count));
}
