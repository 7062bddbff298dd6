//! The *site file*: the configuration in YAML that administrators assign to an edge *site*, a
//! remote broker that forwards its topics to this *upstream* cluster.
//!
//! The section `edge` says what the site forwards, and how. The other sections, such as `topics`
//! and `acls`, are those of `tailwater apply`, which the site runs on its own broker.
//! [`SiteFile::parse`] is called both upstream and at the site. It rejects anything that would make
//! the site read files of its host.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};
use tailwater_client::Codec;
use tailwater_settings::{duration, size};

use crate::names::is_word;
use crate::{FleetError, Result, SiteQuota};

const FILE_BYTES_MAX: usize = 128 << 10;
const TOPICS_MAX: usize = 256;
/// The longest name of a forwarded topic. With the prefix `sites.SITE.` of the longest site name,
/// the upstream name still fits into Kafka's 249 bytes.
const TOPIC_BYTES_MAX: usize = 179;
const BANDWIDTH_MIN: u64 = 1000;
pub(crate) const INTERVAL_MAX: Duration = Duration::from_secs(600);

/// A parsed file.
#[derive(Debug, Clone, Default)]
pub struct SiteFile {
    /// The original YAML.
    pub text: String,
    /// The section `edge`.
    pub edge: EdgeSettings,
    /// The other sections, which `tailwater apply` validates at the site.
    pub sections: Map<String, Value>,
}

/// The settings of a site's edge service.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EdgeSettings {
    /// The topics to forward, by local name.
    pub forward: BTreeMap<String, ForwardedTopic>,
    /// The average rate of forwarding, in bytes per second after compression.
    #[serde(deserialize_with = "bandwidth")]
    pub bandwidth: Option<u64>,
    /// The limits that the upstream cluster enforces.
    pub quota: SiteQuota,
    /// The codec of the forwarded batches.
    #[serde(deserialize_with = "codec")]
    pub compression: Codec,
    /// How long records accumulate once the site has caught up.
    #[serde(deserialize_with = "interval")]
    pub linger: Duration,
    /// The interval at which the site reports its status and looks for a new file.
    #[serde(deserialize_with = "interval")]
    pub heartbeat: Duration,
    /// The URL of the upstream schema registry.
    pub registry: Option<String>,
    /// Whether the other sections are applied with `--prune`.
    pub prune: bool,
    /// Whether they are applied with `--allow-destructive`.
    pub allow_destructive: bool,
}

impl Default for EdgeSettings {
    fn default() -> Self {
        Self {
            forward: BTreeMap::new(),
            bandwidth: None,
            quota: SiteQuota::default(),
            compression: Codec::Zstd,
            linger: Duration::from_secs(1),
            heartbeat: Duration::from_secs(10),
            registry: None,
            prune: false,
            allow_destructive: false,
        }
    }
}

/// The settings of one forwarded topic.
#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ForwardedTopic {
    /// The delivery guarantee.
    pub delivery: Delivery,
    /// The treatment of schema IDs.
    pub schema_ids: SchemaIds,
    /// The treatment of a record that the upstream topic does not accept.
    pub rejected: RejectionPolicy,
}

/// What a site does about a record that the upstream topic rejects for its size or contents.
#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RejectionPolicy {
    /// The record is reported and left out. It stays in the site's topic.
    #[default]
    Skip,
    /// The topic is not forwarded until the upstream topic accepts the record.
    Wait,
}

/// A delivery guarantee.
#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Delivery {
    /// Records commit in one transaction with their position.
    #[default]
    ExactlyOnce,
    /// Records are written outside of transactions, with their origin in a header.
    AtLeastOnce,
}

/// The treatment of the schema IDs in forwarded records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SchemaIds {
    /// The IDs of the site's registry, if it has one, are replaced with those of the upstream
    /// registry.
    #[default]
    Translate,
    /// Records are not changed.
    Keep,
}

fn bandwidth<'de, D: Deserializer<'de>>(input: D) -> Result<Option<u64>, D::Error> {
    match size(&String::deserialize(input)?) {
        Ok(bytes @ BANDWIDTH_MIN..) => Ok(Some(bytes)),
        _ => Err(D::Error::custom(
            "`bandwidth` must be a size of at least 1KB",
        )),
    }
}

fn codec<'de, D: Deserializer<'de>>(input: D) -> Result<Codec, D::Error> {
    let name = String::deserialize(input)?;
    let found = Codec::ALL.into_iter().find(|codec| codec.name() == name);
    found.ok_or_else(|| D::Error::custom("`compression` must be none, gzip, snappy, lz4 or zstd"))
}

fn interval<'de, D: Deserializer<'de>>(input: D) -> Result<Duration, D::Error> {
    duration(
        &String::deserialize(input)?,
        Duration::from_millis(50),
        INTERVAL_MAX,
    )
    .map_err(D::Error::custom)
}

fn invalid(reason: impl std::fmt::Display) -> FleetError {
    FleetError::Invalid(format!("invalid site file: {reason}"))
}

/// Rejects text whose aliases or nesting could make the YAML parser use much memory or time. It
/// also counts special characters in strings and comments, and so overestimates.
fn check_cost(text: &str) -> Result<()> {
    const EXPANDED_BYTES_MAX: usize = 4 << 20;
    const BRACKETS_MAX: usize = 4096;
    if text.len() > FILE_BYTES_MAX || text.matches(['[', '{']).count() > BRACKETS_MAX {
        return Err(invalid(format!(
            "it exceeds {FILE_BYTES_MAX} bytes or {BRACKETS_MAX} pairs of brackets"
        )));
    }

    // An anchor `&a` with n aliases `*a` can multiply the size by up to n + 1, and nested anchors
    // multiply each other.
    let names_after = |sign: char| {
        let is_end =
            |character: char| !character.is_ascii_alphanumeric() && !"-_".contains(character);
        let names = text
            .split(sign)
            .skip(1)
            .filter_map(move |rest| rest.split(is_end).next());
        names.filter(|name| !name.is_empty())
    };
    let mut uses = BTreeMap::new();
    for alias in names_after('*') {
        *uses.entry(alias).or_insert(1) += 1;
    }
    let factors = names_after('&').filter_map(|anchor| uses.get(anchor).copied());
    if factors.fold(text.len(), usize::saturating_mul) > EXPANDED_BYTES_MAX {
        return Err(invalid("it has too many YAML aliases"));
    }
    Ok(())
}

impl SiteFile {
    /// Parses up to 128 KiB of YAML.
    ///
    /// # Errors
    /// The YAML or the section `edge` is invalid, or the file refers to other files.
    pub fn parse(text: &str) -> Result<Self> {
        #[derive(Deserialize)]
        #[serde(expecting = "a mapping with `edge` and the sections of `tailwater apply`")]
        struct EdgeSection {
            #[serde(default)]
            edge: EdgeSettings,
        }

        check_cost(text)?;
        let EdgeSection { edge } = serde_yaml_ng::from_str(text).map_err(invalid)?;
        // Parse the other sections as a YAML mapping first, which unlike a JSON map rejects
        // repeated keys.
        let all: serde_yaml_ng::Mapping = serde_yaml_ng::from_str(text).map_err(invalid)?;
        let mut sections: Map<_, _> = serde_json::to_value(all)
            .and_then(serde_json::from_value)
            .map_err(invalid)?;
        sections.remove("edge");

        let file = Self {
            text: text.to_owned(),
            edge,
            sections,
        };
        file.validate()?;
        Ok(file)
    }

    fn validate(&self) -> Result<()> {
        if self.edge.forward.len() > TOPICS_MAX {
            return Err(invalid(format!(
                "a site forwards at most {TOPICS_MAX} topics"
            )));
        }
        if let Some(name) = self
            .edge
            .forward
            .keys()
            .find(|name| !is_word(name, TOPIC_BYTES_MAX))
        {
            return Err(invalid(format!(
                "`{name}` is not a topic name of at most {TOPIC_BYTES_MAX} characters"
            )));
        }

        if let Some(registry) = &self.edge.registry
            && !tailwater_schema::is_confidential(registry)
        {
            return Err(invalid(
                "`registry` is sent the site's password, so it must be https:// or on loopback",
            ));
        }

        if self.sections.contains_key("users") {
            return Err(invalid(
                "it cannot have `users`, whose passwords would be read from the site's host",
            ));
        }

        // Reject paths, because `apply` would read those files from the site's host.
        let schemas = self.sections.get("schemas").and_then(Value::as_object);
        let has_schema_path = schemas
            .is_some_and(|schemas| schemas.values().any(|entry| entry.get("file").is_some()));
        if has_schema_path || self.sections.values().any(has_module_path) {
            return Err(invalid(
                "it cannot refer to other files with `file` or `wasm`",
            ));
        }
        Ok(())
    }
}

/// Returns whether `value` has, at any depth, a `wasm` that is a path instead of a digest.
fn has_module_path(value: &Value) -> bool {
    if let Some(module) = value["wasm"].as_str()
        && !module.starts_with("sha256:")
    {
        return true;
    }
    match value {
        Value::Object(members) => members.values().any(has_module_path),
        Value::Array(items) => items.iter().any(has_module_path),
        _ => false,
    }
}
