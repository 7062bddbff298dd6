//! Accounting for buffers that grow.

use tailwater_service::{Caller, MemoryReservation, reserve_memory};

use crate::error::Result;

/// The size up to which a buffer is not counted, and the smallest step after that.
const STEP_BYTES: usize = 16 << 10;

/// The peak size of a buffer, counted in its user's share of the memory until this is dropped.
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
