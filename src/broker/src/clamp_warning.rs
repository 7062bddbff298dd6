//! Warns when a configuration change sets a batch size limit that this broker cannot honour.
//!
//! The largest batch that a broker accepts depends on its memory. A higher configured limit is
//! stored, but is *clamped*: the broker's own maximum applies instead. Shard 0 passes every
//! metadata update to [`ClampWarning::log_for`].

use std::cell::Cell;
use std::time::Duration;

use tailwater_metadata::{MetadataImage, MetadataRecord};
use tailwater_shards::{Instant, now};

/// The minimum interval between warnings. Clients can trigger them at will.
const INTERVAL: Duration = Duration::from_secs(1);

/// A rate-limited warning about clamped batch size limits.
#[derive(Default)]
pub(crate) struct ClampWarning {
    /// When the last warning was logged.
    last: Cell<Option<Instant>>,
}

impl ClampWarning {
    /// Logs one warning if `changes`, which resulted in `image`, set a limit that is clamped.
    pub(crate) fn log_for(&self, image: &MetadataImage, changes: &[MetadataRecord]) {
        if self.last.get().is_some_and(|last| now() - last < INTERVAL) {
            return;
        }

        // Find the first clamped setting of each change. A change to the broker's settings has no
        // topic.
        let settings = image.settings();
        let mut clamped = changes.iter().filter_map(|change| {
            let (topic, configs) = match change {
                MetadataRecord::CreateTopic { id, overrides, .. }
                | MetadataRecord::CreateMirror { id, overrides, .. }
                | MetadataRecord::SetTopicOverrides { id, overrides } => {
                    (image.topic_by_id(*id), overrides)
                }
                MetadataRecord::SetBrokerValues { values, .. } => (None, values),
                _ => return None,
            };
            let first_clamped = settings.clamped(configs).next()?;
            Some((topic, first_clamped))
        });

        // Log the first such change in full, and only count the rest.
        if let Some((topic, (key, value))) = clamped.next() {
            self.last.set(Some(now()));
            tracing::warn!(
                topic = topic.map(|topic| &*topic.name),
                %key,
                %value,
                limit = settings.batch_bytes_max,
                more_topics = clamped.count(),
                "batch size limit clamped; raise --memory or lower --shards for larger batches"
            );
        }
    }
}
