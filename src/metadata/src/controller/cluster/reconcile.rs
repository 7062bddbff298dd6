//! Keeps leaders, ISRs and diskless partitions away from brokers that cannot serve them.
//!
//! An election rule compares brokers, so a change to one broker can matter for the partitions of
//! any other. For example, a diskless partition must stay on a full disk while all disks are full,
//! and must leave when some other disk is freed. The controller therefore does not work out what an
//! event affects. [`Controller::reconcile`] compares the brokers' *conditions* with those of its
//! last pass, and if they differ applies the rules to every partition that has a problem.
//!
//! A broker is *impaired* if it is degraded, is in maintenance or cannot reach the bucket. While
//! one is, a pass also follows changes to the metadata, such as a new partition on that broker.
//! Otherwise a call that finds no change costs one step per broker, and none per partition.

use std::collections::BTreeSet;
use std::time::Duration;

use tailwater_mutant::{self as mutant, Mutant};

use super::Records;
use super::brokers::Health;
use crate::cluster_request::BucketAccess;
use crate::{Controller, NO_LEADER};

/// The shortest time between two passes that only a change to the metadata has caused.
const PASS_INTERVAL_MIN: Duration = Duration::from_millis(250);

/// Everything about an active broker that can make a partition leave it, or move to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Condition {
    id: i32,
    health: Health,
    bucket: Option<BucketAccess>,
}

impl Condition {
    fn is_impaired(self) -> bool {
        self.health != Health::Healthy || self.bucket == Some(BucketAccess::Failing)
    }
}

/// What the last pass saw. A new controller has seen no broker, so it always makes a pass.
#[derive(Clone, Debug, Default)]
pub(super) struct LastPass {
    conditions: Vec<Condition>,
    /// The metadata version after the pass, not counting journal marks.
    version: u64,
    time: Duration,
    /// The number of passes so far.
    #[cfg(test)]
    pub(super) count: u64,
}

impl Controller {
    /// Makes a pass over the partitions if anything that it depends on has changed.
    pub(super) fn reconcile(&mut self, records: &mut Records) {
        let Some(conditions) = self.conditions() else {
            return;
        };
        let now = self.control().sessions.now();
        let last = &self.control().last_pass;
        let impaired: BTreeSet<i32> = conditions
            .iter()
            .filter(|condition| condition.is_impaired())
            .map(|condition| condition.id)
            .collect();
        let may_have_new_problems = !impaired.is_empty()
            && self.state.image().version_without_marks() != last.version
            && now >= last.time + PASS_INTERVAL_MIN;
        if conditions == last.conditions && !may_have_new_problems {
            return;
        }

        // The mutant is a deliberate bug, which only the simulator's self-test enables.
        let mut suspects = impaired;
        if mutant::is_injected(Mutant::OnlyOwnPartitionsReconciled) {
            let unchanged = conditions
                .iter()
                .filter(|now| last.conditions.contains(now));
            for condition in unchanged {
                suspects.remove(&condition.id);
            }
        }

        // No edit is needed, because building a change applies the rules.
        self.change_partitions(
            |_, state| {
                state.leader == NO_LEADER || state.isr.iter().any(|id| suspects.contains(id))
            },
            |_| {},
            records,
        );

        let version = self.state.image().version_without_marks();
        let last = &mut self.control_mut().last_pass;
        last.conditions = conditions;
        last.version = version;
        last.time = now;
        #[cfg(test)]
        {
            last.count += 1;
        }
    }

    /// Returns the conditions of the active brokers, or `None` while a new controller has not heard
    /// from them all. A silent broker would look healthy, and attract partitions. It either sends a
    /// heartbeat or is fenced within one session timeout.
    fn conditions(&self) -> Option<Vec<Condition>> {
        let sessions = &self.control().sessions;
        let brokers = self.active_brokers();
        let condition = |(id, health)| {
            let bucket = sessions.reported(id)?.bucket;
            Some(Condition { id, health, bucket })
        };
        brokers.iter().map(condition).collect()
    }
}
