//! A follower with a real broker and a simulated disk, and a leader that the test scripts.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::FutureExt;
use tailwater_broker::{Broker, BrokerConfig, RecoveredMetadata, broker_mesh};
use tailwater_client::{Address, Config, Connection};
use tailwater_client_shards::OnShard;
use tailwater_metadata::config::BrokerSettings;
use tailwater_metadata::{
    BrokerIdentity, BrokerRegistration, Endpoint, MetadataRecord, MetadataState, Nodes,
    PartitionState,
};
use tailwater_partition::Partition;
use tailwater_shards::sim::{Faults, Simulation};
use tailwater_shards::{Listener, Stream, spawn};
use tailwater_storage::{Storage, StorageConfig, TopicPartition, recover_cluster_node};
use tailwater_wire::fetch::{
    FetchPartitionResponse, FetchRequest, FetchResponse, FetchTopicResponse,
};
use tailwater_wire::{
    ApiKey, RequestFrame, RequestHeader, Response, TopicRef, api_versions, encode_response,
};
use uuid::Uuid;

pub(super) const TOPIC: Uuid = Uuid::from_u128(7);
pub(crate) const LEADER: i32 = 1;
pub(crate) const FOLLOWER: i32 = 2;
const PORT: u16 = 9093;

/// The follower's node. Its topic has two partitions, which have no leader at first.
pub(crate) struct Node {
    pub(crate) broker: Broker,
    pub(super) faults: Faults,
    metadata: MetadataState,
    pub(crate) listener: Listener,
}

/// Runs a test on the follower's only shard.
pub(crate) fn simulate(test: impl AsyncFn(&mut Node) + Copy + 'static) {
    let mut simulation = Simulation::new(1);
    let faults = simulation.faults();
    let process = simulation.boot(1, move |_| {
        let faults = faults.clone();
        async move { test(&mut Node::start(faults).await).await }
    });
    assert_eq!(
        format!("{:?}", simulation.run_until_ended(process)),
        "Returned"
    );
}

fn registration(id: i32) -> MetadataRecord {
    let identity = BrokerIdentity {
        id,
        incarnation: Uuid::nil(),
        directory: Uuid::nil(),
        generation: 1,
        metadata_directory: Uuid::nil(),
        cluster_endpoint: Endpoint {
            listener: "CLUSTER".to_owned(),
            host: "127.0.0.1".to_owned(),
            port: PORT,
        },
        listeners: Vec::new(),
        rack: None,
        shards: 1,
        log_shards: 1,
        features: BTreeMap::new(),
    };
    MetadataRecord::SetBroker(BrokerRegistration {
        identity: Arc::new(identity),
        epoch: 1,
        is_fenced: false,
        is_shutting_down: false,
        is_unfit_bucket_reader: false,
    })
}

impl Node {
    async fn start(faults: Faults) -> Self {
        let config = StorageConfig {
            wal_bytes: 4 << 20,
            wal_first_file_bytes: 1 << 20,
            wal_file_bytes: 1 << 20,
            disk_reserve_bytes: 1 << 20,
            memory_bytes: 8 << 20,
            ..StorageConfig::new("/data")
        };
        let mut recovered = recover_cluster_node(&config, FOLLOWER, 1).await.unwrap();
        let empty = MetadataState::new(Arc::new(
            BrokerSettings::default().with_batches_up_to(1 << 20),
        ));
        let seed = RecoveredMetadata::new(&mut recovered, empty.clone(), 1);
        let storage = Storage::start(recovered.shard_states.remove(0), &config)
            .await
            .unwrap();
        let config = BrokerConfig {
            remote: None,
            nodes: Nodes::one(FOLLOWER),
            data_dir: "/data".to_owned(),
            is_cluster_node: true,
        };
        let broker =
            Broker::start(seed, storage, broker_mesh(1).remove(0).attach(), &config).unwrap();
        let connect = |leader: BrokerRegistration, _| {
            let address = Address {
                host: leader.identity.cluster_endpoint.host.clone(),
                port: PORT,
            };
            async move { Ok(Connection::open(&OnShard, &address, &Config::new(Vec::new())).await?) }
                .boxed_local()
        };
        let fetchers = crate::replica_fetcher::run(broker.clone(), Box::new(connect), 1 << 20);
        spawn("replica fetchers", fetchers).detach();
        let mut metadata = empty.into_cluster(Uuid::from_u128(1), FOLLOWER, 1).unwrap();
        let leaderless = PartitionState::new(
            [LEADER, FOLLOWER].into_iter().collect(),
            [].into_iter().collect(),
            0,
        );
        let topic = MetadataRecord::CreateTopic {
            id: TOPIC,
            name: "t".into(),
            partitions: 2,
            created_generation: 1,
            overrides: BTreeMap::new(),
        };
        let states = MetadataRecord::SetPartitionStates {
            id: TOPIC,
            states: vec![(0, leaderless.clone()), (1, leaderless)],
        };
        for record in [registration(LEADER), registration(FOLLOWER), topic, states] {
            metadata.apply(&record).unwrap();
        }
        Self {
            broker,
            faults,
            metadata,
            listener: Listener::bind(SocketAddr::from((Ipv4Addr::LOCALHOST, PORT))).unwrap(),
        }
    }

    /// Starts a leader epoch of a partition, which the first member of `isr` leads.
    pub(super) async fn elect(&mut self, partition: i32, leader_epoch: i32, isr: &[i32]) {
        let replicas = [LEADER, FOLLOWER].into_iter().collect();
        let state = PartitionState {
            partition_epoch: leader_epoch,
            ..PartitionState::new(replicas, isr.into(), leader_epoch)
        };
        let states = vec![(partition, state)];
        self.metadata
            .apply(&MetadataRecord::SetPartitionStates { id: TOPIC, states })
            .unwrap();
        self.publish().await;
    }

    /// Hands the current metadata to the broker.
    pub(crate) async fn publish(&self) {
        let image = Arc::new(self.metadata.image().clone());
        self.broker.publish_metadata(image, None).await;
    }

    pub(super) fn partition(&self, index: i32) -> Rc<Partition> {
        self.broker
            .replica(TopicPartition::new(TOPIC, index))
            .unwrap()
    }

    /// Accepts a fetcher's connection as the leader.
    pub(super) async fn accept(&self) -> Leader {
        let stream = self.listener.accept().await.unwrap().into_stream().unwrap();
        let leader = Leader(stream);
        let api_versions = leader.interruption().await;
        leader.acknowledge(api_versions).await;
        leader
    }
}

/// The leader's end of a connection.
pub(crate) struct Leader(pub(crate) Stream);

/// A fetch that awaits its response.
#[derive(Clone)]
pub(super) struct Fetch {
    header: RequestHeader,
    pub(super) request: FetchRequest,
}

impl Fetch {
    /// Returns the index, fetch offset and last fetched epoch of each listed partition.
    pub(super) fn listed(&self) -> Vec<(i32, i64, i32)> {
        let partitions = self.request.topics.iter().flat_map(|of| &of.partitions);
        partitions
            .map(|of| (of.partition, of.fetch_offset, of.last_fetched_epoch))
            .collect()
    }
}

impl Leader {
    /// Returns `None` if the follower has closed the connection.
    pub(crate) async fn read(&self, count: usize) -> Option<Vec<u8>> {
        let mut bytes = vec![0; count];
        let mut filled = 0;
        while filled < count {
            filled += self
                .0
                .read(&mut bytes[filled..])
                .await
                .ok()
                .filter(|read| *read > 0)?;
        }
        Some(bytes)
    }

    async fn request(&self, api: ApiKey) -> (RequestHeader, Bytes) {
        let length = u32::from_be_bytes(self.read(4).await.unwrap().try_into().unwrap());
        let bytes = Bytes::from(self.read(length as usize).await.unwrap());
        let frame = RequestFrame::decode(&bytes).unwrap();
        assert_eq!(frame.header.api, api);
        (frame.header, bytes.slice(frame.body_offset..))
    }

    async fn send(&self, header: RequestHeader, response: Response) {
        let encoded = encode_response(&header, response).unwrap();
        self.0.write_vectored_all(&encoded.pieces).await.unwrap();
    }

    pub(super) async fn fetch(&self) -> Fetch {
        let (header, body) = self.request(ApiKey::Fetch).await;
        let request = FetchRequest::decode(header.version, &body).unwrap();
        Fetch { header, request }
    }

    pub(super) async fn respond(&self, fetch: Fetch, partitions: Vec<FetchPartitionResponse>) {
        let topic = TopicRef::Id(TOPIC);
        let response = FetchResponse {
            session_id: 1,
            topics: vec![FetchTopicResponse { topic, partitions }],
            ..FetchResponse::default()
        };
        self.send(fetch.header, Response::Fetch(response)).await;
    }

    /// Sends only the length prefix of a response.
    pub(super) async fn announce(&self, bytes: u32) {
        let prefix = Bytes::copy_from_slice(&bytes.to_be_bytes());
        self.0.write_vectored_all(&[prefix]).await.unwrap();
    }

    /// Waits for the ApiVersions request that interrupts a fetch.
    pub(super) async fn interruption(&self) -> RequestHeader {
        self.request(ApiKey::ApiVersions).await.0
    }

    pub(crate) async fn acknowledge(&self, interruption: RequestHeader) {
        self.send(
            interruption,
            Response::ApiVersions(api_versions::response()),
        )
        .await;
    }

    /// Waits for the follower to interrupt `fetch`, and responds to both requests.
    pub(super) async fn respond_when_interrupted(
        &self,
        fetch: Fetch,
        partitions: Vec<FetchPartitionResponse>,
    ) {
        let interruption = self.interruption().await;
        self.respond(fetch, partitions).await;
        self.acknowledge(interruption).await;
    }

    /// Waits for the follower to end its stream, and returns its next fetch.
    pub(super) async fn fetch_after_stream(&self) -> Fetch {
        self.acknowledge(self.interruption().await).await;
        let fetch = self.fetch().await;
        assert_eq!(fetch.request.window_end, None);
        fetch
    }

    /// Waits for the follower to close the connection.
    pub(super) async fn closed(&self) {
        while self.read(1).await.is_some() {}
    }
}
