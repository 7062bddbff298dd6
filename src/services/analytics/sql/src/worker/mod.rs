//! The worker process that runs a user's queries, and its protocol with the SQL service.
//!
//! SQL can make DataFusion allocate outside its memory pool, overflow the stack, or compute without
//! yielding. So each query runs in a child process of the service: the kernel limits its memory, a
//! crash ends only that query, and the service can kill it.

mod child;
mod protocol;

pub(crate) use self::child::ServiceChannel;
pub use self::child::run_worker;
pub(crate) use self::protocol::{SearchHit, Task, WorkerMessage, WorkerSetup};
