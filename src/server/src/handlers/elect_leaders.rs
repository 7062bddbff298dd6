//! Handles ElectLeaders (KIP-183, KIP-460), which triggers preferred or unclean leader elections.
//!
//! The handler authorizes the request, forwards it to the active controller, and records each
//! partition's outcome in the audit log.

use std::collections::BTreeMap;

use tailwater_broker::{BrokerError, code_of};
use tailwater_metadata::MetadataError;
use tailwater_metadata::cluster_request::ElectLeadersRequest as Election;
use tailwater_security::Operation;
use tailwater_shards::{YieldBudget, YieldingIterator};
use tailwater_wire::Response;
use tailwater_wire::messages::elect_leaders_response::{PartitionResult, ReplicaElectionResult};
use tailwater_wire::messages::{ElectLeadersRequest, ElectLeadersResponse};

use super::common::{authorize_cluster, check_name_length, message, milliseconds, topic_name};
use crate::request::RequestContext;
use crate::security::Change;
use crate::shard::Shard;

/// Kafka's election types.
const PREFERRED: i8 = 0;
const UNCLEAN: i8 = 1;

/// The results by topic name.
type Results = BTreeMap<String, Vec<PartitionResult>>;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: ElectLeadersRequest,
) -> Response {
    let elected = elect(shard, context, &request).await;
    let response = ElectLeadersResponse::default().with_error_code(code_of(&elected));

    let topic = |name, partitions| {
        ReplicaElectionResult::default()
            .with_topic(name)
            .with_partition_result(partitions)
    };
    let results = match elected {
        Ok(results) => {
            let results = results
                .into_iter()
                .map(|(name, partitions)| topic(topic_name(&name), partitions));
            results.collect_yielding().await
        }
        // Repeat the error for every requested partition, because version 0 has no error code for
        // the whole request.
        Err(error) => {
            let failed = result(0, &Err(error));
            let requested = request
                .topic_partitions
                .into_iter()
                .flatten()
                .map(|requested| {
                    let partitions = requested
                        .partitions
                        .iter()
                        .map(|index| failed.clone().with_partition_id(*index));
                    topic(requested.topic, partitions.collect())
                });
            requested
                .collect_weighted(|topic| topic.partition_result.len())
                .await
        }
    };
    Response::ElectLeaders(response.with_replica_election_results(results))
}

/// Has the controller run the elections, and audits each outcome. An error applies to the whole
/// request.
async fn elect(
    shard: &Shard,
    context: &RequestContext,
    request: &ElectLeadersRequest,
) -> Result<Results, BrokerError> {
    let authorizer = context.authorizer(shard);
    authorize_cluster(&authorizer, Operation::Alter)?;
    let is_unclean = match request.election_type {
        PREFERRED => false,
        UNCLEAN => true,
        other => {
            return Err(
                MetadataError::InvalidRequest(format!("Unknown election type {other}")).into(),
            );
        }
    };

    // A null list means all partitions.
    let partitions = match &request.topic_partitions {
        None => None,
        Some(topics) => {
            for topic in topics {
                check_name_length(&topic.topic)?;
            }
            let all = topics.iter().flat_map(|topic| {
                topic
                    .partitions
                    .iter()
                    .map(|index| (topic.topic.to_string(), *index))
            });
            Some(all.collect_yielding().await)
        }
    };

    let election = Election {
        is_unclean,
        partitions,
    };
    let elected = shard
        .broker
        .call_controller(election, milliseconds(request.timeout_ms))
        .await;

    // If the controller did not respond, the elections may still have happened. Record in the audit
    // log that the outcome is unknown.
    if let Err(error) = &elected {
        authorizer.audit_change(error.code(), || Change::Interrupted);
    }

    let mut results = Results::new();
    let mut work = YieldBudget::default();
    for ((name, partition), outcome) in elected? {
        work.spend(1).await;
        let outcome = outcome.map_err(BrokerError::from);
        authorizer.audit_change(code_of(&outcome), || Change::ElectLeader {
            topic: name.as_str().into(),
            partition,
            is_unclean,
        });
        results
            .entry(name)
            .or_default()
            .push(result(partition, &outcome));
    }
    Ok(results)
}

fn result(partition: i32, outcome: &Result<(), BrokerError>) -> PartitionResult {
    PartitionResult::default()
        .with_partition_id(partition)
        .with_error_code(code_of(outcome))
        .with_error_message(message(outcome))
}
