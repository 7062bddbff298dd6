//! The tasks that wait for a partition's high watermark.

use std::collections::BTreeMap;
use std::task::Waker;

/// Identifies one wait for a partition's high watermark.
pub(crate) type WaiterId = u64;

/// Wakers by awaited offset. Each belongs to a live [`CommitWait`](crate::CommitWait), so the
/// limits on requests in flight bound their number.
#[derive(Default)]
pub(crate) struct CommitWaiters {
    wakers: BTreeMap<(i64, WaiterId), Waker>,
    last_id: WaiterId,
}

impl CommitWaiters {
    /// Registers a task, or updates the one registered as `id`. Returns its ID.
    pub(crate) fn register(
        &mut self,
        end_offset: i64,
        id: Option<WaiterId>,
        waker: &Waker,
    ) -> WaiterId {
        let id = id.unwrap_or_else(|| {
            self.last_id += 1;
            self.last_id
        });
        self.wakers.insert((end_offset, id), waker.clone());
        id
    }

    pub(crate) fn unregister(&mut self, end_offset: i64, id: WaiterId) {
        self.wakers.remove(&(end_offset, id));
    }

    /// Wakes and removes the tasks that wait for an offset up to `end_offset`.
    pub(crate) fn wake_upto(&mut self, end_offset: i64) {
        while let Some(waiter) = self.wakers.first_entry()
            && waiter.key().0 <= end_offset
        {
            waiter.remove().wake();
        }
    }
}
