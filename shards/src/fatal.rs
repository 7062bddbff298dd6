//! Deliberate process termination.
//!
//! The broker calls [`fatal`] when continuing could lose acknowledged data, such as after a failed
//! WAL write or fsync.

use std::panic::resume_unwind;

use crate::context;
use crate::engine::{EngineHandle, host};

/// The unwind payload that terminates a simulated process. It is not treated as a panic: task panic
/// handlers rethrow it, and only the simulator's loop catches it.
pub(crate) struct ProcessEnds {
    /// The reason passed to [`fatal`].
    pub(crate) reason: String,
}

impl ProcessEnds {
    /// Unwinds to the simulator without running the panic hook.
    pub(crate) fn unwind(reason: &str) -> ! {
        resume_unwind(Box::new(ProcessEnds {
            reason: reason.to_owned(),
        }))
    }
}

/// Logs `reason` and exits the process immediately with a nonzero code and no cleanup. In the
/// simulator, terminates the simulated process instead, and on
/// [embedded](crate::RunConfig::is_embedded) shards stops only those shards. No acknowledged data
/// depends on code that would run afterwards.
pub fn fatal(reason: &str) -> ! {
    let context = context::current();
    match &context.engine {
        EngineHandle::Glommio(_) | EngineHandle::Native(_) => host::fatal(reason),
        EngineHandle::Sim(shard) => shard.fatal(reason),
    }
}
