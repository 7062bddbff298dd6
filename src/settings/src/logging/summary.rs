//! Limits the rate of the log events that report changes to topics, partitions, groups and
//! transactions. Without a limit they could flood the log: one failover can change every partition,
//! and clients can rebalance at will.
//!
//! The log's filter passes each such event to [`Summarizer::admit`]. It counts the events of each
//! kind in windows of five seconds, and admits the first [`EVENTS_MAX`]. The first omitted event
//! starts a thread, which logs the omitted counts when the window ends.
//!
//! The limit is in the subscriber, so the state machines need no clock for logging, and a program
//! that embeds a broker gets every event.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tracing::Event;
use tracing::field::{Field, Visit};

const WINDOW: Duration = Duration::from_secs(5);
/// The most events of one kind that are logged in a window. Further ones are counted.
const EVENTS_MAX: u64 = 50;

/// The message and the `reason` field of an event. Both are fixed phrases, which limits the number
/// of kinds.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
struct EventKind {
    message: String,
    reason: Option<String>,
}

impl Visit for EventKind {
    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "reason" {
            self.reason = Some(value.to_owned());
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == "message" {
            self.message = format!("{value:?}");
        }
    }
}

#[derive(Default)]
struct Window {
    end: Option<Instant>,
    counts: BTreeMap<EventKind, u64>,
    /// Whether a thread is waiting to end this window and log its summary.
    is_summary_due: bool,
}

/// A rate limiter that logs how many events it has omitted. It has a thread only while it omits
/// some.
#[derive(Default)]
pub(super) struct Summarizer(Mutex<Window>);

impl Summarizer {
    /// Returns whether to log `event`. If not, it is counted in a summary at the end of the window.
    pub(super) fn admit(self: &Arc<Self>, event: &Event<'_>) -> bool {
        let mut kind = EventKind::default();
        let now = Instant::now();
        event.record(&mut kind);

        // Start a new window if the last one has ended. If a summary is due, its thread does that.
        let mut window = self.window();
        if !window.is_summary_due && window.end.is_some_and(|end| end <= now) {
            *window = Window::default();
        }
        let end = *window.end.get_or_insert(now + WINDOW);

        let count = window.counts.entry(kind).or_default();
        *count += 1;
        if *count <= EVENTS_MAX {
            return true;
        }

        // Omit the event only if a thread will report it. If none can be started, log the event.
        if !window.is_summary_due {
            let this = Arc::clone(self);
            let thread = std::thread::Builder::new().name("log summary".to_owned());
            window.is_summary_due = thread
                .spawn(move || this.summarize_after(end - now))
                .is_ok();
        }
        !window.is_summary_due
    }

    /// Waits for the end of the window, starts a new one, and logs how many events were omitted.
    fn summarize_after(&self, delay: Duration) {
        std::thread::sleep(delay);
        let counts = std::mem::take(&mut *self.window()).counts;
        for (kind, count) in counts.into_iter().filter(|(_, count)| *count > EVENTS_MAX) {
            tracing::info!(
                target: "tailwater::state::summary",
                change = kind.message,
                reason = kind.reason,
                count = count - EVENTS_MAX,
                "similar state changes omitted"
            );
        }
    }

    fn window(&self) -> MutexGuard<'_, Window> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
