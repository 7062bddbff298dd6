//! What the balancer remembers between its periodic rounds. Times are those of the controller's
//! clock.
//!
//! [`History::update`] runs at the start of each round. It notes how long each broker has been
//! down, smooths each partition's traffic, and tracks when each partition last moved and whether
//! its current move is catching up.
//!
//! A move is *optional* if it only improves rack placement or load, and does not replace a dead
//! broker. After any move, a partition has a *cooldown*, during which it gets no optional move.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Observation;
use crate::planner::PartitionLoad;
use crate::{BrokerIds, PartitionState};
use tailwater_group::TopicIdPartition;

/// The most times that a partition's cooldown doubles if it keeps moving. The default of 10 minutes
/// then reaches 21 hours.
const DOUBLINGS_MAX: u32 = 7;

/// The history of the brokers and partitions that exist.
#[derive(Debug, Default)]
pub(super) struct History {
    last_round: Option<Duration>,
    /// The brokers that have replicas and are not active, with the time at which that was first
    /// seen.
    pub(super) down_since: BTreeMap<i32, Duration>,
    /// The time since which nothing has prevented optional moves.
    pub(super) steady_since: Option<Duration>,
    pub(super) partitions: BTreeMap<TopicIdPartition, PartitionHistory>,
}

/// What the balancer remembers about one partition.
#[derive(Debug, Default)]
pub(super) struct PartitionHistory {
    /// The last known size, and the exponential moving average of the traffic.
    pub(super) load: PartitionLoad,
    /// The replicas in the last round. Empty if the partition is new to the balancer.
    replicas: BrokerIds,
    /// Whether the last round decided a change, which an operator may have reverted since.
    pub(super) has_change: bool,
    /// When the replicas last changed, whoever did that, and how often the cooldown has doubled.
    last_move: Option<(Duration, u32)>,
    /// The progress of the balancer's ongoing move, if there is one.
    pub(super) progress: Option<Progress>,
}

/// The closest that the new replicas of a move have come to their leader.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    /// The lowest total lag so far, in offsets.
    lowest_lag: i64,
    pub(super) reached_at: Duration,
}

/// The rates at which clients write and read one partition.
#[derive(Clone, Copy, Default)]
struct Traffic {
    in_bytes_per_s: f64,
    out_bytes_per_s: f64,
}

impl History {
    /// Adds a round's observation, and forgets the brokers and partitions that no longer appear in
    /// it.
    pub(super) fn update(&mut self, observation: &Observation) {
        let now = observation.now;
        let cooldown = observation.image.settings().balancer.cooldown;

        // The smoothing factor is the weight of the new measurement in the moving average. The
        // first round has nothing to average with.
        let smoothing = match self.last_round.replace(now).map(|last| now - last) {
            Some(elapsed) if elapsed < cooldown => elapsed.div_duration_f64(cooldown),
            _ => 1.0,
        };
        let traffic = total_traffic(observation);

        // Rebuild both maps, carrying over only the entries that are still needed.
        let mut partitions = std::mem::take(&mut self.partitions);
        let down_since = std::mem::take(&mut self.down_since);
        for topic in observation.image.topics() {
            for (index, state) in (0..).zip(&topic.states) {
                for broker in state
                    .replicas
                    .iter()
                    .filter(|id| !observation.is_active(**id))
                {
                    self.down_since
                        .insert(*broker, *down_since.get(broker).unwrap_or(&now));
                }

                let id = TopicIdPartition::new(topic.id, index);
                let mut partition = partitions.remove(&id).unwrap_or_default();
                let load = &mut partition.load;
                let current = traffic.get(&id).copied().unwrap_or_default();
                load.in_bytes_per_s += (current.in_bytes_per_s - load.in_bytes_per_s) * smoothing;
                load.out_bytes_per_s +=
                    (current.out_bytes_per_s - load.out_bytes_per_s) * smoothing;
                // A diskless partition's local log is a cache, which a move does not copy.
                if !topic.config.is_diskless
                    && let Some(replica) = observation.replica(state.leader, id)
                {
                    load.size_bytes = replica.size_bytes as f64;
                }

                partition.track_moves(state, now, cooldown);
                partition.track_progress(observation, id, state);
                self.partitions.insert(id, partition);
            }
        }
    }
}

/// Sums each partition's traffic over the brokers, so that a change of leader does not lower it.
fn total_traffic(observation: &Observation) -> BTreeMap<TopicIdPartition, Traffic> {
    let mut totals = BTreeMap::<_, Traffic>::new();
    for (topic, partitions) in observation
        .reports
        .values()
        .flat_map(|report| &report.traffic)
    {
        for (index, rates) in partitions {
            let total = totals
                .entry(TopicIdPartition::new(*topic, *index))
                .or_default();
            total.in_bytes_per_s += rates.written_bytes_per_s as f64;
            total.out_bytes_per_s += rates.read_bytes_per_s as f64;
        }
    }
    totals
}

impl PartitionHistory {
    /// Returns whether the partition has moved too recently for an optional move.
    pub(super) fn is_cooling_down(&self, now: Duration, cooldown: Duration) -> bool {
        self.last_move
            .is_some_and(|(at, doublings)| now - at < cooldown * (1 << doublings))
    }

    /// Starts a cooldown when a move has ended. The cooldown doubles if the partition has also
    /// moved not long before.
    fn track_moves(&mut self, state: &PartitionState, now: Duration, cooldown: Duration) {
        let before = std::mem::replace(&mut self.replicas, state.replicas.clone());
        let had_change = std::mem::take(&mut self.has_change);
        let has_moved = !before.is_empty() && before != state.replicas;

        // A decided change counts as a move even if the replicas are the same as before, because an
        // operator may have reverted it.
        if !had_change && !has_moved {
            return;
        }

        self.progress = None;
        if !state.is_reassigning() {
            // The previous move counts as recent for twice the longest cooldown.
            let recent = self
                .last_move
                .filter(|(at, _)| now - *at < cooldown * (2 << DOUBLINGS_MAX));
            let doublings = recent.map_or(0, |(_, doublings)| DOUBLINGS_MAX.min(doublings + 1));
            self.last_move = Some((now, doublings));
        }
    }

    /// Records the time whenever the replicas that the balancer adds come closer to the leader than
    /// ever before.
    fn track_progress(
        &mut self,
        observation: &Observation,
        id: TopicIdPartition,
        state: &PartitionState,
    ) {
        if !state.is_balancing {
            self.progress = None;
            return;
        }

        // A replica whose lag is unknown counts as infinitely far behind.
        let end = |broker| {
            observation
                .replica(broker, id)
                .map(|replica| replica.high_watermark)
        };
        let lag_of = |broker| Some(end(state.leader)?.saturating_sub(end(broker)?));
        let lags = state
            .adding_replicas
            .iter()
            .map(|broker| lag_of(*broker).unwrap_or(i64::MAX));
        let lag = lags.fold(0, i64::saturating_add);

        if self
            .progress
            .is_none_or(|progress| lag < progress.lowest_lag)
        {
            self.progress = Some(Progress {
                lowest_lag: lag,
                reached_at: observation.now,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cooldown_doubles_with_each_move_up_to_a_limit_and_resets_after_a_long_rest() {
        const COOLDOWN: Duration = Duration::from_secs(1);
        let mut history = PartitionHistory::default();
        let mut now = Duration::ZERO;
        let mut waits = Vec::new();
        for (broker, rest) in (1..).zip([0; 10].into_iter().chain([200])) {
            now += COOLDOWN * rest;
            let replicas = BrokerIds::from([broker]);
            let moved_at = now;
            history.track_moves(
                &PartitionState::new(replicas.clone(), replicas, 0),
                now,
                COOLDOWN,
            );
            while history.is_cooling_down(now, COOLDOWN) {
                now += COOLDOWN;
            }
            waits.push((now - moved_at).as_secs());
        }
        assert_eq!(waits, [0, 1, 2, 4, 8, 16, 32, 64, 128, 128, 1]);
    }
}
