//! Compaction under crashes: every acknowledged record that is not superseded must survive at its
//! offset.
//!
//! The model and its checks are in `compaction_model`.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_record::{BatchBuilder, BatchHeader, Codec, Compression, NewRecord};
use tailwater_shards::sim::{CutKind, CutMoment, ProcessExit, Simulation};
use tailwater_shards::{ShardId, sleep, spawn, wall_clock_ms};
use tailwater_storage::{
    Compaction, Durability, Log, LogConfig, LogObserver, RecoveredShard, RecoveryTopicInfo,
    Storage, StorageConfig, StorageError, TopicPartition, owner, recover,
};
use uuid::Uuid;

use crate::compaction_model::{Batch, DELETE_RETENTION_MS, Model, check, check_start, read_some};
use crate::harness::{below, small};

const PARTITIONS: i32 = 2;
const TOPIC: Uuid = Uuid::from_u128(0x1234_5678_9abc_def0_1122_3344_5566_7788);
/// More keys than the offset map of one pass can hold.
const KEYS: u64 = 500;
const PRODUCERS: i64 = 3;

fn config() -> StorageConfig {
    StorageConfig {
        memory_bytes: 96 << 10,
        ..small()
    }
}

fn log_config() -> LogConfig {
    LogConfig {
        segment_bytes: 12 << 10,
        delete: false,
        compact: Some(Compaction {
            dirty_ratio_min: 200_000,
            delete_retention_ms: DELETE_RETENTION_MS,
            lag_min_ms: 0,
            lag_max_ms: i64::MAX,
        }),
        ..LogConfig::default()
    }
}

struct World {
    sim: Simulation,
    model: Rc<RefCell<Model>>,
    config: StorageConfig,
    log: LogConfig,
    /// Number of appends per shard before it idles and shuts down.
    steps: u64,
    rest: Duration,
    stop: Rc<Cell<bool>>,
}

impl World {
    fn new(seed: u64) -> Self {
        Self {
            sim: Simulation::new(seed),
            model: Rc::default(),
            config: config(),
            log: log_config(),
            steps: u64::MAX,
            rest: Duration::ZERO,
            stop: Rc::default(),
        }
    }

    fn run(&mut self, shards: u16) -> ProcessExit {
        let boot = Rc::new(Boot {
            shards,
            config: self.config.clone(),
            log: self.log.clone(),
            model: Rc::clone(&self.model),
            steps: self.steps,
            rest: self.rest,
            stop: Rc::clone(&self.stop),
            seeds: RefCell::default(),
            checked: Cell::new(0),
        });
        let process = self
            .sim
            .boot(shards, move |shard| Rc::clone(&boot).main(shard));
        let exit = self.sim.run_until_ended(process);
        if let ProcessExit::Fatal(reason) = &exit {
            panic!("the process hit a fatal error: {reason}");
        }
        exit
    }

    fn stop_cleanly(&mut self, shards: u16, steps: u64, rest: Duration) {
        self.steps = steps;
        self.rest = rest;
        let exit = self.run(shards);
        assert!(matches!(exit, ProcessExit::Returned), "{exit:?}");
    }

    fn verify(&mut self) {
        self.sim.run_until_idle();
        if self.model.borrow().generation == 0 {
            return;
        }
        let report = self
            .sim
            .run(async { tailwater_storage::verify_directory(&small()).await });
        assert!(report.problems.is_empty(), "{:?}", report.problems);
    }
}

struct Boot {
    shards: u16,
    config: StorageConfig,
    log: LogConfig,
    model: Rc<RefCell<Model>>,
    steps: u64,
    rest: Duration,
    stop: Rc<Cell<bool>>,
    seeds: RefCell<BTreeMap<u16, RecoveredShard>>,
    checked: Cell<u16>,
}

impl Boot {
    async fn main(self: Rc<Self>, shard: ShardId) {
        if shard.0 == 0 {
            let known = BTreeMap::from([(
                TOPIC,
                RecoveryTopicInfo {
                    partitions: PARTITIONS,
                },
            )]);
            let recovered = recover(&self.config, 7, self.shards, |_| Ok(known)).await;
            let recovered = recovered.unwrap();
            let report = &recovered.report;
            assert!(
                report.corruption.is_empty(),
                "recovery found corruption: {report:?}"
            );
            self.model.borrow_mut().generation = recovered.generation.0;
            let seeds = recovered.shard_states.into_iter().enumerate();
            *self.seeds.borrow_mut() = seeds
                .map(|(shard, seed)| (u16::try_from(shard).unwrap(), seed))
                .collect();
        }
        let seed = loop {
            let seed = self.seeds.borrow_mut().remove(&shard.0);
            match seed {
                Some(seed) => break seed,
                None => sleep(Duration::from_micros(200)).await,
            }
        };
        let storage = Storage::start(seed, &self.config).await.unwrap();
        if shard.0 == 0 {
            storage.set_metadata_snapshot(Rc::new(Bytes::new));
        }
        let epoch = i32::try_from(self.model.borrow().generation).unwrap();
        let owned = (0..PARTITIONS)
            .map(|partition| TopicPartition::new(TOPIC, partition))
            .filter(|tp| owner(*tp, self.shards) == shard);
        let logs: Vec<Log> = owned
            .map(|tp| storage.open_log(tp, self.log.clone(), epoch).unwrap())
            .collect();
        for log in &logs {
            let partition = log.topic_partition().partition;
            log.set_observer(Rc::new(LastBatches(Rc::clone(&self.model), partition)));
            check_start(&self.model, log).await;
        }
        self.checked.set(self.checked.get() + 1);
        while self.checked.get() < self.shards {
            sleep(Duration::from_micros(200)).await;
        }
        self.work(&storage, &logs).await;
        storage.check_invariants();
        sleep(self.rest).await;
        for log in &logs {
            check(&self.model, log).await;
        }
        storage.shutdown().await;
    }

    async fn work(&self, storage: &Storage, logs: &[Log]) {
        let mut step = 0;
        while !logs.is_empty() && !self.stop.get() && step < self.steps {
            step += 1;
            storage.wait_for_capacity().await;
            let log = &logs[below(logs.len() as u64) as usize];
            append(&self.model, log);
            match below(400) {
                0 => move_log_start(&self.model, log),
                1..40 => {
                    let from = log.log_start();
                    let at = from + below((log.durable_offset().0 - from).max(1) as u64) as i64;
                    read_some(&self.model, log, at).await;
                }
                40..44 => check(&self.model, log).await,
                _ => {}
            }
            sleep(Duration::from_micros(below(400) + 1)).await;
            if step % 64 == 0 {
                storage.check_invariants();
            }
        }
    }
}

/// Log observer that gives the cleaner each producer's last batch from the model.
struct LastBatches(Rc<RefCell<Model>>, i32);

impl LogObserver for LastBatches {
    fn moved(&self) {}

    fn producer_snapshot(&self) -> Bytes {
        Bytes::new()
    }

    fn last_batches(&self) -> Option<tailwater_storage::LastBatches> {
        let model = self.0.borrow();
        let batches = model.partitions.get(&self.1).map(|p| &p.batches);
        let batches = batches.into_iter().flatten();
        let last = batches.map(|(_, batch)| (batch.producer, batch.last));
        let last: BTreeMap<i64, i64> = last.collect();
        Some(Box::new(move |id| last.get(&id).copied()))
    }

    fn stable_end(&self) -> i64 {
        i64::MAX
    }
}

fn append(model: &Rc<RefCell<Model>>, log: &Log) {
    let partition = log.topic_partition().partition;
    // Some producers append rarely, so that their last batches have time to be superseded.
    let producer = match below(40) {
        0 => 200 + below(20) as i64,
        _ => 100 + below(PRODUCERS as u64) as i64,
    };
    let codec = match below(8) {
        0 => Codec::Lz4,
        1 => Codec::Zstd,
        _ => Codec::None,
    };
    let mut model_ref = model.borrow_mut();
    let known = model_ref.partitions.entry(partition).or_default();
    let sequence = known.sequences.get(&producer).copied().unwrap_or(0);
    let mut builder = BatchBuilder::new()
        .producer(producer, 0, sequence)
        .compression(Compression::of(codec));
    let mut records = Vec::new();
    for _ in 0..=below(4) {
        // A few keys are hot.
        let key = below(KEYS) * below(2) + below(8);
        let key = format!("key-{key}").into_bytes();
        let value = (below(5) > 0).then(|| vec![below(256) as u8; below(300) as usize + 1]);
        let timestamp = wall_clock_ms();
        builder.push(NewRecord {
            timestamp,
            key: Some(&key),
            value: value.as_deref(),
            headers: &[],
        });
        records.push((key, value, timestamp));
    }
    let body = builder.build();
    let header = BatchHeader::parse(&body).unwrap();
    let appended = match log.append(
        body,
        &header,
        Durability::Durable,
        tailwater_shards::wall_clock_ms(),
    ) {
        Ok(appended) => appended,
        Err(StorageError::DiskFull) => return,
        Err(error) => panic!("{error}"),
    };
    let base = appended.base_offset;
    known.sequences.insert(producer, header.last_sequence() + 1);
    for (offset, record) in (base..).zip(records) {
        known.records.insert(offset, record);
    }
    let batch = Batch {
        last: appended.last_offset,
        epoch: log.leader_epoch(),
        producer,
        sequence,
        durable: false,
    };
    known.batches.insert(base, batch);
    drop(model_ref);
    let model = Rc::clone(model);
    let log = log.clone();
    spawn("ack", async move {
        if log.wait_durable(appended.end_offset()).await.is_ok() {
            let mut model = model.borrow_mut();
            let known = model.partitions.get_mut(&partition).unwrap();
            known.batches.get_mut(&base).unwrap().durable = true;
        }
    })
    .detach();
}

fn move_log_start(model: &Rc<RefCell<Model>>, log: &Log) {
    let partition = log.topic_partition().partition;
    let from = log.log_start();
    let to = from + below((log.durable_offset().0 - from).max(1) as u64 / 4 + 1) as i64;
    log.advance_log_start(to).unwrap();
    let mut model_ref = model.borrow_mut();
    let known = model_ref.partitions.entry(partition).or_default();
    known.log_start_requested = known.log_start_requested.max(to);
    drop(model_ref);
    let model = Rc::clone(model);
    let durable = log.wait_log_start_durable(to);
    spawn("log-start", async move {
        if durable.await.is_ok() {
            let mut model = model.borrow_mut();
            let known = model.partitions.get_mut(&partition).unwrap();
            known.log_start_durable = known.log_start_durable.max(to);
        }
    })
    .detach();
}

/// Restarts repeatedly, each time with a crash at a random I/O operation and a random shard count.
pub fn history(seed: u64) {
    let mut world = World::new(seed);
    let mut random = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut next = |n: u64| {
        random ^= random << 13;
        random ^= random >> 7;
        random ^= random << 17;
        random % n
    };
    for _ in 0..6 {
        let kind = [CutKind::Kill, CutKind::PowerCut][next(2) as usize];
        let moment = match next(2) {
            0 => CutMoment::Submitted,
            _ => CutMoment::Completed,
        };
        let nth = match next(3) {
            0 => next(200) + 1,
            _ => next(4000) + 1,
        };
        world.sim.cut_at_io(nth, moment, kind);
        let exit = world.run(u16::try_from(next(2) + 1).unwrap());
        assert!(
            matches!(exit, ProcessExit::Killed | ProcessExit::PowerCut),
            "{exit:?}"
        );
        if next(2) == 0 {
            world.sim.run_for(Duration::from_millis(next(2000)));
        }
        if next(3) == 0 {
            world.verify();
        }
    }
    world.stop_cleanly(1, 0, Duration::ZERO);
    world.verify();
}

#[test]
#[ignore = "long without optimization; .ci/full runs it"]
fn latest_records_keep_their_offsets_across_crashes() {
    for seed in 0..30 {
        history(seed);
    }
}

/// Runs the additional seeds given in `COMPACTION_SEEDS=from..to`.
#[test]
fn more_seeds_from_environment() {
    let Ok(range) = std::env::var("COMPACTION_SEEDS") else {
        return;
    };
    let (from, to) = range.split_once("..").unwrap();
    for seed in from.parse::<u64>().unwrap()..to.parse::<u64>().unwrap() {
        history(seed);
    }
}

#[test]
fn compaction_removes_superseded_records_and_tombstones() {
    let mut world = World::new(7);
    world.log.compact.as_mut().unwrap().dirty_ratio_min = 0;
    world.stop_cleanly(1, 2000, Duration::from_secs(3));
    // The active segment is not compacted. A restart closes it.
    world.stop_cleanly(2, 300, Duration::from_secs(3));
    world.stop_cleanly(1, 30, Duration::from_secs(3));
    world.verify();
    let model = world.model.borrow();
    assert!(
        model.tombstones_removed > 0,
        "expired tombstones must be removed"
    );
    assert!(
        model.emptied > 0,
        "a producer's last batch must be kept as an empty batch"
    );
    let all: usize = model.partitions.values().map(|p| p.records.len()).sum();
    assert!(
        model.compacted * 2 > all as u64 / 3,
        "only {} of {all} records were removed",
        model.compacted
    );
}
