//! Produce: the only API whose requests are pipelined.
//!
//! Other handlers are async functions, and a connection runs one at a time. A produce instead has
//! two synchronous halves, so that a connection can have many in flight without a future for each:
//! [`begin`] passes the batches to the broker, and [`poll_reply`] is polled until `acks` is
//! satisfied. The request is kept until its response is written, because the response repeats the
//! request's topics and partitions.

use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use tailwater_broker::produce::{PartOutcome, Produce, ProduceParams};
use tailwater_broker::transaction::ProducerTransaction;
use tailwater_metadata::error_code::{NONE, NOT_LEADER_OR_FOLLOWER};
use tailwater_metadata::{NO_LEADER, TopicTarget};
use tailwater_security::{Operation, QuotaKey};
use tailwater_wire::produce::{
    CurrentLeader, ProducePartitionResponse, ProduceRequest, ProduceResponseWriter, RecordError,
};
use tailwater_wire::{ApiKey, Request, TopicRef};

use super::common::{current_leader, endpoints, milliseconds, text};
use crate::net::connection::InFlightRequest;
use crate::request::router::Incoming;
use crate::shard::Shard;

/// The first version that allows zstd compression (KIP-110).
const ZSTD_FROM: i16 = 7;
/// The first version that supports TRANSACTION_ABORTABLE (KIP-890).
const CAN_ABORT_FROM: i16 = 11;
/// The first version in which a produce adds its own partitions to the transaction.
const ADDS_FROM: i16 = 12;

/// The client ID of Kafka's admin tools. No other client may write to internal topics.
const ADMIN_CLIENT: &str = "__admin_client";

/// Validates a produce and tries to submit its batches without waiting. Returns whether the batches
/// were submitted. If not, the router submits them in a future.
///
/// The router calls this function for every request. For any other API, it does nothing and returns
/// `false`.
pub(crate) fn begin(shard: &Shard, incoming: &mut Incoming) -> bool {
    let Some(Request::Produce(request)) = &mut incoming.body else {
        return false;
    };

    // Charge the quota now. If it were charged with the response, each new connection could
    // pipeline many requests before it is throttled.
    let usage = (QuotaKey::Produce, incoming.context.frame_bytes);
    incoming.throttle_ms = incoming.context.throttle(shard, Some(usage));

    // A transactional produce also needs the permission to write to its transactional ID.
    let version = incoming.context.header.version;
    let transaction = request.transactional_id.as_ref();
    let transaction = transaction.map(|id| ProducerTransaction {
        id: Arc::from(&**id),
        adds: version >= ADDS_FROM,
        can_abort: version >= CAN_ABORT_FROM,
    });
    let authorizer = incoming.context.authorizer(shard);
    let is_denied = transaction.as_ref().is_some_and(|transactional| {
        !authorizer.authorize_transactional_id(Operation::Write, &transactional.id)
    });

    let produce = incoming.produce.insert(shard.broker.produce(ProduceParams {
        acks: request.acks,
        zstd_allowed: version >= ZSTD_FROM,
        transaction,
        internal_allowed: incoming.context.client_id.as_deref() == Some(ADMIN_CLIENT),
        timeout: milliseconds(request.timeout_ms),
        producer_owner: incoming.context.session.access.producer_owner(),
    }));
    produce.reserve(partition_count(request));

    // Move each partition's records out of the request. The broker reports an unknown or denied
    // topic as the outcome of the topic's partitions.
    let session = &incoming.context.session;
    for topic in &mut request.topics {
        let target = if is_denied {
            TopicTarget::DeniedTransaction
        } else {
            authorizer.topic(Operation::Write, &topic.topic)
        };
        if session.control.load.is_sampled()
            && let TopicTarget::Known(topic_id) = target
        {
            for partition in &topic.partitions {
                session.record_partition_use(shard, topic_id, partition.index);
            }
        }

        for partition in &mut topic.partitions {
            let records = partition.records.take().unwrap_or_default();
            produce.add(target, partition.index, records);
        }
    }

    produce.try_submit()
}

/// Polls a produce until it completes, then appends its response to `pipelined_responses`, the
/// connection's buffer of responses that are sent in one write.
///
/// For any other API, the result is always `Ready`, because the handler has already set the reply.
pub(crate) fn poll_reply(
    shard: &Shard,
    in_flight: &mut InFlightRequest<Incoming>,
    cx: &mut Context<'_>,
    pipelined_responses: &mut BytesMut,
) -> Poll<()> {
    let incoming = &mut in_flight.request;
    let reply = &mut in_flight.reply;
    let (Some(Request::Produce(request)), Some(produce)) = (&incoming.body, &mut incoming.produce)
    else {
        return Poll::Ready(());
    };

    ready!(produce.poll(cx));
    in_flight.stages.stamp_produced(produce.times());

    // Note a slow request for the admin API, and count the errors for the metrics.
    let context = &mut incoming.context;
    reply.slow_request = context.slow_request(&in_flight.stages, || subject(shard, request));
    for rejection in produce.outcomes().filter_map(|part| part.as_ref().err()) {
        shard.errors.count(ApiKey::Produce, rejection.error.code());
    }

    if request.acks == 0 {
        // An acks=0 producer reads no response, so an error is signalled by closing the connection.
        reply.then_close = produce.outcomes().any(Result::is_err);
    } else {
        let response =
            ProduceResponseWriter::new(pipelined_responses, &context.header, request.topics.len());
        write_response(shard, response, request, produce, incoming.throttle_ms);
    }

    // Free the request's bytes and their memory reservation now, because the response may wait a
    // long time for a slow reader.
    context.client_id = None;
    incoming.body = None;
    incoming.produce = None;
    context.admission.get_mut().release_frame();
    Poll::Ready(())
}

fn partition_count(request: &ProduceRequest) -> usize {
    request
        .topics
        .iter()
        .map(|topic| topic.partitions.len())
        .sum()
}

/// Describes a request for the slow-request log, by its first partition and the number of other
/// partitions.
fn subject(shard: &Shard, request: &ProduceRequest) -> String {
    let Some(topic) = request.topics.first() else {
        return String::new();
    };

    let name = match &topic.topic {
        TopicRef::Name(name) => name.to_string(),
        TopicRef::Id(id) => {
            let image = shard.broker.image();
            let topic = image.topic_by_id(*id);
            topic.map_or_else(|| id.to_string(), |topic| topic.name.to_string())
        }
    };
    let index = topic
        .partitions
        .first()
        .map_or(-1, |partition| partition.index);

    match partition_count(request) {
        0 | 1 => format!("{name}-{index}"),
        count => format!("{name}-{index} and {} more", count - 1),
    }
}

/// Writes the response. The outcomes of `produce` are in the order of the request's partitions.
fn write_response(
    shard: &Shard,
    mut response: ProduceResponseWriter<'_>,
    request: &ProduceRequest,
    produce: &Produce,
    throttle_ms: i32,
) {
    let mut outcomes = produce.outcomes();
    let mut leaders = Vec::new();
    for topic in &request.topics {
        let partitions = topic.partitions.iter().map(|requested| {
            let outcome = outcomes
                .next()
                .expect("the broker returns a result for each partition");
            let response = partition_response(shard, &topic.topic, requested.index, outcome);
            if let Some(leader) = response.current_leader {
                leaders.push(leader);
            }
            response
        });
        response.topic(&topic.topic, partitions);
    }
    assert!(
        outcomes.next().is_none(),
        "the broker returns exactly one result per partition"
    );

    // Add the addresses of the leaders that the partitions' hints name (KIP-951).
    if leaders.is_empty() {
        response.end(throttle_ms, &[])
    } else {
        response.end(throttle_ms, &endpoints(shard, leaders.iter()))
    }
}

fn partition_response(
    shard: &Shard,
    topic: &TopicRef,
    index: i32,
    outcome: &PartOutcome,
) -> ProducePartitionResponse {
    match outcome {
        Ok(produced) => ProducePartitionResponse {
            error_code: NONE,
            base_offset: produced.base_offset,
            log_append_time_ms: produced.log_append_time_ms,
            log_start_offset: produced.log_start_offset,
            ..ProducePartitionResponse::with_error(index, NONE)
        },
        Err(rejection) => {
            let error_code = rejection.error.code();
            assert_ne!(error_code, NONE, "an error has a nonzero code");

            let record_errors =
                rejection
                    .record_errors
                    .iter()
                    .cloned()
                    .map(|(batch_index, message)| RecordError {
                        batch_index,
                        message: message.map(text),
                    });
            let current_leader = if error_code == NOT_LEADER_OR_FOLLOWER {
                leader_of(shard, topic, index)
            } else {
                None
            };
            ProducePartitionResponse {
                log_start_offset: rejection.log_start_offset,
                record_errors: record_errors.collect(),
                error_message: rejection.message.clone().map(text),
                current_leader,
                ..ProducePartitionResponse::with_error(index, error_code)
            }
        }
    }
}

/// Returns a partition's current leader, or `None` if the topic is unknown or the partition has no
/// leader.
fn leader_of(shard: &Shard, topic: &TopicRef, index: i32) -> Option<CurrentLeader> {
    let image = shard.broker.image();
    let topic = match topic {
        TopicRef::Name(name) => image.topic(name),
        TopicRef::Id(id) => image.topic_by_id(*id),
    }?;
    Some(current_leader(shard, topic, index)).filter(|leader| leader.leader_id != NO_LEADER)
}
