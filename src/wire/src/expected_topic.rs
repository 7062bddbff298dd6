//! The ID that a topic of a DeleteRecords request must have, as a private tagged field.
//!
//! The request names its topics. If one has been deleted and created again since the client chose
//! its offsets, the request would delete records of the new topic. With this field the broker
//! answers UNKNOWN_TOPIC_ID instead. Other brokers ignore the field (KIP-482).

use uuid::Uuid;

use crate::messages::delete_records_request::DeleteRecordsTopic;

/// The tag of the field. Its value is the 16 bytes of the topic ID.
pub(crate) const EXPECTED_TOPIC_TAG: u16 = 10_090;

/// Adds the expected ID to a topic. Versions below 2 have no tagged fields, and omit it.
pub fn with_expected_id(topic: DeleteRecordsTopic, id: Uuid) -> DeleteRecordsTopic {
    topic.with_unknown_tagged_field(EXPECTED_TOPIC_TAG.into(), id.as_bytes().to_vec().into())
}

/// Returns whether `id` is the one that the request expects, or the request expects none.
pub fn is_expected(topic: &DeleteRecordsTopic, id: Uuid) -> bool {
    let expected = topic.unknown_tagged_fields.get(&EXPECTED_TOPIC_TAG.into());
    expected.is_none_or(|expected| expected[..] == id.as_bytes()[..])
}
