//! Admin operations for the configurations of topics, brokers and other resources, with the source
//! of each value (KIP-226).
//!
//! [`Client::resource_configs`] sends DescribeConfigs and asks for *synonyms*: all the settings
//! that could supply a key's value, in order of precedence. From them it tells a value that is set
//! on the resource itself from an inherited value. [`Client::alter_resource_configs`] sends
//! IncrementalAlterConfigs.

use std::collections::BTreeMap;
use std::fmt;

use kafka_protocol::messages::alter_configs_request::AlterConfigsResource;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::describe_configs_response::DescribeConfigsResourceResult;
use kafka_protocol::messages::{AlterConfigsRequest, DescribeConfigsRequest};

use crate::admin::{BROKER, TOPIC, alter_request, check_altered};
use crate::client::text;
use crate::retry::retry;
use crate::{Client, ConfigChange, Error, Runtime};

/// The resource type of log levels.
const BROKER_LOGGER: i8 = 8;
const CLIENT_METRICS: i8 = 16;
const GROUP: i8 = 32;
/// The resource type under which Tailwater lists the metadata that is charged to users.
const OWNERS: i8 = 66;

/// The most resources in one request, which keeps the response well within a broker's limits.
const REQUEST_RESOURCES_MAX: usize = 200;

/// A resource that has a configuration.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConfigResource {
    /// The dynamic defaults of all brokers.
    ClusterDefault,
    /// One broker.
    Broker(i32),
    /// One broker's log levels (KIP-412).
    BrokerLoggers(i32),
    /// One topic.
    Topic(String),
    /// A group, which need not exist.
    Group(String),
    /// A client metrics subscription (KIP-714).
    ClientMetrics(String),
}

/// The place where a configuration value is set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConfigSource {
    /// The topic's configuration.
    Topic,
    /// Set for the group or the subscription.
    Resource,
    /// The dynamic configuration of one broker.
    Broker,
    /// The dynamic defaults of all brokers.
    ClusterDefault,
    /// The broker's startup configuration.
    Static,
    /// The built-in default, or a source that this client does not know.
    Default,
}

/// One configuration entry of a [`ConfigResource`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DescribedConfig {
    /// The effective value, or `None` if there is none or it is sensitive.
    pub value: Option<String>,
    /// The source of the effective value.
    pub source: ConfigSource,
    /// Whether the key is set on the described resource itself.
    pub is_override: bool,
    /// The value that is set on the resource itself, unless it is sensitive. A broker may limit the
    /// effective value.
    pub override_value: Option<String>,
    /// Whether a change needs a restart.
    pub is_read_only: bool,
    /// Whether the broker hides the value.
    pub is_sensitive: bool,
    /// The broker's description of the key. It is requested only for a single resource.
    pub documentation: Option<String>,
}

/// The configuration entries of one resource, by key.
pub type DescribedConfigs = BTreeMap<String, DescribedConfig>;

impl fmt::Display for ConfigResource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ClusterDefault => f.write_str("the cluster default"),
            Self::Broker(id) => write!(f, "broker {id}"),
            Self::BrokerLoggers(id) => write!(f, "the loggers of broker {id}"),
            Self::Topic(name) => write!(f, "topic {name}"),
            Self::Group(name) => write!(f, "group {name}"),
            Self::ClientMetrics(name) => write!(f, "subscription {name}"),
        }
    }
}

impl ConfigResource {
    /// Returns the resource's type code in requests.
    fn type_code(&self) -> i8 {
        match self {
            Self::ClusterDefault | Self::Broker(_) => BROKER,
            Self::BrokerLoggers(_) => BROKER_LOGGER,
            Self::Topic(_) => TOPIC,
            Self::Group(_) => GROUP,
            Self::ClientMetrics(_) => CLIENT_METRICS,
        }
    }

    /// Returns the resource's name in requests.
    fn name(&self) -> String {
        match self {
            Self::ClusterDefault => String::new(),
            Self::Broker(id) | Self::BrokerLoggers(id) => id.to_string(),
            Self::Topic(name) | Self::Group(name) | Self::ClientMetrics(name) => name.clone(),
        }
    }

    /// Returns the source that a value has if it is set on this resource itself.
    fn source(&self) -> ConfigSource {
        match self {
            Self::ClusterDefault => ConfigSource::ClusterDefault,
            Self::Broker(_) | Self::BrokerLoggers(_) => ConfigSource::Broker,
            Self::Topic(_) => ConfigSource::Topic,
            Self::Group(_) | Self::ClientMetrics(_) => ConfigSource::Resource,
        }
    }
}

impl ConfigSource {
    /// Converts the `config_source` code of a DescribeConfigs response. Code 7 stands for a client
    /// metrics subscription, and code 8 for a group.
    fn from_code(code: i8) -> Self {
        match code {
            1 => Self::Topic,
            2 => Self::Broker,
            3 => Self::ClusterDefault,
            4 => Self::Static,
            7 | 8 => Self::Resource,
            _ => Self::Default,
        }
    }
}

impl DescribedConfig {
    /// Converts a response entry. `own_source` is the source of values that are set on the
    /// described resource itself.
    fn new(entry: &DescribeConfigsResourceResult, own_source: ConfigSource) -> Self {
        let source = ConfigSource::from_code(entry.config_source);

        // Find the value that is set on the resource itself. Prefer the synonyms, because the
        // entry's source can mislead. For example, if only `log.retention.ms` is set on a broker,
        // Kafka reports the same source for `log.retention.hours`.
        let own_value = if entry.synonyms.is_empty() {
            (source == own_source).then_some(&entry.value)
        } else {
            let own_synonym = entry.synonyms.iter().find(|synonym| {
                synonym.name == entry.name && ConfigSource::from_code(synonym.source) == own_source
            });
            own_synonym.map(|synonym| &synonym.value)
        };

        Self {
            value: entry.value.as_deref().map(str::to_owned),
            source,
            is_override: own_value.is_some(),
            override_value: own_value.and_then(|value| value.as_deref().map(str::to_owned)),
            is_read_only: entry.read_only,
            is_sensitive: entry.is_sensitive,
            documentation: entry.documentation.as_deref().map(str::to_owned),
        }
    }
}

impl<R: Runtime> Client<R> {
    /// Describes a resource's configuration. The cluster default has only the keys that are set.
    ///
    /// # Errors
    /// Fails if the resource does not exist, a described broker does not respond, or the user is
    /// not authorized.
    pub async fn resource_configs(
        &mut self,
        resource: &ConfigResource,
    ) -> Result<DescribedConfigs, Error> {
        let mut all = self
            .describe_resources(std::slice::from_ref(resource))
            .await?;
        let found = all.remove(&resource.name());
        found.ok_or_else(|| self.missing_from_response(&resource.to_string()))
    }

    /// Like [`Client::resource_configs`], for many topics. Returns their entries by topic name.
    ///
    /// # Errors
    /// Returns the first error of any topic.
    pub async fn topic_resource_configs(
        &mut self,
        topics: &[&str],
    ) -> Result<BTreeMap<String, DescribedConfigs>, Error> {
        let mut all = BTreeMap::new();
        for topics in topics.chunks(REQUEST_RESOURCES_MAX) {
            let resource = |name: &&str| ConfigResource::Topic((*name).to_owned());
            let resources: Vec<_> = topics.iter().map(resource).collect();
            all.append(&mut self.describe_resources(&resources).await?);
        }
        Ok(all)
    }

    /// Describes one resource or several topics, by resource name.
    async fn describe_resources(
        &mut self,
        resources: &[ConfigResource],
    ) -> Result<BTreeMap<String, DescribedConfigs>, Error> {
        let first = &resources[0];
        let requested = resources.iter().map(|resource| {
            DescribeConfigsResource::default()
                .with_resource_type(resource.type_code())
                .with_resource_name(text(&resource.name()))
                .with_configuration_keys(None)
        });
        let request = DescribeConfigsRequest::default()
            .with_resources(requested.collect())
            .with_include_synonyms(true);
        let request = |version: i16| {
            request
                .clone()
                .with_include_documentation(version >= 3 && resources.len() == 1)
        };

        // Only a broker itself can describe its configuration and log levels.
        let response = retry!(self, |client| match first {
            ConfigResource::Broker(id) | ConfigResource::BrokerLoggers(id) => {
                client.request_node(*id, 4, request).await
            }
            _ => client.request_any(4, request).await,
        });

        let mut all = BTreeMap::new();
        for found in response.await?.results {
            let name = found.resource_name.to_string();
            Error::check(
                found.error_code,
                found.error_message.as_deref(),
                || match first {
                    ConfigResource::Topic(_) => {
                        format!("describing configurations of topic {name}")
                    }
                    _ => format!("describing configurations of {first}"),
                },
            )?;
            let entries = found.configs.iter().map(|entry| {
                let described = DescribedConfig::new(entry, first.source());
                (entry.name.to_string(), described)
            });
            all.insert(name, entries.collect());
        }
        Ok(all)
    }

    /// Changes a resource's configuration atomically, or only validates the change if
    /// `only_validate` is set.
    ///
    /// # Errors
    /// Fails if a key cannot be changed, a value is invalid, or the user is not authorized.
    pub async fn alter_resource_configs(
        &mut self,
        resource: &ConfigResource,
        changes: &[ConfigChange],
        only_validate: bool,
    ) -> Result<(), Error> {
        let request = alter_request(resource.type_code(), &resource.name(), changes)
            .with_validate_only(only_validate);
        let response = match resource {
            // Kafka lets only the broker itself validate its configuration.
            ConfigResource::Broker(id) | ConfigResource::BrokerLoggers(id)
                if self.brokers().await?.contains(id) =>
            {
                self.request_node(*id, 1, |_| request.clone()).await?
            }
            _ => self.request_controller(1, |_| request.clone()).await?,
        };
        check_altered(&response, &resource.to_string())
    }

    /// Removes all configuration values of each resource, in as many requests as it takes.
    ///
    /// # Errors
    /// Returns the first error of any resource. Other resources may have been cleared.
    pub async fn clear_resource_configs(
        &mut self,
        resources: &[ConfigResource],
    ) -> Result<(), Error> {
        for resources in resources.chunks(REQUEST_RESOURCES_MAX) {
            let cleared = resources.iter().map(|resource| {
                AlterConfigsResource::default()
                    .with_resource_type(resource.type_code())
                    .with_resource_name(text(&resource.name()))
            });
            let request = AlterConfigsRequest::default().with_resources(cleared.collect());

            let response = self.request_controller(2, |_| request.clone()).await?;
            for result in response.responses {
                Error::check(result.error_code, result.error_message.as_deref(), || {
                    format!("clearing the configuration of {}", &*result.resource_name)
                })?;
            }
        }
        Ok(())
    }

    /// Returns one page of the metadata that is charged to users, as the JSON of
    /// `tailwater_metadata::OwnedItems`. `position` is the JSON of the previous page's `next`, or
    /// `null` for the first page.
    ///
    /// # Errors
    /// Fails if the cluster is not Tailwater, or the user lacks DESCRIBE_CONFIGS on the cluster.
    pub async fn owned_items(&mut self, position: &str) -> Result<String, Error> {
        let page = self.config_value(OWNERS, position, "owners").await?;
        page.ok_or_else(|| self.missing_from_response("owners"))
    }
}
