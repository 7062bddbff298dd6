//! Fills a broker with state that makes responses large, before the resource limit tests send their
//! requests.
//!
//! [`populate`] creates a topic, a group and a transaction that are all named [`BIG`]. A request
//! that repeats this name asks for the same large state many times.

use std::time::Duration;

use bytes::Bytes;
use kafka_protocol::messages::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::offset_commit_request::{
    OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use kafka_protocol::messages::sync_group_request::SyncGroupRequestAssignment;
use kafka_protocol::messages::{
    AddPartitionsToTxnRequest, ConsumerGroupHeartbeatRequest, CreateAclsRequest,
    FindCoordinatorRequest, InitProducerIdRequest, JoinGroupRequest, OffsetCommitRequest,
    SyncGroupRequest,
};
use kafka_protocol::protocol::StrBytes;
use tailwater_record::{BatchBuilder, NewRecord};
use tailwater_shards::sleep;
use tailwater_wire::ApiKey;
use uuid::Uuid;

use crate::client::Client;
use crate::requests::*;

pub(super) const BIG: &str = "big";
const PARTITIONS: i32 = 200;

fn text(text: impl Into<String>) -> StrBytes {
    StrBytes::from_string(text.into())
}

/// Creates the state for testing `api`, and returns the id of the topic.
pub(super) async fn populate(client: &Client, api: ApiKey) -> Uuid {
    let policy = ["delete"; 100].join(",");
    let topic = create(BIG, PARTITIONS, &[("cleanup.policy", &policy)]);
    let created = client.call(CREATE_TOPICS, &topic).await;
    assert_eq!(created.topics[0].error_code, 0, "{created:?}");

    // Finding a group's coordinator (0) and a transaction's coordinator (1) creates their internal
    // topics.
    for key_type in [0, 1] {
        let find = FindCoordinatorRequest::default().with_key(text(BIG));
        client.call(3, &find.with_key_type(key_type)).await;
    }
    sleep(Duration::from_secs(1)).await;
    commit_offsets(client).await;
    add_producers(client).await;
    open_transaction(client).await;
    match api {
        // A group uses either the classic or the consumer protocol, and while it has members it
        // rejects commits from non-members.
        ApiKey::ConsumerGroupDescribe | ApiKey::ConsumerGroupHeartbeat => {
            join_consumer_group(client).await
        }
        ApiKey::OffsetCommit | ApiKey::OffsetDelete | ApiKey::TxnOffsetCommit => {}
        _ => join_classic_group(client).await,
    }
    create_acls(client).await;
    created.topics[0].topic_id
}

/// Commits 4 kB of metadata for each partition.
async fn commit_offsets(client: &Client) {
    let partitions = (0..PARTITIONS).map(|index| {
        OffsetCommitRequestPartition::default()
            .with_partition_index(index)
            .with_committed_metadata(Some(text("m".repeat(4000))))
    });
    let topic = OffsetCommitRequestTopic::default()
        .with_name(name(BIG))
        .with_partitions(partitions.collect());
    let commit = OffsetCommitRequest::default()
        .with_group_id(text(BIG).into())
        .with_generation_id_or_member_epoch(-1)
        .with_topics(vec![topic]);
    let committed = client.call(8, &commit).await;
    assert_eq!(committed.topics[0].partitions[0].error_code, 0);
}

/// Writes to partition 0 with 500 idempotent producers.
async fn add_producers(client: &Client) {
    let batch = |producer_id| {
        let mut batch = BatchBuilder::new();
        batch.push(NewRecord::default());
        (0, batch.producer(producer_id, 0, 0).build())
    };
    let request = produce_many(BIG, -1, (0..500).map(batch).collect());
    let produced = client.call(PRODUCE, &request).await;
    let results = &produced.responses[0].partition_responses;
    assert!(results.iter().all(|result| result.error_code == 0));
}

async fn open_transaction(client: &Client) {
    let init = InitProducerIdRequest::default()
        .with_transactional_id(Some(text(BIG).into()))
        .with_transaction_timeout_ms(900_000);
    let producer = client.call(2, &init).await;
    let topic = AddPartitionsToTxnTopic::default()
        .with_name(name(BIG))
        .with_partitions((0..PARTITIONS).collect());
    let add = AddPartitionsToTxnRequest::default()
        .with_v3_and_below_transactional_id(text(BIG).into())
        .with_v3_and_below_producer_id(producer.producer_id)
        .with_v3_and_below_producer_epoch(producer.producer_epoch)
        .with_v3_and_below_topics(vec![topic]);
    let added = client.call(3, &add).await;
    let results = &added.results_by_topic_v3_and_below[0].results_by_partition;
    assert_eq!(results[0].partition_error_code, 0);
}

/// Joins with 500 kB of member metadata.
async fn join_classic_group(client: &Client) {
    let protocol = JoinGroupRequestProtocol::default()
        .with_name(text("range"))
        .with_metadata(Bytes::from(vec![0; 500_000]));
    let join = JoinGroupRequest::default()
        .with_group_id(text(BIG).into())
        .with_session_timeout_ms(1_800_000)
        .with_rebalance_timeout_ms(60_000)
        .with_protocol_type(text("consumer"))
        .with_protocols(vec![protocol]);
    let joined = client.call(3, &join).await;
    let assignment = SyncGroupRequestAssignment::default().with_member_id(joined.member_id.clone());
    let sync = SyncGroupRequest::default()
        .with_group_id(text(BIG).into())
        .with_generation_id(joined.generation_id)
        .with_member_id(joined.member_id)
        .with_assignments(vec![assignment]);
    assert_eq!(client.call(3, &sync).await.error_code, 0);
}

/// Subscribes to 500 topics with long names.
async fn join_consumer_group(client: &Client) {
    let others = (0..500).map(|index| name(&format!("{index:0200}")));
    let heartbeat = ConsumerGroupHeartbeatRequest::default()
        .with_group_id(text(BIG).into())
        .with_member_id(text("member"))
        .with_rebalance_timeout_ms(60_000)
        .with_subscribed_topic_names(Some(others.chain([name(BIG)]).collect()))
        .with_topic_partitions(Some(Vec::new()));
    assert_eq!(client.call(1, &heartbeat).await.error_code, 0);
}

/// Creates 500 ACLs on topics that no request names.
async fn create_acls(client: &Client) {
    let acl = |index| {
        AclCreation::default()
            .with_resource_type(2)
            .with_resource_name(text(format!("other-{index:0200}")))
            .with_resource_pattern_type(3)
            .with_principal(text("User:other"))
            .with_host(text("*"))
            .with_operation(3)
            .with_permission_type(3)
    };
    let request = CreateAclsRequest::default().with_creations((0..500).map(acl).collect());
    assert_eq!(client.call(3, &request).await.results[0].error_code, 0);
}
