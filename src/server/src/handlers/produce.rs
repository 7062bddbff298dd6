//! Produce: the one API whose requests overlap.
//!
//! [`begin`] is the ordered stage: decode is done, the broker checks the batches and hands them to
//! their owners. What it returns waits for what `acks` promises. The request stays until its answer is
//! written, which walks it: topics and partitions are named in it.

use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::{Either, FutureExt, LocalBoxFuture};
use tailwater_broker::error_code::{NONE, NOT_LEADER_OR_FOLLOWER};
use tailwater_broker::metadata::TopicTarget;
use tailwater_broker::produce::{
    ProduceOutcome, ProducePart, ProduceRefusal, ProduceReply, ProduceRequest, Produced,
};
use tailwater_broker::transaction::ProducerTransaction;
use tailwater_security::{Operation, QuotaKey};
use tailwater_wire::produce::{
    CurrentLeader, ProduceAnswer, ProducePartitionResponse, ProduceRequest as WireRequest,
    RecordError,
};
use tailwater_wire::{Encoded, Request, RequestHeader, TopicRef};

use super::common::{current_leader, endpoints, milliseconds, text};
use crate::connection::{Begun, Reply};
use crate::router::Incoming;
use crate::shard::Shard;
use crate::stages::Stages;
use crate::whose::Whose;

/// From this version on batches may be compressed with zstd (KIP-110).
const ZSTD_FROM: i16 = 7;
/// From this version on clients know the error by which they can abort a transaction and go on (KIP-890).
const CAN_ABORT_FROM: i16 = 11;
/// From this version on a produce itself adds its partitions to its transaction.
const ADDS_FROM: i16 = 12;

/// Kafka's own administrative client: it alone may write to the broker's own topics.
const ADMIN_CLIENT: &str = "__admin_client";

/// Hands a request to the broker; what is left waits to be durable. It is over when this returns, unless
/// the mesh has no room for what other shards own.
pub(crate) fn begin(
    shard: &Rc<Shard>,
    mut incoming: Box<Incoming>,
    stages: Stages,
) -> Either<Begun, LocalBoxFuture<'static, Begun>> {
    let submitted = shard.broker.submit_produce(batches(shard, &mut incoming));
    let shard = Rc::clone(shard);
    let producing = move |acknowledged| {
        incoming.producing = Some(Producing {
            shard,
            acknowledged,
            stages,
        });
        Begun::Waiting(Box::into_pin(incoming))
    };
    match submitted {
        Either::Left(submitted) => Either::Left(producing(submitted.into_inner())),
        Either::Right(submitting) => Either::Right(submitting.map(producing).boxed_local()),
    }
}

/// What a request has for the broker: its batches are taken out of it.
fn batches(shard: &Shard, incoming: &mut Incoming) -> ProduceRequest {
    let version = incoming.context.header.version;
    let internal_allowed = incoming.context.client_id.as_deref() == Some(ADMIN_CLIENT);
    let Request::Produce(request) = &mut incoming.body else {
        unreachable!("the router gives nothing else");
    };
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
    let parts = request.topics.iter_mut().flat_map(|topic| {
        let found = match is_denied {
            true => TopicTarget::DeniedTransaction,
            false => authorizer.topic(Operation::Write, &topic.topic),
        };
        topic
            .partitions
            .iter_mut()
            .map(move |partition| ProducePart {
                topic: found,
                partition: partition.index,
                records: partition.records.take(),
            })
    });
    ProduceRequest {
        parts: parts.collect(),
        acks: request.acks,
        zstd_allowed: version >= ZSTD_FROM,
        transaction,
        internal_allowed,
        timeout: milliseconds(request.timeout_ms),
    }
}

/// A produce between its ordered stage and its answer.
pub(crate) struct Producing {
    shard: Rc<Shard>,
    acknowledged: ProduceReply,
    stages: Stages,
}

impl Future for Incoming {
    type Output = Reply;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Reply> {
        let this = &mut *self;
        let producing = this.producing.as_mut().expect("the broker has it");
        let Poll::Ready(outcome) = Pin::new(&mut producing.acknowledged).poll(cx) else {
            return Poll::Pending;
        };
        producing.stages.stamp_produced(outcome.times);
        let (shard, stages) = (&producing.shard, producing.stages);
        let Request::Produce(request) = &this.body else {
            unreachable!("the broker has nothing else");
        };
        let whose = Whose::of(&this.context, &stages, || about(shard, request));
        let written = (QuotaKey::Produce, this.context.frame_bytes);
        let wait_ms = this.context.hold_up(shard, Some(written));
        // A producer with `acks=0` reads no answer: it learns of an error by losing its connection.
        let then_close = request.acks == 0 && outcome.parts.iter().any(Result::is_err);
        let header = &this.context.header;
        let answer = (request.acks != 0).then(|| answer(shard, header, request, outcome, wait_ms));
        Poll::Ready(Reply {
            whose,
            then_close,
            ..this.context.reply(answer, None, stages)
        })
    }
}

/// The first partition that a request names, and how many others there are.
fn about(shard: &Shard, request: &WireRequest) -> String {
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

fn answer(
    shard: &Shard,
    header: &RequestHeader,
    request: &WireRequest,
    outcome: ProduceOutcome,
    wait_ms: i32,
) -> Encoded {
    let mut parts = outcome.parts.into_iter();
    let mut leaders = Vec::new();
    let mut answer = ProduceAnswer::new(header, request.topics.len());
    for topic in &request.topics {
        let partitions = topic.partitions.iter().map(|asked| {
            let part = parts.next().expect("the broker answers each part");
            let answer = partition(shard, &topic.topic, asked.index, part);
            leaders.extend(answer.current_leader);
            answer
        });
        answer.topic(&topic.topic, partitions);
    }
    assert!(
        parts.next().is_none(),
        "the broker answers nothing but the parts"
    );
    let endpoints = match leaders.is_empty() {
        true => Vec::new(),
        false => endpoints(&shard.identity, leaders.iter()),
    };
    answer.end(wait_ms, &endpoints)
}

fn partition(
    shard: &Shard,
    topic: &TopicRef,
    index: i32,
    part: Result<Produced, Box<ProduceRefusal>>,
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
            let record_errors = refusal.record_errors.into_iter();
            ProducePartitionResponse {
                log_start_offset: refusal.log_start_offset,
                record_errors: record_errors
                    .map(|(index, message)| RecordError {
                        batch_index: index,
                        message: message.map(text),
                    })
                    .collect(),
                error_message: refusal.message.map(text),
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
