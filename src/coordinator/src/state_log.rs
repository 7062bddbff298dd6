//! Conventions for logging state changes.
//!
//! An event's message and its `reason` field must be fixed phrases, because the binary's subscriber limits the rate of
//! each combination.

/// The log target of changes to topics, partitions, groups and transactions.
pub const STATE_TARGET: &str = "tailwater::state";

/// Returns at most the first 255 bytes of a text that a client has chosen.
pub fn truncated(text: &str) -> &str {
    &text[..text.floor_char_boundary(255)]
}
