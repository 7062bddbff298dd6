//! Schedules cold reads (reads of old data) in the gaps between WAL writes.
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
pub(super) const WAL_IDLE_PERIOD: Duration = Duration::from_secs(1);

/// The maximum time that a cold read waits for a gap between WAL writes, however slow the previous read was.
const WAIT_MAX: Duration = Duration::from_millis(10);

/// One shard's gate that delays cold reads while WAL writes are in flight.
#[derive(Default)]
pub(super) struct ColdReadGate {
    /// Number of WAL writes in flight.
    wal_writes: Cell<u32>,
    last_wal_write_began: Cell<Option<Instant>>,
    opened: Notify,
    read_duration: Cell<Duration>,
}

/// A guard that marks an operation as in flight until it is dropped.
pub(super) enum GateGuard<'a> {
    Wal(&'a ColdReadGate),
    /// A cold read, with its start time.
    Read(&'a ColdReadGate, Instant),
}

impl ColdReadGate {
    /// Returns whether a WAL write started recently.
    pub(super) fn has_recent_wal_writes(&self) -> bool {
        let began = self.last_wal_write_began.get();
        began.is_some_and(|began| now() - began < WAL_IDLE_PERIOD)
    }

    /// Records the start of a WAL write.
    pub(super) fn begin_wal_write(&self) -> GateGuard<'_> {
        self.wal_writes.update(|wal_writes| wal_writes + 1);
        self.last_wal_write_began.set(Some(poll_began()));
        GateGuard::Wal(self)
    }

    /// Waits for a gap between WAL writes, then records the start of a cold read.
    pub(super) async fn read(&self) -> GateGuard<'_> {
        let gap = async {
            while self.wal_writes.get() > 0 {
                self.opened.notified().await;
            }
        };
        let _found_one = timeout(self.read_duration.get().min(WAIT_MAX), gap).await;
        GateGuard::Read(self, now())
    }
}

impl Drop for GateGuard<'_> {
    fn drop(&mut self) {
        match *self {
            GateGuard::Wal(gate) => {
                gate.wal_writes.update(|wal_writes| wal_writes - 1);
                if gate.wal_writes.get() == 0 {
                    gate.opened.notify_all();
                }
            }
            GateGuard::Read(gate, began) if in_shard() => gate.read_duration.set(now() - began),
            // The shard has exited and its tasks are being dropped, so there is no clock.
            GateGuard::Read(..) => {}
        }
    }
}
