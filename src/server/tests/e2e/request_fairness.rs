//! Tests that slow requests do not delay the small requests of other connections.
//!
//! Many connections queue for the broker's few slots for regular expressions. Two large requests
//! then take, or wait for, all *working memory* (the budget for large requests in decoded form).
//! Small requests must still finish while that queue is being served.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::{join, join_all};
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{ListGroupsRequest, ListTransactionsRequest, MetadataRequest};
use kafka_protocol::protocol::StrBytes;
use tailwater_shards::sleep;

use crate::client::Client;
use crate::cluster::{Cluster, config};

/// The number of connections whose regular expressions queue behind one another.
const SLOW_CLIENTS: usize = 200;

fn list_transactions(producer_ids: usize) -> ListTransactionsRequest {
    ListTransactionsRequest::default()
        .with_transactional_id_pattern(Some(StrBytes::from_static_str("a")))
        .with_producer_id_filters(vec![0.into(); producer_ids])
}

fn metadata(topics: usize) -> MetadataRequest {
    let name = StrBytes::from_static_str("t").into();
    let topic = MetadataRequestTopic::default().with_name(Some(name));
    MetadataRequest::default()
        .with_topics(Some(vec![topic; topics]))
        .with_allow_auto_topic_creation(false)
}

#[test]
fn small_requests_overtake_requests_that_wait_for_patterns_or_working_memory() {
    let mut cluster = Cluster::start(1, config(1));
    cluster.client(|client| async move {
        let mut others = Vec::new();
        for _ in 0..SLOW_CLIENTS + 2 {
            others.push(Client::connect().await);
        }
        let large_metadata = others.pop().unwrap();
        let large_list = others.pop().unwrap();
        let finished = Cell::new(0);
        let slow = others.iter().map(async |other| {
            other.call(2, &list_transactions(0)).await;
            finished.set(finished.get() + 1);
        });
        let until_finished = async |count| {
            while finished.get() < count {
                sleep(Duration::from_micros(10)).await;
            }
        };
        let probe = async {
            until_finished(1).await;
            // This request takes all working memory, then queues behind the other connections'
            // regular expressions.
            let list_id = large_list.send(2, &list_transactions(15_000)).await;
            until_finished(SLOW_CLIENTS / 4).await;
            let metadata_id = large_metadata.send(9, &metadata(1_000)).await;
            until_finished(SLOW_CLIENTS / 2).await;
            client.call(9, &metadata(1)).await;
            client.call(3, &ListGroupsRequest::default()).await;
            assert!(finished.get() < SLOW_CLIENTS);
            large_list
                .receive::<ListTransactionsRequest>(2, list_id)
                .await;
            large_metadata
                .receive::<MetadataRequest>(9, metadata_id)
                .await;
        };
        join(join_all(slow), probe).await;
    });
}
