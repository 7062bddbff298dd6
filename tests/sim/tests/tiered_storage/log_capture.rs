//! Records the warnings and errors that simulated nodes log.
//!
//! The subscriber is global, because `tracing` caches for all threads whether a callsite is
//! enabled. Each simulation runs on its test's thread, so the messages are thread-local.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::Once;

use tailwater_sim::cluster::LOG_VARIABLE;
use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

thread_local! {
    static MESSAGES: RefCell<BTreeSet<String>> = const { RefCell::new(BTreeSet::new()) };
}

struct LogCapture;

impl Subscriber for LogCapture {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::WARN
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::WARN)
    }

    fn event(&self, event: &Event<'_>) {
        event.record(&mut |field: &Field, value: &dyn Debug| {
            if field.name() == "message" {
                let message = format!("{value:?}");
                MESSAGES.with_borrow_mut(|messages| messages.insert(message));
            }
        });
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

/// Starts recording, and discards this thread's earlier messages.
pub(crate) fn start() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| tracing::subscriber::set_global_default(LogCapture).unwrap());
    // A callsite that another thread first reached during the installation may be cached as
    // disabled.
    tracing::callsite::rebuild_interest_cache();
    MESSAGES.with_borrow_mut(BTreeSet::clear);
}

/// Asserts that a warning or error containing `phrase` was logged since [`start`]. Does nothing if
/// [`LOG_VARIABLE`] sends the messages to standard error instead.
#[track_caller]
pub(crate) fn assert_logged(phrase: &str) {
    let messages = MESSAGES.with_borrow(BTreeSet::clone);
    assert!(
        messages.iter().any(|message| message.contains(phrase))
            || std::env::var(LOG_VARIABLE).is_ok(),
        "{phrase:?} is not among the log messages {messages:#?}"
    );
}

/// Asserts that no warning or error containing `phrase` was logged since [`start`].
#[track_caller]
pub(crate) fn assert_not_logged(phrase: &str) {
    let messages = MESSAGES.with_borrow(BTreeSet::clone);
    assert!(
        !messages.iter().any(|message| message.contains(phrase)),
        "{phrase:?} is among the log messages {messages:#?}"
    );
}
