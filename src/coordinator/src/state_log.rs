//! Conventions for logging state changes.
//!
//! An event's message and its `reason` field must be fixed phrases, because the binary's subscriber
//! limits the rate of each combination.

/// The log target of changes to topics, partitions, groups and transactions.
pub const STATE_TARGET: &str = "tailwater::state";

/// The most bytes of a client's text that a log line shows.
const LOGGED_TEXT_BYTES_MAX: usize = 255;

/// Returns at most the first 255 bytes of a text that a client has chosen.
pub fn truncated(text: &str) -> &str {
    &text[..text.floor_char_boundary(LOGGED_TEXT_BYTES_MAX)]
}
