//! ListConfigResources (KIP-1142). Version 0 lists only client metrics subscriptions.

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
    if !types
        .iter()
        .all(|it| KINDS.contains(&(*it).into()) || *it == ResourceKind::LINK.number())
    {
        return Response::ListConfigResources(response.with_error_code(UNSUPPORTED_VERSION));
    }
    let mut wanted = KINDS[..if context.header.version == 0 {
        1
    } else {
        KINDS.len()
    }]
        .to_vec();
    wanted.retain(|it| types.is_empty() || types.contains(&it.number()));
    // Kafka's clients do not know links, so those are listed only on request.
    wanted.extend(Some(ResourceKind::LINK).filter(|it| types.contains(&it.number())));
    let image = authorizer.image();
    let brokers = Vec::from_iter(
        shard
            .advertised_nodes(authorizer.image())
            .into_iter()
            .map(|it| it.id.to_string()),
    );
    let brokers = [ResourceKind::BROKER_LOGGER, ResourceKind::Broker]
        .into_iter()
        .flat_map(|kind| brokers.iter().map(move |id| (kind, &**id)));
    let all = image
        .configured_resources()
        .map(|(it, _)| (it.kind, &*it.name))
        .chain(brokers)
        .chain(image.topics().map(|it| (ResourceKind::Topic, &*it.name)));
    let listed = all
        .filter_yielding(|(kind, _)| wanted.contains(kind))
        .await
        .into_iter();
    let listed = listed.map(|(kind, name)| {
        ConfigResource::default()
            .with_resource_type(kind.number())
            .with_resource_name(text(name))
    });
    Response::ListConfigResources(response.with_config_resources(listed.collect_yielding().await))
}
