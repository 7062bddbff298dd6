//! Tests of the ISR state machine.

use super::follower_progress::{
    GRACE_PERIOD, JITTER_MAX, JITTER_REPEATS_MAX, READMISSION_DELAY, READMISSION_DELAY_MIN,
    REJECTION_BACKOFF,
};
use super::*;

const MS: Duration = Duration::from_millis(1);
const STALL_MAX: Duration = Duration::from_millis(100);
const TIMEOUTS: IsrTimeouts = IsrTimeouts {
    lag_max: Duration::from_secs(30),
    stall_max: Some(STALL_MAX),
};

/// Broker 1 as the leader, with its clock and its log.
struct Leader {
    isr: Isr,
    state: PartitionState,
    now: Duration,
    log_end: i64,
    high_watermark: i64,
    fenced: Option<i32>,
    has_controller: bool,
}

impl Leader {
    fn new(replicas: i32, isr: &[i32], min_isr: usize) -> Self {
        let state = PartitionState::new((1..=replicas).collect(), isr.into(), 0);
        let mut leader = Self {
            isr: Isr::new(&state, min_isr, 0, Duration::ZERO),
            state,
            now: Duration::ZERO,
            log_end: 0,
            high_watermark: 0,
            fenced: None,
            has_controller: true,
        };
        leader.update();
        leader
    }

    /// Creates a leader past its grace period, whose followers are all in sync.
    fn settled(replicas: i32, min_isr: usize) -> Self {
        let all: Vec<_> = (1..=replicas).collect();
        let mut leader = Self::new(replicas, &all, min_isr);
        leader.append(&all[1..]);
        leader.wait(GRACE_PERIOD);
        leader
    }

    fn update(&mut self) {
        self.high_watermark = self.isr.update(IsrInputs {
            now: self.now,
            timeouts: TIMEOUTS,
            local_end: self.log_end,
            written_end: self.log_end,
            high_watermark: self.high_watermark,
            has_controller: self.has_controller,
            active_epoch: &|id| (self.fenced != Some(id)).then_some(1),
        });
    }

    fn fetch(&mut self, broker_id: i32, offset: i64) {
        self.isr.record_fetch(FollowerFetch {
            broker_id,
            broker_epoch: 1,
            offset,
            log_start: 0,
        });
        self.update();
    }

    /// Appends a record, which `followers` then replicate.
    fn append(&mut self, followers: &[i32]) {
        self.log_end += 1;
        self.update();
        for id in followers {
            self.fetch(*id, self.log_end);
        }
    }

    /// Advances the clock, and runs the checks that the state machine asks for.
    fn wait(&mut self, duration: Duration) {
        let end = self.now + duration;
        while let Some(at) = self.deadline().filter(|at| *at <= end) {
            self.now = self.now.max(at);
            self.isr.remove_laggards(self.now, TIMEOUTS);
            self.update();
        }
        self.now = end;
    }

    fn deadline(&self) -> Option<Duration> {
        self.isr.next_deadline(self.now, TIMEOUTS)
    }

    fn proposed(&self) -> Vec<i32> {
        let members = self.isr.proposal().into_iter().flatten();
        members.map(|member| member.id).collect()
    }

    fn commit(&mut self, isr: &[i32]) -> IsrChanges {
        self.state.isr = isr.into();
        let changes = self.isr.commit(&self.state, self.now);
        self.update();
        changes
    }

    /// Stalls follower 3 until it is removed, and lets it catch up.
    fn remove_third_fast(&mut self) {
        self.append(&[2]);
        self.wait(GRACE_PERIOD + JITTER_MAX);
        assert_eq!(self.commit(&[1, 2]).removed_fast, 1);
        self.fetch(3, self.log_end);
    }

    fn assert_proposes_after(&mut self, delay: Duration, isr: &[i32]) {
        self.wait(delay.saturating_sub(MS));
        assert!(self.proposed().is_empty());
        self.wait(MS);
        assert_eq!(self.proposed(), isr);
    }
}

#[test]
fn delayed_fetch_of_a_member_does_not_hold_back_the_high_watermark() {
    let mut leader = Leader::settled(3, 2);
    leader.append(&[2]);
    leader.fetch(2, leader.log_end - 1);
    leader.fetch(3, leader.log_end);
    assert_eq!(leader.high_watermark, leader.log_end);
}

#[test]
fn idle_partition_needs_no_checks() {
    assert_eq!(Leader::settled(3, 2).deadline(), None);
}

#[test]
fn follower_that_never_fetches_is_removed_from_an_empty_partition() {
    let mut leader = Leader::new(3, &[1, 2, 3], 2);
    leader.fetch(2, 0);
    leader.assert_proposes_after(TIMEOUTS.lag_max, &[1, 2]);
    assert_eq!(leader.commit(&[1, 2]).removed, 1);
}

#[test]
fn follower_that_is_always_slightly_behind_stays() {
    let mut leader = Leader::settled(3, 2);
    for _ in 0..2000 {
        leader.append(&[2]);
        leader.fetch(3, leader.log_end - 1);
        leader.wait(STALL_MAX / 2);
    }
    assert!(leader.proposed().is_empty());
}

#[test]
fn fast_removal_waits_for_the_grace_period() {
    let mut leader = Leader::new(3, &[1, 2, 3], 2);
    leader.append(&[2]);
    leader.assert_proposes_after(GRACE_PERIOD, &[1, 2]);
}

#[test]
fn fast_removal_counts_from_when_the_others_are_done() {
    let mut leader = Leader::settled(3, 2);
    leader.append(&[]);
    leader.wait(10 * STALL_MAX);
    leader.fetch(2, leader.log_end);
    leader.assert_proposes_after(STALL_MAX, &[1, 2]);
}

#[test]
fn fast_removal_keeps_min_isr_and_a_majority() {
    for (replicas, min_isr) in [(2, 1), (3, 3)] {
        let mut leader = Leader::settled(replicas, min_isr);
        let others: Vec<_> = (1..replicas).collect();
        leader.append(&others[1..]);
        leader.assert_proposes_after(TIMEOUTS.lag_max, &others);
    }
}

#[test]
fn separate_stalls_are_jitter_whichever_follower_is_usually_faster() {
    for order in [[2, 3], [3, 2]] {
        let mut leader = Leader::settled(3, 2);
        for _ in 0..3 * JITTER_REPEATS_MAX {
            leader.append(&[2]);
            leader.now += 250 * MS;
            leader.fetch(3, leader.log_end);
            leader.append(&order);
        }
        leader.append(&[2]);
        leader.assert_proposes_after(500 * MS, &[1, 2]);
    }
}

#[test]
fn jitter_raises_the_stall_limit_for_a_while() {
    for (stall, quiet, limit) in [
        (250 * MS, 6000 * MS, 500 * MS),
        (900 * MS, 6000 * MS, JITTER_MAX),
        (250 * MS, 60_000 * MS, STALL_MAX),
    ] {
        let mut leader = Leader::settled(3, 2);
        leader.append(&[2]);
        leader.wait(stall);
        assert_eq!(leader.commit(&[1, 2]).removed_fast, 1);
        leader.fetch(3, leader.log_end);
        leader.assert_proposes_after(READMISSION_DELAY_MIN, &[1, 2, 3]);
        leader.commit(&[1, 2, 3]);
        leader.wait(quiet);
        leader.append(&[2]);
        leader.assert_proposes_after(limit, &[1, 2]);
    }
}

#[test]
fn readmission_delay_doubles_and_restarts_while_a_follower_is_slow() {
    let mut leader = Leader::settled(3, 2);
    leader.remove_third_fast();
    leader.wait(READMISSION_DELAY / 2);
    for _ in 0..=JITTER_REPEATS_MAX {
        leader.append(&[2]);
        leader.wait(STALL_MAX);
        leader.fetch(3, leader.log_end);
    }
    leader.assert_proposes_after(READMISSION_DELAY, &[1, 2, 3]);
    assert_eq!(leader.commit(&[1, 2, 3]).added, 1);
    leader.remove_third_fast();
    leader.assert_proposes_after(2 * READMISSION_DELAY, &[1, 2, 3]);
}

#[test]
fn readmission_delay_ends_with_fencing_or_below_min_isr() {
    let mut leader = Leader::settled(3, 2);
    leader.remove_third_fast();
    for fenced in [Some(3), None] {
        leader.fenced = fenced;
        leader.update();
    }
    assert_eq!(leader.proposed(), [1, 2, 3]);

    let mut leader = Leader::settled(3, 2);
    leader.remove_third_fast();
    leader.fenced = Some(2);
    leader.commit(&[1]);
    assert_eq!(leader.proposed(), [1, 3]);
}

#[test]
fn high_watermark_waits_briefly_for_a_follower_that_is_about_to_join() {
    let close_behind = || {
        let mut leader = Leader::new(3, &[1, 2], 2);
        leader.append(&[2]);
        leader.append(&[2]);
        leader.fetch(3, 1);
        leader.append(&[2]);
        assert_eq!(leader.high_watermark, 2);
        leader
    };
    let mut leader = close_behind();
    leader.fetch(3, 2);
    assert_eq!(leader.proposed(), [1, 2, 3]);

    let mut leader = close_behind();
    leader.wait(JOIN_WAIT_MAX);
    assert_eq!(leader.high_watermark, 3);
}

#[test]
fn rejected_follower_is_proposed_again_with_back_off() {
    let mut leader = Leader::new(3, &[1, 2], 2);
    leader.append(&[2, 3]);
    for factor in [1, 2, 4] {
        leader.commit(&[1, 2]);
        leader.assert_proposes_after(factor * REJECTION_BACKOFF, &[1, 2, 3]);
    }
}

#[test]
fn nobody_is_proposed_without_a_controller() {
    let mut leader = Leader::new(3, &[1, 2], 2);
    leader.has_controller = false;
    leader.append(&[2, 3]);
    assert!(leader.proposed().is_empty());
    leader.has_controller = true;
    leader.update();
    assert_eq!(leader.proposed(), [1, 2, 3]);
}
