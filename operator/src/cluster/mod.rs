//! The controller of `Cluster` resources.
//!
//! ```text
//! observe ──> Observed ──> decide ──> one Action ──> take it ──> update the status ──┐
//!    ^                                                                               │
//!    └───────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! The brokers are a StatefulSet from the Helm chart, so Kubernetes keeps them running without the
//! operator. Its update strategy is `OnDelete`, which leaves the order of restarts to [`decide`].
//!
//! Managing pods directly would allow a template for each, but a lost pod would then wait for the
//! operator. For the same reason, a broker's rack comes from its pod's own zone label.
//!
//! Kubernetes does not let the templates of volume claims change. A later claim therefore starts at
//! the old size and is grown like the others, so the StatefulSet never has to be deleted.
//!
//! Unlike `cluster rebalance`, the operator does not cancel its partition moves when it is
//! interrupted, because the next operator continues them.

mod action;
mod brokers;
mod chart;
mod decide;
mod objects;
mod observe;
mod observed;
mod quantity;
mod spec;

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Secret};
use kube::api::ListParams;
use kube::runtime::events::EventType;
use kube::runtime::{Controller, controller, watcher};
use kube::{Api, ResourceExt as _};

use self::action::{Action, Progress};
pub use self::chart::Chart;
use self::decide::{Admission, Situation, Step};
use self::objects::Changes;
use self::observed::Observed;
pub use self::spec::{Cluster, ClusterStatus};
use crate::connection::{Connection, unavailable};
use crate::context::{self, Context, Error, OPERATOR_NAME, RETRY_DELAY};
use crate::resource::{
    Conditions, DeletionPolicy, READY, has_finalizer, set_finalizer, write_status,
};

/// The time until the next reconciliation while a change is under way.
const BUSY_INTERVAL: Duration = Duration::from_secs(3);
/// The time until the next reconciliation otherwise, unless the spec or the StatefulSet changes.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);

fn pod_name(cluster: &str, id: i32) -> String {
    format!("{cluster}-{id}")
}

fn claim_name(cluster: &str, id: i32) -> String {
    format!("data-{cluster}-{id}")
}

/// Returns the query for the objects of a cluster, by the labels that the chart gives them.
fn selector(cluster: &str) -> ListParams {
    let labels = format!("app.kubernetes.io/name=tailwater,app.kubernetes.io/instance={cluster}");
    ListParams::default().labels(&labels)
}

/// Loads the administrator's connection to a cluster as it is installed.
pub async fn connect(context: &Context, cluster: &Cluster) -> Result<Connection, Error> {
    match cluster
        .status
        .as_ref()
        .and_then(|status| status.endpoints.as_ref())
    {
        Some(endpoints) => Connection::load(&context.api_beside(cluster), endpoints).await,
        None => Err(unavailable("the cluster is not installed")),
    }
}

/// Reconciles the clusters of the watched namespaces, until the future is dropped.
pub async fn run(context: &Arc<Context>) {
    let managed = format!("app.kubernetes.io/managed-by={OPERATOR_NAME}");
    let watched = context.watched::<Cluster>().into_iter();
    let controllers = watched
        .zip(context.watched::<StatefulSet>())
        .map(|(clusters, sets)| {
            let (store, changes) = context::watch(clusters);
            Controller::for_stream(changes, store)
                .owns(sets, watcher::Config::default().labels(&managed))
                .with_config(context::controller_config())
                .run(
                    async |cluster, context| {
                        let outcome = context::isolate(reconcile(&context, &cluster)).await;
                        if let Err(error) = &outcome {
                            report_failure(&context, &cluster, error).await?;
                        }
                        outcome
                    },
                    |cluster, error, _| context::retry(&*cluster, error),
                    Arc::clone(context),
                )
                .for_each(context::log_watch_error)
        });
    join_all(controllers).await;
}

/// Takes one step for a cluster, and says when to take the next.
async fn reconcile(context: &Context, cached: &Cluster) -> Result<controller::Action, Error> {
    // The cached status may lack what the previous reconciliation has stored.
    let api: Api<Cluster> = context.api_beside(cached);
    let Some(mut cluster) = api.get_opt(&cached.name_any()).await? else {
        return Ok(controller::Action::await_change());
    };
    let deletes_data = cluster.spec.deletion_policy == DeletionPolicy::Delete;
    if cluster.metadata.deletion_timestamp.is_some() {
        if deletes_data && has_finalizer(&cluster) {
            delete_data(context, &cluster).await?;
        }
        set_finalizer(&api, &cluster, false).await?;
        return Ok(controller::Action::await_change());
    }
    set_finalizer(&api, &cluster, deletes_data).await?;

    // Observe, and compare with the spec.
    let observed = observe::observe(context, &cluster).await?;
    let old_status = cluster.status.clone().unwrap_or_default();
    let situation = Situation {
        spec: &cluster.spec,
        status: &old_status,
        observed: &observed,
    };
    let mut changes = Changes::default();
    let admission = match Changes::compute(context, &cluster, situation).await {
        Ok(computed) => {
            changes = computed;
            let names = changes.names(&cluster);
            if names.is_empty() {
                Admission::Matches
            } else {
                Admission::Differs(names)
            }
        }
        Err(Error::Rejected(reason)) => Admission::Rejected(reason),
        Err(error) => return Err(error),
    };

    // Decide, and store what the action must not outrun.
    let mut status = situation.remember(&admission);
    if !cluster.spec.paused && !matches!(admission, Admission::Rejected(_)) {
        status.endpoints = Some(chart::endpoints(&cluster));
    }
    let mut step = Situation {
        status: &status,
        ..situation
    }
    .next_step(&admission);
    if status != old_status {
        write_status(&api, &cluster, &status).await?;
    }
    let stored_status = status.clone();
    cluster.status = Some(status.clone());

    // Act.
    let mut interval = match &step {
        Step::Done
        | Step::Wait {
            reason: "Paused" | "Rejected",
            ..
        } => IDLE_INTERVAL,
        _ => BUSY_INTERVAL,
    };
    if let Step::Act(action) = &step {
        match action.take(context, &cluster, &observed, &changes).await {
            Ok(Progress::Complete) if *action == Action::Rebalance => {
                status.needs_rebalance = false
            }
            Ok(_) => {}
            Err(error) => {
                let message = format!("failed to {action}: {error}");
                step = Step::Wait {
                    reason: "Failed",
                    message,
                };
                interval = RETRY_DELAY;
            }
        }
    }

    // Report.
    summarize(
        &mut status,
        cluster.metadata.generation,
        &observed,
        &admission,
    );
    report_step(context, &cluster, &mut status, &step).await;
    if status != stored_status {
        write_status(&api, &cluster, &status).await?;
    }
    Ok(controller::Action::requeue(interval))
}

/// Reports a reconciliation that has failed before its decision, such as for lack of a permission.
/// The status would otherwise keep saying that the cluster is ready.
async fn report_failure(context: &Context, cached: &Cluster, error: &Error) -> Result<(), Error> {
    let api: Api<Cluster> = context.api_beside(cached);
    let cluster = api.get(&cached.name_any()).await?;
    let mut status = cluster.status.clone().unwrap_or_default();
    let step = Step::Wait {
        reason: "Failed",
        message: error.to_string(),
    };
    report_step(context, &cluster, &mut status, &step).await;
    write_status(&api, &cluster, &status).await
}

/// Puts the observations into the status.
fn summarize(
    status: &mut ClusterStatus,
    generation: Option<i64>,
    observed: &Observed,
    admission: &Admission,
) {
    let ready = observed
        .pods
        .values()
        .filter(|pod| pod.ready_since.is_some());
    status.observed_generation = generation;
    status.replicas = observed.pods.len() as i32;
    status.ready_replicas = ready.count() as i32;

    let mut conditions = Conditions {
        list: &mut status.conditions,
        generation,
    };
    match admission {
        Admission::Rejected(reason) => conditions.set("Valid", false, "Rejected", reason),
        _ => conditions.set("Valid", true, "Accepted", ""),
    }

    match &observed.brokers {
        Ok(brokers) => {
            status.feature_level = Some(brokers.feature_level.into());
            match brokers
                .partitions
                .iter()
                .find(|partition| !partition.has_leader)
            {
                Some(offline) => {
                    let message = format!("partition {} has no leader", offline.name);
                    conditions.set("Available", false, "PartitionOffline", &message);
                }
                None => conditions.set("Available", true, "Serving", ""),
            }
        }
        Err(error) => conditions.set("Available", false, "Unreachable", error),
    }

    match observed.pods.iter().find(|(_, pod)| pod.lacks_rack) {
        Some((id, _)) => {
            let message = format!(
                "broker {id} has no rack, because its pod did not get the zone label of its node: \
                 that needs Kubernetes 1.35, or the feature gate PodTopologyLabelsAdmission"
            );
            conditions.set("RacksAssigned", false, "ZoneLabelMissing", &message);
        }
        None => conditions.set("RacksAssigned", true, "NoZoneMissed", ""),
    }
}

/// Puts a step into the conditions, and publishes it as an event unless it is the same as before.
async fn report_step(
    context: &Context,
    cluster: &Cluster,
    status: &mut ClusterStatus,
    step: &Step,
) {
    let (reason, message) = match step {
        Step::Act(action) => (action.reason(), action.to_string()),
        Step::Wait { reason, message } => (*reason, message.clone()),
        Step::Done => (
            "Ready",
            "all brokers match the spec and are in sync".to_owned(),
        ),
    };
    let is_warning = ["Rejected", "Failed", "VolumeLost", "ReplacingVolume"].contains(&reason);
    let is_progressing = !["Ready", "Rejected", "Paused"].contains(&reason);

    let generation = cluster.metadata.generation;
    let mut conditions = Conditions {
        list: &mut status.conditions,
        generation,
    };
    let is_repeated = conditions
        .get(READY)
        .is_some_and(|old| old.message == message);
    conditions.set(READY, *step == Step::Done, reason, &message);
    conditions.set("Progressing", is_progressing, reason, &message);

    // An ordinary wait changes its message every few seconds, and is no event.
    if !is_repeated && (is_warning || !matches!(step, Step::Wait { .. })) {
        let kind = if is_warning {
            EventType::Warning
        } else {
            EventType::Normal
        };
        context.report(cluster, kind, reason, &message).await;
    }
}

/// Deletes the claims and the generated Secret of a cluster that is being deleted.
async fn delete_data(context: &Context, cluster: &Cluster) -> Result<(), Error> {
    // The claims of a Cluster that was never accepted belong to whatever has the same name.
    if cluster
        .status
        .as_ref()
        .is_none_or(|status| status.endpoints.is_none())
    {
        return Ok(());
    }

    let claims: Api<PersistentVolumeClaim> = context.api_beside(cluster);
    for claim in observe::list_claims(context, cluster).await?.into_values() {
        action::delete(&claims, &claim.name_any(), claim.uid().as_deref(), None).await?;
    }

    let secrets: Api<Secret> = context.api_beside(cluster);
    let name = cluster.name_any();
    if let Some(secret) = secrets.get_opt(&name).await?
        && objects::is_generated_secret(&secret, cluster)
    {
        action::delete(&secrets, &name, secret.uid().as_deref(), None).await?;
    }
    Ok(())
}
