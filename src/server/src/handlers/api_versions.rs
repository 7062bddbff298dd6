//! Handles ApiVersions, with which a client learns the supported API versions and features (KIP-35,
//! KIP-584).
//!
//! The response depends on the listener: other nodes of the cluster see only the few APIs that they
//! use. The handler also records the client's software name for telemetry, and reads the
//! private tagged fields with which a service names the address of its own client, or asks whose
//! credentials and ACLs have changed.
//!
//! An address can pass to another broker, or to another cluster, while a client still has it in its
//! metadata. A client may therefore name the broker that it expects, and is told to start again
//! from its bootstrap servers if it has reached another one (KIP-1242).

use tailwater_metadata::error_code::{INVALID_REQUEST, REBOOTSTRAP_REQUIRED};
use tailwater_metadata::{
    KAFKA_METADATA_VERSION, METADATA_FORMAT_FEATURE, MetadataImage, SHARE_FEATURE, STREAMS_FEATURE,
    supported_features,
};
use tailwater_wire::forwarding::AclHosts;
use tailwater_wire::messages::api_versions_response::{FinalizedFeatureKey, SupportedFeatureKey};
use tailwater_wire::messages::{ApiVersionsRequest, ApiVersionsResponse};
use tailwater_wire::{ApiKey, Encoded, RequestHeader, Response, StrBytes, api_versions};

use super::telemetry::subscriptions;
use crate::request::RequestContext;
use crate::request::api_table::PEER_APIS;
use crate::security::access_changes::{changes_after, identity};
use crate::shard::Shard;

/// The first version whose response includes features.
const FEATURES_FROM: i16 = 3;
/// The first version that allows supported features with a minimum level of 0.
const FEATURES_OF_ZERO_FROM: i16 = 4;

/// The first version with the client's software name and version.
const CLIENT_SOFTWARE_FROM: i16 = 3;

/// The bytes of the client's software name, and of its version, that the session keeps.
const SOFTWARE_NAME_BYTES_MAX: usize = 64;

/// Handles ApiVersions: records the client's software, and returns the APIs and features that this
/// listener offers.
pub(crate) fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: ApiVersionsRequest,
) -> Response {
    let names = [
        &request.client_software_name,
        &request.client_software_version,
    ];
    let has_invalid_name = context.header.version >= CLIENT_SOFTWARE_FROM
        && names.into_iter().any(|name| !is_software_name(name));
    let truncated =
        names.map(|name| name[..name.floor_char_boundary(SOFTWARE_NAME_BYTES_MAX)].to_owned());
    context.session.telemetry.software.replace(truncated);

    // A client names either both the cluster and the node that it expects, or neither.
    if has_invalid_name || request.cluster_id.is_some() != request.node_id.is_some() {
        return rejection(INVALID_REQUEST);
    }

    // The request came from another node, on the port for traffic between nodes.
    if shard.serves_peers {
        return Response::ApiVersions(api_versions::response_with(PEER_APIS));
    }

    let image = shard.broker.image();
    if !is_expected_broker(shard, &image, &request) {
        return rejection(REBOOTSTRAP_REQUIRED);
    }
    let mut response = features(context.header.version, &image);

    // Hide the telemetry APIs while there are no subscriptions. A client that sees the APIs calls
    // them, and librdkafka prints a message.
    if subscriptions(&image).next().is_none() {
        response.api_keys.retain(|api| {
            !matches!(
                ApiKey::from_key(api.api_key),
                Some(ApiKey::GetTelemetrySubscriptions | ApiKey::PushTelemetry)
            )
        });
    }

    // A service that makes requests for its own clients may name such a client's address. From now
    // on, the ACLs must allow a request from both that address and the connection's address. The
    // response lists the hosts that the principal's ACLs name.
    // Only an authenticated client may learn those hosts, or anything below. Metadata stands for
    // any API that needs authentication.
    let session = &context.session;
    let is_authenticated = || session.sasl.admit(ApiKey::Metadata).is_ok();
    if let Some(client) = request.forwarded_for {
        let hosts = context.authorizer(shard).forward_for(client);
        let hosts = if is_authenticated() {
            hosts
        } else {
            AclHosts::Any
        };
        response = hosts.add_to(response);
    }
    if (request.wants_identity || request.forwarded_for.is_some()) && is_authenticated() {
        let authenticated_at = session.sasl.started_at_version.get();
        let identity = identity(&image, &session.access.principal(), authenticated_at);
        response = identity.add_to(response);
    }

    // A service asks for the changes each second, and does not need the APIs again.
    if let Some(after) = request.access_changes_after
        && is_authenticated()
    {
        response = changes_after(&image, after).add_to(ApiVersionsResponse::default());
    }
    Response::ApiVersions(response)
}

fn rejection(error_code: i16) -> Response {
    Response::ApiVersions(ApiVersionsResponse::default().with_error_code(error_code))
}

/// Returns whether this is the broker that the client expects, if the client names one. With
/// `--shard-direct` the process has one broker ID for each shard, and every shard serves them all.
fn is_expected_broker(shard: &Shard, image: &MetadataImage, request: &ApiVersionsRequest) -> bool {
    let (Some(cluster_id), Some(node_id)) = (&request.cluster_id, request.node_id) else {
        return true;
    };
    let is_own_id = shard.identity.nodes().iter().any(|node| node.id == node_id);
    is_own_id && *cluster_id == shard.advertised_cluster_id(image)
}

/// The features that clients check, with their levels: the consumer, share and streams protocols,
/// and transactions in which produce requests add their own partitions (KIP-890). Each level is the
/// maximum that is supported. On a standalone broker, it is also the finalized level.
const FEATURES: [(&str, i16); 4] = [
    ("group.version", 1),
    (SHARE_FEATURE, 2),
    (STREAMS_FEATURE, 1),
    ("transaction.version", 2),
];

/// Builds the response: the supported APIs and, if `version` allows, the features.
fn features(version: i16, image: &MetadataImage) -> ApiVersionsResponse {
    let response = api_versions::response();
    if version < FEATURES_FROM {
        return response;
    }

    // Add the finalized features. A cluster has them in its metadata, and a standalone broker
    // enables all features.
    let finalized = |name: StrBytes, level: i16| {
        FinalizedFeatureKey::default()
            .with_name(name)
            .with_max_version_level(level)
            .with_min_version_level(level)
    };
    let (epoch, mut levels) = match image.cluster() {
        Some(cluster) => {
            let enabled = cluster.features().iter().filter(|(_, level)| **level > 0);
            let enabled = enabled.map(|(name, level)| finalized(name.clone().into(), *level));
            (image.version().cast_signed(), enabled.collect())
        }
        None => {
            let all =
                FEATURES.map(|(name, level)| finalized(StrBytes::from_static_str(name), level));
            (0, all.to_vec())
        }
    };

    // Always list Kafka's `metadata.version` too, at a fixed level.
    let (kafka_name, kafka_level) = KAFKA_METADATA_VERSION;
    let kafka_name = StrBytes::from_static_str(kafka_name);
    levels.push(finalized(kafka_name.clone(), kafka_level));
    let response = response
        .with_finalized_features_epoch(epoch)
        .with_finalized_features(levels);
    if version < FEATURES_OF_ZERO_FROM {
        return response;
    }

    // Add the supported features. Most have a minimum level of 0, which older versions do not
    // allow.
    let supported = FEATURES.map(|(name, level)| {
        SupportedFeatureKey::default()
            .with_name(StrBytes::from_static_str(name))
            .with_max_version(level)
    });
    let mut supported = supported.to_vec();
    let kafka = SupportedFeatureKey::default().with_name(kafka_name);
    supported.push(
        kafka
            .with_min_version(kafka_level)
            .with_max_version(kafka_level),
    );

    // A cluster node also lists the versions of Tailwater's own metadata format that it supports.
    if image.cluster().is_some() {
        let (min, max) = supported_features(image.settings())[METADATA_FORMAT_FEATURE];
        let name = StrBytes::from_static_str(METADATA_FORMAT_FEATURE);
        let format = SupportedFeatureKey::default().with_name(name);
        supported.push(format.with_min_version(min).with_max_version(max));
    }
    response.with_supported_features(supported)
}

/// Returns the response to an unsupported version of ApiVersions.
pub(crate) fn unsupported(header: &RequestHeader) -> Option<Encoded> {
    Some(api_versions::unsupported_response(header))
}

/// Returns whether `name` is a valid client software name or version (KIP-511): letters, digits,
/// dots and hyphens, beginning and ending with a letter or a digit.
fn is_software_name(name: &str) -> bool {
    let is_alphanumeric = |c: Option<char>| c.is_some_and(|c| c.is_ascii_alphanumeric());
    is_alphanumeric(name.chars().next())
        && is_alphanumeric(name.chars().next_back())
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || c == '.' || c == '-')
}

#[cfg(test)]
mod tests {
    use super::is_software_name;

    #[test]
    fn a_software_name_follows_kip_511() {
        for good in ["a", "apache-kafka-java", "4.3.0", "librdkafka", "0"] {
            assert!(is_software_name(good), "{good}");
        }
        for bad in ["", "-a", "a-", ".", "a b", "a/b", "ä"] {
            assert!(!is_software_name(bad), "{bad}");
        }
    }
}
