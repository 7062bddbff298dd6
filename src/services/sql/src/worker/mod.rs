//! The process that runs a principal's queries.
//!
//! SQL can make DataFusion allocate outside its memory pool, overflow the stack, or compute without yielding. In a process
//! of its own, the kernel limits the first, and killing it ends the last.

mod child;
mod protocol;

use tailwater_client::Config;
use tailwater_source::RegistryClient;

pub(crate) use self::child::ServiceChannel;
pub use self::child::run_worker;
pub(crate) use self::protocol::{SearchHit, Task, WorkerMessage, WorkerSetup};

/// How to start a worker.
#[derive(Clone)]
pub struct WorkerCommand {
    /// The service whose workers call [`run_worker`].
    pub service: &'static str,
    /// The input of the [`SettingsLoader`]. It is sent over a socket, so it may contain secrets.
    pub settings: String,
}

/// A function that builds the Kafka configuration and the registry client, both without credentials, from
/// [`WorkerCommand::settings`]. Its error is a message for the operator.
pub type SettingsLoader = fn(&str) -> Result<(Config, Option<RegistryClient>), String>;
