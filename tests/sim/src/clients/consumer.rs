//! Simulated consumers, which fetch by offset, long-poll and track leader epochs.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use tailwater_broker::Broker;
use tailwater_broker::fetch::{FetchOutcome, FetchPartition, FetchRequest, FetchedPartition};
use tailwater_broker::response_memory::ResponseReservation;
use tailwater_metadata::{Topic, TopicKey, error_code as code};
use tailwater_partition::Isolation;
use tailwater_record::{
    BatchHeader, Limits, RecordStream, TimestampType, Workspace, batches, crc_is_valid,
};

use tailwater_shards::{Allocation, allocation_of, sleep, spawn};

use super::{Client, tp_of};
use crate::checker::is_remote;
use crate::event::{Event, Fetched, FetchedBatch, Tp};
use crate::history::{CONSUMERS, Fetch, From, PRODUCERS};
use crate::model::Model;
use crate::world::World;

/// The index of the only consumer that uses a fetch session.
const IN_SESSION: u8 = PRODUCERS + CONSUMERS - 1;

pub(super) async fn fetch(broker: &Broker, client: &Rc<Client>, fetch: &Fetch) {
    let Some(topic) = client.topic(broker, fetch.topic) else {
        return;
    };
    let world = client.world();
    let mut wants = wanted(client, fetch, &topic);
    let isolation = if fetch.committed {
        Isolation::ReadCommitted
    } else {
        Isolation::ReadUncommitted
    };
    let mut request = request(&wants, fetch.bytes_max, fetch.wait_ms, isolation);
    let in_session = client.index == IN_SESSION && fetch.from == From::Next;
    if in_session {
        let mut session = client.session.borrow_mut();
        let positions = client.positions.borrow();
        let requested = session.ask(request, &wants, &positions, fetch.forgets);
        request = requested.request;
        wants = requested.wants;
    }
    let id = world.next_fetch.get();
    world.next_fetch.set(id + 1);
    world.report(Event::FetchBegan {
        fetch: id,
        wants: wants.iter().map(|(tp, from, _)| (*tp, *from)).collect(),
        wait_ms: fetch.wait_ms,
    });
    let lags = client.unread.get() > 0;
    let (outcome, held) = broker
        .fetch_with_reservation(request, None, &move || lags)
        .await;
    world.report(Event::Replied {
        client: client.index,
        bytes: kept_bytes(&outcome),
        held: held.as_ref().map_or(0, ResponseReservation::bytes),
    });
    if let Some(held) = held {
        take_slowly(client, &outcome, held, fetch.takes_ms);
    }
    if in_session {
        let generation = world.model.borrow().generation;
        let responded = client.session.borrow_mut().responded(&outcome, generation);
        if let Err(code) = responded {
            world.report(Event::SessionLost { code });
        }
    }
    let refused = outcome.error.is_some();
    for part in outcome.partitions {
        let TopicKey::Id(topic) = part.topic else {
            continue;
        };
        let tp = (topic, part.partition);
        let requested = wants.iter().find(|(wanted, _, _)| *wanted == tp);
        let (_, from, last_epoch) = requested.copied().unwrap_or((tp, -1, -1));
        let Some(fetched) = to_fetched(&world, id, client.index, tp, from, last_epoch, &part)
        else {
            continue;
        };
        if matches!(
            fetched.error,
            Some(code::UNKNOWN_TOPIC_ID | code::UNKNOWN_TOPIC_OR_PARTITION)
        ) {
            client.session.borrow_mut().lost(tp);
        }
        if fetch.from == From::Next {
            follow(client, &world, &fetched);
        }
        world.report(Event::Fetched(Box::new(fetched)));
    }
    for (tp, from, _) in wants {
        if is_remote(broker, &world, tp, from).await {
            world.report(Event::FetchWasRemote { fetch: id, tp });
        }
    }
    world.report(Event::FetchEnded { fetch: id, refused });
}

/// Returns the fetch positions as (partition, offset, leader epoch of the previous record).
fn wanted(client: &Client, fetch: &Fetch, topic: &Topic) -> Vec<(Tp, i64, i32)> {
    let world = client.world();
    let count = u8::try_from(topic.partitions).unwrap_or(u8::MAX);
    let places = 0..fetch.partitions.min(count);
    let want = |place| {
        let tp = tp_of(topic, fetch.partition + place);
        let position = client.positions.borrow().get(&tp).copied();
        let (next, epoch) = position.unwrap_or((0, -1));
        match fetch.from {
            From::Next => (tp, next, epoch),
            From::Start => (tp, world.model.borrow().log_start(tp), -1),
            From::Before(part) => (tp, next * i64::from(part) / 256, -1),
        }
    };
    places.map(want).collect()
}

/// Returns the bytes of memory that the fetched records keep allocated. A slice of one of this
/// shard's buffers counts as the whole buffer.
fn kept_bytes(outcome: &FetchOutcome) -> usize {
    let slices = outcome.partitions.iter().flat_map(|part| &part.records);
    let mut buffers = BTreeMap::new();
    for slice in slices {
        let own = Allocation {
            address: slice.as_ptr().addr(),
            bytes: slice.len(),
        };
        let Allocation { address, bytes } = allocation_of(slice).unwrap_or(own);
        buffers.insert(address, bytes);
    }
    buffers.values().sum()
}

/// Simulates a slow reader by holding the response and its memory reservation for `takes_ms`.
fn take_slowly(
    client: &Rc<Client>,
    outcome: &FetchOutcome,
    held: ResponseReservation,
    takes_ms: u32,
) {
    let parts = outcome.partitions.iter();
    let records: Vec<Bytes> = parts.flat_map(|part| part.records.clone()).collect();
    let client = client.clone();
    client.unread.set(client.unread.get() + 1);
    spawn("reader", async move {
        sleep(Duration::from_millis(u64::from(takes_ms))).await;
        client.unread.set(client.unread.get() - 1);
        drop(records);
        drop(held);
    })
    .detach();
}

/// Builds a fetch request without a session.
pub(crate) fn request(
    wants: &[(Tp, i64, i32)],
    bytes_max: i32,
    wait_ms: u32,
    isolation: Isolation,
) -> FetchRequest {
    let partition = |(tp, from, epoch): &(Tp, i64, i32)| FetchPartition {
        topic: TopicKey::Id(tp.0),
        partition: tp.1,
        current_leader_epoch: -1,
        fetch_offset: *from,
        last_fetched_epoch: *epoch,
        log_start_offset: -1,
        max_bytes: bytes_max,
    };
    FetchRequest {
        max_wait: Duration::from_millis(u64::from(wait_ms)),
        min_bytes: 1,
        max_bytes: bytes_max.max(1),
        isolation,
        session_id: 0,
        session_epoch: -1,
        uses_topic_ids: true,
        partitions: wants.iter().map(partition).collect(),
        forgotten: Vec::new(),
        rack: None,
    }
}

/// Advances the consumer's position, or resets it after log divergence or an out-of-range offset.
fn follow(client: &Client, world: &World, fetched: &Fetched) {
    let mut positions = client.positions.borrow_mut();
    let position = positions.entry(fetched.tp).or_insert((0, -1));
    if let Some((_, end)) = fetched.diverging {
        *position = (end.min(position.0), -1);
    } else if fetched.error == Some(code::OFFSET_OUT_OF_RANGE) {
        *position = (world.model.borrow().log_start(fetched.tp), -1);
    } else if let Some(last) = fetched.batches.last() {
        *position = (last.end, last.epoch);
    }
}

fn to_fetched(
    world: &World,
    fetch: u64,
    client: u8,
    tp: Tp,
    from: i64,
    last_epoch: i32,
    part: &FetchedPartition,
) -> Option<Fetched> {
    let batches = match parse(&world.model.borrow(), tp, &part.records) {
        Ok(batches) => batches,
        Err(message) => {
            world.report(Event::InvalidData { message });
            return None;
        }
    };
    Some(Fetched {
        fetch,
        client,
        tp,
        from,
        last_epoch,
        error: part.error.as_ref().map(|error| error.code()),
        high_watermark: part.high_watermark,
        last_stable: part.last_stable_offset,
        log_start: part.log_start_offset,
        diverging: part
            .diverging_epoch
            .map(|end| (end.leader_epoch, end.end_offset)),
        batches,
    })
}

/// Parses fetched data and matches each batch to the one that a client sent. Compares all bytes
/// except those that the broker rewrites because of the topic's configuration.
pub(crate) fn parse(model: &Model, tp: Tp, records: &[Bytes]) -> Result<Vec<FetchedBatch>, String> {
    let bytes: Bytes = match records {
        [] => return Ok(Vec::new()),
        [single] => single.clone(),
        many => many.concat().into(),
    };
    let mut all = Vec::new();
    for found in batches(&bytes) {
        let found =
            found.map_err(|error| format!("{tp:?}: fetched data is not a valid batch: {error}"))?;
        let body = bytes.slice(found.range);
        let header = found.header;
        let at = header.base_offset;
        let batch = match model.by_crc(header.crc) {
            Some((batch, sent)) if sent.get(17..) == body.get(17..) => batch,
            _ => rewritten(model, &body, &header).ok_or_else(|| {
                format!("{tp:?}: the batch fetched at offset {at} was never produced")
            })?,
        };
        let sent = model.batches.get(batch).ok_or("unknown batch id")?;
        if sent.tp != tp {
            return Err(format!(
                "{tp:?}: the batch fetched at offset {at} was produced to {:?}",
                sent.tp
            ));
        }
        let log_append = header.attributes.timestamp_type() == TimestampType::LogAppendTime;
        all.push(FetchedBatch {
            batch,
            base: at,
            end: header.next_offset(),
            epoch: header.partition_leader_epoch,
            append_time: log_append.then_some(header.max_timestamp),
            bytes: body,
        });
    }
    Ok(all)
}

/// Identifies the original of a batch that the broker recompressed or stamped with LogAppendTime.
fn rewritten(model: &Model, body: &[u8], header: &BatchHeader) -> Option<usize> {
    if !crc_is_valid(body) {
        return None;
    }
    let mut workspace = Workspace::new();
    let limits = Limits::default();
    let mut stream = RecordStream::new(body, header, &limits, &mut workspace).ok()?;
    let mut batch = None;
    let mut count = 0;
    while let Some(record) = stream.next().ok()? {
        let value = record.value?;
        let text = std::str::from_utf8(value.get(..12)?).ok()?;
        let id = text.get(..8)?.parse::<usize>().ok()?;
        let index = text.get(9..12)?.parse::<usize>().ok()?;
        if index != count || batch.is_some_and(|batch| batch != id) {
            return None;
        }
        let sent = model.batches.get(id)?;
        if value.len() != 13 + sent.value_bytes {
            return None;
        }
        batch = Some(id);
        count += 1;
    }
    let batch = batch?;
    (model.batches.get(batch)?.timestamps.len() == count).then_some(batch)
}
