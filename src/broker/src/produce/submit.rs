//! The connection's side of a produce: check, split by owner, hand over, gather.

#![allow(
    clippy::async_yields_async,
    reason = "the order is fixed first, and the reply awaited later"
)]

use super::append::{AppendPart, AppendReply, AppendRequest, Appending, append};
use super::check::{check, refusal_before_acks};
use super::times::{OwnerTimes, ProduceTimes};
use super::transactional;
use super::{PartOutcome, ProduceOutcome, ProducePart, ProduceRequest};
use crate::broker::Inner;
use crate::messages::{ShardReply, ShardRequest};
use crate::metadata::{MetadataImage, Topic, TopicTarget};
use crate::partition::Acks;
use crate::reach::Reach;
use crate::{BrokerError, Parts};
use futures_util::future::{Either, FutureExt, LocalBoxFuture, Ready, ready};
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tailwater_shards::{ShardId, now, wall_clock_ms};
use tailwater_storage::TopicPartition;

/// The second stage of a produce: resolves when what `acks` promises holds. With acks=0 it
/// resolves once each owner has taken or refused its batches; nothing is awaited of the disk.
pub struct ProduceReply {
    /// None for the parts whose owner has not answered.
    outcomes: Parts<Option<PartOutcome>>,
    times: ProduceTimes,
    /// What this shard owns.
    own: Option<Handed<Appending>>,
    others: Vec<Handed<LocalBoxFuture<'static, AppendReply>>>,
}

/// What was handed to one owner.
struct Handed<F> {
    /// Its parts' places in the request.
    places: Parts<usize>,
    /// When it was sent away from here; 0: it was not.
    sent_ns: u64,
    reply: F,
}

impl<F: Future<Output = AppendReply> + Unpin> Handed<F> {
    /// Whether it has answered: then the outcomes have their places.
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        outcomes: &mut [Option<PartOutcome>],
        times: &mut ProduceTimes,
    ) -> bool {
        let Poll::Ready(reply) = Pin::new(&mut self.reply).poll(cx) else {
            return false;
        };
        *times = times.later(self.sent_ns, reply.times);
        let parts = reply.outcomes;
        assert_eq!(
            self.places.len(),
            parts.len(),
            "an owner answers every part"
        );
        for (place, part) in self.places.iter().zip(parts) {
            outcomes[*place] = Some(part);
        }
        true
    }
}

impl Future for ProduceReply {
    type Output = ProduceOutcome;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<ProduceOutcome> {
        let Self {
            outcomes,
            times,
            own,
            others,
        } = self.get_mut();
        if let Some(handed) = own
            && handed.poll(cx, outcomes, times)
        {
            *own = None;
        }
        others.retain_mut(|handed| !handed.poll(cx, outcomes, times));
        if own.is_some() || !others.is_empty() {
            return Poll::Pending;
        }
        let parts = std::mem::take(outcomes).into_iter();
        Poll::Ready(ProduceOutcome {
            parts: parts
                .map(|part| part.expect("every part has an outcome"))
                .collect(),
            times: *times,
        })
    }
}

/// The parts of one owner, with their places in the request.
pub(super) struct Share {
    pub(super) owner: ShardId,
    pub(super) places: Parts<usize>,
    pub(super) parts: Parts<AppendPart>,
}

/// The ordered stage of a produce: over already, or waiting for room in the mesh.
pub type Submitted = Either<Ready<ProduceReply>, LocalBoxFuture<'static, ProduceReply>>;

/// The ordered stage. One message goes to each other owner, whatever the number of partitions. Without any
/// it is over when this returns: what it works with lies on the stack, which is warm, and not in the
/// connection's future.
pub(crate) fn submit(broker: &Rc<Inner>, reach: Reach, request: ProduceRequest) -> Submitted {
    let mut reply = ProduceReply {
        outcomes: Parts::new(),
        times: ProduceTimes::default(),
        own: None,
        others: Vec::new(),
    };
    let Some(acks) = acks_of(request.acks) else {
        reply.outcomes = refuse_acks(broker, &request);
        return Either::Left(ready(reply));
    };
    let terms = (acks, request.timeout);
    let (outcomes, mut shares) = check_and_split(broker, reach, &request);
    reply.outcomes = outcomes;
    if transactional::are_in(&shares) {
        let broker = Rc::clone(broker);
        let joined = async move {
            let transaction = request.transaction.as_ref();
            let outcomes = &mut reply.outcomes;
            transactional::join_first(&broker, transaction, &mut shares, outcomes).await;
            match hand_over(&broker, reply, shares, terms) {
                Either::Left(submitted) => submitted.into_inner(),
                Either::Right(submitting) => submitting.await,
            }
        };
        return Either::Right(joined.boxed_local());
    }
    drop(request);
    hand_over(broker, reply, shares, terms)
}

/// Hands each owner its share. Without any other owner it is over when this returns.
fn hand_over(
    broker: &Rc<Inner>,
    mut reply: ProduceReply,
    shares: Parts<Share>,
    (acks, timeout): (Acks, Duration),
) -> Submitted {
    let request = move |parts| AppendRequest {
        acks,
        timeout,
        parts,
    };
    let mut others = Vec::new();
    for share in shares {
        if share.owner != broker.shard {
            others.push(share);
            continue;
        }
        reply.own = Some(Handed {
            places: share.places,
            sent_ns: 0,
            reply: append(broker, request(share.parts)),
        });
    }
    if others.is_empty() {
        return Either::Left(ready(reply));
    }
    let broker = Rc::clone(broker);
    let sends = async move {
        for share in others {
            reply.others.push(Handed {
                places: share.places,
                sent_ns: now().as_nanos(),
                reply: send(&broker, share.owner, request(share.parts)).await,
            });
        }
        reply
    };
    Either::Right(sends.boxed_local())
}

/// Hands a share to another shard; its place there is fixed when this returns.
async fn send(
    broker: &Rc<Inner>,
    owner: ShardId,
    request: AppendRequest,
) -> LocalBoxFuture<'static, AppendReply> {
    let count = request.parts.len();
    let request = ShardRequest::Append(Box::new(request));
    let reply = broker.send(owner, request).await;
    async move {
        match reply.await {
            Ok(ShardReply::Appended(appended)) => *appended,
            _ => AppendReply {
                outcomes: (0..count)
                    .map(|_| Err(BrokerError::ShuttingDown.into()))
                    .collect(),
                times: OwnerTimes::default(),
            },
        }
    }
    .boxed_local()
}

/// The outcomes of a request whose acks do not exist: what Kafka finds before it looks at them comes
/// before that.
fn refuse_acks(broker: &Rc<Inner>, request: &ProduceRequest) -> Parts<Option<PartOutcome>> {
    let image = broker.image();
    let mut workspace = broker.workspace.borrow_mut();
    let mut refuse = |part: &ProducePart| {
        let (index, zstd_allowed) = (part.partition, request.zstd_allowed);
        let topic = match topic_of(&image, part) {
            Ok(topic) => topic,
            Err(error) => return Err(error.into()),
        };
        let records = part.records.as_ref();
        let before = refusal_before_acks(records, topic, index, zstd_allowed, &mut workspace);
        Err(before.unwrap_or(BrokerError::InvalidRequiredAcks { acks: request.acks }.into()))
    };
    let parts = request.parts.iter();
    parts.map(|part| Some(refuse(part))).collect()
}

/// The topic of a part, if it has that partition.
fn topic_of<'a>(
    image: &'a MetadataImage,
    part: &ProducePart,
) -> Result<&'a Arc<Topic>, BrokerError> {
    let id = match part.topic {
        TopicTarget::Known(id) => id,
        TopicTarget::UnknownName => return Err(BrokerError::UnknownTopicOrPartition),
        TopicTarget::UnknownId => return Err(BrokerError::UnknownTopicId),
        TopicTarget::Denied => return Err(BrokerError::TopicDenied),
        TopicTarget::DeniedTransaction => return Err(BrokerError::NoTransactionalId),
    };
    image
        .topic_by_id(id)
        .filter(|topic| (0..topic.partitions).contains(&part.partition))
        .ok_or(BrokerError::UnknownTopicOrPartition)
}

/// Checks every batch, in the request's order, and sorts them by owner. Outcomes are set for those
/// that go no further.
fn check_and_split(
    broker: &Rc<Inner>,
    reach: Reach,
    request: &ProduceRequest,
) -> (Parts<Option<PartOutcome>>, Parts<Share>) {
    let image = broker.image();
    let now_ms = wall_clock_ms();
    let mut outcomes = Parts::with_capacity(request.parts.len());
    let mut shares: Parts<Share> = Parts::new();
    for (place, part) in request.parts.iter().enumerate() {
        match check_part(broker, reach, &image, part, request, now_ms) {
            Err(refusal) => outcomes.push(Some(Err(refusal))),
            Ok(part) => {
                outcomes.push(None);
                let owner = broker.owner(part.tp);
                let at = shares
                    .iter()
                    .position(|share| share.owner == owner)
                    .unwrap_or_else(|| {
                        shares.push(Share {
                            owner,
                            places: Parts::new(),
                            parts: Parts::new(),
                        });
                        shares.len() - 1
                    });
                shares[at].places.push(place);
                shares[at].parts.push(part);
            }
        }
    }
    (outcomes, shares)
}

fn check_part(
    broker: &Rc<Inner>,
    reach: Reach,
    image: &MetadataImage,
    part: &ProducePart,
    request: &ProduceRequest,
    now_ms: i64,
) -> Result<AppendPart, Box<super::ProduceRefusal>> {
    let topic = topic_of(image, part)?;
    if topic.is_internal() && !request.internal_allowed {
        let sentence = format!("Cannot append to internal topic {}", topic.name);
        return Err(BrokerError::InvalidTopic(sentence).into());
    }
    topic.check_own()?;
    let zstd_allowed = request.zstd_allowed;
    let tp = TopicPartition::new(topic.id, part.partition);
    if !reach.covers_partition(broker, tp) {
        return Err(BrokerError::NotLeaderOrFollower.into());
    }
    let mut workspace = broker.workspace.borrow_mut();
    match check(
        part.records.as_ref(),
        topic,
        part.partition,
        zstd_allowed,
        now_ms,
        &mut workspace,
    ) {
        Ok(checked) => Ok(AppendPart {
            tp,
            place: None,
            batch: Ok(checked),
        }),
        Err(refused) => AppendPart::refused(tp, refused),
    }
}

fn acks_of(acks: i16) -> Option<Acks> {
    match acks {
        0 => Some(Acks::None),
        1 => Some(Acks::Leader),
        -1 => Some(Acks::All),
        _ => None,
    }
}
