//! A cluster node drops a log and opens a new one for the same partition. A crash leaves the whole
//! old log, no log, or the new log, and never a mixture.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tailwater_shards::sim::Simulation;
use tailwater_shards::{ShardId, dir, sleep};
use tailwater_storage::{Durability, Log, LogConfig, StorageError, owner};

use crate::cluster_node::{CUTS, assert_verifies, node, run_node, write_corrupt_log};
use crate::corruption::large_wal;
use crate::harness::{DATA, below, small};
use crate::single_shard::{Started, append, fill, one, tp};

const LOGS: usize = 3;

/// The states in which recovery may find a log.
#[derive(Default)]
struct Model {
    /// The checksum of each batch, which has one record.
    batches: Vec<u32>,
    durable: usize,
    is_dropping: bool,
}

type Models = Rc<[RefCell<Model>; LOGS]>;

fn open(started: &Started, partition: i32) -> Result<Log, StorageError> {
    let config = LogConfig {
        segment_bytes: 20 << 10,
        retention_ms: -1,
        ..LogConfig::default()
    };
    started.storage.open_log(tp(partition), config, -1)
}

/// Checks the log against the model, and resets the model to it.
async fn check(log: &Log, model: &RefCell<Model>) {
    let read = log
        .read(0, log.log_end_offset().0, usize::MAX, usize::MAX)
        .await;
    let bytes = Bytes::from(read.unwrap().slices.concat());
    let found = tailwater_record::batches(&bytes).map(|batch| batch.unwrap().header.crc);
    let found: Vec<u32> = found.collect();
    let mut model = model.borrow_mut();
    let is_whole = found.len() >= model.durable && model.batches.starts_with(&found);
    assert!(
        is_whole || (model.is_dropping && found.is_empty()),
        "the log is neither the old one nor the new one"
    );
    *model = Model {
        durable: found.len(),
        batches: found,
        is_dropping: false,
    };
}

async fn work(started: &Started, model: &RefCell<Model>, partition: i32, steps: u32) {
    let mut log = open(started, partition).unwrap();
    check(&log, model).await;
    for _ in 0..steps {
        match below(16) {
            0 => {
                log.wait_durable(log.log_end_offset().0).await.unwrap();
                check(&log, model).await;
            }
            1 => {
                model.borrow_mut().is_dropping = true;
                started.storage.drop_log(tp(partition)).await;
                model.take();
                // Sometimes the partition stays away while WAL files are freed.
                sleep(Duration::from_millis(below(4) / 3 * below(100))).await;
                log = open(started, partition).unwrap();
                assert_eq!(log.log_end_offset().0, 0);
            }
            _ => {
                started.storage.wait_for_capacity().await;
                // The first log is so small that it is relocated within the WAL instead of being
                // flushed.
                let bytes = if partition == 0 { 20 } else { 6_000 };
                let batch = one(bytes, below(1 << 40) as i64);
                let header = tailwater_record::BatchHeader::parse(&batch).unwrap();
                model.borrow_mut().batches.push(header.crc);
                let appended = append(&log, batch, Durability::Durable).unwrap();
                if below(3) == 0 {
                    log.wait_durable(appended.end_offset()).await.unwrap();
                    model.borrow_mut().durable = appended.end_offset() as usize;
                }
            }
        }
        started.storage.check_invariants();
    }
}

fn run(sim: &mut Simulation, models: &Models, shards: u16, steps: u32) -> bool {
    let models = Rc::clone(models);
    let body = move |shard: ShardId, started: Started| {
        let models = Rc::clone(&models);
        Box::pin(async move {
            assert_eq!(started.report.corruption, []);
            assert!(shard.0 > 0 || !started.storage.has_loss_mark());
            let owned = (0..).zip(models.iter());
            let owned = owned.filter(|(partition, _)| owner(tp(*partition), shards) == shard);
            join_all(owned.map(|(partition, model)| work(&started, model, partition, steps))).await;
        }) as _
    };
    run_node(sim, &small(), shards, Rc::new(body))
}

/// Restarts repeatedly with different shard counts, each time with a crash at a random I/O
/// operation.
pub fn history(seed: u64) {
    let mut sim = Simulation::new(seed);
    let models = Models::default();
    for _ in 0..6 {
        let (nth, cut, shards) = sim.run(async {
            let nth = 1 + below([200, 2_000][below(2) as usize]);
            (nth, below(4) as usize, 1 + below(3) as u16)
        });
        let (moment, kind) = CUTS[cut];
        sim.cut_at_io(nth, moment, kind);
        run(&mut sim, &models, shards, 200);
    }
    run(&mut sim, &models, 1, 0);
    assert_verifies(&mut sim);
}

/// Set `REPLICA_SEEDS=N` to run more seeds.
#[test]
#[ignore = "long without optimization; .ci/full runs it"]
fn returning_replica_never_mixes_with_dropped_log() {
    let seeds = std::env::var("REPLICA_SEEDS").map_or(60, |seeds| seeds.parse().unwrap());
    (0..seeds).for_each(history);
}

#[test]
#[ignore = "long without optimization; .ci/full runs it"]
fn drop_and_return_survives_crash_at_every_io() {
    for (moment, kind) in CUTS {
        let is_cut = |nth: &u64| {
            let mut sim = Simulation::new(3);
            let models = Models::default();
            run(&mut sim, &models, 1, 12);
            sim.cut_at_io(*nth, moment, kind);
            let completed = run(&mut sim, &models, 2, 20);
            run(&mut sim, &models, 3, 0);
            assert_verifies(&mut sim);
            !completed
        };
        assert!((1..).take_while(is_cut).count() > 100);
    }
}

#[test]
fn corruption_of_dropped_log_does_not_affect_its_replacement() {
    for (moment, kind) in CUTS {
        let is_cut = |nth: &u64| {
            let mut sim = Simulation::new(*nth);
            write_corrupt_log(&mut sim);
            let end = Rc::new(RefCell::new(None));
            let durable = Rc::clone(&end);
            sim.cut_at_io(*nth, moment, kind);
            let completed = node(&mut sim, &large_wal(), move |started| {
                let durable = Rc::clone(&durable);
                async move {
                    assert_eq!(started.report.offline_partitions, [tp(1)]);
                    started.storage.drop_log(tp(1)).await;
                    durable.replace(Some(0));
                    fill(&started, &started.log(1), 1, 50).await;
                    durable.replace(Some(1));
                }
            });
            let end = *end.borrow();
            node(&mut sim, &large_wal(), move |started| async move {
                if let Some(end) = end {
                    assert_eq!(started.report.offline_partitions, []);
                    assert!((end..=1).contains(&started.log(1).log_end_offset().0));
                }
            });
            !completed
        };
        assert!((1..).take_while(is_cut).count() > 20);
    }
}

#[test]
fn concurrent_drops_share_checkpoint_and_remove_all_files() {
    let mut sim = Simulation::new(1);
    node(&mut sim, &large_wal(), |started| async move {
        for partition in 0..1_000 {
            append(&started.log(partition), one(10, 0), Durability::Durable).unwrap();
        }
        fill(&started, &started.log(0), 300, 20_000).await;
        let topic = Path::new(DATA).join(tp(0).topic.to_string());
        assert!(dir::exists(&topic).await.unwrap());
        let drops = join_all((0..1_000).map(|partition| started.storage.drop_log(tp(partition))));
        let reopen = async {
            sleep(Duration::from_micros(1)).await;
            assert!(matches!(open(&started, 0), Err(StorageError::Dropped)));
        };
        futures_util::future::join(drops, reopen).await;
        sleep(Duration::from_secs(5)).await;
        let entries = dir::list(Path::new(DATA)).await.unwrap();
        let names: Vec<_> = entries.iter().map(|entry| &entry.name[..]).collect();
        assert_eq!(names, ["checkpoint", "lock", "root", "wal"]);
    });
    // Each checkpoint takes at least one block.
    let checkpoint = sim.read_file(Path::new("/data/checkpoint/0000000001-00000.a"));
    assert!(checkpoint.unwrap().len() < 60 * 4096);
}
