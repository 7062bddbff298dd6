//! Moves the state of a client connection from one shard to another.
//!
//! Most of that state refers to its shard through an `Rc`. Each part therefore has a *detached*
//! form, which belongs to no shard, and which the target *attaches* to its own registry, memory
//! budgets and broker. Caches are not carried over.

use std::pin::pin;
use std::rc::Rc;

use futures_util::future::{Either, LocalBoxFuture, select};
use tailwater_shards::{Counter, ShardId, count};

use super::{Shard, host_of, scheduling_key};
use crate::net::balancer::SaturationDetector;
use crate::net::connection::{
    ConnectionControl, Departure, DetachedControl, DetachedTransport, Transport,
};
use crate::net::connection_registry::Registered;
use crate::request::router::Router;
use crate::request::{DetachedSession, Session};

/// A function that sends a connection to the same listener's server on another shard.
type SendConnection = dyn Fn(ShardId, Box<MigratingConnection>) -> LocalBoxFuture<'static, ()>;

/// What the connections of one listener need in order to leave their shard.
pub(crate) struct MigrationRoute {
    /// The detector that wakes this shard's connection balancer.
    pub(crate) detector: Rc<SaturationDetector>,
    pub(crate) send: Box<SendConnection>,
}

/// A connection between two shards. Dropping it closes the connection.
pub(crate) struct MigratingConnection {
    departure: Departure,
    control: DetachedControl,
    transport: DetachedTransport,
    session: DetachedSession,
}

impl MigratingConnection {
    /// Detaches a connection that has no request left on this shard.
    pub(super) fn detach(departure: Departure, router: Router) -> Box<Self> {
        let control = router.control().detach();

        // The router shares the transport, so it must be consumed before the transport is
        // unwrapped.
        let transport = router.transport();
        let session = router.into_session().detach();
        let transport = Rc::into_inner(transport).expect("the connection has stopped");
        Box::new(Self {
            departure,
            control,
            transport: transport.detach(),
            session,
        })
    }
}

impl Shard {
    /// Returns a view of this server whose connections may migrate to other shards.
    pub(crate) fn with_migration(self, route: Option<MigrationRoute>) -> Self {
        Self {
            migration: route.map(Rc::new),
            ..self
        }
    }

    /// Removes a connection that has ended on this shard from the registry, and sends it to its
    /// target if it is migrating.
    pub(super) async fn finish_connection(
        &self,
        registered: Registered,
        migrating: Option<Box<MigratingConnection>>,
    ) {
        drop(registered);
        if let Some(migrating) = migrating
            && let Some(route) = &self.migration
        {
            let target = migrating.departure.target.shard;
            (route.send)(target, migrating).await;
        }
    }

    /// Spawns a task that continues to serve a connection from another shard.
    pub(crate) fn adopt(self: &Rc<Self>, migrating: MigratingConnection) {
        let Departure {
            target,
            socket,
            input,
        } = migrating.departure;
        let registered = self
            .registry
            .insert(ConnectionControl::attach(migrating.control));
        let control = registered.control();
        let peer = control.peer();

        // Attach the session first. If a later step fails, dropping it releases its share locks.
        let Some(session) = Session::attach(migrating.session, Rc::clone(&control), self) else {
            tracing::debug!(?peer, "connection evicted during its migration");
            return;
        };
        let stream = match socket.into_stream() {
            Ok(stream) => stream,
            Err(error) => {
                tracing::debug!(?peer, %error, "connection closed during its migration");
                return;
            }
        };

        let transport = Transport::attach(migrating.transport, stream, &self.security.handshakes);
        let router = Router::new(Rc::clone(self), session, Rc::new(transport));
        count(Counter::ConnectionsMigrated);

        let shard = Rc::clone(self);
        let connection = async move {
            // Reserve memory for the request that came along, unless the connection is closed
            // first. Other shards may then send connections here again.
            let charge = {
                let memory = &shard.request_memory;
                let charging = pin!(memory.charge(input.frame_bytes(), &control.usage));
                match select(charging, pin!(control.stopped())).await {
                    Either::Left((charge, _)) => charge,
                    Either::Right(_) => return,
                }
            };
            drop(target);

            let read_ahead = input.with_charge(charge);
            let migrating = shard.serve_requests(router, Some(read_ahead)).await;
            shard.finish_connection(registered, migrating).await;
        };
        tailwater_shards::spawn_for(scheduling_key(host_of(peer)), "connection", connection)
            .detach();
    }
}
