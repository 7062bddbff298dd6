//! A barrier with which the shards (the server's threads) wait for each other between the steps of
//! a shutdown. The wait has a timeout, so that one stuck shard cannot keep the others from exiting.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tailwater_shards::{Shutdown, timeout};

/// A single-use barrier that opens once every shard has reached it. Clones share state.
#[derive(Clone)]
pub(crate) struct Barrier {
    /// The number of shards that have not arrived yet.
    missing: Arc<AtomicUsize>,
    /// A one-shot signal, which the last shard to arrive triggers.
    open: Shutdown,
}

impl Barrier {
    /// Creates a barrier for `shards` shards.
    pub(crate) fn new(shards: u16) -> Self {
        Self {
            missing: Arc::new(AtomicUsize::new(usize::from(shards))),
            open: Shutdown::new(),
        }
    }

    /// Returns whether all shards have arrived.
    pub(crate) fn is_open(&self) -> bool {
        self.open.is_triggered()
    }

    /// Waits until all shards have arrived, or for at most `within`. Each shard must call this
    /// once.
    pub(crate) async fn pass(&self, within: Duration) {
        if self.missing.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.open.trigger();
        }
        // Continue even after a timeout.
        let _opened = timeout(within, self.open.triggered()).await;
    }
}
