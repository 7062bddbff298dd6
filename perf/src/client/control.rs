//! Admin requests sent before and after a load: version checks, topic creation and topic deletion.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, ensure};
use tailwater_client::{
    Client, ConfigChange, NewTopic as Topic, OffsetLookup, OffsetQuery, RemoteStatus, Thread,
    block_on,
};

use crate::clock::wait_until;
use crate::load::frames::{Api, FETCH, PRODUCE};
use crate::security::ClientSecurity;

/// ListOffsets key and version. The request succeeds only once a partition's leader is serving.
const LIST_OFFSETS: Api = Api { key: 2, version: 1 };

/// A blocking client for admin requests.
pub(crate) struct ControlClient {
    client: Client<Thread>,
}

/// A topic to create.
#[derive(Clone, Debug)]
pub(crate) struct NewTopic<'a> {
    pub(crate) name: &'a str,
    pub(crate) partitions: usize,
    pub(crate) configs: &'a [(&'a str, &'a str)],
}

impl ControlClient {
    /// Connects without TLS or authentication.
    pub(crate) fn open(addr: SocketAddr) -> anyhow::Result<Self> {
        Self::open_with_security(addr, &ClientSecurity::default())
    }

    /// Connects with the given TLS and SASL settings.
    pub(crate) fn open_with_security(
        addr: SocketAddr,
        security: &ClientSecurity,
    ) -> anyhow::Result<Self> {
        let client = block_on(Client::connect(Thread::default(), security.config(addr)))?;
        Ok(Self { client })
    }

    fn supports_api(&mut self, api: Api) -> anyhow::Result<bool> {
        Ok(block_on(self.client.supports_api(api.key, api.version))?)
    }

    /// Fails unless the broker supports the Produce version, and with `reads` the Fetch version,
    /// that the load generator sends.
    pub(crate) fn check_versions(&mut self, reads: bool) -> anyhow::Result<()> {
        for api in [PRODUCE, FETCH] {
            let needed = api == PRODUCE || reads;
            let Api { key, version } = api;
            ensure!(
                !needed || self.supports_api(api)?,
                "the broker does not support version {version} of API {key}"
            );
        }
        Ok(())
    }

    /// Returns whether a broker reports an unoptimized build. Only Tailwater does, and only to a
    /// user who may describe its configuration.
    pub(crate) fn is_unoptimized(&mut self) -> anyhow::Result<bool> {
        const KEY: &str = "build.optimized";

        // An empty list of topics requests only the brokers.
        let brokers = block_on(self.client.describe_brokers())?.brokers;
        Ok(brokers.into_keys().any(|id| {
            let values = block_on(self.client.broker_configs(id, &[KEY])).unwrap_or_default();
            values.get(KEY).is_some_and(|value| value == "false")
        }))
    }

    /// Creates a topic and waits until all its partitions are available.
    pub(crate) fn create(&mut self, topic: &NewTopic<'_>) -> anyhow::Result<()> {
        let own = |(name, value): &(&str, &str)| ((*name).to_owned(), (*value).to_owned());
        let new = Topic {
            name: topic.name.to_owned(),
            partitions: Some(i32::try_from(topic.partitions)?),
            replicas: Some(1),
            configs: topic.configs.iter().map(own).collect(),
        };

        // `false` means that the request is not `validate_only`.
        block_on(self.client.create_topic(&new, false))?;

        // The `discard` sink does not support ListOffsets, and accepts records immediately.
        let has_list_offsets = self.supports_api(LIST_OFFSETS)?;
        let name = topic.name;
        let partitions = topic.partitions;
        // Kafka advertises leaders before they are ready to serve.
        wait_until("the topic is available", || {
            Ok(self.leaders(name)? >= partitions
                && (!has_list_offsets || self.log_ends(name, partitions).is_ok()))
        })
    }

    /// Returns the number of the topic's partitions that have a leader.
    fn leaders(&mut self, topic: &str) -> anyhow::Result<usize> {
        let cluster = block_on(self.client.describe(Some(&[topic])))?;
        let partitions = cluster.topics.get(topic).map(|topic| &topic.partitions);
        let partitions = partitions.into_iter().flatten();
        Ok(partitions
            .filter(|partition| partition.leader.is_some())
            .count())
    }

    /// Returns the sum of the partitions' end offsets.
    pub(crate) fn log_ends(&mut self, topic: &str, partitions: usize) -> anyhow::Result<i64> {
        let place = |index| OffsetLookup::new(Arc::from(topic), index, OffsetQuery::Latest);
        let places: Vec<_> = (0..i32::try_from(partitions)?).map(place).collect();
        let offsets = block_on(self.client.offsets(&places))?;
        Ok(offsets.into_iter().flatten().sum())
    }

    /// Returns the log start offset of the topic's partition 0.
    pub(crate) fn log_start(&mut self, topic: &str) -> anyhow::Result<i64> {
        let place = [OffsetLookup::new(
            Arc::from(topic),
            0,
            OffsetQuery::Earliest,
        )];
        block_on(self.client.offsets(&place))?[0]
            .context("ListOffsets returned no log start offset")
    }

    /// Returns the tiered storage status of the topic's partition 0.
    pub(crate) fn remote_status(&mut self, topic: &str) -> anyhow::Result<RemoteStatus> {
        let topic = block_on(self.client.topic(topic))?;
        let status = block_on(self.client.remote_statuses(&topic)).remove(&0);
        status.context("the topic is not tiered")
    }

    /// Sets configuration values of an existing topic.
    pub(crate) fn alter(&mut self, topic: &str, configs: &[(&str, &str)]) -> anyhow::Result<()> {
        let set = |(name, value): &(&str, &str)| {
            ConfigChange::Set((*name).to_owned(), (*value).to_owned())
        };
        let changes: Vec<_> = configs.iter().map(set).collect();
        Ok(block_on(self.client.alter_configs(topic, &changes, false))?)
    }

    /// Sets a default of all brokers, or with `None` removes it.
    pub(crate) fn set_default(&mut self, key: &str, value: Option<&str>) -> anyhow::Result<()> {
        let change = match value {
            Some(value) => ConfigChange::Set(key.to_owned(), value.to_owned()),
            None => ConfigChange::Reset(key.to_owned()),
        };
        Ok(block_on(self.client.alter_broker_configs(None, &[change]))?)
    }

    /// Deletes a topic.
    pub(crate) fn delete(&mut self, topic: &str) -> anyhow::Result<()> {
        Ok(block_on(self.client.delete_topic(topic))?)
    }
}
