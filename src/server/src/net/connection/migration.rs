//! Stops a connection between two requests, so that it can migrate to another shard.
//!
//! A connection that has a target shard does not start its next request. It reads nothing further,
//! because it already holds that request's frame, and waits until all earlier responses are in the
//! socket. It then ends with a [`Departure`]. If that takes too long, or the socket cannot be
//! detached, the connection continues on this shard.

use std::sync::Arc;
use std::task::Context;

use bytes::Bytes;
use futures_util::FutureExt;
use tailwater_shards::{Accepted, Instant, Sleep, Stage, now, sleep_until};

use super::{Connection, Frame, Ordered, Service};
use crate::constants::{MIGRATION_FRAME_BYTES_MAX, MIGRATION_PAUSE_MAX};
use crate::memory::request_memory::Charge;
use crate::net::balancer::TargetReservation;

/// A connection's wait for its requests in flight, before it migrates.
pub(super) struct MigrationPause {
    target: Arc<TargetReservation>,
    timeout: Sleep,
}

/// The socket and the input of a connection that has stopped in order to migrate.
#[derive(Debug)]
pub(crate) struct Departure {
    pub(crate) target: Arc<TargetReservation>,
    pub(crate) socket: Accepted,
    pub(crate) input: UnchargedInput,
}

/// The bytes that a migrating connection has read and not processed. No shard is charged for them.
#[derive(Debug)]
pub(crate) struct UnchargedInput {
    /// The next request, without its length prefix.
    frame: Bytes,
    /// The times of the same names in the request's [`Frame`].
    began: Instant,
    read: Instant,
    /// The bytes that follow `frame`.
    ahead: Vec<u8>,
}

/// The input with which a connection continues after a migration.
pub(crate) struct ReadAhead {
    pub(super) next: Frame,
    pub(super) ahead: Vec<u8>,
}

impl UnchargedInput {
    /// Returns the request memory that the next request needs.
    pub(crate) fn frame_bytes(&self) -> usize {
        self.frame.len()
    }

    /// Adds the reservation of [`Self::frame_bytes`] on the new shard.
    pub(crate) fn with_charge(self, charge: Charge) -> Box<ReadAhead> {
        let next = Frame {
            bytes: self.frame,
            charge,
            arrival: self.began,
            began: self.began,
            read: self.read,
        };
        Box::new(ReadAhead {
            next,
            ahead: self.ahead,
        })
    }
}

impl<S: Service> Connection<'_, S> {
    /// Continues with the input that the connection had read on its previous shard.
    pub(super) fn resume(&mut self, input: ReadAhead) {
        self.frames.put_ahead(input.ahead);
        self.next = Some(input.next);
        self.next_wait_stage = Some(Stage::RequestQueue);
        self.control.set_has_next_request(true);
    }

    /// Holds the next request back if the connection can migrate with it. Returns whether it did.
    #[cold]
    pub(super) fn pause_for_migration(&mut self) -> bool {
        let fits = |frame: &Frame| frame.bytes.len() <= MIGRATION_FRAME_BYTES_MAX;
        if self.close_reason.is_some() || !self.next.as_ref().is_some_and(fits) {
            return false;
        }
        let Some(target) = self.control.load.take_target() else {
            return false;
        };

        let timeout = sleep_until(now() + MIGRATION_PAUSE_MAX);
        self.ordered = Ordered::Migrating(Box::new(MigrationPause { target, timeout }));
        self.next_wait_stage.get_or_insert(Stage::RequestQueue);
        true
    }

    /// Detaches a paused connection once nothing is in flight or unsent. Returns `None` if the
    /// connection is still waiting, or has abandoned the migration.
    #[cold]
    pub(super) fn poll_departure(&mut self, cx: &mut Context<'_>) -> Option<Box<Departure>> {
        let Ordered::Migrating(pause) = &mut self.ordered else {
            return None;
        };

        let is_drained = self.in_flight.is_empty() && self.transport.poll_flush(cx).is_ready();
        let is_open = self.close_reason.is_none();
        if is_open && !is_drained && pause.timeout.poll_unpin(cx).is_pending() {
            return None;
        }

        // The pause is over, whether or not the migration goes ahead.
        let target = Arc::clone(&pause.target);
        self.ordered = Ordered::Idle;
        if !is_open || !is_drained {
            return None;
        }

        let socket = match self.transport.detach_socket() {
            Ok(socket) => socket,
            Err(error) => {
                tracing::debug!(%error, "connection migration abandoned");
                return None;
            }
        };

        let frame = self.next.take().expect("a paused connection has a frame");
        let input = UnchargedInput {
            frame: frame.bytes,
            began: frame.began,
            read: frame.read,
            ahead: self.frames.take_ahead(),
        };
        Some(Box::new(Departure {
            target,
            socket,
            input,
        }))
    }
}
