//! Creates the endpoints of a *mesh*, which carries requests and replies between shards.
//!
//! The starting thread calls [`mesh`] once, and moves each endpoint to its shard. The shard then
//! *attaches* its endpoint, which starts the task that reads its inbound messages. Messages travel
//! in *rings*: bounded queues from one shard to another.

use std::fmt;
use std::rc::Rc;

use super::drain::Drain;
use super::endpoint::Endpoint;
use super::handle::Mesh;
use super::link::{Links, links};
use crate::{ShardId, shard, spawn};

/// Creates a mesh of `shards` shards for requests `Q` and replies `A`. Returns one endpoint per
/// shard, in shard order.
///
/// A shard has at most `capacity` requests in flight to each other shard. There are
/// `shards * (shards - 1)` rings. Each has `2 * capacity` slots (rounded up to a power of two) that
/// fit the larger of `Q` and `A`. Ring memory is touched only when used.
pub fn mesh<Q: Send + 'static, A: Send + 'static>(
    shards: u16,
    capacity: usize,
) -> Vec<UnattachedMesh<Q, A>> {
    assert!(capacity > 0, "mesh capacity must be at least 1");
    let endpoint = |(index, links)| UnattachedMesh {
        me: ShardId(index),
        links,
        capacity,
    };
    (0..shards)
        .zip(links(shards, capacity))
        .map(endpoint)
        .collect()
}

/// One shard's mesh endpoint before it is attached. Dropping it removes that shard from the mesh.
pub struct UnattachedMesh<Q, A> {
    me: ShardId,
    links: Links<Q, A>,
    capacity: usize,
}

impl<Q: Send + 'static, A: Send + 'static> UnattachedMesh<Q, A> {
    /// Returns the shard that this endpoint belongs to.
    pub fn shard(&self) -> ShardId {
        self.me
    }

    /// Attaches the endpoint and starts the task that drains its inbound messages. Panics unless
    /// called on the endpoint's own shard.
    pub fn attach(self) -> Mesh<Q, A> {
        assert_eq!(
            self.me,
            shard(),
            "a mesh endpoint must be attached on its own shard"
        );

        let endpoint = Rc::new(Endpoint::new(self.me, self.links, self.capacity));
        let drain = Drain::new(Rc::clone(&endpoint));
        Mesh::new(endpoint, spawn("mesh drain", drain))
    }
}

impl<Q, A> fmt::Debug for UnattachedMesh<Q, A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UnattachedMesh")
            .field("shard", &self.me)
            .finish_non_exhaustive()
    }
}
