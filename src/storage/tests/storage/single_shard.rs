//! Single-shard harness for tests that need no random workload.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use tailwater_record::{BatchBuilder, BatchHeader, NewRecord};
use tailwater_shards::dir;
use tailwater_shards::sim::{Process, ProcessExit, Simulation};
use tailwater_storage::{
    Appended, Durability, Log, LogConfig, RecoveryReport, RecoveryTopicInfo, Storage,
    StorageConfig, StorageError, TopicPartition, recover,
};
use uuid::Uuid;

/// The test topic, which has an unlimited number of partitions.
pub const TOPIC: Uuid = Uuid::from_u128(0x1234_5678_9abc_4def_8123_4567_89ab_cdef);
pub const OTHER: Uuid = Uuid::from_u128(0x2234_5678_9abc_4def_8123_4567_89ab_cdef);

pub fn tp(partition: i32) -> TopicPartition {
    TopicPartition::new(TOPIC, partition)
}

pub fn both() -> BTreeMap<Uuid, RecoveryTopicInfo> {
    let topic_info = RecoveryTopicInfo {
        partitions: i32::MAX,
    };
    BTreeMap::from([(TOPIC, topic_info), (OTHER, topic_info)])
}

/// The started storage that a test body receives.
#[derive(Clone)]
pub struct Started {
    pub storage: Storage,
    pub report: RecoveryReport,
    pub generation: u64,
}

impl Started {
    pub fn log(&self, partition: i32) -> Log {
        self.log_with(
            partition,
            LogConfig {
                retention_ms: -1,
                ..LogConfig::default()
            },
        )
    }

    pub fn log_with(&self, partition: i32, config: LogConfig) -> Log {
        let epoch = i32::try_from(self.generation).unwrap();
        self.storage.open_log(tp(partition), config, epoch).unwrap()
    }
}

/// The test body, run once storage has started.
type Body = Box<dyn FnOnce(Started) -> LocalBoxFuture<'static, ()>>;

/// Starts a process that recovers with these topics and runs `body`.
pub fn boot<T, F, Fut>(
    sim: &mut Simulation,
    config: &StorageConfig,
    topics: BTreeMap<Uuid, RecoveryTopicInfo>,
    body: F,
) -> (Process, Rc<RefCell<Option<T>>>)
where
    T: 'static,
    F: FnOnce(Started) -> Fut + 'static,
    Fut: Future<Output = T> + 'static,
{
    let output = Rc::new(RefCell::new(None));
    let slot = Rc::clone(&output);
    let body: Body = Box::new(move |started| {
        let running = body(started);
        Box::pin(async move {
            let value = running.await;
            *slot.borrow_mut() = Some(value);
        })
    });
    (boot_boxed(sim, config.clone(), topics, body), output)
}

/// Non-generic part of `boot`, so that startup is compiled once instead of for every test.
fn boot_boxed(
    sim: &mut Simulation,
    config: StorageConfig,
    topics: BTreeMap<Uuid, RecoveryTopicInfo>,
    body: Body,
) -> Process {
    let body = Rc::new(RefCell::new(Some(body)));
    sim.boot(1, move |_| {
        let body = Rc::clone(&body);
        let config = config.clone();
        let topics = topics.clone();
        async move {
            let started = start(config, topics).await;
            let body = body.borrow_mut().take().unwrap();
            body(started).await;
        }
    })
}

async fn start(config: StorageConfig, topics: BTreeMap<Uuid, RecoveryTopicInfo>) -> Started {
    let recovered = recover(&config, 1, 1, |_| Ok(topics)).await.unwrap();
    let generation = recovered.generation.0;
    let report = recovered.report;
    let seed = recovered.shard_states.into_iter().next().unwrap();
    let storage = Storage::start(seed, &config).await.unwrap();
    storage.set_metadata_snapshot(Rc::new(Bytes::new));
    let stuck = storage.clone();
    tailwater_shards::spawn("watchdog", async move {
        tailwater_shards::sleep(std::time::Duration::from_secs(600)).await;
        panic!("stuck: {stuck:?}");
    })
    .detach();
    Started {
        storage,
        report,
        generation,
    }
}

/// Starts a process, runs `body` to completion and returns its output. The process exits without a
/// clean shutdown unless `body` performs one.
pub fn solo<T, F, Fut>(sim: &mut Simulation, config: &StorageConfig, body: F) -> T
where
    T: 'static,
    F: FnOnce(Started) -> Fut + 'static,
    Fut: Future<Output = T> + 'static,
{
    let (process, output) = boot(sim, config, both(), body);
    let exit = sim.run_until_ended(process);
    assert!(matches!(exit, ProcessExit::Returned), "{exit:?}");
    let value = output.borrow_mut().take();
    value.unwrap()
}

/// Runs recovery, which must fail, and returns its error.
pub fn rejected(sim: &mut Simulation, config: &StorageConfig, node_id: i32) -> StorageError {
    let output = Rc::new(RefCell::new(None));
    let slot = Rc::clone(&output);
    let config = config.clone();
    let process = sim.boot(1, move |_| {
        let slot = Rc::clone(&slot);
        let config = config.clone();
        async move {
            let recovered = recover(&config, node_id, 1, |_| Ok(both())).await;
            *slot.borrow_mut() = Some(recovered.err().expect("recovery must fail"));
        }
    });
    sim.run_until_ended(process);
    let error = output.borrow_mut().take();
    error.unwrap()
}

/// Returns the paths and contents of all WAL and checkpoint files.
pub fn logged(sim: &mut Simulation) -> Vec<(PathBuf, Vec<u8>)> {
    let paths = sim.run(async {
        let mut paths = Vec::new();
        for dir in ["/data/wal", "/data/checkpoint"].map(Path::new) {
            let entries = dir::list(dir).await.unwrap();
            paths.extend(entries.into_iter().map(|entry| dir.join(entry.name)));
        }
        paths
    });
    let read = |path: PathBuf| (path.clone(), sim.read_file(&path).unwrap());
    paths.into_iter().map(read).collect()
}

/// Restores a file's earlier contents, as if nothing had been written since.
pub fn restore(sim: &mut Simulation, path: &Path, bytes: &[u8]) {
    for (block, at) in bytes.chunks(4096).zip((0..).step_by(4096)) {
        sim.faults().restore(path, at, block).unwrap();
    }
}

/// Builds a batch with one record of `bytes` bytes and the given timestamp.
pub fn one(bytes: usize, timestamp: i64) -> Bytes {
    let word = tailwater_shards::random_u64().to_le_bytes();
    let value = crate::harness::repeat_to_length(word, bytes);
    let mut builder = BatchBuilder::new();
    builder.push(NewRecord {
        timestamp,
        key: None,
        value: Some(&value),
        headers: &[],
    });
    builder.build()
}

pub fn append(log: &Log, batch: Bytes, sync: Durability) -> Result<Appended, StorageError> {
    let header = BatchHeader::parse(&batch).unwrap();
    log.append(batch, &header, sync, tailwater_shards::wall_clock_ms())
}

/// Waits until the first WAL file is zero-filled and the next one is ready.
pub async fn until_files_are_ready() {
    tailwater_shards::sleep(std::time::Duration::from_millis(50)).await;
}

pub async fn fill(started: &Started, log: &Log, batches: usize, bytes: usize) {
    let mut last = None;
    for _ in 0..batches {
        started.storage.wait_for_capacity().await;
        let batch = one(bytes, tailwater_shards::wall_clock_ms());
        last = Some(append(log, batch, Durability::Durable).unwrap());
    }
    if let Some(last) = last {
        log.wait_durable(last.end_offset()).await.unwrap();
    }
}
