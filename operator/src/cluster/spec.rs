//! The `Cluster` resource. The comments of its fields are what `kubectl explain` prints.

use std::collections::{BTreeMap, BTreeSet};

use bytesize::ByteSize;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::connection::Endpoints;
use crate::resource::DeletionPolicy;

/// A Tailwater cluster. Besides the fields listed here, the spec takes the values of the Helm
/// chart, such as image, resources, config, external, services, console and monitoring.
#[derive(Debug, Clone, CustomResource, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[kube(
    group = "tailwater.dev",
    version = "v1alpha1",
    kind = "Cluster",
    doc = "A Tailwater cluster.",
    namespaced,
    status = "ClusterStatus",
    shortname = "twc",
    category = "tailwater",
    printcolumn(name = "Replicas", type_ = "integer", json_path = ".spec.replicas"),
    printcolumn(name = "Ready", type_ = "integer", json_path = ".status.readyReplicas"),
    printcolumn(name = "Version", type_ = "string", json_path = ".spec.version"),
    printcolumn(
        name = "Status",
        type_ = "string",
        json_path = ".status.conditions[?(@.type=='Ready')].reason"
    ),
    printcolumn(
        name = "Message",
        type_ = "string",
        json_path = ".status.conditions[?(@.type=='Ready')].message"
    )
)]
pub struct ClusterSpec {
    /// The number of brokers: 1 for a standalone broker, or at least as many as there are voters.
    #[serde(default = "three")]
    #[schemars(range(min = 1, max = 1000))]
    pub replicas: i32,
    /// How many of the first brokers elect the controller: 3, or 5 to survive two failures.
    #[serde(default = "three")]
    #[schemars(range(min = 3, max = 5))]
    pub voters: i32,
    /// The version of Tailwater, such as 0.1.0, which is also the tag of the image.
    pub version: String,
    /// Each broker's volume.
    #[serde(default)]
    pub storage: Storage,
    /// TLS for clients and between brokers.
    #[serde(default)]
    pub tls: Tls,
    /// Authentication and ACLs.
    #[serde(default)]
    pub sasl: Sasl,
    /// The replacement of local volumes whose Kubernetes node is gone.
    #[serde(default)]
    pub healing: Healing,
    /// The moves of replicas after the number of brokers has changed.
    #[serde(default)]
    pub rebalance: Rebalance,
    /// Whether an upgrade ends by raising the feature level, after which it cannot be rolled back.
    #[serde(default = "enabled")]
    pub raise_feature_levels: bool,
    /// Allows changing sasl.enabled, tls.secretName, existingSecret or clusterDomain, for which all
    /// brokers restart at once.
    #[serde(default)]
    pub allow_downtime: bool,
    /// Other namespaces whose Topics, Users and ApplyFiles may refer to this cluster. Whoever can
    /// create those has the administrator's permissions.
    #[serde(default)]
    pub allowed_namespaces: Vec<String>,
    /// Whether deleting this resource keeps the volumes and the Secret (Retain) or not (Delete).
    #[serde(default)]
    pub deletion_policy: DeletionPolicy,
    /// Makes the operator leave the brokers alone, and only update the status.
    #[serde(default)]
    pub paused: bool,
    /// The other values of the chart, which its schema checks.
    #[serde(flatten)]
    pub values: BTreeMap<String, Value>,
}

fn three() -> i32 {
    3
}

fn enabled() -> bool {
    true
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Storage {
    /// The size, such as 500Gi. It can grow if the storage class allows that.
    pub size: String,
    /// The storage class, or empty for the default one. It cannot change.
    pub class_name: String,
}

impl Default for Storage {
    fn default() -> Self {
        Self {
            size: "20Gi".to_owned(),
            class_name: String::new(),
        }
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Tls {
    /// A Secret with tls.crt, tls.key and ca.crt, or empty for no TLS.
    pub secret_name: String,
    /// Whether the admin API uses TLS too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub admin: Option<bool>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Sasl {
    /// Requires SCRAM authentication, and denies what no ACL allows.
    pub enabled: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct Healing {
    /// Whether the operator replaces a lost volume.
    pub enabled: bool,
    /// How long a volume must have been lost. Choose more than the longest reboot of a node.
    #[schemars(range(min = 0, max = 31_536_000))]
    pub delay_seconds: i32,
}

impl Default for Healing {
    fn default() -> Self {
        Self {
            enabled: true,
            delay_seconds: 900,
        }
    }
}

#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct Rebalance {
    /// Whether replicas are spread evenly. A broker that is removed is emptied in any case.
    pub enabled: bool,
    /// The bytes per second that each broker may copy for moves, or 0 for no limit.
    pub throttle: String,
}

impl Default for Rebalance {
    fn default() -> Self {
        Self {
            enabled: true,
            throttle: "50MiB".to_owned(),
        }
    }
}

impl Rebalance {
    /// Parses the throttle. The error is a message for the user.
    pub fn throttle(&self) -> Result<ByteSize, String> {
        let text = &self.throttle;
        text.parse()
            .map_err(|_| format!("rebalance.throttle is `{text}`: expected a size such as 50MiB"))
    }
}

/// What the operator has observed, and what it must remember through its restarts.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ClusterStatus {
    /// The generation of the spec that the conditions describe.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// Ready: the spec is in effect and all replicas are in sync. Available: there is a controller
    /// and every partition has a leader. Progressing: a change is under way. Valid: the spec is
    /// accepted. RacksAssigned: every broker whose node has a zone has it as its rack.
    pub conditions: Vec<Condition>,
    /// The number of pods.
    pub replicas: i32,
    /// The number of ready pods.
    pub ready_replicas: i32,
    /// The number of voters with which the pods start, or 1 for a standalone broker.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub voters: Option<i32>,
    /// The oldest version to which the cluster can be rolled back.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub minimum_version: Option<String>,
    /// The level of the feature tailwater.metadata.version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub feature_level: Option<i32>,
    /// How clients reach the cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoints: Option<Endpoints>,
    /// The brokers that the operator has begun to remove. It uncordons those that return.
    pub decommissioned: BTreeSet<i32>,
    /// The revisions of the current pods with which some pod has been ready.
    pub working_revisions: BTreeSet<String>,
    /// Whether the number of brokers has changed since the last rebalance.
    pub needs_rebalance: bool,
    /// Since when each lost volume has been lost, by the UID of its claim.
    pub lost_volumes: BTreeMap<String, Time>,
}

impl ClusterSpec {
    pub fn is_standalone(&self) -> bool {
        self.replicas == 1
    }

    /// Returns Kafka's name for the security protocol.
    pub fn security_protocol(&self) -> &'static str {
        match (self.sasl.enabled, self.tls.secret_name.is_empty()) {
            (false, true) => "PLAINTEXT",
            (false, false) => "SSL",
            (true, true) => "SASL_PLAINTEXT",
            (true, false) => "SASL_SSL",
        }
    }

    /// Describes the settings on which brokers must agree to reach and trust each other. They
    /// cannot change one broker at a time.
    pub fn connection_settings(&self) -> String {
        let mut settings = self.security_protocol().to_owned();
        for (name, value) in [
            (
                "tls.secretName",
                Some(&*self.tls.secret_name).filter(|name| !name.is_empty()),
            ),
            ("existingSecret", self.text(&["existingSecret"])),
            ("clusterDomain", self.text(&["clusterDomain"])),
        ] {
            if let Some(value) = value {
                settings += &format!(" {name}={value}");
            }
        }
        settings
    }

    /// Returns one of the chart's other values, by its path such as `["external", "enabled"]`.
    pub fn value(&self, path: &[&str]) -> Option<&Value> {
        let (first, rest) = path.split_first()?;
        let top = self.values.get(*first)?;
        rest.iter().try_fold(top, |value, key| value.get(key))
    }

    /// Like [`Self::value`], for a string that is not empty.
    pub fn text(&self, path: &[&str]) -> Option<&str> {
        self.value(path)?.as_str().filter(|text| !text.is_empty())
    }
}
