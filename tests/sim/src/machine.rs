//! One simulated broker process: recovery on shard 0, storage and a broker on each shard, and the
//! client connections.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use tailwater_broker::{
    Broker, BrokerConfig, BrokerMeshEnds, RecoveredMetadata, broker_mesh, recovery_topics,
};
use tailwater_metadata::config::BrokerSettings;
use tailwater_metadata::{MetadataImage, MetadataState, Nodes};
use tailwater_shards::sim::{Process, Simulation};
use tailwater_shards::sync::Notify;
use tailwater_shards::{ShardId, sleep, spawn};
use tailwater_storage::{
    MetadataReplay, RecoveredShard, STAGING_DIR_NAME, Storage, StorageConfig, recover,
    verify_with_progress,
};

use crate::checker;
use crate::clients::{self, Client};
use crate::encryption::master_keys;
use crate::event::{Event, Started};
use crate::world::World;

pub(crate) const DATA: &str = "/data";
/// The disk space that the broker keeps free.
const RESERVE_BYTES: u64 = 256 << 10;

/// The maximum size of one request: four batches that each fit in a WAL file, plus overhead.
const REQUEST_BYTES_MAX: usize = 4 * (16 << 10) + 4096;
/// The response memory limit, small enough that two slow readers exceed it.
const REPLY_BYTES: u64 = 1 << 20;

/// The interval of the tiered storage tasks. A history lasts only about a second.
pub(crate) const REMOTE_TASK_INTERVAL_MS: u64 = 4;

const SETTINGS: [(&str, &str); 4] = [
    ("group.initial.rebalance.delay.ms", "0"),
    ("offsets.topic.num.partitions", "3"),
    ("remote.deletion.grace.ms", "100"),
    ("transaction.state.log.num.partitions", "3"),
];

/// Returns a configuration with small files, so that every history recycles WAL files, writes
/// segments and relocates records that are not yet in a segment to newer WAL files. The staging
/// buffer has only two blocks, so WAL batches often do not fit in it.
fn storage_config(staging: Option<&str>, wal_in_flight_max: usize) -> StorageConfig {
    StorageConfig {
        wal_in_flight_max,
        staging_dir: staging.map(PathBuf::from),
        wal_bytes: 256 << 10,
        wal_first_file_bytes: 32 << 10,
        wal_file_bytes: 32 << 10,
        // Keep all in-flight WAL batches within about one file, because recovery does not scan past
        // a file without batches.
        wal_batch_bytes_max: (32 << 10) / wal_in_flight_max.max(2),
        bypass_bytes_min: 5 << 10,
        pending_bytes_max: 32 << 10,
        disk_reserve_bytes: RESERVE_BYTES,
        memory_bytes: 64 << 10,
        segment_flush_bytes: 8 << 10,
        relocate_below_bytes: 2 << 10,
        retention_interval_ms: 50,
        erase_delay_ms: 60,
        cleaner_interval_ms: 5,
        idle_noop_ms: 20,
        ..StorageConfig::new(DATA)
    }
}

/// Returns settings with few coordinator partitions and frequent snapshots.
fn settings(is_tiered: bool) -> Result<BrokerSettings, String> {
    let pairs = SETTINGS.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let mut pairs = BTreeMap::from(pairs);
    if is_tiered {
        pairs.insert(
            "remote.log.storage.system.enable".to_owned(),
            "true".to_owned(),
        );
    }
    let settings = BrokerSettings::from_pairs(&pairs);
    let mut settings = settings.map_err(|error| error.to_string())?;
    settings.groups.snapshot_bytes_min = 1_000;
    Ok(settings)
}

/// The state of one broker process, shared by its shards and the runner.
pub(crate) struct Boot {
    pub(crate) shards: u16,
    /// The directory for staging buffers, if any.
    staging: Option<&'static str>,
    wal_in_flight_max: usize,
    pub(crate) shared: Rc<World>,
    ends: RefCell<BTreeMap<u16, BrokerMeshEnds>>,
    seeds: RefCell<BTreeMap<u16, (RecoveredShard, RecoveredMetadata)>>,
    /// The recovery result, until it is reported to the model.
    found: RefCell<Option<Started>>,
    running_shards: RefCell<BTreeMap<u16, Weak<(Broker, Storage)>>>,
    /// Whether the checker has read everything after startup, so that clients may resume.
    pub(crate) is_open: Cell<bool>,
    refused: Cell<bool>,
    stopping: Cell<bool>,
    stopped: Cell<u16>,
    wakeup: Notify,
    /// The peak usage of each memory component on any shard.
    peaks: RefCell<BTreeMap<&'static str, usize>>,
}

impl Boot {
    /// Starts a broker process.
    pub(crate) fn begin(
        sim: &mut Simulation,
        shards: u16,
        shared: &Rc<World>,
    ) -> (Process, Rc<Boot>) {
        let places = [None, None, Some("/memory"), Some(STAGING_DIR_NAME)];
        let staging = shared.flags.borrow_mut().pick(&places);
        // Usually the default of two.
        let wal_in_flight_max = shared.flags.borrow_mut().pick(&[2, 2, 2, 1, 4]);
        let boot = Rc::new(Boot {
            shards,
            staging,
            wal_in_flight_max,
            shared: shared.clone(),
            ends: RefCell::new((0..).zip(broker_mesh(shards)).collect()),
            seeds: RefCell::default(),
            found: RefCell::default(),
            running_shards: RefCell::default(),
            is_open: Cell::new(false),
            refused: Cell::new(false),
            stopping: Cell::new(false),
            stopped: Cell::new(0),
            wakeup: Notify::new(),
            peaks: RefCell::default(),
        });
        let mine = boot.clone();
        let process = sim.boot(shards, move |me| mine.clone().main(me));
        (process, boot)
    }

    fn storage_config(&self) -> StorageConfig {
        StorageConfig {
            encryption: self.shared.model.borrow().is_encrypted.then(master_keys),
            ..storage_config(self.staging, self.wal_in_flight_max)
        }
    }

    /// Returns the broker of the first shard, if it is running.
    pub(crate) fn first_broker(&self) -> Option<Broker> {
        Some(self.running_shards.borrow().get(&0)?.upgrade()?.0.clone())
    }

    /// Returns the metadata of the first shard, if it is running.
    pub(crate) fn image(&self) -> Option<Arc<MetadataImage>> {
        Some(self.first_broker()?.image())
    }

    /// Requests a graceful shutdown.
    pub(crate) fn stop(&self) {
        self.stopping.set(true);
        self.wakeup.notify_all();
    }

    /// Wakes the shards to reconnect clients whose connection broke.
    pub(crate) fn call_for_connections(&self) {
        self.wakeup.notify_all();
    }

    /// Checks the shard's invariants, panicking on a violation, and samples its memory usage.
    pub(crate) fn check_invariants(&self, shard: u16) {
        let running_shards = self
            .running_shards
            .borrow()
            .get(&shard)
            .and_then(Weak::upgrade);
        if let Some(running_shards) = running_shards {
            running_shards.0.check_invariants();
            running_shards.1.check_invariants();
            let storage = &running_shards.1;
            let cached = storage.cached_bytes();
            self.measure(shard, "caches", cached, || storage.cached_bytes_max());
            let pending = storage.pending_bytes();
            let pending_max = || storage.pending_bytes_max() + REQUEST_BYTES_MAX;
            self.measure(shard, "appends", pending, pending_max);
        }
    }

    fn measure(&self, shard: u16, part: &'static str, bytes: usize, bytes_max: impl Fn() -> usize) {
        let mut peaks = self.peaks.borrow_mut();
        let peak = peaks.entry(part).or_default();
        if bytes > *peak {
            *peak = bytes;
            let bytes_max = bytes_max();
            self.shared.report(Event::Memory {
                shard,
                part,
                bytes,
                bytes_max,
            });
        }
    }

    async fn main(self: Rc<Self>, me: ShardId) {
        if me == ShardId(0)
            && let Err(reason) = Box::pin(self.recover()).await
        {
            self.shared.report(Event::StartupFailed { reason });
            self.refused.set(true);
        }
        let (storage_seed, seed) = loop {
            if self.refused.get() {
                return;
            }
            let seed = self.seeds.borrow_mut().remove(&me.0);
            match seed {
                Some(seed) => break seed,
                None => sleep(Duration::from_micros(500)).await,
            }
        };
        let config = self.storage_config();
        let storage = match Storage::start(storage_seed, &config).await {
            Ok(storage) => storage,
            Err(error) => {
                let reason = error.to_string();
                self.shared.report(Event::StartupFailed { reason });
                self.refused.set(true);
                return;
            }
        };
        let ends = self.ends.borrow_mut().remove(&me.0);
        let mesh = ends.expect("each shard has a mesh endpoint").attach();
        let config = BrokerConfig {
            is_cluster_node: false,
            nodes: Nodes::one(1),
            data_dir: DATA.to_owned(),
            remote: self
                .shared
                .bucket()
                .map(|bucket| bucket.config(REMOTE_TASK_INTERVAL_MS)),
        };
        let broker = Broker::start(seed, storage.clone(), mesh.clone(), &config)
            .expect("the stored producer state is valid");
        broker.set_response_memory_limit(REPLY_BYTES);
        let running_shards = Rc::new((broker.clone(), storage.clone()));
        self.running_shards
            .borrow_mut()
            .insert(me.0, Rc::downgrade(&running_shards));
        self.serve(me, &broker).await;
        if self.refused.get() {
            return;
        }
        broker.shutdown().await;
        self.stopped.set(self.stopped.get() + 1);
        while self.stopped.get() < self.shards {
            sleep(Duration::from_micros(500)).await;
        }
        storage.shutdown().await;
        mesh.close();
    }

    async fn recover(&self) -> Result<(), String> {
        let config = self.storage_config();
        let mut replayed = None;
        let recovered = recover(&config, 1, self.shards, |replay| {
            let state = metadata(&self.shared, replay)?;
            let topics = recovery_topics(&state);
            replayed = Some(state);
            Ok(topics)
        });
        let mut recovered = recovered.await.map_err(|error| error.to_string())?;
        let metadata = replayed.expect("recovery replayed the metadata");
        let report = &recovered.report;
        let topics = metadata.image().topics();
        let topics = topics.filter(|topic| !checker::INTERNAL_TOPICS.contains(&&*topic.name));
        *self.found.borrow_mut() = Some(Started {
            generation: recovered.generation.0,
            topics: topics.cloned().collect(),
            damage: report.corruption.iter().map(ToString::to_string).collect(),
            out_of_service: report
                .offline_partitions
                .iter()
                .map(|tp| (tp.topic, tp.partition))
                .collect(),
            unknown_losses: report.unknown_losses,
        });
        let seed = RecoveredMetadata::new(&mut recovered, metadata, self.shards);
        let seeds = recovered.shard_states.into_iter();
        let seeds = seeds.map(|storage| (storage, seed.clone()));
        *self.seeds.borrow_mut() = (0..).zip(seeds).collect();
        Ok(())
    }

    async fn serve(self: &Rc<Self>, me: ShardId, broker: &Broker) {
        while self.running_shards.borrow().len() < usize::from(self.shards) {
            if self.refused.get() {
                return;
            }
            sleep(Duration::from_micros(200)).await;
        }
        if me == ShardId(0) {
            let found = self
                .found
                .borrow_mut()
                .take()
                .expect("recovery has completed");
            if found.unknown_losses {
                self.shared
                    .group_model
                    .borrow_mut()
                    .reset_after_unknown_loss();
            }
            self.shared.report(Event::Started(found));
            Box::pin(broker.check_bucket()).await;
            checker::read_everything(broker, &self.shared).await;
            self.is_open.set(true);
        }
        while !self.is_open.get() {
            sleep(Duration::from_micros(200)).await;
        }
        let own = |c: &&Rc<Client>| c.shard(self.shards) == me.0;
        for client in self.shared.clients.iter().filter(own) {
            client.restarted();
            let serve = clients::serve(broker.clone(), Rc::clone(client));
            spawn("connection", serve).detach();
        }
        loop {
            let woken_up = self.wakeup.notified();
            if self.stopping.get() {
                break;
            }
            let all = self.shared.clients.iter();
            for client in all.filter(own).filter(|c| c.wants_connection()) {
                client.reconnected();
                let serve = clients::serve(broker.clone(), Rc::clone(client));
                spawn("connection", serve).detach();
            }
            woken_up.await;
        }
    }
}

fn metadata(world: &World, replay: &MetadataReplay) -> Result<MetadataState, String> {
    let settings = settings(world.bucket().is_some())?;
    let snapshot = replay.snapshot.as_deref();
    MetadataState::replay(Arc::new(settings), snapshot, &replay.entries)
        .map_err(|error| error.to_string())
}

/// Verifies the files of all existing topics while the broker is down.
pub(crate) async fn verify(world: Rc<World>) -> Vec<String> {
    let known = |replay: &MetadataReplay| Ok(recovery_topics(&metadata(&world, replay)?));
    let config = StorageConfig {
        encryption: world.model.borrow().is_encrypted.then(master_keys),
        ..StorageConfig::new(DATA)
    };
    let report = verify_with_progress(&config, known, |_, _| {}).await;
    report.problems.iter().map(ToString::to_string).collect()
}

/// Wakes the clients' connection tasks.
pub(crate) fn wake(clients: &[Rc<Client>]) {
    for client in clients {
        client.wakeup.notify_one();
    }
}
