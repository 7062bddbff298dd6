//! The interface between this crate's public API (the facade) and the I/O engines.
//!
//! The public types are enums over the engines' types. Each engine ([`glommio`], [`native`], and
//! the simulator in `crate::sim::engine`) provides the following under the same names:
//!
//! - A shard handle (`Shard`: cheap to clone, `!Send`), stored in the context's [`EngineHandle`],
//!   with:
//!   - `sleep_until(&self, at_nanos: u64) -> Sleep`, a `Future<Output = ()> + Unpin` that cancels
//!     its timer when dropped (real engines: [`timers`]).
//!   - `spawn<F>(&self, name: &'static str, f: F) -> TaskHandle<F::Output>`, which never polls `f`
//!     before returning. The facade passes a future that catches its own panics. `TaskHandle<T>` is
//!     `Future<Output = T> + Unpin`; dropping it cancels the task, and `detach()` lets the task run
//!     on.
//!   - `wake_after_io`, `may_busy_poll` and `poll`; see `crate::task`.
//! - Clocks, randomness and `fatal`. The real engines use [`host`]. The simulator's `fatal` ends
//!   the simulated process by unwinding with `crate::fatal::ProcessEnds`, which the facade's spawn
//!   does not catch.
//! - `file::File` (`Clone`): `open(path, create_new, write)`, `write`, `sync`, `write_durable`
//!   (which reports when the write completed), `write_dsync`, `read`, `close`, and a `descriptor`
//!   for the remaining calls (real engines: [`files`]). The facade handles I/O classes, limits and
//!   counters, and asserts alignment.
//! - `dir::*`: the functions of [`crate::dir`] (real engines: fs_ops.rs).
//! - Staging memory (real engines: [`mapped`]; simulator: `staging` in `crate::sim::engine`).
//! - `net::{Listener, Accepted, Stream}`, which mirror the public types. `Accepted` is `Send` and
//!   closes when dropped. Socket queries go through `descriptor` (real engines: [`sockets`]).
//!
//! An engine creates a `ShardContext` for each shard and keeps it entered (`context::enter`) while
//! that shard's code runs, including while futures are dropped. Wakers may be cloned, woken and
//! dropped on any thread.

mod blocking;
mod dsync;
mod epoll_wait;
mod fair_queue;
pub(crate) mod files;
pub(crate) mod fs_ops;
pub(crate) mod glommio;
pub(crate) mod host;
pub(crate) mod mapped;
pub(crate) mod memlock;
mod napi;
pub(crate) mod native;
pub(crate) mod probe;
mod receive_timestamp;
mod scheduler;
pub(crate) mod sockets;
pub(crate) mod stall;
pub(crate) mod syncfs;
pub(crate) mod thread_id;
pub(crate) mod threads;
pub(crate) mod timers;
mod wake_signal;

use std::sync::Arc;

use crate::buf::remote_free::RemoteFreeList;

/// Permissions of new files. Only the owner and the group may read them, because records may be
/// confidential.
pub(crate) const FILE_MODE: u32 = 0o640;

/// The engine that the current shard runs on.
#[derive(Clone)]
pub(crate) enum EngineHandle {
    Glommio(glommio::Shard),
    Native(native::Shard),
    Sim(crate::sim::engine::Shard),
}

/// Returns the current shard's remote-free list, or `None` in the simulator or outside a shard.
pub(crate) fn current_free_list() -> Option<Arc<RemoteFreeList>> {
    match &crate::context::try_current()?.engine {
        EngineHandle::Glommio(shard) => Some(Arc::clone(shard.free_list())),
        EngineHandle::Native(shard) => Some(Arc::clone(shard.free_list())),
        EngineHandle::Sim(_) => None,
    }
}
