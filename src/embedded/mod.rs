//! The public types of the library, which runs a broker inside another program.
//!
//! A [`Builder`] collects the settings and starts the broker's threads. It returns a [`Broker`],
//! the handle through which the program connects to the broker, checks its health and shuts it
//! down.

mod broker;
mod builder;

pub use broker::Broker;
pub use builder::Builder;

/// The reason why an embedded broker did not start or cannot serve clients.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting is unknown or invalid. The message names its key.
    #[error("{0}")]
    Settings(String),
    /// Startup failed, for example because the address or the data directory is in use. Nothing is
    /// left running.
    #[error("{0}")]
    Start(String),
    /// The broker is a cluster node that has not joined its cluster yet, or is fenced. It may
    /// become ready later.
    #[error("the node has not joined its cluster yet, or is fenced")]
    NotReady,
    /// The broker has stopped after a fatal error or a panic. A new broker on the same data
    /// directory recovers all acknowledged records.
    #[error("the broker has stopped: {0}")]
    Failed(String),
}
