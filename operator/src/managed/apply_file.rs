//! The `ApplyFile` resource.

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
use crate::resource::any_object;

/// A file for `tailwater apply`. Deleting this resource changes nothing in the cluster.
#[derive(Debug, Clone, CustomResource, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
#[kube(
    group = "tailwater.dev",
    version = "v1alpha1",
    kind = "ApplyFile",
    doc = "Broker configurations, ACLs, quotas, links, schemas and jobs in a Tailwater cluster.",
    namespaced,
    status = "ManagedStatus",
    shortname = "twa",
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
pub struct ApplyFileSpec {
    /// The Cluster to which the file is applied.
    cluster: ClusterReference,
    /// The file, with any section but topics and users. It cannot refer to other files.
    #[schemars(schema_with = "any_object")]
    file: BTreeMap<String, Value>,
    /// Also removes what the file's sections do not list. The file then cannot have acls or
    /// quotas, and no other ApplyFile can have its sections.
    #[serde(default)]
    prune: bool,
    /// Allows changes that delete subjects or jobs, or lower the default retention.
    #[serde(default)]
    allow_destructive: bool,
}

impl Managed for ApplyFile {
    fn cluster(&self) -> &ClusterReference {
        &self.spec.cluster
    }

    fn status(&self) -> Option<&ManagedStatus> {
        self.status.as_ref()
    }

    /// Two files overlap if they name the same thing, or if one would prune a section of the other.
    fn overlaps(&self, other: &Self) -> bool {
        let prunes = self.spec.prune || other.spec.prune;
        self.spec.file.iter().any(|(section, own)| {
            let Some(others) = other.spec.file.get(section) else {
                return false;
            };
            let mut names = own
                .as_object()
                .into_iter()
                .flat_map(|entries| entries.keys());
            prunes || names.any(|name| others.get(name).is_some())
        })
    }

    async fn application(
        &self,
        _: &Context,
        _: &Cluster,
        _: &Connection,
    ) -> Result<Application, Error> {
        let spec = &self.spec;
        for (section, kind) in [("topics", "Topic"), ("users", "User")] {
            if spec.file.contains_key(section) {
                let message = format!("the file has {section}: create a {kind} for each instead");
                return Err(Error::Rejected(message));
            }
        }
        for section in ["acls", "quotas"] {
            if spec.prune && spec.file.contains_key(section) {
                return Err(Error::Rejected(format!(
                    "prune would remove the {section} of all Users: move {section} to an ApplyFile \
                     without prune"
                )));
            }
        }

        Ok(Application {
            scope: ApplyScope::Cluster,
            file: json!(spec.file),
            secrets: BTreeMap::new(),
            prunes: spec.prune,
            allows_destructive: spec.allow_destructive,
        })
    }

    fn deletion(&self) -> Option<Application> {
        None
    }
}
