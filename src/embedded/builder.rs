//! The configuration of an embedded broker.

use std::fmt;
use std::net::SocketAddr;
use std::path::Path;

use tailwater_node::embedded::{self, EmbeddedError};
use tailwater_shards::Engine;

use super::{Broker, Error};

/// The settings of a broker that has yet to start. Created by [`Broker::builder`].
///
/// Either [`data_dir`](Self::data_dir) or [`in_memory`](Self::in_memory) is required. The defaults
/// are those of `tailwater serve`, except for a free port on 127.0.0.1, one shard and 256 MiB of
/// memory. Values are validated by [`start`](Self::start), and a later value overrides an earlier
/// one for the same key.
#[derive(Clone, Default)]
#[must_use = "a builder does nothing until `start` is called"]
pub struct Builder {
    /// The keys and values, in the order in which they were set.
    pairs: Vec<(String, String)>,
    /// The error for the first value that could not be converted to text, which `start` returns.
    error: Option<Error>,
}

impl Builder {
    /// Stores data in `dir`, which is created if it does not exist. Its file system must support
    /// O_DIRECT.
    pub fn data_dir(mut self, dir: impl AsRef<Path>) -> Self {
        let dir = dir.as_ref();
        if let Some(text) = dir.to_str() {
            return self.set("data-dir", text);
        }

        // Settings are text. Keep the error for `start`, so that calls can still be chained.
        let message = format!("`data-dir` is {dir:?}: expected a path in UTF-8");
        self.error.get_or_insert(Error::Settings(message));
        self
    }

    /// Keeps all data in memory, and deletes it when the broker stops.
    pub fn in_memory(self) -> Self {
        self.set("in-memory", true)
    }

    /// Limits the data of an [in-memory](Self::in_memory) broker, including 32 MiB of WAL per
    /// shard. At the limit, produce requests fail until deletion or retention frees space. The
    /// default is 1 GiB.
    pub fn in_memory_bytes(self, bytes: u64) -> Self {
        self.set("in-memory-size", bytes)
    }

    /// Listens for clients on `address`. Port 0 selects a free port.
    pub fn address(self, address: SocketAddr) -> Self {
        self.set("listen", address)
    }

    /// Sets the number of shards, each of which is a thread.
    pub fn shards(self, shards: u16) -> Self {
        self.set("shards", shards)
    }

    /// Limits the memory for buffers and caches, across all shards.
    pub fn memory_bytes(self, bytes: u64) -> Self {
        self.set("memory", bytes)
    }

    /// Selects the I/O engine. The default is the first of [`Engine::REAL`] that works on this
    /// host.
    pub fn engine(self, engine: Engine) -> Self {
        self.set("engine", engine.name())
    }

    /// Sets any key that `tailwater config --example` lists, such as `wal-size` or
    /// `num.partitions`.
    pub fn set(mut self, key: &str, value: impl fmt::Display) -> Self {
        self.pairs.push((key.to_owned(), value.to_string()));
        self
    }

    /// Starts the broker, and blocks until it accepts clients. A cluster node does not wait for the
    /// other nodes; poll [`Broker::health`] for that.
    ///
    /// # Errors
    /// [`Error::Settings`] or [`Error::Start`].
    pub fn start(self) -> Result<Broker, Error> {
        if let Some(error) = self.error {
            return Err(error);
        }

        let server = embedded::start(&self.pairs).map_err(|error| match error {
            EmbeddedError::Settings(_) | EmbeddedError::AdminAuth(_) => {
                Error::Settings(error.to_string())
            }
            EmbeddedError::MemoryDir(_)
            | EmbeddedError::Monitoring(_)
            | EmbeddedError::Server(_) => Error::Start(error.to_string()),
        })?;
        Broker::monitor(server)
    }
}

impl fmt::Debug for Builder {
    /// Shows the keys only: values may be secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let keys = self.pairs.iter().map(|(key, _)| key);
        f.debug_set().entries(keys).finish()
    }
}
