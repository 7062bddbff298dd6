//! Schedules cold reads in the gaps between WAL writes.
//!
//! A device finishes its pending reads before a WAL write, and again before the fsync. So a cold read does not start
//! while this shard has a WAL write in flight. If no gap comes, the read waits only as long as the previous read took,
//! which at most halves the reader's throughput.

use std::cell::Cell;
use std::time::Duration;

use crate::context::in_shard;
use crate::sync::Notify;
use crate::time::{Instant, now, poll_began, timeout};

/// Cold reads run in parallel again after this long without a WAL write.
pub(super) const QUIET: Duration = Duration::from_secs(1);

/// The maximum time that a read waits for a gap, however slow the previous read was.
const WAIT_MAX: Duration = Duration::from_millis(10);

/// One shard's gate that delays cold reads while WAL writes are in flight.
#[derive(Default)]
pub(super) struct Gaps {
    /// Number of WAL writes in flight.
    commits: Cell<u32>,
    last_commit_began: Cell<Option<Instant>>,
    opened: Notify,
    read_took: Cell<Duration>,
}

/// A guard that marks an operation as in flight until it is dropped.
pub(super) enum UnderWay<'a> {
    Commit(&'a Gaps),
    /// A cold read, with its start time.
    Read(&'a Gaps, Instant),
}

impl Gaps {
    /// Returns whether a WAL write started recently.
    pub(super) fn has_commits(&self) -> bool {
        let began = self.last_commit_began.get();
        began.is_some_and(|began| now() - began < QUIET)
    }

    /// Records the start of a WAL write.
    pub(super) fn commit(&self) -> UnderWay<'_> {
        self.commits.update(|commits| commits + 1);
        self.last_commit_began.set(Some(poll_began()));
        UnderWay::Commit(self)
    }

    /// Waits for a gap between WAL writes, then records the start of a cold read.
    pub(super) async fn read(&self) -> UnderWay<'_> {
        let gap = async {
            while self.commits.get() > 0 {
                self.opened.notified().await;
            }
        };
        let _found_one = timeout(self.read_took.get().min(WAIT_MAX), gap).await;
        UnderWay::Read(self, now())
    }
}

impl Drop for UnderWay<'_> {
    fn drop(&mut self) {
        match *self {
            UnderWay::Commit(gaps) => {
                gaps.commits.update(|commits| commits - 1);
                if gaps.commits.get() == 0 {
                    gaps.opened.notify_all();
                }
            }
            UnderWay::Read(gaps, began) if in_shard() => gaps.read_took.set(now() - began),
            // The shard has exited and its tasks are being dropped, so there is no clock.
            UnderWay::Read(..) => {}
        }
    }
}
