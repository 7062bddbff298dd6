//! Handles TxnOffsetCommit, which commits offsets that take effect only when the producer's
//! transaction commits.
//!
//! The handler authorizes the transactional ID, the group and each topic. [`OffsetsToCommit`] sets
//! aside the offsets of unknown or denied partitions, and the remaining offsets go to the broker in
//! one call.

use std::sync::Arc;

use tailwater_broker::BrokerError;
use tailwater_broker::transaction::{ProducerIdAndEpoch, ProducerTransaction};
use tailwater_group::{CommitOffsets, GroupError, OffsetToCommit, TopicRef};
use tailwater_metadata::error_code::{
    COORDINATOR_LOAD_IN_PROGRESS, COORDINATOR_NOT_AVAILABLE, TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
};
use tailwater_security::Operation;
use tailwater_wire::Response;
use tailwater_wire::messages::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use tailwater_wire::messages::txn_offset_commit_response::{
    TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use tailwater_wire::messages::{TxnOffsetCommitRequest, TxnOffsetCommitResponse};

use super::groups::{code_of, owned, owned_option};
use super::offsets_to_commit::OffsetsToCommit;
use crate::request::RequestContext;
use crate::shard::Shard;

/// The first version in which this request adds the group to the transaction.
const ADDS_FROM: i16 = 5;
/// The first version that supports TRANSACTION_ABORTABLE.
const CAN_ABORT_FROM: i16 = 4;
/// The first version that may be sent COORDINATOR_LOAD_IN_PROGRESS. Older clients may fail on that
/// error (KAFKA-7296).
const LOADING_FROM: i16 = 2;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: TxnOffsetCommitRequest,
) -> Response {
    let version = context.header.version;
    let image = shard.broker.image();
    let authorizer = context.authorizer(shard);
    let denied =
        if !authorizer.authorize_transactional_id(Operation::Write, &request.transactional_id) {
            Some(TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
        } else if !authorizer.authorize_group(Operation::Read, &request.group_id) {
            Some(GroupError::Denied.code())
        } else {
            None
        };
    if let Some(code) = denied {
        let count = request
            .topics
            .iter()
            .map(|topic| topic.partitions.len())
            .sum();
        return response(version, request.topics, vec![code; count]);
    }

    let mut offsets = OffsetsToCommit::default();
    for topic in &request.topics {
        let name = if authorizer.authorize_topic(Operation::Read, &topic.name) {
            Ok(owned(&topic.name))
        } else {
            Err(GroupError::TopicDenied)
        };
        for partition in &topic.partitions {
            offsets.add(&image, &name, |topic| offset(topic, partition));
        }
    }

    let commit = |offsets| CommitOffsets {
        group: owned(&request.group_id),
        generation_or_epoch: request.generation_id,
        member: owned(&request.member_id),
        instance: owned_option(request.group_instance_id.as_ref()),
        retention_ms: None,
        supports_member_epochs: false,
        transaction: None,
        offsets,
    };
    let transaction = ProducerTransaction {
        id: Arc::from(&**request.transactional_id),
        adds: version >= ADDS_FROM,
        can_abort: version >= CAN_ABORT_FROM,
    };

    // The broker first checks that the group's partition of `__consumer_offsets` is part of the
    // transaction, or adds that partition if `adds` is set. It then commits the offsets.
    let producer = ProducerIdAndEpoch::new(request.producer_id.0, request.producer_epoch);
    let codes = offsets.commit(async |offsets| {
        let commit = commit(offsets);
        let count = commit.offsets.len();
        let broker = &shard.broker;
        let committed = broker.commit_offsets_in_transaction(&transaction, producer, commit);
        match committed.await {
            Ok(results) => results.iter().map(code_of).collect(),
            // The transaction coordinator cannot verify the transaction now; the client retries.
            Err(BrokerError::NotVerified(_)) => vec![COORDINATOR_NOT_AVAILABLE; count],
            Err(error) => vec![error.code(); count],
        }
    });
    response(version, request.topics, codes.await)
}

fn offset(topic: TopicRef, partition: &TxnOffsetCommitRequestPartition) -> OffsetToCommit {
    OffsetToCommit {
        topic,
        partition: partition.partition_index,
        offset: partition.committed_offset,
        leader_epoch: partition.committed_leader_epoch,
        metadata: owned_option(partition.committed_metadata.as_ref()),
    }
}

/// Builds the response from one error code for each partition, in request order.
fn response(version: i16, topics: Vec<TxnOffsetCommitRequestTopic>, codes: Vec<i16>) -> Response {
    let for_version = |code: i16| match code {
        COORDINATOR_LOAD_IN_PROGRESS if version < LOADING_FROM => COORDINATOR_NOT_AVAILABLE,
        code => code,
    };
    let mut codes = codes.into_iter().map(for_version);

    let topics = topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| {
            TxnOffsetCommitResponsePartition::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(codes.next().expect("each partition has a code"))
        });
        let partitions = partitions.collect();
        TxnOffsetCommitResponseTopic::default()
            .with_name(topic.name)
            .with_partitions(partitions)
    });
    Response::TxnOffsetCommit(TxnOffsetCommitResponse::default().with_topics(topics.collect()))
}
