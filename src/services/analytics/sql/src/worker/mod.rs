//! The worker process that runs a user's queries, and its protocol with the SQL service.
//!
//! SQL can make DataFusion allocate outside its memory pool, overflow the stack, or compute without
//! yielding. So each query runs in a child process of the service: the kernel limits its memory, a
//! crash ends only that query, and the service can kill it.
//!
//! Checking queries for each known hazard cannot cover them all. The price of a worker is a login
//! for every query that reads a topic, and the TLS files must stay readable. The process is no
//! security sandbox: SQL cannot reach files or URLs because the session has no object stores and no
//! DDL.

mod child;
mod protocol;

pub(crate) use self::child::ServiceChannel;
pub use self::child::run_worker;
pub(crate) use self::protocol::{SearchHit, Task, WorkerMessage, WorkerSetup};
