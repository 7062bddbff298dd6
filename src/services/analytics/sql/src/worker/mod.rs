//! The process that runs a principal's queries.
//!
//! SQL can make DataFusion allocate outside its memory pool, overflow the stack, or compute without
//! yielding. So each query runs in a separate process: the kernel limits its memory, a crash ends
//! only that query, and the service can kill it.

mod child;
mod protocol;

pub(crate) use self::child::ServiceChannel;
pub use self::child::run_worker;
pub(crate) use self::protocol::{SearchHit, Task, WorkerMessage, WorkerSetup};
