//! The process that runs a principal's queries.
//!
//! SQL can make DataFusion allocate outside its memory pool, overflow the stack, or compute without yielding. In a process
//! of its own, the kernel limits the first, and killing it ends the last.

mod child;
mod protocol;

pub(crate) use self::child::ServiceChannel;
pub use self::child::run_worker;
pub(crate) use self::protocol::{SearchHit, Task, WorkerMessage, WorkerSetup};
