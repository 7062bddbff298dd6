//! Handles DescribeQuorum (KIP-595), AddRaftVoter and RemoveRaftVoter (KIP-853), which show and
//! change the Raft quorum that replicates the cluster's metadata, and UnregisterController.
//!
//! Each handler authorizes the request and forwards it to the active controller. Changes of the
//! voters are recorded in the audit log.

use std::time::Duration;

use tailwater_broker::{BrokerError, code_of};
use tailwater_client::Address;
use tailwater_metadata::MetadataError;
use tailwater_metadata::cluster_request::{
    AddVoterRequest, DescribeQuorumRequest as Describe, QuorumDescription, QuorumMember,
    RemoveVoterRequest,
};
use tailwater_metadata::error_code::UNKNOWN_TOPIC_OR_PARTITION;
use tailwater_security::Operation;
use tailwater_shards::wall_clock_ms;
use tailwater_wire::messages::describe_quorum_response::{
    Listener, Node, PartitionData, ReplicaState, TopicData,
};
use tailwater_wire::messages::{
    AddRaftVoterRequest, AddRaftVoterResponse, DescribeQuorumRequest, DescribeQuorumResponse,
    RemoveRaftVoterRequest, RemoveRaftVoterResponse, UnregisterControllerRequest, own,
};
use tailwater_wire::{Flexible, Response, StrBytes};

use super::common::{
    CONTROLLER_WAIT_MAX, authorize_cluster, message, milliseconds, text, topic_name,
};
use crate::config::advertised_brokers::kafka_uuid;
use crate::request::RequestContext;
use crate::security::Change;
use crate::shard::Shard;

/// The name under which Kafka's tools ask for the metadata log, as partition 0.
const METADATA_TOPIC: &str = "__cluster_metadata";
/// How long DescribeQuorum waits for a controller. The wait is short, because operators use the API
/// when there is no controller.
const DESCRIBE_WAIT_MAX: Duration = Duration::from_secs(3);

/// Handles DescribeQuorum.
pub(crate) async fn describe(
    shard: &Shard,
    context: &RequestContext,
    request: DescribeQuorumRequest,
) -> Response {
    let described = try_describe(shard, context, request).await;
    let code = code_of(&described);
    let error_message = message(&described);
    Response::DescribeQuorum(
        described
            .unwrap_or_default()
            .with_error_code(code)
            .with_error_message(error_message),
    )
}

/// Asks the controller for the state of the quorum, if the request names the metadata log and
/// nothing else.
async fn try_describe(
    shard: &Shard,
    context: &RequestContext,
    request: DescribeQuorumRequest,
) -> Result<DescribeQuorumResponse, BrokerError> {
    authorize_cluster(&context.authorizer(shard), Operation::Describe)?;
    if !names_only_metadata_log(&request) {
        return Ok(unknown_partitions(request));
    }

    let quorum = shard
        .broker
        .call_controller(Describe, DESCRIBE_WAIT_MAX)
        .await?;
    Ok(reply(&quorum))
}

fn names_only_metadata_log(request: &DescribeQuorumRequest) -> bool {
    let [topic] = &request.topics[..] else {
        return false;
    };
    let [partition] = &topic.partitions[..] else {
        return false;
    };
    *topic.topic_name == *METADATA_TOPIC && partition.partition_index == 0
}

/// Builds a response that reports every requested partition as unknown.
fn unknown_partitions(request: DescribeQuorumRequest) -> DescribeQuorumResponse {
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| {
            PartitionData::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(UNKNOWN_TOPIC_OR_PARTITION)
        });
        TopicData::default()
            .with_partitions(partitions.collect())
            .with_topic_name(topic.topic_name)
    });
    DescribeQuorumResponse::default().with_topics(topics.collect())
}

/// Presents the quorum as Kafka does: as the replicas of the metadata log's only partition.
fn reply(quorum: &QuorumDescription) -> DescribeQuorumResponse {
    let members = |is_voter| {
        quorum
            .members
            .iter()
            .filter(move |member| member.is_voter == is_voter)
    };
    let replica = |member: &QuorumMember| {
        let is_caught_up = member.log_end_offset >= quorum.high_watermark;
        let last_contact_ms = if member.node_id == quorum.leader_id {
            wall_clock_ms()
        } else {
            member.last_contact_ms
        };
        ReplicaState::default()
            .with_replica_id(member.node_id.into())
            .with_replica_directory_id(member.directory)
            .with_log_end_offset(member.log_end_offset)
            .with_last_fetch_timestamp(last_contact_ms)
            .with_last_caught_up_timestamp(if is_caught_up { last_contact_ms } else { -1 })
    };
    let node = |member: &QuorumMember| {
        let listener = member.address.parse().map(|Address { host, port }| {
            Listener::default()
                .with_name(text("CLUSTER"))
                .with_host(text(host))
                .with_port(port)
        });
        Node::default()
            .with_node_id(member.node_id.into())
            .with_listeners(listener.into_iter().collect())
    };

    let partition = PartitionData::default()
        .with_leader_id(quorum.leader_id.into())
        .with_leader_epoch(quorum.leader_epoch)
        .with_high_watermark(quorum.high_watermark)
        .with_current_voters(members(true).map(replica).collect())
        .with_observers(members(false).map(replica).collect());
    let topic = TopicData::default()
        .with_topic_name(topic_name(METADATA_TOPIC))
        .with_partitions(vec![partition]);
    DescribeQuorumResponse::default()
        .with_topics(vec![topic])
        .with_nodes(members(true).map(node).collect())
}

/// Adds a voter. The request's listeners are not used, because the node's registration has its
/// address.
pub(crate) async fn add_voter(
    shard: &Shard,
    context: &RequestContext,
    request: AddRaftVoterRequest,
) -> Response {
    let node_id = request.voter_id;
    let directory = request.voter_directory_id;
    let added = async {
        check_voter_change(shard, context, request.cluster_id.as_ref())?;

        // The outer error of the call means that the controller did not respond, and the inner
        // error is the controller's rejection.
        let add = AddVoterRequest { node_id, directory };
        Ok(shard
            .broker
            .call_controller(add, milliseconds(request.timeout_ms))
            .await??)
    };
    let added = added.await;

    let change = || Change::SetVoter {
        node_id,
        is_voter: true,
    };
    context
        .authorizer(shard)
        .audit_change(code_of(&added), change);
    let response = AddRaftVoterResponse::default().with_error_code(code_of(&added));
    Response::AddRaftVoter(response.with_error_message(message(&added)))
}

/// Removes a voter. The request has no timeout of its own.
pub(crate) async fn remove_voter(
    shard: &Shard,
    context: &RequestContext,
    request: RemoveRaftVoterRequest,
) -> Response {
    let node_id = request.voter_id;
    let directory = request.voter_directory_id;
    let removed = async {
        check_voter_change(shard, context, request.cluster_id.as_ref())?;
        let remove = RemoveVoterRequest { node_id, directory };
        Ok(shard
            .broker
            .call_controller(remove, CONTROLLER_WAIT_MAX)
            .await??)
    };
    let removed = removed.await;

    let change = || Change::SetVoter {
        node_id,
        is_voter: false,
    };
    context
        .authorizer(shard)
        .audit_change(code_of(&removed), change);
    let response = RemoveRaftVoterResponse::default().with_error_code(code_of(&removed));
    Response::RemoveRaftVoter(response.with_error_message(message(&removed)))
}

/// Handles UnregisterController, which Kafka's tools send after they have removed a voter.
///
/// Every node is a broker, and has no second registration as a controller. Nothing is therefore
/// left to remove from a node that has lost its vote, and the request only confirms that.
pub(crate) async fn unregister_controller(
    shard: &Shard,
    context: &RequestContext,
    request: UnregisterControllerRequest,
) -> Response {
    let result = check_observer(shard, context, request.controller_id).await;
    Response::UnregisterController(Flexible(own::UnregisterControllerResponse {
        throttle_time_ms: 0,
        error_code: code_of(&result),
        error_message: result.err().map(|error| error.to_string().into()),
    }))
}

/// Checks that the client may alter the cluster, and that a node is in the quorum without a vote.
async fn check_observer(
    shard: &Shard,
    context: &RequestContext,
    node_id: i32,
) -> Result<(), BrokerError> {
    authorize_cluster(&context.authorizer(shard), Operation::Alter)?;
    let quorum = shard
        .broker
        .call_controller(Describe, CONTROLLER_WAIT_MAX)
        .await?;

    // A node whose disk was replaced is listed twice, with two directory IDs.
    let entries = || {
        let members = quorum.members.iter();
        members.filter(|member| member.node_id == node_id)
    };
    if entries().next().is_none() {
        return Err(MetadataError::ControllerIdNotRegistered(node_id).into());
    }
    if entries().any(|member| member.is_voter) {
        let reason = format!(
            "Node {node_id} is a voter. Remove its vote first: `tailwater cluster remove-voter \
             {node_id}`."
        );
        return Err(MetadataError::InvalidRequest(reason).into());
    }
    Ok(())
}

/// Checks that the client may change the voters, and that the request's cluster ID, if any, is this
/// cluster's.
fn check_voter_change(
    shard: &Shard,
    context: &RequestContext,
    cluster_id: Option<&StrBytes>,
) -> Result<(), BrokerError> {
    authorize_cluster(&context.authorizer(shard), Operation::Alter)?;
    let ours = kafka_uuid(shard.broker.cluster_id());
    match cluster_id {
        Some(theirs) if **theirs != *ours => Err(MetadataError::InconsistentClusterId(ours).into()),
        _ => Ok(()),
    }
}
