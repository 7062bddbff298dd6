//! Routes partitions to the shards that own them, and moves them between shards.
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
//!
//! Requests are not routed by the placement, because a move takes disk I/O and can fail. The table
//! is not stored, because recovery can give any log to any shard.
//!
//! # A move
//!
//! | step | where | what happens | appends |
//! |---|---|---|---|
//! | 1. prepare | source | uploads finish, and most records are flushed to segments | served |
//! | 2. pause | all | new produces wait, and those in flight reach the source | wait |
//! | 3. freeze | source | all records become committed, and all segments complete | wait |
//! | 4. switch | all | the state goes to the target and the table changes, without I/O | wait |
//! | 5. checkpoint | target | the logs are stored in a new timeline | wait |
//! | 6. resume | all | the waiting produces go to the target | served |
//! | 7. forget | source | a checkpoint stores tombstones | served |
//!
//! Until step 4, anything unexpected abandons the partition's move. Step 4 cannot fail, and is the
//! only step during which reads wait. Leaders and followers move separately: a leader's step 3
//! waits for its followers, and a follower does not fetch during its own step 3, so two nodes could
//! otherwise wait for each other.
//!
//! # Invariants
//!
//! - A log has one writer. The target changes neither the log nor its files until its checkpoint is
//!   durable, and the source does not after step 4.
//! - A leader moves only when its high watermark is at its log end and no ISR proposal is pending,
//!   so no acknowledgement is outstanding.
//! - A produce reaches the source before step 3 or the target after step 5, so batches keep their
//!   order and none is rejected.
//! - A fetch that fails because its partition has moved is retried at the new owner.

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
