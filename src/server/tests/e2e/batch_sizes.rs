//! Tests of configured and effective batch size limits: a batch must fit in a shard's request
//! memory.

use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::messages::incremental_alter_configs_request::{
    AlterConfigsResource, AlterableConfig,
};
use kafka_protocol::messages::{DescribeConfigsRequest, IncrementalAlterConfigsRequest};
use kafka_protocol::protocol::StrBytes;
use tailwater_server::ServerConfig;

use crate::client::Client;
use crate::cluster::{Cluster, config};
use crate::requests::*;

/// The largest batch with 64 MiB of memory for two shards, and with 32 MiB.
const LARGE: usize = 7_335_936;
const SMALL: usize = 3_665_920;

const MESSAGE_TOO_LARGE: i16 = 10;

fn with_memory(mib: u64) -> ServerConfig {
    ServerConfig {
        memory_bytes: mib << 20,
        // Its files are smaller than the batches.
        wal_bytes: 32 << 20,
        ..config(2)
    }
}

async fn create_for(client: &Client, topic: &str, bytes: usize) -> (i16, String) {
    let request = create(topic, 1, &[("max.message.bytes", &bytes.to_string())]);
    let created = client.call(CREATE_TOPICS, &request).await.topics.remove(0);
    let message = created.error_message.unwrap_or_default();
    (created.error_code, message.to_string())
}

/// Produces one batch of exactly `bytes` bytes and returns the error code.
async fn produce_bytes(client: &Client, topic: &str, bytes: usize) -> i16 {
    let overhead = batch(&[&vec![0; bytes - 100]]).len() - (bytes - 100);
    let records = batch(&[&vec![0; bytes - overhead]]);
    assert_eq!(records.len(), bytes);
    let request = produce(topic, 0, -1, records);
    let produced = client.call(PRODUCE, &request).await;
    produced.responses[0].partition_responses[0].error_code
}

async fn alter(client: &Client, kind: i8, resource: &str, key: &str, value: &str) -> i16 {
    let text = |text: &str| StrBytes::from_string(text.to_owned());
    let change = AlterableConfig::default()
        .with_name(text(key))
        .with_value(Some(text(value)));
    let resource = AlterConfigsResource::default()
        .with_resource_type(kind)
        .with_resource_name(text(resource))
        .with_configs(vec![change]);
    let request = IncrementalAlterConfigsRequest::default().with_resources(vec![resource]);
    client.call(1, &request).await.responses[0].error_code
}

async fn described_max_bytes(client: &Client, topic: &str) -> String {
    let resource = DescribeConfigsResource::default()
        .with_resource_type(2)
        .with_resource_name(StrBytes::from_string(topic.to_owned()))
        .with_configuration_keys(Some(vec![StrBytes::from_static_str("max.message.bytes")]));
    let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
    let described = client.call(4, &request).await;
    let value = described.results[0].configs[0].value.clone();
    value.expect("it has a value").to_string()
}

#[test]
fn batch_size_limits_above_what_memory_can_hold_are_clamped() {
    let mut cluster = Cluster::start(1, with_memory(64));
    cluster.client(|client| async move {
        assert_eq!(create_for(&client, "t", LARGE + 1).await.0, 0);
        assert_eq!(described_max_bytes(&client, "t").await, LARGE.to_string());
        assert_eq!(produce_bytes(&client, "t", LARGE).await, 0);
        let error = produce_bytes(&client, "t", LARGE + 1).await;
        assert_eq!(error, MESSAGE_TOO_LARGE);
        let over = i32::MAX.to_string();
        assert_eq!(alter(&client, 2, "t", "max.message.bytes", &over).await, 0);
        for broker in ["", "1"] {
            assert_eq!(
                alter(&client, 4, broker, "message.max.bytes", &over).await,
                0
            );
        }
        assert_eq!(described_max_bytes(&client, "t").await, LARGE.to_string());
    });
}

#[test]
fn a_static_batch_size_limit_is_clamped_and_reported_at_startup() {
    let mut config = with_memory(64);
    let pair = ("message.max.bytes".to_owned(), i32::MAX.to_string());
    config.broker.extend([pair]);
    let (simulation, _) = Cluster::start(1, with_memory(64)).stop();
    let mut cluster = Cluster::boot(simulation, config);
    let report = cluster
        .wait_for_start()
        .expect("the server starts")
        .recovery;
    for word in ["message.max.bytes", "7335936", "--memory"] {
        assert!(report.contains(word), "{word} is missing in: {report}");
    }
}

#[test]
fn less_memory_clamps_and_reports_topic_batch_limits() {
    let mut cluster = Cluster::start(1, with_memory(64));
    cluster.client(|client| async move {
        assert_eq!(create_for(&client, "t", LARGE).await.0, 0);
    });
    let (simulation, _) = cluster.stop();
    let mut cluster = Cluster::boot(simulation, with_memory(32));
    let message = cluster
        .wait_for_start()
        .expect("the server starts")
        .recovery;
    for word in ["max.message.bytes of topic t", "3665920", "--memory"] {
        assert!(message.contains(word), "{word} is missing in: {message}");
    }
    cluster.client(|client| async move {
        assert_eq!(described_max_bytes(&client, "t").await, SMALL.to_string());
        let error = produce_bytes(&client, "t", SMALL + 1).await;
        assert_eq!(error, MESSAGE_TOO_LARGE);
        assert_eq!(produce_bytes(&client, "t", SMALL).await, 0);
        // Unrelated configs can still be changed.
        assert_eq!(alter(&client, 2, "t", "retention.ms", "5000").await, 0);
    });
    let (simulation, _) = cluster.stop();
    let mut cluster = Cluster::boot(simulation, with_memory(64));
    let message = cluster
        .wait_for_start()
        .expect("the server starts")
        .recovery;
    assert!(!message.contains("max.message.bytes"), "{message}");
    cluster.client(|client| async move {
        assert_eq!(described_max_bytes(&client, "t").await, LARGE.to_string());
    });
}
