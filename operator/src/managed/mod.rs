//! The controller of the resources that live inside a cluster: `Topic`, `User` and `ApplyFile`.
//!
//! Each becomes a file for `tailwater apply`, which is applied when the spec changes and again at
//! every resync. A change that a resync has to make is *drift*: someone has changed the cluster by
//! other means. It is corrected and reported.
//!
//! An `ApplyScope` limits what `apply` reads and prunes to one topic or user. The requests for a
//! resource therefore do not grow with the cluster, and a failure affects only that resource.

mod apply_file;
mod topic;
mod user;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::Timestamp;
use kube::runtime::events::EventType;
use kube::runtime::reflector::Store;
use kube::runtime::{Controller, controller};
use kube::{Api, ResourceExt as _};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tailwater_apply_api::{ApplyOptions, ApplyReport, ApplyRequest, ApplyStatus};
use tailwater_cli::{ApplyScope, apply_within};

pub use self::apply_file::ApplyFile;
pub use self::topic::Topic;
pub use self::user::User;
use crate::cluster::{self, Cluster};
use crate::connection::{Connection, unavailable};
use crate::context::{self, Context, Error};
use crate::resource::{Conditions, Custom, READY, has_finalizer, set_finalizer, write_status};

/// The time until the next attempt for a resource that is waiting for its cluster or a Secret.
const WAITING_INTERVAL: Duration = Duration::from_secs(10);

/// The Cluster to which a resource belongs. It cannot change.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[schemars(extend("x-kubernetes-validations" = [
    {"rule": "self == oldSelf", "message": "the cluster cannot change"}
]))]
pub struct ClusterReference {
    /// The name of the Cluster.
    #[schemars(length(max = 63), regex(pattern = "^[a-z0-9][-a-z0-9]*$"))]
    pub name: String,
    /// The Cluster's namespace, if it is another. The Cluster must then list this resource's
    /// namespace in allowedNamespaces.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 63), regex(pattern = "^[a-z0-9][-a-z0-9]*$"))]
    pub namespace: Option<String>,
}

/// Whether a resource is in effect.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(default, rename_all = "camelCase")]
pub struct ManagedStatus {
    /// The generation of the spec that the condition describes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// The last generation of the spec that was applied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub applied_generation: Option<i64>,
    /// Ready: the cluster matches the spec.
    pub conditions: Vec<Condition>,
    /// The last correction of a change that was made to the cluster by other means.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_drift: Option<Drift>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Drift {
    /// When the operator corrected it.
    pub time: Time,
    /// What the operator changed.
    pub changes: String,
}

/// One run of `tailwater apply`.
pub struct Application {
    scope: ApplyScope,
    file: Value,
    /// The value of each reference in the file, such as `env:PASSWORD`.
    secrets: BTreeMap<String, String>,
    prunes: bool,
    allows_destructive: bool,
}

/// A resource that `tailwater apply` can put into effect.
pub trait Managed: Custom {
    fn cluster(&self) -> &ClusterReference;

    fn status(&self) -> Option<&ManagedStatus>;

    /// Returns whether this resource and `other` would undo each other's changes in one cluster.
    fn overlaps(&self, other: &Self) -> bool;

    /// Returns what makes the cluster match this resource.
    fn application(
        &self,
        context: &Context,
        cluster: &Cluster,
        connection: &Connection,
    ) -> impl Future<Output = Result<Application, Error>> + Send;

    /// Returns what to do when the resource is deleted, if its policy asks for anything.
    fn deletion(&self) -> Option<Application>;
}

/// Reconciles the resources of one kind in the watched namespaces, until the future is dropped.
pub async fn run<K: Managed>(context: &Arc<Context>) {
    let watches = Vec::from_iter(context.watched::<K>().into_iter().map(context::watch));
    let shared = Arc::new(Reconciler {
        context: Arc::clone(context),
        stores: watches.iter().map(|(store, _)| store.clone()).collect(),
    });

    let controllers = watches.into_iter().map(|(store, changes)| {
        Controller::for_stream(changes, store)
            .with_config(context::controller_config())
            .run(
                async |resource, shared| context::isolate(shared.reconcile(&resource)).await,
                |resource, error, _| context::retry(&*resource, error),
                Arc::clone(&shared),
            )
            .for_each(context::log_watch_error)
    });
    join_all(controllers).await;
}

struct Reconciler<K: Managed> {
    context: Arc<Context>,
    /// All resources of this kind, to find those that overlap.
    stores: Vec<Store<K>>,
}

impl<K: Managed> Reconciler<K> {
    async fn reconcile(&self, cached: &K) -> Result<controller::Action, Error> {
        let api: Api<K> = self.context.api_beside(cached);
        let Some(resource) = api.get_opt(&cached.name_any()).await? else {
            return Ok(controller::Action::await_change());
        };

        let outcome = if resource.meta().deletion_timestamp.is_some() {
            match self.delete(&resource).await {
                Ok(()) => {
                    set_finalizer(&api, &resource, false).await?;
                    return Ok(controller::Action::await_change());
                }
                Err(error) => Err(error),
            }
        } else {
            set_finalizer(&api, &resource, resource.deletion().is_some()).await?;
            self.apply(&resource).await
        };

        let status = self.report(&resource, &outcome).await;
        if resource.status() != Some(&status) {
            write_status(&api, &resource, &status).await?;
        }
        Ok(controller::Action::requeue(match outcome {
            Ok(_) | Err(Error::Rejected(_)) => self.context.resync,
            Err(_) => self.context.resync.min(WAITING_INTERVAL),
        }))
    }

    /// Makes the cluster match a resource. Returns the changes that this needed, if any.
    async fn apply(&self, resource: &K) -> Result<Option<String>, Error> {
        let Some(cluster) = self.find_cluster(resource).await? else {
            return Err(unavailable(format!(
                "the Cluster {}/{} does not exist, or does not have this namespace in \
                 allowedNamespaces",
                cluster_namespace(resource),
                resource.cluster().name
            )));
        };
        if let Some(owner) = self.older_rival(resource, &cluster).await? {
            return Err(Error::Rejected(format!(
                "the older {owner} manages the same things"
            )));
        }

        let connection = self.connect(&cluster).await?;
        let application = resource
            .application(&self.context, &cluster, &connection)
            .await?;
        application.run(&connection).await
    }

    /// Removes what a resource has managed, if its policy says so. A resource that has never been
    /// applied, or that may not reach its cluster, removes nothing.
    async fn delete(&self, resource: &K) -> Result<(), Error> {
        let was_applied = resource
            .status()
            .is_some_and(|status| status.applied_generation.is_some());
        let Some(deletion) = resource
            .deletion()
            .filter(|_| was_applied && has_finalizer(resource))
        else {
            return Ok(());
        };

        let Some(cluster) = self.find_cluster(resource).await? else {
            let message = "nothing was deleted in the cluster, which is gone or no longer has this \
                           namespace in allowedNamespaces";
            self.context
                .report(resource, EventType::Warning, "Abandoned", message)
                .await;
            return Ok(());
        };
        if self.older_rival(resource, &cluster).await?.is_none() {
            deletion.run(&self.connect(&cluster).await?).await?;
        }
        Ok(())
    }

    /// Returns a resource's cluster. One that does not consent is treated as missing, so that its
    /// existence is not revealed either.
    async fn find_cluster(&self, resource: &K) -> Result<Option<Cluster>, Error> {
        let api =
            Api::<Cluster>::namespaced(self.context.client.clone(), cluster_namespace(resource));
        let cluster = api.get_opt(&resource.cluster().name).await?;
        Ok(cluster.filter(|cluster| {
            cluster.metadata.deletion_timestamp.is_none() && may_use(resource, cluster)
        }))
    }

    /// Connects, unless no broker is ready. Many resources that wait for timeouts would hold up
    /// those of other clusters.
    async fn connect(&self, cluster: &Cluster) -> Result<Connection, Error> {
        if cluster
            .status
            .as_ref()
            .is_none_or(|status| status.ready_replicas == 0)
        {
            return Err(unavailable(format!(
                "the Cluster {} has no ready broker",
                cluster.name_any()
            )));
        }
        cluster::connect(&self.context, cluster).await
    }

    /// Returns the name of an older resource that manages the same things, if there is one.
    async fn older_rival(&self, resource: &K, cluster: &Cluster) -> Result<Option<String>, Error> {
        for store in &self.stores {
            store.wait_until_ready().await.map_err(unavailable)?;
            if let Some(rival) = store.find(|other| takes_precedence(other, resource, cluster)) {
                let namespace = rival.namespace().unwrap_or_default();
                return Ok(Some(format!(
                    "{} {namespace}/{}",
                    K::kind(&()),
                    rival.name_any()
                )));
            }
        }
        Ok(None)
    }

    /// Returns the status after an outcome, and publishes an event if there is news.
    async fn report(&self, resource: &K, outcome: &Result<Option<String>, Error>) -> ManagedStatus {
        let generation = resource.meta().generation;
        let mut status = resource.status().cloned().unwrap_or_default();
        let mut conditions = Conditions {
            list: &mut status.conditions,
            generation,
        };
        status.observed_generation = generation;

        match outcome {
            Ok(changes) => {
                conditions.set(READY, true, "Ready", "the cluster matches the spec");
                match changes.clone() {
                    Some(changes) if status.applied_generation == generation => {
                        self.context
                            .report(resource, EventType::Warning, "DriftCorrected", &changes)
                            .await;
                        status.last_drift = Some(Drift {
                            time: Time(Timestamp::now()),
                            changes,
                        });
                    }
                    Some(changes) => {
                        self.context
                            .report(resource, EventType::Normal, "Applied", &changes)
                            .await;
                    }
                    None => {}
                }
                status.applied_generation = generation;
            }
            Err(error) => {
                let reason = if matches!(error, Error::Rejected(_)) {
                    "Rejected"
                } else {
                    "Waiting"
                };
                let message = error.to_string();
                if conditions
                    .get(READY)
                    .is_none_or(|old| old.message != message)
                {
                    self.context
                        .report(resource, EventType::Warning, reason, &message)
                        .await;
                }
                conditions.set(READY, false, reason, &message);
            }
        }
        status
    }
}

fn cluster_namespace(resource: &impl Managed) -> &str {
    let named = resource.cluster().namespace.as_deref();
    named
        .or(resource.meta().namespace.as_deref())
        .unwrap_or_default()
}

/// Returns whether a resource refers to a cluster, with that cluster's consent.
fn may_use(resource: &impl Managed, cluster: &Cluster) -> bool {
    let namespace = resource.meta().namespace.as_ref();
    let is_allowed = |namespace: &String| cluster.spec.allowed_namespaces.contains(namespace);
    cluster.metadata.name.as_ref() == Some(&resource.cluster().name)
        && cluster.metadata.namespace.as_deref() == Some(cluster_namespace(resource))
        && (namespace == cluster.metadata.namespace.as_ref() || namespace.is_some_and(is_allowed))
}

/// Returns whether `other` keeps `resource` from managing its part of a cluster.
fn takes_precedence<K: Managed>(other: &K, resource: &K, cluster: &Cluster) -> bool {
    // Creation times have only seconds, so a resource that is in effect comes first.
    let rank = |resource: &K| {
        let is_new = resource
            .status()
            .is_none_or(|status| status.applied_generation.is_none());
        (resource.creation_timestamp(), is_new, resource.uid())
    };
    other.overlaps(resource)
        && other.meta().uid != resource.meta().uid
        && may_use(other, cluster)
        && rank(other) < rank(resource)
}

impl Application {
    /// Applies the file. Returns the changes, if there were any.
    async fn run(self, connection: &Connection) -> Result<Option<String>, Error> {
        let target = connection.apply_target()?;
        let request = ApplyRequest {
            file: self.file.to_string(),
            secrets: self.secrets,
        };
        let options = ApplyOptions {
            diff: false,
            prune: self.prunes,
            allow_destructive: self.allows_destructive,
            // The administrator is a super user, whom no ACL can lock out.
            allow_lockout: true,
        };
        let task = move || apply_within(&self.scope, &request, options, &target);
        let report = tokio::task::spawn_blocking(task)
            .await
            .map_err(unavailable)?;

        match report.status {
            ApplyStatus::InSync => Ok(None),
            ApplyStatus::Applied => Ok(Some(describe_changes(&report))),
            ApplyStatus::Unavailable => Err(unavailable(report.message)),
            _ => Err(Error::Rejected(in_terms_of_resources(&report.message))),
        }
    }
}

fn describe_changes(report: &ApplyReport) -> String {
    let mut changes = Vec::new();
    for change in &report.changes {
        let mut text = format!("{} {}", change.action, change.resource);
        if !change.changes.is_empty() {
            text += &format!(" ({})", change.changes.join(", "));
        }
        changes.push(text);
    }
    changes.join("; ")
}

/// Rewrites a message of `apply` for a user who has neither written a file nor given flags.
fn in_terms_of_resources(message: &str) -> String {
    message
        .replace("file:1: ", "")
        .replace(":\n", ": ")
        .replace('\n', "; ")
        .replace("add --allow-destructive", "set allowDestructive")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn topic(namespace: &str, topic_name: &str, created: u8) -> Topic {
        let topic = json!({
            "metadata": {
                "name": "resource",
                "namespace": namespace,
                "uid": format!("{namespace}-{created}"),
                "creationTimestamp": format!("2026-01-01T00:00:0{created}Z"),
            },
            "spec": {"cluster": {"name": "events", "namespace": "kafka"}, "topicName": topic_name},
        });
        serde_json::from_value(topic).expect("a Topic")
    }

    fn cluster() -> Cluster {
        let cluster = json!({
            "metadata": {"name": "events", "namespace": "kafka"},
            "spec": {"version": "0.1.0", "allowedNamespaces": ["shop"]},
        });
        serde_json::from_value(cluster).expect("a Cluster")
    }

    #[test]
    fn only_its_own_and_the_allowed_namespaces_may_use_a_cluster() {
        for (namespace, expected) in [("kafka", true), ("shop", true), ("other", false)] {
            assert_eq!(
                may_use(&topic(namespace, "orders", 1), &cluster()),
                expected
            );
        }
    }

    #[test]
    fn only_an_older_resource_with_consent_and_the_same_topic_takes_precedence() {
        let own = topic("shop", "orders", 5);
        for (other, expected) in [
            (topic("kafka", "orders", 1), true),
            (topic("kafka", "orders", 9), false),
            (topic("kafka", "refunds", 1), false),
            (topic("other", "orders", 1), false),
            (own.clone(), false),
        ] {
            assert_eq!(
                takes_precedence(&other, &own, &cluster()),
                expected,
                "{other:?}"
            );
        }
    }
}
