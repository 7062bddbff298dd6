//! Two Tailwater sites in one simulation. Each is a standalone broker or a cluster of three nodes.

use std::fmt::Debug;
use std::time::Duration;

use tailwater_client::{Client, Config};
use tailwater_client_shards::OnShard;
use tailwater_metadata::PRODUCER_IDS_PER_GENERATION;
use tailwater_metadata::config::ResourceKind;
use tailwater_metadata::link::{
    ACTION_CONFIG, LinkAction, LinkStatus, PromotedTopic, TopicState, TopicStatus,
};
use tailwater_server::Voter;
use tailwater_sim::cluster::*;

pub const TOPIC: &str = "orders";
pub const PARTITION: PartitionName<'static> = (TOPIC, 0);
pub const LINK: &str = "link";
const GROUP: &str = "group";
/// The configuration of a diskless topic, or of a link with diskless mirrors.
pub const DISKLESS: &[(&str, &str)] = &[("storage.mode", "diskless")];

/// The node IDs of a site.
pub type Site = &'static [i32];

pub struct Sites {
    pub cluster: SimCluster,
    /// The values that a `read_committed` consumer must see.
    pub expected: Vec<String>,
}

/// Returns an idempotent producer with an ID that both sites can allocate.
pub fn producer(number: i64) -> ProducerSession {
    ProducerSession {
        transactional_id: None,
        uses_v2: false,
        id: 3 * PRODUCER_IDS_PER_GENERATION + number,
        epoch: 0,
    }
}

pub fn topics() -> Vec<String> {
    vec![TOPIC.to_owned()]
}

impl Sites {
    /// Starts both sites, and creates the topic on the first. `configure` runs before the nodes
    /// start.
    pub fn new(seed: u64, sites: [Site; 2], configure: impl FnOnce(&mut SimCluster)) -> Self {
        Self::with_topic(seed, sites, &[], configure)
    }

    /// Like [`Self::new`], with `configs` for the topic.
    pub fn with_topic(
        seed: u64,
        sites: [Site; 2],
        configs: &'static [(&str, &str)],
        configure: impl FnOnce(&mut SimCluster),
    ) -> Self {
        // With a selector, followers serve consumers too.
        let spec = ClusterSpec::new(sites.concat().len()).with(
            "replica.selector.class",
            "org.apache.kafka.common.replica.RackAwareReplicaSelector",
        );
        let mut cluster = SimCluster::new(seed, spec);
        cluster.check_interval = Duration::from_millis(20);
        for site in sites {
            let voter = |node: &i32| Voter {
                node_id: *node,
                address: format!("{}:{CLUSTER_PORT}", cluster.machine(*node).ip())
                    .parse()
                    .unwrap(),
            };
            let voters = Vec::from_iter(site.iter().map(voter));
            for node in site {
                cluster.cluster_config_mut(*node).voters.clone_from(&voters);
            }
            let config = cluster.config_mut(site[0]);
            config.cpus = vec![0, 1];
            if site.len() == 1 {
                config.cluster = None;
                config.broker.remove("min.insync.replicas");
            }
        }
        configure(&mut cluster);
        let mut this = Self {
            cluster,
            expected: Vec::new(),
        };
        this.start_all();
        let first = sites[0];
        this.on(first, async move |client, node| {
            let replicas = if configs == DISKLESS {
                &first[..1]
            } else {
                first
            };
            client
                .create_topic(node, TOPIC, &[replicas, replicas], configs)
                .await
        });
        this
    }

    pub fn start_all(&mut self) {
        self.cluster.start_all();
        self.cluster
            .wait_until("all nodes to start", WAIT_MAX, |cluster| {
                cluster.node_ids().all(|node| cluster.is_ready(node))
            });
    }

    /// Tries a request on the nodes of a site in turn, until it succeeds.
    #[track_caller]
    pub fn on<T: Debug + 'static>(
        &mut self,
        site: Site,
        request: impl AsyncFn(&mut KafkaClient, i32) -> Result<T, RequestError> + 'static,
    ) -> T {
        let mut nodes = site.iter().cycle();
        let what = format!("complete the request at {}", std::panic::Location::caller());
        self.cluster.retry(&what, async move |client| {
            request(client, *nodes.next().unwrap()).await
        })
    }

    fn addresses(&self, site: Site) -> Vec<String> {
        site.iter()
            .map(|node| format!("{}:{CLIENT_PORT}", self.cluster.machine(*node).ip()))
            .collect()
    }

    /// Runs requests of the admin client.
    pub fn admin<T: 'static>(
        &mut self,
        site: Site,
        requests: impl AsyncFnOnce(&mut Client<OnShard>) -> Result<T, tailwater_client::Error> + 'static,
    ) -> Result<T, tailwater_client::Error> {
        let config = Config::new(
            self.addresses(site)
                .iter()
                .map(|address| address.parse().unwrap())
                .collect(),
        );
        self.cluster
            .run(async move |_| requests(&mut Client::connect(OnShard, config).await?).await)
    }

    pub fn link(&mut self, site: Site, source: Site, configs: &'static [(&str, &str)]) {
        let source = self.addresses(source).join(",");
        self.on(site, async move |client, node| {
            let mut all = vec![
                ("bootstrap.servers", &*source),
                ("topics", ".*"),
                ("refresh.ms", "1000"),
            ];
            all.retain(|(usual, _)| configs.iter().all(|(key, _)| key != usual));
            all.extend_from_slice(configs);
            client
                .alter_configs(node, (ResourceKind::LINK, LINK), &all)
                .await
        });
    }

    pub fn set(&mut self, site: Site, key: &'static str, value: &str) {
        let value = value.to_owned();
        self.cluster.note(format!("set {key}={value} on {site:?}"));
        self.on(site, async move |client, node| {
            client
                .alter_configs(node, (ResourceKind::LINK, LINK), &[(key, &value)])
                .await
        });
    }

    pub fn act(&mut self, site: Site, action: &LinkAction) {
        self.set(site, ACTION_CONFIG, &serde_json::to_string(action).unwrap());
    }

    /// Waits until `check` accepts the status of the link.
    #[track_caller]
    pub fn wait_for_link<T>(&mut self, site: Site, check: impl Fn(LinkStatus) -> Option<T>) -> T {
        let deadline = self.cluster.elapsed() + WAIT_MAX / 2;
        loop {
            let json = self.admin(site, async |client| client.link_status(LINK).await);
            if let Some(found) = json
                .as_ref()
                .ok()
                .and_then(|json| check(serde_json::from_str(json).unwrap()))
            {
                return found;
            }
            if self.cluster.elapsed() > deadline {
                self.cluster.fail(&format!(
                    "unexpected status on {site:?} at {}: {json:?}",
                    std::panic::Location::caller()
                ));
            }
            self.cluster.run_for(Duration::from_millis(100));
        }
    }

    /// Waits until the topic is in `state`, and `check` accepts its status.
    #[track_caller]
    pub fn wait_for<T>(
        &mut self,
        site: Site,
        state: TopicState,
        check: impl Fn(TopicStatus) -> Option<T>,
    ) -> T {
        self.wait_for_link(site, |status| {
            check(
                status
                    .topics
                    .into_iter()
                    .find(|topic| topic.topic == TOPIC && topic.state == state)?,
            )
        })
    }

    /// Returns the action that turns `old` into a mirror of its promoted copy on `new`.
    pub fn reversal(&mut self, old: Site, new: Site) -> LinkAction {
        let copy = self.wait_for(new, TopicState::Promoted, Some);
        LinkAction::Reverse {
            cluster_id: self.wait_for_link(old, |status| status.source_cluster_id),
            topics: vec![PromotedTopic {
                ends: copy
                    .handovers
                    .iter()
                    .map(|handover| handover.offset)
                    .collect(),
                topic: copy.topic,
                topic_id: copy.topic_id,
                source_topic_id: copy.source_topic_id,
            }],
        }
    }

    /// Sends one record until it is acknowledged, and returns its offset.
    pub fn send(
        &mut self,
        site: Site,
        producer: &ProducerSession,
        sequence: i32,
        value: &str,
    ) -> i64 {
        let value = value.to_owned();
        let producer = producer.clone();
        self.on(site, async move |client, node| {
            client
                .produce(
                    node,
                    PARTITION,
                    -1,
                    Some(&producer),
                    build_batch(producer.batch(sequence), [("key", &value)]),
                )
                .await
        })
    }

    /// Sends the first record of [`producer`] `number`, which consumers must see.
    pub fn produce(&mut self, site: Site, number: i64) -> i64 {
        let value = format!("{:?}", self.cluster.elapsed());
        self.expected.push(value.clone());
        self.send(site, &producer(number), 0, &value)
    }

    /// Opens a transaction without records.
    pub fn begin(&mut self, site: Site, id: &'static str) -> ProducerSession {
        let session = self.on(site, async move |client, node| {
            create_coordinators(client, node, 1).await?;
            client.init_producer(node, Some(id), false).await
        });
        self.on(site, async move |client, node| {
            client
                .add_partition_to_txn(node, &session, PARTITION)
                .await
                .map(|()| session.clone())
        })
    }

    pub fn end(&mut self, site: Site, session: ProducerSession, commits: bool) {
        self.on(site, async move |client, node| {
            client.end_txn(node, &session, commits).await
        });
    }

    pub fn commit(&mut self, site: Site, offset: i64) {
        self.on(site, async move |client, node| {
            create_coordinators(client, node, 0).await?;
            client
                .commit_offset(node, GROUP, ("", -1), PARTITION, offset)
                .await
        });
    }

    pub fn committed(&mut self, site: Site) -> i64 {
        self.on(site, async |client, node| {
            client.fetch_offset(node, GROUP, PARTITION).await
        })
    }

    pub fn leader(&mut self, site: Site) -> Leader {
        let find = |cluster: &SimCluster| {
            let replicas = site
                .iter()
                .filter_map(|node| cluster.replica(*node, TOPIC, 0));
            replicas
                .filter(|replica| replica.is_leader)
                .max_by_key(|replica| replica.state.leader_epoch)
                .map(|replica| Leader {
                    node: replica.node,
                    epoch: replica.state.leader_epoch,
                })
        };
        self.cluster.wait_until("a leader", WAIT_MAX, |cluster| {
            site.len() == 1 || find(cluster).is_some()
        });
        find(&self.cluster).unwrap_or(Leader {
            node: site[0],
            epoch: -1,
        })
    }

    pub fn restart_leader(&mut self, site: Site) {
        let node = self.leader(site).node;
        self.cluster.kill(node);
        self.start_all();
    }

    pub fn is_diskless(&self, site: Site) -> bool {
        let mut images = site.iter().filter_map(|node| self.cluster.image(*node));
        images.any(|image| {
            image
                .topic(TOPIC)
                .is_some_and(|topic| topic.config.is_diskless)
        })
    }

    /// Waits until every replica of a site serves exactly the expected values.
    pub fn check(&mut self, site: Site) {
        let deadline = self.cluster.elapsed() + WAIT_MAX / 2;
        for &node in site {
            loop {
                // The only replica of a diskless partition is its leader.
                let node = if self.is_diskless(site) {
                    self.leader(site).node
                } else {
                    node
                };
                let found = self
                    .cluster
                    .run(async move |client| read(client, node).await);
                if found.as_ref() == Ok(&self.expected) {
                    break;
                }
                if self.cluster.elapsed() > deadline {
                    let status = self.admin(site, async |client| client.link_status(LINK).await);
                    self.cluster.fail(&format!(
                        "node {node} has {found:?}, not {:?}: {status:?}",
                        self.expected
                    ));
                }
                self.cluster.run_for(Duration::from_millis(100));
            }
        }
    }
}

async fn create_coordinators(
    client: &mut KafkaClient,
    node: i32,
    key_type: i8,
) -> Result<(), RequestError> {
    let request = messages::FindCoordinatorRequest::default()
        .with_key(text(GROUP))
        .with_key_type(key_type);
    client.call(node, 3, &request).await.map(drop)
}

async fn read(client: &mut KafkaClient, node: i32) -> Result<Vec<String>, RequestError> {
    let mut values = Vec::new();
    let mut offset = 0;
    loop {
        let from = FetchFrom {
            rack: "any",
            ..FetchFrom::new(offset, Isolation::ReadCommitted)
        };
        let fetched = client
            .fetch(Leader { node, epoch: -1 }, PARTITION, from)
            .await?;
        values.extend(
            fetched
                .records
                .iter()
                .map(|record| String::from_utf8_lossy(&record.value).into_owned()),
        );
        offset = fetched.next_offset;
        if offset >= fetched.last_stable_offset {
            return Ok(values);
        }
    }
}
