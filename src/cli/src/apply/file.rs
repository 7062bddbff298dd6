//! The YAML format that `tailwater apply` reads and `apply export` writes.
//!
//! The types mirror the file one to one, and the module `spec` checks their contents. A section or
//! value is *managed* if `apply` makes the cluster match it. Whatever is not managed stays as it
//! is. A *link* mirrors topics from another cluster, and a *job* is a long-running task of the
//! analytics service, such as a sink.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize, Serializer};
use tailwater_analytics_api::JobSettings;
use tailwater_schema::CompatibilityLevel;

/// The key of the cluster default in `brokers`, and the name of a default quota entity.
pub(super) const DEFAULT: &str = "default";

/// A whole file. A section that is absent is not managed.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a mapping with topics, brokers, users, acls, quotas, links, schemas, sinks, \
                 indexes, transforms, pipelines, views, cdc or connectors"
)]
pub(super) struct ClusterFile {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) topics: Option<BTreeMap<String, TopicEntry>>,
    /// Configurations by broker ID or [`DEFAULT`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) brokers: Option<BTreeMap<Scalar, Values>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) users: Option<UserEntries>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) acls: Option<Vec<AclEntry>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) quotas: Option<Vec<QuotaEntry>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) links: Option<LinkEntries>,
    /// Schemas by subject.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) schemas: Option<BTreeMap<String, SchemaEntry>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) sinks: Option<JobEntries>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) indexes: Option<JobEntries>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) transforms: Option<JobEntries>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) views: Option<JobEntries>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) cdc: Option<JobEntries>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) pipelines: Option<JobEntries>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) connectors: Option<ConnectorEntries>,
}

/// The users by name. The module `users` parses the entries itself, so that no error message quotes
/// them.
pub(super) type UserEntries = BTreeMap<String, serde_yaml_ng::Value>;

/// The settings of each link.
pub(super) type LinkEntries = BTreeMap<String, Values>;

/// The properties of each connector.
pub(super) type ConnectorEntries = BTreeMap<String, Values>;

/// Jobs of one kind by name. A setting that is absent has its default.
pub(super) type JobEntries = BTreeMap<String, JobSettings>;

/// A schema that a subject must have, as text or in a file. A compatibility level that is absent is
/// not managed.
#[derive(Debug, Deserialize, Serialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a mapping with schema or file, and type, compatibility or references"
)]
pub(super) struct SchemaEntry {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) compatibility: Option<CompatibilityLevel>,
    #[serde(rename = "type")]
    pub(super) schema_type: Option<String>,
    pub(super) schema: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) file: Option<PathBuf>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) references: Vec<ReferenceEntry>,
}

/// A schema reference. Without a version, it refers to the subject's schema in this file, or else
/// to the subject's latest version.
#[derive(Debug, Deserialize, Serialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a mapping with name, subject and version"
)]
pub(super) struct ReferenceEntry {
    pub(super) name: String,
    pub(super) subject: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) version: Option<i32>,
}

/// Configuration values by key.
pub(super) type Values = BTreeMap<String, Scalar>;

/// A topic. A count that is absent is not managed, and is the broker's default for a new topic.
#[derive(Debug, Deserialize, Serialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a mapping with partitions, replication_factor or configs"
)]
pub(super) struct TopicEntry {
    pub(super) partitions: Option<i32>,
    pub(super) replication_factor: Option<i16>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) configs: Values,
}

/// The ACLs of one principal on one resource.
#[derive(Debug, Deserialize, Serialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a mapping with principal, resource, and allow or deny"
)]
pub(super) struct AclEntry {
    pub(super) principal: String,
    pub(super) resource: String,
    /// If present, a `*` at the end of the resource is part of its name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) pattern: Option<Pattern>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) host: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) allow: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) deny: Vec<String>,
}

#[derive(Debug, Clone, Copy, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Pattern {
    Literal,
    Prefixed,
}

/// The quotas of one entity. The name `default` ([`DEFAULT`]) stands for the default entity. A
/// leading `=` makes a name literal, so `=default` is the user or client that is really called
/// `default`.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a mapping with limits, and user, client_id or ip"
)]
pub(super) struct QuotaEntry {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) user: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) client_id: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) ip: Option<String>,
    /// Values by quota name, as in `quotas set`.
    pub(super) limits: Values,
}

/// A YAML scalar of any type, as its text. Integers and booleans are written without quotes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(transparent)]
pub(super) struct Scalar(pub(super) String);

impl Serialize for Scalar {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match (self.0.parse::<i64>(), self.0.parse::<bool>()) {
            (Ok(number), _) if number.to_string() == self.0 => serializer.serialize_i64(number),
            (_, Ok(flag)) => serializer.serialize_bool(flag),
            _ => serializer.serialize_str(&self.0),
        }
    }
}

/// Parses a file. The error names the line and column.
pub(super) fn parse(text: &str) -> Result<ClusterFile, serde_yaml_ng::Error> {
    // Parse into a `Value` first, because unlike a `BTreeMap`, a `Value` rejects duplicate keys.
    serde_yaml_ng::from_str::<serde_yaml_ng::Value>(text)?;
    serde_yaml_ng::from_str(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_the_key_and_its_line() {
        for (text, expected) in [
            (
                "topics:\n  a:\n    partitions: 1\n    replicas: 3\n",
                ["unknown field `replicas`", "line 4"],
            ),
            ("acls: []\ntopic: {}\n", ["unknown field `topic`", "line 2"]),
            ("topics:\n  a: {}\n  a: {}\n", ["duplicate entry", "line 2"]),
            (
                "topics:\n  a:\n    partitions: many\n",
                ["topics.a.partitions", "line 3"],
            ),
        ] {
            let message = parse(text).unwrap_err().to_string();
            assert!(
                expected.iter().all(|part| message.contains(part)),
                "{message}"
            );
        }
    }

    #[test]
    fn scalars_keep_their_text() {
        let texts = ["1", "-1", "007", "0.50", "true", "", "a,b", "null", "*"];
        let values = texts.map(|text| Scalar(text.to_owned()));
        let yaml = serde_yaml_ng::to_string(&values).unwrap();
        assert_eq!(
            serde_yaml_ng::from_str::<Vec<Scalar>>(&yaml).unwrap(),
            values
        );
    }
}
