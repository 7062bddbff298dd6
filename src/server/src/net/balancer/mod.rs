//! The connection balancer: a *shard* (server thread) that is saturated hands some of its client
//! connections to idle shards.
//!
//! Every shard runs its own [`ConnectionBalancer`], which sleeps until the shard is saturated:
//!
//! ```text
//!   saturated --> measure the shards --> sample the connections --> plan --> set their targets
//! ```
//!
//! The balancer only gives a connection its *target* shard. The connection stops before its next
//! request (`connection`), and `shard::migration` moves its state.
//!
//! The source sends all earlier responses before it hands a connection over, so a connection never
//! has requests in flight on two shards, and its produces keep their order. A fetch session stays
//! on the shard that its ID names. Connections to the cluster listener and to the shards' own ports
//! never move, because their peers have chosen the shard.

mod load;
mod plan;

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tailwater_shards::{ShardId, metrics, now, random_u64, shard, shard_count, sleep};

pub(crate) use load::{ConnectionLoad, SaturationDetector};
use plan::{Candidate, Migration, ShardLoad, is_imbalanced, plan};

use super::connection::ConnectionControl;
use super::connection_registry::ConnectionRegistry;

/// The time over which the balancer measures loads.
const MEASURING_TIME: Duration = Duration::from_millis(250);
/// The time within which a connection must begin its migration. Its target takes connections from
/// no other shard meanwhile, so that the next measurement includes their load.
const SETTLING_TIME: Duration = Duration::from_secs(1);
/// The pause after a sample that led to no migration.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The time for which a connection stays on a shard to which it has migrated.
const MIGRATION_COOLDOWN: Duration = Duration::from_secs(10);

/// The table of the shards that are receiving connections. All shards share it, so that several
/// saturated shards do not overload the same idle shard.
#[derive(Debug, Clone)]
pub(crate) struct MigrationTargets {
    is_reserved: Arc<[AtomicBool]>,
}

/// One shard's exclusive lease on a target for its connections, released on drop. A migrating
/// connection holds it until the target has request memory for the connection's next request. That
/// limits the requests that wait outside the target's memory budget to those of one plan.
#[derive(Debug)]
pub(crate) struct TargetReservation {
    targets: MigrationTargets,
    pub(crate) shard: ShardId,
}

impl MigrationTargets {
    pub(crate) fn new(shards: u16) -> Self {
        Self {
            is_reserved: (0..shards).map(|_| AtomicBool::new(false)).collect(),
        }
    }

    /// Reserves `shard`, unless it is reserved already.
    pub(crate) fn try_reserve(&self, shard: ShardId) -> Option<Arc<TargetReservation>> {
        if self.flag(shard).swap(true, Ordering::Relaxed) {
            return None;
        }
        Some(Arc::new(TargetReservation {
            targets: self.clone(),
            shard,
        }))
    }

    fn is_reserved(&self, shard: ShardId) -> bool {
        self.flag(shard).load(Ordering::Relaxed)
    }

    fn flag(&self, shard: ShardId) -> &AtomicBool {
        let flag = self.is_reserved.get(usize::from(shard.0));
        flag.expect("the shard exists")
    }
}

impl Drop for TargetReservation {
    fn drop(&mut self) {
        let flag = self.targets.flag(self.shard);
        flag.store(false, Ordering::Relaxed);
    }
}

/// The loads of all shards over one period.
struct ShardLoads {
    period: Duration,
    own: ShardLoad,
    /// The other shards, without those that are reserved.
    targets: Vec<ShardLoad>,
}

/// The task that chooses which of a shard's connections migrate.
pub(crate) struct ConnectionBalancer {
    pub(crate) registry: Rc<ConnectionRegistry>,
    pub(crate) detector: Rc<SaturationDetector>,
    pub(crate) targets: MigrationTargets,
}

impl ConnectionBalancer {
    /// Migrates connections whenever this shard is saturated and another is idle. Never returns.
    pub(crate) async fn run(self) {
        loop {
            self.detector.saturated.notified().await;
            if self.registry.len() < 2 {
                continue;
            }

            // Sampling slows the connections a little, so first check that a plan is possible.
            let loads = self.measure_shards().await;
            if is_imbalanced(loads.own, &loads.targets) {
                self.rebalance().await;
            }
        }
    }

    /// Migrates all connections to a random shard at every `interval`, for tests. Never returns.
    pub(crate) async fn run_randomly(self, interval: Duration) {
        loop {
            let others = u64::from(shard_count() - 1);
            let distance = 1 + (random_u64() % others) as u16;
            let target = ShardId((shard().0 + distance) % shard_count());

            // Only authenticated connections have an owner, and only they may migrate.
            let mut connections = self.connections();
            connections.retain(|control| control.usage.owner().is_some());
            let migrations =
                (0..connections.len()).map(|candidate| Migration { candidate, target });
            let migrations = Vec::from_iter(migrations);
            self.assign_targets(&connections, &migrations, interval)
                .await;
        }
    }

    /// Samples the connections, and migrates those that the plan chooses.
    async fn rebalance(&self) {
        let connections = self.connections();
        for control in &connections {
            control.load.begin_sample();
        }
        let loads = self.measure_shards().await;

        let candidates = connections
            .iter()
            .map(|control| end_sample(control, loads.period));
        let candidates = Vec::from_iter(candidates);
        let migrations = plan(loads.own, &loads.targets, &candidates);
        if migrations.is_empty() {
            drop(connections);
            sleep(RETRY_INTERVAL).await;
            return;
        }

        tracing::debug!(
            load = loads.own.load,
            connections = migrations.len(),
            "shard is saturated; migrating connections"
        );
        self.assign_targets(&connections, &migrations, SETTLING_TIME)
            .await;
    }

    /// Gives connections their targets, and withdraws the targets that are unused after `within`.
    async fn assign_targets(
        &self,
        connections: &[Rc<ConnectionControl>],
        migrations: &[Migration],
        within: Duration,
    ) {
        // Another shard may have reserved a target since the measurement.
        let mut reservations = BTreeMap::new();
        for migration in migrations {
            let reservation = reservations
                .entry(migration.target)
                .or_insert_with(|| self.targets.try_reserve(migration.target));
            if let Some(reservation) = reservation
                && let Some(control) = connections.get(migration.candidate)
            {
                control.load.set_target(Arc::clone(reservation));
            }
        }

        sleep(within).await;
        for control in connections {
            control.load.take_target();
        }
    }

    /// Returns the connections whose listeners allow migrations.
    fn connections(&self) -> Vec<Rc<ConnectionControl>> {
        let mut connections = Vec::new();
        self.registry.each(|control| {
            if control.load.allows_migration() {
                connections.push(Rc::clone(control));
            }
        });
        connections
    }

    /// Measures the load of all shards over [`MEASURING_TIME`].
    async fn measure_shards(&self) -> ShardLoads {
        let busy_time = metrics().busy_time;
        let shards = (0..shard_count()).map(ShardId);
        let before = Vec::from_iter(shards.clone().map(|shard| busy_time.of_shard(shard)));
        let began = now();
        sleep(MEASURING_TIME).await;
        let period = began.elapsed();

        let loads = shards.zip(before).map(|(shard, before)| {
            let worked = busy_time.of_shard(shard).saturating_sub(before);
            let load = worked.div_duration_f64(period);
            ShardLoad { shard, load }
        });

        // Every other shard is a possible target, unless it is reserved.
        let mut targets = Vec::from_iter(loads);
        let own = targets.remove(usize::from(shard().0));
        targets.retain(|target| !self.targets.is_reserved(target.shard));

        ShardLoads {
            period,
            own,
            targets,
        }
    }
}

/// Ends a connection's sample, which took `period`, and describes the connection for the plan.
fn end_sample(control: &ConnectionControl, period: Duration) -> Candidate {
    let sample = control.load.end_sample().unwrap_or_default();
    let is_authenticated = control.usage.owner().is_some();
    let migrated_at = control.load.migrated_at.get();
    Candidate {
        load: sample.cpu_time.div_duration_f64(period),
        preferred_shard: sample.preferred_shard(),
        may_migrate: is_authenticated
            && migrated_at.is_none_or(|at| at.elapsed() >= MIGRATION_COOLDOWN),
    }
}

#[cfg(test)]
mod tests;
