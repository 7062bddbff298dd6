//! The state of a connection, its sessions and their links (AMQP 1.0, 2.4 to 2.6), without I/O.
//!
//! A [`Connection`] has sessions, each on its own channel. A session has links, each with its own
//! handle, and a link carries messages in one direction. The two peers number channels and handles
//! independently, so both levels map the client's numbers to the gateway's. Each link has a
//! *worker*, a task that makes its Kafka requests.
//!
//! Frames and the workers' events go in through `handle_*` methods, and frames come out of `poll_*`
//! methods. The gateway responds to a detach, end or close only after the affected workers have
//! ended. A client that waits for the response therefore knows that everything it sent has been
//! processed.

mod channel;
mod connection;
mod incoming;
mod link;
mod outgoing;
mod session;
#[cfg(test)]
mod tests;

pub(crate) use connection::{CHANNEL_MAX, Connection};
