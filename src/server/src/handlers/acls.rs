//! Handles DescribeAcls, CreateAcls and DeleteAcls (KIP-140, KIP-290).
//!
//! Each handler first checks the client's permission on the cluster, and then parses the protocol's
//! numeric codes into ACLs or filters. DescribeAcls reads this broker's copy of the metadata. The
//! other two APIs pass their valid entries to the broker in one call, and report invalid entries
//! one by one. Long lists are processed with periodic yields, so that other connections keep
//! running.

use std::collections::BTreeMap;
use std::sync::Arc;

use tailwater_metadata::MetadataImage;
use tailwater_metadata::error_code::{
    CLUSTER_AUTHORIZATION_FAILED, INVALID_REQUEST, NONE, SECURITY_DISABLED,
};
use tailwater_security::{
    Acl, AclError, AclFilter, Filter, MqttRuleError, NamePattern, Numbered, Operation,
    PatternFilter, Permission, ResourceType,
};
use tailwater_shards::{YieldBudget, YieldingIterator};
use tailwater_wire::Response;
use tailwater_wire::access_changes::with_roles;
use tailwater_wire::messages::create_acls_request::AclCreation;
use tailwater_wire::messages::create_acls_response::AclCreationResult;
use tailwater_wire::messages::delete_acls_request::DeleteAclsFilter;
use tailwater_wire::messages::delete_acls_response::{
    DeleteAclsFilterResult, DeleteAclsMatchingAcl,
};
use tailwater_wire::messages::describe_acls_response::{AclDescription, DescribeAclsResource};
use tailwater_wire::messages::{
    CreateAclsRequest, CreateAclsResponse, DeleteAclsRequest, DeleteAclsResponse,
    DescribeAclsRequest, DescribeAclsResponse,
};

use super::common::{CLUSTER_DENIED, text};
use super::groups::owned_option;
use crate::request::RequestContext;
use crate::shard::Shard;

/// An error code and its message.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Rejection {
    code: i16,
    message: &'static str,
}

const DENIED: Rejection = Rejection {
    code: CLUSTER_AUTHORIZATION_FAILED,
    message: CLUSTER_DENIED,
};
const DISABLED: Rejection = Rejection {
    code: SECURITY_DISABLED,
    message: "No Authorizer is configured.",
};
const UNKNOWN_FILTER: Rejection = Rejection {
    code: INVALID_REQUEST,
    message: "Unknown patternFilter or entryFilter.",
};

/// The code of `ANY` in each of the protocol's ACL enums. It is valid only in filters.
const ANY_CODE: i8 = 1;
/// The code of the pattern type `MATCH`, which is valid only in filters.
const MATCH_CODE: i8 = 2;

/// Returns the error if no authorizer is configured, or the client lacks permission for `operation`
/// on the cluster.
fn rejection(shard: &Shard, context: &RequestContext, operation: Operation) -> Option<Rejection> {
    let authorizer = context.authorizer(shard);
    if !authorizer.has_rules() {
        return Some(DISABLED);
    }
    if !authorizer.authorize_cluster(operation) {
        return Some(DENIED);
    }
    None
}

/// Handles DescribeAcls: returns the ACLs that match the filter, grouped by resource.
pub(crate) async fn describe(
    shard: &Shard,
    context: &RequestContext,
    request: DescribeAclsRequest,
) -> Response {
    let rejected = |Rejection { code, message }| {
        let response = DescribeAclsResponse::default().with_error_code(code);
        Response::DescribeAcls(response.with_error_message(Some(text(message))))
    };
    if let Some(mut rejection) = rejection(shard, context, Operation::Describe) {
        // Kafka words this error differently for DescribeAcls.
        if rejection == DISABLED {
            rejection.message = "No Authorizer is configured on the broker";
        }
        return rejected(rejection);
    }

    // The request has the same fields as a filter of DeleteAcls, so both share one parser.
    let filter = DeleteAclsFilter::default()
        .with_resource_type_filter(request.resource_type_filter)
        .with_pattern_type_filter(request.pattern_type_filter)
        .with_resource_name_filter(request.resource_name_filter)
        .with_principal_filter(request.principal_filter)
        .with_host_filter(request.host_filter)
        .with_operation(request.operation)
        .with_permission_type(request.permission_type);
    let Some(filter) = read_filter(&filter) else {
        return rejected(UNKNOWN_FILTER);
    };

    let mut resources: BTreeMap<_, Vec<AclDescription>> = BTreeMap::new();
    let mut has_mqtt_role = false;
    let image = shard.broker.image();
    let mut work = YieldBudget::default();
    for acl in image.security().acls.iter() {
        work.spend(1).await;
        if !filter.matches(&acl) {
            continue;
        }
        has_mqtt_role |= acl.mqtt_filter().is_some() && acl.principal.starts_with("Role:");
        let described = AclDescription::default()
            .with_principal(text(&*acl.principal))
            .with_host(text(&*acl.host))
            .with_operation(acl.operation.code())
            .with_permission_type(acl.permission.code());
        let resource_key = (acl.resource, acl.pattern, acl.name);
        resources.entry(resource_key).or_default().push(described);
    }

    let resources = resources
        .into_iter()
        .map(|((resource, pattern, name), acls)| {
            DescribeAclsResource::default()
                .with_resource_type(resource.code())
                .with_pattern_type(pattern.code())
                .with_resource_name(text(&*name))
                .with_acls(acls)
        });
    let mut response =
        DescribeAclsResponse::default().with_resources(resources.collect_yielding().await);

    // The MQTT gateway applies its rules itself, so it needs the members of their roles.
    if has_mqtt_role && let Some(rules) = &image.settings().access {
        response = with_roles(response, &rules.roles);
    }
    Response::DescribeAcls(response)
}

/// Parses an ACL filter. Returns `None` for values that Kafka does not define.
fn read_filter(filter: &DeleteAclsFilter) -> Option<AclFilter> {
    Some(AclFilter {
        resource: Filter::from_code(filter.resource_type_filter)?,
        pattern: PatternFilter::from_code(filter.pattern_type_filter)?,
        name: owned_option(filter.resource_name_filter.as_ref()),
        principal: owned_option(filter.principal_filter.as_ref()),
        host: owned_option(filter.host_filter.as_ref()),
        operation: Filter::from_code(filter.operation)?,
        permission: Filter::from_code(filter.permission_type)?,
    })
}

/// Handles CreateAcls: creates the valid ACLs and rejects each invalid ACL separately.
pub(crate) async fn create(
    shard: &Shard,
    context: &RequestContext,
    request: CreateAclsRequest,
) -> Response {
    let response =
        |results| Response::CreateAcls(CreateAclsResponse::default().with_results(results));
    let result = |code, error_message: String| {
        let message = (code != NONE).then(|| text(error_message));
        AclCreationResult::default()
            .with_error_code(code)
            .with_error_message(message)
    };
    if let Some(Rejection { code, message }) = rejection(shard, context, Operation::Alter) {
        return response(vec![
            result(code, message.to_owned());
            request.creations.len()
        ]);
    }

    // The valid ACLs are created in one call, so they share its outcome.
    let image = shard.broker.image();
    let parsed: Vec<Result<Acl, InvalidAcl>> = request
        .creations
        .iter()
        .map(|creation| check_protects(&image, read_acl(creation)?))
        .collect_yielding()
        .await;
    let valid = parsed.iter().filter_map(|acl| acl.as_ref().ok()).cloned();
    let outcome = match shard.broker.create_acls(valid.collect()).await {
        Ok(()) => result(NONE, String::new()),
        Err(error) => result(error.code(), error.to_string()),
    };

    let results = parsed.into_iter().map(|acl| match acl {
        Ok(_) => outcome.clone(),
        Err(error) => result(INVALID_REQUEST, error.to_string()),
    });
    response(results.collect_yielding().await)
}

/// Rejects a new ACL that should restrict access, but can match nothing. Kafka would store it.
///
/// An ALLOW that matches nothing exposes nothing, so it is stored, and scripts that were written for
/// Kafka keep working. The exception is `allow.everyone.if.no.acl.found`, under which an ALLOW is
/// what closes a resource to all other users.
fn check_protects(image: &MetadataImage, acl: Acl) -> Result<Acl, InvalidAcl> {
    let rules = image.settings().access.as_deref();
    let restricts = acl.permission == Permission::Deny
        || rules.is_some_and(|rules| rules.allow_if_no_acl_found);
    if restricts && !image.security().acls.contains(&acl) {
        acl.check_matchable()?;
    }
    Ok(acl)
}

/// Why an ACL cannot be created, with Kafka's message if it has one. A number is the code in the request.
#[derive(Debug, thiserror::Error)]
enum InvalidAcl {
    #[error("The only valid name for the CLUSTER resource is kafka-cluster")]
    ClusterName,
    #[error("Invalid empty resource name")]
    EmptyName,
    #[error("Invalid resourceType {}", invalid_name(*.0))]
    ResourceType(i8),
    #[error("Invalid patternType {}", invalid_pattern_name(*.0))]
    PatternType(i8),
    #[error("Invalid operation {}", invalid_name(*.0))]
    Operation(i8),
    #[error("Invalid permissionType {}", invalid_name(*.0))]
    Permission(i8),
    #[error(
        "Could not parse principal from `{0}` (no colon is present separating the principal type \
         from the principal name)"
    )]
    Principal(String),
    #[error(transparent)]
    MqttRule(#[from] MqttRuleError),
    #[error("The ACL would match nothing: {0}")]
    Unmatchable(#[from] AclError),
}

/// Returns Kafka's name for a code that is not valid in an ACL.
fn invalid_name(code: i8) -> &'static str {
    if code == ANY_CODE { "ANY" } else { "UNKNOWN" }
}

/// Returns Kafka's name for a pattern type that is not valid in an ACL.
fn invalid_pattern_name(code: i8) -> &'static str {
    if code == MATCH_CODE {
        "MATCH"
    } else {
        invalid_name(code)
    }
}

/// Validates an ACL with Kafka's checks, in the same order.
fn read_acl(creation: &AclCreation) -> Result<Acl, InvalidAcl> {
    let resource = ResourceType::from_code(creation.resource_type);
    if resource == Some(ResourceType::Cluster) && *creation.resource_name != *"kafka-cluster" {
        return Err(InvalidAcl::ClusterName);
    }
    if creation.resource_name.is_empty() {
        return Err(InvalidAcl::EmptyName);
    }

    let resource = resource.ok_or(InvalidAcl::ResourceType(creation.resource_type))?;
    let pattern = NamePattern::from_code(creation.resource_pattern_type)
        .ok_or(InvalidAcl::PatternType(creation.resource_pattern_type))?;
    let operation = Operation::from_code(creation.operation)
        .ok_or(InvalidAcl::Operation(creation.operation))?;
    let permission = Permission::from_code(creation.permission_type)
        .ok_or(InvalidAcl::Permission(creation.permission_type))?;

    if !creation.principal.contains(':') {
        return Err(InvalidAcl::Principal(creation.principal.to_string()));
    }

    let acl = Acl {
        resource,
        pattern,
        operation,
        permission,
        name: Arc::from(&*creation.resource_name),
        principal: Arc::from(&*creation.principal),
        host: Arc::from(&*creation.host),
    };
    acl.check_mqtt_rule()?;
    Ok(acl)
}

/// Handles DeleteAcls: deletes the ACLs that match each valid filter, and returns them by filter.
pub(crate) async fn delete(
    shard: &Shard,
    context: &RequestContext,
    request: DeleteAclsRequest,
) -> Response {
    let response =
        |results| Response::DeleteAcls(DeleteAclsResponse::default().with_filter_results(results));
    let rejected = |code, error_message: &str| {
        DeleteAclsFilterResult::default()
            .with_error_code(code)
            .with_error_message(Some(text(error_message)))
    };
    if let Some(Rejection { code, message }) = rejection(shard, context, Operation::Alter) {
        return response(vec![rejected(code, message); request.filters.len()]);
    }

    let parsed: Vec<Option<AclFilter>> = request
        .filters
        .iter()
        .map(read_filter)
        .collect_yielding()
        .await;
    let filters = parsed.iter().flatten().cloned().collect();
    let mut deleted = match shard.broker.delete_acls(filters).await {
        Ok(deleted) => deleted.into_iter(),
        Err(error) => {
            let rejected = rejected(error.code(), &error.to_string());
            return response(vec![rejected; request.filters.len()]);
        }
    };

    // `deleted` has one entry for each valid filter, in request order.
    let results = parsed.into_iter().map(|filter| match filter {
        None => rejected(UNKNOWN_FILTER.code, UNKNOWN_FILTER.message),
        Some(_) => {
            let removed = deleted.next().unwrap_or_default().into_iter();
            DeleteAclsFilterResult::default().with_matching_acls(removed.map(matching).collect())
        }
    });
    response(
        results
            .collect_weighted(|result| result.matching_acls.len())
            .await,
    )
}

/// Converts a deleted ACL to its entry in the response.
fn matching(acl: Acl) -> DeleteAclsMatchingAcl {
    DeleteAclsMatchingAcl::default()
        .with_resource_type(acl.resource.code())
        .with_pattern_type(acl.pattern.code())
        .with_resource_name(text(&*acl.name))
        .with_principal(text(&*acl.principal))
        .with_host(text(&*acl.host))
        .with_operation(acl.operation.code())
        .with_permission_type(acl.permission.code())
}
