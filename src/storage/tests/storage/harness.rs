//! Test harness: a simulated machine with a data directory, a model of its expected contents, and a
//! workload.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_record::{BatchBuilder, BatchHeader, NewRecord};
use tailwater_shards::sim::{Process, ProcessExit, Simulation};
use tailwater_shards::{ShardId, now, random_u64, sleep, spawn};
use tailwater_storage::{
    Durability, Log, LogConfig, RecoveredShard, RecoveryReport, RecoveryTopicInfo,
    STAGING_DIR_NAME, Storage, StorageConfig, StorageError, TopicPartition, owner, recover,
};
use uuid::Uuid;

use crate::checks::{check_after_corruption, check_log, check_metadata, set_producers};

pub const DATA: &str = "/data";

/// Deadline for fsyncing write-cached data: `flush.ms` plus the latency of the slowest disk.
const CACHED_MAX: Duration = Duration::from_millis(250);

/// Returns a configuration with small limits, so that WAL recycling, relocation and segment rolls
/// happen constantly.
pub fn small() -> StorageConfig {
    StorageConfig {
        wal_bytes: 1 << 20,
        wal_first_file_bytes: 64 << 10,
        wal_file_bytes: 128 << 10,
        wal_batch_bytes_max: 32 << 10,
        // About a tenth of the default workload's batches are this large.
        bypass_bytes_min: 6 << 10,
        pending_bytes_max: 64 << 10,
        disk_reserve_bytes: 0,
        memory_bytes: 512 << 10,
        staging_bytes: 12 << 10,
        segment_flush_bytes: 24 << 10,
        relocate_below_bytes: 8 << 10,
        retention_interval_ms: 200,
        erase_delay_ms: crate::erasure::default_delay_ms(),
        idle_noop_ms: 20,
        end_marker_interval_ms: 5,
        cleaner_interval_ms: 20,
        encryption: crate::encryption::default_keys(),
        ..StorageConfig::new(DATA)
    }
}

/// The model of one record batch.
#[derive(Debug, Clone)]
pub struct Known {
    pub base: i64,
    pub last: i64,
    pub crc: u32,
    pub epoch: i32,
    pub sequence: i32,
    pub written: bool,
    pub durable: bool,
}

/// The model of one partition.
#[derive(Debug, Default)]
pub struct Partition {
    pub batches: Vec<Known>,
    pub log_start_requested: i64,
    pub log_start_durable: i64,
    pub sequence: i32,
}

/// The expected contents of the data directory.
#[derive(Default)]
pub struct Model {
    pub partitions: BTreeMap<TopicPartition, Partition>,
    /// Partition count and write caching setting of each topic, by topic ID.
    pub topics: BTreeMap<Uuid, (i32, bool)>,
    pub metadata: Vec<Bytes>,
    pub metadata_durable: usize,
    /// Whether a power loss has occurred, after which only durable data must be present.
    pub power_was_cut: bool,
    pub generation: u64,
    pub reports: Vec<RecoveryReport>,
    /// Whether the test has injected corruption.
    pub corruption_expected: bool,
    /// Whether the corruption only affects files that can be rebuilt, so that no log may lose data.
    pub corruption_is_recoverable: bool,
    /// Whether startup failed because of corrupt metadata.
    pub startup_failed: bool,
    pub starts: u32,
}

/// Workload parameters.
#[derive(Debug, Clone)]
pub struct Load {
    pub log: LogConfig,
    pub value_bytes_max: u64,
    /// Log start changes per thousand steps.
    pub log_starts: u64,
    pub metadata: u64,
    /// Maximum pause between appends, in microseconds.
    pub pause_us_max: u64,
    /// Number of steps per shard after which the process shuts down.
    pub steps: Option<u64>,
    /// Idle periods per thousand steps.
    pub idle_per_mille: u64,
    /// Idle time before shutdown.
    pub stays: Duration,
}

impl Default for Load {
    fn default() -> Self {
        Self {
            log: LogConfig {
                segment_bytes: 96 << 10,
                retention_ms: -1,
                flush_ms: 20,
                flush_bytes: 64 << 10,
                ..LogConfig::default()
            },
            value_bytes_max: 3000,
            log_starts: 3,
            metadata: 10,
            pause_us_max: 300,
            steps: None,
            idle_per_mille: 0,
            stays: Duration::ZERO,
        }
    }
}

pub struct World {
    pub sim: Simulation,
    pub model: Rc<RefCell<Model>>,
    pub config: StorageConfig,
    pub load: Load,
    pub stop: Rc<Cell<bool>>,
    /// Number of shards that have checked their logs since the last startup.
    pub ready: Rc<Cell<u16>>,
    pub storages: Rc<RefCell<Vec<Storage>>>,
}

impl World {
    pub fn new(seed: u64) -> Self {
        let model = Model::default();
        let world = Self {
            sim: Simulation::new(seed),
            model: Rc::new(RefCell::new(model)),
            config: small(),
            load: Load::default(),
            stop: Rc::default(),
            ready: Rc::default(),
            storages: Rc::default(),
        };
        world.topic(1, 3, false);
        world.topic(2, 2, true);
        world
    }

    pub fn topic(&self, id: u128, partitions: i32, cached: bool) -> Uuid {
        // Spread the bits like a random ID.
        let id = Uuid::from_u128(id.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835));
        self.model
            .borrow_mut()
            .topics
            .insert(id, (partitions, cached));
        id
    }

    /// Starts a process with the workload on every shard.
    pub fn boot(&mut self, shards: u16) -> Process {
        self.stop.set(false);
        self.ready.set(0);
        self.storages.borrow_mut().clear();
        let starts = self.model.borrow().starts;
        // Vary the staging buffer location between startups. Each must find the previous one's
        // rings.
        let staging_dirs = [None, Some("/memory"), Some(STAGING_DIR_NAME)];
        let staging_dir =
            staging_dirs[(self.sim.seed() / 4 + u64::from(starts)) as usize % staging_dirs.len()];
        self.config.staging_dir = staging_dir.map(PathBuf::from);
        self.model.borrow_mut().starts = starts + 1;
        let boot = Rc::new(Boot {
            shards,
            config: self.config.clone(),
            load: self.load.clone(),
            model: Rc::clone(&self.model),
            seeds: RefCell::default(),
            stop: Rc::clone(&self.stop),
            ready: Rc::clone(&self.ready),
            storages: Rc::clone(&self.storages),
        });
        self.sim
            .boot(shards, move |shard| Rc::clone(&boot).main(shard))
    }

    /// Runs until the process exits, and records how it ended.
    pub fn ended(&mut self, process: Process) -> ProcessExit {
        let exit = self.sim.run_until_ended(process);
        self.note(&exit);
        exit
    }

    pub fn note(&mut self, exit: &ProcessExit) {
        self.storages.borrow_mut().clear();
        self.model.borrow_mut().power_was_cut |= matches!(exit, ProcessExit::PowerCut);
        if let ProcessExit::Fatal(reason) = exit {
            panic!("the process hit a fatal error: {reason}");
        }
    }

    /// Waits for in-flight I/O, then verifies every checksum, WAL chain and index.
    pub fn verify(&mut self) {
        self.sim.run_until_idle();
        let config = self.config.clone();
        let report = self
            .sim
            .run(async move { tailwater_storage::verify_directory(&config).await });
        let problems = &report.problems;
        assert!(
            problems.is_empty(),
            "verification found problems: {problems:?}"
        );
    }

    /// Runs [`Self::verify`], unless the crash happened before the `root` file was created.
    pub fn verify_if_initialized(&mut self) {
        if self.model.borrow().generation > 0 {
            self.verify();
        }
    }

    /// Starts up, lets all shards check their recovered logs, and shuts down.
    pub fn check(&mut self, shards: u16) {
        let load = std::mem::replace(
            &mut self.load,
            Load {
                steps: Some(0),
                ..Load::default()
            },
        );
        let process = self.boot(shards);
        let exit = self.ended(process);
        assert!(matches!(exit, ProcessExit::Returned), "{exit:?}");
        self.load = load;
        self.verify();
    }
}

struct Boot {
    shards: u16,
    config: StorageConfig,
    load: Load,
    model: Rc<RefCell<Model>>,
    seeds: RefCell<BTreeMap<u16, RecoveredShard>>,
    stop: Rc<Cell<bool>>,
    ready: Rc<Cell<u16>>,
    storages: Rc<RefCell<Vec<Storage>>>,
}

impl Boot {
    async fn main(self: Rc<Self>, shard: ShardId) {
        if shard.0 == 0 {
            self.recover().await;
        }
        let seed = loop {
            let seed = self.seeds.borrow_mut().remove(&shard.0);
            match seed {
                Some(seed) => break seed,
                None if self.model.borrow().startup_failed => return,
                None => sleep(Duration::from_micros(200)).await,
            }
        };
        let storage = Storage::start(seed, &self.config).await.unwrap();
        self.storages.borrow_mut().push(storage.clone());
        if shard.0 == 0 {
            let model = Rc::clone(&self.model);
            storage.set_metadata_snapshot(Rc::new(move || encode(&model.borrow().metadata)));
        }
        let logs = self.open(&storage, shard);
        for log in &logs {
            if self.model.borrow().corruption_expected {
                check_after_corruption(log, &self.model).await;
            } else {
                check_log(log, &self.model).await;
            }
            set_producers(&self.model, log);
        }
        self.ready.set(self.ready.get() + 1);
        // Append nothing until every shard has checked its logs, so that the model keeps successive
        // runs apart.
        while self.ready.get() < self.shards {
            sleep(Duration::from_micros(200)).await;
        }
        let stuck = storage.clone();
        spawn("watchdog", async move {
            sleep(Duration::from_secs(600)).await;
            panic!("stuck: {stuck:?}");
        })
        .detach();
        self.work(&storage, &logs).await;
        storage.check_invariants();
        storage.shutdown().await;
    }

    async fn recover(&self) {
        let model = Rc::clone(&self.model);
        let recovered_entries = Cell::new(0);
        let recovered = recover(&self.config, 7, self.shards, |metadata| {
            let model = model.borrow();
            recovered_entries.set(check_metadata(metadata, &model));
            let topic_info = |partitions: &i32| RecoveryTopicInfo {
                partitions: *partitions,
            };
            let topics = model.topics.iter();
            Ok(topics
                .map(|(id, (partitions, _))| (*id, topic_info(partitions)))
                .collect())
        })
        .await;
        let recovered = match recovered {
            Err(StorageError::Corrupt(corruption)) if self.model.borrow().corruption_expected => {
                // Only corrupt metadata may fail startup.
                assert!(
                    corruption.what.contains("metadata"),
                    "unexpected startup failure: {corruption}"
                );
                self.model.borrow_mut().startup_failed = true;
                return;
            }
            recovered => recovered.unwrap(),
        };
        let mut model = self.model.borrow_mut();
        assert!(
            recovered.generation.0 > model.generation,
            "a generation must not be reused"
        );
        model.generation = recovered.generation.0;
        model.metadata.truncate(recovered_entries.get());
        model.metadata_durable = recovered_entries.get();
        if !model.corruption_expected {
            let report = &recovered.report;
            assert!(
                report.corruption.is_empty(),
                "recovery found corruption: {report:?}"
            );
        }
        model.reports.push(recovered.report);
        let seeds = recovered.shard_states.into_iter().enumerate();
        *self.seeds.borrow_mut() = seeds
            .map(|(i, seed)| (u16::try_from(i).unwrap(), seed))
            .collect();
    }

    fn open(&self, storage: &Storage, shard: ShardId) -> Vec<Log> {
        let model = self.model.borrow();
        let epoch = i32::try_from(model.generation).unwrap();
        let mut logs = Vec::new();
        for (topic, (partitions, _)) in &model.topics {
            for partition in 0..*partitions {
                let tp = TopicPartition::new(*topic, partition);
                if owner(tp, self.shards) == shard {
                    logs.push(storage.open_log(tp, self.load.log.clone(), epoch).unwrap());
                }
            }
        }
        logs
    }

    async fn work(&self, storage: &Storage, logs: &[Log]) {
        let mut step = 0;
        while !self.stop.get() && self.load.steps.is_none_or(|steps| step < steps) {
            step += 1;
            if !logs.is_empty() {
                storage.wait_for_capacity().await;
                let log = &logs[below(logs.len() as u64) as usize];
                append(&self.model, log, self.load.value_bytes_max);
                if below(1000) < self.load.log_starts {
                    move_log_start(&self.model, log);
                }
                if below(20) == 0 {
                    let from = log.log_start();
                    let span = (log.written_offset().0 - from).max(1) as u64;
                    let at = from + below(span) as i64;
                    // The log start offset may advance past `at` during the read.
                    drop(
                        log.read(at, log.written_offset().0, 20_000, usize::MAX)
                            .await,
                    );
                }
            }
            if tailwater_shards::shard().0 == 0 && below(1000) < self.load.metadata {
                append_metadata(&self.model, storage);
            }
            if below(3) > 0 {
                sleep(Duration::from_micros(below(self.load.pause_us_max) + 1)).await;
            }
            if below(1000) < self.load.idle_per_mille {
                sleep(2 * CACHED_MAX).await;
            }
            if step % 64 == 0 {
                storage.check_invariants();
            }
        }
        sleep(self.load.stays).await;
    }
}

pub fn below(n: u64) -> u64 {
    random_u64() % n.max(1)
}

/// Builds a batch of one to three records with unique random values and a producer sequence number.
pub fn batch(value_bytes: u64, producer: i64, sequence: i32, timestamp: i64) -> Bytes {
    let mut builder = BatchBuilder::new().producer(producer, 0, sequence);
    for record in 0..=below(3) {
        let word = random_u64().to_le_bytes();
        let value = repeat_to_length(word, value_bytes as usize);
        builder.push(NewRecord {
            timestamp: timestamp + record as i64,
            key: Some(&word),
            value: Some(&value),
            headers: &[],
        });
    }
    builder.build()
}

pub fn append(model: &Rc<RefCell<Model>>, log: &Log, value_bytes_max: u64) {
    let tp = log.topic_partition();
    let cached = model.borrow().topics[&tp.topic].1;
    let size = if below(40) == 0 {
        value_bytes_max * 5
    } else {
        below(value_bytes_max) + 1
    };
    let sequence = model.borrow().partitions.get(&tp).map_or(0, |p| p.sequence);
    let producer = i64::from(tp.partition) + 100;
    let body = batch(size, producer, sequence, tailwater_shards::wall_clock_ms());
    let header = BatchHeader::parse(&body).unwrap();
    let sync = if cached && below(30) > 0 {
        Durability::Cached
    } else if below(8) == 0 {
        Durability::EarlyAck
    } else {
        Durability::Durable
    };
    let appended = match log.append(body, &header, sync, tailwater_shards::wall_clock_ms()) {
        Ok(appended) => appended,
        Err(StorageError::DiskFull) => return,
        Err(error) => panic!("{error}"),
    };
    {
        let mut model = model.borrow_mut();
        let partition = model.partitions.entry(tp).or_default();
        let next = partition.batches.last().map_or(0, |batch| batch.last + 1);
        assert_eq!(appended.base_offset, next, "offsets must be contiguous");
        partition.sequence = header.last_sequence() + 1;
        partition.batches.push(Known {
            base: appended.base_offset,
            last: appended.last_offset,
            crc: header.crc,
            epoch: log.leader_epoch(),
            sequence: header.last_sequence(),
            written: false,
            durable: false,
        });
    }
    let model = Rc::clone(model);
    let log = log.clone();
    spawn("ack", async move {
        if log.wait_written(appended.end_offset()).await.is_err() {
            return;
        }
        assert!(log.written_offset().0 > appended.last_offset);
        mark(&model, tp, appended.base_offset, |batch| {
            batch.written = true
        });
        // For most write-cached batches, wait for the `flush.ms` fsync instead of forcing one.
        if sync == Durability::Cached && below(4) > 0 {
            let due = now() + CACHED_MAX;
            while log.durable_offset().0 <= appended.last_offset {
                assert!(now() < due, "data was not fsynced within flush.ms");
                sleep(Duration::from_millis(1)).await;
            }
        } else if log.wait_durable(appended.end_offset()).await.is_err() {
            return;
        }
        assert!(log.durable_offset().0 > appended.last_offset);
        mark(&model, tp, appended.base_offset, |batch| {
            batch.durable = true
        });
    })
    .detach();
}

fn mark(
    model: &Rc<RefCell<Model>>,
    tp: TopicPartition,
    base: i64,
    change: impl FnOnce(&mut Known),
) {
    let mut model = model.borrow_mut();
    let batches = &mut model.partitions.get_mut(&tp).unwrap().batches;
    let index = batches.partition_point(|batch| batch.base < base);
    assert_eq!(batches[index].base, base);
    change(&mut batches[index]);
}

fn move_log_start(model: &Rc<RefCell<Model>>, log: &Log) {
    let tp = log.topic_partition();
    let from = log.log_start();
    let to = from + below((log.durable_offset().0 - from).max(1) as u64) as i64;
    log.advance_log_start(to).unwrap();
    {
        let mut model = model.borrow_mut();
        let requested = &mut model.partitions.entry(tp).or_default().log_start_requested;
        *requested = to.max(*requested);
    }
    let model = Rc::clone(model);
    let durable = log.wait_log_start_durable(to);
    spawn("log-start", async move {
        if durable.await.is_ok() {
            let mut model = model.borrow_mut();
            let durable = &mut model.partitions.get_mut(&tp).unwrap().log_start_durable;
            *durable = to.max(*durable);
        }
    })
    .detach();
}

fn append_metadata(model: &Rc<RefCell<Model>>, storage: &Storage) {
    let entry = Bytes::copy_from_slice(&random_u64().to_le_bytes());
    model.borrow_mut().metadata.push(entry.clone());
    let count = model.borrow().metadata.len();
    storage.append_metadata(entry);
    let model = Rc::clone(model);
    let durable = storage.wait_metadata_durable();
    spawn("metadata", async move {
        if durable.await.is_ok() {
            let durable = &mut model.borrow_mut().metadata_durable;
            *durable = count.max(*durable);
        }
    })
    .detach();
}

fn encode(entries: &[Bytes]) -> Bytes {
    entries.concat().into()
}

/// Returns `bytes` bytes that repeat `word`.
pub fn repeat_to_length(word: [u8; 8], bytes: usize) -> Vec<u8> {
    let mut value = word.repeat(bytes.div_ceil(word.len()));
    value.truncate(bytes);
    value
}
