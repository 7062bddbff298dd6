//! Handles ShareFetch and ShareAcknowledge (KIP-932), with which the members of a share group
//! acquire records and acknowledge them. Records are sent without copying.
//!
//! ShareAcknowledge has a subset of the fields of ShareFetch, so it is converted to a ShareFetch
//! that reads nothing. Both APIs then go through `run`, which validates the request and calls the
//! broker. `Flexible` only wraps a message for the encoder.

use bytes::Bytes;
use tailwater_broker::response_memory::ResponseReservation;
use tailwater_broker::share::{HELD_RECORDS_MAX, ShareOutcome};
use tailwater_codec::messages::{
    AcknowledgedPartition, AcknowledgedTopic, LeaderEndpoint, LeaderIdAndEpoch,
    ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareFetchRequest, ShareFetchResponse,
    ShareFetchedTopic,
};
use tailwater_group::GroupError;
use tailwater_metadata::SHARE_FEATURE;
use tailwater_metadata::error_code::{FENCED_LEADER_EPOCH, NOT_LEADER_OR_FOLLOWER};
use tailwater_security::{Operation, QuotaKey};
use tailwater_wire::prevalidate::{ACKNOWLEDGED_RECORD_BYTES_MAX, SHARE_PARTITION_BYTES_MAX};
use tailwater_wire::{Flexible, Response, TopicRef};

use super::common::{current_leader, endpoints};
use super::groups::{ErrorFields, SHARE_GROUP_ID_BYTES_MAX, admit, error_fields};
use crate::constants::{FETCH_WAIT_MAX, WORKING_BYTES_LIMIT, WORKING_BYTES_PER_PARTITION};
use crate::net::connection::Reply;
use crate::observability::request_stages::Stages;
use crate::request::RequestContext;
use crate::request::router::encode;
use crate::shard::Shard;

/// The longest member ID, in bytes: the length of a UUID in text form.
const MEMBER_ID_BYTES_MAX: usize = 36;

// One request can acknowledge everything that its session holds, however the client divides it into
// batches. It has room for as many records again, because a slow client also acknowledges records
// whose locks have expired.
const _: () = {
    let records = 2 * HELD_RECORDS_MAX as usize;
    let ids_bytes = 16 * (SHARE_GROUP_ID_BYTES_MAX + MEMBER_ID_BYTES_MAX);
    assert!(ids_bytes + records * ACKNOWLEDGED_RECORD_BYTES_MAX <= *WORKING_BYTES_LIMIT.start());
    assert!(SHARE_PARTITION_BYTES_MAX <= WORKING_BYTES_PER_PARTITION);
};

/// Handles ShareFetch.
///
/// `lags` returns whether the client has yet to read earlier responses. Such slow readers have a
/// memory pool of their own, so that they cannot delay other clients.
pub(crate) async fn fetch(
    shard: &Shard,
    context: &RequestContext,
    request: ShareFetchRequest,
    lags: &dyn Fn() -> bool,
    stages: &mut Stages,
) -> Reply {
    let result = run(shard, context, request, true, lags).await;
    let (mut response, reservation) = respond(shard, result);
    stages.stamp_done();

    // Charge the bytes of the records to the client's fetch quota.
    let partitions = response
        .responses
        .iter()
        .flat_map(|topic| &topic.partitions);
    let records = partitions.flat_map(|partition| &partition.records.0);
    let usage = (QuotaKey::Fetch, records.map(Bytes::len).sum());
    response.throttle_time_ms = context.throttle(shard, Some(usage));

    let response = Response::ShareFetch(Flexible(response));
    shard.errors.count_response(&response);
    if reservation.is_some() {
        return context.reply(encode(&context.header, response), reservation);
    }

    // No memory is reserved yet, but errors for many partitions can make a large response too.
    shard.large_responses.encode(context, response, lags).await
}

/// Handles ShareAcknowledge.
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

    // Run the request with `is_fetch` off. No records are read, so the client need not be classed
    // as a slow reader.
    let (fetched, _) = respond(shard, run(shard, context, request, false, &|| false).await);

    // Keep only the results of the acknowledgements.
    let topics = fetched.responses.into_iter().map(|topic| {
        let partitions = topic
            .partitions
            .into_iter()
            .map(|partition| AcknowledgedPartition {
                partition_index: partition.partition_index,
                error_code: partition.acknowledge_error_code,
                error_message: partition.acknowledge_error_message,
                current_leader: partition.current_leader,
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

/// Validates and authorizes a request, and passes it to the broker. `is_fetch` is false for
/// ShareAcknowledge.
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
        .filter(|id| id.len() <= SHARE_GROUP_ID_BYTES_MAX)
        .ok_or_else(|| invalid("The group ID is missing or too long."))?;
    admit(
        &context.authorizer(shard),
        SHARE_FEATURE,
        Operation::Read,
        group,
    )?;

    let member_id_bytes = request.member_id.as_ref().map_or(0, |id| id.len());
    if !(1..=MEMBER_ID_BYTES_MAX).contains(&member_id_bytes) {
        return Err(invalid(&format!(
            "The member ID must have 1 to {MEMBER_ID_BYTES_MAX} bytes."
        )));
    }
    let has_fetch_limits = request.max_wait_ms != 0
        || request.min_bytes != 0
        || request.max_bytes != 0
        || request.max_records != 0;
    if request.is_renew_ack && has_fetch_limits {
        return Err(invalid("A request that renews locks cannot also fetch."));
    }

    // The request may wait only if it fits in the memory pool for waiting fetches.
    let may_wait = context.admission.borrow_mut().park(&shard.request_memory);
    let wait_ms_max = if may_wait {
        FETCH_WAIT_MAX.as_millis() as i32
    } else {
        0
    };
    request.max_wait_ms = request.max_wait_ms.min(wait_ms_max);

    let authorize = |id| {
        context
            .authorizer(shard)
            .topic(Operation::Read, &TopicRef::Id(id))
    };

    // Per-user limits apply to this key: the principal, or the address of an anonymous client.
    let principal = context.session.access.limit_key();
    let broker = context.charging_broker(shard);
    Box::pin(broker.share_fetch(
        &context.session.share_sessions,
        &principal,
        request,
        is_fetch,
        &authorize,
        lags,
    ))
    .await
}

/// Builds the response, and returns it with the memory reservation for its records.
fn respond(
    shard: &Shard,
    result: Result<ShareOutcome, GroupError>,
) -> (ShareFetchResponse, Option<ResponseReservation>) {
    let ErrorFields {
        error_code,
        error_message,
    } = error_fields(&result);
    let outcome = result.unwrap_or_default();
    let image = shard.broker.image();
    let mut responses = Vec::<ShareFetchedTopic>::new();
    let mut leaders = Vec::new();
    for (key, mut partition) in outcome.partitions {
        // Tell a client that used the wrong broker or leader epoch where the leader is (KIP-951).
        let is_stale = |code| matches!(code, NOT_LEADER_OR_FOLLOWER | FENCED_LEADER_EPOCH);
        if is_stale(partition.error_code) || is_stale(partition.acknowledge_error_code) {
            let leader = image
                .topic_by_id(key.topic)
                .map(|topic| current_leader(shard, topic, key.partition))
                .filter(|leader| leader.leader_id >= 0);
            partition.current_leader = LeaderIdAndEpoch {
                leader_id: leader.map_or(-1, |leader| leader.leader_id),
                leader_epoch: leader.map_or(-1, |leader| leader.leader_epoch),
            };
            leaders.extend(leader);
        }

        // Consecutive partitions of one topic share an entry.
        match responses.last_mut() {
            Some(last) if last.topic_id == key.topic => last.partitions.push(partition),
            _ => responses.push(ShareFetchedTopic {
                topic_id: key.topic,
                partitions: vec![partition],
            }),
        }
    }

    let nodes = endpoints(shard, leaders.iter()).into_iter();
    let nodes = nodes.map(|node| LeaderEndpoint {
        node_id: node.node_id,
        host: (*node.host).into(),
        port: node.port,
        rack: node.rack.as_deref().map(Into::into),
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
