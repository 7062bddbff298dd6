//! Downgrades a response by clearing the fields that the request's version lacks.
//!
//! The `kafka-protocol` crate fails to encode a response if certain fields are set in a version
//! that lacks them. Handlers fill in every field regardless of version, and those fields are reset
//! here, in one place. `kafka-protocol` omits all other newer fields itself.

use kafka_protocol::messages::{DescribeClusterResponse, MetadataResponse};
use kafka_protocol::protocol::StrBytes;

use crate::Response;

/// The value of an authorized-operations bit field that the client did not request.
const OPERATIONS_UNKNOWN: i32 = i32::MIN;

/// Returns the response with the fields that `version` lacks reset to their defaults.
pub(crate) fn downgrade(version: i16, mut response: Response) -> Response {
    match &mut response {
        Response::ListOffsets(response) if version < 4 => {
            for partition in response
                .topics
                .iter_mut()
                .flat_map(|topic| &mut topic.partitions)
            {
                partition.leader_epoch = -1;
            }
        }
        Response::Metadata(response) => metadata(version, response),
        Response::DescribeCluster(response) => describe_cluster(version, response),
        Response::InitProducerId(response) if version < 6 => {
            response.ongoing_txn_producer_id = (-1).into();
            response.ongoing_txn_producer_epoch = -1;
        }
        Response::EndTxn(response) if version < 5 => {
            response.producer_id = (-1).into();
            response.producer_epoch = -1;
        }
        Response::ElectLeaders(response) if version < 1 => response.error_code = 0,
        Response::DescribeQuorum(response) if version < 2 => {
            response.nodes.clear();
            let partitions = response
                .topics
                .iter_mut()
                .flat_map(|topic| &mut topic.partitions);
            for partition in partitions {
                for replica in partition
                    .current_voters
                    .iter_mut()
                    .chain(&mut partition.observers)
                {
                    replica.replica_directory_id = Default::default();
                }
            }
        }
        _ => downgrade_groups(version, &mut response),
    }
    response
}

/// Does the work of [`downgrade`] for the consumer group APIs.
fn downgrade_groups(version: i16, response: &mut Response) {
    match response {
        Response::JoinGroup(response) => {
            if version < 9 {
                response.skip_assignment = false;
            }
            // The protocol name is not nullable before version 7.
            if version < 7 && response.protocol_name.is_none() {
                response.protocol_name = Some(StrBytes::new());
            }
        }
        Response::LeaveGroup(response) if version < 3 => {
            // These versions have a single member, whose error becomes the top-level error.
            for member in response.members.drain(..) {
                if response.error_code == 0 {
                    response.error_code = member.error_code;
                }
            }
        }
        Response::DescribeGroups(response) if version < 6 => {
            for group in &mut response.groups {
                group.error_message = None;
                if version < 3 {
                    group.authorized_operations = OPERATIONS_UNKNOWN;
                }
            }
        }
        Response::ConsumerGroupDescribe(response) if version < 1 => {
            let members = response
                .groups
                .iter_mut()
                .flat_map(|group| &mut group.members);
            for member in members {
                member.member_type = -1;
            }
        }
        _ => {}
    }
}

fn metadata(version: i16, response: &mut MetadataResponse) {
    // Only versions 8 to 10 have the cluster's authorized operations.
    if !(8..=10).contains(&version) {
        response.cluster_authorized_operations = OPERATIONS_UNKNOWN;
    }
    if version < 8 {
        for topic in &mut response.topics {
            topic.topic_authorized_operations = OPERATIONS_UNKNOWN;
        }
    }
}

fn describe_cluster(version: i16, response: &mut DescribeClusterResponse) {
    if version < 1 {
        // Endpoint type 1 means brokers, and is the field's default.
        response.endpoint_type = 1;
    }
    if version < 2 {
        for broker in &mut response.brokers {
            broker.is_fenced = false;
        }
    }
}
