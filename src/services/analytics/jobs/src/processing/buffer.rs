//! The topic in which a pipeline's results wait for an external output (docs/decisions/pipelines.md).
//!
//! **Invariant:** only a commit to the output deletes its records. The worker limits its size by not reading the source.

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
        .and_then(|it| it.buffer_bytes)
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
    /// Takes the buffer's offsets, which must have been requested after the last commit.
    pub(super) fn update(&mut self, offsets: Range<i64>, spec: &JobSpec) {
        if self.recent_bytes > 0 {
            let small = self
                .parts
                .pop_if(|it| it.1 < bytes_max(spec) / PARTS)
                .unwrap_or_default();
            self.parts.push((
                offsets.end,
                small.1 + std::mem::take(&mut self.recent_bytes),
            ));
        }
        self.parts.retain(|it| it.0 > offsets.start);
    }

    pub(super) fn is_full(&self, spec: &JobSpec) -> bool {
        self.parts.iter().map(|it| it.1).sum::<u64>() + self.recent_bytes >= bytes_max(spec)
    }
}
