//! Handles DescribeCluster (KIP-700): returns the cluster ID, a controller, and the brokers with
//! their addresses on the client's listener. A request for the controllers' endpoints (KIP-919) is
//! rejected, as on a Kafka broker.
//!
//! A node without an active controller names none. Every user may send this request, so that is how
//! tools learn that the metadata is stale. Metadata still names a controller, because clients send
//! their admin requests there.

use tailwater_wire::Response;
use tailwater_wire::messages::describe_cluster_response::DescribeClusterBroker;
use tailwater_wire::messages::{BrokerId, DescribeClusterRequest, DescribeClusterResponse};

use super::common::{broker_id, text};
use crate::config::advertised_brokers::Node;
use crate::request::RequestContext;
use crate::shard::Shard;

/// The endpoint types that a request can ask for.
const BROKERS: i8 = 1;
const CONTROLLERS: i8 = 2;

const NO_CONTROLLER: BrokerId = BrokerId(-1);

/// Kafka error codes that only this API uses.
const MISMATCHED_ENDPOINT_TYPE: i16 = 114;
const UNSUPPORTED_ENDPOINT_TYPE: i16 = 115;

pub(crate) fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: DescribeClusterRequest,
) -> Response {
    let image = shard.broker.image();
    let live = shard.advertised_nodes(&image);
    let mut brokers: Vec<_> = live.iter().map(broker).collect();
    if request.include_fenced_brokers {
        let fenced = shard.fenced_nodes(&image);
        brokers.extend(fenced.iter().map(|node| broker(node).with_is_fenced(true)));
        brokers.sort_by_key(|broker| broker.broker_id);
    }

    // Version 0 has no endpoint type and always means brokers.
    let requested = if context.header.version == 0 {
        BROKERS
    } else {
        request.endpoint_type
    };

    let controller = if shard.broker.lacks_controller() {
        NO_CONTROLLER
    } else {
        shard.advertised_controller(&live)
    };

    let response = DescribeClusterResponse::default();
    Response::DescribeCluster(match requested {
        BROKERS => response
            .with_cluster_id(shard.advertised_cluster_id(&image))
            .with_controller_id(controller)
            .with_brokers(brokers)
            .with_cluster_authorized_operations(
                context
                    .authorizer(shard)
                    .cluster_operations(request.include_cluster_authorized_operations),
            ),
        CONTROLLERS => response
            .with_error_code(MISMATCHED_ENDPOINT_TYPE)
            .with_error_message(Some(text(
                "The request was sent to an endpoint of type BROKER, but we wanted an endpoint of \
                 type CONTROLLER",
            ))),
        other => response
            .with_error_code(UNSUPPORTED_ENDPOINT_TYPE)
            .with_error_message(Some(text(format!("Unsupported endpoint type {other}")))),
    })
}

fn broker(node: &Node) -> DescribeClusterBroker {
    DescribeClusterBroker::default()
        .with_broker_id(broker_id(node))
        .with_host(node.host.clone())
        .with_port(i32::from(node.port))
        .with_rack(node.rack.clone())
}
