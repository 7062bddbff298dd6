//! The handle to an embedded broker.
//!
//! A monitor thread owns the running server and waits for its shards to exit. The [`Broker`] keeps
//! only the handles with which it observes the server and requests a shutdown, and it joins the
//! monitor thread to wait for that shutdown.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::thread::JoinHandle;

use tailwater_client::{Address, Client, Config, Thread, block_on};
use tailwater_node::embedded::EmbeddedServer;
use tailwater_server::NodeStatus;
use tailwater_shards::{Engine, Failure, Shutdown};

use super::{Builder, Error};

/// A broker that runs on its own threads in this process. Dropping it shuts it down like
/// [`Broker::shutdown`].
#[derive(Debug)]
#[must_use = "dropping a broker shuts it down"]
pub struct Broker {
    /// The address to which the first listener is bound, which may be a wildcard address.
    address: SocketAddr,
    admin_address: Option<SocketAddr>,
    engine: Engine,
    shutdown: Shutdown,
    /// The fatal error that stopped the shards, if there has been one.
    failure: Failure,
    /// The readiness of a cluster node. A standalone broker has none.
    node_status: Option<Arc<NodeStatus>>,
    /// The thread that waits for the shards and then releases the broker's other resources. It is
    /// `None` once it has been joined.
    monitor: Option<JoinHandle<Result<(), Error>>>,
}

impl Broker {
    /// Returns a builder with the default settings.
    pub fn builder() -> Builder {
        Builder::default()
    }

    /// Hands `server` to a monitor thread, so that a broker that fails releases its resources
    /// without a call from the program.
    #[expect(clippy::disallowed_methods, reason = "runs outside the shards")]
    pub(super) fn monitor(server: EmbeddedServer) -> Result<Broker, Error> {
        let running = &server.running;
        let mut broker = Broker {
            address: running.addr(),
            admin_address: server.admin.as_ref().map(|admin| admin.addr()),
            engine: running.engine(),
            shutdown: running.shutdown_handle(),
            failure: running.failure().expect("the server is embedded"),
            node_status: running.node_status(),
            monitor: None,
        };

        // Keep the admin API, the in-memory data directory and the claims on CPUs until the shards
        // have exited.
        let wait_and_release = move || {
            let result = server.running.join();
            drop(server.admin);
            drop(server.memory_dir);
            drop(server.cpu_claims);
            result.map_err(|error| Error::Failed(error.to_string()))
        };
        let monitor = std::thread::Builder::new()
            .name("tailwater".to_owned())
            .spawn(wait_and_release)
            .map_err(|error| Error::Start(format!("cannot start a thread: {error}")))?;
        broker.monitor = Some(monitor);
        Ok(broker)
    }

    /// Returns the address of the first listener, with its actual port, for use as
    /// `bootstrap.servers`. For a listener on all interfaces, this is the loopback address.
    pub fn address(&self) -> SocketAddr {
        if !self.address.ip().is_unspecified() {
            return self.address;
        }

        let port = self.address.port();
        match self.address {
            SocketAddr::V4(_) => (Ipv4Addr::LOCALHOST, port).into(),
            SocketAddr::V6(_) => (Ipv6Addr::LOCALHOST, port).into(),
        }
    }

    /// Returns the address of the admin API, which serves `/metrics`, if the `admin` key is set.
    pub fn admin_address(&self) -> Option<SocketAddr> {
        self.admin_address
    }

    /// Returns the I/O engine in use.
    pub fn engine(&self) -> Engine {
        self.engine
    }

    /// Returns a client configuration for [`Broker::address`], without TLS or credentials. Use it
    /// for another runtime, other timeouts or a secured listener.
    pub fn client_config(&self) -> Config {
        let address = self.address();
        Config::new(vec![Address {
            host: address.ip().to_string(),
            port: address.port(),
        }])
    }

    /// Connects a blocking client with [`Broker::client_config`].
    ///
    /// # Errors
    /// The broker has stopped, or its first listener requires TLS or SASL.
    pub fn client(&self) -> Result<Client<Thread>, tailwater_client::Error> {
        block_on(Client::connect(Thread::default(), self.client_config()))
    }

    /// Checks that the broker is serving clients. Never blocks.
    ///
    /// # Errors
    /// [`Error::Failed`], which is permanent, or [`Error::NotReady`].
    pub fn health(&self) -> Result<(), Error> {
        if let Some(failure) = self.failure.get() {
            return Err(Error::Failed(failure.to_string()));
        }

        // Only a cluster node can be running without being ready.
        let Some(node) = &self.node_status else {
            return Ok(());
        };
        match node.failure() {
            Some(reason) => Err(Error::Failed(reason.to_owned())),
            None if node.is_ready() => Ok(()),
            None => Err(Error::NotReady),
        }
    }

    /// Finishes in-flight requests, flushes the logs and stops. Blocks for up to about a second; a
    /// cluster node first hands over its leaderships. Afterwards the ports and the data directory
    /// are free.
    ///
    /// # Errors
    /// [`Error::Failed`] if the broker failed before or during the shutdown. It has stopped in any
    /// case.
    pub fn shutdown(mut self) -> Result<(), Error> {
        self.stop()
    }

    /// Requests a shutdown and waits for the monitor thread. A second call returns `Ok` at once.
    fn stop(&mut self) -> Result<(), Error> {
        self.shutdown.trigger();
        let Some(monitor) = self.monitor.take() else {
            return Ok(());
        };
        match monitor.join() {
            Ok(result) => result,
            Err(_) => Err(Error::Failed("its monitor thread panicked".to_owned())),
        }
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        // The failure has been logged, and only `shutdown` can return it.
        let _failure = self.stop();
    }
}
