//! The changes that the operator can make to a cluster.
//!
//! An action may be interrupted, or taken twice. Deletions name the UID that was observed, so they
//! never hit the replacement of an object.

use std::fmt;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use kube::{Api, ResourceExt as _};
use serde_json::json;
use tailwater_cli::{advance_moves, raise_feature_level, set_cordoned};
use tailwater_client::block_on;
use tailwater_metadata::planner::Goal;

use super::objects::Changes;
use super::observed::Observed;
use super::spec::Cluster;
use super::{brokers, claim_name, connect, pod_name};
use crate::context::{Context, Error};
use crate::resource::Custom;

/// One change. The numbers are broker IDs, unless they are described.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Creates, updates or deletes the objects with these names.
    Apply(Vec<String>),
    /// Deletes pods, which the StatefulSet creates again from its latest template.
    Restart(Vec<i32>),
    /// Deletes a claim and its pod. The broker returns empty, and copies its replicas.
    ReplaceVolume(i32),
    GrowVolume(i32),
    AddVoter(i32),
    RemoveVoter(i32),
    Cordon(i32),
    Uncordon(i32),
    /// Takes one step in moving all replicas off these brokers.
    Drain(Vec<i32>),
    /// Deletes the pod of an emptied broker without waiting for its kubelet.
    ForceStop(i32),
    Unregister(i32),
    DeleteClaim(i32),
    /// Takes one step in spreading the replicas evenly.
    Rebalance,
    /// Raises the level of the metadata format to this one.
    RaiseFeatureLevel(i16),
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let brokers = |ids: &[i32]| {
            let noun = if ids.len() == 1 { "broker" } else { "brokers" };
            format!(
                "{noun} {}",
                Vec::from_iter(ids.iter().map(i32::to_string)).join(", ")
            )
        };
        match self {
            Self::Apply(objects) => write!(f, "update {}", objects.join(", ")),
            Self::Restart(ids) => write!(f, "restart {}", brokers(ids)),
            Self::ReplaceVolume(id) => write!(f, "replace the lost volume of broker {id}"),
            Self::GrowVolume(id) => write!(f, "grow the volume of broker {id}"),
            Self::AddVoter(id) => write!(f, "add voter {id}"),
            Self::RemoveVoter(id) => write!(f, "remove voter {id}"),
            Self::Cordon(id) => write!(f, "stop placing replicas on broker {id}"),
            Self::Uncordon(id) => write!(f, "place replicas on broker {id} again"),
            Self::Drain(ids) => write!(f, "move all replicas off {}", brokers(ids)),
            Self::ForceStop(id) => write!(f, "delete the pod of broker {id} by force"),
            Self::Unregister(id) => write!(f, "unregister broker {id}"),
            Self::DeleteClaim(id) => write!(f, "delete the empty volume of broker {id}"),
            Self::Rebalance => write!(f, "rebalance the replicas"),
            Self::RaiseFeatureLevel(level) => write!(f, "raise the feature level to {level}"),
        }
    }
}

/// How far an action has come.
#[derive(Debug, PartialEq)]
pub enum Progress {
    Complete,
    /// Replicas are still moving, so the action must be repeated.
    Moving,
}

impl Action {
    /// Returns the reason of the conditions and the events that report this action.
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Apply(_) => "Updating",
            Self::Restart(_) => "Restarting",
            Self::ReplaceVolume(_) => "ReplacingVolume",
            Self::GrowVolume(_) => "GrowingVolumes",
            Self::AddVoter(_) | Self::RemoveVoter(_) => "ChangingVoters",
            Self::Cordon(_)
            | Self::Drain(_)
            | Self::ForceStop(_)
            | Self::Unregister(_)
            | Self::DeleteClaim(_) => "Decommissioning",
            Self::Uncordon(_) | Self::Rebalance => "Rebalancing",
            Self::RaiseFeatureLevel(_) => "RaisingFeatureLevel",
        }
    }

    /// Takes the action. `observed` and `changes` are what it was decided from.
    pub async fn take(
        &self,
        context: &Context,
        cluster: &Cluster,
        observed: &Observed,
        changes: &Changes,
    ) -> Result<Progress, Error> {
        let pods: Api<Pod> = context.api_beside(cluster);
        let claims: Api<PersistentVolumeClaim> = context.api_beside(cluster);
        let delete_pod = async |id: i32, grace_period_s| {
            let uid = observed.pods.get(&id).map(|pod| &*pod.uid);
            delete(
                &pods,
                &pod_name(&cluster.name_any(), id),
                uid,
                grace_period_s,
            )
            .await
        };
        let delete_claim = async |id: i32| {
            let uid = observed.claims.get(&id).map(|claim| &*claim.uid);
            delete(&claims, &claim_name(&cluster.name_any(), id), uid, None).await
        };

        match *self {
            Self::Apply(_) => changes.apply(context, cluster).await?,
            Self::Restart(ref ids) => {
                for id in ids {
                    delete_pod(*id, None).await?;
                }
            }
            Self::ReplaceVolume(id) => {
                // The claim stays until its pod is gone, and no kubelet will confirm that.
                delete_claim(id).await?;
                delete_pod(id, Some(0)).await?;
            }
            Self::GrowVolume(id) => {
                grow_claim(context, cluster, id, &PatchParams::default()).await?;
            }
            Self::ForceStop(id) => delete_pod(id, Some(0)).await?,
            Self::DeleteClaim(id) => delete_claim(id).await?,
            _ => return self.send_to_brokers(context, cluster).await,
        }
        Ok(Progress::Complete)
    }

    async fn send_to_brokers(
        &self,
        context: &Context,
        cluster: &Cluster,
    ) -> Result<Progress, Error> {
        let action = self.clone();
        let throttle = cluster.spec.rebalance.throttle().map_err(Error::Rejected)?;
        // Without a rebalance, draining no broker still removes the throttle of an earlier drain.
        let final_goal = if cluster.spec.rebalance.enabled {
            Goal::Rebalance {
                replication_factor: None,
            }
        } else {
            Goal::Drain(&[])
        };

        let connection = connect(context, cluster).await?;
        let remaining = connection.run(move |client| {
            match action {
                Self::Drain(ids) => return advance_moves(client, Goal::Drain(&ids), throttle),
                Self::Rebalance => return advance_moves(client, final_goal, throttle),
                Self::Cordon(id) => set_cordoned(client, id, true)?,
                Self::Uncordon(id) => set_cordoned(client, id, false)?,
                Self::AddVoter(id) => {
                    let member = brokers::quorum_member(client, id)?;
                    block_on(client.add_voter(&member))?;
                }
                Self::RemoveVoter(id) => {
                    let member = brokers::quorum_member(client, id)?;
                    block_on(client.remove_voter(&member))?;
                }
                Self::Unregister(id) => block_on(client.unregister_broker(id))?,
                Self::RaiseFeatureLevel(level) => raise_feature_level(client, level)?,
                other => unreachable!("`{other}` changes Kubernetes objects"),
            }
            Ok(0)
        });
        Ok(if remaining.await? == 0 {
            Progress::Complete
        } else {
            Progress::Moving
        })
    }
}

/// Sets the request of a broker's claim to the spec's size.
pub async fn grow_claim(
    context: &Context,
    cluster: &Cluster,
    id: i32,
    parameters: &PatchParams,
) -> Result<(), kube::Error> {
    let claims: Api<PersistentVolumeClaim> = context.api_beside(cluster);
    let size = &cluster.spec.storage.size;
    let patch = Patch::Merge(json!({"spec": {"resources": {"requests": {"storage": size}}}}));
    let name = claim_name(&cluster.name_any(), id);
    claims.patch(&name, parameters, &patch).await.map(drop)
}

/// Deletes the object with this name and UID. Succeeds if there is none.
pub async fn delete<K: Custom>(
    api: &Api<K>,
    name: &str,
    uid: Option<&str>,
    grace_period_s: Option<u32>,
) -> Result<(), Error> {
    const NOT_FOUND: u16 = 404;
    const CONFLICT: u16 = 409;
    let Some(uid) = uid else {
        return Ok(());
    };

    let parameters = DeleteParams {
        grace_period_seconds: grace_period_s,
        preconditions: Some(Preconditions {
            uid: Some(uid.to_owned()),
            resource_version: None,
        }),
        ..DeleteParams::default()
    };
    match api.delete(name, &parameters).await {
        Err(kube::Error::Api(status)) if [NOT_FOUND, CONFLICT].contains(&status.code) => Ok(()),
        outcome => Ok(outcome.map(drop)?),
    }
}
