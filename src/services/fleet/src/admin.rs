//! Enrolling, configuring and revoking edge *sites*, the remote brokers that forward their topics
//! to this *upstream* cluster. The command line, the HTTP API and the console call [`FleetAdmin`].
//!
//! Each site has a user, a *data topic* for each topic that it forwards, and three topics for
//! control:
//!
//! - The *config topic* has the site's *file*, its configuration in YAML. Each version is a
//!   *revision*.
//! - The *status topic* has the site's reports.
//! - The *positions topic* says how far the site has forwarded.
//!
//! Each operation reads the site's revision, changes the cluster's topics, users, ACLs and quotas,
//! and writes the config topic last. It can therefore be repeated after a failure. The last write
//! is a compare-and-swap, which detects a concurrent change.

use tailwater_client::{
    Client, Codec, Compression, ConfigChange, ErrorCode, NewTopic, Producer, ProducerConfig,
    Runtime,
};
use tailwater_security::{ITERATIONS_DEFAULT, Permission};

use crate::enrollment::MECHANISM;
use crate::isolation::{EVERYONE, check_isolation};
use crate::limits::{PARTITION_LIMIT, partition_counts, quota_entity};
use crate::names::check_labels;
use crate::revisions::{NO_REVISION, RevisedConfig, replace_config};
use crate::topic_configs::{LocalTopic, parse_limit};
use crate::{Enrollment, FleetError, Labels, Result, SiteConfig, SiteFile, SiteName, read_config};

/// A full data topic rejects new records, and records are deleted only by age. With daily segments,
/// that frees a day's records at a time.
const DATA_CONFIGS: &[(&str, &str)] = &[
    ("cleanup.policy", "delete"),
    ("retention.bytes", "-1"),
    ("segment.ms", "86400000"),
];
/// These keep superseded records and transaction markers from filling the status and positions
/// topics.
const COMPACTION_CONFIGS: [(&str, &str); 3] = [
    ("delete.retention.ms", "600000"),
    ("min.compaction.lag.ms", "0"),
    ("min.cleanable.dirty.ratio", "0.2"),
];
/// The settings of the status and positions topics. A site's clock may be wrong, so the broker sets
/// the timestamps.
const CONTROL_CONFIGS: &[(&str, &str)] = &[
    ("cleanup.policy", "compact"),
    ("segment.bytes", "4194304"),
    ("message.timestamp.type", "LogAppendTime"),
];
/// These limit what a hostile site can make the readers of its status decode.
const STATUS_CONFIGS: &[(&str, &str)] = &[
    ("compression.type", "uncompressed"),
    ("max.message.bytes", "65536"),
];
/// The config topic keeps every record.
const HISTORY_CONFIGS: &[(&str, &str)] = &[
    ("cleanup.policy", "delete"),
    ("retention.ms", "-1"),
    ("retention.bytes", "-1"),
];
const REVOKE_ATTEMPTS_MAX: usize = 8;

/// A change to a site. What is `None` stays as it is.
#[derive(Debug, Clone, Default)]
pub struct SiteUpdate {
    /// The new file.
    pub file: Option<SiteFile>,
    /// The labels that replace the current ones.
    pub labels: Option<Labels>,
    /// The revision that the site must still have for [`FleetAdmin::configure`] to change it.
    pub if_revision: Option<i64>,
}

/// A client of the upstream cluster that changes its fleet.
pub struct FleetAdmin<R: Runtime> {
    producer: Producer<R>,
}

impl<R: Runtime> FleetAdmin<R> {
    /// Acts with the permissions of the client's user.
    pub fn new(client: Client<R>) -> Self {
        let config = ProducerConfig {
            compression: Compression::of(Codec::Zstd),
            ..ProducerConfig::default()
        };
        Self {
            producer: Producer::new(client, config),
        }
    }

    /// Creates a site's topics, user, ACLs and quotas. A site that was revoked keeps its file,
    /// labels and positions.
    ///
    /// # Errors
    /// The site is enrolled already, the cluster's ACLs would not isolate it, or a request fails.
    pub async fn enroll(&mut self, enrollment: &Enrollment, update: &SiteUpdate) -> Result<()> {
        let Enrollment {
            site,
            user,
            password,
            acls,
        } = enrollment;
        Box::pin(check_isolation(self.producer.client())).await?;

        // Only a new or revoked site can be enrolled.
        let RevisedConfig {
            revision,
            mut config,
        } = match read_config(self.producer.client(), site).await {
            Err(FleetError::NotFound(_)) => RevisedConfig {
                revision: NO_REVISION,
                config: SiteConfig::default(),
            },
            found => found?,
        };
        if config.user.replace(user.clone()).is_some() {
            return Err(FleetError::Conflict(format!(
                "site {site} is already enrolled; revoke it first to replace its credentials"
            )));
        }

        // Create the topics and quotas before the user gets access.
        self.create_topic(site.config_topic(), 1, HISTORY_CONFIGS)
            .await?;
        self.create_topic(site.positions_topic(), 1, CONTROL_CONFIGS)
            .await?;
        self.create_topic(
            site.status_topic(),
            1,
            &[CONTROL_CONFIGS, STATUS_CONFIGS].concat(),
        )
        .await?;
        Box::pin(self.prepare(site, update, &mut config)).await?;

        let client = self.producer.client();
        client.add_acls(acls).await?;
        client
            .set_password(user, password, &[MECHANISM], ITERATIONS_DEFAULT)
            .await?;

        if replace_config(&mut self.producer, site, revision, config).await? {
            return Ok(());
        }

        // Another change came first, so withdraw the new user's access.
        Box::pin(self.remove_users(|name| name == user)).await?;
        Err(changed_meanwhile(site))
    }

    /// Gives a site a new revision, and adapts its upstream topics and quotas to its file.
    ///
    /// # Errors
    /// The site is not enrolled or has changed meanwhile, the labels are invalid, or a request
    /// fails.
    pub async fn configure(&mut self, site: &SiteName, update: &SiteUpdate) -> Result<()> {
        let RevisedConfig {
            revision,
            mut config,
        } = read_config(self.producer.client(), site).await?;
        if config.user.is_none() {
            return Err(FleetError::Conflict(format!(
                "site {site} is revoked; enroll it again"
            )));
        }
        if update
            .if_revision
            .is_some_and(|expected| expected != revision)
        {
            return Err(changed_meanwhile(site));
        }

        Box::pin(self.prepare(site, update, &mut config)).await?;
        if replace_config(&mut self.producer, site, revision, config).await? {
            Ok(())
        } else {
            Err(changed_meanwhile(site))
        }
    }

    /// Deletes a site's credentials and ACLs, which also stops its open connections. Its topics
    /// stay.
    ///
    /// # Errors
    /// The site has never been enrolled, or a request fails.
    pub async fn revoke(&mut self, site: &SiteName) -> Result<()> {
        // Match the users by the site in their names, which includes the users of interrupted
        // enrollments.
        let is_own = |user: &str| SiteName::of_user(user).as_ref() == Some(site);
        for _ in 0..REVOKE_ATTEMPTS_MAX {
            // Read the revision before removing the users, so that the write below detects a
            // simultaneous enrollment. Report a failed read only afterwards, so that access ends
            // even if the topic is unavailable.
            let found = read_config(self.producer.client(), site).await;
            Box::pin(self.remove_users(is_own)).await?;
            let RevisedConfig {
                revision,
                mut config,
            } = found?;
            config.user = None;
            if replace_config(&mut self.producer, site, revision, config).await? {
                return Ok(());
            }
        }
        Err(changed_meanwhile(site))
    }

    /// Removes the allowing ACLs and the credentials of the users for which `is_own` is true.
    async fn remove_users(&mut self, is_own: impl Fn(&str) -> bool + Copy) -> Result<()> {
        let client = self.producer.client();
        let mut acls = client.acls().await?;
        // The broker would reject a DENY that matches nothing.
        let public: Vec<_> = acls
            .iter()
            .filter(|acl| &*acl.principal == EVERYONE && acl.check_matchable().is_ok())
            .cloned()
            .collect();

        acls.retain(|acl| {
            acl.permission == Permission::Allow
                && acl.principal.strip_prefix("User:").is_some_and(is_own)
        });
        if !acls.is_empty() {
            client.remove_acls(&acls).await?;
        }

        for credential in client.credentials().await? {
            if is_own(&credential.user) {
                // Deny the user what everyone is allowed. Otherwise an open connection or a
                // delegation token would keep those permissions.
                for mut acl in public.clone() {
                    acl.principal = format!("User:{}", credential.user).into();
                    acl.permission = Permission::Deny;
                    client.add_acls(&[acl]).await?;
                }
                client
                    .delete_credentials(&credential.user, credential.mechanism.as_slice())
                    .await?;
            }
        }
        Ok(())
    }

    /// Applies `update` to `config`, and adapts the site's topics and quotas to the result.
    async fn prepare(
        &mut self,
        site: &SiteName,
        update: &SiteUpdate,
        config: &mut SiteConfig,
    ) -> Result<()> {
        if let Some(labels) = &update.labels {
            check_labels(labels)?;
            config.labels.clone_from(labels);
        }

        let file = match &update.file {
            Some(file) => file.clone(),
            None => SiteFile::parse(&config.file)?,
        };
        config.file.clone_from(&file.text);

        Box::pin(self.prepare_topics(site, &file)).await?;
        if let Some(user) = &config.user {
            let quotas = file.edge.quota.client_quotas();
            let quotas = quotas.map(|(key, limit)| (key.to_owned(), Some(limit)));
            self.producer
                .client()
                .set_quotas(&quota_entity(user), &quotas)
                .await?;
        }
        Ok(())
    }

    /// Creates and configures the topics that a file needs. Sites may not create topics themselves,
    /// because one site could then use up the cluster's partitions.
    async fn prepare_topics(&mut self, site: &SiteName, file: &SiteFile) -> Result<()> {
        let client = self.producer.client();
        // Read the cluster's default retention from the positions topic, which does not override
        // it.
        let retention = client
            .topic_config_value(&site.positions_topic(), "retention.ms")
            .await?;
        let retention_ms = parse_limit(&retention.unwrap_or_default());

        // Divide the site's storage quota among its existing and new partitions.
        let existing = partition_counts(&client.describe(None).await?, site);
        let mut counts = existing.clone();
        for name in file.edge.forward.keys() {
            let partitions = LocalTopic::new(file, name).partitions().into();
            counts.entry(site.data_topic(name)).or_insert(partitions);
        }
        let mut limits = file.edge.quota.partition_limits(site, &counts);

        // Create each missing topic with its limit, and raise the settings of the existing ones.
        for name in file.edge.forward.keys() {
            let local = LocalTopic::new(file, name);
            let topic = site.data_topic(name);
            let minimums = local.upstream_minimums(retention_ms);
            let minimums = minimums
                .each_ref()
                .map(|(key, value)| (*key, value.as_str()));
            if existing.contains_key(&topic) {
                self.raise_configs(&topic, &minimums).await?;
            } else if let Some(limit) = limits.remove(&topic).map(|bytes| bytes.to_string()) {
                let configs = [DATA_CONFIGS, &minimums, &[(PARTITION_LIMIT, &limit)]].concat();
                self.create_topic(topic, local.partitions().into(), &configs)
                    .await?;
            }
        }

        // Set the new size limits of the remaining topics, which existed already.
        for (topic, limit) in limits {
            // A topic that is not a data topic is the status or the positions topic.
            let mut changes = vec![set((PARTITION_LIMIT, &limit.to_string()))];
            if !counts.contains_key(&topic) {
                changes.extend(COMPACTION_CONFIGS.map(set));
            }
            self.producer
                .client()
                .alter_configs(&topic, &changes, false)
                .await?;
        }
        Ok(())
    }

    /// Raises each of a topic's settings that is below its minimum. Never lowers a setting, because
    /// that could delete records.
    async fn raise_configs(&mut self, topic: &str, minimums: &[(&str, &str)]) -> Result<()> {
        let client = self.producer.client();
        for &(key, minimum) in minimums {
            let current = client.topic_config_value(topic, key).await?;
            if parse_limit(&current.unwrap_or_default()) < parse_limit(minimum) {
                client
                    .alter_configs(topic, &[set((key, minimum))], false)
                    .await?;
            }
        }
        Ok(())
    }

    /// Creates a topic, unless it exists.
    async fn create_topic(
        &mut self,
        name: String,
        partitions: i32,
        configs: &[(&str, &str)],
    ) -> Result<()> {
        let configs = configs
            .iter()
            .map(|&(key, value)| (key.to_owned(), value.to_owned()))
            .collect();
        let topic = NewTopic {
            name,
            partitions: Some(partitions),
            replicas: None,
            configs,
        };
        match Box::pin(self.producer.client().create_topic(&topic, false)).await {
            Err(error) if error.error_code() != Some(ErrorCode::TopicAlreadyExists) => {
                Err(error.into())
            }
            _ => Ok(()),
        }
    }
}

fn changed_meanwhile(site: &SiteName) -> FleetError {
    FleetError::Conflict(format!(
        "site {site} has been changed by someone else; review that change and repeat yours"
    ))
}

fn set((key, value): (&str, &str)) -> ConfigChange {
    ConfigChange::Set(key.to_owned(), value.to_owned())
}
