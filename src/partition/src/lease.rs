//! The time until which a node's leaders may acknowledge records that no follower has.
//!
//! A leader that was paused or cut off does not know whether it has been replaced. The controller
//! replaces a running leader only after its session has expired, so each confirmed heartbeat proves
//! that the leader stays for a while. That period counts from when the heartbeat was *sent*, because
//! the response may have waited in a socket during a pause:
//!
//! ```text
//!   heartbeat sent      lease ends          earliest fencing
//!   |-------------------|-------------------|
//!    acks=1 is early     acks=1 waits like acks=all, and the followers catch up
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tailwater_shards::{Instant, now};

/// A node's lease, which has ended until it is first renewed. Its clones on all shards share it.
#[derive(Clone, Debug, Default)]
pub struct Lease {
    ends_at_ns: Arc<AtomicU64>,
}

impl Lease {
    /// Makes the lease end at `ends_at`.
    pub fn renew(&self, ends_at: Instant) {
        self.ends_at_ns.store(ends_at.as_nanos(), Ordering::Release);
    }

    /// Ends the lease now.
    pub fn give_up(&self) {
        self.ends_at_ns.store(0, Ordering::Release);
    }

    /// Returns whether the lease holds. It reads the clock, because a cached time could be from
    /// before a pause.
    #[inline]
    pub(crate) fn holds(&self) -> bool {
        now().as_nanos() < self.ends_at_ns.load(Ordering::Acquire)
    }
}
