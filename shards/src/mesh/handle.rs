//! The public handle to the *mesh*, which carries requests of type `Q` and replies of type `A`
//! between shards.
//!
//! Each shard installs one handler with [`Mesh::serve`], and sends requests with [`Mesh::call`] or
//! [`Mesh::send`]. The methods forward to the shard's endpoint (endpoint.rs).

use std::fmt;
use std::rc::Rc;

use futures_util::future::LocalBoxFuture;

use super::endpoint::{Endpoint, MeshReply, MeshStats};
use super::reply::{MeshClosed, PendingReply};
use crate::{ShardId, Task};

/// This shard's handle for cross-shard requests. The shard leaves the mesh when the last clone is
/// dropped, or on [`close`](Self::close). A handler that owns a clone forms a reference cycle, so
/// call `close` in that case.
pub struct Mesh<Q: 'static, A: 'static> {
    pub(super) handle: Rc<Handle<Q, A>>,
}

/// The state that the clones of a [`Mesh`] share. Dropping it closes the endpoint.
pub(super) struct Handle<Q: 'static, A: 'static> {
    endpoint: Rc<Endpoint<Q, A>>,
    /// The task that reads this shard's inbound messages. Dropping it cancels the task.
    _drain: Task<()>,
}

#[cfg(test)]
impl<Q: 'static, A: 'static> Handle<Q, A> {
    pub(super) fn replies_in_use(&self) -> usize {
        self.endpoint.replies_in_use()
    }
}

impl<Q, A> Drop for Handle<Q, A> {
    fn drop(&mut self) {
        self.endpoint.close();
    }
}

impl<Q, A> Clone for Mesh<Q, A> {
    fn clone(&self) -> Self {
        Mesh {
            handle: Rc::clone(&self.handle),
        }
    }
}

impl<Q: 'static, A: 'static> Mesh<Q, A> {
    pub(super) fn new(endpoint: Rc<Endpoint<Q, A>>, drain: Task<()>) -> Mesh<Q, A> {
        let handle = Handle {
            endpoint,
            _drain: drain,
        };
        Mesh {
            handle: Rc::new(handle),
        }
    }

    /// Sends `request` to shard `to` and returns once it is queued. Each in-flight request holds a
    /// flow-control credit; if none is free, senders wait for one in the order in which they were
    /// first polled. A request to this shard calls the handler directly and needs no credit.
    ///
    /// The reply is [`MeshClosed`] if the target has left the mesh. Panics if there is no such
    /// shard.
    pub async fn send(&self, to: ShardId, request: Q) -> PendingReply<A> {
        self.handle.endpoint.send(to, request, false).await
    }

    /// Like [`send`](Self::send), but if `is_urgent`, the request may use the
    /// [reserved](Self::reserve_credits) credits, and gets a credit before ordinary requests that
    /// are waiting.
    pub fn send_with_urgency(
        &self,
        to: ShardId,
        request: Q,
        is_urgent: bool,
    ) -> impl Future<Output = PendingReply<A>> {
        self.handle.endpoint.send(to, request, is_urgent)
    }

    /// Keeps `credits` of the credits for each other shard free for urgent requests.
    ///
    /// # Panics
    /// If no credit would remain for other requests.
    pub fn reserve_credits(&self, credits: usize) {
        self.handle.endpoint.reserve_credits(credits);
    }

    /// Like [`send`](Self::send), but returns `request` if no credit is free or other senders are
    /// waiting.
    pub fn try_send(&self, to: ShardId, request: Q) -> Result<PendingReply<A>, Q> {
        self.handle.endpoint.try_send(to, request)
    }

    /// Sends `request` to `to` and awaits the reply.
    pub async fn call(&self, to: ShardId, request: Q) -> Result<A, MeshClosed> {
        // The first await queues the request, and the second waits for the reply.
        self.handle.endpoint.send(to, request, false).await.await
    }

    /// Installs `handler`, which receives each request and its source shard. The handler and the
    /// first poll of its future run in request order. A future that is still pending continues in
    /// its own task. A panic is logged, and the caller gets [`MeshClosed`].
    ///
    /// Requests that arrived earlier are handled now. Panics if called twice.
    pub fn serve(&self, handler: impl Fn(ShardId, Q) -> LocalBoxFuture<'static, A> + 'static) {
        self.serve_replies(move |from, request| MeshReply::Later(handler(from, request)));
    }

    /// Like [`serve`](Self::serve), for handlers that can often reply immediately.
    /// [`MeshReply::Now`] does not allocate.
    pub fn serve_replies(&self, handler: impl Fn(ShardId, Q) -> MeshReply<A> + 'static) {
        self.handle.endpoint.serve(Rc::new(handler));
    }

    /// Returns the shard that this handle belongs to.
    pub fn shard(&self) -> ShardId {
        self.handle.endpoint.me
    }

    /// Returns the number of shards in the mesh.
    pub fn shards(&self) -> u16 {
        self.handle.endpoint.shards()
    }

    /// Returns this shard's mesh counters.
    pub fn stats(&self) -> MeshStats {
        self.handle.endpoint.stats()
    }

    /// Leaves the mesh. Unhandled requests are dropped, and pending calls to and from this shard
    /// fail with [`MeshClosed`]. Handlers that are already running continue.
    pub fn close(&self) {
        self.handle.endpoint.close();
    }
}

impl<Q, A> fmt::Debug for Mesh<Q, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Mesh")
            .field("shard", &self.handle.endpoint.me)
            .finish_non_exhaustive()
    }
}
