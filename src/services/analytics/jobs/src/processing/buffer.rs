//! Limits the size of a pipeline's *buffer*, the topic in which its results wait for an external
//! output (docs/internals/services.md).
//!
//! The pipeline's worker process stops reading its source while [`BufferUsage::is_full`]. It cannot
//! ask the broker for the size of the undelivered records, so it counts the bytes that it writes,
//! in *parts* of consecutive offsets. Delivered records are deleted, and a part stops counting when
//! the log start offset has passed its end.
//!
//! **Invariant:** only a commit to the output deletes records from the buffer.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use tailwater_analytics_api::JobSpec;

/// The settings without which the broker would delete records.
pub(super) const RETENTION: [(&str, &str); 3] = [
    ("cleanup.policy", "delete"),
    ("retention.ms", "-1"),
    ("retention.bytes", "-1"),
];
pub(super) const FULL_WARNING: &str = "the buffer is full, so the source waits for the output";
const DEFAULT_BYTES: u64 = 1 << 30;
/// The number of parts in a full buffer.
const PARTS: u64 = 32;

fn bytes_max(spec: &JobSpec) -> u64 {
    spec.pipeline()
        .and_then(|pipeline| pipeline.buffer_bytes)
        .unwrap_or(DEFAULT_BYTES)
}

/// An upper bound on the size of a buffer's records.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct BufferUsage {
    /// The end offset and the bytes of each part, oldest first.
    parts: Vec<(i64, u64)>,
    /// The bytes after the last part.
    pub(super) recent_bytes: u64,
}

impl BufferUsage {
    /// Updates the parts from the buffer's offsets, which must have been requested after the last
    /// commit.
    pub(super) fn update(&mut self, offsets: Range<i64>, spec: &JobSpec) {
        // End a part at the current end of the log. Merge it with the previous part if that is
        // still small.
        if self.recent_bytes > 0 {
            let mut bytes = std::mem::take(&mut self.recent_bytes);
            let part_bytes = bytes_max(spec) / PARTS;
            if let Some((_, previous_bytes)) = self.parts.pop_if(|(_, bytes)| *bytes < part_bytes) {
                bytes += previous_bytes;
            }
            self.parts.push((offsets.end, bytes));
        }

        // Forget the parts that have been delivered completely.
        self.parts.retain(|(end, _)| *end > offsets.start);
    }

    pub(super) fn is_full(&self, spec: &JobSpec) -> bool {
        let part_bytes: u64 = self.parts.iter().map(|(_, bytes)| bytes).sum();
        part_bytes + self.recent_bytes >= bytes_max(spec)
    }
}
