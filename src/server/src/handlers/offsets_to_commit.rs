//! Offset validation shared by OffsetCommit and TxnOffsetCommit.

use std::sync::Arc;

use tailwater_group::{GroupError, OffsetToCommit, TopicRef};
use tailwater_metadata::MetadataImage;
use tailwater_metadata::error_code::{UNKNOWN_TOPIC_ID, UNKNOWN_TOPIC_OR_PARTITION};

/// The offsets of one commit request. Those for existing partitions go to the coordinator, and results are returned in
/// request order.
#[derive(Default)]
pub(super) struct OffsetsToCommit {
    /// The valid offsets, to be sent to the coordinator.
    offsets: Vec<OffsetToCommit>,
    /// For each offset in the request, the error that keeps it from the coordinator, if any.
    rejections: Vec<Option<GroupError>>,
}

impl OffsetsToCommit {
    /// Adds one offset, or records an error if its topic or partition is invalid.
    pub(super) fn add(
        &mut self,
        image: &MetadataImage,
        topic: &Result<Arc<str>, GroupError>,
        offset: impl FnOnce(TopicRef) -> OffsetToCommit,
    ) {
        let checked = topic.clone().and_then(|name| {
            let topic = image
                .topic(&name)
                .ok_or(GroupError::UnknownTopicOrPartition)?;
            // Refer to the topic by ID, because it may be deleted and re-created before the coordinator gets the
            // commit.
            let offset = offset(TopicRef::Id(topic.id));
            let exists = (0..topic.partitions).contains(&offset.partition);
            exists
                .then_some(offset)
                .ok_or(GroupError::UnknownTopicOrPartition)
        });
        self.rejections.push(match checked {
            Ok(offset) => {
                self.offsets.push(offset);
                None
            }
            Err(error) => Some(error),
        });
    }

    /// Commits the valid offsets, if any, through `submit`, which returns an error code for each. Returns the error codes
    /// of all offsets in request order.
    pub(super) async fn commit(
        self,
        submit: impl AsyncFnOnce(Vec<OffsetToCommit>) -> Vec<i16>,
    ) -> Vec<i16> {
        let committed = if self.offsets.is_empty() {
            Vec::new()
        } else {
            submit(self.offsets).await
        };
        let mut committed = committed.into_iter();
        let code = |rejection: Option<GroupError>| match rejection {
            Some(error) => error.code(),
            None => match committed
                .next()
                .expect("the coordinator returns a result for each offset")
            {
                // The topic was deleted after `add` validated it. Older request versions have no error code for unknown
                // topic IDs.
                UNKNOWN_TOPIC_ID => UNKNOWN_TOPIC_OR_PARTITION,
                code => code,
            },
        };
        self.rejections.into_iter().map(code).collect()
    }
}
