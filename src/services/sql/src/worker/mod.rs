//! The process that runs one query.
//!
//! SQL can make DataFusion allocate outside its memory pool, overflow the stack, or compute without yielding. In a process
//! of its own, the kernel limits the first, and killing it ends the last. `process` is the service's side, and `child` the
//! worker's.

mod child;
mod process;
mod protocol;

use tailwater_client::Config;
use tailwater_source::RegistryClient;

pub(crate) use self::child::ServiceChannel;
pub use self::child::run_worker;
pub(crate) use self::process::WorkerProcess;
pub(crate) use self::protocol::{SearchHit, Task, WorkerMessage, WorkerSetup};

/// The memory that a worker gets beyond the query's limit, for the plan, buffers and batches in flight.
pub(crate) const OVERHEAD_BYTES: usize = 256 << 20;

/// How to start a worker.
#[derive(Clone)]
pub struct WorkerCommand {
    /// The arguments with which the running binary calls [`run_worker`].
    pub arguments: &'static [&'static str],
    /// The input of the [`SettingsLoader`]. It is sent over a socket, so it may contain secrets.
    pub settings: String,
}

/// A function that builds the Kafka configuration and the registry client, both without credentials, from
/// [`WorkerCommand::settings`]. Its error is a message for the operator.
pub type SettingsLoader = fn(&str) -> Result<(Config, Option<RegistryClient>), String>;
