//! Handles requests from the brokers of other shards.

use crate::Parts;
use crate::broker::BrokerShard;
use crate::coordinator::{self, CoordinatorKind, CoordinatorResponse};
use crate::fetch::{fetch, read};
use crate::messages::{ShardReply, ShardRequest};
use crate::metadata::control;
use crate::offsets::{
    handle_delete_records, handle_describe_producers, handle_epoch_ends, handle_list_offsets,
    handle_log_sizes,
};

use crate::routing::Routing;
use crate::shadow::hand_over;
use crate::transaction::append_markers_local;
use futures_util::future::{Either, FutureExt, LocalBoxFuture};
use std::rc::Rc;
use tailwater_shards::{MeshReply, ShardId, now};

/// Installs the cross-shard request handler. It holds only a weak reference, so it does not keep the broker alive.
pub(crate) fn serve(broker: &Rc<BrokerShard>) {
    let weak = Rc::downgrade(broker);
    broker
        .mesh
        .serve_replies(move |from, request| match weak.upgrade() {
            Some(broker) => answer(&broker, from, request),
            None => MeshReply::Now(ShardReply::Gone),
        });
}

fn answer(broker: &Rc<BrokerShard>, from: ShardId, request: ShardRequest) -> MeshReply<ShardReply> {
    match request {
        // The append happens, or takes its place in the WAL queue, before this returns, which fixes its order.
        ShardRequest::Append(share) => {
            let appended = share.append(Rc::clone(broker)).map(ShardReply::Appended);
            let mut appended = appended.boxed_local();
            match (&mut appended).now_or_never() {
                Some(reply) => MeshReply::Now(reply),
                None => MeshReply::Later(appended),
            }
        }
        ShardRequest::Read(request) => {
            let mut outcomes = read(broker, *request);
            let read = |outcomes: Parts<_>| ShardReply::Read(outcomes.into_vec());
            match (&mut outcomes).now_or_never() {
                Some(outcomes) => MeshReply::Now(read(outcomes)),
                None => MeshReply::Later(outcomes.map(read).boxed_local()),
            }
        }
        ShardRequest::Unwatch(set, tps) => {
            broker.unwatch(set, &tps);
            MeshReply::Now(ShardReply::Done)
        }
        ShardRequest::EpochEnds(queries) => {
            MeshReply::Now(ShardReply::EpochEnds(handle_epoch_ends(broker, &queries)))
        }
        ShardRequest::LogSizes(tps) => {
            MeshReply::Now(ShardReply::LogSizes(handle_log_sizes(broker, &tps)))
        }
        ShardRequest::Groups(ask) => coordinators(
            coordinator::handle_message(broker, from, *ask),
            ShardReply::Groups,
        ),
        ShardRequest::Transactions(ask) => coordinators(
            coordinator::handle_message(broker, from, *ask),
            ShardReply::Transactions,
        ),
        ShardRequest::TxnMarkerRequest(ending) => {
            let ended = append_markers_local(broker, *ending);
            MeshReply::Later(ended.map(ShardReply::TransactionEnded).boxed_local())
        }
        later => handle_deferred(broker.clone(), later),
    }
}

/// Wraps a coordinator response in a cross-shard reply.
fn coordinators<M: CoordinatorKind>(
    responded: Either<CoordinatorResponse<M>, LocalBoxFuture<'static, CoordinatorResponse<M>>>,
    reply: fn(Box<CoordinatorResponse<M>>) -> ShardReply,
) -> MeshReply<ShardReply> {
    match responded {
        Either::Left(responded) => MeshReply::Now(reply(Box::new(responded))),
        Either::Right(later) => {
            let later = later.map(move |responded| reply(Box::new(responded)));
            MeshReply::Later(later.boxed_local())
        }
    }
}

/// Handles the requests that wait for the disk or for other shards.
fn handle_deferred(broker: Rc<BrokerShard>, request: ShardRequest) -> MeshReply<ShardReply> {
    let reply = async move {
        match request {
            ShardRequest::Fetch(request) => {
                let taken = now();
                let (outcome, _) = fetch(&broker, Routing::AnyShard, *request, &|| false).await;
                ShardReply::Fetched(Box::new(outcome), now() - taken)
            }
            ShardRequest::ListOffsets(isolation, queries) => {
                ShardReply::Offsets(handle_list_offsets(broker, isolation, queries).await)
            }
            ShardRequest::DeleteRecords(parts) => {
                ShardReply::LowWatermarks(handle_delete_records(broker, parts).await)
            }
            ShardRequest::Producers(tps, budget) => {
                ShardReply::Producers(handle_describe_producers(&broker, tps, &budget).await)
            }
            ShardRequest::HandOver(id) => {
                ShardReply::HandedOver(Box::pin(hand_over(&broker, id)).await)
            }
            ShardRequest::Control(request) => {
                ShardReply::Controlled(Box::new(control(broker, request).await))
            }
            ShardRequest::Publish(delta) => {
                broker.apply_metadata(delta).await;
                ShardReply::Done
            }
            ShardRequest::Append(_)
            | ShardRequest::Read(_)
            | ShardRequest::Unwatch(..)
            | ShardRequest::EpochEnds(_)
            | ShardRequest::LogSizes(_)
            | ShardRequest::Groups(_)
            | ShardRequest::Transactions(_)
            | ShardRequest::TxnMarkerRequest(_) => unreachable!("request is handled synchronously"),
        }
    };
    MeshReply::Later(reply.boxed_local())
}
