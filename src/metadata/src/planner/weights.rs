//! Evens out the brokers by size, traffic, replicas and leaders together.
//!
//! Each replica has a [`Weight`], a vector of those four quantities, and a broker's weight is the
//! sum over its replicas. All are scaled so that the mean broker has 1 in each dimension.
//! [`even_out`] moves replicas and leaderships in greedy steps, heaviest partitions first.
//!
//! A step's margin is the amount by which the source broker, without the moved weight, still
//! exceeds the target, measured in the direction of that weight. A step is taken only if its margin
//! exceeds the tolerance. In one dimension, with a tolerance of 0.1:
//!
//! ```text
//!   source   target   replica   margin
//!   1.3      0.7      0.2       (1.3 - 0.2) - 0.7 = 0.4    moves
//!   1.1      0.9      0.2       (1.1 - 0.2) - 0.9 = 0.0    stays
//! ```
//!
//! Each step lowers the sum of the brokers' squared weights, so steps cannot form a cycle.
//! Reversing a step takes a change in load of twice the tolerance.

use std::array::from_fn;
use std::collections::BTreeMap;

use super::LoadGoal;
use super::placement::{PlacedPartition, Placement};

/// Size, traffic, replicas and leaders.
type Weight = [f64; 4];

/// The least unit of each dimension, so that a nearly empty or idle cluster is not balanced by
/// noise: 64 MiB, 1 MiB/s, and eight replicas or leaders.
const UNIT_MIN: Weight = [(64 << 20) as f64, (1 << 20) as f64, 8.0, 8.0];
/// The most passes over the partitions.
const PASSES_MAX: usize = 16;

fn dot(a: Weight, b: Weight) -> f64 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

fn plus(a: Weight, b: Weight) -> Weight {
    from_fn(|dimension| a[dimension] + b[dimension])
}

fn minus(a: Weight, b: Weight) -> Weight {
    from_fn(|dimension| a[dimension] - b[dimension])
}

/// Returns the weight of the replica at `position`, in multiples of `unit`.
fn weigh(partition: &PlacedPartition<'_>, position: usize, unit: Weight) -> Weight {
    let load = &partition.input.load;
    let traffic = load.replica_traffic(position, partition.replicas.len());
    let weight = [load.size_bytes, traffic, 1.0, f64::from(position == 0)];
    from_fn(|dimension| weight[dimension] / unit[dimension])
}

/// A move of a replica or a leadership.
#[derive(Clone, Copy)]
struct Step {
    from: i32,
    to: i32,
    weight: Weight,
}

/// The weights of the usable brokers.
struct BrokerWeights {
    goal: LoadGoal,
    /// The mean weight of a broker, but at least [`UNIT_MIN`].
    unit: Weight,
    /// Each broker's weight, in multiples of `unit`.
    by_broker: BTreeMap<i32, Weight>,
    /// The number of steps taken so far.
    steps: usize,
}

/// Changes some of the `movable` partitions, and returns the brokers that remain overloaded.
pub(super) fn even_out(
    placement: &mut Placement<'_>,
    mut movable: Vec<usize>,
    goal: LoadGoal,
) -> Vec<i32> {
    let mut weights = BrokerWeights::new(placement, goal);

    // Handle the heaviest partitions first.
    let magnitude = |partition: &usize| {
        let weight = weigh(&placement.partitions[*partition], 0, weights.unit);
        dot(weight, weight)
    };
    movable.sort_by(|a, b| magnitude(b).total_cmp(&magnitude(a)));

    weights.free_full_disks(placement, &movable);
    for _ in 0..PASSES_MAX {
        let steps_before = weights.steps;
        // Leaderships come first, because moving them copies no data.
        for find in [BrokerWeights::best_handover, BrokerWeights::best_move] {
            for &partition in &movable {
                if weights.steps < goal.steps_max
                    && let Some(step) = find(&weights, placement, partition)
                    && weights.margin(&step) > goal.tolerance
                {
                    weights.take(placement, partition, step);
                }
            }
        }
        if weights.steps == steps_before {
            break;
        }
    }

    let all = weights.by_broker.into_iter();
    let overloaded =
        all.filter(|(_, [size, traffic, ..])| size.max(*traffic) > 1.0 + 2.0 * goal.tolerance);
    overloaded.map(|(id, _)| id).collect()
}

impl BrokerWeights {
    fn new(placement: &Placement<'_>, goal: LoadGoal) -> Self {
        let mut by_broker = BTreeMap::from_iter(placement.usable.iter().map(|id| (*id, [0.0; 4])));
        for partition in &placement.partitions {
            for (position, id) in partition.replicas.iter().enumerate() {
                let weight = weigh(partition, position, [1.0; 4]);
                by_broker
                    .entry(*id)
                    .and_modify(|sum| *sum = plus(*sum, weight));
            }
        }

        // Scale each dimension by its mean, so that bytes and counts become comparable.
        let total = by_broker.values().copied().fold([0.0; 4], plus);
        let unit: Weight = from_fn(|dimension| {
            UNIT_MIN[dimension].max(total[dimension] / by_broker.len().max(1) as f64)
        });
        for weight in by_broker.values_mut() {
            *weight = from_fn(|dimension| weight[dimension] / unit[dimension]);
        }
        Self {
            goal,
            unit,
            by_broker,
            steps: 0,
        }
    }

    /// Returns the amount by which the source, without the step's weight, exceeds the target. A
    /// source that is not usable counts as empty, so its margin is negative.
    fn margin(&self, step: &Step) -> f64 {
        let weight_of = |id| self.by_broker.get(&id).copied().unwrap_or_default();
        let source_after = minus(weight_of(step.from), step.weight);
        let gap = minus(source_after, weight_of(step.to));
        // Project the gap onto the direction of the moved weight.
        dot(gap, step.weight) / dot(step.weight, step.weight).sqrt()
    }

    /// Returns the step with the largest margin.
    fn best(&self, steps: impl Iterator<Item = Step>) -> Option<Step> {
        let rated = steps.map(|step| (self.margin(&step), step));
        let best = rated.max_by(|(a, _), (b, _)| a.total_cmp(b));
        best.map(|(_, step)| step)
    }

    /// Returns the best *handover*: a move of a partition's preferred leadership to one of its
    /// followers.
    fn best_handover(&self, placement: &Placement<'_>, partition: usize) -> Option<Step> {
        let placed = &placement.partitions[partition];
        let (&from, followers) = placed.replicas.split_first()?;
        let weight = minus(weigh(placed, 0, self.unit), weigh(placed, 1, self.unit));
        let targets = followers.iter().copied();
        let targets = targets
            .filter(|to| self.by_broker.contains_key(to) && placement.may_lead(partition, *to));
        self.best(targets.map(|to| Step { from, to, weight }))
    }

    /// Returns the best move of any of a partition's replicas to another broker.
    fn best_move(&self, placement: &Placement<'_>, partition: usize) -> Option<Step> {
        let replicas = placement.partitions[partition].replicas.iter();
        let margin_min = self.goal.tolerance;
        self.best(
            replicas
                .filter_map(|from| self.best_move_from(placement, partition, *from, margin_min)),
        )
    }

    /// Returns the best allowed move of the replica on `from` whose margin exceeds `margin_min`.
    fn best_move_from(
        &self,
        placement: &Placement<'_>,
        partition: usize,
        from: i32,
        margin_min: f64,
    ) -> Option<Step> {
        let placed = &placement.partitions[partition];
        let position = placed.replicas.iter().position(|id| *id == from)?;

        // A throttled copy of a partition that is written too quickly would never catch up.
        let load = &placed.input.load;
        if load.size_bytes > 0.0 && load.in_bytes_per_s > self.goal.in_bytes_per_s_max {
            return None;
        }

        let weight = weigh(placed, position, self.unit);
        let steps = placement.usable.iter().map(|&to| Step { from, to, weight });
        // The margin is the cheapest check, and in a balanced cluster it rules out nearly every
        // step.
        self.best(steps.filter(|step| {
            self.margin(step) > margin_min
                && placement.may_move(partition, from, step.to)
                && (position > 0 || placement.may_lead(partition, step.to))
        }))
    }

    /// Moves replicas off each disk that is over its limit, until it no longer is. These moves are
    /// made whatever their margin.
    fn free_full_disks(&mut self, placement: &mut Placement<'_>, movable: &[usize]) {
        for (&from, broker) in placement.brokers {
            let mut excess_bytes = broker
                .disk
                .map_or(0.0, |disk| disk.used_bytes - disk.limit_bytes);
            for &partition in movable {
                if excess_bytes <= 0.0 || self.steps >= self.goal.steps_max {
                    break;
                }
                let size_bytes = placement.partitions[partition].input.load.size_bytes;
                if size_bytes > 0.0
                    && let Some(step) = self.best_move_from(placement, partition, from, f64::MIN)
                {
                    self.take(placement, partition, step);
                    excess_bytes -= size_bytes;
                }
            }
        }
    }

    /// Applies a step to the placement and to the brokers' weights.
    fn take(&mut self, placement: &mut Placement<'_>, partition: usize, step: Step) {
        let Step { from, to, weight } = step;
        let replicas = &mut placement.partitions[partition].replicas;
        if replicas.contains(&to) {
            // The target already has a replica, so this is a handover. The sort moves the target to
            // the front.
            replicas.sort_by_key(|id| *id != to);
        } else {
            placement.replace(partition, from, to);
        }

        if let Some(sum) = self.by_broker.get_mut(&from) {
            *sum = minus(*sum, weight);
        }
        if let Some(sum) = self.by_broker.get_mut(&to) {
            *sum = plus(*sum, weight);
        }
        self.steps += 1;
    }
}
