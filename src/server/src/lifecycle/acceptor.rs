//! Binds the server's ports, accepts connections and assigns them to *shards* (the server's
//! threads). Shards talk to each other through the *mesh*, a set of bounded message queues.
//!
//! Each listener has a *bootstrap port*, which is the configured address. Shard 0 accepts on that
//! port, and hands each connection to the shard that has the fewest connections.
//!
//! With shard-direct routing (`--shard-direct`), each shard also listens on a port of its own,
//! whose connections are served by that shard alone. The shard still asks shard 0 for a permit for
//! each connection, so that the connection limits apply to the total over all ports.

use std::cell::RefCell;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{FutureExt, join_all, select};
use tailwater_shards::{Accepted, Listener, Mesh, ShardId, count, now, sleep};

use crate::constants::{LISTEN_RETRY_INTERVAL, LISTEN_RETRY_MAX};
use crate::error::StartError;
use crate::lifecycle::shard_main::{ListenerIndex, Message, ShardMain, ShardResponse};
use crate::net::connection_quotas::{
    ConnectionPermit, ConnectionQuotas, ConnectionRateLimits, ConnectionRejected,
};
use crate::net::listener::accept;

/// A shard's listening sockets and connection quotas.
pub(crate) struct Acceptor {
    /// Connection counts and limits for all ports. Used only on shard 0.
    connection_quotas: RefCell<ConnectionQuotas>,
    /// The shard's own sockets, one per listener, held between binding and the start of accepting.
    direct_listeners: RefCell<Vec<Listener>>,
}

impl Acceptor {
    pub(crate) fn new(connection_quotas: ConnectionQuotas) -> Self {
        Self {
            connection_quotas: RefCell::new(connection_quotas),
            direct_listeners: RefCell::default(),
        }
    }
}

/// Binds `addr`, retrying briefly if it is in use. The kernel releases a killed process's address
/// only after its in-flight I/O completes, which may be after the process has exited.
pub(crate) async fn bind(addr: SocketAddr) -> std::io::Result<Listener> {
    let until = now() + LISTEN_RETRY_MAX;
    loop {
        match Listener::bind(addr) {
            Err(error) if error.kind() == ErrorKind::AddrInUse && now() < until => {
                sleep(LISTEN_RETRY_INTERVAL).await;
            }
            bound => return bound,
        }
    }
}

/// Makes each shard bind its own ports, if any, and returns the bound addresses. Runs on shard 0.
pub(crate) async fn listen_at_shards(
    mesh: &Mesh<Message, ShardResponse>,
    addrs: Vec<Vec<SocketAddr>>,
) -> Result<Vec<Vec<SocketAddr>>, StartError> {
    // Send all requests before waiting for any, so that the shards bind concurrently.
    let mut requested = Vec::with_capacity(addrs.len());
    for (index, addrs) in (0..).zip(addrs) {
        let response = mesh.send(ShardId(index), Message::Listen(addrs)).await;
        requested.push(response);
    }

    let mut listening = Vec::with_capacity(requested.len());
    for response in requested {
        match response.await {
            Ok(ShardResponse::Listening(bound)) => listening.push(bound?),
            _ => {
                return Err(StartError::Engine(
                    "a shard exited during startup".to_owned(),
                ));
            }
        }
    }
    Ok(listening)
}

impl ShardMain {
    /// Binds this shard's own ports. Clients wait in the backlog until [`ShardMain::accept_direct`]
    /// runs.
    pub(crate) async fn listen(
        &self,
        addrs: Vec<SocketAddr>,
    ) -> Result<Vec<SocketAddr>, StartError> {
        let mut listeners = Vec::new();
        let mut listening = Vec::new();
        for addr in addrs {
            let failed = |error| StartError::Listen { addr, error };
            let listener = bind(addr).await.map_err(failed)?;
            listening.push(listener.local_addr().map_err(failed)?);
            listeners.push(listener);
        }
        *self.acceptor.direct_listeners.borrow_mut() = listeners;
        Ok(listening)
    }

    /// Accepts on this shard's own ports, from when all shards have started until shutdown.
    pub(crate) async fn accept_direct(self: Rc<Self>, mesh: Mesh<Message, ShardResponse>) {
        let stopped = self.context.shutdown();
        let accepting = async {
            self.context.opened.triggered().await;
            let listeners = self.acceptor.direct_listeners.take();
            let accepting = listeners.into_iter().enumerate().map(|(index, listener)| {
                let this = &self;
                let mesh = &mesh;
                accept(listener, async move |accepted, peer| {
                    this.admit_direct(mesh, accepted, peer, index).await;
                })
            });
            join_all(accepting).await;
        };
        select(accepting.boxed_local(), stopped.triggered().boxed_local()).await;
    }

    /// Accepts on a listener's bootstrap port forever. Runs on shard 0.
    pub(crate) async fn accept_bootstrap(
        self: &Rc<Self>,
        index: ListenerIndex,
        listener: Listener,
        mesh: &Mesh<Message, ShardResponse>,
    ) {
        let take =
            async |accepted, peer| self.dispatch_connection(mesh, accepted, peer, index).await;
        accept(listener, take).await;
    }

    /// Acquires a permit for a connection from `address` to the port of `shard`. Runs on shard 0.
    pub(crate) async fn admit(
        &self,
        shard: ShardId,
        address: IpAddr,
    ) -> Result<ConnectionPermit, ConnectionRejected> {
        self.limit_rate(address).await?;
        self.acceptor
            .connection_quotas
            .borrow_mut()
            .admit_to(shard, address)
    }

    /// Applies the connection rate limits. A delay also holds back the connections that are queued
    /// behind this one. Runs on shard 0.
    async fn limit_rate(&self, address: IpAddr) -> Result<(), ConnectionRejected> {
        // The limits are in the metadata, so there are none while the broker is not running.
        let Some(image) = self.image() else {
            return Ok(());
        };

        let settings = image.settings();
        let quotas = &image.security().quotas;
        let rate_limits = ConnectionRateLimits {
            all: settings.connection_rate_max,
            of_address: if quotas.is_empty() {
                None
            } else {
                quotas.of_address(&address.to_canonical().to_string())
            },
            window: settings.quota_window,
        };

        let wait = self
            .acceptor
            .connection_quotas
            .borrow_mut()
            .limit_rate(address, &rate_limits)?;
        if wait > Duration::ZERO {
            sleep(wait).await;
        }
        Ok(())
    }

    /// Admits a connection to a bootstrap port, and hands it to the shard that the quotas choose.
    /// Runs on shard 0.
    async fn dispatch_connection(
        self: &Rc<Self>,
        mesh: &Mesh<Message, ShardResponse>,
        accepted: Accepted,
        peer: SocketAddr,
        listener: ListenerIndex,
    ) {
        let limited = self.limit_rate(peer.ip()).await;
        let admitted = limited.and_then(|()| {
            self.acceptor
                .connection_quotas
                .borrow_mut()
                .admit(peer.ip())
        });

        match admitted {
            Err(rejected) => reject_connection(peer, rejected),
            Ok((ShardId(0), permit)) => self.serve(accepted, permit, listener),
            // Connections need no ordering, so the target shard's reply is not awaited. If the
            // cross-shard queue is full, the next connection waits in the listener's backlog.
            Ok((shard, permit)) => {
                drop(
                    mesh.send(shard, Message::Accepted(accepted, permit, listener))
                        .await,
                );
            }
        }
    }

    /// Requests a permit from shard 0, then serves the connection. The next connection waits in the
    /// backlog meanwhile.
    async fn admit_direct(
        &self,
        mesh: &Mesh<Message, ShardResponse>,
        accepted: Accepted,
        peer: SocketAddr,
        listener: ListenerIndex,
    ) {
        match mesh.call(ShardId(0), Message::Admit(peer.ip())).await {
            Ok(ShardResponse::Admitted(Ok(permit))) => {
                self.serve_direct(accepted, permit, listener)
            }
            Ok(ShardResponse::Admitted(Err(rejected))) => reject_connection(peer, rejected),
            // Shard 0 is shutting down, and with it the process.
            _ => {}
        }
    }
}

fn reject_connection(peer: SocketAddr, rejected: ConnectionRejected) {
    count(rejected.counter());
    tracing::debug!(%peer, reason = %rejected, "connection rejected");
}
