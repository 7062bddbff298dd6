//! Shows that the named scenarios detect a violation of each safety rule of
//! `docs/internals/replication.md`.

use std::panic::catch_unwind;

use tailwater_shards::mutant::{self, Mutant};

use crate::{
    clocks, coordinators, damaged_nodes, elections, handovers, isr, log_divergence, nodes, pauses,
    shards, share_groups, wal_bypass, write_caching,
};

/// Requires that a scenario, which passes as a test of its own, fails when `bug` is injected: with
/// `message`, or because the fixture notices first that a replica lacks committed records.
fn assert_caught(bug: Mutant, scenario: fn(), message: &str) {
    mutant::set(Some(bug));
    let result = catch_unwind(scenario);
    mutant::set(None);
    let payload = result.expect_err(&format!("{bug:?} is not caught"));
    let failure = payload.downcast_ref::<String>();
    let reason = failure.and_then(|of| of.lines().next()).unwrap_or_default();
    let is_expected = reason.contains(message) || reason.contains(LACKS_COMMITTED);
    assert!(is_expected, "{bug:?} fails with: {reason}");
}

const LACKS_COMMITTED: &str = "ISR and ELR hold all committed records";

#[test]
fn rule_1_high_watermark() {
    assert_caught(
        Mutant::ProposedIsrMemberIgnored,
        isr::high_watermark_waits_for_a_member_whose_addition_was_committed_unnoticed,
        LACKS_COMMITTED,
    );
    assert_caught(
        Mutant::HighWatermarkAdvancesBelowMinIsr,
        isr::nothing_is_committed_below_min_isr,
        LACKS_COMMITTED,
    );
    for bug in [
        Mutant::LeaderCommitsBeforeOwnSync,
        Mutant::FollowerPassesLeaderHighWatermark,
    ] {
        assert_caught(
            bug,
            log_divergence::followers_ahead_of_the_leaders_fsync_expose_and_acknowledge_nothing,
            "the leader's fsync is awaited",
        );
    }
}

#[test]
fn rule_2_fetch_offset() {
    assert_caught(
        Mutant::FollowerAcksBeforeSync,
        isr::follower_acknowledges_only_durable_records,
        "A waits for B's disk",
    );
    assert_caught(
        Mutant::DivergingFetchAcknowledged,
        log_divergence::fetch_from_a_diverging_log_acknowledges_nothing,
        "a diverging fetch commits nothing",
    );
    assert_caught(
        Mutant::FollowerCachesTransactions,
        write_caching::transaction_commits_completely_after_its_followers_lose_power,
        "the whole transaction is committed",
    );
}

#[test]
fn rule_3_isr_changes() {
    assert_caught(
        Mutant::IsrJoinedBeforeEpochStart,
        isr::follower_at_a_new_leaders_stale_high_watermark_stays_out_of_the_isr,
        LACKS_COMMITTED,
    );
    assert_caught(
        Mutant::StaleBrokerEpochJoinsIsr,
        isr::delayed_alter_partition_does_not_add_a_broker_that_has_lost_its_records,
        "C stays out of the ISR",
    );
    assert_caught(
        Mutant::IsrRemovalCountedEarly,
        isr::high_watermark_waits_for_a_member_until_its_removal_is_committed,
        LACKS_COMMITTED,
    );
}

#[test]
fn rule_4_truncation() {
    assert_caught(
        Mutant::FollowerTruncatesToHighWatermark,
        log_divergence::follower_that_restarts_with_a_stale_high_watermark_keeps_committed_records,
        LACKS_COMMITTED,
    );
    assert_caught(
        Mutant::FollowerDoesNotTruncate,
        log_divergence::no_offset_has_two_values_after_a_power_cut_of_all_nodes,
        "replicas agree",
    );
}

#[test]
fn rule_5_incarnations() {
    assert_caught(
        Mutant::NewIncarnationKeepsLeaderEpoch,
        log_divergence::leader_that_loses_a_tail_which_its_followers_have_returns_in_a_new_epoch,
        "one leader per epoch",
    );
}

#[test]
fn rule_6_waits() {
    assert_caught(
        Mutant::WaitOutlivesLeaderEpoch,
        log_divergence::waiter_is_not_satisfied_by_a_reused_offset,
        "the wait ends with its leader epoch",
    );
}

#[test]
fn rule_7_new_leaders() {
    assert_caught(
        Mutant::StaleHighWatermarkListed,
        log_divergence::latest_offset_does_not_go_backwards_after_an_election,
        "a stale high watermark is not listed",
    );
    assert_caught(
        Mutant::CoordinatorServesUncommittedTail,
        coordinators::new_coordinator_waits_until_the_inherited_tail_is_committed,
        "the coordinator is still loading",
    );
}

#[test]
fn rule_8_retention() {
    assert_caught(
        Mutant::RetentionPassesHighWatermark,
        log_divergence::retention_does_not_pass_the_high_watermark,
        "an uncommitted record is retained",
    );
    for scenario in [
        clocks::skewed_node_expires_nothing_in_any_role,
        clocks::jump_between_two_comparisons_expires_nothing,
        clocks::clock_that_is_wrong_from_startup_expires_nothing,
    ] {
        assert_caught(Mutant::HostClockTrusted, scenario, "the records are kept");
    }
    for (scenario, message) in [
        (
            clocks::skewed_coordinator_keeps_offsets as fn(),
            "the offset is kept",
        ),
        (
            clocks::skewed_coordinator_keeps_transactional_ids,
            "the transactional ID is kept",
        ),
        (
            clocks::skewed_leader_remembers_producers,
            "the retry is a duplicate",
        ),
        (
            clocks::skewed_node_keeps_tombstones,
            "the tombstone is kept",
        ),
    ] {
        assert_caught(Mutant::HostClockTrusted, scenario, message);
    }
}

#[test]
fn rule_9_loss_mark() {
    for bug in [
        Mutant::WriteCachingNotMarked,
        Mutant::ElrKeptAfterUncleanRegistration,
    ] {
        let scenario = isr::last_isr_member_that_loses_its_unsynced_tail_is_not_elected;
        assert_caught(bug, scenario, "only B is in the ELR");
    }
    assert_caught(
        Mutant::LossMarkNotSet,
        isr::second_crash_after_damage_does_not_claim_a_clean_shutdown,
        "only B is in the ELR",
    );
}

#[test]
fn elections_and_commits_of_decisions() {
    assert_caught(
        Mutant::ElectedOutsideIsrAndElr,
        log_divergence::stale_epoch_is_fenced_and_consumer_detects_an_unclean_election,
        LACKS_COMMITTED,
    );
    assert_caught(
        Mutant::ControllerRespondsBeforeCommit,
        nodes::controller_responds_only_when_its_decision_is_committed,
        "the request waits",
    );
    assert_caught(
        Mutant::MarkersBeforeDecision,
        coordinators::marker_never_outlives_its_decision,
        "no marker is written",
    );
}

#[test]
fn elections_compare_logs() {
    for scenario in [
        elections::damaged_last_write_of_the_leader_loses_nothing_in_any_start_order,
        elections::old_snapshot_loses_nothing_in_any_start_order,
    ] {
        assert_caught(
            Mutant::ElectionIgnoresLogs,
            scenario,
            "acks=all survives an election",
        );
    }
    assert_caught(
        Mutant::DivergentLogElected,
        elections::diverging_log_with_a_later_epoch_does_not_win,
        "the diverging log does not win",
    );
    assert_caught(
        Mutant::FirstElectionIgnoresVoters,
        elections::old_snapshot_loses_nothing_beside_a_voter_that_was_down,
        "cannot produce next to late-0",
    );
}

#[test]
fn live_leaders_lose_nothing() {
    for scenario in [
        pauses::woken_leader_acknowledges_nothing,
        pauses::leader_that_is_cut_off_stops_acknowledging_before_it_is_replaced,
    ] {
        assert_caught(
            Mutant::LeaseIgnored,
            scenario,
            "a deposed leader acknowledged it",
        );
    }
    for scenario in [
        handovers::shutdown_loses_nothing,
        handovers::preferred_election_loses_nothing,
        handovers::maintenance_loses_nothing,
        handovers::reassignment_loses_nothing,
    ] {
        assert_caught(
            Mutant::ResignsBeforeFollowersCatchUp,
            scenario,
            "a live leader lost it",
        );
    }
}

#[test]
fn moves_between_shards() {
    assert_caught(
        Mutant::MovedWithIsrProposal,
        shards::leader_does_not_move_while_its_isr_proposal_is_pending,
        "A waits for C",
    );
}

#[test]
fn restored_node() {
    assert_caught(
        Mutant::RestoredNodeKeepsRaftIdentity,
        damaged_nodes::node_restored_from_a_backup_votes_only_with_a_new_identity,
        "the restored node forms no quorum",
    );
}

#[test]
fn large_batches_are_durable_when_acknowledged() {
    for bug in [Mutant::BypassNotSynced, Mutant::BypassSkipsBacklog] {
        assert_caught(
            bug,
            wal_bypass::mixed_appends_survive_power_loss_of_all_nodes,
            "cannot read events-0",
        );
    }
    assert_caught(
        Mutant::RoundDurableBeforeSync,
        wal_bypass::followers_ahead_of_the_leaders_segment_commit_nothing,
        "A waits for its segment",
    );
}

#[test]
fn accepted_records_do_not_return() {
    for bug in [Mutant::ShareLeaseIgnored, Mutant::ShareLeaseNotAwaited] {
        assert_caught(
            bug,
            share_groups::deposed_leader_does_not_deliver_what_its_successor_accepted,
            "A is fenced",
        );
    }
    assert_caught(
        Mutant::ShareAckBeforeCommit,
        share_groups::accepted_records_stay_accepted_after_a_power_cut,
        "only the unfinished record returns",
    );
}
