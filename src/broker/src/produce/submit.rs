//! The connection's side of a produce: check, hand over to the owners, gather.

use super::append::{Share, append_now, has_room};
use super::check::{check, refusal_before_acks};
use super::part::{OpenPart, Part};
use super::{PartOutcome, ProduceRefusal, ProduceTerms, ProduceTimes, transactional};
use crate::broker::Inner;
use crate::messages::{ShardReply, ShardRequest};
use crate::metadata::TopicTarget;
use crate::partition::Acks;
use crate::reach::Reach;
use crate::until::Until;
use crate::{BrokerError, Parts};
use bytes::Bytes;
use futures_util::future::{FutureExt, LocalBoxFuture};
use std::future::{poll_fn, ready};
use std::rc::Rc;
use std::task::{Context, Poll, ready};
use tailwater_shards::{PendingReply, ShardId, now, spawn, wall_clock_ms};
use tailwater_storage::TopicPartition;

/// One Produce request, from its batches to their outcomes. It stays where its caller keeps it, who
/// [adds](Self::add) the batches, [submits](Self::submit) them without waiting for anything between,
/// [polls](Self::poll) to the end (also with acks=0), and reads the [outcomes](Self::outcomes).
///
/// With one partition that this shard owns it allocates nothing.
pub struct Produce {
    terms: ProduceTerms,
    reach: Reach,
    /// When it came, in Unix ms.
    now_ms: i64,
    /// All parts, in the request's order.
    all: Share,
    /// The wait of the parts that were appended where they stand.
    until: Until,
    /// The shares of the other parts.
    away: Parts<(ShardId, ShareBack)>,
}

/// A share on its way back.
enum ShareBack {
    /// From another shard.
    Sent(PendingReply<ShardReply>),
    /// From this shard's line for room in the log.
    Queued(LocalBoxFuture<'static, Option<Box<Share>>>),
}

impl ShareBack {
    /// `None`: its owner has stopped.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Box<Share>>> {
        match self {
            Self::Sent(reply) => reply.poll_unpin(cx).map(|reply| match reply {
                Ok(ShardReply::Appended(share)) => Some(share),
                _ => None,
            }),
            Self::Queued(share) => share.poll_unpin(cx),
        }
    }
}

impl Produce {
    #[inline]
    pub(crate) fn new(broker: &Rc<Inner>, reach: Reach, terms: ProduceTerms) -> Self {
        // With acks that do not exist, no part gets as far as to wait.
        let acks = acks_of(terms.acks).unwrap_or(Acks::None);
        Self {
            now_ms: wall_clock_ms(),
            all: Share::new(acks, terms.timeout),
            until: Until::new(broker),
            away: Parts::new(),
            terms,
            reach,
        }
    }

    /// Checks what the request has for one partition: exactly one batch, or it is refused.
    #[inline]
    pub fn add(&mut self, topic: TopicTarget, partition: i32, records: Bytes) {
        let part = match self.check(topic, partition, records) {
            Ok(open) => Part::Open(open),
            Err(refusal) => Part::Done(Err(refusal)),
        };
        self.all.parts.push(part);
    }

    /// [`Self::submit`], if that has nothing to wait for or to send. `false`: nothing was done.
    pub fn try_submit(&mut self) -> bool {
        let broker = &self.until.broker;
        let is_plain =
            |part: &OpenPart| part.owner == broker.shard && part.transactional_producer().is_none();
        let at_once = self.all.open().all(is_plain) && has_room(broker);
        if at_once {
            self.append_here(self.now_ms);
        }
        at_once
    }

    /// The ordered stage: when it is over, later produces come after this one in every partition. It may wait for
    /// a transaction's coordinator and for room in the mesh. One message goes to each other owner.
    pub async fn submit(&mut self) {
        let broker = Rc::clone(&self.until.broker);
        if self
            .all
            .open()
            .any(|part| part.transactional_producer().is_some())
        {
            let transaction = self.terms.transaction.as_ref();
            Box::pin(transactional::join_first(
                &broker,
                transaction,
                &mut self.all,
            ))
            .await;
        }
        if self.all.open().any(|part| part.owner == broker.shard) {
            match has_room(&broker) {
                true => self.append_here(wall_clock_ms()),
                false => self.queue_here(&broker),
            }
        }
        let next_owner = |all: &Share| all.open().next().map(|part| part.owner);
        while let Some(owner) = next_owner(&self.all) {
            let mut share = self.all.split_off(owner);
            share.times.sent_ns = now().as_nanos();
            let reply = broker.send(owner, ShardRequest::Append(share)).await;
            self.away.push((owner, ShareBack::Sent(reply)));
        }
    }

    /// Ready when what `acks` promises holds: with acks=0, once each owner has taken or refused its batches.
    #[inline]
    pub fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        // First, while no other owner's outcome is among the parts: a failure of this wait is not theirs.
        ready!(self.all.poll_acknowledged(&mut self.until, cx));
        while let Some((owner, back)) = self.away.last_mut() {
            self.all.merge(*owner, ready!(back.poll(cx)));
            self.away.pop();
        }
        Poll::Ready(())
    }

    /// One for each part, in the order in which they were added.
    ///
    /// # Panics
    /// Before [`Self::poll`] was ready.
    pub fn outcomes(&self) -> impl Iterator<Item = &PartOutcome> {
        assert!(self.until.positions.is_empty(), "the wait is over");
        self.all.parts.iter().map(|part| match part {
            Part::Done(outcome) => outcome,
            Part::Open(_) | Part::Away(_) => unreachable!("every owner has answered"),
        })
    }

    /// Polls to the end, and gives the outcomes.
    pub async fn answered(mut self) -> Vec<PartOutcome> {
        poll_fn(|cx| self.poll(cx)).await;
        self.outcomes().cloned().collect()
    }

    /// Those of the owner that was done last.
    pub fn times(&self) -> ProduceTimes {
        self.all.times
    }

    fn append_here(&mut self, now_ms: i64) {
        self.all.times.taken_ns = now().as_nanos();
        append_now(&mut self.all, &mut self.until, now_ms);
    }

    /// Puts this shard's parts in line for room in the log. A task keeps their place: the caller may not poll
    /// for long, and all others would wait behind it.
    fn queue_here(&mut self, broker: &Rc<Inner>) {
        let share = self.all.split_off(broker.shard);
        let mut queued = Box::pin(share.append(Rc::clone(broker)));
        let back = match (&mut queued).now_or_never() {
            Some(share) => ready(Some(share)).boxed_local(),
            None => spawn("queued append", queued).map(Result::ok).boxed_local(),
        };
        self.away.push((broker.shard, ShareBack::Queued(back)));
    }

    #[inline]
    fn check(
        &self,
        topic: TopicTarget,
        index: i32,
        records: Bytes,
    ) -> Result<OpenPart, Box<ProduceRefusal>> {
        let broker = &self.until.broker;
        let (acks, zstd_allowed) = (self.terms.acks, self.terms.zstd_allowed);
        let image = broker.image.borrow();
        let topic = image.topic_with(topic, index)?;
        let workspace = &mut broker.workspace.borrow_mut();
        if acks_of(acks).is_none() {
            let before = refusal_before_acks(&records, topic, index, zstd_allowed, workspace);
            return Err(before.unwrap_or(BrokerError::InvalidRequiredAcks { acks }.into()));
        }
        if topic.is_internal() && !self.terms.internal_allowed {
            let sentence = format!("Cannot append to internal topic {}", topic.name);
            return Err(BrokerError::InvalidTopic(sentence).into());
        }
        topic.check_own()?;
        let tp = TopicPartition::new(topic.id, index);
        if !self.reach.covers_partition(broker, tp) {
            return Err(BrokerError::NotLeaderOrFollower.into());
        }
        let batch = match check(records, topic, index, zstd_allowed, self.now_ms, workspace) {
            Ok(checked) => Ok(checked),
            Err(refused) if refused.tells_log_start => Err(refused.refusal),
            Err(refused) => return Err(refused.refusal),
        };
        Ok(OpenPart {
            owner: broker.owner(tp),
            tp,
            transaction: None,
            batch,
        })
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
