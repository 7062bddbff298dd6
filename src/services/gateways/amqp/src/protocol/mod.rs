//! The state of a connection, its sessions and their links (AMQP 1.0, 2.4 to 2.6), without I/O.
//!
//! Frames and the events of workers go in, and frames come out. A detach, end or close is answered only after the
//! workers concerned have ended, so a client that waits for the response knows that all it has sent was processed.

mod channel;
mod connection;
mod incoming;
mod link;
mod outgoing;
mod session;

pub(crate) use connection::{CHANNEL_MAX, Connection};
