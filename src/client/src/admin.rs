//! Admin operations for topics, partitions, configurations and log directories.
//!
//! Each method of [`Client`] here builds a request, sends it to the controller, a partition leader
//! or any broker, and converts the response's error codes to an [`Error`]. Requests that create or
//! modify topics are sent once, because their outcome is unknown after a lost connection. The
//! others are wrapped in `retry!`, which repeats its body after retriable errors.
//!
//! The number passed to a `request_*` method is the highest API version to use. The closure builds
//! the request for the version that was negotiated.

use std::collections::BTreeMap;

use kafka_protocol::messages::create_partitions_request::CreatePartitionsTopic;
use kafka_protocol::messages::create_topics_request::{CreatableTopic, CreatableTopicConfig};
use kafka_protocol::messages::delete_records_request::{
    DeleteRecordsPartition, DeleteRecordsTopic,
};
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::incremental_alter_configs_request::{
    AlterConfigsResource, AlterableConfig,
};
use kafka_protocol::messages::{
    CreatePartitionsRequest, CreateTopicsRequest, DeleteRecordsRequest, DeleteTopicsRequest,
    DescribeConfigsRequest, DescribeLogDirsRequest, IncrementalAlterConfigsRequest,
    IncrementalAlterConfigsResponse,
};
use kafka_protocol::protocol::Request;
use tailwater_security::Operation;
use tailwater_wire::expected_topic::with_expected_id;

use crate::client::{text, topic_name};
use crate::pipeline::Recipient;
use crate::retry::retry;
use crate::{Client, Error, Runtime, TopicPartition};

/// The config resource type of a topic.
pub(crate) const TOPIC: i8 = 2;
/// The config resource type of a broker. The empty name stands for the defaults of all brokers.
pub(crate) const BROKER: i8 = 4;

/// The config source `DYNAMIC_TOPIC_CONFIG`.
const SOURCE_DYNAMIC_TOPIC: i8 = 1;
/// The config source `DEFAULT_CONFIG`.
const SOURCE_DEFAULT: i8 = 5;

/// How full the disk of a broker's log directory is.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct DiskUsage {
    /// The broker that has the directory.
    pub broker_id: i32,
    /// The fraction of the disk that is in use, from 0 to 1.
    pub used_fraction: f64,
}

/// The specification of a topic to create.
#[derive(Debug, Clone, Default)]
pub struct NewTopic {
    /// The topic name.
    pub name: String,
    /// The partition count, or `None` for the cluster's default.
    pub partitions: Option<i32>,
    /// The replication factor, or `None` for the cluster's default.
    pub replicas: Option<i16>,
    /// Topic configuration overrides.
    pub configs: Vec<(String, String)>,
}

/// One configuration entry of a topic or broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigEntry {
    /// The configuration key.
    pub name: String,
    /// The value, or `None` if it is sensitive.
    pub value: Option<String>,
    /// Whether the value is a topic-level override.
    pub is_override: bool,
    /// Whether the value was set explicitly, for the topic or for the brokers.
    pub is_set: bool,
}

/// Each topic's configuration entries, or the error for that topic, by topic name.
pub type Configs = BTreeMap<String, Result<Vec<ConfigEntry>, Error>>;

/// A change to one configuration entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ConfigChange {
    /// Sets a key to a value.
    Set(String, String),
    /// Resets a key to its default.
    Reset(String),
}

/// Splits a configuration value into strings within the protocol's limit of 32,767 bytes. Tailwater
/// sends a longer value, such as a link's status, as consecutive entries with the same name.
#[must_use]
pub fn split_config_value(mut value: &str) -> Vec<&str> {
    let mut parts = Vec::new();

    // An empty value still has one part.
    while parts.is_empty() || !value.is_empty() {
        let (part, rest) = value.split_at(value.floor_char_boundary(i16::MAX as usize));
        parts.push(part);
        value = rest;
    }
    parts
}

/// Builds a request that applies `changes` to the resource `name`, whose resource type is `kind`.
pub(crate) fn alter_request(
    kind: i8,
    name: &str,
    changes: &[ConfigChange],
) -> IncrementalAlterConfigsRequest {
    const SET: i8 = 0;
    const DELETE: i8 = 1;

    let changes = changes.iter().map(|change| {
        let (name, operation, value) = match change {
            ConfigChange::Set(name, value) => (name, SET, Some(text(value))),
            ConfigChange::Reset(name) => (name, DELETE, None),
        };
        AlterableConfig::default()
            .with_name(text(name))
            .with_config_operation(operation)
            .with_value(value)
    });

    let resource = AlterConfigsResource::default()
        .with_resource_type(kind)
        .with_resource_name(text(name))
        .with_configs(changes.collect());
    IncrementalAlterConfigsRequest::default().with_resources(vec![resource])
}

/// Returns the first error in `response`. `what` names the resource in the error's message.
pub(crate) fn check_altered(
    response: &IncrementalAlterConfigsResponse,
    what: &str,
) -> Result<(), Error> {
    for changed in &response.responses {
        Error::check(changed.error_code, changed.error_message.as_deref(), || {
            format!("changing configurations of {what}")
        })
        .map_err(|error| {
            error
                .on_topic(Operation::AlterConfigs, &changed.resource_name)
                .on_group(Operation::AlterConfigs, &changed.resource_name)
        })?;
    }
    Ok(())
}

impl<R: Runtime> Client<R> {
    /// Sends a request to the broker advertised as the controller, or to any broker if there is
    /// none. In KRaft clusters any broker forwards it.
    pub(crate) async fn request_controller<Q: Request>(
        &mut self,
        highest: i16,
        request: impl Fn(i16) -> Q,
    ) -> Result<Q::Response, Error> {
        match self.describe_brokers().await?.controller {
            Some(controller) => self.request_node(controller, highest, request).await,
            None => self.request_any(highest, request).await,
        }
    }

    /// Returns the IDs of all brokers.
    pub(crate) async fn brokers(&mut self) -> Result<Vec<i32>, Error> {
        let cluster = self.describe_brokers().await?;
        Ok(cluster.brokers.into_keys().collect())
    }

    /// Returns the request timeout, for requests that pass a timeout to the broker.
    pub(crate) fn timeout_ms(&self) -> i32 {
        i32::try_from(self.config.request_timeout.as_millis()).unwrap_or(i32::MAX)
    }

    /// Creates a topic, or only validates the request if `only_validate` is set.
    ///
    /// # Errors
    /// Fails if the topic exists or its settings are rejected.
    pub async fn create_topic(
        &mut self,
        topic: &NewTopic,
        only_validate: bool,
    ) -> Result<(), Error> {
        let configs = topic.configs.iter().map(|(name, value)| {
            CreatableTopicConfig::default()
                .with_name(text(name))
                .with_value(Some(text(value)))
        });

        // A count of -1 selects the cluster's default.
        let creatable = CreatableTopic::default()
            .with_name(topic_name(&topic.name))
            .with_num_partitions(topic.partitions.unwrap_or(-1))
            .with_replication_factor(topic.replicas.unwrap_or(-1))
            .with_configs(configs.collect());
        let timeout_ms = self.timeout_ms();
        let request = |_| {
            CreateTopicsRequest::default()
                .with_topics(vec![creatable.clone()])
                .with_timeout_ms(timeout_ms)
                .with_validate_only(only_validate)
        };

        let response = self.request_controller(6, request).await?;
        for result in &response.topics {
            Error::check(result.error_code, result.error_message.as_deref(), || {
                format!("creating topic {}", topic.name)
            })
            .map_err(|error| error.on_topic(Operation::Create, &result.name))?;
        }
        Ok(())
    }

    /// Deletes a topic and its data.
    ///
    /// # Errors
    /// Fails if the topic does not exist or the deletion is not allowed.
    pub async fn delete_topic(&mut self, name: &str) -> Result<(), Error> {
        let timeout_ms = self.timeout_ms();
        let request = |_| {
            DeleteTopicsRequest::default()
                .with_topic_names(vec![topic_name(name)])
                .with_timeout_ms(timeout_ms)
        };

        let response = self.request_controller(5, request).await?;
        for result in &response.responses {
            Error::check(result.error_code, result.error_message.as_deref(), || {
                format!("deleting topic {name}")
            })
            .map_err(|error| error.on_topic(Operation::Delete, name))?;
        }
        Ok(())
    }

    /// Increases a topic's partition count to `count`.
    ///
    /// # Errors
    /// Fails if `count` does not exceed the current count, or the topic does not exist.
    pub async fn add_partitions(
        &mut self,
        name: &str,
        count: i32,
        only_validate: bool,
    ) -> Result<(), Error> {
        let topic = CreatePartitionsTopic::default()
            .with_name(topic_name(name))
            .with_count(count)
            .with_assignments(None);
        let timeout_ms = self.timeout_ms();
        let request = |_| {
            CreatePartitionsRequest::default()
                .with_topics(vec![topic.clone()])
                .with_timeout_ms(timeout_ms)
                .with_validate_only(only_validate)
        };

        let response = self.request_controller(3, request).await?;
        for result in &response.results {
            Error::check(result.error_code, result.error_message.as_deref(), || {
                format!("adding partitions to {name}")
            })
            .map_err(|error| error.on_topic(Operation::Alter, name))?;
        }
        Ok(())
    }

    /// Returns a topic's configuration entries, sorted by key.
    ///
    /// # Errors
    /// Fails if the topic does not exist or the user is not authorized.
    pub async fn configs(&mut self, topic: &str) -> Result<Vec<ConfigEntry>, Error> {
        let found = self.configs_of(&[topic]).await?.remove(topic);
        found.ok_or_else(|| self.missing_from_response(topic))?
    }

    /// Like [`Client::configs`], for many topics in one request. Each topic has its own result.
    ///
    /// # Errors
    /// Fails if no broker responds.
    pub async fn configs_of(&mut self, topics: &[&str]) -> Result<Configs, Error> {
        self.describe_configs(TOPIC, topics, None).await
    }

    /// Describes the cluster-wide broker configuration key `name`.
    ///
    /// # Errors
    /// Fails if the user is not authorized.
    pub async fn cluster_configs(&mut self, name: &str) -> Result<Vec<ConfigEntry>, Error> {
        // The empty resource name stands for the defaults of all brokers.
        let found = self
            .describe_configs(BROKER, &[""], Some(name))
            .await?
            .remove("");
        found.ok_or_else(|| self.missing_from_response(name))?
    }

    /// Describes the resources `names` of the resource type `kind`. Requests only `key`, if given.
    pub(crate) async fn describe_configs(
        &mut self,
        kind: i8,
        names: &[&str],
        key: Option<&str>,
    ) -> Result<Configs, Error> {
        let resource = |name: &&str| {
            DescribeConfigsResource::default()
                .with_resource_type(kind)
                .with_resource_name(text(name))
                .with_configuration_keys(key.map(|key| vec![text(key)]))
        };
        let request = |names: &[&str]| {
            DescribeConfigsRequest::default().with_resources(names.iter().map(resource).collect())
        };

        // Split a long list, so that each response stays small.
        const RESOURCES_PER_REQUEST: usize = 100;
        let responses = if names.len() <= RESOURCES_PER_REQUEST {
            vec![
                retry!(self, |client| client
                    .request_any(4, |_| request(names))
                    .await)
                .await?,
            ]
        } else {
            let mut requests = Vec::new();
            for names in names.chunks(RESOURCES_PER_REQUEST) {
                requests.push((Recipient::Any, request(names)));
            }
            retry!(self, |client| client.pipeline(4, &requests).await).await?
        };

        let mut all = Configs::new();
        for found in responses.into_iter().flat_map(|response| response.results) {
            let name = found.resource_name.to_string();
            let checked = Error::check(found.error_code, found.error_message.as_deref(), || {
                format!("describing configurations of {}", key.unwrap_or(&name))
            })
            .map_err(|error| error.on_topic(Operation::DescribeConfigs, &name));

            let entries = found.configs.into_iter().map(|config| ConfigEntry {
                name: config.name.to_string(),
                value: config.value.map(|value| value.to_string()),
                is_override: config.config_source == SOURCE_DYNAMIC_TOPIC,
                is_set: config.config_source != SOURCE_DEFAULT,
            });
            let mut entries: Vec<_> = entries.collect();
            // Reassemble long values. Tailwater sends a value that exceeds the protocol's string
            // limit as consecutive entries with the same name (see `split_config_value`).
            entries.dedup_by(|next, first| {
                let is_part = next.name == first.name;
                if is_part && let Some(value) = &mut first.value {
                    value.extend(next.value.take());
                }
                is_part
            });

            entries.sort_unstable_by(|a, b| a.name.cmp(&b.name));
            all.insert(name, checked.map(|()| entries));
        }
        Ok(all)
    }

    /// Changes a topic's configuration entries atomically.
    ///
    /// # Errors
    /// Fails if a key is unknown or a value is invalid.
    pub async fn alter_configs(
        &mut self,
        topic: &str,
        changes: &[ConfigChange],
        only_validate: bool,
    ) -> Result<(), Error> {
        let request = alter_request(TOPIC, topic, changes).with_validate_only(only_validate);
        let response = self.request_controller(1, |_| request.clone()).await?;
        check_altered(&response, topic)
    }

    /// Changes the dynamic configuration of one broker, or the defaults of all brokers.
    ///
    /// # Errors
    /// Fails if a value is invalid, or the user is not authorized.
    pub async fn alter_broker_configs(
        &mut self,
        broker: Option<i32>,
        changes: &[ConfigChange],
    ) -> Result<(), Error> {
        let name = broker.map(|id| id.to_string()).unwrap_or_default();
        let what = broker.map_or("all brokers".to_owned(), |id| format!("broker {id}"));
        let request = |_| alter_request(BROKER, &name, changes);

        retry!(self, |client| {
            // Send the request to the broker itself if it is running. In Kafka, no other broker
            // can validate its configuration.
            let running = client.brokers().await?;
            let response = match broker.filter(|id| running.contains(id)) {
                Some(id) => client.request_node(id, 1, request).await?,
                None => client.request_any(1, request).await?,
            };
            check_altered(&response, &what)
        })
        .await
    }

    /// Returns a running broker's values for `keys`. Omits the keys that have no value.
    ///
    /// # Errors
    /// Fails if the broker does not respond, or the user is not authorized.
    pub async fn broker_configs(
        &mut self,
        broker: i32,
        keys: &[&str],
    ) -> Result<BTreeMap<String, String>, Error> {
        let resource = DescribeConfigsResource::default()
            .with_resource_type(BROKER)
            .with_resource_name(text(&broker.to_string()))
            .with_configuration_keys(Some(keys.iter().map(|key| text(key)).collect()));
        let request = |_| DescribeConfigsRequest::default().with_resources(vec![resource.clone()]);
        let response = retry!(self, |client| client.request_node(broker, 4, request).await);

        let mut values = BTreeMap::<String, String>::new();
        for found in response.await?.results {
            Error::check(found.error_code, found.error_message.as_deref(), || {
                format!("describing configurations of broker {broker}")
            })?;

            // A long value arrives as several entries with the same name.
            for entry in found.configs {
                if let Some(part) = entry.value {
                    values
                        .entry(entry.name.to_string())
                        .or_default()
                        .push_str(&part);
                }
            }
        }
        Ok(values)
    }

    /// Returns the value of one configuration key by topic name. Omits the topics that cannot be
    /// described.
    ///
    /// # Errors
    /// Fails if no broker responds.
    pub async fn topic_config_values(
        &mut self,
        topics: &[&str],
        key: &str,
    ) -> Result<BTreeMap<String, String>, Error> {
        const REQUEST_TOPICS_MAX: usize = 1_000;
        let mut values = BTreeMap::new();
        for topics in topics.chunks(REQUEST_TOPICS_MAX) {
            for (topic, entries) in self.describe_configs(TOPIC, topics, Some(key)).await? {
                let entry = entries
                    .into_iter()
                    .flatten()
                    .find(|entry| entry.name == key);
                if let Some(value) = entry.and_then(|entry| entry.value) {
                    values.insert(topic, value);
                }
            }
        }
        Ok(values)
    }

    /// Deletes a partition's records below an offset (DeleteRecords). Returns the new log start
    /// offset.
    ///
    /// # Errors
    /// Fails if the offset is out of range.
    pub async fn trim(&mut self, topic: &str, partition: i32, below: i64) -> Result<i64, Error> {
        let trimmed = self.delete_records(topic, None, partition, below).await?;
        Ok(trimmed.expect("no topic ID was expected"))
    }

    /// Like [`Client::trim`], but deletes nothing and returns `None` if another topic has taken the
    /// name of `topic`. Only Tailwater checks that.
    ///
    /// # Errors
    /// Fails if the offset is out of range.
    pub async fn trim_unless_replaced(
        &mut self,
        topic: &crate::Topic,
        partition: i32,
        below: i64,
    ) -> Result<Option<i64>, Error> {
        self.delete_records(&topic.name, Some(topic.id), partition, below)
            .await
    }

    async fn delete_records(
        &mut self,
        topic: &str,
        expected_id: Option<uuid::Uuid>,
        partition: i32,
        below: i64,
    ) -> Result<Option<i64>, Error> {
        const UNKNOWN_TOPIC_ID: i16 = 100;

        let requested = DeleteRecordsPartition::default()
            .with_partition_index(partition)
            .with_offset(below);
        let mut requested = DeleteRecordsTopic::default()
            .with_name(topic_name(topic))
            .with_partitions(vec![requested]);
        if let Some(id) = expected_id {
            requested = with_expected_id(requested, id);
        }
        let timeout_ms = self.timeout_ms();
        let request = |_| {
            DeleteRecordsRequest::default()
                .with_topics(vec![requested.clone()])
                .with_timeout_ms(timeout_ms)
        };

        retry!(self, |client| {
            let leader = client.leader(topic, partition).await?;
            let response = client.request_node(leader, 2, request).await?;

            let mut log_start_offset = -1;
            for result in response.topics.iter().flat_map(|topic| &topic.partitions) {
                if expected_id.is_some() && result.error_code == UNKNOWN_TOPIC_ID {
                    return Ok(None);
                }
                let reason = (result.error_code == crate::ErrorCode::PolicyViolation.code()).then_some(
                    "the topic is read-only, has deletion.protection, or its cleanup.policy is only \
                     compact",
                );
                Error::check(result.error_code, reason, || {
                    format!("trimming {topic}-{partition}")
                })
                .map_err(|error| error.on_topic(Operation::Delete, topic))?;
                log_start_offset = result.low_watermark;
            }
            Ok(Some(log_start_offset))
        })
        .await
    }

    /// Returns the usage of a broker's fullest log directory, or `None` if the broker reports no
    /// disk space, as before Kafka 3.3.
    ///
    /// # Errors
    /// Fails if the broker does not respond, the user lacks Describe on the cluster, or a directory
    /// is offline, which is KAFKA_STORAGE_ERROR.
    pub async fn disk_usage(&mut self, broker: i32) -> Result<Option<DiskUsage>, Error> {
        // An empty topic list requests the directories without their partitions.
        let request = |_| DescribeLogDirsRequest::default().with_topics(Some(Vec::new()));
        let response = retry!(self, |client| client.request_node(broker, 4, request).await);
        let response = response.await?;
        Error::check(response.error_code, None, || {
            format!("describing the log directories of broker {broker}")
        })?;

        let mut fullest: Option<DiskUsage> = None;
        for dir in response.results {
            Error::check(dir.error_code, None, || {
                format!(
                    "describing log directory {} of broker {broker}",
                    &*dir.log_dir
                )
            })?;

            // A broker that does not report disk space leaves `total_bytes` at -1.
            let used = 1.0 - dir.usable_bytes as f64 / dir.total_bytes as f64;
            if dir.total_bytes > 0 && fullest.is_none_or(|most| used > most.used_fraction) {
                fullest = Some(DiskUsage {
                    broker_id: broker,
                    used_fraction: used,
                });
            }
        }
        Ok(fullest)
    }

    /// Returns each partition's size on disk in bytes, which is that of its largest replica on a
    /// running broker.
    ///
    /// # Errors
    /// Fails if a broker does not respond.
    pub async fn sizes(&mut self) -> Result<BTreeMap<TopicPartition, i64>, Error> {
        retry!(self, |client| {
            let mut sizes = BTreeMap::new();
            for broker in client.brokers().await? {
                for (partition, size) in client.replica_sizes(broker, None).await? {
                    let largest = sizes.entry(partition).or_insert(size);
                    *largest = size.max(*largest);
                }
            }
            Ok(sizes)
        })
        .await
    }
}
