//! The mesh: request-reply messaging between shards.
//!
//! [`mesh()`] creates one endpoint per shard, and each shard attaches its endpoint to get a
//! [`Mesh`]. The mesh consists of one bounded single-producer, single-consumer ring per ordered
//! pair of shards, and one inbox per shard that tells which rings have messages. Each shard runs a
//! *drain task* that reads its inbound rings, passes requests to the handler, and completes the
//! futures that wait for replies. Coalescing readiness flags ([`ReadySet`]) are a cheaper
//! alternative to messages. The mesh is generic over the message types.
//!
//! The lock-free parts are [`ring`], [`inbox`], [`wake_cell`] and [`ready_set`]; `tests/loom`
//! model-checks them together with the links and credits.
//!
//! Invariants:
//! - Requests from one shard to another are handled in the order in which they were sent.
//! - A request takes a *credit*, one of a fixed number per peer. The credit reserves ring slots for
//!   the request and its reply, so replies never wait. Without a credit, [`Mesh::send`] waits, and
//!   the backpressure propagates (a connection stops reading its socket). No message is dropped.
//! - A shard always drains its inbound rings. A handler's synchronous part runs in the drain task
//!   and must be short; anything it awaits runs in a separate task.
//! - A shard polls only the rings of peers that have sent to it recently; see inbox.rs.
//! - A peer is woken only if it is asleep. A spinning shard never sleeps; see busy_poll.rs.
//!
//! Because credits limit in-flight requests, a handler may await another shard, but not through a
//! chain that needs a credit held by its own caller. For example, shard 0 may call shard 1 while
//! handling a request from shard 1, as long as shard 1 replies without calling shard 0 again.

mod builder;
mod busy_poll;
mod cache_line;
mod credits;
mod drain;
mod endpoint;
mod handle;
mod inbox;
mod link;
mod ready_set;
mod reply;
mod ring;
mod sync;
#[cfg(test)]
mod tests;
mod wake_cell;

pub use builder::{UnattachedMesh, mesh};
pub use endpoint::{MeshReply, MeshStats};
pub use handle::Mesh;
pub use ready_set::{ReadyMarker, ReadySet};
pub use reply::{MeshClosed, PendingReply};
