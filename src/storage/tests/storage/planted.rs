//! Mutation tests: the generic crash histories must catch every storage mutant within a limited number of seeds.

use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;

use tailwater_shards::planted::{self, Planted};

use crate::{compaction, corruption, crashes, reads, rot};

/// The storage mutants that this crate's histories can reach.
const BUGS: [Planted; 39] = [
    Planted::TruncationNotCheckpointed,
    Planted::OldTimelineReplayed,
    Planted::ReadCrossesTruncation,
    Planted::AckBeforeSync,
    Planted::SyncCoversLaterWrites,
    Planted::WalFreedTooEarly,
    Planted::WalHeaderNotSynced,
    Planted::WalDirectoryNotSynced,
    Planted::WalFilledOver,
    Planted::CarryLost,
    Planted::EndNotWitnessed,
    Planted::WitnessAhead,
    Planted::StagingOverwritten,
    Planted::StagingLeftBehind,
    Planted::TornTailAccepted,
    Planted::RotTakenForTornTail,
    Planted::StaleCommitPastSeal,
    Planted::TailServedBeforeSync,
    Planted::GenerationNotDurable,
    Planted::WrongOwnerAfterReshard,
    Planted::SegmentDirectoryNotSynced,
    Planted::SegmentNotSynced,
    Planted::HalfRunInSegment,
    Planted::RecordLostAtRoll,
    Planted::ReadStuckAtRoll,
    Planted::TrimmedOneTooFar,
    Planted::TrimmedBeforeLogStartDurable,
    Planted::DamagedIndexTrusted,
    Planted::CheckpointNotSynced,
    Planted::CheckpointPassesTail,
    Planted::LogStartLostAtCheckpoint,
    Planted::SnapshotSkipsMetadata,
    Planted::RetentionByClockJump,
    Planted::CachedNeverFlushed,
    Planted::OldSegmentUnlinkedFirst,
    Planted::TombstoneRemovedTooEarly,
    Planted::NewestRecordDropped,
    Planted::ActiveSegmentCleaned,
    Planted::LastSequenceCleaned,
];

/// Compaction mutants, which use the compaction histories.
const OF_COMPACTION: [Planted; 5] = [
    Planted::OldSegmentUnlinkedFirst,
    Planted::TombstoneRemovedTooEarly,
    Planted::NewestRecordDropped,
    Planted::ActiveSegmentCleaned,
    Planted::LastSequenceCleaned,
];

/// Truncation mutants, which use the truncation histories.
const OF_TRUNCATION: [Planted; 3] = [
    Planted::TruncationNotCheckpointed,
    Planted::OldTimelineReplayed,
    Planted::ReadCrossesTruncation,
];

/// Maximum number of seeds tried per mutant.
const SEEDS_MAX: u64 = 3000;

thread_local! {
    static SEARCHING: Cell<bool> = const { Cell::new(false) };
    /// Message of the first panic in the current history.
    static SAID: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Runs one history and returns its panic message if it fails. Corruption histories alternate with crash histories.
fn failure(bug: Planted, seed: u64) -> Option<String> {
    SAID.set(None);
    let run = || match seed % 4 {
        // Use a targeted test, because a random history needs two precisely timed power losses to revive a torn batch.
        _ if bug == Planted::StaleCommitPastSeal => corruption::a_torn_commit_comes_back(seed),
        // The end marker detects most of the loss, so check that unaffected partitions keep their records.
        _ if bug == Planted::RotTakenForTornTail => {
            corruption::a_rotten_record_hides_nothing_behind_it(seed);
        }
        // Use a targeted test, because random corruption rarely hits an index that is read again.
        _ if bug == Planted::DamagedIndexTrusted => reads::a_bit_of_an_index_rots(seed),
        _ if OF_COMPACTION.contains(&bug) => compaction::history(seed),
        _ if OF_TRUNCATION.contains(&bug) => crate::truncation::history(seed),
        3 if (seed / 4).is_multiple_of(2) => rot::history(seed / 8),
        3 => rot::end_is_lost(seed / 8),
        _ => crashes::history(seed),
    };
    catch_unwind(AssertUnwindSafe(run)).err()?;
    Some(SAID.take().unwrap_or_default())
}

/// Installs a panic hook that records the first panic message of a search instead of printing it.
fn keep_what_panics_say() {
    let before = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        if !SEARCHING.get() {
            return before(info);
        }
        let said = info
            .payload_as_str()
            .unwrap_or("panic without a message");
        SAID.with_borrow_mut(|kept| kept.get_or_insert_with(|| said.to_owned()).truncate(4000));
    }));
}

/// Returns the number of seeds needed to catch the mutant, and the panic message.
fn caught(bug: Planted, first: u64) -> Option<(u64, String)> {
    SEARCHING.set(true);
    planted::set(Some(bug));
    let found = (1..=SEEDS_MAX).find_map(|count| Some((count, failure(bug, first + count)?)));
    planted::set(None);
    found
}

fn first_line(text: &str) -> String {
    let line = text.lines().next().unwrap_or_default();
    let said = line.split_once(" ns: ").map_or(line, |(_, said)| said);
    said.chars().take(110).collect()
}

/// `PLANTED_FROM=SEED` sets the first seed, and `PLANTED=NAME` selects a single mutant.
#[test]
fn each_planted_bug_is_caught() {
    keep_what_panics_say();
    let first = std::env::var("PLANTED_FROM").map_or(0, |from| from.parse().unwrap());
    let only = std::env::var("PLANTED").ok();
    let wanted = |bug: &Planted| only.as_ref().is_none_or(|name| *name == bug.name());
    let left: Vec<Planted> = BUGS.into_iter().rev().filter(wanted).collect();
    assert!(!left.is_empty(), "PLANTED does not name a storage mutant");
    let (left, rows) = (Mutex::new(left), Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                loop {
                    let Some(bug) = left.lock().unwrap().pop() else {
                        break;
                    };
                    let found = caught(bug, first);
                    rows.lock().unwrap().push((bug, found));
                }
            });
        }
    });
    let mut rows = rows.into_inner().unwrap();
    rows.sort();
    let mut missed = Vec::new();
    for (bug, found) in rows {
        match found {
            Some((seeds, said)) => println!("{:<30} {seeds:>5} {}", bug.name(), first_line(&said)),
            None => missed.push(bug),
        }
    }
    assert!(
        missed.is_empty(),
        "not caught in {SEEDS_MAX} seeds: {missed:?}"
    );
}
