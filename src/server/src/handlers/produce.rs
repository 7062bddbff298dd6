//! Produce: the one API whose requests overlap.
//!
//! [`begin`] gives the batches to the broker, [`poll_reply`] waits for what `acks` promises. The request stays
//! until its answer is written, which walks it: topics and partitions are named in it.

use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use tailwater_broker::error_code::{NONE, NOT_LEADER_OR_FOLLOWER};
use tailwater_broker::metadata::TopicTarget;
use tailwater_broker::produce::{PartOutcome, Produce, ProduceTerms};
use tailwater_broker::transaction::ProducerTransaction;
use tailwater_security::{Operation, QuotaKey};
use tailwater_wire::produce::{
    CurrentLeader, ProduceAnswer, ProducePartitionResponse, ProduceRequest, RecordError,
};
use tailwater_wire::{Request, TopicRef};

use super::common::{current_leader, endpoints, milliseconds, text};
use crate::connection::Exchange;
use crate::router::Incoming;
use crate::shard::Shard;
use crate::whose::Whose;

/// From this version on batches may be compressed with zstd (KIP-110).
const ZSTD_FROM: i16 = 7;
/// From this version on clients know the error by which they can abort a transaction and go on (KIP-890).
const CAN_ABORT_FROM: i16 = 11;
/// From this version on a produce itself adds its partitions to its transaction.
const ADDS_FROM: i16 = 12;

/// Kafka's own administrative client: it alone may write to the broker's own topics.
const ADMIN_CLIENT: &str = "__admin_client";

/// Has the broker check the batches of a produce, and take them if it can at once: whether it has. `false` for
/// any other request.
pub(crate) fn begin(shard: &Shard, incoming: &mut Incoming) -> bool {
    let Some(Request::Produce(request)) = &mut incoming.body else {
        return false;
    };
    let version = incoming.context.header.version;
    let transaction = request.transactional_id.as_ref();
    let transaction = transaction.map(|id| ProducerTransaction {
        id: Arc::from(&**id),
        adds: version >= ADDS_FROM,
        can_abort: version >= CAN_ABORT_FROM,
    });
    let authorizer = incoming.context.authorizer(shard);
    let is_denied = transaction
        .as_ref()
        .is_some_and(|own| !authorizer.may_transact(Operation::Write, &own.id));
    let produce = incoming.produce.insert(shard.broker.produce(ProduceTerms {
        acks: request.acks,
        zstd_allowed: version >= ZSTD_FROM,
        transaction,
        internal_allowed: incoming.context.client_id.as_deref() == Some(ADMIN_CLIENT),
        timeout: milliseconds(request.timeout_ms),
    }));
    for topic in &mut request.topics {
        let found = match is_denied {
            true => TopicTarget::DeniedTransaction,
            false => authorizer.topic(Operation::Write, &topic.topic),
        };
        for partition in &mut topic.partitions {
            let records = partition.records.take().unwrap_or_default();
            produce.add(found, partition.index, records);
        }
    }
    produce.try_submit()
}

/// Ready when a produce has added its answer to `answers`. Any other request has had its reply since its ordered stage.
pub(crate) fn poll_reply(
    shard: &Shard,
    exchange: &mut Exchange<Incoming>,
    cx: &mut Context<'_>,
    answers: &mut BytesMut,
) -> Poll<()> {
    let (incoming, reply) = (&mut exchange.request, &mut exchange.reply);
    let (Some(Request::Produce(request)), Some(produce)) = (&incoming.body, &mut incoming.produce)
    else {
        return Poll::Ready(());
    };
    ready!(produce.poll(cx));
    exchange.stages.stamp_produced(produce.times());
    let context = &mut incoming.context;
    reply.whose = Whose::of(context, &exchange.stages, || about(shard, request));
    let wait_ms = context.hold_up(shard, Some((QuotaKey::Produce, context.frame_bytes)));
    match request.acks {
        // Such a producer reads no answer: it learns of an error by losing its connection.
        0 => reply.then_close = produce.outcomes().any(Result::is_err),
        _ => {
            let answer = ProduceAnswer::new(answers, &context.header, request.topics.len());
            write(shard, answer, request, produce, wait_ms);
        }
    }
    // What the frame's charge stood for goes with it: the reply may wait long for its reader.
    context.client_id = None;
    incoming.body = None;
    incoming.produce = None;
    context.admission.get_mut().release_frame();
    Poll::Ready(())
}

/// The first partition that a request names, and how many others there are.
fn about(shard: &Shard, request: &ProduceRequest) -> String {
    let count: usize = request
        .topics
        .iter()
        .map(|topic| topic.partitions.len())
        .sum();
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
    match count {
        0 | 1 => format!("{name}-{index}"),
        more => format!("{name}-{index} and {} more", more - 1),
    }
}

fn write(
    shard: &Shard,
    mut answer: ProduceAnswer<'_>,
    request: &ProduceRequest,
    produce: &Produce,
    wait_ms: i32,
) {
    let mut parts = produce.outcomes();
    let mut leaders = Vec::new();
    for topic in &request.topics {
        let partitions = topic.partitions.iter().map(|asked| {
            let part = parts.next().expect("the broker answers each part");
            let answer = partition(shard, &topic.topic, asked.index, part);
            if let Some(leader) = answer.current_leader {
                leaders.push(leader);
            }
            answer
        });
        answer.topic(&topic.topic, partitions);
    }
    assert!(
        parts.next().is_none(),
        "the broker answers nothing but the parts"
    );
    match leaders.is_empty() {
        true => answer.end(wait_ms, &[]),
        false => answer.end(wait_ms, &endpoints(&shard.identity, leaders.iter())),
    }
}

fn partition(
    shard: &Shard,
    topic: &TopicRef,
    index: i32,
    part: &PartOutcome,
) -> ProducePartitionResponse {
    match part {
        Ok(produced) => ProducePartitionResponse {
            error_code: NONE,
            base_offset: produced.base_offset,
            log_append_time_ms: produced.log_append_time_ms,
            log_start_offset: produced.log_start_offset,
            ..ProducePartitionResponse::refused(index, NONE)
        },
        Err(refusal) => {
            let error_code = refusal.error.code();
            assert_ne!(error_code, NONE, "a refusal has a code");
            let record_errors = refusal.record_errors.iter().cloned();
            ProducePartitionResponse {
                log_start_offset: refusal.log_start_offset,
                record_errors: record_errors
                    .map(|(index, message)| RecordError {
                        batch_index: index,
                        message: message.map(text),
                    })
                    .collect(),
                error_message: refusal.message.clone().map(text),
                current_leader: (error_code == NOT_LEADER_OR_FOLLOWER)
                    .then(|| leader_of(shard, topic, index))
                    .flatten(),
                ..ProducePartitionResponse::refused(index, error_code)
            }
        }
    }
}

fn leader_of(shard: &Shard, topic: &TopicRef, index: i32) -> Option<CurrentLeader> {
    let image = shard.broker.image();
    let topic = match topic {
        TopicRef::Name(name) => image.topic(name),
        TopicRef::Id(id) => image.topic_by_id(*id),
    }?;
    Some(current_leader(shard, topic, index))
}
