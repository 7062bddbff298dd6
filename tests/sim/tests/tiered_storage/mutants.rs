//! Shows that the scenarios detect a violation of each ordering rule of
//! `docs/internals/bucket.md`.

use std::panic::catch_unwind;

use tailwater_shards::mutant::{self, Mutant};

use crate::disaster_recovery::backups;
use crate::diskless::{journals, losses, takeovers};
use crate::{crashes, full_disks, replication, topic_deletion};

const OBJECTS_EXIST: &str = "the newest manifest names only existing objects";
const HOLDS_COMMITTED: &str = "hold all committed records";
const STAY_LOCAL: &str = "records stay local until they are uploaded";

/// Requires that a scenario, which passes as a test of its own, fails with `message` when `bug` is
/// injected.
fn assert_caught(bug: Mutant, scenario: fn(), message: &str) {
    mutant::set(Some(bug));
    let result = catch_unwind(scenario);
    mutant::set(None);
    let payload = result.expect_err(&format!("{bug:?} is not caught"));
    let reason = payload
        .downcast_ref::<String>()
        .and_then(|of| of.lines().next())
        .unwrap_or_default();
    assert!(reason.contains(message), "{bug:?} fails with: {reason}");
}

#[test]
fn upload_order() {
    assert_caught(
        Mutant::ManifestBeforeObjects,
        crashes::power_fails_while_only_the_pieces_are_delayed,
        OBJECTS_EXIST,
    );
    assert_caught(
        Mutant::LocalDeletionBeforeManifest,
        crashes::power_fails_before_each_write_to_the_bucket,
        STAY_LOCAL,
    );
    assert_caught(
        Mutant::FollowerDeletesWithoutManifest,
        replication::failover_does_not_wait_for_the_bucket,
        STAY_LOCAL,
    );
    assert_caught(
        Mutant::UploadAboveStableOffset,
        replication::uncommitted_records_are_not_uploaded,
        "uploads stop at the high watermark",
    );
}

#[test]
fn reconciliation() {
    assert_caught(
        Mutant::OnlyOwnPartitionsReconciled,
        full_disks::diskless_partition_leaves_the_disk_that_stays_full,
        "to leave the full disk",
    );
}

#[test]
fn deletion_order() {
    assert_caught(
        Mutant::ManifestTrimmedBeforeLogStartDurable,
        crashes::power_fails_while_the_log_start_waits_for_the_disk,
        "the log start is durable before",
    );
    assert_caught(
        Mutant::ObjectsDeletedBeforeManifest,
        crashes::power_fails_before_each_write_to_the_bucket,
        OBJECTS_EXIST,
    );
}

#[test]
fn backup_order() {
    assert_caught(
        Mutant::ManifestBeforeBackup,
        backups::nothing_is_uploaded_until_a_backup_names_the_partition,
        "uploads wait for a metadata backup",
    );
    assert_caught(
        Mutant::TopicEmptiedBeforeBackup,
        topic_deletion::topic_stays_restorable_until_its_deletion_is_backed_up,
        "the deletion waits for a metadata backup",
    );
}

#[test]
fn fencing() {
    assert_caught(
        Mutant::ManifestNotConfirmed,
        replication::deposed_leader_is_fenced,
        "the deposed leader is fenced",
    );
    assert_caught(
        Mutant::DivergedManifestNotCut,
        replication::unclean_election_replaces_the_diverged_remote_segments,
        "has no batch from offset 7",
    );
}

#[test]
fn attaching() {
    assert_caught(
        Mutant::AttachWithoutProducerState,
        replication::new_replica_copies_only_the_local_part_and_has_the_producer_state,
        "is deduplicated",
    );
    assert_caught(
        Mutant::EmptyLeaderIgnoresBucket,
        replication::only_replica_recovers_the_remote_records_after_losing_its_disk,
        "an empty leader waits for the bucket",
    );
}

#[test]
fn diskless_commit_rule() {
    assert_caught(
        Mutant::JournalNotAwaited,
        takeovers::put_that_lands_after_a_takeover_is_void,
        HOLDS_COMMITTED,
    );
    assert_caught(
        Mutant::AckOneBeforeJournal,
        takeovers::put_that_lands_after_a_takeover_is_void,
        "a late put is not acknowledged",
    );
    assert_caught(
        Mutant::FencesReadBeforePut,
        takeovers::put_that_lands_after_a_takeover_is_void,
        HOLDS_COMMITTED,
    );
    assert_caught(
        Mutant::JournalCommittedOutOfOrder,
        takeovers::replay_ends_at_a_put_that_never_landed,
        "a gap stops acknowledgements",
    );
    assert_caught(
        Mutant::WalOrderTrustedWithJournal,
        journals::marker_waits_for_its_decision,
        "the marker waits",
    );
}

#[test]
fn diskless_takeover_order() {
    assert_caught(
        Mutant::JournalListedBeforeFence,
        takeovers::put_just_before_the_fence_is_replayed,
        HOLDS_COMMITTED,
    );
    assert_caught(
        Mutant::JournalEndIgnored,
        takeovers::put_that_lands_after_a_takeover_is_void,
        "the log differs",
    );
    assert_caught(
        Mutant::JournalUsedWithoutManifest,
        takeovers::leader_serves_only_after_its_manifest,
        "serving waits for the manifest",
    );
    assert_caught(
        Mutant::TransactionsAbortedBeforeReplay,
        takeovers::transaction_ends_with_its_marker_in_the_journal,
        "the takeover succeeds",
    );
}

#[test]
fn diskless_deletion() {
    assert_caught(
        Mutant::JournalSweptForOnePartition,
        journals::shared_object_stays_until_no_partition_needs_it,
        "needed objects stay",
    );
    assert_caught(
        Mutant::LogStartAckedBeforeManifest,
        journals::deleted_records_stay_deleted,
        "DeleteRecords waits",
    );
}

#[test]
fn diskless_marks() {
    assert_caught(
        Mutant::JournalMarkNotAwaited,
        losses::leader_without_a_controller_serves_only_reads,
        "clients look for another leader",
    );
    assert_caught(
        Mutant::ReplayNotMarked,
        losses::replayed_record_is_marked_before_it_is_visible,
        "the takeover fails",
    );
}
