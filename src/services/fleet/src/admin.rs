//! Enrolling, configuring and revoking sites. Each writes the config topic last, so it can be repeated after a failure.

use serde_json::Value;
use tailwater_client::{
    Client, Codec, Compression, ErrorCode, NewTopic, Producer, ProducerConfig, Runtime,
};
use tailwater_security::{ITERATIONS_DEFAULT, Permission};

use crate::enrollment::{MECHANISM, exposes_sites};
use crate::names::check_labels;
use crate::revisions::{NO_REVISION, replace_config};
use crate::{Enrollment, FleetError, Labels, Result, SiteConfig, SiteFile, SiteName, read_config};

const EVERYONE: &str = "User:*";
const ALLOW_EVERYONE: &str = "allow.everyone.if.no.acl.found";
/// A site's clock may be wrong, so the broker sets the timestamps.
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

    /// Creates a site's topics, user and ACLs. A site that was revoked keeps its file, labels and positions.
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
        Box::pin(self.check_isolation()).await?;
        let (revision, mut config) = match read_config(self.producer.client(), site).await {
            Err(FleetError::NotFound(_)) => (NO_REVISION, SiteConfig::default()),
            found => found?,
        };
        if config.user.replace(user.clone()).is_some() {
            return Err(FleetError::Conflict(format!(
                "site {site} is already enrolled; revoke it first to replace its credentials"
            )));
        }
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
        Box::pin(self.remove_users(|name| name == user)).await?;
        Err(changed_meanwhile(site))
    }

    /// Gives a site a new revision, and creates the upstream topics that its file forwards to.
    ///
    /// # Errors
    /// The site is not enrolled or has changed meanwhile, the labels are invalid, or a request fails.
    pub async fn configure(&mut self, site: &SiteName, update: &SiteUpdate) -> Result<()> {
        let (revision, mut config) = read_config(self.producer.client(), site).await?;
        if config.user.is_none() {
            return Err(FleetError::Conflict(format!(
                "site {site} is revoked; enroll it again"
            )));
        }
        if update.if_revision.is_some_and(|it| it != revision) {
            return Err(changed_meanwhile(site));
        }
        Box::pin(self.prepare(site, update, &mut config)).await?;
        match replace_config(&mut self.producer, site, revision, config).await? {
            true => Ok(()),
            false => Err(changed_meanwhile(site)),
        }
    }

    /// Deletes a site's credentials and ACLs, which also stops its open connections. Its topics stay.
    ///
    /// # Errors
    /// The site has never been enrolled, or a request fails.
    pub async fn revoke(&mut self, site: &SiteName) -> Result<()> {
        // This includes the users of interrupted enrollments.
        let is_own = |user: &str| SiteName::of_user(user).as_ref() == Some(site);
        for _ in 0..REVOKE_ATTEMPTS_MAX {
            // Reading first reveals a simultaneous enrollment. Access ends even if the topic is unavailable.
            let found = read_config(self.producer.client(), site).await;
            Box::pin(self.remove_users(is_own)).await?;
            let (revision, mut config) = found?;
            config.user = None;
            if replace_config(&mut self.producer, site, revision, config).await? {
                return Ok(());
            }
        }
        Err(changed_meanwhile(site))
    }

    async fn remove_users(&mut self, is_own: impl Fn(&str) -> bool + Copy) -> Result<()> {
        let client = self.producer.client();
        let mut acls = client.acls().await?;
        let public: Vec<_> = acls
            .iter()
            .filter(|acl| &*acl.principal == EVERYONE)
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
                // Otherwise a connection or delegation token would keep what all users may do.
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

    async fn check_isolation(&mut self) -> Result<()> {
        let refuse = |reason: &str| {
            Err(FleetError::Conflict(format!(
                "sites could read or forge each other's data, because {reason}"
            )))
        };
        let client = self.producer.client();
        let acls = client.acls().await?;
        if let Some(acl) = acls
            .iter()
            .find(|acl| &*acl.principal == EVERYONE && exposes_sites(acl))
        {
            return refuse(&format!(
                "an ACL allows User:* to {} `{}`; remove it",
                acl.operation.name(),
                acl.name
            ));
        }
        for broker in client.describe(Some(&[])).await?.brokers.into_keys() {
            let configs = client.broker_configs(broker, &[ALLOW_EVERYONE]).await?;
            match configs.get(ALLOW_EVERYONE) {
                Some(value) if value.eq_ignore_ascii_case("false") => {}
                Some(_) => return refuse(&format!("broker {broker} has {ALLOW_EVERYONE}=true")),
                // Such a broker also lets `topic:*` write the sites' files.
                None => {
                    return refuse(&format!(
                        "broker {broker} is not a version of Tailwater that supports fleets"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Applies `update` to `config`, and creates the topics that it needs. Sites cannot, or one could use up the partitions.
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
        if let Some(file) = &update.file {
            // The positions topic has the cluster's default.
            let retention = self
                .producer
                .client()
                .topic_config_value(&site.positions_topic(), "retention.ms")
                .await?;
            let retention_ms = retention.and_then(|it| it.parse().ok());
            for topic in file.edge.forward.keys() {
                let local = file
                    .sections
                    .get("topics")
                    .map_or(&Value::Null, |all| &all[topic]);
                let partitions = local["partitions"]
                    .as_i64()
                    .and_then(|it| it.try_into().ok());
                let configs = data_configs(&local["configs"], retention_ms);
                let configs = configs
                    .each_ref()
                    .map(|(key, value)| (*key, value.as_str()));
                self.create_topic(site.data_topic(topic), partitions.unwrap_or(1), &configs)
                    .await?;
            }
            config.file.clone_from(&file.text);
        }
        Ok(())
    }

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

/// Returns the configuration of an upstream topic, given that of the site's topic and the cluster's retention, if limited.
///
/// Records keep their timestamps, so the retentions add up. Otherwise a backlog could expire as it arrives.
fn data_configs(local: &Value, retention_ms: Option<u64>) -> [(&'static str, String); 2] {
    const RETENTION_MS_DEFAULT: u64 = 7 * 24 * 3_600_000;
    const MESSAGE_BYTES_DEFAULT: u64 = 1 << 20;
    let limit = |key: &str, default: u64| match &local[key] {
        Value::Null => Some(default),
        Value::String(text) => text.parse().ok(),
        other => other.as_u64(),
    };
    let local_ms = limit("retention.ms", RETENTION_MS_DEFAULT)
        .filter(|_| local["cleanup.policy"] != "compact");
    let total_ms = local_ms.and_then(|it| i64::try_from(it.checked_add(retention_ms?)?).ok());
    // The largest record must still fit with the added headers.
    let bytes = limit("max.message.bytes", 0)
        .unwrap_or(0)
        .max(MESSAGE_BYTES_DEFAULT);
    let bytes = i32::try_from(bytes.saturating_mul(2)).unwrap_or(i32::MAX);
    [
        ("retention.ms", total_ms.unwrap_or(-1).to_string()),
        ("max.message.bytes", bytes.to_string()),
    ]
}
