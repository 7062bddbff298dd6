//! Reads of old data go into the gaps between commits.
//!
//! A device finishes the reads that it has before a commit's write, and again before its sync. So no read begins while
//! a commit of this shard is under way. Without a gap, a read waits as long as the last one took, which at most halves
//! the reader's speed.

use std::cell::Cell;
use std::time::Duration;

use crate::context::in_shard;
use crate::sync::Notify;
use crate::time::{Instant, now, poll_began, timeout};

/// After so long without a commit reads of old data run in parallel again.
pub(super) const QUIET: Duration = Duration::from_secs(1);

/// No read waits longer for a gap, however slow the last one was.
const WAIT_MAX: Duration = Duration::from_millis(10);

/// One shard's.
#[derive(Default)]
pub(super) struct Gaps {
    /// Commits under way.
    commits: Cell<u32>,
    last_commit_began: Cell<Option<Instant>>,
    opened: Notify,
    read_took: Cell<Duration>,
}

/// An operation, until this is dropped.
pub(super) enum UnderWay<'a> {
    Commit(&'a Gaps),
    /// With when it began.
    Read(&'a Gaps, Instant),
}

impl Gaps {
    /// Whether there was a commit of late.
    pub(super) fn has_commits(&self) -> bool {
        let began = self.last_commit_began.get();
        began.is_some_and(|began| now() - began < QUIET)
    }

    /// A commit begins.
    pub(super) fn commit(&self) -> UnderWay<'_> {
        self.commits.update(|commits| commits + 1);
        self.last_commit_began.set(Some(poll_began()));
        UnderWay::Commit(self)
    }

    /// Waits for a gap, and begins a read.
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
            // The shard has ended, and what it had begun is dropped.
            UnderWay::Read(..) => {}
        }
    }
}
