//! AlterReplicaLogDirs (KIP-113). There is one log directory, so a valid request moves nothing.

use tailwater_metadata::Topic;
use tailwater_metadata::error_code::{
    CLUSTER_AUTHORIZATION_FAILED, LOG_DIR_NOT_FOUND, NONE, REPLICA_NOT_AVAILABLE,
    UNKNOWN_TOPIC_OR_PARTITION,
};
use tailwater_security::Operation;
use tailwater_shards::YieldingIterator;
use tailwater_wire::Response;
use tailwater_wire::messages::alter_replica_log_dirs_request::AlterReplicaLogDirTopic;
use tailwater_wire::messages::alter_replica_log_dirs_response::{
    AlterReplicaLogDirPartitionResult, AlterReplicaLogDirTopicResult,
};
use tailwater_wire::messages::{AlterReplicaLogDirsRequest, AlterReplicaLogDirsResponse};

use crate::request::RequestContext;
use crate::shard::Shard;

pub(crate) async fn handle(
    shard: &Shard,
    context: &RequestContext,
    request: AlterReplicaLogDirsRequest,
) -> Response {
    let is_allowed = context
        .authorizer(shard)
        .authorize_cluster(Operation::Alter);
    let broker = &shard.broker;
    let image = shard.broker.image();

    let error_code = |is_log_dir: bool, topic: Option<&Topic>, index: i32| {
        if !is_allowed {
            return CLUSTER_AUTHORIZATION_FAILED;
        }
        if !is_log_dir {
            return LOG_DIR_NOT_FOUND;
        }
        match topic {
            // The replica is already in the requested directory.
            Some(topic) if broker.is_assigned(topic, index) => NONE,
            Some(topic) if (0..topic.partitions).contains(&index) => REPLICA_NOT_AVAILABLE,
            _ => UNKNOWN_TOPIC_OR_PARTITION,
        }
    };
    let result = |(is_log_dir, topic): (bool, AlterReplicaLogDirTopic)| {
        let known = image.topic(&topic.name).map(|topic| &**topic);
        let partitions = topic.partitions.iter().map(|&index| {
            let code = error_code(is_log_dir, known, index);
            AlterReplicaLogDirPartitionResult::default()
                .with_partition_index(index)
                .with_error_code(code)
        });
        AlterReplicaLogDirTopicResult::default()
            .with_partitions(partitions.collect())
            .with_topic_name(topic.name)
    };

    // The request groups the topics by directory, but the response has one flat list.
    let topics = request.dirs.into_iter().flat_map(|dir| {
        let is_log_dir = *dir.path == *broker.log_dir();
        dir.topics.into_iter().map(move |topic| (is_log_dir, topic))
    });
    let results = topics
        .map(result)
        .collect_weighted(|topic| topic.partitions.len());
    Response::AlterReplicaLogDirs(
        AlterReplicaLogDirsResponse::default().with_results(results.await),
    )
}
