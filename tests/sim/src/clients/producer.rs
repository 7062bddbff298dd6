//! Simulated producers. A non-idempotent producer sends each batch once. An idempotent producer
//! keeps up to five unacknowledged batches per partition and resends them in order, like the Java
//! client. It bumps its producer epoch if the broker has lost earlier sequences, which happens when
//! a power loss discards the unflushed records of a topic with `write.caching`.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_broker::Broker;
use tailwater_broker::produce::{PartitionBatch, ProduceParams};
use tailwater_metadata::{TopicTarget, error_code as code};
use tailwater_record::{BatchBuilder, BatchHeader, NewRecord};
use tailwater_shards::{sleep, spawn, wall_clock_ms};

use super::{Client, tp_of};
use crate::event::{BatchId, Event, Tp};
use crate::history::Produce;
use crate::model::Batch;

const IN_FLIGHT_MAX: usize = 5;
const TIMEOUT: Duration = Duration::from_millis(500);
const BACKOFF: Duration = Duration::from_millis(4);

/// An unacknowledged batch.
#[derive(Debug)]
struct Pending {
    batch: BatchId,
    sequence: i32,
    /// Whether the batch may be in the log: it was sent, and no response has rejected it.
    unsure: bool,
}

/// An idempotent producer's state for one partition.
#[derive(Debug)]
pub(super) struct Stream {
    id: i64,
    epoch: i16,
    next_sequence: i32,
    /// Unacknowledged batches, in sequence order.
    pending: VecDeque<Pending>,
    /// The most recently acknowledged batches of this producer epoch, in order, as (batch,
    /// sequence, offset). Together with the pending batches, these are the batches that the broker
    /// deduplicates; the test resends them on purpose.
    acknowledged: VecDeque<(BatchId, i32, i64)>,
    in_flight: usize,
    /// The number of batches sent on broken connections that the broker is still processing.
    orphaned: usize,
    failed: bool,
    /// Whether to bump the producer epoch and restart sequences. The bump waits until no pending
    /// batch can be in the log, because a batch resent with a new sequence would be duplicated.
    raise_epoch: bool,
}

impl Stream {
    fn new(id: i64, epoch: i16) -> Self {
        Self {
            id,
            epoch,
            next_sequence: 0,
            pending: VecDeque::new(),
            acknowledged: VecDeque::new(),
            in_flight: 0,
            orphaned: 0,
            failed: false,
            raise_epoch: false,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.in_flight == 0 && self.pending.is_empty()
    }

    /// Handles a lost connection. Returns whether there are batches to resend.
    pub(super) fn connection_lost(&mut self) -> bool {
        self.abandon_in_flight();
        self.failed = true;
        self.needs_retry()
    }

    /// Marks the in-flight batches as orphaned: the broker still processes them, but their
    /// responses are lost.
    pub(super) fn abandon_in_flight(&mut self) {
        self.orphaned += self.in_flight;
        self.in_flight = 0;
    }

    /// Clears the in-flight and orphaned counts after the broker process has exited.
    pub(super) fn clear_in_flight(&mut self) {
        self.in_flight = 0;
        self.orphaned = 0;
    }

    /// Clears the failure flag if the partition is idle. Returns whether batches need resending and
    /// none are in flight.
    fn needs_retry(&mut self) -> bool {
        if self.is_idle() {
            self.failed = false;
        }
        self.failed && self.in_flight == 0
    }

    /// Bumps the producer epoch and renumbers the pending batches, if a bump was requested and no
    /// pending batch can be in the log.
    fn renew(&mut self, records: impl Fn(BatchId) -> usize) {
        let any_in_flight = self.in_flight + self.orphaned > 0;
        let unsure = any_in_flight || self.pending.iter().any(|pending| pending.unsure);
        if !self.raise_epoch || unsure {
            return;
        }
        self.epoch += 1;
        self.next_sequence = 0;
        self.acknowledged.clear();
        for pending in &mut self.pending {
            pending.sequence = self.next_sequence;
            self.next_sequence += i32::try_from(records(pending.batch)).expect("value fits");
        }
        self.raise_epoch = false;
    }
}

/// One batch of a produce request.
struct Part {
    batch: BatchId,
    sequence: Option<(i64, i16, i32)>,
    /// Whether the batch counts as in flight, so that its response updates the pending batches.
    counted: bool,
    /// For a deliberate duplicate, the offset at which the original was acknowledged. The broker
    /// must return the same offset again.
    remembered_at: Option<i64>,
}

pub(super) async fn produce(broker: &Broker, client: &Rc<Client>, produce: &Produce) {
    let Some(topic) = client.topic(broker, produce.topic) else {
        return;
    };
    let acks = if client.is_idempotent() {
        -1
    } else {
        produce.acks
    };
    let count = produce
        .partitions
        .min(u8::try_from(topic.partitions).unwrap_or(u8::MAX));
    let connection = client.connection.get();
    let mut parts = Vec::new();
    for place in 0..count {
        if client.connection.get() != connection {
            break;
        }
        let tp = tp_of(&topic, produce.partition + place);
        if !client.is_idempotent() {
            let batch = new_batch(client, tp, acks, produce, false);
            parts.push(Part {
                batch,
                sequence: None,
                counted: false,
                remembered_at: None,
            });
        } else if let Some(part) = next_part(broker, client, tp, produce).await {
            parts.push(part);
        }
    }
    send(broker, client, connection, acks, parts).await;
}

pub(super) async fn request_producer_id(
    broker: &Broker,
    client: &Rc<Client>,
) -> Option<(i64, i16)> {
    let id = broker.allocate_producer_id().await.ok()?;
    let epoch = 0;
    client.world().report(Event::ProducerId { id });
    Some((id, epoch))
}

async fn ensure_stream(broker: &Broker, client: &Rc<Client>, tp: Tp) -> bool {
    if client.streams.borrow().contains_key(&tp) {
        return true;
    }
    let connection = client.connection.get();
    let Some((id, epoch)) = request_producer_id(broker, client).await else {
        return false;
    };
    if client.connection.get() != connection {
        return false;
    }
    let stream = Stream::new(id, epoch);
    client.streams.borrow_mut().insert(tp, stream);
    true
}

async fn next_part(
    broker: &Broker,
    client: &Rc<Client>,
    tp: Tp,
    produce: &Produce,
) -> Option<Part> {
    if !ensure_stream(broker, client, tp).await {
        return None;
    }
    if client.streams.borrow().get(&tp)?.pending.len() >= IN_FLIGHT_MAX {
        return None;
    }
    let batch = new_batch(client, tp, -1, produce, false);
    let mut streams = client.streams.borrow_mut();
    let stream = streams.get_mut(&tp)?;
    if stream.is_idle() {
        stream.renew(|_| 0);
    }
    let sequence = stream.next_sequence;
    stream.next_sequence += i32::from(produce.records);
    // Failed batches must be resent before new ones.
    let waits = stream.failed || stream.raise_epoch;
    stream.failed |= waits;
    stream.pending.push_back(Pending {
        batch,
        sequence,
        unsure: !waits,
    });
    if waits {
        return None;
    }
    stream.in_flight += 1;
    let sequence = Some((stream.id, stream.epoch, sequence));
    Some(Part {
        batch,
        sequence,
        counted: true,
        remembered_at: None,
    })
}

fn new_batch(client: &Client, tp: Tp, acks: i16, produce: &Produce, forbidden: bool) -> BatchId {
    let world = client.world();
    let mut model = world.model.borrow_mut();
    let base = wall_clock_ms() + i64::from(produce.time_s) * 1000;
    client.sent.set(client.sent.get() + 1);
    model.batches.push(Batch {
        client: client.index,
        tp,
        acks,
        order: client.sent.get(),
        forbidden,
        timestamps: (0..i64::from(produce.records))
            .map(|record| base - record * 7)
            .collect(),
        value_bytes: usize::from(produce.bytes),
        sent_cached: true,
        body: Bytes::new(),
        acked: None,
    });
    model.batches.len() - 1
}

/// Encodes a batch. Each record's value starts with the batch ID and the record index.
fn build(batch: &Batch, id: BatchId, sequence: Option<(i64, i16, i32)>) -> Bytes {
    let mut builder = BatchBuilder::new();
    if let Some((id, epoch, sequence)) = sequence {
        builder = builder.producer(id, epoch, sequence);
    }
    for (index, timestamp) in batch.timestamps.iter().enumerate() {
        let mut value = format!("{id:08}:{index:03}:").into_bytes();
        let filler = u8::try_from(id % 251 + 1).expect("value fits");
        value.resize(value.len() + batch.value_bytes, filler);
        builder.push(NewRecord {
            timestamp: *timestamp,
            value: Some(&value),
            ..NewRecord::default()
        });
    }
    builder.build()
}

async fn send(broker: &Broker, client: &Rc<Client>, connection: u64, acks: i16, parts: Vec<Part>) {
    if parts.is_empty() {
        return;
    }
    if client.connection.get() != connection {
        return complete_orphaned(client, &parts);
    }
    let world = client.world();
    let mut batches = Vec::new();
    for part in &parts {
        let mut model = world.model.borrow_mut();
        let body = build(&model.batches[part.batch], part.batch, part.sequence);
        let header = BatchHeader::parse(&body).expect("just built");
        model.register(header.crc, part.batch, body.clone());
        model.batches[part.batch].body = body.clone();
        let event = Event::Sent { batch: part.batch };
        model.apply(&event);
        let tp = model.batches[part.batch].tp;
        drop(model);
        world.report(event);
        batches.push(PartitionBatch {
            topic: TopicTarget::Known(tp.0),
            partition: tp.1,
            batch: body,
        });
    }
    let turn = client.answers.ask();
    let reply = broker
        .submit_produce(ProduceParams::new(acks, TIMEOUT), batches)
        .await;
    let client = client.clone();
    spawn("reply", async move {
        let outcome = reply.wait_for_results().await;
        let results = outcome.into_iter().map(|outcome| match outcome {
            Ok(produced) => Ok(produced.base_offset),
            Err(rejection) => Err(rejection.error.code()),
        });
        let results: Vec<Result<i64, i16>> = results.collect();
        let is_over = || client.connection.get() != connection;
        for (part, result) in parts.iter().zip(&results) {
            report(&client, part, *result, is_over());
        }
        if !client.answers.turn(turn, is_over).await {
            return complete_orphaned(&client, &parts);
        }
        let mut again = Vec::new();
        for (part, result) in parts.iter().zip(results) {
            if part.counted
                && let Some(tp) = responded(&client, part, result)
            {
                again.push(tp);
            }
        }
        client.answers.take();
        if !again.is_empty() {
            sleep(BACKOFF).await;
            client.retries.borrow_mut().extend(again);
            client.wakeup.notify_one();
        }
    })
    .detach();
}

/// Accounts for batches that completed after their connection closed.
fn complete_orphaned(client: &Client, parts: &[Part]) {
    let world = client.world();
    let model = world.model.borrow();
    let mut streams = client.streams.borrow_mut();
    for part in parts.iter().filter(|part| part.counted) {
        let tp = model.batches[part.batch].tp;
        let Some(stream) = streams.get_mut(&tp) else {
            continue;
        };
        stream.orphaned = stream.orphaned.saturating_sub(1);
        // An epoch bump may have been waiting for this batch.
        if stream.orphaned == 0 && stream.needs_retry() {
            client.retries.borrow_mut().push_back(tp);
            client.wakeup.notify_one();
        }
    }
}

/// Reports a produce result to the model as soon as the broker has it, regardless of response
/// order. A duplicate from a closed connection is not checked, because it may arrive after it has
/// left the deduplication window.
fn report(client: &Client, part: &Part, result: Result<i64, i16>, orphaned: bool) {
    let batch = part.batch;
    client.world().report(Event::Answered { batch, result });
    if let Some(base) = part.remembered_at.filter(|_| !orphaned) {
        let reported = Event::Repeated {
            batch,
            base,
            result,
        };
        client.world().report(reported);
    }
}

/// Handles a produce result. Returns the partition if it has batches to resend and none in flight.
fn responded(client: &Client, part: &Part, result: Result<i64, i16>) -> Option<Tp> {
    let world = client.world();
    let model = world.model.borrow();
    let tp = model.batches[part.batch].tp;
    let mut streams = client.streams.borrow_mut();
    let stream = streams.get_mut(&tp)?;
    stream.in_flight = stream.in_flight.saturating_sub(1);
    let at = stream
        .pending
        .iter()
        .position(|pending| pending.batch == part.batch);
    match (result, at) {
        (Ok(base), Some(at)) => {
            let done = stream.pending.remove(at);
            let done = done.map(|pending| (pending.batch, pending.sequence, base));
            stream.acknowledged.extend(done);
            // Acknowledgements may arrive out of sequence order.
            let acknowledged = stream.acknowledged.make_contiguous();
            acknowledged.sort_unstable_by_key(|(_, sequence, _)| *sequence);
            if stream.acknowledged.len() > IN_FLIGHT_MAX {
                stream.acknowledged.pop_front();
            }
        }
        (Err(code::DUPLICATE_SEQUENCE_NUMBER), Some(at)) => {
            stream.pending.remove(at);
            // The batch was appended at an unknown offset, so the contents of the deduplication
            // window are unknown.
            stream.acknowledged.clear();
        }
        (Err(code::UNKNOWN_TOPIC_OR_PARTITION | code::UNKNOWN_TOPIC_ID), _) => {
            stream.pending.clear();
            stream.acknowledged.clear();
            stream.raise_epoch = true;
            stream.failed = true;
        }
        // The partition may be permanently offline, so the producer gives up.
        (Err(code::KAFKA_STORAGE_ERROR), _) if model.may_be_offline(tp) => {
            stream.pending.clear();
            stream.acknowledged.clear();
            stream.raise_epoch = true;
            stream.failed = true;
        }
        (Err(code::INVALID_TIMESTAMP | code::MESSAGE_TOO_LARGE), Some(at)) => {
            stream.pending.remove(at);
            stream.raise_epoch = true;
            stream.failed = true;
        }
        (Err(code::OUT_OF_ORDER_SEQUENCE_NUMBER), Some(at)) => {
            stream.pending[at].unsure = false;
            stream.failed = true;
            // If this is the oldest pending batch, all earlier ones were acknowledged or abandoned,
            // so the broker lacks their sequences.
            stream.raise_epoch |= at == 0;
        }
        (Err(_), Some(at)) => {
            // This attempt may have appended the batch, even if an earlier attempt was rejected.
            stream.pending[at].unsure = true;
            stream.failed = true;
        }
        (_, None) => {}
    }
    stream.needs_retry().then_some(tp)
}

/// Resends all unacknowledged batches of a partition, in order.
pub(super) async fn retry(broker: &Broker, client: &Rc<Client>, tp: Tp) {
    let connection = client.connection.get();
    let parts: Vec<Part> = {
        let world = client.world();
        let model = world.model.borrow();
        let mut streams = client.streams.borrow_mut();
        let Some(stream) = streams.get_mut(&tp) else {
            return;
        };
        if stream.in_flight > 0 {
            return;
        }
        stream.renew(|batch| model.batches[batch].timestamps.len());
        stream.failed = false;
        stream.in_flight = stream.pending.len();
        let id = stream.id;
        let epoch = stream.epoch;
        let part = |pending: &mut Pending| {
            pending.unsure = true;
            Part {
                batch: pending.batch,
                sequence: Some((id, epoch, pending.sequence)),
                counted: true,
                remembered_at: None,
            }
        };
        stream.pending.iter_mut().map(part).collect()
    };
    for part in parts {
        send(broker, client, connection, -1, vec![part]).await;
    }
}

/// Resends each partition's deduplication window: the last five batches that the broker may have
/// appended.
pub(super) async fn send_again(broker: &Broker, client: &Rc<Client>) {
    let connection = client.connection.get();
    let parts: Vec<Part> = {
        let mut streams = client.streams.borrow_mut();
        let world = client.world();
        let model = world.model.borrow();
        let mut parts = Vec::new();
        for (tp, stream) in streams.iter_mut() {
            // Skip partitions that may have lost unflushed records under write caching. The broker
            // would append a lost batch again, possibly after rejecting the next batch but before
            // receiving the duplicate of that next batch sent here.
            if stream.raise_epoch || model.may_have_lost_data(*tp) {
                continue;
            }
            let done = stream.acknowledged.iter();
            let done = done.map(|(batch, sequence, base)| (*batch, *sequence, Some(*base)));
            let sent = stream.pending.iter().take_while(|pending| pending.unsure);
            let sent = sent.map(|pending| (pending.batch, pending.sequence, None));
            let all: Vec<_> = done.chain(sent).collect();
            let older = all.len().saturating_sub(IN_FLIGHT_MAX);
            let part = |(batch, sequence, base): &(BatchId, i32, Option<i64>)| Part {
                batch: *batch,
                sequence: Some((stream.id, stream.epoch, *sequence)),
                counted: base.is_none(),
                remembered_at: *base,
            };
            let copies = all.iter().skip(older).map(part);
            // Duplicates of pending batches count as in flight, because they may be appended.
            let first = parts.len();
            parts.extend(copies);
            stream.in_flight += parts[first..].iter().filter(|part| part.counted).count();
        }
        parts
    };
    for part in parts {
        send(broker, client, connection, -1, vec![part]).await;
    }
}

/// Sends a batch that skips a sequence number. Does so only when nothing is in flight, because the
/// outcome would otherwise depend on timing.
pub(super) async fn leave_gap(broker: &Broker, client: &Rc<Client>, topic: u8, partition: u8) {
    let Some(topic) = client.topic(broker, topic) else {
        return;
    };
    let tp = tp_of(&topic, partition);
    let sequence = {
        let streams = client.streams.borrow();
        // If write-cached data was lost, the broker may not know the producer and would accept any
        // sequence.
        let lossy = client.world().model.borrow().may_have_lost_data(tp);
        let ready = |s: &&Stream| {
            s.is_idle() && s.orphaned == 0 && !s.raise_epoch && !s.acknowledged.is_empty() && !lossy
        };
        let Some(stream) = streams.get(&tp).filter(ready) else {
            return;
        };
        (stream.id, stream.epoch, stream.next_sequence + 1)
    };
    let produce = Produce {
        topic: 0,
        partition,
        partitions: 1,
        records: 1,
        bytes: 20,
        acks: -1,
        time_s: 0,
    };
    let batch = new_batch(client, tp, -1, &produce, true);
    let sequence = Some(sequence);
    send(
        broker,
        client,
        client.connection.get(),
        -1,
        vec![Part {
            batch,
            sequence,
            counted: false,
            remembered_at: None,
        }],
    )
    .await;
}
