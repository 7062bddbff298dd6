//! What all custom resources have in common: conditions, a status and a deletion policy.

use std::fmt::Debug;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, OwnerReference, Time};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::{Api, Resource, ResourceExt as _};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::context::{Error, OPERATOR_NAME};

/// The condition that is true once a resource's spec is in effect.
pub const READY: &str = "Ready";
/// The finalizer of a resource whose policy is [`DeletionPolicy::Delete`].
const FINALIZER: &str = "tailwater.dev/delete";
const MESSAGE_BYTES_MAX: usize = 4096;

/// A namespaced Kubernetes resource with a Rust type.
pub trait Custom:
    Resource<DynamicType = (), Scope = NamespaceResourceScope>
    + Clone
    + Debug
    + DeserializeOwned
    + Send
    + Sync
    + 'static
{
}

impl<K> Custom for K where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>
        + Clone
        + Debug
        + DeserializeOwned
        + Send
        + Sync
        + 'static
{
}

/// What happens to the things that a resource describes when the resource is deleted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub enum DeletionPolicy {
    #[default]
    Retain,
    Delete,
}

/// Returns the schema of an object that the API server stores without checking its fields.
pub fn any_object(_: &mut SchemaGenerator) -> Schema {
    json_schema!({"type": "object", "x-kubernetes-preserve-unknown-fields": true})
}

/// The conditions of one generation of a resource.
pub struct Conditions<'a> {
    pub list: &'a mut Vec<Condition>,
    pub generation: Option<i64>,
}

impl Conditions<'_> {
    pub fn get(&self, kind: &str) -> Option<&Condition> {
        self.list.iter().find(|condition| condition.type_ == kind)
    }

    /// Sets a condition. Its transition time changes only together with `is_true`.
    pub fn set(&mut self, kind: &str, is_true: bool, reason: &str, message: &str) {
        let status = if is_true { "True" } else { "False" };
        let last_transition_time = match self.get(kind) {
            Some(old) if old.status == status => old.last_transition_time.clone(),
            _ => Time(Timestamp::now()),
        };
        let condition = Condition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason: reason.to_owned(),
            message: message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)].to_owned(),
            observed_generation: self.generation,
            last_transition_time,
        };

        self.list.retain(|old| old.type_ != kind);
        self.list.push(condition);
        self.list.sort_by(|a, b| a.type_.cmp(&b.type_));
    }
}

/// Returns the parameters of a server-side apply that overrides changes by others.
pub fn server_side_apply() -> PatchParams {
    PatchParams::apply(OPERATOR_NAME).force()
}

/// Replaces a resource's status. Fails if another resource has taken its name.
pub async fn write_status<K: Custom>(
    api: &Api<K>,
    resource: &K,
    status: &(impl Serialize + Sync),
) -> Result<(), Error> {
    let patch = Patch::Apply(json!({
        "apiVersion": K::api_version(&()),
        "kind": K::kind(&()),
        "metadata": {"uid": resource.uid()},
        "status": status,
    }));
    let name = resource.name_any();
    api.patch_status(&name, &server_side_apply(), &patch)
        .await?;
    Ok(())
}

pub fn has_finalizer(resource: &impl Custom) -> bool {
    resource.finalizers().iter().any(|name| name == FINALIZER)
}

/// Adds or removes the operator's finalizer. Only a resource with something to delete has one, so
/// that all others can be deleted while the operator is down.
pub async fn set_finalizer<K: Custom>(
    api: &Api<K>,
    resource: &K,
    is_needed: bool,
) -> Result<(), Error> {
    if has_finalizer(resource) == is_needed {
        return Ok(());
    }

    let mut finalizers = resource.finalizers().to_vec();
    finalizers.retain(|name| name != FINALIZER);
    if is_needed {
        finalizers.push(FINALIZER.to_owned());
    }
    let patch = Patch::Merge(json!({
        "metadata": {"finalizers": finalizers, "resourceVersion": resource.resource_version()},
    }));
    let name = resource.name_any();
    api.patch(&name, &PatchParams::default(), &patch).await?;
    Ok(())
}

/// Returns the reference that makes Kubernetes delete an object together with `owner`.
pub fn owner_references(owner: &impl Custom) -> Vec<OwnerReference> {
    let reference = owner.owner_ref(&()).map(|reference| OwnerReference {
        controller: Some(true),
        ..reference
    });
    Vec::from_iter(reference)
}

pub fn is_owned_by(object: &impl Resource, owner: &impl Custom) -> bool {
    let mut references = object.owner_references().iter();
    references.any(|reference| Some(&reference.uid) == owner.meta().uid.as_ref())
}
