//! Mutation tests: the generic randomized crash tests must catch every storage mutant (a
//! deliberately injected bug) within a limited number of seeds.

use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;

use tailwater_shards::mutant::{self, Mutant};

use crate::{
    bit_rot, bypass, cluster_node, compaction, corruption, crashes, reads, returning_replicas,
};

/// The injected storage bugs (mutants) that this crate's randomized tests can trigger.
const BUGS: [Mutant; 64] = [
    Mutant::RoundDurableBeforeSync,
    Mutant::RoundConfirmedBeforeSync,
    Mutant::UnconfirmedRoundTrusted,
    Mutant::StaleRoundAccepted,
    Mutant::RoundNotRewritten,
    Mutant::RoundRewrittenWithoutCopy,
    Mutant::TornRoundNotCancelled,
    Mutant::AppendOvertakesBypass,
    Mutant::BypassSkipsBacklog,
    Mutant::BypassNotSynced,
    Mutant::BypassReleaseNotCheckpointed,
    Mutant::CheckpointOvertakesBypass,
    Mutant::MarkOvertakesBypass,
    Mutant::TruncationOvertakesBypass,
    Mutant::ReturningReplicaReusesTimeline,
    Mutant::LossMarkNotSet,
    Mutant::RetentionPassesHighWatermark,
    Mutant::TruncationNotCheckpointed,
    Mutant::OldTimelineReplayed,
    Mutant::ReadCrossesTruncation,
    Mutant::AckBeforeSync,
    Mutant::SyncCoversLaterWrites,
    Mutant::DsyncCoversEarlierWrites,
    Mutant::DsyncOverUnsyncedZeros,
    Mutant::WalFreedTooEarly,
    Mutant::WalHeaderNotSynced,
    Mutant::WalDirectoryNotSynced,
    Mutant::WalFilledOver,
    Mutant::RelocationLost,
    Mutant::EndMarkerNotWritten,
    Mutant::EndMarkerAhead,
    Mutant::StagingOverwritten,
    Mutant::OpenBatchNotStaged,
    Mutant::StagingNotReplayed,
    Mutant::StagedPrefixReplacesBatch,
    Mutant::WalResidueForgotten,
    Mutant::UnwrittenBatchErased,
    Mutant::TornTailAccepted,
    Mutant::CorruptionTreatedAsTornTail,
    Mutant::StaleBatchPastSeal,
    Mutant::TailServedBeforeSync,
    Mutant::GenerationNotDurable,
    Mutant::WrongOwnerAfterReshard,
    Mutant::SegmentDirectoryNotSynced,
    Mutant::SegmentNotSynced,
    Mutant::GroupFlushNotSynced,
    Mutant::TopicKeyNotSynced,
    Mutant::PartialExtentInSegment,
    Mutant::RecordLostAtRoll,
    Mutant::ReadStuckAtRoll,
    Mutant::TrimmedOneTooFar,
    Mutant::TrimmedBeforeLogStartDurable,
    Mutant::CorruptIndexTrusted,
    Mutant::CheckpointNotSynced,
    Mutant::CheckpointPassesTail,
    Mutant::LogStartLostAtCheckpoint,
    Mutant::SnapshotSkipsMetadata,
    Mutant::RetentionByClockJump,
    Mutant::CachedNeverFlushed,
    Mutant::OldSegmentUnlinkedFirst,
    Mutant::TombstoneRemovedTooEarly,
    Mutant::NewestRecordDropped,
    Mutant::ActiveSegmentCleaned,
    Mutant::LastSequenceCleaned,
];

/// Injected compaction bugs, which the randomized compaction tests must catch.
const COMPACTION_BUGS: [Mutant; 5] = [
    Mutant::OldSegmentUnlinkedFirst,
    Mutant::TombstoneRemovedTooEarly,
    Mutant::NewestRecordDropped,
    Mutant::ActiveSegmentCleaned,
    Mutant::LastSequenceCleaned,
];

/// Injected truncation bugs, which the randomized truncation tests must catch.
const TRUNCATION_BUGS: [Mutant; 4] = [
    Mutant::TruncationOvertakesBypass,
    Mutant::TruncationNotCheckpointed,
    Mutant::OldTimelineReplayed,
    Mutant::ReadCrossesTruncation,
];

/// Injected bugs in large appends that are in flight at a crash.
const ROUND_BUGS: [Mutant; 7] = [
    Mutant::RoundDurableBeforeSync,
    Mutant::RoundConfirmedBeforeSync,
    Mutant::UnconfirmedRoundTrusted,
    Mutant::StaleRoundAccepted,
    Mutant::RoundNotRewritten,
    Mutant::RoundRewrittenWithoutCopy,
    Mutant::TornRoundNotCancelled,
];

/// Maximum number of seeds tried per mutant.
const SEEDS_MAX: u64 = 3000;

thread_local! {
    static SEARCHING: Cell<bool> = const { Cell::new(false) };
    /// Message of the first panic in the current history.
    static PANIC_MESSAGE: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Runs one history and returns its panic message if it fails. Corruption histories alternate with
/// crash histories.
fn failure(bug: Mutant, seed: u64) -> Option<String> {
    PANIC_MESSAGE.set(None);
    let run = || match seed % 4 {
        // Use a targeted test, because a random history needs two precisely timed power losses to
        // revive a torn batch.
        _ if bug == Mutant::StaleBatchPastSeal => {
            corruption::check_sealed_torn_batch_is_not_replayed(seed)
        }
        // With this injected bug, the end marker still detects most of the loss. Use a targeted
        // test, which checks that unaffected partitions keep their records.
        _ if bug == Mutant::CorruptionTreatedAsTornTail => {
            corruption::check_replay_continues_after_corrupt_record(seed);
        }
        // Use a targeted test, because random corruption rarely hits an index that is read again.
        _ if bug == Mutant::CorruptIndexTrusted => reads::check_index_bit_flip(seed),
        _ if bug == Mutant::MarkOvertakesBypass => {
            bypass::check_log_start_does_not_outlive_its_records(seed);
        }
        _ if bug == Mutant::BypassReleaseNotCheckpointed => {
            bypass::check_checkpoint_during_commit(seed)
        }
        _ if bug == Mutant::ReturningReplicaReusesTimeline => returning_replicas::history(seed),
        _ if bug == Mutant::StagedPrefixReplacesBatch => {
            crate::staging::check_stale_ring_spares_durable_batch(seed);
        }
        _ if bug == Mutant::WalResidueForgotten => crate::erasure::check_residue_is_erased(seed),
        _ if bug == Mutant::UnwrittenBatchErased => {
            crate::erasure::check_unwritten_batches_are_kept(seed);
        }
        _ if bug == Mutant::GroupFlushNotSynced => crate::many_partitions::history(seed),
        _ if bug == Mutant::TopicKeyNotSynced => {
            crate::encryption::encrypted(crashes::history, seed)
        }
        _ if bug == Mutant::LossMarkNotSet => {
            cluster_node::check_loss_mark_survives_crash(seed, cluster_node::CUTS[0]);
        }
        _ if bug == Mutant::RetentionPassesHighWatermark => {
            cluster_node::check_retention_stops_at_high_watermark(seed);
        }
        _ if ROUND_BUGS.contains(&bug) => crate::rounds::history(seed),
        _ if COMPACTION_BUGS.contains(&bug) => compaction::history(seed),
        _ if TRUNCATION_BUGS.contains(&bug) => crate::truncation::history(seed),
        3 if (seed / 4).is_multiple_of(2) => bit_rot::history(seed / 8),
        3 => bit_rot::end_is_lost(seed / 8),
        _ => crashes::history(seed),
    };
    catch_unwind(AssertUnwindSafe(run)).err()?;
    Some(PANIC_MESSAGE.take().unwrap_or_default())
}

/// Installs a panic hook that records the first panic message of a search instead of printing it.
fn capture_panic_messages() {
    let before = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        if !SEARCHING.get() {
            return before(info);
        }
        let message = info.payload_as_str().unwrap_or("panic without a message");
        PANIC_MESSAGE.with_borrow_mut(|kept| {
            kept.get_or_insert_with(|| message.to_owned())
                .truncate(4000)
        });
    }));
}

/// Returns the number of seeds needed to catch the mutant, and the panic message.
fn caught(bug: Mutant, first: u64) -> Option<(u64, String)> {
    SEARCHING.set(true);
    mutant::set(Some(bug));
    let found = (1..=SEEDS_MAX).find_map(|count| Some((count, failure(bug, first + count)?)));
    mutant::set(None);
    found
}

fn first_line(text: &str) -> String {
    let line = text.lines().next().unwrap_or_default();
    let message = line
        .split_once(" ns: ")
        .map_or(line, |(_, message)| message);
    message.chars().take(110).collect()
}

/// `MUTANT_FROM=SEED` sets the first seed, and `MUTANT=NAME,...` selects mutants.
#[test]
#[ignore = "takes minutes; .ci/nightly runs it"]
fn every_mutant_is_caught() {
    capture_panic_messages();
    let first = std::env::var("MUTANT_FROM").map_or(0, |from| from.parse().unwrap());
    let only = std::env::var("MUTANT").ok();
    let wanted = |bug: &Mutant| {
        only.as_ref()
            .is_none_or(|names| names.split(',').any(|name| name == bug.name()))
    };
    let left: Vec<Mutant> = BUGS.into_iter().rev().filter(wanted).collect();
    assert!(!left.is_empty(), "MUTANT does not name a storage mutant");
    let left = Mutex::new(left);
    let rows = Mutex::new(Vec::new());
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
            Some((seeds, message)) => {
                println!("{:<30} {seeds:>5} {}", bug.name(), first_line(&message))
            }
            None => missed.push(bug),
        }
    }
    assert!(
        missed.is_empty(),
        "not caught in {SEEDS_MAX} seeds: {missed:?}"
    );
}
