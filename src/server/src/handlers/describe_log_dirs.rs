//! Handles DescribeLogDirs. A broker has a single log directory, which is reported with the size of
//! each partition.
//!
//! Tailwater's tools also get two things in private tagged fields, which other clients ignore: the
//! upload status of each tiered partition and, on request, each partition's traffic in bytes per
//! second.

use std::sync::Arc;

use tailwater_broker::BrokerError;
use tailwater_broker::offsets::{LogDir, PartitionSize, TopicSizes};
use tailwater_metadata::config::CORDON_CONFIG;
use tailwater_metadata::error_code;
use tailwater_partition::RemoteStats;
use tailwater_security::Operation;
use tailwater_wire::Response;
use tailwater_wire::messages::describe_log_dirs_response::{
    DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
};
use tailwater_wire::messages::{DescribeLogDirsRequest, DescribeLogDirsResponse};
use tailwater_wire::partition_traffic::PartitionTraffic;
use tailwater_wire::remote_status::RemoteStatus;

use super::common::{text, topic_name};
use crate::request::RequestContext;
use crate::shard::Shard;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: DescribeLogDirsRequest,
) -> Response {
    let response = DescribeLogDirsResponse::default();
    if !context
        .authorizer(shard)
        .authorize_cluster(Operation::Describe)
    {
        let denied = response.with_error_code(error_code::CLUSTER_AUTHORIZATION_FAILED);
        return Response::DescribeLogDirs(denied);
    }

    let described = Box::pin(describe(shard, request)).await;
    Response::DescribeLogDirs(
        described.unwrap_or_else(|error| response.with_error_code(error.code())),
    )
}

/// Describes the log directory, with the partitions' traffic if the request asks for it.
async fn describe(
    shard: &Shard,
    request: DescribeLogDirsRequest,
) -> Result<DescribeLogDirsResponse, BrokerError> {
    let wants_traffic = PartitionTraffic::is_requested(&request);
    let query = request.topics.map(|topics| {
        let topics = topics.into_iter();
        topics
            .map(|topic| (Arc::from(&**topic.topic), topic.partitions))
            .collect()
    });
    let dir = shard.broker.describe_log_dirs(query).await?;

    let mut response = DescribeLogDirsResponse::default();
    if wants_traffic {
        response = PartitionTraffic::add_to(response, &traffic(shard, &dir).await?);
    }

    let image = shard.broker.image();
    let mut result = reply(dir);

    // A cordoned directory accepts no new partitions (KIP-1066).
    let is_cordoned = image
        .settings()
        .value(CORDON_CONFIG)
        .is_some_and(|dirs| !dirs.is_empty());
    result.is_cordoned = is_cordoned;
    Ok(response.with_results(vec![result]))
}

/// Returns the traffic of each partition of `dir`, in order.
async fn traffic(shard: &Shard, dir: &LogDir) -> Result<Vec<PartitionTraffic>, BrokerError> {
    let rates = shard.broker.partition_traffic().await?;
    let image = shard.broker.image();

    let mut all = Vec::new();
    for TopicSizes { name, partitions } in &dir.topics {
        let of_topic = image.topic(name).and_then(|topic| rates.get(&topic.id));
        for PartitionSize { index, .. } in partitions {
            let rates = of_topic.and_then(|partition_rates| partition_rates.get(index));
            let rates = rates.copied().unwrap_or_default();
            all.push(PartitionTraffic {
                in_bytes_per_s: rates.written_bytes_per_s,
                out_bytes_per_s: rates.read_bytes_per_s,
            });
        }
    }
    Ok(all)
}

fn remote_status(stats: &RemoteStats) -> RemoteStatus {
    RemoteStatus {
        size_bytes: stats.bytes,
        local_log_start: stats.local_log_start,
        end_offset: stats.end_offset,
        upload_lag_bytes: stats.upload_lag_bytes,
        upload_lag_ms: stats.upload_lag_ms,
    }
}

fn reply(dir: LogDir) -> DescribeLogDirsResult {
    let topics = dir.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|size| {
            let partition = DescribeLogDirsPartition::default()
                .with_partition_index(size.index)
                .with_partition_size(size.bytes);
            match dir.remote.get(&(Arc::clone(&topic.name), size.index)) {
                Some(stats) => remote_status(stats).add_to(partition),
                None => partition,
            }
        });
        DescribeLogDirsTopic::default()
            .with_name(topic_name(&topic.name))
            .with_partitions(partitions.collect())
    });
    DescribeLogDirsResult::default()
        .with_error_code(error_code::NONE)
        .with_log_dir(text(dir.path))
        .with_topics(topics.collect())
        .with_total_bytes(dir.total_bytes)
        .with_usable_bytes(dir.usable_bytes)
}
