//! ShareFetch and ShareAcknowledge (KIP-932). Records are sent without copying.

use bytes::Bytes;
use tailwater_broker::response_memory::ResponseReservation;
use tailwater_broker::share::ShareOutcome;
use tailwater_codec::messages::{
    AcknowledgedPartition, AcknowledgedTopic, LeaderEndpoint, LeaderIdAndEpoch,
    ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareFetchRequest, ShareFetchResponse,
    ShareFetchedTopic,
};
use tailwater_group::GroupError;
use tailwater_metadata::SHARE_FEATURE;
use tailwater_metadata::error_code::{FENCED_LEADER_EPOCH, NOT_LEADER_OR_FOLLOWER};
use tailwater_security::{Operation, QuotaKey};
use tailwater_wire::{Flexible, Response, TopicRef};

use super::common::{current_leader, endpoints};
use super::groups::{admit, error_fields};
use crate::constants::FETCH_WAIT_MAX;
use crate::net::connection::Reply;
use crate::observability::request_stages::Stages;
use crate::request::RequestContext;
use crate::request::router::encode;
use crate::shard::Shard;

/// Handles a fetch. `lags` returns whether the client has yet to read earlier responses.
pub(crate) async fn fetch(
    shard: &Shard,
    context: &RequestContext,
    request: ShareFetchRequest,
    lags: &dyn Fn() -> bool,
    stages: &mut Stages,
) -> Reply {
    let (mut response, mut held) = respond(shard, run(shard, context, request, true, lags).await);
    stages.stamp_done();
    let records = response
        .responses
        .iter()
        .flat_map(|it| &it.partitions)
        .flat_map(|it| &it.records.0);
    response.throttle_time_ms = context.throttle(
        shard,
        Some((QuotaKey::Fetch, records.map(Bytes::len).sum())),
    );
    let response = Response::ShareFetch(Flexible(response));
    shard.errors.count_response(&response);
    let encoded = match held {
        Some(_) => encode(&context.header, response),
        // Errors for many partitions can make a large response too.
        None => shard
            .large_responses
            .encode(context, response, lags)
            .await
            .map(|(encoded, memory)| {
                held = memory;
                encoded
            }),
    };
    context.reply(encoded, held)
}

pub(crate) async fn acknowledge(
    shard: &Shard,
    context: &RequestContext,
    Flexible(request): Flexible<ShareAcknowledgeRequest>,
) -> Response {
    let ShareAcknowledgeRequest {
        group_id,
        member_id,
        share_session_epoch,
        is_renew_ack,
        topics,
    } = request;
    let request = ShareFetchRequest {
        group_id,
        member_id,
        share_session_epoch,
        is_renew_ack,
        topics,
        ..Default::default()
    };
    let (fetched, _) = respond(shard, run(shard, context, request, false, &|| false).await);
    let topics = fetched.responses.into_iter().map(|topic| {
        let partitions = topic
            .partitions
            .into_iter()
            .map(|it| AcknowledgedPartition {
                partition_index: it.partition_index,
                error_code: it.acknowledge_error_code,
                error_message: it.acknowledge_error_message,
                current_leader: it.current_leader,
            });
        AcknowledgedTopic {
            topic_id: topic.topic_id,
            partitions: partitions.collect(),
        }
    });
    Response::ShareAcknowledge(Flexible(ShareAcknowledgeResponse {
        throttle_time_ms: 0,
        error_code: fetched.error_code,
        error_message: fetched.error_message,
        acquisition_lock_timeout_ms: fetched.acquisition_lock_timeout_ms,
        responses: topics.collect(),
        node_endpoints: fetched.node_endpoints,
    }))
}

async fn run(
    shard: &Shard,
    context: &RequestContext,
    mut request: ShareFetchRequest,
    is_fetch: bool,
    lags: &dyn Fn() -> bool,
) -> Result<ShareOutcome, GroupError> {
    let invalid = |message: &str| GroupError::InvalidRequest(message.to_owned());
    let group = request
        .group_id
        .as_deref()
        .filter(|it| it.len() <= 1024)
        .ok_or_else(|| invalid("The group ID is missing or too long."))?;
    admit(
        &context.authorizer(shard),
        SHARE_FEATURE,
        Operation::Read,
        group,
    )?;
    if request
        .member_id
        .as_ref()
        .is_none_or(|it| !(1..=36).contains(&it.len()))
    {
        return Err(invalid("The member ID must have 1 to 36 bytes."));
    }
    if request.is_renew_ack
        && [
            request.max_wait_ms,
            request.min_bytes,
            request.max_bytes,
            request.max_records,
        ] != [0; 4]
    {
        return Err(invalid("A request that renews locks cannot also fetch."));
    }
    let may_wait = context.admission.borrow_mut().park(&shard.request_memory);
    request.max_wait_ms = request.max_wait_ms.min(if may_wait {
        FETCH_WAIT_MAX.as_millis() as i32
    } else {
        0
    });
    let authorize = |id| {
        context
            .authorizer(shard)
            .topic(Operation::Read, &TopicRef::Id(id))
    };
    let principal = context.session.access.limit_key();
    Box::pin(shard.broker.share_fetch(
        &context.session.share_sessions,
        &principal,
        request,
        is_fetch,
        &authorize,
        lags,
    ))
    .await
}

fn respond(
    shard: &Shard,
    result: Result<ShareOutcome, GroupError>,
) -> (ShareFetchResponse, Option<ResponseReservation>) {
    let (error_code, error_message) = error_fields(&result);
    let outcome = result.unwrap_or_default();
    let image = shard.broker.image();
    let mut responses = Vec::<ShareFetchedTopic>::new();
    let mut leaders = Vec::new();
    for (tp, mut partition) in outcome.partitions {
        if [partition.error_code, partition.acknowledge_error_code]
            .iter()
            .any(|it| matches!(*it, NOT_LEADER_OR_FOLLOWER | FENCED_LEADER_EPOCH))
        {
            let leader = image
                .topic_by_id(tp.topic)
                .map(|topic| current_leader(shard, topic, tp.partition))
                .filter(|it| it.leader_id >= 0);
            let (leader_id, leader_epoch) =
                leader.map_or((-1, -1), |it| (it.leader_id, it.leader_epoch));
            partition.current_leader = LeaderIdAndEpoch {
                leader_id,
                leader_epoch,
            };
            leaders.extend(leader);
        }
        match responses.last_mut() {
            Some(last) if last.topic_id == tp.topic => last.partitions.push(partition),
            _ => responses.push(ShareFetchedTopic {
                topic_id: tp.topic,
                partitions: vec![partition],
            }),
        }
    }
    let nodes = endpoints(shard, leaders.iter()).into_iter();
    let nodes = nodes.map(|it| LeaderEndpoint {
        node_id: it.node_id,
        host: (*it.host).into(),
        port: it.port,
        rack: it.rack.as_deref().map(Into::into),
    });
    let response = ShareFetchResponse {
        throttle_time_ms: 0,
        error_code,
        error_message,
        acquisition_lock_timeout_ms: outcome.lock_duration.as_millis() as i32,
        responses,
        node_endpoints: nodes.collect(),
        is_delivery_limit_waived: outcome.is_delivery_limit_waived,
        gaps: outcome.gaps,
    };
    (response, outcome.reservation)
}
