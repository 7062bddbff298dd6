//! Admin operations for ACLs and client quotas.
//!
//! Each method of [`Client`] here sends one request, without retrying it, and returns the first
//! error code in the response as an [`Error`]. The number passed to `request_controller` or
//! `request_any` is the highest API version to use. The closure builds the request for the version
//! that was negotiated.

use std::collections::BTreeMap;

use kafka_protocol::messages::alter_client_quotas_request::{EntityData, EntryData, OpData};
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use kafka_protocol::messages::describe_acls_response::{AclDescription, DescribeAclsResource};
use kafka_protocol::messages::describe_client_quotas_request::ComponentData;
use kafka_protocol::messages::{
    AlterClientQuotasRequest, CreateAclsRequest, DeleteAclsRequest, DescribeAclsRequest,
    DescribeAclsResponse, DescribeClientQuotasRequest, DescribeClusterRequest,
};
use tailwater_security::{Acl, NamePattern, Numbered, Operation, Permission, ResourceType};
use tailwater_wire::access_changes::roles;

use crate::client::text;
use crate::{Client, Error, Runtime};

/// Kafka's `ANY` code in ACL filters.
const ANY: i8 = 1;

/// A quota entity: pairs of entity type (`user`, `client-id`, `ip`) and name. A name of `None` is
/// the default entity.
pub type QuotaEntity = Vec<(String, Option<String>)>;

/// The ACLs that the MQTT gateway applies.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MqttRules {
    /// The ACLs that have an [`Acl::mqtt_filter`].
    pub acls: Vec<Acl>,
    /// The members of each role, if any of the ACLs is for a role.
    pub roles: BTreeMap<String, Vec<String>>,
}

/// Builds the request for all ACLs of the resource type with this code.
fn describe_acls_request(resource_type: i8) -> DescribeAclsRequest {
    DescribeAclsRequest::default()
        .with_resource_type_filter(resource_type)
        .with_resource_name_filter(None)
        .with_pattern_type_filter(ANY)
        .with_principal_filter(None)
        .with_host_filter(None)
        .with_operation(ANY)
        .with_permission_type(ANY)
}

/// Returns the ACLs in a response, omitting those with unknown codes.
fn decode_acls(response: &DescribeAclsResponse) -> Result<Vec<Acl>, Error> {
    let error_message = response.error_message.as_deref();
    Error::check(response.error_code, error_message, || {
        "listing ACLs".to_owned()
    })?;

    let mut acls = Vec::new();
    for resource in &response.resources {
        let entries = resource.acls.iter();
        acls.extend(entries.filter_map(|entry| decode_acl(resource, entry)));
    }
    Ok(acls)
}

/// Converts an entry of a DescribeAcls response. Returns `None` if the entry has an unknown code.
fn decode_acl(resource: &DescribeAclsResource, entry: &AclDescription) -> Option<Acl> {
    Some(Acl {
        resource: ResourceType::from_code(resource.resource_type)?,
        pattern: NamePattern::from_code(resource.pattern_type)?,
        name: resource.resource_name.as_str().into(),
        principal: entry.principal.as_str().into(),
        host: entry.host.as_str().into(),
        operation: Operation::from_code(entry.operation)?,
        permission: Permission::from_code(entry.permission_type)?,
    })
}

impl<R: Runtime> Client<R> {
    /// Lists the cluster's ACLs, omitting those with codes that this client does not know.
    ///
    /// # Errors
    /// Fails if the user is not authorized or the cluster has no authorizer.
    pub async fn acls(&mut self) -> Result<Vec<Acl>, Error> {
        self.acls_of(None).await
    }

    /// Like [`Client::acls`], but lists only the ACLs that name `principal`, such as `User:alice`,
    /// if it is given.
    ///
    /// # Errors
    /// Fails if the user is not authorized or the cluster has no authorizer.
    pub async fn acls_of(&mut self, principal: Option<&str>) -> Result<Vec<Acl>, Error> {
        let request = |_| describe_acls_request(ANY).with_principal_filter(principal.map(text));
        decode_acls(&self.request_controller(3, request).await?)
    }

    /// Lists the MQTT rules, at the broker that [`Client::identity`] describes afterwards.
    ///
    /// # Errors
    /// Fails like [`Client::acls`].
    pub async fn mqtt_rules(&mut self) -> Result<MqttRules, Error> {
        let request = |_| describe_acls_request(ResourceType::Topic.code());
        let response = self.request_any(3, request).await?;

        let mut acls = decode_acls(&response)?;
        acls.retain(|acl| acl.mqtt_filter().is_some());
        Ok(MqttRules {
            acls,
            roles: roles(&response).unwrap_or_default(),
        })
    }

    /// Returns whether the user may alter the cluster, which changing ACLs requires.
    ///
    /// # Errors
    /// Fails if no broker responds.
    pub async fn may_alter_cluster(&mut self) -> Result<bool, Error> {
        let request =
            |_| DescribeClusterRequest::default().with_include_cluster_authorized_operations(true);
        let response = self.request_any(0, request).await?;
        Error::check(
            response.error_code,
            response.error_message.as_deref(),
            || "describing the cluster".to_owned(),
        )?;

        // The authorized operations are a bit set, indexed by operation code.
        Ok(response.cluster_authorized_operations & (1 << Operation::Alter.code()) != 0)
    }

    /// Creates ACLs.
    ///
    /// # Errors
    /// Fails if any ACL is rejected. The others may have been created.
    pub async fn add_acls(&mut self, acls: &[Acl]) -> Result<(), Error> {
        let creation = |acl: &Acl| {
            AclCreation::default()
                .with_resource_type(acl.resource.code())
                .with_resource_pattern_type(acl.pattern.code())
                .with_resource_name(text(&acl.name))
                .with_principal(text(&acl.principal))
                .with_host(text(&acl.host))
                .with_operation(acl.operation.code())
                .with_permission_type(acl.permission.code())
        };
        let creations: Vec<_> = acls.iter().map(creation).collect();
        let request = |_| CreateAclsRequest::default().with_creations(creations.clone());

        let response = self.request_controller(3, request).await?;
        for result in &response.results {
            Error::check(result.error_code, result.error_message.as_deref(), || {
                "changing ACLs".to_owned()
            })?;
        }
        Ok(())
    }

    /// Deletes the ACLs that match `acls` exactly.
    ///
    /// # Errors
    /// Fails if any deletion is rejected. The others may have succeeded.
    pub async fn remove_acls(&mut self, acls: &[Acl]) -> Result<(), Error> {
        let filter = |acl: &Acl| {
            DeleteAclsFilter::default()
                .with_resource_type_filter(acl.resource.code())
                .with_pattern_type_filter(acl.pattern.code())
                .with_resource_name_filter(Some(text(&acl.name)))
                .with_principal_filter(Some(text(&acl.principal)))
                .with_host_filter(Some(text(&acl.host)))
                .with_operation(acl.operation.code())
                .with_permission_type(acl.permission.code())
        };
        let filters: Vec<_> = acls.iter().map(filter).collect();
        let request = |_| DeleteAclsRequest::default().with_filters(filters.clone());

        let response = self.request_controller(3, request).await?;
        let what = || "changing ACLs".to_owned();
        for filter in &response.filter_results {
            Error::check(filter.error_code, filter.error_message.as_deref(), what)?;
            for acl in &filter.matching_acls {
                Error::check(acl.error_code, acl.error_message.as_deref(), what)?;
            }
        }
        Ok(())
    }

    /// Lists each entity's quotas as names and per-second values.
    ///
    /// # Errors
    /// Fails if the user is not authorized.
    pub async fn quotas(&mut self) -> Result<Vec<(QuotaEntity, Vec<(String, f64)>)>, Error> {
        self.quotas_of(None).await
    }

    /// Like [`Client::quotas`], but lists only the entity that consists of `user` alone, if it is
    /// given.
    ///
    /// # Errors
    /// Fails if the user is not authorized.
    pub async fn quotas_of(
        &mut self,
        user: Option<&str>,
    ) -> Result<Vec<(QuotaEntity, Vec<(String, f64)>)>, Error> {
        let component = user.map(|user| {
            ComponentData::default()
                .with_entity_type(text("user"))
                .with_match(Some(text(user)))
        });
        let request = |_| {
            DescribeClientQuotasRequest::default()
                .with_components(Vec::from_iter(component.clone()))
                .with_strict(user.is_some())
        };
        let response = self.request_controller(1, request).await?;
        let error_message = response.error_message.as_deref();
        Error::check(response.error_code, error_message, || {
            "listing quotas".to_owned()
        })?;

        let mut quotas = Vec::new();
        for entry in response.entries.unwrap_or_default() {
            let entity = entry.entity.into_iter().map(|part| {
                let name = part.entity_name.map(|name| name.to_string());
                (part.entity_type.to_string(), name)
            });
            let values = entry
                .values
                .into_iter()
                .map(|quota| (quota.key.to_string(), quota.value));
            quotas.push((entity.collect(), values.collect()));
        }
        Ok(quotas)
    }

    /// Changes an entity's quotas. A value of `None` removes the quota.
    ///
    /// # Errors
    /// Fails if the user is not authorized or a quota is invalid. Nothing is changed in that case.
    pub async fn set_quotas(
        &mut self,
        entity: &QuotaEntity,
        quotas: &[(String, Option<f64>)],
    ) -> Result<(), Error> {
        self.alter_quotas(entity, quotas, false).await
    }

    /// Like [`Client::set_quotas`], but only validates the change if `only_validate` is set.
    ///
    /// # Errors
    /// Fails if the user is not authorized or a quota is invalid.
    pub async fn alter_quotas(
        &mut self,
        entity: &QuotaEntity,
        quotas: &[(String, Option<f64>)],
        only_validate: bool,
    ) -> Result<(), Error> {
        let part = |(kind, name): &(String, Option<String>)| {
            EntityData::default()
                .with_entity_type(text(kind))
                .with_entity_name(name.as_deref().map(text))
        };
        let operation = |(key, value): &(String, Option<f64>)| {
            OpData::default()
                .with_key(text(key))
                .with_value(value.unwrap_or(0.0))
                .with_remove(value.is_none())
        };
        let entry = EntryData::default()
            .with_entity(entity.iter().map(part).collect())
            .with_ops(quotas.iter().map(operation).collect());
        let request = |_| {
            AlterClientQuotasRequest::default()
                .with_entries(vec![entry.clone()])
                .with_validate_only(only_validate)
        };

        let response = self.request_controller(1, request).await?;
        for altered in &response.entries {
            Error::check(altered.error_code, altered.error_message.as_deref(), || {
                "changing quotas".to_owned()
            })?;
        }
        Ok(())
    }
}
