//! Handles ListConfigResources (KIP-1142), which lists the resources that can have configs: topics,
//! brokers, loggers, groups and client metrics subscriptions. Version 0 lists only the
//! subscriptions.
//!
//! Tailwater adds one resource type, the *link*: a connection that mirrors topics from another
//! Kafka cluster.

use tailwater_metadata::config::ResourceKind;
use tailwater_metadata::error_code::{CLUSTER_AUTHORIZATION_FAILED, UNSUPPORTED_VERSION};
use tailwater_security::Operation;
use tailwater_shards::YieldingIterator as _;
use tailwater_wire::Response;
use tailwater_wire::messages::list_config_resources_response::ConfigResource;
use tailwater_wire::messages::{ListConfigResourcesRequest, ListConfigResourcesResponse};

use super::common::text;
use crate::request::RequestContext;
use crate::shard::Shard;

/// The resource types that Kafka defines. A request that names no type lists all of them.
const KINDS: [ResourceKind; 5] = [
    ResourceKind::CLIENT_METRICS,
    ResourceKind::GROUP,
    ResourceKind::BROKER_LOGGER,
    ResourceKind::Broker,
    ResourceKind::Topic,
];

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: ListConfigResourcesRequest,
) -> Response {
    let authorizer = context.authorizer(shard);
    let response = ListConfigResourcesResponse::default();
    if !authorizer.authorize_cluster(Operation::DescribeConfigs) {
        return Response::ListConfigResources(
            response.with_error_code(CLUSTER_AUTHORIZATION_FAILED),
        );
    }

    let types = request.resource_types;
    let is_supported = |number: &i8| {
        KINDS.contains(&ResourceKind::from(*number)) || *number == ResourceKind::LINK.number()
    };
    if !types.iter().all(is_supported) {
        return Response::ListConfigResources(response.with_error_code(UNSUPPORTED_VERSION));
    }
    let wanted = kinds_to_list(context.header.version, &types);

    // Enumerate every resource as a kind and a name. Each broker is two resources: its configs and
    // its loggers.
    let image = authorizer.image();
    let nodes = shard.advertised_nodes(image).into_iter();
    let broker_ids: Vec<String> = nodes.map(|node| node.id.to_string()).collect();
    let brokers = [ResourceKind::BROKER_LOGGER, ResourceKind::Broker]
        .into_iter()
        .flat_map(|kind| broker_ids.iter().map(move |id| (kind, &**id)));
    let configured = image
        .configured_resources()
        .map(|(resource, _)| (resource.kind, &*resource.name));
    let topics = image
        .topics()
        .map(|topic| (ResourceKind::Topic, &*topic.name));
    let all = configured.chain(brokers).chain(topics);

    let listed = all.filter_yielding(|(kind, _)| wanted.contains(kind)).await;
    let listed = listed.into_iter().map(|(kind, name)| {
        ConfigResource::default()
            .with_resource_type(kind.number())
            .with_resource_name(text(name))
    });
    Response::ListConfigResources(response.with_config_resources(listed.collect_yielding().await))
}

/// Returns the kinds of resources to list for a request that names `types`.
fn kinds_to_list(version: i16, types: &[i8]) -> Vec<ResourceKind> {
    let mut kinds = if version == 0 {
        vec![ResourceKind::CLIENT_METRICS]
    } else {
        KINDS.to_vec()
    };
    if !types.is_empty() {
        kinds.retain(|kind| types.contains(&kind.number()));
    }

    // Kafka's clients do not know links, so links are listed only on request.
    if types.contains(&ResourceKind::LINK.number()) {
        kinds.push(ResourceKind::LINK);
    }
    kinds
}
