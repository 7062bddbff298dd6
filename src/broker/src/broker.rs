//! The broker of one shard.

use crate::config::{BrokerSettings, ConfigChange, ConfigOutcome};
use crate::coordinator::{self, CoordinatorMemory, Coordinators, Hosted};
use crate::fetch::{FetchOutcome, FetchRequest, Fetches, HeldReply, ReplyMemory};
use crate::messages::{ShardReply, ShardRequest};
use crate::metadata::{
    Controller, ControllerService, CreateTopic, CreateTopicOutcome, MetadataImage, MetadataState,
    Topic, TopicTarget,
};
use crate::nodes::Nodes;
use crate::partition::PartitionFigures;
use crate::partition_table::PartitionTable;
use crate::produce::{Produce, ProduceTerms};
use crate::producer_ids::{ProducerIds, fresh_producer_id};
use crate::reach::Reach;
use crate::{BrokerError, admin, fetch};
use bytes::Bytes;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tailwater_group::Coordinator as Groups;
use tailwater_record::Workspace;
use tailwater_shards::planted::{self, Planted};
use tailwater_shards::sync::{Notify, Semaphore};
use tailwater_shards::{Mesh, MeshEnds, ShardId};
use tailwater_storage::{Generation, Storage, TopicPartition, owner};
use tailwater_transaction::Transactions;
use uuid::Uuid;

/// The mesh between brokers, as one shard holds it.
pub type BrokerMesh = Mesh<ShardRequest, ShardReply>;
/// One shard's ends of the mesh between brokers, until it attaches to them.
pub type BrokerMeshEnds = MeshEnds<ShardRequest, ShardReply>;

/// How many requests may be under way from one shard to another. One more waits, and with it the
/// connection that has it.
const MESH_CREDITS: usize = 256;
/// How many changes of metadata a shard may have under way at the controller's: they are carried out
/// one after the other, and each holds its credit until it is durable. One more waits here, and
/// holds none that a produce waits for.
pub(crate) const CHANGES_MAX: u64 = 16;
/// The same for what may have to wait for the owner's disk: offsets by time, deletions of records.
pub(crate) const DISK_ASKS_MAX: u64 = 64;

/// A mesh for the brokers of that many shards: one element for each.
pub fn broker_mesh(shards: u16) -> Vec<BrokerMeshEnds> {
    tailwater_shards::mesh(shards, MESH_CREDITS)
}

/// What every shard's broker is told at its start.
#[derive(Clone, Debug)]
pub struct BrokerConfig {
    /// The brokers that clients are told of, with their ids.
    pub nodes: Nodes,
    /// The path that DescribeLogDirs tells.
    pub data_dir: String,
}

/// What a start of the process found, the same for every shard's broker.
#[derive(Clone, Debug)]
pub struct BrokerSeed {
    /// This start's generation.
    pub generation: Generation,
    /// The data directory's cluster id.
    pub cluster_id: Uuid,
    /// The metadata, replayed over the static settings.
    pub metadata: MetadataState,
}

/// The broker of one shard. Cheap to clone; every method may be called on the broker's own shard
/// only, and finds what other shards own through the mesh.
#[derive(Clone)]
pub struct Broker {
    pub(crate) inner: Rc<Inner>,
    pub(crate) reach: Reach,
}

/// What the parts of the broker share.
pub(crate) struct Inner {
    pub(crate) shard: ShardId,
    pub(crate) shards: u16,
    pub(crate) nodes: Nodes,
    pub(crate) cluster_id: Uuid,
    pub(crate) generation: Generation,
    pub(crate) data_dir: String,
    pub(crate) mesh: BrokerMesh,
    pub(crate) storage: Storage,
    pub(crate) partitions: RefCell<PartitionTable>,
    pub(crate) fetches: Fetches,
    /// The coordinators of the groups whose partitions this shard owns.
    pub(crate) groups: Coordinators<Groups>,
    /// The same of transactional ids.
    pub(crate) transactions: Coordinators<Transactions>,
    /// What all coordinators of the shard may take.
    pub(crate) coordinator_memory: Rc<CoordinatorMemory>,
    pub(crate) workspace: RefCell<Workspace>,
    /// Held by the append whose turn it is while the log has no room.
    pub(crate) append_gate: Semaphore,
    /// Bounds changes of metadata that the controller is asked for.
    pub(crate) changes: Semaphore,
    /// Bounds what other shards are asked for that may wait for their disks.
    pub(crate) disk_asks: Semaphore,
    pub(crate) producer_ids: ProducerIds,
    /// On shard 0 only.
    pub(crate) controller: Option<ControllerService>,
    pub(crate) stopping: Notify,
    is_stopping: Cell<bool>,
    pub(crate) image: RefCell<Arc<MetadataImage>>,
}

impl Broker {
    /// Starts this shard's broker: opens the logs that the shard owns and answers the other shards
    /// from here on. Requests of theirs that came earlier were kept.
    ///
    /// # Errors
    /// `StoredMetadata` when what is stored about producers cannot be understood.
    pub fn start(
        seed: BrokerSeed,
        storage: Storage,
        mesh: BrokerMesh,
        config: &BrokerConfig,
    ) -> Result<Self, BrokerError> {
        let (shard, shards) = (mesh.shard(), mesh.shards());
        let image = Arc::new(seed.metadata.image().clone());
        let fetches = Fetches::new(image.settings().fetch_sessions_max, shard, shards);
        let controller = (shard == ShardId(0)).then(|| {
            let controller =
                Controller::new(seed.metadata, seed.generation.0, config.nodes.clone());
            ControllerService::new(controller)
        });
        let inner = Rc::new(Inner {
            shard,
            shards,
            nodes: config.nodes.clone(),
            cluster_id: seed.cluster_id,
            generation: seed.generation,
            data_dir: config.data_dir.clone(),
            mesh,
            partitions: RefCell::default(),
            fetches,
            groups: Coordinators::new(),
            transactions: Coordinators::new(),
            coordinator_memory: CoordinatorMemory::new(storage.clone()),
            storage,
            workspace: RefCell::new(Workspace::new()),
            append_gate: Semaphore::new(1),
            changes: Semaphore::new(CHANGES_MAX),
            disk_asks: Semaphore::new(DISK_ASKS_MAX),
            producer_ids: ProducerIds::new(),
            controller,
            stopping: Notify::new(),
            is_stopping: Cell::new(false),
            image: RefCell::new(image.clone()),
        });
        if let Some(service) = &inner.controller {
            let controller = service.controller();
            inner
                .storage
                .set_metadata_snapshot(Rc::new(move || controller.borrow().state().snapshot()));
        }
        for topic in image.topics() {
            inner.open_partitions(topic)?;
        }
        crate::serve::serve(&inner);
        coordinator::start::<Groups>(&inner);
        coordinator::start::<Transactions>(&inner);
        Ok(Self {
            inner,
            reach: Reach::All,
        })
    }

    /// This shard's image of the metadata. Immutable: hold it as long as a request lasts.
    pub fn image(&self) -> Arc<MetadataImage> {
        self.inner.image()
    }

    /// The cluster's id.
    pub fn cluster_id(&self) -> Uuid {
        self.inner.cluster_id
    }

    /// The same broker as a shard's own port has it: partitions and groups that another shard owns
    /// are refused with NOT_LEADER_OR_FOLLOWER and NOT_COORDINATOR, and what is listed is this
    /// shard's. Metadata and administrative changes are the process's all the same.
    pub fn direct(&self) -> Self {
        Self {
            inner: Rc::clone(&self.inner),
            reach: Reach::Own,
        }
    }

    /// The shard that owns a partition of that topic.
    pub fn owner(&self, topic: &Topic, partition: i32) -> ShardId {
        self.inner.owner(TopicPartition::new(topic.id, partition))
    }

    /// The shard that coordinates a group; none while there are no coordinators: see
    /// [`Broker::ensure_group_coordinators`].
    pub fn coordinator(&self, group: &str) -> Option<ShardId> {
        let found = coordinator::coordinator_of::<Groups>(&self.inner, group).ok();
        found.map(|(_, shard)| shard)
    }

    /// The leader epoch of a partition.
    pub fn leader_epoch(&self, topic: &Topic, partition: i32) -> i32 {
        self.inner.leader_epoch(topic, partition)
    }

    /// A produce without batches yet.
    #[inline]
    pub fn produce(&self, terms: ProduceTerms) -> Produce {
        Produce::new(&self.inner, self.reach, terms)
    }

    /// A produce of these batches, each with its topic and partition, after its ordered stage.
    pub async fn submit_produce(
        &self,
        terms: ProduceTerms,
        batches: impl IntoIterator<Item = (TopicTarget, i32, Bytes)>,
    ) -> Produce {
        let mut produce = self.produce(terms);
        for (topic, partition, batch) in batches {
            produce.add(topic, partition, batch);
        }
        if !produce.try_submit() {
            produce.submit().await;
        }
        produce
    }

    /// Fetches; parks until there is enough, the wait ends, or a partition has an error. Dropping
    /// the future forgets the fetch. Versions without sessions (below 7) have session 0 and
    /// epoch -1.
    pub async fn fetch(&self, request: FetchRequest) -> FetchOutcome {
        self.fetch_within(request, &|| false).await.0
    }

    /// As [`Broker::fetch`], with the reply memory that the records hold: to be kept until the
    /// last of them is gone. `lags` says whether the reader has yet to take what was sent to it
    /// before; it is asked when memory is.
    pub async fn fetch_within(
        &self,
        request: FetchRequest,
        lags: &dyn Fn() -> bool,
    ) -> (FetchOutcome, Option<HeldReply>) {
        fetch::fetch(&self.inner, self.reach, request, lags).await
    }

    /// Bounds what fetched records may hold on this shard, and a sixteenth of it fetch sessions; to be said
    /// before the first fetch.
    pub fn bound_replies(&self, bytes_max: u64) -> ReplyMemory {
        self.inner.fetches.bound(bytes_max);
        self.inner.fetches.memory()
    }

    /// Bounds what the groups of this shard may hold; to be said before the first is asked for.
    pub fn bound_coordinators(&self, bytes_max: u64) {
        self.inner.coordinator_memory.bound(bytes_max);
    }

    /// What the groups of this shard hold, about.
    pub fn coordinator_bytes(&self) -> u64 {
        self.inner.coordinator_memory.bytes()
    }

    /// Creates topics: durable and known to all shards when it answers. A name that the request
    /// has twice gets one outcome.
    pub async fn create_topics(
        &self,
        topics: Vec<CreateTopic>,
        validate_only: bool,
        timeout: Duration,
    ) -> Vec<CreateTopicOutcome> {
        admin::create_topics(&self.inner, topics, validate_only, timeout).await
    }

    /// Changes overrides. A resource that the request has twice gets one outcome.
    pub async fn alter_configs(
        &self,
        changes: Vec<ConfigChange>,
        validate_only: bool,
    ) -> Vec<ConfigOutcome> {
        admin::alter_configs(&self.inner, changes, validate_only).await
    }

    /// A producer id that nobody had before.
    pub async fn fresh_producer_id(&self) -> Result<i64, BrokerError> {
        fresh_producer_id(&self.inner).await
    }

    /// Sees to it that there are coordinators of groups: the topic that they keep their groups in
    /// is made if it is not there.
    pub async fn ensure_group_coordinators(&self) -> Result<(), BrokerError> {
        coordinator::ensure(&self.inner, Groups::TOPIC).await
    }

    /// What went through the partitions of this shard.
    pub fn partition_figures(&self) -> Vec<PartitionFigures> {
        let all = self.inner.partitions.borrow().all();
        all.iter().map(|partition| partition.figures()).collect()
    }

    /// Takes no more appends and ends parked fetches. The shard's storage is shut down afterwards,
    /// when every shard's broker has stopped, by whoever started it.
    pub async fn shutdown(&self) {
        self.inner.is_stopping.set(true);
        self.inner.stopping.notify_all();
        coordinator::stop::<Groups>(&self.inner);
        coordinator::stop::<Transactions>(&self.inner);
        for partition in self.inner.partitions.borrow().all() {
            partition.stop();
        }
    }

    /// Panics if what must hold does not. The simulator calls it after each step.
    pub fn check_invariants(&self) {
        let inner = &self.inner;
        inner.image.borrow().check_invariants();
        inner.fetches.check_invariants();
        let bytes = inner.groups.check_invariants() + inner.transactions.check_invariants();
        assert_eq!(
            bytes,
            inner.coordinator_memory.bytes(),
            "memory of coordinators"
        );
        for partition in inner.partitions.borrow().all() {
            assert_eq!(
                inner.owner(partition.tp()),
                inner.shard,
                "a partition is open at its owner only"
            );
            partition.check_invariants();
        }
    }
}

impl Inner {
    pub(crate) fn image(&self) -> Arc<MetadataImage> {
        self.image.borrow().clone()
    }

    pub(crate) fn settings(&self) -> Arc<BrokerSettings> {
        self.image.borrow().settings().clone()
    }

    pub(crate) fn owner(&self, tp: TopicPartition) -> ShardId {
        owner(tp, self.shards)
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.get()
    }

    pub(crate) fn leader_epoch(&self, topic: &Topic, partition: i32) -> i32 {
        if let Some(origin) = &topic.origin {
            return origin.leader_epoch(partition, self.generation.0);
        }
        if planted::is(Planted::EpochNotRaised) {
            return 0;
        }
        let epoch = self.generation.0.saturating_sub(topic.created_generation);
        i32::try_from(epoch).unwrap_or(i32::MAX)
    }

    /// Removes what that set watches.
    pub(crate) fn unwatch(&self, set: u64, tps: &[TopicPartition]) {
        let partitions = self.partitions.borrow();
        for partition in tps.iter().filter_map(|tp| partitions.find(*tp).ok()) {
            partition.unwatch(set);
        }
    }
}
