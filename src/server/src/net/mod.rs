//! Sockets and connections: everything between a listening port and a complete request frame.
//!
//! Binding and accepting, connection limits, TLS, framing, the ordering of requests on a
//! connection, and closing idle or stalled connections belong here. The meaning of a request does
//! not: a connection passes its frames to a [`Service`](connection::Service).

pub(crate) mod balancer;
pub(crate) mod connection;
pub(crate) mod connection_quotas;
pub(crate) mod connection_registry;
pub(crate) mod listener;
pub(crate) mod preamble;
pub(crate) mod slow_client_evictor;
pub(crate) mod tls;
pub(crate) mod unauthenticated;
pub(crate) mod user_connections;
