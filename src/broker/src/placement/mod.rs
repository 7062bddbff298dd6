//! Routes partitions to the shards that own them, and moves them between shards. See
//! docs/decisions/placement.md.
//!
//! The metadata says where each partition should be: its *placement*. The [`ShardTable`] says where
//! it is. Shard 0 writes the table, every shard has a copy in its [`ShardRouter`], and requests are
//! routed by it.
//!
//! | module | work |
//! |---|---|
//! | `shard_table` | the table |
//! | `router` | a shard's copy of the table, and the requests that wait for a move |
//! | `owner_calls` | calls to the owners of partitions, and their retry after a move |
//! | `mover` | on shard 0: finds the misplaced partitions, and directs their moves |
//! | `handoff` | the steps of a move on the two shards that it involves |
//! | `history` | the latest moves and their reasons, for operators |

mod handoff;
mod history;
mod mover;
mod owner_calls;
mod router;
mod shard_table;

pub(crate) use handoff::Handoff;
pub use history::{CompletedMove, MovePauses};
pub(crate) use mover::Mover;
pub(crate) use owner_calls::ErrorCode;
pub(crate) use router::ShardRouter;
pub use shard_table::ShardTable;
