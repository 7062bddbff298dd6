//! Binds the server's ports, accepts connections and assigns them to shards.
//!
//! Shard 0 owns the bootstrap port and assigns its connections to the shard with the fewest. With shard-direct routing
//! each shard also listens on its own port, whose connections stay on that shard and are served by it alone. Shard 0
//! counts the connections of all ports, so that limits apply to their total.

use std::cell::RefCell;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::{FutureExt, join_all, select};
use tailwater_shards::{Accepted, Listener, Mesh, ShardId, count, now, sleep};

use crate::accept::accept;
use crate::error::StartError;
use crate::limits::{LISTEN_RETRY_INTERVAL, LISTEN_RETRY_MAX};
use crate::program::{Answer, ListenerIndex, Message, Node};
use crate::seats::{Pace, Seat, Seats, Turned};

/// A shard's listening sockets and connection quotas.
pub(crate) struct Doors {
    /// Used only on shard 0.
    seats: RefCell<Seats>,
    /// The shard's own sockets, one per listener, held between binding and the start of accepting.
    own: RefCell<Vec<Listener>>,
}

impl Doors {
    pub(crate) fn new(seats: Seats) -> Self {
        Self {
            seats: RefCell::new(seats),
            own: RefCell::default(),
        }
    }
}

/// Binds `addr`, retrying briefly if it is in use. The kernel releases a killed process's address only after its
/// in-flight I/O completes, which may be after the process has exited.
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
    mesh: &Mesh<Message, Answer>,
    addrs: Vec<Vec<SocketAddr>>,
) -> Result<Vec<Vec<SocketAddr>>, StartError> {
    let mut asked = Vec::with_capacity(addrs.len());
    for (index, addrs) in (0..).zip(addrs) {
        let answer = mesh.send(ShardId(index), Message::Listen(addrs)).await;
        asked.push(answer);
    }
    let mut listening = Vec::with_capacity(asked.len());
    for answer in asked {
        match answer.await {
            Ok(Answer::Listening(Ok(at))) => listening.push(at),
            Ok(Answer::Listening(Err((addr, error)))) => {
                return Err(StartError::Listen { addr, error });
            }
            _ => {
                return Err(StartError::Engine(
                    "a shard exited during startup".to_owned(),
                ));
            }
        }
    }
    Ok(listening)
}

impl Node {
    /// Binds this shard's own ports. Clients wait in the backlog until [`Node::accept_own`] runs.
    pub(crate) async fn listen(
        &self,
        addrs: Vec<SocketAddr>,
    ) -> Result<Vec<SocketAddr>, (SocketAddr, std::io::Error)> {
        let (mut listeners, mut listening) = (Vec::new(), Vec::new());
        for addr in addrs {
            let listener = bind(addr).await.map_err(|error| (addr, error))?;
            listening.push(listener.local_addr().map_err(|error| (addr, error))?);
            listeners.push(listener);
        }
        *self.doors.own.borrow_mut() = listeners;
        Ok(listening)
    }

    /// Accepts on this shard's own ports, from when all shards have started until shutdown.
    pub(crate) async fn accept_own(self: Rc<Self>, mesh: Mesh<Message, Answer>) {
        let stopped = self.program.shutdown();
        let accepting = async {
            self.program.opened.triggered().await;
            let listeners = self.doors.own.take();
            let accepting = listeners.into_iter().enumerate().map(|(index, listener)| {
                let (node, mesh) = (&self, &mesh);
                accept(listener, async move |accepted, peer| {
                    node.let_in(mesh, accepted, peer, index).await;
                })
            });
            join_all(accepting).await;
        };
        select(accepting.boxed_local(), stopped.triggered().boxed_local()).await;
    }

    /// Accepts on a listener's bootstrap port forever. Runs on shard 0.
    pub(crate) async fn accept_for_all(
        self: &Rc<Self>,
        index: ListenerIndex,
        listener: Listener,
        mesh: &Mesh<Message, Answer>,
    ) {
        let take = async |accepted, peer| self.hand_over(mesh, accepted, peer, index).await;
        accept(listener, take).await;
    }

    /// Acquires a permit for a connection from `address` to the port of `shard`. Runs on shard 0.
    pub(crate) async fn admit(&self, shard: ShardId, address: IpAddr) -> Result<Seat, Turned> {
        self.pace(address).await?;
        self.doors.seats.borrow_mut().admit_to(shard, address)
    }

    /// Applies the connection rate limits, delaying this connection and those queued after it. Runs on shard 0.
    async fn pace(&self, address: IpAddr) -> Result<(), Turned> {
        let Some(image) = self.image() else {
            return Ok(());
        };
        let (settings, quotas) = (image.settings(), &image.security().quotas);
        let pace = Pace {
            all: settings.connection_rate_max,
            of_address: match quotas.is_empty() {
                true => None,
                false => quotas.of_address(&address.to_canonical().to_string()),
            },
            window: settings.quota_window,
        };
        let wait = self.doors.seats.borrow_mut().pace(address, &pace)?;
        if wait > Duration::ZERO {
            sleep(wait).await;
        }
        Ok(())
    }

    async fn hand_over(
        self: &Rc<Self>,
        mesh: &Mesh<Message, Answer>,
        accepted: Accepted,
        peer: SocketAddr,
        listener: ListenerIndex,
    ) {
        let paced = self.pace(peer.ip()).await;
        let admitted = paced.and_then(|()| self.doors.seats.borrow_mut().admit(peer.ip()));
        match admitted {
            Err(turned) => turn_away(peer, turned),
            Ok((ShardId(0), seat)) => self.serve(accepted, seat, listener),
            // Connections need no ordering, so the response is not awaited. If the cross-shard queue is full, the next
            // connection waits in the listener's backlog.
            Ok((shard, seat)) => {
                drop(
                    mesh.send(shard, Message::Accepted(accepted, seat, listener))
                        .await,
                );
            }
        }
    }

    /// Requests a permit from shard 0, then serves the connection. The next connection waits in the backlog meanwhile.
    async fn let_in(
        &self,
        mesh: &Mesh<Message, Answer>,
        accepted: Accepted,
        peer: SocketAddr,
        listener: ListenerIndex,
    ) {
        match mesh.call(ShardId(0), Message::Admit(peer.ip())).await {
            Ok(Answer::Admitted(Ok(seat))) => self.serve_direct(accepted, seat, listener),
            Ok(Answer::Admitted(Err(turned))) => turn_away(peer, turned),
            // Shard 0 is shutting down, and with it the process.
            _ => {}
        }
    }
}

fn turn_away(peer: SocketAddr, turned: Turned) {
    count(turned.counter());
    tracing::debug!(%peer, reason = %turned, "connection rejected");
}
