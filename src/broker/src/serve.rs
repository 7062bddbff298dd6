//! Handles requests from the brokers of other shards.

use crate::Parts;
use crate::broker::Inner;
use crate::coordinator::{self, Answered, Hosted};
use crate::fetch::{fetch, read};
use crate::messages::{ShardReply, ShardRequest};
use crate::metadata::control;
use crate::offsets::{
    answer_delete_records, answer_epoch_ends, answer_list_offsets, answer_log_sizes,
    answer_producers,
};

use crate::reach::Reach;
use crate::shadow::hand_over;
use crate::transaction::end_here;
use futures_util::future::{Either, FutureExt, LocalBoxFuture};
use std::rc::Rc;
use tailwater_shards::{Answer, ShardId, now};

/// Installs the cross-shard request handler. It holds only a weak reference, so it does not keep the broker alive.
pub(crate) fn serve(broker: &Rc<Inner>) {
    let weak = Rc::downgrade(broker);
    broker
        .mesh
        .serve_answers(move |from, request| match weak.upgrade() {
            Some(broker) => answer(&broker, from, request),
            None => Answer::Now(ShardReply::Gone),
        });
}

fn answer(broker: &Rc<Inner>, from: ShardId, request: ShardRequest) -> Answer<ShardReply> {
    match request {
        // The append happens, or takes its place in the WAL queue, before this returns, which fixes its order.
        ShardRequest::Append(share) => {
            let appended = share.append(Rc::clone(broker)).map(ShardReply::Appended);
            let mut appended = appended.boxed_local();
            match (&mut appended).now_or_never() {
                Some(reply) => Answer::Now(reply),
                None => Answer::Later(appended),
            }
        }
        ShardRequest::Read(request) => {
            let mut outcomes = read(broker, *request);
            let read = |outcomes: Parts<_>| ShardReply::Read(outcomes.into_vec());
            match (&mut outcomes).now_or_never() {
                Some(outcomes) => Answer::Now(read(outcomes)),
                None => Answer::Later(outcomes.map(read).boxed_local()),
            }
        }
        ShardRequest::Unwatch(set, tps) => {
            broker.unwatch(set, &tps);
            Answer::Now(ShardReply::Done)
        }
        ShardRequest::EpochEnds(queries) => {
            Answer::Now(ShardReply::EpochEnds(answer_epoch_ends(broker, &queries)))
        }
        ShardRequest::LogSizes(tps) => {
            Answer::Now(ShardReply::LogSizes(answer_log_sizes(broker, &tps)))
        }
        ShardRequest::Groups(ask) => {
            coordinators(coordinator::answer(broker, from, *ask), ShardReply::Groups)
        }
        ShardRequest::Transactions(ask) => coordinators(
            coordinator::answer(broker, from, *ask),
            ShardReply::Transactions,
        ),
        ShardRequest::EndTransaction(ending) => {
            let ended = end_here(broker, *ending);
            Answer::Later(ended.map(ShardReply::TransactionEnded).boxed_local())
        }
        later => answer_later(broker.clone(), later),
    }
}

/// Wraps a coordinator response in a cross-shard reply.
fn coordinators<M: Hosted>(
    answered: Either<Answered<M>, LocalBoxFuture<'static, Answered<M>>>,
    reply: fn(Box<Answered<M>>) -> ShardReply,
) -> Answer<ShardReply> {
    match answered {
        Either::Left(answered) => Answer::Now(reply(Box::new(answered))),
        Either::Right(later) => {
            let later = later.map(move |answered| reply(Box::new(answered)));
            Answer::Later(later.boxed_local())
        }
    }
}

/// Handles the requests that wait for the disk or for other shards.
fn answer_later(broker: Rc<Inner>, request: ShardRequest) -> Answer<ShardReply> {
    let reply = async move {
        match request {
            ShardRequest::Fetch(request) => {
                let taken = now();
                let (outcome, _) = fetch(&broker, Reach::All, *request, &|| false).await;
                ShardReply::Fetched(Box::new(outcome), now() - taken)
            }
            ShardRequest::ListOffsets(isolation, queries) => {
                ShardReply::Offsets(answer_list_offsets(broker, isolation, queries).await)
            }
            ShardRequest::DeleteRecords(parts) => {
                ShardReply::LowWatermarks(answer_delete_records(broker, parts).await)
            }
            ShardRequest::Producers(tps, budget) => {
                ShardReply::Producers(answer_producers(&broker, tps, &budget).await)
            }
            ShardRequest::HandOver(id) => {
                ShardReply::HandedOver(Box::pin(hand_over(&broker, id)).await)
            }
            ShardRequest::Control(request) => {
                ShardReply::Controlled(Box::new(control(broker, request).await))
            }
            ShardRequest::Publish(publication) => {
                broker.take_over(publication).await;
                ShardReply::Done
            }
            ShardRequest::Append(_)
            | ShardRequest::Read(_)
            | ShardRequest::Unwatch(..)
            | ShardRequest::EpochEnds(_)
            | ShardRequest::LogSizes(_)
            | ShardRequest::Groups(_)
            | ShardRequest::Transactions(_)
            | ShardRequest::EndTransaction(_) => unreachable!("request is handled synchronously"),
        }
    };
    Answer::Later(reply.boxed_local())
}
