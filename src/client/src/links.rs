//! Admin operations for Tailwater's cluster links.
//!
//! A *link* copies topics from another cluster, and each local copy is a *mirror*. Links have no
//! API of their own. Each is a configuration resource with a resource type that only Tailwater
//! knows, so the methods here list, describe and alter links with Kafka's configuration requests.

use std::collections::BTreeMap;
use std::time::Duration;

use kafka_protocol::messages::ListConfigResourcesRequest;

use crate::admin::{TOPIC, alter_request};
use crate::retry::retry;
use crate::{Client, ConfigChange, ConfigEntry, Error, ErrorCode, Runtime};

/// The resource type of links.
const LINK: i8 = 64;
/// The API key of ListConfigResources. Its version 1 is the first that can list any resource type.
const LIST_CONFIG_RESOURCES: i16 = 74;

/// The values that are set on a link, by key.
pub type LinkConfigs = BTreeMap<String, String>;

impl<R: Runtime> Client<R> {
    /// Returns the sorted names of the links, or `None` if the cluster does not support links, like
    /// Apache Kafka.
    ///
    /// # Errors
    /// Fails if no broker responds, or the user lacks DESCRIBE_CONFIGS on the cluster.
    pub async fn links(&mut self) -> Result<Option<Vec<String>>, Error> {
        if !self.supports_api(LIST_CONFIG_RESOURCES, 1).await? {
            return Ok(None);
        }

        let request = |_| ListConfigResourcesRequest::default().with_resource_types(vec![LINK]);
        let response = retry!(self, |client| client.request_any(1, request).await).await?;
        if response.error_code == ErrorCode::UnsupportedVersion.code() {
            return Ok(None);
        }
        Error::check(response.error_code, None, || "listing links".to_owned())?;

        let resources = response.config_resources.iter();
        let mut names: Vec<_> = resources
            .map(|resource| resource.resource_name.to_string())
            .collect();
        names.sort_unstable();
        Ok(Some(names))
    }

    /// Returns [`Config::timeout`](crate::Config::timeout), for a caller that retries
    /// [`Self::alter_link`] itself.
    pub fn retry_timeout(&self) -> Duration {
        self.config.timeout
    }

    /// Returns the values that are set on a link.
    ///
    /// # Errors
    /// Fails if the link does not exist, or the user is not authorized.
    pub async fn link_configs(&mut self, link: &str) -> Result<LinkConfigs, Error> {
        let entries = self.config_entries(LINK, link, None).await?.into_iter();
        Ok(entries
            .filter(|entry| entry.is_set)
            .filter_map(|entry| Some((entry.name, entry.value?)))
            .collect())
    }

    /// Returns a link's status, as the JSON of `tailwater_metadata::link::LinkStatus`.
    ///
    /// # Errors
    /// Fails if the link does not exist, or the user is not authorized.
    pub async fn link_status(&mut self, link: &str) -> Result<String, Error> {
        let status = self.config_value(LINK, link, "status").await?;
        status.ok_or_else(|| self.missing_from_response("link status"))
    }

    /// Creates or changes a link, or only validates the change. Resetting all its keys deletes it.
    ///
    /// # Errors
    /// Fails if a value is invalid, or the user lacks ALTER or ALTER_CONFIGS on the cluster. Does
    /// not retry.
    pub async fn alter_link(
        &mut self,
        link: &str,
        changes: &[ConfigChange],
        only_validate: bool,
    ) -> Result<(), Error> {
        let request = |_| alter_request(LINK, link, changes).with_validate_only(only_validate);
        // Use the same broker that describes the link, so that later calls see the change.
        let response = self.request_any(1, request).await?;
        let result = response
            .responses
            .first()
            .ok_or_else(|| self.missing_from_response(link))?;
        Error::check(result.error_code, result.error_message.as_deref(), || {
            format!("link {link}")
        })
    }

    /// Returns a topic's value for `key`. This also works for keys that brokers report only when
    /// they are requested alone.
    ///
    /// # Errors
    /// Fails if the topic does not exist, or the user is not authorized.
    pub async fn topic_config_value(
        &mut self,
        topic: &str,
        key: &str,
    ) -> Result<Option<String>, Error> {
        self.config_value(TOPIC, topic, key).await
    }

    /// Returns the link of each of `topics` that is a mirror, by topic. Needs only DESCRIBE on the
    /// topics.
    ///
    /// # Errors
    /// Fails if no broker responds. A topic whose configuration is not readable is left out.
    pub async fn mirror_links(
        &mut self,
        topics: &[&str],
    ) -> Result<BTreeMap<String, String>, Error> {
        const KEY: &str = "link.mirrored.by";
        const TOPICS_PER_REQUEST: usize = 500;
        let mut links = BTreeMap::new();

        // A cluster without links has no mirrors.
        if !self.supports_api(LIST_CONFIG_RESOURCES, 1).await? {
            return Ok(links);
        }

        for names in topics.chunks(TOPICS_PER_REQUEST) {
            for (topic, entries) in self.describe_configs(TOPIC, names, Some(KEY)).await? {
                let entry = entries
                    .into_iter()
                    .flatten()
                    .find(|entry| entry.name == KEY);
                if let Some(link) = entry.and_then(|entry| entry.value) {
                    links.insert(topic, link);
                }
            }
        }
        Ok(links)
    }

    /// Returns the value of `key` on the resource `name`, whose resource type is `kind`.
    pub(crate) async fn config_value(
        &mut self,
        kind: i8,
        name: &str,
        key: &str,
    ) -> Result<Option<String>, Error> {
        let mut entries = self
            .config_entries(kind, name, Some(key))
            .await?
            .into_iter();
        Ok(entries
            .find(|entry| entry.name == key)
            .and_then(|entry| entry.value))
    }

    async fn config_entries(
        &mut self,
        kind: i8,
        name: &str,
        key: Option<&str>,
    ) -> Result<Vec<ConfigEntry>, Error> {
        let found = self
            .describe_configs(kind, &[name], key)
            .await?
            .remove(name);
        found.ok_or_else(|| self.missing_from_response(name))?
    }
}
