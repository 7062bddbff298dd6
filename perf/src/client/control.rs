//! Admin requests sent before and after a load: version checks, topic creation and topic deletion.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use tailwater_client::{
    Client, ConfigChange, NewTopic as Topic, OffsetQuery, RemoteStatus, Thread, block_on,
};

use crate::frames::{FETCH, PRODUCE};
use crate::security::ClientSecurity;

/// Timeout for a new topic to become available.
const SERVED_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// ListOffsets key and version. The request succeeds only once a partition's leader is serving.
const LIST_OFFSETS: (i16, i16) = (2, 1);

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

    fn supports_api(&mut self, (key, version): (i16, i16)) -> anyhow::Result<bool> {
        Ok(block_on(self.client.supports_api(key, version))?)
    }

    /// Fails unless the broker supports the Produce version, and with `reads` the Fetch version, that the load
    /// generator sends.
    pub(crate) fn check_versions(&mut self, reads: bool) -> anyhow::Result<()> {
        for api in [PRODUCE, FETCH] {
            let needed = api == PRODUCE || reads;
            let (key, version) = api;
            ensure!(
                !needed || self.supports_api(api)?,
                "the broker does not support version {version} of API {key}"
            );
        }
        Ok(())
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
        block_on(self.client.create_topic(&new, false))?;
        // The `discard` sink does not support ListOffsets, and accepts records immediately.
        let tells = self.supports_api(LIST_OFFSETS)?;
        let began = Instant::now();
        while self.leaders(topic.name)? < topic.partitions || tells && !self.is_served(topic) {
            let name = topic.name;
            ensure!(
                began.elapsed() < SERVED_MAX,
                "timed out waiting for topic {name}"
            );
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Returns the number of the topic's partitions that have a leader.
    pub(crate) fn leaders(&mut self, topic: &str) -> anyhow::Result<usize> {
        let cluster = block_on(self.client.describe(Some(&[topic])))?;
        let partitions = cluster.topics.get(topic).map(|topic| &topic.partitions);
        let partitions = partitions.into_iter().flatten();
        Ok(partitions.filter(|one| one.leader.is_some()).count())
    }

    /// Returns whether ListOffsets succeeds for all partitions. Kafka advertises leaders before they are ready to
    /// serve.
    fn is_served(&mut self, topic: &NewTopic<'_>) -> bool {
        let name: Arc<str> = Arc::from(topic.name);
        let partitions = i32::try_from(topic.partitions).unwrap_or(0);
        let places = (0..partitions).map(|at| (Arc::clone(&name), at, OffsetQuery::Latest));
        let places: Vec<_> = places.collect();
        block_on(self.client.offsets(&places)).is_ok()
    }

    /// Returns the log start offset of the topic's partition 0.
    pub(crate) fn log_start(&mut self, topic: &str) -> anyhow::Result<i64> {
        let place = [(Arc::from(topic), 0, OffsetQuery::Earliest)];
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

    /// Deletes a topic.
    pub(crate) fn delete(&mut self, topic: &str) -> anyhow::Result<()> {
        Ok(block_on(self.client.delete_topic(topic))?)
    }
}

/// Retries until the broker responds to ApiVersions and returns the time since `began`.
pub(crate) fn wait_for_first_response(
    addr: SocketAddr,
    began: Instant,
    at_most: Duration,
) -> anyhow::Result<Duration> {
    loop {
        match ControlClient::open(addr) {
            Ok(_) => return Ok(began.elapsed()),
            Err(error) if began.elapsed() > at_most => return Err(error),
            Err(_) => std::thread::sleep(Duration::from_micros(200)),
        }
    }
}
