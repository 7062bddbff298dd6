//! Handles WriteTxnMarkers, which ends a transaction in its partitions by appending a commit or
//! abort marker.
//!
//! The request comes either from a transaction coordinator on another node (a *peer*), or from an
//! operator who aborts a hanging transaction with `kafka-transactions.sh abort`.

use std::sync::Arc;

use tailwater_broker::transaction::{MarkerTarget, PEER_WAIT_MAX};
use tailwater_broker::{BrokerError, code_of};
use tailwater_codec::TopicPartition;
use tailwater_security::Operation;
use tailwater_shards::{Instant, now};
use tailwater_wire::Response;
use tailwater_wire::markers::{WritableTxnMarker, WriteTxnMarkersRequest};
use tailwater_wire::messages::write_txn_markers_response::{
    WritableTxnMarkerPartitionResult, WritableTxnMarkerResult, WritableTxnMarkerTopicResult,
};
use tailwater_wire::messages::{ProducerId, TopicName, WriteTxnMarkersResponse};

use super::common::join_in_chunks;
use crate::request::RequestContext;
use crate::shard::Shard;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: WriteTxnMarkersRequest,
) -> Response {
    let authorizer = context.authorizer(shard);
    let is_authorized = authorizer.is_allowed_on_cluster(Operation::Alter)
        || authorizer.authorize_cluster(Operation::ClusterAction);

    let peer_deadline = now() + PEER_WAIT_MAX;
    let markers = request
        .markers
        .into_iter()
        .map(|marker| write_marker(shard, is_authorized, peer_deadline, marker));
    let response = WriteTxnMarkersResponse::default().with_markers(join_in_chunks(markers).await);
    Response::WriteTxnMarkers(response)
}

/// Writes one producer's marker to its partitions. `peer_deadline` limits the wait if another node
/// sent the request.
async fn write_marker(
    shard: &Shard,
    is_authorized: bool,
    peer_deadline: Instant,
    writable: WritableTxnMarker,
) -> WritableTxnMarkerResult {
    let WritableTxnMarker {
        marker,
        topics,
        leader_epochs,
    } = writable;
    let partitions = topics.iter().flat_map(|(name, partitions)| {
        let name: Arc<str> = Arc::from(&**name);
        partitions
            .iter()
            .map(move |index| TopicPartition::new(name.clone(), *index))
    });
    let partitions: Vec<_> = partitions.collect();

    let written = if !is_authorized {
        vec![Err(BrokerError::ClusterDenied); partitions.len()]
    } else if shard.serves_peers {
        // Another node may name each partition's leader epoch. A missing epoch is -1.
        let epochs = leader_epochs.into_iter().chain(std::iter::repeat(-1));
        let targets = partitions.into_iter().zip(epochs);
        let targets = targets.map(|(name, leader_epoch)| MarkerTarget {
            topic: name.topic,
            partition: name.partition,
            leader_epoch,
        });
        shard
            .broker
            .write_peer_txn_marker(marker, targets, peer_deadline)
            .await
    } else {
        shard.broker.write_txn_marker(marker, &partitions).await
    };

    // The outcomes are in request order, so they can be grouped by topic again.
    let mut written = written.into_iter();
    let topics = topics.into_iter().map(|(name, partitions)| {
        let results = partitions.iter().map(|partition| {
            let outcome = written.next().expect("each partition has an outcome");
            WritableTxnMarkerPartitionResult::default()
                .with_partition_index(*partition)
                .with_error_code(code_of(&outcome))
        });
        let results = results.collect();
        WritableTxnMarkerTopicResult::default()
            .with_name(TopicName::from(name))
            .with_partitions(results)
    });
    WritableTxnMarkerResult::default()
        .with_producer_id(ProducerId::from(marker.producer_id))
        .with_topics(topics.collect())
}
