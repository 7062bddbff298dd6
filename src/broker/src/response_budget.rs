//! The memory limit for one response while it is being built.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use tailwater_shards::{Counter, count};

/// The bytes that a response may still copy out of the broker's state.
///
/// A request can name the same group, topic or partition many times, so its response can be far
/// larger than both the request and the state. Every [`Broker`](crate::Broker) method that reads
/// state for a list of names therefore takes a budget, and returns POLICY_VIOLATION for the entries
/// that no longer fit. Clones share one budget, also across shards.
#[derive(Clone, Debug)]
pub struct ResponseBudget(Arc<State>);

#[derive(Debug)]
struct State {
    bytes_max: usize,
    used_bytes: AtomicUsize,
    is_exceeded: AtomicBool,
}

impl ResponseBudget {
    /// The error message for an entry that does not fit.
    pub const EXCEEDED: &str =
        "The response exceeds the broker's memory limit for one response. Request fewer items.";

    /// Creates a budget of `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> Self {
        Self(Arc::new(State {
            bytes_max,
            used_bytes: AtomicUsize::new(0),
            is_exceeded: AtomicBool::new(false),
        }))
    }

    /// Charges `bytes` and returns whether they fit in the budget. After the first failure, only
    /// charges of zero bytes succeed.
    pub fn try_charge(&self, bytes: usize) -> bool {
        let before = self.0.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        let fits = bytes == 0 || before + bytes <= self.0.bytes_max;
        if !fits && !self.0.is_exceeded.swap(true, Ordering::Relaxed) {
            count(Counter::ResponsesTooLarge);
        }
        fits
    }

    /// Returns whether a charge has failed. Callers check this first, to skip work whose result
    /// would be dropped.
    pub fn is_exceeded(&self) -> bool {
        self.0.is_exceeded.load(Ordering::Relaxed)
    }
}
