//! Errors of server startup and of a running server.

use std::io::ErrorKind;
use std::net::SocketAddr;

/// A startup failure. Each variant displays as one sentence. No request was served.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is invalid.
    #[error("{0}")]
    Config(String),
    /// The executors could not be started.
    #[error("{0}")]
    Engine(String),
    /// The data directory could not be opened or recovered.
    #[error("{0}")]
    Storage(String),
    /// The node cannot take part in its cluster.
    #[error("{0}")]
    Cluster(String),
    /// A listener could not be bound.
    #[error("cannot listen on {addr}: {error}{}", listen_hint(.error))]
    Listen {
        /// The requested address.
        addr: SocketAddr,
        /// The operating system's error.
        error: std::io::Error,
    },
}

impl StartError {
    /// Reports the error of a check of the configuration.
    pub(crate) fn config(error: impl std::error::Error) -> Self {
        Self::Config(error.to_string())
    }
}

/// Returns the next step after a failed bind, as a suffix of the message. It is empty if no step is
/// known.
fn listen_hint(error: &std::io::Error) -> &'static str {
    match error.kind() {
        ErrorKind::AddrInUse => "; stop the process that uses this port, or configure another port",
        ErrorKind::AddrNotAvailable => {
            "; use an address of this host, or 0.0.0.0 for all interfaces"
        }
        _ => "",
    }
}

/// An abnormal exit of a running server.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// A shard's executor exited unexpectedly.
    #[error("{0}")]
    Shard(String),
    /// The node cannot continue in its cluster, for example because another process has its ID.
    #[error("{0}")]
    Cluster(String),
}
