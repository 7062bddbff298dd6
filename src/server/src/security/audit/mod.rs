//! The audit log: who did what to which resource from where, as JSON lines in the Open
//! Cybersecurity Schema Framework (OCSF 1.3). Each *shard* (server thread) buffers its own part in
//! an [`Audit`], whose task ([`Audit::run`]) writes it to the *sink*, a file or a topic.
//!
//! *Events* are authentications and authorization decisions. Equal events are merged, each
//! [`Category`] has a limit of its own, and the excess is counted. No request waits for events to
//! be written.
//!
//! *Changes* are the effects of administrative requests, and are never dropped. While
//! [`AUDIT_CHANGES_MAX`] changes are unwritten, further administrative requests wait. If the sink
//! fails, the changes are retried. Once the queue is full, and at shutdown, they are *spilled* to
//! the broker's log instead. Otherwise a broken sink would block the requests that could repair it.

mod change;
mod events;
mod ocsf;
mod recorder;
mod sink;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use tailwater_broker::Broker;
use tailwater_metadata::error_code::{
    KAFKA_STORAGE_ERROR, NONE, REQUEST_TIMED_OUT, UNKNOWN_SERVER_ERROR,
};
use tailwater_shards::sync::{Notify, Semaphore};
use tailwater_shards::{Counter, count_many, now, random_u64, timeout, wall_clock_ms, yield_now};

pub(crate) use change::Change;
use change::ChangeRecord;
pub(crate) use events::{Action, Event};
use events::{Category, EventTable};
pub(crate) use recorder::Recorder;
pub(crate) use sink::AuditSink;

use crate::constants::{AUDIT_ACCESS_INTERVAL, AUDIT_CHANGES_MAX, AUDIT_INTERVAL, AUDIT_STOP_MAX};
use crate::request::RequestContext;

/// The lines that are formatted and written at a time, which bounds the work between two yields.
const LINES_PER_WRITE: usize = 128;

/// One shard's part of the audit log.
pub(crate) struct Audit {
    sink: Arc<AuditSink>,
    /// The unwritten events of each category, in the order of [`Category::ALL`].
    events: [RefCell<EventTable>; Category::ALL.len()],
    /// The unwritten changes, oldest first.
    changes: RefCell<VecDeque<ChangeRecord>>,
    /// The number of changes that have left the queue.
    changes_done: Cell<u64>,
    /// Wakes the writing task when a change is recorded.
    has_changes: Notify,
    /// Wakes the requests that wait for room in the queue, or for their changes to be written.
    changes_left_queue: Notify,
    /// Held during a flush.
    flushing: Semaphore,
}

impl Audit {
    pub(crate) fn new(sink: Arc<AuditSink>) -> Self {
        Self {
            sink,
            events: Category::ALL
                .map(|category| RefCell::new(EventTable::new(category, random_u64()))),
            changes: RefCell::default(),
            changes_done: Cell::new(0),
            has_changes: Notify::new(),
            changes_left_queue: Notify::new(),
            flushing: Semaphore::new(1),
        }
    }

    /// Records an event. Only its first occurrence allocates, and repeats increment a count.
    pub(crate) fn record(&self, event: &Event<'_>) {
        let table = self.events.get(event.category() as usize);
        let table = table.expect("each category has a table");
        table.borrow_mut().insert(event);
    }

    /// Records a change of the request, unless its error code proves that it had no effect.
    pub(crate) fn record_change(
        &self,
        context: &RequestContext,
        error_code: i16,
        change: impl FnOnce() -> Change,
    ) {
        if !may_have_changed(error_code) {
            return;
        }

        let access = &context.session.access;
        self.push_change(ChangeRecord {
            time_ms: wall_clock_ms(),
            principal: access.principal(),
            host: access.host(),
            api: context.header.api,
            is_certain: error_code == NONE,
            change: change(),
        });
    }

    fn push_change(&self, record: ChangeRecord) {
        self.changes.borrow_mut().push_back(record);
        self.has_changes.notify_one();
    }

    /// Returns how many changes have been recorded since startup.
    fn changes_recorded(&self) -> u64 {
        self.changes_done.get() + self.changes.borrow().len() as u64
    }

    fn is_full(&self) -> bool {
        self.changes.borrow().len() >= AUDIT_CHANGES_MAX
    }

    /// Waits for a condition on the queue of changes.
    async fn wait_until(&self, condition: impl Fn(&Self) -> bool) {
        while !condition(self) {
            self.changes_left_queue.notified().await;
        }
    }

    /// Writes changes as they are recorded, and events periodically. Never returns.
    pub(crate) async fn run(self: Rc<Self>, broker: Broker) {
        let write = async |lines| sink::write(&self.sink, &broker, lines).await;
        let mut events_due = now();
        let mut access_due = now() + AUDIT_ACCESS_INTERVAL;

        loop {
            let _woken = timeout(AUDIT_INTERVAL, self.has_changes.notified()).await;

            // Changes are written in every round, and events only when their interval has passed.
            // Allowed reads and writes (`Access`) have a longer interval than the other events.
            let at = now();
            let is_due = |category| match category {
                Category::Access => at >= access_due,
                _ => at >= events_due,
            };
            self.flush(&write, is_due).await;

            if at >= events_due {
                events_due = at + AUDIT_INTERVAL;
            }
            if at >= access_due {
                access_due = at + AUDIT_ACCESS_INTERVAL;
            }
        }
    }

    /// Writes everything that is left, at shutdown.
    pub(crate) async fn close(&self, broker: &Broker) {
        let write = async |lines| sink::write(&self.sink, broker, lines).await;
        if timeout(AUDIT_STOP_MAX, self.flush(&write, |_| true))
            .await
            .is_err()
        {
            tracing::error!("timed out writing the audit log at shutdown");
        }
        self.spill_changes(usize::MAX);
    }

    /// Writes the changes, then the events of the categories that are due.
    async fn flush(
        &self,
        write: &impl AsyncFn(Vec<String>) -> Result<(), sink::SinkError>,
        is_due: impl Fn(Category) -> bool,
    ) {
        let _permit = self.flushing.acquire(1).await;
        self.flush_changes(write).await;
        for (category, table) in Category::ALL.into_iter().zip(&self.events) {
            if is_due(category) {
                let taken = table.borrow_mut().take();
                flush_events(write, category, &taken.entries, taken.dropped).await;
            }
        }
    }

    /// Writes the queued changes in chunks. A change leaves the queue only once it has been
    /// written, or moved to the broker's log.
    async fn flush_changes(
        &self,
        write: &impl AsyncFn(Vec<String>) -> Result<(), sink::SinkError>,
    ) {
        // Later changes wait for the next flush, so that they cannot starve the events.
        let end = self.changes_recorded();
        while self.changes_done.get() < end {
            let lines: Vec<String> = {
                let changes = self.changes.borrow();
                changes
                    .iter()
                    .take(LINES_PER_WRITE)
                    .map(ocsf::change)
                    .collect()
            };
            let count = lines.len();
            if let Err(error) = write(lines).await {
                tracing::error!(%error, "failed to write changes to the audit log");

                // Keep the changes for the next flush, but make room for further administrative
                // requests.
                while self.is_full() {
                    self.spill_changes(LINES_PER_WRITE);
                    yield_now().await;
                }
                return;
            }

            self.pop_changes(count);
            yield_now().await;
        }
    }

    /// Moves up to `count` of the oldest changes to the broker's log.
    fn spill_changes(&self, count: usize) {
        for record in self.changes.borrow().iter().take(count) {
            tracing::error!(entry = %ocsf::change(record), "audit log unavailable");
        }
        self.pop_changes(count);
    }

    /// Removes up to `count` of the oldest changes from the queue, and wakes the requests that wait
    /// for that.
    fn pop_changes(&self, count: usize) {
        let count = count.min(self.changes.borrow().len());
        self.changes.borrow_mut().drain(..count);
        self.changes_done
            .set(self.changes_done.get() + count as u64);
        self.changes_left_queue.notify_all();
    }
}

/// Returns whether an operation that ended with this error code may have taken effect. For example,
/// a request with a timeout of zero times out but is still carried out.
fn may_have_changed(error_code: i16) -> bool {
    matches!(
        error_code,
        NONE | REQUEST_TIMED_OUT | KAFKA_STORAGE_ERROR | UNKNOWN_SERVER_ERROR
    )
}

/// Writes the entries of a category, and how many of its events were dropped.
async fn flush_events(
    write: &impl AsyncFn(Vec<String>) -> Result<(), sink::SinkError>,
    category: Category,
    entries: &[events::Entry],
    dropped: u64,
) {
    let mut rest = entries;
    while !rest.is_empty() {
        let (chunk, later) = rest.split_at(rest.len().min(LINES_PER_WRITE));
        if let Err(error) = write(chunk.iter().map(ocsf::event).collect()).await {
            let lost = rest.iter().map(|entry| entry.count).sum();
            count_many(Counter::AuditEventsDropped, lost);
            tracing::error!(lost, %error, "failed to write events to the audit log");
            return;
        }
        rest = later;
        yield_now().await;
    }

    if dropped > 0
        && let Err(error) = write(vec![ocsf::dropped(category, dropped)]).await
    {
        tracing::error!(lost = dropped, %error, "failed to write events to the audit log");
    }
}
