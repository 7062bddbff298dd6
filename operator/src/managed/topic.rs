//! The `Topic` resource.

use std::collections::BTreeMap;

use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tailwater_cli::ApplyScope;

use super::{Application, ClusterReference, Managed, ManagedStatus};
use crate::cluster::Cluster;
use crate::connection::Connection;
use crate::context::{Context, Error};
use crate::resource::{DeletionPolicy, any_object};

/// A topic. One that exists already is adopted.
#[derive(Debug, Clone, CustomResource, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[schemars(extend("x-kubernetes-validations" = [{
    "rule": "has(self.topicName) ? has(oldSelf.topicName) && self.topicName == oldSelf.topicName \
             : !has(oldSelf.topicName)",
    "message": "topicName cannot change"
}]))]
#[kube(
    group = "tailwater.dev",
    version = "v1alpha1",
    kind = "Topic",
    doc = "A topic in a Tailwater cluster.",
    namespaced,
    status = "ManagedStatus",
    shortname = "twt",
    category = "tailwater",
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.cluster.name"),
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
pub struct TopicSpec {
    /// The Cluster that has the topic.
    cluster: ClusterReference,
    /// The topic's name, if it is not that of this resource.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 249), regex(pattern = "^[-._a-zA-Z0-9]+$"))]
    topic_name: Option<String>,
    /// The number of partitions, which can only grow. Default: the brokers' num.partitions.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1_000_000))]
    partitions: Option<i32>,
    /// The number of replicas of each partition. Default: the brokers' default.replication.factor.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1000))]
    replication_factor: Option<i32>,
    /// All of the topic's own configuration, such as retention.ms. Other keys are removed.
    #[serde(default)]
    #[schemars(schema_with = "any_object")]
    config: BTreeMap<String, Value>,
    /// Allows changes that can delete records, such as a lower retention or another cleanup policy.
    #[serde(default)]
    allow_destructive: bool,
    /// Whether deleting this resource keeps the topic (Retain) or not (Delete).
    #[serde(default)]
    deletion_policy: DeletionPolicy,
}

impl Topic {
    fn topic_name(&self) -> &str {
        let name = self
            .spec
            .topic_name
            .as_ref()
            .or(self.metadata.name.as_ref());
        name.map_or("", String::as_str)
    }

    /// Returns the application that leaves only `topics` within this topic's scope.
    fn leaving(&self, topics: Value, allows_destructive: bool) -> Application {
        Application {
            scope: ApplyScope::Topic(self.topic_name().to_owned()),
            file: json!({"topics": topics}),
            secrets: BTreeMap::new(),
            prunes: true,
            allows_destructive,
        }
    }
}

impl Managed for Topic {
    fn cluster(&self) -> &ClusterReference {
        &self.spec.cluster
    }

    fn status(&self) -> Option<&ManagedStatus> {
        self.status.as_ref()
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.topic_name() == other.topic_name()
    }

    async fn application(
        &self,
        _: &Context,
        _: &Cluster,
        _: &Connection,
    ) -> Result<Application, Error> {
        let entry = json!({
            "partitions": self.spec.partitions,
            "replication_factor": self.spec.replication_factor,
            "configs": self.spec.config,
        });
        Ok(self.leaving(
            json!({self.topic_name(): entry}),
            self.spec.allow_destructive,
        ))
    }

    fn deletion(&self) -> Option<Application> {
        let deletes = self.spec.deletion_policy == DeletionPolicy::Delete;
        deletes.then(|| self.leaving(json!({}), true))
    }
}
