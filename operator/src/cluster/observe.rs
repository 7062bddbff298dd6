//! Reads the state of a cluster from Kubernetes and from its brokers.
//!
//! Every read goes to the API server. A cache could still show a pod as ready that the previous
//! reconciliation has deleted, and a second broker would then be restarted.

use std::collections::BTreeMap;

use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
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

const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";
const NAME_FIELD: &str = "metadata.name";
/// The annotation of a claim that names the node for which the scheduler requested its volume.
const SELECTED_NODE_ANNOTATION: &str = "volume.kubernetes.io/selected-node";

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
    let Some(query) = volume.and_then(|volume| local_node_query(&volume, claim)) else {
        return Ok(false);
    };

    let nodes = Api::<Node>::all(context.client.clone());
    Ok(!nodes.list(&query).await?.iter().any(is_node_ready))
}

/// Returns the query for the one node that a volume's affinity names. Returns `None` for any other
/// volume, because a disk that is tied to a zone, a machine type or several hosts outlives them.
///
/// Drivers of local volumes, such as TopoLVM, put the node's name under a label of their own. Such a
/// label counts only if its value is the node that the scheduler selected for the claim.
fn local_node_query(
    volume: &PersistentVolume,
    claim: &PersistentVolumeClaim,
) -> Option<ListParams> {
    let affinity = volume.spec.as_ref()?.node_affinity.as_ref()?;
    // Terms are alternatives, and all requirements of a term must hold.
    let [term] = affinity.required.as_ref()?.node_selector_terms.as_slice() else {
        return None;
    };
    let selected_node = claim.annotations().get(SELECTED_NODE_ANNOTATION);

    let requirements = term.match_fields.iter().chain(&term.match_expressions);
    for requirement in requirements.flatten() {
        let ("In", Some([value])) = (&*requirement.operator, requirement.values.as_deref()) else {
            continue;
        };
        if requirement.key == NAME_FIELD || selected_node == Some(value) {
            return Some(ListParams::default().fields(&format!("{NAME_FIELD}={value}")));
        }
        if requirement.key == HOSTNAME_LABEL {
            return Some(ListParams::default().labels(&format!("{HOSTNAME_LABEL}={value}")));
        }
    }
    None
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
    use serde_json::{Value, json};

    use super::*;

    /// Returns the selector for the node of a volume whose claim was provisioned for `node-1`.
    fn node_of(terms: &Value) -> Option<String> {
        let volume = json!({"spec": {"nodeAffinity": {"required": {"nodeSelectorTerms": terms}}}});
        let claim = json!({"metadata": {"annotations": {SELECTED_NODE_ANNOTATION: "node-1"}}});
        let query = local_node_query(
            &serde_json::from_value(volume).expect("a volume"),
            &serde_json::from_value(claim).expect("a claim"),
        )?;
        query.label_selector.or(query.field_selector)
    }

    fn is_in(key: &str, values: &[&str]) -> Value {
        json!({"key": key, "operator": "In", "values": values})
    }

    #[test]
    fn volume_that_names_a_node_is_local() {
        let zone = is_in("topology.kubernetes.io/zone", &["a"]);
        for (term, selector) in [
            (
                json!({"matchExpressions": [zone, is_in(HOSTNAME_LABEL, &["host"])]}),
                "kubernetes.io/hostname=host",
            ),
            (
                json!({"matchFields": [is_in(NAME_FIELD, &["node-2"])]}),
                "metadata.name=node-2",
            ),
            (
                json!({"matchExpressions": [is_in("topology.topolvm.io/node", &["node-1"])]}),
                "metadata.name=node-1",
            ),
        ] {
            assert_eq!(node_of(&json!([term])).as_deref(), Some(selector));
        }
    }

    #[test]
    fn any_other_volume_is_not_local() {
        let zone = is_in("topology.gke.io/zone", &["europe-west1-b"]);
        let disk_type = is_in("disk-type.gke.io/hyperdisk-balanced", &["true"]);
        let excluded = json!({"key": HOSTNAME_LABEL, "operator": "NotIn", "values": ["node-1"]});
        let on_host = |name| json!({"matchExpressions": [is_in(HOSTNAME_LABEL, &[name])]});
        for terms in [
            json!([{"matchExpressions": [zone]}]),
            json!([{"matchExpressions": [zone, disk_type]}]),
            json!([{"matchExpressions": [is_in("kubernetes.io/os", &["linux"])]}]),
            json!([{"matchExpressions": [is_in("csi.example/node", &["true"])]}]),
            json!([{"matchExpressions": [is_in(HOSTNAME_LABEL, &["node-1", "node-2"])]}]),
            json!([on_host("node-1"), on_host("node-2")]),
            json!([{"matchExpressions": [excluded]}]),
            json!([{}]),
            json!([]),
        ] {
            assert_eq!(node_of(&terms), None, "{terms}");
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
