//! The private tagged field that makes a DeleteTopics request a *purge*, which ends the grace period
//! of topics that are already deleted.
//!
//! A purge names its topics by ID, and never deletes a live topic. It needs the field because
//! clients repeat a deletion whose response was lost, which must not purge anything. Other brokers
//! ignore the field (KIP-482), and do not know the IDs.

use bytes::Bytes;

use crate::messages::DeleteTopicsRequest;

/// The tag of the field, whose value is empty.
pub(crate) const PURGE_TAG: u16 = 10_100;

/// Makes a request a purge.
pub fn as_purge(request: DeleteTopicsRequest) -> DeleteTopicsRequest {
    request.with_unknown_tagged_field(PURGE_TAG.into(), Bytes::new())
}

/// Returns whether a request is a purge.
pub fn is_purge(request: &DeleteTopicsRequest) -> bool {
    request
        .unknown_tagged_fields
        .contains_key(&PURGE_TAG.into())
}
