//! The effects of administrative requests, as recorded in the audit log.
//!
//! The recorder or a handler builds one [`Change`] for each effect, such as a created topic or a
//! deleted ACL. When the change is written, `operation`, `resource` and `details` supply the fields
//! of its JSON line. No variant has a field that could hold a password, salt or HMAC.

use std::net::IpAddr;
use std::sync::Arc;

use serde_json::{Value, json};
use tailwater_metadata::BrokerIds;
use tailwater_metadata::config::BrokerSettings;
use tailwater_security::{NamePattern, Operation, Permission, ResourceType};
use tailwater_security::{Numbered as _, Principal, Scram};
use tailwater_wire::ApiKey;

use super::events::truncate;

/// The maximum stored length of a name or value in a change, in bytes.
const TEXT_BYTES_MAX: usize = 1024;

/// The maximum number of a delegation token's renewers that an audit record lists. The total count
/// is always recorded.
pub(super) const RENEWERS_MAX: usize = 16;

/// The wire code of the filter pattern type MATCH: all ACLs that apply to the named resource.
const PATTERN_MATCH: i8 = 2;

/// Text from a request, bounded in size. It is a copy, so that it does not keep the request's
/// memory.
#[derive(Debug, Clone)]
pub(crate) struct Text(Arc<str>);

impl Text {
    /// Copies `text`. A text that is too long is cut, and ends with `...`.
    pub(super) fn new(text: &str) -> Self {
        let kept = truncate(text, TEXT_BYTES_MAX);
        if kept.len() < text.len() {
            Self(Arc::from(format!("{kept}...")))
        } else {
            Self(Arc::from(text))
        }
    }

    /// Returns a configuration's value, or a placeholder if it is secret or a URL that may hold
    /// credentials.
    pub(super) fn config_value(key: &str, value: &str) -> Self {
        let is_secret = BrokerSettings::is_secret(key) || key.ends_with(".url");
        Self::new(if is_secret { "[hidden]" } else { value })
    }

    pub(super) fn as_str(&self) -> &str {
        &self.0
    }

    fn json(&self) -> Value {
        Value::from(&*self.0)
    }
}

/// An ACL whose enumerated fields are kept as wire codes.
#[derive(Debug)]
pub(crate) struct AclBinding {
    pub(super) resource_type: i8,
    pub(super) pattern_type: i8,
    pub(super) name: Text,
    pub(super) principal: Text,
    pub(super) host: Text,
    pub(super) operation: i8,
    pub(super) permission: i8,
}

/// A DeleteAcls filter whose enumerated fields are kept as wire codes. `None` matches any value.
#[derive(Debug)]
pub(crate) struct AclFilter {
    pub(super) resource_type: i8,
    pub(super) pattern_type: i8,
    pub(super) name: Option<Text>,
    pub(super) principal: Option<Text>,
    pub(super) host: Option<Text>,
    pub(super) operation: i8,
    pub(super) permission: i8,
}

/// One effect of a request.
#[derive(Debug)]
pub(crate) enum Change {
    /// The topic, and the requested partition count: -1 for the default.
    CreateTopic(Text, i32),
    AutoCreateTopic(Arc<str>),
    /// The topic's name, or else its id.
    DeleteTopic(Text),
    SetPartitionCount(Text, i32),
    DeleteRecords {
        topic: Text,
        partition: i32,
        low_watermark: i64,
    },
    /// AlterConfigs removed all overrides of the resource before setting the new ones.
    ResetConfigs(ResourceType, Text),
    AlterConfig {
        resource: (ResourceType, Text),
        operation: i8,
        key: Text,
        value: Option<Text>,
    },
    CreateAcl(AclBinding),
    DeleteAcl(AclBinding),
    /// The filter of a deletion that failed without reporting which ACLs it matched.
    DeleteMatchingAcls(AclFilter),
    /// A SCRAM credential was set or deleted. `iterations` is `None` for a deletion.
    AlterCredential {
        user: Text,
        mechanism: i8,
        iterations: Option<i32>,
    },
    /// A client quota was set or removed. `value` is `None` for a removal.
    AlterQuota {
        entity: Text,
        key: Text,
        value: Option<f64>,
    },
    CreateToken {
        id: Text,
        owner: Text,
        renewers: Vec<Text>,
        renewer_count: usize,
        expiry_ms: i64,
    },
    SetTokenExpiry {
        id: Arc<str>,
        expiry_ms: i64,
    },
    DeleteGroup(Text),
    DeleteOffset {
        group: Text,
        topic: Text,
        partition: i32,
    },
    AlterShareOffsets {
        group: Text,
        topic_id: String,
    },
    WriteTxnMarker {
        topic: Text,
        partition: i32,
        producer_id: i64,
        commits: bool,
    },
    ElectLeader {
        topic: Arc<str>,
        partition: i32,
        is_unclean: bool,
    },
    /// A reassignment was started. `replicas` is `None` if it was cancelled.
    Reassign {
        topic: Arc<str>,
        partition: i32,
        replicas: Option<BrokerIds>,
    },
    SetVoter {
        node_id: i32,
        is_voter: bool,
    },
    UnregisterBroker(i32),
    SetFeatureLevel(Arc<str>, i16),
    /// The connection was closed or the request timed out, and its effects are unknown.
    Interrupted,
}

/// An administrative change, together with the client that made it.
#[derive(Debug)]
pub(super) struct ChangeRecord {
    pub(super) time_ms: i64,
    pub(super) principal: Principal,
    pub(super) host: IpAddr,
    pub(super) api: ApiKey,
    /// False if the request failed in a way that leaves open whether the change took effect.
    pub(super) is_certain: bool,
    pub(super) change: Change,
}

/// The resource that a change affects, as the audit log shows it.
pub(super) struct AffectedResource {
    /// The resource type, or `None` if an ACL request names no specific one.
    pub(super) kind: Option<&'static str>,
    /// The resource's name.
    pub(super) name: Value,
}

impl Change {
    /// Returns whether the change creates, deletes or alters something.
    pub(super) fn operation(&self) -> Operation {
        match self {
            Self::CreateTopic(..)
            | Self::AutoCreateTopic(_)
            | Self::CreateAcl(_)
            | Self::CreateToken { .. } => Operation::Create,
            Self::DeleteTopic(_)
            | Self::DeleteRecords { .. }
            | Self::DeleteAcl(_)
            | Self::DeleteMatchingAcls(_)
            | Self::DeleteGroup(_)
            | Self::DeleteOffset { .. }
            | Self::UnregisterBroker(_)
            | Self::AlterCredential {
                iterations: None, ..
            }
            | Self::AlterQuota { value: None, .. } => Operation::Delete,
            _ => Operation::Alter,
        }
    }

    /// Returns the type and the name of the affected resource.
    pub(super) fn resource(&self) -> AffectedResource {
        let (kind, name) = match self {
            Self::CreateTopic(topic, _)
            | Self::DeleteTopic(topic)
            | Self::SetPartitionCount(topic, _)
            | Self::DeleteRecords { topic, .. }
            | Self::WriteTxnMarker { topic, .. } => (ResourceType::Topic, topic.json()),
            Self::AutoCreateTopic(topic)
            | Self::ElectLeader { topic, .. }
            | Self::Reassign { topic, .. } => (ResourceType::Topic, Text::new(topic).json()),
            Self::ResetConfigs(kind, name)
            | Self::AlterConfig {
                resource: (kind, name),
                ..
            } => (*kind, name.json()),
            Self::CreateAcl(acl) | Self::DeleteAcl(acl) => {
                let kind = ResourceType::from_code(acl.resource_type);
                return AffectedResource {
                    kind: kind.map(ResourceType::name),
                    name: acl.name.json(),
                };
            }
            Self::DeleteMatchingAcls(filter) => {
                let kind = ResourceType::from_code(filter.resource_type);
                let name = filter.name.as_ref().map(Text::json);
                return AffectedResource {
                    kind: kind.map(ResourceType::name),
                    name: name.into(),
                };
            }
            Self::AlterCredential { user, .. } => (ResourceType::User, user.json()),
            Self::AlterQuota { entity, .. } => {
                return AffectedResource {
                    kind: Some("QUOTA"),
                    name: entity.json(),
                };
            }
            Self::CreateToken { id, .. } => (ResourceType::DelegationToken, id.json()),
            Self::SetTokenExpiry { id, .. } => (ResourceType::DelegationToken, json!(&**id)),
            Self::DeleteGroup(group)
            | Self::AlterShareOffsets { group, .. }
            | Self::DeleteOffset { group, .. } => (ResourceType::Group, group.json()),
            Self::SetVoter { .. }
            | Self::UnregisterBroker(_)
            | Self::SetFeatureLevel(..)
            | Self::Interrupted => (ResourceType::Cluster, json!("kafka-cluster")),
        };
        AffectedResource {
            kind: Some(kind.name()),
            name,
        }
    }

    /// Returns what changed about the resource.
    pub(super) fn details(&self) -> Value {
        match self {
            Self::CreateTopic(_, count) | Self::SetPartitionCount(_, count) => {
                json!({"partitions": count})
            }
            Self::AutoCreateTopic(_) => json!({"auto_created": true}),
            Self::DeleteTopic(_) | Self::DeleteGroup(_) => json!({}),
            Self::DeleteRecords {
                partition,
                low_watermark,
                ..
            } => json!({"partition": partition, "low_watermark": low_watermark}),
            Self::ResetConfigs(..) => json!({"operation": "DELETE_ALL"}),
            Self::AlterConfig {
                operation,
                key,
                value,
                ..
            } => {
                // The names are indexed by the operation's code in IncrementalAlterConfigs.
                let names = ["SET", "DELETE", "APPEND", "SUBTRACT"];
                let operation = usize::try_from(*operation)
                    .ok()
                    .and_then(|at| names.get(at));
                json!({"operation": operation, "key": key.json(), "value": value.as_ref().map(Text::json)})
            }
            Self::CreateAcl(acl) | Self::DeleteAcl(acl) => json!({
                "pattern_type": NamePattern::from_code(acl.pattern_type).map(NamePattern::name),
                "principal": acl.principal.json(),
                "host": acl.host.json(),
                "operation": Operation::from_code(acl.operation).map(Operation::name),
                "permission": Permission::from_code(acl.permission).map(Permission::name),
            }),
            Self::DeleteMatchingAcls(filter) => json!({"filter": {
                "pattern_type": match filter.pattern_type {
                    PATTERN_MATCH => Some("MATCH"),
                    code => NamePattern::from_code(code).map(NamePattern::name),
                },
                "principal": filter.principal.as_ref().map(Text::json),
                "host": filter.host.as_ref().map(Text::json),
                "operation": Operation::from_code(filter.operation).map(Operation::name),
                "permission": Permission::from_code(filter.permission).map(Permission::name),
            }}),
            Self::AlterCredential {
                mechanism,
                iterations,
                ..
            } => {
                json!({"mechanism": Scram::from_code(*mechanism).map(Scram::name), "iterations": iterations})
            }
            Self::AlterQuota { key, value, .. } => json!({"key": key.json(), "value": value}),
            Self::CreateToken {
                owner,
                renewers,
                renewer_count,
                expiry_ms,
                ..
            } => json!({
                "owner": owner.json(),
                "renewers": renewers.iter().map(Text::json).collect::<Value>(),
                "renewer_count": renewer_count,
                "expiry_time": expiry_ms,
            }),
            Self::SetTokenExpiry { expiry_ms, .. } => json!({"expiry_time": expiry_ms}),
            Self::AlterShareOffsets { topic_id, .. } => json!({"topic_id": topic_id}),
            Self::DeleteOffset {
                topic, partition, ..
            } => json!({"topic": topic.json(), "partition": partition}),
            Self::WriteTxnMarker {
                partition,
                producer_id,
                commits,
                ..
            } => {
                json!({"partition": partition, "producer_id": producer_id, "commit": commits})
            }
            Self::ElectLeader {
                partition,
                is_unclean,
                ..
            } => json!({"partition": partition, "unclean": is_unclean}),
            Self::Reassign {
                partition,
                replicas,
                ..
            } => json!({"partition": partition, "replicas": replicas}),
            Self::SetVoter { node_id, is_voter } => json!({"node": node_id, "voter": is_voter}),
            Self::UnregisterBroker(id) => json!({"broker": id}),
            Self::SetFeatureLevel(name, level) => {
                json!({"feature": Text::new(name).json(), "level": level})
            }
            Self::Interrupted => json!({"interrupted": true}),
        }
    }
}
