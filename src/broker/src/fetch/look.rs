//! One read pass over the ready partitions of a fetch, across their owning shards.

use super::interest::{Interest, Slot};
use super::looked::Looked;
use super::memory::SLACK_BYTES;
use super::read::{ReadOutcome, ReadPart, ReadRequest, Reading, read};
use super::rounds::Terms;
use crate::broker::Inner;
use crate::messages::{ShardReply, ShardRequest};
use crate::metadata::{MetadataImage, TopicKey};
use crate::{BrokerError, Parts};
use futures_util::future::FutureExt;
use std::cell::RefCell;
use std::rc::Rc;
use tailwater_shards::ShardId;
use tailwater_storage::TopicPartition;

/// The amount and source of the data that a read pass may return.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Takes {
    /// Reads up to the reserved memory. The first partition with data returns one batch regardless of its size.
    All,
    /// Reads a small amount from the cache, to be copied, without reserved memory. The disk is not read, because even a
    /// small disk read needs a large buffer and nothing would limit how many run at once.
    Little,
}

/// The reads for one shard, each with its slot index.
type Share = Parts<(usize, ReadPart)>;

/// The reads of one pass, grouped by owning shard.
type Shares = Parts<(ShardId, Share)>;

fn share_of(shares: &mut Shares, owner: ShardId) -> &mut Share {
    let known = shares.iter().position(|(shard, _)| *shard == owner);
    let at = known.unwrap_or_else(|| {
        shares.push((owner, Share::new()));
        shares.len() - 1
    });
    &mut shares[at].1
}

/// Reads the ready partitions: local ones directly, and remote ones from their tail snapshots or with one message per
/// shard. Returns `None` if [`Takes::Little`] cannot serve the first partition that has data, which has waited longest
/// and must not be starved by the others.
pub(super) async fn look(
    broker: &Rc<Inner>,
    interest: &RefCell<Interest>,
    terms: &Terms,
    bytes_max: usize,
    watch: bool,
    takes: Takes,
) -> Option<Looked> {
    let image = broker.image();
    let ready = interest.borrow_mut().take_ready();
    let mut found = Parts::with_capacity(ready.len());
    // Tail snapshots may use half of the limit; the rest is left for lagging partitions.
    let shares = share_out(
        broker,
        interest,
        terms,
        &ready,
        watch,
        bytes_max / 2,
        &mut found,
    );
    let posted_bytes: usize = found.iter().map(|(_, outcome)| outcome.bytes).sum();
    let set = interest.borrow().id;
    let (first_batch, memory_only) = (takes == Takes::All, takes == Takes::Little);
    let request = |parts, bytes_max, first_batch, slack_max| ReadRequest {
        isolation: terms.isolation,
        bytes_max,
        first_batch,
        memory_only,
        slack_max,
        set,
        standing: terms.standing,
        parts,
    };
    // Split the byte limit between the owning shards, so that together they do not exceed it.
    let owners = shares.len().max(1);
    let slack_max = SLACK_BYTES / owners;
    let request_of = |parts| {
        let first_batch = first_batch && owners == 1 && posted_bytes == 0;
        request(
            parts,
            (bytes_max - posted_bytes) / owners,
            first_batch,
            slack_max,
        )
    };
    ask_all(broker, terms, shares, request_of, &mut found).await;
    let mut looked = Looked::new(found);
    let found = looked.bytes();
    assert!(owners == 1 || found <= bytes_max, "read exceeded the fetch's byte limit");
    if takes == Takes::Little && starved_first(&ready, &looked).is_some() {
        return None;
    }
    // If the starved partition has been deleted meanwhile, move on to the next. Each is read at most once more.
    while first_batch && let Some(place) = starved_first(&ready, &looked) {
        let part = part_of(broker, terms, &image, interest, place, false);
        let outcome = match part {
            Err(refused) => Some(*refused),
            Ok(part) => {
                let owner = broker.owner(part.tp);
                let left = bytes_max.saturating_sub(found);
                let request = request(Parts::from_iter([part]), left, true, slack_max);
                let asked = ask(broker, owner, request).await;
                terms.asked(owner != broker.shard, asked).await.pop()
            }
        };
        let outcome = outcome.unwrap_or_else(|| ReadOutcome::failed(BrokerError::ShuttingDown));
        let starved = false;
        if let Some(before) = looked.get_mut(place) {
            *before = ReadOutcome { starved, ..outcome };
        }
    }
    keep_within(&ready, &mut looked, bytes_max);
    Some(looked)
}

/// Groups the reads by owning shard. Reads that fail immediately, or that tail snapshots serve within a total of
/// `posted_bytes_max`, are added to `found` instead.
fn share_out(
    broker: &Inner,
    interest: &RefCell<Interest>,
    terms: &Terms,
    ready: &[usize],
    watch: bool,
    mut posted_bytes_max: usize,
    found: &mut Parts<(usize, ReadOutcome)>,
) -> Shares {
    let (image, mut shares) = (broker.image(), Shares::new());
    for &place in ready {
        match part_of(broker, terms, &image, interest, place, watch) {
            Err(refused) => found.push((place, *refused)),
            Ok(part) => match posted(interest, place, &part, terms, posted_bytes_max) {
                Some(outcome) => {
                    posted_bytes_max -= outcome.bytes;
                    found.push((place, outcome));
                }
                None => share_of(&mut shares, broker.owner(part.tp)).push((place, part)),
            },
        }
    }
    shares
}

/// Serves a read from the partition's tail snapshot, if possible.
fn posted(
    interest: &RefCell<Interest>,
    place: usize,
    part: &ReadPart,
    terms: &Terms,
    bytes_max: usize,
) -> Option<ReadOutcome> {
    let interest = interest.borrow();
    interest
        .slot(place)?
        .bulletin
        .as_ref()?
        .read(part, terms.isolation, bytes_max)
}

/// Returns the first partition with data if not even one of its batches fit in its shard's byte limit. That partition
/// is then read again without the limit, to prevent starvation.
fn starved_first(ready: &[usize], looked: &Looked) -> Option<usize> {
    let mut found = ready
        .iter()
        .filter_map(|place| Some((*place, looked.get(*place)?)));
    let (place, first) = found.find(|(_, outcome)| outcome.bytes > 0 || outcome.starved)?;
    first.starved.then_some(place)
}

/// Sends each owning shard its reads, then waits for all results.
async fn ask_all(
    broker: &Rc<Inner>,
    terms: &Terms,
    mut shares: Shares,
    request: impl Fn(Parts<ReadPart>) -> ReadRequest,
    found: &mut Parts<(usize, ReadOutcome)>,
) {
    // Send to remote shards first and collect their results last, so that they work in parallel with this shard.
    shares.sort_unstable_by_key(|(owner, _)| *owner == broker.shard);
    let is_away = shares
        .first()
        .is_some_and(|(owner, _)| *owner != broker.shard);
    let mut asked: Parts<(Parts<usize>, Reading)> = Parts::new();
    for (owner, share) in shares {
        let (places, parts): (Parts<usize>, Parts<ReadPart>) = share.into_iter().unzip();
        asked.push((places, ask(broker, owner, request(parts)).await));
    }
    let answers = async {
        while let Some((places, reading)) = asked.pop() {
            found.extend(places.into_iter().zip(reading.await));
        }
    };
    terms.asked(is_away, answers).await;
}

async fn ask(broker: &Rc<Inner>, owner: ShardId, request: ReadRequest) -> Reading {
    if owner == broker.shard {
        return read(broker, request);
    }
    let count = request.parts.len();
    let request = ShardRequest::Read(Box::new(request));
    let reply = broker.send(owner, request).await;
    let outcomes = async move {
        match reply.await {
            Ok(ShardReply::Read(outcomes)) => outcomes.into(),
            _ => (0..count)
                .map(|_| ReadOutcome::failed(BrokerError::ShuttingDown))
                .collect(),
        }
    };
    Reading::Right(outcomes.boxed_local())
}

/// Builds the read for the owning shard, with a marker if the partition is to be watched and is not yet. Returns the
/// outcome as an error if it is known without a read.
fn part_of(
    broker: &Inner,
    terms: &Terms,
    image: &MetadataImage,
    interest: &RefCell<Interest>,
    place: usize,
    watch: bool,
) -> Result<ReadPart, Box<ReadOutcome>> {
    let mut interest = interest.borrow_mut();
    let slot = interest.slot_mut(place).expect("ready slot is occupied");
    let refused = |error| Box::new(ReadOutcome::failed(error));
    let topic = image.topic_by_key(&slot.wanted.topic);
    let topic = topic.ok_or_else(|| refused(why_gone(image, slot)))?;
    if slot.topic_name.is_none() {
        slot.topic_name = Some(topic.name.clone());
    }
    if !(0..topic.partitions).contains(&slot.wanted.partition) {
        return Err(refused(BrokerError::UnknownTopicOrPartition));
    }
    let tp = TopicPartition::new(topic.id, slot.wanted.partition);
    if !terms.reach.covers_partition(broker, tp) {
        // No watch is registered, so the error repeats until the client removes the partition.
        return Err(Box::new(ReadOutcome {
            leader_epoch: Some(broker.leader_epoch(topic, tp.partition)),
            ..ReadOutcome::failed(BrokerError::NotLeaderOrFollower)
        }));
    }
    let part = ReadPart {
        tp,
        current_leader_epoch: slot.wanted.current_leader_epoch,
        fetch_offset: slot.wanted.fetch_offset,
        last_fetched_epoch: slot.wanted.last_fetched_epoch,
        bytes_max: usize::try_from(slot.wanted.max_bytes).unwrap_or(0),
        watch: None,
        wants_bulletin: watch && slot.bulletin.is_none() && broker.owner(tp) != broker.shard,
    };
    let watch = watch.then(|| interest.watch(place, tp)).flatten();
    Ok(ReadPart { watch, ..part })
}

/// Returns the error for a missing topic. As in Kafka, a topic ID that resolved earlier gives INCONSISTENT_TOPIC_ID if
/// another topic now has its name.
fn why_gone(image: &MetadataImage, slot: &Slot) -> BrokerError {
    let successor = match (&slot.wanted.topic, &slot.topic_name) {
        (TopicKey::Name(_), _) => None,
        (TopicKey::Id(_), None) => return BrokerError::UnknownTopicId,
        (TopicKey::Id(_), Some(name)) => image.topic(name),
    };
    match successor {
        Some(successor) if (0..successor.partitions).contains(&slot.wanted.partition) => {
            BrokerError::InconsistentTopicId
        }
        _ => BrokerError::UnknownTopicOrPartition,
    }
}

/// Drops the records of partitions that no longer fit after an oversized first batch. A later fetch reads them.
fn keep_within(ready: &[usize], looked: &mut Looked, bytes_max: usize) {
    let mut total = 0;
    for place in ready {
        let Some(outcome) = looked.get_mut(*place) else {
            continue;
        };
        if total > 0 && total + outcome.bytes > bytes_max {
            outcome.records.clear();
            outcome.bytes = 0;
        }
        total += outcome.bytes;
    }
}
