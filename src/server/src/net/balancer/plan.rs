//! Decides which connections a saturated shard hands to which other shards. The decision is a pure
//! function of the measured loads.
//!
//! A *load* is a fraction of one CPU, from 0 to 1. A connection's *preferred shard* is the shard
//! that owns most of the partitions that the connection uses.
//!
//! Three rules keep connections from moving back and forth:
//!
//! - Only a saturated shard hands connections away, and it fills no target to saturation.
//! - After each migration, the target has less load than the source had before it.
//! - The heaviest connection stays. It would load another shard just as much.

use tailwater_shards::ShardId;

/// The load from which a shard is saturated.
pub(super) const SATURATED_LOAD_MIN: f64 = 0.85;
/// The load up to which a shard is idle. A source hands connections away until it is down to this
/// load.
const IDLE_LOAD_MAX: f64 = 0.5;
/// The load up to which a target may be filled.
const TARGET_LOAD_MAX: f64 = 0.75;
/// The margin by which a target must stay below the source's earlier load.
const GAIN_MIN: f64 = 0.1;
/// The load below which a connection is not worth a migration.
const CONNECTION_LOAD_MIN: f64 = 0.0005;
/// The total load below which a plan is not worth its migrations.
const PLAN_LOAD_MIN: f64 = 0.02;
/// The most migrations in one plan.
const MIGRATIONS_MAX: usize = 32;

/// A shard and its load.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct ShardLoad {
    pub(super) shard: ShardId,
    pub(super) load: f64,
}

/// One connection of the source shard.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Candidate {
    /// The load that the connection causes on the source.
    pub(super) load: f64,
    /// `None` if no shard owns most of the partitions that the connection uses.
    pub(super) preferred_shard: Option<ShardId>,
    /// False if the connection has not authenticated, or has migrated recently.
    pub(super) may_migrate: bool,
}

/// The decision to migrate one connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Migration {
    /// The connection's index among the candidates.
    pub(super) candidate: usize,
    pub(super) target: ShardId,
}

/// Returns whether `source` is saturated while one of `targets` is idle.
pub(super) fn is_imbalanced(source: ShardLoad, targets: &[ShardLoad]) -> bool {
    source.load >= SATURATED_LOAD_MIN && targets.iter().any(|target| target.load <= IDLE_LOAD_MAX)
}

/// Plans the migrations of `candidates` from `source` to `targets`, which are other shards.
pub(super) fn plan(
    source: ShardLoad,
    targets: &[ShardLoad],
    candidates: &[Candidate],
) -> Vec<Migration> {
    if !is_imbalanced(source, targets) {
        return Vec::new();
    }

    // Take the heavy connections first, except the heaviest. Those that are on their preferred
    // shard come last, because their requests would have to cross shards after a migration.
    let mut order = Vec::from_iter(candidates.iter().enumerate());
    order.sort_by(|(_, left), (_, right)| right.load.total_cmp(&left.load));
    let mut order = Vec::from_iter(order.into_iter().skip(1));
    order.retain(|(_, candidate)| candidate.may_migrate && candidate.load >= CONNECTION_LOAD_MIN);
    order.sort_by_key(|(_, candidate)| candidate.preferred_shard == Some(source.shard));

    // Assign targets until the source is idle, and keep track of the predicted loads.
    let mut targets = targets.to_vec();
    let mut source_load = source.load;
    let mut migrations = Vec::new();
    for (index, candidate) in order {
        if source_load <= IDLE_LOAD_MAX || migrations.len() == MIGRATIONS_MAX {
            break;
        }
        let Some(target) = choose_target(&mut targets, candidate, source_load) else {
            continue;
        };

        target.load += candidate.load;
        source_load -= candidate.load;
        migrations.push(Migration {
            candidate: index,
            target: target.shard,
        });
    }

    if source.load - source_load < PLAN_LOAD_MIN {
        return Vec::new();
    }
    migrations
}

/// Returns the candidate's preferred shard if it has the capacity, and otherwise the least loaded
/// idle shard that has.
fn choose_target<'a>(
    targets: &'a mut [ShardLoad],
    candidate: &Candidate,
    source_load: f64,
) -> Option<&'a mut ShardLoad> {
    let load_max = TARGET_LOAD_MAX.min(source_load - GAIN_MIN);
    let is_preferred = |target: &ShardLoad| Some(target.shard) == candidate.preferred_shard;
    targets
        .iter_mut()
        .filter(|target| target.load + candidate.load <= load_max)
        .filter(|target| is_preferred(target) || target.load <= IDLE_LOAD_MAX)
        .min_by(|left, right| {
            let preferred_first = is_preferred(right).cmp(&is_preferred(left));
            preferred_first.then(left.load.total_cmp(&right.load))
        })
}

#[cfg(test)]
mod tests {
    use tailwater_shards::random_u64;
    use tailwater_shards::sim::Simulation;

    use super::*;

    fn connection(load: f64) -> Candidate {
        Candidate {
            load,
            preferred_shard: None,
            may_migrate: true,
        }
    }

    fn preferring(load: f64, preferred_shard: u16) -> Candidate {
        Candidate {
            preferred_shard: Some(ShardId(preferred_shard)),
            ..connection(load)
        }
    }

    /// Plans for shard `source`, given the loads of all shards.
    fn plan_for(source: usize, loads: &[f64], candidates: &[Candidate]) -> Vec<Migration> {
        let shards = (0..).zip(loads).map(|(shard, &load)| ShardLoad {
            shard: ShardId(shard),
            load,
        });
        let mut targets = Vec::from_iter(shards);
        let source = targets.remove(source);
        plan(source, &targets, candidates)
    }

    /// Plans for shard 0, and returns each migration's candidate and target.
    fn moves(loads: &[f64], candidates: &[Candidate]) -> Vec<(usize, u16)> {
        let migrations = plan_for(0, loads, candidates).into_iter();
        Vec::from_iter(migrations.map(|migration| (migration.candidate, migration.target.0)))
    }

    #[test]
    fn saturated_shard_hands_half_of_its_load_to_the_idlest_shards() {
        assert_eq!(moves(&[1.0, 0.0], &[connection(0.5); 2]), [(1, 1)]);
        assert_eq!(
            moves(&[1.0, 0.4, 0.0, 0.1], &[connection(0.25); 4]),
            [(1, 2), (2, 3)]
        );
    }

    #[test]
    fn nothing_migrates_without_a_saturated_and_an_idle_shard() {
        assert_eq!(moves(&[0.8, 0.0], &[connection(0.2); 4]), []);
        assert_eq!(moves(&[1.0, 0.6], &[connection(0.05); 20]), []);
    }

    #[test]
    fn lone_hot_connection_stays() {
        assert_eq!(moves(&[1.0, 0.0], &[connection(0.3)]), []);
        assert_eq!(
            moves(&[1.0, 0.0], &[connection(0.001), connection(0.6)]),
            []
        );
    }

    #[test]
    fn connection_that_would_fill_its_target_stays() {
        assert_eq!(moves(&[1.0, 0.4], &[connection(0.5); 2]), []);
    }

    #[test]
    fn connection_that_may_not_migrate_stays() {
        let mut candidates = [connection(0.3); 3];
        candidates[1].may_migrate = false;
        assert_eq!(moves(&[0.9, 0.0], &candidates), [(2, 1)]);
    }

    #[test]
    fn connection_migrates_to_its_preferred_shard_if_that_has_capacity() {
        let candidates = [connection(0.8), preferring(0.1, 2)];
        assert_eq!(moves(&[1.0, 0.0, 0.6], &candidates), [(1, 2)]);
        assert_eq!(moves(&[1.0, 0.0, 0.7], &candidates), [(1, 1)]);
    }

    #[test]
    fn connection_on_its_preferred_shard_migrates_last() {
        let candidates = [connection(0.4), preferring(0.3, 0), connection(0.2)];
        assert_eq!(moves(&[0.9, 0.5], &candidates), [(2, 1)]);
    }

    #[test]
    fn plan_is_limited() {
        let migrations = moves(&[1.0, 0.0], &[connection(0.001); 1000]);
        assert_eq!(migrations.len(), MIGRATIONS_MAX);
    }

    /// Applies one plan on every shard, and returns the number of migrations. `demands` has the
    /// load that each shard's connections would cause. They share the shard if that exceeds 1.
    fn rebalance(demands: &mut [Vec<f64>]) -> usize {
        let mut count = 0;
        for source in 0..demands.len() {
            let totals = Vec::from_iter(demands.iter().map(|shard| shard.iter().sum::<f64>()));
            let loads = Vec::from_iter(totals.iter().map(|total| total.min(1.0)));
            let measure = |demand: &f64| connection(demand / totals[source].max(1.0));
            let candidates = Vec::from_iter(demands[source].iter().map(measure));

            let mut migrations = plan_for(source, &loads, &candidates);
            migrations.sort_by_key(|migration| migration.candidate);
            for migration in migrations.iter().rev() {
                let demand = demands[source].remove(migration.candidate);
                demands[usize::from(migration.target.0)].push(demand);
            }
            count += migrations.len();
        }
        count
    }

    #[test]
    fn connections_that_saturate_a_shard_get_one_each() {
        let mut demands = vec![Vec::new(); 16];
        demands[0] = vec![10.0; 8];
        let migrations: usize = (0..20).map(|_| rebalance(&mut demands)).sum();
        assert!(demands.iter().all(|shard| shard.len() <= 1), "{demands:?}");
        assert_eq!(migrations, 7);
    }

    #[test]
    fn migrations_stop_under_steady_demand() {
        Simulation::new(1).run(async {
            let random = |bound: u64| random_u64() % bound;
            for _ in 0..500 {
                let mut demands = vec![Vec::new(); 2 + random(14) as usize];
                let demand_max = [20, 100, 500, 2000][random(4) as usize];
                for _ in 0..random(60) {
                    demands[random(2) as usize].push(random(demand_max) as f64 / 1000.0);
                }

                let is_stable = (0..30).any(|_| rebalance(&mut demands) == 0);
                assert!(is_stable, "{demands:?}");
            }
        });
    }
}
