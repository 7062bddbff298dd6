//! The offsets of a commit, with or without a transaction: those whose partitions are there go to the
//! coordinator, and each gets its result in its place.

use std::sync::Arc;

use tailwater_broker::error_code::{UNKNOWN_TOPIC_ID, UNKNOWN_TOPIC_OR_PARTITION};
use tailwater_broker::metadata::MetadataImage;
use tailwater_group::{GroupError, OffsetToCommit, TopicRef};

/// See the module.
#[derive(Default)]
pub(super) struct OffsetsToCommit {
    /// For the coordinator.
    offsets: Vec<OffsetToCommit>,
    /// Of each of the request, why it does not go there.
    refusals: Vec<Option<GroupError>>,
}

impl OffsetsToCommit {
    /// Takes one, of a topic that may not be there.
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
            // By id: the topic may be deleted and re-created before the coordinator gets the commit.
            let offset = offset(TopicRef::Id(topic.id));
            let is_there = (0..topic.partitions).contains(&offset.partition);
            is_there
                .then_some(offset)
                .ok_or(GroupError::UnknownTopicOrPartition)
        });
        self.refusals.push(match checked {
            Ok(offset) => {
                self.offsets.push(offset);
                None
            }
            Err(error) => Some(error),
        });
    }

    /// Has the coordinator commit those that can be, if any: `ask` gives Kafka's code for each. The codes of all.
    pub(super) async fn commit(
        self,
        ask: impl AsyncFnOnce(Vec<OffsetToCommit>) -> Vec<i16>,
    ) -> Vec<i16> {
        let committed = match self.offsets.is_empty() {
            true => Vec::new(),
            false => ask(self.offsets).await,
        };
        let mut committed = committed.into_iter();
        let code = |refusal: Option<GroupError>| match refusal {
            Some(error) => error.code(),
            None => match committed
                .next()
                .expect("the coordinator answers each offset")
            {
                // Deleted since `add`. Older request versions have no error code for topic ids.
                UNKNOWN_TOPIC_ID => UNKNOWN_TOPIC_OR_PARTITION,
                code => code,
            },
        };
        self.refusals.into_iter().map(code).collect()
    }
}
