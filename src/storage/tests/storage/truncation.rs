//! Follower appends and truncation. Truncated records never reappear, records below the truncation
//! point are never lost, no read mixes data from before and after a truncation, and a repeated or
//! interrupted truncation has the same result.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use tailwater_record::{BatchBuilder, BatchHeader, NewRecord, batches};
use tailwater_shards::sim::{ProcessExit, Simulation};
use tailwater_shards::{random_u64, sleep, spawn};
use tailwater_storage::{
    AbortedTransaction, Compaction, Durability, EpochEnd, Log, LogConfig, ReadError, StorageError,
    verify_directory,
};

use crate::cluster_node::{CUTS, node};
use crate::harness::small;
use crate::single_shard::{Started, boot, both, logged, solo, tp};

/// Number of logs in a history. The last is compacted, but loses nothing because no record has a
/// key.
const LOGS: i32 = 3;

/// The contents of a log.
#[derive(Clone, Default, PartialEq)]
struct Content {
    start: i64,
    end: i64,
    batches: Vec<(BatchHeader, Bytes)>,
}

impl Content {
    fn empty_at(offset: i64) -> Self {
        Self {
            start: offset,
            end: offset,
            batches: Vec::new(),
        }
    }

    fn below(&self, offset: i64) -> Self {
        if offset <= self.start {
            return Self::empty_at(offset);
        }
        let mut batches = self.batches.clone();
        batches.retain(|(header, _)| header.next_offset() <= offset);
        let end = batches
            .last()
            .map_or(self.start, |(header, _)| header.next_offset());
        Self {
            start: self.start,
            end,
            batches,
        }
    }
}

/// The states in which recovery may find a log.
#[derive(Default)]
struct Model {
    appended: Content,
    durable: i64,
    /// The expected result of a truncation that is in progress.
    torn: Option<Content>,
    epoch: i32,
}

type Models = Rc<[RefCell<Model>; LOGS as usize]>;

fn below(bound: i64) -> i64 {
    (random_u64() % bound as u64) as i64
}

fn batch(offset: i64, epoch: i32, records: i64, bytes: usize) -> (BatchHeader, Bytes) {
    let value = crate::harness::repeat_to_length(random_u64().to_le_bytes(), bytes);
    let mut builder = BatchBuilder::new().base_offset(offset).leader_epoch(epoch);
    for _ in 0..records {
        builder.push(NewRecord {
            timestamp: offset,
            key: None,
            value: Some(&value),
            headers: &[],
        });
    }
    let batch = builder.build();
    (BatchHeader::parse(&batch).unwrap(), batch)
}

fn open(started: &Started, partition: i32) -> Log {
    let compact = (partition == LOGS - 1).then(|| Compaction {
        dirty_ratio_min: 0,
        ..Compaction::default()
    });
    let config = LogConfig {
        segment_bytes: 40 << 10,
        retention_ms: -1,
        compact,
        ..LogConfig::default()
    };
    started.storage.open_log(tp(partition), config, -1).unwrap()
}

async fn content(log: &Log) -> Result<Content, ReadError> {
    let start = log.log_start();
    let end = log.durable_offset().0;
    let bytes = Bytes::from(
        log.read(start, end, usize::MAX, usize::MAX)
            .await?
            .slices
            .concat(),
    );
    let found = batches(&bytes).map(Result::unwrap);
    let batches = found
        .map(|batch| (batch.header, bytes.slice(batch.range)))
        .collect();
    Ok(Content {
        start,
        end,
        batches,
    })
}

/// Checks the recovered log against the model, and resets the model to it.
async fn check_start(log: &Log, model: &RefCell<Model>) {
    let found = content(log).await.unwrap();
    let mut model = model.borrow_mut();
    let is_old = found.end >= model.durable && found == model.appended.below(found.end);
    let is_new = model.torn.take().is_some_and(|new| new == found);
    assert!(
        is_old || is_new,
        "{}..{} is neither the old log nor the new one",
        found.start,
        found.end
    );
    assert_eq!(
        log.last_epoch(),
        found
            .batches
            .last()
            .map(|(header, _)| header.partition_leader_epoch)
    );
    model.durable = found.end;
    model.appended = found;
}

/// Reads concurrently with the workload, and checks that no result mixes data from before and after
/// a truncation.
async fn keep_reading(log: Log, models: Models, index: usize) {
    loop {
        sleep(Duration::from_micros(below(8_000) as u64)).await;
        let (old, new) = {
            let model = models[index].borrow();
            (model.appended.clone(), model.torn.clone())
        };
        match content(&log).await {
            Ok(found) => assert!(
                found == old.below(found.end) || Some(found) == new,
                "a read mixed data from before and after a truncation"
            ),
            Err(error) => assert_eq!(error, ReadError::Truncated),
        }
    }
}

async fn truncate_randomly(log: &Log, model: &RefCell<Model>) {
    let old = model.borrow().appended.clone();
    let restarts = below(8) == 0;
    let offset = (old.end - below(40) + if restarts { 20 } else { 0 }).max(0);
    let new = if restarts {
        Content::empty_at(offset)
    } else {
        old.below(offset)
    };
    model.borrow_mut().torn = Some(new.clone());
    let end = if restarts {
        log.restart_at(offset, drop).await
    } else {
        log.truncate_to(offset, drop).await
    };
    assert_eq!(end.unwrap(), new.end);
    let timeline = log.timeline();
    assert_eq!(log.truncate_to(offset, drop).await.unwrap(), new.end);
    assert_eq!(
        log.timeline(),
        timeline,
        "a repeated truncation must change nothing"
    );
    let mut model = model.borrow_mut();
    if new != old {
        model.durable = new.end;
    }
    model.appended = new;
    model.torn = None;
}

async fn work(started: &Started, models: &Models, partition: i32, steps: u32) {
    let log = open(started, partition);
    let model = &models[partition as usize];
    check_start(&log, model).await;
    let _reader = spawn(
        "reader",
        keep_reading(log.clone(), Rc::clone(models), partition as usize),
    );
    for _ in 0..steps {
        if below(14) == 0 {
            truncate_randomly(&log, model).await;
            continue;
        }
        started.storage.wait_for_capacity().await;
        let appended = {
            let mut model = model.borrow_mut();
            model.epoch += i32::from(below(10) == 0);
            let gap = if below(6) == 0 { below(5) } else { 0 };
            // The first log is so small that its data is copied forward within the WAL instead of
            // being flushed to a segment.
            let bytes = 8 + below(if partition == 0 { 50 } else { 2_500 }) as usize;
            let (header, bytes) = batch(model.appended.end + gap, model.epoch, 1 + below(4), bytes);
            model.appended.end = header.next_offset();
            model.appended.batches.push((header, bytes.clone()));
            if below(4) == 0 {
                // Lets several batches share an external entry, which a truncation can then cut.
                log.expect_appends(usize::MAX);
            }
            log.append_as_follower(bytes, &header, Durability::Durable)
                .unwrap()
        };
        if below(3) == 0 {
            log.wait_durable(appended.end_offset()).await.unwrap();
            model.borrow_mut().durable = log.log_end_offset().0;
        }
        started.storage.check_invariants();
    }
}

/// The kind of broker, which determines the method of truncation.
#[derive(Clone, Copy)]
enum Mode {
    Standalone,
    ClusterNode,
}

/// Runs the workload, and returns whether it ran to completion.
fn run(sim: &mut Simulation, mode: Mode, models: &Models, steps: u32) -> bool {
    let models = Rc::clone(models);
    let body = move |started: Started| {
        let models = Rc::clone(&models);
        async move {
            assert_eq!(started.report.corruption, []);
            join_all((0..LOGS).map(|partition| work(&started, &models, partition, steps))).await;
        }
    };
    if let Mode::ClusterNode = mode {
        return node(sim, &small(), body);
    }
    let (process, _) = boot(sim, &small(), both(), body);
    let exit = sim.run_until_ended(process);
    assert!(
        matches!(
            exit,
            ProcessExit::Returned | ProcessExit::Killed | ProcessExit::PowerCut
        ),
        "{exit:?}"
    );
    sim.cancel_cut();
    matches!(exit, ProcessExit::Returned)
}

fn check_at_last(sim: &mut Simulation, mode: Mode, models: &Models) {
    run(sim, mode, models, 0);
    sim.run_for(Duration::from_secs(1));
    assert_eq!(
        sim.run(async { verify_directory(&small()).await }).problems,
        []
    );
}

/// Restarts repeatedly, each time with a crash at a random I/O operation.
fn history_of(mode: Mode, seed: u64) {
    let mut sim = Simulation::new(seed);
    let models = Models::default();
    for _ in 0..6 {
        let (nth, cut) = sim.run(async { (1 + below([150, 2_500][below(2) as usize]), below(4)) });
        let (moment, kind) = CUTS[cut as usize];
        sim.cut_at_io(nth as u64, moment, kind);
        run(&mut sim, mode, &models, 400);
    }
    check_at_last(&mut sim, mode, &models);
}

/// Runs a history of each mode.
pub fn history(seed: u64) {
    history_of(Mode::ClusterNode, seed);
    history_of(Mode::Standalone, seed);
}

/// Set `TRUNCATION_SEEDS=N` to run more seeds.
#[test]
#[ignore = "long without optimization; .ci/full runs it"]
fn truncation_is_atomic_across_crashes() {
    let seeds = std::env::var("TRUNCATION_SEEDS").map_or(100, |seeds| seeds.parse().unwrap());
    (0..seeds).for_each(history);
}

/// The process is killed before a checkpoint file's directory entry is durable, recovery uses the
/// file, and then power fails.
#[test]
fn checkpoint_used_by_recovery_survives_power_loss() {
    history_of(Mode::Standalone, 405);
}

fn crash_at_every_io(mode: Mode, steps: u32) {
    for (moment, kind) in CUTS {
        let is_cut = |nth: &u64| {
            let mut sim = Simulation::new(7);
            let models = Models::default();
            run(&mut sim, mode, &models, 15);
            sim.cut_at_io(*nth, moment, kind);
            let completed = run(&mut sim, mode, &models, steps);
            check_at_last(&mut sim, mode, &models);
            !completed
        };
        let operations = (1..).take_while(is_cut).count();
        assert!(
            operations > 150,
            "{operations} I/O operations are too few to include truncations"
        );
    }
}

#[test]
#[ignore = "long without optimization; .ci/full runs it"]
fn truncation_survives_crash_at_every_io() {
    crash_at_every_io(Mode::Standalone, 20);
}

#[test]
#[ignore = "long without optimization; .ci/full runs it"]
fn truncation_of_replica_survives_crash_at_every_io() {
    crash_at_every_io(Mode::ClusterNode, 50);
}

/// Appends a one-record batch at each offset.
async fn copy(log: &Log, offsets: std::ops::Range<i64>, epoch: i32) {
    for offset in offsets {
        let (header, bytes) = batch(offset, epoch, 1, 3_000);
        let appended = log
            .append_as_follower(bytes, &header, Durability::Durable)
            .unwrap();
        log.wait_durable(appended.end_offset()).await.unwrap();
    }
}

#[test]
fn empty_epoch_survives_power_loss_and_is_truncated() {
    let mut sim = Simulation::new(1);
    solo(&mut sim, &small(), |started| async move {
        let log = open(&started, 0);
        copy(&log, 0..3, 2).await;
        log.begin_epoch(7).unwrap().await.unwrap();
    });
    sim.power_cut();
    solo(&mut sim, &small(), |started| async move {
        let log = open(&started, 0);
        assert_eq!(
            (log.last_epoch(), log.epoch_end(2, 9)),
            (Some(7), Some(EpochEnd::new(2, 3)))
        );
        for (header, bytes) in [batch(3, 5, 1, 8), batch(2, 7, 1, 8)] {
            assert!(matches!(
                log.append_as_follower(bytes, &header, Durability::Durable),
                Err(StorageError::OutOfOrderAppend { .. })
            ));
        }
        assert_eq!(log.truncate_to(3, drop).await.unwrap(), 3);
    });
    sim.power_cut();
    solo(&mut sim, &small(), |started| async move {
        let log = open(&started, 0);
        assert_eq!(log.last_epoch(), Some(2));
        copy(&log, 3..4, 5).await;
    });
}

#[test]
fn truncation_updates_aborted_txns_timestamps_and_snapshots() {
    let aborted = |last_offset| AbortedTransaction {
        producer_id: 1,
        first_offset: last_offset - 1,
        last_offset,
    };
    let mut sim = Simulation::new(2);
    solo(&mut sim, &small(), move |started| async move {
        let log = open(&started, 0);
        for end in (5..=40).step_by(5) {
            copy(&log, end - 5..end, 1).await;
            log.record_aborted(aborted(end - 1));
        }
        log.begin_snapshot(40)
            .await
            .unwrap()
            .finish()
            .await
            .unwrap();
        assert!(log.open_snapshot().await.is_some());
        log.truncate_to(22, drop).await.unwrap();
        assert_eq!(log.max_timestamp(22).await.unwrap().unwrap().offset, 21);
        copy(&log, 22..45, 2).await;
    });
    sim.power_cut();
    solo(&mut sim, &small(), move |started| async move {
        let log = open(&started, 0);
        let mut found = log.aborted(0, 45).await.unwrap();
        found.sort_by_key(|one| one.last_offset);
        assert_eq!(found, [4, 9, 14, 19].map(aborted));
        assert!(log.open_snapshot().await.is_none());
    });
}

#[test]
fn truncation_on_full_disk_changes_nothing_and_is_retryable() {
    let mut sim = Simulation::new(3);
    let faults = sim.faults();
    solo(&mut sim, &small(), |started| async move {
        let log = open(&started, 0);
        copy(&log, 0..30, 1).await;
        let before = content(&log).await.unwrap();
        faults.disk_bytes(1);
        assert!(matches!(
            log.truncate_to(20, drop).await,
            Err(StorageError::DiskFull)
        ));
        assert!(content(&log).await.unwrap() == before);
        faults.disk_bytes(1 << 30);
        sleep(Duration::from_secs(2)).await;
        assert_eq!(log.truncate_to(20, drop).await.unwrap(), 20);
        assert!(content(&log).await.unwrap() == before.below(20));
    });
}

#[test]
fn corrupt_checkpoint_does_not_resurrect_truncated_records() {
    let mut sim = Simulation::new(4);
    solo(&mut sim, &small(), |started| async move {
        let log = open(&started, 0);
        copy(&log, 0..3, 1).await;
        log.truncate_to(1, drop).await.unwrap();
    });
    for (path, _) in logged(&mut sim) {
        if path.starts_with("/data/checkpoint") {
            sim.faults().corrupt(&path, 4096 + 60, 0xff).unwrap();
        }
    }
    solo(&mut sim, &small(), |started| async move {
        let corruption = open(&started, 0).health().unwrap_err();
        assert!(corruption.what.contains("truncation"), "{corruption}");
    });
}
