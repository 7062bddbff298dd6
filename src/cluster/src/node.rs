//! Starts and stops a node's *control plane*, the tasks that keep it in the cluster, and connects
//! it to the broker.
//!
//! [`Node::start`] builds four parts, and runs their tasks on shard 0 (the first core's thread):
//!
//! - The *quorum* is this node's member of the Raft group that replicates the metadata.
//! - The *controller client* sends requests to the active controller, on whichever node it runs.
//! - The *publisher* hands committed metadata to all shards.
//! - The *lifecycle* registers the broker and sends its heartbeats.
//!
//! The first task that fails stops the node; see [`Node::failed`].

use std::path::{Path, PathBuf};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{FutureExt, LocalBoxFuture};
use tailwater_broker::{Broker, BrokerError, ControlPlane};
use tailwater_metadata::balancer::BalancerStatus;
use tailwater_metadata::config::BrokerSettings;
use tailwater_metadata::request::ItemResults;
use tailwater_metadata::{
    BrokerIdentity, ControllerRequest, ControllerResponse, Endpoint, MetadataError, MetadataState,
    supported_features,
};
use tailwater_shards::sync::Semaphore;
use tailwater_shards::{Task, YieldBudget, dir, now, random_uuid, shard_count, spawn, timeout};
use tailwater_storage::{CLUSTER_DIR_NAME, ClusterPlan, Generation, Storage};
use uuid::Uuid;

use crate::cached_topics::CachedTopics;
use crate::controller_client::{ControllerClient, NoResponse, Versioned};
use crate::error::Failure;
use crate::lifecycle::BrokerLifecycle;
use crate::publisher::MetadataPublisher;
use crate::quorum::{Quorum, QuorumParams, check_voters, discover, restored_state};
use crate::rpc::{self, PeerResponse};
use crate::{ClusterConfig, ClusterError, PeerConnector, StorageSettings, peer_monitor};

/// The name of the cluster listener in a registration.
const CLUSTER_LISTENER: &str = "CLUSTER";
/// The longest that a request waits for the active controller.
const CONTROLLER_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest that an admin request waits while most voters are unreachable. It is short, because
/// other admin requests may be waiting behind it.
const LOST_QUORUM_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest that the response to an admin request waits for this node to apply the changes.
const PUBLICATION_TIMEOUT: Duration = Duration::from_secs(2);
/// The most admin requests that this node has in flight to the controller. Each needs a connection;
/// others wait.
const ADMIN_REQUESTS_MAX: u64 = 4;
/// The longest that a stopping controller waits for its successor.
const RESIGNATION_TIMEOUT: Duration = Duration::from_millis(500);

/// The inputs of [`Node::start`].
pub struct NodeParams {
    /// The node's configuration. It has at least one voter.
    pub config: ClusterConfig,
    /// Shard 0's broker.
    pub broker: Broker,
    /// Shard 0's storage.
    pub storage: Storage,
    /// The connector for other nodes.
    pub peers: PeerConnector,
    /// The static broker settings.
    pub settings: Arc<BrokerSettings>,
    /// The data directory.
    pub data_dir: PathBuf,
    /// The node ID.
    pub node_id: i32,
    /// The ID of the data directory.
    pub directory: Uuid,
    /// The number of startups on the data directory.
    pub generation: Generation,
    /// Whether recovery found any partition's log.
    pub has_logs: bool,
    /// The node's bucket and encryption settings.
    pub storage_settings: StorageSettings,
    /// The advertised addresses of the client listeners.
    pub listeners: Vec<Endpoint>,
    /// The metadata of a standalone data directory that is to be converted.
    pub standalone_metadata: Option<MetadataState>,
}

/// A running control plane. It lives on shard 0.
pub struct Node {
    services: Rc<Services>,
    lifecycle: Rc<BrokerLifecycle>,
    failure: Rc<Failure>,
    tasks: Vec<Task<()>>,
}

/// The parts of the control plane that serve the broker's calls.
struct Services {
    broker: Broker,
    quorum: Rc<Quorum>,
    client: Rc<ControllerClient>,
    publisher: Rc<MetadataPublisher>,
    admin_requests: Semaphore,
}

impl Node {
    /// Opens the metadata log and starts to join the cluster. Does not wait for other nodes. Call
    /// it after every shard has started its broker, and before the cluster listener accepts
    /// connections.
    ///
    /// # Errors
    /// Fails if the metadata log cannot be opened, or a standalone data directory cannot be
    /// converted.
    pub fn start(mut params: NodeParams) -> LocalBoxFuture<'static, Result<Self, ClusterError>> {
        Box::pin(async move {
            assert!(!params.config.voters.is_empty(), "a cluster has voters");
            let failure = Rc::new(Failure::default());
            let quorum = Rc::new(Box::pin(open_quorum(&mut params, &failure)).await?);
            let client = Rc::new(ControllerClient::new(
                Rc::clone(&quorum),
                params.peers.clone(),
            ));
            let identity = identity(&params, &quorum);
            let NodeParams {
                config,
                broker,
                storage,
                peers,
                data_dir,
                ..
            } = params;

            let cached_topics = CachedTopics::load(&data_dir.join(CLUSTER_DIR_NAME)).await?;
            let publisher = Rc::new(MetadataPublisher::new(
                Rc::clone(&quorum),
                broker.clone(),
                storage,
                data_dir.clone(),
                cached_topics,
            ));

            // A backup may lack acknowledged records. Flag the data directory durably, so that the
            // registration tells the controller.
            if config.restored_from_backup {
                publisher.set_loss_mark(true).await?;
            }

            let lifecycle = BrokerLifecycle::new(
                identity,
                &config,
                Rc::clone(&quorum),
                broker.clone(),
                Rc::clone(&client),
                Rc::clone(&publisher),
            );

            let services = Rc::new(Services {
                broker: broker.clone(),
                quorum,
                client,
                publisher,
                admin_requests: Semaphore::new(ADMIN_REQUESTS_MAX),
            });
            broker.set_control_plane(Rc::new(BrokerLink(Rc::downgrade(&services))));

            let mut node = Self {
                services,
                lifecycle: Rc::new(lifecycle),
                failure,
                tasks: Vec::new(),
            };
            node.spawn_tasks(peers, data_dir);
            Ok(node)
        })
    }

    fn spawn_tasks(&mut self, peers: PeerConnector, data_dir: PathBuf) {
        let Services { quorum, broker, .. } = &*self.services;
        let monitor = peer_monitor::run(Rc::clone(quorum), peers.clone(), broker.clone());
        self.tasks.push(spawn("peer monitor", Box::pin(monitor)));

        let broker = broker.clone();
        let connector = peers.clone();
        self.spawn("controller", async move |quorum, _| {
            quorum.run(&broker, &connector).await;
            Ok(())
        });

        self.spawn("pauses", async |quorum, _| {
            quorum.delays.watch_pauses().await;
            Ok(())
        });

        self.spawn("metadata log", async |quorum, _| {
            Err(quorum.raft.failed().await.into())
        });

        self.spawn("restored voters", async move |quorum, _| {
            quorum.add_restored_voters(&data_dir).await
        });

        let connector = peers.clone();
        self.spawn("broker lifecycle", async move |quorum, lifecycle| {
            // Check a new node's configuration before it registers. The registration of a
            // misconfigured node would remain after it exits, and would attract replicas.
            if quorum.cluster_id.get().is_none() {
                check_voters(quorum, &connector).await?;
            }
            lifecycle.run().await
        });

        self.spawn("voter discovery", async move |quorum, lifecycle| {
            discover(quorum, &peers, || lifecycle.is_registered()).await
        });
    }

    /// Spawns a task whose error stops the node.
    fn spawn(
        &mut self,
        name: &'static str,
        run: impl AsyncFnOnce(&Quorum, &BrokerLifecycle) -> Result<(), ClusterError> + 'static,
    ) {
        let quorum = Rc::clone(&self.services.quorum);
        let lifecycle = Rc::clone(&self.lifecycle);
        let failure = Rc::clone(&self.failure);
        self.tasks.push(spawn(name, async move {
            if let Err(error) = Box::pin(run(&quorum, &lifecycle)).await {
                failure.report(error);
            }
        }));
    }

    /// Returns the cluster ID, or `None` until the node has joined a cluster for the first time.
    pub fn cluster_id(&self) -> Option<Uuid> {
        let quorum = &self.services.quorum;

        // Recovering a cluster that has lost most voters gives its quorum a new ID. The cluster ID
        // remains the first one.
        quorum
            .former_ids()
            .first()
            .copied()
            .or(quorum.cluster_id.get())
    }

    /// Returns whether this node is the active controller.
    pub fn is_active_controller(&self) -> bool {
        self.services.quorum.is_active_controller()
    }

    /// Returns the balancer's status if this node is the active controller.
    pub fn balancer_status(&self) -> Option<Arc<BalancerStatus>> {
        self.services.quorum.balancer_status()
    }

    /// Returns whether the node is in contact with a controller, apart from interruptions as short
    /// as an election.
    pub fn is_connected(&self) -> bool {
        self.lifecycle.is_connected()
    }

    /// Returns whether this node has lost its metadata log, and its vote still belongs to that log.
    /// The quorum then lacks one voter.
    pub fn awaits_vote(&self) -> bool {
        let raft = &self.services.quorum.raft;
        let own = raft.id();
        raft.status().members.iter().any(|known| {
            known.is_voter && known.member.id.node_id == own.node_id && known.member.id != own
        })
    }

    /// Returns the latest Raft term that this node knows of.
    pub fn raft_term(&self) -> u64 {
        self.services.quorum.raft.status().term
    }

    /// Waits until every shard has current metadata, and the broker is unfenced.
    pub async fn ready(&self) {
        let publisher = &self.services.publisher;
        while !publisher.is_unfenced() {
            publisher.published().await;
        }
    }

    /// Waits until the node cannot continue, for example because another process has its ID. The
    /// server must then stop.
    pub async fn failed(&self) -> ClusterError {
        self.failure.wait().await
    }

    /// Hands this node's leaderships to other nodes. Takes a few seconds at most, even without a
    /// quorum. All shards must keep serving clients and peers until it returns.
    pub fn controlled_shutdown(&self) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            if self.failure.is_reported() {
                return;
            }
            self.lifecycle.controlled_shutdown().await;

            // An active controller also hands over the quorum's leadership, if there is another
            // voter.
            let quorum = &self.services.quorum;
            let voters = quorum
                .raft
                .status()
                .members
                .into_iter()
                .filter(|member| member.is_voter);
            if quorum.is_active_controller() && voters.count() > 1 {
                let resign = async {
                    quorum.raft.resign().await;
                    // Stay until a successor is elected, because it may need this node's vote.
                    while quorum
                        .leader()
                        .is_none_or(|leader| leader.id == quorum.raft.id())
                    {
                        quorum.raft.changed().await;
                    }
                };
                let _ = timeout(RESIGNATION_TIMEOUT, Box::pin(resign)).await;
            }
        })
    }

    /// Stops the control plane. Call it after the brokers have stopped. `is_synced` says whether
    /// every shard has made all its records durable since then.
    pub fn stop(self, is_synced: bool) -> LocalBoxFuture<'static, ()> {
        Box::pin(async move {
            drop(self.tasks);
            self.services.quorum.deactivate();
            if is_synced {
                self.services.publisher.record_synced_shutdown().await;
            }
            self.services.quorum.raft.shutdown().await;
        })
    }
}

/// Opens this node's part in the quorum. If the data directory belongs to a standalone broker,
/// first converts it into the only node of a new cluster.
///
/// A conversion takes effect with its last step, which records in the data directory that it
/// belongs to a cluster. Until then the directory is still a standalone one, and the next attempt
/// starts afresh.
async fn open_quorum(
    params: &mut NodeParams,
    failure: &Rc<Failure>,
) -> Result<Quorum, ClusterError> {
    let dir = params.data_dir.join(CLUSTER_DIR_NAME);

    // Prepare the first state of the cluster, if this directory is being converted.
    let converted = params.standalone_metadata.take().map(|standalone| {
        let converted =
            standalone.into_cluster(params.directory, params.node_id, params.generation.0);
        converted.map_err(|error| ClusterError::Conversion(error.to_string()))
    });

    // A directory that was restored from object storage has a *plan*: the replication factors that
    // its topics should get in the new cluster. Extend the one-node state accordingly.
    let plan = ClusterPlan::load(&params.data_dir).await;
    let plan = plan.map_err(|error| ClusterError::io(&params.data_dir, error))?;
    let converted = match (converted.transpose()?, &plan) {
        (Some(alone), Some(plan)) => Some(restored_state(params, plan, alone).await?),
        (converted, _) => converted,
    };

    let prepared = prepare_dir(&params.data_dir, &dir, converted.is_some()).await;
    prepared.map_err(|error| ClusterError::io(&dir, error))?;
    let quorum = Quorum::open(QuorumParams {
        dir: &dir,
        node_id: params.node_id,
        config: &params.config,
        settings: Arc::clone(&params.settings),
        had_logs: params.has_logs,
        has_cluster_plan: plan.is_some(),
        storage: params.storage_settings.clone(),
        peers: params.peers.clone(),
        failure: Rc::clone(failure),
    });
    let quorum = quorum.await?;

    // Commit the converted state as the only voter, and then complete the conversion.
    if let Some(state) = converted {
        let formed = quorum
            .form_alone(params.config.advertise.to_string(), &state)
            .await;
        formed.map_err(|error| ClusterError::Conversion(error.to_string()))?;
        if failure.is_reported() {
            return Err(failure.wait().await);
        }

        let cluster = state.image().cluster().expect("the state is converted");
        quorum.cluster_id.join(cluster.quorum_id()).await?;
        let marked = params.storage.convert_to_cluster_node().await;
        marked.map_err(|error| ClusterError::Conversion(error.to_string()))?;
        tracing::info!(
            topics = state.image().topic_count(),
            "converted the data directory to a cluster of one node"
        );
    }
    Ok(quorum)
}

/// Creates the cluster directory durably. With `must_be_empty`, first removes what an interrupted
/// conversion has left.
async fn prepare_dir(
    data_dir: &Path,
    cluster_dir: &Path,
    must_be_empty: bool,
) -> std::io::Result<()> {
    if must_be_empty && dir::exists(cluster_dir).await? {
        dir::remove_dir_all(cluster_dir).await?;
    }
    dir::create_all(cluster_dir).await?;
    dir::sync(data_dir).await
}

/// Returns the identity with which this process registers.
fn identity(params: &NodeParams, quorum: &Quorum) -> BrokerIdentity {
    let rack = params
        .settings
        .value("broker.rack")
        .filter(|rack| !rack.is_empty());
    BrokerIdentity {
        id: params.node_id,
        incarnation: Uuid::from_bytes(random_uuid()),
        directory: params.directory,
        generation: params.generation.0,
        metadata_directory: quorum.raft.id().directory,
        cluster_endpoint: Endpoint {
            listener: CLUSTER_LISTENER.to_owned(),
            host: params.config.advertise.host.clone(),
            port: params.config.advertise.port,
        },
        listeners: params.listeners.clone(),
        rack: rack.map(str::to_owned),
        shards: shard_count(),
        log_shards: params.broker.log_shards(),
        features: supported_features(&params.settings),
    }
}

impl Services {
    /// Sends a request of the broker to the active controller.
    async fn call_controller(
        &self,
        request: ControllerRequest,
    ) -> Result<ControllerResponse, NoResponse> {
        if matches!(
            request,
            ControllerRequest::AlterPartition(_)
                | ControllerRequest::ReportLostReplicas(_)
                | ControllerRequest::SetJournalMarks(_)
                | ControllerRequest::ReportShardLoad(_)
                | ControllerRequest::AllocateProducerIds(_)
        ) {
            // These requests come from the broker's shards, not from admin clients. The shards
            // limit how many are in flight, and they must not wait behind admin requests.
            return Ok(self
                .client
                .call(request, CONTROLLER_TIMEOUT)
                .await?
                .response);
        }

        // Admin requests wait for one of a few permits, within the same time limit.
        let is_quorum_lost = self.quorum.peer_status.borrow().is_quorum_lost;
        let limit = if is_quorum_lost {
            LOST_QUORUM_TIMEOUT
        } else {
            CONTROLLER_TIMEOUT
        };
        let deadline = now() + limit;
        let permit = timeout(limit, self.admin_requests.acquire(1)).await;
        let permit = permit.map_err(|_| NoResponse)?;
        let is_preferred_election =
            matches!(&request, ControllerRequest::ElectLeaders(request) if !request.is_unclean);
        let Versioned {
            mut response,
            metadata_version: version,
        } = self
            .client
            .call(request, deadline - now().min(deadline))
            .await?;
        drop(permit);

        // Wait until this broker has applied the change, because the client expects its next
        // request to see it.
        let published = timeout(PUBLICATION_TIMEOUT, self.publisher.wait_for(version)).await;
        if let ControllerResponse::ElectLeaders(results) = &mut response
            && is_preferred_election
            && published.is_ok()
        {
            let handovers = self.wait_for_handovers(results);
            let waited = timeout(deadline - now().min(deadline), handovers).await;
            waited.map_err(|_| NoResponse)?;
        }
        Ok(response)
    }

    /// Waits until the leaders of the successful preferred elections have handed over. Turns a
    /// result into an error if the preferred replica was no longer available by then.
    async fn wait_for_handovers(&self, results: &mut ItemResults<(String, i32), ()>) {
        let mut work = YieldBudget::default();
        for ((name, index), result) in results.iter_mut().filter(|(_, result)| result.is_ok()) {
            let state = || self.broker.image().topic(name)?.state(*index).cloned();
            while state().is_some_and(|state| state.is_handing_over) {
                self.publisher.published().await;
            }

            if state().is_some_and(|state| state.preferred_leader() != Some(state.leader)) {
                *result = Err(MetadataError::PreferredLeaderNotAvailable);
            }
            work.spend(1).await;
        }
    }
}

/// The broker's reference to the control plane. It is weak, because the control plane refers to the
/// broker.
struct BrokerLink(Weak<Services>);

impl ControlPlane for BrokerLink {
    fn call_controller(
        &self,
        request: ControllerRequest,
    ) -> LocalBoxFuture<'_, Result<ControllerResponse, BrokerError>> {
        async move {
            let services = self.0.upgrade().ok_or(BrokerError::ShuttingDown)?;
            let response = services.call_controller(request).await;
            response.map_err(|NoResponse| BrokerError::RequestTimedOut)
        }
        .boxed_local()
    }

    fn balancer_status(&self) -> Option<Arc<BalancerStatus>> {
        self.0.upgrade()?.quorum.balancer_status()
    }

    fn handle_peer_request(
        &self,
        request: Bytes,
    ) -> LocalBoxFuture<'_, Result<Bytes, BrokerError>> {
        async move {
            Ok(match self.0.upgrade() {
                Some(services) => {
                    let quorum = &services.quorum;
                    quorum.handle_peer_request(&services.broker, request).await
                }
                None => rpc::encode(
                    &PeerResponse::Rejected("the node is stopping".to_owned()),
                    &[],
                ),
            })
        }
        .boxed_local()
    }
}
