//! Reads back all data while the clients are idle: after each broker startup and at the end of a
//! history (one simulated test run).

use std::rc::Rc;

use tailwater_broker::Broker;
use tailwater_broker::fetch::FetchOutcome;
use tailwater_broker::offsets::{EpochQuery, OffsetQuery};
use tailwater_metadata::{Topic, TopicTarget, error_code as code};
use tailwater_partition::Isolation;
use tailwater_shards::{now, wall_clock_ms};

use crate::clients::{name, parse, request, scan};
use crate::event::{Event, FetchedBatch, FullRead, Tp};
use crate::groups;
use crate::history::KEYED;
use crate::transactions;
use crate::world::World;

/// The number of timestamp lookups to sample per partition.
const TIMES_MAX: usize = 4;
/// The time within which remote records must be returned.
const DOWNLOAD_WAIT_MS: u32 = 5_000;

/// Reads every partition of every topic, after ending the bucket's faults.
pub(crate) async fn read_everything(broker: &Broker, world: &Rc<World>) {
    if let Some(bucket) = world.bucket() {
        bucket.heal();
    }
    let image = broker.image();
    if image.topic(OFFSETS_TOPIC).is_some() {
        groups::read_all(broker, world).await;
    }
    if image.topic(&name(transactions::TOPIC)).is_some() {
        // Half of the time, do not wait for open transactions, so that their producers can continue
        // them.
        let waits = world.flags.borrow_mut().one_in(2);
        transactions::read_all(broker, world, waits).await;
    }
    for topic in image.topics() {
        let is_read = *topic.name == *name(transactions::TOPIC);
        if INTERNAL_TOPICS.contains(&&*topic.name) || is_read {
            continue;
        }
        for partition in 0..topic.partitions {
            let tp = (topic.id, partition);
            if *topic.name == *name(KEYED) {
                if let Some(mut read) = scan(broker, world, tp, 0, 1 << 20).await {
                    read.is_full = true;
                    world.report(Event::KeyedRead(Box::new(read)));
                }
                continue;
            }
            if let Some(read) = read_undisturbed(broker, world, topic, tp).await {
                // Refresh the model's clock: on a slow disk the read can take longer than any step,
                // and records may have expired meanwhile.
                let wall_ms = wall_clock_ms();
                world.report(Event::Clock { wall_ms });
                world.report(Event::FullRead(Box::new(read)));
            }
        }
    }
}

/// The coordinators' internal topics, which are checked through coordinator requests instead of
/// fetches.
pub(crate) const INTERNAL_TOPICS: [&str; 2] = [OFFSETS_TOPIC, "__transaction_state"];
const OFFSETS_TOPIC: &str = "__consumer_offsets";

/// Rereads a partition until a read completes without retention moving the log start offset, so
/// that all results describe one state. Terminates because no client is appending.
async fn read_undisturbed(
    broker: &Broker,
    world: &World,
    topic: &Topic,
    tp: Tp,
) -> Option<FullRead> {
    loop {
        let read = read(broker, world, topic, tp).await?;
        let log_start = offset(broker, tp, -2).await.map(|(start, _, _)| start);
        // If the log start offset is unavailable, the partition is unreadable and a retry would not
        // help.
        if log_start.map_or(true, |log_start| log_start == read.log_start) {
            return Some(read);
        }
    }
}

async fn read(broker: &Broker, world: &World, topic: &Topic, tp: Tp) -> Option<FullRead> {
    let mut read = FullRead {
        tp,
        error: None,
        log_start: -1,
        high_watermark: -1,
        last_stable: -1,
        leader_epoch: broker.partition_state(topic, tp.1).leader_epoch,
        batches: Vec::new(),
        times: Vec::new(),
        epochs: Vec::new(),
        probes: Vec::new(),
    };
    let mut at = match offset(broker, tp, -2).await {
        Ok((offset, _, _)) => offset,
        Err(code) => {
            read.error = Some(code);
            return Some(read);
        }
    };
    read.log_start = at;
    loop {
        let outcome = fetch(broker, world, tp, at, Isolation::ReadUncommitted).await;
        let part = outcome.partitions.first()?;
        if let Some(error) = &part.error {
            read.error = Some(error.code());
            return Some(read);
        }
        read.high_watermark = part.high_watermark;
        read.last_stable = part.last_stable_offset;
        let found = match parse(&world.model.borrow(), tp, &part.records) {
            Ok(found) => found,
            Err(message) => {
                world.report(Event::InvalidData { message });
                return None;
            }
        };
        let Some(last) = found.last() else { break };
        at = last.end;
        read.batches.extend(found);
        if at >= read.high_watermark {
            break;
        }
    }
    probe(broker, world, &mut read).await;
    Some(read)
}

/// Samples timestamp lookups and fetches from the middle of batches, and queries the end offset of
/// every leader epoch.
async fn probe(broker: &Broker, world: &World, read: &mut FullRead) {
    let tp = read.tp;
    let step = (read.batches.len() / TIMES_MAX).max(1);
    let chosen: Vec<FetchedBatch> = read.batches.iter().step_by(step).cloned().collect();
    for found in chosen {
        let time = world.model.borrow().time_of(&found, 0);
        if let Ok(hit) = offset(broker, tp, time).await {
            read.times.push((time, hit));
        }
        let from = (found.base + found.end) / 2;
        let outcome = fetch(broker, world, tp, from, Isolation::ReadUncommitted).await;
        if let Some(part) = outcome
            .partitions
            .first()
            .filter(|part| part.error.is_none())
        {
            let parsed = parse(&world.model.borrow(), tp, &part.records);
            let base = parsed
                .ok()
                .and_then(|found| found.first().map(|found| found.base));
            read.probes.push((from, base));
        }
    }
    let mut epochs: Vec<i32> = read.batches.iter().map(|found| found.epoch).collect();
    epochs.dedup();
    for epoch in epochs {
        let query = EpochQuery {
            topic: TopicTarget::Known(tp.0),
            partition: tp.1,
            current_leader_epoch: -1,
            leader_epoch: epoch,
        };
        if let Some(Ok(end)) = broker.epoch_ends(vec![query]).await.first() {
            read.epochs
                .push((epoch, (end.leader_epoch, end.end_offset)));
        }
    }
}

/// Fetches one partition, and waits only if the records must be downloaded.
pub(crate) async fn fetch(
    broker: &Broker,
    world: &World,
    tp: Tp,
    from: i64,
    isolation: Isolation,
) -> FetchOutcome {
    let request = |wait_ms| request(&[(tp, from, -1)], 1 << 20, wait_ms, isolation);
    let began_ns = now().as_nanos();
    let outcome = broker.fetch(request(0)).await;
    // Only this read holds response memory for long. Fetches that waited for it may end before the
    // download does.
    world.report(Event::PartitionScanned {
        took_ns: now().as_nanos() - began_ns,
    });
    let mut parts = outcome.partitions.iter();
    if parts.all(|part| part.error.is_none() && part.records.is_empty())
        && is_remote(broker, world, tp, from).await
    {
        return broker.fetch(request(DOWNLOAD_WAIT_MS)).await;
    }
    outcome
}

/// Returns whether the broker uses tiered storage and `from` is below the partition's local log
/// start offset. A deleted topic and a broker that is shutting down do not report that offset, so
/// any offset then counts.
pub(crate) async fn is_remote(broker: &Broker, world: &World, tp: Tp, from: i64) -> bool {
    world.bucket().is_some()
        && match offset(broker, tp, -4).await {
            Ok((start, _, _)) => from < start,
            Err(error) => matches!(
                error,
                code::NOT_LEADER_OR_FOLLOWER
                    | code::UNKNOWN_TOPIC_OR_PARTITION
                    | code::UNKNOWN_TOPIC_ID
            ),
        }
}

async fn offset(broker: &Broker, tp: Tp, timestamp: i64) -> Result<(i64, i64, i32), i16> {
    let query = OffsetQuery {
        topic: TopicTarget::Known(tp.0),
        partition: tp.1,
        current_leader_epoch: -1,
        timestamp,
    };
    let outcome = broker
        .list_offsets(Isolation::ReadUncommitted, vec![query])
        .await;
    match outcome.into_iter().next() {
        Some(Ok(found)) => Ok((found.offset, found.timestamp, found.leader_epoch)),
        Some(Err(error)) => Err(error.code()),
        None => Err(-1),
    }
}
