//! The admission of a connected client's session to `--mqtt-state-memory`.
//!
//! Before each write of the session, only its growth since the previous write needs room. A session
//! that does not grow can therefore always be stored.

use super::Peer;
use crate::error::Result;
use crate::store::{Part, Reservation, SessionSize};

/// The memory that one session has been granted.
#[derive(Default)]
pub(super) struct SessionAdmission {
    /// The size that was admitted last, or zero for a session that is not stored.
    size: SessionSize,
    /// The memory for the growth that is not written yet.
    reservations: Vec<Reservation>,
}

impl SessionAdmission {
    /// Starts from the size of a stored session.
    pub(super) fn new(size: SessionSize) -> Self {
        Self {
            size,
            reservations: Vec::new(),
        }
    }

    /// Lets the session's next write have this size. Fails if the user has no room for the growth.
    pub(super) fn admit(&mut self, peer: &Peer, size: SessionSize) -> Result<()> {
        let reserve = |part, bytes| {
            let reserved = peer.reserve(part, bytes);
            reserved.inspect_err(|error| peer.log_rejection(None, error))
        };
        let content = reserve(
            Part::Content,
            size.content.saturating_sub(self.size.content),
        )?;
        let progress = reserve(
            Part::Progress,
            size.progress.saturating_sub(self.size.progress),
        )?;

        self.reservations
            .extend(content.into_iter().chain(progress));
        self.size = size;
        Ok(())
    }

    /// Returns the reservations, for the write of the session.
    pub(super) fn take_reservations(&mut self) -> Vec<Reservation> {
        std::mem::take(&mut self.reservations)
    }
}
