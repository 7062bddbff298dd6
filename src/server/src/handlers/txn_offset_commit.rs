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
use tailwater_wire::messages::{TxnOffsetCommitRequest, TxnOffsetCommitResponse};
use tailwater_wire::txn_offset_commit::{
    PartitionOffset, PartitionResult, TopicOffsets, TopicResults,
};

use super::groups::{code_of, owned, owned_option};
use super::offsets_to_commit::{OffsetsToCommit, authorized_name};
use crate::request::RequestContext;
use crate::shard::Shard;

/// The first version that may be sent STALE_MEMBER_EPOCH and GROUP_ID_NOT_FOUND (KIP-1319).
const EPOCHS_FROM: i16 = 6;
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
        let name = authorized_name(&authorizer, &image, (&topic.topic).into());
        for partition in &topic.partitions {
            offsets.add(&image, &name, |topic| offset(topic, partition));
        }
    }

    let commit = |offsets| CommitOffsets {
        group: owned(&request.group_id),
        generation_or_epoch: request.generation_or_epoch,
        member: owned(&request.member_id),
        instance: owned_option(request.group_instance_id.as_ref()),
        retention_ms: None,
        supports_member_epochs: version >= EPOCHS_FROM,
        transaction: None,
        offsets,
    };
    let transaction = ProducerTransaction {
        id: Arc::from(&*request.transactional_id),
        adds: version >= ADDS_FROM,
        can_abort: version >= CAN_ABORT_FROM,
    };

    // The broker first checks that the group's partition of `__consumer_offsets` is part of the
    // transaction, or adds that partition if `adds` is set. It then commits the offsets.
    let producer = ProducerIdAndEpoch::new(request.producer_id, request.producer_epoch);
    let codes = offsets.commit(async |offsets| {
        let commit = commit(offsets);
        let count = commit.offsets.len();
        let broker = context.charging_broker(shard);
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

fn offset(topic: TopicRef, partition: &PartitionOffset) -> OffsetToCommit {
    OffsetToCommit {
        topic,
        partition: partition.partition,
        offset: partition.offset,
        leader_epoch: partition.leader_epoch,
        metadata: owned_option(partition.metadata.as_ref()),
    }
}

/// Builds the response from one error code for each partition, in request order.
fn response(version: i16, topics: Vec<TopicOffsets>, codes: Vec<i16>) -> Response {
    let for_version = |code: i16| match code {
        COORDINATOR_LOAD_IN_PROGRESS if version < LOADING_FROM => COORDINATOR_NOT_AVAILABLE,
        code => code,
    };
    let mut codes = codes.into_iter().map(for_version);

    let topics = topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|offset| PartitionResult {
            partition: offset.partition,
            error_code: codes.next().expect("each partition has a code"),
        });
        TopicResults {
            partitions: partitions.collect(),
            topic: topic.topic,
        }
    });
    Response::TxnOffsetCommit(TxnOffsetCommitResponse {
        throttle_time_ms: 0,
        topics: topics.collect(),
    })
}
