//! Validates the offsets of an OffsetCommit or TxnOffsetCommit request.
//!
//! The handler calls [`OffsetsToCommit::add`] for each partition of the request, and then
//! [`OffsetsToCommit::commit`]. Only the valid offsets reach the group's coordinator, but the
//! handler gets an error code for every partition.

use std::sync::Arc;

use tailwater_group::{GroupError, OffsetToCommit, TopicRef};
use tailwater_metadata::MetadataImage;
use tailwater_metadata::error_code::{UNKNOWN_TOPIC_ID, UNKNOWN_TOPIC_OR_PARTITION};
use tailwater_security::Operation;
use tailwater_wire::BorrowedTopicRef;

use crate::security::Authorizer;

/// Returns the name of a requested topic, if the client may commit offsets for that topic.
pub(super) fn authorized_name(
    authorizer: &Authorizer<'_>,
    image: &MetadataImage,
    topic: BorrowedTopicRef<'_>,
) -> Result<Arc<str>, GroupError> {
    let name = match topic {
        BorrowedTopicRef::Name(name) => Arc::from(name),
        BorrowedTopicRef::Id(id) => {
            let known = image.topic_by_id(id).ok_or(GroupError::UnknownTopicId)?;
            Arc::clone(&known.name)
        }
    };
    if !authorizer.authorize_topic(Operation::Read, &name) {
        return Err(GroupError::TopicDenied);
    }
    Ok(name)
}

/// The offsets of one commit request. The offsets of existing partitions go to the coordinator, and
/// the results are returned in request order.
#[derive(Default)]
pub(super) struct OffsetsToCommit {
    /// The valid offsets, to be sent to the coordinator.
    offsets: Vec<OffsetToCommit>,
    /// For each offset in the request, the error that keeps it from the coordinator, if any.
    rejections: Vec<Option<GroupError>>,
}

impl OffsetsToCommit {
    /// Adds one offset, or records an error if its topic or partition is invalid. `topic` is the
    /// topic's name, or the error that the handler found for the whole topic. `offset` builds the
    /// offset once the topic is resolved.
    pub(super) fn add(
        &mut self,
        image: &MetadataImage,
        topic: &Result<Arc<str>, GroupError>,
        offset: impl FnOnce(TopicRef) -> OffsetToCommit,
    ) {
        match Self::validate(image, topic, offset) {
            Ok(offset) => {
                self.offsets.push(offset);
                self.rejections.push(None);
            }
            Err(error) => self.rejections.push(Some(error)),
        }
    }

    /// Builds an offset with `build`, and checks that its partition exists.
    fn validate(
        image: &MetadataImage,
        topic: &Result<Arc<str>, GroupError>,
        build: impl FnOnce(TopicRef) -> OffsetToCommit,
    ) -> Result<OffsetToCommit, GroupError> {
        let name = topic.as_ref().map_err(GroupError::clone)?;
        let topic = image
            .topic(name)
            .ok_or(GroupError::UnknownTopicOrPartition)?;

        // Refer to the topic by ID, because it may be deleted and re-created before the coordinator
        // gets the commit.
        let offset = build(TopicRef::Id(topic.id));
        if !(0..topic.partitions).contains(&offset.partition) {
            return Err(GroupError::UnknownTopicOrPartition);
        }
        Ok(offset)
    }

    /// Commits the valid offsets, if any, through `submit`, which returns an error code for each.
    /// Returns the error codes of all offsets in request order.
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
                // The topic was deleted after `add` validated it. Older request versions have no
                // error code for unknown topic IDs.
                UNKNOWN_TOPIC_ID => UNKNOWN_TOPIC_OR_PARTITION,
                code => code,
            },
        };
        self.rejections.into_iter().map(code).collect()
    }
}
