//! Charges a growing buffer to its user's share of the service's memory.
//!
//! The buffer's owner calls [`PeakReservation::cover`] whenever the buffer grows, and fails the
//! command or the connection if the share is used up.

use tailwater_service::{Caller, MemoryReservation, reserve_memory};

use crate::error::Result;

/// A buffer may exceed its reservation by this much, so a small buffer needs no reservation.
const STEP_BYTES: usize = 16 << 10;

/// A reservation for the peak size of a buffer. It counts against the user's share of the memory
/// until it is dropped.
#[derive(Default)]
pub(crate) struct PeakReservation {
    steps: Vec<MemoryReservation>,
    bytes: usize,
}

impl PeakReservation {
    /// Grows to cover a buffer of `bytes`. Fails if the user's share is used up.
    pub(crate) fn cover(&mut self, caller: &Caller, bytes: usize) -> Result<()> {
        if bytes > self.bytes + STEP_BYTES {
            self.steps
                .push(reserve_memory(&caller.principal(), bytes - self.bytes)?);
            self.bytes = bytes;
        }
        Ok(())
    }
}
