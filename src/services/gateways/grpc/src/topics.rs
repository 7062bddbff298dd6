//! The gRPC service `Topics`, which lists, describes, creates, alters and deletes topics.
//!
//! Each method decodes its request, calls the implementation that the HTTP, gRPC and GraphQL
//! gateways share (`tailwater_feed::api::topics`) with the caller's credentials, and converts the
//! result.

use std::collections::BTreeMap;

use axum::response::Response;
use tailwater_feed::api::check::check_range;
use tailwater_feed::api::error::CONFLICT;
use tailwater_feed::api::topics::{self, TopicChange, TopicCreation};
use tailwater_service::Caller;
use tonic::Status;

use crate::framing::{MessageReader, unary_small};
use crate::messages::{
    AlterTopicRequest, CreateTopicRequest, DeleteTopicRequest, DescribeTopicRequest,
    DescribeTopicResponse, ListTopicsResponse, Partition, TopicSummary,
};
use crate::status::to_status;

pub(crate) async fn list(
    caller: &Caller,
    reader: MessageReader,
) -> Result<ListTopicsResponse, Status> {
    reader.decode::<()>().await?;
    let listed = topics::list(caller).await.map_err(to_status)?;
    let topics = listed.into_iter().map(|topic| TopicSummary {
        name: topic.name,
        partitions: topic.partitions as i32,
        internal: topic.internal,
    });
    Ok(ListTopicsResponse {
        topics: topics.collect(),
    })
}

pub(crate) async fn describe(
    caller: &Caller,
    reader: MessageReader,
) -> Result<DescribeTopicResponse, Status> {
    let DescribeTopicRequest { name } = reader.decode().await?;
    let topic = topics::describe(caller, &name).await.map_err(to_status)?;

    let partitions = topic.partitions.into_iter().map(|partition| Partition {
        partition: partition.partition,
        leader: partition.leader,
        replicas: partition.replicas,
        isr: partition.isr,
        start_offset: partition.start_offset,
        end_offset: partition.end_offset,
    });
    Ok(DescribeTopicResponse {
        name,
        id: topic.id,
        internal: topic.internal,
        partitions: partitions.collect(),
        configs_denied: topic.configs.is_none(),
        configs: topic.configs.unwrap_or_default(),
    })
}

pub(crate) async fn create(caller: &Caller, reader: MessageReader) -> Result<Response, Status> {
    let request: CreateTopicRequest = reader.decode().await?;
    check_range(
        "replication_factor",
        request.replication_factor,
        1..=i32::from(i16::MAX),
    )
    .map_err(to_status)?;

    let creation = TopicCreation {
        name: request.name,
        partitions: request.partitions,
        replication_factor: request.replication_factor.map(|factor| factor as i16),
        configs: request.configs,
    };

    match topics::create(caller, creation).await {
        Err(error) if error.error_code == CONFLICT => Err(Status::already_exists(error.message)),
        created => created.map(unary_small).map_err(to_status),
    }
}

pub(crate) async fn alter(caller: &Caller, reader: MessageReader) -> Result<Response, Status> {
    let request: AlterTopicRequest = reader.decode().await?;

    // Merge the two lists into one map, in which `None` resets a key.
    let mut configs = BTreeMap::from_iter(request.reset_configs.into_iter().map(|key| (key, None)));
    for (key, value) in request.configs {
        if configs.insert(key, Some(value)).is_some() {
            return Err(Status::invalid_argument(
                "a key is in both configs and reset_configs",
            ));
        }
    }

    let change = TopicChange {
        partitions: request.partitions,
        configs,
    };
    topics::alter(caller, &request.name, change)
        .await
        .map(unary_small)
        .map_err(to_status)
}

pub(crate) async fn delete(caller: &Caller, reader: MessageReader) -> Result<Response, Status> {
    let DeleteTopicRequest { name } = reader.decode().await?;
    topics::delete(caller, &name)
        .await
        .map(unary_small)
        .map_err(to_status)
}
