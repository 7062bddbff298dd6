//! The configuration of a *link*, which copies topics from another cluster (the *source*) into
//! read-only *mirrors*. [`LinkConfig::parse`] turns the stored keys into typed fields whenever they
//! change.

use std::fmt::Display;
use std::num::NonZeroU64;
use std::str::FromStr;
use std::time::Duration;

use tailwater_security::is_reserved_topic;

use super::prefixes::{is_valid_prefix, with_prefix};
use super::{Pattern, SOURCE_PREFIX_CONFIG, TOPIC_PREFIX_CONFIG, TopicPrefixes};
use crate::config::{Overrides, REMOTE_STORAGE_CONFIG, STORAGE_MODE_CONFIG, link_default, tiering};
use crate::{MetadataError, OFFSETS_TOPIC, TRANSACTIONS_TOPIC, check_topic_name};

/// The storage mode that a link gives to new mirrors, unless they are compacted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MirrorStorage {
    /// On the replicas' disks.
    Local,
    /// On the replicas' disks, and later in the bucket.
    Hybrid,
    /// Directly in the bucket.
    Diskless,
}

impl MirrorStorage {
    /// Reads `storage.mode` and `remote.storage.enable`, which mean the same as on a topic.
    fn parse(values: &Overrides) -> Result<Self, MetadataError> {
        tiering::check_mode(values)?;
        Ok(if tiering::is_diskless(values) {
            Self::Diskless
        } else if tiering::is_tiered(values) {
            Self::Hybrid
        } else {
            Self::Local
        })
    }

    /// Adds the key that selects this mode to the overrides of a new mirror.
    pub(crate) fn add_to(self, overrides: &mut Overrides) {
        let (key, value) = match self {
            Self::Local => return,
            Self::Hybrid => (REMOTE_STORAGE_CONFIG, "true"),
            Self::Diskless => (STORAGE_MODE_CONFIG, "diskless"),
        };
        overrides.insert(key.to_owned(), value.to_owned());
    }
}

/// The validated configuration of a link.
#[derive(Debug, Clone, PartialEq)]
pub struct LinkConfig {
    /// The source's bootstrap servers, as `HOST:PORT,...`.
    pub bootstrap: String,
    /// The name of the client properties file, which has no path separator.
    pub secret: Option<String>,
    /// The pattern for the topics' names without their prefixes. [`Self::selects`] has the
    /// exceptions.
    pub topics: Pattern,
    /// The mapping between the topics' names on the source and in this cluster.
    pub prefixes: TopicPrefixes,
    /// The groups whose committed offsets are synced, if any.
    pub groups: Option<Pattern>,
    /// Each node's fetch rate limit in bytes per second.
    pub bytes_per_s: Option<NonZeroU64>,
    /// The interval for syncing topics, configurations and committed offsets.
    pub refresh: Duration,
    /// `paused`.
    pub is_paused: bool,
    /// Whether mirrors are truncated and deleted with their source.
    pub follows_loss: bool,
    /// `storage.mode` or `remote.storage.enable`.
    pub storage: MirrorStorage,
    /// `sync.schemas`.
    pub syncs_schemas: bool,
    /// `sync.acls`.
    pub syncs_acls: bool,
    /// `sync.quotas`.
    pub syncs_quotas: bool,
}

impl LinkConfig {
    /// Parses the values of a link's keys.
    ///
    /// # Errors
    /// `InvalidConfig`, naming a key that is invalid or missing.
    pub fn parse(values: &Overrides) -> Result<Self, MetadataError> {
        let bootstrap: String = value(values, "bootstrap.servers")?;
        let secret: String = value(values, "secret")?;
        if bootstrap.is_empty() {
            return Err(invalid("bootstrap.servers", "expected HOST:PORT,..."));
        }

        // The rules for topic names also keep the file name from leaving its directory.
        if !secret.is_empty() && check_topic_name(&secret).is_err() {
            return Err(invalid(
                "secret",
                "expected the name of a file in --link-secrets-dir",
            ));
        }

        Ok(Self {
            bootstrap,
            secret: Some(secret).filter(|name| !name.is_empty()),
            topics: value(values, "topics")?,
            prefixes: TopicPrefixes {
                local: prefix(values, TOPIC_PREFIX_CONFIG)?,
                source: prefix(values, SOURCE_PREFIX_CONFIG)?,
            },
            groups: Some(value::<Pattern>(values, "groups")?)
                .filter(|pattern| !pattern.text().is_empty()),
            bytes_per_s: NonZeroU64::new(value(values, "bytes.per.second")?),
            refresh: Duration::from_millis(value(values, "refresh.ms")?),
            is_paused: value(values, "paused")?,
            follows_loss: value::<String>(values, "on.source.loss")? == "follow",
            storage: MirrorStorage::parse(values)?,
            syncs_schemas: value(values, "sync.schemas")?,
            syncs_acls: value(values, "sync.acls")?,
            syncs_quotas: value(values, "sync.quotas")?,
        })
    }

    /// Returns the source's names of the topics that the pattern names literally.
    pub fn named_source_topics(&self) -> impl Iterator<Item = String> {
        let names = self.topics.names();
        names.map(|name| with_prefix(name, &self.prefixes.source))
    }

    /// Returns the local name of the source topic `source_name`, if the link mirrors that topic.
    pub fn mirror_name(&self, source_name: &str) -> Option<String> {
        let name = self.prefixes.local_name(source_name);
        name.filter(|name| self.selects(name))
    }

    /// Returns whether the link mirrors the topic that has the name `local_name` in this cluster.
    ///
    /// Tailwater's built-in services keep their jobs in topics that start with `_tailwater`. A
    /// pattern such as `.*` does not select those, because this cluster would then run the same
    /// jobs. They must be named literally.
    pub fn selects(&self, local_name: &str) -> bool {
        let Some(name) = self.prefixes.base_of_local(local_name) else {
            return false;
        };
        match name {
            OFFSETS_TOPIC | TRANSACTIONS_TOPIC => false,
            "_schemas" => self.syncs_schemas,
            _ if is_reserved_topic(name) => self.topics.names().any(|literal| literal == name),
            _ => self.topics.matches(name),
        }
    }
}

/// Returns whether a topic key describes how one cluster stores or places the topic. A link does
/// not copy such a key, and it can be set on a mirror.
pub fn is_local_config(name: &str) -> bool {
    const PREFIXES: [&str; 8] = [
        "deletion.",
        "follower.",
        "leader.",
        "link.",
        "local.retention.",
        "remote.",
        "shard.",
        "storage.",
    ];

    // The history starts with `link.` too, but a mirror inherits it from its source.
    name != super::HISTORY_CONFIG && PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// Parses the value of the key `name`, or its default if it is not set.
fn value<T: FromStr<Err: Display>>(values: &Overrides, name: &str) -> Result<T, MetadataError> {
    let text = values
        .get(name)
        .map(String::as_str)
        .or_else(|| link_default(name));
    text.ok_or_else(|| invalid(name, "it is required"))?
        .parse()
        .map_err(|why| invalid(name, why))
}

/// Returns the validated topic prefix in the key `name`.
fn prefix(values: &Overrides, name: &str) -> Result<String, MetadataError> {
    let prefix: String = value(values, name)?;
    if !is_valid_prefix(&prefix) {
        let why = "expected at most 248 letters, digits, '.', '_' or '-', without a leading '.' or \
                   '_'";
        return Err(invalid(name, why));
    }
    Ok(prefix)
}

fn invalid(name: &str, why: impl Display) -> MetadataError {
    MetadataError::InvalidConfig(format!("Invalid link configuration {name}: {why}"))
}
