//! Clocks that are far off. The topics keep records for seven days, as the group coordinators keep
//! offsets, so a node that believed such a clock would lose them.

use std::time::Duration;

use super::Run;
use super::topics::{PLAIN, TRANSACTIONAL};

const HOUR_MS: i64 = 3_600_000;
const DAY_MS: i64 = 24 * HOUR_MS;

/// How far a clock may be ahead. It is never behind by the day after which producers expire,
/// because a node that has found no majority since its startup can only record its own time.
const SKEWS_MS: [i64; 4] = [8 * DAY_MS, 8 * DAY_MS, 3_650 * DAY_MS, -12 * HOUR_MS];

impl Run {
    /// Sets a clock far off, for about one retention check or until all faults are repaired. It is
    /// the same node's throughout a history, so that most clocks are right.
    pub(super) fn skew_clock(&mut self, node: i32) {
        let node = *self.skewed.get_or_insert(node);
        let skew_ms = self.rng.pick(&SKEWS_MS);
        self.cluster.set_clock_offset_ms(node, skew_ms);

        if self.rng.one_in(2) {
            let length = Duration::from_millis(self.rng.between(100, 1_500));
            self.wait(length, |_| false);
            self.correct_skewed_clock();
        }
    }

    /// Corrects the clock, and checks that its node has kept the records that nothing deletes.
    /// Consumers would miss them only if that node were to lead.
    pub(super) fn correct_skewed_clock(&mut self) {
        let Some(node) = self.skewed else { return };
        self.cluster.set_clock_offset_ms(node, 0);

        // A replica that is rebuilt from the bucket begins with a later log start offset.
        if self.features.is_tiered {
            return;
        }
        for (topic, partition) in [PLAIN, TRANSACTIONAL[0], TRANSACTIONAL[1]] {
            let replica = self.cluster.replica(node, topic, partition);
            if let Some(replica) = replica.filter(|replica| replica.log_start > 0) {
                self.cluster
                    .fail(&format!("nothing expires early: {replica}"));
            }
        }
    }
}
