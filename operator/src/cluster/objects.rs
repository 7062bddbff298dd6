//! Compares the objects that the chart renders with those in Kubernetes, and applies them.
//!
//! Each object is first sent as a dry run. The API server thus validates all of them before any is
//! changed, and its response, which has all defaults, can be compared with the stored object.

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::api::{
    ApiResource, DeleteParams, DynamicObject, GroupVersionKind, Patch, PatchParams, PostParams,
};
use kube::{Api, ResourceExt as _};
use serde_json::{Value, json};

use super::action::grow_claim;
use super::decide::Situation;
use super::spec::Cluster;
use super::{chart, selector};
use crate::context::{Context, Error, OPERATOR_NAME};
use crate::resource::{is_owned_by, owner_references, server_side_apply};

/// The group and the name of each kind that a cluster can own, in the order of their application.
/// Any other kind is refused, whatever a spec makes the templates produce.
const KINDS: [(&str, &str); 6] = [
    ("", "ConfigMap"),
    ("", "Service"),
    ("policy", "PodDisruptionBudget"),
    ("monitoring.coreos.com", "ServiceMonitor"),
    ("monitoring.coreos.com", "PrometheusRule"),
    ("apps", "StatefulSet"),
];

const NOT_FOUND: u16 = 404;

/// What must change for Kubernetes to have a cluster's objects.
#[derive(Default)]
pub struct Changes {
    /// The generated Secret's keys that are missing. Existing keys never change.
    secret: Option<SecretChange>,
    updated: Vec<Object>,
    deleted: Vec<Object>,
}

enum SecretChange {
    Create(Box<Secret>),
    AddKeys(Value),
}

struct Object {
    api: Api<DynamicObject>,
    kind: &'static str,
    content: DynamicObject,
}

impl Changes {
    /// Computes the changes. Fails with [`Error::Rejected`] if the spec must not be applied.
    pub async fn compute(
        context: &Context,
        cluster: &Cluster,
        situation: Situation<'_>,
    ) -> Result<Self, Error> {
        situation.validate().map_err(Error::Rejected)?;
        for id in situation.small_volumes() {
            let outcome = grow_claim(context, cluster, id, &PatchParams::default().dry_run()).await;
            outcome.map_err(|error| rejection("storage.size cannot grow", error))?;
        }

        let addresses = installed_addresses(context, cluster).await?;
        let values = chart::values(
            &cluster.name_any(),
            &cluster.spec,
            situation.shape(),
            &addresses,
        );
        let rendered = context.chart.render(cluster, values).await?;

        let mut changes = Self::default();
        for object in &*rendered {
            let kind = kind_of(object);
            if kind == "Secret" && object.name_any() == cluster.name_any() {
                let has_data = !situation.observed.claims.is_empty();
                changes.secret = compare_secret(context, cluster, object, has_data).await?;
            } else if kind == "StatefulSet" && !object.data["spec"].is_object() {
                return Err(Error::Rejected(
                    "the values produce an invalid StatefulSet".to_owned(),
                ));
            } else if !KINDS.iter().any(|(_, known)| *known == kind) {
                return Err(Error::Rejected(format!(
                    "the values must not produce a {kind}"
                )));
            }
        }
        for (group, kind) in KINDS {
            let desired = rendered.iter().filter(|object| kind_of(object) == kind);
            let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, "v1", kind));
            let namespace = cluster.namespace().unwrap_or_default();
            let api = Api::namespaced_with(context.client.clone(), &namespace, &resource);
            changes
                .compare(&api, kind, cluster, desired.cloned().collect())
                .await?;
        }

        check_secrets_exist(context, cluster).await?;
        Ok(changes)
    }

    /// Adds the changes for the objects of one kind.
    async fn compare(
        &mut self,
        api: &Api<DynamicObject>,
        kind: &'static str,
        cluster: &Cluster,
        desired: Vec<DynamicObject>,
    ) -> Result<(), Error> {
        let object = |content| Object {
            api: api.clone(),
            kind,
            content,
        };
        let mut existing = match api.list(&selector(&cluster.name_any())).await {
            // Only the Prometheus Operator's kinds can be unknown.
            Err(kube::Error::Api(status)) if status.code == NOT_FOUND => {
                if desired.is_empty() {
                    return Ok(());
                }
                let message =
                    format!("monitoring needs the kind {kind} of the Prometheus Operator");
                return Err(Error::Rejected(message));
            }
            listed => listed?.items,
        };

        for mut content in desired {
            let name = content.name_any();
            let listed = existing
                .extract_if(.., |stored| stored.name_any() == name)
                .next();
            let stored = match listed {
                Some(stored) => Some(stored),
                None => api.get_opt(&name).await?,
            };
            if stored
                .as_ref()
                .is_some_and(|stored| !is_owned_by(stored, cluster))
            {
                return Err(Error::Rejected(format!(
                    "the {kind} {name} exists and belongs to something else: delete it, or give \
                     the Cluster another name"
                )));
            }

            adapt(&mut content, cluster, stored.as_ref());
            let dry_run = server_side_apply().dry_run();
            let result = api.patch(&name, &dry_run, &Patch::Apply(&content)).await;
            let result = result.map_err(|error| rejection(&format!("invalid {kind}"), error))?;
            if !stored.is_some_and(|stored| is_same(&stored, &result)) {
                self.updated.push(object(content));
            }
        }

        existing.retain(|stored| {
            is_owned_by(stored, cluster) && stored.metadata.deletion_timestamp.is_none()
        });
        self.deleted.extend(existing.into_iter().map(object));
        Ok(())
    }

    /// Returns the kind and the name of each object that changes.
    pub fn names(&self, cluster: &Cluster) -> Vec<String> {
        let secret = self
            .secret
            .iter()
            .map(|_| format!("Secret {}", cluster.name_any()));
        let others = self.updated.iter().chain(&self.deleted);
        let others = others.map(|object| format!("{} {}", object.kind, object.content.name_any()));
        secret.chain(others).collect()
    }

    /// Makes the changes.
    pub async fn apply(&self, context: &Context, cluster: &Cluster) -> Result<(), Error> {
        let secrets: Api<Secret> = context.api_beside(cluster);
        match &self.secret {
            Some(SecretChange::Create(secret)) => {
                secrets.create(&PostParams::default(), secret).await?;
            }
            Some(SecretChange::AddKeys(patch)) => {
                let name = cluster.name_any();
                secrets
                    .patch(&name, &PatchParams::default(), &Patch::Merge(patch))
                    .await?;
            }
            None => {}
        }

        for Object { api, content, .. } in &self.updated {
            api.patch(
                &content.name_any(),
                &server_side_apply(),
                &Patch::Apply(content),
            )
            .await?;
        }
        for Object { api, content, .. } in &self.deleted {
            api.delete(&content.name_any(), &DeleteParams::default())
                .await?;
        }
        Ok(())
    }
}

fn kind_of(object: &DynamicObject) -> &str {
    object.types.as_ref().map_or("", |types| &types.kind)
}

/// Turns the API server's refusal of a dry run into a rejection of the spec.
fn rejection(what: &str, error: kube::Error) -> Error {
    match error {
        // A field of the wrong type in a server-side apply is reported as an internal error.
        kube::Error::Api(status)
            if [400, 403, 422].contains(&status.code) || status.message.contains("typed patch") =>
        {
            Error::Rejected(format!("{what}: {}", status.message))
        }
        other => other.into(),
    }
}

/// Makes an object of the chart belong to the cluster, and leaves the restarts to the operator.
fn adapt(object: &mut DynamicObject, cluster: &Cluster, stored: Option<&DynamicObject>) {
    object.metadata.namespace = cluster.namespace();
    object.metadata.owner_references = Some(owner_references(cluster));
    mark_as_managed(object);

    if kind_of(object) == "StatefulSet" {
        let spec = &mut object.data["spec"];
        spec["updateStrategy"] = json!({"type": "OnDelete"});
        // Claim templates cannot change. The operator grows the claims themselves.
        if let Some(stored) = stored {
            spec["volumeClaimTemplates"] = stored.data["spec"]["volumeClaimTemplates"].clone();
        }
    }
}

fn mark_as_managed(object: &mut impl kube::Resource) {
    let labels = object.labels_mut();
    labels.insert(
        "app.kubernetes.io/managed-by".to_owned(),
        OPERATOR_NAME.to_owned(),
    );
    labels.remove("helm.sh/chart");
}

fn is_same(stored: &DynamicObject, result: &DynamicObject) -> bool {
    stored.labels() == result.labels()
        && stored.annotations() == result.annotations()
        && stored.data["spec"] == result.data["spec"]
        && stored.data["data"] == result.data["data"]
}

/// Compares the Secret of generated passwords. It has no owner, because it must outlive the
/// Cluster together with the volumes.
async fn compare_secret(
    context: &Context,
    cluster: &Cluster,
    rendered: &DynamicObject,
    has_data: bool,
) -> Result<Option<SecretChange>, Error> {
    let name = cluster.name_any();
    let mut generated: Secret = serde_json::from_value(json!(rendered))?;
    let secrets: Api<Secret> = context.api_beside(cluster);

    let Some(stored) = secrets.get_opt(&name).await? else {
        if has_data {
            return Err(Error::Rejected(format!(
                "the Secret {name} is missing, and new passwords would not match the existing \
                 volumes: restore it, or delete their claims to start an empty cluster"
            )));
        }
        generated.metadata.namespace = cluster.namespace();
        generated.metadata.annotations = None;
        mark_as_managed(&mut generated);
        return Ok(Some(SecretChange::Create(Box::new(generated))));
    };
    if !is_generated_secret(&stored, cluster) {
        return Err(Error::Rejected(format!(
            "the Secret {name} exists and belongs to something else: delete it, give the Cluster \
             another name, or set existingSecret"
        )));
    }

    let mut missing = generated.data.unwrap_or_default();
    missing.retain(|key, _| {
        stored
            .data
            .as_ref()
            .is_none_or(|data| !data.contains_key(key))
    });
    let patch =
        json!({"metadata": {"resourceVersion": stored.resource_version()}, "data": missing});
    Ok((!missing.is_empty()).then_some(SecretChange::AddKeys(patch)))
}

/// Returns whether the chart has made this Secret for a cluster of this name.
pub fn is_generated_secret(secret: &Secret, cluster: &Cluster) -> bool {
    let label = |key| secret.labels().get(key).map(String::as_str);
    label("app.kubernetes.io/name") == Some("tailwater")
        && label("app.kubernetes.io/instance") == Some(&cluster.name_any())
}

/// Rejects a spec that names a missing Secret, with which no restarted broker would come back.
async fn check_secrets_exist(context: &Context, cluster: &Cluster) -> Result<(), Error> {
    let spec = &cluster.spec;
    let secrets: Api<Secret> = context.api_beside(cluster);
    for (field, name) in [
        (
            "tls.secretName",
            Some(&*spec.tls.secret_name).filter(|name| !name.is_empty()),
        ),
        (
            "encryption.secretName",
            spec.text(&["encryption", "secretName"]),
        ),
        ("existingSecret", spec.text(&["existingSecret"])),
    ] {
        if let Some(name) = name
            && secrets.get_metadata_opt(name).await?.is_none()
        {
            return Err(Error::Rejected(format!(
                "{field} is `{name}`, but there is no such Secret"
            )));
        }
    }
    Ok(())
}

/// Returns the external address of each broker, from the chart's ConfigMap.
async fn installed_addresses(context: &Context, cluster: &Cluster) -> Result<Vec<String>, Error> {
    if cluster.spec.value(&["external", "addresses"]).is_none() {
        return Ok(Vec::new());
    }
    let maps: Api<ConfigMap> = context.api_beside(cluster);
    let map = maps.get_opt(&cluster.name_any()).await?;
    let mut files = map.and_then(|map| map.data).unwrap_or_default();
    Ok((0..)
        .map_while(|id: i32| files.remove(&format!("external-{id}")))
        .collect())
}
