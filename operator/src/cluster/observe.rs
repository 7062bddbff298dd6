//! Reads the state of a cluster from Kubernetes and from its brokers.
//!
//! Every read goes to the API server. A cache could still show a pod as ready that the previous
//! reconciliation has deleted, and a second broker would then be restarted.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{
    Node, NodeSelectorTerm, PersistentVolume, PersistentVolumeClaim, Pod,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::{Api, ResourceExt as _};

use super::chart::{CONNECTION_ANNOTATION, ZONE_LABEL};
use super::observed::{Brokers, ClaimState, Observed, PodState, StatefulSetState};
use super::quantity::parse_quantity;
use super::spec::Cluster;
use super::{brokers, claim_name, connect, pod_name, selector};
use crate::context::{Context, Error};
use crate::resource::is_owned_by;

/// The labels by which a network volume is tied to a zone or a region, and not to one node.
const ZONAL_SUFFIXES: [&str; 2] = ["zone", "region"];

/// Reads everything that a decision needs.
pub async fn observe(context: &Context, cluster: &Cluster) -> Result<Observed, Error> {
    let name = cluster.name_any();
    let sets: Api<StatefulSet> = context.api_beside(cluster);
    let set = sets.get_opt(&name).await?;
    let set = set.filter(|set| is_owned_by(set, cluster));

    // Ask the brokers first, because that can take long, and the pods' state must be fresh.
    let brokers = match &set {
        Some(_) => observe_brokers(context, cluster).await,
        None => Err("the cluster is not installed".to_owned()),
    };

    let mut pods = BTreeMap::new();
    let pod_api: Api<Pod> = context.api_beside(cluster);
    for pod in pod_api.list(&selector(&name)).await? {
        if let Some(set) = &set
            && is_owned_by(&pod, set)
            && let Some(id) = ordinal(&pod.name_any(), |id| pod_name(&name, id))
        {
            let mut state = pod_state(&pod, set);
            state.lacks_rack = lacks_rack(context, cluster, &pod).await?;
            pods.insert(id, state);
        }
    }

    let mut claims = BTreeMap::new();
    for (id, claim) in list_claims(context, cluster).await? {
        let mut state = claim_state(&claim);
        if pods.get(&id).is_none_or(|pod| pod.ready_since.is_none()) {
            state.is_lost = is_lost(context, &claim).await?;
        }
        claims.insert(id, state);
    }

    Ok(Observed {
        now: Timestamp::now(),
        stateful_set: set.as_ref().and_then(stateful_set_state),
        pods,
        claims,
        brokers,
    })
}

async fn observe_brokers(context: &Context, cluster: &Cluster) -> Result<Brokers, String> {
    let status = cluster.status.as_ref();
    let decommissioned = status.map(|status| status.decommissioned.clone());
    let decommissioned = decommissioned.unwrap_or_default();

    let observation = async {
        let connection = connect(context, cluster).await?;
        connection
            .run(move |client| brokers::observe(client, &decommissioned))
            .await
    };
    observation.await.map_err(|error| error.to_string())
}

/// Returns the claims of a cluster's brokers by their IDs.
pub async fn list_claims(
    context: &Context,
    cluster: &Cluster,
) -> Result<BTreeMap<i32, PersistentVolumeClaim>, Error> {
    let name = cluster.name_any();
    let api: Api<PersistentVolumeClaim> = context.api_beside(cluster);
    let with_id = |claim: PersistentVolumeClaim| {
        Some((
            ordinal(&claim.name_any(), |id| claim_name(&name, id))?,
            claim,
        ))
    };
    Ok(api
        .list(&selector(&name))
        .await?
        .into_iter()
        .filter_map(with_id)
        .collect())
}

/// Returns the ID for which `name_of` gives `name`.
fn ordinal(name: &str, name_of: impl Fn(i32) -> String) -> Option<i32> {
    let id = i32::from(name.rsplit_once('-')?.1.parse::<u16>().ok()?);
    (name_of(id) == name).then_some(id)
}

fn stateful_set_state(set: &StatefulSet) -> Option<StatefulSetState> {
    let spec = set.spec.as_ref()?;
    let seen = set
        .status
        .as_ref()
        .and_then(|status| status.observed_generation);
    let claim = spec
        .volume_claim_templates
        .as_ref()?
        .first()?
        .spec
        .as_ref()?;
    let annotations = spec.template.metadata.as_ref()?.annotations.as_ref()?;
    let volumes = spec.template.spec.as_ref()?.volumes.as_ref()?;

    Some(StatefulSetState {
        is_encrypted: volumes.iter().any(|volume| volume.name == "encryption"),
        replicas: spec.replicas.unwrap_or(1),
        is_current: seen == set.metadata.generation,
        min_ready_s: spec.min_ready_seconds.unwrap_or(0),
        storage_class: claim.storage_class_name.clone().unwrap_or_default(),
        connection_settings: annotations
            .get(CONNECTION_ANNOTATION)
            .cloned()
            .unwrap_or_default(),
    })
}

fn pod_state(pod: &Pod, set: &StatefulSet) -> PodState {
    let status = pod.status.clone().unwrap_or_default();
    let conditions = status.conditions.unwrap_or_default();
    let condition = |kind: &str, value: &str| {
        let mut all = conditions.iter();
        all.find(|condition| condition.type_ == kind && condition.status == value)
    };
    let containers = status.container_statuses.unwrap_or_default();
    let broker = containers
        .into_iter()
        .find(|container| container.name == "tailwater");
    let has_restarted = broker
        .as_ref()
        .is_some_and(|broker| broker.restart_count > 0);
    let container = broker.and_then(|broker| broker.state).unwrap_or_default();

    let grace_end = pod.metadata.deletion_timestamp.as_ref().map(|time| time.0);
    let is_terminating = grace_end.is_some();
    let ready = condition("Ready", "True").filter(|_| !is_terminating);
    let unschedulable = condition("PodScheduled", "False").and_then(|found| found.message.clone());
    let revision = pod.labels().get("controller-revision-hash");
    let latest = set
        .status
        .as_ref()
        .and_then(|status| status.update_revision.as_ref());

    PodState {
        uid: pod.uid().unwrap_or_default(),
        ready_since: ready.and_then(|ready| Some(ready.last_transition_time.as_ref()?.0)),
        is_running: container.running.is_some(),
        is_terminating,
        is_overdue: grace_end.is_some_and(|end| end < Timestamp::now()),
        has_restarted,
        revision: revision.cloned().unwrap_or_default(),
        is_outdated: revision != latest,
        connection_settings: pod
            .annotations()
            .get(CONNECTION_ANNOTATION)
            .cloned()
            .unwrap_or_default(),
        problem: unschedulable.or(container.waiting.and_then(|waiting| waiting.reason)),
        lacks_rack: false,
    }
}

/// Returns whether Kubernetes has failed to copy the zone of a pod's node to the pod, as versions
/// before 1.35 do.
async fn lacks_rack(context: &Context, cluster: &Cluster, pod: &Pod) -> Result<bool, Error> {
    let uses_zone = cluster
        .spec
        .value(&["rackLabel"])
        .is_none_or(|label| label == ZONE_LABEL);
    let node_name = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref());
    let Some(node_name) = node_name.filter(|_| uses_zone && !pod.labels().contains_key(ZONE_LABEL))
    else {
        return Ok(false);
    };

    let node = Api::<Node>::all(context.client.clone())
        .get_metadata_opt(node_name)
        .await?;
    Ok(node.is_some_and(|node| node.labels().contains_key(ZONE_LABEL)))
}

fn claim_state(claim: &PersistentVolumeClaim) -> ClaimState {
    let bytes = |sizes: &BTreeMap<String, Quantity>| parse_quantity(&sizes.get("storage")?.0);
    let spec = claim.spec.as_ref();
    let requests = spec.and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
    let status = claim.status.as_ref();
    let bound = status.filter(|status| status.phase.as_deref() == Some("Bound"));

    ClaimState {
        uid: claim.uid().unwrap_or_default(),
        requested_bytes: requests.and_then(bytes).unwrap_or(0),
        capacity_bytes: bound.and_then(|status| bytes(status.capacity.as_ref()?)),
        is_terminating: claim.metadata.deletion_timestamp.is_some(),
        is_standalone: claim
            .labels()
            .get("tailwater/voters")
            .map(|voters| voters == "standalone"),
        is_lost: false,
    }
}

/// Returns whether a claim's volume was deleted, or is local to a node that is not ready.
async fn is_lost(context: &Context, claim: &PersistentVolumeClaim) -> Result<bool, Error> {
    let phase = claim
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    let volume_name = claim
        .spec
        .as_ref()
        .and_then(|spec| spec.volume_name.as_deref());
    let (Some("Bound"), Some(volume_name)) = (phase, volume_name) else {
        return Ok(phase == Some("Lost"));
    };

    let volumes = Api::<PersistentVolume>::all(context.client.clone());
    let volume = volumes.get_opt(volume_name).await?;
    let affinity = volume.and_then(|volume| volume.spec?.node_affinity?.required);
    let terms = affinity
        .map(|affinity| affinity.node_selector_terms)
        .unwrap_or_default();

    let nodes = Api::<Node>::all(context.client.clone());
    for term in &terms {
        let Some(selector) = local_node_selector(term) else {
            return Ok(false);
        };
        if nodes.list(&selector).await?.iter().any(is_node_ready) {
            return Ok(false);
        }
    }
    Ok(!terms.is_empty())
}

/// Returns the query for the nodes that have a local volume. Returns `None` for a network volume,
/// which outlives all nodes of its zone, and for any term that is not understood.
fn local_node_selector(term: &NodeSelectorTerm) -> Option<ListParams> {
    let mut is_local = false;
    let mut labels = Vec::new();
    for requirement in term.match_expressions.iter().flatten() {
        let key = &requirement.key;
        let values = requirement
            .values
            .as_ref()
            .filter(|_| requirement.operator == "In")?;
        is_local |= !ZONAL_SUFFIXES.iter().any(|suffix| key.ends_with(suffix));
        labels.push(format!("{key} in ({})", values.join(",")));
    }

    // The only field that a term can have is the node's name, with one value.
    let mut fields = Vec::new();
    for requirement in term.match_fields.iter().flatten() {
        let values = requirement
            .values
            .as_ref()
            .filter(|_| requirement.operator == "In")?;
        is_local = true;
        fields.push(format!("{}={}", requirement.key, values.first()?));
    }

    is_local.then(|| {
        ListParams::default()
            .labels(&labels.join(","))
            .fields(&fields.join(","))
    })
}

fn is_node_ready(node: &Node) -> bool {
    let conditions = node
        .status
        .as_ref()
        .and_then(|status| status.conditions.as_ref());
    let mut conditions = conditions.into_iter().flatten();
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_volumes_that_are_tied_to_a_node_are_local() {
        let requirement =
            |key, operator| json!({"key": key, "operator": operator, "values": ["a"]});
        let zone = requirement("topology.ebs.csi.aws.com/zone", "In");
        let host = requirement("kubernetes.io/hostname", "In");
        for (term, is_local) in [
            (json!({"matchExpressions": [host]}), true),
            (json!({"matchExpressions": [zone, host]}), true),
            (
                json!({"matchFields": [requirement("metadata.name", "In")]}),
                true,
            ),
            (json!({"matchExpressions": [zone]}), false),
            (
                json!({"matchExpressions": [requirement("kubernetes.io/hostname", "NotIn")]}),
                false,
            ),
            (json!({}), false),
        ] {
            let parsed = serde_json::from_value(term.clone()).expect("a term");
            assert_eq!(local_node_selector(&parsed).is_some(), is_local, "{term}");
        }
    }

    #[test]
    fn names_of_other_clusters_have_no_ordinal() {
        let of_events = |name| ordinal(name, |id| claim_name("events", id));
        assert_eq!(of_events("data-events-12"), Some(12));
        assert_eq!(of_events("data-events-1-2"), None);
        assert_eq!(of_events("data-events-02"), None);
    }
}
