//! Administrative requests: topic, partition and configuration changes that are forwarded to the
//! controller.
//!
//! Each method builds one controller request, waits for the response and converts it to one result
//! per topic or resource. If the request fails as a whole, every item gets that error.
//! What a request adds is charged to its [`Requester`]. DescribeConfigs is served from this shard's
//! metadata image, without the controller.

mod internal_topics;

use crate::BrokerError;
use crate::broker::Broker;
use crate::control_plane::new_topic_id;
use crate::link;
use crate::routing::Routing;
use futures_util::future::LocalBoxFuture;
use internal_topics::{INTERNAL_TOPICS, internal_topic};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tailwater_metadata::config::{
    ConfigChange, ConfigEntry, ConfigQuery, ConfigResource, ConfigSource, Listing, ResourceKind,
    broker_entries, topic_entries,
};
use tailwater_metadata::request::{
    AlterConfigsRequest, CreatePartitionsRequest, CreateTopicsRequest, DeleteTopicsRequest,
    ItemResults, PlaceTopicRequest,
};
use tailwater_metadata::{
    ControllerCall, CreatePartitions, CreateTopic, CreatedTopic, DeletedTopic, MetadataError,
    Placement, PlacementReason, Requester, Topic, TopicKey, broker_scope, check_topic_name,
    unexpected_broker_id, unknown_resource,
};
use tailwater_shards::{YieldBudget, YieldingIterator, timeout, wall_clock_ms};
use uuid::Uuid;

/// Returns the request for a topic with the broker's default layout and configuration.
fn topic_with_defaults(name: &str) -> CreateTopic {
    CreateTopic {
        name: name.to_owned(),
        num_partitions: -1,
        replication_factor: -1,
        assignments: Vec::new(),
        configs: Vec::new(),
    }
}

/// Waits at most `wait_max` for the controller. A change that has started still completes after the
/// timeout.
async fn with_request_timeout<T>(
    wait_max: Duration,
    requested: impl Future<Output = Result<T, BrokerError>>,
) -> Result<T, BrokerError> {
    timeout(wait_max, requested)
        .await
        .unwrap_or(Err(BrokerError::RequestTimedOut))
}

/// Converts the controller's per-item results. If the request failed as a whole, each of `keys`
/// gets that error.
async fn item_results<K, T>(
    keys: BTreeSet<K>,
    response: Result<ItemResults<K, T>, BrokerError>,
) -> Vec<(K, Result<T, BrokerError>)> {
    match response {
        Ok(results) => {
            let results = results
                .into_iter()
                .map(|(key, result)| (key, result.map_err(BrokerError::from)));
            results.collect_yielding().await
        }
        Err(error) => keys
            .into_iter()
            .map(|key| (key, Err(error.clone())))
            .collect(),
    }
}

/// The timeout for topic auto-creation during a Metadata request.
const AUTO_CREATE_WAIT_MAX: Duration = Duration::from_secs(30);

impl Broker {
    /// Returns whether any client quota is configured.
    pub fn has_quotas(&self) -> bool {
        !self.inner.image.borrow().security().quotas.is_empty()
    }

    /// Sends a request to the controller, and waits at most `wait_max` for the response.
    ///
    /// # Errors
    /// `RequestTimedOut` if there was no response. The request may still take effect.
    pub async fn call_controller<C: ControllerCall>(
        &self,
        request: C,
        wait_max: Duration,
    ) -> Result<C::Response, BrokerError> {
        with_request_timeout(wait_max, self.inner.send_to_controller(request)).await
    }

    /// Changes the placement of topic `id` from `expected` to `placement`. Returns once the change
    /// is durable. The partitions move afterwards. No Kafka request leads here: tests use this to
    /// move partitions at will.
    ///
    /// # Errors
    /// `InvalidRequest` if the topic is pinned, has a fixed `shard.width` or has another placement
    /// than `expected`, or if the width exceeds the number of slots. `RequestTimedOut` if no
    /// controller responded, in which case the change may still take effect.
    pub async fn place_topic(
        &self,
        id: Uuid,
        expected: Placement,
        placement: Placement,
        reason: PlacementReason,
    ) -> Result<(), BrokerError> {
        let request = PlaceTopicRequest {
            id,
            expected,
            placement,
            reason,
            now_ms: wall_clock_ms(),
        };
        Ok(self.inner.send_to_controller(request).await??)
    }

    /// Returns the path of the broker's only log directory.
    pub fn log_dir(&self) -> &str {
        &self.inner.data_dir
    }

    /// Returns whether a replica of the partition is assigned to this process.
    pub fn is_assigned(&self, topic: &Topic, partition: i32) -> bool {
        if !(0..topic.partitions).contains(&partition) {
            return false;
        }
        let state = self.partition_state(topic, partition);
        state.replicas.iter().any(|id| self.inner.nodes.has(*id))
    }

    /// Creates topics. Returns once they are durable and known to all shards. A name that is
    /// repeated in the request gets one result.
    pub fn create_topics(
        &self,
        requester: Requester,
        topics: Vec<CreateTopic>,
        validate_only: bool,
        wait_max: Duration,
    ) -> LocalBoxFuture<'_, Vec<(String, Result<CreatedTopic, BrokerError>)>> {
        Box::pin(async move {
            let names = topics.iter().map(|topic| topic.name.clone());
            let names: BTreeSet<String> = names.collect_yielding().await;

            let topics = topics.into_iter().map(|topic| (topic, new_topic_id()));
            let request = CreateTopicsRequest {
                topics: topics.collect_yielding().await,
                validate_only,
                requester,
            };

            let response =
                with_request_timeout(wait_max, self.inner.send_to_controller(request)).await;
            item_results(names, response).await
        })
    }

    /// Auto-creates topics for a Metadata request if `auto.create.topics.enable` is set. Returns
    /// one result per name; created topics are then in the metadata image.
    pub async fn auto_create_topics(
        &self,
        requester: Requester,
        names: Vec<Arc<str>>,
    ) -> Vec<(Arc<str>, Result<(), BrokerError>)> {
        let broker = &self.inner;
        let enabled = broker.settings().auto_create_topics && broker.read_only_config().is_none();

        // Reject the names that may not be created, and build one request for each other name. A
        // name is also rejected if a link to another cluster is about to create a mirror topic
        // under it.
        let mut rejected = BTreeMap::new();
        let mut topics = Vec::new();
        let mut internal_topics = Vec::new();
        let mut seen = BTreeSet::new();
        let mut work = YieldBudget::default();
        for name in &names {
            work.spend(1).await;

            if let Err(error) = check_topic_name(name) {
                rejected.insert(name.to_string(), error.into());
            } else if !enabled || broker.links.will_mirror(name) {
                rejected.insert(
                    name.to_string(),
                    MetadataError::UnknownTopicOrPartition.into(),
                );
            } else if seen.insert(name) {
                let internal = INTERNAL_TOPICS.iter().find(|topic| *topic.name == **name);
                match internal {
                    Some(internal) => {
                        internal_topics.push(internal_topic(internal, &broker.settings()));
                    }
                    None => topics.push(topic_with_defaults(name)),
                }
            }
        }

        // Create the topics, and add the failures to the rejected names. The internal topics are
        // the cluster's own, whoever asks for them.
        let batches = [
            (Requester::Administrator, internal_topics),
            (requester, topics),
        ];
        for (requester, topics) in batches {
            if topics.is_empty() {
                continue;
            }

            let validate_only = false;
            let outcomes = self
                .create_topics(requester, topics, validate_only, AUTO_CREATE_WAIT_MAX)
                .await;

            for (name, outcome) in outcomes {
                work.spend(1).await;
                match outcome {
                    Ok(_) => crate::state_log::log_auto_creation(&name),
                    // Another client may have created the topic concurrently.
                    Err(BrokerError::Metadata(MetadataError::TopicAlreadyExists(_))) => {}
                    Err(error) => {
                        rejected.insert(name, error);
                    }
                }
            }
        }

        let outcome = |name: Arc<str>| match rejected.get(&*name) {
            Some(error) => (name, Err(error.clone())),
            None => (name, Ok(())),
        };
        names.into_iter().map(outcome).collect_yielding().await
    }

    /// Deletes topics. Returns once the deletion is durable and every owning shard has stopped the
    /// partitions. A name or ID that is repeated in the request gets one result.
    pub fn delete_topics(
        &self,
        requester: Requester,
        keys: Vec<TopicKey>,
        wait_max: Duration,
    ) -> LocalBoxFuture<'_, Vec<DeletedTopic<BrokerError>>> {
        Box::pin(async move {
            let broker = &self.inner;
            let requested: BTreeSet<TopicKey> = keys.iter().cloned().collect_yielding().await;
            let request = DeleteTopicsRequest {
                topics: keys,
                requester,
            };

            match with_request_timeout(wait_max, broker.send_to_controller(request)).await {
                Ok(deleted) => {
                    deleted
                        .into_iter()
                        .map(DeletedTopic::err_into)
                        .collect_yielding()
                        .await
                }
                Err(error) => {
                    let failed = |key| DeletedTopic::from_key(key, Err(error.clone()));
                    requested.into_iter().map(failed).collect()
                }
            }
        })
    }

    /// Adds partitions to topics. A name that is repeated in the request gets one result.
    pub fn create_partitions(
        &self,
        requester: Requester,
        topics: Vec<CreatePartitions>,
        validate_only: bool,
        wait_max: Duration,
    ) -> LocalBoxFuture<'_, Vec<(String, Result<(), BrokerError>)>> {
        Box::pin(async move {
            let broker = &self.inner;
            let names = topics.iter().map(|topic| topic.name.clone());
            let names: BTreeSet<String> = names.collect_yielding().await;
            let request = CreatePartitionsRequest {
                topics,
                validate_only,
                requester,
            };

            let response = with_request_timeout(wait_max, broker.send_to_controller(request)).await;
            item_results(names, response).await
        })
    }

    /// Returns all configuration entries of a topic that was just created or validated.
    pub fn created_topic_configs(&self, name: &str, topic: &CreatedTopic) -> Vec<ConfigEntry> {
        let listing = Listing {
            names: None,
            synonyms: false,
            documentation: false,
        };
        topic_entries(name, &self.inner.settings(), &topic.overrides, listing)
    }

    /// Changes configuration overrides. A resource that is repeated in the request gets one result.
    pub fn alter_configs(
        &self,
        requester: Requester,
        changes: Vec<ConfigChange>,
        validate_only: bool,
    ) -> LocalBoxFuture<'_, Vec<(ConfigResource, Result<(), BrokerError>)>> {
        Box::pin(async move {
            // A *link* mirrors topics from another cluster. Operators start an action on a link,
            // such as a failover, by setting a special key of its configuration. Run those actions
            // here, and collect the other changes.
            let mut outcomes = Vec::new();
            let mut others = Vec::new();
            let mut work = YieldBudget::default();
            for change in changes {
                work.spend(1).await;
                match link::action_of(&change, validate_only) {
                    Some(Ok(action)) => {
                        let result =
                            Box::pin(self.run_link_action(&change.resource.name, action)).await;
                        outcomes.push((change.resource, result));
                    }
                    Some(Err(error)) => outcomes.push((change.resource, Err(error.into()))),
                    None => others.push(change),
                }
            }
            if others.is_empty() {
                return outcomes;
            }

            // Send the ordinary changes to the controller.
            let resources = others.iter().map(|change| change.resource.clone());
            let resources = resources.collect_yielding().await;
            let request = AlterConfigsRequest {
                changes: others,
                validate_only,
                requester,
            };
            let response = self.inner.send_to_controller(request).await;
            outcomes.extend(item_results(resources, response).await);
            outcomes
        })
    }

    /// Handles DescribeConfigs. Returns one result per query, in order.
    pub fn describe_configs(
        &self,
        queries: Vec<ConfigQuery>,
        synonyms: bool,
        documentation: bool,
    ) -> Vec<(ConfigResource, Result<Vec<ConfigEntry>, BrokerError>)> {
        let describe = |query: ConfigQuery| {
            let listing = Listing {
                names: query.names.as_ref(),
                synonyms,
                documentation,
            };
            let entries = self.entries_of(&query.resource, listing);
            (query.resource, entries)
        };
        queries.into_iter().map(describe).collect()
    }

    /// Returns whether this process is advertised under the broker ID `id`.
    pub fn has_broker_id(&self, id: i32) -> bool {
        self.inner.nodes.has(id)
    }

    /// Returns the configuration entries of one resource, from this shard's metadata image.
    fn entries_of(
        &self,
        resource: &ConfigResource,
        listing: Listing<'_>,
    ) -> Result<Vec<ConfigEntry>, BrokerError> {
        let image = self.inner.image();
        match resource.kind {
            ResourceKind::Topic => {
                check_topic_name(&resource.name)?;
                let topic = image
                    .topic(&resource.name)
                    .ok_or(MetadataError::UnknownTopicOrPartition)?;
                let mut entries =
                    topic_entries(&topic.name, image.settings(), &topic.overrides, listing);
                // A topic that is mirrored from another cluster also names its source.
                entries.extend(link::origin_entries(topic, listing));
                Ok(entries)
            }

            ResourceKind::Broker => {
                let scope = broker_scope(&resource.name, &self.inner.nodes)?;
                let entries = broker_entries(image.settings(), scope, listing);
                match resource.name.parse() {
                    Ok(id) => self.adapt_to_broker_id(id, entries),
                    // A name that is not a broker ID selects the defaults of all brokers.
                    Err(_) => Ok(entries),
                }
            }

            ResourceKind::GROUP | ResourceKind::CLIENT_METRICS => {
                Ok(image.resource_entries(resource, listing)?)
            }

            ResourceKind::LINK => {
                // Fail if the link does not exist.
                image.link(&resource.name)?;
                Ok(image.resource_entries(resource, listing)?)
            }

            ResourceKind::Other(number) => Err(unknown_resource(number).into()),
        }
    }

    /// Adapts the process-wide configuration `entries` to broker `id`.
    ///
    /// With shard-direct routing, each shard of the process is advertised as a broker with its own
    /// ID and port, so some values differ by ID. When queried on its own port, a shard describes
    /// only itself, as a Kafka broker does.
    fn adapt_to_broker_id(
        &self,
        id: i32,
        mut entries: Vec<ConfigEntry>,
    ) -> Result<Vec<ConfigEntry>, BrokerError> {
        let local_id = self.inner.broker_id();
        if self.routing == Routing::LocalOnly && id != local_id {
            return Err(unexpected_broker_id(&local_id.to_string(), &id.to_string()).into());
        }

        for (name, value) in self.inner.nodes.configs(id) {
            for entry in entries.iter_mut().filter(|entry| entry.name == *name) {
                entry.value = Some(value.clone());
                for synonym in &mut entry.synonyms {
                    if synonym.source == ConfigSource::StaticBroker {
                        synonym.value = Some(value.clone());
                    }
                }
            }
        }
        Ok(entries)
    }
}
