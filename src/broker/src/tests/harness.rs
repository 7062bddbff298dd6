//! Test harness: a broker on a simulated machine, with helpers for common requests.

use crate::broker::BrokerShard;
use crate::fetch::{FetchOutcome, FetchPartition, FetchRequest, ImplicitSession};
use crate::offsets::OffsetQuery;
use crate::produce::{PartOutcome, PartitionBatch, Produce, ProduceParams, Produced};
use crate::routing::Routing;
use crate::{Broker, BrokerConfig, BrokerError, BrokerMeshEnds, RecoveredMetadata, broker_mesh};
use bytes::Bytes;
use futures_util::future::{FutureExt, LocalBoxFuture};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::future::Future;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;
use tailwater_metadata::config::BrokerSettings;
use tailwater_metadata::{CreateTopic, MetadataState, Nodes, Requester, TopicKey, TopicTarget};
use tailwater_partition::{Isolation, OffsetFound};
use tailwater_record::{BatchBuilder, Codec, Compression, NewRecord};
use tailwater_shards::sim::{Process, Simulation};
use tailwater_shards::{ReadyMarker, ReadySet, ShardId, sleep, spawn};
use tailwater_storage::{
    RecoveredShard, Storage, StorageConfig, TopicPartition, recover, recover_cluster_node,
};

pub(super) const SECOND: Duration = Duration::from_secs(1);
pub(super) const DISK_RESERVE_BYTES: u64 = 1 << 20;

type Job = Box<dyn FnOnce(Broker) -> LocalBoxFuture<'static, ()>>;

/// State shared between the test and the shards of one broker process.
#[derive(Default)]
struct Shared {
    ends: RefCell<BTreeMap<u16, BrokerMeshEnds>>,
    seeds: RefCell<BTreeMap<u16, (RecoveredShard, RecoveredMetadata)>>,
    brokers: RefCell<BTreeMap<u16, Weak<BrokerShard>>>,
    jobs: RefCell<BTreeMap<u16, VecDeque<Job>>>,
    wakers: RefCell<BTreeMap<u16, ReadyMarker>>,
    stopping: RefCell<bool>,
    /// The number of shards whose broker has stopped.
    stopped: RefCell<u16>,
}

/// A simulated machine that runs a broker.
pub(super) struct SimMachine {
    pub(super) sim: Simulation,
    shards: u16,
    settings: Arc<BrokerSettings>,
    config: BrokerConfig,
    /// The storage configuration of the next process.
    pub(super) storage: StorageConfig,
    process: Process,
    shared: Rc<Shared>,
}

/// Handle to a call in flight.
pub(super) struct Call<T>(Rc<RefCell<Option<T>>>);

impl<T> Call<T> {
    pub(super) fn is_done(&self) -> bool {
        self.0.borrow().is_some()
    }
}

impl SimMachine {
    pub(super) fn new(seed: u64, shards: u16) -> Self {
        Self::with(seed, shards, &[])
    }

    pub(super) fn with(seed: u64, shards: u16, settings: &[(&str, &str)]) -> Self {
        Self::with_settings(seed, shards, test_settings(settings))
    }

    /// Starts a broker whose producers and coordinators are limited to small batches.
    pub(super) fn bounded(seed: u64, shards: u16) -> Self {
        let mut bounded = test_settings(&[]).with_batches_up_to(1 << 20);
        bounded.groups.batch_bytes_max = 336 << 10;
        Self::with_settings(seed, shards, bounded)
    }

    pub(super) fn with_settings(seed: u64, shards: u16, settings: BrokerSettings) -> Self {
        Self::made(seed, shards, settings, Nodes::one(1))
    }

    /// Starts a broker that advertises `nodes`.
    pub(super) fn with_nodes(seed: u64, shards: u16, nodes: Nodes) -> Self {
        let settings = test_settings(&[]);
        if nodes.are_shards() {
            return Self::made(seed, shards, settings.with_pinned_topics(), nodes);
        }
        Self::made(seed, shards, settings, nodes)
    }

    /// Starts node 1 of a cluster, without any metadata.
    pub(super) fn cluster_node(seed: u64, shards: u16, settings: BrokerSettings) -> Self {
        Self::configured(seed, shards, settings, broker_config(Nodes::one(1), true))
    }

    fn made(seed: u64, shards: u16, settings: BrokerSettings, nodes: Nodes) -> Self {
        Self::configured(seed, shards, settings, broker_config(nodes, false))
    }

    fn configured(seed: u64, shards: u16, settings: BrokerSettings, config: BrokerConfig) -> Self {
        let settings = Arc::new(settings);
        let mut sim = Simulation::new(seed);
        let storage = storage_config();
        let (process, shared) = boot(&mut sim, shards, &settings, &config, &storage);
        let mut machine = Self {
            sim,
            shards,
            settings,
            config,
            storage,
            process,
            shared,
        };
        machine.wait_for_start();
        machine
    }

    /// Kills the process and restarts it with `shards` shards.
    pub(super) fn restart_after_kill(&mut self, shards: u16) {
        self.sim.kill(self.process);
        self.start(shards);
    }

    pub(super) fn restart_after_power_cut(&mut self, shards: u16) {
        self.sim.power_cut();
        self.start(shards);
    }

    pub(super) fn restart_cleanly(&mut self, shards: u16) {
        self.shared.stopping.replace(true);
        for waker in self.shared.wakers.borrow().values() {
            waker.mark_urgent();
        }
        let ending = self.sim.run_until_ended(self.process);
        assert_eq!(
            format!("{ending:?}"),
            "Returned",
            "the process must shut down cleanly"
        );
        self.start(shards);
    }

    /// Starts a new process after the previous one has ended.
    pub(super) fn start(&mut self, shards: u16) {
        self.shards = shards;
        (self.process, self.shared) = boot(
            &mut self.sim,
            shards,
            &self.settings,
            &self.config,
            &self.storage,
        );
        self.wait_for_start();
    }

    fn wait_for_start(&mut self) {
        let shared = self.shared.clone();
        let shards = usize::from(self.shards);
        self.sim
            .run_until(|| shared.wakers.borrow().len() == shards);
        let watched = self.shared.clone();
        self.sim.on_step(move |_| watched.check_invariants());
    }

    /// Starts a call on a shard.
    pub(super) fn begin<T, F>(
        &mut self,
        shard: u16,
        call: impl FnOnce(Broker) -> F + 'static,
    ) -> Call<T>
    where
        T: 'static,
        F: Future<Output = T> + 'static,
    {
        let slot = Rc::new(RefCell::new(None));
        let output = slot.clone();
        let job: Job = Box::new(move |broker| {
            async move {
                let value = call(broker).await;
                output.replace(Some(value));
            }
            .boxed_local()
        });
        self.shared
            .jobs
            .borrow_mut()
            .entry(shard)
            .or_default()
            .push_back(job);
        self.shared.wakers.borrow()[&shard].mark(1);
        Call(slot)
    }

    /// Runs the simulation until the call completes.
    pub(super) fn finish<T>(&mut self, call: Call<T>) -> T {
        self.sim.run_until(|| call.is_done());
        call.0.take().expect("call has completed")
    }

    /// Sets the broker settings for later restarts.
    pub(super) fn set_settings(&mut self, settings: BrokerSettings) {
        self.settings = Arc::new(settings);
    }

    pub(super) fn is_running(&self) -> bool {
        self.sim.is_running(self.process)
    }

    /// Runs the simulation until the call completes, or returns `None` if the process dies first.
    pub(super) fn finish_while_running<T>(&mut self, call: Call<T>) -> Option<T> {
        while !call.is_done() && self.is_running() {
            self.sim.run_for(Duration::from_micros(100));
        }
        call.0.take()
    }

    /// Runs a call on a shard to completion.
    pub(super) fn on<T, F>(&mut self, shard: u16, call: impl FnOnce(Broker) -> F + 'static) -> T
    where
        T: 'static,
        F: Future<Output = T> + 'static,
    {
        let call = self.begin(shard, call);
        self.finish(call)
    }

    pub(super) fn create(&mut self, name: &str, partitions: i32, configs: &[(&str, &str)]) {
        let topic = CreateTopic {
            name: name.to_owned(),
            num_partitions: partitions,
            replication_factor: 1,
            assignments: Vec::new(),
            configs: configs
                .iter()
                .map(|(name, value)| ((*name).to_owned(), Some((*value).to_owned())))
                .collect(),
        };
        let outcomes = self.on(self.shards - 1, move |broker| async move {
            broker
                .create_topics(Requester::Administrator, vec![topic], false, SECOND)
                .await
        });
        outcomes[0].1.as_ref().unwrap();
    }

    pub(super) fn delete(&mut self, name: &str) -> Result<(), BrokerError> {
        let key = TopicKey::Name(name.into());
        self.on(0, move |broker| async move {
            broker
                .delete_topics(Requester::Administrator, vec![key], SECOND)
                .await
        })
        .remove(0)
        .result
    }

    /// Returns the shard that owns a partition now.
    pub(super) fn owner(&self, tp: TopicPartition) -> u16 {
        let broker = self.shared.brokers.borrow()[&0].upgrade().unwrap();
        broker.owner(tp).0
    }

    /// Produces one batch and waits for the result.
    pub(super) fn produce(
        &mut self,
        shard: u16,
        topic: &str,
        partition: i32,
        acks: i16,
        batch: Bytes,
    ) -> Result<Produced, Box<crate::produce::ProduceRejection>> {
        let call = self.begin_produce(shard, topic, acks, vec![(partition, batch)]);
        self.finish(call).remove(0)
    }

    /// Starts a produce with one batch per partition.
    pub(super) fn begin_produce(
        &mut self,
        shard: u16,
        topic: &str,
        acks: i16,
        batches: Vec<(i32, Bytes)>,
    ) -> Call<Vec<PartOutcome>> {
        let topic = topic.to_owned();
        self.begin(shard, move |broker| async move {
            let topic = broker.image().resolve_name(&topic);
            let request = produce_request(topic, acks, batches);
            request.send(&broker).await
        })
    }

    pub(super) fn fetch(&mut self, shard: u16, request: FetchRequest) -> FetchOutcome {
        let call = self.begin_fetch(shard, request);
        self.finish(call)
    }

    pub(super) fn begin_fetch(&mut self, shard: u16, request: FetchRequest) -> Call<FetchOutcome> {
        self.begin(
            shard,
            move |broker| async move { broker.fetch(request).await },
        )
    }

    /// Starts a fetch on a connection that has the implicit session `implicit`.
    pub(super) fn begin_fetch_with(
        &mut self,
        shard: u16,
        implicit: &Rc<ImplicitSession>,
        request: FetchRequest,
    ) -> Call<FetchOutcome> {
        let implicit = Rc::clone(implicit);
        self.begin(shard, async move |broker| {
            let fetch = broker.fetch_with_reservation(request, Some(&implicit), &|| false);
            fetch.await.0
        })
    }

    pub(super) fn fetch_with(
        &mut self,
        shard: u16,
        implicit: &Rc<ImplicitSession>,
        request: FetchRequest,
    ) -> FetchOutcome {
        let call = self.begin_fetch_with(shard, implicit, request);
        self.finish(call)
    }

    pub(super) fn list_offset(
        &mut self,
        topic: &str,
        partition: i32,
        timestamp: i64,
    ) -> Result<OffsetFound, BrokerError> {
        let topic = topic.to_owned();
        self.on(self.shards - 1, move |broker| async move {
            let topic = broker.image().resolve_name(&topic);
            let query = OffsetQuery {
                topic,
                partition,
                current_leader_epoch: -1,
                timestamp,
            };
            broker
                .list_offsets(Isolation::ReadUncommitted, vec![query])
                .await
                .remove(0)
        })
    }

    /// Returns the values of all records from offset `from`.
    pub(super) fn values(&mut self, topic: &str, partition: i32, from: i64) -> Vec<String> {
        let outcome = self.fetch(0, fetch_request(&[(topic, partition, from)]));
        let fetched = &outcome.partitions[0];
        assert_eq!(fetched.error, None);
        values_of(&fetched.records)
    }
}

/// Returns broker settings with these values. Topics use all shards unless they say otherwise, so
/// that the tests cover requests that span shards.
pub(super) fn test_settings(values: &[(&str, &str)]) -> BrokerSettings {
    let all_shards = [("log.shard.width", "1024")];
    let pairs = all_shards
        .iter()
        .chain(values)
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
        .collect();
    BrokerSettings::from_pairs(&pairs).unwrap()
}

/// Batches for partitions of one topic.
pub(super) struct ProduceRequest {
    pub(super) params: ProduceParams,
    batches: Vec<PartitionBatch>,
}

impl ProduceRequest {
    pub(super) async fn submit(self, broker: &Broker) -> Produce {
        broker.submit_produce(self.params, self.batches).await
    }

    pub(super) async fn send(self, broker: &Broker) -> Vec<PartOutcome> {
        self.submit(broker).await.wait_for_results().await
    }
}

pub(super) fn produce_request(
    topic: TopicTarget,
    acks: i16,
    batches: Vec<(i32, Bytes)>,
) -> ProduceRequest {
    let part = |(partition, batch)| PartitionBatch {
        topic,
        partition,
        batch,
    };
    ProduceRequest {
        params: ProduceParams::new(acks, SECOND),
        batches: batches.into_iter().map(part).collect(),
    }
}

/// Builds a fetch request without a session and with no wait.
pub(super) fn fetch_request(partitions: &[(&str, i32, i64)]) -> FetchRequest {
    FetchRequest {
        max_wait: Duration::ZERO,
        min_bytes: 1,
        max_bytes: 1 << 20,
        isolation: Isolation::ReadUncommitted,
        session_id: 0,
        session_epoch: -1,
        uses_topic_ids: false,
        partitions: partitions
            .iter()
            .map(|(topic, partition, from)| fetch_partition(topic, *partition, *from))
            .collect(),
        forgotten: Vec::new(),
        rack: None,
    }
}

pub(super) fn fetch_partition(topic: &str, partition: i32, fetch_offset: i64) -> FetchPartition {
    FetchPartition {
        topic: TopicKey::Name(topic.into()),
        partition,
        current_leader_epoch: -1,
        fetch_offset,
        last_fetched_epoch: -1,
        log_start_offset: -1,
        max_bytes: 1 << 20,
    }
}

/// Builds a batch of these values, each with timestamp 1000.
pub(super) fn batch(values: &[&str]) -> Bytes {
    builder(values).build()
}

pub(super) fn compressed_batch(values: &[&str], codec: Codec) -> Bytes {
    builder(values).compression(Compression::of(codec)).build()
}

/// Builds a batch of an idempotent producer.
pub(super) fn idempotent_batch(id: i64, epoch: i16, base_sequence: i32, values: &[&str]) -> Bytes {
    builder(values).producer(id, epoch, base_sequence).build()
}

pub(super) fn builder(values: &[&str]) -> BatchBuilder {
    let mut builder = BatchBuilder::new();
    for value in values {
        builder.push(NewRecord {
            timestamp: 1000,
            value: Some(value.as_bytes()),
            ..NewRecord::default()
        });
    }
    builder
}

/// Returns the values of the fetched records.
pub(super) fn values_of(records: &[Bytes]) -> Vec<String> {
    let bytes: Vec<u8> = records
        .iter()
        .flat_map(|slice| slice.iter().copied())
        .collect();
    let mut values = Vec::new();
    for found in tailwater_record::batches(&bytes) {
        let found = found.unwrap();
        let batch = &bytes[found.range];
        assert!(
            tailwater_record::crc_is_valid(batch),
            "fetched batch has an invalid CRC"
        );
        push_values(batch, &mut values);
    }
    values
}

fn push_values(batch: &[u8], values: &mut Vec<String>) {
    let header = tailwater_record::BatchHeader::parse(batch).unwrap();
    let mut workspace = tailwater_record::Workspace::new();
    let limits = tailwater_record::Limits::default();
    let mut stream =
        tailwater_record::RecordStream::new(batch, &header, &limits, &mut workspace).unwrap();
    while let Some(record) = stream.next().unwrap() {
        values.push(String::from_utf8(record.value.unwrap().to_vec()).unwrap());
    }
}

impl Shared {
    fn check_invariants(&self) {
        for broker in self.brokers.borrow().values().filter_map(Weak::upgrade) {
            let broker = Broker {
                inner: broker,
                routing: Routing::AnyShard,
                requester: None,
            };
            broker.check_invariants();
        }
    }
}

fn storage_config() -> StorageConfig {
    StorageConfig {
        wal_bytes: 4 << 20,
        wal_first_file_bytes: 1 << 20,
        wal_file_bytes: 1 << 20,
        disk_reserve_bytes: DISK_RESERVE_BYTES,
        memory_bytes: 8 << 20,
        bypass_bytes_min: 24 << 10,
        ..StorageConfig::new("/data")
    }
}

fn broker_config(nodes: Nodes, is_cluster_node: bool) -> BrokerConfig {
    BrokerConfig {
        remote: None,
        nodes,
        data_dir: "/data".to_owned(),
        is_cluster_node,
    }
}

fn boot(
    sim: &mut Simulation,
    shards: u16,
    settings: &Arc<BrokerSettings>,
    config: &BrokerConfig,
    storage: &StorageConfig,
) -> (Process, Rc<Shared>) {
    let shared = Rc::new(Shared::default());
    let ends = broker_mesh(shards).into_iter();
    *shared.ends.borrow_mut() = (0..).zip(ends).collect();
    let state = shared.clone();
    let settings = settings.clone();
    let config = config.clone();
    let storage = storage.clone();
    let process = sim.boot(shards, move |me| {
        run(
            me,
            shards,
            state.clone(),
            settings.clone(),
            config.clone(),
            storage.clone(),
        )
    });
    (process, shared)
}

async fn run(
    me: ShardId,
    shards: u16,
    shared: Rc<Shared>,
    settings: Arc<BrokerSettings>,
    broker_config: BrokerConfig,
    config: StorageConfig,
) {
    if me == ShardId(0) {
        let mut metadata = MetadataState::new(settings.clone());
        let recovered = if broker_config.is_cluster_node {
            recover_cluster_node(&config, 1, shards).await
        } else {
            let recovered = recover(&config, 1, shards, |replay| {
                metadata =
                    MetadataState::replay(settings, replay.snapshot.as_deref(), &replay.entries)?;
                Ok(crate::recovery_topics(&metadata))
            });
            recovered.await
        };
        let mut recovered = recovered.unwrap();
        let seed = RecoveredMetadata::new(&mut recovered, metadata, shards);
        let seeds = recovered
            .shard_states
            .into_iter()
            .map(|storage| (storage, seed.clone()));
        *shared.seeds.borrow_mut() = (0..).zip(seeds).collect();
    }
    let (storage_seed, seed) = loop {
        let seed = shared.seeds.borrow_mut().remove(&me.0);
        match seed {
            Some(seed) => break seed,
            None => sleep(Duration::from_millis(1)).await,
        }
    };
    let ends = shared.ends.borrow_mut().remove(&me.0).unwrap();
    let storage = Storage::start(storage_seed, &config).await.unwrap();
    let mesh = ends.attach();
    let broker = Broker::start(seed, storage.clone(), mesh.clone(), &broker_config).unwrap();
    shared
        .brokers
        .borrow_mut()
        .insert(me.0, Rc::downgrade(&broker.inner));
    serve_jobs(me, &shared, &broker).await;
    broker.shutdown().await;
    *shared.stopped.borrow_mut() += 1;
    while *shared.stopped.borrow() < shards {
        sleep(Duration::from_millis(1)).await;
    }
    storage.shutdown().await;
    mesh.close();
}

async fn serve_jobs(me: ShardId, shared: &Rc<Shared>, broker: &Broker) {
    let woken = ReadySet::new(1);
    shared.wakers.borrow_mut().insert(me.0, woken.marker(0));
    while !*shared.stopping.borrow() {
        woken.wait().await;
        woken.take(|_| {});
        woken.reset_total();
        loop {
            let job = shared
                .jobs
                .borrow_mut()
                .get_mut(&me.0)
                .and_then(VecDeque::pop_front);
            let Some(job) = job else { break };
            spawn("job", job(broker.clone())).detach();
        }
    }
}
