//! The parts of the surrounding process that clients can reach through the Kafka protocol.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use tailwater_client::AdminListener;
use tracing::level_filters::LevelFilter;

use crate::{RuntimeStatus, WaitReason};

/// The facilities of the process that runs a server.
#[derive(Debug, Clone, Default)]
pub struct ProcessHandles {
    /// The admin API, if it is enabled.
    pub admin: Option<AdminListener>,
    /// The log levels. They are `None` if the broker is embedded in another program, because that
    /// program owns the log.
    pub loggers: Option<Arc<dyn Loggers>>,
    /// How the shards run. The server replaces this value when it starts.
    pub runtime: RuntimeStatus,
    /// What a startup on an empty data directory waits for, such as a restore.
    pub startup_wait: WaitReason,
    /// The time after which that wait fails the startup. Without a limit, it ends only at shutdown.
    pub startup_wait_max: Option<Duration>,
    /// Why a server that is ready could not yet take over from another node.
    pub in_sync_wait: WaitReason,
    /// The observer of the brokers' addresses. A standalone broker never calls it.
    pub broker_addresses: Option<Arc<dyn BrokerAddressObserver>>,
}

/// An observer of the addresses that a cluster's brokers advertise on the first listener.
pub trait BrokerAddressObserver: Debug + Send + Sync {
    /// Receives the `HOST:PORT` of every registered broker, including the fenced ones, ordered by
    /// node ID. The method is called on another thread after each change, and may block.
    fn on_change(&self, addresses: &[String]);
}

/// The log levels of a process, which clients read and change as `BROKER_LOGGER` configs (KIP-412).
/// The methods are called on the server's threads.
pub trait Loggers: Debug + Send + Sync {
    /// Returns the effective level of every logger.
    fn list(&self) -> BTreeMap<String, LevelFilter>;

    /// Sets the level of a listed logger. `None` removes the level that was set.
    fn set(&self, logger: &str, level: Option<LevelFilter>);
}
