//! A log moves to another shard, and one of the two shards then frees its WAL files while the other
//! is idle. The broker's tests cover crashes at each step of a move.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use tailwater_shards::mutant::{self, Mutant};
use tailwater_shards::sim::Simulation;
use tailwater_shards::{ShardId, sleep};
use tailwater_storage::MovedLog;

use crate::cluster_node::{node, run_node};
use crate::harness::small;
use crate::single_shard::{Started, fill, tp};

const SOURCE: ShardId = ShardId(0);
/// The number of records in the log that moves, which is that of partition 0.
const RECORDS: usize = 3;

/// Writes the log that moves, and releases it.
async fn release(started: &Started) -> MovedLog {
    let logs = [started.log(0)];
    fill(started, &logs[0], RECORDS, 100).await;
    logs[0].begin_move().unwrap();
    started.storage.complete_moving_logs(&logs).await.unwrap();
    started.storage.release_log(&logs[0])
}

/// Writes to another log until the shard has recycled its WAL and rewritten its checkpoint file.
async fn recycle_wal(started: &Started) {
    fill(started, &started.log(1), 2_000, 5_000).await;
}

async fn wait_until(holds: impl Fn() -> bool) {
    while !holds() {
        sleep(Duration::from_millis(1)).await;
    }
}

/// Cuts the power and restarts. Returns the end offset of the log that moved, if it is recovered.
fn recovered_end(sim: &mut Simulation) -> Option<i64> {
    sim.power_cut();
    let end = Rc::new(Cell::new(None));
    let found = Rc::clone(&end);
    node(sim, &small(), move |started| {
        let log = started.storage.find_log(tp(0));
        found.set(log.map(|log| log.log_end_offset().0));
        async {}
    });
    end.get()
}

/// Checks that `holds` is true, and that it is false with `bug`.
fn assert_detects(bug: Mutant, holds: impl Fn() -> bool) {
    assert!(holds());
    mutant::set(Some(bug));
    let holds_with_bug = holds();
    mutant::set(None);
    assert!(!holds_with_bug, "{bug:?} must be detected");
}

#[test]
fn released_log_survives_until_the_target_has_stored_it() {
    assert_detects(Mutant::ReleasedLogNotCheckpointed, || {
        let mut sim = Simulation::new(1);
        node(&mut sim, &small(), |started| async move {
            release(&started).await;
            recycle_wal(&started).await;
        });
        recovered_end(&mut sim) == Some(RECORDS as i64)
    });
}

/// The progress of a move, which the two shards of a test share.
#[derive(Default)]
struct Handoff {
    released: RefCell<Option<MovedLog>>,
    is_stored: Cell<bool>,
    is_forgotten: Cell<bool>,
}

/// Does one shard's part in a move, after which the target drops the log.
async fn move_and_drop(shard: ShardId, started: Started, handoff: Rc<Handoff>) {
    let storage = &started.storage;
    if shard == SOURCE {
        handoff.released.replace(Some(release(&started).await));
        wait_until(|| handoff.is_stored.get()).await;
        storage.forget_released_logs().await.unwrap();
        handoff.is_forgotten.set(true);
        return;
    }

    wait_until(|| handoff.released.borrow().is_some()).await;
    let logs = [storage.adopt_log(handoff.released.take().unwrap())];
    storage.store_adopted_logs(&logs).await.unwrap();
    storage.sync_wal().await.unwrap();
    handoff.is_stored.set(true);

    wait_until(|| handoff.is_forgotten.get()).await;
    storage.drop_log(tp(0)).await;
    recycle_wal(&started).await;
}

#[test]
fn log_that_the_target_has_dropped_does_not_return_from_the_source() {
    assert_detects(Mutant::MoveLeavesNoTombstone, || {
        let mut sim = Simulation::new(1);
        let handoff = Rc::new(Handoff::default());
        let body =
            move |shard, started| Box::pin(move_and_drop(shard, started, Rc::clone(&handoff))) as _;
        run_node(&mut sim, &small(), 2, Rc::new(body));
        recovered_end(&mut sim).is_none()
    });
}
