//! The data directory of a cluster node: its mode, the conversion, the loss mark, and logs that are
//! unopened or have a high watermark.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{LocalBoxFuture, join_all};
use tailwater_shards::sim::{CutKind, CutMoment, IoKind, Matching, ProcessExit, Simulation};
use tailwater_shards::{ShardId, dir, sleep};
use tailwater_storage::{
    AbortedTransaction, CLUSTER_DIR_NAME, Compaction, Durability, Log, LogConfig, LogObserver,
    Storage, StorageConfig, is_standalone_directory, recover, recover_cluster_node,
    verify_directory,
};

use crate::corruption::{large_wal, wal};
use crate::harness::{DATA, batch, small};
use crate::single_shard::{Started, append, boot, both, fill, one, solo, tp};

pub const CUTS: [(CutMoment, CutKind); 4] = [
    (CutMoment::Submitted, CutKind::Kill),
    (CutMoment::Completed, CutKind::Kill),
    (CutMoment::Submitted, CutKind::PowerCut),
    (CutMoment::Completed, CutKind::PowerCut),
];

type Body = Rc<dyn Fn(ShardId, Started) -> LocalBoxFuture<'static, ()>>;

/// Runs a cluster node with `body` on every shard, and returns whether it ran to completion.
pub fn run_node(sim: &mut Simulation, config: &StorageConfig, shards: u16, body: Body) -> bool {
    let config = config.clone();
    let states = Rc::new(RefCell::new(BTreeMap::new()));
    let running = Rc::new(Cell::new(shards));
    let process = sim.boot(shards, move |shard| {
        let running = Rc::clone(&running);
        let config = config.clone();
        let states = Rc::clone(&states);
        let body = Rc::clone(&body);
        async move {
            if shard.0 == 0 {
                let recovered = recover_cluster_node(&config, 1, shards).await.unwrap();
                let report = recovered.report;
                let generation = recovered.generation.0;
                let all = recovered.shard_states.into_iter();
                let all = all.map(|state| (state, report.clone(), generation));
                states.borrow_mut().extend((0..).zip(all));
            }
            while !states.borrow().contains_key(&shard.0) {
                sleep(Duration::from_micros(200)).await;
            }
            let (state, report, generation) = states.borrow_mut().remove(&shard.0).unwrap();
            let started = Started {
                storage: Storage::start(state, &config).await.unwrap(),
                report,
                generation,
            };
            let finished =
                tailwater_shards::timeout(Duration::from_secs(600), body(shard, started));
            finished.await.expect("the test must not be stuck");
            // As in a broker, no shard exits while others accept appends: they may be waiting for a
            // key that it is storing.
            running.update(|count| count - 1);
            while config.encryption.is_some() && running.get() > 0 {
                sleep(Duration::from_millis(1)).await;
            }
        }
    });
    let exit = sim.run_until_ended(process);
    sim.cancel_cut();
    assert!(!matches!(exit, ProcessExit::Fatal(_)), "{exit:?}");
    matches!(exit, ProcessExit::Returned)
}

/// Runs a cluster node with one shard, and returns whether it ran to completion.
pub fn node<F: Future<Output = ()> + 'static>(
    sim: &mut Simulation,
    config: &StorageConfig,
    body: impl Fn(Started) -> F + 'static,
) -> bool {
    let body: Body = Rc::new(move |_, started| Box::pin(body(started)));
    run_node(sim, config, 1, body)
}

pub fn assert_verifies(sim: &mut Simulation) {
    sim.run_until_idle();
    assert_eq!(
        sim.run(async { verify_directory(&small()).await }).problems,
        []
    );
}

/// The observer of a replica.
#[derive(Default)]
struct Replica {
    high_watermark: Cell<i64>,
    log: RefCell<Option<Log>>,
    /// The readable and written offsets at each notification.
    seen: RefCell<Vec<(i64, i64)>>,
}

impl Replica {
    fn observing(log: &Log) -> Rc<Self> {
        let replica = Rc::new(Self::default());
        log.set_observer(replica.clone());
        replica
    }
}

impl LogObserver for Replica {
    fn moved(&self) {
        if let Some(log) = &*self.log.borrow() {
            let offsets = (log.readable_offset(), log.written_offset().0);
            self.seen.borrow_mut().push(offsets);
        }
    }

    fn producer_snapshot(&self) -> Bytes {
        Bytes::new()
    }

    fn last_batches(&self) -> Option<tailwater_storage::LastBatches> {
        None
    }

    fn stable_end(&self) -> i64 {
        i64::MAX
    }

    fn high_watermark(&self) -> Option<i64> {
        Some(self.high_watermark.get())
    }
}

#[test]
fn directory_of_other_mode_is_rejected_with_remedy() {
    let is_standalone =
        |sim: &mut Simulation| sim.run(async { is_standalone_directory(&small()).await.unwrap() });
    let mut sim = Simulation::new(1);
    assert!(!is_standalone(&mut sim));
    solo(&mut sim, &small(), |_| async {});
    assert!(is_standalone(&mut sim));
    let error = sim.run(async { recover_cluster_node(&small(), 1, 1).await.err().unwrap() });
    let remedy = "tailwater serve --convert-to-cluster --voters ID@HOST:PORT";
    assert!(error.to_string().contains(remedy), "{error}");

    let mut sim = Simulation::new(1);
    node(&mut sim, &small(), |_| async {});
    assert!(!is_standalone(&mut sim));
    let error = sim.run(async { recover(&small(), 1, 1, |_| Ok(both())).await.err().unwrap() });
    assert!(error.to_string().contains("pass --voters"), "{error}");
}

#[test]
fn conversion_survives_crash_at_every_io() {
    for (moment, kind) in CUTS {
        let is_cut = |nth: &u64| {
            let mut sim = Simulation::new(*nth);
            solo(&mut sim, &small(), |started| async move {
                started.storage.append_metadata(Bytes::from_static(b"x"));
                fill(&started, &started.log(0), 12, 3_000).await;
                fill(&started, &started.log(1), 2, 100).await;
                dir::create_all(&Path::new(DATA).join(CLUSTER_DIR_NAME))
                    .await
                    .unwrap();
                dir::sync(Path::new(DATA)).await.unwrap();
            });
            sim.cut_at_io(*nth, moment, kind);
            let was_cut = !convert(&mut sim);
            if sim.run(async { is_standalone_directory(&small()).await.unwrap() }) {
                assert!(was_cut && convert(&mut sim));
            }
            node(&mut sim, &small(), |started| async move {
                assert_eq!(started.storage.recovered_logs(), [tp(0)]);
                assert_eq!(started.log(0).log_end_offset().0, 12);
                assert!(!started.storage.has_loss_mark());
                let cluster = Path::new(DATA).join(CLUSTER_DIR_NAME);
                assert!(dir::exists(&cluster).await.unwrap());
            });
            assert_verifies(&mut sim);
            was_cut
        };
        assert!((1..).take_while(is_cut).count() > 30);
    }
}

/// Converts the directory, whose metadata no longer has partition 1. Returns whether the process
/// ran to completion.
fn convert(sim: &mut Simulation) -> bool {
    let mut topics = both();
    for topic in topics.values_mut() {
        topic.partitions = 1;
    }
    let (process, _) = boot(sim, &small(), topics, |started| async move {
        started.storage.convert_to_cluster_node().await.unwrap();
    });
    let exit = sim.run_until_ended(process);
    sim.cancel_cut();
    matches!(exit, ProcessExit::Returned)
}

#[test]
fn converted_process_frees_wal_without_metadata_snapshot() {
    let mut sim = Simulation::new(1);
    solo(&mut sim, &small(), |started| async move {
        started.storage.append_metadata(Bytes::from_static(b"x"));
        fill(&started, &started.log(0), 1, 100).await;
    });
    let process = sim.boot(1, |_| async {
        let config = small();
        let mut recovered = recover(&config, 1, 1, |_| Ok(both())).await.unwrap();
        let storage = Storage::start(recovered.shard_states.remove(0), &config);
        let started = Started {
            storage: storage.await.unwrap(),
            report: recovered.report,
            generation: recovered.generation.0,
        };
        started.storage.convert_to_cluster_node().await.unwrap();
        fill(&started, &started.log(0), 300, 10_000).await;
        sleep(Duration::from_secs(1)).await;
        assert!(!dir::exists(&wal(1, 1)).await.unwrap());
    });
    assert!(matches!(
        sim.run_until_ended(process),
        ProcessExit::Returned
    ));
}

/// Writes three partitions, and corrupts a record of partition 1.
pub fn write_corrupt_log(sim: &mut Simulation) {
    node(sim, &large_wal(), |started| async move {
        for partition in [0, 1, 2, 0, 1, 2] {
            fill(&started, &started.log(partition), 1, 100).await;
        }
        sleep(Duration::from_secs(1)).await;
    });
    sim.run_until_idle();
    let position = 4096 * 5 + 96 + 96 + 80;
    sim.faults().corrupt(&wal(1, 1), position, 0x20).unwrap();
}

/// Crashes a node at an I/O operation while it recovers from corruption and drops the corrupt log.
/// Returns whether the crash happened.
pub fn check_loss_mark_survives_crash(nth: u64, (moment, kind): (CutMoment, CutKind)) -> bool {
    let mut sim = Simulation::new(nth);
    write_corrupt_log(&mut sim);
    sim.cut_at_io(nth, moment, kind);
    let completed = node(&mut sim, &large_wal(), |started| async move {
        started.storage.drop_log(tp(1)).await;
        sleep(Duration::from_millis(200)).await;
    });
    node(&mut sim, &large_wal(), |started| async move {
        assert!(started.storage.has_loss_mark(), "the loss was forgotten");
    });
    !completed
}

#[test]
fn loss_mark_survives_crash_at_every_io() {
    for cut in CUTS {
        let is_cut = |nth: &u64| check_loss_mark_survives_crash(*nth, cut);
        assert!((1..).take_while(is_cut).count() > 30);
    }
}

#[test]
fn loss_that_no_log_reveals_sets_loss_mark() {
    let mut sim = Simulation::new(1);
    node(&mut sim, &large_wal(), |started| async move {
        for partition in 0..3 {
            fill(&started, &started.log(partition), 1, 100).await;
        }
        sleep(Duration::from_secs(1)).await;
    });
    let end_marker = Path::new("/data/wal/0000000001-00000.ends");
    sim.run(dir::remove_file(end_marker)).unwrap();
    sim.faults()
        .restore(&wal(1, 1), 2 * 4096, &[7; 4096])
        .unwrap();
    node(&mut sim, &large_wal(), |started| async move {
        assert_eq!(started.report.offline_partitions, []);
        assert_eq!(started.storage.recovered_logs(), [tp(0), tp(2)]);
        assert!(started.storage.has_loss_mark());
    });
}

#[test]
fn loss_mark_keeps_last_value_that_was_set() {
    let mut sim = Simulation::new(1);
    for (before, after) in [(false, true), (true, true), (true, false), (false, false)] {
        node(&mut sim, &small(), move |started| async move {
            let storage = &started.storage;
            assert_eq!(storage.has_loss_mark(), before);
            storage.shutdown().await;
            let results = join_all([!after, after].map(|mark| storage.set_loss_mark(mark))).await;
            assert!(results.iter().all(Result::is_ok));
            assert_eq!(storage.has_loss_mark(), after);
        });
        sim.power_cut();
    }
}

#[test]
fn fatal_corruption_tells_operator_to_start_empty() {
    let mut sim = Simulation::new(1);
    node(&mut sim, &small(), |_| async {});
    sim.faults()
        .corrupt(Path::new("/data/root"), 30, 1)
        .unwrap();
    let error = sim.run(async { recover_cluster_node(&small(), 1, 1).await.err().unwrap() });
    assert!(error.to_string().contains("with an empty one"), "{error}");
}

#[test]
fn unopened_log_keeps_its_records_and_releases_wal_files() {
    let mut sim = Simulation::new(1);
    let lazy = StorageConfig {
        segment_flush_bytes: 1 << 30,
        ..large_wal()
    };
    let config = || LogConfig {
        segment_bytes: 32 << 10,
        retention_ms: -1,
        ..LogConfig::default()
    };
    node(&mut sim, &lazy, move |started| async move {
        let log = started.log_with(0, config());
        // Batches of a producer, long expired by the default `retention.ms`, and more than the next
        // run's WAL holds.
        for sequence in 0..200 {
            append(&log, batch(5_000, 7, sequence, 1), Durability::Durable).unwrap();
        }
        log.wait_durable(log.log_end_offset().0).await.unwrap();
    });
    node(&mut sim, &small(), move |started| async move {
        sleep(Duration::from_secs(5)).await;
        assert!(!dir::exists(&wal(1, 1)).await.unwrap());
        fill(&started, &started.log(1), 300, 10_000).await;
    });
    node(&mut sim, &small(), move |started| async move {
        let log = started.log_with(0, config());
        assert_eq!(log.log_start(), 0);
        assert_eq!(log.recovered_producers().batches.len(), 200);
        let aborted = AbortedTransaction {
            producer_id: 7,
            first_offset: 0,
            last_offset: 1,
        };
        log.record_aborted(aborted);
        assert_eq!(log.aborted(0, 2).await.unwrap(), [aborted]);
    });
    assert_verifies(&mut sim);
}

pub fn check_retention_stops_at_high_watermark(seed: u64) {
    node(&mut Simulation::new(seed), &small(), |started| async move {
        let config = LogConfig {
            segment_bytes: 1,
            retention_ms: 0,
            ..LogConfig::default()
        };
        let log = started.log_with(0, config);
        let replica = Replica::observing(&log);
        fill(&started, &log, 10, 100).await;
        for high_watermark in [0, 4, 10] {
            replica.high_watermark.set(high_watermark);
            sleep(Duration::from_secs(1)).await;
            assert_eq!(log.log_start(), high_watermark);
        }
    });
}

#[test]
fn retention_stops_at_high_watermark() {
    check_retention_stops_at_high_watermark(1);
}

#[test]
fn compaction_stops_at_high_watermark() {
    node(&mut Simulation::new(1), &small(), |started| async move {
        let config = LogConfig {
            segment_bytes: 1,
            delete: false,
            compact: Some(Compaction {
                dirty_ratio_min: 0,
                ..Compaction::default()
            }),
            ..LogConfig::default()
        };
        let log = started.log_with(0, config);
        let replica = Replica::observing(&log);
        fill(&started, &log, 10, 100).await;
        for high_watermark in [0, 4, 9] {
            replica.high_watermark.set(high_watermark);
            sleep(Duration::from_secs(1)).await;
            assert_eq!(log.cleaned_end(), high_watermark);
        }
    });
}

#[test]
fn checkpoint_stores_high_watermark_and_truncation_lowers_it() {
    let mut sim = Simulation::new(1);
    node(&mut sim, &small(), |started| async move {
        let log = started.log(0);
        let replica = Replica::observing(&log);
        fill(&started, &log, 10, 100).await;
        for high_watermark in [5, 8] {
            replica.high_watermark.set(high_watermark);
            assert!(started.storage.checkpoint_now().await.unwrap());
        }
    });
    node(&mut sim, &small(), |_| sleep(Duration::from_secs(1)));
    node(&mut sim, &small(), |started| async move {
        let log = started.log(0);
        assert_eq!(log.recovered_high_watermark(), 8);
        log.truncate_to(3, drop).await.unwrap();
        fill(&started, &log, 10, 100).await;
    });
    sim.power_cut();
    node(&mut sim, &small(), |started| async move {
        assert_eq!(started.log(0).recovered_high_watermark(), 3);
    });
}

#[test]
fn followers_read_batch_while_its_write_stalls() {
    let mut sim = Simulation::new(1);
    let faults = Rc::new(sim.faults());
    node(&mut sim, &large_wal(), move |started| {
        let faults = Rc::clone(&faults);
        async move {
            let log = started.log(0);
            let replica = Replica::observing(&log);
            replica.log.replace(Some(log.clone()));
            sleep(Duration::from_secs(5)).await;
            assert_eq!(started.storage.wal_stall(), Duration::ZERO);
            let writes = Matching::kind(IoKind::Write).on(".wal");
            faults.slow(writes, 1, Duration::from_secs(1));
            append(&log, one(100, 0), Durability::Durable).unwrap();
            sleep(Duration::from_millis(500)).await;
            assert_eq!(*replica.seen.borrow(), [(1, 0)]);
            assert_eq!(
                log.try_read(0, 1, 1 << 20, usize::MAX)
                    .unwrap()
                    .unwrap()
                    .next,
                1
            );
            assert_eq!(log.read(0, 1, 1 << 20, usize::MAX).await.unwrap().next, 1);
            assert!(started.storage.wal_stall() > Duration::from_millis(400));
            log.wait_durable(1).await.unwrap();
            assert_eq!(started.storage.wal_stall(), Duration::ZERO);
            replica.log.take();
        }
    });
}
