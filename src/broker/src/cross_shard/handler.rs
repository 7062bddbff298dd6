//! Handles requests from the brokers of other shards.
//!
//! The *mesh*, the set of queues between the shards, calls [`handle`] for each request in arrival
//! order. The handler either returns the reply at once, or a future that the mesh drives to
//! completion.

use crate::Parts;
use crate::broker::BrokerShard;
use crate::cross_shard::{ShardReply, ShardRequest};
use crate::fetch::read;
use futures_util::future::FutureExt;
use std::rc::Rc;
use tailwater_shards::MeshReply;

/// Installs the cross-shard request handler. It holds only a weak reference, so it does not keep
/// the broker alive.
pub(crate) fn serve(broker: &Rc<BrokerShard>) {
    let weak = Rc::downgrade(broker);
    broker
        .mesh
        .serve_replies(move |_from, request| match weak.upgrade() {
            Some(broker) => handle(&broker, request),
            None => MeshReply::Now(ShardReply::Stopped),
        });
}

/// Starts to handle one request. An append or read that completes without waiting is replied to
/// immediately.
fn handle(broker: &Rc<BrokerShard>, request: ShardRequest) -> MeshReply<ShardReply> {
    match request {
        // The first poll appends the batches, or queues them for space in the write-ahead log. Poll
        // before returning, so that appends keep the order of their messages.
        ShardRequest::Append(append) => {
            let appended = append.append(Rc::clone(broker)).map(ShardReply::Appended);
            let mut appended = appended.boxed_local();
            match (&mut appended).now_or_never() {
                Some(reply) => MeshReply::Now(reply),
                None => MeshReply::Later(appended),
            }
        }
        ShardRequest::Read(request) => {
            let mut outcomes = read(broker, *request);
            let to_reply = |outcomes: Parts<_>| ShardReply::Read(outcomes.into_vec());
            match (&mut outcomes).now_or_never() {
                Some(outcomes) => MeshReply::Now(to_reply(outcomes)),
                None => MeshReply::Later(outcomes.map(to_reply).boxed_local()),
            }
        }
        // The mesh polls the future once before it handles the next message.
        ShardRequest::Call(call) => MeshReply::Later(call.run(Rc::clone(broker))),
    }
}
