//! Tests of the balancer's task, with connections that only use CPU time.

use std::cell::RefCell;

use tailwater_broker::Owner;
use tailwater_fair_share::Priority;
use tailwater_shards::sim::{Simulation, work_for};
use tailwater_shards::{spawn, yield_now};

use super::*;
use crate::memory::request_memory::RequestMemory;

const SHARDS: u16 = 4;
const REQUEST_CPU_TIME: Duration = Duration::from_millis(1);

/// The behaviour of one connection on shard 0.
#[derive(Clone, Copy, Default)]
struct Workload {
    /// The time between two requests.
    pause: Duration,
    /// The shard that owns the connection's partition.
    owner: Option<ShardId>,
    has_just_migrated: bool,
}

/// Serves requests until the connection is given a target, and returns the target.
async fn serve(control: &ConnectionControl, workload: Workload) -> ShardId {
    loop {
        if let Some(target) = control.load.take_target() {
            return target.shard;
        }

        control.timed(|| work_for(REQUEST_CPU_TIME));
        if let Some(owner) = workload.owner {
            control.load.record_partition_use(owner);
        }
        yield_now().await;
        sleep(workload.pause).await;
    }
}

/// Runs the workloads for five seconds, and returns the targets of the connections that migrated.
fn migrations(workloads: &[Workload]) -> Vec<ShardId> {
    let migrations = Rc::new(RefCell::new(Vec::new()));
    let recorded = Rc::clone(&migrations);
    let workloads = workloads.to_vec();
    let mut simulation = Simulation::new(1);
    simulation.boot(SHARDS, move |me| {
        let recorded = Rc::clone(&recorded);
        let workloads = workloads.clone();
        async move {
            let balancer = ConnectionBalancer {
                registry: Rc::default(),
                detector: Rc::default(),
                targets: MigrationTargets::new(SHARDS),
            };
            for workload in workloads.into_iter().filter(|_| me == ShardId(0)) {
                let registered = balancer.registry.register(None);
                let control = registered.control();
                let owner = Owner {
                    principal: "User:alice".into(),
                    priority: Priority::Normal,
                };
                RequestMemory::new(8 << 20).assign(&control.usage, owner);
                control.load.allow_migration(&balancer.detector);
                let migrated_at = workload.has_just_migrated.then(now);
                control.load.migrated_at.set(migrated_at);

                let recorded = Rc::clone(&recorded);
                let connection = async move {
                    let _registered = registered;
                    let target = serve(&control, workload).await;
                    recorded.borrow_mut().push(target);
                };
                spawn("connection", connection).detach();
            }
            balancer.run().await;
        }
    });
    simulation.run_for(Duration::from_secs(5));
    migrations.take()
}

#[test]
fn saturated_shard_keeps_one_of_its_hot_connections() {
    assert_eq!(migrations(&[Workload::default(); 4]).len(), 3);
    assert_eq!(migrations(&[Workload::default()]), []);
}

#[test]
fn shard_with_spare_time_keeps_its_connections() {
    let paced = Workload {
        pause: Duration::from_millis(5),
        ..Workload::default()
    };
    assert_eq!(migrations(&[paced; 4]), []);
}

#[test]
fn connection_migrates_to_the_owner_of_its_partitions() {
    let producer = Workload {
        owner: Some(ShardId(2)),
        ..Workload::default()
    };
    assert_eq!(migrations(&[producer; 2]), [ShardId(2)]);
}

#[test]
fn connection_stays_for_a_while_after_a_migration() {
    let arrived = Workload {
        has_just_migrated: true,
        ..Workload::default()
    };
    assert_eq!(migrations(&[arrived; 4]), []);
}

#[test]
fn balancer_of_an_idle_shard_has_no_timer() {
    let mut simulation = Simulation::new(1);
    simulation.boot(SHARDS, |_| {
        let balancer = ConnectionBalancer {
            registry: Rc::default(),
            detector: Rc::default(),
            targets: MigrationTargets::new(SHARDS),
        };
        balancer.run()
    });
    simulation.run_for(Duration::from_millis(1));
    let steps = simulation.trace_steps();
    simulation.run_for(Duration::from_secs(600));
    assert_eq!(simulation.trace_steps(), steps);
}

#[test]
fn target_takes_connections_from_one_shard_at_a_time() {
    let targets = MigrationTargets::new(SHARDS);
    let reservation = targets.try_reserve(ShardId(1)).unwrap();
    assert!(targets.try_reserve(ShardId(1)).is_none());
    assert!(targets.try_reserve(ShardId(2)).is_some());
    drop(reservation);
    assert!(targets.try_reserve(ShardId(1)).is_some());
}
