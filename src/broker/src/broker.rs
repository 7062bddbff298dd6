//! The broker's state on each of its threads, and its public entry points. [`Broker::start`] builds
//! one thread's state, a `BrokerShard`, and starts its background tasks. [`Broker`] is the public
//! handle to that state, and the other modules of this crate add their own methods to both types.
//!
//! - A *shard* is a thread that is pinned to one CPU and owns some of the partitions.
//! - The *mesh* is the bounded queues through which shards call each other.
//! - A *credit* is one slot of such a queue. A request occupies it until its reply arrives.
//! - The *bucket* is the object store behind tiered storage and backups.

use crate::Owner;
use crate::clamp_warning::ClampWarning;
use crate::control_plane::LocalControlPlane;
use crate::coordinator::{self, CoordinatorMemory, Coordinators};
use crate::cross_shard::{ShardReply, ShardRequest};
use crate::fetch::{FetchOutcome, FetchRequest, Fetches, ImplicitSession};
use crate::link::Links;
use crate::metrics::TopicTraffic;
use crate::placement::{Handoff, Mover, ShardRouter, ShardTable};
use crate::produce::{PartitionBatch, Produce, ProduceParams};
use crate::producer_ids::ProducerIds;
use crate::remote::RemoteStorage;
use crate::remote::backup::format::BackupContents;
use crate::remote::bucket_replica::BucketReplicas;
use crate::remote::journal_views::JournalViews;
use crate::replica_manager::ReplicaManager;
use crate::response_memory::{ResponseMemory, ResponseReservation};
use crate::routing::Routing;
use crate::schema_ids::SchemaIds;
use crate::shard_load::{LoadInbox, LoadMeter};
use crate::share::Shares;
use crate::transaction::{Evictor, TransactionChannel};
use crate::{BrokerError, ControlPlane, fetch};
use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use tailwater_group::GroupCoordinatorShard;
use tailwater_metadata::config::BrokerSettings;
use tailwater_metadata::{
    BudgetStatus, MetadataImage, MetadataState, Nodes, PartitionState, Topic,
};
use tailwater_partition::{PartitionStats, PartitionTable, ProducerBudget, ReplicaContext};
use tailwater_record::Workspace;
use tailwater_shards::sync::{Notify, Semaphore};
use tailwater_shards::{Mesh, ShardId, UnattachedMesh};
use tailwater_storage::{Generation, Recovered, RecoveryTopicInfo, Storage, TopicPartition};
use tailwater_transaction::TransactionCoordinatorShard;
use uuid::Uuid;

/// One shard's handle to the cross-shard message channels (the mesh).
pub type BrokerMesh = Mesh<ShardRequest, ShardReply>;
/// One shard's mesh endpoints before the shard attaches to them.
pub type BrokerMeshEnds = UnattachedMesh<ShardRequest, ShardReply>;

/// Limit on requests in flight from one shard to another. Further requests wait, which applies
/// backpressure to their connections.
pub(crate) const MESH_CREDITS: usize = 256;
/// The part of [`MESH_CREDITS`] that a cluster node keeps for metadata updates, health checks and
/// controller requests. It exceeds the number of controller requests that a shard can have in
/// flight.
const CONTROL_CREDITS: usize = 32;
/// Limit on metadata changes that a shard has in flight to the controller. Changes run serially,
/// and each holds a mesh credit (a slot for one cross-shard request) until it is durable. Further
/// changes wait locally, so that they do not take credits from produce requests.
pub(crate) const CHANGES_MAX: u64 = 16;
/// Limit on cross-shard requests in flight that may wait for disk I/O (timestamp lookups,
/// DeleteRecords), so that they cannot take all mesh credits (the slots for cross-shard requests).
pub(crate) const DISK_REQUESTS_MAX: u64 = 64;
/// Limit on offset lookups in flight that wait for the bucket. Further lookups wait for a slot
/// until their timeout.
const REMOTE_LOOKUPS_MAX: u64 = 16;

/// Creates the mesh for `shards` shards and returns the endpoints of each shard.
pub fn broker_mesh(shards: u16) -> Vec<BrokerMeshEnds> {
    tailwater_shards::mesh(shards, MESH_CREDITS)
}

/// Startup configuration, the same for every shard's broker.
#[derive(Clone, Debug)]
pub struct BrokerConfig {
    /// The broker IDs advertised to clients.
    pub nodes: Nodes,
    /// The path that DescribeLogDirs reports.
    pub data_dir: String,
    /// Whether the broker is a node of a cluster. It then starts with empty metadata, and runs no
    /// controller of its own.
    pub is_cluster_node: bool,
    /// The bucket for tiered storage and backups, if any.
    pub remote: Option<tailwater_tiered::RemoteConfig>,
}

/// State recovered at startup, the same for every shard's broker.
#[derive(Clone, Debug)]
pub struct RecoveredMetadata {
    /// The generation: a number that identifies this run of the process and increases with each
    /// restart.
    pub generation: Generation,
    /// The data directory's cluster id.
    pub cluster_id: Uuid,
    /// The cluster metadata, replayed on top of the static settings.
    pub metadata: MetadataState,
    /// The number of shards that own partitions. The others only serve connections.
    log_shards: u16,
    /// The owners of the partitions in `metadata`.
    shard_table: ShardTable,
}

impl RecoveredMetadata {
    /// Completes a recovery: gives each recovered log to one of the first `log_shards` shards, and
    /// returns the state with which every shard's broker starts.
    ///
    /// A log goes where `metadata` places its partition. A cluster node starts with empty metadata,
    /// so its logs stay on the shards that had them.
    ///
    /// # Panics
    /// Panics unless `log_shards` is between 1 and the shard count.
    pub fn new(recovered: &mut Recovered, metadata: MetadataState, log_shards: u16) -> Self {
        assert!((1..=recovered.shard_states.len()).contains(&log_shards.into()));

        let image = metadata.image();
        let slots = image.slots(log_shards);
        let mut shard_table = ShardTable::default();
        for topic in image.topics() {
            shard_table.add_partitions(topic, |index| topic.placed_shard(index, slots, log_shards));
        }

        recovered.place_logs(|tp, last_shard| match image.topic_by_id(tp.topic) {
            Some(_) => shard_table.owner(tp),
            None => ShardId(last_shard.0 % log_shards),
        });

        Self {
            generation: recovered.generation,
            cluster_id: recovered.cluster_id,
            metadata,
            log_shards,
            shard_table,
        }
    }
}

/// Returns what storage recovery needs to know about the topics that exist in `metadata`.
pub fn recovery_topics(metadata: &MetadataState) -> BTreeMap<Uuid, RecoveryTopicInfo> {
    let mut topics = BTreeMap::new();
    for topic in metadata.image().topics() {
        let partitions = topic.partitions;
        topics.insert(topic.id, RecoveryTopicInfo { partitions });
    }
    topics
}

/// Handle to one shard's broker; cheap to clone. Methods must be called on that shard. They forward
/// work for other shards' partitions through the cross-shard channels (the mesh).
#[derive(Clone)]
pub struct Broker {
    pub(crate) inner: Rc<BrokerShard>,
    pub(crate) routing: Routing,
    /// The principal on whose behalf this handle acts. `None` is the cluster itself.
    pub(crate) requester: Option<Owner>,
}

/// A handle that does not keep the broker alive, for objects that the broker owns.
#[derive(Clone)]
pub struct WeakBroker(Weak<BrokerShard>);

impl WeakBroker {
    /// Returns the broker, unless it has been dropped.
    pub fn upgrade(&self) -> Option<Broker> {
        Some(Broker {
            inner: self.0.upgrade()?,
            routing: Routing::AnyShard,
            requester: None,
        })
    }
}

/// The per-shard state that all broker modules share.
pub(crate) struct BrokerShard {
    /// This shard's ID.
    pub(crate) shard: ShardId,
    /// The number of shards in the process.
    pub(crate) shards: u16,
    /// The number of shards that own partitions. The others only serve connections.
    pub(crate) log_shards: u16,
    /// The broker IDs under which this process is advertised.
    pub(crate) nodes: Nodes,
    pub(crate) cluster_id: Uuid,
    /// The number of this run of the process, which rises with each restart.
    pub(crate) generation: Generation,
    pub(crate) data_dir: String,
    pub(crate) mesh: BrokerMesh,
    pub(crate) storage: Storage,
    /// The open replicas that this shard owns.
    pub(crate) partitions: RefCell<PartitionTable>,
    /// The owners of all partitions.
    pub(crate) router: ShardRouter,
    /// This shard's part in the move of partitions that is in progress.
    pub(crate) handoff: Handoff,
    /// The state of the task that directs those moves. Used only on shard 0.
    pub(crate) mover: Mover,
    /// The fetch sessions and the memory for fetch responses.
    pub(crate) fetches: Fetches,
    /// The state of share groups (KIP-932) on this shard.
    pub(crate) shares: Box<Shares>,
    pub(crate) traffic: TopicTraffic,
    /// The work that this shard has recently done, for the shard balancer.
    pub(crate) load_meter: Rc<LoadMeter>,
    /// The loads that the shards have measured. Used only on shard 0.
    pub(crate) load_inbox: Rc<LoadInbox>,
    /// The group coordinators for the `__consumer_offsets` partitions that this shard owns.
    pub(crate) groups: Coordinators<GroupCoordinatorShard>,
    /// The transaction coordinators for the `__transaction_state` partitions that this shard owns.
    pub(crate) transactions: Coordinators<TransactionCoordinatorShard>,
    /// What those coordinators share for evicting transactional IDs.
    pub(crate) evictor: Evictor,
    /// The connections for transaction requests to other brokers; present in a cluster only.
    pub(crate) transaction_channel: OnceCell<Rc<dyn TransactionChannel>>,
    /// The memory budget shared by this shard's coordinators.
    pub(crate) coordinator_memory: Rc<CoordinatorMemory>,
    /// Scratch memory for validating record batches.
    pub(crate) workspace: RefCell<Workspace>,
    /// Scratch memory for validations that yield in the middle of a batch, and so cannot borrow
    /// `workspace`.
    pub(crate) yielding_workspaces: [futures_util::lock::Mutex<Workspace>; 2],
    /// The appends that wait for space in the write-ahead log (WAL).
    pub(crate) append_queue: crate::produce::AppendQueue,
    /// Warns of configured batch size limits that exceed what this broker accepts. Used only on
    /// shard 0, which sees every metadata change first.
    pub(crate) clamp_warning: ClampWarning,
    /// Limits the metadata changes in flight to the controller.
    pub(crate) metadata_changes: Semaphore,
    /// Limits the cross-shard requests in flight that may wait for disk I/O.
    pub(crate) disk_requests: Semaphore,
    /// Limits the offset lookups in flight that wait for the bucket.
    pub(crate) remote_lookups: Semaphore,
    /// Limits the requests for a producer ID block in flight. They have their own limit, so that
    /// they do not wait behind this shard's other metadata changes.
    pub(crate) producer_id_requests: Semaphore,
    pub(crate) producer_ids: ProducerIds,
    /// The state of the links, which mirror topics from other clusters.
    pub(crate) links: Box<Links>,
    /// The registered schema IDs, for topics that validate them.
    pub(crate) schema_ids: Box<SchemaIds>,
    pub(crate) is_cluster_node: bool,
    pub(crate) replica_manager: Box<ReplicaManager>,
    /// The route by which requests reach the controller. Present on shard 0 only.
    pub(crate) control_plane: OnceCell<Rc<dyn ControlPlane>>,
    /// The newest copy of the cluster metadata in the bucket. `None` until there is a copy, and
    /// once another cluster has taken over the bucket.
    pub(crate) backup: RefCell<Option<Arc<BackupContents>>>,
    /// How far a read-only broker, which serves another cluster's bucket, has read each diskless
    /// partition.
    pub(crate) journal_views: RefCell<JournalViews>,
    /// The copies of other brokers' diskless partitions, for the consumers in this rack.
    pub(crate) bucket_replicas: Box<BucketReplicas>,
    /// Present if the broker has a bucket.
    pub(crate) remote: Option<RemoteStorage>,
    /// Wakes background tasks when the shutdown begins.
    pub(crate) stopping: Notify,
    is_stopping: Cell<bool>,
    /// The newest cluster metadata that this shard has applied.
    pub(crate) image: RefCell<Arc<MetadataImage>>,
}

impl Broker {
    /// Starts this shard's broker: opens the logs that the shard owns and begins serving other
    /// shards, including requests that they queued earlier.
    ///
    /// # Errors
    /// `StoredMetadata` if stored producer state cannot be decoded.
    pub fn start(
        recovered: RecoveredMetadata,
        storage: Storage,
        mesh: BrokerMesh,
        config: &BrokerConfig,
    ) -> Result<Self, BrokerError> {
        let shard = mesh.shard();
        let shards = mesh.shards();
        let image = Arc::new(recovered.metadata.image().clone());
        tailwater_shards::set_poll_mode(image.settings().poll);
        let fetches = Fetches::new(image.settings().fetch_sessions_max, shard, shards);
        let context = ReplicaContext::new(config.nodes.id(shard), image.clone());
        let producers = ProducerBudget::new(storage.clone());
        let partitions = PartitionTable::new(context.clone(), producers, config.is_cluster_node);

        let inner = Rc::new(BrokerShard {
            shard,
            shards,
            log_shards: recovered.log_shards,
            nodes: config.nodes.clone(),
            cluster_id: recovered.cluster_id,
            generation: recovered.generation,
            data_dir: config.data_dir.clone(),
            mesh,
            partitions: RefCell::new(partitions),
            router: ShardRouter::new(recovered.shard_table),
            handoff: Handoff::default(),
            mover: Mover::new(),
            fetches,
            traffic: TopicTraffic::default(),
            load_meter: Rc::new(LoadMeter::new(shard, recovered.log_shards)),
            load_inbox: Rc::default(),
            shares: Box::new(Shares::new()),
            groups: Coordinators::new(),
            transactions: Coordinators::new(),
            evictor: Evictor::new(storage.clone()),
            transaction_channel: OnceCell::new(),
            coordinator_memory: CoordinatorMemory::new(storage.clone()),
            storage,
            workspace: RefCell::new(Workspace::new()),
            yielding_workspaces: Default::default(),
            append_queue: Default::default(),
            clamp_warning: ClampWarning::default(),
            metadata_changes: Semaphore::new(CHANGES_MAX),
            disk_requests: Semaphore::new(DISK_REQUESTS_MAX),
            remote_lookups: Semaphore::new(REMOTE_LOOKUPS_MAX),
            producer_id_requests: Semaphore::new(1),
            producer_ids: ProducerIds::new(),
            links: Box::new(Links::new()),
            schema_ids: Box::new(SchemaIds::new()),
            is_cluster_node: config.is_cluster_node,
            replica_manager: Box::new(ReplicaManager::new(context)),
            control_plane: OnceCell::new(),
            backup: RefCell::default(),
            journal_views: RefCell::default(),
            bucket_replicas: Box::default(),
            remote: config.remote.clone().map(RemoteStorage::new),
            stopping: Notify::new(),
            is_stopping: Cell::new(false),
            image: RefCell::new(image),
        });

        // Start the source of metadata. A cluster node gets its control plane later, from
        // `set_control_plane`. A standalone broker runs its own controller on shard 0.
        if config.is_cluster_node {
            inner.mesh.reserve_credits(CONTROL_CREDITS);
            inner.replica_manager.start_replication(&inner);
        } else if shard == ShardId(0) {
            LocalControlPlane::start(&inner, recovered.metadata);
        }

        // Open the logs before serving other shards, whose requests may already be queued.
        inner.open_recovered_replicas()?;
        crate::cross_shard::serve(&inner);
        Mover::start(&inner);
        crate::remote::start(&inner);
        crate::shard_load::start(&inner);
        crate::producer_memory::start(&inner);
        coordinator::start::<GroupCoordinatorShard>(&inner);
        coordinator::start::<TransactionCoordinatorShard>(&inner);

        Ok(Self {
            inner,
            routing: Routing::AnyShard,
            requester: None,
        })
    }

    /// Returns this shard's metadata image. The image is immutable; hold it for the duration of a
    /// request.
    pub fn image(&self) -> Arc<MetadataImage> {
        self.inner.image()
    }

    /// Returns the broker ID under which this shard is advertised.
    pub fn broker_id(&self) -> i32 {
        self.inner.broker_id()
    }

    /// Returns the shards that own the partitions at present.
    pub fn shard_table(&self) -> ShardTable {
        self.inner.router.table().clone()
    }

    /// Returns the number of shards that own partitions. The others only serve connections.
    pub fn log_shards(&self) -> u16 {
        self.inner.log_shards
    }

    /// Returns a handle that does not keep the broker alive.
    pub fn downgrade(&self) -> WeakBroker {
        WeakBroker(Rc::downgrade(&self.inner))
    }

    /// Returns a handle to `shard` that forwards work to other shards.
    pub(crate) fn of(shard: &Rc<BrokerShard>) -> Self {
        Self {
            inner: Rc::clone(shard),
            routing: Routing::AnyShard,
            requester: None,
        }
    }

    /// Returns the cluster ID.
    pub fn cluster_id(&self) -> Uuid {
        let image = self.inner.image.borrow();
        image
            .cluster()
            .map_or(self.inner.cluster_id, |cluster| cluster.id())
    }

    /// Returns a handle for connections to this shard's own port. The handle rejects partitions and
    /// groups of other shards with NOT_LEADER_OR_FOLLOWER and NOT_COORDINATOR, and its listings
    /// cover this shard only. Metadata and administrative changes still apply to the whole process.
    pub fn direct(&self) -> Self {
        Self {
            inner: Rc::clone(&self.inner),
            routing: Routing::LocalOnly,
            requester: None,
        }
    }

    /// Returns a handle that charges `requester` for the groups, offsets, transactional IDs and
    /// sessions that it creates. `None` is the cluster itself, which may use the reserve.
    #[must_use]
    pub fn on_behalf_of(&self, requester: Option<Owner>) -> Self {
        Self {
            inner: Rc::clone(&self.inner),
            routing: self.routing,
            requester,
        }
    }

    /// Returns the shard of this node that serves a partition, or `None` if there is no such
    /// partition.
    pub fn partition_shard(&self, topic_id: Uuid, partition: i32) -> Option<ShardId> {
        let partitions = self.image().topic_by_id(topic_id)?.partitions;
        let exists = (0..partitions).contains(&partition);
        exists.then(|| self.inner.owner(TopicPartition::new(topic_id, partition)))
    }

    /// Returns the principal on whose behalf this handle acts.
    pub(crate) fn requester(&self) -> Option<Owner> {
        self.requester.clone()
    }

    /// Returns the name of the principal on whose behalf this handle acts.
    pub(crate) fn principal(&self) -> Option<&Arc<str>> {
        self.requester.as_ref().map(|owner| &owner.principal)
    }

    /// Returns the shard that owns a partition of `topic`.
    #[cfg(test)]
    pub(crate) fn owner(&self, topic: &Topic, partition: i32) -> ShardId {
        self.inner.owner(TopicPartition::new(topic.id, partition))
    }

    /// Returns the shard that coordinates a group, or `None` until `__consumer_offsets` exists (see
    /// [`Broker::ensure_group_coordinators`]).
    #[cfg(test)]
    pub(crate) fn coordinator(&self, group: &str) -> Option<ShardId> {
        let found = coordinator::coordinator_of::<GroupCoordinatorShard>(&self.inner, group).ok();
        found.map(|location| location.owner)
    }

    /// Returns the leader, leader epoch, replicas and ISR of a partition. Does not allocate.
    pub fn partition_state(&self, topic: &Topic, partition: i32) -> PartitionState {
        self.inner.partition_state(topic, partition)
    }

    /// Creates an empty produce operation, to which the caller adds batches.
    #[inline]
    pub fn produce(&self, params: ProduceParams) -> Produce {
        Produce::new(&self.inner, self.routing, params)
    }

    /// Creates a produce operation from `batches` and submits it, which fixes its order relative to
    /// later requests.
    pub async fn submit_produce(
        &self,
        params: ProduceParams,
        batches: impl IntoIterator<Item = PartitionBatch>,
    ) -> Produce {
        let mut produce = self.produce(params);
        for PartitionBatch {
            topic,
            partition,
            batch,
        } in batches
        {
            produce.add(topic, partition, batch);
        }
        if !produce.try_submit() {
            produce.submit().await;
        }
        produce
    }

    /// Handles a fetch. Waits until enough bytes are available, the maximum wait elapses or a
    /// partition has an error. Dropping the future cancels the fetch. For versions without fetch
    /// sessions (below 7), pass session ID 0 and epoch -1.
    pub async fn fetch(&self, request: FetchRequest) -> FetchOutcome {
        let never_lags = || false;
        let fetching = self.fetch_with_reservation(request, None, &never_lags);
        let (outcome, _reservation) = fetching.await;
        outcome
    }

    /// Like [`Broker::fetch`], but also returns the response memory reserved for the records, which
    /// the caller must hold until the records are dropped. `lags` is called when memory is reserved
    /// and reports whether the client has yet to read earlier responses. With `implicit`, a fetch
    /// without a session reuses the work of the connection's previous one.
    pub async fn fetch_with_reservation(
        &self,
        request: FetchRequest,
        implicit: Option<&ImplicitSession>,
        lags: &dyn Fn() -> bool,
    ) -> (FetchOutcome, Option<ResponseReservation>) {
        fetch::fetch(
            &self.inner,
            self.routing,
            self.principal(),
            implicit,
            request,
            lags,
        )
        .await
    }

    /// Sets this shard's memory limit for fetched records. The fetch session cache gets a sixteenth
    /// of that limit. Must be called before the first fetch.
    pub fn set_response_memory_limit(&self, bytes_max: u64) -> ResponseMemory {
        self.inner.fetches.set_limit(bytes_max);
        self.inner.fetches.memory()
    }

    /// Sets the memory limit of this shard's coordinators. Must be called before the first
    /// coordinator request.
    pub fn set_coordinator_memory_limit(&self, bytes_max: u64) {
        self.inner.coordinator_memory.set_limit(bytes_max);
    }

    /// Returns the approximate memory used by this shard's coordinators, in bytes.
    pub fn coordinator_bytes(&self) -> u64 {
        self.inner.coordinator_memory.total_bytes()
    }

    /// Returns how full the budgets of the metadata and of the coordinators are.
    ///
    /// # Errors
    /// Fails if a shard has stopped.
    pub async fn budget_status(&self) -> Result<BudgetStatus, BrokerError> {
        let read = async |broker: &Rc<BrokerShard>| broker.coordinator_memory.utilization();
        let mut fullest = self.inner.coordinator_memory.utilization();
        for utilization in self.inner.broadcast(read).await {
            let utilization = utilization.map_err(|_| BrokerError::ShuttingDown)?;
            if utilization.used > fullest.used {
                fullest = utilization;
            }
        }

        Ok(BudgetStatus {
            metadata: self.image().budget_utilizations(),
            coordinator_memory: fullest,
        })
    }

    /// Returns the number of partitions of this shard.
    pub fn partition_count(&self) -> usize {
        self.inner.partitions.borrow().count()
    }

    /// Returns statistics for each partition of this shard.
    pub fn partition_stats(&self) -> Vec<PartitionStats> {
        let all = self.inner.partitions.borrow().all();
        all.iter().map(|partition| partition.stats()).collect()
    }

    /// Stops accepting appends and completes delayed fetches. The caller shuts down the shard's
    /// storage afterwards, once the brokers of all shards have stopped.
    pub async fn shutdown(&self) {
        // Set the flag first, so that the tasks woken below see it.
        self.inner.is_stopping.set(true);
        self.inner.stopping.notify_all();
        self.inner.schema_ids.wake();
        self.inner.router.resume();

        self.inner.shares.stop();
        self.inner.replica_manager.stop();
        self.inner.bucket_replicas.stop();
        coordinator::stop::<GroupCoordinatorShard>(&self.inner);
        coordinator::stop::<TransactionCoordinatorShard>(&self.inner);

        for partition in self.inner.partitions.borrow().all() {
            partition.stop();
        }
    }

    /// Panics if an invariant is violated. The simulator calls it after each step.
    pub fn check_invariants(&self) {
        let inner = &self.inner;
        inner.image.borrow().check_invariants();
        inner.fetches.check_invariants();

        // The memory that the coordinators and share groups report must add up to the shared total.
        let bytes = inner.groups.check_invariants()
            + inner.transactions.check_invariants()
            + inner.shares.bytes.get();
        assert_eq!(
            bytes,
            inner.coordinator_memory.bytes(),
            "coordinator memory accounting is inconsistent"
        );

        for partition in inner.partitions.borrow().all() {
            let tp = partition.tp();
            let is_deleted = inner.router.table().owners_of(tp.topic).is_empty();
            assert!(
                inner.owner(tp) == inner.shard || is_deleted,
                "partition is open on a shard that does not own it"
            );
            partition.check_invariants();
        }
    }
}

impl BrokerShard {
    pub(crate) fn image(&self) -> Arc<MetadataImage> {
        self.image.borrow().clone()
    }

    pub(crate) fn settings(&self) -> Arc<BrokerSettings> {
        self.image.borrow().settings().clone()
    }

    /// Returns the shard that owns a partition now. After an await, it may be another.
    #[inline]
    pub(crate) fn owner(&self, tp: TopicPartition) -> ShardId {
        if self.log_shards == 1 {
            return ShardId(0);
        }
        self.router.table().owner(tp)
    }

    /// Returns the partitions of `topic` that this shard owns now.
    pub(crate) fn own_partitions(&self, topic: &Topic) -> impl Iterator<Item = TopicPartition> {
        self.router.table().owned_by(self.shard, topic.id)
    }

    /// Returns the broker ID under which this shard is advertised. In a cluster it is the node ID.
    pub(crate) fn broker_id(&self) -> i32 {
        self.nodes.id(self.shard)
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.get()
    }

    pub(crate) fn partition_state(&self, topic: &Topic, partition: i32) -> PartitionState {
        if let Some(state) = topic.state(partition) {
            return state.clone();
        }

        // The metadata has no state for this partition, so the owning shard is its only replica.
        let owner = self.owner(TopicPartition::new(topic.id, partition));
        PartitionState::unreplicated(topic, partition, self.generation.0, self.nodes.id(owner))
    }

    /// Unregisters the watches (requests to be notified of new records) that one fetch has on the
    /// given partitions. `watch_set` identifies that fetch.
    pub(crate) fn unwatch(&self, watch_set: u64, tps: &[TopicPartition]) {
        let partitions = self.partitions.borrow();
        for partition in tps.iter().filter_map(|tp| partitions.find(*tp).ok()) {
            partition.unwatch(watch_set);
        }
        for replica in tps.iter().filter_map(|tp| self.bucket_replicas.get(*tp)) {
            replica.partition.unwatch(watch_set);
        }
    }
}
